//! Tests that the Rust data path delivers all kinds of packets between containers unchanged. Hosts `A` and
//! `B` use the Rust data path, and host `K` uses the kernel's VXLAN device, to test interoperability in both
//! directions.

use std::net::{Ipv4Addr, Ipv6Addr};

use anyhow::{Context, Result, ensure};
use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::unistd::Pid;
use weft_tests::fabric::{Fabric, HOSTS, keep_pinging, ping_with_long_timeout};
use weft_tests::flannel;
use weft_tests::flows::Path;
use weft_tests::flows::tcp::{Flow, both_ways, reordered, transfer};
use weft_tests::flows::udp::{datagrams, segmented_datagrams};
use weft_tests::ns::Namespace;
use weft_tests::tcpdump::PacketCapture;
use weft_tests::testbed::{A, B, K, KERNEL, PORTABLE, Testbed, on_each_data_path};
use weft_tests::vxlan::{self, InnerPacket, put_on_device};
use weft_tests::wait::{ONE_TRY, SOON};

/// The overlay's MTU on an underlay with an MTU of 1500.
const MTU: u32 = 1450;
/// The size of an IPv4 header plus an ICMP or UDP header.
const HEADERS: u32 = 28;
/// A transfer size in bytes that exercises slow start, full windows, coalescing and teardown.
const BULK: u64 = 32 << 20;
/// A transfer size in bytes that is enough to show that TCP works.
const SMALL_TRANSFER: u64 = 4 << 20;
/// The number of reorderings at which the data path is considered faulty. On two busy CPUs the kernel's own
/// device causes up to 20 in one transfer of [`BULK`], which is at least 512 large segments.
/// `segments_keep_their_order` allows none.
const REORDERING_LIMIT: u64 = 100;
/// How many seconds `ping` waits for an expected reply.
const WAIT: u64 = SOON.as_secs();

#[test]
fn tcp_arrives_unchanged_with_and_without_offloads() -> Result<()> {
    on_each_data_path(1500, |_, testbed| {
        for (offloads_a, offloads_peer) in [("on", "on"), ("off", "off"), ("off", "on")] {
            testbed.set_offloads(A, offloads_a)?;
            for (peer, name) in [(B, "Rust"), (K, "kernel")] {
                testbed.set_offloads(peer, offloads_peer)?;
                both_ways(testbed.path(A, peer), testbed.path(peer, A), BULK)
                    .with_context(|| format!("Rust and {name}, offloads {offloads_a} and {offloads_peer}"))?;
                // Without offloads, two CPUs send packets concurrently, so even the kernel's device reorders
                // them.
                for host in [A, peer].into_iter().filter(|_| offloads_a == "on") {
                    let count = reordered(&testbed.containers[host].ns)?;
                    ensure!(count < REORDERING_LIMIT, "{count} reorderings, seen from {host}");
                }
            }
        }
        Ok(())
    })
}

/// Runs on one CPU. With more, two packets of a connection are processed concurrently, and even the kernel's
/// device reorders them.
#[test]
fn segments_keep_their_order() -> Result<()> {
    pin_to_one_cpu()?;
    on_each_data_path(1500, |_, testbed| {
        for (from, to) in [(A, B), (B, A), (A, K), (K, A), (B, K), (K, B)] {
            let flows = [(); 4].map(|()| Flow::new(testbed.path(from, to)));
            let before = reordered(&testbed.containers[from].ns)?;
            Flow::during(&flows, || flows.iter().try_for_each(|flow| flow.wait_more(SMALL_TRANSFER)))?;
            let count = reordered(&testbed.containers[from].ns)? - before;
            ensure!(count == 0, "{count} reorderings from {from} to {to}");
        }
        Ok(())
    })
}

/// Pins this thread to one CPU, along with all threads and processes that it starts afterwards.
fn pin_to_one_cpu() -> Result<()> {
    let allowed = sched_getaffinity(Pid::from_raw(0))?;
    let first = (0..CpuSet::count()).find(|cpu| allowed.is_set(*cpu).unwrap_or(false)).context("a CPU")?;
    let mut one = CpuSet::new();
    one.set(first)?;
    Ok(sched_setaffinity(Pid::from_raw(0), &one)?)
}

#[test]
fn datagrams_of_every_size_arrive_with_and_without_segmentation() -> Result<()> {
    on_each_data_path(1500, |_, testbed| {
        let max_payload = usize::try_from(MTU - HEADERS)?;
        let sizes = [
            0,
            1,
            2,
            17,
            63,
            64,
            512,
            max_payload - 1,
            max_payload,
            max_payload + 1,
            max_payload + 8,
            2 * max_payload,
            9_000,
            30_001,
            65_507,
        ];
        for offloads in ["on", "off"] {
            for node in [A, B, K] {
                testbed.set_offloads(node, offloads)?;
            }
            for (from, to) in [(A, B), (A, K), (K, A)] {
                let describe = || format!("from {from} to {to}, offloads {offloads}");
                datagrams(testbed.path(from, to), sizes).with_context(describe)?;
                for (segment, count) in [(1_000, 30), (u16::try_from(max_payload)?, 45), (100, 64), (1, 64)] {
                    segmented_datagrams(testbed.path(from, to), segment, count).with_context(describe)?;
                }
            }
        }
        Ok(())
    })
}

#[test]
fn jumbo_frames_fill_an_underlay_of_9000() -> Result<()> {
    on_each_data_path(9000, |_, testbed| {
        let mtu = 8950;
        for node in &testbed.nodes {
            ensure!(node.env.mtu == mtu, "MTU of {} is {}", node.host.address, node.env.mtu);
        }
        let max_payload = usize::try_from(mtu - HEADERS)?;
        for (from, to) in [(A, B), (A, K), (K, A)] {
            let path = testbed.path(from, to);
            ping_with_long_timeout(path.from, path.address, mtu - HEADERS).context("a full-sized packet")?;
            datagrams(path, [1, max_payload, max_payload + 1, 40_000])?;
            segmented_datagrams(path, u16::try_from(max_payload)?, 7)?;
        }
        both_ways(testbed.path(A, B), testbed.path(B, A), BULK)?;
        both_ways(testbed.path(A, K), testbed.path(K, A), BULK)
    })
}

#[test]
fn oversized_packets_are_rejected_with_the_path_mtu() -> Result<()> {
    on_each_data_path(1500, |_, testbed| {
        for (from, to) in [(A, B), (A, K), (K, A)] {
            let path = testbed.path(from, to);
            ping_with_long_timeout(path.from, path.address, MTU - HEADERS)
                .context("the largest packet that fits")?;
            let refused =
                format!("-n -M do -c 1 -W {} -s {} {}", ONE_TRY.as_secs(), MTU - HEADERS + 1, path.address);
            let out = path.from.run("ping", &refused)?;
            ensure!(format!("{out}").contains("message too long, mtu=1450"), "{out}");
            // A container whose MTU is too large gets an ICMP error from its host.
            let port = format!("veth{}", testbed.containers[from].address.octets()[3]);
            testbed.nodes[from].host.ns.ip(&format!("link set {port} mtu 1500"))?;
            path.from.ip("link set eth0 mtu 1500")?;
            let too_big = format!("-n -M do -c 1 -W {WAIT} -s {} {}", 1500 - HEADERS, path.address);
            let out = path.from.run("ping", &too_big)?;
            ensure!(format!("{out}").contains("Frag needed and DF set (mtu = 1450)"), "{out}");
            // Packets without DF are fragmented in transit, and TCP discovers the path MTU.
            path.from.ip("route flush cache")?;
            let without_df =
                format!("-n -M dont -c 2 -i 0.05 -W {WAIT} -s {} {}", 1500 - HEADERS, path.address);
            path.from.run("ping", &without_df)?.ok()?;
            transfer(path, SMALL_TRANSFER).context("path MTU discovery")?;
            path.from.ip(&format!("link set eth0 mtu {MTU}"))?;
        }
        Ok(())
    })
}

#[test]
fn ecn_marks_and_vlan_tags_are_preserved_and_tcpdump_sees_packets() -> Result<()> {
    on_each_data_path(1500, |fabric, testbed| {
        for (from, to) in [(A, B), (A, K), (K, A)] {
            // RFC 6040: the outer header repeats ECT, so that routers on the underlay may mark it.
            for (name, mark) in [("ECT(1)", 1), ("ECT(0)", 2), ("CE", 3)] {
                let path = testbed.path(from, to);
                let inner = format!("icmp[icmptype] == icmp-echo and ip[1] & 3 == {mark}");
                let inner = PacketCapture::start(path.to, "eth0", &inner, 2)?;
                path.from
                    .run("ping", &format!("-n -c 2 -i 0.05 -W {WAIT} -Q {mark} {}", path.address))?
                    .ok()?;
                inner.wait_for_packets().with_context(|| format!("{name} from {from} to {to}"))?;
            }
            let path = testbed.path(from, to);
            let outer = format!("src host {} and udp port 8472 and ip[1] & 3 == 2", HOSTS[from]);
            let outer = PacketCapture::start(&fabric.hosts[to].ns, "eth0", &outer, 2)?;
            path.from.run("ping", &format!("-n -c 2 -i 0.05 -W {WAIT} -Q 2 {}", path.address))?.ok()?;
            outer
                .wait_for_packets()
                .with_context(|| format!("ECT(0) on the underlay from {from} to {to}"))?;
        }
        for node in [A, B] {
            let ns = &fabric.hosts[node].ns;
            let watch = |kind| PacketCapture::start(ns, "flannel.1", &format!("icmp[icmptype] == {kind}"), 2);
            let requests = watch("icmp-echo")?;
            let replies = watch("icmp-echoreply")?;
            let path = testbed.path(A, B);
            // Keep pinging, because the first packets may still bypass the device.
            let _pings = keep_pinging(path.from, path.address)?;
            requests.wait_for_packets()?;
            replies.wait_for_packets()?;
        }
        // The overlay must carry a VLAN-tagged frame unchanged, whatever the receiving stack then does with
        // the tag.
        for (from, to) in [(A, B), (A, K), (K, A)] {
            let filter = "vlan 5 and udp port 9";
            let tagged = PacketCapture::start(&fabric.hosts[to].ns, "flannel.1", filter, 1)?;
            send_tagged(&fabric.hosts[from].ns, &fabric.hosts[to].ns)?;
            tagged.wait_for_packets().with_context(|| format!("a tagged frame from {from} to {to}"))?;
        }
        Ok(())
    })
}

/// Hands a frame with a VLAN tag (IEEE 802.1Q) to the overlay's device.
fn send_tagged(from: &Namespace, to: &Namespace) -> Result<()> {
    let inner = InnerPacket {
        from_mac: vxlan::mac(&flannel::mac(from)?)?,
        to_mac: vxlan::mac(&flannel::mac(to)?)?,
        from: Ipv4Addr::new(10, 99, 5, 1),
        to: Ipv4Addr::new(10, 99, 5, 2),
        port: 9,
        tos: 0,
        payload: b"tagged",
    };
    let mut frame = inner.frame();
    // Insert the tag after the MAC addresses: EtherType 0x8100, VLAN 5.
    frame.splice(12..12, [0x81, 0x00, 0, 5]);
    put_on_device(from, &frame)
}

#[test]
fn ipv6_packets_cross_the_tunnel() -> Result<()> {
    on_each_data_path(1500, |fabric, _testbed| {
        let address =
            |node: usize| Ipv6Addr::new(0xfd99, 0, 0, 0, 0, 0, 0, u16::try_from(node).unwrap_or(0) + 1);
        for node in [A, B, K] {
            let ns = &fabric.hosts[node].ns;
            ns.ip(&format!("address add {}/64 dev flannel.1 nodad", address(node)))?;
            for peer in [A, B, K].into_iter().filter(|&p| p != node) {
                let mac = flannel::mac(&fabric.hosts[peer].ns)?;
                ns.ip(&format!("neigh replace {} lladdr {mac} dev flannel.1 nud permanent", address(peer)))?;
            }
        }
        for (from, to) in [(A, B), (A, K), (K, A)] {
            let (from, to, address) = (&fabric.hosts[from].ns, &fabric.hosts[to].ns, address(to).into());
            let path = Path { from, to, address };
            // The IPv6 and ICMPv6 headers take 48 bytes.
            ping_with_long_timeout(from, address, MTU - 48).context("the largest packet that fits")?;
            transfer(path, SMALL_TRANSFER)?;
            datagrams(path, [1, 1000, 1402, 1403, 9000])?;
            segmented_datagrams(path, 1000, 30)?;
        }
        Ok(())
    })
}

#[test]
fn multiple_queues_work_with_and_without_busy_polling() -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let sleeping = &[PORTABLE, &["-datapath-queues=4", "-datapath-spin-us=0"]].concat();
    let pinned =
        &[PORTABLE, &["-datapath-queues=2", "-datapath-cpus=0,0", "-datapath-spin-us=1000"]].concat();
    let testbed = Testbed::new(&fabric, &[sleeping, pinned, KERNEL])?;
    let workers = testbed.nodes[A].datapath_status()?["engine"]["workers"].as_array().map(Vec::len);
    ensure!(workers == Some(4), "{workers:?} workers");
    for (from, to) in [(A, B), (A, K), (K, B)] {
        both_ways(testbed.path(from, to), testbed.path(to, from), BULK / 2)?;
        datagrams(testbed.path(from, to), [1, 1400, 5000])?;
        segmented_datagrams(testbed.path(from, to), 1000, 30)?;
    }
    Ok(())
}
