//! The program `cli`. All of it is in the library beside it.

fn main() -> std::process::ExitCode {
    cli::main(env!("WEFT_VERSION"))
}
