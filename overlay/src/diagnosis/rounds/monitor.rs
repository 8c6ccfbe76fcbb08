//! The logic of the path monitor: chooses the peers that this host probes continuously, and decides when lost
//! probes are a problem. The caller passes in the current time and sends the packets.
//!
//! The probes are ICMP pings through the overlay. The peer's kernel answers them, so it does not matter
//! whether its daemon is busy, stopped, or flanneld. A firewall may drop or throttle pings, so a loss is
//! ignored if UDP echoes pass, and is only a warning if the path has never done better.
//!
//! If nothing is answered, an *expiring ping* tells such a firewall from a dead tunnel. It is addressed to a
//! container, and its TTL ends at the peer, whose kernel reports that without consulting its input chain.
//!
//! Evidence is counted in rounds and not in seconds, so that a stall of this host spoils only one round.
//!
//! `cli health` cannot wait for several rounds. If a path's last round got no reply, one more probe decides
//! for that report.
//!
//! While the host is idle, a flawless path gets short rounds. They are no evidence: a loss only brings the
//! full rounds back.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use overlay_api::wire::mesh::ProbeTarget;
use overlay_api::wire::mesh::step::Step;
use overlay_api::wire::problem::Code;
use overlay_types::Subnet;
use overlay_types::site::is_id_address;
use serde::{Deserialize, Serialize};

/// Each host probes two hosts on either side of it in a ring, and the same four hosts probe it. All releases
/// must use the same seed.
const NEIGHBOURS: Step = Step::Ring { seed: 0, nearest: 1, farthest: 2 };
/// The time between two rounds on one path.
pub(crate) const INTERVAL: Duration = Duration::from_secs(5);
/// The number of small pings in a round.
pub(crate) const SMALL_PINGS: u32 = 10;
/// The number of pings in a round that are as large as the containers' MTU.
const LARGE_PINGS: u32 = 2;
const FULL_ROUND: Pings = Pings { small: SMALL_PINGS, large: LARGE_PINGS };
/// One in this many short rounds has a large ping.
const LARGE_PING_ROUNDS: u32 = 12;
/// The number of rounds that must fail before a path is reported.
const REQUIRED_ROUNDS: u32 = 5;
/// The number of rounds that must fail if the rounds accompany keepalives, which are less frequent.
const REQUIRED_KEEPALIVE_ROUNDS: u32 = 3;
/// The number of lossy rounds that one round without loss cancels.
const CLEAN_ROUND_WEIGHT: u32 = 2;
/// The number of small pings that a round may lose if either end is behind NAT. Such a path crosses the
/// internet, where a few percent of loss are normal, and a relayed ping crosses it four times.
const INTERNET_LOSSES: u32 = 2;
/// A peer that has never answered gets echoes only once in this many rounds.
const ECHO_RETRY_ROUNDS: u32 = 12;

/// The number of pings in one round on one path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Pings {
    pub small: u32,
    pub large: u32,
}

/// The replies to one round on one path.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Replies {
    pub small: u32,
    pub large: u32,
    pub echoes_sent: u32,
    pub echoes_answered: u32,
    /// Whether the peer has reported the expiring ping, or `None` if the round had none.
    pub expired: Option<bool>,
}

/// The code with which a working path is saved. It says what the next start knows about that path.
const WORKED: Code = Code::PathNotTested;

/// A path that fails or has worked, as it is saved for the next start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SavedPath {
    subnet: Subnet,
    host: Subnet,
    public_ip: IpAddr,
    code: Code,
}

impl SavedPath {
    pub(crate) fn is_failure(&self) -> bool {
        self.code != WORKED
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum RoundResult {
    Unanswered,
    Lossy,
    Lossless,
}

/// The state of the paths to the monitored peers.
#[derive(Debug)]
pub(crate) struct PathMonitor {
    required_rounds: u32,
    is_behind_nat: bool,
    /// Whether this host has no traffic.
    pub is_idle: bool,
    paths: BTreeMap<Subnet, MonitoredPath>,
}

#[derive(Debug, Clone)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts")]
pub(crate) struct MonitoredPath {
    pub peer: ProbeTarget,
    /// The pings of the next round.
    pub pings: Pings,
    /// The number of rounds since the last lost ping.
    flawless_rounds: u32,
    /// Whether the next round includes UDP echoes.
    pub needs_echoes: bool,
    /// Whether the next pings should go to the peer's bridge. Without a tunnel, that is the only overlay
    /// address of a host that runs flanneld, so the two addresses alternate until one answers.
    pub tries_bridge: bool,
    due: Instant,
    best_round: RoundResult,
    /// The rounds since the last reply to a ping or an echo.
    unanswered_rounds: u32,
    /// The rounds since the last reply of any kind.
    silent_rounds: u32,
    /// Whether the last round, even a short one, got no reply of any kind.
    is_silent: bool,
    has_sent_expiring_ping: bool,
    lossy_rounds: u32,
    /// The rounds since the last large reply in which all small pings were answered.
    black_hole_rounds: u32,
}

impl MonitoredPath {
    fn new(peer: ProbeTarget, due: Instant) -> Self {
        Self {
            peer,
            pings: FULL_ROUND,
            flawless_rounds: 0,
            needs_echoes: false,
            tries_bridge: false,
            due,
            best_round: RoundResult::Unanswered,
            unanswered_rounds: 0,
            silent_rounds: 0,
            is_silent: false,
            has_sent_expiring_ping: false,
            lossy_rounds: 0,
            black_hole_rounds: 0,
        }
    }

    pub(crate) fn has_lost_large_pings(&self) -> bool {
        self.black_hole_rounds > 0
    }

    pub(crate) fn needs_expiring_ping(&self) -> bool {
        self.is_silent || self.silent_rounds > 0 || self.unanswered_rounds > 0
    }

    fn record(&mut self, replies: Replies, required_rounds: u32, tolerated_losses: u32) {
        let Replies { small, large, echoes_sent, echoes_answered, expired } = replies;
        let has_ping_reply = small + large > 0;
        self.tries_bridge ^= !has_ping_reply;
        if !has_ping_reply && echoes_answered == 0 {
            self.unanswered_rounds = self.unanswered_rounds.saturating_add(1);
            self.has_sent_expiring_ping |= expired.is_some();
            let is_filtered = expired == Some(true);
            self.silent_rounds = if is_filtered { 0 } else { self.silent_rounds.saturating_add(1) };

            // Rarely send echoes to a firewall that has always dropped them. The peer would otherwise find
            // them in its traces, and report a rule that does not harm its containers.
            self.needs_echoes = self.best_round > RoundResult::Unanswered && !is_filtered
                || self.unanswered_rounds < required_rounds
                || self.unanswered_rounds.is_multiple_of(ECHO_RETRY_ROUNDS);
            return;
        }
        self.unanswered_rounds = 0;
        self.silent_rounds = 0;
        self.needs_echoes = small < SMALL_PINGS;
        let is_lossless =
            small + tolerated_losses >= SMALL_PINGS || echoes_sent > 0 && echoes_answered == echoes_sent;
        self.best_round =
            self.best_round.max(if is_lossless { RoundResult::Lossless } else { RoundResult::Lossy });
        // Lost echoes alone prove nothing, because a kernel throttles its refusals.
        self.lossy_rounds = if has_ping_reply && !is_lossless {
            (self.lossy_rounds + 1).min(required_rounds + 2 * CLEAN_ROUND_WEIGHT)
        } else {
            self.lossy_rounds.saturating_sub(CLEAN_ROUND_WEIGHT)
        };
        if large > 0 || !has_ping_reply {
            self.black_hole_rounds = 0;
        } else if small == SMALL_PINGS {
            self.black_hole_rounds = self.black_hole_rounds.saturating_add(1);
        }
    }

    fn plan_next_round(&mut self, replies: Replies, is_idle: bool) {
        let is_flawless = replies.small >= self.pings.small && replies.large >= self.pings.large;
        self.flawless_rounds = if is_flawless { self.flawless_rounds.wrapping_add(1) } else { 0 };

        self.pings = FULL_ROUND;
        if is_idle && self.flawless_rounds >= REQUIRED_ROUNDS {
            self.pings =
                Pings { small: 1, large: self.flawless_rounds.is_multiple_of(LARGE_PING_ROUNDS).into() };
        }
    }

    /// Returns whether a lack of replies means a dead tunnel, and not a firewall that has always dropped the
    /// probes.
    fn expects_replies(&self) -> bool {
        self.has_sent_expiring_ping || self.best_round > RoundResult::Unanswered
    }

    fn problem(&self, required_rounds: u32) -> Option<Code> {
        // If the path has never done better, a firewall may drop or throttle the probes and forward all else.
        let if_once = |result, code| if self.best_round >= result { code } else { Code::PathUnmonitored };
        let silence = if self.expects_replies() { Code::PathTunnel } else { Code::PathUnmonitored };
        let evidence = [
            (silence, self.silent_rounds),
            (Code::PathUnmonitored, self.unanswered_rounds),
            (Code::PathLength, self.black_hole_rounds),
            (if_once(RoundResult::Lossless, Code::PathSustainedLoss), self.lossy_rounds),
        ];
        evidence.into_iter().find(|(_, rounds)| *rounds >= required_rounds).map(|(code, _)| code)
    }
}

impl PathMonitor {
    pub(crate) fn new(has_keepalives: bool, is_behind_nat: bool) -> Self {
        let required_rounds = if has_keepalives { REQUIRED_KEEPALIVE_ROUNDS } else { REQUIRED_ROUNDS };
        Self { required_rounds, is_behind_nat, is_idle: false, paths: BTreeMap::new() }
    }

    /// Resumes a path of the previous run. A failure is reported until a round disproves it. A path that has
    /// worked may have failed since, so it counts as silent until its first round.
    pub(crate) fn restore(&mut self, saved: SavedPath, first_round: Instant) {
        let SavedPath { subnet, host, public_ip, code } = saved;
        let mut path = MonitoredPath::new(ProbeTarget { subnet, host, public_ip, skip: None }, first_round);
        path.needs_echoes = saved.is_failure();
        match code {
            WORKED => {
                path.best_round = RoundResult::Lossy;
                path.is_silent = true;
            }
            Code::PathTunnel => {
                path.best_round = RoundResult::Lossy;
                path.silent_rounds = self.required_rounds;
            }
            Code::PathSustainedLoss => {
                path.best_round = RoundResult::Lossless;
                path.lossy_rounds = self.required_rounds;
            }
            Code::PathLength => path.black_hole_rounds = self.required_rounds,
            _ => return,
        }
        self.paths.insert(subnet, path);
    }

    pub(crate) fn paths_to_save(&self) -> Vec<SavedPath> {
        let save = |path: &MonitoredPath| {
            let ProbeTarget { subnet, host, public_ip, .. } = path.peer;
            let worked = (path.best_round > RoundResult::Unanswered).then_some(WORKED);
            Some(SavedPath { subnet, host, public_ip, code: path.problem(self.required_rounds).or(worked)? })
        };
        self.paths.values().filter_map(save).collect()
    }

    /// Discards the evidence about a path that gets no further rounds, so that its failure does not last
    /// forever.
    pub(crate) fn reset(&mut self, peer: Subnet) {
        if let Some(path) = self.paths.get_mut(&peer) {
            *path = MonitoredPath::new(path.peer.clone(), path.due);
        }
    }

    /// Chooses the peers of the host with the subnet `own`. New paths are first due at `first_round`.
    pub(crate) fn set_peers(&mut self, own: Subnet, targets: &[ProbeTarget], first_round: Instant) {
        let routed = || targets.iter().filter(|target| target.skip.is_none());
        let chosen: BTreeSet<Subnet> =
            NEIGHBOURS.peers(own, routed().map(|peer| peer.subnet)).unwrap_or_default();
        let mut known = std::mem::take(&mut self.paths);
        for peer in routed().filter(|peer| chosen.contains(&peer.subnet)) {
            let path = known.remove(&peer.subnet).filter(|path| path.peer == *peer);
            self.paths
                .insert(peer.subnet, path.unwrap_or_else(|| MonitoredPath::new(peer.clone(), first_round)));
        }
    }

    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.paths.values().map(|path| path.due).min()
    }

    /// Returns the paths whose round is due, and schedules their next one.
    pub(crate) fn take_due(&mut self, now: Instant) -> Vec<MonitoredPath> {
        let reschedule = |path: &mut MonitoredPath| {
            path.due = now + INTERVAL;
            path.clone()
        };
        self.paths.values_mut().filter(|path| path.due <= now).map(reschedule).collect()
    }

    /// Returns the paths to those of `peers` that are monitored.
    pub(crate) fn paths_to(&self, peers: &[ProbeTarget]) -> Vec<MonitoredPath> {
        peers.iter().filter_map(|peer| self.paths.get(&peer.subnet)).cloned().collect()
    }

    /// Returns the paths that seemed dead in their last round.
    pub(crate) fn silent_paths(&self) -> Vec<MonitoredPath> {
        self.paths.values().filter(|path| path.is_silent && path.expects_replies()).cloned().collect()
    }

    /// Records a round, and returns the path's problem before and after it.
    pub(crate) fn record(&mut self, peer: Subnet, replies: Replies) -> [Option<Code>; 2] {
        let Some(path) = self.paths.get_mut(&peer) else { return [None; 2] };
        let before = path.problem(self.required_rounds);
        let crosses_internet = self.is_behind_nat || is_id_address(path.peer.public_ip);
        if path.pings == FULL_ROUND {
            path.record(replies, self.required_rounds, if crosses_internet { INTERNET_LOSSES } else { 0 });
        }
        path.is_silent =
            replies.small + replies.large + replies.echoes_answered == 0 && replies.expired != Some(true);
        path.plan_next_round(replies, self.is_idle);
        [before, path.problem(self.required_rounds)]
    }

    pub(crate) fn problems(&self) -> Vec<(ProbeTarget, Code)> {
        let problem = |path: &MonitoredPath| Some((path.peer.clone(), path.problem(self.required_rounds)?));
        self.paths.values().filter_map(problem).collect()
    }
}

#[cfg(test)]
#[path = "monitor_tests.rs"]
mod tests;
