//! [`Target`], a host that a `cli cluster` command works on. This module performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use cli_common::hosts::{Entry, Host};
use cli_protocol::cluster::{dockerd, files};
use pki::identity::HostId;

use super::{credentials::Credentials, inspected::InspectedHost};

/// The hosts on which a step runs.
pub(crate) type Hosts = BTreeSet<HostId>;

/// The hosts on which a step runs, each with what the step does there.
pub(crate) type PerHost<T> = BTreeMap<HostId, T>;

/// A host of the cluster, with the machine that matches it.
#[derive(Debug, Clone)]
pub(crate) struct Target {
    pub(crate) id: HostId,
    pub(crate) host: Host,
    /// The inspected state of the machine. The steps update it when they write a file.
    pub(crate) machine: InspectedHost,
    pub(crate) credentials: Credentials,
    /// The host's previous name in the roster, if this command renames it.
    pub(crate) renamed_from: Option<String>,
    /// Whether the machine has this host's address, but no longer has its keys.
    pub(crate) is_reinstalled: bool,
    /// Whether the operator has named this host in `--no-store`.
    pub(crate) gives_up_member: bool,
    /// Whether the operator has named this host in `--replace-member`.
    pub(crate) may_replace_member: bool,
}

impl Target {
    pub(crate) fn new(entry: &Entry, machine: InspectedHost, credentials: Credentials) -> Self {
        let id = entry.id;
        let host = entry.host.clone();
        Self {
            id,
            host,
            machine,
            credentials,
            renamed_from: None,
            is_reinstalled: false,
            gives_up_member: false,
            may_replace_member: false,
        }
    }

    /// Returns whether the host's containers were outside the overlay when it was inspected: either the host
    /// had no subnet, or Docker has yet to be restarted with it.
    pub(crate) fn is_outside_overlay(&self, restarts_docker: bool) -> bool {
        let Some(subnet_env) = self.machine.file(files::SUBNET_ENV) else {
            return !self.machine.runs("overlayd");
        };
        let docker = self.machine.facts.docker.as_ref();
        restarts_docker && docker.is_some_and(|docker| docker.bridge != dockerd::gateway(subnet_env))
    }
}
