//! The state that all probes of one address family share. The other files of this folder add its methods.

use std::sync::Arc;

use overlay_api::wire::mesh::ProbeTarget;
use overlay_datapath::status::Source;
use overlay_types::Family;
use rand::seq::IteratorRandom as _;
use tokio::sync::Mutex;

use super::encryption::Sessions;
use super::port_check::Listeners;
use super::stand_in::{Place, StandIns};
use super::{Identity, ProbeContext};
use crate::diagnosis::rounds::heard::Senders;
use crate::diagnosis::rounds::keepalive::Keepalives;

/// Peers that are asked for answers.
const PEERS: usize = 3;

/// What probes by one address family, and what it needs for that.
pub(crate) struct Prober {
    pub(super) me: Identity,
    pub(super) context: ProbeContext,
    /// Tells of the shortcut.
    pub(super) status: Arc<dyn Source>,
    pub(super) stand_ins: StandIns,
    /// For docker0, where the other one is at the bridge of the network `weft`.
    pub(super) first_stand_ins: StandIns,
    pub(super) listeners: Listeners,
    /// Who has sent echoes to this host.
    pub(super) heard: std::sync::Mutex<Senders>,
    /// Held while a path is examined, because the kernel's counters are for all.
    pub(super) examining: Mutex<()>,
    /// `None` if the backend needs none.
    pub(super) keepalives: Option<std::sync::Mutex<Keepalives>>,
    /// Whether the prober of the other family has the same tunnel, and tests it.
    is_second: bool,
}

impl Prober {
    /// `first` is the prober of the other family, if there is one already.
    pub(crate) fn new(
        me: Identity,
        context: ProbeContext,
        status: Arc<dyn Source>,
        first: Option<&Self>,
    ) -> Self {
        let is_second = first
            .is_some_and(|first| first.me.device == me.device && first.context.address == context.address);
        Self {
            stand_ins: StandIns::at(Place::Last),
            first_stand_ins: StandIns::at(Place::First),
            listeners: Listeners::default(),
            heard: std::sync::Mutex::default(),
            examining: Mutex::default(),
            keepalives: context.keepalive_turn.map(|turn| Keepalives::new(turn).into()),
            me,
            context,
            status,
            is_second,
        }
    }

    /// Whether this prober tests the tunnel to the peer. One device may carry both, and two tests of one flow would disturb each other.
    pub(super) fn tests_tunnel_to(&self, peer: &ProbeTarget, sessions: &Sessions) -> bool {
        let family = Family::of(self.context.address);
        !self.is_second
            && Family::of(peer.public_ip) == family
            && sessions.underlay(peer.subnet).is_none_or(|by| by == family)
    }

    /// The other hosts, as far as they are known.
    pub(super) fn targets(&self) -> Vec<ProbeTarget> {
        self.context.targets.borrow().clone().unwrap_or_default()
    }
}

/// A few of those that can be reached: one stands for all.
pub(super) fn choose(targets: &[ProbeTarget]) -> Vec<ProbeTarget> {
    let reachable = targets.iter().filter(|target| target.skip.is_none());
    reachable.sample(&mut rand::rng(), PEERS).into_iter().cloned().collect()
}
