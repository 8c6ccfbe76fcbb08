//! The protocol between `cli deploy` and its agent, and the code on which both sides must agree.
//!
//! | Module | Responsibility | Free of I/O |
//! |---|---|---|
//! | [`requests`] | Defines the requests and their responses | Yes |
//! | `peer` | Checks the version of the other side | Yes |
//! | [`release`] | Describes what a deployment has put on the hosts | Yes |
//! | `phase` | Says whether a deployment or a restore is unfinished | Yes |
//! | [`ingress`] | Describes the settings and the state of the entry hosts | Yes |
//! | [`probes`] | Describes the responses of replicas | Yes |
//! | [`mounts`] | Decides which mounts hold data | Yes |
//! | [`data_names`] | Names the data as the operator knows it | Yes |
//! | [`listing`] | Merges the operator's changes into files that containers can write to | Yes |
//! | [`image`] | Identifies and exports images | |
//! | [`backups`] | Describes schedules and snapshots | |
//! | [`section`] | Frames and verifies a volume in an archive | Yes |
//! | [`stream`], [`blocks`] | Compress transfers, and leave out what a host has | |
//! | [`tree`], [`ignore`], [`hash`], [`paths`] | List, hash and archive files | |

pub mod backups;
pub mod blocks;
mod config;
pub mod data_names;
mod files;
pub mod hash;
pub mod ignore;
pub mod image;
pub mod ingress;
pub mod listing;
pub mod mounts;
pub mod paths;
mod peer;
mod phase;
pub mod probes;
pub mod release;
pub mod requests;
pub mod section;
pub mod stream;
pub mod tree;
pub mod write_behind;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::IpAddr,
    time::Duration,
};

use overlay_api::{
    containers::{Health, NETWORK, Name, crashes},
    services::{Registry, deployment::Deployment},
};
use pki::identity::KeyHash;
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use self::{config::*, files::*, peer::Peer, phase::Phase};
use crate::projects::{
    image::Image,
    release::{Data, Mount, Ports, Revision},
};

/// The subcommand of `cli host` that starts the agent. An incompatible change of the protocol needs a new
/// name.
pub const AGENT: &str = "projects-v1";
/// The directory in which a host keeps each project's definitions, files and data. Uninstalling Weft deletes
/// `/var/lib/weft*`, and the applications' data must outlive that.
pub const ROOT: &str = "/srv/weft";
/// The label with the revision of a container's definition.
pub const REVISION_LABEL: &str = overlay_api::containers::REVISION;
/// The label with the image's name in the Compose file.
pub const IMAGE_LABEL: &str = overlay_api::containers::IMAGE;
/// The directory that stands for the agent's temporary one in the response to [`requests::Config`].
pub const MIRROR: &str = "/.weft-project";
/// The name of the only top-level entry of an archive for [`requests::Unpack`].
pub const ARCHIVE_ENTRY: &str = "content";
/// The prefix of the temporary networks through which adopted containers reach those that are replaced
/// already.
pub const ADOPTION_NETWORK: &str = "weft-adoption-";
/// The first of Linux's ephemeral ports. A program that listens on such a port without declaring it has
/// probably chosen it at random.
pub const FIRST_EPHEMERAL_PORT: u16 = 32768;
/// The subcommand of `cli host` that runs Compose on a saved definition, with the operator's terminal.
pub const COMPOSE_AGENT: &str = "compose-v1";
/// How long a host keeps containers suspended without hearing from the operator.
pub const SILENCE_TIMEOUT: Duration = Duration::from_secs(90);
/// The maximum size of a payload, in bytes.
pub const CHUNK: u64 = 4 << 20;
/// The maximum number of lines that one response has of one container's log.
pub const MAX_LOG_LINES: usize = 10_000;

/// The description of a host. Any field may be missing, so that the response of an unsupported release
/// reaches the version check.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Facts {
    #[serde(flatten)]
    pub agent: Peer,
    /// The reason why the host cannot run restic, with its fix.
    pub restic_problem: Option<String>,
    /// The kernel's hostname, under which overlayd publishes the host's containers.
    pub hostname: String,
    /// The path of the host's `cli`.
    pub program: String,
    /// The addresses of all interfaces.
    pub addresses: BTreeSet<IpAddr>,
    /// The public keys of the host's CA and store member. It is empty if the host belongs to no cluster.
    pub keys: Vec<KeyHash>,
    /// `None` if Docker is not installed.
    pub docker: Option<Result<DockerFacts, String>>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DockerFacts {
    pub architecture: String,
    /// The directory in which Docker keeps volumes and images.
    pub data_root: String,
    /// The networks that the overlay cannot replace, because they are internal or not bridges.
    pub special_networks: BTreeSet<String>,
    /// Whether Docker publishes ports on only one of the host's addresses by default.
    pub has_default_binding: bool,
    /// The reason why no usable Compose was found, with its fix.
    pub compose_problem: Option<String>,
    /// The reason why containers cannot join the overlay now, with its fix.
    pub overlay_problem: Option<String>,
    /// Whether this combination of Docker and Compose creates a container without its `mac_address`.
    pub ignores_mac_address: bool,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct ClusterState {
    /// The cluster's list of hosts, as JSON.
    pub roster: Option<String>,
    pub registry: Registry,
    /// Whether a quorum has confirmed the state. Otherwise the registry is empty.
    pub has_quorum: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RegistryChange {
    /// Gives a project and its services their addresses. The services in `balanced` cease to be
    /// single-instance.
    AddAddresses { project: Name, services: Vec<Name>, balanced: Vec<Name> },
    /// Makes a running container the only instance of its service that receives traffic.
    Activate { service: Name, container: String },
    /// Records a deployment, and removes the addresses and DNS names of services or of the whole project.
    Record { project: Name, deployment: Deployment, removed: Vec<Name> },
    /// Closes and opens published ports. A dry run only checks that this is possible.
    Publish { closed: Ports, opened: Ports, is_dry_run: bool },
}

/// A Compose file with a single service, and the environment variables that its secrets and configs name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Definition {
    pub document: Value,
    pub variables: BTreeMap<String, String>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Survey {
    pub containers: Vec<Container>,
    /// The requested images that exist, and all pinned tags of the project. A container's image that is not
    /// among those is listed under its ID.
    pub images: BTreeMap<String, Image>,
    /// The volumes and paths that exist, among those that were requested or that the containers use.
    pub data: BTreeSet<String>,
    /// Those of the paths that are not directories.
    pub files: BTreeSet<String>,
    /// Those of the volumes and directories that are known to be empty.
    pub empty: BTreeSet<String>,
    /// Those of the paths that contain nothing but the way to other ones, and so may have been created only
    /// for them.
    pub parents: BTreeSet<String>,
    /// Those of the project's paths that are links to an adopted directory or file, each with its target.
    pub links: BTreeMap<String, String>,
    /// The identities of the paths, and of the volumes that are plain directories.
    pub identities: BTreeMap<String, Identity>,
    /// The time since the inode of each of those has changed. Unlike a time of day, it means the same on all
    /// hosts.
    pub ages: BTreeMap<String, Duration>,
    /// The hashes of the files that adopted containers can write to, except for large ones.
    pub hashes: BTreeMap<String, String>,
    pub copies: BTreeMap<String, CopyState>,
    /// The data behind the volumes. The Compose file does not show that an external one is a bind mount, or
    /// remote.
    pub volumes: BTreeMap<String, Data>,
    /// Whether Compose has created a volume for a project of this name.
    pub has_volumes: bool,
    /// Whether the project's pulls or builds have left images or build cache, even if it was never deployed.
    pub has_leftovers: bool,
    /// The restored dumps that are not loaded yet, by the names of their data.
    #[serde(default)]
    pub dumps: BTreeMap<String, DumpState>,
    /// The saved revisions, each with the name of its service.
    pub revisions: BTreeSet<(String, Revision)>,
}

/// A replica of a Compose service, in any state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts")]
pub struct Container {
    pub id: String,
    pub name: String,
    pub project: String,
    pub service: String,
    pub revision: Revision,
    /// The image's name in the Compose file.
    pub image: String,
    pub image_id: String,
    pub state: State,
    pub exit_code: i64,
    pub health: Health,
    /// Whether Docker has yet to give its first verdict. Only an early check can have made it healthy then.
    #[serde(default)]
    pub awaits_docker: bool,
    /// The output of the last health check.
    pub health_output: String,
    pub restarts: u64,
    /// The time since the last start, by the host's clock.
    pub uptime_ms: u64,
    pub mounts: Vec<Mount>,
    pub host_ports: BTreeSet<String>,
    /// The TCP ports on which the container's processes accept connections from other containers.
    pub listening: BTreeSet<u16>,
    pub exposed: BTreeSet<u16>,
    /// The IDs of the containers whose namespaces this one has joined.
    pub joins: BTreeSet<String>,
    /// Whether the container belongs in the network `weft`, but has been disconnected from it.
    pub is_disconnected: bool,
    /// Whether Docker chooses the container's address in that network at each start.
    pub has_dynamic_address: bool,
    /// The sources of all bind mounts, by their targets.
    pub binds: BTreeMap<String, String>,
    /// The writable directories and files that are no data, because they are in a place such as `/var/log`.
    pub system_directories: BTreeSet<String>,
    /// The names of the anonymous volumes, by their targets.
    pub anonymous_volumes: BTreeMap<String, String>,
    /// Whether the container can write to data through `volumes_from`. Such mounts are listed only for their
    /// owner.
    pub borrows_data: bool,
    /// The project directory from which Compose has created the container.
    pub directory: String,
    pub traffic: Traffic,
}

/// The ways in which clients reach a container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Traffic {
    /// The container's networks, each with its aliases there.
    pub networks: BTreeMap<String, BTreeSet<String>>,
    /// Its addresses in the network `weft`.
    pub addresses: BTreeSet<IpAddr>,
    /// The number of open TCP connections from its clients.
    pub connections: usize,
    pub serves_udp: bool,
    /// Its `stop_grace_period`.
    pub grace_period: Duration,
    pub traefik_labels: BTreeMap<String, String>,
}

/// The replicas to which a host's clients can open new connections.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Choices {
    /// Those of the requested addresses that the load balancer has in the kernel.
    pub balanced: BTreeSet<IpAddr>,
    /// Whether a client may keep its own list of replicas, from DNS or from the discovery API.
    pub may_be_cached: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    Created,
    #[default]
    Running,
    Paused,
    /// The container has exited, and Docker is about to start it again.
    Restarting,
    Exited,
}

impl Container {
    /// Returns whether the container was started by hand, or has been restored from such a one's definition.
    pub fn is_adopted(&self) -> bool {
        self.revision == Revision::Adopted
    }

    pub fn is_running(&self) -> bool {
        self.state == State::Running
    }

    /// Returns whether the container has processes, or is about to get them again.
    pub fn is_active(&self) -> bool {
        !matches!(self.state, State::Created | State::Exited)
    }

    pub fn is_ready(&self) -> bool {
        self.is_running() && self.health.is_ready() && !self.is_disconnected
    }

    pub fn listens(&self) -> bool {
        !self.listening.is_empty() || self.traffic.serves_udp
    }

    /// Returns whether Compose has started the container by hand, in networks of its own host.
    pub fn is_outside_overlay(&self) -> bool {
        let networks = &self.traffic.networks;
        self.is_adopted() && !networks.is_empty() && !networks.contains_key(NETWORK)
    }

    pub fn keeps_crashing(&self) -> bool {
        let uptime = Duration::from_millis(self.uptime_ms);
        crashes::remaining_probation(self.restarts, uptime).is_some()
    }

    /// Returns the name of the volume at a target. Compose lets an anonymous volume continue a named one.
    pub fn volume_at(&self, target: &str) -> Option<&str> {
        match &self.mounts.iter().find(|mount| mount.target == target)?.data {
            Data::Volume(name) => Some(name),
            _ => self.anonymous_volumes.get(target).map(String::as_str),
        }
    }

    pub fn binds_path(&self, path: &str) -> bool {
        self.binds.values().any(|source| source == path)
    }

    /// Returns whether the container has ever run with write access to data.
    pub fn has_opened_data(&self) -> bool {
        self.state != State::Created
            && (self.borrows_data || self.mounts.iter().any(|mount| mount.is_writable))
    }

    pub fn has_completed(&self) -> bool {
        self.state == State::Exited && self.exit_code == 0
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Launch {
    /// Creates this many replicas beside the existing ones.
    Add(u32),
    /// Replaces all of the host's replicas with this many. They keep their names and anonymous volumes.
    Recreate(u32),
    /// Starts an existing container again.
    Resume(String),
}

/// Says whether a new replica is drained until [`requests::Admit`], and what becomes of it if the connection
/// ends first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Hold {
    /// The service has no other replica that could take the traffic.
    None,
    /// The replica has replaced another, so it stays.
    Keep,
    /// The replica runs in addition to the others, so it is removed.
    Discard,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogLine {
    /// The time in nanoseconds since 1970, by the host's clock.
    pub time_ns: i64,
    pub text: String,
}

/// A text that `Debug` does not show.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret(pub String);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("<secret>")
    }
}

/// Returns the directory of a project on a host.
pub fn project_dir(project: &Name) -> String {
    format!("{ROOT}/{project}")
}
