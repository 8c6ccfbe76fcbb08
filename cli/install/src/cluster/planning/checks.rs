//! The per-host preflight checks of `cli cluster`. Each finding states the problem, its effect, and the
//! command that fixes it. This module performs no I/O.

use std::{cmp::Ordering, time::Duration};

use cli_common::hosts::{self, Host};
use cli_protocol::cluster::{dockerd, files, packages::Software, ports::CLUSTER_PORTS, wire::Facts};
use cli_ssh::finding::Finding;
use overlay_types::Subnet;

use super::{dns, inspected::InspectedHost, releases, tunnel};

/// The free disk space that the store needs, in MiB.
const MIN_FREE_MIB: u64 = 768;
/// The free disk space below which the alert `WeftDiskLow` fires, in MiB.
const LOW_FREE_MIB: u64 = 1024;
/// The fsync latency above which a disk gets a warning, because it slows down every write to the store.
const SLOW_DISK_US: u64 = 10_000;
/// The clock skew that fails the check. Certificates are backdated by only five minutes, and hosts reject
/// them beyond that.
const CLOCK_SKEW_ERROR_MS: i64 = 240_000;
const CLOCK_SKEW_WARNING_MS: i64 = 10_000;
/// The `sudo` delay above which a host gets a warning, because every command has to wait for it.
const SLOW_SUDO: Duration = Duration::from_secs(5);
/// Candidates for the containers' /16 network, as their first two octets. The first network that no host uses
/// is chosen.
const NETWORKS: [[u8; 2]; 6] = [[172, 17], [10, 77], [10, 78], [172, 29], [10, 177], [192, 168]];

/// Checks each host by itself, and the clocks against each other.
pub(crate) fn hosts(hosts: &[(&Host, &InspectedHost)]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (host, inspected) in hosts {
        let facts = &inspected.facts;
        findings.extend(system(host, inspected));

        findings.extend(other_installations(host, facts));

        let mut problem = |check, text: String| findings.push(Finding::problem(check, &host.name, text));
        let is_managed = facts.weft.files.contains_key(files::HOSTS);
        let is_needed =
            |port| CLUSTER_PORTS[..2].contains(port) || inspected.tunnel_ports.ports.contains(port);
        if !is_managed && facts.conflicting_services.is_empty() {
            for (port, program) in facts.ports_in_use.iter().filter(|(port, _)| is_needed(port)) {
                let text = format!(
                    "{program} uses port {port}, which Weft needs: use another host, or stop that process"
                );
                problem("taken", text);
            }
        }

        let free = facts.free >> 20;
        let is_new_member = host.is_store && !facts.weft.has_data;
        if is_new_member && free < MIN_FREE_MIB {
            problem(
                "space",
                format!("{free} MiB are free for /var/lib/weft/store, and the store needs {MIN_FREE_MIB}"),
            );
        }

        let mut warn = |check, text: String| findings.push(Finding::warning(check, &host.name, text));
        if is_new_member && (MIN_FREE_MIB..LOW_FREE_MIB).contains(&free) {
            let text = format!(
                "{free} MiB are free for /var/lib/weft/store. The store can run, but the alert WeftDiskLow \
                 fires below {LOW_FREE_MIB}: free up space, or enlarge the disk"
            );
            warn("space", text);
        }

        // Newly installed binaries get the right label. Some policies start a binary with any label, so this
        // is only a warning.
        if !facts.mislabeled.is_empty() && !inspected.needs_binaries() {
            let binaries = facts.mislabeled.join(" ");
            let text = format!(
                "SELinux may not let the services start, because binaries have wrong labels: restorecon -v \
                 {binaries}"
            );
            warn("selinux", text);
        }

        if !facts.has_vxlan {
            warn(
                "kernel",
                "its kernel has no VXLAN support, so overlayd uses the slower user-space data path. On \
                 Ubuntu for the Raspberry Pi, the module is in linux-modules-extra-raspi"
                    .to_owned(),
            );
        }
        if facts.systemd.is_some_and(|version| version < files::MIN_SYSTEMD_VERSION) {
            warn("system", "its systemd is older than 245, so overlayd runs as root there".to_owned());
        }
        if !facts.has_memory_limits {
            let text = "its kernel does not limit the memory of containers: add cgroup_enable=memory to its \
                command line";
            warn("cgroup", text.to_owned());
        }

        findings.extend(slowness(host, inspected));
        if let Some(text) = tunnel::warning(host, facts) {
            findings.push(Finding::warning("address", &host.name, text));
        }
        findings.extend(runtimes(host, inspected));
        findings.extend(compose(host, facts));
        for text in dns::warnings(inspected) {
            findings.push(Finding::warning("names", &host.name, text));
        }
    }

    findings.extend(clocks(hosts));
    findings
}

/// Reports a cluster that was installed by hand, and services that do part of Weft's job.
fn other_installations(host: &Host, facts: &Facts) -> Vec<Finding> {
    let is_managed = facts.weft.files.contains_key(files::HOSTS);
    let mut findings = Vec::new();

    // `--ignore` cannot override this: the command would replace the CA, and mix two clusters' files.
    if !is_managed && (facts.weft.has_data || facts.weft.files.contains_key(files::CA)) {
        let text = "a cluster was set up there manually, and this command does not manage it: run `cli \
            cluster adopt` with all of its hosts. If that cluster is gone, move /etc/weft and \
            /var/lib/weft away";
        findings.push(Finding::fatal("taken", &host.name, text));
    }

    for service in &facts.conflicting_services {
        let text = format!(
            "{service} runs there, and is left alone. If its binary is Weft's, run `cli cluster adopt`. \
             Otherwise `cli help migration` says how to replace etcd and flannel"
        );
        // A new overlayd would take over flanneld's device and `subnet.env`.
        let is_fatal = !is_managed && service == "flanneld";
        findings.push(Finding { is_fatal, ..Finding::problem("taken", &host.name, text) });
    }
    findings
}

/// Warns of a slow `sudo`, and of a member's slow disk.
fn slowness(host: &Host, InspectedHost { facts, time_to_root, .. }: &InspectedHost) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut warn = |check, text: String| findings.push(Finding::warning(check, &host.name, text));
    if *time_to_root > SLOW_SUDO {
        let name = &host.name;
        let seconds = time_to_root.as_secs();
        let text = format!(
            "sudo takes {seconds} s there, usually because the host's own name does not resolve: add \
             \"127.0.1.1 {name}\" to /etc/hosts"
        );
        warn("root", text);
    }
    if host.is_store && facts.fsync_latency_us > SLOW_DISK_US {
        let ms = facts.fsync_latency_us / 1000;
        warn(
            "disk",
            format!(
                "its disk takes {ms} ms per fsync, which delays every write to the store: put /var/lib/weft \
                 on an SSD"
            ),
        );
    }
    findings
}

/// Checks that Weft can be installed and run on the host's operating system.
fn system(host: &Host, inspected: &InspectedHost) -> Vec<Finding> {
    let facts = &inspected.facts;
    let mut findings = Vec::new();
    if inspected.needs_binaries() {
        findings.extend(read_only(host, inspected));
    }

    let mut problem = |text: String| findings.push(Finding::problem("system", &host.name, text));
    if facts.systemd.is_none() {
        problem(format!("{} has no systemd, which starts Weft's services", facts.system));
    }
    if let Some(dir) = &facts.noexec_dir {
        problem(format!("Weft's binaries belong in {dir}, which is mounted with noexec: remove that option"));
    }
    if !facts.has_firewall_tool {
        let fix = Software::FirewallTool.install_advice(facts.package_manager);
        problem(format!("there is neither iptables nor nft: {fix}"));
    }
    findings
}

/// Checks that a new member fits beside the data of the one that it replaces.
pub(crate) fn space_for_replacement(host: &Host, inspected: &InspectedHost) -> Option<Finding> {
    let free = inspected.facts.free >> 20;
    if free >= MIN_FREE_MIB {
        return None;
    }

    let text = format!(
        "{free} MiB are free, and a new member needs {MIN_FREE_MIB}: free up space, which may also fix the \
         old member"
    );
    Some(Finding::problem("space", &host.name, text))
}

/// Compares each clock with the median. This machine's clock is included, because it sets the validity period
/// of the certificates.
fn clocks(hosts: &[(&Host, &InspectedHost)]) -> Vec<Finding> {
    let mut skews: Vec<i64> = hosts.iter().map(|(_, inspected)| inspected.clock_skew_ms).chain([0]).collect();
    skews.sort_unstable();
    // Of two medians, take the one nearer to this machine's clock. A single host is its own median.
    let median = match hosts {
        [(_, only)] => only.clock_skew_ms,
        _ => std::cmp::min_by_key(skews[(skews.len() - 1) / 2], skews[skews.len() / 2], |ahead| ahead.abs()),
    };

    let describe = |ahead: i64, others: &str| {
        let seconds = ahead.abs() / 1000;
        let span =
            if seconds < 120 { format!("{seconds} s") } else { format!("{} min", (seconds + 30) / 60) };
        format!("its clock is {span} {} {others}", if ahead > 0 { "ahead of" } else { "behind" })
    };

    let mut findings = Vec::new();
    for (host, inspected) in hosts {
        let ahead = inspected.clock_skew_ms - median;
        if ahead.abs() >= CLOCK_SKEW_WARNING_MS {
            let is_problem = ahead.abs() >= CLOCK_SKEW_ERROR_MS;
            let text = format!("{}: timedatectl set-ntp true", describe(ahead, "the others'"));
            findings.push(Finding { is_problem, ..Finding::problem("clock", &host.name, text) });
        }
    }

    if median.abs() >= CLOCK_SKEW_ERROR_MS {
        let is_problem = median < 0;
        let result = if is_problem { ", so they would refuse the certificates that it issues" } else { "" };
        let text = format!(
            "{}{result}. Where the time is wrong, run: timedatectl set-ntp true",
            describe(-median, "the hosts'")
        );
        findings.push(Finding { is_problem, ..Finding::problem("clock", "this machine", text) });
    }
    findings
}

/// Checks that the host's container runtimes can use its subnet.
fn runtimes(host: &Host, inspected: &InspectedHost) -> Vec<Finding> {
    let Facts { docker, weft, has_other_runtime, has_cni_plugins, package_manager, .. } = &inspected.facts;
    let warn = |text: &str| Finding::warning("docker", &host.name, text);
    let docker = match docker {
        Some(docker) => docker,
        None if !has_other_runtime && inspected.facts.dns.has_netavark => return Vec::new(),
        // A host that has joined without a runtime may have none on purpose, like a Kubernetes master.
        None if !has_other_runtime && !hosts::parse_lenient(weft.file(files::HOSTS)).is_empty() => {
            return Vec::new();
        }
        None if !has_other_runtime => {
            let fix = inspected.facts.docker_source.docker_advice(*package_manager);
            return vec![warn(&format!(
                "there is no Docker or other container runtime. Install Docker and Compose there as root, \
                 and then run `cli cluster up` again: {fix}"
            ))];
        }
        None if !has_cni_plugins => {
            let fix = Software::CniPlugins.install_advice(*package_manager);
            return vec![warn(&format!("containerd and podman find no CNI plugins: {fix}"))];
        }
        None => return Vec::new(),
    };

    let subnet_env = weft.file(files::SUBNET_ENV);
    let has_drop_in = !weft.file(dockerd::DROP_IN).is_empty();
    let blocker = dockerd::blocker(docker, subnet_env, has_drop_in).map(|why| {
        // If the operator has ignored this problem once, it does not stop later commands.
        if subnet_env.is_empty() && !has_drop_in {
            Finding::problem(
                "docker",
                &host.name,
                format!("{why}. With --ignore docker it keeps its own network"),
            )
        } else {
            Finding { is_problem: has_drop_in && docker.other_unit.is_none(), ..warn(&why) }
        }
    });
    blocker.into_iter().chain(dockerd::warnings(docker, subnet_env).iter().map(|text| warn(text))).collect()
}

/// Warns if `cli deploy` could not use the host's Docker.
fn compose(host: &Host, facts: &Facts) -> Option<Finding> {
    if facts.docker.is_none() || !facts.lacks_compose {
        return None;
    }

    let fix = facts.docker_source.compose_advice(facts.package_manager);
    let text =
        format!("Docker Compose is missing or too old for `cli deploy`. Run this there as root: {fix}");
    Some(Finding::warning("docker", &host.name, text))
}

/// Returns a placeholder for the container network, for use before the real one is chosen.
pub(crate) fn placeholder_network() -> Subnet {
    Subnet::new([10, 77, 0, 0].into(), 16).unwrap_or(Subnet::ANY)
}

/// Chooses a network for the containers that no host uses for anything else.
///
/// # Errors
/// A host already uses the requested network, or no candidate is free.
pub(crate) fn network(hosts: &[(&Host, &InspectedHost)], wanted: Option<Subnet>) -> Result<Subnet, Finding> {
    let find_conflict = |network: Subnet| {
        hosts.iter().find_map(|(host, inspected)| {
            let networks = &inspected.facts.networks;
            let (_, description) =
                networks.iter().find(|(other, _)| other.len() > 0 && other.overlaps(network))?;
            Some((&host.name, description))
        })
    };

    if let Some(wanted) = wanted {
        return match find_conflict(wanted) {
            None => Ok(wanted),
            Some((host, taken)) => {
                let text = format!(
                    "--network {wanted} overlaps {taken}: choose another one, or leave the choice to this \
                     command"
                );
                Err(Finding::problem("network", host, text))
            }
        };
    }

    let choices = NETWORKS.iter().filter_map(|[a, b]| Subnet::new([*a, *b, 0, 0].into(), 16));
    let free = choices.into_iter().find(|network| find_conflict(*network).is_none());
    free.ok_or_else(|| {
        Finding::problem(
            "network",
            "every host",
            "all default networks are in use: name a free one with --network, for example 10.123.0.0/16",
        )
    })
}

/// Reports hosts that cannot encrypt containers' packets.
pub(crate) fn encryption(hosts: &[(&Host, &InspectedHost)]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (host, InspectedHost { facts, .. }) in hosts {
        let text = if !facts.has_wireguard {
            "its kernel has no WireGuard, and the built-in one needs /dev/net/tun: modprobe tun"
        } else if facts.is_tun_closed && facts.systemd >= Some(files::MIN_SYSTEMD_VERSION) {
            "its kernel has no WireGuard, and overlayd's user may not open /dev/net/tun for the built-in \
             one. Run this there now and at each boot: chmod 0666 /dev/net/tun"
        } else {
            continue;
        };
        findings.push(Finding::problem("kernel", &host.name, text));
    }
    findings
}

/// Reports hosts whose tunnel device could not get an IPv6 address.
pub(crate) fn disabled_ipv6(hosts: &[(&Host, &InspectedHost)]) -> Vec<Finding> {
    let disabled = hosts.iter().filter(|(_, inspected)| inspected.facts.disables_ipv6);
    let text = "IPv6 is disabled for new devices: set the sysctl net.ipv6.conf.default.disable_ipv6 to 0, \
                and boot without ipv6.disable=1";
    disabled.map(|(host, _)| Finding::problem("kernel", &host.name, text)).collect()
}

/// Reports hosts that the others cannot reach by IPv6.
pub(crate) fn ipv6(hosts: &[(&Host, &InspectedHost)]) -> Vec<Finding> {
    let without = hosts
        .iter()
        .filter(|(host, inspected)| !inspected.facts.has_ipv6 || tunnel::lacks_ipv6(host, &inspected.facts));
    let text = "it has no IPv6 address on its interface to the others, or no IPv6 default route, which IPv6 \
        for containers needs: give it both, or use --encrypt, which carries IPv6 in IPv4";
    without.map(|(host, _)| Finding::problem("address", &host.name, text)).collect()
}

/// Checks that binaries of version `own_version` may be installed: on all hosts for an upgrade, and otherwise
/// on the new ones. A new member needs the same release as the others, and no host is downgraded.
pub(crate) fn versions(
    hosts: &[(&Host, &InspectedHost)],
    own_version: &str,
    is_upgrade: bool,
) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (host, inspected) in hosts {
        let Some(version) = releases::installed(inspected) else { continue };

        let text = match releases::parse(version).cmp(&releases::parse(own_version)) {
            // `releases` reports this host, for which `cli cluster upgrade` would be the wrong advice.
            _ if releases::is_too_old(version) => continue,
            Ordering::Greater => {
                format!("it has Weft {version}, and this is {own_version}: run the `cli` of that release")
            }
            Ordering::Less if !is_upgrade => {
                format!(
                    "it has Weft {version}, and new hosts would get {own_version}: run `cli cluster upgrade` \
                     first"
                )
            }
            Ordering::Less | Ordering::Equal => continue,
        };
        findings.push(Finding::problem("version", &host.name, text));
    }
    findings
}

/// Reports a read-only directory that prevents an installation.
fn read_only(host: &Host, inspected: &InspectedHost) -> Option<Finding> {
    let dir = inspected.facts.read_only_dir.as_ref()?;
    let text = format!("Weft installs files in {dir}, which is read-only: make it writable for this command");
    Some(Finding::problem("system", &host.name, text))
}

/// Checks that these hosts' binaries can be replaced: they are writable, and no package owns them.
pub(crate) fn replaceable(hosts: &[(&Host, &InspectedHost)]) -> Vec<Finding> {
    let findings = hosts.iter().filter_map(|(host, inspected)| {
        let Some(package) = &inspected.facts.weft.package else { return read_only(host, inspected) };
        let text = format!(
            "its binaries belong to the package {package}: upgrade that, with `apt-get install ./weft.deb` \
             or `yum install ./weft.rpm`"
        );
        Some(Finding::problem("package", &host.name, text))
    });
    findings.collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::net::Ipv4Addr;

    use cli_protocol::cluster::{
        packages::{DockerSource, PackageManager},
        wire::{Address, Docker, Installed, Port},
    };

    use super::*;

    fn inspected(name: &str, addresses: &[(&str, &str)]) -> InspectedHost {
        let address = |(interface, cidr): &(&str, &str)| {
            let (ip, len) = cidr.split_once('/').unwrap();
            let ip: Ipv4Addr = ip.parse().unwrap();
            Address {
                ip,
                network: Subnet::containing(ip.into(), len.parse().unwrap()).unwrap(),
                interface: (*interface).to_owned(),
            }
        };
        let facts = Facts {
            name: name.to_owned(),
            machine_id: name.to_owned(),
            systemd: Some(252),
            has_vxlan: true,
            has_wireguard: true,
            has_memory_limits: true,
            has_firewall_tool: true,
            free: 10 << 30,
            addresses: addresses.iter().map(address).collect(),
            docker: Some(Docker {
                is_running: true,
                command: "/usr/sbin/dockerd -H fd:// $DOCKER_OPTS".to_owned(),
                ..Docker::default()
            }),
            ..Facts::default()
        };
        InspectedHost { ssh: format!("root@{name}"), facts, ..InspectedHost::default() }
    }

    fn host(name: &str, last_octet: u8) -> Host {
        Host {
            name: name.to_owned(),
            address: Ipv4Addr::new(10, 0, 0, last_octet),
            public: None,
            site: None,
            is_store: true,
            ssh: name.to_owned(),
        }
    }

    fn format_findings(findings: &[Finding]) -> Vec<String> {
        findings
            .iter()
            .map(|finding| format!("{} {}: {}", finding.check, finding.host, finding.text))
            .collect()
    }

    #[test]
    fn failed_checks_are_reported_with_their_cause() {
        let one = host("web1", 1);
        let two = host("web2", 2);
        let mut a = inspected("web1", &[]);
        let mut b = inspected("web2", &[]);
        assert_eq!(hosts(&[(&one, &a), (&two, &b)]), []);
        a.facts.conflicting_services = vec!["etcd".to_owned()];
        a.facts.ports_in_use = vec![(Port::Tcp(2379), "etcd".to_owned())];
        a.facts.free = 300 << 20;
        b.facts.fsync_latency_us = 14_200;
        b.time_to_root = Duration::from_secs(20);
        b.clock_skew_ms = -360_000;
        b.facts.weft = Installed { has_data: true, ..Installed::default() };
        let findings = hosts(&[(&one, &a), (&two, &b)]);
        let lines = format_findings(&findings);
        for text in [
            "taken web1: etcd runs there, and is left alone",
            "space web1: 300 MiB are free for /var/lib/weft/store, and the store needs 768",
            "taken web2: a cluster was set up there manually",
            "root web2: sudo takes 20 s there",
            "disk web2: its disk takes 14 ms per fsync",
        ] {
            assert!(lines.iter().any(|line| line.starts_with(text)), "no {text} in {lines:#?}");
        }
        assert_eq!(findings.iter().filter(|finding| finding.check == "taken").count(), 2);
        assert_eq!(findings.last().map(|finding| (finding.check, finding.is_problem)), Some(("clock", true)));
    }

    #[test]
    fn manual_installation_cannot_be_ignored() {
        let changes: [fn(&mut Facts); 3] = [
            |facts| facts.weft.has_data = true,
            |facts| drop(facts.weft.files.insert(files::CA.to_owned(), String::new())),
            |facts| facts.conflicting_services.push("flanneld".to_owned()),
        ];
        for change in changes {
            let mut machine = inspected("web1", &[]);
            change(&mut machine.facts);
            let findings = hosts(&[(&host("web1", 1), &machine)]);
            assert!(findings[0].is_fatal, "{findings:?}");
            assert!(findings[0].text.contains("`cli cluster adopt`"), "{findings:?}");
        }
    }

    #[test]
    fn missing_docker_or_compose_is_one_warning_that_ends_with_the_commands() {
        let mut machine = inspected("web1", &[]);
        machine.facts.package_manager = Some(PackageManager::Apt);
        machine.facts.docker_source = DockerSource::Ubuntu;
        machine.facts.lacks_compose = true;

        for (docker, commands) in [
            (machine.facts.docker.clone(), ": apt-get install docker-compose-v2"),
            (None, "apt-get install docker.io && apt-get install docker-compose-v2"),
        ] {
            machine.facts.docker = docker;
            let findings = hosts(&[(&host("web1", 1), &machine)]);
            assert_eq!(findings.len(), 1, "{findings:?}");
            assert!(!findings[0].is_problem);
            assert!(findings[0].text.ends_with(commands), "{findings:?}");
        }

        // The advice to install Docker ends when the host has joined.
        let web1 = host("web1", 1);
        machine.facts.weft.files.insert(files::HOSTS.to_owned(), hosts::print(std::slice::from_ref(&web1)));
        assert_eq!(hosts(&[(&web1, &machine)]), []);
    }

    #[test]
    fn disk_that_would_fire_the_alert_gets_a_warning() {
        for (mib, is_problem) in [(767, Some(true)), (768, Some(false)), (1023, Some(false)), (1024, None)] {
            let mut machine = inspected("web1", &[]);
            machine.facts.free = mib << 20;
            let findings = hosts(&[(&host("web1", 1), &machine)]);
            let space = findings.iter().find(|finding| finding.check == "space");
            assert_eq!(space.map(|finding| finding.is_problem), is_problem, "{mib} MiB");
        }
    }

    #[test]
    fn clock_check_includes_the_local_machine() {
        let check_clocks = |minutes_ahead: &[i64]| -> Vec<(String, bool)> {
            let skewed_host = |(at, minutes): (u8, &i64)| {
                (
                    host(&format!("web{at}"), at),
                    InspectedHost { clock_skew_ms: minutes * 60_000, ..InspectedHost::default() },
                )
            };
            let all: Vec<(Host, InspectedHost)> = (1..).zip(minutes_ahead).map(skewed_host).collect();
            let all: Vec<_> = all.iter().map(|(host, inspected)| (host, inspected)).collect();
            clocks(&all).into_iter().map(|finding| (finding.host, finding.is_problem)).collect()
        };
        for minutes in [&[-60][..], &[-60, -60], &[-60, -60, -60]] {
            assert_eq!(check_clocks(minutes), [("this machine".to_owned(), true)]);
        }
        assert_eq!(
            check_clocks(&[60, 60]),
            [("this machine".to_owned(), false)],
            "a slow local clock must be only a warning, because its certificates are still valid"
        );
        for minutes in [&[0, 10][..], &[0, -10], &[0, 10, 0]] {
            assert_eq!(check_clocks(minutes), [("web2".to_owned(), true)]);
        }
        assert_eq!([check_clocks(&[]), check_clocks(&[2, 2])], [[], []]);
    }

    #[test]
    fn selinux_labels_are_checked_only_for_binaries_that_are_kept() {
        let one = host("web1", 1);
        let mut a = inspected("web1", &[]);
        a.facts.mislabeled = vec!["/usr/bin/store".to_owned()];
        assert_eq!(hosts(&[(&one, &a)]), []);
        a.facts.weft.version = Some("cli 0.7.0".to_owned());
        a.facts.weft.files.insert(files::HOSTS.to_owned(), String::new());
        let findings = format_findings(&hosts(&[(&one, &a)])).concat();
        assert!(
            findings.starts_with("selinux web1: ") && findings.ends_with(": restorecon -v /usr/bin/store"),
            "{findings}"
        );
    }

    #[test]
    fn container_network_avoids_networks_in_use() {
        let one = host("web1", 1);
        let mut a = inspected("web1", &[]);
        let network = |text: &str| text.parse::<Subnet>().unwrap();
        assert_eq!(super::network(&[(&one, &a)], None), Ok(network("172.17.0.0/16")));
        a.facts.networks = vec![(Subnet::ANY, String::new()), (network("172.16.0.0/12"), "a VPN".to_owned())];
        assert_eq!(super::network(&[(&one, &a)], None), Ok(network("10.77.0.0/16")));
        let error = super::network(&[(&one, &a)], Some(network("172.17.0.0/16"))).unwrap_err();
        assert!(error.text.starts_with("--network 172.17.0.0/16 overlaps a VPN"), "{error:?}");
    }

    #[test]
    fn hosts_without_wireguard_or_ipv6_are_reported() {
        let one = host("web1", 1);
        let two = host("web2", 2);
        let a = inspected("web1", &[]);
        let findings = format_findings(&encryption(&[(&one, &a), (&two, &InspectedHost::default())]));
        assert_eq!(findings.len(), 1);
        assert!(findings[0].starts_with("kernel web2: its kernel has no WireGuard"), "{findings:?}");
        assert_eq!(ipv6(&[(&one, &a)]).len(), 1);
        let mut b = a.clone();
        b.facts.is_tun_closed = true;
        assert!(encryption(&[(&two, &b)])[0].text.ends_with("chmod 0666 /dev/net/tun"));
        b.facts.disables_ipv6 = true;
        assert!(
            format_findings(&disabled_ipv6(&[(&one, &a), (&two, &b)]))[0].starts_with("kernel web2: IPv6 is")
        );
    }

    #[test]
    fn binaries_are_not_installed_where_they_cannot_run() {
        let mut a = inspected("web1", &[]);
        a.facts.noexec_dir = Some("/opt".to_owned());
        assert!(
            format_findings(&hosts(&[(&host("web1", 1), &a)]))[0]
                .contains("/opt, which is mounted with noexec")
        );
    }

    #[test]
    fn downgrades_and_mixed_releases_are_refused() {
        let one = host("web1", 1);
        let two = host("web2", 2);
        let mut a = inspected("web1", &[]);
        let mut findings = |version: &str, is_upgrade| {
            a.facts.weft.version = Some(format!("cli {version}"));
            a.facts.weft.files.insert(files::HOSTS.to_owned(), String::new());
            format_findings(&versions(&[(&one, &a), (&two, &InspectedHost::default())], "0.9.0", is_upgrade))
        };
        assert!(
            findings("0.10.0", true)[0].starts_with("version web1: it has Weft 0.10.0, and this is 0.9.0")
        );
        assert!(findings("0.8.9", false)[0].ends_with("run `cli cluster upgrade` first"));
        assert_eq!([findings("0.8.9", true), findings("0.9.0", false)], [const { Vec::<String>::new() }; 2]);
    }

    #[test]
    fn read_only_directory_stops_only_installations_and_upgrades() {
        let one = host("web1", 1);
        let mut a = inspected("web1", &[]);
        a.facts.read_only_dir = Some("/opt".to_owned());
        assert!(format_findings(&hosts(&[(&one, &a)]))[0].contains("/opt, which is read-only"));
        a.facts.weft.version = Some("cli 0.7.0".to_owned());
        a.facts.weft.files.insert(files::HOSTS.to_owned(), String::new());
        assert_eq!((hosts(&[(&one, &a)]).len(), replaceable(&[(&one, &a)]).len()), (0, 1));
    }

    #[test]
    fn an_upgrade_leaves_packages_alone() {
        let all = [host("web1", 1), host("web2", 2), host("web3", 3)];
        let mut packaged = inspected("web1", &[]);
        let bare = inspected("web2", &[]);
        packaged.facts.weft.package = Some("weft".to_owned());
        let findings = replaceable(&[(&all[0], &packaged), (&all[1], &bare)]);
        assert!(
            format_findings(&findings)[0]
                .starts_with("package web1: its binaries belong to the package weft")
        );
        assert_eq!(findings.len(), 1);
    }
}
