//! An in-memory `StateStore` for crash tests. It tracks which writes were synced, so it can simulate the loss
//! of the others.

use std::collections::BTreeMap;
use std::convert::Infallible;

use super::{CheckpointSpace, Delta, MemberIdentity, StateError, StateStore};
use crate::keyspace::v2::checkpoint::StoredNode;
use crate::keyspace::v2::frozen::StoredRef;
use crate::keyspace::v2::{Digest, Event, Tree};
use crate::keyspace::v3::records::ArchiveError;
use crate::keyspace::v3::stored::FrozenKeyspace;
use crate::state_machine::membership::Membership;
use crate::state_machine::{Alarms, Machine, Position};
use crate::storage::snapshot::Snapshot;

/// An in-memory checkpoint. [`MemState::crash`] drops all writes since the last sync.
#[derive(Debug, Clone, Default)]
pub struct MemState {
    current: Option<StoredContent>,
    synced: Option<StoredContent>,
}

#[derive(Debug, Clone)]
struct StoredContent {
    identity: MemberIdentity,
    applied: Position,
    index: u64,
    membership: Membership,
    alarms: Alarms,
    digest: Digest,
    nodes: BTreeMap<String, StoredNode>,
    events: BTreeMap<u64, Event>,
    keyspace: Option<FrozenKeyspace>,
}

impl MemState {
    /// Simulates a crash by discarding all writes since the last sync.
    pub fn crash(&mut self) {
        self.current = self.synced.clone();
    }
}

impl StateStore for MemState {
    fn load(&self) -> Result<Option<(MemberIdentity, Machine)>, StateError> {
        let Some(content) = self.current.clone() else { return Ok(None) };
        let tree = Tree::from_stored(content.index, content.nodes, content.events.into_values());
        let tree = tree.map_err(|e| StateError::Damaged { dir: "memory".to_owned(), what: e.to_string() })?;
        let mut machine = Machine::new(tree, content.membership, content.alarms, content.applied);
        if machine.digest() != content.digest {
            let found = machine.digest();
            let wanted = content.digest;
            return Err(StateError::Digest { dir: "memory".to_owned(), found, wanted });
        }
        if let Some(keyspace) = content.keyspace {
            let to_error = |error: ArchiveError| StateError::Damaged {
                dir: "memory".to_owned(),
                what: error.to_string(),
            };
            machine.set_keyspace(keyspace.thaw().map_err(to_error)?, keyspace.summary().index);
        }
        Ok(Some((content.identity, machine)))
    }

    fn replace(&mut self, identity: MemberIdentity, state: &Snapshot) -> Result<(), StateError> {
        let mut nodes = BTreeMap::new();
        let _ = state.tree().for_each(&mut |path, node: StoredRef<'_>| {
            nodes.insert(path.to_owned(), node.into());
            Ok::<(), Infallible>(())
        });
        self.current = Some(StoredContent {
            identity,
            applied: state.applied(),
            index: state.tree().index(),
            membership: state.membership().clone(),
            alarms: state.alarms().clone(),
            digest: state.digest(),
            nodes,
            events: state.tree().events().iter().map(|event| (event.index(), (**event).clone())).collect(),
            keyspace: state.keyspace().cloned(),
        });
        self.sync()
    }

    fn write(&mut self, delta: &Delta) -> Result<(), StateError> {
        let Some(content) = &mut self.current else {
            return Err(StateError::Damaged {
                dir: "memory".to_owned(),
                what: "there is no checkpoint to apply the delta to".to_owned(),
            });
        };
        let snapshot = delta.snapshot();
        content.applied = snapshot.applied();
        content.index = snapshot.tree().index();
        content.membership = snapshot.membership().clone();
        content.alarms = snapshot.alarms().clone();
        content.digest = snapshot.digest();
        content.keyspace = snapshot.keyspace().cloned();
        for (path, node) in delta.nodes() {
            match node {
                Some(node) => content.nodes.insert(path.to_owned(), node.into()),
                None => content.nodes.remove(path),
            };
        }
        content.events.extend(delta.events().iter().map(|event| (event.index(), (**event).clone())));
        content.events = content.events.split_off(&delta.first_event());
        Ok(())
    }

    fn accepts_deltas(&self) -> bool {
        self.current.is_some()
    }

    fn usage(&self) -> CheckpointSpace {
        CheckpointSpace { database: 0, changes: 0, free: u64::MAX }
    }

    fn sync(&mut self) -> Result<(), StateError> {
        self.synced = self.current.clone();
        Ok(())
    }
}
