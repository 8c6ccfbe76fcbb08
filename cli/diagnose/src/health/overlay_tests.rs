#![allow(clippy::unwrap_used, reason = "tests")]
//! Tests the overlay section of `cli health`: the checks of the network config and the leases.

use overlay_api::{config::Prefix, leases::events};
use serde_json::json;
use store_client::{Node, Response};

use super::*;
use crate::{
    kube::nodes::{ListedNode, Membership},
    problem::findings,
};

const PREFIX: &str = "/coreos.com/network";
const CONFIG: &str = r#"{"Network":"172.17.0.0/16","Backend":{"Type":"vxlan"}}"#;

fn key_node(key: &str, value: &str, created_index: u64) -> Node {
    let key = format!("{PREFIX}/{key}");
    let value = Some(value.to_owned());
    Node { key, value, ttl: Some(500), created_index, ..Node::default() }
}

fn lease(subnet: &str, host: u8, mac: u8, created_index: u64) -> Node {
    let value = format!(
        r#"{{"PublicIP":"10.0.0.{host}","BackendType":"vxlan","BackendData":{{"VtepMAC":"02:00:00:00:00:0{mac}"}}}}"#
    );
    key_node(&format!("subnets/{subnet}"), &value, created_index)
}

/// Returns the output for a store with the given config, leases and records of denied leases.
fn render(config: Option<&str>, leases: Vec<Node>, refusals: &[Node]) -> Option<String> {
    let dir =
        |name: &str, nodes| Node { key: format!("{PREFIX}/{name}"), dir: true, nodes, ..Node::default() };
    let listing = events::listing(&Response { node: Some(dir("subnets", leases)), ..Response::default() });
    let state = NetworkState::from_store(PREFIX, config.map(str::to_owned), listing, refusals);
    let overlay = (!state.is_empty()).then(|| evaluate(&state))?;
    let mut out = Vec::new();
    print_text(&mut out, &overlay).unwrap();
    Some(String::from_utf8(out).unwrap())
}

#[test]
fn section_is_omitted_without_an_overlay_network() {
    assert_eq!(render(None, vec![], &[]), None);
}

#[test]
fn healthy_network_prints_only_a_summary() {
    let reservation =
        Node { ttl: None, ..key_node("subnets/172.17.7.0-24", r#"{"PublicIP":"10.0.0.7"}"#, 4) };
    let leases = vec![lease("172.17.5.0-24", 5, 5, 2), lease("172.17.6.0-24", 6, 6, 3), reservation];
    assert_eq!(render(Some(CONFIG), leases, &[]).unwrap(), "overlay 172.17.0.0/16: 3 leases, no problems\n");
}

#[test]
fn every_problem_is_named_with_its_key_and_fix() {
    let leases = vec![
        lease("172.17.5.0-24", 5, 5, 2),
        lease("172.17.5.0-25", 9, 9, 1),
        lease("172.17.6.0-24", 6, 5, 7),
        lease("172.17.7.0-24", 5, 7, 8),
        key_node("subnets/README", "x", 3),
    ];
    let refusal = r#"{"hostname":"web2","public_ip":"10.0.0.5","addresses":["192.168.33.12"],"holder":{"subnet":"172.17.5.0/24","hostname":"web1"}}"#;
    assert_eq!(
        render(Some(CONFIG), leases, &[key_node("refused/10.0.0.5", refusal, 9)]).unwrap(),
        "\
overlay 172.17.0.0/16: 4 leases, 5 problems
  [lease-ignored] the key /coreos.com/network/subnets/README is ignored, because it is not a lease: \"the \
      name is not <a.b.c.d>-<length>\"
  [same-address] the host web2 (also 192.168.33.12) got no lease 100 s ago: it advertises 10.0.0.5, which \
      belongs to web1 with the lease 172.17.5.0/24; give it an address of its own with overlayd's -iface or \
      -public-ip
  [lease-ignored] the lease /coreos.com/network/subnets/172.17.5.0-25 of 10.0.0.9 is ignored: it overlaps \
      172.17.5.0/24 of 10.0.0.5
  [lease-ignored] the lease /coreos.com/network/subnets/172.17.6.0-24 of 10.0.0.6 is ignored: it carries the \
      VTEP address 02:00:00:00:00:05 of 172.17.5.0/24 at 10.0.0.5: one of the two hosts is a copy of the \
      other; restart overlayd on 10.0.0.6 so that it generates a new one
  [same-address] the leases 172.17.5.0/24 and 172.17.7.0/24 have the same PublicIP 10.0.0.5: either all but \
      one are old, or several hosts advertise that address; give each host its own with overlayd's -iface or \
      -public-ip
"
    );
}

#[test]
fn vxlan_lease_under_wireguard_config_is_reported_as_unencrypted() {
    let text =
        render(Some(&CONFIG.replace("vxlan", "wireguard")), vec![lease("172.17.5.0-24", 5, 5, 2)], &[])
            .unwrap();
    assert!(
        text.starts_with("overlay 172.17.0.0/16: 1 lease, 1 problem\n")
            && text.contains("they do not encrypt"),
        "{text}"
    );
    assert!(text.ends_with("restart overlayd or flanneld on 10.0.0.5 (172.17.5.0/24)\n"), "{text}");
}

#[test]
fn denied_lease_is_not_reported_once_the_host_has_a_lease() {
    let value = r#"{"hostname":"web2","public_ip":"10.0.0.5","addresses":["10.0.0.6"],"holder":{"subnet":"172.17.5.0/24","hostname":"web1"}}"#;
    let refusal = Node { modified_index: 9, ..key_node("refused/10.0.0.5", value, 9) };
    let problems = |modified_index| {
        let second = Node { modified_index, ..lease("172.17.6.0-24", 6, 6, 3) };
        let text = render(
            Some(CONFIG),
            vec![lease("172.17.5.0-24", 5, 5, 2), second],
            std::slice::from_ref(&refusal),
        );
        text.unwrap().lines().count() - 1
    };
    // The lease is older than the refusal in the first case, and newer in the second.
    assert_eq!((problems(8), problems(10)), (1, 0));
}

#[test]
fn invalid_config_is_reported_and_leases_are_still_checked() {
    let leases = || vec![lease("172.17.5.0-24", 5, 5, 2), lease("172.17.5.0-25", 9, 9, 1)];
    let text = render(Some(&CONFIG.replace("172.17.0.0/16", "128.0.0.0/1")), leases(), &[]).unwrap();
    let lines: Vec<&str> = text.lines().collect();
    assert_eq!(lines[0], "overlay: 2 leases, 2 problems");
    assert_eq!(
        lines[1],
        "  [config-invalid] the network config is invalid: \"Network 128.0.0.0/1 has multicast addresses \
         (224.0.0.0/4); choose one that is free for containers, such as 172.17.0.0/16\". Hosts keep using \
         the last valid one; correct the key /coreos.com/network/config"
    );
    assert!(lines[2].contains("172.17.5.0-25 of 10.0.0.9 is ignored: it overlaps"), "{text}");
    let text = render(None, leases(), &[]).unwrap();
    assert!(text.contains("there is no network config, and overlayd waits for it when it starts"), "{text}");
}

/// Test hosts, each given as the third byte of its subnet, the third byte of its address, and its backend.
type Hosts<'a> = &'a [(u8, u8, &'a str)];

/// Builds the state of the same cluster twice: from the store and from Kubernetes.
fn on_every_source(config: &str, hosts: Hosts<'_>) -> [NetworkState; 2] {
    let data = |third: &u8| json!({"VNI": 1, "VtepMAC": format!("02:00:00:00:00:0{third}")});
    let key = |(third, address, backend): &(u8, u8, &str)| {
        let value = json!({
            "PublicIP": format!("172.17.{address}.9"), "BackendType": backend, "BackendData": data(third),
        });
        key_node(&format!("subnets/172.17.{third}.0-24"), &value.to_string(), (*third).into())
    };
    let dir = Node { dir: true, nodes: hosts.iter().map(key).collect(), ..Node::default() };
    let listing = events::listing(&Response { node: Some(dir), ..Response::default() });
    let node = |(third, address, backend): &(u8, u8, &str)| {
        let values = [
            ("kube-subnet-manager", "true".to_owned()),
            ("backend-type", (*backend).to_owned()),
            ("backend-data", data(third).to_string()),
            ("public-ip", format!("172.17.{address}.9")),
        ];
        let annotations = BTreeMap::from(values.map(|(key, value)| (Prefix::default().key(key), value)));
        let metadata = json!({"name": format!("node{third}"), "annotations": annotations});
        ListedNode::read(&json!({"metadata": metadata, "spec": {"podCIDR": format!("172.17.{third}.0/24")}}))
            .unwrap()
    };
    let (parsed, text) = overlay_kube::network_config(config).unwrap();
    let members =
        Membership::from_nodes(&hosts.iter().map(node).collect::<Vec<_>>(), &parsed, &Prefix::default());
    [
        NetworkState::from_store(PREFIX, Some(config.to_owned()), listing, &[]),
        NetworkState::from_kubernetes(parsed, text, &members),
    ]
}

#[test]
fn checks_give_the_same_results_for_the_store_and_kubernetes() {
    let misspelt = CONFIG.replace("}}", r#","Prot":1}}"#);
    let cases: [(&str, Hosts<'_>, &[&str]); 5] = [
        (CONFIG, &[(1, 101, "vxlan"), (2, 102, "vxlan")], &[]),
        (&misspelt, &[(1, 101, "vxlan")], &["config-unknown-key"]),
        (CONFIG, &[(1, 101, "vxlan"), (2, 102, "host-gw")], &["backend-differs"]),
        (CONFIG, &[(1, 101, "vxlan"), (2, 101, "vxlan")], &["same-address"]),
        (CONFIG, &[(1, 101, "vxlan"), (2, 1, "vxlan")], &["lease-ignored"]),
    ];
    for (config, hosts, codes) in cases {
        for state in on_every_source(config, hosts) {
            let found = findings([&evaluate(&state).problems]);
            assert!(
                found.iter().map(|finding| finding["code"].as_str().unwrap()).eq(codes.iter().copied()),
                "{found:?} in {state:?}"
            );
        }
    }
}

#[test]
fn a_listed_host_is_still_reported_after_its_lease_has_expired() {
    use crate::ping_mesh::fixtures;
    let mut report = OverlayReport { in_use: vec![fixtures::lease(1)], ..OverlayReport::default() };
    let roster = [1, 2, 3].map(fixtures::host);
    report.add_hosts_without_lease(&roster, &["host3".to_owned()].into());
    let mut expected = Problems::default();
    expected.add(Code::NoLease, ["host2"], describe_missing_lease(&roster[1]));
    assert!(report.problems == expected && expected.is_serious(), "{report:?}");
}

#[test]
fn a_member_without_a_lease_is_named_but_is_no_problem() {
    let master = MemberHost { name: "member etcd01".to_owned(), address: [192, 168, 31, 63].into() };
    let report = OverlayReport { members_without_lease: vec![master], ..OverlayReport::default() };

    let mut out = Vec::new();
    print_text(&mut out, &report).unwrap();
    let text = String::from_utf8(out).unwrap();
    let expected = "no problems\n  store members without a subnet lease: 192.168.31.63 (member etcd01). If";
    assert!(text.contains(expected), "{text}");
}
