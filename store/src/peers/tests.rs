//! Tests dialling and accepting peer connections over real sockets, without TLS.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, TryRecvError, sync_channel};
use std::time::Duration;

use raft::eraftpb::{Entry, Message, MessageType};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::time::timeout;
use weft_test_support::held_port::HeldPort;
use weft_test_support::wait::{self, TIMEOUT};

use super::dial::{LinkError, dial};
use super::frames::{read_frame, send_frame};
use super::*;
use crate::config::Url;
use crate::shared::SharedState;
use crate::shared::inputs::Input;
use crate::state_machine::Machine;
use crate::state_machine::membership::{Member, Membership};
use crate::storage::checkpoint::MemberIdentity;
use crate::wire::peer::{Hello, HelloReply, LinkPurpose, PeerFrameKind, REPLY_BYTES, frame_header};

/// One step of the tests' clock, which is also the polling interval.
pub(super) const TICK: Duration = Duration::from_millis(5);

/// Makes tokio's clock advance in fixed steps. A stall of the test machine counts as one step, however long
/// it lasts, so it triggers none of a link's timeouts.
pub(super) fn hide_stalls() {
    tokio::time::pause();
    tokio::spawn(async {
        loop {
            // Without a blocking task, a paused clock jumps to the next timer whenever all tasks wait for
            // sockets.
            let step = tokio::task::spawn_blocking(|| std::thread::sleep(TICK));
            tokio::time::advance(TICK).await;
            let _ = step.await;
        }
    });
}

/// The first member of a fake cluster. It accepts connections, and the tests dial it as the other members.
struct ListeningMember {
    shared: Arc<SharedState>,
    inputs: Receiver<Input>,
    address: SocketAddr,
    ids: Vec<u64>,
    members: Arc<PeerTable>,
    _dir: tempfile::TempDir,
}

/// Starts a member that listens on a free loopback port, in a cluster whose other members are at `hosts`.
async fn setup(hosts: &[&str]) -> ListeningMember {
    setup_with_budget(hosts, inbox::MAX_BYTES).await
}

/// Like [`setup`], with a memory budget of `bytes` for unprocessed messages.
async fn setup_with_budget(hosts: &[&str], bytes: usize) -> ListeningMember {
    hide_stalls();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let mut urls = vec![format!("http://{address}")];
    urls.extend(hosts.iter().map(|host| format!("http://{host}")));
    let members: Vec<Member> =
        urls.iter().map(|url| Member::bootstrap(url, std::slice::from_ref(url), "t")).collect();
    let ids: Vec<u64> = members.iter().map(|member| member.id).collect();
    let machine = Machine::bootstrap(Membership::bootstrap(members));
    let identity = MemberIdentity { cluster_id: machine.membership.cluster_id, member_id: ids[0] };
    let shared = Arc::new(SharedState::new(identity, "test".to_owned(), machine));
    let (sender, inputs) = sync_channel(16);
    let table = PeerTable::new(ids[0]);
    table.update(&shared.members.borrow().members);
    let dir = tempfile::tempdir().unwrap();
    let spool = Spool::open(dir.path(), 0).unwrap();
    let members = Arc::new(table);
    let mut acceptor = Acceptor::new(Arc::clone(&shared), Arc::clone(&members), sender.clone(), spool);
    acceptor.inbox = inbox::Inbox::new(sender, bytes);
    tokio::spawn(accept(crate::net::socket::Listener::Tcp(listener), None, Arc::new(acceptor)));
    ListeningMember { shared, inputs, address, ids, members, _dir: dir }
}

impl ListeningMember {
    fn dialler(&self, n: usize) -> Dialler {
        Dialler { cluster: self.shared.cluster_id, me: self.ids[n], ..Dialler::new(None) }
    }

    fn link(&self) -> PeerLink {
        let url = Url::parse(&format!("http://{}", self.address)).unwrap();
        PeerLink { id: self.ids[0], urls: vec![url], stats: Arc::default() }
    }

    async fn dial(
        &self,
        n: usize,
        is_first_start: bool,
    ) -> Result<Box<dyn super::dial::PeerStream>, LinkError> {
        let link = self.link();
        let purpose = if is_first_start { LinkPurpose::MayStart } else { LinkPurpose::Messages };
        dial(link.id, &link.urls, &self.dialler(n), purpose).await.map(|(stream, _)| stream).map_err(|e| e.1)
    }

    /// Returns how many messages of member `n` were refused or dropped.
    fn refusals(&self, n: usize) -> u64 {
        self.members.get(self.ids[n]).unwrap().stats.refusals()
    }

    fn publish(&self, n: usize) {
        self.shared.machine.write().membership.publish(self.ids[n], "published".to_owned(), Vec::new());
    }

    async fn next_input(&self) -> Input {
        next(&self.inputs, |_| true).await
    }
}

/// Waits for the next input that matches `wanted`, and discards the others.
pub(super) async fn next(inputs: &Receiver<Input>, wanted: impl Fn(&Input) -> bool) -> Input {
    let next = async {
        loop {
            match inputs.try_recv() {
                Ok(input) if wanted(&input) => return input,
                Ok(_) => {}
                Err(TryRecvError::Empty) => tokio::time::sleep(TICK).await,
                Err(TryRecvError::Disconnected) => panic!("the input channel is closed"),
            }
        }
    };
    timeout(TIMEOUT, next).await.expect("timed out waiting for an input")
}

#[tokio::test]
async fn a_new_member_is_welcome_until_it_has_published_itself() {
    let fixture = setup(&["192.0.2.2:1", "192.0.2.3:1"]).await;
    assert!(fixture.dial(1, true).await.is_ok());
    fixture.publish(1);
    assert!(matches!(fixture.dial(1, true).await, Err(LinkError::AlreadyBootstrapped)));
    assert!(fixture.dial(1, false).await.is_ok(), "the member must be accepted with its log");
    assert!(fixture.dial(2, true).await.is_ok(), "another new member must not be affected");
}

/// The member list may lag behind, so the acceptor itself remembers which members have connected with a log.
#[tokio::test]
async fn a_member_that_came_with_a_log_cannot_come_back_without() {
    let fixture = setup(&["192.0.2.2:1"]).await;
    drop(fixture.dial(1, false).await.unwrap());
    assert!(matches!(fixture.dial(1, true).await, Err(LinkError::AlreadyBootstrapped)));
}

#[tokio::test]
async fn a_hello_with_the_wrong_certificate_does_not_keep_a_new_member_from_starting() {
    let ListeningMember { shared, members, ids, .. } = setup(&["192.0.2.2:1", "192.0.2.3:1"]).await;
    let cluster = shared.cluster_id;
    let dir = tempfile::tempdir().unwrap();
    let acceptor = Acceptor::new(shared, members, sync_channel(1).0, Spool::open(dir.path(), 0).unwrap());
    let admit = |purpose, certified_host: &str| {
        let certificate = rcgen::generate_simple_self_signed([certified_host.to_owned()]).unwrap().cert;
        let hello = Hello { cluster, from: ids[1], to: ids[0], purpose };
        acceptor.admit(&hello, Some(certificate.der())).map_err(|(reply, _)| reply)
    };
    assert_eq!(admit(LinkPurpose::Messages, "192.0.2.3"), Err(HelloReply::BadCertificateName));
    assert_eq!(admit(LinkPurpose::MayStart, "192.0.2.2"), Ok(()));
    assert_eq!(admit(LinkPurpose::Messages, "192.0.2.2"), Ok(()));
    assert_eq!(admit(LinkPurpose::MayStart, "192.0.2.2"), Err(HelloReply::AlreadyBootstrapped));
}

#[tokio::test]
async fn start_refusal_names_the_reason_and_the_refusing_member() {
    let fixture = setup(&["192.0.2.2:1"]).await;
    timeout(TIMEOUT, wait_for_start_permission(&[fixture.link()], &fixture.dialler(1)))
        .await
        .unwrap()
        .unwrap();
    fixture.publish(1);
    let refused =
        timeout(TIMEOUT, wait_for_start_permission(&[fixture.link()], &fixture.dialler(1))).await.unwrap();
    let text = refused.unwrap_err().to_string();
    assert!(
        text.starts_with(&format!("member {:x} has already been bootstrapped", fixture.ids[1])),
        "{text}"
    );
    assert!(text.contains(&format!("{:x} at http://{}", fixture.ids[0], fixture.address)), "{text}");
}

#[tokio::test]
async fn first_start_waits_until_a_quorum_is_reachable() {
    let fixture = setup(&["192.0.2.2:1", "192.0.2.3:1"]).await;
    let held = HeldPort::new().unwrap();
    let later = held.address;
    let absent = PeerLink {
        id: fixture.ids[2],
        urls: vec![Url::parse(&format!("http://{later}")).unwrap()],
        stats: Arc::default(),
    };
    let dialler = fixture.dialler(1);
    // In a cluster of three, one reachable peer is enough. An unreachable peer alone is not.
    timeout(TIMEOUT, wait_for_start_permission(&[fixture.link(), absent.clone()], &dialler))
        .await
        .unwrap()
        .unwrap();
    let alone = timeout(wait::SILENCE, wait_for_start_permission(&[absent], &dialler)).await;
    assert!(alone.is_err(), "the member started without permission from any peer");
}

/// Opens `each` idle connections from every address `127.0.0.N` with N in `addresses`.
async fn idle_connections(
    fixture: &ListeningMember,
    addresses: std::ops::RangeInclusive<u8>,
    each: usize,
) -> Vec<TcpStream> {
    let mut idle = Vec::new();
    for last in addresses {
        for _ in 0..each {
            let socket = TcpSocket::new_v4().unwrap();
            socket.bind(SocketAddr::from(([127, 0, 0, last], 0))).unwrap();
            idle.push(socket.connect(fixture.address).await.unwrap());
        }
    }
    idle
}

#[tokio::test]
async fn idle_connections_do_not_lock_out_a_member() {
    let fixture = setup(&["127.0.0.1:9", "192.0.2.3:1"]).await;
    let mut idle = idle_connections(&fixture, 2..=40, 5).await;
    timeout(TIMEOUT, fixture.dial(1, false)).await.unwrap().unwrap();
    let first =
        timeout(TIMEOUT, idle[0].read(&mut [0])).await.expect("the oldest connections must be evicted");
    assert!(matches!(first, Ok(0) | Err(_)), "{first:?}");
    let last = timeout(wait::SILENCE, idle.last_mut().unwrap().read(&mut [0])).await;
    assert!(last.is_err(), "the newest connection must stay open: {last:?}");
}

/// The member's address is unknown, and all slots for unknown addresses are taken.
#[tokio::test]
async fn idle_connections_do_not_lock_out_a_member_with_a_host_name() {
    let fixture = setup(&["localhost:9"]).await;
    for _ in 0..3 {
        let _idle = idle_connections(&fixture, 2..=9, 9).await;
        timeout(TIMEOUT, fixture.dial(1, false)).await.unwrap().unwrap();
    }
    // Idle connections from the member's own address do not lock it out either.
    let _idle = idle_connections(&fixture, 1..=1, 9).await;
    timeout(TIMEOUT, fixture.dial(1, false)).await.unwrap().unwrap();
}

/// A snapshot message that bypassed the checks of a transfer would stop the member.
#[tokio::test]
async fn a_snapshot_among_messages_ends_the_connection() {
    use protobuf::Message as _;
    let fixture = setup(&["127.0.0.1:9"]).await;
    let mut message = Message { from: fixture.ids[1], to: fixture.ids[0], term: 7, ..Message::default() };
    message.set_msg_type(MessageType::MsgSnapshot);
    let body = message.write_to_bytes().unwrap();
    let mut link = fixture.dial(1, false).await.unwrap();
    link.write_all(&[&frame_header(PeerFrameKind::Raft, body.len()).unwrap()[..], &body].concat())
        .await
        .unwrap();
    let end = timeout(TIMEOUT, link.read(&mut [0])).await.expect("the connection must be closed");
    assert!(matches!(end, Ok(0) | Err(_)), "{end:?}");
    assert!(matches!(fixture.inputs.try_recv(), Err(TryRecvError::Empty)));
    assert_eq!(fixture.refusals(1), 1);
}

#[tokio::test]
async fn connections_per_member_are_limited() {
    use protobuf::Message as _;
    let fixture = setup(&["127.0.0.1:9", "127.0.0.1:10"]).await;
    let mut links = Vec::new();
    for _ in 0..8 {
        links.push(fixture.dial(1, false).await.unwrap());
    }
    let from = fixture.ids[1];
    let to = fixture.ids[0];
    let hello = Hello { cluster: fixture.shared.cluster_id, from, to, purpose: LinkPurpose::Messages };
    let mut waiting = TcpStream::connect(fixture.address).await.unwrap();
    waiting.write_all(&hello.encode()).await.unwrap();
    let mut reply = [0; REPLY_BYTES];
    assert!(timeout(wait::SILENCE, waiting.read_exact(&mut reply)).await.is_err());

    // Another member at the same address is served meanwhile.
    let mut message = Message { from: fixture.ids[2], to, ..Message::default() };
    message.set_msg_type(MessageType::MsgHeartbeat);
    let mut healthy = fixture.dial(2, false).await.unwrap();
    send_frame(&mut healthy, PeerFrameKind::Raft, &[&message.write_to_bytes().unwrap()]).await.unwrap();
    assert!(matches!(fixture.next_input().await, Input::Peer(got) if got.message.sender() == message.from));
    links.pop();
    timeout(TIMEOUT, waiting.read_exact(&mut reply)).await.unwrap().unwrap();
    assert_eq!(HelloReply::decode(&reply), Ok(HelloReply::Welcome));
}

#[tokio::test]
async fn messages_are_delivered_except_on_a_may_start_connection() {
    use protobuf::Message as _;
    let fixture = setup(&["127.0.0.1:9"]).await;
    let mut message = Message::default();
    message.set_msg_type(MessageType::MsgHeartbeat);
    message.from = fixture.ids[1];
    message.to = fixture.ids[0];
    message.term = 7;
    let frame = |message: &Message| {
        let body = message.write_to_bytes().unwrap();
        [&frame_header(PeerFrameKind::Raft, body.len()).unwrap()[..], &body].concat()
    };
    let mut fresh = fixture.dial(1, true).await.unwrap();
    let _ = fresh.write_all(&frame(&message)).await;
    message.term = 8;
    let mut link = fixture.dial(1, false).await.unwrap();
    link.write_all(&frame(&message)).await.unwrap();
    link.flush().await.unwrap();
    let Input::Peer(got) = fixture.next_input().await else { panic!("the input is not a peer message") };
    assert_eq!(
        got.message.as_raft().unwrap().term,
        8,
        "the message on the MayStart connection must be ignored"
    );
}

/// While the raft thread is stuck, the memory of queued messages is bounded, and heartbeats are still
/// delivered.
#[tokio::test]
async fn large_messages_that_wait_are_bounded() {
    use protobuf::Message as _;
    let fixture = setup_with_budget(&["127.0.0.1:9"], 128 << 10).await;
    let frame = |kind, term, bytes| {
        let from = fixture.ids[1];
        let to = fixture.ids[0];
        let mut message = Message { from, to, term, ..Message::default() };
        message.set_msg_type(kind);
        if bytes > 0 {
            message.mut_entries().push(Entry { data: vec![7; bytes].into(), ..Entry::default() });
        }
        let body = message.write_to_bytes().unwrap();
        [&frame_header(PeerFrameKind::Raft, body.len()).unwrap()[..], &body].concat()
    };
    let mut link = fixture.dial(1, false).await.unwrap();
    for term in 1..=4 {
        link.write_all(&frame(MessageType::MsgPropose, term, 60_000)).await.unwrap();
    }
    link.write_all(&frame(MessageType::MsgHeartbeatResponse, 5, 0)).await.unwrap();
    let mut held = Vec::new();
    while held.last() != Some(&5) {
        let Input::Peer(delivery) = fixture.next_input().await else {
            panic!("the input is not a peer message")
        };
        held.push(delivery.message.as_raft().unwrap().term);
        // Keep the reservation, as if the raft thread were still processing the message.
        std::mem::forget(delivery.permit);
    }
    assert_eq!(held, [1, 2, 5]);
    assert_eq!(fixture.refusals(1), 2);
}

#[tokio::test]
async fn repeated_accept_errors_are_logged_once() {
    use nix::sys::socket::{AddressFamily, SockFlag, SockType, socket};
    let capture = crate::logging::capture::LogCapture::start();
    let fixture = setup(&["127.0.0.1:9"]).await;
    // The socket does not listen, so that every accept fails.
    let fd = socket(AddressFamily::Inet, SockType::Stream, SockFlag::SOCK_NONBLOCK, None).unwrap();
    let listener = TcpListener::from_std(std::net::TcpListener::from(fd)).unwrap();
    let table = PeerTable::new(fixture.ids[0]);
    let dir = tempfile::tempdir().unwrap();
    let (sender, _inputs) = sync_channel(1);
    let spool = Spool::open(dir.path(), 0).unwrap();
    let acceptor = Acceptor::new(Arc::clone(&fixture.shared), Arc::new(table), sender, spool);
    let accepting = accept(crate::net::socket::Listener::Tcp(listener), None, Arc::new(acceptor));
    assert!(timeout(4 * REDIAL_DELAY, accepting).await.is_err());
    assert_eq!(capture.count_lines("cannot accept a peer"), 1);
}

/// The peer accepts the hello and then closes the connection, repeatedly.
#[tokio::test]
async fn logs_of_a_flapping_link_are_rate_limited() {
    let capture = crate::logging::capture::LogCapture::start();
    let fixture = setup(&["127.0.0.1:9"]).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = Url::parse(&format!("http://{}", listener.local_addr().unwrap())).unwrap();
    let (sender, _inputs) = sync_channel(1024);
    let from = fixture.ids[0];
    let to = fixture.ids[1];
    let link = PeerLink { id: to, urls: vec![url], stats: Arc::default() };
    let peers = Peers::start(vec![link], fixture.dialler(0), sender, tokio::runtime::Handle::current(), None);
    for _ in 0..5 {
        // Sending makes the link notice that the peer has disconnected.
        let accepted = async {
            loop {
                peers.send(vec![Message { from, to, ..Message::default() }.into()]);
                if let Ok(accepted) = timeout(TICK, listener.accept()).await {
                    return accepted.unwrap().0;
                }
            }
        };
        let mut link = timeout(TIMEOUT, accepted).await.unwrap();
        link.read_exact(&mut [0; crate::wire::peer::HELLO_BYTES]).await.unwrap();
        link.write_all(&HelloReply::Welcome.encode()).await.unwrap();
    }
    assert_eq!(capture.count_lines("linked to peer"), 1);
    // The loss is logged twice if one close was seen as a reset and another as a broken pipe.
    assert!(
        (1..=2).contains(&capture.count_lines("lost the link")),
        "{}",
        capture.count_lines("lost the link")
    );
}

/// Breaks the link to a peer whose port then refuses connections. Returns whether the peer is reported as
/// stopped.
async fn is_reported_as_stopped(keeps_own_connection: bool) -> bool {
    let fixture = setup(&["127.0.0.1:9"]).await;
    let id = fixture.ids[1];
    let mut own_connection = Some(fixture.dial(1, false).await.unwrap());
    let held = HeldPort::new().unwrap();
    let listener = TcpListener::bind(held.address).await.unwrap();
    let urls = vec![Url::parse(&format!("http://{}", held.address)).unwrap()];
    let stats = Arc::clone(&fixture.members.get(id).unwrap().stats);
    let (sender, inputs) = sync_channel(1024);
    let links = vec![PeerLink { id, urls, stats: Arc::clone(&stats) }];
    let _peers = Peers::start(links, fixture.dialler(0), sender, tokio::runtime::Handle::current(), None);

    let (mut link, _) = timeout(TIMEOUT, listener.accept()).await.unwrap().unwrap();
    link.read_exact(&mut [0; crate::wire::peer::HELLO_BYTES]).await.unwrap();
    link.write_all(&HelloReply::Welcome.encode()).await.unwrap();
    next(&inputs, |input| matches!(input, Input::PeerConnected(_))).await;
    // Only a link that has lasted this long is redialled at once. The clock is virtual.
    tokio::time::sleep(REDIAL_DELAY).await;

    if !keeps_own_connection {
        own_connection = None;
    }
    let is_noticed = async {
        while stats.has_incoming() != own_connection.is_some() {
            tokio::time::sleep(TICK).await;
        }
    };
    timeout(TIMEOUT, is_noticed).await.unwrap();
    drop((listener, link));

    // The loss of the link, and each refusal after it, is reported as unreachable.
    for _ in 0..6 {
        if let Input::PeerStopped(_) = next(&inputs, |_| true).await {
            return true;
        }
    }
    false
}

#[tokio::test]
async fn a_peer_that_refuses_connections_has_not_stopped_while_its_own_is_open() {
    assert!(!is_reported_as_stopped(true).await);
}

#[tokio::test]
async fn a_peer_that_has_closed_both_connections_and_refuses_new_ones_has_stopped() {
    assert!(is_reported_as_stopped(false).await);
}

/// Messages to an unreachable peer are dropped, and messages that are sent after it returns arrive.
#[tokio::test]
async fn messages_to_an_unreachable_peer_are_not_queued() {
    let fixture = setup(&["127.0.0.1:9"]).await;
    let held = HeldPort::new().unwrap();
    let address = held.address;
    let (sender, inputs) = sync_channel(1024);
    let to = fixture.ids[1];
    let link = PeerLink {
        id: to,
        urls: vec![Url::parse(&format!("http://{address}")).unwrap()],
        stats: Arc::default(),
    };
    let peers = Peers::start(vec![link], fixture.dialler(0), sender, tokio::runtime::Handle::current(), None);
    let message = |term| {
        let mut message = Message { from: fixture.ids[0], to, term, ..Message::default() };
        message.set_msg_type(MessageType::MsgHeartbeat);
        message
    };
    next(&inputs, |input| matches!(input, Input::Unreachable(_))).await;
    // Send more messages than the queue holds. The dialling task does not run meanwhile.
    (0..2 * send_queue::MAX_QUEUED_MESSAGES).for_each(|_| peers.send(vec![message(1).into()]));
    assert_eq!(inputs.try_iter().count(), 0, "only failed dials may be reported, not a full queue");

    let listener = TcpListener::bind(address).await.unwrap();
    let (mut link, _) = timeout(TIMEOUT, listener.accept()).await.unwrap().unwrap();
    let mut hello = [0; crate::wire::peer::HELLO_BYTES];
    link.read_exact(&mut hello).await.unwrap();
    assert_eq!(Hello::decode(&hello).unwrap().purpose, LinkPurpose::Messages);
    link.write_all(&HelloReply::Welcome.encode()).await.unwrap();
    let linked = async {
        while !peers.is_connected(to) {
            tokio::time::sleep(TICK).await;
        }
    };
    timeout(TIMEOUT, linked).await.unwrap();
    peers.send(vec![message(2).into()]);
    let (kind, data_limit) = read_frame(&mut link).await.unwrap().unwrap();
    assert_eq!((kind, data_limit.len()), (PeerFrameKind::KeepAlive, 8));
    let (kind, body) = read_frame(&mut link).await.unwrap().unwrap();
    let first = <Message as protobuf::Message>::parse_from_bytes(&body).unwrap();
    assert!(
        kind == PeerFrameKind::Raft && first.term == 2,
        "a message that was sent while the link was down has arrived: {first:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn send_reliably_waits_while_the_queue_is_full() {
    let (sender, inputs) = sync_channel(1);
    sender.try_send(Input::Wake).unwrap();
    let sending =
        tokio::spawn(async move { send_reliably(&sender, Input::SnapshotSent { to: 3, sent: true }).await });
    tokio::time::sleep(wait::SILENCE).await;
    assert!(!sending.is_finished(), "the send must wait while the queue is full");
    assert!(matches!(inputs.try_recv(), Ok(Input::Wake)));
    timeout(TIMEOUT, sending).await.unwrap().unwrap();
    assert!(matches!(inputs.try_recv(), Ok(Input::SnapshotSent { to: 3, sent: true })));

    let (sender, inputs) = sync_channel(1);
    drop(inputs);
    timeout(TIMEOUT, send_reliably(&sender, Input::Stop))
        .await
        .expect("the send must give up when the thread has ended");
}
