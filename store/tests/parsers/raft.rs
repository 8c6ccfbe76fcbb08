//! A fuzz property for raft messages: whatever another member sends, a member does not panic, keeps its
//! committed entries, and continues to run. The input is a sequence of steps:
//!
//! ```text
//! step    = 0 tick | 1 propose | 2 read | 3 campaign | 4..: from:u8 length:u16 message (protobuf)
//! ```

use std::collections::BTreeMap;

use bytes::Bytes;
use raft::eraftpb::Entry;
use store::consensus::raft_node::{RaftNode, RaftNodeConfig};
use store::state_machine::Position;
use store::storage::raft_log::LogStore;
use store::storage::raft_log::mem::MemLog;
use store::wire::raft_message;

use super::byte;

const START: Position = Position { index: 3, term: 1 };
/// The maximum number of steps per input. More steps would only cost time.
const STEPS: usize = 64;

/// Runs the steps in `data` on member 1 of a three-member cluster.
pub(super) fn step(mut data: &[u8]) {
    let config =
        RaftNodeConfig { id: 1, election_ticks: 10, heartbeat_ticks: 1, fixed_election_ticks: Some(10) };
    let mut core =
        RaftNode::new(&config, vec![1, 2, 3], START, MemLog::new(START)).expect("an empty log is valid");
    let mut committed: BTreeMap<u64, Vec<u8>> = BTreeMap::new();
    for _ in 0..STEPS {
        if data.is_empty() {
            break;
        }
        match byte(&mut data) {
            0 => core.tick(),
            1 => drop(core.propose([Entry { data: Bytes::from_static(b"x"), ..Entry::default() }])),
            2 => core.read_index(b"r".to_vec()),
            3 => core.campaign(),
            _ => {
                let from = 2 + u64::from(byte(&mut data) % 2);
                let length = usize::from(u16::from_be_bytes([byte(&mut data), byte(&mut data)]));
                let (bytes, rest) = data.split_at(length.min(data.len()));
                data = rest;
                let Ok(mut message) = raft_message::decode(bytes) else { continue };
                // The transport refuses messages with a wrong sender or recipient, so raft never sees those.
                message.from = from;
                message.to = 1;
                let _ = core.step(message);
            }
        }
        work(&mut core, &mut committed);
    }
}

/// Processes all pending work, and asserts that no committed entry changes.
fn work(core: &mut RaftNode<MemLog>, committed: &mut BTreeMap<u64, Vec<u8>>) {
    // An error would stop the member, so no message may cause one.
    while let Some(effects) = core.process().expect("a message must not cause a fatal error") {
        assert!(
            effects.messages.iter().all(|message| message.to != 1),
            "the member sent a message to itself"
        );
        if let Some(snapshot) = effects.snapshot {
            committed.retain(|&index, _| index > snapshot.get_metadata().index);
        }
        for entry in effects.committed {
            let before = committed.insert(entry.index, entry.data.to_vec());
            assert!(before.is_none_or(|before| before == entry.data), "entry {} has changed", entry.index);
            core.record_applied(entry.index);
        }
    }
    assert!(core.log().last_index() >= core.log().truncated().index);
}
