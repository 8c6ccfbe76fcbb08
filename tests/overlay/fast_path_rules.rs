//! Tests that a host's firewall rules, routes, NAT and conntrack state still apply to flows on the eBPF fast
//! path.

#![expect(clippy::disallowed_methods, reason = "the checks depend on the real send times of datagrams")]

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use weft_tests::fabric::{Fabric, HOSTS, ROUTER};
use weft_tests::fast_path::{
    check_not_taken, for_a_second, in_a_second, through, wait_blocker_reported, wait_taken,
};
use weft_tests::flows::connection::Connection;
use weft_tests::flows::stamped::{Arrival, FlowOptions, SAMPLE_SIZE, StampedFlow};
use weft_tests::flows::udp::UdpReceiver;
use weft_tests::flows::{Path, Ports};
use weft_tests::ns::Namespace;
use weft_tests::testbed::{A, B, HOST_GW, RUST, Testbed, VXLAN, WIREGUARD};
use weft_tests::wait::{ONE_TRY, SOON, wait_for};

use crate::fast_path::check_fast_path_at;

/// Runs both `iptables` and `ip6tables` with `args`.
pub(crate) fn iptables_dual_stack(ns: &Namespace, args: &str) -> Result<()> {
    ["iptables", "ip6tables"].iter().try_for_each(|program| ns.run(program, args)?.ok().map(drop))
}

#[test]
fn new_drop_rules_and_routes_apply_within_a_second_with_vxlan() -> Result<()> {
    check_drop_rules_and_routes(VXLAN, Some("8472"))
}

#[test]
fn new_drop_rules_and_routes_apply_within_a_second_with_host_gw() -> Result<()> {
    check_drop_rules_and_routes(HOST_GW, None)
}

#[test]
fn new_drop_rules_and_routes_apply_within_a_second_with_wireguard() -> Result<()> {
    // No tunnel port is tested, because WireGuard's outer packets never take the fast path.
    check_drop_rules_and_routes(WIREGUARD, None)
}

/// All changes are made on one host, which sends half of the flows and receives the others.
fn check_drop_rules_and_routes(backend: &str, tunnel_port: Option<&str>) -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let testbed = Testbed::with_docker(&fabric, backend, &[RUST, RUST])?;
    let flows = testbed.flows_on_the_fast_path(FlowOptions::default())?;
    let (outgoing, incoming) = flows.split_at(2);
    let host = &fabric.hosts[A].ns;
    let check_blocked = |flows: &[StampedFlow]| {
        let moment = in_a_second();
        flows.iter().try_for_each(|flow| flow.check_blocked_after(moment))
    };

    let mut drops = vec![("DOCKER-USER -p udp".to_owned(), &flows[..])];
    if let Some(port) = tunnel_port {
        drops.push((format!("OUTPUT -p udp --dport {port}"), outgoing));
        drops.push((format!("INPUT -p udp --dport {port}"), incoming));
    }
    for (packets, stopped) in drops {
        iptables_dual_stack(host, &format!("-I {packets} -j DROP"))?;
        check_blocked(stopped).context(packets.clone())?;
        iptables_dual_stack(host, &format!("-D {packets} -j DROP"))?;
        testbed.wait_on_the_fast_path(&flows).with_context(|| format!("after {packets}"))?;
    }

    let blackholes = |verb: &str| {
        let change =
            |flow: &StampedFlow| host.ip(&format!("route {verb} blackhole {}", flow.target.ip())).map(drop);
        flows.iter().try_for_each(change)
    };
    blackholes("add")?;
    check_blocked(&flows).context("blackhole routes")?;
    blackholes("del")?;
    testbed.wait_on_the_fast_path(&flows).context("after the routes")?;

    // Route the receiver's address to a different machine.
    let source = testbed.containers[A].address;
    let target = testbed.containers[B].address;
    fabric.outside.ip(&format!("address add {target} dev lo"))?;
    fabric.outside.ip(&format!("route add {source} via {}", HOSTS[A]))?;
    let elsewhere = UdpReceiver::open_at(&fabric.outside, (target, outgoing[0].target.port()))?;
    host.ip(&format!("route add {target} via {ROUTER}"))?;
    check_blocked(&outgoing[..1]).context("a route to a different machine")?;
    if backend == WIREGUARD {
        ensure!(elsewhere.next()?.is_none(), "a packet has left unencrypted");
        return Ok(());
    }
    (0..SAMPLE_SIZE).try_for_each(|_| {
        wait_for("datagrams at the other machine", SOON, || elsewhere.next()?.context("none")).map(drop)
    })
}

#[test]
fn flows_that_the_host_marks_or_changes_leave_the_fast_path() -> Result<()> {
    const TOS: u8 = 8 << 2;
    type Check = fn(&Arrival) -> bool;
    let fabric = Fabric::new(&HOSTS[..2])?;
    let testbed = Testbed::with_docker(&fabric, VXLAN, &[RUST, RUST])?;
    let flows = testbed.flows_on_the_fast_path(FlowOptions { tos: TOS, ..FlowOptions::default() })?;
    let host = &fabric.hosts[A].ns;
    let all_arrive = |check: Check| {
        let moment = in_a_second();
        for flow in &flows {
            let arrivals = flow.arrivals_after(moment)?;
            ensure!(arrivals.iter().all(check), "at {}: {arrivals:?}", flow.target);
        }
        Ok(())
    };
    // The TTL is 62, because two hosts route each packet.
    let unchanged: Check = |arrival| (arrival.tos, arrival.ttl) == (TOS, 62);
    all_arrive(unchanged)?;

    let treatments: [(&[&str], Check); 3] = [
        (&["meta mark set 0x100"], unchanged),
        (&["ip dscp set 10", "ip6 dscp set 10"], |arrival| arrival.tos == 10 << 2),
        (&["ip ttl set 33", "ip6 hoplimit set 33"], |arrival| (32..=33).contains(&arrival.ttl)),
    ];
    for (statements, check) in treatments {
        let rules = statements.join("; meta l4proto udp ");
        host.nft(&format!(
            "table inet treat {{ chain forward {{ type filter hook forward priority mangle; meta l4proto \
             udp {rules}; }}; }}"
        ))?;
        all_arrive(check).context(rules.clone())?;
        check_not_taken(&through(&testbed.nodes[..=A]), || all_arrive(check)).context(rules)?;
        host.nft("delete table inet treat")?;
        testbed.wait_on_the_fast_path(&flows)?;
    }

    // Set a DSCP value on the tunnel's outer packets.
    fabric.outside.nft(&format!(
        "table bridge plain {{ chain in {{ type filter hook prerouting priority 0; \
         ip saddr {} udp dport 8472 ip dscp != 46 counter; }}; }}",
        HOSTS[A]
    ))?;
    host.run("iptables", "-t mangle -A POSTROUTING -p udp --dport 8472 -j DSCP --set-dscp 46")?.ok()?;
    all_arrive(unchanged)?;
    let before = fabric.outside.nft_packet_count("bridge plain")?;
    all_arrive(unchanged)?;
    let unmarked = fabric.outside.nft_packet_count("bridge plain")? - before;
    ensure!(
        before > 0 && unmarked == 0,
        "{before} packets lacked the DSCP value before the rule took effect, and {unmarked} afterwards"
    );
    Ok(())
}

#[test]
fn each_part_of_an_address_is_translated_in_both_directions() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let testbed = Testbed::ipv4_with_docker(&fabric, VXLAN, &[RUST, RUST])?;
    let [own, other] = [A, B].map(|node| IpAddr::from(testbed.containers[node].address));
    let base = testbed.nodes[A].env.base;
    let bridge: IpAddr = testbed.nodes[A].env.bip.split('/').next().unwrap_or_default().parse()?;
    let service = IpAddr::from([10, 96, 0, 1]);
    // Each case is a NAT rule on host A: the sender, the chain, the NAT statement, the destination that the
    // sender uses, and the source that the receiver sees.
    let cases = [
        (A, "pre", format!("dnat to {other}:7000"), (service, 80), own),
        (A, "pre", format!("dnat to {other}:7001"), (other, 81), own),
        (B, "pre", format!("dnat to {own}:7002"), (own, 82), other),
        (B, "pre", format!("dnat to {own}:7003"), (bridge, 83), other),
        (A, "post", "masquerade".to_owned(), (other, 7004), base.into()),
        (B, "post", "masquerade".to_owned(), (own, 7005), bridge),
    ];
    // Use a separate table that runs before overlayd's rules, which would exempt these packets from
    // masquerading.
    let mut commands = vec![
        "table ip own { chain pre { type nat hook prerouting priority -101; }; \
         chain post { type nat hook postrouting priority 99; }; }"
            .to_owned(),
    ];
    for (_, chain, target, (address, port), _) in &cases {
        let packets = format!("ip daddr {address} meta l4proto {{ tcp, udp }} th dport {port}");
        commands.push(format!("add rule ip own {chain} {packets} {target}"));
    }
    fabric.hosts[A].ns.nft(&commands.join("\n"))?;

    for (listening, (from, _, target, dialled, source)) in (7000..).zip(cases) {
        let path = testbed.path(from, if from == A { B } else { A });
        let ports = Ports { listening, dialled: Some(SocketAddr::from(dialled)), source: 0 };
        // Host B takes its slow path if it sees one of host A's own addresses.
        let is_between_containers = dialled.0 != bridge && source != base;
        let hosts = if is_between_containers { &testbed.nodes[..] } else { &testbed.nodes[A..=A] };
        let seen = check_fast_path_at(path, ports, &through(hosts)).context(target.clone())?;
        ensure!(seen == source, "{target}: the receiver sees the source {seen}");
    }
    Ok(())
}

#[test]
fn a_drop_of_the_tunnels_port_stops_new_connections() -> Result<()> {
    // With `SILENCE` as the timeout, the first attempt would take half a second, and the flow entries would
    // expire for lack of packets.
    const SHORT_TIMEOUT: Duration = Duration::from_millis(50);
    let fabric = Fabric::new(&HOSTS[..2])?;
    let testbed = Testbed::with_docker(&fabric, VXLAN, &[RUST, RUST])?;
    let host = &fabric.hosts[A].ns;
    let connect = |path: Path<'_>, limit: Duration| -> Result<bool> {
        let listener = path.to.enter(|| TcpListener::bind((path.address, 0)))??;
        let target = listener.local_addr()?;
        path.from.enter(|| TcpStream::connect_timeout(&target, limit).is_ok())
    };
    let connect_all = |limit: Duration| {
        testbed
            .paths(A, B)
            .chain(testbed.paths(B, A))
            .map(|path| connect(path, limit))
            .collect::<Result<Vec<_>>>()
    };
    for chain in ["INPUT", "OUTPUT"] {
        drop(testbed.flows_on_the_fast_path(FlowOptions::default())?);
        wait_for("connections", SOON, || {
            (connect_all(ONE_TRY)? == [true; 4]).then_some(()).context("some connections failed")
        })?;
        iptables_dual_stack(host, &format!("-I {chain} -p udp --dport 8472 -j DROP"))?;
        for_a_second(|| connect_all(SHORT_TIMEOUT).map(drop))?;
        for_a_second(|| {
            let connected = connect_all(SHORT_TIMEOUT)?;
            ensure!(
                connected == [false; 4],
                "connections succeeded despite the rule in {chain}: {connected:?}"
            );
            Ok(())
        })?;
        iptables_dual_stack(host, &format!("-D {chain} -p udp --dport 8472 -j DROP"))?;
    }
    Ok(())
}

#[test]
fn conntrack_helper_sees_every_packet_of_its_connection() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let host = &fabric.hosts[B].ns;
    // Add the rule first, so that overlayd reads it before it enables the fast path.
    iptables_dual_stack(host, "-t raw -A PREROUTING -p tcp --dport 21 -j CT --helper ftp")?;
    let testbed = Testbed::with_docker(&fabric, VXLAN, &[RUST, RUST])?;
    iptables_dual_stack(
        host,
        "-I DOCKER-USER -p tcp ! --dport 21 -m conntrack --ctstate NEW -j REJECT --reject-with tcp-reset",
    )?;
    drop(testbed.flows_on_the_fast_path(FlowOptions::default())?);
    let send_line = |mut from: &TcpStream, mut to: &TcpStream, line: &str| {
        from.write_all(line.as_bytes()).and_then(|()| to.read_exact(&mut vec![0; line.len()]))
    };
    for path in testbed.paths(A, B) {
        let open = |listening| Connection::at(path, Ports { listening, ..Ports::default() });
        let Connection { client, server } = open(21)?;
        send_line(&server, &client, "220 hello\r\n")?;
        ensure!(open(7000).is_err(), "a port is open that the server has not announced");
        for port in 7001..7020 {
            send_line(&client, &server, "EPSV\r\n")?;
            send_line(&server, &client, &format!("229 Entering Extended Passive Mode (|||{port}|)\r\n"))?;
            open(port)?.exchange(10_000)?;
        }
    }
    Ok(())
}

#[test]
fn tee_rule_mirrors_every_packet_of_a_flow() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let testbed = Testbed::ipv4_with_docker(&fabric, VXLAN, &[RUST, RUST])?;
    let flows = testbed.flows_on_the_fast_path(FlowOptions::default())?;
    let source = testbed.containers[A].address;
    fabric.outside.nft(&format!(
        "table ip sensor {{ chain in {{ type filter hook prerouting priority 0; ip saddr {source} counter \
         drop; }}; }}"
    ))?;
    // With both rules in place, the original packet is marked and its copy is not.
    for rule in
        [format!("PREROUTING -j TEE --gateway {ROUTER}"), "FORWARD -j MARK --or-mark 0x100000".to_owned()]
    {
        let since = Instant::now();
        fabric.hosts[A].ns.sh(&format!("iptables -t mangle -A {rule} -s {source}"))?;
        flows[0].arrivals_after(in_a_second())?;
        wait_blocker_reported(&testbed.nodes[A], "copies packets")?;
        let before = fabric.outside.nft_packet_count("ip sensor")?;
        flows[0].check_lossless_since(since).context(rule.clone())?;
        let copies = fabric.outside.nft_packet_count("ip sensor")? - before;
        ensure!(copies >= SAMPLE_SIZE, "{rule}: {copies} copies of {SAMPLE_SIZE} datagrams");
    }
    Ok(())
}

/// ufw, firewalld and kube-proxy all drop packets that conntrack considers invalid.
#[test]
fn connections_survive_and_close_when_invalid_packets_are_dropped() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let testbed = Testbed::with_docker(&fabric, VXLAN, &[RUST, RUST])?;
    for host in &fabric.hosts {
        host.ns.nft(
            "table inet strict { chain forward { type filter hook forward priority -10; ct state invalid \
             counter drop; }; }",
        )?;
    }
    let directions = through(&testbed.nodes);
    let invalid = || {
        fabric.hosts.iter().map(|host| host.ns.nft_packet_count("inet strict")).collect::<Result<Vec<_>>>()
    };
    for path in testbed.paths(A, B) {
        let before = invalid()?;
        let [closed, reset] = [Connection::open(path)?, Connection::open(path)?];
        let port = closed.server.local_addr()?.port();
        for _ in 0..3 {
            // Send more than a TCP window on the fast path, where conntrack does not see it.
            wait_taken(&directions, || closed.exchange(2 << 20).and_then(|()| reset.exchange(2 << 20)))?;
            closed.exchange_until(in_a_second())?;
            // Whichever packet conntrack saw last, the entry of an idle connection must not expire within
            // minutes.
            for host in &fabric.hosts {
                wait_entry_lasts_days(&host.ns, path.address, port)?;
            }
        }
        wait_taken(&directions, || closed.exchange(2 << 20).and_then(|()| reset.exchange(2 << 20)))?;
        ensure!(invalid()? == before, "invalid packets on each host: {before:?}, then {:?}", invalid()?);
        let reset_port = reset.server.local_addr()?.port();
        closed.close()?;
        reset.reset()?;
        for host in &fabric.hosts {
            let (state, seconds) = conntrack_entry(&host.ns, path.address, port)?;
            ensure!(
                seconds <= 120,
                "{}: {state} for {seconds} s after the connection was closed",
                host.address
            );
            wait_entry_expires_soon(&host.ns, path.address, reset_port)?;
        }
    }
    Ok(())
}

/// Waits until the host's conntrack entry for the TCP connection to this server has the full timeout.
pub(crate) fn wait_entry_lasts_days(host: &Namespace, address: IpAddr, port: u16) -> Result<()> {
    wait_for("the entry of the idle connection to last for days", SOON, || {
        let (state, seconds) = conntrack_entry(host, address, port)?;
        ensure!(state == "ESTABLISHED" && seconds > 400_000, "{}: {state} for {seconds} s", host.name());
        Ok(())
    })
}

/// Waits until the host's conntrack entry for the TCP connection to this server is gone or expires within 10
/// seconds.
pub(crate) fn wait_entry_expires_soon(host: &Namespace, address: IpAddr, port: u16) -> Result<()> {
    wait_for("the entry of the reset connection to expire soon", SOON, || {
        match conntrack_entry(host, address, port) {
            Ok((state, seconds @ 11..)) => anyhow::bail!("{}: {state} for {seconds} s", host.name()),
            _ => Ok(()),
        }
    })
}

/// Returns the state and the remaining seconds of the host's conntrack entry for the TCP connection to this
/// server.
pub(crate) fn conntrack_entry(host: &Namespace, address: IpAddr, port: u16) -> Result<(String, u32)> {
    let family = if address.is_ipv4() { "ipv4" } else { "ipv6" };
    let out = host
        .run("conntrack", &format!("-L -f {family} -p tcp --reply-src {address} --reply-port-src {port}"))?;
    let fields: Vec<&str> = out.ok()?.split_ascii_whitespace().collect();
    let ["tcp", _, seconds, state, ..] = fields[..] else { anyhow::bail!("no entry: {out}") };
    Ok((state.to_owned(), seconds.parse()?))
}
