//! Tests how overlayd raises conntrack's timeouts, and that TCP stays on the slow path if those do not apply.

use anyhow::Result;
use weft_tests::fabric::{Fabric, HOSTS};
use weft_tests::fast_path::{check_not_taken, through, wait_blocker_reported, wait_taken};
use weft_tests::flows::connection::{Connection, wait_acknowledged};
use weft_tests::ns::Namespace;
use weft_tests::testbed::{A, B, RUST, Testbed, VXLAN};
use weft_tests::wait::{SOON, wait_for};

use crate::fast_path_rules::wait_entry_lasts_days;

const PREFIX: &str = "net/netfilter/nf_conntrack_tcp_timeout";

/// The host starts with the default timeouts, and with idle connections whose entries have them.
#[test]
fn short_entries_are_extended_when_the_timeouts_are_raised() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut testbed = Testbed::ipv4_with_docker(&fabric, VXLAN, &[RUST, RUST])?;
    let host = &fabric.hosts[A].ns;
    let address = testbed.path(A, B).address;
    let connection = Connection::open(testbed.path(A, B))?;
    let port = connection.server.local_addr()?.port();

    testbed.nodes[A].stop()?;
    host.sysctl(&format!("{PREFIX}_unacknowledged"), "300")?;
    // Each packet gives the entry this timeout.
    host.sysctl(&format!("{PREFIX}_established"), "290")?;
    connection.exchange(1000)?;
    wait_acknowledged(&connection.server)?;
    host.sysctl(&format!("{PREFIX}_established"), "432000")?;
    testbed.nodes[A].start()?;
    wait_entry_lasts_days(host, address, port)?;

    // The timeouts follow those that they must not undercut.
    for (name, value, raised) in [("established", 500_000, "max_retrans"), ("close_wait", 3600, "fin_wait")] {
        host.sysctl(&format!("{PREFIX}_{name}"), &value.to_string())?;
        wait_for(raised, SOON, || host.sh(&format!("grep -x {value} /proc/sys/{PREFIX}_{raised}")))?;
    }
    Ok(())
}

#[test]
fn ruleset_with_the_default_timeouts_can_be_saved_and_loaded() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..1])?;
    let _testbed = Testbed::with_docker(&fabric, VXLAN, &[RUST])?;
    for family in ["ip", "ip6"] {
        let saved = wait_for("the table of timeouts", SOON, || {
            Ok(fabric.hosts[A]
                .ns
                .run("nft", &format!("list table {family} overlayd-timeouts"))?
                .ok()?
                .to_owned())
        })?;
        Namespace::new("saved")?.nft(&saved)?;
    }
    Ok(())
}

#[test]
fn timeout_policy_keeps_tcp_on_the_slow_path() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let testbed = Testbed::ipv4_with_docker(&fabric, VXLAN, &[RUST, RUST])?;
    let directions = through(&testbed.nodes[..=A]);
    let connection = Connection::open(testbed.path(A, B))?;
    wait_taken(&directions, || connection.exchange(1 << 20))?;

    fabric.hosts[A].ns.nft(
        r#"table ip own {
            ct timeout p { protocol tcp; l3proto ip; policy = { unack: 60 }; }
            chain c { type filter hook prerouting priority -150; ct state new ct timeout set "p"; }
        }"#,
    )?;
    wait_blocker_reported(&testbed.nodes[A], "nft list chain ip own c")?;
    check_not_taken(&directions, || Connection::open(testbed.path(A, B))?.exchange(1 << 20))
}
