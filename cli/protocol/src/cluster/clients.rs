//! The messages and the file for *registered clients*: programs on a host, such as a Kubernetes API server,
//! whose certificate and CA file `cli cluster` keeps current. This module performs no I/O.

use serde::{Deserialize, Serialize};

use super::checked;

/// The file with a host's [`Registration`]s, as a JSON array.
pub const REGISTRY: &str = "/etc/weft/clients.json";
/// The name under which an API server is registered.
pub const API_SERVER: &str = "kube-apiserver";
/// The API server's flags for its files, in the order of [`Files::paths`].
pub const API_SERVER_FLAGS: [&str; 3] = ["--etcd-cafile", "--etcd-certfile", "--etcd-keyfile"];

/// The absolute paths of a client's files.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Files {
    #[serde(deserialize_with = "checked::line")]
    pub ca: String,
    #[serde(deserialize_with = "checked::line")]
    pub certificate: String,
    #[serde(deserialize_with = "checked::line")]
    pub key: String,
}

impl Files {
    pub fn paths(&self) -> [&str; 3] {
        [self.ca.as_str(), self.certificate.as_str(), self.key.as_str()]
    }
}

/// Returns whether a path is absolute, and needs no quotes in a unit or in an environment file.
pub fn is_plain_path(path: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/-._+@".contains(c);
    path.starts_with('/') && !path.ends_with('/') && path.chars().all(is_plain)
}

/// A registered client.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registration {
    #[serde(deserialize_with = "checked::word")]
    pub name: String,
    pub files: Files,
    /// The systemd service that runs it, without `.service`.
    #[serde(default, deserialize_with = "checked::optional_word")]
    pub unit: Option<String>,
    /// When the files expire that it had loaded before they were replaced, in seconds since 1970. This
    /// matters only while a [`Program`] is stale.
    #[serde(default)]
    pub loaded_until_s: Option<i64>,
}

/// The state of a client's files, and of the programs that use them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientState {
    pub registration: Registration,
    /// The certificates in the CA file, which are empty if it does not exist.
    pub ca: String,
    /// The same for the certificate file.
    pub certificate: String,
    pub has_key: bool,
    /// The reasons why the files must not be replaced, such as another use of them.
    #[serde(deserialize_with = "checked::lines")]
    pub conflicts: Vec<String>,
    pub programs: Vec<Program>,
}

impl ClientState {
    pub fn needs_restart(&self) -> bool {
        self.programs.iter().any(|program| program.is_stale)
    }
}

/// A running program that reads a CA file.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Program {
    #[serde(deserialize_with = "checked::word")]
    pub name: String,
    #[serde(deserialize_with = "checked::optional_word")]
    pub unit: Option<String>,
    /// Whether it has started before the file's last change. etcd's Go client reads its certificate for each
    /// connection, but its CA file only when it is created.
    pub is_stale: bool,
}

/// A running Kubernetes API server that has a certificate for its etcd.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiServer {
    /// The URLs in `--etcd-servers` and `--etcd-servers-overrides`.
    #[serde(deserialize_with = "checked::lines")]
    pub servers: Vec<String>,
    /// Its current files, which other programs may share, and its unit.
    pub state: ClientState,
    /// The files of that unit in which all of [`API_SERVER_FLAGS`] have those paths.
    #[serde(deserialize_with = "checked::lines")]
    pub settings_files: Vec<String>,
}

/// The store's other clients on a host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostClients {
    pub registered: Vec<ClientState>,
    /// Why [`REGISTRY`] cannot be read, if it exists.
    #[serde(deserialize_with = "checked::optional_line")]
    pub registry_error: Option<String>,
    pub api_servers: Vec<ApiServer>,
    /// The other programs that read the host's own CA file. They are looked for only while it has two CAs.
    pub ca_readers: Vec<Program>,
}
