//! Everything that the commands can do to hosts and to the store. They use nothing else, so tests can replace both with a model.

use std::{fmt, net::Ipv4Addr, path::Path};

use anyhow::Result;
use cli_common::{
    hosts::{Host, Roster},
    run::Output,
};
use pki::identity::Revocation;

use super::{
    planning::{docker, inspected::InspectedHost, names, ports::ProbeResult},
    protocol::{
        store_wire::{StoreChange, StoreState},
        wire::{Diagnosis, Firewall, Opening, Service},
    },
};

/// An idempotent change to one host.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Operation<'a> {
    OpenPorts(Firewall, &'a [Opening]),
    /// Closes the ports that were not open before.
    ClosePorts,
    /// Installs the programs, units and users.
    Install,
    Write {
        path: &'a str,
        mode: u32,
        contents: &'a str,
    },
    Delete {
        path: &'a str,
    },
    /// Starts the member without waiting, because it may need other members for a majority.
    StartStore,
    /// Restarts a service, and waits until the store serves or the host has a subnet.
    Restart(Service),
    /// Verifies that overlayd uses the host's address.
    VerifyTunnel,
    Docker(&'a docker::Work),
    /// Starts the services for names and the network `weft`, and verifies both.
    Names(&'a names::Work),
    /// Has names prefer other hosts' containers, and waits for clients' caches.
    WithdrawNames,
    /// Turns the daily backups on, and saves one if it is due.
    StartBackups,
    /// Keeps the member and its backups from starting at the next boot.
    DisableStore,
    /// Stops the member, and renames its data directory.
    PutDataAside,
    /// Restores a backup from this machine into a staging directory, as the data of a single member. `bump` raises its revision.
    StageBackup {
        file: &'a Path,
        token: &'a str,
        bump: i64,
    },
    /// Moves the staging directory into the place of the member's data.
    UseBackup,
    /// Stops the services, removes the network, and renames data, settings and certificates.
    PutAllAside,
}

/// A summary of a backup's contents.
#[derive(Debug, Clone)]
pub(crate) struct BackupSummary {
    /// The keys of the v3 API.
    pub(crate) keys: u64,
    pub(crate) revision: i64,
    /// The keys and directories of the v2 API.
    pub(crate) v2_keys: u64,
    /// Its list of hosts, if it has one that can be read.
    pub(crate) roster: Option<Roster>,
    pub(crate) revoked: Vec<Revocation>,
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

/// Access to the hosts, and through them to the store. All methods except [`Self::inspect`] take hosts that have been inspected.
pub(crate) trait Remote {
    /// Logs in to these hosts if necessary, and inspects them. An error is a message for the operator.
    async fn inspect(&self, destinations: &[String]) -> Vec<Result<InspectedHost>>;

    /// Finds out which of these machines are behind NAT.
    async fn find_nat(&self, machines: Vec<&mut InspectedHost>) -> Result<()>;

    /// Tests which of each other's ports these hosts reach.
    async fn test_ports(&self, hosts: &[(&Host, &InspectedHost)]) -> Result<Vec<ProbeResult>>;

    /// Whether the host `from` gets an answer from this address.
    async fn reaches(&self, from: &InspectedHost, address: Ipv4Addr) -> Result<bool>;

    /// Whether a host's programs differ from those that would be installed.
    fn has_other_programs(&self, machine: &InspectedHost) -> bool;

    async fn apply(&self, host: &Host, machine: &InspectedHost, operation: Operation<'_>) -> Result<()>;

    /// A signing request for the key in this file, which the host makes if there is none.
    async fn signing_request(&self, machine: &InspectedHost, key: &str) -> Result<String>;

    /// Reads the store at these client URLs, with the `admin.pem` of a host.
    async fn read_store(&self, through: &InspectedHost, endpoints: &[String]) -> Result<StoreState>;

    /// Returns `false` if the change's condition does not hold. After an error, the change may still have been made.
    async fn change_store(
        &self,
        through: &InspectedHost,
        endpoints: &[String],
        change: &StoreChange,
    ) -> Result<bool>;

    /// Saves the store's keys in a new file on that host, and returns its path.
    async fn back_up(&self, through: &InspectedHost, endpoints: &[String]) -> Result<String>;

    /// Saves the store's keys in an existing file on this machine. Returns whether a majority confirmed that they are current.
    async fn fetch_backup(&self, through: &InspectedHost, endpoints: &[String], file: &Path) -> Result<bool>;

    /// Copies a host's backup, or else its newest whole daily one, into an existing file on this machine. Returns its path on the host.
    async fn copy_backup(&self, from: &InspectedHost, path: Option<&Path>, file: &Path) -> Result<String>;

    /// Reads a whole backup on this machine, and verifies its checksum.
    fn check_backup(&self, file: &Path) -> Result<BackupSummary>;

    async fn diagnose(
        &self,
        through: &InspectedHost,
        endpoints: &[String],
        what: Diagnosis,
    ) -> Result<Output>;

    /// Waits for a second.
    async fn pause(&self);

    /// Seconds since the command began.
    fn elapsed_s(&self) -> u64;
}
