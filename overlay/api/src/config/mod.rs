//! Parses overlayd's configuration. This host's flags and environment variables become a [`Config`], and the
//! cluster-wide settings are in the [`network`] config. This module performs no I/O: the caller passes the
//! text.
//!
//! overlayd knows every flag of flanneld v0.10 and its successors, and ignores none. It either supports a
//! flag, or refuses it with an error that says what to do instead. An unsupported flag is accepted if its
//! value has no effect.
//!
//! Differences from flanneld:
//! - An invalid flag makes overlayd exit with a failure status. flanneld exits with 0.
//! - An environment variable whose value does not parse is an error. flanneld ignores the variable.
//! - A positional argument is an error. With `-ip-masq true`, flanneld skips all following flags.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use overlay_types::Family;
use regex::Regex;
use store_client::TlsFiles;
use weft_common::flags::{self, Flag, FlagError, Kind, Parsed};

pub use self::datapath::{DatapathOptions, WireGuardImplementation};
pub use self::discovery::{DEFAULT_DISCOVERY_SOCKET, DiscoveryOptions};
pub use self::dns::DEFAULT_CONTAINER_LIST;
pub use self::dns::DnsOptions;
pub(crate) use self::flag_table::FLAGS;
use self::flag_table::{ALIASES, UNSUPPORTED, flag, has_no_effect};
pub use self::help::usage;
pub use self::interface::InterfaceChoice;
pub use self::interface::public_ip_flag;
pub use self::kube::Prefix;
pub use self::kube::{ApiOptions, KubeOptions, NodeName};
use crate::wire::env::sibling_file;

mod datapath;
mod discovery;
mod dns;
mod flag_table;
mod help;
mod interface;
pub mod kube;
pub mod network;

/// The prefix of environment variables: `FLANNELD_ETCD_PREFIX` sets `-etcd-prefix`.
pub(crate) const ENV_PREFIX: &str = "FLANNELD";

/// The flags that run only one part of the daemon. Each is listed with the flags whose environment variables
/// that mode reads.
const PARTIAL_MODES: [(&str, &[&str]); 3] = [
    ("clean-up", &["subnet-file"]),
    ("firewall-only", &["subnet-file", "saved-subnet-file"]),
    (
        "dns-only",
        &[
            "subnet-file",
            "saved-subnet-file",
            "dns",
            "dns-upstream",
            "dns-resolv-conf",
            "containers-file",
            "discovery",
            "discovery-socket",
            "isolation-table-owner",
            "log-level",
            "log-format",
        ],
    ),
];

/// Everything the daemon needs to know from its command line and environment.
#[derive(Clone)]
#[allow(clippy::struct_excessive_bools, reason = "each bool is a command-line flag")]
pub struct Config {
    /// URLs of the store's members, as given.
    pub endpoints: Vec<String>,
    /// TLS files for the store.
    pub tls: TlsFiles,
    /// The user name and password for the store.
    pub login: Option<Login>,
    /// The key prefix, without a trailing slash. [`crate::keys::search::find`] locates it in the v2 or v3
    /// keyspace.
    pub prefix: String,
    /// Which etcd API to use.
    pub etcd_api: EtcdApi,
    /// The Kubernetes options, if `-kube-subnet-mgr` is set. The store settings are then unused.
    pub kube: Option<KubeOptions>,
    /// The API server that has the NetworkPolicies, if `-network-policy` is set without `-kube-subnet-mgr`.
    pub policy_api: Option<ApiOptions>,
    /// Whether to maintain a blackhole route for this host's subnet.
    pub blackhole_route: bool,
    /// How the external interface is chosen.
    pub interface: InterfaceChoice,
    /// The addresses to advertise instead of the interface's own, by family.
    pub public_ip: Option<IpAddr>,
    pub public_ipv6: Option<IpAddr>,
    /// Whether to maintain masquerade rules.
    pub ip_masq: bool,
    /// Whether masquerading chooses the source ports of UDP at random.
    pub random_ports: bool,
    /// Whether to maintain FORWARD accept rules.
    pub forward_rules: bool,
    /// Whether to accept the overlay's packets even where dockerd's rules would drop them.
    pub docker_forward_rules: bool,
    /// The interval between checks of the firewall rules.
    pub iptables_resync: Duration,
    /// Whether to keep other processes from changing the isolation tables.
    pub owns_isolation_tables: bool,
    /// Time between checks of the cloud's routes.
    pub cloud_resync: Duration,
    /// The path of `subnet.env`.
    pub subnet_file: PathBuf,
    /// The file that persists the subnet across reboots, if any.
    pub saved_subnet_file: Option<PathBuf>,
    /// The path of the CNI configuration for container runtimes, if one is to be written.
    pub cni_conf: Option<PathBuf>,
    /// The directory for overlayd's own copy of the CNI config list. It is used when overlayd is unprivileged
    /// and a root process writes `cni_conf`.
    pub cni_state_dir: Option<PathBuf>,
    /// How long before expiry the subnet lease is renewed.
    pub renew_margin: Duration,
    /// Whether this host turns its lease into a reservation.
    pub reserves_subnet: bool,
    /// The listen address of the health server, if it is enabled.
    pub healthz: Option<SocketAddr>,
    pub datapath: DatapathOptions,
    /// Whether to probe the paths to a few other hosts continuously.
    pub monitors_paths: bool,
    /// The DNS options, if DNS is enabled.
    pub dns: Option<DnsOptions>,
    /// The options of the discovery API, if it is enabled.
    pub discovery: Option<DiscoveryOptions>,
    /// The path of the status socket, if it is enabled.
    pub status_socket: Option<PathBuf>,
    pub log_level: tracing::Level,
    pub log_format: LogFormat,
    /// All settings except the password, formatted for the startup log line.
    settings: String,
}

/// Which of etcd's APIs is used. Each has a keyspace of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EtcdApi {
    /// Use the API whose keyspace contains the network.
    Auto,
    V2,
    V3,
}

/// A user and password. Has no `Debug`, so that it cannot end up in a log.
#[derive(Clone)]
pub struct Login {
    pub username: String,
    pub password: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogFormat {
    Text,
    /// One JSON object per line.
    Json,
}

/// The action that the command line selects.
pub enum Command {
    Run(Box<Config>),
    /// Restore the saved firewall rules and exit (`-firewall-only`).
    FirewallOnly(Box<Config>),
    /// Remove what overlayd has left in the kernel, and exit (`-clean-up`).
    CleanUp(Box<Config>),
    /// Run only the DNS server (`-dns-only`).
    DnsOnly(Box<Config>),
    Version,
    Help,
}

/// Why the command line or environment was refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UsageError {
    #[error(transparent)]
    Flag(#[from] FlagError),
    /// A flanneld flag that overlayd does not support.
    #[error("flag -{name} of flanneld is not supported by overlayd: {instead}")]
    Refused { name: &'static str, instead: &'static str },
    #[error(
        "unexpected argument {0:?}: all options are flags, and a boolean takes its value only as -flag=value"
    )]
    Argument(String),
    #[error("invalid value {value:?} for flag -{name}: {why}")]
    Value {
        name: &'static str,
        value: String,
        /// The problem with the value, and what is accepted instead.
        why: String,
    },
    /// The renewal margin is outside 1 to 1439. The message follows flanneld's.
    #[error("Invalid subnet-lease-renew-margin option, out of acceptable range: {0} (1 to 1439 minutes)")]
    RenewMargin(u64),
    /// The public IP address is invalid. The message follows flanneld's.
    #[error("invalid public IP address: {given} (flag {} requires an {family} \
        address)", public_ip_flag(*family))]
    PublicIp { given: String, family: Family },
    #[error("flag -{0} applies only to Kubernetes: add -kube-subnet-mgr, or remove the flag")]
    OnlyForKubernetes(&'static str),
    #[error(
        "flag -{0} applies only to Kubernetes: add -network-policy or -kube-subnet-mgr, or remove the flag"
    )]
    ApiUnused(&'static str),
    #[error("flag -network-policy needs the Kubernetes API: pass a kubeconfig with -kubeconfig-file")]
    NoApiServer,
    #[error(
        "flag -kube-subnet-mgr needs the name of this host's Node: set the variable NODE_NAME, or in a pod \
         POD_NAME and POD_NAMESPACE"
    )]
    NoNodeName,
    /// A certificate was given without its key, or a key without its certificate.
    #[error("flag -{given} needs -{missing} as well: a client certificate and its key must be set together")]
    TlsPair { given: &'static str, missing: &'static str },
}

/// Reads the command line (without the program's name) and the environment.
///
/// # Errors
/// Returns the first usage error, which names the flag or variable and the fix.
pub fn parse(args: &[String], env: &dyn Fn(&str) -> Option<String>) -> Result<Command, UsageError> {
    let known: Vec<Flag> = FLAGS
        .iter()
        .copied()
        .chain(UNSUPPORTED.iter().map(|(name, kind, _)| flag(name, *kind, "", "")))
        .collect();
    // The systemd units of the partial modes share the daemon's environment variables. An error in a variable
    // must not leave the host without firewall rules or DNS.
    let mode_flags =
        flags::parse_with_aliases(&known, ALIASES, ENV_PREFIX, args, &|_| None).map_or(&[][..], |given| {
            PARTIAL_MODES.iter().find(|(mode, _)| given.bool(mode)).map_or(&[], |(_, mode_flags)| mode_flags)
        });
    let needed_flags = known.iter().filter(|flag| mode_flags.contains(&flag.name));
    let used: Vec<String> = needed_flags.flat_map(|flag| flag.variables(ENV_PREFIX, ALIASES)).collect();
    let is_valid = |variable: &str| {
        let alone = |name: &str| if name == variable { env(name) } else { None };
        flags::parse_with_aliases(&known, ALIASES, ENV_PREFIX, args, &alone).is_ok()
    };
    let is_used = |variable: &str| {
        mode_flags.is_empty() || used.iter().any(|name| name == variable) && is_valid(variable)
    };
    let env = &|variable: &str| env(variable).filter(|_| is_used(variable));
    let parsed = match flags::parse_with_aliases(&known, ALIASES, ENV_PREFIX, args, env) {
        Err(FlagError::Help) => return Ok(Command::Help),
        other => other?,
    };
    if parsed.bool("version") {
        return Ok(Command::Version);
    }
    if let Some((name, _, instead)) = UNSUPPORTED.iter().find(|(name, ..)| !has_no_effect(&parsed, name)) {
        return Err(UsageError::Refused { name, instead });
    }
    if let Some(argument) = parsed.rest().first() {
        return Err(UsageError::Argument(argument.clone()));
    }
    let command = if parsed.bool("clean-up") {
        Command::CleanUp
    } else if parsed.bool("firewall-only") {
        Command::FirewallOnly
    } else if parsed.bool("dns-only") {
        Command::DnsOnly
    } else {
        Command::Run
    };
    build_config(&parsed, env).map(|config| command(Box::new(config)))
}

fn build_config(parsed: &Parsed, env: &dyn Fn(&str) -> Option<String>) -> Result<Config, UsageError> {
    let kube = kube::options(parsed, env)?;
    let raw = text(parsed, "etcd-endpoints").split(',').map(str::trim);
    let endpoints: Vec<String> = raw.filter(|s| !s.is_empty()).map(str::to_owned).collect();
    if endpoints.is_empty() && kube.is_none() {
        return Err(invalid_value(
            "etcd-endpoints",
            "",
            "needs the URL of a store member; check for an unset variable",
        ));
    }
    // Reject credentials here, before the endpoints are logged at startup. The error omits the password too.
    if let Some((_, host)) = endpoints.iter().find_map(|e| e.rsplit_once('@')) {
        return Err(invalid_value(
            "etcd-endpoints",
            &format!("...@{host}"),
            "the URL must not contain credentials: pass -etcd-username and -etcd-password",
        ));
    }
    if let Some(bad) = endpoints.iter().find(|e| !(e.starts_with("http://") || e.starts_with("https://"))) {
        return Err(invalid_value(
            "etcd-endpoints",
            bad,
            "every endpoint must be a URL that starts with http:// or https://",
        ));
    }
    let margin_minutes = number(parsed, "subnet-lease-renew-margin", u64::MAX)?;
    if !(1..=1439).contains(&margin_minutes) {
        return Err(UsageError::RenewMargin(margin_minutes));
    }
    let public_ip = |family| {
        let raw = parsed.value(public_ip_flag(family).trim_start_matches('-'));
        let parsed_ip = raw.map(|text| {
            let address = text.parse().ok().filter(|address| Family::of(*address) == family);
            address.ok_or_else(|| UsageError::PublicIp { given: text.to_owned(), family })
        });
        parsed_ip.transpose()
    };
    let interval = |flag| match number(parsed, flag, 86_400)? {
        0 => Err(invalid_value(flag, "0", "must be 1 to 86400 seconds")),
        seconds => Ok(Duration::from_secs(seconds)),
    };
    let (log_level, log_format) = logging(parsed)?;
    Ok(Config {
        endpoints,
        tls: tls(parsed)?,
        login: parsed.value("etcd-username").map(|username| Login {
            username: username.to_owned(),
            password: text(parsed, "etcd-password").to_owned(),
        }),
        prefix: text(parsed, "etcd-prefix").trim_end_matches('/').to_owned(),
        etcd_api: etcd_api(parsed)?,
        kube,
        policy_api: kube::policy_api(parsed, env)?,
        blackhole_route: parsed.bool("ip-blackhole-route"),
        interface: interface(parsed)?,
        public_ip: public_ip(Family::V4)?,
        public_ipv6: public_ip(Family::V6)?,
        ip_masq: parsed.bool("ip-masq"),
        random_ports: !parsed.bool("ip-masq-fully-random-disable"),
        forward_rules: parsed.bool("iptables-forward-rules"),
        docker_forward_rules: parsed.bool("iptables-forward-rules") && parsed.bool("docker-forward-rules"),
        owns_isolation_tables: parsed.bool("isolation-table-owner"),
        iptables_resync: interval("iptables-resync")?,
        cloud_resync: interval("cloud-resync")?,
        subnet_file: PathBuf::from(text(parsed, "subnet-file")),
        saved_subnet_file: parsed
            .value("saved-subnet-file")
            .map(|file| saved_subnet_file(file, Path::new(text(parsed, "subnet-file")))),
        cni_conf: cni_conf(parsed)?,
        cni_state_dir: parsed.value("cni-state-dir").map(PathBuf::from),
        renew_margin: Duration::from_secs(margin_minutes * 60),
        reserves_subnet: parsed.bool("reserve-subnet"),
        healthz: healthz(parsed)?,
        datapath: datapath::options(parsed)?,
        monitors_paths: parsed.bool("monitor-paths"),
        dns: dns::options(parsed)?,
        discovery: discovery::usable_options(parsed)?,
        status_socket: datapath::status_socket(parsed),
        log_level,
        log_format,
        settings: settings(parsed),
    })
}

impl Config {
    /// The address of this family to advertise, if one was given.
    pub fn public_ip(&self, family: Family) -> Option<IpAddr> {
        match family {
            Family::V4 => self.public_ip,
            Family::V6 => self.public_ipv6,
        }
    }

    /// Returns whether `-network-policy` is set.
    pub fn enforces_policies(&self) -> bool {
        self.policy_api.is_some() || self.kube.as_ref().is_some_and(|kube| kube.enforces_policies)
    }

    /// Returns the path of WireGuard's private key. In Kubernetes this is the file that flanneld uses, so
    /// that a Node can be rolled back to flanneld.
    pub fn key_file(&self) -> PathBuf {
        if self.kube.is_some() {
            self.subnet_file.with_file_name("wgkey")
        } else {
            self.persistent_file("wgkey")
        }
    }

    /// Returns the path of a per-network file in the directory of `subnet.env`.
    pub fn runtime_file(&self, suffix: &str) -> PathBuf {
        sibling_file(&self.subnet_file, suffix)
    }

    /// Returns the path of a per-network file that should survive a reboot. Without `-saved-subnet-file`, the
    /// file is next to `subnet.env`.
    pub fn persistent_file(&self, suffix: &str) -> PathBuf {
        sibling_file(self.saved_subnet_file.as_ref().unwrap_or(&self.subnet_file), suffix)
    }
}

/// Resolves `-saved-subnet-file`. A `value` that ends with a slash is a directory, in which each network's
/// file has the same name as its `subnet.env`.
fn saved_subnet_file(value: &str, subnet_file: &Path) -> PathBuf {
    match subnet_file.file_name() {
        Some(name) if value.ends_with('/') => Path::new(value).join(name),
        _ => PathBuf::from(value),
    }
}

/// Reads `-cni-conf`, which must end in `.conflist`. Runtimes ignore files with other extensions, or read
/// them as the configuration of a single plugin.
fn cni_conf(parsed: &Parsed) -> Result<Option<PathBuf>, UsageError> {
    match parsed.value("cni-conf") {
        Some(path) if !path.ends_with(".conflist") => Err(invalid_value(
            "cni-conf",
            path,
            "must be a file that ends in .conflist, such as /etc/cni/net.d/10-weft.conflist",
        )),
        path => Ok(path.map(PathBuf::from)),
    }
}

fn text<'a>(parsed: &'a Parsed, name: &str) -> &'a str {
    parsed.value(name).unwrap_or_default()
}

fn invalid_value(name: &'static str, value: &str, why: &str) -> UsageError {
    UsageError::Value { name, value: value.to_owned(), why: why.to_owned() }
}

fn number(parsed: &Parsed, name: &'static str, max: u64) -> Result<u64, UsageError> {
    let value = text(parsed, name);
    match value.parse() {
        Ok(n) if n <= max => Ok(n),
        Ok(_) => Err(invalid_value(name, value, &format!("must be at most {max}"))),
        // Use Go's error message, which flanneld's users know.
        Err(_) => Err(FlagError::invalid_number(name, value).into()),
    }
}

fn tls(parsed: &Parsed) -> Result<TlsFiles, UsageError> {
    let file = |name: &str| parsed.value(name).map(PathBuf::from);
    let files = TlsFiles { ca: file("etcd-cafile"), cert: file("etcd-certfile"), key: file("etcd-keyfile") };
    match (&files.cert, &files.key) {
        (Some(_), None) => Err(UsageError::TlsPair { given: "etcd-certfile", missing: "etcd-keyfile" }),
        (None, Some(_)) => Err(UsageError::TlsPair { given: "etcd-keyfile", missing: "etcd-certfile" }),
        _ => Ok(files),
    }
}

fn etcd_api(parsed: &Parsed) -> Result<EtcdApi, UsageError> {
    match text(parsed, "etcd-api") {
        "auto" => Ok(EtcdApi::Auto),
        "2" => Ok(EtcdApi::V2),
        "3" => Ok(EtcdApi::V3),
        other => Err(invalid_value("etcd-api", other, "must be auto, 2 or 3")),
    }
}

fn interface(parsed: &Parsed) -> Result<InterfaceChoice, UsageError> {
    let regex = |text: &str| {
        Regex::new(text)
            .map_err(|e| invalid_value("iface-regex", text, &format!("not a regular expression: {e}")))
    };
    let can_reach = parsed.value("iface-can-reach");
    Ok(InterfaceChoice {
        names: parsed.values("iface").into_iter().map(str::to_owned).collect(),
        regexes: parsed.values("iface-regex").into_iter().map(regex).collect::<Result<_, _>>()?,
        can_reach: can_reach
            .map(|s| s.parse().map_err(|_| invalid_value("iface-can-reach", s, "must be an IP address")))
            .transpose()?,
    })
}

fn healthz(parsed: &Parsed) -> Result<Option<SocketAddr>, UsageError> {
    let port = number(parsed, "healthz-port", u64::from(u16::MAX))?;
    let ip = text(parsed, "healthz-ip");
    let ip: IpAddr = ip.parse().map_err(|_| invalid_value("healthz-ip", ip, "must be an IP address"))?;
    Ok(u16::try_from(port).ok().filter(|p| *p > 0).map(|p| SocketAddr::new(ip, p)))
}

fn logging(parsed: &Parsed) -> Result<(tracing::Level, LogFormat), UsageError> {
    let level = text(parsed, "log-level");
    let level: tracing::Level = level
        .parse()
        .map_err(|_| invalid_value("log-level", level, "must be error, warn, info, debug or trace"))?;
    let level = level.max(match number(parsed, "v", u64::MAX)? {
        0 => tracing::Level::ERROR,
        1..=3 => tracing::Level::DEBUG,
        _ => tracing::Level::TRACE,
    });
    match text(parsed, "log-format") {
        "text" => Ok((level, LogFormat::Text)),
        "json" => Ok((level, LogFormat::Json)),
        other => Err(invalid_value("log-format", other, "must be text or json")),
    }
}

/// Formats all settings except the password for the startup log line.
fn settings(parsed: &Parsed) -> String {
    let logged_flags = FLAGS
        .iter()
        .filter(|flag| !["etcd-password", "version"].contains(&flag.name))
        .filter(|flag| PARTIAL_MODES.iter().all(|(mode, _)| *mode != flag.name));
    let setting = |flag: &Flag| match flag.kind {
        Kind::List => format!("{}={}", flag.name, parsed.values(flag.name).join(",")),
        Kind::Bool | Kind::Value => format!("{}={}", flag.name, text(parsed, flag.name)),
    };
    logged_flags.map(setting).collect::<Vec<_>>().join(" ")
}

impl fmt::Display for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.settings)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests;
