//! The entry point for `cargo bench`. The benchmarks are in the `weft-bench` library.

fn main() -> anyhow::Result<()> {
    weft_bench::main()
}
