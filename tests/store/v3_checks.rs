//! Tests that `etcdctl check` runs its load against the store without errors. Its pass or fail verdict
//! depends on the machine, and is ignored.

use anyhow::{Result, anyhow, ensure};
use weft_tests::cluster::Cluster;
use weft_tests::command;
use weft_tests::wait::LONG;

use crate::tools::etcdctl_command;

fn check(what: &str, finds: &str) -> Result<()> {
    let mut cluster = Cluster::standalone()?;
    cluster.start()?;
    let url = format!("http://{}", cluster.members[0].endpoint().address);
    let out =
        command::run_with(etcdctl_command(None, "3")?.args(["--endpoints", &url, "check", what]), b"", LONG)?;
    let output = out.to_string();
    ensure!(output.contains(finds) && !output.contains("too many errors"), "{output}");
    Ok(())
}

#[test]
#[ignore = "needs etcdctl: tests/run"]
fn etcdctl_check_perf_and_datascale_complete() -> Result<()> {
    std::thread::scope(|scope| {
        let checks = [("perf", "Throughput"), ("datascale", "Approximate system memory used")];
        let running = checks.map(|(what, finds)| scope.spawn(move || check(what, finds)));
        running.into_iter().try_for_each(|one| one.join().map_err(|_| anyhow!("a check panicked"))?)
    })
}
