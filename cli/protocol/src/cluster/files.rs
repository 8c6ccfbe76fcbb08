//! The paths and contents of the files that `cli cluster` manages on a host, and helpers that edit its
//! environment files.
//!
//! The units and other system files are embedded from `packaging/`, so hosts look the same with and without
//! the Debian package.

use std::{
    io,
    net::Ipv4Addr,
    path::{Path, PathBuf},
};

use aws_lc_rs::digest;
use cli_common::hosts::{self, Host, client_url};
use overlay_api::{config::network::NetworkConfig, containers::discovery};
use overlay_types::Subnet;
use time::OffsetDateTime;

use super::service::Service;
use crate::cluster::settings;

/// The path of the `cli` binary on a host.
pub const CLI: &str = "/usr/bin/weft-cli";
/// The symlinks to [`CLI`]. Another program may have one of these names, and then keeps it.
pub const CLI_LINKS: [&str; 2] = ["/usr/bin/cli", "/usr/bin/weft"];
/// The binaries in the order of installation. `cli` comes last, because it reports the version of all three.
pub const BINARIES: [&str; 3] = ["/usr/bin/store", "/usr/bin/overlayd", CLI];
/// The store's data directory.
pub const DATA: &str = "/var/lib/weft/store";

/// The host's copy of the list of hosts. It exists only on hosts that `cli cluster` manages.
pub const HOSTS: &str = hosts::FILE;
/// The journal of an unfinished restore.
pub const JOURNAL: &str = "/etc/weft/restore.json";
/// The file that shows that the operator has declined encryption, until the store has recorded that.
pub const UNENCRYPTED: &str = "/etc/weft/unencrypted";
/// The path to which a backup is uploaded for a restore.
pub const RESTORE: &str = "/var/lib/weft/restore.db";
pub const STORE_ENV: &str = "/etc/weft/store.env";
pub const OVERLAYD_ENV: &str = "/etc/weft/overlayd.env";
pub const CLI_ENV: &str = "/etc/profile.d/weft-cli.sh";
pub const CA: &str = "/etc/weft/ssl/ca.pem";
/// The certificate revocation list that release 0.1.0 wrote. Later releases keep revocations in the store.
pub const CRL: &str = "/etc/weft/ssl/crl.pem";
pub const SUBNET_ENV: &str = "/run/flannel/subnet.env";
/// The name and value of the overlayd variable that sets the path of the CNI configuration list. containerd
/// and podman get the host's subnet from that file.
pub const CNI_CONF: [&str; 2] = ["FLANNELD_CNI_CONF", "/etc/cni/net.d/10-weft.conflist"];
pub const DOCKER_CONF: &str = "/usr/share/weft/docker.conf";

/// overlayd's copy of its lease.
pub const SAVED_LEASE: &str = "/var/lib/weft/overlay/subnet.env";
/// The state from which overlayd starts without the store.
pub const SNAPSHOT: &str = "/var/lib/weft/overlay/overlayd.snapshot.json";
/// overlayd's copy of the network config that it has started with.
pub const CONFIG_IN_USE: &str = "/var/lib/weft/overlay/overlayd.config.json";
/// overlayd's copy of the service registry.
pub const SAVED_SERVICES: &str = "/var/lib/weft/overlay/overlayd.services.json";
/// The directory with the alerts and the dashboard.
pub const MONITORING: &str = "/usr/share/weft/monitoring";
pub const BACKUP_TIMER: &str = "weft-backup.timer";

pub const COMPACTION: &str = "ETCD_AUTO_COMPACTION_RETENTION";
/// The setting by which members find each other until the store has recorded their new addresses.
pub const EXTRA_PEER_URLS: &str = "ETCD_EXTRA_PEER_URLS";
pub const CLIENT_URLS: &str = "ETCD_LISTEN_CLIENT_URLS";
pub const CLIENT_HTTP_URLS: &str = "ETCD_LISTEN_CLIENT_HTTP_URLS";
pub const METRICS_URLS: &str = "ETCD_LISTEN_METRICS_URLS";
pub const HEALTH_IP: &str = "FLANNELD_HEALTHZ_IP";
pub const HEALTH_PORT: &str = "FLANNELD_HEALTHZ_PORT";
/// The settings that are also read from the running services.
pub const WATCHED: [(Service, &[&str]); 2] = [
    (Service::Store, &[COMPACTION, METRICS_URLS, EXTRA_PEER_URLS, CLIENT_URLS, CLIENT_HTTP_URLS]),
    (Service::Overlayd, &[ENDPOINTS, HEALTH_IP, HEALTH_PORT, discovery::VARIABLE]),
];
/// The setting by which overlayd finds the store.
pub const ENDPOINTS: &str = "FLANNELD_ETCD_ENDPOINTS";
/// The setting by which overlayd finds its network in the store.
pub const PREFIX: &str = "FLANNELD_ETCD_PREFIX";
/// With this variable, overlayd reserves its subnet, so that Docker can start after an outage of any length.
pub const RESERVE_SUBNET: &str = "FLANNELD_RESERVE_SUBNET";
/// The certificates of a host with a member.
pub const CERTIFICATES: [&str; 3] = ["server", "admin", "overlay"];

/// The files that `cli cluster` reads when it inspects a host.
pub const INSPECTED: [&str; 18] = [
    super::adoption::RECORD,
    settings::FILE,
    HOSTS,
    JOURNAL,
    UNENCRYPTED,
    STORE_ENV,
    OVERLAYD_ENV,
    CLI_ENV,
    CA,
    CRL,
    "/etc/weft/ssl/server.pem",
    "/etc/weft/ssl/admin.pem",
    "/etc/weft/ssl/overlay.pem",
    SUBNET_ENV,
    CONFIG_IN_USE,
    SAVED_SERVICES,
    "/etc/systemd/system/docker.service.d/weft.conf",
    CNI_CONF[1],
];

/// The oldest systemd that supports the units' settings. With an older one, overlayd runs as root.
pub const MIN_SYSTEMD_VERSION: u32 = 245;

/// Returns the SHA-256 checksum of a file in hexadecimal.
pub fn sha256(path: &Path) -> io::Result<String> {
    let sum = digest::digest(&digest::SHA256, &std::fs::read(path)?);
    Ok(hex::encode(sum))
}

pub fn env_file(service: Service) -> &'static str {
    match service {
        Service::Store => STORE_ENV,
        Service::Overlayd => OVERLAYD_ENV,
    }
}

/// Returns the paths of the certificate `name` and its key.
pub fn certificate(name: &str) -> [String; 2] {
    pki::cluster::file_names(name).map(|file| format!("/etc/weft/ssl/{file}"))
}

/// Returns the path and contents of each packaged file other than the binaries, for this version of systemd.
pub fn package_files(systemd: u32) -> Vec<(&'static str, &'static str)> {
    let [store, overlayd, filter, dns, container_list] = if systemd < MIN_SYSTEMD_VERSION {
        [
            include_str!("../../../../packaging/older-systemd/store.service"),
            include_str!("../../../../packaging/older-systemd/overlayd.service"),
            include_str!("../../../../packaging/older-systemd/overlayd-filter.service"),
            include_str!("../../../../packaging/older-systemd/overlayd-names.service"),
            include_str!("../../../../packaging/older-systemd/weft-containers.service"),
        ]
    } else {
        [
            include_str!("../../../../packaging/store.service"),
            include_str!("../../../../packaging/overlayd.service"),
            include_str!("../../../../packaging/overlayd-filter.service"),
            include_str!("../../../../packaging/overlayd-names.service"),
            include_str!("../../../../packaging/weft-containers.service"),
        ]
    };
    vec![
        ("/usr/lib/systemd/system/overlayd-names.service", dns),
        ("/usr/lib/systemd/system/store.service", store),
        ("/usr/lib/systemd/system/overlayd.service", overlayd),
        ("/usr/lib/systemd/system/overlayd-filter.service", filter),
        (
            "/usr/lib/systemd/system/overlayd-cni.service",
            include_str!("../../../../packaging/overlayd-cni.service"),
        ),
        ("/usr/lib/systemd/system/weft-containers.service", container_list),
        (
            "/usr/lib/systemd/system/weft-network.service",
            include_str!("../../../../packaging/weft-network.service"),
        ),
        (
            "/usr/lib/systemd/system/weft-drain.service",
            include_str!("../../../../packaging/weft-drain.service"),
        ),
        (
            "/usr/lib/systemd/system/weft-wait-subnet.service",
            include_str!("../../../../packaging/weft-wait-subnet.service"),
        ),
        (
            "/usr/lib/systemd/system/weft-backup.service",
            include_str!("../../../../packaging/weft-backup.service"),
        ),
        (
            "/usr/lib/systemd/system/weft-backup.timer",
            include_str!("../../../../packaging/weft-backup.timer"),
        ),
        (
            "/usr/share/weft/monitoring/weft-alerts.yml",
            include_str!("../../../../packaging/monitoring/weft-alerts.yml"),
        ),
        (
            "/usr/share/weft/monitoring/weft-dashboard.json",
            include_str!("../../../../packaging/monitoring/weft-dashboard.json"),
        ),
        ("/usr/lib/sysusers.d/weft.conf", include_str!("../../../../packaging/debian/weft.sysusers")),
        ("/usr/lib/tmpfiles.d/weft.conf", include_str!("../../../../packaging/debian/weft.tmpfiles")),
        (
            "/usr/lib/NetworkManager/conf.d/weft.conf",
            include_str!("../../../../packaging/network-manager/weft.conf"),
        ),
        (DOCKER_CONF, include_str!("../../../../packaging/docker.conf")),
        ("/etc/needrestart/conf.d/weft.conf", include_str!("../../../../packaging/needrestart/weft.conf")),
    ]
}

/// Returns the names of the certificates that this host needs.
pub fn certificates_of(host: &Host) -> &'static [&'static str] {
    if host.is_store { &CERTIFICATES } else { &["overlay"] }
}

/// Formats a timestamp for use in a file name.
pub fn stamp(now: OffsetDateTime) -> String {
    let (hour, minute, second) = now.to_hms();
    format!("{}-{hour:02}{minute:02}{second:02}", now.date())
}

/// Returns whether `text` has the form of a [`stamp`].
pub fn is_stamp(text: &str) -> bool {
    text.replace(|letter: char| letter.is_ascii_digit(), "0") == "0000-00-00-000000"
}

/// Returns the file name for a backup taken at `now`.
pub fn backup_name(now: OffsetDateTime) -> PathBuf {
    format!("weft-{}.db", stamp(now)).into()
}

/// The store key of the network config.
pub const CONFIG_KEY: &str = "/coreos.com/network/config";

/// The store key of the rollback point, which exists while a network change is unfinished.
pub const ROLLBACK_KEY: &str = "/weft/network-before";

/// Parses the containers' IPv4 network.
pub fn ipv4_network(text: &str) -> anyhow::Result<Subnet> {
    let network = text.parse()?;
    NetworkConfig::parse(&network_config(network, None, None, false))?;
    Ok(network)
}

/// Parses the containers' IPv6 network.
pub fn ipv6_network(text: &str) -> anyhow::Result<Subnet> {
    let network = text.parse()?;
    let config = network_config(Subnet::ANY, Some(network), None, false);
    NetworkConfig::parse(&config.replacen('{', "{\"EnableIPv4\": false, ", 1))?;
    Ok(network)
}

/// Returns the config of a new network. `mtu` is the path MTU between the hosts, if that is unusually small.
///
/// WireGuard uses VXLAN's port, so that no other port must be opened, and carries both address families in
/// one tunnel, so that hosts need no IPv6 addresses. `Datapath` enables the eBPF fast path.
pub fn network_config(network: Subnet, ipv6: Option<Subnet>, mtu: Option<u16>, encrypt: bool) -> String {
    let backend = match (encrypt, ipv6) {
        (false, _) => r#""vxlan""#,
        (true, None) => r#""wireguard", "ListenPort": 8472"#,
        (true, Some(_)) => r#""wireguard", "ListenPort": 8472, "Mode": "ipv4""#,
    };
    let ipv6 =
        ipv6.map_or(String::new(), |ipv6| format!(", \"EnableIPv6\": true, \"IPv6Network\": \"{ipv6}\""));
    let mtu = mtu.map_or(String::new(), |mtu| format!(", \"MTU\": {mtu}"));
    format!(
        "{{\"Network\": \"{network}\"{ipv6}, \"PublishedPortsOnly\": true, \"Backend\": {{\"Type\": \
         {backend}, \"Datapath\": \"rust\"{mtu}}}}}"
    )
}

/// Returns the settings of a member that has not started yet. `cluster` names all members with their peer
/// URLs.
pub fn store_settings(
    host: &Host,
    name: &str,
    cluster: &str,
    is_new_cluster: bool,
) -> Vec<(&'static str, String)> {
    vec![
        ("ETCD_NAME", name.to_owned()),
        ("ETCD_LISTEN_PEER_URLS", peer_url(host.address)),
        ("ETCD_INITIAL_ADVERTISE_PEER_URLS", peer_url(host.reached_at())),
        ("ETCD_LISTEN_CLIENT_URLS", client_url(host.address)),
        ("ETCD_ADVERTISE_CLIENT_URLS", client_url(host.reached_at())),
        ("ETCD_INITIAL_CLUSTER", cluster.to_owned()),
        ("ETCD_INITIAL_CLUSTER_STATE", if is_new_cluster { "new" } else { "existing" }.to_owned()),
    ]
}

/// Returns the settings that make a member reject the certificates in [`CRL`].
pub fn crl_settings() -> [(&'static str, String); 2] {
    ["ETCD_CLIENT_CRL_FILE", "ETCD_PEER_CRL_FILE"].map(|name| (name, CRL.to_owned()))
}

/// Returns the peer URL of the member at `address`.
pub fn peer_url(address: Ipv4Addr) -> String {
    format!("https://{address}:2380")
}

pub fn address_of_peer(url: &str) -> Option<Ipv4Addr> {
    url.strip_prefix("https://")?.strip_suffix(":2380")?.parse().ok()
}

/// Returns the value of `ETCD_INITIAL_CLUSTER` for these members.
pub fn initial_cluster<'a>(members: impl Iterator<Item = &'a Host>) -> String {
    members.map(|host| format!("{}={}", host.name, peer_url(host.reached_at()))).collect::<Vec<_>>().join(",")
}

/// Returns the client URLs of the hosts that run a store member.
pub fn client_urls(hosts: &[Host]) -> Vec<String> {
    hosts.iter().filter(|host| host.is_store).map(|host| client_url(host.reached_at())).collect()
}

/// Returns the store's client URLs, separated by commas.
pub fn endpoints(hosts: &[Host]) -> String {
    client_urls(hosts).join(",")
}

/// Returns the variables that point `cli` at the store in every login shell.
pub fn cli_settings(endpoints: String) -> [(&'static str, String); 4] {
    let [certificate, key] = certificate("admin");
    [
        ("WEFT_ENDPOINTS", endpoints),
        ("WEFT_CA_FILE", CA.to_owned()),
        ("WEFT_CERT_FILE", certificate),
        ("WEFT_KEY_FILE", key),
    ]
}

/// Sets these variables in a file of `NAME=value` lines, each after `prefix`. All other lines are kept.
pub fn with_variables(text: &str, prefix: &str, variables: &[(&str, String)]) -> String {
    let variable_index = |line: &str| {
        let line = line.trim_start().trim_start_matches('#').trim_start();
        let name = line.strip_prefix("export ").unwrap_or(line).split_once('=')?.0.trim();
        variables.iter().position(|(known, _)| *known == name)
    };
    let mut missing: Vec<bool> = vec![true; variables.len()];
    let mut lines = Vec::new();
    for line in text.lines() {
        match variable_index(line) {
            // Drop a second line with the same name, which would override the first.
            Some(at) if !missing[at] => {}
            Some(at) => {
                missing[at] = false;
                lines.push(format!("{prefix}{}={}", variables[at].0, variables[at].1));
            }
            None => lines.push(line.to_owned()),
        }
    }
    let others = variables.iter().zip(missing).filter(|(_, missing)| *missing);
    lines.extend(others.map(|((name, value), _)| format!("{prefix}{name}={value}")));
    lines.join("\n") + "\n"
}

/// Returns the last value of a variable in a file of `NAME=value` lines, without quotes.
pub fn variable<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    let mut values = text
        .split(['\n', '\r'])
        .filter_map(|line| line.trim().strip_prefix(name)?.trim_start().strip_prefix('='));
    values.next_back().map(|value| value.trim().trim_matches(['"', '\'']))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn new_network_uses_the_same_port_with_and_without_encryption() {
        let network = "172.17.0.0/16".parse().unwrap();
        for (encrypt, mtu) in [(true, None), (false, None), (true, Some(1400)), (false, Some(1400))] {
            let text = network_config(network, None, mtu, encrypt);
            assert_eq!(
                serde_json::from_str::<serde_json::Value>(&text).unwrap()["Backend"]["Datapath"],
                "rust"
            );
            let config = NetworkConfig::parse(&text).unwrap();
            assert!(text.contains(r#""PublishedPortsOnly": true"#));
            assert_eq!(
                (
                    config.network,
                    config.backend.is_encrypted(),
                    config.backend.encapsulation(network.family()).port()
                ),
                (network, encrypt, 8472)
            );
        }
    }

    #[test]
    fn a_new_network_may_have_both_families() {
        let [network, ipv6] = ["172.17.0.0/16", "fd00:17::/48"].map(|text| text.parse().unwrap());
        let config = NetworkConfig::parse(&network_config(network, Some(ipv6), None, true)).unwrap();
        assert_eq!((config.network, config.ipv6.unwrap().0), (network, ipv6));
        assert_eq!(config.backend.encapsulation(ipv6.family()).port(), 8472);
        assert_eq!(config.backend.underlays_of_ipv6(), [network.family()]);
        assert_eq!(
            (ipv4_network("172.17.0.0/16").unwrap(), ipv6_network("fd00:17::/48").unwrap()),
            (network, ipv6)
        );
        for wrong in ["fd00:17::/48", "10.0.0.0/30", "10.0.0.0"] {
            ipv4_network(wrong).unwrap_err();
        }
        for wrong in ["172.17.0.0/16", "fe80::/64", "::1"] {
            ipv6_network(wrong).unwrap_err();
        }
    }

    #[test]
    fn settings_keep_what_the_operator_wrote() {
        let example =
            "# This member.\nETCD_NAME=\"etcd01\"\nETCD_SNAPSHOT_COUNT=5000\n#ETCD_DEBUG=true\nETCD_NAME=x\n";
        let set =
            [("ETCD_NAME", "web1".to_owned()), ("ETCD_DEBUG", "false".to_owned()), ("NEW", "1".to_owned())];
        let changed = with_variables(example, "", &set);
        assert_eq!(
            changed,
            "# This member.\nETCD_NAME=web1\nETCD_SNAPSHOT_COUNT=5000\nETCD_DEBUG=false\nNEW=1\n"
        );
        assert_eq!(with_variables(&changed, "", &set), changed);
        assert_eq!(variable(&changed, "ETCD_NAME"), Some("web1"));
        assert_eq!(variable("A=\"b c\"\n#A=d", "A"), Some("b c"));
        let shell =
            with_variables("#export WEFT_CA_FILE=x\n", "export ", &[("WEFT_CA_FILE", "ca".to_owned())]);
        assert_eq!(shell, "export WEFT_CA_FILE=ca\n");
    }
}
