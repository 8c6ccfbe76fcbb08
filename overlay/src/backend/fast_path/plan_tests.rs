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
    let link_info = |(index, (name, kind, master)): (u32, (&str, &str, _))| LinkInfo {
        index,
        name: name.to_owned(),
        kind: kind.to_owned(),
        is_ethernet: true,
        master,
        has_peer_in_other_netns: kind == "veth",
        has_queue: kind == "device" || kind == "tap",
        gso_limits: [65_536, 65_535],
        ..LinkInfo::default()
    };
    let mut devices: Vec<LinkInfo> = (0..).zip(kinds).map(link_info).collect();
    devices[BRIDGE].addresses.push([172, 20, 1, 1].into());
    devices[DEVICE].filters = TcHook::BOTH.map(|hook| (hook, Slot::TUNNEL)).to_vec();
    devices
}

fn plan_for(has_tcx: bool, foreign: &ForeignConfig, change: impl FnOnce(&mut [LinkInfo])) -> AttachPlan {
    let mut devices = host();
    change(&mut devices);
    let network = "172.20.0.0/16".parse().unwrap();
    let subnet = "172.20.1.0/24".parse().unwrap();
    let families =
        &[FamilyConfig { network, subnet, device: "flannel.1".to_owned(), uplink: "eth0".to_owned() }];
    let has_tunnel = devices[DEVICE].kind == "vxlan";
    AttachPlan::new(&devices, &PlanInputs { families, has_tcx, has_tunnel, foreign })
}

/// Returns the programs that are planned for a device, as `[ingress, egress]`.
fn programs_at(plan: &AttachPlan, device: usize) -> [Option<(Program, AttachMode)>; 2] {
    TcHook::BOTH.map(|hook| plan.programs.get(&(device.try_into().unwrap(), hook)).copied())
}

#[test]
fn each_device_of_this_network_gets_its_programs() {
    use {AttachMode::*, Program::*};
    let plan = plan_for(true, &ForeignConfig::default(), |devices| {
        devices[PORT].filters.push((TcHook::Egress, Slot::fast_path(Vni::DEFAULT)));
    });
    let wanted = [
        [Some((Ingress, Tcx)), Some((Egress, Tcx))],
        [Some((Ingress, Filter)), Some((Egress, Filter))],
        [None, None],
        [Some((FromContainer, Tcx)), Some((ToContainer, Tcx))],
        [Some((FromContainer, Tcx)), Some((ToPort, Tcx))],
        [None, None],
        [None, None],
    ];
    assert_eq!(std::array::from_fn(|device| programs_at(&plan, device)), wanted);
    assert!(
        plan.tunnel_device.is_some() && plan.blocker.is_none() && plan.limitations.is_empty(),
        "{plan:?}"
    );

    // The kernel drops packets that `bpf_redirect_peer` sends to a veth peer in the same namespace.
    assert_eq!(
        programs_at(
            &plan_for(true, &ForeignConfig::default(), |devices| devices[PORT].has_peer_in_other_netns =
                false),
            PORT
        )[1],
        Some((ToPort, Tcx))
    );
    let ipip = plan_for(true, &ForeignConfig::default(), |devices| {
        devices[DEVICE].kind = "ipip".to_owned();
        devices[DEVICE].is_ethernet = false;
        devices[DEVICE].filters.clear();
    });
    assert_eq!(programs_at(&ipip, DEVICE), [Some((IngressL3, Tcx)), Some((EgressL3, Tcx))]);
    assert!(ipip.needs_route && !plan.needs_route);
    assert_eq!(
        programs_at(
            &plan_for(true, &ForeignConfig::default(), |devices| devices[UPLINK].is_ethernet = false),
            UPLINK
        ),
        [None, None]
    );
}

#[test]
fn foreign_qdiscs_and_tc_filters_are_not_bypassed() {
    let shapes: [fn(&mut LinkInfo); 4] = [
        |device| device.has_queue = true,
        |device| device.has_ingress_queue = true,
        |device| device.filters.push((TcHook::Ingress, FOREIGN)),
        |device| device.filters.push((TcHook::Egress, FOREIGN)),
    ];
    for (shape, is_ingress) in shapes.into_iter().zip([false, true, true, false]) {
        let shaped =
            |device: usize| plan_for(true, &ForeignConfig::default(), |devices| shape(&mut devices[device]));
        assert_eq!(
            (programs_at(&shaped(PORT), PORT), shaped(PORT).shaped_ports),
            ([None, None], vec!["veth1".to_owned()])
        );
        assert!(shaped(BRIDGE).blocker.is_some_and(|why| why.starts_with("docker0 has a tc qdisc")));
        assert!(shaped(DEVICE).tunnel_device.is_none() && !shaped(DEVICE).limitations.is_empty());
        // Outgoing packets pass the uplink's qdisc and filters even on the fast path.
        assert_eq!(
            programs_at(&shaped(UPLINK), UPLINK).map(|program| program.is_some()),
            [!is_ingress, true]
        );
    }
}

fn plan_with_foreign(change: impl FnOnce(&mut ForeignConfig)) -> AttachPlan {
    let mut foreign = ForeignConfig::default();
    change(&mut foreign);
    plan_for(true, &foreign, |_| {})
}

#[test]
fn foreign_bpf_programs_and_netdev_chains_are_not_bypassed() {
    let with_tcx_link = |device: usize, hook| {
        plan_with_foreign(|foreign| foreign.tcx_links.extend([(device.try_into().unwrap(), hook)]))
    };
    let with_netdev_chain = |device: usize| {
        plan_with_foreign(|foreign| {
            foreign.rules.hooked.extend(TcHook::BOTH.map(|hook| (host()[device].name.clone(), hook)));
        })
    };
    let each = |device| {
        [
            with_tcx_link(device, TcHook::Ingress),
            with_tcx_link(device, TcHook::Egress),
            with_netdev_chain(device),
        ]
    };
    assert!(each(PORT).iter().all(|plan| plan.shaped_ports == ["veth1"]));
    assert!(each(BRIDGE).iter().all(|plan| plan.blocker.is_some()));
    assert!(each(DEVICE).iter().all(|plan| plan.tunnel_device.is_none()));
    let modes = each(UPLINK).map(|plan| programs_at(&plan, UPLINK)[0].map(|(_, mode)| mode));
    assert_eq!(modes, [Some(AttachMode::Filter), Some(AttachMode::Tcx), None]);
    assert_eq!([DEVICE, UPLINK].map(|end| programs_at(&with_netdev_chain(end), end)), [[None, None]; 2]);
}

#[test]
fn device_with_disabled_offloads_or_lowered_gso_limits_is_not_bypassed() {
    let without_tso = |device: usize| {
        plan_with_foreign(|foreign| foreign.offloads_off.extend([(device.try_into().unwrap(), "tso")]))
    };
    assert!(without_tso(DEVICE).limitations.contains(
        "packets cannot bypass flannel.1, because it has tso turned off: see `ethtool -k flannel.1`"
    ));
    assert!(without_tso(BRIDGE).blocker.is_some());
    assert_eq!(programs_at(&without_tso(PORT), PORT)[1], Some((Program::ToPort, AttachMode::Tcx)));
    assert_eq!(without_tso(UPLINK), plan_with_foreign(|_| {}));
    let limited = |indexes: &[usize]| {
        plan_for(true, &ForeignConfig::default(), |all| {
            for device in indexes {
                all[*device].gso_limits[0] = 9000;
            }
        })
    };
    assert!(limited(&[DEVICE]).tunnel_device.is_none() && limited(&[BRIDGE]).blocker.is_some());
    assert_eq!(
        limited(&[UPLINK, DEVICE, BRIDGE, PORT]),
        limited(&[]),
        "an inherited limit must not be a conflict"
    );
}

#[test]
fn helper_and_mirror_rules_exclude_their_ports_or_block_the_fast_path() {
    let with = |effects: Vec<Effect>| {
        plan_with_foreign(|foreign| {
            foreign
                .rules
                .rules
                .extend(effects.into_iter().map(|effect| (effect, "ip raw OUTPUT".to_owned())));
        })
    };
    let helpers = |count: u16| with((0..count).map(|n| Effect::Helper(Some(2100 + n))).collect());
    // The 12 default ports leave space for 12 more.
    assert!(helpers(12).blocker.is_none() && helpers(12).helper_ports != helpers(11).helper_ports);
    for plan in [helpers(13), with(vec![Effect::Helper(None)]), with(vec![Effect::Mirror])] {
        assert!(plan.blocker.is_some_and(|why| why.ends_with("`nft list chain ip raw OUTPUT`")));
    }
}

#[test]
fn tc_filters_wait_for_the_container_and_avoid_an_ingress_qdisc() {
    let new = plan_for(false, &ForeignConfig::default(), |_| {});
    assert!(
        new.is_waiting && programs_at(&new, PORT) == [None; 2] && programs_at(&new, PORT + 1)[0].is_some(),
        "{new:?}"
    );
    let running = plan_for(false, &ForeignConfig::default(), |devices| {
        devices[PORT].received_packets = RUNNING_MIN_PACKETS;
        devices[UPLINK].has_ingress_queue = true;
    });
    assert!(!running.is_waiting && running.programs.values().all(|(_, mode)| *mode == AttachMode::Filter));
    assert!(running.ports.values().eq(["veth1", "mesh.1"]), "{running:?}");
    assert_eq!(programs_at(&running, UPLINK), [None, None]);
    assert_eq!(programs_at(&running, PORT)[1], Some((Program::ToPort, AttachMode::Filter)));
}

#[test]
fn capture_changes_only_what_would_hide_packets_from_it() {
    let captured = |device: usize| {
        // The index 0 stands for all devices, so the devices get other indexes.
        let foreign = ForeignConfig {
            captures: [(u32::try_from(device).unwrap() + 100, "by tcpdump".to_owned())].into(),
            ..ForeignConfig::default()
        };
        plan_for(true, &foreign, |devices| {
            for device in devices {
                device.index += 100;
                device.master = device.master.map(|master| master + 100);
            }
        })
    };
    let other_bridge = captured(5);
    assert!(other_bridge.capture.is_none() && other_bridge.limitations.is_empty(), "{other_bridge:?}");
    assert_eq!(captured(UPLINK), other_bridge);
    assert_eq!(captured(BRIDGE).capture.unwrap(), "a capture is open on docker0, by tcpdump: see `ss -0p`");
    assert_eq!(captured(BRIDGE).programs, other_bridge.programs);
    assert_eq!(captured(DEVICE).tunnel_device, None);
    assert_eq!(programs_at(&captured(PORT), PORT + 100)[1], Some((Program::ToPort, AttachMode::Tcx)));
}
