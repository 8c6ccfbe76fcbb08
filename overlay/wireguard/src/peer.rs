//! The state of one peer. gotatun's [`Tunn`] performs the handshakes and the encryption, and has the protocol's
//! timers. This module adds the endpoint, the counters, and the queue of packets that wait for a session.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use gotatun::noise::index_table::IndexTable;
use gotatun::noise::rate_limiter::RateLimiter;
use gotatun::noise::{Tunn, TunnResult};
use gotatun::packet::{Packet, WgKind};
use gotatun::x25519::{PublicKey, StaticSecret};
use overlay_datapath::packet::datagrams::{Datagrams, Endpoint};
use overlay_types::{Subnet, WireGuardKey};

use crate::uapi::{PeerChange, PeerStatus};

/// The number of packets that can wait for a handshake, as in the kernel. The oldest are dropped first.
const MAX_QUEUED: usize = 128;
/// The protocol's `Rekey-Timeout`: how long a handshake may take before another is started.
const REKEY_TIMEOUT: Duration = Duration::from_secs(5);
/// The protocol's `Rekey-Attempt-Time`: how long packets wait for a handshake.
const REKEY_ATTEMPT_TIME: Duration = Duration::from_secs(90);
/// An address that sends more handshake messages per second must prove with a cookie that it is not spoofed.
const HANDSHAKES_PER_S: u64 = 100;
/// If the wall clock gains this much on the monotonic clock, it has been set.
const CLOCK_STEP: Duration = Duration::from_secs(2);

/// One reading of both clocks.
#[derive(Clone, Copy)]
pub(crate) struct Now {
    pub monotonic: Instant,
    pub wall: SystemTime,
}

/// The device's key pair.
pub(crate) struct Identity {
    pub private: StaticSecret,
    pub public: PublicKey,
    pub limiter: Arc<RateLimiter>,
    /// Demands a cookie from every address, while the device as a whole receives too many handshakes.
    pub strict_limiter: RateLimiter,
}

impl Identity {
    pub(crate) fn new(private: [u8; 32]) -> Self {
        let private = StaticSecret::from(private);
        let public = PublicKey::from(&private);
        Self {
            private,
            public,
            limiter: Arc::new(RateLimiter::new(&public, HANDSHAKES_PER_S)),
            strict_limiter: RateLimiter::new(&public, 0),
        }
    }
}

/// The owner of a session index, by which incoming messages name their session.
#[derive(Clone, Copy)]
pub(crate) struct Receiver {
    pub peer: WireGuardKey,
    /// Whether the session was established with an earlier private key.
    pub is_retired: bool,
}

/// The part of a device that all of its peers use.
pub(crate) struct Local {
    pub identity: Option<Identity>,
    pub indices: IndexTable,
    pub receivers: BTreeMap<u32, Receiver>,
    /// The time of the last tick. Packets do not read the clock.
    pub now: Now,
}

/// The sessions with a peer under one private key.
struct Sessions {
    tunn: Tunn,
    created: Now,
    /// Whether the peer has proved that it has the current session's keys. A responder must not send before
    /// that, because the initiation may be a replay, but gotatun would use its first session immediately.
    is_confirmed: bool,
    /// The session index and the time of a handshake response that the peer has not confirmed yet.
    response: Option<(u32, Instant)>,
}

impl Sessions {
    fn can_send(&self) -> bool {
        self.is_confirmed && self.tunn.time_since_last_handshake().is_some()
    }

    /// gotatun reads the wall clock only once. If the clock was behind then, the peer would reject the
    /// timestamps of all later handshakes.
    fn has_outdated_clock(&self, now: Now) -> bool {
        now.wall > self.created.wall + (now.monotonic - self.created.monotonic) + CLOCK_STEP
    }
}

pub(crate) struct Peer {
    key: WireGuardKey,
    preshared_key: Option<[u8; 32]>,
    keepalive_s: u16,
    pub endpoint: Option<Endpoint>,
    /// The sessions are created on first use, because most of thousands of hosts may never communicate.
    sessions: Option<Box<Sessions>>,
    /// The sessions of the previous private key. They only receive, until the peer has learned the new key.
    retired: Option<Box<Sessions>>,
    queue: VecDeque<(Instant, Packet)>,
    handshake: Option<Instant>,
    sent_bytes: u64,
    received_bytes: u64,
}

impl Peer {
    pub(crate) fn new(key: WireGuardKey) -> Self {
        Self {
            key,
            preshared_key: None,
            keepalive_s: 0,
            endpoint: None,
            sessions: None,
            retired: None,
            queue: VecDeque::new(),
            handshake: None,
            sent_bytes: 0,
            received_bytes: 0,
        }
    }

    /// Applies the settings. As in other implementations, enabling keepalives sends one immediately.
    pub(crate) fn configure(&mut self, change: &PeerChange, local: &mut Local, out: &mut Datagrams) {
        let had_keepalives = self.keepalive_s > 0;
        self.keepalive_s = change.keepalive_s.unwrap_or(self.keepalive_s);
        self.preshared_key = change.preshared_key.or(self.preshared_key);
        self.endpoint = change.endpoint.map(|remote| Endpoint { remote, local: None }).or(self.endpoint);
        if let Some(sessions) = &mut self.sessions {
            sessions.tunn.set_preshared_key(self.preshared_key);
            if change.keepalive_s.is_some() {
                sessions.tunn.set_persistent_keepalive(change.keepalive_s);
            }
        }
        if self.keepalive_s > 0 && !had_keepalives {
            self.send(Packet::default(), local, out);
        }
    }

    /// Stops sending with the current sessions, because the device has a new private key.
    pub(crate) fn retire_sessions(&mut self) {
        if let Some(sessions) = self.sessions.take().filter(|sessions| sessions.can_send()) {
            self.retired = Some(sessions);
        }
    }

    /// Returns `None` while the device has no private key.
    fn sessions(&mut self, local: &Local) -> Option<&mut Sessions> {
        let identity = local.identity.as_ref()?;
        Some(self.sessions.get_or_insert_with(|| {
            let tunn = Tunn::new(
                identity.private.clone(),
                self.key.0.into(),
                self.preshared_key,
                Some(self.keepalive_s),
                local.indices.clone(),
                Arc::clone(&identity.limiter),
            );
            Box::new(Sessions { tunn, created: local.now, is_confirmed: false, response: None })
        }))
    }

    /// Encrypts and sends a padded packet, or queues it until there is a session.
    pub(crate) fn send(&mut self, packet: Packet, local: &mut Local, out: &mut Datagrams) {
        let encrypted = match &mut self.sessions {
            Some(sessions) if sessions.is_confirmed => sessions.tunn.encapsulate_with_session(packet),
            _ => Err(packet),
        };
        match encrypted {
            Ok(message) => self.transmit(message.into(), local, out),
            Err(packet) => {
                if self.queue.len() == MAX_QUEUED {
                    self.queue.pop_front();
                }
                // Copy the packet, so that its buffer can be reused.
                self.queue.push_back((local.now.monotonic, Packet::copy_from(&*packet)));
                self.connect(local, out);
            }
        }
    }

    /// Starts a handshake, unless there is a session or a handshake is in progress.
    pub(crate) fn connect(&mut self, local: &mut Local, out: &mut Datagrams) {
        let Some(sessions) = self.endpoint.and_then(|_| self.sessions(local)) else { return };
        let is_responding = sessions.response.is_some_and(|(_, at)| local.now.monotonic - at < REKEY_TIMEOUT);
        if !is_responding
            && !sessions.can_send()
            && let Some(initiation) = sessions.tunn.format_handshake_initiation(false)
        {
            self.transmit(initiation.into(), local, out);
        }
    }

    fn transmit(&mut self, message: WgKind, local: &mut Local, out: &mut Datagrams) {
        if let Some(endpoint) = self.endpoint {
            self.transmit_to(endpoint, message, local, out);
        }
    }

    fn transmit_to(&mut self, to: Endpoint, message: WgKind, local: &mut Local, out: &mut Datagrams) {
        let receiver = Receiver { peer: self.key, is_retired: false };
        match &message {
            WgKind::HandshakeInit(initiation) => {
                local.receivers.insert(initiation.sender_idx.get(), receiver);
            }
            WgKind::HandshakeResp(response) => {
                local.receivers.insert(response.sender_idx.get(), receiver);
            }
            WgKind::CookieReply(_) | WgKind::Data(_) => {}
        }
        let is_initiation = matches!(message, WgKind::HandshakeInit(_));
        let datagram = Packet::from(message);
        self.sent_bytes += datagram.len() as u64;
        out.push(to, &[&datagram]);
        if is_initiation && let Some(endpoint) = &mut self.endpoint {
            // If no response arrives, the source address may be the cause, so the kernel chooses the next one.
            endpoint.local = None;
        }
    }

    /// Handles a message of `length` bytes, and returns the decrypted packet if it contains one.
    pub(crate) fn receive(
        &mut self,
        (message, length): (WgKind, usize),
        from: Endpoint,
        is_retired: bool,
        local: &mut Local,
        out: &mut Datagrams,
    ) -> Option<Packet> {
        let index =
            if let WgKind::Data(data) = &message { Some(data.header.receiver_idx.get()) } else { None };
        let sessions =
            if is_retired { index.and(self.retired.as_deref_mut())? } else { self.sessions(local)? };
        let is_initiation = matches!(message, WgKind::HandshakeInit(_));
        if is_initiation {
            sessions.is_confirmed = sessions.can_send();
        }
        let (reply, packet, completes_handshake) = match sessions.tunn.handle_incoming_packet(message) {
            // `Done` follows a cookie reply, which does not authenticate its sender.
            TunnResult::Done | TunnResult::Err(_) => return None,
            TunnResult::WriteToNetwork(WgKind::HandshakeResp(response)) => {
                sessions.response = Some((response.sender_idx.get(), local.now.monotonic));
                (Some(response.into()), None, false)
            }
            TunnResult::WriteToNetwork(keepalive) => (Some(keepalive), None, true),
            TunnResult::WriteToTunnel(packet) => {
                let is_first = sessions.response.take_if(|(expected, _)| Some(*expected) == index).is_some();
                (None, Some(packet), is_first)
            }
        };
        sessions.is_confirmed |= completes_handshake;
        // An initiation may be a replay, because a restart or a clock step erases the peer's latest timestamp.
        // The endpoint therefore changes only when the peer confirms the session.
        if !is_initiation {
            self.endpoint = Some(from);
        }
        self.received_bytes += length as u64;
        if let Some(reply) = reply {
            self.transmit_to(from, reply, local, out);
        }
        if completes_handshake {
            self.handshake = Some(local.now.monotonic);
            for (_, packet) in std::mem::take(&mut self.queue) {
                self.send(packet, local, out);
            }
        }
        packet
    }

    /// Runs the timers: retransmits handshakes, rekeys, sends keepalives, and erases expired keys.
    pub(crate) fn tick(&mut self, local: &mut Local, out: &mut Datagrams) {
        let now = local.now;
        self.retired.take_if(|retired| retired.tunn.update_timers().is_err() || !retired.can_send());
        self.sessions.take_if(|sessions| sessions.has_outdated_clock(now) && !sessions.can_send());
        self.queue.retain(|(since, _)| now.monotonic - *since < REKEY_ATTEMPT_TIME);
        if let Some(sessions) = &mut self.sessions
            && let Ok(Some(message)) = sessions.tunn.update_timers()
            && (sessions.is_confirmed || !matches!(message, WgKind::Data(_)))
        {
            self.transmit(message, local, out);
        }
        // gotatun gives up on a peer that does not respond, even if keepalives are enabled.
        if self.keepalive_s > 0 || !self.queue.is_empty() {
            self.connect(local, out);
        }
    }

    pub(crate) fn status(&self, allowed_ips: Vec<Subnet>, now: Now) -> PeerStatus {
        let unix_time = now.wall.duration_since(UNIX_EPOCH).unwrap_or_default();
        PeerStatus {
            key: self.key,
            preshared_key: self.preshared_key.unwrap_or_default(),
            endpoint: self.endpoint.map(|endpoint| endpoint.remote),
            keepalive_s: self.keepalive_s,
            handshake: self
                .handshake
                .map_or(Duration::ZERO, |at| unix_time.saturating_sub(now.monotonic - at)),
            sent_bytes: self.sent_bytes,
            received_bytes: self.received_bytes,
            allowed_ips,
        }
    }
}
