//! The requests that `cli cluster` sends to `cli host serve`, each with the type of its response.

use std::{collections::BTreeMap, net::IpAddr, path::PathBuf, time::Duration};

use cli_common::{known_clients::MemberTable, run::Output};
use overlay_api::containers::Name;

use super::{
    adoption::{
        CaKeyCopy, Daemon, ExistingStore, Installation, Switch,
        cutover::{Excerpt, Order, Plan, Progress},
    },
    clients::{ClientState, Files, Registration},
    store_wire::{StoreChange, StoreState},
    wire::{
        self, AllowRule, BACKUP_TIMEOUT, Diagnosis, Facts, Firewall, OpenedBackup, OptionalLine,
        PartialFailures, Port, ProbeTarget, Reachability, STEP_TIMEOUT, Service, VerifiedFeatures,
    },
};
use crate::{
    Protocol,
    call::requests,
    projects::backups::{Listing, Repository, Versioned},
};

requests! {
    /// Collects the facts that the checks and the plan need.
    Inspect -> Facts;
    /// Replaces a file with the `size` bytes that follow.
    Write { path: PathBuf, mode: u32, size: u64 } -> ();
    /// Deletes a file, if it is there.
    Delete { path: String } -> ();
    /// Creates users and directories, installs the running `cli`, and verifies the binaries against these
    /// checksums.
    CompleteInstallation { systemd: u32, sums: Vec<String> } -> ();
    /// Enables and restarts a service. If the timeout `limit_s` is given, waits until the service is ready.
    Restart { service: Service, limit_s: Option<u64> } -> ();
    /// Stops overlayd until the next restart or boot.
    StopOverlayd -> ();
    /// Keeps the member and its backups from starting at the next boot.
    DisableMember -> ();
    /// Enables the daily backups, and saves one if it is due. Returns the reason if that backup has failed.
    StartBackups -> OptionalLine;
    /// Stops the member, and renames its data directory. Returns the new name.
    MoveDataAside as "put_data_aside" -> OptionalLine;
    /// Restores the uploaded backup into a staging directory, as the data of this single member.
    StageBackup { name: String, url: String, token: String, bump: i64 } -> ();
    /// Moves the staging directory into place as the member's data directory.
    UseBackup -> ();
    /// Stops the services, removes the network, and renames data, settings and certificates.
    TearDown as "put_all_aside" -> PartialFailures;
    /// Deletes the backups' credentials, Caddy with its keys, and the replicas without data.
    DeleteSecrets -> PartialFailures;
    /// Deletes the binaries, and everything that has been moved aside.
    Purge -> PartialFailures;
    /// Reports on the cluster.
    Diagnose { endpoints: Vec<String>, what: Diagnosis } -> Output;
    /// Generates a private key unless it exists, and creates a signing request for it. Returns it as PEM.
    Key { path: PathBuf } -> String;
    /// Opens the host's firewall permanently.
    OpenPorts { firewall: Firewall, openings: Vec<AllowRule> } -> ();
    /// Reverts `OpenPorts`, except for ports that were already open before.
    ClosePorts -> PartialFailures;
    /// Works like `ClosePorts`, but only for these rules.
    RemoveRules { rules: Vec<AllowRule> } -> PartialFailures;
    /// Prints a line on the host's terminal. Used by the installers that `pack` writes.
    Tell { text: String } -> ();
    /// Makes the member reject the certificates that release 0.1.0 revoked on this host. Used by `pack`.
    KeepRevocations -> ();
    /// Waits until the store has a quorum. Used by `pack`.
    WaitForStore { endpoints: Vec<String> } -> ();
    /// Listens on those of these ports that are free, until the next such request. Returns the free ports.
    Answer { ports: Vec<Port> } -> Vec<Port>;
    /// Probes each of these ports.
    Reach { targets: Vec<ProbeTarget> } -> Vec<Reachability>;
    /// Reports the addresses that overlayd uses.
    Tunnel -> wire::Tunnel;
    /// Configures Docker's unit with the host's subnet. After a restart, verifies that docker0 has it, or
    /// rolls the change back. Starts the containers that were running.
    ConfigureDocker {
        restart: bool,
        /// New contents for `network.env`, which are rolled back with the rest.
        settings: Option<String>,
    } -> PartialFailures;
    /// Starts these services, and waits until DNS and the network `weft` work.
    StartNames { services: Vec<String> } -> VerifiedFeatures;
    /// Sets up CNI, DNS and the network as far as the host allows, without restarting overlayd or Docker.
    SetUpNames -> ();
    /// Makes DNS prefer containers on other hosts, and waits for client caches to expire.
    WithdrawNames -> ();
    /// Reads the store at these client URLs, with the host's `admin.pem`.
    ReadStore { endpoints: Vec<String> } -> StoreState;
    /// Reads the members' tables of clients, and returns them by the members' ids.
    ReadClients { endpoints: Vec<String> } -> BTreeMap<u64, MemberTable>;
    /// Inspects a client's files before they are registered.
    InspectClient { registration: Registration } -> ClientState;
    /// Replaces a client's CA file, and its certificate if one is given. They keep their owners and modes,
    /// unless all three files are to get those of `like`.
    WriteClientFiles { files: Files, ca: String, certificate: Option<String>, like: Option<Files> } -> ();
    /// Replaces an API server's paths in these files of its unit.
    RepointApiServer { settings_files: Vec<String>, from: Files, to: Files } -> ();
    /// Changes the store. Returns whether the change's condition held.
    ChangeStore { endpoints: Vec<String>, change: StoreChange } -> bool;
    /// Saves the store's keys in a temporary file that lasts as long as the connection. Returns whether a
    /// quorum has confirmed them.
    SaveBackup { endpoints: Vec<String> } -> bool;
    /// Saves the store's keys in a new file that stays on the host. Returns its path.
    KeepBackup { endpoints: Vec<String> } -> OptionalLine;
    /// Opens the backup at `path`, or by default the host's newest intact daily backup.
    OpenBackup { path: Option<PathBuf> } -> OpenedBackup;
    /// Reads the next chunk of the backup that was saved or opened. Returns base64, which is empty at the
    /// end.
    ReadBackup -> String;
    /// Reads the host's copy of a project's backup schedule.
    ReadSchedule { project: Name } -> Option<Versioned>;
    /// Lists a project's snapshots with the host's restic.
    ListSnapshots { project: Name, repository: Repository } -> Listing;
    /// Finds the running daemons and their settings, under any unit.
    FindDaemons -> Installation;
    /// Finds the private key of the first CA in `ca` in the directories of these files.
    FindCaKeys { beside: Vec<String>, ca: String } -> Vec<CaKeyCopy>;
    /// Reads the store through this member of the host, with a certificate that the host already has.
    ReadExistingStore { member: Daemon, prefix: String } -> ExistingStore;
    /// Works like `KeepBackup`, with the same certificate as `ReadExistingStore`.
    BackUpExistingStore { member: Daemon } -> OptionalLine;
    /// Deletes the keys of `cli cluster` and the leases of these addresses, with that certificate too.
    ReleaseStore { member: Daemon, prefix: String, addresses: Vec<IpAddr> } -> ();
    /// Records the units and files of these daemons, so that the adoption can be undone.
    PrepareAdoption { daemons: Vec<Daemon> } -> ();
    /// Moves a daemon to its packaged unit, and waits until it is ready. Undoes that if it fails.
    SwitchDaemon { switch: Switch } -> ();
    /// Returns a service to its unit and files from before the adoption.
    RestoreDaemon { service: Service } -> PartialFailures;
    /// Deletes the records of an adoption that has been undone.
    ForgetAdoption -> ();
    /// Stages a cutover and rehearses it. `switch` has the store's files, if that is the new member.
    PrepareCutover { plan: Plan, switch: Option<Box<Switch>> } -> ();
    /// Gives the host an order for the cutover `id`.
    LeadCutover { id: String, order: Order } -> Progress;
    /// Reads a part of the stopped member's data. Returns base64, unless there is no such part.
    ReadExcerpt { id: String, excerpt: Excerpt } -> Option<String>;
    /// Stores a chunk of the newest member's backup, which is in base64.
    WriteChunk { id: String, offset: u64, chunk: String } -> ();
}

impl Protocol for Request {
    fn timeout(&self) -> Duration {
        match self {
            Self::Restart(Restart { limit_s, .. }) => {
                Duration::from_secs(limit_s.unwrap_or(0)) + STEP_TIMEOUT
            }
            // Allow time for containers to stop, and for Docker to start twice.
            Self::ConfigureDocker(_)
            | Self::StartNames(_)
            | Self::TearDown(_)
            | Self::DeleteSecrets(_)
            | Self::Purge(_) => 9 * STEP_TIMEOUT,
            // Allow time for a daemon to stop and start twice.
            Self::SwitchDaemon(_) | Self::RestoreDaemon(_) => 6 * STEP_TIMEOUT,
            // Each host needs its own rules, and ufw can take a second for each.
            Self::OpenPorts(_) | Self::ClosePorts(_) | Self::RemoveRules(_) => 5 * STEP_TIMEOUT,
            Self::SaveBackup(_)
            | Self::KeepBackup(_)
            | Self::BackUpExistingStore(_)
            | Self::PrepareCutover(_)
            | Self::LeadCutover(_)
            | Self::ReadExcerpt(_)
            | Self::OpenBackup(_)
            | Self::StageBackup(_)
            | Self::StartBackups(_) => BACKUP_TIMEOUT + STEP_TIMEOUT,
            Self::CompleteInstallation(_) | Self::MoveDataAside(_) | Self::Diagnose(_) => 2 * STEP_TIMEOUT,
            _ => STEP_TIMEOUT,
        }
    }
}
