//! Tests that the clients of the other members see no error when the leader or a connection to it fails.

use anyhow::{Context, Result, ensure};
use weft_tests::cluster::{Cluster, LONGEST_TIMEOUTS, Server};
use weft_tests::fabric::Fabric;
use weft_tests::faults::{FaultInjector, InjectedFault};
use weft_tests::rng::Rng;
use weft_tests::steady_writes::SteadyWrites;
use weft_tests::tutorial::make_certificates;
use weft_tests::wait::{TIMEOUT, wait_for};

const ALL: [usize; 3] = [0, 1, 2];

#[test]
#[ignore = "needs root: tests/run"]
fn no_write_through_a_follower_fails_with_the_leader() -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let certs = tempfile::tempdir()?;
    make_certificates(certs.path())?;
    let mut cluster = Cluster::on_fabric(&fabric, Server::Weft, certs.path())?;
    cluster.start()?;
    let writes = SteadyWrites::default();
    let mut injector = FaultInjector { fabric: &fabric, cluster: &mut cluster };
    for fault in [InjectedFault::KillLeader, InjectedFault::CutLeader, InjectedFault::BlockLeaderPort] {
        let leader = injector.cluster.wait_leader(&ALL)?;
        let followers = [1, 2].map(|offset| injector.cluster.members[(leader + offset) % 3].endpoint());
        writes.during(&followers, || {
            writes.wait_more(20)?;
            injector.inject_at(leader, fault, &mut Rng::new(1), |_| writes.wait_more(20))
        })?;
        let errors = writes.check(&followers[0]).with_context(|| format!("{fault:?}"))?.errors;
        ensure!(errors.is_empty(), "{fault:?}: {errors:?}");
    }
    Ok(())
}

#[test]
#[ignore = "needs root: tests/run"]
fn a_reset_link_loses_no_write_and_only_a_dead_leader_is_replaced_at_once() -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let certs = tempfile::tempdir()?;
    make_certificates(certs.path())?;
    let mut cluster = Cluster::on_fabric(&fabric, Server::Weft, certs.path())?;
    let leader = cluster.start_with_stable_leader()?;
    // Give the first member long timeouts too, so that no election is caused by a timeout.
    cluster.members[0].kill9()?;
    cluster.members[0].push_flag(LONGEST_TIMEOUTS);
    cluster.members[0].start()?;
    cluster.wait_healthy()?;
    let follower = [cluster.members[2].endpoint()];
    let writes = SteadyWrites::default();
    let host = &fabric.hosts[leader].ns;
    let refusals = |cluster: &mut Cluster<'_>, member: usize| -> Result<usize> {
        Ok(cluster.members[member].process()?.log().matches("it refuses connections").count())
    };
    writes.during(&follower, || {
        writes.wait_more(50)?;
        let rule = format!("ip saddr {} tcp dport 2380 reject with tcp reset", fabric.hosts[2].address);
        host.nft(&format!(
            "table ip reset_link {{ chain in {{ type filter hook input priority 0; {rule}; }}; }}"
        ))?;
        wait_for("the follower to suspect the leader", TIMEOUT, || {
            ensure!(refusals(&mut cluster, 2)? > 0, "its log names no refused connection");
            Ok(())
        })?;
        host.nft("delete table ip reset_link")?;
        writes.wait_more(100)?;
        ensure!(cluster.wait_leader(&ALL)? == leader, "one follower has deposed a healthy leader");

        cluster.members[leader].kill9()?;
        cluster.wait_leader(&[0, 2])?;
        ensure!(refusals(&mut cluster, 0)? > 0, "the election has waited for a timeout");
        writes.wait_more(20)
    })?;
    let errors = writes.check(&follower[0])?.errors;
    ensure!(errors.is_empty(), "{errors:?}");
    Ok(())
}
