//! Reads a running daemon's settings from its arguments and environment. The tables list the flags that an
//! adoption can handle, and a test compares them with the daemons' own.

use std::collections::BTreeMap;

use anyhow::ensure;
use weft_common::flags::{self, Alias, Flag, Kind};

use crate::cluster::{files, service::Service};

/// What an adoption does with a flag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Treatment {
    /// The value is carried over.
    Kept,
    /// The value is carried over if it is one of these. Another one would not work with the packaged unit.
    Only(&'static [&'static str]),
    /// `cli cluster` chooses the value. The text is the one that the packaged unit sets, if it sets one.
    Managed(Option<&'static str>),
}

use Kind::{Bool, List, Value};
use Treatment::{Kept, Managed, Only};

type Row = (&'static str, Kind, Treatment);

const SERVER: Treatment = Managed(Some("/etc/weft/ssl/server.pem"));
const SERVER_KEY: Treatment = Managed(Some("/etc/weft/ssl/server-key.pem"));
const CA: Treatment = Managed(Some(files::CA));
const LOG_STREAMS: Treatment = Only(&["default", "stderr", "stdout"]);

/// The directory in which the packaged unit of overlayd keeps its state.
pub const OVERLAYD_STATE: &str = "/var/lib/weft/overlay/";

const STORE: &[Row] = &[
    ("data-dir", Value, Managed(Some(files::DATA))),
    ("cert-file", Value, SERVER),
    ("key-file", Value, SERVER_KEY),
    ("trusted-ca-file", Value, CA),
    ("client-cert-auth", Bool, Managed(None)),
    ("peer-cert-file", Value, SERVER),
    ("peer-key-file", Value, SERVER_KEY),
    ("peer-trusted-ca-file", Value, CA),
    ("peer-client-cert-auth", Bool, Managed(Some("true"))),
    ("initial-advertise-peer-urls", Value, Managed(None)),
    ("initial-cluster", Value, Managed(None)),
    ("initial-cluster-state", Value, Managed(None)),
    ("auth-token", Value, Only(&["simple"])),
    ("client-crl-file", Value, Only(&[files::CRL])),
    ("peer-crl-file", Value, Only(&[files::CRL])),
    ("log-output", Value, LOG_STREAMS),
    ("log-outputs", Value, LOG_STREAMS),
    ("proxy", Value, Only(&["off"])),
    ("advertise-client-urls", Value, Kept),
    ("allow-clients-without-cert", Bool, Kept),
    ("auth-token-ttl", Value, Kept),
    ("auto-compaction-mode", Value, Kept),
    ("auto-compaction-retention", Value, Kept),
    ("bcrypt-cost", Value, Kept),
    ("cipher-suites", Value, Kept),
    ("cors", Value, Kept),
    ("debug", Bool, Kept),
    ("election-timeout", Value, Kept),
    ("enable-grpc-gateway", Bool, Kept),
    ("enable-pprof", Bool, Kept),
    ("enable-v2", Bool, Kept),
    ("experimental-corrupt-check-time", Value, Kept),
    ("experimental-enable-lease-checkpoint", Bool, Kept),
    ("experimental-max-learners", Value, Kept),
    ("experimental-watch-progress-notify-interval", Value, Kept),
    ("experimental-warning-apply-duration", Value, Kept),
    ("experimental-warning-unary-request-duration", Value, Kept),
    ("feature-gates", Value, Kept),
    ("heartbeat-interval", Value, Kept),
    ("host-whitelist", Value, Kept),
    ("initial-cluster-token", Value, Kept),
    ("listen-client-http-urls", Value, Kept),
    ("listen-client-urls", Value, Kept),
    ("listen-metrics-urls", Value, Kept),
    ("listen-peer-urls", Value, Kept),
    ("log-format", Value, Kept),
    ("log-level", Value, Kept),
    ("log-package-levels", Value, Kept),
    ("logger", Value, Kept),
    ("max-concurrent-streams", Value, Kept),
    ("max-request-bytes", Value, Kept),
    ("max-snapshots", Value, Kept),
    ("max-txn-ops", Value, Kept),
    ("max-wals", Value, Kept),
    ("metrics", Value, Kept),
    ("mirror-overlay", Value, Kept),
    ("name", Value, Kept),
    ("pre-vote", Bool, Kept),
    ("quota-backend-bytes", Value, Kept),
    ("reported-version", Value, Kept),
    ("snapshot-count", Value, Kept),
    ("stalled-client-timeout", Value, Kept),
    ("strict-reconfig-check", Bool, Kept),
    ("tls-max-version", Value, Kept),
    ("tls-min-version", Value, Kept),
    ("v2-deprecation", Value, Kept),
    // The store accepts these without effect.
    ("backend-batch-interval", Value, Kept),
    ("backend-batch-limit", Value, Kept),
    ("backend-bbolt-freelist-type", Value, Kept),
    ("compact-hash-check-enabled", Bool, Kept),
    ("compact-hash-check-time", Value, Kept),
    ("compaction-batch-limit", Value, Kept),
    ("grpc-keepalive-interval", Value, Kept),
    ("grpc-keepalive-min-time", Value, Kept),
    ("grpc-keepalive-timeout", Value, Kept),
    ("initial-corrupt-check", Bool, Kept),
    ("initial-election-tick-advance", Bool, Kept),
    ("memory-mlock", Bool, Kept),
    ("snapshot-catchup-entries", Value, Kept),
    ("socket-reuse-address", Bool, Kept),
    ("socket-reuse-port", Bool, Kept),
];

/// The flags that have lost the prefix `experimental-` in some release of etcd. The store takes both names.
const STORE_ALIASES: &[Alias] = &[
    Alias { name: "experimental-backend-bbolt-freelist-type", flag: "backend-bbolt-freelist-type" },
    Alias { name: "experimental-compact-hash-check-enabled", flag: "compact-hash-check-enabled" },
    Alias { name: "experimental-compact-hash-check-time", flag: "compact-hash-check-time" },
    Alias { name: "experimental-compaction-batch-limit", flag: "compaction-batch-limit" },
    Alias { name: "experimental-initial-corrupt-check", flag: "initial-corrupt-check" },
    Alias { name: "experimental-memory-mlock", flag: "memory-mlock" },
    Alias { name: "experimental-snapshot-catchup-entries", flag: "snapshot-catchup-entries" },
    Alias { name: "corrupt-check-time", flag: "experimental-corrupt-check-time" },
    Alias { name: "max-learners", flag: "experimental-max-learners" },
    Alias { name: "warning-apply-duration", flag: "experimental-warning-apply-duration" },
    Alias { name: "warning-unary-request-duration", flag: "experimental-warning-unary-request-duration" },
    Alias { name: "watch-progress-notify-interval", flag: "experimental-watch-progress-notify-interval" },
];

const OVERLAYD: &[Row] = &[
    ("etcd-endpoints", Value, Managed(None)),
    ("etcd-cafile", Value, CA),
    ("etcd-certfile", Value, Managed(Some("/etc/weft/ssl/overlay.pem"))),
    ("etcd-keyfile", Value, Managed(Some("/etc/weft/ssl/overlay-key.pem"))),
    ("kubeconfig-file", Value, Managed(None)),
    ("saved-subnet-file", Value, Managed(Some(OVERLAYD_STATE))),
    ("cni-conf", Value, Only(&[files::CNI_CONF[1]])),
    ("cni-state-dir", Value, Only(&["/var/lib/weft/cni"])),
    ("subnet-file", Value, Only(&[files::SUBNET_ENV])),
    ("datapath", Value, Kept),
    ("datapath-cpus", Value, Kept),
    ("datapath-fast-path", Bool, Kept),
    ("datapath-fast-path-external", Bool, Kept),
    ("datapath-flows", Value, Kept),
    ("datapath-queues", Value, Kept),
    ("datapath-source-check", Bool, Kept),
    ("datapath-spin-us", Value, Kept),
    ("datapath-user-space", Bool, Kept),
    ("discovery", Value, Kept),
    ("dns", Bool, Kept),
    ("dns-resolv-conf", Value, Kept),
    ("dns-upstream", List, Kept),
    ("docker-forward-rules", Bool, Kept),
    ("etcd-api", Value, Kept),
    ("etcd-password", Value, Kept),
    ("etcd-prefix", Value, Kept),
    ("etcd-username", Value, Kept),
    ("healthz-ip", Value, Kept),
    ("healthz-port", Value, Kept),
    ("iface", List, Kept),
    ("iface-can-reach", Value, Kept),
    ("iface-regex", List, Kept),
    ("ip-blackhole-route", Bool, Kept),
    ("ip-masq", Bool, Kept),
    ("ip-masq-fully-random-disable", Bool, Kept),
    ("iptables-forward-rules", Bool, Kept),
    ("iptables-resync", Value, Kept),
    ("isolation-table-owner", Bool, Kept),
    ("kube-api-url", Value, Kept),
    ("log-format", Value, Kept),
    ("log-level", Value, Kept),
    ("monitor-paths", Bool, Kept),
    ("network-policy", Bool, Kept),
    ("public-ip", Value, Kept),
    ("public-ipv6", Value, Kept),
    ("reserve-subnet", Bool, Kept),
    ("subnet-lease-renew-margin", Value, Kept),
    ("v", Value, Kept),
    ("wireguard-implementation", Value, Kept),
];

const OVERLAYD_ALIASES: &[Alias] = &[
    Alias { name: "names", flag: "dns" },
    Alias { name: "names-upstream", flag: "dns-upstream" },
    Alias { name: "names-resolv-conf", flag: "dns-resolv-conf" },
    Alias { name: "datapath-shortcut", flag: "datapath-fast-path" },
    Alias { name: "datapath-shortcut-outside", flag: "datapath-fast-path-external" },
];

/// A daemon's flags, their aliases, and the prefix of their variables.
fn table(service: Service) -> (&'static [Row], &'static [Alias], &'static str) {
    match service {
        Service::Store => (STORE, STORE_ALIASES, "ETCD"),
        Service::Overlayd => (OVERLAYD, OVERLAYD_ALIASES, "FLANNELD"),
    }
}

fn treatment(service: Service, flag: &str) -> Option<Treatment> {
    let (rows, ..) = table(service);
    rows.iter().find(|(name, ..)| *name == flag).map(|(.., treatment)| *treatment)
}

/// Returns the first two numbers of a version, such as `(3, 4)` for `3.4.23`.
pub fn minor_version(version: &str) -> Option<(u32, u32)> {
    let mut numbers = version.split('.').map(str::parse::<u32>);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

/// Checks that this release of etcd or flanneld can be replaced.
///
/// # Errors
/// Fails for an old release, and for one of etcd whose data may have an unknown format.
pub fn check_foreign_version(service: Service, version: &str) -> anyhow::Result<()> {
    let minor = minor_version(version);
    match service {
        Service::Store => ensure!(
            (Some((3, 2))..=Some((3, 8))).contains(&minor),
            "it is etcd {version}, and the adoption takes etcd 3.2 to 3.8: see `cli help migration`"
        ),
        // A build without a release tag has no version.
        Service::Overlayd => ensure!(
            minor.is_none_or(|minor| minor >= (0, 10)),
            "its version is {version}, and the adoption takes flanneld from 0.10 on and overlayd from 0.8 \
             on: replace it, as in `cli help migration`"
        ),
    }
    Ok(())
}

/// Returns the flags that name a daemon's CA files.
pub fn ca_flags(service: Service) -> &'static [&'static str] {
    match service {
        Service::Store => &["trusted-ca-file", "peer-trusted-ca-file"],
        Service::Overlayd => &["etcd-cafile"],
    }
}

/// Returns the environment variable that sets a flag.
pub fn variable(service: Service, flag: &str) -> String {
    let (.., prefix) = table(service);
    format!("{prefix}_{}", flag.to_uppercase().replace('-', "_"))
}

/// Returns whether an adoption carries this flag's value over.
pub fn is_kept(service: Service, flag: &str) -> bool {
    matches!(treatment(service, flag), Some(Kept | Only(_)))
}

/// Returns the value that the packaged unit gives a flag which `cli cluster` manages.
pub fn packaged_value(service: Service, flag: &str) -> Option<&'static str> {
    if let Some(Managed(value)) = treatment(service, flag) { value } else { None }
}

/// Returns the values of the flags that are set. `may_ignore` decides about each variable that sets no flag
/// of the tables.
///
/// # Errors
/// Returns each setting that cannot be carried over, without its value, which may be a secret.
pub fn read(
    service: Service,
    args: &[String],
    environment: &BTreeMap<String, String>,
    may_ignore: impl Fn(&str) -> bool,
) -> Result<BTreeMap<String, String>, Vec<String>> {
    let (rows, aliases, prefix) = table(service);
    let known: Vec<Flag> =
        rows.iter().map(|&(name, kind, _)| Flag { name, kind, default: "", help: "" }).collect();

    let is_known = |name: &&str| {
        known.iter().any(|flag| flag.name == *name) || aliases.iter().any(|alias| alias.name == *name)
    };
    let given =
        args.iter().filter_map(|arg| arg.strip_prefix('-')?.trim_start_matches('-').split('=').next());
    let mut refused: Vec<String> =
        given.filter(|name| !is_known(name)).map(|name| format!("--{name}")).collect();

    let variables: Vec<String> = known.iter().flat_map(|flag| flag.variables(prefix, aliases)).collect();
    for (name, value) in environment {
        if !value.is_empty() && !variables.contains(name) && !may_ignore(name) {
            refused.push(name.clone());
        }
    }
    if !refused.is_empty() {
        return Err(refused);
    }

    let parsed =
        flags::parse_with_aliases(&known, aliases, prefix, args, &|name| environment.get(name).cloned());
    let Some(parsed) = parsed.ok().filter(|parsed| parsed.rest().is_empty()) else {
        return Err(vec!["its command line".to_owned()]);
    };

    let mut values = BTreeMap::new();
    for &(name, _, treatment) in rows {
        match (&parsed.values(name)[..], treatment) {
            ([], _) => {}
            ([value], Only(allowed)) if !allowed.contains(value) => {
                refused.push(format!("--{name} with a value other than {}", allowed.join(" or ")));
            }
            ([value], _) if value.contains(|letter: char| letter == '\'' || letter.is_control()) => {
                refused.push(format!("--{name} with a quotation mark or a control character"));
            }
            ([value], _) => drop(values.insert(name.to_owned(), (*value).to_owned())),
            // A variable holds only one value.
            (_, _) => refused.push(format!("a repeated --{name}")),
        }
    }
    if refused.is_empty() { Ok(values) } else { Err(refused) }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn read_overlayd(args: &str, environment: &[(&str, &str)]) -> Result<Vec<String>, Vec<String>> {
        let args: Vec<String> = args.split(' ').map(str::to_owned).collect();
        let environment = environment.iter().map(|&(name, value)| (name.into(), value.into())).collect();
        let values = read(Service::Overlayd, &args, &environment, |name| name == "PATH")?;
        Ok(values.iter().map(|(name, value)| format!("{name}={value}")).collect())
    }

    #[test]
    fn flags_override_variables_and_aliases_are_resolved() {
        let environment = [("FLANNELD_IFACE", "eth1"), ("FLANNELD_NAMES", "true"), ("PATH", "/bin")];
        let values = read_overlayd("--ip-masq -iface eth0", &environment).unwrap();
        assert_eq!(values, ["dns=true", "iface=eth0", "ip-masq=true"]);
    }

    #[test]
    fn every_other_setting_is_named_without_its_value() {
        let environment = [("WIREGUARD_KEY_FILE", "/key"), ("FLANNELD_SITE", "home"), ("EMPTY", "")];
        assert_eq!(
            read_overlayd("-kube-subnet-mgr --new=secret", &environment).unwrap_err(),
            ["--kube-subnet-mgr", "--new", "FLANNELD_SITE", "WIREGUARD_KEY_FILE"]
        );
        assert_eq!(
            read_overlayd("-iface a -iface b -subnet-file /blue", &[]).unwrap_err(),
            ["--subnet-file with a value other than /run/flannel/subnet.env", "a repeated --iface"]
        );
    }

    #[test]
    fn only_known_releases_of_etcd_and_flanneld_are_replaced() {
        for (service, version, expected) in [
            (Service::Store, "3.1.20", false),
            (Service::Store, "3.2.12", true),
            (Service::Store, "3.8.0-alpha.0", true),
            (Service::Store, "3.10.0", false),
            (Service::Store, "dev", false),
            (Service::Overlayd, "0.9.1", false),
            (Service::Overlayd, "0.10.0", true),
            (Service::Overlayd, "0.29.0", true),
        ] {
            assert_eq!(check_foreign_version(service, version).is_ok(), expected, "{version}");
        }
    }

    /// The reference is generated from the daemons' flag tables.
    #[test]
    fn tables_agree_with_the_daemons_and_the_packaged_units() {
        for service in [Service::Store, Service::Overlayd] {
            let path = format!("../../docs/reference/generated/{}.md", service.name());
            let reference = std::fs::read_to_string(path).unwrap();
            let (_, without_effect) = reference.split_once("Accepted without effect:").unwrap();
            let without_effect: Vec<&str> = without_effect.split([',', ' ', '\n']).collect();
            let (rows, aliases, _) = table(service);

            for &(name, kind, _) in rows {
                let line = format!("\n  --{name}{}\n", if kind == Bool { "" } else { " VALUE" });
                assert!(reference.contains(&line) || without_effect.contains(&name), "{name}");
            }
            for Alias { name, flag } in aliases {
                let [stable, other] = [name, flag].map(|name| name.trim_start_matches("experimental-"));
                let is_listed = reference.contains(&format!("--{name}\n        same as --{flag}\n"));
                assert!(is_listed || stable == other, "{name}");
            }

            for systemd in [219, files::MIN_SYSTEMD_VERSION] {
                let path = format!("/usr/lib/systemd/system/{}.service", service.name());
                let (_, unit) =
                    files::package_files(systemd).into_iter().find(|file| file.0 == path).unwrap();
                for (name, ..) in rows {
                    let Some(value) = packaged_value(service, name) else { continue };
                    assert!(unit.contains(&format!("{}={value}", variable(service, name))), "{name}");
                }
            }
        }
    }
}
