//! Tests which packets the filter of an encrypted network accepts, and when a listing shows the filter as
//! fully installed.

use super::*;

const CONNECTED: ReachedBy = ReachedBy::Address { is_gateway: false };
const VIA_ROUTER: ReachedBy =
    ReachedBy::Route(Some(std::net::IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 1))));

fn subnet(text: &str) -> Subnet {
    text.parse().unwrap()
}

/// Builds the filter of a host with the subnet 172.17.71.0/24. With `is_listed`, it knows that a peer has
/// leased 172.17.9.0/24.
fn filter(is_listed: bool, reached: &[(&str, &str, ReachedBy)]) -> TunnelOnly {
    let mut filter = TunnelOnly::new(subnet("172.17.0.0/16"));
    filter.set_leases(subnet("172.17.71.0/24"), is_listed.then(|| [subnet("172.17.9.0/24")].into()));
    let reached = reached.iter().map(|(to, interface, by)| ReachableNetwork {
        network: subnet(to),
        interface: (*interface).to_owned(),
        by: *by,
    });
    filter.set_host(reached.collect());
    filter
}

/// Whether a packet between `address` and the host itself passes.
fn passes(filter: &TunnelOnly, address: &str, interface: &str) -> bool {
    passes_for("10.0.0.2", filter, address, interface)
}

fn passes_for(local: &str, filter: &TunnelOnly, address: &str, interface: &str) -> bool {
    let address: std::net::IpAddr = address.parse().unwrap();
    let has = |subnet: Option<Subnet>| subnet.is_none_or(|subnet| subnet.contains(address));
    let is_named =
        |name: &str| name.strip_suffix('*').map_or(name == interface, |prefix| interface.starts_with(prefix));
    let verdict = filter.rules().into_iter().find_map(|rule| match rule {
        FilterRule::Pass(subnet, name) => (has(subnet) && is_named(&name)).then_some(true),
        FilterRule::Drop(subnet) => has(subnet).then_some(false),
        FilterRule::DropBetween(remote, own) => {
            (has(Some(remote)) && own.contains(local.parse::<std::net::IpAddr>().unwrap())).then_some(false)
        }
    });
    verdict.unwrap()
}

#[test]
fn the_hosts_own_networks_pass_and_old_routes_to_containers_do_not() {
    let filter = filter(
        true,
        &[
            ("172.0.0.0/8", "eth0", CONNECTED),
            ("172.17.200.0/24", "eth1", CONNECTED),
            ("172.17.8.0/22", "vpn0", ReachedBy::Route(None)),
            ("172.17.9.0/24", "eth0", VIA_ROUTER),
            ("172.17.71.0/24", "eth0", VIA_ROUTER),
            ("172.17.71.0/25", "eth0", ReachedBy::Route(None)),
            ("172.17.71.128/25", "br-1f", CONNECTED),
            ("172.17.71.5/32", "veth1f", ReachedBy::Route(None)),
            ("172.17.9.77/32", "eth0", ReachedBy::Store),
        ],
    );
    for (what, address, interface, is_allowed) in [
        ("another host's container", "172.17.9.2", "flannel-wg", true),
        ("a remote container via a stale route", "172.17.9.2", "eth0", false),
        ("a remote container via the previous backend's device", "172.17.9.2", "flannel.1", false),
        ("a remote container via a wider route", "172.17.9.2", "vpn0", false),
        ("an unleased address in the wider route", "172.17.10.2", "vpn0", true),
        ("the store", "172.17.9.77", "eth0", true),
        ("a LAN", "172.17.200.5", "eth1", true),
        ("the LAN's address elsewhere", "172.17.200.5", "eth0", false),
        ("a LAN around the whole network", "172.17.33.2", "eth0", false),
        ("a container here", "172.17.71.2", "docker0", true),
        ("a local container on another bridge", "172.17.71.130", "br-1f", true),
        ("a future local container without a bridge", "172.17.71.6", "veth20", true),
        ("a container's address on the wire", "172.17.71.2", "eth0", false),
    ] {
        assert_eq!(passes(&filter, address, interface), is_allowed, "{what}");
    }
}

#[test]
fn routed_networks_are_blocked_until_the_leases_are_known() {
    let reached = [("172.17.10.0/24", "eth0", VIA_ROUTER), ("172.17.200.0/24", "eth1", CONNECTED)];
    let unlisted = filter(false, &reached);
    assert!(!passes(&unlisted, "172.17.10.2", "eth0") && passes(&unlisted, "172.17.200.2", "eth1"));
    // The previous run's leases apply until new ones arrive.
    let saved = serde_json::to_string(&filter(true, &reached)).unwrap();
    let mut saved: TunnelOnly = serde_json::from_str(&saved).unwrap();
    saved.set_leases(subnet("172.17.71.0/24"), None);
    assert!(passes(&saved, "172.17.10.2", "eth0"));
}

#[test]
fn route_into_the_leasable_range_causes_a_warning() {
    let range = Range { min: [172, 17, 8, 0].into(), max: [172, 17, 99, 0].into(), len: 24 };
    for (to, is_gap) in [
        ("172.17.0.0/21", false),
        ("172.17.0.0/20", true),
        ("172.17.9.0/24", false),
        ("172.17.71.128/25", false),
        ("172.17.99.128/25", true),
        ("172.17.100.0/22", false),
        ("172.0.0.0/8", false),
    ] {
        let mut filter = filter(true, &[(to, "eth0", VIA_ROUTER)]);
        filter.set_range(Some(range));
        assert_eq!(filter.gap().is_some(), is_gap, "{to}");
    }
}

#[test]
fn containers_pass_outside_the_tunnel_only_where_no_host_may_lease() {
    let mut filter = filter(
        true,
        &[
            ("172.17.9.0/24", "eth1", CONNECTED),
            ("172.17.50.0/24", "eth2", CONNECTED),
            ("172.17.50.7/32", "eth2", ReachedBy::Store),
            ("172.17.64.0/19", "vpn0", ReachedBy::Route(None)),
            ("172.17.200.0/24", "eth3", CONNECTED),
            ("172.17.201.0/24", "eth0", VIA_ROUTER),
            ("172.17.71.128/25", "br-1f", CONNECTED),
            ("172.17.33.0/24", "docker0", ReachedBy::Address { is_gateway: true }),
        ],
    );
    assert!(
        !passes_for("172.17.71.2", &filter, "172.17.200.2", "eth3"),
        "without a range, hosts may lease anywhere"
    );
    filter.set_range(Some(Range { min: [172, 17, 20, 0].into(), max: [172, 17, 99, 0].into(), len: 24 }));
    for (what, address, interface, is_allowed) in [
        ("a lease in a LAN", "172.17.9.2", "eth1", false),
        ("the next lease, in a LAN", "172.17.50.2", "eth2", false),
        ("the next lease, behind a route", "172.17.80.2", "vpn0", false),
        ("the next lease, through the tunnel", "172.17.80.2", "flannel-wg", true),
        ("the store", "172.17.50.7", "eth2", true),
        ("a LAN outside the range", "172.17.200.2", "eth3", true),
        ("a route outside the range", "172.17.201.2", "eth0", true),
        ("a container behind another bridge", "172.17.71.130", "br-1f", true),
    ] {
        assert!(passes(&filter, address, interface), "the host, and {what}");
        for container in ["172.17.71.2", "172.17.33.2"] {
            assert_eq!(
                passes_for(container, &filter, address, interface),
                is_allowed,
                "{container}, and {what}"
            );
        }
    }
}

#[test]
fn interface_names_cannot_inject_commands_or_wildcards() {
    let plain = filter(true, &[]).rules();
    for name in ["a\";flush", "e*", "e+", "-j", "a\nb"] {
        assert_eq!(filter(true, &[("172.17.200.0/24", name, CONNECTED)]).rules(), plain, "{name}");
    }
}

#[test]
fn jump_that_is_not_first_is_detected_and_moved() {
    let chains = filter(true, &[]).mangle_chains();
    let input = chains.replacement("").replace("-I ", "-A ").replace("ROUTING 1", "ROUTING");
    let saved = input.replace("\n-A ", "\n[2:99] -A ");
    let listed = chains.read(&saved);
    assert_eq!(network_in_mangle(&listed), Some(subnet("172.17.0.0/16")));
    assert_eq!(listed.dropped, [2, 2]);
    let late = format!("[0:0] -A POSTROUTING -j ACCEPT\n{saved}");
    assert_eq!(network_in_mangle(&chains.read(&late)), None);
    assert!(chains.replacement(&late).contains("-D POSTROUTING -j OVERLAYD-TUNNEL-OUT\n"));
    assert!(chains.removal(&late).is_some());
    assert!(chains.removal("*mangle\nCOMMIT\n").is_none());
}
