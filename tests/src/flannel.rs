//! Checks that overlayd creates the same state as flanneld v0.10 (`subnet.env`, device, leases, routes and
//! firewall rules) on the two overlay hosts of the etcd and flannel tutorial, which have the indexes 1 and 2.

use std::net::{IpAddr, Ipv4Addr};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::fabric::{Container, Fabric, ROUTER, ping, ping_with_long_timeout, tcp_exchange};
use crate::ns::Namespace;
use crate::tutorial_hosts::{SubnetEnv, TutorialHosts};
use crate::wait::{LONG, SOON, wait_for};

/// Checks that `subnet.env` has exactly flannel's format, and returns its values.
///
/// # Errors
/// Fails if the file is missing or differs.
pub fn checked_subnet_env(setup: &TutorialHosts<'_>, host: usize) -> Result<SubnetEnv> {
    let env = setup.subnet_env(host)?;
    let expected = format!(
        "FLANNEL_NETWORK=172.17.0.0/16\nFLANNEL_SUBNET={}\nFLANNEL_MTU=1450\nFLANNEL_IPMASQ=true\n",
        env.bip
    );
    let text = std::fs::read_to_string(setup.hosts[host].file("/run/flannel/subnet.env"))?;
    ensure!(text == expected, "subnet.env is\n{text}instead of\n{expected}");
    let third_octet = env.base.octets()[2];
    ensure!(
        env.base == Ipv4Addr::new(172, 17, third_octet, 0) && third_octet >= 1 && env.bip.ends_with(".1/24"),
        "{env:?}"
    );
    Ok(env)
}

fn json(text: &str) -> Result<Value> {
    serde_json::from_str(text).with_context(|| format!("not JSON: {text}"))
}

/// Returns the MAC address of the namespace's `flannel.1`.
///
/// # Errors
/// Fails if the device is missing.
pub fn mac(ns: &Namespace) -> Result<String> {
    let links = json(&ns.ip("-j link show dev flannel.1")?)?;
    links[0]["address"].as_str().map(str::to_owned).context("MAC of flannel.1")
}

/// Checks that `flannel.1` has the settings that flanneld v0.10 gives it.
///
/// # Errors
/// Fails if the device is missing or differs.
pub fn check_device(fabric: &Fabric, host: usize, env: &SubnetEnv) -> Result<()> {
    let host = &fabric.hosts[host];
    let link = &json(&host.ns.ip("-d -j link show dev flannel.1")?)?[0];
    let data = &link["linkinfo"]["info_data"];
    for (what, got, expected) in [
        ("kind", &link["linkinfo"]["info_kind"], Value::from("vxlan")),
        ("MTU", &link["mtu"], Value::from(1450)),
        ("VNI", &data["id"], Value::from(1)),
        ("lower device", &data["link"], Value::from("eth0")),
        ("local address", &data["local"], Value::from(host.address.to_string())),
        ("port", &data["port"], Value::from(8472)),
        ("learning", &data["learning"], Value::from(false)),
    ] {
        ensure!(*got == expected, "flannel.1 on {}: {what} is {got}, not {expected}: {link}", host.address);
    }
    for absent in ["proxy", "rsc", "l2miss", "l3miss", "gbp", "group"] {
        ensure!(data[absent].is_null() || data[absent] == false, "flannel.1: {absent} is on: {data}");
    }
    let up = link["flags"].as_array().is_some_and(|f| f.contains(&Value::from("UP")));
    ensure!(up, "flannel.1 is down: {link}");
    let addresses = host.ns.ip("-o -4 address show dev flannel.1")?;
    ensure!(addresses.lines().count() == 1, "one address expected: {addresses}");
    ensure!(addresses.contains(&format!("inet {}/32 ", env.base)), "{addresses}");
    Ok(())
}

/// Checks the devices, leases and peer entries of both overlay hosts.
///
/// # Errors
/// Fails if one of them is missing or differs.
pub fn check_both_hosts(setup: &TutorialHosts<'_>, fabric: &Fabric, envs: &[SubnetEnv; 2]) -> Result<()> {
    ensure!(envs[0].base != envs[1].base, "both hosts lease {}", envs[0].base);
    check_device(fabric, 1, &envs[0])?;
    check_device(fabric, 2, &envs[1])?;
    check_leases(setup, fabric, envs)?;
    check_peer_entries(fabric, 1, &[(2, &envs[1])])?;
    check_peer_entries(fabric, 2, &[(1, &envs[0])])
}

/// Checks that the subnet leases in the store have flannel's key, its order of JSON fields, and a TTL of one
/// day.
///
/// # Errors
/// Fails if a lease is missing or differs.
pub fn check_leases(setup: &TutorialHosts<'_>, fabric: &Fabric, envs: &[SubnetEnv; 2]) -> Result<()> {
    for (host, env) in [1, 2].into_iter().zip(envs) {
        let key = format!("/coreos.com/network/subnets/{}-24", env.base);
        let out = setup.etcdctl(0, &["-o", "extended", "get", &key])?;
        let value = format!(
            r#"{{"PublicIP":"{}","BackendType":"vxlan","BackendData":{{"VtepMAC":"{}"}}}}"#,
            fabric.hosts[host].address,
            mac(&fabric.hosts[host].ns)?
        );
        let text = out.ok()?;
        ensure!(text.trim_end().ends_with(&value), "lease {key}: expected {value}\n{out}");
        let ttl = text.lines().find_map(|l| l.strip_prefix("TTL: ")).context("TTL line")?;
        let ttl: u64 = ttl.parse()?;
        ensure!((86_400 - LONG.as_secs()..=86_400).contains(&ttl), "TTL {ttl}");
    }
    let out = setup.etcdctl(0, &["ls", "/coreos.com/network/subnets"])?;
    ensure!(out.ok()?.lines().count() == 2, "two leases expected: {out}");
    Ok(())
}

/// Checks that the device has exactly one onlink route, permanent neighbour entry and FDB entry per peer, and
/// no others.
///
/// # Errors
/// Fails if the entries do not match in time.
pub fn check_peer_entries(fabric: &Fabric, host: usize, peers: &[(usize, &SubnetEnv)]) -> Result<()> {
    let mut routes = Vec::new();
    let mut neighbours = Vec::new();
    let mut fdb = Vec::new();
    for (peer, env) in peers {
        let peer = &fabric.hosts[*peer];
        let mac = mac(&peer.ns)?;
        routes.push(format!("{0}/24 via {0} onlink", env.base));
        neighbours.push(format!("{} lladdr {mac} PERMANENT", env.base));
        fdb.push(format!("{mac} dst {} self permanent", peer.address));
    }
    let ns = &fabric.hosts[host].ns;
    wait_for("the peers' entries", SOON, || {
        for (what, expected, tool, args) in [
            ("routes", &routes, "ip", "route show dev flannel.1 tos 0"),
            ("neighbours", &neighbours, "ip", "-4 neigh show dev flannel.1"),
            ("FDB", &fdb, "bridge", "fdb show dev flannel.1"),
        ] {
            let out = ns.run(tool, args)?;
            let got: Vec<&str> = out.ok()?.lines().map(str::trim).collect();
            ensure!(got == *expected, "{what} on {}: {got:?} instead of {expected:?}", ns.name());
        }
        Ok(())
    })
}

/// Checks the firewall rules and their order.
///
/// # Errors
/// Fails if the rules do not match in time.
pub fn check_rules(fabric: &Fabric, host: usize, env: &SubnetEnv) -> Result<()> {
    let subnet = format!("{}/24", env.base);
    let network = "172.17.0.0/16";
    let comment = "-m comment --comment overlayd-172-17-0-0-16";
    let nat = [
        format!("-A POSTROUTING -s {network} -d {network} {comment} -j RETURN"),
        format!("-A POSTROUTING -s {network} ! -d 224.0.0.0/4 -p udp {comment} -j MASQUERADE --random-fully"),
        format!("-A POSTROUTING -s {network} ! -d 224.0.0.0/4 {comment} -j MASQUERADE"),
        format!("-A POSTROUTING ! -s {network} -d {subnet} {comment} -j RETURN"),
        // Newer flannel releases also exempt packets with kube-proxy's mark.
        format!("-A POSTROUTING -d {network} -o flannel.1 -m mark --mark 0x4000/0x4000 {comment} -j RETURN"),
        format!("-A POSTROUTING ! -s {network} -d {network} -p udp {comment} -j MASQUERADE --random-fully"),
        format!("-A POSTROUTING ! -s {network} -d {network} {comment} -j MASQUERADE"),
    ];
    let filter = [format!("-A FORWARD -s {network} -j ACCEPT"), format!("-A FORWARD -d {network} -j ACCEPT")];
    for (table, chain, expected) in
        [("nat", "-A POSTROUTING", &nat[..]), ("filter", "-A FORWARD", &filter[..])]
    {
        // overlayd reports readiness before it has installed the rules.
        wait_for("flannel's rules", SOON, || {
            let out = fabric.hosts[host].ns.run("iptables-save", &format!("-t {table}"))?;
            let got: Vec<&str> = out.ok()?.lines().filter(|l| l.starts_with(chain)).collect();
            ensure!(got == expected, "{table} rules: {got:#?} instead of {expected:#?}");
            Ok(())
        })?;
    }
    Ok(())
}

/// Checks connectivity between containers, from a host to the other host's bridge, and from a container to
/// the external network.
///
/// # Errors
/// Fails if a path fails, or the receiver sees the wrong source address.
pub fn containers_reach_each_other(fabric: &Fabric, envs: &[SubnetEnv; 2]) -> Result<[Container; 2]> {
    let mut containers = Vec::new();
    for (host, env) in [1, 2].into_iter().zip(envs) {
        fabric.hosts[host].add_docker0(&env.bip, env.mtu)?;
        containers.push(fabric.hosts[host].add_container(&format!("box{host}"), &env.bip, env.mtu)?);
    }
    let a: &Container = &containers[0];
    let b: &Container = &containers[1];
    for (from, to) in [(a, b), (b, a)] {
        wait_for("the first echo", SOON, || ping(&from.ns, to.address, 56))?;
        // The largest packet that fits the overlay's MTU: 1450 less 20 (IP) and 8 (ICMP).
        ping_with_long_timeout(&from.ns, to.address, 1422).context("a full-sized packet")?;
        let seen = tcp_exchange(&from.ns, &to.ns, to.address)?;
        ensure!(seen == IpAddr::V4(from.address), "inside the overlay {} appears as {seen}", from.address);
    }
    let other_bridge: Ipv4Addr = envs[1].bip.split('/').next().unwrap_or_default().parse()?;
    ping_with_long_timeout(&fabric.hosts[1].ns, other_bridge, 56)
        .context("pinging the other host's docker0")?;
    let seen = tcp_exchange(&a.ns, &fabric.outside, ROUTER)
        .context("connecting from a container to the external network")?;
    ensure!(seen == IpAddr::V4(fabric.hosts[1].address), "not masqueraded: the external server sees {seen}");
    containers.try_into().map_err(|_| anyhow::anyhow!("there are not two containers"))
}
