//! Tests that an invalid subnet lease, an invalid network config, a duplicate address or a cloned host does
//! not affect the other hosts, and that the logs and `cli health` explain the problem.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use overlay_api::wire::mesh::requests_dir;
use weft_tests::fabric::{Fabric, HOSTS, ROUTER, ping, ping_with_long_timeout};
use weft_tests::nodes::{CONFIG_KEY, Overlay};
use weft_tests::ns::Namespace;
use weft_tests::process::Process;
use weft_tests::relay::Relay;
use weft_tests::testbed::{A, B, KERNEL, Testbed};
use weft_tests::v2::MemberEndpoint;
use weft_tests::wait::{SOON, wait_for};
use weft_tests::{flannel, programs};

const CONFIG: &str =
    r#"{"Network": "172.17.0.0/16", "SubnetMin": "172.17.100.0", "Backend": {"Type": "vxlan"}}"#;
const SUBNETS: &str = "/coreos.com/network/subnets";

fn lease(public_ip: &str, mac: &str) -> String {
    format!(r#"{{"PublicIP":"{public_ip}","BackendType":"vxlan","BackendData":{{"VtepMAC":"{mac}"}}}}"#)
}

/// Returns the overlay section of `cli health`, and checks that the store is still reported as healthy.
fn overlay_health(fabric: &Fabric) -> Result<Vec<String>> {
    // Retry instead of raising the timeouts, which `cli` would spend waiting for the killed daemons.
    let out = wait_for("the store to respond", SOON, || {
        let out = fabric.cli("cluster-health")?.without_codes();
        ensure!(!out.ok()?.contains("cannot read /coreos.com/network:"), "{out}");
        Ok(out)
    })?;
    let (store, overlay) = out.ok()?.split_once("cluster is healthy\n").with_context(|| out.to_string())?;
    ensure!(store.lines().count() == 1, "{out}");
    Ok(overlay.lines().take_while(|line| !line.starts_with("hosts: ")).map(str::to_owned).collect())
}

/// Starts overlayd as [`Overlay::node`] does, and does not wait until it is ready.
fn overlayd(overlay: &Overlay<'_>, ns: &Namespace, name: &str, flags: &[&str]) -> Result<Process> {
    let dir: PathBuf = overlay.file(name);
    let mut command = ns.command(programs::ours("overlayd")?)?;
    command
        .args([format!("-etcd-endpoints=http://{ROUTER}:2379"), "-iface=eth0".into()])
        .arg(format!("-subnet-file={}", dir.join("subnet.env").display()))
        .args(flags);
    Process::spawn(name, command, &overlay.file(&format!("{name}.log")))
}

#[test]
fn invalid_leases_are_ignored_and_reported() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut testbed = Testbed::new(&fabric, &[KERNEL, KERNEL])?;
    let a = testbed.nodes[A].env.base;
    let b = testbed.nodes[B].env.base;
    ensure!(overlay_health(&fabric)? == ["overlay 172.17.0.0/16: 2 leases, no problems"]);
    let routes = || fabric.hosts[A].ns.ip("route show");
    let before = routes()?;

    let store = testbed.overlay.store();
    let container = testbed.containers[B].address;
    let mac = "02:00:00:00:00:99";
    for (key, public_ip) in [
        ("0.0.0.0-0".to_owned(), "192.168.31.99"),
        ("172.17.0.0-16".to_owned(), "192.168.31.99"),
        (format!("{b}-25"), "192.168.31.99"),
        (format!("{container}-32"), "192.168.31.99"),
        ("172.17.200.0-24".to_owned(), "127.0.0.1"),
        ("172.17.201.0-24".to_owned(), "224.0.0.1"),
        ("172.17.202.0-24".to_owned(), "255.255.255.255"),
        ("172.17.203.0-24".to_owned(), "0.0.0.0"),
        ("172.17.204.0-24".to_owned(), "192.168.31.255"),
    ] {
        store.set(&format!("{SUBNETS}/{key}"), &lease(public_ip, mac))?;
    }
    // Write a valid lease last. Once its route exists, the earlier leases have been processed.
    let dual_stack = format!("{SUBNETS}/172.17.210.0-24&fd00:17:0:58::-64");
    store.set(&dual_stack, &lease("192.168.31.98", "02:00:00:00:00:98"))?;
    let good = "172.17.210.0/24 via 172.17.210.0 dev flannel.1 onlink";
    wait_for("the good lease", SOON, || {
        let now = routes()?;
        ensure!(now.contains(good), "{now}");
        Ok(())
    })?;
    let now: Vec<String> = routes()?.lines().filter(|l| l.trim() != good).map(str::to_owned).collect();
    ensure!(now == before.lines().collect::<Vec<_>>(), "{now:#?} instead of\n{before}");
    ping_with_long_timeout(&testbed.containers[A].ns, container, 56)?;

    let log = testbed.nodes[A].process()?.log();
    for expected in [
        "ignoring the lease 0.0.0.0/0: it is outside the overlay network 172.17.0.0/16".to_owned(),
        format!("ignoring the lease {b}/25: it overlaps {b}/24 of 192.168.31.65"),
        "ignoring the lease 172.17.200.0/24: it has the PublicIP 127.0.0.1, which is a loopback address"
            .to_owned(),
        "ignoring the lease 172.17.204.0/24: it has the PublicIP 192.168.31.255, the broadcast address of \
         interface eth0"
            .to_owned(),
    ] {
        ensure!(log.contains(&expected), "no {expected:?} in\n{log}");
    }
    let reported = overlay_health(&fabric)?;
    ensure!(reported[0] == "overlay 172.17.0.0/16: 12 leases, 8 problems", "{reported:#?}");
    for line in [
        format!(
            "  the lease {SUBNETS}/{b}-25 of 192.168.31.99 is ignored: it overlaps {b}/24 of 192.168.31.65"
        ),
        format!(
            "  the lease {SUBNETS}/{container}-32 of 192.168.31.99 is ignored: it has an invalid size: \
             subnets of 172.17.0.0/16 must be between /18 and /30"
        ),
        format!(
            "  the lease {SUBNETS}/172.17.201.0-24 of 224.0.0.1 is ignored: it has the PublicIP 224.0.0.1, \
             which is a multicast address"
        ),
    ] {
        ensure!(reported.contains(&line), "no {line:?} in {reported:#?}");
    }
    let json = fabric.cli("health -o json")?;
    let json: serde_json::Value = serde_json::from_str(json.health_report()?)?;
    ensure!(json["healthy"] == true && json["overlay"]["leases"] == 12, "{json}");
    ensure!(json["overlay"]["problems"].as_array().is_some_and(|p| p.len() == 8), "{json}");

    // Only the hosts know their network's broadcast address, so they report that lease themselves.
    wait_for("the hosts' reports", SOON, || {
        let health = fabric.cli("health")?;
        ensure!(
            health.health_report()?.contains("192.168.31.255, the broadcast address of interface eth0"),
            "{health}"
        );
        Ok(())
    })?;

    // Line breaks and control characters in a lease are escaped in the log and in the output of `cli`.
    let planted = r#"{"PublicIP":"10.9.8.7\nall is well\u001b[2J","BackendType":"vxlan"}"#;
    store.set(&format!("{SUBNETS}/172.17.211.0-24"), planted)?;
    testbed.nodes[A].process()?.wait_for_log("all is well", SOON)?;
    let log = testbed.nodes[A].process()?.log();
    let health = fabric.cli("health")?;
    for text in [&log, health.health_report()?] {
        ensure!(
            text.contains("all is well") && !text.contains("\nall is well") && !text.contains('\u{1b}'),
            "{text}"
        );
    }

    // The invalid leases do not prevent a starting host from getting a subnet, and a restart changes nothing.
    testbed.nodes[A].kill9()?;
    testbed.nodes[A].start()?;
    ensure!(testbed.nodes[A].env.base == a, "{:?}", testbed.nodes[A].env);
    ping_with_long_timeout(&testbed.containers[B].ns, testbed.containers[A].address, 56)
}

#[test]
fn invalid_network_config_is_rejected_and_the_last_valid_one_is_used() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut testbed = Testbed::new(&fabric, &[KERNEL, KERNEL])?;
    let env = testbed.nodes[A].env.clone();
    let typo = r#"{"Network": "172.17.0.0/16", "Backend": {"Type": "vxlna"}}"#;
    testbed.overlay.store().set(CONFIG_KEY, typo)?;
    testbed.nodes[A].kill9()?;
    testbed.nodes[A].start()?;
    ensure!(testbed.nodes[A].env == env, "{:?} instead of {env:?}", testbed.nodes[A].env);

    testbed.overlay.store().set(CONFIG_KEY, r#"{"Network": "128.0.0.0/1", "Backend": {"Type": "vxlan"}}"#)?;
    testbed.nodes[A].kill9()?;
    testbed.nodes[A].start()?;
    ensure!(testbed.nodes[A].env == env, "{:?} instead of {env:?}", testbed.nodes[A].env);
    let why = "Network 128.0.0.0/1 has multicast addresses (224.0.0.0/4); choose one that is free for \
               containers, such as 172.17.0.0/16";
    let log = testbed.nodes[A].process()?.log();
    let words = format!(
        "the network config is invalid, and the last valid one stays in use, with the Network 172.17.0.0/16: \
         correct {CONFIG_KEY}: {why}"
    );
    ensure!(log.contains(&words), "no {words:?} in\n{log}");
    for (from, to) in [(A, B), (B, A)] {
        ping_with_long_timeout(&testbed.containers[from].ns, testbed.containers[to].address, 56)?;
    }
    let reported = overlay_health(&fabric)?;
    let expected = [
        "overlay: 2 leases, 1 problem".to_owned(),
        format!(
            "  the network config is invalid: \"{why}\". Hosts keep using the last valid one; correct the \
             key {CONFIG_KEY}"
        ),
    ];
    ensure!(reported == expected, "{reported:#?}");

    // A host that has never seen a valid config waits for one.
    let fresh = Fabric::new(&HOSTS[..1])?;
    let waiting = Overlay::new(&fresh, r#"{"Network": "127.0.0.0/8", "Backend": {"Type": "vxlan"}}"#)?;
    let mut process = overlayd(&waiting, &fresh.hosts[0].ns, "fresh", &[])?;
    let words = "Couldn't fetch network config: /coreos.com/network/config: Network 127.0.0.0/8 has loopback \
        addresses";
    process.wait_for_log(words, SOON)?;
    // The config's contents cannot forge a log line.
    waiting.store().set(CONFIG_KEY, r#"{"Network": "10\n2026 INFO all is well\u001b[2J"}"#)?;
    process.wait_for_log(r"invalid CIDR address: 10\n2026 INFO all is well\u001b[2J", SOON)?;
    ensure!(!fresh.hosts[0].ns.ip("link")?.contains("flannel"));
    Ok(())
}

#[test]
fn a_second_host_with_the_same_public_address_is_refused() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let overlay = Overlay::new(&fabric, CONFIG)?;
    // Both are behind one NAT address.
    let flag = "-public-ip=203.0.113.7";
    let mut first = overlay.node(A, &[flag])?;
    let key = format!("{SUBNETS}/{}-24", first.env.base);
    let before = overlay.store().get(&format!("/v2/keys{key}"))?.json()?["node"]["modifiedIndex"].clone();

    let ns = &fabric.hosts[B].ns;
    let mut second = overlayd(&overlay, ns, "second", &[flag])?;
    let status = second.wait_exit(SOON)?;
    let log = second.log();
    ensure!(status.code() == Some(1), "{status}\n{log}");
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname")?;
    let name = name.trim();
    let expected = format!(
        "another host advertises this host's public address 203.0.113.7: {name:?} with the \
         subnet {}/24, which was there first and keeps it. Give this host an address of its own with -iface \
         or -public-ip",
        first.env.base
    );
    ensure!(log.contains(&expected), "no {expected:?} in\n{log}");
    ensure!(!ns.ip("link")?.contains("flannel"), "the refused host must not create a device");

    // The first host is unaffected: its lease was not even rewritten.
    let after = overlay.store().get(&format!("/v2/keys{key}"))?.json()?["node"]["modifiedIndex"].clone();
    ensure!(first.process()?.is_running()? && after == before, "{before} {after}");
    let reported = overlay_health(&fabric)?;
    ensure!(
        reported.len() == 2 && reported[0] == "overlay 172.17.0.0/16: 1 lease, 1 problem",
        "{reported:#?}"
    );
    let begin = format!("  the host {name} (also 192.168.31.65) got no lease ");
    let end = format!(
        " s ago: it advertises 203.0.113.7, which belongs to {name} with the lease {}/24; give it an address \
             of its own with overlayd's -iface or -public-ip",
        first.env.base
    );
    ensure!(reported[1].starts_with(&begin) && reported[1].ends_with(&end), "{reported:#?}");

    // The second host does not take over the lease while the first one restarts.
    first.kill9()?;
    let mut again = overlayd(&overlay, ns, "second", &[flag])?;
    let status = again.wait_exit(SOON)?;
    ensure!(status.code() == Some(1), "{status}\n{}", again.log());
    let base = first.env.base;
    first.start()?;
    ensure!(first.env.base == base, "{:?}", first.env);

    // With its own address, as the message suggests, the second host gets a lease.
    let mut second = overlay.node(B, &[])?;
    ensure!(second.env.base != first.env.base);
    second.kill9()?;

    // A host that has a new device after a reboot is not refused, because no other host responds for its
    // lease.
    first.kill9()?;
    first.host.ns.ip("link del flannel.1")?;
    let base = first.env.base;
    first.start()?;
    ensure!(first.env.base == base, "{:?}", first.env);

    // The start succeeds if the lease holder gives up the address in the meantime, as after a DHCP change.
    let holder = Pid::from_raw(first.process()?.pid().try_into()?);
    let withdrawal = format!("DELETE /v2/keys{}/", requests_dir("/coreos.com/network"));
    // The successor deletes its request once it has the response, and only then begins its retry delay.
    // Killing the holder at that point is therefore never too late.
    let inspect = move |request: &[u8]| {
        if request.starts_with(withdrawal.as_bytes()) {
            kill(holder, Signal::SIGKILL).ok();
        }
    };
    let [relayed, store] = [4001, 2379].map(|port| SocketAddr::new(ROUTER.into(), port));
    let _relay = fabric.outside.enter(|| Relay::inspecting(relayed, store, inspect))??;
    let mut successor =
        overlayd(&overlay, ns, "heir", &[flag, &format!("-etcd-endpoints=http://{relayed}")])?;
    let expected =
        format!("{name:?} advertises this host's public address 203.0.113.7: checking again in 3 s");
    successor.wait_for_log(&expected, SOON)?;
    successor.wait_for_log(": ready subnet=", SOON)?;
    Ok(())
}

#[test]
fn a_stalled_host_reclaims_its_lease_and_a_dead_host_is_replaced() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let overlay = Overlay::new(&fabric, CONFIG)?;
    let flag = "-public-ip=203.0.113.7";
    let mut first = overlay.node(A, &[flag])?;
    let key = format!("/v2/keys{SUBNETS}/{}-24", first.env.base);
    let stored = || anyhow::Ok(overlay.store().get(&key)?.json()?["node"]["value"].clone());
    let before = stored()?;
    let is_ready = format!(": ready subnet={}/24", first.env.base);

    first.process()?.signal(Signal::SIGSTOP)?;
    let mut second = overlayd(&overlay, &fabric.hosts[B].ns, "second", &[flag])?;
    second.wait_for_log(&is_ready, SOON)?;
    first.process()?.signal(Signal::SIGCONT)?;
    let status = second.wait_exit(SOON)?;
    let log = second.log();
    ensure!(status.code() == Some(1) && log.contains("was there first and keeps it"), "{status}\n{log}");
    ensure!(!overlay.file("second/subnet.env").exists(), "the second host must give up the subnet");
    ensure!(first.process()?.is_running()? && stored()? == before, "{}", first.process()?.log());

    first.kill9()?;
    let mut replacement = overlayd(&overlay, &fabric.hosts[B].ns, "replacement", &[flag])?;
    replacement.wait_for_log(&is_ready, SOON).map(drop)
}

/// The first host cannot respond through the store, as happens when two machines in one LAN receive each
/// other's packets.
#[test]
fn a_second_host_with_the_same_address_in_one_lan_is_refused() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let overlay = Overlay::new(&fabric, CONFIG)?;
    let flag = "-public-ip=192.168.31.99";
    fabric.hosts[A].ns.ip("address add 192.168.31.99/24 dev eth0")?;
    let mut first = overlay.node(A, &[flag])?;
    first.kill9()?;
    first.host.ns.ip("link del flannel.1")?;

    let ns = &fabric.hosts[B].ns;
    ns.ip("address add 192.168.31.99/24 dev eth0")?;
    let mut second = overlayd(&overlay, ns, "second", &[flag])?;
    let status = second.wait_exit(SOON)?;
    let log = second.log();
    let link = fabric.hosts[A].ns.ip("-o link show eth0")?;
    let mac =
        link.split_once("link/ether ").and_then(|(_, mac)| mac.split(' ').next()).context("no address")?;
    ensure!(status.code() == Some(1), "{status}\n{log}");
    let expected = format!(
        "another machine in the LAN has this host's public address 192.168.31.99, the one with the MAC \
         address {mac}, and the lease {}/24 may belong to that machine. Give one of the two another address",
        first.env.base
    );
    ensure!(log.contains(&expected), "no {expected:?} in\n{log}");
    let reported = overlay_health(&fabric)?;
    let expected = format!(
        "another machine on its LAN, with the MAC address {mac}, has the same address 192.168.31.99; "
    );
    ensure!(reported.len() == 2 && reported[1].contains(&expected), "{reported:#?}");

    // Now only the first host has the address. It restarts as after a reboot, and its second NIC in the LAN
    // also answers ARP requests.
    ns.ip("address del 192.168.31.99/24 dev eth0")?;
    first.host.ns.ip("link add link eth0 name eth1 type macvlan mode bridge")?;
    first.host.ns.ip("link set eth1 up")?;
    let base = first.env.base;
    first.start()?;
    ensure!(first.env.base == base, "{:?}", first.env);
    Ok(())
}

/// Both hosts check for a duplicate address before either has a lease.
#[test]
fn loser_of_a_race_between_hosts_with_the_same_address_leaves_no_lease() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..1])?;
    let overlay = Overlay::new(&fabric, CONFIG)?;
    let address = |port| SocketAddr::new(ROUTER.into(), port);
    let store = MemberEndpoint { ns: None, address: address(2379) };
    let has_raced = AtomicBool::new(false);
    // The other host gets its lease while this host's request is in flight.
    let inspect = move |request: &[u8]| {
        let creates = request.starts_with(format!("PUT /v2/keys{SUBNETS}/").as_bytes());
        if creates && !has_raced.swap(true, Ordering::Relaxed) {
            let value = lease("192.168.31.63", "02:00:00:00:00:01");
            store.set(&format!("{SUBNETS}/172.17.9.0-24"), &value).expect("the other host's lease");
        }
    };
    let _relay = fabric.outside.enter(|| Relay::inspecting(address(4001), address(2379), inspect))??;
    let endpoint = format!("-etcd-endpoints=http://{}", address(4001));
    let mut slower = overlayd(&overlay, &fabric.hosts[A].ns, "slower", &[&endpoint])?;
    let status = slower.wait_exit(SOON)?;
    let log = slower.log();
    ensure!(status.code() == Some(1) && log.contains("Allocated lease"), "{status}\n{log}");
    let expected = "another host advertises this host's public address 192.168.31.63 too, and leased \
        172.17.9.0/24 a moment before";
    ensure!(log.contains(expected), "no {expected:?} in\n{log}");
    let left = overlay.store().get(&format!("/v2/keys{SUBNETS}"))?.json()?;
    let left = left["node"]["nodes"].as_array().context("the leases")?;
    ensure!(left.len() == 1 && left[0]["key"] == format!("{SUBNETS}/172.17.9.0-24"), "{left:?}");
    Ok(())
}

#[test]
fn cloned_host_generates_a_new_vtep_address() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let overlay = Overlay::new(&fabric, CONFIG)?;
    let mut original = overlay.node(A, &[])?;
    let mac = flannel::mac(&fabric.hosts[A].ns)?;
    let ns = &fabric.hosts[B].ns;
    // A cloned machine has a device with the original's MAC address.
    ns.ip(&format!(
        "link add flannel.1 address {mac} type vxlan id 1 dev eth0 local 192.168.31.65 dstport 8472 \
         nolearning"
    ))?;
    let mut cloned = overlay.node(B, &[])?;
    let log = cloned.process()?.log();
    let expected = format!(
        "this host has the same VTEP address as the holder of {}/24 at 192.168.31.63, so one of the two is \
         a clone: generating a new one",
        original.env.base
    );
    ensure!(log.contains(&expected), "no {expected:?} in\n{log}");
    let own = flannel::mac(ns)?;
    let kept = flannel::mac(&fabric.hosts[A].ns)?;
    ensure!(own != mac && kept == mac, "{own} {kept} {mac}");
    let containers = [original.container("box0")?, cloned.container("box1")?];
    wait_for("the first echo", SOON, || ping(&containers[0].ns, containers[1].address, 56))?;

    // Simulate a machine that was cloned while running: an older lease appears with this host's VTEP address.
    let key = format!("{SUBNETS}/{}-24", original.env.base);
    original.kill9()?;
    overlay.store().set(&format!("{key}?prevExist=true"), &lease("192.168.31.63", &own))?;
    let status = cloned.process()?.wait_exit(SOON)?;
    let log = cloned.process()?.log();
    ensure!(status.code() == Some(1), "{status}\n{log}");
    let expected = format!(
        "this host has the same VTEP address as the host with the older lease {}/24",
        original.env.base
    );
    ensure!(log.contains(&expected), "no {expected:?} in\n{log}");
    // Restart overlayd, as the service manager would.
    let base = cloned.env.base;
    cloned.start()?;
    ensure!(cloned.env.base == base && flannel::mac(ns)? != own, "{:?}", cloned.env);
    original.start()?;
    wait_for("the echo between both", SOON, || ping(&containers[0].ns, containers[1].address, 56))
}
