//! The messages and files of `cli cluster adopt`, which moves the daemons of a manually installed cluster to
//! the packaged units. These modules perform no I/O.
//!
//! [`flags`] and [`units`] list the settings that an adoption keeps or replaces. Any other setting is an
//! obstacle. [`cutover`] has the rules by which all members change between etcd and the store.

pub mod cutover;
pub mod flags;
pub mod units;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::Metadata,
    net::IpAddr,
    os::unix::fs::MetadataExt as _,
};

use overlay_types::Subnet;
use serde::{Deserialize, Serialize};

use super::{
    checked,
    service::Service,
    store_wire::StoreState,
    wire::{Docker, DockerOption},
};

/// The directory with everything that is needed to undo an adoption, such as copies of the replaced files.
pub const DIR: &str = "/etc/weft/adoption";
/// The file with the host's [`Record`].
pub const RECORD: &str = "/etc/weft/adoption/record.json";
/// The copy of overlayd's kubeconfig, which the packaged unit's user can read.
pub const KUBECONFIG: &str = "/etc/weft/overlayd.kubeconfig";
/// The name of the drop-ins that an adoption adds to the old units and to Docker's. It sorts before
/// `weft.conf`.
pub const DROP_IN_NAME: &str = "weft-adopted.conf";

/// Returns the path of the adoption's drop-in for a service unit.
pub fn drop_in(unit: &str) -> String {
    format!("/etc/systemd/system/{unit}.service.d/{DROP_IN_NAME}")
}

/// Returns the path of the private key for the certificate `name`, until a [`Switch`] installs both.
pub fn staged_key(name: &str) -> String {
    format!("{DIR}/{name}-key.pem")
}

/// The daemons that run on a host, and what their adoption would affect.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Installation {
    pub daemons: Vec<Daemon>,
    /// The reasons why the host cannot be adopted, each with its fix.
    #[serde(deserialize_with = "checked::lines")]
    pub obstacles: Vec<String>,
    /// The environment files from which Docker's own unit reads the subnet.
    #[serde(deserialize_with = "checked::lines")]
    pub docker_subnet_files: Vec<String>,
    /// The options that Docker has without those files.
    pub docker_options: Vec<DockerOption>,
    /// A switch that has begun and not ended, as after a power loss.
    pub unfinished: Option<Switch>,
    /// The host's last cutover.
    pub cutover: Option<cutover::Progress>,
    /// How the host's services can return to their state before the adoption.
    pub ways_back: Vec<WayBack>,
    /// Whether `cli deploy` has left projects on the host.
    pub has_projects: bool,
}

impl Installation {
    pub fn daemon(&self, service: Service) -> Option<&Daemon> {
        self.daemons.iter().find(|daemon| daemon.service == service)
    }

    pub fn way_back(&self, service: Service) -> Option<&WayBack> {
        self.ways_back.iter().find(|way_back| way_back.service == service)
    }

    /// Returns the state of Docker once it no longer reads [`Self::docker_subnet_files`].
    pub fn released(&self, docker: &Docker) -> Docker {
        Docker { options: self.docker_options.clone(), ..docker.clone() }
    }
}

/// A running member or overlay daemon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Daemon {
    pub service: Service,
    /// Whether this is etcd or flanneld itself.
    #[serde(default)]
    pub is_foreign: bool,
    /// The path of its binary.
    #[serde(default, deserialize_with = "checked::line")]
    pub program: String,
    /// The addresses that are connected to a member's client port.
    #[serde(default)]
    pub clients: BTreeSet<IpAddr>,
    /// The operator's own unit, or `None` if the packaged unit runs the daemon.
    pub own_unit: Option<OwnUnit>,
    #[serde(deserialize_with = "checked::word")]
    pub version: String,
    /// The values of the flags that are set, on the command line or in the environment.
    pub flags: BTreeMap<String, String>,
    /// For each of the daemon's CA flags, the contents of its file.
    pub authorities: Vec<String>,
    /// The certificate with which a member serves clients, or with which overlayd connects.
    pub certificate: String,
    /// The path of a file with the CA's key beside the CA's certificate.
    #[serde(deserialize_with = "checked::optional_line")]
    pub ca_key: Option<String>,
    /// The directory with the daemon's state, unless the packaged unit uses the same one.
    #[serde(deserialize_with = "checked::optional_line")]
    pub state_dir: Option<String>,
    /// The network config with which overlayd has started.
    pub network_config: Option<String>,
}

impl Daemon {
    pub fn flag(&self, name: &str) -> Option<&str> {
        self.flags.get(name).map(String::as_str)
    }

    /// Returns the name of the unit that runs the daemon, without `.service`.
    pub fn unit(&self) -> &str {
        self.own_unit.as_ref().map_or(self.service.name(), |unit| &unit.name)
    }

    pub fn member_name(&self) -> &str {
        self.flag("name").unwrap_or("default")
    }

    /// Returns the name of the daemon's program.
    pub fn name(&self) -> &'static str {
        match (self.service, self.is_foreign) {
            (Service::Store, true) => "etcd",
            (Service::Overlayd, true) => "flanneld",
            (service, false) => service.name(),
        }
    }

    /// Returns the path of the kubeconfig that the adoption copies to [`KUBECONFIG`].
    pub fn kubeconfig_to_copy(&self) -> Option<&str> {
        self.flag("kubeconfig-file").filter(|path| self.own_unit.is_some() && !path.is_empty())
    }
}

/// A systemd service that the operator has written.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnUnit {
    /// The name without `.service`.
    #[serde(deserialize_with = "checked::word")]
    pub name: String,
    /// The paths of the unit, its drop-ins and its environment files.
    #[serde(deserialize_with = "checked::lines")]
    pub files: Vec<String>,
}

/// How far a service has returned to its state before the adoption.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stage {
    Adopted,
    /// The return has begun, so neither unit may be running.
    Returning,
    Returned,
}

/// A service's state before the adoption.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WayBack {
    pub service: Service,
    pub stage: Stage,
    /// The former daemon, with the certificates that its files have now. An adoption by release 0.8.0 has not
    /// recorded it.
    pub daemon: Option<Daemon>,
    /// Whether the host is known to have had no such daemon.
    pub was_absent: bool,
    /// Whether Docker must restart, because it has got the network `weft` since.
    pub restarts_docker: bool,
    /// The former daemon's files that no longer exist.
    #[serde(deserialize_with = "checked::lines")]
    pub missing: Vec<String>,
}

/// The store, as read with a certificate from before the adoption.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExistingStore {
    pub state: StoreState,
    /// The subnet and the public address of each lease.
    pub leases: Vec<(Subnet, IpAddr)>,
    /// Whether either API requires users.
    pub has_authentication: bool,
    /// Whether the certificate was the host's `admin.pem`.
    pub was_read_as_admin: bool,
}

/// The move of one daemon to its packaged unit and to new certificates.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Switch {
    pub daemon: Daemon,
    /// The new contents of the packaged unit's environment file.
    pub settings: String,
    /// The CA's certificate.
    pub ca: String,
    /// The new certificates by name. Each is for its [`staged_key`].
    pub certificates: BTreeMap<String, String>,
}

/// Tells whether two paths lead to the same file, also through a link, a bind mount or NFS.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileId {
    inode: u64,
    modified: (i64, i64),
}

impl FileId {
    pub fn of(file: &Metadata) -> Self {
        Self { inode: file.ino(), modified: (file.mtime(), file.mtime_nsec()) }
    }
}

/// A file on a host that has the private key of the cluster's CA.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CaKeyCopy {
    /// Its path without symbolic links.
    #[serde(deserialize_with = "checked::line")]
    pub path: String,
    pub id: FileId,
    /// The programs and services whose arguments or settings name it.
    #[serde(deserialize_with = "checked::lines")]
    pub users: Vec<String>,
    /// Whether cfssl's `ca-config.json` is beside it, so that somebody may issue certificates there.
    pub has_cfssl_config: bool,
}

/// The facts about a host's past that later commands need.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    /// The names in the member's earlier certificate that clients may still use, such as `DNS:etcd.example`.
    pub server_names: Vec<String>,
    /// The certificates that the cluster's daemons used before. They identify no host.
    pub certificates: Vec<String>,
    /// The path of a copy of the CA's key on this host.
    #[serde(deserialize_with = "checked::optional_line", skip_serializing_if = "Option::is_none")]
    pub ca_key: Option<String>,
    /// The CA files of the host's earlier daemons, beside which there may be further copies.
    #[serde(deserialize_with = "checked::lines", skip_serializing_if = "Vec::is_empty")]
    pub ca_files: Vec<String>,
    /// The network config with which flanneld has run, if any host had flanneld.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub flannel_config: Option<String>,
}
