//! Tests snapshot transfers over real sockets without TLS, through a relay that can corrupt, stall or close
//! the connection.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::Duration;

use raft::eraftpb::{Message, MessageType};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use weft_test_support::wait::{LONG, TIMEOUT};

use super::tests::{TICK, hide_stalls, next};
use super::*;
use crate::config::Url;
use crate::consensus::raft_node::Leadership;
use crate::keyspace::v2::TreeOp;
use crate::os::clock::now;
use crate::shared::SharedState;
use crate::shared::inputs::{Input, ReceivedSnapshot};
use crate::state_machine::Machine;
use crate::state_machine::membership::{Member, Membership};
use crate::storage::checkpoint::MemberIdentity;

/// The timeout for the tests in which a transfer must fail. It allows for several attempts.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
/// The size of the hello and the offer, which precede the first chunk on a connection.
const PREAMBLE_BYTES: u64 = 150;

/// The fault that the relay injects into one connection. The last fault of a list also applies to all later
/// connections.
#[derive(Clone, Copy)]
enum RelayFault {
    Passes,
    /// Closes the connection after this many bytes from the sender.
    Cuts(u64),
    /// Flips a bit in the byte at this offset.
    Damages(u64),
    /// Stops reading after this many bytes, without closing the connection.
    Stalls(u64),
}

/// A sending leader and a receiving follower, with a relay between them.
struct SnapshotTransfer {
    shared: Arc<SharedState>,
    inputs: Receiver<Input>,
    peers: Peers,
    reports: Receiver<Input>,
    ids: Vec<u64>,
    machine: Machine,
    /// Bytes that the relay has passed on, for each connection.
    passed: Arc<parking_lot::Mutex<Vec<Arc<AtomicU64>>>>,
    _dir: tempfile::TempDir,
}

async fn setup(faults: &'static [RelayFault]) -> SnapshotTransfer {
    hide_stalls();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let urls = [format!("http://{address}"), "http://127.0.0.1:9".to_owned()];
    let members: Vec<Member> =
        urls.iter().map(|url| Member::bootstrap(url, std::slice::from_ref(url), "t")).collect();
    let ids: Vec<u64> = members.iter().map(|member| member.id).collect();
    let empty = Machine::bootstrap(Membership::bootstrap(members.clone()));
    let identity = MemberIdentity { cluster_id: empty.membership.cluster_id, member_id: ids[0] };
    let shared = Arc::new(SharedState::new(identity, "test".to_owned(), empty));
    let dir = tempfile::tempdir().unwrap();
    let (sender, inputs) = sync_channel(16);
    let table = PeerTable::new(ids[0]);
    table.update(&members);
    let spool = Spool::open(dir.path(), 0).unwrap();
    let acceptor = Acceptor::new(Arc::clone(&shared), Arc::new(table), sender, spool);
    tokio::spawn(accept(crate::net::socket::Listener::Tcp(listener), None, Arc::new(acceptor)));

    let passed = Arc::default();
    let url = Url::parse(&format!("http://{}", relay(address, faults, Arc::clone(&passed)).await)).unwrap();
    let link = PeerLink { id: ids[0], urls: vec![url], stats: Arc::default() };
    let dialler = Dialler { cluster: identity.cluster_id, me: ids[1], ..Dialler::new(None) };
    let (sender, reports) = sync_channel(1024);
    let mut peers = Peers::start(vec![link], dialler, sender, tokio::runtime::Handle::current(), None);
    peers.transfer_timeout = LONG;
    let mut machine = Machine::bootstrap(Membership::bootstrap(members));
    for n in 0..300 {
        let op = TreeOp::Set {
            path: format!("/1/k{n}"),
            dir: false,
            value: format!("{n:05000}"),
            expires_ns: None,
            refresh: false,
        };
        machine.tree.apply(&op).unwrap();
    }
    machine.applied.index = 500;
    SnapshotTransfer { shared, inputs, peers, reports, ids, machine, passed, _dir: dir }
}

async fn relay(
    to: SocketAddr,
    faults: &'static [RelayFault],
    passed: Arc<parking_lot::Mutex<Vec<Arc<AtomicU64>>>>,
) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let mut connections = 0;
        loop {
            let (mut from, _) = listener.accept().await.unwrap();
            let mut hello = [0; crate::wire::peer::HELLO_BYTES];
            if from.read_exact(&mut hello).await.is_err() {
                continue;
            }
            let mut into = TcpStream::connect(to).await.unwrap();
            into.write_all(&hello).await.unwrap();
            // Inject faults only into snapshot connections. Byte 29 of the hello is its purpose, and 2 is
            // `LinkPurpose::Snapshot`.
            let is_snapshot = hello[29] == 2;
            let fault =
                if is_snapshot { faults[connections.min(faults.len() - 1)] } else { RelayFault::Passes };
            let count = Arc::new(AtomicU64::new(0));
            if is_snapshot {
                connections += 1;
                passed.lock().push(Arc::clone(&count));
            }
            tokio::spawn(forward(from, into, fault, count));
        }
    });
    address
}

async fn forward(from: TcpStream, into: TcpStream, fault: RelayFault, count: Arc<AtomicU64>) {
    let (mut from_read, mut from_write) = from.into_split();
    let (mut into_read, mut into_write) = into.into_split();
    let back = tokio::spawn(async move { tokio::io::copy(&mut into_read, &mut from_write).await });
    let mut buffer = vec![0; 8192];
    loop {
        let forwarded = count.load(Ordering::Relaxed);
        match fault {
            RelayFault::Cuts(at) if forwarded >= at => break,
            RelayFault::Stalls(at) if forwarded >= at => std::future::pending().await,
            _ => {}
        }
        let Ok(got @ 1..) = from_read.read(&mut buffer).await else { break };
        if let RelayFault::Damages(at) = fault
            && let Some(byte) =
                at.checked_sub(forwarded).and_then(|at| buffer[..got].get_mut(usize::try_from(at).unwrap()))
        {
            *byte ^= 0x20;
        }
        if into_write.write_all(&buffer[..got]).await.is_err() {
            break;
        }
        count.fetch_add(got as u64, Ordering::Relaxed);
    }
    // Shut down gracefully, so that the forwarded data arrives before the close.
    let _ = into_write.shutdown().await;
    let _ = back.await;
}

impl SnapshotTransfer {
    fn message(&self, term: u64) -> Message {
        let mut message = Message { from: self.ids[1], to: self.ids[0], term, ..Message::default() };
        message.set_msg_type(MessageType::MsgSnapshot);
        let meta = message.mut_snapshot().mut_metadata();
        meta.index = self.machine.applied.index;
        meta.term = self.machine.applied.term;
        message
    }

    fn send(&self, term: u64) {
        self.peers.keep_snapshot(self.machine.freeze());
        self.peers.send(vec![self.message(term).into()]);
    }

    async fn arrived(&self) -> ReceivedSnapshot {
        match next(&self.inputs, |input| matches!(input, Input::Snapshot(_))).await {
            Input::Snapshot(arrived) => *arrived,
            _ => unreachable!("`next` returns only matching inputs"),
        }
    }

    /// Waits for the report to raft, and returns whether the transfer succeeded.
    async fn reported(&self) -> bool {
        match next(&self.reports, |input| matches!(input, Input::SnapshotSent { .. })).await {
            Input::SnapshotSent { sent, .. } => sent,
            _ => unreachable!("`next` returns only matching inputs"),
        }
    }

    fn passed(&self) -> Vec<u64> {
        self.passed.lock().iter().map(|count| count.load(Ordering::Relaxed)).collect()
    }

    async fn assert_arrives(&self) {
        let arrived = self.arrived().await;
        assert!(
            arrived.restored.machine.snapshot() == self.machine.snapshot(),
            "the received state differs from the one that was sent"
        );
        assert_eq!(arrived.message, self.message(arrived.message.term));
        assert!(self.reported().await, "the transfer must be reported to raft as successful");
    }
}

#[tokio::test]
async fn snapshot_arrives_and_is_reported_to_raft() {
    let fixture = setup(&[RelayFault::Passes]).await;
    fixture.send(3);
    fixture.assert_arrives().await;
    assert_eq!(fixture.passed().len(), 1);
}

#[tokio::test]
async fn interrupted_transfer_resumes_at_the_receivers_offset() {
    let fixture = setup(&[RelayFault::Cuts(700_000), RelayFault::Cuts(400_000), RelayFault::Passes]).await;
    let total = fixture.machine.snapshot().len() as u64;
    assert!(total > 1_400_000, "{total}");
    fixture.send(3);
    fixture.assert_arrives().await;
    let passed = fixture.passed();
    assert_eq!(passed.len(), 3);
    let resent = passed.iter().sum::<u64>() - total;
    // The overhead is at most the interrupted chunk of each of the two faults, plus the framing.
    assert!(
        resent < 2 * 131_072 + 2 * 16_384 + 3 * PREAMBLE_BYTES + 1_000,
        "{resent} bytes were sent twice: {passed:?}"
    );
}

#[tokio::test]
async fn a_damaged_chunk_is_sent_again() {
    let fixture = setup(&[RelayFault::Damages(300_000), RelayFault::Passes]).await;
    fixture.send(3);
    fixture.assert_arrives().await;
    let passed = fixture.passed();
    assert_eq!(passed.len(), 2, "the transfer must be retried exactly once");
    assert!(
        passed[1] < fixture.machine.snapshot().len() as u64,
        "intact chunks must not be sent again: {passed:?}"
    );
}

#[tokio::test]
async fn unreachable_receiver_is_reported_to_raft() {
    let mut fixture = setup(&[RelayFault::Cuts(300_000), RelayFault::Cuts(0)]).await;
    fixture.peers.transfer_timeout = TRANSFER_TIMEOUT;
    fixture.send(3);
    assert!(!fixture.reported().await);
    assert!(!fixture.inputs.try_iter().any(|input| matches!(input, Input::Snapshot(_))));
    // The receiver keeps its partial snapshot for the next attempt, but the relay forwards nothing.
    fixture.send(3);
    assert!(!fixture.reported().await);
}

#[tokio::test]
async fn stalled_transfer_times_out() {
    let mut fixture = setup(&[RelayFault::Stalls(300_000)]).await;
    fixture.peers.transfer_timeout = TRANSFER_TIMEOUT;
    fixture.send(3);
    assert!(!fixture.reported().await);
}

#[tokio::test]
async fn a_snapshot_of_an_old_term_is_refused_at_once() {
    let fixture = setup(&[RelayFault::Passes]).await;
    fixture.shared.leadership.send_replace((Leadership { leader: 0, is_leader: false, term: 9 }, now()));
    fixture.send(8);
    assert!(!fixture.reported().await);
    assert_eq!(fixture.passed().len(), 1, "the transfer must not be retried");
}

#[tokio::test]
async fn later_transfer_supersedes_a_stalled_one() {
    let fixture = setup(&[RelayFault::Stalls(300_000), RelayFault::Passes]).await;
    fixture.send(3);
    let stalled = async {
        while fixture.passed().first().is_none_or(|passed| *passed < 300_000) {
            tokio::time::sleep(TICK).await;
        }
    };
    timeout(TIMEOUT, stalled).await.unwrap();
    fixture.send(4);
    let arrived = fixture.arrived().await;
    assert_eq!(arrived.message.term, 4);
    assert!(fixture.reported().await);
    assert!(
        fixture.passed()[1] < fixture.machine.snapshot().len() as u64,
        "the new transfer must resume the stalled one"
    );
}

#[tokio::test]
async fn a_snapshot_that_was_dropped_is_reported() {
    let fixture = setup(&[RelayFault::Passes]).await;
    fixture.peers.keep_snapshot(fixture.machine.freeze());
    fixture.peers.forget_snapshot_except(Some(499));
    fixture.peers.send(vec![fixture.message(3).into()]);
    assert!(!fixture.reported().await);
}
