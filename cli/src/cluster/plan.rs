//! What is left to do on each host, from what the hosts have already. Nothing else keeps a record, so a command that was cut off goes on
//! where it stopped. Pure.

use std::{fmt::Write as _, net::Ipv4Addr};

use super::{
    checks::Seen,
    docker, files,
    hosts::Host,
    ports, tunnel,
    wire::{Docker, Firewall},
};

/// What is left to do on one host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "a list of things, each of which is done or not")]
pub(super) struct Work {
    /// The firewall in which its ports are opened.
    pub(super) open: Option<Firewall>,
    /// What it has from an earlier time in the cluster is put aside.
    pub(super) tidy: bool,
    /// The programs and what belongs to them.
    pub(super) install: bool,
    /// The certificates that it lacks, by their names.
    pub(super) certificates: Vec<&'static str>,
    /// Its member of the store has no data yet.
    pub(super) new_member: bool,
    /// Its member has data and does not run.
    pub(super) start_store: bool,
    /// Its settings name other members than there are, or do not give containerd and podman their subnet.
    pub(super) settings: bool,
    /// Its list of hosts, or of revoked certificates, is an older one.
    pub(super) list: bool,
    pub(super) start_overlayd: bool,
    pub(super) docker: docker::Work,
}

impl Work {
    /// Compares a host with what it should be. `revoked` is the newest list of revoked certificates.
    pub(super) fn new(host: &Host, all: &[Host], seen: &Seen, revoked: &str) -> Self {
        let weft = &seen.facts.weft;
        let runs = |service: &str| weft.running.iter().any(|running| running == service);
        let file = |path: &str| weft.files.get(path).map_or("", String::as_str);
        let lacks =
            |name: &&&str| file(&files::certificate(name)[0]).is_empty() || file(files::CA).is_empty();
        let endpoints = files::endpoints(all);
        let has_endpoints = |path, name| files::variable(file(path), name) == Some(&endpoints);
        let lacks_endpoints = !has_endpoints(files::OVERLAYD_ENV, "FLANNELD_ETCD_ENDPOINTS")
            || host.is_store && !has_endpoints(files::CLI_ENV, "export WEFT_ENDPOINTS")
            // The settings may have been written without the restart that belongs to them.
            || weft.endpoints.as_ref().is_some_and(|used| *used != endpoints);
        Self {
            open: seen.opens,
            tidy: seen.is_former,
            install: seen.lacks_programs(),
            certificates: files::certificates_of(host).iter().filter(lacks).copied().collect(),
            new_member: host.is_store && !weft.has_data,
            start_store: host.is_store && weft.has_data && !runs("store"),
            settings: lacks_endpoints || lacks_cni(seen) || tunnel::is_to_change(host, &seen.facts),
            list: file(files::HOSTS) != super::hosts::print(all) || file(files::CRL) != revoked,
            start_overlayd: !runs("overlayd"),
            docker: docker::Work::new(seen),
        }
    }

    pub(super) fn is_done(&self) -> bool {
        *self == Self::default()
    }

    /// The work in the operator's words, without what is told by itself.
    fn summary(&self, version: &str, network: &str) -> String {
        let mut parts = Vec::new();
        if self.tidy {
            parts.push("put aside what it has from its earlier time in the cluster".to_owned());
        }
        if self.install {
            parts.push(format!("install Weft {version}"));
        }
        if self.new_member {
            parts.push("a member of the store".to_owned());
        }
        if self.start_store {
            parts.push("start the store".to_owned());
        }
        if self.start_overlayd {
            parts.push(format!("containers in {network}"));
        }
        if parts.is_empty() && !self.certificates.is_empty() {
            parts.push("new certificates".to_owned());
        }
        if parts.is_empty() && (self.settings || self.docker.configure) {
            parts.push("new settings".to_owned());
        }
        parts.join("; ")
    }
}

/// Whether containers of containerd or podman get no subnet yet, on a host without Docker. Operators may have chosen another file, or none.
fn lacks_cni(seen: &Seen) -> bool {
    let files = &seen.facts.weft.files;
    let [name, path] = files::CNI_CONF;
    let chosen = files.get(files::OVERLAYD_ENV).and_then(|settings| files::variable(settings, name));
    seen.facts.docker.is_none()
        && seen.facts.has_other_runtime
        && chosen.is_none_or(|chosen| chosen == path && !files.contains_key(path))
}

/// The order in which hosts get new programs: first those whose member does not work, which cannot get worse, then the other members with
/// the leader last, and then the hosts without a store. `serving` has the members that work, the leader last.
pub(super) fn upgrade_order(hosts: &mut [&Host], serving: &[Ipv4Addr]) {
    hosts.sort_by_key(|host| (!host.is_store, serving.iter().position(|address| *address == host.address)));
}

/// The newest list of revoked certificates that one of these hosts has. Such a list only grows.
pub(super) fn newest_crl<'a>(hosts: impl Iterator<Item = &'a Seen>) -> &'a str {
    let lists = hosts.filter_map(|seen| seen.facts.weft.files.get(files::CRL));
    lists.max_by_key(|list| list.len()).map_or("", String::as_str)
}

/// The whole plan, a line for the hosts that get the same. That all get the new list of hosts needs no word.
pub(super) fn print(work: &[(&Host, Work)], version: &str, network: &str) -> String {
    let mut groups: Vec<(String, Vec<&str>)> = Vec::new();
    for (host, work) in work {
        let summary = work.summary(version, network);
        match groups.iter_mut().find(|(other, _)| *other == summary) {
            _ if summary.is_empty() => {}
            Some((_, names)) => names.push(&host.name),
            None => groups.push((summary, vec![&host.name])),
        }
    }
    let mut text = String::new();
    for (summary, names) in groups {
        let _ = writeln!(text, "  {}: {summary}", names.join(", "));
    }
    for (host, firewall) in work.iter().filter_map(|(host, work)| Some((host, work.open?))) {
        let _ = writeln!(text, "  {}: {}", host.name, ports::opening_in_words(firewall, ports::of(host)));
    }
    text.extend(work.iter().map(|(host, work)| work.docker.in_words(&host.name)));
    text
}

/// What happens to a host that leaves, and is or is not reached.
pub(super) fn leaving(host: &Host, is_reached: bool, docker: Option<&Docker>) -> String {
    let name = &host.name;
    let mut text = format!("  {name}: the cluster forgets it, and revokes its certificates. ");
    text += if is_reached {
        "Its services stop, and its files get other names\n"
    } else {
        "It does not answer, and never comes back as a member, also if it is found again\n"
    };
    text.extend(docker.map(|docker| docker::release_in_words(name, docker)));
    text
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::cluster::wire::{Facts, Installed};

    fn host(number: u8) -> Host {
        let address = Ipv4Addr::new(10, 0, 0, number);
        Host {
            name: format!("web{number}"),
            address,
            public: None,
            is_store: number < 4,
            ssh: format!("root@web{number}"),
        }
    }

    /// A host on which everything is done.
    fn complete(host: &Host, all: &[Host]) -> Seen {
        let endpoints = files::endpoints(all);
        let mut contents = BTreeMap::from([
            (files::CA.to_owned(), "ca".to_owned()),
            (files::HOSTS.to_owned(), crate::cluster::hosts::print(all)),
            (files::OVERLAYD_ENV.to_owned(), format!("FLANNELD_ETCD_ENDPOINTS=\"{endpoints}\"")),
            (files::CLI_ENV.to_owned(), format!("export WEFT_ENDPOINTS={endpoints}")),
            (
                files::SUBNET_ENV.to_owned(),
                "FLANNEL_NETWORK=172.17.0.0/16\nFLANNEL_SUBNET=172.17.9.1/24".to_owned(),
            ),
            (crate::cluster::dockerd::DROP_IN.to_owned(), "[Service]".to_owned()),
        ]);
        for name in if host.is_store { &["server", "admin", "overlay"][..] } else { &["overlay"] } {
            contents.insert(files::certificate(name)[0].clone(), "certificate".to_owned());
        }
        let running = if host.is_store { &["store", "overlayd"][..] } else { &["overlayd"] };
        let weft = Installed {
            version: Some("cli 0.1.0".to_owned()),
            files: contents,
            has_data: host.is_store,
            running: running.iter().map(|&name| name.to_owned()).collect(),
            ..Installed::default()
        };
        let docker =
            Docker { is_running: true, bridge: Some(Ipv4Addr::new(172, 17, 9, 1)), ..Docker::default() };
        Seen { facts: Facts { weft, docker: Some(docker), ..Facts::default() }, ..Seen::default() }
    }

    #[test]
    fn only_what_is_missing_is_done() {
        let all: Vec<Host> = (1..=4).map(host).collect();
        for host in &all {
            let seen = complete(host, &all);
            assert_eq!(Work::new(host, &all, &seen, ""), Work::default());
            let mut removed = seen.clone();
            removed.facts.weft.files.clear();
            assert!(Work::new(host, &all, &removed, "").install, "the programs may be old ones");
            removed.facts.weft.package = Some("weft".to_owned());
            assert!(!Work::new(host, &all, &removed, "").install, "they belong to the package");
            assert!(!Work::new(host, &all[..3], &seen, "").is_done(), "a list without a host");
            let mut down = seen.clone();
            down.facts.weft.running.clear();
            let work = Work::new(host, &all, &down, "");
            assert_eq!((work.start_store, work.start_overlayd), (host.is_store, true));
            let mut not_restarted = seen.clone();
            not_restarted.facts.weft.endpoints = Some(files::endpoints(&all[..2]));
            assert!(Work::new(host, &all, &not_restarted, "").settings);
            let mut other_runtime = seen.clone();
            other_runtime.facts.docker = None;
            other_runtime.facts.has_other_runtime = true;
            assert!(Work::new(host, &all, &other_runtime, "").settings, "containerd gets no subnet");
            let settings = other_runtime.facts.weft.files.entry(files::OVERLAYD_ENV.to_owned()).or_default();
            settings.push_str("\nFLANNELD_CNI_CONF=");
            assert!(!Work::new(host, &all, &other_runtime, "").settings, "the operator wants none");
            let mut without_certificate = seen;
            without_certificate.facts.weft.files.remove("/etc/weft/ssl/overlay.pem");
            assert_eq!(Work::new(host, &all, &without_certificate, "").certificates, ["overlay"]);
        }
    }

    #[test]
    fn the_leader_is_the_last_member_to_be_upgraded() {
        let all: Vec<Host> = (1..=4).map(host).collect();
        let mut order: Vec<&Host> = all.iter().rev().collect();
        // The second host leads, and the third one's member does not work.
        upgrade_order(&mut order, &[all[0].address, all[1].address]);
        let names: Vec<&str> = order.iter().map(|host| host.name.as_str()).collect();
        assert_eq!(names, ["web3", "web1", "web2", "web4"]);
    }

    #[test]
    fn the_plan_says_what_stops() {
        let all: Vec<Host> = (1..=2).map(host).collect();
        let fresh = Seen::default();
        let mut busy = Seen::default();
        busy.facts.docker = Some(Docker {
            is_running: true,
            bridge: Some(Ipv4Addr::new(172, 17, 0, 1)),
            containers: vec![("shop".to_owned(), true), ("old-api".to_owned(), false)],
            ..Docker::default()
        });
        let work =
            [(&all[0], Work::new(&all[0], &all, &fresh, "")), (&all[1], Work::new(&all[1], &all, &busy, ""))];
        assert_eq!(
            print(&work, "0.1.0", "172.17.0.0/16"),
            "  web1, web2: install Weft 0.1.0; a member of the store; containers in 172.17.0.0/16\n  \
             web2: restart Docker, which stops 2 containers. These come back with new addresses: shop. Without a restart policy, these stay \
             down: old-api\n"
        );
    }
}
