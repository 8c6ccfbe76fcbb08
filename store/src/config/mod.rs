//! Turns etcd's flags and `ETCD_*` variables into a checked [`Config`].
//!
//! The only I/O is reading the configuration file. Errors that etcd also reports use etcd's wording. An
//! unsupported flag is rejected by name, and a flag without effect is logged. A flag that affects membership
//! or access control is never ignored.

mod cluster;
pub mod file;
mod gates;
mod help;
mod jwt;
mod ports;
mod proxy;
mod registry;
mod table;
mod tls;
mod url;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use weft_common::duration;
use weft_common::flags::{self, FlagError, Parsed, Source};

pub use self::cluster::{Discovery, parse_cluster};
pub use self::gates::FeatureGates;
pub use self::help::usage;
pub use self::jwt::Jwt;
pub use self::proxy::ProxySettings;
pub use self::registry::Registry;
pub(crate) use self::table::{takes_value, without_secrets};
pub use self::tls::{ImpliedAuth, Tls};
use self::tls::{both_tls, check_peer_ca, check_scheme, security_warnings};
pub use self::url::{Scheme, Url, UrlError};
use crate::keyspace::v3::retention::Retention;
use crate::logging::outputs::LogOutput;
use crate::state_machine::mirror::Prefix;
use crate::wire::version::EtcdVersion;

/// A configuration error that prevents the store from starting.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// The command line or environment cannot be read.
    #[error(transparent)]
    Flag(#[from] FlagError),
    /// A flag of etcd's that this store does not support.
    #[error("--{name}: not supported by this store: {hint}")]
    Unsupported {
        name: &'static str,
        /// An explanation or an alternative.
        hint: &'static str,
    },
    /// An argument that is not a flag.
    #[error("'{0}' {problem}", problem = stray_argument_problem(.0))]
    Stray(String),
    /// A value that cannot be used.
    #[error("--{name}: {why}")]
    Value {
        name: &'static str,
        /// The reason why the value is invalid.
        why: String,
    },
    /// Settings that contradict each other.
    #[error("{0}")]
    Conflict(String),
}

/// Returns the rest of the sentence that explains an argument that is not a flag.
fn stray_argument_problem(arg: &str) -> &'static str {
    match arg {
        "grpc-proxy" => {
            "is not supported: run etcd's own `etcd grpc-proxy` in front of the store, or use \
             `store gateway start` to forward connections"
        }
        "true" | "false" => "is not a valid flag: write = before it, as in --enable-v2=false",
        _ => "is not a valid flag",
    }
}

impl ConfigError {
    /// Returns the exit code. As in etcd, it is 2 for an unparsable command line and 1 for invalid values.
    pub fn exit_code(&self) -> u8 {
        match self {
            ConfigError::Flag(_) | ConfigError::Unsupported { .. } => 2,
            ConfigError::Value { .. } | ConfigError::Conflict(_) | ConfigError::Stray(_) => 1,
        }
    }
}

/// The action that the command line selects.
#[derive(Debug)]
pub enum Invocation {
    Run(Box<Config>),
    Version(EtcdVersion),
    Help,
}

/// The format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogFormat {
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}

/// The validated configuration of a store member or proxy.
#[derive(Debug)]
pub struct Config {
    /// This member's name.
    pub name: String,
    /// The data directory.
    pub data_dir: PathBuf,
    /// Where the raft log is kept if not below `data_dir`.
    pub wal_dir: Option<PathBuf>,
    /// The URLs to listen on for peers.
    pub listen_peer: Vec<Url>,
    /// The URLs to listen on for clients.
    pub listen_client: Vec<Url>,
    /// The URLs that serve only metrics and health checks.
    pub listen_metrics: Vec<Url>,
    /// The peer URLs that this member advertises; sorted.
    pub advertise_peer: Vec<Url>,
    /// The client URLs that this member advertises; sorted.
    pub advertise_client: Vec<Url>,
    /// The members of a new cluster: name and peer URLs.
    pub initial_cluster: BTreeMap<String, Vec<Url>>,
    /// The discovery method for the initial members, if `--initial-cluster` is not used.
    pub discovery: Option<Discovery>,
    /// The settings for running as a proxy.
    pub proxy: ProxySettings,
    /// The cluster token, from which the ids of a new cluster are derived.
    pub token: String,
    /// Whether the cluster exists already.
    pub existing: bool,
    /// Whether this member starts a one-member cluster with its existing data.
    pub force_new_cluster: bool,
    /// Peer URLs that the member list does not have yet, by member name.
    pub extra_peer_urls: BTreeMap<String, Vec<Url>>,
    /// Time between a leader's heartbeats; also raft's tick.
    pub heartbeat: Duration,
    /// Time without a leader before an election.
    pub election: Duration,
    /// Applied entries between compactions of the log.
    pub snapshot_count: u64,
    /// The interval at which members compare their states, or `None` if the check is disabled.
    pub check_period: Option<Duration>,
    /// Time in which a client must read at least one byte of a pending response.
    pub stall_timeout: Duration,
    /// The optional features that `--feature-gates` enables.
    pub gates: FeatureGates,
    /// The stream limit of an HTTP/2 connection, or `None` if the member chooses it.
    pub max_streams: Option<u32>,
    /// Whether the v2 API is served.
    pub v2: V2Support,
    /// Settings of the v3 API.
    pub v3: V3,
    /// The version of etcd that clients see.
    pub reported_version: EtcdVersion,
    /// The prefix of the overlay network that is mirrored between the keyspaces, if any.
    pub mirror: Option<Prefix>,
    /// The `Host` allowlist, in addition to `localhost`. `*` allows any name.
    pub hosts: Vec<String>,
    /// The listeners that enforce `hosts`.
    pub host_check: HostCheck,
    /// The allowed CORS origins. `*` allows all.
    pub origins: Vec<String>,
    /// Whether to refuse the removal of a member when too few of the others are connected.
    pub strict_reconfig: bool,
    /// The maximum number of learners, or `None` for no limit.
    pub max_learners: Option<usize>,
    /// The TLS settings for client connections.
    pub client_tls: Tls,
    /// TLS between members.
    pub peer_tls: Tls,
    /// The settings for JSON web tokens, if those are used.
    pub jwt: Option<Jwt>,
    /// A `tracing` filter, such as `info` or `debug`.
    pub log_level: String,
    /// The log format.
    pub log_format: LogFormat,
    /// The log destinations.
    pub log_outputs: BTreeSet<LogOutput>,
    /// The file of the audit log, if there is one.
    pub audit_log: Option<PathBuf>,
    /// The durations above which a request is logged.
    pub slow: SlowThresholds,
    /// Messages about the configuration, to be logged once logging is set up.
    pub notes: Vec<Note>,
}

/// The `http` listeners that reject requests for unknown host names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HostCheck {
    Loopback,
    /// All of them, as in etcd with `--host-whitelist`.
    Everywhere,
}

/// Whether the v2 API is served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum V2Support {
    Served,
    /// The v2 paths are not served.
    Off,
}

/// The shortest interval between progress notifications, as in etcd.
const MIN_PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// Settings of the v3 API.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct V3 {
    /// Whether the JSON gateway is enabled.
    pub gateway: bool,
    /// The interval between progress notifications, for watches that ask for them.
    pub progress: Duration,
    pub max_request_bytes: usize,
    /// The maximum number of operations in a transaction.
    pub max_txn_ops: usize,
    /// The size limit on disk, in bytes; `None` for no limit.
    pub quota_bytes: Option<u64>,
    /// The history retention for auto-compaction, or `None` to keep all history.
    pub retention: Option<Retention>,
    /// The cost of hashing a password: each step doubles it.
    pub bcrypt_cost: u32,
    /// The time after which an unused token expires.
    pub token_ttl: Duration,
}

/// The durations above which a request is logged as slow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SlowThresholds {
    /// The threshold for the whole request.
    pub request: Duration,
    /// The threshold for executing it.
    pub apply: Duration,
}

/// A deferred log message about the configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Note {
    Info(String),
    /// Needs an operator's attention.
    Warn(String),
}

fn log_format(parsed: &Parsed) -> Result<LogFormat, ConfigError> {
    match parsed.value("log-format").unwrap_or_default() {
        // `console` is etcd's name for the text format.
        "text" | "console" => Ok(LogFormat::Text),
        "json" => Ok(LogFormat::Json),
        other => Err(invalid_value("log-format", format!("\"{other}\" is neither text nor json"))),
    }
}

fn slow_thresholds(parsed: &Parsed) -> Result<SlowThresholds, ConfigError> {
    // As in etcd, 0 selects the default.
    let threshold = |name, default_ms| {
        duration(parsed, name)
            .map(|given| if given.is_zero() { Duration::from_millis(default_ms) } else { given })
    };
    Ok(SlowThresholds {
        request: threshold("experimental-warning-unary-request-duration", 300)?,
        apply: threshold("experimental-warning-apply-duration", 100)?,
    })
}

fn v3(parsed: &Parsed) -> Result<V3, ConfigError> {
    Ok(V3 {
        gateway: parsed.bool("enable-grpc-gateway"),
        progress: duration(parsed, "experimental-watch-progress-notify-interval")?.max(MIN_PROGRESS_INTERVAL),
        max_request_bytes: size(parsed, "max-request-bytes")?,
        max_txn_ops: size(parsed, "max-txn-ops")?,
        quota_bytes: quota(parsed)?,
        retention: retention(parsed)?,
        bcrypt_cost: bcrypt_cost(parsed)?,
        token_ttl: Duration::from_secs(number(parsed, "auth-token-ttl")?.max(1)),
    })
}

/// Determines whether to serve the v2 API. As in etcd, every stage of `--v2-deprecation` except `not-yet`
/// disables it.
fn v2_support(parsed: &Parsed) -> Result<V2Support, ConfigError> {
    let is_enabled = parsed.bool("enable-v2");
    match parsed.value("v2-deprecation").unwrap_or("not-yet") {
        "not-yet" if is_enabled => Ok(V2Support::Served),
        stage @ ("write-only" | "write-only-drop-data" | "write-only-skip-check" | "gone") => {
            if is_enabled && parsed.source("enable-v2").is_some() {
                return Err(ConfigError::Conflict(format!(
                    "--enable-v2 and --v2-deprecation={stage} are mutually exclusive: remove one of them"
                )));
            }
            Ok(V2Support::Off)
        }
        "not-yet" => Ok(V2Support::Off),
        other => Err(invalid_value(
            "v2-deprecation",
            format!("\"{other}\" is not one of not-yet, write-only, write-only-drop-data, gone"),
        )),
    }
}

fn snapshot_count(parsed: &Parsed) -> Result<u64, ConfigError> {
    match number(parsed, "snapshot-count")? {
        0 => Err(invalid_value("snapshot-count", "must be at least 1".to_owned())),
        count => Ok(count),
    }
}

fn host_check(parsed: &Parsed) -> HostCheck {
    if list(parsed, "host-whitelist").next().is_some() { HostCheck::Everywhere } else { HostCheck::Loopback }
}

const MAX_LEARNERS_FLAG: &str = "experimental-max-learners";
const DEFAULT_CLIENT_URL_WARNING: &str = "--advertise-client-urls is not set: if this process becomes a \
    member, it will be advertised to clients as http://localhost:2379";

impl Config {
    /// Reads the command line (without the program's name) and the environment.
    ///
    /// # Errors
    /// Returns the first invalid flag or conflicting setting.
    pub fn read(args: &[String], env: &BTreeMap<String, String>) -> Result<Invocation, ConfigError> {
        let (args, mut notes) = table::without_ignored(args);
        let flags = table::flags();
        let env = &table::with_normalized_variables(env);
        let parsed = match flags::parse(&flags, "ETCD", &args, &|name| env.get(name).cloned()) {
            Ok(parsed) => parsed,
            Err(FlagError::Help) => return Ok(Invocation::Help),
            Err(error) => return Err(error.into()),
        };
        if parsed.bool("version") {
            return Ok(Invocation::Version(reported_version(&parsed)?));
        }
        if let Some(stray) = parsed.rest().first() {
            return Err(ConfigError::Stray(stray.clone()));
        }
        notes.extend(environment_notes(&flags, &parsed, env));
        notes.extend(table::check_support(&parsed)?);
        match Config::from_parsed(&parsed, notes) {
            Ok(config) => Ok(Invocation::Run(Box::new(config))),
            // The error names the variable, because that is what the user has written.
            Err(ConfigError::Flag(FlagError::Invalid { name, value, takes }))
                if parsed.source(&name) == Some(Source::Env) =>
            {
                let variable = format!("ETCD_{}", name.to_uppercase().replace('-', "_"));
                Err(FlagError::InvalidEnv { variable, value, takes }.into())
            }
            Err(error) => Err(error),
        }
    }

    fn from_parsed(parsed: &Parsed, mut notes: Vec<Note>) -> Result<Config, ConfigError> {
        let text = |name: &str| parsed.value(name).unwrap_or_default().to_owned();
        let path = |name: &str| parsed.value(name).map(PathBuf::from);
        let name = text("name");
        let listen_peer = listen_urls(parsed, "listen-peer-urls")?;
        let mut listen_client = listen_urls(parsed, "listen-client-urls")?;
        listen_client.extend(optional_listen_urls(parsed, "listen-client-http-urls")?);
        let listen_metrics = optional_listen_urls(parsed, "listen-metrics-urls")?;
        let advertise_peer = urls(parsed, "initial-advertise-peer-urls")?;
        let proxy = proxy::proxy(parsed)?;
        let discovery = cluster::discovery(parsed, &mut notes)?;
        // As in etcd: a proxy advertises no client URLs, and discovery may turn this process into a proxy.
        let cluster_may_be_full =
            matches!(discovery, Some(Discovery::Directory { .. } | Discovery::Registry(_)));
        let may_be_proxy = proxy.is_on || proxy.is_fallback && cluster_may_be_full;
        if parsed.source("listen-client-urls").is_some() && parsed.source("advertise-client-urls").is_none() {
            if !may_be_proxy {
                return Err(ConfigError::Conflict(
                    "--advertise-client-urls is required when --listen-client-urls is set explicitly"
                        .to_owned(),
                ));
            }
            notes.extend((!proxy.is_on).then(|| Note::Warn(DEFAULT_CLIENT_URL_WARNING.to_owned())));
        }
        let advertise_client = urls(parsed, "advertise-client-urls")?;
        ports::check_all(!proxy.is_on, &listen_peer, &listen_client, &listen_metrics)?;
        let heartbeat = millis(parsed, "heartbeat-interval")?;
        let election = millis(parsed, "election-timeout")?;
        check_timing(heartbeat, election)?;
        let initial_cluster = match parsed.value("initial-cluster") {
            Some(text) => parse_cluster(text)?,
            None => BTreeMap::from([(name.clone(), advertise_peer.clone())]),
        };
        let unreachable_warning = |flag: &str, url: &Url| {
            url.check_reachable().err().map(|error| Note::Warn(format!("--{flag}: {error}")))
        };
        notes.extend(
            initial_cluster.values().flatten().filter_map(|url| unreachable_warning("initial-cluster", url)),
        );
        notes.extend(
            advertise_client.iter().filter_map(|url| unreachable_warning("advertise-client-urls", url)),
        );
        let existing = joins_existing_cluster(parsed)?;
        let data_dir = path("data-dir").unwrap_or_else(|| PathBuf::from(format!("{name}.etcd")));
        let (client_tls, peer_tls) = both_tls(parsed, &data_dir)?;
        check_scheme(&listen_client, &client_tls, "client", "--cert-file, --key-file", &mut notes)?;
        check_scheme(&listen_metrics, &client_tls, "metrics", "--cert-file, --key-file", &mut Vec::new())?;
        check_scheme(&listen_peer, &peer_tls, "peer", "--peer-cert-file, --peer-key-file", &mut notes)?;
        notes.extend(security_warnings(&listen_peer, &client_tls, &peer_tls));
        let log_outputs = log_outputs(parsed)?;
        let snapshot_count = snapshot_count(parsed)?;
        let on_network = advertise_client.iter().filter(|url| url.socket().is_none());
        let advertised: Vec<String> = on_network.map(|url| url.host().to_owned()).collect();
        Ok(Config {
            data_dir,
            name,
            wal_dir: path("wal-dir"),
            listen_peer,
            listen_client,
            listen_metrics,
            advertise_peer,
            advertise_client,
            initial_cluster,
            discovery,
            proxy,
            token: text("initial-cluster-token"),
            existing,
            force_new_cluster: parsed.bool("force-new-cluster"),
            extra_peer_urls: cluster::parse_named_urls("extra-peer-urls", &text("extra-peer-urls"))?,
            heartbeat,
            election,
            snapshot_count,
            check_period: Some(duration(parsed, "experimental-corrupt-check-time")?)
                .filter(|period| !period.is_zero()),
            stall_timeout: stall_timeout(parsed)?,
            gates: FeatureGates::parse(parsed, &mut notes),
            max_streams: max_streams(parsed)?,
            v2: v2_support(parsed)?,
            v3: v3(parsed)?,
            reported_version: reported_version(parsed)?,
            mirror: mirror(parsed)?,
            hosts: list(parsed, "host-whitelist").chain(advertised).collect(),
            host_check: host_check(parsed),
            origins: list(parsed, "cors").collect(),
            client_tls,
            peer_tls,
            strict_reconfig: parsed.bool("strict-reconfig-check"),
            max_learners: parsed
                .value(MAX_LEARNERS_FLAG)
                .map(|_| size(parsed, MAX_LEARNERS_FLAG))
                .transpose()?,
            jwt: jwt::parse(&text("auth-token"))
                .map_err(|why| invalid_value("auth-token", why.to_string()))?,
            log_level: if parsed.bool("debug") { "debug".to_owned() } else { text("log-level") },
            log_format: log_format(parsed)?,
            log_outputs,
            audit_log: path("audit-log-file"),
            slow: slow_thresholds(parsed)?,
            notes,
        })
    }

    /// Returns the peer URLs that identify this member. As in etcd, its entry in `--initial-cluster` takes
    /// precedence, so the settings that `member add` prints are enough to join.
    pub fn own_peer_urls(&self) -> &[Url] {
        self.initial_cluster.get(&self.name).unwrap_or(&self.advertise_peer)
    }

    /// Checks that this member can verify its peers. Restoring a data directory from a backup does not need
    /// that yet.
    ///
    /// # Errors
    /// The peers have `https` URLs, and neither a CA nor a certificate is given.
    pub fn check_peer_verification(&self) -> Result<(), ConfigError> {
        check_peer_ca(self.initial_cluster.values().flatten(), &self.peer_tls)
    }

    /// Checks that the initial cluster lists this member with its peer URLs and has no duplicate URL, as the
    /// first start requires.
    ///
    /// # Errors
    /// Returns etcd's error message for the mismatch.
    pub fn check_bootstrap(&self) -> Result<(), ConfigError> {
        let mut seen = BTreeSet::new();
        for url in self.initial_cluster.values().flatten() {
            if !seen.insert(url.text()) {
                let cluster: Vec<String> = self
                    .initial_cluster
                    .iter()
                    .flat_map(|(name, urls)| urls.iter().map(move |url| format!("{name}={url}")))
                    .collect();
                return Err(ConfigError::Conflict(format!(
                    "initial cluster {} has duplicate url",
                    cluster.join(",")
                )));
            }
        }
        let Some(own_urls) = self.initial_cluster.get(&self.name) else {
            return Err(ConfigError::Conflict(format!(
                "couldn't find local name \"{}\" in the initial cluster configuration; --name must be one of \
                 the names in --initial-cluster",
                self.name
            )));
        };
        if *own_urls != self.advertise_peer {
            let wanted: Vec<String> =
                self.advertise_peer.iter().map(|url| format!("{}={url}", self.name)).collect();
            let advertised: Vec<&str> = self.advertise_peer.iter().map(Url::text).collect();
            return Err(ConfigError::Conflict(format!(
                "--initial-cluster must include {} given --initial-advertise-peer-urls={} (forgot to set \
                 --initial-advertise-peer-urls flag?)",
                wanted.join(","),
                advertised.join(",")
            )));
        }
        Ok(())
    }
}

fn invalid_value(name: &'static str, why: String) -> ConfigError {
    ConfigError::Value { name, why }
}

fn urls(parsed: &Parsed, name: &'static str) -> Result<Vec<Url>, ConfigError> {
    let mut urls = Vec::new();
    for text in parsed.value(name).unwrap_or_default().split(',') {
        urls.push(Url::parse(text.trim()).map_err(|error| invalid_value(name, error.to_string()))?);
    }
    urls.sort_by(|a, b| a.text().cmp(b.text()));
    Ok(urls)
}

fn listen_urls(parsed: &Parsed, name: &'static str) -> Result<Vec<Url>, ConfigError> {
    let urls = urls(parsed, name)?;
    for url in &urls {
        if url.listen_addr().is_none() && url.socket().is_none() {
            return Err(invalid_value(name, format!("expected IP in URL for binding ({url})")));
        }
        url.check_reachable().map_err(|error| invalid_value(name, error.to_string()))?;
    }
    Ok(urls)
}

/// Works like [`listen_urls`] for a flag that may be empty.
fn optional_listen_urls(parsed: &Parsed, name: &'static str) -> Result<Vec<Url>, ConfigError> {
    parsed.value(name).map_or_else(|| Ok(Vec::new()), |_| listen_urls(parsed, name))
}

fn number(parsed: &Parsed, name: &'static str) -> Result<u64, ConfigError> {
    let text = parsed.value(name).unwrap_or_default();
    text.parse().map_err(|_| FlagError::invalid_number(name, text).into())
}

fn size(parsed: &Parsed, name: &'static str) -> Result<usize, ConfigError> {
    let number = number(parsed, name)?;
    usize::try_from(number)
        .map_err(|_| invalid_value(name, "is too large for this CPU architecture".to_owned()))
}

/// etcd's name for the journal output. It maps to standard error, which systemd sends to the journal.
const JOURNAL: &str = "systemd/journal";

fn log_outputs(parsed: &Parsed) -> Result<BTreeSet<LogOutput>, ConfigError> {
    let names: Vec<String> = list(parsed, "log-outputs").collect();
    if names.is_empty() {
        return match parsed.value("log-output").unwrap_or_default() {
            "default" | "stderr" => Ok([LogOutput::Stderr].into()),
            "stdout" => Ok([LogOutput::Stdout].into()),
            other => {
                Err(invalid_value("log-output", format!("\"{other}\" is not one of default, stderr, stdout")))
            }
        };
    }
    let output = |name: String| match name.as_str() {
        "default" | "stderr" | JOURNAL => LogOutput::Stderr,
        "stdout" => LogOutput::Stdout,
        _ => LogOutput::File(name.into()),
    };
    Ok(names.into_iter().map(output).collect())
}

/// The items of a comma-separated flag.
fn list<'a>(parsed: &'a Parsed, name: &str) -> impl Iterator<Item = String> + use<'a> {
    let parts = parsed.value(name).unwrap_or_default().split(',').map(str::trim);
    parts.filter(|part| !part.is_empty()).map(str::to_owned)
}

fn bcrypt_cost(parsed: &Parsed) -> Result<u32, ConfigError> {
    let cost = number(parsed, "bcrypt-cost")?;
    let possible = u32::try_from(cost).ok().filter(|cost| (4..=31).contains(cost));
    possible.ok_or_else(|| invalid_value("bcrypt-cost", "must be between 4 and 31".to_owned()))
}

/// Parses the quota of the v3 keyspace. Returns `None` for 0 and, as in etcd, for negative numbers.
fn quota(parsed: &Parsed) -> Result<Option<u64>, ConfigError> {
    let is_negative = parsed.value("quota-backend-bytes").is_some_and(|text| text.starts_with('-'));
    if is_negative {
        Ok(None)
    } else {
        Ok(Some(number(parsed, "quota-backend-bytes")?).filter(|bytes| *bytes > 0))
    }
}

/// Parses the v3 history retention: hours or a duration in periodic mode, or a number of revisions. 0 keeps
/// all history.
fn retention(parsed: &Parsed) -> Result<Option<Retention>, ConfigError> {
    const NAME: &str = "auto-compaction-retention";
    let text = parsed.value(NAME).unwrap_or_default();
    let count = text.parse::<u32>().ok();
    if count == Some(0) {
        return Ok(None);
    }
    match parsed.value("auto-compaction-mode").unwrap_or_default() {
        "periodic" => {
            let hours = count.map(|hours| Duration::from_secs(3600) * hours);
            let time = hours.map_or_else(|| duration(parsed, NAME), Ok)?;
            Ok((!time.is_zero()).then_some(Retention::Time(time)))
        }
        "revision" => {
            let count = count
                .ok_or_else(|| invalid_value(NAME, format!("\"{text}\" is not a number of revisions")))?;
            Ok(Some(Retention::Revisions(i64::from(count))))
        }
        other => Err(invalid_value(
            "auto-compaction-mode",
            format!("\"{other}\" is neither periodic nor revision"),
        )),
    }
}

/// Parses the key prefix of the overlay network to mirror between the keyspaces.
fn mirror(parsed: &Parsed) -> Result<Option<Prefix>, ConfigError> {
    const NAME: &str = "mirror-overlay";
    let text = parsed.value(NAME).unwrap_or_default();
    let prefix = Some(text).filter(|text| !text.is_empty()).map(Prefix::parse).transpose();
    prefix.map_err(|why| invalid_value(NAME, format!("\"{text}\" {why}")))
}

fn reported_version(parsed: &Parsed) -> Result<EtcdVersion, ConfigError> {
    const NAME: &str = "reported-version";
    let Some(text) = parsed.value(NAME).filter(|text| !text.is_empty()) else {
        return Ok(EtcdVersion::DEFAULT);
    };
    EtcdVersion::parse(text)
        .ok_or_else(|| invalid_value(NAME, format!("\"{text}\" is not a version of etcd 3, such as 3.6.5")))
}

fn millis(parsed: &Parsed, name: &'static str) -> Result<Duration, ConfigError> {
    number(parsed, name).map(Duration::from_millis)
}

fn duration(parsed: &Parsed, name: &'static str) -> Result<Duration, ConfigError> {
    let text = parsed.value(name).unwrap_or_default();
    let takes = "a duration with its unit, such as 30s, 5m or 1h";
    duration::parse(text)
        .map_err(|_| FlagError::Invalid { name: name.to_owned(), value: text.to_owned(), takes }.into())
}

fn joins_existing_cluster(parsed: &Parsed) -> Result<bool, ConfigError> {
    const FLAG: &str = "initial-cluster-state";
    match parsed.value(FLAG).unwrap_or_default() {
        "new" => Ok(false),
        "existing" => Ok(true),
        other => Err(invalid_value(FLAG, format!("\"{other}\" is neither new nor existing"))),
    }
}

/// Parses `--stalled-client-timeout`. Below the minimum, a slow link would look stalled, because the kernel
/// frees socket buffers in large steps. Without the maximum, a dead client could hold memory that other
/// clients need.
fn stall_timeout(parsed: &Parsed) -> Result<Duration, ConfigError> {
    const NAME: &str = "stalled-client-timeout";
    let timeout = duration(parsed, NAME)?;
    let is_usable = (Duration::from_secs(20)..=Duration::from_secs(3600)).contains(&timeout);
    is_usable.then_some(timeout).ok_or_else(|| invalid_value(NAME, "must be from 20s to 1h".to_owned()))
}

fn max_streams(parsed: &Parsed) -> Result<Option<u32>, ConfigError> {
    let streams = number(parsed, "max-concurrent-streams")?;
    Ok((streams > 0).then(|| u32::try_from(streams).unwrap_or(u32::MAX)))
}

fn check_timing(heartbeat: Duration, election: Duration) -> Result<(), ConfigError> {
    let heartbeat_ms = heartbeat.as_millis();
    let election_ms = election.as_millis();
    if heartbeat_ms == 0 {
        return Err(invalid_value("heartbeat-interval", "must be at least 1 ms".to_owned()));
    }
    if 5 * heartbeat_ms > election_ms {
        return Err(ConfigError::Conflict(format!(
            "--election-timeout[{election_ms}ms] should be at least as 5 times as \
             --heartbeat-interval[{heartbeat_ms}ms]"
        )));
    }
    if election_ms > 50_000 {
        return Err(ConfigError::Conflict(format!(
            "--election-timeout[{election_ms}ms] is too long, and should be set less than 50000ms"
        )));
    }
    Ok(())
}

fn environment_notes(flags: &[flags::Flag], parsed: &Parsed, env: &BTreeMap<String, String>) -> Vec<Note> {
    let mut notes = Vec::new();
    for (name, value) in env.iter().filter(|(name, _)| name.starts_with("ETCD_")) {
        let flag = flags.iter().find(|flag| flag.variable("ETCD") == **name);
        notes.push(match flag {
            None => match table::why_variable_is_ignored(name) {
                Some(why) => Note::Info(format!("{name} has no effect: {why}")),
                // Omit the value, which may be a password, such as a container image's `ETCD_ROOT_PASSWORD`.
                None => Note::Warn(format!("unrecognized environment variable {name}")),
            },
            Some(_) if parsed.shadowed().contains(name) => Note::Info(format!(
                "recognized environment variable {name}, but unused: shadowed by corresponding flag"
            )),
            Some(flag) if parsed.source(flag.name).is_none() && !value.is_empty() => {
                Note::Warn(format!("unrecognized environment variable {name}"))
            }
            Some(flag) => Note::Info(format!(
                "recognized and used environment variable {name}={}",
                table::redacted(flag.name, value)
            )),
        });
    }
    notes
}

#[cfg(test)]
#[path = "tests.rs"]
mod tests;
