//! The requests that the commands of this crate send to the agent on a host, and the agent's responses. They use
//! the framing of `cli cluster`: one line of JSON, which a payload may follow. This module performs no I/O.

mod config;
mod files;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use overlay_api::{
    containers::{Health, Name, crashes},
    services::{Registry, deployment::Deployment},
};
use pki::identity::KeyHash;
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use self::{config::*, files::*};
use crate::{
    image::Image,
    release::{Data, History, Mount},
};

/// The subcommand of `cli host` that starts the agent. An incompatible change of the protocol needs a new name.
pub const AGENT: &str = "projects-v1";
/// The revision of the protocol. An agent also serves the earlier ones, but changing a project needs this one.
pub const PROTOCOL: u32 = 1;
/// The directory in which a host keeps each project's definitions, files and data. Uninstalling Weft deletes
/// `/var/lib/weft*`, and the applications' data must outlive that.
pub const ROOT: &str = "/srv/weft";
/// The label with the revision of a container's definition.
pub const REVISION_LABEL: &str = overlay_api::containers::REVISION;
/// The label with the image's name in the Compose file.
pub const IMAGE_LABEL: &str = overlay_api::containers::IMAGE;
/// The directory that stands for the agent's temporary one in the response to [`Request::Config`].
pub const MIRROR: &str = "/.weft-project";
/// The name of the only top-level entry of an archive for [`Request::Unpack`].
pub const ARCHIVE_ENTRY: &str = "content";
/// The maximum size of a payload, in bytes.
pub const CHUNK: u64 = 4 << 20;
/// The maximum number of lines that one response has of one container's log.
pub const MAX_LOG_LINES: usize = 10_000;

/// A request to a host. Each comment ends with the response in parentheses, unless that is empty.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// Describes the host ([`Facts`]).
    Describe,
    /// Reads the store ([`ClusterState`]). Only a host with a store member can answer.
    ReadCluster,
    /// Changes the service registry. Only a host with a store member can do that.
    ChangeRegistry(RegistryChange),
    /// Runs `compose config` on copies of the operator's files ([`Resolved`]).
    Config(Config),
    /// Lists the containers of one Compose project or of all (a list of [`Container`]).
    Containers {
        project: Option<Name>,
    },
    /// Inspects a container (a [`Container`], or null if it has been removed).
    Inspect {
        container: String,
    },
    /// Reads the last lines that a container has logged at or after a time (a list of [`LogLine`]).
    Logs {
        container: String,
        since_ns: i64,
        tail: usize,
    },
    /// Excludes other deployments of the project until the connection ends ([`History`]). All of the following
    /// requests apply to this project.
    Lock {
        project: Name,
    },
    /// Inspects the project, and looks for these images, volumes and paths ([`Survey`]).
    Survey {
        images: BTreeSet<String>,
        data: BTreeSet<String>,
    },
    SaveHistory(History),
    /// Resolves the files from which a container was created by hand (the output of `compose config`).
    ConfigOf {
        container: String,
    },
    /// Saves a revision of a service, and lets Compose validate it.
    Define {
        service: String,
        revision: String,
        definition: Definition,
    },
    /// Adds the payload to the transfer file. With `is_first`, the file is emptied first.
    Upload {
        size: u64,
        is_first: bool,
    },
    /// Reads on in the transfer file (the size of the payload, which is 0 at the end).
    Download,
    /// Unpacks the archive in the transfer file as `path`, unless that exists.
    Unpack {
        path: String,
        #[serde(default)]
        provenance: Provenance,
        /// Whether the path is one of [`Survey::parents`], which gets the entries that it lacks.
        #[serde(default)]
        fills: bool,
    },
    /// Merges the operator's changes into data ([`crate::listing::Summary`]).
    Merge(Merge),
    /// Reads the base of the next merge into a path ([`crate::listing::Listing`]).
    Base {
        path: String,
    },
    /// Makes `path` a symbolic link to a directory that an adopted container uses.
    Link {
        path: String,
        target: String,
    },
    Pull {
        image: String,
        platform: Option<String>,
    },
    /// Builds the image of the only service in the definition.
    Build {
        definition: Definition,
        pulls: bool,
    },
    /// Deletes the inputs of all builds. The agent also does that when the connection ends.
    EndBuilds,
    /// Gives an image another tag (whether the host has the image).
    Tag {
        image: String,
        tag: String,
    },
    /// Writes an image to the transfer file.
    SaveImage {
        image: String,
    },
    /// Loads the image in the transfer file.
    LoadImage,
    /// Starts replicas of a saved revision (their IDs).
    Start {
        service: String,
        revision: String,
        launch: Launch,
        hold: Hold,
        /// For each new replica, the names of the anonymous volumes that it takes over, by their targets.
        #[serde(default)]
        volumes: Vec<BTreeMap<String, String>>,
    },
    /// Ends the hold of a container, and waits until the store lists it as ready.
    Admit {
        container: String,
    },
    /// Drains containers, and waits until the store lists them as drained.
    Drain {
        containers: Vec<String>,
    },
    /// Stops and removes a container. Its volumes stay.
    Remove {
        container: String,
    },
    /// Ends the drains and holds that this connection has left. The agent also does that when the connection ends.
    EndDrains,
    /// Deletes the definitions, files and pinned tags that neither these revisions nor any container needs.
    Clean {
        keep: BTreeSet<(String, String)>,
        /// The copies that are needed although no definition names them.
        #[serde(default)]
        copies: BTreeSet<String>,
    },
}

impl Request {
    /// Returns how long the operator waits for the response.
    pub(crate) fn timeout(&self) -> Duration {
        let minutes = match self {
            Self::Pull { .. } | Self::Build { .. } | Self::SaveImage { .. } | Self::LoadImage => 120,
            // A container may have a long `stop_grace_period`.
            Self::Start { .. }
            | Self::Remove { .. }
            | Self::Unpack { .. }
            | Self::Merge(_)
            | Self::EndDrains => 30,
            _ => 2,
        };
        Duration::from_secs(60 * minutes)
    }
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Facts {
    /// The agent's [`PROTOCOL`]. It is 0 in release 0.5.0.
    #[serde(default)]
    pub protocol: u32,
    /// The kernel's hostname, under which overlayd publishes the host's containers.
    pub hostname: String,
    /// The public keys of the host's CA and store member. It is empty if the host belongs to no cluster.
    pub keys: Vec<KeyHash>,
    /// `None` if Docker is not installed.
    pub docker: Option<Result<DockerFacts, String>>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct DockerFacts {
    pub architecture: String,
    /// The directory in which Docker keeps volumes and images.
    pub data_root: String,
    /// The networks that the overlay cannot replace, because they are internal or not bridges.
    pub special_networks: BTreeSet<String>,
    /// The reason why no usable Compose was found, with its fix.
    pub compose_problem: Option<String>,
    /// The reason why containers cannot join the overlay now, with its fix.
    pub overlay_problem: Option<String>,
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
    /// Gives a project and its services their addresses. The services in `balanced` cease to be single-instance.
    AddAddresses { project: Name, services: Vec<Name>, balanced: Vec<Name> },
    /// Makes a running container the only instance of its service that receives traffic.
    Activate { service: Name, container: String },
    /// Records a deployment, and removes the addresses and DNS names of services or of the whole project.
    Record { project: Name, deployment: Deployment, removed: Vec<Name> },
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
    /// The requested images that exist, and all pinned tags of the project.
    pub images: BTreeMap<String, Image>,
    /// The volumes and paths that exist, among those that were requested or that the containers use.
    pub data: BTreeSet<String>,
    /// Those of the paths that are not directories.
    pub files: BTreeSet<String>,
    /// Those of the volumes and directories that are known to be empty.
    pub empty: BTreeSet<String>,
    /// Those of the paths that contain nothing but the way to other ones, and so may have been created only for them.
    pub parents: BTreeSet<String>,
    /// Those of the project's paths that are links to an adopted directory or file, each with its target.
    pub links: BTreeMap<String, String>,
    /// The identities of the paths, and of the volumes that are plain directories.
    pub identities: BTreeMap<String, Identity>,
    /// The time since the inode of each of those has changed. Unlike a time of day, it means the same on all hosts.
    #[serde(default)]
    pub ages: BTreeMap<String, Duration>,
    /// The hashes of the files that adopted containers can write to, except for large ones.
    pub hashes: BTreeMap<String, String>,
    pub copies: BTreeMap<String, CopyState>,
    /// The data behind the volumes. The Compose file does not show that an external one is a bind mount, or remote.
    pub volumes: BTreeMap<String, Data>,
    /// Whether Compose has created a volume for a project of this name.
    pub has_volumes: bool,
    /// The saved revisions, each with the name of its service.
    pub revisions: BTreeSet<(String, String)>,
}

/// A replica of a Compose service, in any state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Container {
    pub id: String,
    pub name: String,
    pub project: String,
    pub service: String,
    pub revision: String,
    /// The image's name in the Compose file.
    pub image: String,
    pub image_id: String,
    pub state: State,
    pub exit_code: i64,
    pub health: Health,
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
    #[serde(default)]
    pub is_disconnected: bool,
    /// The sources of all bind mounts, by their targets.
    #[serde(default)]
    pub binds: BTreeMap<String, String>,
    /// The names of the anonymous volumes, by their targets.
    #[serde(default)]
    pub anonymous_volumes: BTreeMap<String, String>,
    /// Whether the container can write to data through `volumes_from`. Such mounts are listed only for their owner.
    #[serde(default)]
    pub borrows_data: bool,
    /// The project directory from which Compose has created the container.
    #[serde(default)]
    pub directory: String,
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
    pub fn is_running(&self) -> bool {
        self.state == State::Running
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.is_running() && self.health.is_ready() && !self.is_disconnected
    }

    pub(crate) fn keeps_crashing(&self) -> bool {
        let uptime = Duration::from_millis(self.uptime_ms);
        crashes::remaining_probation(self.restarts, uptime).is_some()
    }

    /// Returns the name of the volume at a target. Compose lets an anonymous volume continue a named one.
    pub(crate) fn volume_at(&self, target: &str) -> Option<&str> {
        match &self.mounts.iter().find(|mount| mount.target == target)?.data {
            Data::Volume(name) => Some(name),
            _ => self.anonymous_volumes.get(target).map(String::as_str),
        }
    }

    pub(crate) fn binds_path(&self, path: &str) -> bool {
        self.binds.values().any(|source| source == path)
    }

    /// Returns whether the container has ever run with write access to data.
    pub(crate) fn has_opened_data(&self) -> bool {
        self.state != State::Created
            && (self.borrows_data || self.mounts.iter().any(|mount| mount.is_writable))
    }

    pub(crate) fn has_completed(&self) -> bool {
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

/// Says whether a new replica is drained until [`Request::Admit`], and what becomes of it if the connection ends first.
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

/// Returns the directory of a project on a host.
pub fn project_dir(project: &Name) -> String {
    format!("{ROOT}/{project}")
}
