//! Defines the connection and output options of the v3 commands, which are etcdctl's global flags, and
//! resolves them against environment variables and defaults.

use std::time::Duration;

use clap::Args;
use cli_common::{
    connect::{
        DEFAULT_DIAL_TIMEOUT, DEFAULT_RESPONSE_TIMEOUT, ENDPOINT_VARIABLES, StoreArgs,
        login::{Api, GivenLogin},
    },
    output,
};
use store_client::{ClientError, Config, TlsFiles, v3::Client};
use weft_common::{duration, flags::parse_bool};

use super::{
    error::V3CommandError,
    print::{Style, WriteOutFormat},
};

/// The endpoint if neither an option nor a variable names one.
const DEFAULT_ENDPOINT: &str = "127.0.0.1:2379";
/// The connection timeout for `--dial-timeout=0s`, which leaves only the request timeout in effect.
const UNLIMITED_DIAL_TIMEOUT: Duration = Duration::from_hours(24);
/// The default of `--max-recv-bytes`, as in etcdctl.
const DEFAULT_MAX_RESPONSE_BYTES: usize = i32::MAX as usize;

/// The connection and output options. A flag takes precedence over a `WEFT_` variable, which takes precedence
/// over etcdctl's `ETCDCTL_` variable.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Store options")]
#[expect(clippy::doc_markdown, reason = "these are help texts, and backticks would be shown")]
pub(crate) struct ClientOptions {
    /// Client URLs of the store, separated by commas [env: WEFT_ENDPOINTS, ETCDCTL_ENDPOINTS] [default:
    /// http://127.0.0.1:2379]
    #[arg(long, global = true, value_name = "URLS", value_delimiter = ',')]
    pub(super) endpoints: Vec<String>,
    /// CA certificate file for verifying the store [env: WEFT_CA_FILE, ETCDCTL_CACERT] [default: the system's
    /// CAs]
    #[arg(long, alias = "ca-file", global = true, value_name = "FILE")]
    #[arg(value_hint = clap::ValueHint::FilePath)]
    pub(super) cacert: Option<String>,
    /// Client certificate file [env: WEFT_CERT_FILE, ETCDCTL_CERT]
    #[arg(long, alias = "cert-file", global = true, value_name = "FILE")]
    #[arg(value_hint = clap::ValueHint::FilePath)]
    pub(super) cert: Option<String>,
    /// Private key file for the client certificate [env: WEFT_KEY_FILE, ETCDCTL_KEY]
    #[arg(long = "key", alias = "key-file", global = true, value_name = "FILE")]
    #[arg(value_hint = clap::ValueHint::FilePath)]
    pub(super) key_file: Option<String>,
    /// User name, or user name and password [env: WEFT_USERNAME, ETCDCTL_USER]
    #[arg(long, alias = "username", short_alias = 'u', global = true, value_name = "NAME[:PASSWORD]")]
    pub(super) user: Option<String>,
    /// Password, if --user does not include one [env: WEFT_PASSWORD, ETCDCTL_PASSWORD]
    #[arg(long, global = true, value_name = "PASSWORD")]
    pub(super) password: Option<String>,
    /// Token to authenticate with, instead of a user and a password [env: ETCDCTL_AUTH_JWT_TOKEN]
    #[arg(long, global = true, value_name = "TOKEN")]
    auth_jwt_token: Option<String>,
    /// Connection timeout, such as 500ms, or 0s for none [env: ETCDCTL_DIAL_TIMEOUT] [default: 2s]
    #[arg(long, alias = "timeout", global = true, value_name = "DURATION")]
    pub(super) dial_timeout: Option<String>,
    /// Request timeout, except for commands that wait for a change [env: ETCDCTL_COMMAND_TIMEOUT]
    /// [default: 10s]
    #[arg(long, alias = "total-timeout", global = true, value_name = "DURATION")]
    pub(super) command_timeout: Option<String>,
    /// Output format: simple, fields, json, table or protobuf [env: ETCDCTL_WRITE_OUT] [default: simple]
    #[arg(long, short = 'w', alias = "output", short_alias = 'o', global = true, value_name = "FORMAT")]
    pub(super) write_out: Option<String>,
    /// Use hexadecimal for keys and values with -w simple, for IDs with -w fields, and for member IDs with -w
    /// json [env: ETCDCTL_HEX]
    #[arg(long, global = true)]
    pub(super) hex: bool,
    /// Accept any server certificate, so that anyone on the network can pose as the store [env:
    /// ETCDCTL_INSECURE_SKIP_TLS_VERIFY]
    #[arg(long, global = true)]
    insecure_skip_tls_verify: bool,
    /// Do not send a larger request [env: ETCDCTL_MAX_REQUEST_BYTES] [default: only the store limits it]
    #[arg(long, global = true, value_name = "BYTES")]
    max_request_bytes: Option<String>,
    /// Do not accept a larger response [env: ETCDCTL_MAX_RECV_BYTES] [default: 2 GiB]
    #[arg(long, global = true, value_name = "BYTES")]
    max_recv_bytes: Option<String>,
    /// Show on stderr which endpoints fail, and why [env: ETCDCTL_DEBUG]
    #[arg(long, global = true)]
    debug: bool,
    #[command(flatten)]
    rare: RareOptions,
}

/// Rarely used etcdctl options. An unsupported one is rejected if ignoring it could mislead the user.
#[derive(Debug, Clone, Default, Args)]
struct RareOptions {
    #[arg(long, global = true, hide = true, num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true")]
    insecure_transport: Option<String>,
    #[arg(long, global = true, hide = true)]
    insecure_discovery: bool,
    #[arg(long, short = 'd', global = true, hide = true)]
    discovery_srv: Option<String>,
    #[arg(long, global = true, hide = true)]
    discovery_srv_name: Option<String>,
    #[arg(long, global = true, hide = true)]
    keepalive_time: Option<String>,
    #[arg(long, global = true, hide = true)]
    keepalive_timeout: Option<String>,
}

/// The effective settings, resolved from flags, environment variables and defaults.
pub(super) struct ClientSettings {
    /// The client's configuration, in which every endpoint has a URL scheme.
    pub(super) client: Config,
    /// The endpoints as they were given, for messages.
    pub(super) endpoints: Vec<String>,
    /// `--command-timeout`, if it was set explicitly. Operations that may take much longer than the default
    /// timeout apply only this one.
    pub(super) explicit_timeout: Option<Duration>,
    /// The output format.
    pub(super) style: Style,
    /// The value of `--auth-jwt-token`.
    token: Option<String>,
    /// Whether any server certificate is accepted.
    is_unverified: bool,
    max_request_bytes: Option<usize>,
    max_response_bytes: Option<usize>,
}

impl ClientSettings {
    /// Creates a client from `config`, and applies the settings for which that has no field.
    pub(super) fn connect(&self, config: Config) -> Result<Client, ClientError> {
        let mut client =
            if self.is_unverified { Client::new_unverified(config) } else { Client::new(config) }?;
        if let Some(token) = &self.token {
            client = client.with_token(token)?;
        }
        if let Some(bytes) = self.max_request_bytes {
            client = client.with_request_limit(bytes);
        }
        Ok(client.with_response_limit(self.max_response_bytes.unwrap_or(DEFAULT_MAX_RESPONSE_BYTES)))
    }

    /// Returns the settings for another cluster. It shares the timeouts and limits, but no credentials.
    pub(super) fn for_other_cluster(&self, endpoint: &str, is_tls: bool, access: Config) -> Self {
        Self {
            client: Config {
                endpoints: vec![with_scheme(endpoint, is_tls)],
                dial_timeout: self.client.dial_timeout,
                request_timeout: self.client.request_timeout,
                ..access
            },
            endpoints: vec![endpoint.to_owned()],
            token: None,
            is_unverified: false,
            ..*self
        }
    }
}

impl From<&StoreArgs> for ClientOptions {
    /// Converts the v2-style connection options that the other `cli` commands take.
    fn from(store: &StoreArgs) -> Self {
        let text = |span: Duration| format!("{}ms", span.as_millis().max(1));
        let format = match store.output {
            output::OutputFormat::Simple => None,
            output::OutputFormat::Extended => Some("extended"),
            output::OutputFormat::Json => Some("json"),
        };
        Self {
            endpoints: store.endpoints.clone(),
            cacert: store.ca_file.clone(),
            cert: store.cert_file.clone(),
            key_file: store.key_file.clone(),
            user: store.username.clone(),
            dial_timeout: store.timeout.map(text),
            command_timeout: store.total_timeout.map(text),
            write_out: format.map(str::to_owned),
            debug: store.debug,
            ..Self::default()
        }
    }
}

impl ClientOptions {
    /// Returns whether debug logging is enabled.
    pub(super) fn is_debug(&self) -> bool {
        self.debug || is_on(std::env::var("ETCDCTL_DEBUG").ok())
    }

    /// Returns whether a user name was given without a password.
    pub(super) fn lacks_password(&self, env: &dyn Fn(&str) -> Option<String>) -> bool {
        matches!(self.login(env), GivenLogin::WithoutPassword(_))
    }

    fn login(&self, env: &dyn Fn(&str) -> Option<String>) -> GivenLogin {
        if self.token(env).is_some() {
            return GivenLogin::Anonymous;
        }
        given_login(self.user.as_ref(), self.password.as_ref(), env)
    }

    /// Returns the token that replaces the login. `--user` overrides the variable.
    fn token(&self, env: &dyn Fn(&str) -> Option<String>) -> Option<String> {
        let from_env = if self.user.is_none() { env("ETCDCTL_AUTH_JWT_TOKEN") } else { None };
        self.auth_jwt_token.clone().or(from_env).filter(|token| !token.is_empty())
    }

    /// Resolves the output format alone, for the commands that need no connection.
    ///
    /// # Errors
    /// Fails if the format is unknown.
    pub(super) fn style(&self, env: &dyn Fn(&str) -> Option<String>) -> Result<Style, V3CommandError> {
        let name =
            self.write_out.clone().or_else(|| env("ETCDCTL_WRITE_OUT").filter(|name| !name.is_empty()));
        let name = name.as_deref().unwrap_or("simple");
        let format = WriteOutFormat::parse(name).ok_or_else(|| {
            let known = "simple, fields, json, table or protobuf";
            V3CommandError::Unsupported(format!("unsupported output format {name:?}: use {known}"))
        })?;
        Ok(Style { format, hex: self.hex || is_on(env("ETCDCTL_HEX")), value_only: false })
    }

    /// Resolves the settings from the flags, the environment and the defaults, in that order of precedence.
    /// This performs no I/O, because the environment is passed in.
    ///
    /// # Errors
    /// The error names the invalid flag or variable.
    pub(super) fn settings(
        &self,
        env: &dyn Fn(&str) -> Option<String>,
    ) -> Result<ClientSettings, V3CommandError> {
        let var = |names: &[&str]| names.iter().find_map(|name| env(name).filter(|value| !value.is_empty()));
        let flag_or_var = |flag: &Option<String>, names: &[&str]| flag.clone().or_else(|| var(names));
        self.refuse_unsupported(&var)?;

        let cacert = flag_or_var(&self.cacert, &["WEFT_CA_FILE", "ETCDCTL_CACERT", "ETCDCTL_CA_FILE"]);
        let cert = flag_or_var(&self.cert, &["WEFT_CERT_FILE", "ETCDCTL_CERT", "ETCDCTL_CERT_FILE"]);
        let key = flag_or_var(&self.key_file, &["WEFT_KEY_FILE", "ETCDCTL_KEY", "ETCDCTL_KEY_FILE"]);
        let insecure = flag_or_var(&self.rare.insecure_transport, &["ETCDCTL_INSECURE_TRANSPORT"]);
        let is_unverified =
            self.insecure_skip_tls_verify || is_on(var(&["ETCDCTL_INSECURE_SKIP_TLS_VERIFY"]));
        let is_tls = is_unverified
            || cacert.is_some()
            || cert.is_some()
            || key.is_some()
            || insecure.is_some_and(|text| parse_bool(&text) == Some(false));

        let mut endpoints = self.endpoints.clone();
        if endpoints.is_empty() {
            let list = var(&ENDPOINT_VARIABLES);
            endpoints = list.as_deref().unwrap_or(DEFAULT_ENDPOINT).split(',').map(str::to_owned).collect();
        }
        let endpoints: Vec<String> =
            endpoints.iter().map(|url| url.trim().to_owned()).filter(|url| !url.is_empty()).collect();

        let (username, password) = match self.login(env) {
            GivenLogin::Anonymous => (None, None),
            GivenLogin::WithPassword(name, password) => (Some(name), Some(password)),
            GivenLogin::WithoutPassword(name) => {
                return Err(V3CommandError::ClientSettings(format!(
                    "--user {name}: no password: write {name}:PASSWORD, or pass it with --password or \
                     ETCDCTL_PASSWORD"
                )));
            }
        };

        let limit = |flag: &Option<String>, name: &str| {
            flag_or_var(flag, &[&variable(name)]).map(|text| timeout(name, &text)).transpose()
        };
        let size = |flag: &Option<String>, name: &str| {
            flag_or_var(flag, &[&variable(name)]).map_or(Ok(None), |text| size_limit(name, &text))
        };
        let explicit_timeout = limit(&self.command_timeout, "command-timeout")?;
        if explicit_timeout == Some(Duration::ZERO) {
            let message = "--command-timeout (ETCDCTL_COMMAND_TIMEOUT): must be longer than zero";
            return Err(V3CommandError::Value(message.to_owned()));
        }
        let dial_timeout = match limit(&self.dial_timeout, "dial-timeout")? {
            Some(Duration::ZERO) => UNLIMITED_DIAL_TIMEOUT,
            given => given.unwrap_or(DEFAULT_DIAL_TIMEOUT),
        };
        Ok(ClientSettings {
            client: Config {
                endpoints: endpoints.iter().map(|url| with_scheme(url, is_tls)).collect(),
                tls: TlsFiles {
                    ca: cacert.map(Into::into),
                    cert: cert.map(Into::into),
                    key: key.map(Into::into),
                },
                username,
                password,
                dial_timeout,
                request_timeout: Some(explicit_timeout.unwrap_or(DEFAULT_RESPONSE_TIMEOUT)),
            },
            endpoints,
            explicit_timeout,
            style: self.style(env)?,
            token: self.token(env),
            is_unverified,
            max_request_bytes: size(&self.max_request_bytes, "max-request-bytes")?,
            max_response_bytes: size(&self.max_recv_bytes, "max-recv-bytes")?,
        })
    }

    /// Refuses options that would not do what the user expects. Others are accepted and ignored: the client
    /// chooses keepalive times itself, and endpoints without TLS are always allowed.
    fn refuse_unsupported(&self, var: &dyn Fn(&[&str]) -> Option<String>) -> Result<(), V3CommandError> {
        let rare = &self.rare;
        let no_discovery = "list the endpoints in --endpoints";
        let refused = [
            (
                rare.discovery_srv.is_some() || var(&["ETCDCTL_DISCOVERY_SRV"]).is_some(),
                "discovery-srv",
                no_discovery,
            ),
            (rare.discovery_srv_name.is_some(), "discovery-srv-name", no_discovery),
        ];
        match refused.iter().find(|(is_given, ..)| *is_given) {
            Some((_, name, instead)) => Err(V3CommandError::Unsupported(format!(
                "--{name} ({}) is not supported: {instead}",
                variable(name)
            ))),
            None => Ok(()),
        }
    }
}

/// Resolves the options for a user and a password. As in etcdctl, an empty user means no login, and an empty
/// password does not override the one in `NAME:PASSWORD`.
pub(super) fn given_login(
    user: Option<&String>,
    password: Option<&String>,
    env: &dyn Fn(&str) -> Option<String>,
) -> GivenLogin {
    if user.is_some_and(String::is_empty) {
        return GivenLogin::Anonymous;
    }
    let is_in_user = user.is_some_and(|user| user.contains(':')) && password.is_some_and(String::is_empty);
    GivenLogin::new(user, if is_in_user { None } else { password }, Api::V3, env)
}

/// Converts a client configuration error into an error that names the responsible flag.
pub(super) fn flag_at_fault(error: &ClientError) -> V3CommandError {
    let flag = match error {
        ClientError::Config { field: "tls.ca", .. } => "--cacert",
        ClientError::Config { field: "tls.cert", .. } => "--cert",
        ClientError::Config { field: "tls.key", .. } => "--key",
        ClientError::Config { field: "username", .. } => "--user",
        ClientError::Config { field: "token", .. } => "--auth-jwt-token",
        _ => "--endpoints",
    };
    V3CommandError::ClientSettings(format!("{flag}: {error}"))
}

/// Returns whether a boolean environment variable is set to true.
fn is_on(variable: Option<String>) -> bool {
    variable.is_some_and(|text| parse_bool(&text) == Some(true))
}

/// Returns the name of the `ETCDCTL_` environment variable for a flag.
fn variable(flag: &str) -> String {
    format!("ETCDCTL_{}", flag.to_uppercase().replace('-', "_"))
}

/// Converts an endpoint to a URL. As in etcdctl, a bare `host:port` or a `unix://` endpoint uses TLS if a
/// TLS option is given.
fn with_scheme(endpoint: &str, is_tls: bool) -> String {
    if let Some(path) = weft_common::url::socket_path(endpoint) {
        return if is_tls { format!("unixs://{path}") } else { endpoint.to_owned() };
    }
    let scheme = if is_tls { "https" } else { "http" };
    if endpoint.contains("://") { endpoint.to_owned() } else { format!("{scheme}://{endpoint}") }
}

fn timeout(flag: &str, text: &str) -> Result<Duration, V3CommandError> {
    duration::parse(text)
        .map_err(|error| V3CommandError::Value(format!("--{flag} ({}): {error}", variable(flag))))
}

/// Parses a limit on the size of messages. As in etcdctl, 0 selects the default.
fn size_limit(flag: &str, text: &str) -> Result<Option<usize>, V3CommandError> {
    match text.parse() {
        Ok(0) => Ok(None),
        Ok(bytes) => Ok(Some(bytes)),
        Err(_) => Err(V3CommandError::Value(format!(
            "--{flag} ({}): {text:?} is not a number of bytes, such as 10485760",
            variable(flag)
        ))),
    }
}

#[cfg(test)]
#[path = "options_tests.rs"]
mod tests;
