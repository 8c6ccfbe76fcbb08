//! Tests which programs of the eBPF fast path are planned for which devices, on fake hosts with and without
//! conflicting configuration.

use overlay_types::Vni;

use super::*;
use crate::host::kernel::rule_effects::Effect;
use crate::host::kernel::traffic_control::Slot;

const UPLINK: usize = 0;
const DEVICE: usize = 1;
const BRIDGE: usize = 2;
const PORT: usize = 3;

const FOREIGN: Slot = Slot { priority: 49_152, handle: 1 };

/// Returns the devices of a typical host. Each device's index is its position in the list.
fn host() -> Vec<LinkInfo> {
    let kinds = [
        ("eth0", "device", None),
        ("flannel.1", "vxlan", None),
        ("docker0", "bridge", None),
        ("veth1", "veth", Some(2)),
        ("mesh.1", "tap", Some(2)),
        ("br-other", "bridge", None),
        ("veth2", "veth", Some(5)),
    ];
    let wired = |(index, (name, kind, master)): (u32, (&str, &str, _))| LinkInfo {
        index,
        name: name.to_owned(),
        kind: kind.to_owned(),
        is_ethernet: true,
        master,
        leads_elsewhere: kind == "veth",
        has_queue: kind == "device" || kind == "tap",
        largest: [65_536, 65_535],
        ..LinkInfo::default()
    };
    let mut devices: Vec<LinkInfo> = (0..).zip(kinds).map(wired).collect();
    devices[BRIDGE].addresses.push([172, 20, 1, 1].into());
    devices[DEVICE].filters = Side::BOTH.map(|side| (side, Slot::TUNNEL)).to_vec();
    devices
}

fn places(has_links: bool, others: &Others, change: impl FnOnce(&mut [LinkInfo])) -> Places {
    let mut devices = host();
    change(&mut devices);
    let (network, own) = ("172.20.0.0/16".parse().unwrap(), "172.20.1.0/24".parse().unwrap());
    let halves = &[Half { network, own, device: "flannel.1".to_owned(), uplink: "eth0".to_owned() }];
    let has_tunnel = devices[DEVICE].kind == "vxlan";
    Places::of(&devices, &Facts { halves, has_links, has_tunnel, others })
}

/// Returns the programs that are planned for a device, as `[ingress, egress]`.
fn at(places: &Places, device: usize) -> [Option<(Program, Hook)>; 2] {
    Side::BOTH.map(|side| places.programs.get(&(device.try_into().unwrap(), side)).copied())
}

#[test]
fn each_device_of_this_network_gets_its_programs() {
    use {Hook::*, Program::*};
    let found = places(true, &Others::default(), |devices| {
        devices[PORT].filters.push((Side::Leaving, Slot::shortcut(Vni::DEFAULT)));
    });
    let wanted = [
        [Some((Arriving, Link)), Some((Leaving, Link))],
        [Some((Arriving, Filter)), Some((Leaving, Filter))],
        [None, None],
        [Some((FromContainer, Link)), Some((ToContainer, Link))],
        [Some((FromContainer, Link)), Some((ToPort, Link))],
        [None, None],
        [None, None],
    ];
    assert_eq!(std::array::from_fn(|device| at(&found, device)), wanted);
    assert!(
        found.tunnel_device.is_some() && found.obstacle.is_none() && found.remarks.is_empty(),
        "{found:?}"
    );

    // The kernel drops packets that `bpf_redirect_peer` sends to a veth peer in the same namespace.
    assert_eq!(
        at(&places(true, &Others::default(), |devices| devices[PORT].leads_elsewhere = false), PORT)[1],
        Some((ToPort, Link))
    );
    let ipip = places(true, &Others::default(), |devices| {
        (devices[DEVICE].kind, devices[DEVICE].is_ethernet) = ("ipip".to_owned(), false);
        devices[DEVICE].filters.clear();
    });
    assert_eq!(at(&ipip, DEVICE), [Some((ArrivingBare, Link)), Some((LeavingBare, Link))]);
    assert!(ipip.needs_route && !found.needs_route);
    assert_eq!(
        at(&places(true, &Others::default(), |devices| devices[UPLINK].is_ethernet = false), UPLINK),
        [None, None]
    );
}

#[test]
fn no_queue_and_no_filter_of_another_is_passed_over() {
    let shapes: [fn(&mut LinkInfo); 4] = [
        |device| device.has_queue = true,
        |device| device.has_ingress_queue = true,
        |device| device.filters.push((Side::Arriving, FOREIGN)),
        |device| device.filters.push((Side::Leaving, FOREIGN)),
    ];
    for (shape, is_on_arrival) in shapes.into_iter().zip([false, true, true, false]) {
        let shaped = |device: usize| places(true, &Others::default(), |devices| shape(&mut devices[device]));
        assert_eq!(
            (at(&shaped(PORT), PORT), shaped(PORT).shaped_ports),
            ([None, None], vec!["veth1".to_owned()])
        );
        assert!(shaped(BRIDGE).obstacle.is_some_and(|why| why.starts_with("docker0 has a tc qdisc")));
        assert!(shaped(DEVICE).tunnel_device.is_none() && !shaped(DEVICE).remarks.is_empty());
        // Outgoing packets pass the uplink's qdisc and filters even on the fast path.
        assert_eq!(at(&shaped(UPLINK), UPLINK).map(|program| program.is_some()), [!is_on_arrival, true]);
    }
}

fn beside(change: impl FnOnce(&mut Others)) -> Places {
    let mut others = Others::default();
    change(&mut others);
    places(true, &others, |_| {})
}

#[test]
fn no_program_and_no_chain_of_another_is_passed_over() {
    let linked = |device: usize, side| beside(|it| it.linked.extend([(device.try_into().unwrap(), side)]));
    let hooked = |device: usize| {
        beside(|it| it.rules.hooked.extend(Side::BOTH.map(|side| (host()[device].name.clone(), side))))
    };
    let each = |device| [linked(device, Side::Arriving), linked(device, Side::Leaving), hooked(device)];
    assert!(each(PORT).iter().all(|found| found.shaped_ports == ["veth1"]));
    assert!(each(BRIDGE).iter().all(|found| found.obstacle.is_some()));
    assert!(each(DEVICE).iter().all(|found| found.tunnel_device.is_none()));
    let hooks = each(UPLINK).map(|found| at(&found, UPLINK)[0].map(|(_, hook)| hook));
    assert_eq!(hooks, [Some(Hook::Filter), Some(Hook::Link), None]);
    assert_eq!([DEVICE, UPLINK].map(|end| at(&hooked(end), end)), [[None, None]; 2]);
}

#[test]
fn a_device_with_other_offloads_or_limits_gets_its_packets() {
    let without = |device: usize| beside(|it| it.offloads_off.extend([(device.try_into().unwrap(), "tso")]));
    assert!(without(DEVICE).remarks.contains(
        "packets cannot bypass flannel.1, because it has tso turned off: see `ethtool -k flannel.1`"
    ));
    assert!(without(BRIDGE).obstacle.is_some());
    assert_eq!(at(&without(PORT), PORT)[1], Some((Program::ToPort, Hook::Link)));
    assert_eq!(without(UPLINK), beside(|_| {}));
    let limited = |some: &[usize]| {
        places(true, &Others::default(), |all| some.iter().for_each(|device| all[*device].largest[0] = 9000))
    };
    assert!(limited(&[DEVICE]).tunnel_device.is_none() && limited(&[BRIDGE]).obstacle.is_some());
    assert_eq!(
        limited(&[UPLINK, DEVICE, BRIDGE, PORT]),
        limited(&[]),
        "an inherited limit is not a conflict"
    );
}

#[test]
fn rules_that_must_see_every_packet_keep_their_ports_or_all_flows() {
    let with = |effects: Vec<Effect>| {
        beside(|it| {
            it.rules.rules.extend(effects.into_iter().map(|effect| (effect, "ip raw OUTPUT".to_owned())));
        })
    };
    let helpers = |count: u16| with((0..count).map(|n| Effect::Helper(Some(2100 + n))).collect());
    assert!(helpers(12).obstacle.is_none() && helpers(12).helper_ports != helpers(11).helper_ports);
    for found in [helpers(13), with(vec![Effect::Helper(None)]), with(vec![Effect::Copies])] {
        assert!(found.obstacle.is_some_and(|why| why.ends_with("`nft list chain ip raw OUTPUT`")));
    }
}

#[test]
fn filters_wait_until_the_container_runs_and_stay_clear_of_an_ingress_queue() {
    let new = places(false, &Others::default(), |_| {});
    assert!(new.is_waiting && at(&new, PORT) == [None; 2] && at(&new, PORT + 1)[0].is_some(), "{new:?}");
    let running = places(false, &Others::default(), |devices| {
        devices[PORT].received_packets = RUNNING;
        devices[UPLINK].has_ingress_queue = true;
    });
    assert!(!running.is_waiting && running.programs.values().all(|(_, hook)| *hook == Hook::Filter));
    assert!(running.ports.values().eq(["veth1", "mesh.1"]), "{running:?}");
    assert_eq!(at(&running, UPLINK), [None, None]);
    assert_eq!(at(&running, PORT)[1], Some((Program::ToPort, Hook::Filter)));
}
