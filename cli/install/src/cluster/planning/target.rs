//! A host that a command works on, and the work that remains there. Pure.

use cli_common::hosts::{Entry, Host};
use pki::identity::HostId;

use super::{credentials::Credentials, docker, inspected::InspectedHost, names, upkeep};
use crate::cluster::protocol::wire::Opening;

/// A host of the cluster, with the machine that matches it.
#[derive(Debug, Clone)]
pub(crate) struct Target {
    pub(crate) id: HostId,
    pub(crate) host: Host,
    /// The steps update it when they write a file.
    pub(crate) machine: InspectedHost,
    pub(crate) credentials: Credentials,
    /// The host's name in the roster before this command.
    pub(crate) renamed_from: Option<String>,
    /// The machine has this host's address, but no longer its keys.
    pub(crate) is_reinstalled: bool,
    /// The operator has named it in `--no-store`.
    pub(crate) gives_up_member: bool,
    pub(crate) work: Work,
}

impl Target {
    pub(crate) fn new(entry: &Entry, machine: InspectedHost, credentials: Credentials) -> Self {
        let (id, host) = (entry.id, entry.host.clone());
        Self {
            id,
            host,
            machine,
            credentials,
            renamed_from: None,
            is_reinstalled: false,
            gives_up_member: false,
            work: Work::default(),
        }
    }
}

/// What is left to do on one host. The default is nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "a list of things, each of which is done or not")]
pub(crate) struct Work {
    /// Open these in the host's firewall.
    pub(crate) open: Vec<Opening>,
    /// Put aside the files from an earlier cluster.
    pub(crate) put_aside: bool,
    /// Install the programs, units and users.
    pub(crate) install: bool,
    /// Issue the certificates of these names.
    pub(crate) certificates: Vec<&'static str>,
    /// Make a new key, with a node's limited rights.
    pub(crate) limit: bool,
    /// Revoke the host's previous keys.
    pub(crate) revoke_old_keys: bool,
    /// Add a member that starts without data.
    pub(crate) new_member: bool,
    /// Remove the host's member, and what only a host with a member has.
    pub(crate) retire_member: bool,
    /// Start the host's member, which exists but is stopped.
    pub(crate) start_store: bool,
    /// Rewrite overlayd's settings.
    pub(crate) settings: bool,
    /// Update the host's copy of the list of hosts, or of an earlier release's CRL.
    pub(crate) list: bool,
    pub(crate) start_overlayd: bool,
    pub(crate) docker: docker::Work,
    pub(crate) names: names::Work,
    pub(crate) upkeep: upkeep::Work,
}

impl Work {
    pub(crate) fn restarts_overlayd(&self) -> bool {
        self.start_overlayd || self.settings || self.limit || self.revoke_old_keys
    }

    pub(crate) fn is_done(&self) -> bool {
        *self == Self::default()
    }
}
