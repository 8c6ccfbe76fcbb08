//! The requests that `cli deploy` and its related commands send to a host, each with the type of its
//! response.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use overlay_api::{
    backups::Status,
    containers::Name,
    domains::{Domain, Location},
    services::Registry,
};

use super::{
    ClusterState, Container, Definition, Facts, Hold, KeptCopy, Launch, Loader, LogLine, Measurement, Parcel,
    Peer, Provenance, RegistryChange, Resolved, Secret,
    backups::{self, Assignment, Description, Repository},
    blocks::Block,
    image::{Image, Logins},
    ingress::{self, AcmeServer, Authority},
    listing::{Listing, Summary},
    probes::Answer,
    release::{History, Revision},
};
use crate::{Protocol, call::requests};

requests! {
    /// Describes the host.
    Describe -> Facts;
    /// Reads the store. Only a host with a store member can answer.
    ReadCluster -> ClusterState;
    /// Reads the copy of the service registry that overlayd has saved.
    ReadSavedRegistry -> Registry;
    /// Changes the service registry. Only a host with a store member can do that.
    ChangeRegistry(RegistryChange) -> ();
    /// Runs `compose config` on copies of the operator's files.
    Config(super::Config) -> Resolved;
    /// Lists the containers of one Compose project or of all.
    Containers { project: Option<Name> } -> Vec<Container>;
    /// Lists the one-off containers of one Compose project or of all.
    OneOffs { project: Option<Name> } -> Vec<Container>;
    /// Inspects a container. Returns `None` if it has been removed.
    Inspect { container: String } -> Option<Container>;
    /// Reads the last lines that a container has logged at or after a time.
    Logs { container: String, since_ns: i64, tail: usize } -> Vec<LogLine>;
    /// Asks whether the host can still send new connections to these addresses.
    Choices { addresses: BTreeSet<IpAddr> } -> super::Choices;
    /// Measures those of the volumes and paths that exist.
    Measure { names: BTreeSet<String> } -> BTreeMap<String, Measurement>;
    /// Returns whether data is or contains a mount point. Its writers must be stopped before [`ImportData`].
    IsMounted { name: String } -> bool;
    /// Finds the copies that restores and moves have kept of these volumes and paths.
    KeptCopies { names: BTreeSet<String> } -> Vec<KeptCopy>;
    /// Reads this host's copy of a project's schedule, and the state of its backups.
    ReadSchedule { project: Name } -> (Option<Assignment>, Option<Status>);
    /// Lists a project's snapshots. With `is_for_writing`, the repository must be outside this host.
    ListSnapshots { project: Name, repository: Repository, is_for_writing: bool } -> backups::Listing;
    /// Creates a repository, unless there may be one.
    CreateRepository { project: Name, repository: Repository } -> ();
    /// Returns the manifest of a snapshot, as JSON.
    ReadManifest { project: Name, repository: Repository, snapshot: String } -> String;
    /// Starts the service of a project's timer, and waits for the outcome. The caller must not hold the lock.
    BackUpNow {
        project: Name,
        /// Whether to answer as soon as the backup waits for a lock. Only such an answer has `waiting`.
        #[serde(default)]
        reports_wait: bool,
    } -> Status;
    /// Waits for the outcome of a backup, which follows this number of `attempts`.
    AwaitBackup { project: Name, attempts: u64 } -> Status;
    /// Turns the archives of [`KeepArchive`] into snapshots.
    UploadKept { project: Name, repository: Repository } -> ();
    /// Checks that a repository has every file that its snapshots need.
    CheckRepository { project: Name, repository: Repository } -> ();
    /// Reads a whole snapshot, whose manifest has this number of `items`, and verifies its checksums.
    VerifySnapshot { project: Name, repository: Repository, snapshot: String, items: usize } -> ();
    /// Reads this host's copy of a project's history, without the project's lock.
    ReadHistory { project: Name } -> History;
    /// Begins an incoming stream with the section of a dump, which is kept for [`TryDumps`].
    ReceiveDump(Parcel) -> ();
    /// Works like [`ReceiveDump`] for the item at this `position` of a snapshot's manifest.
    FetchDump {
        project: Name,
        repository: Repository,
        snapshot: String,
        position: usize,
        parcel: Parcel,
    } -> ();
    /// Loads the received dumps in a temporary container, and then deletes them and the result.
    TryDumps(Loader) -> ();
    /// Shows that the operator is still there. See [`super::SILENCE_TIMEOUT`].
    Heartbeat -> ();
    /// Removes the container of this name and its anonymous volumes when the connection ends.
    RemoveAtEnd { name: Name } -> ();
    /// Keeps a text in a private file until the connection ends, and returns its path.
    SaveScript(Secret) -> String;
    /// Reads the settings of `cli ingress`, if this is an entry host.
    ReadIngress -> Option<ingress::Settings>;
    /// Registers an ACME account, or without a server creates an internal CA.
    CreateAuthority {
        server: Option<AcmeServer>,
        /// The key ID and the HMAC key of an external account binding.
        binding: Option<(String, Secret)>,
    } -> Authority;
    /// Deactivates an ACME account at its server.
    DeactivateAccount { server: AcmeServer, key: Secret } -> ();
    /// Checks the contents of the files with the operator's certificate and its key. It saves nothing.
    ReadCertificate { chain: Secret, key: Secret } -> ingress::OwnCertificate;
    /// Makes this an entry host. Returns the path of the proxy's configuration in its container.
    ConfigureIngress(ingress::Settings) -> String;
    /// Returns whether this host still runs a proxy that knows no path prefixes and redirects. An upgrade
    /// leaves the proxies alone.
    HasOutdatedProxy -> bool;
    /// Copies the routes from the store, and waits briefly for new certificates. Only an entry host does
    /// anything.
    SyncRoutes -> ();
    /// Checks the certificates of domains.
    CheckDomains {
        domains: Vec<Domain>,
        /// Always `false`. The agent of release 0.8.0 requires this field.
        #[serde(default)]
        probes: bool,
    } -> BTreeMap<Domain, ingress::Status>;
    /// Requests the front pages of domains through this host's proxy.
    ProbeProxy { domains: Vec<Location> } -> BTreeMap<Location, Answer>;
    /// Requests the front pages of domains from these ports of a container. `timeout` covers all of them.
    ProbeReplica {
        container: String,
        ports: BTreeMap<Location, u16>,
        timeout: Duration,
    } -> BTreeMap<Location, Answer>;
    /// Excludes other deployments of the project until the connection ends. The following requests apply to
    /// this project. The agent's `dispatch` module lists those that fail without the lock.
    Lock {
        project: Name,
        /// The operator, for the message that other commands get.
        #[serde(default)]
        holder: String,
        #[serde(flatten)]
        caller: Peer,
    } -> History;
    Unlock -> ();
    /// Marks the connection as that of a backup, before its [`Lock`]. When another command waits for the
    /// lock, the agent releases it, and fails all further requests with [`backups::INTERRUPTED`].
    Yield -> ();
    /// Inspects the project, and looks for these images, volumes and paths.
    Survey { images: BTreeSet<String>, data: BTreeSet<String> } -> super::Survey;
    SaveHistory(History) -> ();
    /// Resolves the files from which a container was created by hand. Returns the output of `compose config`.
    ConfigOf { container: String } -> String;
    /// Saves a revision of a service, and lets Compose validate it.
    Define {
        service: String,
        revision: Revision,
        definition: Definition,
        limits_logs: bool,
    } -> ();
    /// Begins a transfer file with the blocks that the host has. Returns the offsets of the others, which
    /// must follow as a stream. If the archive has a `source`, the host keeps its blocks for the next time.
    Assemble { blocks: Vec<Block>, source: Option<String> } -> BTreeSet<u64>;
    /// Deletes the blocks that are outdated, or that are from other sources than these.
    KeepBlocks { sources: BTreeSet<String> } -> ();
    /// Reads on in the outgoing stream. Returns the size of the payload, which is 0 at the end.
    ReadChunk -> u64;
    /// Adds the payload to the incoming stream.
    WriteChunk { size: u64 } -> ();
    /// Ends the incoming stream, and waits until it is processed.
    EndStream -> ();
    /// Unpacks the archive in the transfer file as `path`, unless that exists.
    Unpack {
        path: String,
        provenance: Provenance,
        /// Whether the path is one of [`super::Survey::parents`], which gets the entries that it lacks.
        fills: bool,
    } -> ();
    /// Merges the operator's changes into data.
    Merge(super::Merge) -> Summary;
    /// Reads the base of the next merge into a path.
    Base { path: String } -> Listing;
    /// Makes `path` a symbolic link to a directory that an adopted container uses.
    Link { path: String, target: String } -> ();
    Pull { image: String, platform: Option<String>, logins: Logins } -> ();
    /// Builds the image of the only service in the definition.
    Build { definition: Definition, pulls: bool, logins: Logins } -> ();
    /// Deletes the inputs of all builds. The agent also does that when the connection ends.
    EndBuilds -> ();
    /// Gives an image another tag. Returns whether the host has the image.
    Tag { image: String, tag: String } -> bool;
    /// Returns `None` if the image is missing or incomplete.
    FindImage { image: String } -> Option<Image>;
    /// Returns how many of these layers the host has, from the lowest up.
    SharedLayers { layers: Vec<String> } -> usize;
    /// Begins an outgoing stream with an image, without its lowest `skipped` layers.
    ExportImage { image: String, skipped: usize } -> ();
    /// Begins an incoming stream with the image of this name.
    ImportImage { image: String } -> ();
    /// Starts replicas of a saved revision. Returns their IDs.
    Start {
        service: String,
        revision: Revision,
        launch: Launch,
        hold: Hold,
        /// For each new replica, the names of the anonymous volumes that it takes over, by their targets.
        volumes: Vec<BTreeMap<String, String>>,
    } -> Vec<String>;
    /// Ends the hold of a container, and waits until the store lists it as ready.
    Admit { container: String } -> ();
    /// Drains containers, and waits until the store lists them as drained.
    Drain { containers: Vec<String> } -> ();
    /// Lets adopted containers reach a new one under these aliases, through a temporary network.
    Introduce { container: String, network: String, aliases: BTreeSet<String>, clients: Vec<String> } -> ();
    /// Stops containers, all at once.
    Stop { containers: Vec<String> } -> ();
    /// Stops and removes a container. Its volumes stay.
    Remove { container: String } -> ();
    /// Stops containers so that they stay stopped after a reboot.
    Halt { containers: Vec<String> } -> ();
    /// Stops containers until [`Resume`]. Unless they are `held`, they also start when the command is
    /// interrupted.
    Suspend { containers: Vec<String>, is_held: bool } -> ();
    /// Starts those of the containers that are suspended, and returns them.
    Resume { containers: Vec<String> } -> Vec<String>;
    /// Fails if a suspended container has run, or if a running one that is not in `except` uses this data.
    CheckUnused { names: Vec<String>, allows_readers: bool, except: Vec<String> } -> ();
    /// Copies data to temporary files for [`ExportData`]. Returns `false` if the disk has no room for that.
    Spool { parcels: Vec<Parcel> } -> bool;
    /// Begins an outgoing stream with one section.
    ExportData(Parcel) -> ();
    /// Begins an outgoing stream with one section, which has the output of a shell command in a container.
    ExportDump { parcel: Parcel, container: String, command: Secret } -> ();
    /// Writes an archive to this host's disk, and returns its time. The agent uploads it at [`UploadKept`],
    /// or when the connection ends.
    KeepArchive {
        description: Description,
        manifest: String,
        dumps: Vec<ExportDump>,
        copies: Vec<Parcel>,
    } -> i64;
    /// Lets restic read live copies itself, so that it skips the files that the snapshot `parent` has.
    /// Returns the time of the new snapshot, or `None` if this host must save them as an archive.
    SaveFiles {
        repository: Repository,
        description: Description,
        manifest: String,
        copies: Vec<Parcel>,
        parent: Option<String>,
    } -> Option<i64>;
    /// Feeds the restored dump of some data to a shell command in a container, unless that has been done.
    LoadDump { name: String, container: String, command: Secret } -> ();
    /// Deletes the restored dump of some data.
    DeleteDump { name: String } -> ();
    /// Checks that the data can be replaced, and that its disks have room.
    CheckRoom { parcels: Vec<Parcel> } -> ();
    /// Begins an incoming stream with one section, which is unpacked beside the data that it is going to
    /// replace.
    ImportData(Parcel) -> ();
    /// Works like [`ImportData`] for each section of a snapshot that has a parcel.
    ImportSnapshot { repository: Repository, snapshot: String, parcels: Vec<Option<Parcel>> } -> ();
    /// Works like [`ImportData`] for the old copy that the restore of this time has kept. Returns `false` if
    /// that restore is not the last swap of the data.
    ImportReplaced { name: String, restore_s: i64 } -> bool;
    /// Loads imported dumps in a temporary container. Returns whether the result has taken their place.
    /// Otherwise they stay for [`LoadDump`].
    LoadImportedDumps(Loader) -> bool;
    /// Replaces the data with all that was imported. Returns the paths at which previous data is kept.
    CommitData {
        keeps_previous: bool,
        /// The time of the restore that this is, for [`ImportReplaced`].
        #[serde(default)]
        restore_s: Option<i64>,
    } -> Vec<String>;
    /// Deletes what was imported, spooled or replaced. The agent also does that when the connection ends.
    DiscardData -> ();
    /// Deletes one of the copies that [`KeptCopies`] has found.
    DeleteKept(KeptCopy) -> ();
    /// Deletes a volume, or a path in the project's directory, unless a container in any state mounts it.
    DeleteData { name: String } -> ();
    /// Replaces this host's copy of the schedule, and its timer. Returns why its backups would fail.
    Assign { assignment: Option<Assignment> } -> Option<String>;
    /// Ends the drains and holds that this connection has left. The agent also does that when the connection
    /// ends.
    EndDrains -> ();
    /// Deletes the definitions, files and pinned tags that neither these revisions nor any container needs.
    Clean {
        keep: BTreeSet<(String, Revision)>,
        /// The copies that are needed although no definition names them.
        copies: BTreeSet<String>,
    } -> ();
}

impl Protocol for Request {
    fn timeout(&self) -> Duration {
        let minutes = match self {
            Self::BackUpNow(_)
            | Self::AwaitBackup(_)
            | Self::UploadKept(_)
            | Self::CheckRepository(_)
            | Self::KeepArchive(_)
            | Self::SaveFiles(_)
            | Self::VerifySnapshot(_)
            | Self::ImportSnapshot(_)
            | Self::FetchDump(_)
            | Self::TryDumps(_)
            | Self::LoadImportedDumps(_)
            | Self::LoadDump(_) => 24 * 60,
            Self::Measure(_)
            | Self::KeptCopies(_)
            | Self::DeleteKept(_)
            | Self::DeleteData(_)
            | Self::Spool(_)
            | Self::CommitData(_)
            | Self::DiscardData(_)
            | Self::ReadChunk(_)
            | Self::WriteChunk(_)
            | Self::EndStream(_)
            | Self::Pull(_)
            | Self::Build(_) => 120,
            // A container may have a long `stop_grace_period`.
            Self::Start(_)
            | Self::Halt(_)
            | Self::Suspend(_)
            | Self::Resume(_)
            | Self::Stop(_)
            | Self::Assemble(_)
            | Self::Clean(_)
            | Self::Remove(_)
            | Self::Unpack(_)
            | Self::Merge(_)
            | Self::EndDrains(_) => 30,
            // These may need many answers from a slow Docker. SSH notices a lost host by itself.
            Self::Lock(_)
            | Self::Survey(_)
            | Self::Containers(_)
            | Self::Inspect(_)
            | Self::Logs(_)
            | Self::Define(_)
            | Self::Admit(_)
            | Self::Drain(_)
            | Self::CheckUnused(_) => 10,
            _ => 2,
        };
        Duration::from_secs(60 * minutes)
    }
}
