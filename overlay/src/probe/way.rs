//! Probes the way of containers' packets, and finds out what on this host is in it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until};
use tracing::debug;

use super::examine::Findings;
use super::stand_in::StandIns;
use super::watch::choose;
use super::{Identity, ProbeContext, underlay};
use crate::datapath::status::Source;
use crate::mesh::station::Station;
use crate::mesh::{Encryption, HostState, PathDetails, Probe, ProbeRequest, ProbeTarget, Unprobed};
use crate::net::wireguard;
use crate::types::{DeviceName, Subnet, Wrapping};

/// How long the way of containers is probed at least. Searching for the longest packet that passes takes this long.
const CROSSING: Duration = Duration::from_millis(1300);
/// How much later than this host another may see a request.
const DELAY: Duration = Duration::from_secs(1);
/// Peers to whom the way is probed once more.
const EXAMINED: usize = 3;

/// What probes by one address family, and what it needs for that.
pub struct Prober {
    pub(super) me: Identity,
    pub(super) surroundings: ProbeContext,
    /// Tells of the shortcut.
    pub(super) status: Arc<dyn Source>,
    pub(super) stand_ins: StandIns,
    /// Held while a path is examined, because the kernel's counters are for all.
    pub(super) examining: Mutex<()>,
}

impl Prober {
    pub fn new(me: Identity, surroundings: ProbeContext, status: Arc<dyn Source>) -> Self {
        Self { me, surroundings, status, stand_ins: StandIns::default(), examining: Mutex::default() }
    }

    /// The other hosts, as far as they are known.
    pub(super) fn targets(&self) -> Vec<ProbeTarget> {
        self.surroundings.targets.borrow().clone().unwrap_or_default()
    }

    /// This host, before anything is found to be wrong.
    fn state(&self, unprobed: Option<Unprobed>) -> HostState {
        HostState {
            port: self.me.wrapping.port(),
            is_ip_in_ip: self.me.wrapping == Wrapping::IpInIp,
            vni: Some(self.me.vni.get()),
            mtu: self.me.mtu.get(),
            encryption: self.me.is_encrypted.then(|| encryption(self.me.device)),
            unprobed,
            drops_echoes: false,
            cuts_off: false,
            faults: Vec::new(),
        }
    }

    /// Probes the way of containers while the `echoes` are sent, and then finds out why packets were lost, if some were.
    pub(super) async fn probe_ways(
        &self,
        id: u64,
        request: &ProbeRequest,
        targets: &[ProbeTarget],
        echoes: impl Future<Output = Vec<Probe>>,
    ) -> (Vec<Probe>, HostState) {
        let begin = Instant::now();
        let mtu = self.me.mtu.get();
        let crossings = async {
            let time = request.duration().max(CROSSING);
            let stand_in = self.stand_ins.get(&self.me, time + DELAY).await?;
            let targets = targets.iter().filter(|target| target.skip.is_none());
            let station = |target: &ProbeTarget| Some((target.subnet, Station::of(target.subnet)?.ip));
            let stations: BTreeMap<Subnet, IpAddr> = targets.filter_map(station).collect();
            let send = |to, id, length| stand_in.send_echo(to, id, length);
            let (mut crossings, has_shortcut) =
                tokio::join!(stand_in.probe(id, mtu, &stations, time, send), self.stand_in_has_shortcut());
            if has_shortcut {
                self.probe_shortcut(&stand_in, id, &stations, &mut crossings).await;
            }
            stand_in.count_heard(id, &stations, &mut crossings, (begin + time).into_std()).await;
            Ok(crossings)
        };
        // Also where all is well: rules may be against single containers, which the other probes do not meet.
        let some = choose(targets);
        let (mut probes, crossings, mut findings) =
            tokio::join!(echoes, crossings, self.examine(&some, false));
        let (crossings, unprobed) = match crossings {
            Ok(crossings) => (crossings, None),
            Err(unprobed) => (BTreeMap::new(), Some(unprobed)),
        };
        let mut host = self.state(unprobed);

        let heard =
            |probe: &Probe| self.surroundings.heard.with(|senders| senders.of(id, probe.subnet.base()));
        let is_lost = |probe: &Probe| match crossings.get(&probe.subnet) {
            Some(crossing) => crossing.longest == 0 || crossing.heard == 0,
            // A filter may let answers in and no echoes.
            None => probe.sent == 0 || probe.received == 0 || heard(probe) == 0,
        };
        let fate = |target: &&ProbeTarget| {
            let place = probes.binary_search_by_key(&target.subnet, |probe| probe.subnet);
            place.map_or((false, 0), |place| (!is_lost(&probes[place]), probes[place].received))
        };
        let mut peers: Vec<&ProbeTarget> = targets.iter().filter(|target| target.skip.is_none()).collect();
        peers.sort_by_key(fate);
        let peers: Vec<ProbeTarget> = peers.into_iter().take(EXAMINED).cloned().collect();
        if peers.first().is_some_and(|first| !fate(&first).0) {
            // The other end sees the same, and both are to look at the same time.
            sleep_until(begin + request.duration().max(CROSSING)).await;
            findings = self.examine(&peers, true).await;
        }
        let Findings { faults, drops_echoes } = findings;
        host.cuts_off = host.unprobed.is_some()
            && !drops_echoes
            && faults.iter().any(|fault| !fault.concerns_some && !fault.is_guess);
        (host.faults, host.drops_echoes) = (faults, drops_echoes);
        let silent = probes.iter().filter(|probe| probe.sent > 0 && probe.received == 0);
        let silent: BTreeSet<IpAddr> = silent.map(|probe| probe.public_ip).collect();
        let answering = if silent.is_empty() {
            None
        } else {
            let pinged = underlay::ping(&silent, rand::random()).await;
            pinged.inspect_err(|error| debug!("ping: {error}")).ok()
        };
        for probe in &mut probes {
            let asked = answering.as_ref().filter(|_| silent.contains(&probe.public_ip));
            probe.way = Some(PathDetails {
                heard: heard(probe),
                answers_ping: asked.map(|answering| answering.contains(&probe.public_ip)),
                containers: crossings.get(&probe.subnet).copied(),
            });
        }
        (probes, host)
    }
}

/// What the device says of its keys, which the probes have just used.
fn encryption(device: DeviceName) -> Encryption {
    let state = wireguard::read(device.as_str());
    let state = state.inspect_err(|error| debug!("{device}: {error}")).unwrap_or_default();
    let ages: Vec<u64> = state.peers.values().filter_map(|peer| Some(peer.handshake?.as_secs())).collect();
    Encryption { peers: ages.len(), oldest_handshake_s: ages.into_iter().max().unwrap_or_default() }
}
