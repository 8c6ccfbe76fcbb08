//! The [`Remote`] trait: everything that `cli cluster` commands can do to the hosts and the store. The
//! commands have no other access, so tests can replace SSH with a simulated cluster.

use std::{collections::BTreeMap, fmt, net::Ipv4Addr, path::Path};

use anyhow::Result;
use cli_common::{
    hosts::{Host, Roster},
    known_clients::MemberTable,
    run::Output,
};
use cli_protocol::cluster::{
    adoption::{Daemon, ExistingStore, Installation, Switch},
    store_wire::{StoreChange, StoreState},
    wire::{AllowRule, Diagnosis, Firewall, Service},
};
use cli_protocol::projects::backups::{Listing, Repository, Versioned};
use overlay_api::containers::Name;
use pki::identity::Revocation;

use super::planning::{dns, docker, inspected::InspectedHost, ports::ProbeResult};

/// An idempotent change to one host.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Operation<'a> {
    OpenPorts(Firewall, &'a [AllowRule]),
    /// Closes the ports that `OpenPorts` opened. Ports that were already open before stay open.
    ClosePorts,
    /// Works like `ClosePorts`, but only for these rules.
    RemoveRules(&'a [AllowRule]),
    /// Installs the binaries, units and users.
    Install,
    Write {
        path: &'a str,
        mode: u32,
        contents: &'a str,
    },
    Delete {
        path: &'a str,
    },
    /// Starts the store member without waiting for it, because it may need other members for a quorum.
    StartStore,
    /// Restarts a service, and waits until the store serves or the host has a subnet.
    Restart(Service),
    StopOverlayd,
    /// Verifies that overlayd uses the host's address.
    VerifyTunnel,
    /// Configures Docker for the host's subnet, and restarts it if the plan requires that.
    Docker(&'a docker::Work),
    /// Starts the services for DNS and for the container network `weft`, and verifies both.
    StartDns(&'a dns::Work),
    /// Makes DNS prefer containers on other hosts, and waits for client caches to expire.
    DrainDns,
    /// Turns the daily backups on, and saves one if it is due.
    StartBackups,
    /// Keeps the member and its backups from starting at the next boot.
    DisableStore,
    /// Stops the member, and renames its data directory.
    MoveDataAside,
    /// Restores a backup from this machine into a staging directory, as the data of a single member. `bump`
    /// raises its revision.
    StageBackup {
        file: &'a Path,
        token: &'a str,
        bump: i64,
    },
    /// Renames the staging directory to the member's data directory.
    UseBackup,
    /// Stops the services, removes the network, and renames data, settings and certificates.
    TearDown,
    /// Deletes the secrets that cannot be revoked, and the containers of `cli ingress`.
    DeleteSecrets,
    /// Deletes the binaries, and everything that has been moved aside.
    Purge,
}

/// A summary of a backup's contents.
#[derive(Debug, Clone)]
pub(crate) struct BackupSummary {
    /// The number of v3 keys.
    pub(crate) keys: u64,
    pub(crate) revision: i64,
    /// The number of v2 keys and directories.
    pub(crate) v2_keys: u64,
    /// The list of hosts stored in the backup, if there is one and it can be parsed.
    pub(crate) roster: Option<Roster>,
    pub(crate) revoked: Vec<Revocation>,
    /// The network config, if the backup has it as a v3 key.
    pub(crate) network: Option<String>,
}

impl fmt::Display for BackupSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} v3 keys at revision {}", self.keys, self.revision)?;
        if self.v2_keys > 0 {
            write!(f, ", {} v2 keys and directories", self.v2_keys)?;
        }
        Ok(())
    }
}

/// Access to the hosts, and through them to the store. All methods except [`Self::inspect`] take hosts that
/// have been inspected.
pub(crate) trait Remote {
    /// Logs in to these hosts if necessary, and inspects them. An error is a message for the operator.
    async fn inspect(&self, destinations: &[String]) -> Vec<Result<InspectedHost>>;

    /// Finds out which of these machines are behind NAT. Each comes with its host, unless it is new.
    async fn find_nat(&self, machines: Vec<(&mut InspectedHost, Option<&Host>)>) -> Result<()>;

    /// Tests whether these hosts can reach each other's cluster ports.
    async fn test_ports(&self, hosts: &[(&Host, &InspectedHost)]) -> Result<Vec<ProbeResult>>;

    /// Returns whether the host `from` can reach `address`.
    async fn reaches(&self, from: &InspectedHost, address: Ipv4Addr) -> Result<bool>;

    /// Returns whether a host's binaries differ from those that this command would install.
    fn has_different_binaries(&self, machine: &InspectedHost) -> bool;

    async fn apply(&self, host: &Host, machine: &InspectedHost, operation: Operation<'_>) -> Result<()>;

    /// Returns a signing request for the private key at the path `key` on the host. The host generates the
    /// key if it does not exist.
    async fn signing_request(&self, machine: &InspectedHost, key: &str) -> Result<String>;

    /// Reads the store at these client URLs, using the `admin.pem` of the host `through`.
    async fn read_store(&self, through: &InspectedHost, endpoints: &[String]) -> Result<StoreState>;

    /// Reads the members' tables of clients, and returns them by the members' ids.
    async fn read_clients(
        &self,
        through: &InspectedHost,
        endpoints: &[String],
    ) -> Result<BTreeMap<u64, MemberTable>>;

    /// Applies `change` to the store. Returns `false` if the change's precondition does not hold. After an
    /// error, the change may still have been applied.
    async fn change_store(
        &self,
        through: &InspectedHost,
        endpoints: &[String],
        change: &StoreChange,
    ) -> Result<bool>;

    /// Saves a backup of the store in a new file on the host `through`, and returns its path.
    async fn back_up(&self, through: &InspectedHost, endpoints: &[String]) -> Result<String>;

    /// Downloads a backup of the store into an existing local file. Returns whether a quorum confirmed that
    /// it is current.
    async fn fetch_backup(&self, through: &InspectedHost, endpoints: &[String], file: &Path) -> Result<bool>;

    /// Copies the backup at `path` on a host into an existing local file, and returns its path on the host.
    /// Without `path`, copies the newest intact daily backup.
    async fn copy_backup(&self, from: &InspectedHost, path: Option<&Path>, file: &Path) -> Result<String>;

    /// Reads a whole backup on this machine, and verifies its checksum.
    fn check_backup(&self, file: &Path) -> Result<BackupSummary>;

    /// Runs a diagnostic command, such as `cli health`, on the host `through`.
    async fn diagnose(
        &self,
        through: &InspectedHost,
        endpoints: &[String],
        diagnosis: Diagnosis,
    ) -> Result<Output>;

    /// Reads a host's copy of a project's backup schedule.
    async fn read_schedule(&self, from: &InspectedHost, project: &Name) -> Result<Option<Versioned>>;

    /// Lists a project's snapshots with the restic of the host `through`.
    async fn list_snapshots(
        &self,
        through: &InspectedHost,
        project: &Name,
        repository: &Repository,
    ) -> Result<Listing>;

    /// Waits for a second.
    async fn pause(&self);

    /// Returns the seconds since the command started.
    fn elapsed_s(&self) -> u64;
}

/// Access to hosts that `cli cluster` does not manage yet, whose daemons may run under any unit.
pub(crate) trait Adopting: Remote {
    async fn find_daemons(&self, machine: &InspectedHost) -> Result<Installation>;

    /// Reads the store through a host's member, with a certificate that the host already has.
    async fn read_existing_store(&self, through: &InspectedHost, member: &Daemon) -> Result<ExistingStore>;

    /// Saves a backup of the store in a new file on the member's host, and returns its path.
    async fn back_up_existing_store(&self, through: &InspectedHost, member: &Daemon) -> Result<String>;

    /// Writes the scripts that return a host's daemons to their old units and files.
    async fn prepare_adoption(&self, machine: &InspectedHost, daemons: &[Daemon]) -> Result<()>;

    /// Moves a daemon to its packaged unit, and waits until it is ready. The host undoes a failed switch.
    async fn switch_daemon(&self, machine: &InspectedHost, switch: &Switch) -> Result<()>;
}
