//! Defines [`Prober`], the state that all diagnostic probes of one address family share. The sibling modules
//! add its probing methods.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use overlay_api::wire::mesh::ProbeTarget;
use overlay_datapath::status::Source;
use overlay_types::Family;
use overlay_types::site::is_id_address;
use rand::seq::IteratorRandom as _;
use tokio::sync::{Mutex, Notify, watch};

use super::encryption::Sessions;
use super::endpoint::{Attachment, EndpointSlot};
use super::port_check::Listeners;
use super::tracer::Tracer;
use super::{Identity, ProbeContext};
use crate::diagnosis::rounds::heard::EchoCounts;
use crate::diagnosis::rounds::keepalive::Keepalives;
use crate::diagnosis::rounds::monitor::{PathMonitor, SavedPath};

/// How many peers [`sample_peers`] selects.
const SAMPLE_SIZE: usize = 3;

/// Probes the paths to other hosts in one address family.
pub(crate) struct Prober {
    pub(super) me: Identity,
    pub(super) context: ProbeContext,
    /// The data path's status, which includes the state of the fast path.
    pub(super) status: Arc<dyn Source>,
    /// The main probe endpoint, which emulates a container.
    pub(super) endpoint: EndpointSlot,
    /// A second probe endpoint on docker0, used if the main one is on the bridge of the `weft` network.
    pub(super) docker0_endpoint: EndpointSlot,
    pub(super) listeners: Listeners,
    /// The number of echo requests received from each sender.
    pub(super) heard: std::sync::Mutex<EchoCounts>,
    /// Held while a path is examined, because the kernel's counters are global.
    pub(super) examining: Mutex<()>,
    pub(super) tracer: Tracer,
    /// The keepalive state, or `None` if the backend needs no keepalives.
    pub(super) keepalives: Option<std::sync::Mutex<Keepalives>>,
    pub(super) monitor: std::sync::Mutex<PathMonitor>,
    pub(super) saved_paths: watch::Sender<Vec<SavedPath>>,
    /// Notified when a monitored path starts to fail.
    pub(super) path_failed: Notify,
    /// The addresses of unreachable peers for which several NICs answer, with their MAC addresses.
    pub(super) address_conflicts: std::sync::Mutex<BTreeMap<IpAddr, Vec<String>>>,
    /// Whether the prober of the other family has the same tunnel, and tests it.
    shares_tunnel: bool,
}

impl Prober {
    /// Creates a prober. `other_family` is the prober of the other address family, if it already exists.
    pub(crate) fn new(
        me: Identity,
        context: ProbeContext,
        status: Arc<dyn Source>,
        other_family: Option<&Self>,
    ) -> Self {
        let shares_tunnel = other_family.is_some_and(|other_family| {
            other_family.me.device == me.device && other_family.context.address == context.address
        });
        Self {
            endpoint: EndpointSlot::new(Attachment::Main),
            docker0_endpoint: EndpointSlot::new(Attachment::Docker0),
            listeners: Listeners::default(),
            heard: std::sync::Mutex::default(),
            examining: Mutex::default(),
            tracer: Tracer::default(),
            keepalives: context.keepalive_interval.map(|turn| Keepalives::new(turn).into()),
            monitor: PathMonitor::new(context.keepalive_interval.is_some(), is_id_address(me.public_ip))
                .into(),
            saved_paths: watch::Sender::default(),
            path_failed: Notify::new(),
            address_conflicts: std::sync::Mutex::default(),
            me,
            context,
            status,
            shares_tunnel,
        }
    }

    /// Returns whether this prober is responsible for testing the tunnel to `peer`. One device may carry both
    /// families, and two tests of one flow would interfere.
    pub(super) fn tests_tunnel_to(&self, peer: &ProbeTarget, sessions: &Sessions) -> bool {
        let family = Family::of(self.context.address);
        !self.shares_tunnel
            && Family::of(peer.public_ip) == family
            && sessions.underlay(peer.subnet).is_none_or(|underlay| underlay == family)
    }

    /// Returns the other hosts, or an empty list until their leases are known.
    pub(super) fn targets(&self) -> Vec<ProbeTarget> {
        self.context.targets.borrow().clone().unwrap_or_default()
    }
}

/// Returns a small random sample of the reachable targets, to represent all of them.
pub(super) fn sample_peers(targets: &[ProbeTarget]) -> Vec<ProbeTarget> {
    let reachable = targets.iter().filter(|target| target.skip.is_none());
    reachable.sample(&mut rand::rng(), SAMPLE_SIZE).into_iter().cloned().collect()
}
