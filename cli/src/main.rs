//! The entry point of the `cli` binary. All of the logic is in the `cli` library (`lib.rs`).

fn main() -> std::process::ExitCode {
    cli::main(env!("WEFT_VERSION"))
}
