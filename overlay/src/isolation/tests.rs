//! Unit tests of network isolation: they compile labels and NetworkPolicies into rules, and check which flows
//! are allowed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use overlay_api::containers::allow::{self, InvalidLabel};
use overlay_api::containers::{Container, Label, List, Runtime, Text};
use overlay_api::dns::records::HostContainers;
use overlay_api::wire::cni::NewPod;
use overlay_api::wire::mesh::reach::Flow;
use overlay_types::Subnet;
use proptest::prelude::*;
use serde_json::{Value, json};

use super::announcements::MAX_LOCAL;
use super::inventory::{Inventory, MAX_COOLDOWN_MS, Moment};
use super::labels;
use super::node_annotation::NodeAnnotation;
use super::objects::{ApiPod, CachedKind, Key, Namespace, NetworkPolicy};
use super::peers::{Boots, PeerLists};
use super::policies::Cluster;
use super::rules::{Kind, Rules};
use crate::catalog::table::Table;

/// The label-based isolation of one host, for the model of a whole cluster.
#[derive(Default)]
pub(crate) struct ModelIsolation {
    inventory: Inventory,
    boots: Boots,
    rules: Rules,
}

impl ModelIsolation {
    pub(crate) fn update(&mut self, table: &Table, local: &List, now_ms: u64) {
        let subnet = table.own_subnets()[0];
        PeerLists::read(table).merge_into(&mut self.inventory, &mut self.boots, subnet, now_ms);
        self.inventory
            .update_host(&HostContainers { subnet, list: Some(local.clone()), ..host(0, None) }, now_ms);

        let rules = Rules { own: vec![subnet], ..Rules::default() };
        self.rules = labels::compile(rules, &self.inventory, &BTreeSet::new());
    }

    pub(crate) fn allows(&self, client: IpAddr, server: IpAddr) -> bool {
        self.rules.allows(Flow { client, server, port: "80".parse().unwrap() })
    }
}

/// Expands a short address: `1.2` means 10.0.1.2. The local host has 10.0.1.0/24.
fn ip(short: &str) -> IpAddr {
    short.parse().or_else(|_| format!("10.0.{short}").parse()).unwrap()
}

pub(super) fn subnet(host: u8) -> Subnet {
    format!("10.0.{host}.0/24").parse().unwrap()
}

fn passes(rules: &Rules, client: &str, server: &str, port: &str) -> bool {
    let flow = Flow { client: ip(client), server: ip(server), port: port.parse().unwrap() };
    rules.allows(flow)
}

/// Builds a container. `name` is `SERVICE.PROJECT`, or a plain name for a container without a project.
fn container(name: &str, address: &str, allow: Option<&str>) -> Container {
    let compose =
        name.split_once('.').map(|(service, project)| json!({"project": project, "service": service}));
    let name = name.replace('.', "-");
    let networks = json!([{"name": "weft", "addresses": [ip(address)]}]);
    let fields = json!({
        "id": name,
        "name": name,
        "runtime": "docker",
        "compose": compose,
        "allow": allow,
        "networks": networks,
    });
    serde_json::from_value(fields).unwrap()
}

fn host(number: u8, containers: Option<&[Container]>) -> HostContainers {
    let list = containers.map(|containers| List::new(containers.to_vec(), Vec::new()));
    HostContainers { subnet: subnet(number), ipv6: None, hostname: Text::lossy("host"), list }
}

fn rules_from_labels(inventory: &Inventory, is_isolated: bool) -> Rules {
    let rules = Rules { own: vec![subnet(1)], denies_unknown: is_isolated, ..Rules::default() };
    labels::compile(rules, inventory, &BTreeSet::from([ip("2.0")]))
}

#[test]
fn the_same_network_label_selects_other_clients_in_each_project() {
    let member = |name, address, networks: &str, allow| Container {
        member_of: Some(networks.to_owned().into()),
        ..container(name, address, Some(allow))
    };
    let containers = [
        member("db.shop", "1.2", "_back", "@_back"),
        member("db.blog", "1.3", "_back", "@_back"),
        member("web.blog", "1.4", "_back", ""),
        member("backup", "1.5", "_back, shop_back", ""),
        member("typo.shop", "1.6", "_back, a b", ""),
    ];
    let mut inventory = Inventory::default();
    inventory.update_host(&host(1, Some(&containers)), 0);
    let rules = rules_from_labels(&inventory, false);
    for (client, expected) in [("1.4", [false, true]), ("1.5", [true, false]), ("1.6", [false, false])] {
        assert_eq!(["1.2", "1.3"].map(|server| passes(&rules, client, server, "80")), expected, "{client}");
    }
    assert_eq!(labels::faults(inventory.entries(), &inventory)[0].len(), 1);
}

#[test]
fn a_published_port_waits_for_the_cooldown_of_a_reused_address() {
    for has_reused_address in [false, true] {
        let servers = [Container { has_reused_address, ..container("web.wiki", "1.2", Some("wiki")) }];
        let mut inventory = Inventory::default();
        inventory.update_host(&host(1, Some(&servers)), 0);

        let mut rules = rules_from_labels(&inventory, false);
        labels::admit_hosts(&mut rules, &servers[0], &["80".parse().unwrap()], &[ip("2.0")].into());
        assert_eq!(passes(&rules, "2.0", "1.2", "80"), !has_reused_address);
    }
}

#[test]
fn a_reused_address_admits_only_the_new_owners_project() {
    let member = |name, address| Container {
        member_of: Some("_back, proxy".to_owned().into()),
        ..container(name, address, None)
    };
    for label in ["*", "@_back, @proxy", "wiki, edge", "cron.wiki, traefik.edge:80"] {
        // The client's host enforces the cooldown too, because only its reset ends the proxy's connection
        // attempt.
        for (has_reused_address, age_ms, is_held) in
            [(true, 0, true), (false, 0, false), (true, MAX_COOLDOWN_MS, false)]
        {
            let server = Container { has_reused_address, ..container("web.wiki", "2.2", Some(label)) };
            let mut inventory = Inventory::default();
            inventory
                .update_host(&host(1, Some(&[member("cron.wiki", "1.2"), member("traefik.edge", "1.3")])), 0);
            let records = host(2, Some(&[server]));
            for now_ms in [0, age_ms, 2 * age_ms] {
                inventory.update_host(&records, now_ms);
            }
            assert_eq!(inventory.has_pending_timeout(), is_held);
            let rules = rules_from_labels(&inventory, false);
            let admitted = ["1.2", "1.3"].map(|client| passes(&rules, client, "2.2", "80"));
            assert_eq!(admitted, [true, !is_held], "{label}");
        }
    }
}

#[test]
fn a_label_admits_projects_services_containers_and_hosts_at_its_ports() {
    let mut inventory = Inventory::default();
    let label = "Shop, traefik.edge.weft.internal:8080, backup:5000-5001/udp, hosts:22, *:443,";
    inventory.update_host(
        &host(1, Some(&[container("db.shop", "1.2", Some(label)), container("db.blog", "1.3", None)])),
        0,
    );
    let others = [
        ("web.shop", "2.2"),
        ("traefik.edge", "2.3"),
        ("cron.edge", "2.4"),
        ("backup", "2.5"),
        ("blog", "2.6"),
        ("web.blog", "2.7"),
    ];
    inventory.update_host(&host(2, Some(&others.map(|(name, address)| container(name, address, None)))), 0);
    let rules = rules_from_labels(&inventory, false);
    let isolated = rules_from_labels(&inventory, true);
    for (client, allowed, refused) in [
        ("2.2", &["1", "9/sctp"][..], &[][..]),
        ("2.3", &["8080"], &["8080/udp", "8081"]),
        ("2.4", &["443"], &["8080"]),
        ("2.5", &["5000/udp", "5001/udp"], &["5000", "5002/udp"]),
        ("2.0", &["22"], &["23"]),
    ] {
        for rules in [&rules, &isolated] {
            assert!(allowed.iter().all(|port| passes(rules, client, "1.2", port)), "{client}");
            assert!(!refused.iter().any(|port| passes(rules, client, "1.2", port)), "{client}");
        }
    }
    // These servers have no label. A container that is only named like a project does not belong to it. The
    // last two cases are an unknown local address and an unknown remote address.
    for (client, server, is_allowed_when_isolated) in [
        ("2.7", "1.3", true),
        ("2.6", "1.3", false),
        ("1.3", "2.5", false),
        ("2.2", "1.9", false),
        ("1.3", "3.2", true),
    ] {
        assert!(passes(&rules, client, server, "80"));
        assert_eq!(passes(&isolated, client, server, "80"), is_allowed_when_isolated, "{client} to {server}");
    }
}

#[test]
fn invalid_label_blocks_its_container_and_is_reported() {
    let long = "shop,".repeat(500);
    for wrong in [
        "shop web",
        "shop:",
        "shop:0",
        "shop:80/icmp",
        "shop:9-8",
        "shop;blog",
        "sh\u{f6}p",
        "10.0.2.2",
        "[shop]",
        &long,
    ] {
        let mut inventory = Inventory::default();
        let label = format!("blog, {wrong}");
        inventory.update_host(
            &host(1, Some(&[container("db", "1.2", Some(&label)), container("web.blog", "1.3", None)])),
            0,
        );
        assert!(!passes(&rules_from_labels(&inventory, false), "1.3", "1.2", "80"), "{wrong}");
        assert_eq!(labels::faults(inventory.entries(), &inventory)[0].len(), 1, "{wrong}");
    }
    assert_eq!(allow::parse(&Label::from(long)), Err(InvalidLabel::TooLong));
    let mut inventory = Inventory::default();
    inventory.update_host(
        &host(
            1,
            Some(&[container("db.shop", "1.2", Some("web, later")), container("web.shop", "1.3", None)]),
        ),
        0,
    );
    let [_, unmatched] = labels::faults(inventory.entries(), &inventory);
    assert!(matches!(&unmatched[..], [line] if line.ends_with("write web.shop")), "{unmatched:?}");
}

#[test]
fn client_stays_allowed_without_a_list_until_it_is_removed_or_replaced() {
    let mut inventory = Inventory::default();
    let web = [container("web.shop", "2.2", None)];
    inventory.update_host(&host(1, Some(&[container("db.shop", "1.2", Some("shop"))])), 0);
    let mut unreachable = host(2, Some(&[]));
    unreachable.list.as_mut().unwrap().unreachable.push(Runtime::Docker);
    for (published, now_ms, is_admitted) in [
        (host(2, Some(&web)), 0, true),
        (host(2, None), 60_000, true),
        (unreachable, 120_000, true),
        (host(2, Some(&[])), 180_000, true),
        (host(2, Some(&[])), 181_000, false),
        (host(2, Some(&web)), 182_000, true),
        (host(2, Some(&[container("web.blog", "2.2", None)])), 182_001, false),
    ] {
        inventory.update_host(&published, now_ms);
        // Save and reload the inventory, as a restart does.
        let saved: Inventory = serde_json::from_str(&json!(inventory).to_string()).unwrap();
        assert_eq!(passes(&rules_from_labels(&saved, false), "2.2", "1.2", "80"), is_admitted, "at {now_ms}");
        assert_eq!(
            passes(&rules_from_labels(&inventory, false), "2.2", "1.2", "80"),
            is_admitted,
            "at {now_ms}"
        );
    }
}

#[test]
fn address_that_moves_to_another_port_is_distrusted_until_confirmed() {
    let mut inventory = Inventory::default();
    let both = [container("db.shop", "1.2", Some("shop")), container("web.shop", "1.3", None)];
    for (list, endpoint, [lists, ms], has_writer, is_admitted) in [
        (Some(&both[..]), 6, [1, 0], true, true),
        (Some(&both), 7, [1, 0], true, false),
        (Some(&both), 7, [2, 0], true, true),
        (Some(&both), 8, [2, 0], true, false),
        (Some(&both), 8, [2, 1000], false, false),
        (Some(&both), 8, [2, 1000], true, true),
        (None, 8, [3, 2000], false, true),
        (None, 9, [3, 2000], false, false),
        (None, 9, [4, 9000], false, false),
    ] {
        inventory.update_host(&host(1, list), ms);
        let holder = |address| Some(if address == ip("1.3") { endpoint } else { 1 });
        inventory.verify_local(subnet(1), holder, Moment { ms, lists }, || has_writer);
        assert_eq!(
            passes(&rules_from_labels(&inventory, false), "1.3", "1.2", "80"),
            is_admitted,
            "{endpoint} {lists} {ms}"
        );
    }
}

#[test]
fn unenforceable_label_fails_closed_or_is_reported() {
    let mut inventory = Inventory::default();
    let mut db = container("db.shop", "1.2", Some("shop"));
    for (list, endpoint) in [(Some(&[db.clone()][..]), 1), (None, 2)] {
        inventory.update_host(&host(1, list), 0);
        inventory.verify_local(subnet(1), |_| Some(endpoint), Moment::default(), || false);
        assert!(
            !passes(&rules_from_labels(&inventory, false), "2.9", "1.2", "80"),
            "a restarted container must stay protected without a list"
        );
    }
    let without_effect =
        |db: &Container| labels::without_effect(&List::new(vec![db.clone()], Vec::new())).len();
    assert_eq!(without_effect(&db), 0);
    db.networks.clear();
    assert_eq!(without_effect(&db), 1);
}

#[test]
fn containers_in_one_network_namespace_share_labels_and_permissions() {
    let guest = |name, owner, allow| Container {
        network_of: Some(Text::lossy(owner)),
        networks: Vec::new(),
        ..container(name, "1.2", allow)
    };
    let rules = |db, exporter, is_isolated| {
        let local = [
            container("infra", "1.2", None),
            guest("db.shop", "infra", db),
            guest("exporter", "db-shop", exporter),
        ];
        let remote = [container("web.shop", "2.2", None), container("monitor", "2.3", Some("exporter"))];
        let mut inventory = Inventory::default();
        inventory.update_host(&host(1, Some(&local)), 0);
        inventory.update_host(&host(2, Some(&remote)), 0);
        assert!(labels::without_effect(&List::new(local.to_vec(), Vec::new())).is_empty());
        rules_from_labels(&inventory, is_isolated)
    };
    for (db, exporter, is_isolated, web, monitor) in [
        (None, None, false, true, true),
        (None, None, true, true, false),
        (Some("shop"), None, false, true, false),
        (None, Some("monitor"), true, false, true),
        (Some("shop"), Some("monitor"), false, true, true),
        (Some("no list"), None, false, false, false),
    ] {
        let rules = rules(db, exporter, is_isolated);
        let is_allowed = ["2.2", "2.3"].map(|client| passes(&rules, client, "1.2", "80"));
        assert_eq!(is_allowed, [web, monitor], "{db:?} {exporter:?} {is_isolated}");
        assert!(passes(&rules, "1.2", "2.3", "80") && !passes(&rules, "2.2", "2.3", "80"));
    }
}

pub(super) fn listed<T: CachedKind>(objects: impl IntoIterator<Item = Value>) -> BTreeMap<Key, T::Value> {
    let split = objects.into_iter().map(|object| serde_json::from_value::<T>(object).unwrap().split());
    split.filter_map(|(key, value)| Some((key, value?))).collect()
}

/// Builds a pod. `name` is `NAMESPACE/APP`. The named port `http` is 8000 plus the last octet of the address.
fn pod(name: &str, address: &str) -> Value {
    let (namespace, app) = name.split_once('/').unwrap();
    let ports = json!([{
        "name": "http", "containerPort": 8000 + address.rsplit('.').next().unwrap().parse::<u16>().unwrap(),
    }]);
    json!({
        "metadata": {"namespace": namespace, "name": app, "uid": name, "labels": {"app": app}},
        "spec": {"containers": null, "initContainers": [{"restartPolicy": "Always", "ports": ports}]},
        "status": {"podIPs": [{"ip": ip(address)}]},
    })
}

/// Builds a cluster with one policy, in the namespace `shop`.
fn cluster(spec: &Value) -> Cluster {
    let mut finished = pod("shop/job", "2.4");
    finished["status"]["phase"] = "Succeeded".into();
    let pods = [pod("shop/db", "1.2"), pod("shop/web", "2.2"), pod("blog/web", "2.3"), finished];
    let namespaces = ["shop", "blog"].map(|name| json!({"metadata": {"name": name, "labels": {name: ""}}}));
    let policy = json!({"metadata": {"namespace": "shop", "name": "one"}, "spec": spec});
    Cluster {
        pods: Some(listed::<ApiPod>(pods)),
        namespaces: Some(listed::<Namespace>(namespaces)),
        policies: Some(listed::<NetworkPolicy>([policy])),
        ..Cluster::default()
    }
}

fn rules_from_policies(cluster: &Cluster) -> Rules {
    cluster.compile(Rules {
        kind: Kind::Pods,
        own: vec![subnet(1)],
        denies_unknown: true,
        ..Rules::default()
    })
}

#[test]
fn peers_and_ports_follow_kubernetes_semantics() {
    let web = json!({"matchLabels": {"app": "web"}});
    let not_shop = json!({"matchExpressions": [{"key": "shop", "operator": "NotIn", "values": [""]}]});
    for (rule, clients) in [
        (json!({}), &["2.2", "2.3", "2.4"][..]),
        (json!({"from": [{"podSelector": {}}]}), &["2.2"]),
        (json!({"from": [{"namespaceSelector": {}}]}), &["2.2", "2.3"]),
        (json!({"from": [{"podSelector": web, "namespaceSelector": not_shop}]}), &["2.3"]),
        (json!({"from": [{"podSelector": {"matchLabels": {"app": "nobody"}}}, {"later": {}}]}), &[]),
        (json!({"from": [{"ipBlock": {"cidr": "010.0.2.5/24", "except": ["10.0.2.2/31"]}}]}), &["2.4"]),
        (json!({"from": [{"ipBlock": {"cidr": "::/0"}}]}), &[]),
        (json!({"ports": [{"protocol": "SCTP"}, {"port": "none"}, {"port": 8000, "endPort": 8001}]}), &[]),
        (json!({"ports": [{"port": "http"}], "from": [{"podSelector": web}]}), &["2.2"]),
    ] {
        let rules = rules_from_policies(&cluster(
            &json!({"policyTypes": ["Ingress"], "ingress": [rule], "egress": []}),
        ));
        let admitted: Vec<&str> = ["2.2", "2.3", "2.4"]
            .into_iter()
            .filter(|client| passes(&rules, client, "1.2", "8002"))
            .collect();
        assert_eq!(admitted, clients, "{rule}");
        assert!(passes(&rules, "1.2", "2.3", "80") && passes(&rules, "1.2", "1.2", "80"));
    }
    let rules = rules_from_policies(&cluster(
        &json!({"policyTypes": ["Egress"], "egress": [{"ports": [{"port": "http"}]}]}),
    ));
    assert!(
        passes(&rules, "1.2", "2.3", "8003")
            && !passes(&rules, "1.2", "2.3", "8002")
            && passes(&rules, "2.3", "1.2", "1")
    );
}

#[test]
fn unknown_pod_is_blocked_and_cni_addresses_override_the_api() {
    let mut cluster =
        cluster(&json!({"podSelector": {"matchLabels": {"app": "db"}}, "policyTypes": ["Ingress"]}));
    let before = rules_from_policies(&cluster);
    assert!(
        !passes(&before, "2.2", "1.9", "80")
            && !passes(&before, "1.9", "2.2", "80")
            && !passes(&before, "2.2", "1.2", "80")
    );
    let new = NewPod {
        namespace: "blog".into(),
        name: "web".into(),
        uid: String::new(),
        addresses: vec![ip("1.2")],
    };
    assert!(!cluster.can_admit(&NewPod {
        namespace: "shop".into(),
        uid: "its successor".into(),
        ..new.clone()
    }));
    assert!(cluster.can_admit(&NewPod { name: "in a namespace without policies".into(), ..new.clone() }));
    cluster.announcements.add(NewPod::parse(new.request().split_once('?').unwrap().1).unwrap(), None);
    let after = rules_from_policies(&cluster);
    assert!(passes(&after, "2.2", "1.2", "80"));
    assert_eq!(
        after.released_since(&before.holders).map(|released| released.0).collect::<Vec<_>>(),
        [ip("1.2"), ip("2.3")]
    );
}

#[test]
fn pod_whose_announcement_is_evicted_is_protected_by_its_status() {
    let mut cluster =
        cluster(&json!({"podSelector": {"matchLabels": {"app": "db"}}, "policyTypes": ["Ingress"]}));
    let new_pod = |name: &str, address| NewPod {
        namespace: "shop".into(),
        name: name.into(),
        uid: String::new(),
        addresses: vec![address],
    };
    cluster.announcements.add(new_pod("db", ip("1.2")), None);
    let before = rules_from_policies(&cluster);

    for number in 0..u16::try_from(MAX_LOCAL).unwrap() {
        let address = IpAddr::from([0xfd00, 0, 0, 0, 0, 0, 0, number]);
        cluster.announcements.add(new_pod(&format!("job-{number}"), address), None);
    }
    assert_eq!(cluster.announcements.local.len(), MAX_LOCAL);

    let after = rules_from_policies(&cluster);
    assert!(!passes(&after, "2.2", "1.2", "80"));
    assert!(passes(&after, "1.2", "2.2", "80"));
    assert_eq!(after.released_since(&before.holders).count(), 0);
}

#[test]
fn static_pod_is_recognized_by_the_annotation_of_its_mirror_pod() {
    let mut cluster = cluster(&json!({"policyTypes": ["Ingress"]}));
    let mut mirror = pod("shop/agent", "1.9");
    mirror["status"] = json!({});
    mirror["metadata"]["annotations"] = json!({"kubernetes.io/config.mirror": "hash", "other": "value"});
    cluster.pods = Some(listed::<ApiPod>([mirror]));
    for (uid, is_known) in [("hash of another manifest", false), ("hash", true)] {
        let new = NewPod {
            namespace: "shop".into(),
            name: "agent".into(),
            uid: uid.into(),
            addresses: vec![ip("1.9")],
        };
        assert_eq!(cluster.can_admit(&new), is_known, "{uid}");
        cluster.announcements.add(new, None);
        assert_eq!(passes(&rules_from_policies(&cluster), "1.9", "2.2", "80"), is_known, "{uid}");
    }
}

#[test]
fn node_annotation_counts_only_for_the_nodes_own_pods_and_until_a_newer_status() {
    for (node, announced, status, is_allowed) in [
        ("b", "2.9", "2.2", true),
        ("c", "2.9", "2.2", false),
        ("b", "3.9", "2.2", false),
        ("b", "2.9", "2.7", false),
    ] {
        let mut cluster =
            cluster(&json!({"policyTypes": ["Ingress"], "ingress": [{"from": [{"podSelector": {}}]}]}));
        let mut web = pod("shop/web", status);
        web["spec"]["nodeName"] = "b".into();
        cluster.pods = Some(listed::<ApiPod>([pod("shop/db", "1.2"), web]));
        let value = json!([{
            "namespace": "shop", "name": "web", "uid": "shop/web", "addresses": [ip(announced)],
            "replaces": [ip("2.2")],
        }]);
        let metadata = json!({"name": node, "annotations": {"weft/pod-addresses": value.to_string()}});
        let object = json!({"metadata": metadata, "spec": {"podCIDR": "10.0.2.0/24"}});
        let annotation = NodeAnnotation::default();
        annotation.read(&serde_json::from_value(object).unwrap(), false);
        cluster.announcements.remote = annotation.inbox.borrow().clone();
        assert_eq!(
            passes(&rules_from_policies(&cluster), announced, "1.2", "80"),
            is_allowed,
            "{node} {announced} {status}"
        );
    }
}

proptest! {
    #[test]
    fn ip_block_matches_all_addresses_except_its_exceptions(
        blocks in prop::collection::vec((any::<u8>(), 0..=8_u8), 1..6),
        family in prop::sample::select(
            &[("255.255.255.", 24), ("ffff:ffff:ffff:ffff:ffff:ffff:255.255.255.", 120), ("0.0.0.", 24)][..],
        ),
    ) {
        let (start, bits) = family;
        let address = |last: u8| format!("{start}{last}");
        let texts: Vec<String> =
            blocks.iter().map(|(last, len)| format!("{}/{}", address(*last), bits + len)).collect();
        let from = json!([{"ipBlock": {"cidr": texts[0], "except": texts[1..]}}]);
        let rules = rules_from_policies(&cluster(&json!({
            "policyTypes": ["Ingress"], "ingress": [{"from": from}],
        })));
        for last in 0..=u8::MAX {
            let has = |(base, len): &(u8, u8)| u16::from(base ^ last) >> (8 - len) == 0;
            prop_assert_eq!(
                passes(&rules, &address(last), "1.2", "80"),
                has(&blocks[0]) && !blocks[1..].iter().any(has)
            );
        }
    }

    #[test]
    fn any_label_is_printable_and_is_parsed_or_rejected(text in "[a-z0-9*,:/. \\-\u{1b}\u{e9}]{0,30}") {
        let label = Label::from(text);
        prop_assert!(label.as_str().bytes().all(|byte| (b' '..=b'~').contains(&byte)));
        prop_assert!(allow::parse(&label).is_err() || !label.as_str().contains('?'));
    }
}

#[test]
fn inventory_and_container_list_of_release_0_4_0_load_completely() {
    let text = include_str!("../../../tests/formats/0.4.0/ingress/overlayd.separation.json");
    let inventory: Inventory = serde_json::from_str(text).unwrap();
    assert_eq!(json!(inventory), text.parse::<Value>().unwrap());

    let text = include_str!("../../../tests/formats/0.4.0/ingress/list.json");
    let list = List::parse(text.as_bytes()).unwrap();
    assert_eq!(json!(list), text.parse::<Value>().unwrap());
}
