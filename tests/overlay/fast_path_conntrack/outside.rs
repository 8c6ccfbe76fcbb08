//! Tests that connections which cannot take the fast path keep the host's own conntrack timeouts, and that
//! no other connection ever has them.

use std::io::Write as _;
use std::net::IpAddr;

use anyhow::{Context as _, Result, ensure};
use weft_tests::fabric::{Fabric, HOSTS, ROUTER};
use weft_tests::fast_path::{wait_blocker_reported, wait_listed};
use weft_tests::flows::connection::Connection;
use weft_tests::flows::{Path, Ports};
use weft_tests::ns::Namespace;
use weft_tests::testbed::{A, B, KERNEL, RUST, Testbed, VXLAN};
use weft_tests::wait::{SOON, TIMEOUT, wait_for};

use super::player::FAULT_RULES;
use crate::fast_path_rules::{conntrack_entry, wait_entry_lasts_days};

const TABLE: &str = "ip overlayd-timeouts";
const PREFIX: &str = "net/netfilter/nf_conntrack_tcp_timeout";
/// The host's own timeout for unacknowledged data, which differs from the kernel's default.
const OWN_SECONDS: u32 = 900;
const NETWORK: &str = "172.17.0.0/16";
/// The ports that host A passes on to B's container, as it does for a `NodePort`.
const FORWARDED: &str = "30000:30099";

/// Two hosts. The tests open connections through A, whose last data is never acknowledged.
struct Fixture<'f> {
    fabric: &'f Fabric,
    testbed: Testbed<'f>,
    opened: u16,
}

#[derive(Debug, Clone, Copy)]
enum Route {
    ToHost,
    FromHost,
    ToOtherHostsContainer,
    FromContainer,
    FromContainerToOutside,
}

/// A stalled connection, with the server's address and port.
struct Stalled(Connection, IpAddr, u16);

impl<'f> Fixture<'f> {
    fn new(fabric: &'f Fabric) -> Result<Self> {
        let host = &fabric.hosts[A].ns;
        for name in ["unacknowledged", "max_retrans"] {
            host.sysctl(&format!("{PREFIX}_{name}"), &OWN_SECONDS.to_string())?;
        }
        let testbed = Testbed::ipv4_with_docker(fabric, VXLAN, &[RUST, RUST])?;
        let server = testbed.containers[B].address;
        host.sh(&format!("iptables -t nat -A PREROUTING -p tcp --dport {FORWARDED} -j DNAT --to {server}"))?;
        [&fabric.outside, &testbed.containers[B].ns].iter().try_for_each(|ns| ns.nft(FAULT_RULES))?;

        let fixture = Self { fabric, testbed, opened: 0 };
        fixture.wait_for_table("ct timeout set")?;
        Ok(fixture)
    }

    fn host(&self) -> &'f Namespace {
        &self.fabric.hosts[A].ns
    }

    fn wait_for_table(&self, text: &str) -> Result<()> {
        wait_for(&format!("`{text}` in the table"), TIMEOUT, || {
            let listing = self.host().run("nft", &format!("list table {TABLE}"))?;
            ensure!(listing.ok()?.contains(text), "{listing}");
            Ok(())
        })
    }

    fn restart(&mut self, flags: &[&str]) -> Result<()> {
        self.testbed.nodes[A].stop()?;
        self.testbed.nodes[A].start_with(flags)
    }

    fn wait_for_fast_path(&self) -> Result<()> {
        wait_listed(&self.testbed.nodes[A], "ports", &self.testbed.containers[A].port())
    }

    fn stall(&mut self, route: Route) -> Result<Stalled> {
        self.opened += 1;
        // The rule for the forwarded ports would also translate a connection to the outside.
        let first_port = if matches!(route, Route::FromContainerToOutside) { 31_000 } else { 30_000 };
        let port = first_port + self.opened;
        let (host, outside) = (self.host(), &self.fabric.outside);
        let mut ports = Ports { listening: port, dialled: None, source: port };
        let path = match route {
            Route::ToHost => Path { from: outside, to: host, address: HOSTS[A].into() },
            Route::FromHost => Path { from: host, to: outside, address: ROUTER.into() },
            Route::FromContainer => self.testbed.path(A, B),
            Route::FromContainerToOutside => {
                Path { from: &self.testbed.containers[A].ns, to: outside, address: ROUTER.into() }
            }
            Route::ToOtherHostsContainer => {
                ports.dialled = Some((HOSTS[A], port).into());
                Path { from: outside, ..self.testbed.path(A, B) }
            }
        };
        if matches!(route, Route::ToHost) {
            ports.listening += 1000;
        }

        let connection = Connection::at(path, ports)?;
        let (mut sender, receiver) = match route {
            Route::ToHost => (&connection.server, path.from),
            _ => (&connection.client, path.to),
        };
        receiver.nft(&format!("add element inet faults vanished {{ {port} }}"))?;
        sender.write_all(b"anybody there?")?;
        Ok(Stalled(connection, path.address, ports.listening))
    }

    fn check_own_timeout(&mut self, route: Route) -> Result<Stalled> {
        let stalled @ Stalled(_, address, port) = self.stall(route)?;
        wait_for(&format!("the host's own timeout for {route:?}"), SOON, || {
            let (state, seconds) = conntrack_entry(self.host(), address, port)?;
            ensure!((OWN_SECONDS - 120..=OWN_SECONDS).contains(&seconds), "{state} for {seconds} s");
            Ok(())
        })?;
        Ok(stalled)
    }

    fn check_raised_timeout(&mut self, route: Route) -> Result<()> {
        let Stalled(_connection, address, port) = self.stall(route)?;
        wait_entry_lasts_days(self.host(), address, port).with_context(|| format!("{route:?}"))
    }

    fn check_all_routes(&mut self) -> Result<()> {
        for route in
            [Route::ToHost, Route::FromHost, Route::ToOtherHostsContainer, Route::FromContainerToOutside]
        {
            self.check_own_timeout(route)?;
        }
        self.check_raised_timeout(Route::FromContainer)
    }
}

#[test]
fn other_traffic_keeps_the_hosts_timeouts_through_restarts_and_firewall_reloads() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut fixture = Fixture::new(&fabric)?;
    let host = fixture.host();
    fixture.check_all_routes()?;

    fixture.testbed.nodes[A].stop()?;
    fixture.check_all_routes().context("while overlayd is stopped")?;
    fixture.testbed.nodes[A].start()?;
    fixture.wait_for_fast_path()?;
    fixture.check_all_routes().context("after a restart")?;

    host.nft(&format!("delete table {TABLE}"))?;
    fixture.wait_for_table("ct timeout set")?;
    fixture.check_all_routes().context("after the deletion of the table")?;

    let saved = host.run("nft", &format!("list table {TABLE}"))?;
    host.nft(&format!("delete table {TABLE}\n{}", saved.ok()?))?;
    fixture.check_all_routes().context("with a saved table")?;

    host.sysctl(&format!("{PREFIX}_established"), "500000")?;
    fixture.wait_for_table("500000")?;
    fixture.check_all_routes().context("after a change of another timeout")?;

    fixture.restart(KERNEL)?;
    host.nft(&format!("flush table {TABLE}"))?;
    fixture.wait_for_table("ct timeout set")?;
    fixture.check_own_timeout(Route::FromHost).map(drop).context("on the kernel's path")
}

#[test]
fn connection_loses_the_hosts_timeouts_before_it_can_take_the_fast_path() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut fixture = Fixture::new(&fabric)?;
    let host = fixture.host();

    // The exemptions expire when overlayd has been gone for long, as after a return to flanneld.
    fixture.testbed.nodes[A].stop()?;
    host.nft(&format!("flush set {TABLE} fast_path"))?;
    let Stalled(Connection { mut client, server: _server }, address, port) =
        fixture.check_own_timeout(Route::FromContainer)?;

    fixture.testbed.nodes[A].start()?;
    fixture.wait_for_fast_path()?;
    wait_entry_lasts_days(host, address, port)?;
    client.write_all(b"still nobody?")?;
    wait_entry_lasts_days(host, address, port).context("after more data")?;
    fixture.check_raised_timeout(Route::FromContainer)
}

/// B sees the overlay address of A, which has masqueraded the client.
#[test]
fn external_client_gets_the_hosts_timeouts_on_the_containers_host_too() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut fixture = Fixture::new(&fabric)?;
    let host = &fabric.hosts[B].ns;
    wait_for("the policy on B", SOON, || {
        host.sh(&format!("nft list table {TABLE} | grep 'ct timeout set'"))
    })?;

    let Stalled(_connection, address, port) = fixture.stall(Route::ToOtherHostsContainer)?;
    wait_for("the kernel's default timeout", SOON, || {
        let (state, seconds) = conntrack_entry(host, address, port)?;
        ensure!(seconds <= 300, "{state} for {seconds} s");
        Ok(())
    })
}

/// Returns the commands that give the table the rules of Weft 0.8.0.
fn rules_of_0_8_0() -> String {
    format!(
        r#"flush chain {TABLE} new_connections
        add rule {TABLE} new_connections ip saddr {NETWORK} return comment "{NETWORK}"
        add rule {TABLE} new_connections ip daddr {NETWORK} return comment "{NETWORK}"
        add rule {TABLE} new_connections ct timeout set "host""#
    )
}

/// The host's firewall was saved before the upgrade.
#[test]
fn reloaded_ruleset_of_0_8_0_is_replaced() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut fixture = Fixture::new(&fabric)?;
    fixture.wait_for_table(&format!(" in {NETWORK}"))?;
    fixture.wait_for_fast_path()?;

    fixture.host().nft(&rules_of_0_8_0())?;
    fixture.wait_for_table(&format!(" in {NETWORK}"))?;
    let listing = fixture.host().run("nft", &format!("list table {TABLE}"))?;
    ensure!(!listing.ok()?.contains(&format!(r#"comment "{NETWORK}""#)), "{listing}");
    fixture.check_all_routes()
}

/// Weft 0.8.0 sped up external connections, after which conntrack may take their data for unacknowledged.
#[test]
fn external_connections_of_0_8_0_keep_the_raised_timeouts() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut fixture = Fixture::new(&fabric)?;
    let host = fixture.host();

    fixture.testbed.nodes[A].stop()?;
    host.nft(&rules_of_0_8_0())?;
    let open = [fixture.stall(Route::FromContainerToOutside)?, fixture.stall(Route::ToOtherHostsContainer)?];

    fixture.testbed.nodes[A].start()?;
    fixture.wait_for_table(&format!(" in {NETWORK}"))?;
    fixture.wait_for_fast_path()?;
    for Stalled(Connection { mut client, server: _server }, address, port) in open {
        client.write_all(b"still nobody?")?;
        wait_entry_lasts_days(host, address, port)?;
    }
    fixture.check_all_routes()
}

/// Weft 0.8.0 gave the policy to some connections on the fast path.
#[test]
fn open_connections_lose_the_policy_of_0_8_0_once() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut fixture = Fixture::new(&fabric)?;
    let host = fixture.host();

    fixture.testbed.nodes[A].stop()?;
    let listing = host.run("nft", &format!("list table {TABLE}"))?;
    let old_table = listing.ok()?.replace(r#"comment "slow path only""#, "");
    host.nft(&format!("delete table {TABLE}\n{old_table}"))?;
    let Stalled(Connection { mut client, server: _server }, address, port) =
        fixture.check_own_timeout(Route::FromHost)?;

    fixture.testbed.nodes[A].start()?;
    wait_entry_lasts_days(host, address, port)?;
    client.write_all(b"still nobody?")?;
    wait_entry_lasts_days(host, address, port).context("after more data")?;

    let Stalled(_connection, address, port) = fixture.check_own_timeout(Route::FromHost)?;
    fixture.restart(RUST)?;
    fixture.wait_for_fast_path()?;
    fixture.check_all_routes()?;
    let (state, seconds) = conntrack_entry(host, address, port)?;
    ensure!(seconds <= OWN_SECONDS, "after another restart: {state} for {seconds} s");
    Ok(())
}

#[test]
fn policy_of_another_program_wins() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut fixture = Fixture::new(&fabric)?;
    fixture.host().sysctl(&format!("{PREFIX}_max_retrans"), "100")?;
    fixture.host().nft(&format!(
        r#"table ip own {{
            ct timeout p {{ protocol tcp; l3proto ip
                policy = {{ unack: {OWN_SECONDS}, retrans: {OWN_SECONDS} }}; }}
            chain c {{ type filter hook prerouting priority -150; ct state new ct timeout set "p"; }}
        }}"#
    ))?;
    wait_blocker_reported(&fixture.testbed.nodes[A], "nft list chain ip own c")?;
    fixture.check_own_timeout(Route::ToHost).map(drop)
}
