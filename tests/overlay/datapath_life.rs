//! Tests the Rust data path under changing conditions: new firewall rules, peers that move, thousands of
//! peers, unknown senders, replaced containers, and no traffic.

use std::net::{Ipv4Addr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use weft_tests::fabric::{Fabric, HOSTS, ping, ping_patiently};
use weft_tests::flannel;
use weft_tests::flows::Path;
use weft_tests::flows::tcp::{Flow, both_ways, transfer};
use weft_tests::flows::udp::Mailbox;
use weft_tests::nodes::Overlay;
use weft_tests::ns::Namespace;
use weft_tests::scene::{A, B, K, PORTABLE, RUST, Scene, TRIOS};
use weft_tests::tcpdump::PacketWatch;
use weft_tests::vxlan::{self, InnerPacket, inject};
use weft_tests::wait::{SOON, wait_for};

/// A transfer size in bytes that is enough to show that TCP works.
const A_LITTLE: u64 = 4 << 20;

#[test]
fn a_rule_against_another_host_holds() -> Result<()> {
    TRIOS.iter().try_for_each(a_rule_holds)
}

fn a_rule_holds(trio: &[&[&str]; 3]) -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let scene = Scene::new(&fabric, trio)?;
    let (ns, [a, b, k]) = (&fabric.hosts[B].ns, [A, B, K].map(|n| &scene.boxes[n]));
    for rule in
        ["INPUT -s 192.168.31.63/32 -p udp --dport 8472 -j DROP", "OUTPUT -d 192.168.31.63/32 -j DROP"]
    {
        ns.run("iptables", &format!("-I {rule}"))?.ok()?;
        wait_for("the rule to hold", SOON, || {
            ensure!(ping(&a.ns, b.address, 56).is_err(), "{rule}: packets still pass");
            Ok(())
        })?;
        ping_patiently(&k.ns, b.address, 56).context("the rule is not against this host")?;
        ns.run("iptables", &format!("-D {rule}"))?.ok()?;
        wait_for("packets to pass again", SOON, || ping(&a.ns, b.address, 56))?;
    }
    Ok(())
}

#[test]
fn transfers_survive_a_peer_that_moves() -> Result<()> {
    TRIOS.iter().try_for_each(a_peer_moves)
}

fn a_peer_moves(trio: &[&[&str]; 3]) -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let mut scene = Scene::new(&fabric, trio)?;
    let mut moving = scene.nodes.remove(B);
    let base = moving.env.base;
    let flows = [Flow::new(scene.path(A, B)), Flow::new(scene.path(B, K))];
    Flow::during(&flows, || {
        let flowing = |when: &'static str| flows.iter().try_for_each(|f| f.wait_more(A_LITTLE)).context(when);
        flowing("before anything")?;
        moving.kill9()?;
        let ns = &moving.host.ns;
        ns.ip("address flush dev eth0")?;
        ns.ip("address add 192.168.31.75/24 dev eth0")?;
        ns.ip("route add default via 192.168.31.1")?;
        moving.start()?;
        ensure!(moving.env.base == base, "it has another subnet: {:?}", moving.env);
        flowing("at another address")?;
        let mac = flannel::mac(ns)?;
        moving.kill9()?;
        ns.ip("link del flannel.1")?;
        moving.start()?;
        ensure!(moving.env.base == base, "it has another subnet: {:?}", moving.env);
        ensure!(flannel::mac(ns)? != mac, "the MAC is still {mac}");
        flowing("with another MAC")
    })
}

#[test]
fn five_thousand_peers_are_taken_in() -> Result<()> {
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
    let boxes = [nodes[0].container("box0")?, nodes[1].container("box1")?];
    wait_for("the first echo", SOON, || ping(&boxes[0].ns, boxes[1].address, 56))?;
    let path = Path { from: &boxes[0].ns, to: &boxes[1].ns, address: boxes[1].address.into() };
    transfer(path, A_LITTLE)?;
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
fn frames_of_strangers_are_dropped_and_counted_unless_the_check_is_off() -> Result<()> {
    [RUST, PORTABLE].into_iter().try_for_each(strangers)
}

fn strangers(flags: &[&str]) -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let scene = Scene::new(&fabric, &[flags, &["-datapath=rust", "-datapath-source-check=false"]])?;
    let (peer, stranger) = (&fabric.hosts[B].ns, &fabric.hosts[2].ns);
    let macs = [flannel::mac(&fabric.hosts[A].ns)?, flannel::mac(peer)?];
    let macs = [vxlan::mac(&macs[0])?, vxlan::mac(&macs[1])?];
    let unknown = [2, 0, 0, 0, 0, 0x66];
    // Register another VTEP, at an address that no host has.
    let other = [2, 0, 0, 0, 0, 0x99];
    scene.overlay.store().set(
        "/coreos.com/network/subnets/172.17.199.0-24",
        r#"{"PublicIP":"192.168.31.99","BackendType":"vxlan","BackendData":{"VtepMAC":"02:00:00:00:00:99"}}"#,
    )?;
    wait_for("the third lease", SOON, || {
        let peers = scene.nodes[A].datapath_status()?["peers"].clone();
        ensure!(peers == 2, "{peers} peers");
        Ok(())
    })?;

    let mailbox = Mailbox::open(&scene.boxes[A].ns, scene.boxes[A].address)?;
    let to_a = |from_mac, payload: &'static str| InnerPacket {
        from_mac,
        to_mac: macs[A],
        from: scene.boxes[B].address,
        to: scene.boxes[A].address,
        port: mailbox.address().map_or(0, |a| a.port()),
        tos: 0,
        payload: payload.as_bytes(),
    };
    let counts =
        || Ok::<_, anyhow::Error>((scene.dropped(A, "unknown_source")?, scene.dropped(A, "spoofed_source")?));
    let before = counts()?;
    inject(stranger, HOSTS[A], 0, &to_a(unknown, "unknown MAC from an unknown address"))?;
    inject(peer, HOSTS[A], 0, &to_a(unknown, "unknown MAC from a known address"))?;
    inject(stranger, HOSTS[A], 0, &to_a(macs[B], "known MAC from an unknown address"))?;
    inject(peer, HOSTS[A], 0, &to_a(other, "known MAC from another peer's address"))?;
    inject(peer, HOSTS[A], 0, &to_a(macs[B], "genuine"))?;
    let first = mailbox.wait()?;
    ensure!(first == "genuine", "let in: {first:?}");
    // An eBPF program may deliver the last frame before a worker thread has dropped the others.
    wait_for("the counts of what was dropped", SOON, || {
        let after = counts()?;
        ensure!((after.0 - before.0, after.1 - before.1) == (2, 2), "counted {before:?}, then {after:?}");
        Ok(())
    })?;

    congestion_on_the_underlay(&scene, peer, |tos, payload| InnerPacket { tos, ..to_a(macs[B], payload) })?;

    let mailbox = Mailbox::open(&scene.boxes[B].ns, scene.boxes[B].address)?;
    let to_b = InnerPacket {
        from_mac: unknown,
        to_mac: macs[B],
        from: scene.boxes[A].address,
        to: scene.boxes[B].address,
        port: mailbox.address()?.port(),
        tos: 0,
        payload: b"from an unknown peer",
    };
    inject(stranger, HOSTS[B], 0, &to_b)?;
    let first = mailbox.wait()?;
    ensure!(first == "from an unknown peer", "not let in without the check: {first:?}");
    Ok(())
}

/// Checks RFC 6040, section 4.2: a congestion mark from the underlay is copied to the inner header, and a
/// marked packet that is not ECN-capable is dropped.
fn congestion_on_the_underlay<'a>(
    scene: &Scene<'_>,
    peer: &Namespace,
    inner: impl Fn(u8, &'static str) -> InnerPacket<'a>,
) -> Result<()> {
    let marked = inner(2, "capable");
    let filter = format!("udp port {} and ip[1] & 3 == 3", marked.port);
    let watch = PacketWatch::start(&scene.boxes[A].ns, "eth0", &filter, 1)?;
    let before = scene.dropped(A, "ecn_mismatch")?;
    inject(peer, HOSTS[A], 3, &inner(0, "not capable"))?;
    inject(peer, HOSTS[A], 3, &marked)?;
    watch.seen().context("the mark inside")?;
    wait_for("the count of ECN mismatches", SOON, || {
        let dropped = scene.dropped(A, "ecn_mismatch")? - before;
        ensure!(dropped == 1, "{dropped} packets");
        Ok(())
    })
}

/// Replaces containers as dockerd does: a new bridge port takes over the same addresses.
#[test]
fn containers_are_replaced_under_traffic_and_get_only_what_is_theirs() -> Result<()> {
    const PORT: u16 = 9000;
    const READ: u64 = 200;
    for trio in &TRIOS {
        let fabric = Fabric::tutorial()?;
        let scene = Scene::new(&fabric, trio)?;
        let node = &scene.nodes[B];
        let targets = [1, 2, 3].map(|n| Ipv4Addr::from(u32::from(scene.boxes[B].address) + n));
        let sender = scene.boxes[A].ns.enter(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)))??;
        let stop = AtomicBool::new(false);
        let replace_all = || -> Result<()> {
            for round in 0..2 {
                for (n, target) in targets.iter().enumerate() {
                    let container = node.container_at(&format!("new{round}{n}"), *target)?;
                    // Resolve the address first: packets that are queued for an ARP reply may be overtaken by
                    // later ones.
                    wait_for("an echo of the new container", SOON, || ping(&node.host.ns, *target, 56))?;
                    let mailbox = Mailbox::open_at(&container.ns, (*target, PORT))?;
                    let mut last = None;
                    for _ in 0..READ {
                        let got = mailbox.wait().context("nothing comes to a new container")?;
                        let (address, number) = got.split_once(' ').context("a mark")?;
                        ensure!(address == target.to_string(), "{target} got what is for {address}");
                        let number: u64 = number.parse()?;
                        ensure!(last < Some(number), "{number} came after {last:?}");
                        last = Some(number);
                    }
                }
            }
            Ok(())
        };
        let flows = [Flow::new(scene.path(A, B)), Flow::new(scene.path(K, B))];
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
            flows.iter().try_for_each(|flow| flow.wait_more(A_LITTLE)).context("beside the new containers")
        })?;
    }
    Ok(())
}

/// Checks that no thread spins. `bench names` measures the remaining idle cost.
#[test]
fn an_idle_daemon_comes_to_rest() -> Result<()> {
    const LENGTH: Duration = Duration::from_secs(3);
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut scene = Scene::new(&fabric, &[RUST, RUST])?;
    both_ways(scene.path(A, B), scene.path(B, A), A_LITTLE)?;
    scene.nodes[A].process()?.wait_until("the daemon to become idle", SOON, |daemon| {
        let before = daemon.threads_time()?;
        std::thread::sleep(LENGTH);
        let used = daemon.threads_time()?.saturating_sub(before);
        ensure!(used <= LENGTH / 30, "{used:?} of CPU time in {LENGTH:?} without a packet");
        Ok(())
    })
}
