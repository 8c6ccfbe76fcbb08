//! The steps of `cli cluster up`, `replace` and `remove`. [`super::plan`] lists them, [`super::describe`]
//! formats that list for the operator, and `apply::run` runs the same list. This module performs no I/O.

use std::{collections::BTreeSet, net::IpAddr};

use cli_protocol::cluster::wire::AllowRule;
use overlay_types::Subnet;
use pki::identity::{HostId, KeyHash};

use super::{
    change::NetworkOptions,
    discovery::Discovery,
    dns, docker,
    layout::{Layout, Status},
    maintenance::Variables,
    registered::NewClient,
    target::{Hosts, PerHost},
    teardown,
};

/// An idempotent part of a command. A host on which a step fails is left out of the later ones.
#[derive(Debug)]
pub(crate) enum Step {
    /// Adds these rules to the firewalls, and stops the command if ports are still blocked.
    OpenPorts(PerHost<Vec<AllowRule>>),
    /// Creates or opens the CA of a new cluster.
    CreateCluster,
    /// Writes the planned list of hosts to the store.
    RecordRoster,
    WriteInventory,
    /// Starts these stopped members, and waits for the store.
    StartMembers(Hosts),
    /// Removes the roster's departing hosts.
    RemoveHosts,
    /// Moves aside the files from a cluster that these hosts used to belong to.
    MoveAside(Hosts),
    /// Sets or removes the mark that stands in for the roster's choice to decline encryption.
    MarkUnencrypted(bool),
    /// Installs the binaries, units and users.
    Install(Hosts),
    IssueCertificates(PerHost<Certificates>),
    /// Starts the initial members of a new store.
    BootstrapStore(PerHost<MemberSettings>),
    /// Records the hosts' keys in the roster and in the inventory.
    RecordKeys,
    /// Writes overlayd's settings and the hosts' copies of the roster.
    WriteSettings(PerHost<OverlaySettings>),
    /// Starts the `stopped` members, and then adds the `new` ones, which start without data.
    AddMembers {
        stopped: Hosts,
        new: PerHost<MemberSettings>,
    },
    /// Writes the first network config.
    CreateNetwork {
        options: NetworkOptions,
        network: Subnet,
    },
    /// Notes the paths that fail before hosts join a network with direct routing.
    FindFaultyPaths,
    /// Applies the layout's change of the network, and rolls it back if hosts lose connectivity.
    ChangeNetwork {
        overlay: OverlayStart,
        runtimes: PerHost<RuntimeSetup>,
        joining: Hosts,
    },
    BeginDirectRoutingTest,
    StartOverlay(OverlayStart),
    /// Removes these hosts' members, with the certificates and settings that only store hosts have.
    RetireMembers(Hosts),
    ConfigureRuntimes(PerHost<RuntimeSetup>),
    /// Returns to the tunnel if only that works for the `joining` hosts.
    FinishDirectRoutingTest {
        joining: Vec<IpAddr>,
        is_requested: bool,
    },
    /// Restarts these members with new settings.
    RestartMembers(PerHost<MemberSettings>),
    StartBackups(Hosts),
    /// Removes these rules, which an earlier command has added to the firewalls.
    RemoveRules(PerHost<Vec<AllowRule>>),
    /// Gives unhealthy members time to catch up.
    WaitForMembers,
    VerifyRemovals,
    RevokeOldKeys(Hosts),
    TestPaths,
    /// Gives these clients their own files, and keeps them current from now on.
    RegisterClients(PerHost<Vec<NewClient>>),
    /// Restarts these members without the plaintext ports from before the adoption.
    ClosePlaintextPorts(PerHost<MemberSettings>),
    /// Restarts the adopted members that admit clients without a certificate, so that they require one.
    RequireCertificates(PerHost<MemberSettings>),
    /// Revokes these keys from before the adoption.
    RevokeSharedKeys(BTreeSet<KeyHash>),
    /// Deletes these copies of the CA's private key.
    DeleteCaKeys(PerHost<Vec<String>>),
    /// Starts the `stopped` ones of the `members` of a store without a quorum. Another plan follows.
    RestartStore {
        members: Hosts,
        stopped: Hosts,
    },
    /// Removes the last host.
    TearDown,
}

/// The certificates that a host gets.
#[derive(Debug, Clone)]
pub(crate) struct Certificates {
    pub(crate) names: Vec<&'static str>,
    /// Whether it gets a new key with a worker certificate, which has only the permissions that overlayd
    /// needs.
    pub(crate) restricts: bool,
}

impl Certificates {
    /// Returns certificates for the keys and permissions that the host has, unless `names` is empty.
    pub(crate) fn named(names: Vec<&'static str>) -> Option<Self> {
        (!names.is_empty()).then_some(Self { names, restricts: false })
    }
}

/// The changes to a member's maintenance settings.
#[derive(Debug, Clone, Default)]
pub(crate) struct MemberSettings {
    pub(crate) variables: Variables,
    pub(crate) enables_metrics: bool,
}

/// The changes to the optional settings of a host's overlayd. The others follow from the roster.
#[derive(Debug, Clone, Default)]
pub(crate) struct OverlaySettings {
    /// The network's prefix in the store, if that is not the usual one.
    pub(crate) prefix: Option<String>,
    pub(crate) dns: Option<(&'static str, String)>,
    pub(crate) discovery: Option<Discovery>,
    pub(crate) metrics: Variables,
    pub(crate) enables_metrics: bool,
    /// Whether any of overlayd's settings changes, and not only the list of hosts.
    pub(crate) needs_restart: bool,
}

/// The hosts on which overlayd starts or restarts.
#[derive(Debug)]
pub(crate) struct OverlayStart {
    pub(crate) hosts: Hosts,
    /// The containers' IPv4 network.
    pub(crate) network: Subnet,
}

/// The changes to a host's container runtimes.
#[derive(Debug)]
pub(crate) struct RuntimeSetup {
    pub(crate) docker: docker::Work,
    pub(crate) dns: dns::Work,
}

fn ids<T>(work: &PerHost<T>) -> Hosts {
    work.keys().copied().collect()
}

impl Step {
    /// Returns the hosts that differ from their desired state in a way that this step repairs.
    fn hosts(&self) -> Hosts {
        match self {
            Self::StartMembers(hosts)
            | Self::MoveAside(hosts)
            | Self::Install(hosts)
            | Self::StartOverlay(OverlayStart { hosts, .. })
            | Self::ChangeNetwork { overlay: OverlayStart { hosts, .. }, .. }
            | Self::RetireMembers(hosts)
            | Self::StartBackups(hosts)
            | Self::RevokeOldKeys(hosts)
            | Self::RestartStore { stopped: hosts, .. } => hosts.clone(),
            Self::OpenPorts(rules) | Self::RemoveRules(rules) => ids(rules),
            Self::IssueCertificates(certificates) => ids(certificates),
            Self::BootstrapStore(members)
            | Self::RestartMembers(members)
            | Self::ClosePlaintextPorts(members)
            | Self::RequireCertificates(members) => ids(members),
            Self::RegisterClients(clients) => ids(clients),
            Self::DeleteCaKeys(paths) => ids(paths),
            Self::WriteSettings(settings) => ids(settings),
            Self::AddMembers { stopped, new } => stopped | &ids(new),
            Self::ConfigureRuntimes(runtimes) => ids(runtimes),
            Self::CreateCluster
            | Self::RecordRoster
            | Self::WriteInventory
            | Self::RemoveHosts
            | Self::MarkUnencrypted(_)
            | Self::RecordKeys
            | Self::CreateNetwork { .. }
            | Self::FindFaultyPaths
            | Self::BeginDirectRoutingTest
            | Self::FinishDirectRoutingTest { .. }
            | Self::WaitForMembers
            | Self::VerifyRemovals
            | Self::TestPaths
            | Self::RevokeSharedKeys(_)
            | Self::TearDown => Hosts::new(),
        }
    }
}

/// The plan that the operator confirms.
#[derive(Debug, Default)]
pub(crate) struct Plan {
    /// The steps, in the order in which they run.
    pub(crate) steps: Vec<Step>,
    /// The hosts that begin to serve metrics.
    pub(crate) new_metrics: Hosts,
}

impl Plan {
    /// Returns the hosts that the chosen steps change.
    pub(crate) fn hosts(&self, is_chosen: impl Fn(&Step) -> bool) -> Hosts {
        self.steps.iter().filter(|step| is_chosen(step)).flat_map(Step::hosts).collect()
    }

    pub(crate) fn changes_hosts(&self) -> bool {
        !self.hosts(|_| true).is_empty()
    }

    /// Whether there is nothing to do on the hosts that were reached.
    pub(crate) fn is_empty(&self, layout: &Layout) -> bool {
        let is_complete =
            layout.is_recorded() && layout.roster.leaving.is_empty() && layout.store.network.is_some();
        let revokes = self.steps.iter().any(|step| matches!(step, Step::RevokeSharedKeys(_)));
        layout.change.is_none()
            && !revokes
            && !self.changes_hosts()
            && (is_complete || layout.status == Status::Stopped)
    }

    /// Returns the hosts that get a member which starts without data.
    pub(crate) fn new_members(&self) -> Hosts {
        let added = |step: &Step| match step {
            Step::BootstrapStore(new) | Step::AddMembers { new, .. } => ids(new),
            _ => Hosts::new(),
        };
        self.steps.iter().flat_map(added).collect()
    }

    /// Returns the hosts whose members are started or added in a working store.
    pub(crate) fn started_members(&self) -> Hosts {
        self.hosts(|step| matches!(step, Step::StartMembers(_) | Step::AddMembers { .. }))
    }

    pub(crate) fn certificates(&self, id: HostId) -> Option<&Certificates> {
        self.steps.iter().find_map(|step| match step {
            Step::IssueCertificates(certificates) => certificates.get(&id),
            _ => None,
        })
    }

    pub(crate) fn runtimes(&self, id: HostId) -> Option<&RuntimeSetup> {
        self.steps.iter().find_map(|step| match step {
            Step::ConfigureRuntimes(runtimes) | Step::ChangeNetwork { runtimes, .. } => runtimes.get(&id),
            _ => None,
        })
    }

    pub(crate) fn stops_containers(&self, layout: &Layout) -> bool {
        let mut runtimes = layout.targets.iter().filter_map(|target| self.runtimes(target.id));
        runtimes.any(|setup| setup.docker.stops_containers())
            || layout.departures.iter().any(teardown::has_containers)
    }
}
