//! A *release* is the complete state of a project that one deployment wants: which revision of each service
//! runs where. The hosts keep the last two. This module performs no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use anyhow::{Result, ensure};
use overlay_api::{
    containers::Name,
    domains::{Domain, Location},
    services::{deployment::Ledger, ports::PortMapping},
};
use serde::{Deserialize, Serialize};

use crate::{
    projects::{
        LivePath, Phase,
        probes::{Baseline, Pages},
    },
    version,
};

/// The stored form of [`Revision::Adopted`].
const ADOPTED: &str = "adopted";

/// The format in which this release stores a project: its history, the files that this names, and its record
/// in the store. Increase it only for a change that an earlier release would misread, because that release
/// then refuses the project.
pub const FORMAT: u32 = 1;

/// The key in [`Service::backup`] that stands for every mount.
pub const ALL_MOUNTS: &str = "*";

/// Published ports, each with its service, such as `web.shop`.
pub type Ports = BTreeSet<(Name, PortMapping)>;

/// The releases of a project. Every host has a copy, and the one with the highest generation counts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct History {
    /// See [`FORMAT`]. It is 0 if release 0.7.0 or an earlier one has written the history.
    pub format: u32,
    pub generation: u64,
    /// The release of the last deployment that has completed.
    pub current: Option<Release>,
    pub previous: Option<Release>,
    #[serde(flatten)]
    pub phase: Phase,
    /// A copy of the store's ledger, in case the store is lost and returns from an older backup.
    pub ledger: Ledger,
    /// The ports that deployments may have published. Those of `cli service add` are not theirs to close.
    pub published: Ports,
    /// The domains that have worked before the unfinished deployment.
    pub baseline: Baseline,
    /// Unlike the baseline, these outlast `cli stop`, and a release that has lost a page.
    #[serde(skip_serializing_if = "Pages::is_empty")]
    pub pages: Pages,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_restore: Option<LastRestore>,
}

/// The state to which `cli volume restore --undo` returns.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastRestore {
    /// The time of the restore, in seconds since 1970. The hosts know its old copies by that.
    pub time_s: i64,
    /// The release that ran before it. It is unknown during an unfinished deployment.
    pub release: Option<Release>,
    /// The data that it has replaced: each host, with the name of a volume or a path there.
    pub replaced: BTreeSet<(String, String)>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Release {
    pub services: BTreeMap<String, Service>,
    /// The time at which the release was completed, in seconds since 1970, if that was recorded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deployed_at: Option<i64>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[expect(clippy::struct_excessive_bools, reason = "independent properties of a service")]
pub struct Service {
    pub revision: Revision,
    pub image: PinnedImage,
    /// The number of replicas on each host.
    pub replicas: BTreeMap<String, u32>,
    pub depends_on: BTreeMap<String, Dependency>,
    /// The services whose namespaces or volumes this one joins.
    pub joins: BTreeSet<String>,
    pub mounts: Vec<Mount>,
    /// The mounted copies of the operator's files. One that has been written to is also in `mounts`.
    pub copies: Vec<Mount>,
    pub followed: Vec<Followed>,
    /// The entries of `x-backup`, by the targets of their mounts, or by [`ALL_MOUNTS`].
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub backup: BTreeMap<String, BackupMethod>,
    /// The published ports, such as `80/tcp`.
    pub host_ports: BTreeSet<String>,
    /// The ports of `x-publish`, which are open on every host.
    pub published: BTreeSet<PortMapping>,
    /// The domains of `x-domains`, each with its port.
    pub domains: BTreeMap<Location, u16>,
    /// The redirects of `x-domains`, each with the domain to which it leads.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub redirects: BTreeMap<Domain, Domain>,
    /// The domains that have passed to another service of the project. Their ports still admit the proxy.
    pub former_domains: BTreeMap<Location, u16>,
    pub container_name: Option<String>,
    /// The reason why an old replica must stop before its successor starts, if there is one.
    pub exclusive: Option<Exclusive>,
    /// Whether the service has `deploy.update_config.order: start-first`.
    pub starts_first: bool,
    /// The number of replicas that are replaced at once, by default 1. With 0, all are.
    pub parallelism: Option<u32>,
    /// Whether the logs get a size limit where neither the Compose file nor Docker sets one.
    pub limits_logs: bool,
    /// Whether only one instance may receive traffic.
    pub is_single: bool,
    pub is_in_overlay: bool,
    /// Whether the service is known to run to completion.
    pub is_job: bool,
    /// Whether the job must run again, because the project's data has been restored since its last run.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_due: bool,
    /// Whether nothing in the service's settings says that it keeps running, so that it may turn out to be a
    /// job.
    pub may_be_job: bool,
    /// The TCP ports on which the replicas were seen to listen.
    pub listening: BTreeSet<u16>,
    /// The ports that the replicas declare, with `EXPOSE` or `expose`.
    pub exposed: BTreeSet<u16>,
    /// The notes about the service's settings that a plan has shown, and that later plans do not repeat.
    pub notes: BTreeSet<String>,
}

/// The version of a service's definition. Labels, directories and JSON have it as one word.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub enum Revision {
    /// The definition from which someone has started the containers by hand.
    Adopted,
    /// The hash of a definition of `cli deploy`, which covers its image and its files.
    Hash(String),
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PinnedImage {
    /// The name in the Compose file, or the tag of a build.
    pub name: String,
    pub tag: String,
    /// Whether the image came from an operator's Docker.
    pub was_copied: bool,
    /// The reference with a digest under which a registry has the image. It outlives the image's hosts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub digest: Option<String>,
    /// For a build, the identities of those of its base images that its host had, by their names.
    pub base_images: Option<BTreeMap<String, String>>,
}

/// A way to treat a mount in a backup, for which its service keeps running.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackupMethod {
    Live,
    Dump(DumpCommands),
    /// No backup has the data, as befits a cache.
    Skip,
}

/// The shell commands that write a dump to standard output, and that read it from standard input.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DumpCommands {
    pub dump: String,
    pub restore: String,
    /// Whether only the service's own replica can load the dump, for example because it needs the network.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub in_place: bool,
}

/// A path inside data that follows the operator's files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Followed {
    pub target: LivePath,
    /// The path as the Compose file has it.
    pub shown: String,
    /// The copy with the operator's version.
    pub copy: String,
    pub is_file: bool,
    /// Whether the revision covers the copy, which it does not for a writable directory. A copy that a
    /// deployed revision leaves out stays out until it changes.
    pub is_hashed: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dependency {
    pub must_be_healthy: bool,
    /// Whether the dependent service is replaced whenever this one is.
    pub restarts: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Exclusive {
    Port,
    Name,
    Address,
    Device,
    Namespace,
    Volume,
    /// `cli service add --single` was run for the service.
    SingleInstance,
    /// The service has `deploy.update_config.order: stop-first`.
    Requested,
}

/// A place in a container that can hold data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mount {
    pub target: String,
    pub data: Data,
    pub is_writable: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Data {
    Volume(String),
    /// A directory or file on the host.
    Path(String),
    /// A volume without a name, which Compose hands from a container to its successor.
    Anonymous,
    /// A volume on a file server, which all hosts can reach.
    Remote(String),
}

impl Revision {
    pub fn as_str(&self) -> &str {
        match self {
            Self::Adopted => ADOPTED,
            Self::Hash(hash) => hash,
        }
    }
}

/// A service that is not defined yet has an empty hash.
impl Default for Revision {
    fn default() -> Self {
        Self::Hash(String::new())
    }
}

impl From<String> for Revision {
    fn from(word: String) -> Self {
        if word == ADOPTED { Self::Adopted } else { Self::Hash(word) }
    }
}

impl From<Revision> for String {
    fn from(revision: Revision) -> Self {
        revision.as_str().to_owned()
    }
}

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl Data {
    /// Returns the name or path under which the data exists on one host.
    pub fn local_name(&self) -> Option<&str> {
        match self {
            Self::Volume(name) | Self::Path(name) => Some(name),
            Self::Anonymous | Self::Remote(_) => None,
        }
    }
}

impl Exclusive {
    /// Completes the sentence "It stops first, because ...".
    pub fn reason(self) -> &'static str {
        match self {
            Self::Port => "it uses a port of its host",
            Self::Name => "it has a container_name",
            Self::Address => "it has a fixed address",
            Self::Device => "it uses a device",
            Self::Namespace => "it shares a namespace with another service",
            Self::Volume => "it writes to a volume",
            Self::SingleInstance => "it is a single-instance service",
            Self::Requested => "its update_config says so",
        }
    }
}

impl Service {
    pub fn total_replicas(&self) -> u32 {
        self.replicas.values().sum()
    }

    pub fn backup_method(&self, target: &str) -> Option<&BackupMethod> {
        self.backup.get(target).or_else(|| self.backup.get(ALL_MOUNTS))
    }

    pub fn written_data(&self) -> impl Iterator<Item = &Data> {
        self.mounts.iter().filter(|mount| mount.is_writable).map(|mount| &mount.data)
    }

    /// Returns whether the service has data that exists only on its hosts.
    pub fn has_local_data(&self) -> bool {
        self.written_data().any(|data| !matches!(data, Data::Remote(_)))
    }

    /// Returns whether `other` has another version of a writable directory, which no revision covers.
    pub fn has_other_files(&self, other: &Self) -> bool {
        let differs = |own: &Followed| {
            other
                .followed
                .iter()
                .any(|theirs| theirs.target.path == own.target.path && theirs.copy != own.copy)
        };
        self.followed.iter().any(differs)
    }

    /// Keeps the `earlier` version of each writable directory into which this release deploys nothing,
    /// because the hosts still have that version.
    pub fn inherit_files(&mut self, earlier: &Self) {
        // Another host would lack the copy.
        if !self.replicas.keys().all(|host| earlier.replicas.contains_key(host)) {
            return;
        }
        for followed in earlier.followed.iter().filter(|followed| !followed.is_hashed) {
            let path = &followed.target.path;
            let is_mounted = self.written_data().any(|data| data.local_name() == Some(path));
            if is_mounted && self.followed.iter().all(|own| own.target.path != *path) {
                self.followed.push(followed.clone());
            }
        }
    }

    /// Returns whether the service's only replica must be recorded as its active instance.
    pub fn needs_activation(&self) -> bool {
        let is_single = self.is_single || self.exclusive == Some(Exclusive::SingleInstance);
        is_single && self.is_in_overlay && !self.is_job && self.total_replicas() == 1
    }
}

impl Release {
    /// Returns whether both releases run the same revisions on the same hosts, with the same ports, domains
    /// and files.
    pub fn is_equivalent(&self, other: &Self) -> bool {
        // No revision covers the files of a writable directory.
        let has_other_files = |own: &Followed| {
            other.followed().any(|theirs| theirs.target.path == own.target.path && theirs.copy != own.copy)
        };
        self.summary().eq(other.summary()) && !self.followed().any(has_other_files)
    }

    /// Returns whether equivalent releases also agree in the facts that later plans depend on.
    pub fn has_same_facts(&self, other: &Self) -> bool {
        let mut pairs = self.services.values().zip(other.services.values());
        pairs.all(|(own, other)| own.image == other.image && own.notes == other.notes)
            && self.followed().eq(other.followed())
            && self.backup_methods().eq(other.backup_methods())
    }

    /// Returns the entries of `x-backup`, each with its service and its target.
    pub fn backup_methods(&self) -> impl Iterator<Item = (&String, &String, &BackupMethod)> {
        self.services.iter().flat_map(|(name, service)| {
            service.backup.iter().map(move |(target, method)| (name, target, method))
        })
    }

    pub fn followed(&self) -> impl Iterator<Item = &Followed> {
        self.services.values().flat_map(|service| &service.followed)
    }

    fn summary(&self) -> impl Iterator<Item = impl PartialEq> {
        self.services.iter().map(|(name, service)| {
            (
                name,
                &service.revision,
                &service.replicas,
                &service.published,
                (&service.domains, &service.redirects),
            )
        })
    }

    /// Groups the services so that each comes in a later group than those that it depends on.
    pub fn layers(&self) -> Vec<Vec<&str>> {
        let mut remaining: BTreeSet<&str> = self.services.keys().map(String::as_str).collect();
        let mut layers = Vec::new();
        while !remaining.is_empty() {
            let is_ready = |name: &&str| {
                self.services[*name].depends_on.keys().all(|needed| !remaining.contains(needed.as_str()))
            };
            let mut layer: Vec<&str> = remaining.iter().copied().filter(is_ready).collect();
            if layer.is_empty() {
                // Compose rejects cycles, but a history comes from a host.
                layer.extend(&remaining);
            }

            remaining.retain(|name| !layer.contains(name));
            layers.push(layer);
        }
        layers
    }
}

/// Fails if a project is stored in a later format than [`FORMAT`].
pub fn require_known_format(format: u32) -> Result<()> {
    ensure!(
        format <= FORMAT,
        "a later release of Weft has stored the project in format {format}, and Weft {} knows formats only \
         up to {FORMAT}: use that release, both as `cli` and on the hosts",
        version::own()
    );
    Ok(())
}

impl History {
    /// Records that `release` now runs.
    pub fn complete(&mut self, release: Release) {
        let replaced = self.current.take().filter(|current| !current.is_equivalent(&release));
        if let Some(mut replaced) = replaced {
            // Whether a job is due depends on the data, and a rollback leaves that as it is.
            replaced.services.values_mut().for_each(|service| service.is_due = false);
            self.previous = Some(replaced);
        }
        self.pages.retain(|page| release.services.values().any(|service| service.domains.contains_key(page)));
        self.current = Some(release);
        self.phase.end_deployment();
        self.baseline = Baseline::default();
    }

    /// Records that a failed deployment has been undone. It stays unfinished if it `has_left_services`.
    pub fn record_failure(&mut self, has_left_services: bool) {
        if has_left_services {
            self.phase.begin_deployment();
        } else {
            self.phase.end_deployment();
        }
    }

    /// Returns the release that `--rollback` restores.
    pub fn rollback_target(&self) -> Option<&Release> {
        if self.phase.is_unfinished() { self.current.as_ref() } else { self.previous.as_ref() }
    }

    pub fn services(&self) -> impl Iterator<Item = (&String, &Service)> {
        self.current.iter().chain(&self.previous).flat_map(|release| &release.services)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn release(revision: &str) -> Release {
        let service = Service { revision: revision.to_owned().into(), ..Service::default() };
        Release { services: [("web".to_owned(), service)].into(), ..Release::default() }
    }

    #[test]
    fn deployment_that_leaves_a_directory_alone_does_not_hide_its_version_from_a_rollback() {
        let with_files = |copy: Option<&str>| {
            let mut release = release("a");
            let service = release.services.values_mut().next();
            let path = "/srv/weft/shop/data/html".to_owned();
            if let Some(service) = service {
                let data = Data::Path(path.clone());
                service.mounts.push(Mount { data, target: "/html".to_owned(), is_writable: true });
                service.followed.extend(copy.map(|copy| Followed {
                    target: LivePath { root: path.clone(), path, ..LivePath::default() },
                    shown: "./html".to_owned(),
                    copy: copy.to_owned(),
                    is_file: false,
                    is_hashed: false,
                }));
            }
            release
        };

        let mut history = History::default();
        for copy in [Some("one"), Some("two"), None, Some("three")] {
            let mut release = with_files(copy);
            for (name, service) in &mut release.services {
                if let Some(current) = &history.current {
                    service.inherit_files(&current.services[name]);
                }
            }
            history.complete(release);
        }
        assert_eq!(history.rollback_target(), Some(&with_files(Some("two"))));
    }

    #[test]
    fn edit_in_a_writable_directory_is_a_release_but_its_first_copy_is_not() {
        let with_copy = |copy: &str| {
            let (target, shown, copy) = (LivePath::default(), String::new(), copy.to_owned());
            let followed = Followed { target, shown, copy, is_file: false, is_hashed: false };
            let mut release = release("b");
            release.services.values_mut().for_each(|service| service.followed.push(followed.clone()));
            release
        };

        let mut history = History::default();
        for release in [release("a"), release("b"), with_copy("old")] {
            history.complete(release);
        }
        assert_eq!(history.rollback_target(), Some(&release("a")));

        history.complete(with_copy("new"));
        assert_eq!(history.rollback_target(), Some(&with_copy("old")));
    }

    #[test]
    fn rollback_target_survives_a_repeated_deployment_and_follows_an_interrupted_one() {
        let mut history = History::default();
        for revision in ["a", "b", "b"] {
            history.complete(release(revision));
        }
        assert_eq!(history.rollback_target(), Some(&release("a")));

        history.phase.begin_deployment();
        assert_eq!(history.rollback_target(), Some(&release("b")));
    }
}
