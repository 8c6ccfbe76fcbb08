//! All that the commands can do to hosts and to the store. They do nothing else there, so a model can stand in for both.

use std::{fmt, net::Ipv4Addr, path::Path};

use anyhow::Result;
use overlay::types::Subnet;
use pki::identity::Revocation;

use super::{
    planning::{docker, inspected::InspectedHost, names, ports::Sent},
    protocol::{
        store_wire::{StoreChange, StoreState},
        wire::{Firewall, Output},
    },
};
use crate::hosts::{Host, Roster};

/// One of Weft's services on a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Service {
    Store,
    Overlayd,
}

impl Service {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Store => "store",
            Self::Overlayd => "overlayd",
        }
    }
}

/// A change of one host. Each can be made again.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Operation<'a> {
    /// Opens its ports, and lets these networks of containers pass.
    OpenPorts(Firewall, &'a [Subnet]),
    /// Installs the programs, and what belongs to them.
    Install,
    Write {
        path: &'a str,
        mode: u32,
        contents: &'a str,
    },
    Delete {
        path: &'a str,
    },
    /// Starts the member, and does not wait for it: it may need others.
    StartStore,
    /// Starts a service anew, and waits until it works: the store serves, or the host has a subnet.
    Restart(Service),
    /// Sees that overlayd uses the host's address.
    VerifyTunnel,
    Docker(&'a docker::Work),
    /// Starts the services for names and the network `weft`, and sees that both work.
    Names(&'a names::Work),
    /// Stops the member, and gives its data another name.
    PutDataAside,
    /// Makes the data of a store's only member from a backup on this machine, beside the present data. `bump` raises its revision.
    StageBackup {
        file: &'a Path,
        token: &'a str,
        bump: i64,
    },
    /// Moves that to where the member's data was put aside from.
    UseBackup,
    /// Stops the services, undoes the network, and gives data, settings and certificates other names.
    PutAllAside,
}

/// What a host can tell about the cluster, for people.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Diagnosis<'a> {
    /// What `cli health` says in this format.
    Health(&'a str),
    /// What `cli ping-mesh` says in this format.
    Mesh(&'a str),
    /// The last that its member has logged.
    StoreLog,
}

/// What a backup has.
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

/// The hosts, and the store through them. All but [`Self::inspect`] take hosts that were inspected.
pub(crate) trait Remote {
    /// Logs in to these hosts, unless that is done, and looks at them. An error is the reason in words.
    async fn inspect(&self, destinations: &[String]) -> Vec<Result<InspectedHost, String>>;

    /// Finds out which of these machines are behind NAT.
    async fn find_nat(&self, machines: Vec<&mut InspectedHost>) -> Result<()>;

    /// Finds out which ports these hosts reach of each other.
    async fn test_ports(&self, hosts: &[(&Host, &InspectedHost)]) -> Result<Vec<Sent>>;

    /// Whether anything at this address answers a host.
    async fn reaches(&self, from: &InspectedHost, address: Ipv4Addr) -> Result<bool>;

    /// Whether a host has other programs than it would get.
    fn has_other_programs(&self, machine: &InspectedHost) -> bool;

    async fn apply(&self, host: &Host, machine: &InspectedHost, operation: Operation<'_>) -> Result<()>;

    /// A signing request for the key in this file, which the host makes if there is none.
    async fn signing_request(&self, machine: &InspectedHost, key: &str) -> Result<String>;

    /// Reads the store at these client URLs, with the `admin.pem` of a host.
    async fn read_store(&self, through: &InspectedHost, endpoints: &[String]) -> Result<StoreState>;

    /// Returns `false` if the change's condition does not hold. After an error it may have been made.
    async fn change_store(
        &self,
        through: &InspectedHost,
        endpoints: &[String],
        change: &StoreChange,
    ) -> Result<bool>;

    /// Saves the store's keys in a new file on that host, and returns its path.
    async fn back_up(&self, through: &InspectedHost, endpoints: &[String]) -> Result<String>;

    /// Saves them in a file of this machine, which exists. Returns whether a majority has confirmed that they are up to date.
    async fn fetch_backup(&self, through: &InspectedHost, endpoints: &[String], file: &Path) -> Result<bool>;

    /// Reads a backup on this machine to its end, and compares its checksum.
    fn check_backup(&self, file: &Path) -> Result<BackupSummary>;

    async fn diagnose(
        &self,
        through: &InspectedHost,
        endpoints: &[String],
        what: Diagnosis<'_>,
    ) -> Result<Output>;

    /// Waits for a second.
    async fn pause(&self);

    /// Seconds since the command began.
    fn elapsed_s(&self) -> u64;
}
