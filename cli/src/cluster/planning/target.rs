//! A host that is worked on, and what is left to do there. Pure.

use pki::identity::HostId;

use super::{credentials::Credentials, docker, inspected::InspectedHost, names};
use crate::{
    cluster::protocol::wire::Firewall,
    hosts::{Entry, Host},
};

/// A host of the cluster, with the machine that was reached in its place.
#[derive(Debug, Clone)]
pub(crate) struct Target {
    pub(crate) id: HostId,
    pub(crate) host: Host,
    /// The steps keep it up to date with what they write.
    pub(crate) machine: InspectedHost,
    pub(crate) credentials: Credentials,
    /// What the roster has called it so far.
    pub(crate) renamed_from: Option<String>,
    /// It has a host's address, and no longer that host's keys.
    pub(crate) is_reinstalled: bool,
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
            work: Work::default(),
        }
    }
}

/// What is left to do on one host. The default is nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "a list of things, each of which is done or not")]
pub(crate) struct Work {
    /// The firewall in which its ports are opened.
    pub(crate) open: Option<Firewall>,
    /// What it has from an earlier time is put aside.
    pub(crate) put_aside: bool,
    /// The programs and what belongs to them.
    pub(crate) install: bool,
    /// The certificates that it gets, by their names.
    pub(crate) certificates: Vec<&'static str>,
    /// It gets a new key, with a node's limited rights.
    pub(crate) limit: bool,
    /// The keys that it had before are revoked.
    pub(crate) revoke_old_keys: bool,
    /// It gets a member that starts without data.
    pub(crate) new_member: bool,
    /// It has a member, which does not run.
    pub(crate) start_store: bool,
    /// overlayd needs other settings.
    pub(crate) settings: bool,
    /// Its copy of the list of hosts, or of an earlier release's revoked certificates, is out of date.
    pub(crate) list: bool,
    pub(crate) start_overlayd: bool,
    pub(crate) docker: docker::Work,
    pub(crate) names: names::Work,
}

impl Work {
    pub(crate) fn is_done(&self) -> bool {
        *self == Self::default()
    }
}
