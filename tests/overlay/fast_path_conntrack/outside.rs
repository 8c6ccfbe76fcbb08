//! Tests that connections which cannot take the fast path keep the host's own conntrack timeouts, and that
//! no other connection ever has them.

use std::io::Write as _;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};

use anyhow::{Context as _, Result, ensure};
use weft_tests::fabric::{Fabric, HOSTS, ROUTER};
use weft_tests::fast_path::{wait_blocker_reported, wait_listed};
use weft_tests::flows::connection::Connection;
use weft_tests::flows::{Path, Ports};
use weft_tests::ns::Namespace;
use weft_tests::testbed::{A, B, KERNEL, RUST, RUST_OUTSIDE, Testbed, VXLAN};
use weft_tests::wait::{SOON, TIMEOUT, wait_for};

use super::dead::{close_silently, established_entries};
use super::player::FAULT_RULES;
use crate::fast_path_rules::{conntrack_entry, wait_entry_lasts_days};

const TABLE: &str = "ip overlayd-timeouts";
const PREFIX: &str = "net/netfilter/nf_conntrack_tcp_timeout";
/// The host's own timeout for unacknowledged data, which differs from the kernel's default.
const OWN_SECONDS: u32 = 900;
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
        let port = 30_000 + self.opened;
        let (host, outside) = (self.host(), &self.fabric.outside);
        let mut ports = Ports { listening: port, dialled: None, source: port };
        let path = match route {
            Route::ToHost => Path { from: outside, to: host, address: HOSTS[A].into() },
            Route::FromHost => Path { from: host, to: outside, address: ROUTER.into() },
            Route::FromContainer => self.testbed.path(A, B),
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
        for route in [Route::ToHost, Route::FromHost, Route::ToOtherHostsContainer] {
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
    let expire: fn(&Namespace) -> Result<()> = |host| host.nft(&format!("flush set {TABLE} fast_path"));
    let keep: fn(&Namespace) -> Result<()> = |_| Ok(());
    for (route, meanwhile, flags) in
        [(Route::FromContainer, expire, RUST), (Route::ToOtherHostsContainer, keep, RUST_OUTSIDE)]
    {
        fixture.testbed.nodes[A].stop()?;
        meanwhile(host)?;
        let Stalled(Connection { mut client, server: _server }, address, port) =
            fixture.check_own_timeout(route)?;

        fixture.testbed.nodes[A].start_with(flags)?;
        fixture.wait_for_fast_path()?;
        wait_entry_lasts_days(host, address, port).with_context(|| format!("{route:?}"))?;
        client.write_all(b"still nobody?")?;
        wait_entry_lasts_days(host, address, port).with_context(|| format!("{route:?} after more data"))?;
        fixture.check_raised_timeout(route)?;
    }
    Ok(())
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

/// The kernel's limit applies to all namespaces, so it cannot be lowered, and UDP flows fill the table.
#[test]
fn nearly_full_table_loses_the_longest_idle_entries_without_a_socket() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut fixture = Fixture::new(&fabric)?;
    let host = fixture.host();
    fixture.restart(RUST_OUTSIDE)?;
    fixture.wait_for_fast_path()?;

    // Each connection's last packet leaves its entry as if it had been idle for that long.
    let set_idle_seconds =
        |seconds: u32| host.sysctl(&format!("{PREFIX}_established"), &(432_000 - seconds).to_string());
    set_idle_seconds(100_000)?;
    let live = Connection::at(fixture.testbed.path(A, B), Ports { listening: 7000, ..Ports::default() })?;
    let mut ports = vec![7000];

    // Host A cannot know that these connections are dead.
    for idle_seconds in [1000, 10] {
        set_idle_seconds(idle_seconds)?;
        let Stalled(Connection { client, server }, _, port) = fixture.stall(Route::ToOtherHostsContainer)?;
        close_silently(client)?;
        close_silently(server)?;
        ports.push(port);
    }
    set_idle_seconds(0)?;

    let number = |name| {
        Ok::<u32, anyhow::Error>(
            host.run("sysctl", &format!("-n net.netfilter.{name}"))?.ok()?.trim().parse()?,
        )
    };
    let flows = number("nf_conntrack_max")? / 100 * 91;
    host.sysctl("net/netfilter/nf_conntrack_udp_timeout", "600")?;
    host.enter(|| {
        let socket = UdpSocket::bind("127.0.0.1:0")?;
        (0..flows)
            .try_for_each(|flow| socket.send_to(&[], (Ipv4Addr::from_bits(0x7f01_0000 + flow), 9)).map(drop))
    })??;

    wait_for("the last resort", TIMEOUT, || {
        let mut kept: Vec<_> = established_entries(host)?
            .into_iter()
            .filter(|(_, seconds)| *seconds > 300_000)
            .map(|(port, _)| port)
            .collect();
        kept.retain(|port| ports.contains(port));
        kept.sort_unstable();
        ensure!(kept == [ports[0], ports[2]], "{kept:?} of {ports:?} are kept");
        Ok(())
    })?;
    live.exchange(1000)
}
