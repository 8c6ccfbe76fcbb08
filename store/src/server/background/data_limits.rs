//! Remembers how much data the other members have memory for, so that a smaller member is not outgrown while
//! it is down and cannot raise its alarm.
//!
//! Each member [announces](crate::wire::peer) its limit when it connects. The limits are not replicated,
//! because a write to the tree would change the v2 index that clients see. Those below this member's own are
//! kept in a file instead, as a JSON object from member IDs to bytes.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use weft_common::file::{self, Writers};

use crate::os::host_memory;
use crate::shared::SharedState;

type Limits = BTreeMap<u64, usize>;

/// Puts the saved limits into effect, and starts the task that follows their changes.
pub(in crate::server) fn start(shared: &Arc<SharedState>, member_dir: &Path) {
    let path = member_dir.join("data-limits");
    let saved = load(&path).unwrap_or_else(|error| {
        tracing::warn!(path = %path.display(), %error, "cannot read the memory limits of the other members");
        Limits::new()
    });
    shared.memory.announced.send_modify(|announced| {
        for (member, limit) in &saved {
            announced.entry(*member).or_insert(*limit);
        }
    });
    enforce(shared, &lower_limits(shared));
    tokio::spawn(follow(Arc::clone(shared), path, saved));
}

async fn follow(shared: Arc<SharedState>, path: PathBuf, mut saved: Limits) {
    let mut announced = shared.memory.announced.subscribe();
    let mut members = shared.members.subscribe();
    loop {
        let limits = lower_limits(&shared);
        enforce(&shared, &limits);
        if limits != saved {
            let (path, copy) = (path.clone(), limits.clone());
            let saving = tokio::task::spawn_blocking(move || save(&path, &copy));
            match saving.await.map_err(io::Error::other).flatten() {
                Ok(()) => saved = limits,
                Err(error) => tracing::warn!(%error, "cannot save the memory limits of the other members"),
            }
        }

        // Both senders are part of `shared`, so they cannot be gone.
        tokio::select! {
            _ = announced.changed() => {}
            _ = members.changed() => {}
        }
    }
}

/// Returns the limits of the current members that have less memory than this one.
fn lower_limits(shared: &SharedState) -> Limits {
    let mut limits = shared.memory.announced.borrow().clone();
    let view = shared.members.borrow();
    let is_member = |id: u64| view.members.iter().any(|member| member.id == id);
    limits.retain(|id, limit| is_member(*id) && *limit < host_memory::data_limit());
    limits
}

fn enforce(shared: &SharedState, limits: &Limits) {
    shared.memory.set_lowest_limit(limits.values().copied().min());
    shared.memory.update(shared.member_id, &shared.machine.read());
}

fn load(path: &Path) -> io::Result<Limits> {
    match fs::read(path) {
        Ok(contents) => Ok(serde_json::from_slice(&contents)?),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Limits::new()),
        Err(error) => Err(error),
    }
}

fn save(path: &Path, limits: &Limits) -> io::Result<()> {
    file::replace(path, &serde_json::to_vec(limits)?, Writers::One, 0o600, File::sync_data).map(drop)
}
