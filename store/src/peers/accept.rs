//! Serves the peer port: authenticates the connections of other members, and passes their raft messages and
//! snapshots to the raft thread.
//!
//! Each connection begins with a [`Hello`], which names the cluster, both members and the purpose of the
//! connection.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::mpsc::SyncSender;
use std::time::Duration;

use parking_lot::Mutex;
use raft::eraftpb::{Message, MessageType};
use rustls::pki_types::CertificateDer;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use super::dial::{LinkError, PeerStream, set_socket_options};
use super::frames::{read_frame, send_frame};
use super::handshakes::HandshakeSlot;
use super::http;
use super::inbox::{Inbox, MAX_BYTES};
use super::join::MemberListResponse;
use super::receive::SnapshotReceiver;
use super::spool::Spool;
use super::table::{PeerConnections, PeerTable};
use super::{DIAL_TIMEOUT, REDIAL_DELAY, WRITE_BUFFER};
use crate::logging::throttle::{Admitted, LogThrottle};
use crate::net::host::canonical;
use crate::net::socket::{Listener, Socket};
use crate::os::clock::{now, steady_ns};
use crate::shared::SharedState;
use crate::shared::inputs::Input;
use crate::tls::{self, Guarded, ServerTls};
use crate::wire::peer::{HELLO_BYTES, Hello, HelloReply, LinkPurpose, PeerError, PeerFrameKind};
use crate::wire::peer_message::PeerMessage;

/// How long a connection stays open after a failed TLS handshake, so that the peer can read the alert.
const LINGER: Duration = Duration::from_millis(200);

/// The state for accepting peers, shared by all listeners.
pub struct Acceptor {
    shared: Arc<SharedState>,
    members: Arc<PeerTable>,
    pub(super) inbox: Inbox,
    snapshots: SnapshotReceiver,
    /// The members that have connected with a raft log. If one of them returns without a log, it has lost its
    /// data.
    seen: Mutex<BTreeSet<u64>>,
    log_throttle: Mutex<LogThrottle<IpAddr>>,
}

impl Acceptor {
    /// Creates the acceptor for the member in `shared`. It accepts the peers in `members`, sends their
    /// messages to `inputs`, and stores incoming snapshots in `spool`.
    pub fn new(
        shared: Arc<SharedState>,
        members: Arc<PeerTable>,
        inputs: SyncSender<Input>,
        spool: Spool,
    ) -> Acceptor {
        Acceptor {
            seen: Mutex::default(),
            log_throttle: Mutex::new(LogThrottle::new()),
            snapshots: SnapshotReceiver::new(spool),
            shared,
            members,
            inbox: Inbox::new(inputs, MAX_BYTES),
        }
    }

    /// Checks a hello and its sender's certificate, and only then records that the sender has a raft log. The
    /// error contains the reply for the sender and the reason for the local log.
    pub(super) fn admit(
        &self,
        hello: &Hello,
        certificate: Option<&CertificateDer<'_>>,
    ) -> Result<(), (HelloReply, LinkError)> {
        if hello.purpose == LinkPurpose::Join {
            return Ok(());
        }
        self.check_hello(hello).map_err(|(reply, why)| (reply, LinkError::Refused(why)))?;
        if let Some(certificate) = certificate {
            self.check_certificate(certificate, hello)
                .map_err(|error| (HelloReply::BadCertificateName, LinkError::Io(error.to_string())))?;
        }
        if hello.purpose != LinkPurpose::MayStart {
            self.seen.lock().insert(hello.from);
        }
        Ok(())
    }

    /// Checks that the certificate belongs to the member that the hello names as its sender.
    fn check_certificate(&self, certificate: &CertificateDer<'_>, hello: &Hello) -> anyhow::Result<()> {
        let sender = self.members.links().into_iter().find(|link| link.id == hello.from);
        tls::belongs_to(certificate, &sender.map_or_default(|link| link.urls))
    }

    /// Checks that a hello is meant for this member, and comes from a member that may take part in the
    /// cluster.
    fn check_hello(&self, hello: &Hello) -> Result<(), (HelloReply, &'static str)> {
        // A member of a restored cluster that loses its data keeps its own ID, but loses the cluster's.
        let has_lost_its_data = hello.purpose == LinkPurpose::MayStart
            && hello.to == self.shared.member_id
            && self.members.get(hello.from).is_some()
            && self.was_bootstrapped(hello.from);
        if hello.cluster != self.shared.cluster_id && !has_lost_its_data {
            return Err((HelloReply::OtherCluster, "the peer belongs to another cluster"));
        }
        if hello.to != self.shared.member_id {
            return Err((HelloReply::NotMe, "the peer is trying to reach a different member"));
        }
        if self.members.get(hello.from).is_none() {
            if self.shared.machine.read().is_removed(hello.from) {
                return Err((HelloReply::Removed, "the peer has been removed from this cluster"));
            }
            return Err((HelloReply::UnknownMember, "the peer is not a member of this cluster"));
        }
        if has_lost_its_data {
            return Err((
                HelloReply::AlreadyBootstrapped,
                "the peer has an empty data directory but has already been bootstrapped: it must not vote \
                 again under its old id",
            ));
        }
        Ok(())
    }

    /// Returns whether a member has had a raft log before: it has published its name, or has connected with a
    /// log.
    fn was_bootstrapped(&self, id: u64) -> bool {
        let machine = self.shared.machine.read();
        machine.membership.member(id).is_some_and(|member| !member.name.is_empty())
            || self.seen.lock().contains(&id)
    }

    /// Logs a refused or lost connection, with rate limiting. The peer is identified by its hello, or else by
    /// its address.
    fn log_connection_error(&self, from: SocketAddr, id: Option<u64>, error: &LinkError) {
        let why = error.to_string();
        let Some(Admitted { held_back }) = self.log_throttle.lock().admit(now(), &from.ip(), &why) else {
            return;
        };
        let members_at_address = self.members.handshakes.lock().members_at(from.ip()).to_vec();
        let peer = match (id, members_at_address.as_slice()) {
            (Some(id), _) => format!("{id:x}"),
            (None, []) => "unknown".to_owned(),
            (None, ids) => ids.iter().map(|id| format!("{id:x}")).collect::<Vec<_>>().join(" or "),
        };
        tracing::warn!(%from, %peer, error = why, held_back, "connection from a peer refused or lost");
    }

    /// Logs that a message was dropped because the raft thread is overloaded. Raft retransmits the messages
    /// that it needs.
    fn log_dropped(&self, from: SocketAddr, id: u64) {
        let why = "this member cannot keep up with the messages from its peers";
        let Some(Admitted { held_back }) = self.log_throttle.lock().admit(now(), &from.ip(), why) else {
            return;
        };
        tracing::warn!(
            %from, peer = format_args!("{id:x}"), error = why, held_back, "message from a peer dropped"
        );
    }
}

/// Accepts peer connections on one listener forever, with TLS if `tls` is set.
pub async fn accept(listener: Listener, tls: Option<ServerTls>, acceptor: Arc<Acceptor>) {
    let mut log_throttle = LogThrottle::new();
    loop {
        let (socket, from) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                if let Some(Admitted { held_back }) = log_throttle.admit(now(), &(), &error.to_string()) {
                    tracing::warn!(%error, held_back, "cannot accept a peer");
                }
                tokio::time::sleep(REDIAL_DELAY).await;
                continue;
            }
        };
        let from = canonical(from);
        let (handshake_slot, evicted) = HandshakeSlot::acquire(&acceptor.members.handshakes, from.ip());
        if let Some(evicted) = evicted {
            evicted.wait_for_release().await;
        }
        if let Socket::Tcp(socket) = &socket {
            set_socket_options(socket);
        }
        let tls = tls.clone();
        let acceptor = Arc::clone(&acceptor);
        tokio::spawn(async move {
            let mut id = None;
            match serve(socket, from, tls, &acceptor, handshake_slot, &mut id).await {
                Ok(()) => tracing::debug!(%from, "peer closed its connection"),
                Err(error) => acceptor.log_connection_error(from, id, &error),
            }
        });
    }
}

/// Serves one incoming connection until it closes. Sets `id` once the peer is known, so that the caller can
/// name it in the log.
async fn serve(
    socket: Socket,
    from: SocketAddr,
    tls: Option<ServerTls>,
    acceptor: &Acceptor,
    handshake_slot: HandshakeSlot,
    id: &mut Option<u64>,
) -> Result<(), LinkError> {
    let certificate_version = || tls.as_ref().map_or(0, ServerTls::certificate_version);
    let mut presented_version = certificate_version();
    let accepted = tokio::select! {
        // Prefer a completed hello over an eviction.
        biased;
        accepted = timeout(DIAL_TIMEOUT, accept_hello(socket, from, tls.clone(), acceptor, id)) => accepted,
        () = handshake_slot.wait_for_eviction() => {
            let why = "closed: too many connections have not completed the handshake, and this is the oldest \
                of them";
            return Err(LinkError::Refused(why));
        }
    };
    drop(handshake_slot);
    // A new member that only asked for permission to start, or for the member list, already has its reply.
    let Some(AcceptedConnection { stream, hello, peer, slot: _slot }) =
        accepted.map_err(|_| LinkError::Timeout(DIAL_TIMEOUT))??
    else {
        return Ok(());
    };
    if hello.purpose == LinkPurpose::Snapshot {
        let Acceptor { snapshots, shared, inbox, .. } = acceptor;
        return snapshots.receive(stream, hello.from, shared, inbox.inputs()).await;
    }
    let _incoming = peer.stats.mark_incoming();
    let mut stream = BufReader::with_capacity(WRITE_BUFFER, stream);
    loop {
        let Some((kind, body)) = read_frame(&mut stream).await? else { return Ok(()) };
        let version = certificate_version();
        if std::mem::replace(&mut presented_version, version) != version {
            // This member's certificate was replaced, so ask the peer to reconnect. Errors are ignored, so
            // that the remaining messages of a peer that has disconnected are still read.
            let _ = send_frame(&mut stream, PeerFrameKind::KeepAlive, &[]).await;
        }
        match kind {
            PeerFrameKind::Raft
            | PeerFrameKind::Proposal
            | PeerFrameKind::LeaseQueries
            | PeerFrameKind::LeaseAnswers => {}
            PeerFrameKind::KeepAlive => {
                if let Ok(limit) = body.as_slice().try_into().map(u64::from_be_bytes) {
                    acceptor.shared.memory.record_announced(hello.from, limit);
                }
                continue;
            }
            PeerFrameKind::Offer
            | PeerFrameKind::Chunk
            | PeerFrameKind::Have
            | PeerFrameKind::Done
            | PeerFrameKind::Refused
            | PeerFrameKind::Members => {
                return Err(LinkError::Refused("the peer sent a frame that is not a message"));
            }
        }
        peer.stats.count_received(body.len());
        let decoded = read_message(kind, &body, hello.from, acceptor.shared.member_id);
        let mut message = decoded.inspect_err(|_| peer.stats.count_refused())?;
        // The connection is closed, so that the peer redials and learns of its removal.
        if peer.has_left() {
            return Err(LinkError::Refused("the peer has been removed from this cluster"));
        }
        if let PeerMessage::Raft(message) = &mut message {
            count_received(message, &peer, &acceptor.shared);
        }

        // Messages that have arrived together share a round of the raft thread.
        let is_last = stream.buffer().is_empty();
        let unhandled =
            if is_last { acceptor.inbox.try_run_inline(message, &acceptor.shared) } else { Some(message) };
        let Some(message) = unhandled else { continue };
        if !acceptor.inbox.put(message, body.len()).await {
            peer.stats.count_refused();
            acceptor.log_dropped(from, hello.from);
        }
    }
}

/// Updates the statistics of a peer, and removes the timestamp that its response to a heartbeat echoes.
fn count_received(message: &mut Message, peer: &PeerConnections, shared: &SharedState) {
    match message.get_msg_type() {
        MessageType::MsgAppend => peer.stats.count_append_received(),
        MessageType::MsgAppendResponse => peer.stats.count_append_answered(),
        MessageType::MsgHeartbeatResponse => {
            if let Ok(sent) = <[u8; 8]>::try_from(&message.context[..]) {
                message.context.clear();
                let round_trip = steady_ns().saturating_sub(i64::from_be_bytes(sent));
                let round_trip = Duration::from_nanos(u64::try_from(round_trip).unwrap_or(0));
                shared.metrics.count_round_trip(message.from, round_trip);
            }
        }
        _ => {}
    }
}

/// Decodes a message, and checks that it goes from member `from` to member `to` and is not a snapshot.
fn read_message(kind: PeerFrameKind, body: &[u8], from: u64, to: u64) -> Result<PeerMessage, LinkError> {
    let message =
        PeerMessage::decode(kind, body, from, to).map_err(|error| LinkError::Io(error.to_string()))?;
    if message.sender() != from || message.recipient() != to {
        return Err(LinkError::Refused("the peer sent a message with the wrong sender or recipient"));
    }
    if message.is_raft(MessageType::MsgSnapshot) {
        return Err(LinkError::Refused("the peer sent a snapshot on the connection for raft messages"));
    }
    Ok(message)
}

/// The connection of a member whose hello was accepted.
struct AcceptedConnection {
    stream: Box<dyn PeerStream>,
    hello: Hello,
    peer: Arc<PeerConnections>,
    /// The permit that counts this connection towards the per-member limit.
    slot: OwnedSemaphorePermit,
}

/// Performs the TLS handshake if TLS is enabled, reads the hello, and replies to it. Returns `None` if the
/// hello was accepted and the connection has no further purpose.
async fn accept_hello(
    socket: Socket,
    from: SocketAddr,
    tls: Option<ServerTls>,
    acceptor: &Acceptor,
    id: &mut Option<u64>,
) -> Result<Option<AcceptedConnection>, LinkError> {
    let mut certificate_error = None;
    let mut certificate = None;
    let has_address = matches!(socket, Socket::Tcp(_));
    let mut stream: Box<dyn PeerStream> = match tls {
        None => Box::new(socket),
        Some(server_tls) => {
            let stream = handshake(Arc::clone(&server_tls.config), socket).await?;
            let (_, session) = stream.get_ref();
            let chain = session.peer_certificates().filter(|_| !server_tls.skip_san_verification);
            certificate = chain.and_then(|chain| chain.first().cloned());
            let address = from.ip().to_canonical();
            certificate_error = certificate
                .as_ref()
                .filter(|_| has_address)
                .and_then(|certificate| tls::is_valid_for(certificate, address).err())
                .map(|certificate_error| LinkError::Io(certificate_error.to_string()));
            let guard = server_tls.guard(session, None)?;
            Box::new(Guarded::new(stream, guard))
        }
    };
    let mut bytes = [0; HELLO_BYTES];
    let (start, rest) = bytes.split_at_mut(http::GET.len());
    let mut read = stream.read_exact(start).await;
    if read.is_ok() && *start == http::GET {
        return http::answer(&mut stream, &acceptor.shared).await.map(|()| None);
    }
    if read.is_ok() {
        read = stream.read_exact(rest).await;
    }
    let hello = match read {
        Ok(_) => Hello::decode(&bytes),
        Err(error) => return Err(certificate_error.unwrap_or_else(|| error.into())),
    };
    *id = hello.as_ref().ok().map(|hello| hello.from).filter(|id| acceptor.members.get(*id).is_some());
    // TLS is up, so the reply can say what is wrong with the other side's certificate.
    let refused = match (certificate_error, &hello) {
        (Some(certificate_error), _) => Some((HelloReply::BadCertificateName, certificate_error)),
        (None, Err(error @ PeerError::Version(_))) => Some((HelloReply::OtherVersion, (*error).into())),
        (None, Err(error)) => return Err((*error).into()),
        (None, Ok(hello)) => acceptor.admit(hello, certificate.as_ref()).err(),
    };
    if let Some((reply, error)) = refused {
        send_reply(&mut stream, reply).await?;
        let _ = stream.shutdown().await;
        return Err(error);
    }
    let hello = hello?;
    if hello.purpose == LinkPurpose::MayStart {
        send_reply(&mut stream, HelloReply::Welcome).await?;
        return Ok(None);
    }
    if hello.purpose == LinkPurpose::Join {
        send_reply(&mut stream, HelloReply::Welcome).await?;
        let revoked = acceptor.shared.revoked.to_vec();
        let members = MemberListResponse::new(&acceptor.shared.machine.read(), revoked).encode();
        send_frame(&mut stream, PeerFrameKind::Members, &[&members]).await?;
        let _ = stream.shutdown().await;
        return Ok(None);
    }
    // Wait for a slot instead of refusing, because an old connection of the same member may be about to
    // close.
    let peer = acceptor.members.get(hello.from);
    let peer = peer.ok_or(LinkError::Refused("the peer is not a member of this cluster"))?;
    let slot = Arc::clone(&peer.slots).acquire_owned();
    let slot = slot.await.map_err(|_| LinkError::Refused("this member is shutting down"))?;
    send_reply(&mut stream, HelloReply::Welcome).await?;
    Ok(Some(AcceptedConnection { stream, hello, peer, slot }))
}

async fn send_reply(stream: &mut Box<dyn PeerStream>, reply: HelloReply) -> Result<(), LinkError> {
    stream.write_all(&reply.encode()).await?;
    stream.flush().await?;
    Ok(())
}

/// Performs the TLS handshake. After a failure, drains the socket briefly so that the peer can read the
/// alert: closing a socket with unread data resets the connection, which may discard the data that was sent
/// last.
async fn handshake(
    config: Arc<rustls::ServerConfig>,
    socket: Socket,
) -> Result<tokio_rustls::server::TlsStream<BufReader<Socket>>, LinkError> {
    // rustls reads only 4 KiB at a time.
    let socket = BufReader::with_capacity(WRITE_BUFFER, socket);
    match TlsAcceptor::from(config).accept(socket).into_fallible().await {
        Ok(stream) => Ok(stream),
        Err((error, mut socket)) => {
            let _ = socket.shutdown().await;
            let mut rest = [0; 4096];
            let drain = async { while matches!(socket.read(&mut rest).await, Ok(1..)) {} };
            let _ = timeout(LINGER, drain).await;
            Err(error.into())
        }
    }
}
