//! Loads `--config-file`, etcd's YAML configuration, by translating its keys into flags. The TLS, socket and
//! v3 discovery settings are nested in groups.
//!
//! As in etcd, a configuration file causes all other flags and the environment to be ignored. However,
//! startup fails if the member would then bootstrap a second cluster, or admit clients that an ignored flag
//! would reject.

use std::collections::BTreeMap;

use anyhow::{Context as _, bail};
use serde_json::Value;
use weft_common::flags::{self, FlagError, Parsed};
use weft_common::{text, yaml};

use super::{Config, ConfigError, Invocation, Note, invalid_value, table};

const NAME: &str = "config-file";
/// Each group's name and two flag prefixes: one for its ordinary keys, and one for its `allowed-*` keys.
const GROUPS: [(&str, [&str; 2]); 3] = [
    ("client-transport-security", ["", "client-cert-"]),
    ("peer-transport-security", ["peer-", "peer-cert-"]),
    ("socket-options", ["socket-", "socket-"]),
];
/// The group for v3 discovery. Its settings are recognized at any nesting depth.
const DISCOVERY: &str = "discovery-config";
/// The value `off` of `--proxy`, which YAML reads as a boolean unless it is quoted.
const OFF: (&str, &str) = ("proxy", "off");

/// Reads the settings of this process: from the file that `--config-file` names, or from the command line and
/// the environment.
///
/// # Errors
/// Fails if the file cannot be read, or a setting is invalid.
pub fn load(args: &[String], env: &BTreeMap<String, String>) -> Result<Invocation, ConfigError> {
    let Ok(flags_and_env) = parse(args, env) else { return Config::read(args, env) };
    let Some(path) = flags_and_env.value(NAME) else { return Config::read(args, env) };
    let file_error = |why: &dyn std::fmt::Display| invalid_value(NAME, format!("{path}: {why}"));
    let content = text::read(path).map_err(|error| file_error(&error))?;
    let FileSettings { args, unknown } = FileSettings::read(&content).map_err(|why| file_error(&why))?;
    let invocation = Config::read(&args, &BTreeMap::new());
    let is_new =
        !matches!(&invocation, Ok(Invocation::Run(config)) if config.data_dir.join("member").exists());
    if let Some(name) =
        table::first_ignored_critical_flag(&flags_and_env, &parse(&args, &BTreeMap::new())?, is_new)
    {
        return Err(file_error(&format_args!(
            "--{name} is set by a flag or variable, but only the settings in this file are used: set it in \
             the file, or remove it"
        )));
    }
    Ok(match invocation? {
        Invocation::Run(mut config) => {
            config.notes.extend(
                unknown.iter().map(|name| {
                    Note::Warn(format!("{path}: {name} is ignored: the store has no such setting"))
                }),
            );
            config.notes.push(Note::Warn(format!(
                "settings come from {path}: other flags and the environment are ignored"
            )));
            Invocation::Run(config)
        }
        other => other,
    })
}

fn parse(args: &[String], env: &BTreeMap<String, String>) -> Result<Parsed, FlagError> {
    let (known, _) = table::without_ignored(args);
    let env = table::with_normalized_variables(env);
    flags::parse(&table::flags(), "ETCD", &known, &|name| env.get(name).cloned())
}

/// The settings of a configuration file.
#[derive(Default)]
struct FileSettings {
    /// The settings as flags.
    args: Vec<String>,
    /// Unrecognized keys. etcd ignores them, so files written for other versions may contain some.
    unknown: Vec<String>,
}

impl FileSettings {
    fn read(content: &str) -> anyhow::Result<FileSettings> {
        let documents = yaml::documents(content)?;
        let mut file_settings = FileSettings::default();
        for (name, value) in documents.first().map(settings).transpose()?.unwrap_or_default() {
            if name == DISCOVERY {
                file_settings.add_discovery(name, value)?;
                continue;
            }
            match GROUPS.iter().find(|(group, _)| *group == name) {
                Some((_, [default_prefix, allowed_prefix])) => {
                    for (inner, value) in settings(value)? {
                        let prefix =
                            if inner.starts_with("allowed-") { allowed_prefix } else { default_prefix };
                        file_settings.add(&format!("{prefix}{inner}"), &format!("{name}.{inner}"), value)?;
                    }
                }
                None => file_settings.add(name, name, value)?,
            }
        }
        Ok(file_settings)
    }

    /// Adds the settings of [`DISCOVERY`], or of a group inside it.
    fn add_discovery(&mut self, group: &str, yaml: &Value) -> anyhow::Result<()> {
        for (name, value) in settings(yaml)? {
            let key_path = format!("{group}.{name}");
            match (name, value) {
                (_, Value::Object(_)) => self.add_discovery(&key_path, value)?,
                ("username", _) => self.add("discovery-user", &key_path, value)?,
                _ => self.add(&format!("discovery-{name}"), &key_path, value)?,
            }
        }
        Ok(())
    }

    /// Adds a setting as `flag`. `key_path` is the setting's location in the file, for messages.
    fn add(&mut self, flag: &str, key_path: &str, value: &Value) -> anyhow::Result<()> {
        if table::is_known(flag) {
            self.args.extend(argument(flag, value)?);
        } else if affects_membership_or_access(flag) && !matches!(argument(flag, value), Ok(None)) {
            bail!(
                "{key_path} is not supported, and ignoring it could affect membership or access control: \
                 correct its name, or remove it"
            );
        } else {
            self.unknown.push(key_path.to_owned());
        }
        Ok(())
    }
}

/// Returns whether an unsupported setting appears to control membership or access.
fn affects_membership_or_access(flag: &str) -> bool {
    flag.starts_with("discovery-") || flag.starts_with("initial-cluster") || flag.contains("-allowed-")
}

fn settings(yaml: &Value) -> anyhow::Result<Vec<(&str, &Value)>> {
    match yaml {
        Value::Null => Ok(Vec::new()),
        Value::Object(settings) => Ok(settings.iter().map(|(name, value)| (name.as_str(), value)).collect()),
        _ => bail!("it should have lines such as `name: value`"),
    }
}

/// Converts a setting to a command-line argument. Returns `None` if the setting is empty.
fn argument(name: &str, value: &Value) -> anyhow::Result<Option<String>> {
    let value = match value {
        Value::Null => return Ok(None),
        Value::Bool(false) if name == OFF.0 => OFF.1.to_owned(),
        // Go serializes a duration as a number of nanoseconds.
        Value::Number(number) if table::is_duration(name) => format!("{number}ns"),
        Value::Array(items) => {
            let items: Option<Vec<String>> = items.iter().map(scalar).collect();
            items.with_context(|| format!("{name} should be a list of values"))?.join(",")
        }
        one => scalar(one).with_context(|| format!("{name} should be one value"))?,
    };
    Ok((!value.is_empty()).then(|| format!("--{name}={value}")))
}

fn scalar(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(number) => Some(number.to_string()),
        Value::Bool(is) => Some(is.to_string()),
        Value::Array(_) | Value::Object(_) | Value::Null => None,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::fs;
    use std::time::Duration;

    use super::*;
    use crate::config::Discovery;

    /// A typical file based on etcd's sample configuration, without its comments.
    const SAMPLE: &str = "\
name: 'etcd01'
data-dir: /var/lib/etcd
wal-dir:
snapshot-count: 10000
heartbeat-interval: 100
election-timeout: 1000
quota-backend-bytes: 0
listen-peer-urls: https://10.0.0.1:2380
listen-client-urls: https://10.0.0.1:2379,http://127.0.0.1:2379
cors:
initial-advertise-peer-urls: https://10.0.0.1:2380
advertise-client-urls: https://10.0.0.1:2379
discovery-fallback: 'proxy'
initial-cluster: etcd01=https://10.0.0.1:2380
initial-cluster-token: 'etcd-cluster'
initial-cluster-state: 'new'
strict-reconfig-check: false
enable-pprof: true
proxy: off
proxy-failure-wait: 5000
client-transport-security:
  cert-file: server.pem
  key-file: server-key.pem
  client-cert-auth: true
  trusted-ca-file: ca.pem
  auto-tls: false
peer-transport-security:
  cert-file: server.pem
  key-file: server-key.pem
  trusted-ca-file: ca.pem
  auto-tls: true
  allowed-hostname: [etcd01, etcd02]
debug: false
log-outputs: [stderr]
force-new-cluster: false
auto-compaction-mode: periodic
auto-compaction-retention: \"1\"
cipher-suites: [
  TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
  TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384
]
tls-min-version: 'TLS1.2'
tls-max-version: 'TLS1.3'
self-signed-cert-validity: 1
";

    fn load_file(bytes: &[u8]) -> Result<Config, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), bytes).unwrap();
        let args = ["--name=other".to_owned(), format!("--config-file={}", file.path().display())];
        let env = BTreeMap::from([("ETCD_HEARTBEAT_INTERVAL".to_owned(), "7".to_owned())]);
        match load(&args, &env) {
            Ok(Invocation::Run(config)) => Ok(*config),
            Ok(_) => unreachable!("the tests pass neither --help nor --version"),
            Err(error) => Err(error.to_string()),
        }
    }

    #[test]
    fn etcd_sample_file_is_loaded_and_overrides_flags_and_environment() {
        let files = [SAMPLE, &SAMPLE.replace('\n', "\r\n")].map(weft_test_support::encodings::all);
        for bytes in files.as_flattened() {
            let config = load_file(bytes).unwrap();
            assert_eq!((&*config.name, config.heartbeat), ("etcd01", Duration::from_millis(100)));
            assert_eq!((config.listen_client.len(), config.snapshot_count), (2, 10_000));
            assert!(config.client_tls.cert_auth && config.peer_tls.cert.is_some() && !config.existing);
        }
        assert_eq!(load_file(b"").unwrap().name, "default");
    }

    /// K3s and RKE2 write such files, and newer versions of etcd accept them.
    #[test]
    fn unknown_settings_are_ignored_and_logged() {
        let content = "\
name: node-1a2b
experimental-watch-progress-notify-interval: 5000000000
corrupt-check-time: 60000000000
log-format: console
socket-options:
  reuse-address: true
  reuse-port: true
peer-transport-security:
  colour: blue
next-years-setting: {a: [b]}
";
        let config = load_file(content.as_bytes()).unwrap();
        assert_eq!((config.v3.progress.as_secs(), config.check_period.unwrap().as_secs()), (5, 60));
        let notes = format!("{:?}", config.notes);
        for note in [
            "--socket-reuse-port has no effect",
            ": next-years-setting is ignored: the store has no such setting",
            ": peer-transport-security.colour is ignored",
        ] {
            assert!(notes.contains(note), "{notes}");
        }
        assert_eq!(notes.matches("is ignored: ").count(), 2, "{notes}");
    }

    #[test]
    fn duration_that_etcd_does_not_have_needs_its_unit() {
        assert_eq!(load_file(b"stalled-client-timeout: 30s").unwrap().stall_timeout.as_secs(), 30);
        let error = load_file(b"stalled-client-timeout: 30").unwrap_err();
        assert!(error.contains("a duration with its unit"), "{error}");
    }

    #[test]
    fn v3_discovery_is_read_from_its_groups() {
        let content = "\
discovery-config:
  token: t
  client:
    endpoints: [a:1, b:1]
    dial-timeout: 3000000000
    secure: {cacert: ca.pem, server-name: ''}
    auth: {username: ann, password: secret}
";
        let found = load_file(content.as_bytes()).unwrap().discovery;
        let Some(Discovery::Registry(registry)) = found else { panic!("{found:?}") };
        assert_eq!(registry.client.endpoints, ["https://a:1", "https://b:1"]);
        assert_eq!((&*registry.token, registry.client.dial_timeout.as_secs()), ("t", 3));
        assert_eq!(registry.client.username.as_deref(), Some("ann"));
    }

    #[test]
    fn startup_fails_if_the_file_hides_a_membership_or_access_variable() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(
            file.path(),
            "initial-cluster-token: t\nclient-transport-security: {client-cert-auth: false}",
        )
        .unwrap();
        let load_with_env = |name: &str, value: &str| {
            let env = BTreeMap::from([(name.to_owned(), value.to_owned())]);
            load(&[format!("--config-file={}", file.path().display())], &env)
                .map_err(|error| error.to_string())
        };
        assert!(
            load_with_env("ETCD_CLIENT_CERT_AUTH", "true")
                .unwrap_err()
                .contains("--client-cert-auth is set by")
        );
        assert!(
            load_with_env("ETCD_INITIAL_CLUSTER", "a=http://a:1")
                .unwrap_err()
                .contains("--initial-cluster is set by")
        );
        for (name, value) in [
            ("ETCD_INITIAL_CLUSTER_TOKEN", "other"),
            ("ETCD_INITIAL_CLUSTER_STATE", "new"),
            ("ETCD_NAME", "a"),
            ("ETCD_TLS_MIN_VERSION", "TLS1.3"),
            ("ETCD_ENABLE_V2", "false"),
            ("ETCD_DISCOVERY_FALLBACK", "exit"),
        ] {
            load_with_env(name, value).unwrap();
        }
        // A member with existing data does not need the bootstrap flags.
        let data = tempfile::tempdir().unwrap();
        fs::write(file.path(), format!("data-dir: {}", data.path().display())).unwrap();
        assert!(load_with_env("ETCD_INITIAL_CLUSTER_STATE", "existing").is_err());
        fs::create_dir(data.path().join("member")).unwrap();
        load_with_env("ETCD_INITIAL_CLUSTER_STATE", "existing").unwrap();
        load_with_env("ETCD_INITIAL_CLUSTER", "a=http://a:1").unwrap();
    }

    #[test]
    fn errors_name_the_setting_or_the_file() {
        for (content, expected) in [
            ("discovery-config: {token: t}", "both --discovery-token and --discovery-endpoints"),
            (
                "discovery-config: {client: {secure: {server-name: a}}}",
                "client.secure.server-name is not supported",
            ),
            (
                "client-transport-security: {allowed-cn: [a]}",
                "client-transport-security.allowed-cn is not supported",
            ),
            ("name: {a: b}", "name should be one value"),
            ("- a", "lines such as"),
            ("name: 'x", "quote"),
            ("election-timeout: soon", "election-timeout"),
            ("experimental-enable-v2v3: /v2", "--experimental-enable-v2v3: not supported"),
        ] {
            let error = load_file(content.as_bytes()).unwrap_err();
            assert!(error.contains(expected), "{content}: {error}");
        }
        let missing = load(&["--config-file=/no/such".to_owned()], &BTreeMap::new()).unwrap_err().to_string();
        assert!(missing.starts_with("--config-file: /no/such: "), "{missing}");
    }
}
