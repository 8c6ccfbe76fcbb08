//! A host that is worked on, and what is left to do there. Pure.

use pki::identity::HostId;

use super::{checks::InspectedHost, credentials::Credentials, docker, wire::Firewall};
use crate::hosts::{Entry, Host};

/// A host of the cluster, with the machine that was reached in its place.
#[derive(Debug, Clone)]
pub(super) struct Target {
    pub(super) id: HostId,
    pub(super) host: Host,
    /// The steps keep it up to date with what they write.
    pub(super) machine: InspectedHost,
    pub(super) credentials: Credentials,
    /// What the roster has called it so far.
    pub(super) renamed_from: Option<String>,
    /// It has a host's address, and no longer that host's keys.
    pub(super) is_reinstalled: bool,
    pub(super) work: Work,
}

impl Target {
    pub(super) fn new(entry: &Entry, machine: InspectedHost, credentials: Credentials) -> Self {
        let (id, host) = (entry.id, entry.host.clone());
        Self {
            id,
            host,
            machine,
            credentials,
            renamed_from: None,
            is_reinstalled: false,
            work: Work::default(),
        }
    }
}

/// What is left to do on one host. The default is nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "a list of things, each of which is done or not")]
pub(super) struct Work {
    /// The firewall in which its ports are opened.
    pub(super) open: Option<Firewall>,
    /// What it has from an earlier time is put aside.
    pub(super) put_aside: bool,
    /// The programs and what belongs to them.
    pub(super) install: bool,
    /// The certificates that it gets, by their names.
    pub(super) certificates: Vec<&'static str>,
    /// It gets a new key, with a node's limited rights.
    pub(super) limit: bool,
    /// The keys that it had before are revoked.
    pub(super) revoke_old_keys: bool,
    /// It gets a member that starts without data.
    pub(super) new_member: bool,
    /// It has a member, which does not run.
    pub(super) start_store: bool,
    /// overlayd needs other settings.
    pub(super) settings: bool,
    /// Its copy of the list of hosts, or of an earlier release's revoked certificates, is out of date.
    pub(super) list: bool,
    pub(super) start_overlayd: bool,
    pub(super) docker: docker::Work,
}

impl Work {
    pub(super) fn is_done(&self) -> bool {
        *self == Self::default()
    }
}
