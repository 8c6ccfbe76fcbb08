//! Tests that the clients of the other members see no error when the leader or a connection to it fails.

use anyhow::{Context, Result, ensure};
use weft_tests::cluster::{Cluster, LONGEST_TIMEOUTS, Server};
use weft_tests::fabric::Fabric;
use weft_tests::faults::{FaultInjector, InjectedFault};
use weft_tests::rng::Rng;
use weft_tests::steady_writes::SteadyWrites;
use weft_tests::tutorial::make_certificates;
use weft_tests::wait::{TIMEOUT, wait_for};

use crate::metrics::metrics;

/// The counter of failed attempts to connect to a peer.
const SEND_FAILURES: &str = "etcd_network_peer_sent_failures_total";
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
        let term =
            cluster.members[leader].endpoint().get("/v2/keys/")?.header("X-Raft-Term").map(str::to_owned);
        let failed_dials = |cluster: &Cluster<'_>, member: usize| -> Result<f64> {
            let metrics = metrics(&cluster.members[member].endpoint())?;
            let failures = metrics.iter().filter(|(name, _)| name.starts_with(SEND_FAILURES));
            Ok(failures.map(|(_, count)| count).sum())
        };
        let before = [failed_dials(&cluster, 0)?, failed_dials(&cluster, 2)?];

        // The leader's own connections stay open, so its heartbeats still arrive.
        let rule = "tcp dport 2380 reject with tcp reset";
        host.nft(&format!(
            "table ip reset_link {{ chain in {{ type filter hook input priority 0; {rule}; }}; }}"
        ))?;
        for (member, before) in [0, 2].into_iter().zip(before) {
            wait_for("a follower to be refused repeatedly", TIMEOUT, || {
                ensure!(failed_dials(&cluster, member)? >= before + 4.0);
                Ok(())
            })?;
        }
        host.nft("delete table ip reset_link")?;
        writes.wait_more(100)?;
        let response = cluster.members[leader].endpoint().get("/v2/keys/")?;
        ensure!(
            Some(response.header("X-Raft-Term").context("no term")?) == term.as_deref(),
            "there was an election"
        );
        for member in [0, 2] {
            ensure!(refusals(&mut cluster, member)? == 0, "a follower has given up on a healthy leader");
        }

        cluster.members[leader].kill9()?;
        cluster.wait_leader(&[0, 2])?;
        ensure!(refusals(&mut cluster, 0)? > 0, "the election has waited for a timeout");
        writes.wait_more(20)
    })?;
    let errors = writes.check(&follower[0])?.errors;
    ensure!(errors.is_empty(), "{errors:?}");
    Ok(())
}
