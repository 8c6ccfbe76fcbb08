//! Tests that `etcdctl check` runs its load against the store without errors. Its pass or fail verdict
//! depends on the machine, and is ignored.

use anyhow::{Result, anyhow, ensure};
use weft_tests::cluster::Cluster;
use weft_tests::command;
use weft_tests::wait::LONG;

use crate::tools::etcdctl_command;

fn check(subcommand: &str, expected_output: &str) -> Result<()> {
    let mut cluster = Cluster::standalone()?;
    cluster.start()?;
    let url = format!("http://{}", cluster.members[0].endpoint().address);
    let out = command::run_with(
        etcdctl_command(None, "3")?.args(["--endpoints", &url, "check", subcommand]),
        b"",
        LONG,
    )?;
    let output = out.to_string();
    ensure!(output.contains(expected_output) && !output.contains("too many errors"), "{output}");
    Ok(())
}

#[test]
#[ignore = "needs etcdctl: tests/run"]
fn etcdctl_check_perf_and_datascale_complete() -> Result<()> {
    std::thread::scope(|scope| {
        let checks = [("perf", "Throughput"), ("datascale", "Approximate system memory used")];
        let running = checks
            .map(|(subcommand, expected_output)| scope.spawn(move || check(subcommand, expected_output)));
        running.into_iter().try_for_each(|one| one.join().map_err(|_| anyhow!("a check panicked"))?)
    })
}
