//! Tests the Rust data path under changing conditions: new firewall rules, peers that move, thousands of
//! peers, unknown senders, replaced containers, and no traffic.

use std::net::{Ipv4Addr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use weft_tests::fabric::{Fabric, HOSTS, ping, ping_with_long_timeout};
use weft_tests::flannel;
use weft_tests::flows::Path;
use weft_tests::flows::tcp::{Flow, both_ways, transfer};
use weft_tests::flows::udp::UdpReceiver;
use weft_tests::nodes::Overlay;
use weft_tests::ns::Namespace;
use weft_tests::tcpdump::PacketCapture;
use weft_tests::testbed::{A, B, DATA_PATH_COMBINATIONS, K, PORTABLE, RUST, Testbed};
use weft_tests::vxlan::{self, InnerPacket, inject};
use weft_tests::wait::{SOON, wait_for};

/// A transfer size in bytes that is enough to show that TCP works.
const SMALL_TRANSFER: u64 = 4 << 20;

#[test]
fn firewall_rule_that_blocks_a_peer_is_enforced() -> Result<()> {
    DATA_PATH_COMBINATIONS.iter().try_for_each(check_rule_is_enforced)
}

fn check_rule_is_enforced(host_flags: &[&[&str]; 3]) -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let testbed = Testbed::new(&fabric, host_flags)?;
    let ns = &fabric.hosts[B].ns;
    let [a, b, k] = [A, B, K].map(|n| &testbed.containers[n]);
    for rule in
        ["INPUT -s 192.168.31.63/32 -p udp --dport 8472 -j DROP", "OUTPUT -d 192.168.31.63/32 -j DROP"]
    {
        ns.run("iptables", &format!("-I {rule}"))?.ok()?;
        wait_for("the rule to take effect", SOON, || {
            ensure!(ping(&a.ns, b.address, 56).is_err(), "{rule}: packets still pass");
            Ok(())
        })?;
        ping_with_long_timeout(&k.ns, b.address, 56).context("the rule must not block this host")?;
        ns.run("iptables", &format!("-D {rule}"))?.ok()?;
        wait_for("packets to pass again", SOON, || ping(&a.ns, b.address, 56))?;
    }
    Ok(())
}

#[test]
fn transfers_survive_a_peer_that_moves() -> Result<()> {
    DATA_PATH_COMBINATIONS.iter().try_for_each(check_moving_peer)
}

fn check_moving_peer(host_flags: &[&[&str]; 3]) -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let mut testbed = Testbed::new(&fabric, host_flags)?;
    let mut moving = testbed.nodes.remove(B);
    let base = moving.env.base;
    let flows = [Flow::new(testbed.path(A, B)), Flow::new(testbed.path(B, K))];
    Flow::during(&flows, || {
        let flowing =
            |when: &'static str| flows.iter().try_for_each(|f| f.wait_more(SMALL_TRANSFER)).context(when);
        flowing("before the move")?;
        moving.kill9()?;
        let ns = &moving.host.ns;
        ns.ip("address flush dev eth0")?;
        ns.ip("address add 192.168.31.75/24 dev eth0")?;
        ns.ip("route add default via 192.168.31.1")?;
        moving.start()?;
        ensure!(moving.env.base == base, "the host's subnet changed: {:?}", moving.env);
        flowing("at another address")?;
        let mac = flannel::mac(ns)?;
        moving.kill9()?;
        ns.ip("link del flannel.1")?;
        moving.start()?;
        ensure!(moving.env.base == base, "the host's subnet changed: {:?}", moving.env);
        ensure!(flannel::mac(ns)? != mac, "the MAC is still {mac}");
        flowing("with another MAC")
    })
}

#[test]
fn five_thousand_peers_are_loaded_with_bounded_memory() -> Result<()> {
    const PEERS: u16 = 5_000;
    let fabric = Fabric::new(&HOSTS[..2])?;
    let overlay = Overlay::new(
        &fabric,
        // The network config may choose the data path as well.
        r#"{"Network": "10.64.0.0/10", "Backend": {"Type": "vxlan", "Datapath": "rust"}}"#,
    )?;
    let store = overlay.store();
    // Use eight writers in parallel, because each write waits for the disk.
    std::thread::scope(|scope| {
        let lease = |n: u16| {
            let [high, low] = n.to_be_bytes();
            let key = format!("/coreos.com/network/subnets/10.{}.{low}.0-24", 96 + high);
            let value = format!(
                r#"{{"PublicIP":"10.200.{high}.{low}","BackendType":"vxlan","BackendData":{{"VtepMAC":"02:00:00:01:{high:02x}:{low:02x}"}}}}"#
            );
            store.set(&key, &value).map(drop)
        };
        let writers: Vec<_> =
            (0..8).map(|w| scope.spawn(move || (w..PEERS).step_by(8).try_for_each(lease))).collect();
        writers.into_iter().try_for_each(|w| w.join().map_err(|_| anyhow!("a writer panicked"))?)
    })?;
    let mut nodes = vec![overlay.node(0, PORTABLE)?, overlay.node(1, &[])?];
    let containers = [nodes[0].container("box0")?, nodes[1].container("box1")?];
    wait_for("the first echo", SOON, || ping(&containers[0].ns, containers[1].address, 56))?;
    let path = Path { from: &containers[0].ns, to: &containers[1].ns, address: containers[1].address.into() };
    transfer(path, SMALL_TRANSFER)?;
    for node in &mut nodes {
        let status = node.datapath_status()?;
        ensure!(status["datapath"] == "rust", "{status}");
        ensure!(status["peers"] == PEERS + 1, "{} peers", status["peers"]);
        let megabytes = node.process()?.peak_data_kib()? / 1024;
        eprintln!("{} peers: {megabytes} MiB at most", PEERS + 1);
        ensure!(megabytes < 32, "{megabytes} MiB of data");
    }
    Ok(())
}

#[test]
fn frames_from_unknown_peers_are_dropped_and_counted_unless_the_source_check_is_off() -> Result<()> {
    [RUST, PORTABLE].into_iter().try_for_each(check_unknown_peers)
}

fn check_unknown_peers(flags: &[&str]) -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let testbed = Testbed::new(&fabric, &[flags, &["-datapath=rust", "-datapath-source-check=false"]])?;
    let peer = &fabric.hosts[B].ns;
    let unknown_peer = &fabric.hosts[2].ns;
    let macs = [flannel::mac(&fabric.hosts[A].ns)?, flannel::mac(peer)?];
    let macs = [vxlan::mac(&macs[0])?, vxlan::mac(&macs[1])?];
    let unknown = [2, 0, 0, 0, 0, 0x66];
    // Register another VTEP, at an address that no host has.
    let other = [2, 0, 0, 0, 0, 0x99];
    testbed.overlay.store().set(
        "/coreos.com/network/subnets/172.17.199.0-24",
        r#"{"PublicIP":"192.168.31.99","BackendType":"vxlan","BackendData":{"VtepMAC":"02:00:00:00:00:99"}}"#,
    )?;
    wait_for("the third lease", SOON, || {
        let peers = testbed.nodes[A].datapath_status()?["peers"].clone();
        ensure!(peers == 2, "{peers} peers");
        Ok(())
    })?;

    let receiver = UdpReceiver::open(&testbed.containers[A].ns, testbed.containers[A].address)?;
    let to_a = |from_mac, payload: &'static str| InnerPacket {
        from_mac,
        to_mac: macs[A],
        from: testbed.containers[B].address,
        to: testbed.containers[A].address,
        port: receiver.address().map_or(0, |a| a.port()),
        tos: 0,
        payload: payload.as_bytes(),
    };
    let counts = || {
        Ok::<_, anyhow::Error>((testbed.dropped(A, "unknown_source")?, testbed.dropped(A, "spoofed_source")?))
    };
    let before = counts()?;
    inject(unknown_peer, HOSTS[A], 0, &to_a(unknown, "unknown MAC from an unknown address"))?;
    inject(peer, HOSTS[A], 0, &to_a(unknown, "unknown MAC from a known address"))?;
    inject(unknown_peer, HOSTS[A], 0, &to_a(macs[B], "known MAC from an unknown address"))?;
    inject(peer, HOSTS[A], 0, &to_a(other, "known MAC from another peer's address"))?;
    inject(peer, HOSTS[A], 0, &to_a(macs[B], "genuine"))?;
    let first = receiver.wait()?;
    ensure!(first == "genuine", "a forged frame was delivered: {first:?}");
    // An eBPF program may deliver the last frame before a worker thread has dropped the others.
    wait_for("the drop counters", SOON, || {
        let after = counts()?;
        ensure!((after.0 - before.0, after.1 - before.1) == (2, 2), "counted {before:?}, then {after:?}");
        Ok(())
    })?;

    check_ecn_decapsulation(&testbed, peer, |tos, payload| InnerPacket { tos, ..to_a(macs[B], payload) })?;

    let receiver = UdpReceiver::open(&testbed.containers[B].ns, testbed.containers[B].address)?;
    let to_b = InnerPacket {
        from_mac: unknown,
        to_mac: macs[B],
        from: testbed.containers[A].address,
        to: testbed.containers[B].address,
        port: receiver.address()?.port(),
        tos: 0,
        payload: b"from an unknown peer",
    };
    inject(unknown_peer, HOSTS[B], 0, &to_b)?;
    let first = receiver.wait()?;
    ensure!(
        first == "from an unknown peer",
        "without the source check, the frame must be delivered: {first:?}"
    );
    Ok(())
}

/// Checks RFC 6040, section 4.2: a congestion mark from the underlay is copied to the inner header, and a
/// marked packet that is not ECN-capable is dropped.
fn check_ecn_decapsulation<'a>(
    testbed: &Testbed<'_>,
    peer: &Namespace,
    inner: impl Fn(u8, &'static str) -> InnerPacket<'a>,
) -> Result<()> {
    // The ECN codepoints are 0 for Not-ECT, 2 for ECT(0) and 3 for CE.
    let marked = inner(2, "capable");
    let filter = format!("udp port {} and ip[1] & 3 == 3", marked.port);
    let watch = PacketCapture::start(&testbed.containers[A].ns, "eth0", &filter, 1)?;
    let before = testbed.dropped(A, "ecn_mismatch")?;
    inject(peer, HOSTS[A], 3, &inner(0, "not capable"))?;
    inject(peer, HOSTS[A], 3, &marked)?;
    watch.wait_for_packets().context("the inner header must carry the CE mark")?;
    wait_for("the count of ECN mismatches", SOON, || {
        let dropped = testbed.dropped(A, "ecn_mismatch")? - before;
        ensure!(dropped == 1, "{dropped} packets");
        Ok(())
    })
}

/// Replaces containers as dockerd does: a new bridge port takes over the same addresses.
#[test]
fn containers_replaced_under_traffic_receive_only_their_own_packets() -> Result<()> {
    const PORT: u16 = 9000;
    const DATAGRAMS_TO_READ: u64 = 200;
    for host_flags in &DATA_PATH_COMBINATIONS {
        let fabric = Fabric::tutorial()?;
        let testbed = Testbed::new(&fabric, host_flags)?;
        let node = &testbed.nodes[B];
        let targets = [1, 2, 3].map(|n| Ipv4Addr::from(u32::from(testbed.containers[B].address) + n));
        let sender = testbed.containers[A].ns.enter(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)))??;
        let stop = AtomicBool::new(false);
        let replace_all = || -> Result<()> {
            for round in 0..2 {
                for (n, target) in targets.iter().enumerate() {
                    let container = node.container_at(&format!("new{round}{n}"), *target)?;
                    // Resolve the address first: packets that are queued for an ARP reply may be overtaken by
                    // later ones.
                    wait_for("an echo of the new container", SOON, || ping(&node.host.ns, *target, 56))?;
                    let receiver = UdpReceiver::open_at(&container.ns, (*target, PORT))?;
                    let mut last = None;
                    for _ in 0..DATAGRAMS_TO_READ {
                        let got = receiver.wait().context("a new container received nothing")?;
                        let (address, number) = got.split_once(' ').context("malformed payload")?;
                        ensure!(address == target.to_string(), "{target} received a datagram for {address}");
                        let number: u64 = number.parse()?;
                        ensure!(last < Some(number), "{number} came after {last:?}");
                        last = Some(number);
                    }
                }
            }
            Ok(())
        };
        let flows = [Flow::new(testbed.path(A, B)), Flow::new(testbed.path(K, B))];
        Flow::during(&flows, || {
            std::thread::scope(|scope| {
                scope.spawn(|| {
                    for number in 0_u64.. {
                        if stop.load(Ordering::Relaxed) {
                            break;
                        }
                        for target in &targets {
                            // Ignore errors, because the target may briefly not exist.
                            let _ = sender.send_to(format!("{target} {number}").as_bytes(), (*target, PORT));
                        }
                        std::thread::sleep(Duration::from_micros(200));
                    }
                });
                let outcome = replace_all();
                stop.store(true, Ordering::Relaxed);
                outcome
            })?;
            flows
                .iter()
                .try_for_each(|flow| flow.wait_more(SMALL_TRANSFER))
                .context("the transfers to the existing container stalled")
        })?;
    }
    Ok(())
}

/// Checks that no thread spins. `bench names` measures the remaining idle cost.
#[test]
fn idle_daemon_uses_almost_no_cpu() -> Result<()> {
    const LENGTH: Duration = Duration::from_secs(3);
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut testbed = Testbed::new(&fabric, &[RUST, RUST])?;
    both_ways(testbed.path(A, B), testbed.path(B, A), SMALL_TRANSFER)?;
    testbed.nodes[A].process()?.wait_until("the daemon to become idle", SOON, |daemon| {
        let before = daemon.threads_time()?;
        std::thread::sleep(LENGTH);
        let used = daemon.threads_time()?.saturating_sub(before);
        ensure!(used <= LENGTH / 30, "{used:?} of CPU time in {LENGTH:?} without a packet");
        Ok(())
    })
}
