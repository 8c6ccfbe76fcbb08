//! The store's state and changes, as `cli cluster` exchanges them with a host that has `admin.pem`. Pure.

use std::{collections::BTreeSet, net::IpAddr};

use pki::identity::Revocation;
use serde::{Deserialize, Serialize};

/// The store as it is now.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreState {
    /// Whether a majority has confirmed this state. Otherwise it is one member's view.
    pub has_majority: bool,
    /// The roster as JSON.
    pub roster: Option<String>,
    /// The roster's modification revision, or 0 if there is none.
    pub revision: i64,
    pub members: Vec<Member>,
    /// The network's configuration.
    pub network: Option<String>,
    /// The network before a change that is not finished, as JSON.
    pub network_before: Option<String>,
    /// Whether the configuration is a v2 key. Nodes with limited rights can use only the v3 API.
    pub is_network_v2: bool,
}

/// A member of the store.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub id: u64,
    /// Empty until it has started.
    pub name: String,
    pub peer_urls: Vec<String>,
    /// Whether it answers linearizable reads, and so has caught up.
    pub is_serving: bool,
    pub is_leader: bool,
    pub enforces: Enforces,
}

/// Which certificates a member says that it refuses.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Enforces {
    /// It does not answer.
    #[default]
    Unknown,
    /// Its release supports neither revocations nor limited rights for nodes.
    TooOld,
    /// It serves clients without a certificate.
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
    /// Replaces it, unless it is neither of these.
    ReplaceNetwork {
        from: String,
        to: String,
    },
    /// Notes the network before a change, unless there is such a note. `None` deletes it.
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
    /// Gives the member that has one peer URL the other one.
    MoveMember {
        from: String,
        to: String,
    },
    /// Gives a host's subnet to its new address.
    MoveLeases {
        from: IpAddr,
        to: IpAddr,
    },
    Revoke {
        revocations: Vec<Revocation>,
    },
    /// Deletes the leases and reports of the overlayd that has this address, or had one of these certificates.
    DeleteLeases {
        address: IpAddr,
        certificates: Vec<Revocation>,
    },
}

impl StoreState {
    /// The member that has this peer URL.
    pub(crate) fn member_at(&self, peer_url: &str) -> Option<&Member> {
        self.members.iter().find(|member| member.peer_urls.iter().any(|url| url == peer_url))
    }

    /// Whether any member refuses this.
    pub(crate) fn has_revoked(&self, revocation: &Revocation) -> bool {
        self.members.iter().any(|member| member.refuses(revocation))
    }

    pub(crate) fn has_old_member(&self) -> bool {
        self.members.iter().any(|member| member.enforces == Enforces::TooOld)
    }
}

impl Member {
    pub(crate) fn refuses(&self, revocation: &Revocation) -> bool {
        matches!(&self.enforces, Enforces::Revocations(all) if all.contains(revocation))
    }
}
