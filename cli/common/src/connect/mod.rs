//! The store connection options that the `cli` commands share. This module builds a store client from the
//! flags, environment variables and defaults, and adds advice to common connection errors.

pub mod failover;
pub mod login;
pub mod own_cluster;

use std::io::{self, IsTerminal as _};
use std::time::Duration;

use clap::Args;
use futures_util::future::BoxFuture;
use store_client::{Client, ClientError, Config, Member, TlsFiles, v3};
use weft_common::url::{is_tls, socket_path};

use crate::output::OutputFormat;
use login::{Api, GivenLogin};
use weft_common::failure::FailureCause;

/// The endpoint if neither an option nor a variable names one.
const DEFAULT_ENDPOINT: &str = "http://127.0.0.1:2379";
/// The variables that name the endpoints, in order of precedence. They apply to both APIs, so that all
/// commands reach the same store.
pub const ENDPOINT_VARIABLES: [&str; 4] =
    ["WEFT_ENDPOINTS", "ETCDCTL_ENDPOINTS", "ETCDCTL_ENDPOINT", "ETCDCTL_PEERS"];
/// The connect timeout. It is short, so that a host that is down causes little delay; even a busy host's
/// kernel accepts connections at once.
pub const DEFAULT_DIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// The response timeout. It exceeds the store's own 7 s write timeout, so that the store's error reaches the
/// client.
pub const DEFAULT_RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// The overall timeout. It leaves time to try other members if one hangs in the middle of a command.
const DEFAULT_TOTAL_TIMEOUT: Duration = Duration::from_secs(30);

/// The options for connecting to the store. Flags take precedence over `WEFT_` variables, which take
/// precedence over etcdctl's `ETCDCTL_` variables.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Store options")]
#[expect(clippy::doc_markdown, reason = "these are help texts, and backticks would be shown")]
pub struct StoreArgs {
    /// Client URLs of the store, separated by commas [env: WEFT_ENDPOINTS, ETCDCTL_ENDPOINTS] [default:
    /// http://127.0.0.1:2379]
    #[arg(long, global = true, value_name = "URLS", value_delimiter = ',')]
    #[arg(aliases = ["endpoint", "peers"], short_alias = 'C')]
    pub endpoints: Vec<String>,
    /// File with the CA that signed the store's certificates [env: WEFT_CA_FILE, ETCDCTL_CA_FILE] [default:
    /// the system's]
    #[arg(long, global = true, value_name = "FILE", value_hint = clap::ValueHint::FilePath)]
    pub ca_file: Option<String>,
    /// File with this client's certificate [env: WEFT_CERT_FILE, ETCDCTL_CERT_FILE]
    #[arg(long, global = true, value_name = "FILE", value_hint = clap::ValueHint::FilePath)]
    pub cert_file: Option<String>,
    /// File with the private key of that certificate [env: WEFT_KEY_FILE, ETCDCTL_KEY_FILE]
    #[arg(long, global = true, value_name = "FILE", value_hint = clap::ValueHint::FilePath)]
    pub key_file: Option<String>,
    /// User name and password, if authentication is enabled [env: WEFT_USERNAME, ETCDCTL_USERNAME,
    /// ETCDCTL_USER; the password alone: WEFT_PASSWORD, ETCDCTL_PASSWORD]
    #[arg(long, short, alias = "user", global = true, value_name = "NAME[:PASSWORD]")]
    pub username: Option<String>,
    /// How long to wait for one endpoint, such as 2s or 500ms [default: 2s to connect, 10s for its answer]
    #[arg(long, global = true, value_name = "DURATION", value_parser = duration)]
    pub timeout: Option<Duration>,
    /// How long a v2 command other than watch may take, or each step of the other commands [default: 30s, and
    /// 10s for the report of a host]
    #[arg(long, global = true, value_name = "DURATION", value_parser = duration)]
    pub total_timeout: Option<Duration>,
    /// Output format
    #[arg(long, short, global = true, value_enum, default_value_t, value_name = "FORMAT")]
    pub output: OutputFormat,
    /// Use the given endpoints, not those that the members advertise
    #[arg(long, global = true)]
    pub no_sync: bool,
    /// Show each request as a curl command on stderr
    #[arg(long, global = true)]
    pub debug: bool,
}

/// Parses a duration in Go's notation, as etcdctl does. Zero is rejected, because every request would time
/// out.
pub fn duration(text: &str) -> anyhow::Result<Duration> {
    let span = pki::duration::parse(text)?;
    anyhow::ensure!(!span.is_zero(), "must be longer than zero");
    Ok(span)
}

/// An error in creating a store client.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// An option or a file is wrong; the text names it.
    #[error("{0}")]
    Settings(String),
    /// No endpoint has returned the list of members.
    #[error("{}{}", .0, fix_hint(&.0.to_string()))]
    Sync(#[from] ClientError),
}

/// Returns a line of advice to print below a client error, or an empty string. The error text itself imitates
/// etcdctl and suggests no fix.
pub fn fix_hint(error: &str) -> &'static str {
    let Some(cause) = FailureCause::of(error) else { return "" };
    match cause {
        FailureCause::DefaultEndpoint if own_cluster::needs_root() => {
            "\nRun this as root: only root can read the endpoints of this host's cluster from /etc/weft"
        }
        FailureCause::DefaultEndpoint => {
            "\nNo cluster is selected for this command. Run `cli cluster use`, or, for the commands of \
             etcdctl, set WEFT_CLUSTER to a name from `cli cluster list`.\n\
             If you have installed the store by hand, run this as root on a host where the store or overlayd \
             is running, or specify it with --endpoints or WEFT_ENDPOINTS"
        }
        FailureCause::NoResponse => {
            "\n`cli health` shows whether too many members are down. A new store responds only after most of \
             its members have started"
        }
        FailureCause::Refused => {
            "\nNo store is running there: `systemctl status store` on its hosts shows why. If you have \
             installed it by hand, its unit may be etcd"
        }
        FailureCause::NoSocket => {
            "\nNo store is running there, or its --listen-client-urls names another path"
        }
        FailureCause::SocketDenied => "\nRun this as root, or as the store's user",
        FailureCause::WrongCa => "\nSpecify the store's CA file with --ca-file or WEFT_CA_FILE",
        FailureCause::NoClientCertificate => {
            "\nSpecify your certificate with --cert-file and --key-file, or WEFT_CERT_FILE and WEFT_KEY_FILE"
        }
        FailureCause::NeedsTls => "\nUse https:// in --endpoints or WEFT_ENDPOINTS",
        FailureCause::NoV2Api => "",
    }
}

/// Builds the client configuration from flags, environment variables and defaults, in that order of
/// precedence. It performs no I/O: the environment is passed in.
pub fn settings(args: &StoreArgs, env: &dyn Fn(&str) -> Option<String>) -> Result<Config, ConnectError> {
    let var = |names: &[&str]| names.iter().find_map(|name| env(name).filter(|value| !value.is_empty()));
    let flag_or = |flag: &Option<String>, name: &str| {
        flag.clone().or_else(|| var(&[&format!("WEFT_{name}"), &format!("ETCDCTL_{name}")]))
    };
    let mut endpoints = args.endpoints.clone();
    if endpoints.is_empty() {
        let list = var(&ENDPOINT_VARIABLES).unwrap_or_else(|| DEFAULT_ENDPOINT.to_owned());
        endpoints = list.split(',').map(|url| url.trim().to_owned()).filter(|url| !url.is_empty()).collect();
    }
    let (username, password) = match GivenLogin::new(args.username.as_ref(), None, Api::V2, env) {
        GivenLogin::Anonymous => (None, None),
        GivenLogin::WithPassword(name, password) => (Some(name), Some(password)),
        GivenLogin::WithoutPassword(name) => {
            return Err(ConnectError::Settings(format!(
                "--username {name}: no password: write {name}:PASSWORD, or set WEFT_PASSWORD"
            )));
        }
    };
    // Environment files for etcdctl 3, such as kubespray's, use other names for these variables.
    let file = |flag, name, v3_name| flag_or(flag, name).or_else(|| var(&[v3_name])).map(Into::into);
    Ok(Config {
        endpoints,
        tls: TlsFiles {
            ca: file(&args.ca_file, "CA_FILE", "ETCDCTL_CACERT"),
            cert: file(&args.cert_file, "CERT_FILE", "ETCDCTL_CERT"),
            key: file(&args.key_file, "KEY_FILE", "ETCDCTL_KEY"),
        },
        username,
        password,
        dial_timeout: args.timeout.unwrap_or(DEFAULT_DIAL_TIMEOUT),
        request_timeout: Some(response_timeout(args)),
    })
}

/// Calls [`settings`] with this process's environment, plus the defaults of [`own_cluster`].
pub fn settings_from_environment(args: &StoreArgs) -> Result<Config, ConnectError> {
    let has_files = args.ca_file.is_some() && args.cert_file.is_some();
    let env = own_cluster::environment(&args.endpoints, has_files);
    settings(args, &env.map_err(|error| ConnectError::Settings(format!("{error:#}")))?)
}

/// etcdctl's prompt for a password.
pub const PASSWORD_PROMPT: &str = "Password: ";

/// Prompts for a password, as etcdctl does if a user is given without one. Returns `None` if there is no
/// terminal. Call it before the command's timeout starts.
///
/// # Errors
/// The password cannot be read.
pub fn ask_password(prompt: &str) -> io::Result<Option<String>> {
    if !io::stdin().is_terminal() {
        return Ok(None);
    }
    let add_context =
        |error: io::Error| io::Error::new(error.kind(), format!("cannot read the password: {error}"));
    rpassword::prompt_password(prompt).map(Some).map_err(add_context)
}

/// [Prompts](ask_password) for the password if a user is given without one, and adds it to `args`.
///
/// # Errors
/// The password cannot be read.
pub fn ask_missing_password(args: &mut StoreArgs, prompt: &str) -> io::Result<()> {
    let login = GivenLogin::new(args.username.as_ref(), None, Api::V2, &|name| std::env::var(name).ok());
    if let GivenLogin::WithoutPassword(name) = login
        && let Some(password) = ask_password(prompt)?
    {
        args.username = Some(format!("{name}:{password}"));
    }
    Ok(())
}

/// Creates a client of both APIs for the given endpoints, without discovering the other members.
pub fn store(args: &StoreArgs) -> Result<v3::Client, ConnectError> {
    let config = settings_from_environment(args)?;
    v3::Client::new(config).map_err(|error| match &error {
        ClientError::Config { field, .. } => ConnectError::Settings(format!("{}: {error}", flag_of(field))),
        ClientError::Api { .. }
        | ClientError::Rpc { .. }
        | ClientError::WentBack { .. }
        | ClientError::Unavailable { .. }
        | ClientError::Unanswered { .. }
        | ClientError::Http { .. }
        | ClientError::Decode { .. } => ConnectError::Sync(error),
    })
}

/// Returns the v2 client of [`synced_store`].
pub async fn synced_client(args: &StoreArgs) -> Result<Client, ConnectError> {
    Ok(synced_store(args).await?.v2().clone())
}

/// Creates a client for the URLs that the members advertise, as etcdctl does. With `--no-sync` or Unix
/// sockets, it uses the given endpoints.
///
/// If the members advertise `https` to a client of `http` endpoints without a CA file, the given endpoints
/// are used. etcdctl fails there.
pub fn synced_store(args: &StoreArgs) -> BoxFuture<'_, Result<v3::Client, ConnectError>> {
    Box::pin(async move {
        let initial = store(args)?;
        // A store on a Unix socket often advertises a URL where nothing listens, or a path relative to its
        // own directory.
        if args.no_sync || initial.endpoints().iter().all(|url| is_socket(url)) {
            return Ok(initial);
        }
        tracing::debug!("start to sync cluster using endpoints({})", initial.endpoints().join(","));
        let listing = failover::list_members(&initial).await?;
        let synced = match initial.with_endpoints(&advertised(&listing.members, &initial.endpoints())) {
            Ok(synced) => synced,
            Err(error) => {
                tracing::debug!("using the given endpoints instead of the advertised URLs: {error}");
                initial
            }
        };
        tracing::debug!("got endpoints({}) after sync", synced.endpoints().join(","));
        if let Some(preferring) = listing.prefer_in(&synced) {
            return Ok(preferring);
        }
        // The responding member advertises a different URL, so probe the advertised ones. If none responds,
        // the command's own request reports the error.
        let listing =
            if synced.endpoints().len() > 1 { failover::list_members(&synced).await.ok() } else { None };
        Ok(listing.and_then(|listing| listing.prefer_in(&synced)).unwrap_or(synced))
    })
}

fn advertised(members: &[Member], endpoints: &[String]) -> Vec<String> {
    let urls = members.iter().flat_map(|member| member.client_urls.iter().cloned());
    urls.filter(|url| why_not_used(url, endpoints).is_none()).collect()
}

/// Returns whether a URL names a Unix socket.
pub fn is_socket(url: &str) -> bool {
    socket_path(url).is_some()
}

/// Why a URL that a member advertises is not used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnusableUrl {
    /// The URL is plaintext, but all endpoints that the user gave use TLS.
    Plaintext,
    /// The URL is a Unix socket, but the user gave none. The member may be on another host, and the path may
    /// belong to another program on this one.
    Socket,
}

/// Returns why an advertised URL must not be used, or `None` if it is usable.
pub fn why_not_used(url: &str, endpoints: &[String]) -> Option<UnusableUrl> {
    if is_socket(url) && !endpoints.iter().any(|url| is_socket(url)) {
        return Some(UnusableUrl::Socket);
    }
    (!is_tls(url) && endpoints.iter().all(|url| is_tls(url))).then_some(UnusableUrl::Plaintext)
}

/// Returns the timeout for a whole v2 command, or for one step of another command.
pub fn total_timeout(args: &StoreArgs) -> Duration {
    args.total_timeout.unwrap_or(DEFAULT_TOTAL_TIMEOUT)
}

/// Returns the timeout for one member's response. A short `--total-timeout` reduces the default, to leave
/// time for another member.
pub fn response_timeout(args: &StoreArgs) -> Duration {
    args.timeout.unwrap_or((total_timeout(args) / 3).clamp(DEFAULT_DIAL_TIMEOUT, DEFAULT_RESPONSE_TIMEOUT))
}

/// Returns how long to wait for a host's report, or for the Kubernetes API. A host that has lost power delays
/// a command by this time, so the default is shorter than that of [`total_timeout`].
pub fn report_timeout(args: &StoreArgs) -> Duration {
    args.total_timeout.unwrap_or(DEFAULT_RESPONSE_TIMEOUT)
}

/// Returns the flag that sets a field of the client's configuration.
fn flag_of(field: &str) -> &'static str {
    match field {
        "tls.ca" => "--ca-file",
        "tls.cert" => "--cert-file",
        "tls.key" => "--key-file",
        "username" => "--username",
        _ => "--endpoints",
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]
    use super::*;

    fn settings_with_env(args: &StoreArgs, env: &[(&str, &str)]) -> Result<Config, ConnectError> {
        settings(args, &|name| env.iter().find(|(key, _)| *key == name).map(|(_, value)| (*value).to_owned()))
    }

    #[test]
    fn advertised_socket_is_used_only_if_a_socket_was_given() {
        for (url, given, why) in [
            ("unix:///a", "http://h:1", Some(UnusableUrl::Socket)),
            ("unixs:///a", "https://h:1", Some(UnusableUrl::Socket)),
            ("unix:///a", "unix:///b", None),
            ("http://h:1", "unixs:///b", Some(UnusableUrl::Plaintext)),
        ] {
            assert_eq!(why_not_used(url, &[given.to_owned()]), why, "{url} {given}");
        }
    }

    #[test]
    fn the_default_is_one_plain_endpoint() {
        let config = settings_with_env(&StoreArgs::default(), &[]).unwrap();
        assert_eq!(config.endpoints, [DEFAULT_ENDPOINT]);
        assert_eq!(config.tls, TlsFiles::default());
        assert_eq!(config.request_timeout, Some(DEFAULT_RESPONSE_TIMEOUT));
    }

    #[test]
    fn a_short_total_timeout_leaves_time_for_another_member() {
        for (total_s, answer_s) in [(1, 2), (5, 2), (15, 5), (600, 10)] {
            let args =
                StoreArgs { total_timeout: Some(Duration::from_secs(total_s)), ..StoreArgs::default() };
            assert_eq!(response_timeout(&args), Duration::from_secs(answer_s), "{total_s} s in total");
        }
    }

    #[test]
    fn flags_override_weft_variables_which_override_etcdctl_variables() {
        let env = [("ETCDCTL_CA_FILE", "etcd.pem"), ("ETCDCTL_ENDPOINTS", "http://a:1, http://b:2")];
        let mut args = StoreArgs::default();
        let config = settings_with_env(&args, &env).unwrap();
        assert_eq!(
            (config.endpoints, config.tls.ca),
            (vec!["http://a:1".into(), "http://b:2".into()], Some("etcd.pem".into()))
        );
        let env = [env[0], env[1], ("WEFT_CA_FILE", "weft.pem"), ("WEFT_ENDPOINTS", "http://c:3")];
        let config = settings_with_env(&args, &env).unwrap();
        assert_eq!((config.endpoints, config.tls.ca), (vec!["http://c:3".into()], Some("weft.pem".into())));
        args.ca_file = Some("flag.pem".into());
        args.endpoints = vec!["http://d:4".into()];
        let config = settings_with_env(&args, &env).unwrap();
        assert_eq!((config.endpoints, config.tls.ca), (vec!["http://d:4".into()], Some("flag.pem".into())));
    }

    #[test]
    fn etcdctl_v3_tls_variables_are_accepted() {
        let env = [("ETCDCTL_CACERT", "ca"), ("ETCDCTL_CERT", "cert"), ("ETCDCTL_KEY", "key")];
        let files = TlsFiles { ca: Some("ca".into()), cert: Some("cert".into()), key: Some("key".into()) };
        assert_eq!(settings_with_env(&StoreArgs::default(), &env).unwrap().tls, files);
        let both = [env[0], ("ETCDCTL_CA_FILE", "older")];
        assert_eq!(settings_with_env(&StoreArgs::default(), &both).unwrap().tls.ca, Some("older".into()));
    }

    #[test]
    fn a_password_comes_with_the_name_or_from_its_variable() {
        let args = StoreArgs { username: Some("root:a:b".into()), ..StoreArgs::default() };
        let config = settings_with_env(&args, &[]).unwrap();
        assert_eq!((config.username.as_deref(), config.password.as_deref()), (Some("root"), Some("a:b")));
        let args = StoreArgs { username: Some("root".into()), ..StoreArgs::default() };
        assert_eq!(
            settings_with_env(&args, &[("WEFT_PASSWORD", "x")]).unwrap().password.as_deref(),
            Some("x")
        );
        let error = settings_with_env(&args, &[]).unwrap_err().to_string();
        assert!(error.contains("WEFT_PASSWORD") && error.contains("root:PASSWORD"), "{error}");
    }

    #[test]
    fn connection_refused_hint_depends_on_the_endpoint() {
        let refused = |endpoint: &str| {
            let why = format!("dial tcp {endpoint}: connect: connection refused");
            ClientError::Unavailable { attempts: vec![(format!("http://{endpoint}"), why)] }
        };
        let message = |endpoint| ConnectError::Sync(refused(endpoint)).to_string();
        assert!(message("127.0.0.1:2379").ends_with("specify it with --endpoints or WEFT_ENDPOINTS"));
        assert!(message("10.0.0.1:2379").contains("`systemctl status store` on its hosts shows why"));
    }

    #[test]
    fn plaintext_urls_are_ignored_if_all_given_endpoints_use_tls() {
        let urls = ["https://a:1".to_owned(), "http://a:2".to_owned()];
        let members = [Member { client_urls: urls.to_vec(), ..Member::default() }];
        assert_eq!(advertised(&members, &["https://b:1".to_owned()]), urls[..1]);
        assert_eq!(advertised(&members, &["http://b:1".to_owned()]), urls);
    }

    #[test]
    fn settings_errors_name_the_flag() {
        for (args, flag, expected) in [
            (
                StoreArgs { endpoints: vec!["127.0.0.1:1".into()], ..StoreArgs::default() },
                "--endpoints",
                "127.0.0.1:1",
            ),
            (
                StoreArgs { ca_file: Some("/no/such.pem".into()), ..StoreArgs::default() },
                "--ca-file",
                "/no/such.pem",
            ),
            (StoreArgs { cert_file: Some("c.pem".into()), ..StoreArgs::default() }, "--key-file", "c.pem"),
        ] {
            // Without endpoints, root would ask the daemons of other tests.
            let endpoints = [args.endpoints.clone(), vec![DEFAULT_ENDPOINT.to_owned()]].concat();
            let error = store(&StoreArgs { endpoints, ..args }).unwrap_err().to_string();
            assert!(error.starts_with(flag) && error.contains(expected), "{error}");
        }
    }
}
