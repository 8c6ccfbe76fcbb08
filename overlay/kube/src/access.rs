//! The address and credentials of the Kubernetes API server, from a kubeconfig or a pod's service account.
//! Errors never contain a secret.

use std::fmt;
use std::path::{Path, PathBuf};

use hyper_util::client::proxy::matcher::Intercept;
use serde_json::Value;
use weft_common::url::{self, HostPort};

/// Where the kubelet puts a pod's token and the cluster's CA.
const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// An error in the connection settings or credentials for the API server.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct AccessError(pub(crate) String);

/// A certificate, key or token. A file is read each time that it is needed, because the kubelet replaces it.
#[derive(Clone, PartialEq, Eq)]
pub(crate) enum Credential {
    File(PathBuf),
    /// The name of the kubeconfig field, and its contents.
    Inline(String, Vec<u8>),
}

impl Credential {
    pub(crate) fn read(&self) -> Result<Vec<u8>, AccessError> {
        match self {
            Self::File(path) => match std::fs::read(path) {
                Ok(bytes) => Ok(weft_common::text::utf8(&bytes)),
                Err(error) => Err(self.error(error)),
            },
            Self::Inline(_, bytes) => Ok(bytes.clone()),
        }
    }

    pub(crate) fn error(&self, why: impl fmt::Display) -> AccessError {
        AccessError(format!("{self:?}: {why}"))
    }
}

/// Shows the credential's location, never its contents.
impl fmt::Debug for Credential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => write!(f, "{}", path.display()),
            Self::Inline(field, _) => write!(f, "{field} in the kubeconfig"),
        }
    }
}

/// The API server's URL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Server {
    /// The URL without a trailing slash.
    pub(crate) url: String,
    pub(crate) is_tls: bool,
    pub(crate) address: HostPort,
}

impl Server {
    /// Parses a URL. The scheme defaults to `https`.
    pub(crate) fn parse(text: &str) -> Result<Self, AccessError> {
        let full_url = if text.contains("://") { text.to_owned() } else { format!("https://{text}") };
        let invalid = |why: &dyn fmt::Display| {
            let url = store_client::without_login(&full_url);
            AccessError(format!("the API server's URL {url:?} cannot be used: {why}"))
        };
        let Some((scheme @ ("http" | "https"), address, path)) = url::parts(&full_url) else {
            return Err(invalid(&"it must begin with https:// or http://"));
        };
        if address.contains('@') || path.contains(['?', '#']) {
            return Err(invalid(&"it must not contain credentials or a query"));
        }
        let address = HostPort::parse(address).map_err(|why| invalid(&why))?;
        let url = format!("{scheme}://{}{}", address.without_zone(), path.trim_end_matches('/'));
        if address.host().is_empty() || url.parse::<hyper::Uri>().is_err() {
            return Err(invalid(&"write it as https://HOST:6443"));
        }
        Ok(Self { url, is_tls: scheme == "https", address })
    }
}

/// Where to look for an API server.
#[derive(Debug, Clone, Default)]
pub struct Search {
    /// The kubeconfig files to merge. The first definition of each entry wins.
    pub files: Vec<PathBuf>,
    /// Overrides the current context of the kubeconfig.
    pub context: Option<String>,
    /// Overrides the server of the context.
    pub url: Option<String>,
    /// The API server's in-cluster URL, from the environment variables that the kubelet sets in a pod.
    pub in_cluster: Option<String>,
}

/// The connection settings and credentials for an API server.
#[derive(Debug, Clone)]
pub struct Access {
    pub(crate) server: Server,
    pub(crate) proxy: Option<Intercept>,
    /// The CA bundle. If it is `None`, the system's CAs are used.
    pub(crate) ca: Option<Credential>,
    /// The name to verify in the server's certificate, if it differs from the URL's host.
    pub(crate) server_name: Option<String>,
    pub(crate) is_unverified: bool,
    pub(crate) login: Login,
    /// The source of short-lived credentials, if the kubeconfig has no static ones.
    pub(crate) renewal: Option<Renewal>,
    /// The impersonation headers.
    pub(crate) impersonation: Vec<(&'static str, String)>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Login {
    /// A certificate and its key.
    pub(crate) identity: Option<(Credential, Credential)>,
    pub(crate) token: Option<Credential>,
}

/// A source of short-lived credentials.
#[derive(Debug, Clone)]
pub(crate) enum Renewal {
    Program(ExecPlugin),
    /// An `auth-provider`, with the location of the kubeconfig.
    Provider(Search),
}

/// A kubeconfig's `exec` credential plugin.
#[derive(Clone)]
pub(crate) struct ExecPlugin {
    pub(crate) path: PathBuf,
    /// The kubeconfig's `exec`.
    pub(crate) exec: Value,
    pub(crate) cluster: Value,
}

/// Omits the arguments and environment variables, which may contain secrets.
impl fmt::Debug for ExecPlugin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the login program {}", self.path.display())
    }
}

impl Access {
    pub(crate) fn new(server: Server) -> Self {
        let (proxy, ca, server_name, is_unverified, login, renewal, impersonation) = Default::default();
        Self { server, proxy, ca, server_name, is_unverified, login, renewal, impersonation }
    }

    pub(crate) fn without_kubeconfig(
        url: Option<&str>,
        in_cluster: Option<&str>,
    ) -> Result<Self, AccessError> {
        let no_server = "no API server is known: specify a kubeconfig, or run in a pod, which has \
                       KUBERNETES_SERVICE_HOST and KUBERNETES_SERVICE_PORT";
        let server = Server::parse(url.or(in_cluster).ok_or_else(|| AccessError(no_server.to_owned()))?)?;
        let is_pod = in_cluster.is_some() && server.is_tls;
        let file = |name| is_pod.then(|| Credential::File(Path::new(SERVICE_ACCOUNT).join(name)));
        Ok(Self {
            ca: file("ca.crt"),
            login: Login { identity: None, token: file("token") },
            ..Self::new(server)
        })
    }
}

/// Returns the proxy for `server` according to the environment. A server without TLS is never proxied.
pub(crate) fn proxy_for(server: &Server, env: &dyn Fn(&str) -> Option<String>) -> Option<Intercept> {
    let url = Some(&server.url).filter(|url| url.starts_with("https:"))?;
    overlay_api::proxy::for_uri(&url.parse().ok()?, env)
}
