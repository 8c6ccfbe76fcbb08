//! Maintains the outgoing connection (the *link*) to each other member, with its [queue](super::send_queue),
//! and opens a separate connection for each snapshot.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, TrySendError};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use raft::eraftpb::{Message, MessageType};
use tokio::task::AbortHandle;
use tokio::time::timeout;

use super::REDIAL_DELAY;
use super::dial::{Dialler, LinkError, PeerLink, dial};
use super::frames::send_frame;
use super::send::{OutgoingSnapshot, TRANSFER_TIMEOUT, deliver};
use super::send_queue::{CancellationCheck, SendQueue};
use crate::config::Url;
use crate::logging::throttle::{Admitted, LogThrottle};
use crate::os::clock::{now, steady_ns};
use crate::os::host_memory;
use crate::shared::inputs::Input;
use crate::storage::snapshot::Snapshot;
use crate::wire::peer::{LinkPurpose, PeerFrameKind};
use crate::wire::peer_message::PeerMessage;

/// After this time a link counts as stable, and its log messages are no longer throttled. It is longer than
/// it takes to detect an unresponsive peer.
const STABLE_AFTER: Duration = Duration::from_secs(10);
/// The delays before the first attempts to restore a lost link, which show whether the peer's process has
/// ended. One attempt is not enough: the kernel closes the sockets of a process one by one, and this member
/// may still be reading the peer's last messages.
const QUICK_REDIALS: [Duration; 4] =
    [Duration::ZERO, Duration::from_millis(10), Duration::from_millis(40), Duration::from_millis(100)];
/// The delay before a retry when the raft thread's queue is full.
const RETRY: Duration = Duration::from_millis(20);
/// How often a link checks whether it must reconnect because a certificate was replaced.
const CERTIFICATE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The sending side of all links.
pub struct Peers {
    links: BTreeMap<u64, PeerSender>,
    dialler: Dialler,
    inputs: SyncSender<Input>,
    runtime: tokio::runtime::Handle,
    is_cancelled: Option<CancellationCheck>,
    /// The snapshot that raft's messages refer to.
    snapshot: Mutex<Option<Arc<OutgoingSnapshot>>>,
    /// How long a snapshot transfer may make no progress: [`TRANSFER_TIMEOUT`], except in tests.
    pub(super) transfer_timeout: Duration,
}

struct PeerSender {
    queue: Arc<SendQueue>,
    /// The task that dials and serves the queue.
    link_task: AbortHandle,
    peer: PeerLink,
    /// The task that sends a snapshot.
    snapshot_task: Mutex<Option<AbortHandle>>,
}

impl Drop for PeerSender {
    fn drop(&mut self) {
        self.link_task.abort();
    }
}

impl Peers {
    /// Starts a dialling task for each of `others`. The links drop the queued proposals that `is_cancelled`
    /// names.
    pub fn start(
        others: Vec<PeerLink>,
        dialler: Dialler,
        inputs: SyncSender<Input>,
        runtime: tokio::runtime::Handle,
        is_cancelled: Option<CancellationCheck>,
    ) -> Peers {
        let links = BTreeMap::new();
        let mut peers = Peers {
            links,
            dialler,
            inputs,
            runtime,
            is_cancelled,
            snapshot: Mutex::default(),
            transfer_timeout: TRANSFER_TIMEOUT,
        };
        peers.set_peers(others);
        peers
    }

    /// Keeps links to exactly these peers. A member that has moved is dialled at its new URLs.
    pub fn set_peers(&mut self, others: Vec<PeerLink>) {
        self.links
            .retain(|id, link| others.iter().any(|other| other.id == *id && other.urls == link.peer.urls));
        for peer in others {
            if !self.links.contains_key(&peer.id) {
                self.links.insert(peer.id, self.link_to(peer));
            }
        }
    }

    fn link_to(&self, peer: PeerLink) -> PeerSender {
        let queue = Arc::new(SendQueue::new(peer.stats.sent_counter(), self.is_cancelled.clone()));
        let link_task =
            maintain_link(peer.clone(), self.dialler.clone(), Arc::clone(&queue), self.inputs.clone());
        let link_task = self.runtime.spawn(link_task).abort_handle();
        PeerSender { queue, link_task, peer, snapshot_task: Mutex::default() }
    }

    /// Sends messages without blocking. Drops a message if its peer's queue is full.
    pub fn send(&self, messages: Vec<PeerMessage>) {
        for message in messages {
            self.enqueue(message);
        }
        for link in self.links.values() {
            link.queue.try_flush();
        }
    }

    /// Whether there is a connection to this member.
    pub fn is_connected(&self, member: u64) -> bool {
        self.links.get(&member).is_some_and(|link| link.queue.is_open())
    }

    fn enqueue(&self, message: PeerMessage) {
        let to = message.recipient();
        let Some(link) = self.links.get(&to) else { return };
        let message = match message {
            PeerMessage::Raft(mut message) => {
                match message.get_msg_type() {
                    MessageType::MsgSnapshot => return self.send_snapshot(link, message),
                    MessageType::MsgAppend => link.peer.stats.count_append_sent(!message.entries.is_empty()),
                    // The response echoes this timestamp, which gives the round-trip time. A heartbeat that
                    // confirms a read already has a context.
                    MessageType::MsgHeartbeat if message.context.is_empty() => {
                        message.context = steady_ns().to_be_bytes().to_vec().into();
                    }
                    _ => {}
                }
                PeerMessage::Raft(message)
            }
            PeerMessage::Store(_) => message,
        };
        if !link.queue.enqueue(message) {
            link.peer.stats.count_dropped();
            let _ = self.inputs.try_send(Input::Unreachable(to));
        }
    }

    /// Keeps this snapshot for messages that refer to it.
    pub fn keep_snapshot(&self, snapshot: Snapshot) {
        let old = self.snapshot.lock().replace(Arc::new(OutgoingSnapshot::new(snapshot)));
        self.drop_in_background(old);
    }

    /// Drops a snapshot on a background thread, because freeing a large state takes a while.
    fn drop_in_background(&self, snapshot: Option<Arc<OutgoingSnapshot>>) {
        if let Some(snapshot) = snapshot {
            self.runtime.spawn_blocking(|| drop(snapshot));
        }
    }

    /// Drops the snapshot unless it is the one at `index`. Running transfers are not affected.
    pub fn forget_snapshot_except(&self, index: Option<u64>) {
        let old = self.snapshot.lock().take_if(|snapshot| Some(snapshot.index()) != index);
        self.drop_in_background(old);
    }

    /// Starts sending the snapshot to a follower and tells raft the outcome, because raft sends it nothing
    /// else until then.
    fn send_snapshot(&self, link: &PeerSender, message: Message) {
        let to = message.to;
        let inputs = self.inputs.clone();
        let index = message.get_snapshot().get_metadata().index;
        let snapshot = self.snapshot.lock().clone().filter(|snapshot| snapshot.index() == index);
        let peer = link.peer.clone();
        let dialler = self.dialler.clone();
        let transfer_timeout = self.transfer_timeout;
        let task = self.runtime.spawn(async move {
            let snapshot = snapshot.ok_or(LinkError::Refused("the snapshot has been dropped"))?;
            deliver(&snapshot, &message, &peer, &dialler, transfer_timeout).await
        });
        // An earlier transfer to the same follower is stale: this member has lost leadership and regained it.
        if let Some(previous) = link.snapshot_task.lock().replace(task.abort_handle()) {
            previous.abort();
        }
        self.runtime.spawn(async move {
            let peer = format!("{to:x}");
            let sent = match task.await {
                Ok(Ok(())) => true,
                Ok(Err(error)) => {
                    tracing::warn!(%peer, index, %error, "cannot send a snapshot");
                    false
                }
                Err(ended) if ended.is_cancelled() => return,
                Err(ended) => {
                    tracing::error!(%peer, index, %ended, "cannot send a snapshot");
                    false
                }
            };
            send_reliably(&inputs, Input::SnapshotSent { to, sent }).await;
        });
    }
}

/// Sends the raft thread an input that must not be lost: retries while its queue is full, and gives up when
/// the thread has ended.
pub async fn send_reliably(inputs: &SyncSender<Input>, mut input: Input) {
    while let Err(TrySendError::Full(back)) = inputs.try_send(input) {
        input = back;
        tokio::time::sleep(RETRY).await;
    }
}

/// Keeps a connection to a peer, and serves its queue. Ends when the peer says that this member has been
/// removed.
async fn maintain_link(peer: PeerLink, dialler: Dialler, queue: Arc<SendQueue>, inputs: SyncSender<Input>) {
    let PeerLink { id, urls, stats } = peer;
    let mut log = LinkLog { peer: format!("{id:x}"), throttle: LogThrottle::new() };
    let mut quick_redials = [].iter();
    let mut is_quick_redial = false;
    loop {
        let certificate_version = dialler.certificate_version();
        match dial(id, &urls, &dialler, LinkPurpose::Messages).await {
            Ok((mut stream, url)) => {
                // If this fails, serving the queue fails too.
                let data_limit = (host_memory::data_limit() as u64).to_be_bytes();
                let _ = send_frame(&mut stream, PeerFrameKind::KeepAlive, &[&data_limit]).await;

                let was_logged = log.log_link(now(), &url);
                let _linked = stats.mark_connected();
                let linked_at = now();
                let while_linked = async {
                    send_reliably(&inputs, Input::PeerConnected(id)).await;
                    reconnect_on_certificate_change(id, &urls, &dialler, &queue, certificate_version).await
                };
                let mut link = std::pin::pin!(async {
                    tokio::select! {
                        // The queue must be open before the raft thread learns about the connection.
                        biased;
                        error = queue.serve(stream) => error,
                        never = while_linked => match never {},
                    }
                });
                let error = if let Ok(error) = timeout(STABLE_AFTER, &mut link).await {
                    error
                } else {
                    log.log_stable_link(&url, was_logged);
                    link.await
                };
                log.log_fault(now(), "lost the link to peer", &url, &error);
                // A peer that closes every connection at once must not cause a busy loop.
                if now() - linked_at >= REDIAL_DELAY {
                    quick_redials = QUICK_REDIALS.iter();
                }
            }
            Err((_, LinkError::Removed)) => return send_reliably(&inputs, Input::Removed { by: id }).await,
            Err((url, error)) => {
                // Raft's messages are dropped while the link is down, and alerting rules written for etcd
                // rely on this counter.
                stats.count_dropped();
                log.log_fault(now(), "cannot link to peer", &url, &error);
                // A firewall or a proxy can also refuse connections. But when a process ends, the kernel
                // closes its connection to this member too.
                let has_stopped = matches!(error, LinkError::NotListening(_)) && !stats.has_incoming();
                // Later refusals are not reported, because a firewall may cause them for hours.
                if is_quick_redial && has_stopped {
                    let _ = inputs.try_send(Input::PeerStopped(id));
                }
            }
        }
        let _ = inputs.try_send(Input::Unreachable(id));
        let quick_delay = quick_redials.next().copied();
        is_quick_redial = quick_delay.is_some();
        tokio::time::sleep(quick_delay.unwrap_or(REDIAL_DELAY)).await;
    }
}

/// Moves a link to a new connection whenever either member's certificate is replaced. `presented_version` is
/// the version of the certificate that this member presented on the current connection.
///
/// A connection is closed when the CA of its certificates is removed from the CA file. The messages on it
/// would be lost. After the switch, the link no longer depends on the old CA.
async fn reconnect_on_certificate_change(
    id: u64,
    urls: &[Url],
    dialler: &Dialler,
    queue: &SendQueue,
    mut presented_version: usize,
) -> Infallible {
    let mut log = LinkLog { peer: format!("{id:x}"), throttle: LogThrottle::new() };
    loop {
        tokio::time::sleep(CERTIFICATE_CHECK_INTERVAL).await;
        let version = dialler.certificate_version();
        if version == presented_version && !queue.is_redial_requested() {
            continue;
        }
        match dial(id, urls, dialler, LinkPurpose::Messages).await {
            Ok((stream, url)) => {
                presented_version = version;
                queue.switch_to(stream).await;
                tracing::info!(peer = %log.peer, %url, "the link to peer uses the new certificates");
            }
            Err((url, error)) => {
                log.log_fault(now(), "the link to peer cannot use the new certificates", &url, &error);
            }
        }
    }
}

/// The message for a new link. The scripts of Bitnami's image wait for its second half, which is etcd's.
const LINKED: &str = "linked to peer: established TCP streaming connection with remote peer";

/// Logs the events of a link with rate limiting. A peer that accepts the hello and then disconnects would
/// otherwise flood the log.
struct LinkLog {
    peer: String,
    throttle: LogThrottle<&'static str>,
}

impl LinkLog {
    /// Logs a new link. Returns `false` if the message was throttled.
    fn log_link(&mut self, now: Instant, url: &Url) -> bool {
        let admitted = self.throttle.admit(now, &"linked", "");
        if let Some(Admitted { held_back }) = admitted {
            tracing::info!(peer = %self.peer, %url, held_back, "{LINKED}");
        }
        admitted.is_some()
    }

    /// Resets the throttle for a stable link, and logs the link unless [`LinkLog::log_link`] already did
    /// (`was_logged`).
    fn log_stable_link(&mut self, url: &Url, was_logged: bool) {
        self.throttle.clear();
        if !was_logged {
            tracing::info!(peer = %self.peer, %url, "{LINKED}");
        }
    }

    /// Logs that the link was lost or cannot be established.
    fn log_fault(&mut self, now: Instant, what: &'static str, url: &Url, error: &LinkError) {
        if let Some(Admitted { held_back }) = self.throttle.admit(now, &what, &error.to_string()) {
            tracing::warn!(peer = %self.peer, %url, %error, held_back, "{what}");
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use crate::logging::capture::LogCapture;

    #[test]
    fn a_link_that_lasts_is_logged_and_resets_the_throttle() {
        let capture = LogCapture::start();
        let start = now();
        let url = Url::parse("http://192.0.2.1:2380").unwrap();
        let mut log = LinkLog { peer: "7".to_owned(), throttle: LogThrottle::new() };
        for second in 0..5 {
            let at = start + Duration::from_secs(second);
            assert_eq!(log.log_link(at, &url), second == 0);
            log.log_fault(at, "lost the link to peer", &url, &LinkError::Closed);
        }
        assert_eq!((capture.count_lines("linked to peer"), capture.count_lines("lost the link")), (1, 1));
        // The last log line must reflect the current state of the link.
        let was_logged = log.log_link(start + Duration::from_secs(5), &url);
        log.log_stable_link(&url, was_logged);
        assert_eq!(capture.count_lines("linked to peer"), 2);
        log.log_fault(start + Duration::from_secs(20), "lost the link to peer", &url, &LinkError::Closed);
        assert!(log.log_link(start + Duration::from_secs(21), &url));
        assert_eq!((capture.count_lines("linked to peer"), capture.count_lines("lost the link")), (3, 2));
    }
}
