//! Tests the planning of an adoption, on the cluster of the etcd and flannel tutorial.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::{collections::BTreeMap, net::Ipv4Addr};

use cli_protocol::cluster::{
    adoption::{OwnUnit, RECORD, Stage, Switch, WayBack},
    store_wire::{Enforcement, Member, StoreState},
    wire::{Address, Container, Docker, DockerOption, Facts, Port},
};
use pki::{
    cluster::{self, ClusterSpec, EXPIRY},
    key::{Curve, KeySpec},
};
use time::OffsetDateTime;

use super::*;
use crate::cluster::planning::dns::{self, Scope};

const NETWORK: &str = r#"{"Network": "172.17.0.0/16", "Backend": {"Type": "vxlan"}}"#;

/// The inputs of a plan.
struct Site {
    candidates: Vec<Candidate>,
    store: ExistingStore,
}

fn address(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 0, 0, number)
}

/// Returns a new CA's certificate, and a server certificate for all members.
fn certificates() -> (String, String) {
    let names = ["10.0.0.1", "10.0.0.2", "10.0.0.3", "10.0.0.100", "etcd.example"];
    let hosts = names.map(|name| pki::host::Host::parse(name).unwrap()).to_vec();
    let spec = ClusterSpec { hosts, key: KeySpec::Ecdsa(Curve::P256), expiry: EXPIRY };
    let now = OffsetDateTime::from_unix_timestamp(1_800_000_000).unwrap();
    let (ca, authority) = cluster::make_ca(&spec, now).unwrap();
    (ca.cert_pem, cluster::make_leaves(&spec, &authority, now).unwrap().remove(0).cert_pem)
}

/// Returns a master without overlayd and Docker, and two hosts with a running container each.
fn tutorial() -> Site {
    let (ca, server) = certificates();
    let daemon = |service, unit: &str, flags: &[(&str, &str)]| Daemon {
        service,
        is_foreign: false,
        program: String::new(),
        clients: [address(2).into(), address(9).into()].into(),
        own_unit: Some(OwnUnit { name: unit.to_owned(), files: vec![format!("/opt/{unit}")] }),
        version: "0.8.0".to_owned(),
        flags: flags.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect(),
        authorities: vec![ca.clone()],
        certificate: server.clone(),
        ca_key: None,
        state_dir: Some(format!("/var/lib/{unit}")),
        network_config: Some(NETWORK.to_owned()),
    };

    let state = StoreState { has_quorum: true, network: Some(NETWORK.to_owned()), ..StoreState::default() };
    let mut site =
        Site { candidates: Vec::new(), store: ExistingStore { state, ..ExistingStore::default() } };
    for number in 1..=3 {
        let ip = address(number);
        let name = format!("etcd0{number}");
        let urls = format!("https://{ip}:2379,http://127.0.0.1:2379");
        let flags = [("name", &*name), ("listen-client-urls", &urls), ("cert-file", "/opt/server.pem")];
        let mut installation =
            Installation { daemons: vec![daemon(Service::Store, "etcd", &flags)], ..Installation::default() };
        let mut facts = Facts {
            name: format!("web{number}"),
            addresses: vec![Address {
                ip,
                network: "10.0.0.0/24".parse().unwrap(),
                interface: "eth0".into(),
            }],
            conflicting_services: vec!["etcd".to_owned()],
            has_vxlan: true,
            ..Facts::default()
        };

        if number > 1 {
            installation.daemons.push(daemon(Service::Overlayd, "flanneld", &[("ip-masq", "true")]));
            installation.docker_subnet_files.push(files::SUBNET_ENV.to_owned());
            let bip = format!("172.17.{number}.1/24");
            let options = format!("DOCKER_NETWORK_OPTIONS=\" --bip={bip} --ip-masq=false --mtu=1450\"\n");
            facts.weft.files.insert(files::SUBNET_ENV.to_owned(), options);
            facts.docker = Some(Docker {
                is_running: true,
                command: "/usr/bin/dockerd $DOCKER_NETWORK_OPTIONS".to_owned(),
                options: vec![DockerOption { name: "bip".to_owned(), value: bip, file: None }],
                bridge: Some([172, 17, number, 1].into()),
                bridge_len: Some(24),
                mtu: Some(1450),
                containers: vec![Container { name: "shop".to_owned(), ..Container::default() }],
                ..Docker::default()
            });
            site.store.leases.push((format!("172.17.{number}.0/24").parse().unwrap(), ip.into()));
        }

        site.store.state.members.push(Member {
            id: number.into(),
            name,
            peer_urls: vec![files::peer_url(ip)],
            is_serving: true,
            enforces: Enforcement::Revocations([].into()),
            ..Member::default()
        });
        let machine = InspectedHost { ssh: format!("root@{ip}"), facts, ..InspectedHost::default() };
        site.candidates.push(Candidate { machine, installation });
    }
    site
}

impl Site {
    fn plan(&self) -> Result<(Adoption, Layout), Vec<Finding>> {
        plan(Survey::default(), &self.candidates, &self.store, b"seed")
    }

    /// Returns a daemon of web2.
    fn daemon(&mut self, service: Service) -> &mut Daemon {
        let daemons = &mut self.candidates[1].installation.daemons;
        daemons.iter_mut().find(|daemon| daemon.service == service).unwrap()
    }

    fn flags(&mut self, service: Service) -> &mut BTreeMap<String, String> {
        &mut self.daemon(service).flags
    }

    /// Returns a variable in the new settings of web2.
    fn setting(&self, service: Service, name: &str) -> Option<String> {
        let (adoption, _) = self.plan().unwrap();
        files::variable(&adoption.hosts[1].switch(service)?.settings, name).map(str::to_owned)
    }
}

#[test]
fn members_and_containers_are_kept() {
    let site = tutorial();
    let (adoption, layout) = site.plan().unwrap();
    assert!(layout.targets.iter().all(|target| target.host.is_store));

    let steps = adoption.steps(&layout, &site.candidates[0], true);
    assert!(!steps.iter().any(Step::stops_containers));

    let text = describe(&steps, &layout);
    assert_eq!(text.matches("restart the members one at a time").count(), 1);
    for line in [
        "clients are connected from 10.0.0.9, web2.",
        "web1, web2, web3: replace etcd.service (store 0.8.0, /opt/etcd) with store.service\n",
        "web1, web2, web3: carry over --listen-client-urls, --name to /etc/weft/store.env\n",
        "web1, web2, web3: move the member's data from /var/lib/etcd to /var/lib/weft/store\n",
        "  web2, web3: replace flanneld.service (overlayd 0.8.0, /opt/flanneld) with overlayd.service\n",
        "It stops reading /run/flannel/subnet.env\n",
    ] {
        assert!(text.contains(line), "no {line} in {text}");
    }
}

#[test]
fn members_of_etcd_change_at_once_and_the_prefix_is_kept() {
    let mut site = tutorial();
    for daemon in site.candidates.iter_mut().flat_map(|host| &mut host.installation.daemons) {
        (daemon.is_foreign, daemon.network_config) = (true, None);
        "3.2.12".clone_into(&mut daemon.version);
        daemon.flags.extend([("etcd-prefix".to_owned(), "/atomic.io/network/".to_owned())]);
    }
    let (adoption, layout) = site.plan().unwrap();
    assert!(layout.findings.iter().all(|finding| !finding.is_problem), "{:?}", layout.findings);
    assert_eq!(cli_ssh::finding::merged(&layout.findings).len(), 1, "the plaintext port is one warning");
    assert_eq!(layout.roster.choices.prefix(), "/atomic.io/network");
    assert_eq!(site.setting(Service::Overlayd, files::PREFIX).unwrap(), "/atomic.io/network/");

    let steps = adoption.steps(&layout, &site.candidates[0], true);
    assert!(matches!(&steps[..], [Step::Prepare(_), Step::Cutover(members), ..] if members.len() == 3));

    site.daemon(Service::Store).is_foreign = false;
    site.flags(Service::Overlayd).remove("etcd-prefix");
    let found = reported_obstacles(&site.candidates);
    assert!(found[0].text.contains("the hosts of one network"), "{found:?}");
    assert!(found[1].text.contains("some members run etcd"), "{found:?}");
}

/// Returns the tutorial's cluster after an adoption of Weft's binaries.
fn adopted() -> Site {
    let mut site = tutorial();
    for Candidate { machine, installation } in &mut site.candidates {
        machine.facts.weft.files.insert(files::HOSTS.to_owned(), String::new());
        for daemon in &installation.daemons {
            installation.ways_back.push(WayBack {
                service: daemon.service,
                stage: Stage::Adopted,
                daemon: Some(daemon.clone()),
                was_absent: false,
                restarts_docker: true,
                missing: Vec::new(),
            });
        }
    }
    site
}

#[test]
fn return_is_refused_if_the_old_units_would_not_work() {
    type Change = fn(&mut Installation, &mut Facts);
    let cases: [(Change, &str); 8] = [
        (|host, _| host.ways_back.clear(), "it was not adopted"),
        (|host, _| drop(host.ways_back.remove(0)), "it has had no member before"),
        (|host, _| host.has_projects = true, "cli undeploy"),
        (|host, _| host.ways_back[0].missing.push("/opt/etcd".into()), "needs /opt/etcd"),
        (|host, _| host.daemons[0].authorities[0] += &certificates().0, "CA has changed"),
        (|_, facts| facts.unix_ms = 4_000_000_000_000, "has expired"),
        (|_, facts| facts.docker.as_mut().unwrap().containers[0].is_in_weft = true, "uses the network weft"),
        (|_, facts| facts.addresses.clear(), "name this host too"),
    ];
    let site = adopted();
    assert_eq!(way_back::check(&site.candidates, &site.store), []);

    for (change, expected) in cases {
        let mut site = adopted();
        let Candidate { machine, installation } = &mut site.candidates[1];
        change(installation, &mut machine.facts);
        let findings = way_back::check(&site.candidates, &site.store);
        let is_refused = findings.iter().any(|finding| finding.is_fatal && finding.text.contains(expected));
        assert!(is_refused, "no {expected} in {findings:?}");
    }
}

#[test]
fn records_of_0_8_0_open_and_guard_the_return() {
    let record = include_str!("../../../../../tests/released/adoption-0.8.0/record.json");
    let unfinished = include_str!("../../../../../tests/released/adoption-0.8.0/unfinished.json");
    let Switch { daemon, ca, .. } = serde_json::from_str(unfinished).unwrap();
    assert_eq!((daemon.unit(), daemon.is_foreign), ("etcd", false));

    // That release has left scripts instead of its daemons' settings.
    let mut site = adopted();
    for Candidate { machine, installation } in &mut site.candidates {
        machine.facts.weft.files.insert(RECORD.to_owned(), record.to_owned());
        installation.ways_back.iter_mut().for_each(|way_back| way_back.daemon = None);
    }
    assert_eq!(record::ca_key(&site.candidates[0].machine).unwrap(), "/opt/etcd/ssl/ca-key.pem");
    assert!(way_back::check(&site.candidates, &site.store)[0].text.contains("CA has changed"));

    for host in &mut site.candidates {
        host.installation.daemons[0].authorities = vec![ca.clone()];
    }
    assert_eq!(way_back::check(&site.candidates, &site.store), []);
}

#[test]
fn first_plan_names_the_containers_that_a_host_without_overlayd_loses() {
    let mut site = tutorial();
    let docker = site.candidates[1].machine.facts.docker.clone().unwrap();
    site.candidates[0].machine.facts.docker =
        Some(Docker { command: "/usr/bin/dockerd".to_owned(), options: Vec::new(), ..docker });

    let (adoption, layout) = site.plan().unwrap();
    let steps = adoption.steps(&layout, &site.candidates[0], true);
    assert!(steps.iter().any(Step::stops_containers));
    assert!(describe(&steps, &layout).contains("web1: restart Docker, which stops a container"));
}

#[test]
fn ordinary_checks_do_not_take_the_old_units_for_problems() {
    let mut site = tutorial();
    for candidate in &mut site.candidates {
        candidate.machine.facts.systemd = Some(252);
        candidate.machine.facts.has_firewall_tool = true;
    }
    site.candidates[2].machine.clock_skew_ms = 3_600_000;

    let (adoption, layout) = site.plan().unwrap();
    let mut problems = checks::hosts(&layout.machines());
    problems.retain(|finding| finding.is_problem && !adoption.resolves(finding));
    assert_eq!(problems.iter().map(|finding| finding.check).collect::<Vec<_>>(), ["clock"]);
}

#[test]
fn problems_that_would_outlast_the_switches_are_found_beforehand() {
    type Change = fn(&mut Candidate);
    let cases: [(Change, Option<&str>); 4] = [
        (|_| {}, None),
        (|host| host.machine.facts.conflicting_services.push("k3s".to_owned()), Some("k3s runs there")),
        (
            |host| host.machine.facts.ports_in_use.push((Port::Udp(8472), "vpn".to_owned())),
            Some("vpn uses port"),
        ),
        (|host| host.machine.facts.free = 0, Some("0 MiB are free")),
    ];
    for (change, expected) in cases {
        let mut site = tutorial();
        for Candidate { machine, installation } in &mut site.candidates {
            machine.facts.systemd = Some(252);
            machine.facts.has_firewall_tool = true;
            machine.facts.free = 10 << 30;
            installation.daemons[0].is_foreign = true;
        }
        change(&mut site.candidates[0]);

        let (adoption, layout) = site.plan().unwrap();
        let mut problems = checks::hosts(&layout.machines());
        problems.retain(|finding| finding.is_problem && !adoption.resolves(finding));
        problems.extend(adoption.conflicts(&layout));
        assert_eq!(problems.len(), usize::from(expected.is_some()), "{problems:?}");
        assert!(problems.iter().zip(expected).all(|(found, text)| found.text.contains(text)), "{problems:?}");
    }
}

#[test]
fn settings_keep_their_effect_under_the_packaged_units() {
    let mut site = tutorial();
    site.flags(Service::Overlayd).insert("iface-regex".to_owned(), r"eth\d".to_owned());
    site.flags(Service::Store).insert("client-cert-auth".to_owned(), "false".to_owned());
    site.store.state.members[1].enforces = Enforcement::Nothing;
    site.store.state.members[1].ignores_client_ca = true;
    let findings = site.plan().unwrap().1.findings;
    assert!(findings.iter().any(|finding| finding.text.contains("keeps admitting clients")), "{findings:?}");

    for (service, name, expected) in [
        (Service::Store, "ETCD_NAME", Some("etcd02")),
        (Service::Store, "ETCD_LISTEN_CLIENT_URLS", Some("https://10.0.0.2:2379,http://127.0.0.1:2379")),
        (Service::Store, "ETCD_INITIAL_CLUSTER_STATE", Some("existing")),
        (Service::Store, "ETCD_CLIENT_CERT_AUTH", Some("false")),
        (Service::Store, "ETCD_ALLOW_CLIENTS_WITHOUT_CERT", Some("true")),
        (Service::Store, "ETCD_CERT_FILE", None),
        (Service::Overlayd, "FLANNELD_IFACE_REGEX", Some(r"eth\d")),
    ] {
        assert_eq!(site.setting(service, name).as_deref(), expected, "{name}");
    }

    site.candidates[1].machine.facts.docker = None;
    site.flags(Service::Overlayd).clear();
    assert_eq!(site.setting(Service::Overlayd, "FLANNELD_IP_MASQ").unwrap(), "false");
    assert_eq!(site.setting(Service::Overlayd, "FLANNELD_CNI_CONF").unwrap(), "");
}

#[test]
fn host_with_network_policies_keeps_them_and_gets_no_dns() {
    let mut site = tutorial();
    let flags = [("network-policy", "true"), ("kubeconfig-file", "/etc/kubernetes/overlayd.kubeconfig")];
    site.flags(Service::Overlayd).extend(flags.map(|(name, value)| (name.to_owned(), value.to_owned())));

    for (name, expected) in [
        ("FLANNELD_NETWORK_POLICY", "true"),
        ("FLANNELD_KUBECONFIG_FILE", "/etc/weft/overlayd.kubeconfig"),
        ("FLANNELD_DNS", "false"),
    ] {
        assert_eq!(site.setting(Service::Overlayd, name).unwrap(), expected);
    }

    let mut machine = site.candidates[1].machine.clone();
    assert!(dns::Work::new(&machine, Scope::Everywhere).is_pending());
    let settings = site.plan().unwrap().0.hosts[1].switch(Service::Overlayd).unwrap().settings.clone();
    machine.facts.weft.files.insert(files::OVERLAYD_ENV.to_owned(), settings);
    assert!(!dns::Work::new(&machine, Scope::Everywhere).is_pending());
}

#[test]
fn tunnel_keeps_an_address_other_than_the_members() {
    let mut site = tutorial();
    let ip = Ipv4Addr::new(10, 9, 0, 2);
    let second = Address { ip, network: "10.9.0.0/24".parse().unwrap(), interface: "eth1".into() };
    site.candidates[1].machine.facts.addresses.push(second);
    site.store.leases[0].1 = ip.into();
    assert_eq!(site.setting(Service::Overlayd, "FLANNELD_IFACE").unwrap(), "10.9.0.2");
}

#[test]
fn single_member_stays_alone() {
    let mut site = tutorial();
    site.store.state.members.truncate(1);
    for candidate in &mut site.candidates[1..] {
        candidate.installation.daemons.remove(0);
    }

    let (_, layout) = site.plan().unwrap();
    assert_eq!(layout.roster.choices.members, Some(1));
    assert_eq!(
        layout.roster.list().iter().map(|host| host.is_store).collect::<Vec<_>>(),
        [true, false, false]
    );
}

#[test]
fn anything_that_would_break_is_refused() {
    type Change = fn(&mut Site);
    let cases: [(Change, &str); 13] = [
        (|site| drop(site.candidates.pop()), "name its host too"),
        (|site| site.store.state.members[2].is_serving = false, "`etcdctl member remove 3`"),
        (|site| site.store.state.members[1].peer_urls = vec!["https://web2:2380".into()], "member update"),
        (|site| site.store.has_authentication = true, "needs the user admin"),
        (|site| _ = site.store.leases.remove(0), "has no lease of this host"),
        (|site| drop(site.candidates[1].installation.daemons.pop()), "overlayd does not run"),
        (|site| site.daemon(Service::Overlayd).authorities = vec![certificates().0], "trusts other CAs"),
        (
            |site| site.candidates[0].installation.daemons[0].authorities[0] += &certificates().0,
            "exactly one",
        ),
        (|site| site.daemon(Service::Overlayd).network_config = None, "another network config"),
        (|site| site.flags(Service::Overlayd).clear(), "without -ip-masq"),
        (|site| drop(site.flags(Service::Store).remove("listen-client-urls")), "https://10.0.0.2:2379"),
        (|site| drop(site.flags(Service::Store).insert("cipher-suites".into(), "RSA".into())), "ECDSA"),
        (|site| site.candidates[1].machine.facts.docker.as_mut().unwrap().bridge = None, "another runtime"),
    ];
    for (change, expected) in cases {
        let mut site = tutorial();
        change(&mut site);
        let findings = site.plan().err().unwrap_or_default();
        let is_refused = findings.iter().any(|finding| finding.is_fatal && finding.text.contains(expected));
        assert!(is_refused, "no {expected} in {findings:?}");
    }
}

#[test]
fn unnamed_hosts_and_downgrades_stop_the_command() {
    let mut site = tutorial();
    site.store.leases.push(("172.17.9.0/24".parse().unwrap(), address(9).into()));
    site.daemon(Service::Store).version = "99.0.0".to_owned();

    let (_, layout) = site.plan().unwrap();
    let problems = layout.findings.iter().filter(|finding| finding.is_problem);
    let problems: Vec<_> = problems.map(|finding| (finding.check, finding.host.as_str())).collect();
    assert_eq!(problems, [("version", "web2"), ("login", "10.0.0.9")]);
}

#[test]
fn only_names_that_the_ca_has_signed_are_kept() {
    let site = tutorial();
    let (adoption, mut layout) = site.plan().unwrap();
    let mut record = adoption.hosts[0].record.clone();
    let kept = ["DNS:etcd.example", "IP:10.0.0.2", "IP:10.0.0.3", "IP:10.0.0.100"];
    assert_eq!(record.server_names, kept);

    record.server_names.push("DNS:bank.example".to_owned());
    let server = site.candidates[0].installation.daemons[0].certificate.clone();
    let files = &mut layout.targets[0].machine.facts.weft.files;
    files.insert(RECORD.to_owned(), serde_json::to_string(&record).unwrap());
    files.insert("/etc/weft/ssl/server.pem".to_owned(), server);
    layout.targets[0].credentials = Credentials::new(&layout.targets[0].machine, layout.trusted());
    assert_eq!(record::kept_server_names(&layout.targets[0]), kept);

    // The warning about the earlier certificates ends with their CA.
    layout.departing = layout.roster.hosts.last().cloned();
    assert!(record::unrevoked_certificates(&layout).is_some());
    layout.survey.trusted = TrustedCas::new(&certificates().0);
    assert_eq!(record::unrevoked_certificates(&layout), None);
}

#[test]
fn a_release_before_0_8_0_is_refused_whether_it_runs_or_is_only_installed() {
    let mut site = tutorial();
    assert_eq!(unsupported_releases(&site.candidates), []);

    "0.6.0".clone_into(&mut site.daemon(Service::Overlayd).version);
    let packaged = &mut site.candidates[2].machine.facts.weft;
    packaged.version = Some("cli 0.5.0".to_owned());
    packaged.package = Some("weft".to_owned());
    // The adoption replaces binaries that neither run nor belong to a package.
    site.candidates[0].machine.facts.weft.version = Some("cli 0.5.0".to_owned());

    let findings = unsupported_releases(&site.candidates);
    let hosts: Vec<&str> = findings.iter().map(|finding| finding.host.as_str()).collect();
    assert_eq!(hosts, ["web2", "web3"]);
    assert!(findings.iter().all(|finding| finding.is_fatal));
    assert!(findings[0].text.starts_with("it has Weft 0.6.0"), "{findings:?}");
    assert!(findings[0].text.contains("Weft 0.8.0 (commit 2fdbb71b)"), "{findings:?}");
}
