//! Tests the Kubernetes integration without an API server: Node annotations, watch events, kubeconfig files
//! and the lease table.

use std::collections::BTreeMap;
use std::path::Path;

use overlay_api::config::Prefix;
use overlay_api::config::kube::in_cluster_url;
use overlay_api::host_networks::{ReachableNetwork, ReachedBy};
use overlay_api::leases::events::LeaseEvent;
use overlay_api::wire::lease::{Ipv6Endpoint, LeaseName, LeaseValue};
use overlay_types::{Family, Vni};
use proptest::prelude::*;
use serde_json::json;

use super::*;
use crate::access::{Credential, Server, proxy_for};
use crate::kubeconfig::Kubeconfig;
use crate::own_node::{
    Announced, NoSubnet, NodeAction, OwnNode, SHARED_ADDRESS, left_by_flanneld, network_condition,
};
use crate::table::NodeTable;

const IPV4: Families = Families { ipv4: true, ipv6: false };
const IPV6: Families = Families { ipv4: false, ipv6: true };
const BOTH: Families = Families { ipv4: true, ipv6: true };
const MAC: &str = "12:c6:65:89:b4:e3";
const KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

fn annotated(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    pairs.iter().map(|(name, value)| (Prefix::default().key(name), (*value).to_owned())).collect()
}

fn node(name: &str, cidrs: &[&str]) -> Node {
    Node {
        name: name.to_owned(),
        pod_cidrs: cidrs.iter().map(|&cidr| cidr.to_owned()).collect(),
        ..Node::default()
    }
}

fn vxlan() -> LeaseValue {
    LeaseValue::vxlan([10, 0, 0, 1].into(), MAC.parse().unwrap())
}

fn announce(mut node: Node, value: &LeaseValue) -> Node {
    let written = annotations::from_lease(value, Vni::DEFAULT, &node, &Prefix::default());
    node.annotations.extend(written);
    node
}

#[test]
fn annotations_match_flanneld_and_round_trip() {
    let v4 = "10.0.0.1".parse().unwrap();
    let v6 = "fd99::1".parse().unwrap();
    let vtep = (Some(json!({ "VNI": 1, "VtepMAC": MAC })), format!(r#"{{"VNI":1,"VtepMAC":"{MAC}"}}"#));
    let key = (
        Some(json!({ "Port": 51820, "PublicKey": KEY })),
        format!(r#"{{"PublicKey":"{KEY}","Port":51820}}"#),
    );
    let none = (None, "null".to_owned());
    let backends = [("vxlan", &vtep), ("wireguard", &key), ("host-gw", &none), ("ipip", &none), ("", &none)];
    for (backend, (data, text)) in backends {
        let value = |public_ip, ipv6| LeaseValue {
            public_ip,
            backend_type: backend.to_owned(),
            backend_data: data.clone(),
            ipv6,
        };
        let ipv6_endpoint = |public_ip| Some(Ipv6Endpoint { public_ip, backend_data: data.clone() });
        let ipv4_annotations = [("public-ip", "10.0.0.1"), ("backend-data", text.as_str())];
        let ipv6_annotations = [("public-ipv6", "fd99::1"), ("backend-v6-data", text.as_str())];
        let ipv6_over_ipv4 = [("public-ipv6", "::"), ("backend-v6-data", text.as_str())];
        let no_v4 = if backend == "vxlan" {
            vec![]
        } else {
            vec![("public-ip", "0.0.0.0"), ("backend-data", "null")]
        };
        for (families, value, pairs, name) in [
            (IPV4, value(v4, None), ipv4_annotations.to_vec(), "10.244.0.0-24"),
            (
                BOTH,
                value(v4, ipv6_endpoint(Some(v6))),
                [ipv4_annotations, ipv6_annotations].concat(),
                "10.244.0.0-24&fd00::-64",
            ),
            (
                BOTH,
                value(v4, ipv6_endpoint(None)),
                [ipv4_annotations, ipv6_over_ipv4].concat(),
                "10.244.0.0-24&fd00::-64",
            ),
            (BOTH, value(v4, None), ipv4_annotations.to_vec(), "10.244.0.0-24"),
            (IPV6, value(v6, None), [no_v4, ipv6_annotations.to_vec()].concat(), "0.0.0.0-0&fd00::-64"),
        ] {
            let node = announce(node("a", &["fd00::/64", "10.244.0.0/24"]), &value);
            let always = vec![("kube-subnet-manager", "true"), ("backend-type", backend)];
            assert_eq!(node.annotations, annotated(&[always, pairs].concat()));
            let lease = annotations::lease(&node, &Prefix::default(), families).unwrap().unwrap();
            assert_eq!((lease.name().to_string().as_str(), &lease.value), (name, &value));
        }
    }
}

#[test]
fn invalid_annotations_report_the_reason() {
    let good = announce(node("a", &["10.244.1.0/24"]), &vxlan());
    let read = |name: &str, value: &str| {
        let mut node = good.clone();
        node.annotations.extend(annotated(&[(name, value)]));
        annotations::lease(&node, &Prefix::default(), IPV4).map_err(|error| error.to_string())
    };
    assert_eq!(read("kube-subnet-manager", "True"), Ok(None));
    assert!(read("public-ip", "").unwrap_err().contains("no annotation flannel.alpha.coreos.com/public-ip"));
    assert!(read("public-ip", "fd99::1").unwrap_err().contains("public-ip is not an IPv4 address"));
    assert!(read("backend-data", "{").unwrap_err().contains("backend-data is not valid JSON"));
    let without_cidr = annotations::lease(&good, &Prefix::default(), IPV6).unwrap_err();
    assert_eq!(without_cidr.to_string(), "it has no IPv6 podCIDR");
    let mac = |family| annotations::former_mac(&good, &Prefix::default(), family);
    assert_eq!(Family::ALL.map(mac), [MAC.parse().ok(), None]);
}

#[test]
fn annotation_prefix_is_completed_like_flanneld() {
    for (prefix, key) in [("a.b", "a.b/k"), ("a.b/", "a.b/k"), ("a.b/x", "a.b/x-k"), ("a.b/x-", "a.b/x-k")] {
        assert_eq!(Prefix::parse(prefix).unwrap().key("k"), key);
    }
    for prefix in ["", "a", "a/b.c", "A.b", "a..b", "a.b/x/y"] {
        assert!(Prefix::parse(prefix).is_err(), "{prefix}");
    }
    assert_eq!(Prefix::parse(Prefix::FLANNEL), Ok(Prefix::default()));
}

#[test]
fn watch_lines_are_parsed() {
    let added = br#"{"type":"ADDED","object":{"metadata":{"name":"a","uid":"u","resourceVersion":"7",
        "creationTimestamp":"1970-01-01T00:01:00Z"},"spec":{"podCIDR":"10.244.1.5/24"},"status":{"images":[]}}}"#;
    let expected =
        Node { uid: "u".into(), version: "7".into(), created_s: 60, ..node("a", &["10.244.1.5/24"]) };
    assert_eq!(expected.subnet(Family::V4), "10.244.1.0/24".parse().ok());
    assert_eq!(
        WatchLine::<Node>::parse(added).unwrap(),
        WatchLine::Event { event: WatchEvent::Put(expected), version: "7".into() }
    );
    let bookmark = br#"{"type":"BOOKMARK","object":{"metadata":{"resourceVersion":"9","creationTimestamp":null},"spec":{}}}"#;
    assert_eq!(
        WatchLine::<Node>::parse(bookmark).unwrap(),
        WatchLine::Event { event: WatchEvent::Bookmark, version: "9".into() }
    );
    let gone = br#"{"type":"ERROR","object":{"kind":"Status","metadata":{},"status":"Failure","message":"too old","code":410}}"#;
    assert_eq!(
        WatchLine::<Node>::parse(gone).unwrap(),
        WatchLine::Error { code: 410, message: "too old".into() }
    );
    for wrong in ["", "{}", r#"{"type":"ADDED","object":{}}"#] {
        assert!(WatchLine::<Node>::parse(wrong.as_bytes()).is_err(), "{wrong}");
    }
}

const KUBECONFIG: &str = "
current-context: b
contexts:
- {name: a, context: {cluster: none}}
- {name: b, context: {cluster: c, user: u}}
clusters:
- name: c
  cluster:
    server: https://10.0.0.1:6443/
    certificate-authority-data: Y2E=
users:
- name: u
  user:
    client-certificate: me.pem
    client-key: /keys/me.pem
    token: secret
";

#[test]
fn kubeconfig_is_parsed_like_kubectl() {
    let read = |text: &str, url| Access::from_kubeconfig(text, Path::new("/etc/k"), url);
    let access = read(KUBECONFIG, None).unwrap();
    assert_eq!(access.server.url, "https://10.0.0.1:6443");
    assert_eq!(access.ca.as_ref().unwrap().read().unwrap(), b"ca");
    let files = (Credential::File("/etc/k/me.pem".into()), Credential::File("/keys/me.pem".into()));
    assert_eq!(access.login.identity, Some(files));
    assert!(access.login.token.is_some() && !format!("{access:?}").contains("secret"));
    assert_eq!(read(KUBECONFIG, Some("[fd99::1]:443")).unwrap().server.url, "https://[fd99::1]:443");
    assert_eq!(read(KUBECONFIG, Some("http://10.0.0.2:8001")).unwrap().login.token, None);
    for (old, new, why) in [
        ("current-context: b", "", "no current-context"),
        ("current-context: b", "current-context: a", "no cluster with the name \"none\""),
        ("server:", "proxy-url: ftp://me:secret@host\n    server:", "proxy-url is not"),
        ("client-key: /keys/me.pem", "", "both a client-certificate and a client-key"),
        ("Y2E=", "secret!", "certificate-authority-data is not valid base64"),
        ("https://", "https://me:secret@", "must not contain credentials or a query"),
        ("token: secret", "token: \"secret", "not valid YAML"),
        ("token: secret", "a: &a [secret, *a]", "inside its own anchor"),
        ("secret", &format!("{}{}", "[".repeat(100), "]".repeat(100)), "nested more than 100 deep"),
    ] {
        let error = read(&KUBECONFIG.replace(old, new), None).unwrap_err().to_string();
        assert!(error.contains(why) && !error.contains("secret"), "{new}: {error}");
    }
}

#[test]
fn first_kubeconfig_entry_wins_and_keeps_its_directory() {
    let mut config = Kubeconfig::default();
    let first = "{users: [{name: u, user: {tokenFile: t, as: me}}], contexts: [{name: a, context: {cluster: \
        c, user: u}}]}";
    let utf16: Vec<u8> =
        "\u{feff}".encode_utf16().chain(first.encode_utf16()).flat_map(u16::to_le_bytes).collect();
    for (bytes, directory) in [(&b""[..], "/empty"), (&utf16, "/first"), (KUBECONFIG.as_bytes(), "/second")] {
        config.add(bytes, Path::new(directory)).unwrap();
    }
    for context in [None, Some("a")] {
        let access = config.access(context, None).unwrap();
        assert_eq!(
            (access.login.token, access.login.identity),
            (Some(Credential::File("/first/t".into())), None)
        );
        assert_eq!(access.impersonation, [("Impersonate-User", "me".to_owned())]);
    }
    assert!(
        config.access(Some("z"), None).unwrap_err().to_string().contains("no context with the name \"z\"")
    );
}

#[test]
fn proxy_variables_apply_except_to_loopback_and_no_proxy() {
    let env = |name: &str| match name {
        "https_proxy" => Some("http://proxy:3128".to_owned()),
        "NO_PROXY" => Some("10.96.0.0/12,.inside, *.lan,one:6443,[fd00::1]:6443,fd00::2:443".to_owned()),
        _ => None,
    };
    let uses_proxy = |server: &str| proxy_for(&Server::parse(server).unwrap(), &env).is_some();
    assert!(["10.0.0.1", "api.example:6443", "one", "[fd00::1]", "[fd00::2]"].into_iter().all(uses_proxy));
    assert!(!["api.lan", "one:6443", "[fd00::1]:6443", "[fd00::2:443]"].into_iter().any(uses_proxy));
    assert!(!["10.96.0.1", "api.inside", "localhost:6443", "127.0.0.1", "[::1]"].into_iter().any(uses_proxy));
}

#[test]
fn node_uses_its_internal_ip_only_if_a_live_node_shares_its_detected_address() {
    let network = "10.244.0.0/16".parse().unwrap();
    let own =
        OwnNode { name: "a".into(), prefix: Prefix::default(), network, ipv6: None, guesses_address: true };
    let shared = vxlan().public_ip;
    let internal = "192.168.56.2".parse().unwrap();
    let mut mine = Node { internal_ips: vec![internal], ..announce(node("a", &[]), &vxlan()) };
    let twin = Node { name: "b".into(), ..mine.clone() };
    assert!(own.shares_address(&twin, shared) && !own.shares_address(&mine, shared));
    assert!(!own.shares_address(&Node { is_silent: true, ..twin }, shared));
    assert_eq!((own.public_ips(&mine), own.fallback_address(&mine, shared)), ([None; 2], Some(internal)));
    assert_eq!(own.fallback_address(&mine, internal), None);

    mine.annotations = [(SHARED_ADDRESS.to_owned(), shared.to_string())].into();
    assert_eq!((own.public_ips(&mine), own.fallback_address(&mine, shared)), ([Some(internal), None], None));
    assert!(own.shares_address(&Node { name: "b".into(), ..mine.clone() }, shared));
    let with_flags = OwnNode { guesses_address: false, ..own };
    assert_eq!((with_flags.public_ips(&mine), with_flags.fallback_address(&mine, shared)), ([None; 2], None));
}

#[test]
fn a_pod_logs_in_with_its_service_account() {
    let url = in_cluster_url(&|name| Some(if name.ends_with("HOST") { "fd00::1" } else { "443" }.to_owned()));
    let pod = Search { in_cluster: url, ..Search::default() };
    let access = Access::find(&pod).unwrap();
    assert_eq!(access.server.url, "https://[fd00::1]:443");
    assert_eq!(
        access.login.token,
        Some(Credential::File("/var/run/secrets/kubernetes.io/serviceaccount/token".into()))
    );
    assert_eq!(
        Access::find(&Search { url: Some("http://10.0.0.2:8001".into()), ..pod }).unwrap().login.token,
        None
    );
    assert!(Access::find(&Search::default()).unwrap_err().to_string().contains("KUBERNETES_SERVICE_HOST"));
}

#[test]
fn subnet_allocation_keys_are_ignored() {
    let (config, text) =
        network_config(r#"{"Network":"10.244.0.0/24","subnetlen":24,"SubnetMin":"1.2.3.4"}"#).unwrap();
    assert_eq!((config.backend.lease_type(), Families::from_config(&config)), ("vxlan", IPV4));
    assert_eq!(text, r#"{"Network":"10.244.0.0/24"}"#);
}

#[test]
fn missing_backend_is_the_one_that_most_nodes_use() {
    let with_type = |backend: &str| {
        announce(node("a", &["10.244.0.0/24"]), &LeaseValue { backend_type: backend.to_owned(), ..vxlan() })
    };
    let (udp, vxlan, other, new) = (with_type(""), with_type("vxlan"), with_type("host-gw"), node("b", &[]));

    for (nodes, expected) in [
        (vec![&new, &other], "vxlan"),
        (vec![&udp, &new, &new], "udp"),
        (vec![&udp, &vxlan], "vxlan"),
        (vec![&udp, &vxlan, &udp], "udp"),
    ] {
        let mut running = RunningBackends::default();
        for node in &nodes {
            running.count(node, &Prefix::default());
        }

        let (config, text) = running_network_config(r#"{"Network":"10.244.0.0/16"}"#, running).unwrap();
        assert_eq!(config.backend.name(), expected, "{nodes:?}");
        assert_eq!(network_config(&text).unwrap().0, config);

        let named = r#"{"Network":"10.244.0.0/16","Backend":{"Type":"host-gw"}}"#;
        assert_eq!(running_network_config(named, running).unwrap().0.backend.name(), "host-gw");
    }
}

#[test]
fn own_node_state_selects_wait_patch_or_restart() {
    let network = "10.244.0.0/16".parse().unwrap();
    let own =
        OwnNode { name: "a".into(), prefix: Prefix::default(), network, ipv6: None, guesses_address: true };
    let name = LeaseName::new("10.244.0.0/24".parse().unwrap(), None);
    let announced = Announced { name, value: vxlan(), vni: Vni::DEFAULT, public_ips: [None; 2] };
    let action_for = |node: &Node| own.required_action(Some(node), &announced);
    assert_eq!(own.required_action(None, &announced), NodeAction::Wait(NoSubnet::NoNode("a".into())));
    assert!(matches!(
        action_for(&node("a", &[])),
        NodeAction::Wait(why) if why.to_string().contains("--cluster-cidr=10.244.0.0/16")
    ));
    assert!(matches!(action_for(&node("a", &["10.244.0.0/24"])), NodeAction::Patch(all) if all.len() == 4));
    assert!(matches!(action_for(&node("a", &["10.244.1.0/24"])), NodeAction::Restart(_)));
    for (cidr, why) in
        [("10.245.0.0/24", "lies outside the network 10.244.0.0/16"), ("fd00::/64", "no IPv4 podCIDR")]
    {
        let error = own.subnets(Some(&node("a", &[cidr]))).unwrap_err();
        assert!(error.is_fatal() && error.to_string().contains(why), "{error}");
    }

    let with = |name: &str, value: &str| {
        let mut node = announce(node("a", &["10.244.0.0/24", "fd00::/64"]), &vxlan());
        node.annotations.extend(annotated(&[(name, value)]));
        node
    };
    let public_ip =
        |text: &str| NodeAction::Patch([(own.prefix.key("public-ip"), Some(text.to_owned()))].into());
    assert_eq!(action_for(&with("other", "x")), NodeAction::Nothing);
    assert_eq!(action_for(&with("public-ip", "10.0.0.9")), public_ip("10.0.0.1"));
    assert_eq!(action_for(&with("public-ip-overwrite", "192.0.2.1")), public_ip("192.0.2.1"));
    assert!(matches!(action_for(&with("node-public-ip", "10.0.1.1")), NodeAction::Restart(_)));
    let mistaken = with("public-ip-overwrite", "eth0");
    assert_eq!(
        (action_for(&mistaken), annotations::user_annotation_errors(&mistaken, &own.prefix).len()),
        (NodeAction::Nothing, 1)
    );
    assert_eq!(
        network_condition(true, 60)["status"]["conditions"][0]["lastTransitionTime"],
        "1970-01-01T00:01:00Z"
    );
}

#[test]
fn node_status_update_produces_no_lease_event() {
    let mut table = NodeTable::new("own", &Prefix::default(), IPV4);
    let peer = announce(node("a", &["10.244.1.0/24"]), &vxlan());
    assert!(matches!(table.put(&peer)[..], [LeaseEvent::Put(_)]));
    assert_eq!(table.put(&Node { version: "8".into(), ..peer }), []);
    assert_eq!(table.put(&node("b", &[])), []);
}

proptest! {
    /// However subnets move between Nodes, applying the events gives the same leases as a full listing.
    #[test]
    fn events_add_up_to_the_listing(steps in prop::collection::vec((0u8..4, 0u8..4, 0u64..3), 1..20)) {
        let mut table = NodeTable::new("0", &Prefix::default(), IPV4);
        let mut known = BTreeMap::new();
        for (name, subnet, created_s) in steps {
            let value = LeaseValue { public_ip: [10, 0, 0, name].into(), ..vxlan() };
            let cidr = format!("10.244.{subnet}.0/24");
            let node = announce(Node { created_s, ..node(&name.to_string(), &[&cidr]) }, &value);
            for event in if subnet == 0 { table.remove(&node.name) } else { table.put(&node) } {
                match event {
                    LeaseEvent::Put(lease) => drop(known.insert(lease.name(), lease)),
                    LeaseEvent::Removed(name) => drop(known.remove(&name)),
                    other => panic!("{other:?}"),
                }
            }
            prop_assert_eq!(known.values().cloned().collect::<Vec<_>>(), table.listing().leases);
        }
    }
}

#[test]
fn stale_flanneld_route_must_resemble_a_route_to_an_existing_node() {
    let route = |to: &str, host: u8, interface: &str| ReachableNetwork {
        network: to.parse().unwrap(),
        interface: interface.to_owned(),
        by: ReachedBy::Route(Some([10, 0, 0, host].into())),
    };
    let routes = [
        route("10.244.1.0/24", 11, "eth0"),
        route("10.244.2.0/24", 12, "eth0"),
        route("0.0.0.0/0", 1, "eth0"),
        route("10.244.3.0/24", 1, "eth0"),
        route("10.244.4.0/24", 14, "vpn0"),
        route("10.244.128.0/17", 15, "eth0"),
    ];
    let pod_cidrs = ["10.244.1.0/24".parse().unwrap()].into();
    let stale_routes =
        |routes: &[ReachableNetwork]| left_by_flanneld(routes, "10.244.0.0/16".parse().unwrap(), &pod_cidrs);
    assert_eq!(
        Vec::from_iter(stale_routes(&routes)),
        [(routes[1].network, std::net::IpAddr::from([10, 0, 0, 12]))]
    );
    assert!(stale_routes(&routes[1..]).is_empty());
}

#[test]
fn self_contained_kubeconfig_embeds_files_and_omits_other_users() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("ca.pem"), "the CA").unwrap();
    let copy_with = |user: &str| {
        let file = dir.path().join("config");
        let text = format!(
            "current-context: a\n\
             contexts: [{{name: a, context: {{cluster: b, user: c}}}}]\n\
             clusters: [{{name: b, cluster: {{server: 'https://m:6443', certificate-authority: ca.pem}}}}]\n\
             users: [{{name: c, user: {user}}}, {{name: admin, user: {{token: almighty}}}}]"
        );
        std::fs::write(&file, text).unwrap();
        self_contained(&file)
    };

    let copy = copy_with("{token: limited}").unwrap();
    assert!(!copy.contains("almighty") && !copy.contains("ca.pem"), "{copy}");
    let access = Access::from_kubeconfig(&copy, Path::new("/missing"), None).unwrap();
    assert_eq!(access.ca.unwrap().read().unwrap(), b"the CA");
    assert_eq!(access.login.token.unwrap().read().unwrap(), b"limited");

    for user in ["{tokenFile: token}", "{exec: {command: login}}", "{client-key: missing.pem}"] {
        assert!(copy_with(user).is_err(), "{user}");
    }
}
