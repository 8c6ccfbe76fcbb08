//! Tests how the Rust data path creates, repairs and resumes its device, through the API that the daemon
//! uses. Each test runs on a thread with its own network namespace, with a veth as underlay. Other tests
//! cover packet forwarding.
//!
//! ```text
//!   up0 (veth) 10.99.0.2/24 ·· UDP 8472 ·· engine ·· flannel.N (tap)
//! ```

#![allow(clippy::disallowed_methods, reason = "a test")]

use std::collections::BTreeMap;
use std::net::{IpAddr, UdpSocket};
use std::path::Path;

use etherparse::PacketBuilder;
use nix::sched::{CloneFlags, CpuSet, sched_getaffinity, unshare};
use nix::unistd::Pid;
use overlay::exports::host::Netlink;
use overlay::testing::backend::{BackendContext, DataPath};
use overlay::testing::filter::{Nftables, SourceCheck, SourceCheckStatus};
use overlay::testing::host::External;
use overlay::testing::vxlan::{self as carrier, FdStore, HostOptions, UserspaceVxlan, Vxlan};
use overlay_api::config::DatapathOptions;
use overlay_api::config::network::vxlan::VxlanConfig;
use overlay_api::wire::handover::Handover;
use overlay_datapath::status::{Kind, Report, Source as _};
use overlay_types::{DatapathChoice, Family, Peer, Subnet, VtepMac, VxlanPeer};
use weft_test_support::wait::{SILENCE, SOON, eventually};

use crate::namespace::{self, external, in_own_namespace, mac, peers, sh};

const VXLAN: VxlanConfig = VxlanConfig::DEFAULT;

/// A shell command that prints the device state that flannel users inspect.
const SHOW_DEVICE: &str = "ip -o link show flannel.1 | cut -d: -f2-; ip -4 -o addr show flannel.1 | cut -d: \
                    -f2-; ip route show dev flannel.1; ip -4 neigh show dev flannel.1";

fn host_options(choice: DatapathChoice, dir: &Path) -> HostOptions {
    let options = DatapathOptions { choice: Some(choice), ..DatapathOptions::default() };
    HostOptions { options, handover: dir.join("handover.json"), fd_store: FdStore::default() }
}

fn backend_context(netlink: Netlink, external: External, options: &HostOptions) -> BackendContext {
    let network = "10.32.0.0/16".parse().unwrap();
    let key_file = options.handover.with_file_name("wgkey");
    BackendContext { netlink, external, network, previous_network: None, key_file, has_blackhole: false }
}

fn own_subnet() -> Subnet {
    "10.32.77.0/24".parse().unwrap()
}

/// Opens a data path as the daemon does, after trying to resume the data path of a previous run.
async fn open_with(config: &VxlanConfig, local: HostOptions) -> Result<Box<dyn DataPath>, String> {
    let netlink = Netlink::open().unwrap();
    // Except with `Auto`, hide the kernel's VXLAN support, so that `Rust` uses the user-space data path.
    let has_vxlan = local.options.choice == Some(DatapathChoice::Auto);
    let netlink = if has_vxlan { netlink } else { netlink.without_vxlan() };
    let external = external(&netlink).await;
    let resumed = carrier::resume(&netlink, &external, &local).await;
    let context = backend_context(netlink, external, &local);
    let opened = carrier::open(&context, &Vxlan::from(*config), local, [2, 0, 0, 0, 0, 1], resumed).await;
    opened.map_err(|e| e.to_string())
}

async fn open(choice: DatapathChoice, dir: &Path) -> Box<dyn DataPath> {
    open_with(&VXLAN, host_options(choice, dir)).await.unwrap()
}

/// Opens a data path, and configures the local subnet and `count` peers.
async fn running(choice: DatapathChoice, dir: &Path, count: u16) -> Box<dyn DataPath> {
    let mut vxlan = open(choice, dir).await;
    vxlan.configure(own_subnet()).await.unwrap();
    vxlan.sync(&peers(count)).await.unwrap();
    vxlan
}

async fn resume(dir: &Path) -> Option<UserspaceVxlan> {
    let netlink = Netlink::open().unwrap();
    let external = external(&netlink).await;
    UserspaceVxlan::resume(netlink, &external, host_options(DatapathChoice::Rust, dir)).await
}

fn report(vxlan: &dyn DataPath) -> Report {
    vxlan.status_source().report()
}

fn is_running(vxlan: &dyn DataPath) -> bool {
    report(vxlan).engine.is_some_and(|engine| engine.running)
}

fn index() -> Vec<String> {
    sh("ip -o link show flannel.1 | cut -d: -f1")
}

#[test]
fn tap_device_matches_flannel_except_for_its_type() {
    in_own_namespace(|| async {
        let dir = tempfile::tempdir().unwrap();
        let mut vxlan = open(DatapathChoice::Rust, dir.path()).await;
        assert_eq!(
            (vxlan.device(), vxlan.mtu().get(), mac(&*vxlan).as_str()),
            ("flannel.1", 1550, "02:00:00:00:00:01")
        );
        vxlan.configure(own_subnet()).await.unwrap();
        // Each peer needs one neighbour entry and one route.
        assert_eq!(vxlan.sync(&peers(2)).await.unwrap(), 4);
        assert_eq!(vxlan.sync(&peers(2)).await.unwrap(), 0);
        let link = sh("ip -d link show flannel.1").join("\n");
        for attribute in [
            "mtu 1550",
            "link/ether 02:00:00:00:00:01",
            "UP,LOWER_UP",
            "tun type tap pi off vnet_hdr on multi_queue",
            "persist on",
        ] {
            assert!(link.contains(attribute), "{attribute}: {link}");
        }
        let addresses = sh("ip -4 -o addr show flannel.1");
        assert!(
            addresses.len() == 1 && addresses[0].contains("inet 10.32.77.0/32 scope global"),
            "{addresses:?}"
        );
        assert!(!addresses[0].contains("brd"), "{addresses:?}");
        assert_eq!(
            sh("ip route show dev flannel.1"),
            ["10.32.0.0/24 via 10.32.0.0 onlink", "10.32.1.0/24 via 10.32.1.0 onlink"]
        );
        assert_eq!(
            sh("ip -4 neigh show dev flannel.1"),
            ["10.32.0.0 lladdr 02:00:00:01:00:00 PERMANENT", "10.32.1.0 lladdr 02:00:00:01:00:01 PERMANENT"]
        );
        assert!(sh("bridge fdb show dev flannel.1").iter().all(|entry| !entry.contains("dst")));

        let report = report(&*vxlan);
        assert_eq!(
            (report.datapath, report.port, report.subnet, report.peers),
            (Kind::Rust, 8472, own_subnet(), 2)
        );
        let engine = report.engine.unwrap();
        assert!(engine.running && engine.workers.len() == 1, "{engine:?}");
        assert_eq!(
            engine.peers.iter().map(|p| p.subnet).collect::<Vec<_>>(),
            peers(2).into_keys().collect::<Vec<_>>()
        );
    });
}

#[test]
fn switching_data_paths_replaces_the_device_and_keeps_its_mac() {
    in_own_namespace(|| async {
        let dir = tempfile::tempdir().unwrap();
        let kind = || sh("ip -d -o link show flannel.1 | grep -o 'vxlan id 1\\|tun type tap'");
        let address = "02:11:22:33:44:55";
        sh(&format!("ip link add flannel.1 address {address} type vxlan id 7 dstport 4789 dev up0"));
        for (choice, expected) in [
            (DatapathChoice::Kernel, "vxlan id 1"),
            (DatapathChoice::Rust, "tun type tap"),
            (DatapathChoice::Kernel, "vxlan id 1"),
            (DatapathChoice::Rust, "tun type tap"),
            // This kernel has VXLAN devices.
            (DatapathChoice::Auto, "vxlan id 1"),
        ] {
            let vxlan = running(choice, dir.path(), 2).await;
            assert_eq!(kind(), [expected]);
            assert_eq!(
                mac(&*vxlan),
                address,
                "the MAC address must not change, because the lease and the peers' tables contain it"
            );
            assert!(sh("ip link show flannel.1").join(" ").contains(address));
            assert_eq!(sh("ip route show dev flannel.1").len(), 2);
            assert_eq!(
                sh("bridge fdb show dev flannel.1 | grep dst || true").is_empty(),
                expected != "vxlan id 1"
            );
            assert_eq!(report(&*vxlan).engine.is_some(), expected != "vxlan id 1");
            let handover = dir.path().join("handover.json");
            assert_eq!(
                handover.exists(),
                expected != "vxlan id 1",
                "the handover file would become stale with the kernel data path"
            );
        }
        // Without the flag, the network config selects the data path.
        let config = VxlanConfig { datapath: Some(DatapathChoice::Rust), ..VXLAN };
        let without_flag = HostOptions {
            options: DatapathOptions::default(),
            ..host_options(DatapathChoice::Rust, dir.path())
        };
        let vxlan = open_with(&config, without_flag).await.unwrap();
        assert_eq!(kind(), ["tun type tap"]);
        drop(vxlan);
        let vxlan = open_with(&config, host_options(DatapathChoice::Kernel, dir.path())).await.unwrap();
        assert_eq!((kind(), report(&*vxlan).datapath), (vec!["vxlan id 1".to_owned()], Kind::Kernel));
    });
}

/// Builds a VXLAN payload with an inner UDP packet. `to` and `from` each hold a MAC address and an IP
/// address.
fn vxlan_payload(to: (&str, IpAddr), from: (VtepMac, IpAddr)) -> Vec<u8> {
    let frame = PacketBuilder::ethernet2(from.0.octets(), to.0.parse::<VtepMac>().unwrap().octets());
    let packet = match (from.1, to.1) {
        (IpAddr::V4(from), IpAddr::V4(to)) => frame.ipv4(from.octets(), to.octets(), 64),
        (IpAddr::V6(from), IpAddr::V6(to)) => frame.ipv6(from.octets(), to.octets(), 64),
        ends => panic!("{ends:?}"),
    };
    let mut bytes = vec![8, 0, 0, 0, 0, 0, 1, 0];
    packet.udp(7000, 7000).write(&mut bytes, b"hello").unwrap();
    bytes
}

#[test]
fn ipv4_and_ipv6_share_the_port_and_accept_only_known_peers() {
    for has_vxlan in [true, false] {
        in_own_namespace(move || share_a_port(has_vxlan));
    }
}

/// Runs the test with kernel devices and nftables if `has_vxlan` is set, and otherwise with the user-space
/// data path.
async fn share_a_port(has_vxlan: bool) {
    /// The addresses of this host, a peer and an unknown sender, for each family.
    const UNDERLAY: [[&str; 3]; 2] =
        [["10.99.0.2", "10.99.0.3", "10.99.0.4"], ["fd99::2", "fd99::3", "fd99::4"]];
    sh("ip addr add fd99::2/64 dev up0 nodad; for n in 3 4; do ip addr add 10.99.0.$n/32 dev lo; ip addr \
         add fd99::$n/128 dev lo; done");
    let dir = tempfile::tempdir().unwrap();
    let network = Vxlan::from(VXLAN);
    let netlink = Netlink::open().unwrap();
    let netlink = if has_vxlan { netlink } else { netlink.without_vxlan() };
    // Each family has a tuple: the data path, its status, the local and the peer's overlay address, the
    // peer's MAC address, and the peer map.
    let mut stacks = Vec::new();
    for (family, subnets, mac_suffix) in
        [(Family::V4, ["10.32.77.0/24", "10.32.1.0/24"], 3), (Family::V6, ["fd00:77::/64", "fd00:1::/64"], 4)]
    {
        let [own, other] = subnets.map(|subnet| subnet.parse::<Subnet>().unwrap());
        let external = namespace::external_of(&netlink, family).await;
        let local = host_options(DatapathChoice::Rust, dir.path());
        let context = backend_context(netlink.for_family(family), external, &local);
        let opened = carrier::open(&context, &network, local, [2, 0, 0, 0, 1, mac_suffix], None);
        let mut datapath = opened.await.unwrap();
        datapath.configure(own).await.unwrap();
        let mac = VtepMac::try_from([2, 0, 0, 0, 2, mac_suffix]).unwrap();
        let public_ip = UNDERLAY[stacks.len()][1].parse().unwrap();
        let peers: BTreeMap<Subnet, Peer> = [(other, VxlanPeer { mac, public_ip }.into())].into();
        datapath.sync(&peers).await.unwrap();
        let check = datapath.source_check().map(|(vni, port)| {
            SourceCheck::start(&Nftables::start(), family, vni, port, [VxlanPeer { mac, public_ip }].into())
        });
        let status = SourceCheckStatus { source: datapath.status_source(), checks: Vec::from_iter(check) };
        stacks.push((datapath, status, own.base(), other.base(), mac, peers));
    }
    for (round, last_up) in ["flannel-v6.1", "flannel.1"].into_iter().enumerate() {
        sh(&format!("ip link set {last_up} down"));
        for (datapath, .., peers) in &mut stacks {
            datapath.sync(peers).await.unwrap();
        }
        for ((datapath, status, own, other, peer, _), [here, there, unknown_ip]) in
            stacks.iter().zip(UNDERLAY)
        {
            // The kernel adds the local route of an IPv6 address a moment after the address, and drops its
            // packets until then.
            for address in [&own.to_string(), here] {
                eventually("a local route", SOON, || {
                    sh(&format!("ip route get {address} || true"))
                        .iter()
                        .find(|line| line.starts_with("local"))
                        .cloned()
                });
            }
            let inner = UdpSocket::bind((*own, 7000)).unwrap();
            inner.set_read_timeout(Some(SOON)).unwrap();
            let address = mac(&**datapath);
            let unknown_mac = VtepMac::try_from([2, 0, 0, 0, 9, 9]).unwrap();
            for (host, sender) in [(unknown_ip, *peer), (there, unknown_mac), (there, *peer)] {
                let outer = UdpSocket::bind((host, 0)).unwrap();
                let datagram = vxlan_payload((&address, *own), (sender, *other));
                outer.send_to(&datagram, (here, 8472)).unwrap();
            }
            let mut buffer = [0; 9];
            let (length, from) = inner.recv_from(&mut buffer).expect("the known peer's packet must arrive");
            assert_eq!((&buffer[..length], from.ip()), (&b"hello"[..], *other), "{last_up}");
            inner.set_nonblocking(true).unwrap();
            assert!(
                inner.recv(&mut buffer).is_err(),
                "{last_up}: a packet from an unknown sender was delivered"
            );
            let count = u64::try_from(round).unwrap() + 1;
            // A worker may count a frame after it has passed it on.
            let counted = eventually("the counts", SOON, || {
                let engine = status.report().engine.unwrap();
                let drops = ["spoofed_source", "unknown_source"].map(|reason| engine.total.drops[reason]);
                let received = engine.peers[0].counters.received_frames;
                (received >= count && drops.iter().all(|dropped| *dropped >= count))
                    .then_some((drops, received))
            });
            assert_eq!(counted, ([count, count], count), "{last_up}");
        }
    }
    // A frame for one family's device that arrives over the other family's underlay is dropped by the other
    // family's source check.
    for (device_family, underlay_family) in [(0, 1), (1, 0)] {
        let (datapath, _, own, other, peer, _) = &stacks[device_family];
        let [here, there, _] = UNDERLAY[underlay_family];
        let datagram = vxlan_payload((&mac(&**datapath), *own), (*peer, *other));
        UdpSocket::bind((there, 0)).unwrap().send_to(&datagram, (here, 8472)).unwrap();
        let unknown = || stacks[underlay_family].1.report().engine.unwrap().total.drops["unknown_source"];
        eventually("the drop", SOON, || (unknown() == 3).then_some(()));
    }
}

#[test]
fn sync_repairs_drift_of_the_tap_device() {
    in_own_namespace(|| async {
        let dir = tempfile::tempdir().unwrap();
        let mut vxlan = running(DatapathChoice::Rust, dir.path(), 3).await;
        let want = peers(3);
        let good = sh(SHOW_DEVICE);
        for damage in [
            "ip addr add 10.32.78.0/24 dev flannel.1",
            "ip addr del 10.32.77.0/32 dev flannel.1",
            "ip route del 10.32.1.0/24",
            "ip route add 10.32.99.0/24 via 10.32.99.0 dev flannel.1 onlink",
            "ip neigh flush dev flannel.1 nud permanent",
            "ip neigh add 10.32.98.0 lladdr 02:00:00:00:00:66 dev flannel.1 nud permanent",
            "ip link set flannel.1 address 02:11:22:33:44:55",
            "ip link set flannel.1 mtu 1300",
            "ip link set flannel.1 down",
            "ip link del flannel.1",
            "ip link del flannel.1; ip tuntap add flannel.1 mode tap multi_queue",
            "ip link del flannel.1; ip tuntap add flannel.1 mode tap",
            "ip link del flannel.1; ip link add flannel.1 type bridge",
            // This makes the device non-persistent, and turns off the virtio-net header.
            "ip tuntap del flannel.1 mode tap multi_queue",
        ] {
            sh(damage);
            assert!(vxlan.sync(&want).await.unwrap() > 0, "{damage}: the sync made no changes");
            assert_eq!(sh(SHOW_DEVICE), good, "{damage}");
            assert!(is_running(&*vxlan), "{damage}");
            assert_eq!(vxlan.sync(&want).await.unwrap(), 0, "{damage}");
        }
        let link = sh("ip -d link show flannel.1").join("\n");
        assert!(link.contains("vnet_hdr on") && link.contains("persist on"), "{link}");
        assert_eq!(
            report(&*vxlan).engine.unwrap().workers.len(),
            1,
            "restarts of the engine must leave exactly one worker"
        );
    });
}

#[test]
fn a_restart_adopts_the_device_and_carries_on_before_the_store_answers() {
    in_own_namespace(|| async {
        let dir = tempfile::tempdir().unwrap();
        let first = running(DatapathChoice::Rust, dir.path(), 2).await;
        let address = mac(&*first);
        let device = index();
        sh("ip addr add 10.99.0.7/24 dev up0");
        drop(first);
        let before = sh("ip route show dev flannel.1; ip -4 neigh show dev flannel.1");
        assert!(before.iter().filter(|line| line.contains("PERMANENT")).count() == 2, "{before:?}");

        let resumed = resume(dir.path())
            .await
            .expect("resuming must succeed while the device and the handover file exist");
        let report = resumed.status_source().report();
        assert_eq!((report.peers, report.subnet, report.mac), (2, own_subnet(), address.clone()));
        assert!(report.engine.is_some_and(|engine| engine.running));
        assert!(sh("ip link show flannel.1").join(" ").contains("LOWER_UP"));

        // Open the data path from the resumed one, as the daemon does once the store has responded. The
        // device must keep its MAC address, although a different one is passed.
        let netlink = Netlink::open().unwrap().without_vxlan();
        let external = external(&netlink).await;
        let local = host_options(DatapathChoice::Rust, dir.path());
        let context = backend_context(netlink, external, &local);
        let opened = carrier::open(&context, &VXLAN.into(), local, [9; 6], Some(resumed)).await;
        let mut second = opened.map_err(|e| e.to_string()).unwrap();
        second.configure(own_subnet()).await.unwrap();
        assert_eq!((mac(&*second), index()), (address.clone(), device.clone()));
        assert_eq!(sh("ip route show dev flannel.1").len(), 2, "peers must stay until the first sync");
        second.sync(&peers(1)).await.unwrap();
        assert_eq!(sh("ip route show dev flannel.1").len(), 1);
        drop(second);

        // The device is also reused when the subnet or the MTU changes.
        let mut third = open(DatapathChoice::Rust, dir.path()).await;
        third.configure("10.32.78.0/24".parse().unwrap()).await.unwrap();
        third.sync(&peers(1)).await.unwrap();
        assert!(sh("ip -4 -o addr show flannel.1")[0].contains("inet 10.32.78.0/32"));
        drop(third);
        let small_mtu = VxlanConfig { mtu: Some(1400u64.try_into().unwrap()), ..VXLAN };
        let fourth =
            open_with(&small_mtu, self::host_options(DatapathChoice::Rust, dir.path())).await.unwrap();
        assert_eq!((fourth.mtu().get(), mac(&*fourth), index()), (1350, address, device));
        assert!(sh("ip link show flannel.1").join(" ").contains("mtu 1350"));
    });
}

#[test]
fn resume_requires_a_handover_file_that_matches_the_device() {
    in_own_namespace(|| async {
        let dir = tempfile::tempdir().unwrap();
        assert!(resume(dir.path()).await.is_none(), "resumed without a handover file");
        drop(running(DatapathChoice::Rust, dir.path(), 2).await);
        let file = dir.path().join("handover.json");
        let text = std::fs::read_to_string(&file).unwrap();
        assert_eq!(Handover::parse(&text).unwrap().peers.len(), 2);
        for (from, to) in [("02:00:00:00:00:01", "02:00:00:00:00:02"), ("10.99.0.2", "10.99.0.3"), ("}", "")]
        {
            std::fs::write(&file, text.replace(from, to)).unwrap();
            assert!(resume(dir.path()).await.is_none(), "{from} -> {to}");
        }
        std::fs::write(&file, &text).unwrap();
        assert!(resume(dir.path()).await.is_some());
        sh("ip link del flannel.1");
        assert!(resume(dir.path()).await.is_none(), "resumed without a device");
        sh("ip link add flannel.1 type bridge");
        assert!(resume(dir.path()).await.is_none(), "resumed with a device of another type");
    });
}

#[test]
fn open_errors_name_unsupported_options_and_resources_in_use() {
    in_own_namespace(|| async {
        let dir = tempfile::tempdir().unwrap();
        let try_open = async |config: VxlanConfig| {
            open_with(&config, host_options(DatapathChoice::Rust, dir.path())).await.map(drop).unwrap_err()
        };
        let error = try_open(VxlanConfig { gbp: true, ..VXLAN }).await;
        assert!(error.starts_with("Backend.GBP works only with -datapath=kernel"), "{error}");
        let error = try_open(VxlanConfig { learning: true, ..VXLAN }).await;
        assert!(error.starts_with("Backend.Learning works only with -datapath=kernel"), "{error}");
        assert!(
            sh("ip -o link").iter().all(|link| !link.contains("flannel")),
            "unsupported options must be rejected before a device is created"
        );

        let taken = UdpSocket::bind("0.0.0.0:8472").unwrap();
        let error = try_open(VXLAN).await;
        assert!(error.contains("UDP port 8472 is taken by process"), "{error}");
        drop(taken);
        let vxlan = running(DatapathChoice::Rust, dir.path(), 0).await;
        let error = try_open(VXLAN).await;
        assert!(error.contains("flannel.1 is in use by process"), "{error}");
        assert!(is_running(&*vxlan));
    });
}

#[test]
fn lost_underlay_address_is_reported_and_peers_are_still_programmed() {
    in_own_namespace(|| async {
        let dir = tempfile::tempdir().unwrap();
        let mut vxlan = running(DatapathChoice::Rust, dir.path(), 1).await;
        sh("ip addr del 10.99.0.2/24 dev up0");
        let error = vxlan.sync(&peers(2)).await.unwrap_err().to_string();
        assert!(error.contains("this host has lost its address 10.99.0.2"), "{error}");
        assert_eq!(sh("ip route show dev flannel.1").len(), 2);
        // The address may come back on a different interface.
        sh("ip link add up7 type bridge; ip link set up7 up; ip addr add 10.99.0.2/32 dev up7");
        assert_eq!(vxlan.sync(&peers(2)).await.unwrap(), 0);
    });
}

#[test]
fn several_queues_have_a_worker_each() {
    in_own_namespace(|| async {
        let dir = tempfile::tempdir().unwrap();
        let options = DatapathOptions { queues: 3, ..host_options(DatapathChoice::Rust, dir.path()).options };
        let three = HostOptions { options, ..host_options(DatapathChoice::Rust, dir.path()) };
        let mut vxlan = open_with(&VXLAN, three).await.unwrap();
        vxlan.configure(own_subnet()).await.unwrap();
        vxlan.sync(&peers(1)).await.unwrap();
        assert_eq!(report(&*vxlan).engine.unwrap().workers.len(), 3);
        assert!(sh("ip -d link show flannel.1").join(" ").contains("numqueues 3"));
        drop(vxlan);
        let device = index();
        let vxlan = running(DatapathChoice::Rust, dir.path(), 1).await;
        assert_eq!((index(), report(&*vxlan).engine.unwrap().workers.len()), (device, 1));
    });
}

#[test]
fn oversized_packets_get_icmp_errors_that_update_the_path_mtu() {
    in_own_namespace(|| async {
        let dir = tempfile::tempdir().unwrap();
        let vxlan = running(DatapathChoice::Rust, dir.path(), 2).await;
        // Raise the MTU, so that the kernel passes oversized packets to the TAP until the next sync.
        sh("ip link set flannel.1 mtu 1600");
        sh("ip addr add fd99::1/64 dev flannel.1 nodad");
        sh("ip neigh add fd99::2 lladdr 02:00:00:01:00:01 dev flannel.1 nud permanent");
        for (ping, icmp_error) in [
            ("-s 1522 10.32.1.9", None),
            ("-s 1523 10.32.1.9", Some("Frag needed and DF set (mtu = 1550)")),
            ("-s 1502 fd99::2", None),
            ("-s 1503 fd99::2", Some("Packet too big: mtu=1550")),
        ] {
            // `ping` exits as soon as it gets the ICMP error. Otherwise it gets no reply, and waits for its
            // timeout.
            let wait = if icmp_error.is_some() { SOON } else { SILENCE }.as_secs_f32();
            let output = sh(&format!("ping -n -c 1 -W {wait} -M do {ping} 2>&1 || true")).join("\n");
            match icmp_error {
                Some(text) => assert!(output.contains(text), "{ping}: {output}"),
                None => assert!(!output.contains("mtu"), "{ping}: {output}"),
            }
        }
        // The kernel has cached the path MTU, so it rejects the next packet locally.
        let wait = SILENCE.as_secs_f32();
        let output = sh(&format!("ping -n -c 1 -W {wait} -M do -s 1523 10.32.1.9 2>&1 || true")).join("\n");
        assert!(output.contains("message too long, mtu=1550"), "{output}");
        // A worker may count a frame after it has answered it.
        let counted = eventually("the counts", SOON, || {
            let total = report(&*vxlan).engine.unwrap().total;
            Some([total.too_big_signalled, total.drops["too_big"]])
                .filter(|counts| counts.iter().all(|dropped| *dropped >= 2))
        });
        assert_eq!(counted, [2, 2]);
    });
}

#[test]
fn kernel_device_is_kept_when_the_tun_driver_is_missing() {
    in_own_namespace(|| async {
        let dir = tempfile::tempdir().unwrap();
        drop(running(DatapathChoice::Kernel, dir.path(), 1).await);
        let before = index();
        unshare(CloneFlags::CLONE_FS).unwrap();
        unshare(CloneFlags::CLONE_NEWNS).unwrap();
        sh("mount --make-rprivate / && mount -t tmpfs none /dev/net");
        let error = open_with(&VXLAN, host_options(DatapathChoice::Rust, dir.path())).await.err().unwrap();
        assert!(error.contains("modprobe tun"), "{error}");
        assert_eq!(index(), before);
    });
}

#[test]
fn tap_queue_overflows_are_counted() {
    in_own_namespace(|| async {
        let dir = tempfile::tempdir().unwrap();
        let dropped = |vxlan: &dyn DataPath| report(vxlan).engine.unwrap().total.drops["queue_full"];
        let vxlan = running(DatapathChoice::Rust, dir.path(), 2).await;
        assert_eq!(dropped(&*vxlan), 0);
        // Disable IPv6, because the host's own occasional packets would change the count.
        sh("echo 1 > /proc/sys/net/ipv6/conf/flannel.1/disable_ipv6");
        // With a queue length of 0, the TAP drops every packet.
        sh("ip link set flannel.1 txqueuelen 0");
        let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
        (0..100).for_each(|_| assert!(socket.send_to(b"x", "10.32.1.9:9").is_ok()));
        let first = dropped(&*vxlan);
        let second = dropped(&*vxlan);
        assert!(first == 100 && second == 100, "{first}, {second}");
        drop(vxlan);
        let vxlan = running(DatapathChoice::Rust, dir.path(), 2).await;
        assert_eq!(dropped(&*vxlan), 0, "drops from before the restart must not be counted");
    });
}

#[test]
fn workers_stay_on_the_cpus_given() {
    in_own_namespace(|| async {
        let dir = tempfile::tempdir().unwrap();
        let allowed = sched_getaffinity(Pid::from_raw(0)).unwrap();
        let allowed = |cpu: &usize| allowed.is_set(*cpu).unwrap();
        let mut cpus: Vec<usize> = (0..CpuSet::count()).filter(allowed).take(2).collect();
        cpus.reverse();
        let expected: BTreeMap<_, _> = (0..).map(|n| format!("datapath-{n}")).zip(cpus.clone()).collect();
        let options = DatapathOptions {
            queues: cpus.len(),
            cpus,
            ..host_options(DatapathChoice::Rust, dir.path()).options
        };
        let pinned = HostOptions { options, ..host_options(DatapathChoice::Rust, dir.path()) };
        let mut vxlan = open_with(&VXLAN, pinned).await.unwrap();
        let before = threads();
        vxlan.configure(own_subnet()).await.unwrap();
        let deadline = std::time::Instant::now() + SOON;
        loop {
            let new = threads().into_iter().filter(|(id, _)| !before.contains_key(id));
            // Concurrent tests also have workers, but do not pin them.
            let seen = new.filter_map(|(_, (name, cpus))| Some((name, cpus.parse::<usize>().ok()?)));
            let seen: BTreeMap<_, _> = seen.filter(|(name, _)| name.starts_with("datapath-")).collect();
            if seen == expected {
                break;
            }
            assert!(std::time::Instant::now() < deadline, "{seen:?} instead of {expected:?}");
            std::thread::yield_now();
        }
    });
}

/// Maps the ID of each thread of this process to its name and its allowed CPUs.
fn threads() -> BTreeMap<String, (String, String)> {
    let threads = std::fs::read_dir("/proc/self/task").unwrap().flatten();
    let inspect = |thread: std::fs::DirEntry| {
        let name = std::fs::read_to_string(thread.path().join("comm")).ok()?;
        let status = std::fs::read_to_string(thread.path().join("status")).ok()?;
        let cpus = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:"))?;
        let id = thread.file_name().into_string().unwrap();
        Some((id, (name.trim().to_owned(), cpus.trim().to_owned())))
    };
    threads.filter_map(inspect).collect()
}

#[test]
fn five_thousand_peers_are_programmed_once() {
    in_own_namespace(|| async {
        let dir = tempfile::tempdir().unwrap();
        let mut vxlan = open(DatapathChoice::Rust, dir.path()).await;
        vxlan.configure("10.64.0.0/24".parse().unwrap()).await.unwrap();
        assert_eq!(vxlan.sync(&peers(5000)).await.unwrap(), 10_000);
        assert_eq!(vxlan.sync(&peers(5000)).await.unwrap(), 0);
        assert_eq!(report(&*vxlan).peers, 5000);
        assert_eq!(vxlan.sync(&BTreeMap::new()).await.unwrap(), 10_000);
        assert!(sh("ip route show dev flannel.1").is_empty());
    });
}
