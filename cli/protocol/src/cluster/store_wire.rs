//! The messages with which `cli cluster` reads and changes the store. A host that has `admin.pem` executes
//! them on the command's behalf. This module performs no I/O.

use std::{collections::BTreeSet, net::IpAddr};

use overlay_api::{
    dns::records::Records,
    protection::{Acknowledgements, Protections},
    services::Registry,
};
use pki::identity::Revocation;
use serde::{Deserialize, Serialize};

/// The current state of the store.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreState {
    /// Whether a quorum has confirmed this state. Otherwise it is one member's view.
    #[serde(rename = "has_majority")]
    pub has_quorum: bool,
    /// The cluster's list of hosts (the roster), as JSON.
    pub roster: Option<String>,
    /// The roster's modification revision, or 0 if there is none.
    pub revision: i64,
    pub members: Vec<Member>,
    /// The network's configuration.
    pub network: Option<String>,
    /// The rollback point of an unfinished network change, as JSON.
    pub network_before: Option<String>,
    /// The acknowledgements of requested downgrades.
    pub acknowledged: Acknowledgements,
    /// The service addresses, if there is a quorum.
    pub services: Registry,
    /// The drain records, if there is a quorum.
    pub drains: Option<Records>,
    /// Whether the network config is a v2 key.
    pub is_network_v2: bool,
}

/// A member of the store.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent facts")]
pub struct Member {
    pub id: u64,
    /// The member's name, which is empty until it has started.
    pub name: String,
    pub peer_urls: Vec<String>,
    /// Whether it answers linearizable reads, and so has caught up.
    pub is_serving: bool,
    pub is_leader: bool,
    pub enforces: Enforcement,
    /// Whether it admits clients without a certificate although it has a client CA.
    pub ignores_client_ca: bool,
    /// Whether it runs an earlier release, with which a worker certificate cannot write v2 keys.
    pub refuses_v2_workers: bool,
}

/// The certificate revocations that a member reports that it enforces.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Enforcement {
    /// The member does not respond.
    #[default]
    Unknown,
    /// The member serves clients without a certificate, so revocations have no effect.
    Nothing,
    Revocations(BTreeSet<Revocation>),
}

/// An idempotent change to the store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StoreChange {
    /// Writes the roster, if it still has this revision.
    Roster {
        json: String,
        revision: i64,
    },
    /// Writes the network's configuration, unless there is one.
    Network {
        config: String,
    },
    /// Replaces the network config `from` with `to`. The precondition fails if the stored config is neither
    /// of them.
    ReplaceNetwork {
        from: String,
        to: String,
        /// The protections whose end was requested. They are acknowledged once the config is `to`.
        ends: Protections,
    },
    /// Adds the acknowledgements from before a restore.
    KeepAcknowledgements {
        acknowledged: Acknowledgements,
    },
    /// Carries over the service addresses from before a restore.
    KeepServices {
        services: Registry,
        is_own_backup: bool,
        /// The drain records, if they are known.
        drains: Option<Records>,
    },
    /// Saves the rollback point of a network change, unless one exists. `None` deletes it.
    NetworkBefore {
        json: Option<String>,
    },
    /// Adds a member, unless one has this URL.
    AddMember {
        peer_url: String,
    },
    RemoveMember {
        id: u64,
    },
    /// Changes a member's peer URL from `from` to `to`.
    MoveMember {
        from: String,
        to: String,
    },
    /// Transfers a host's subnet leases to its new address.
    MoveLeases {
        from: IpAddr,
        to: IpAddr,
    },
    Revoke {
        revocations: Vec<Revocation>,
    },
    /// Deletes the subnet leases and status reports of the overlayd that has this address, or had one of
    /// these certificates.
    DeleteLeases {
        address: IpAddr,
        certificates: Vec<Revocation>,
    },
}

impl StoreState {
    /// Returns the member that has this peer URL.
    pub fn member_at(&self, peer_url: &str) -> Option<&Member> {
        self.members.iter().find(|member| member.peer_urls.iter().any(|url| url == peer_url))
    }

    /// Returns whether any member enforces this revocation.
    pub fn has_revoked(&self, revocation: &Revocation) -> bool {
        self.members.iter().any(|member| member.refuses(revocation))
    }
}

impl Member {
    pub fn refuses(&self, revocation: &Revocation) -> bool {
        matches!(&self.enforces, Enforcement::Revocations(all) if all.contains(revocation))
    }
}
