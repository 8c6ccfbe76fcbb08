//! Fetches the current member list while this member has no link to a leader.
//!
//! Changes of the member list arrive through the log, and only the leader sends the log. If the leader has
//! moved or joined while this member was down, this member cannot answer it, and would therefore never learn
//! of that change. Any other member can supply the list. It only decides whom the transport connects to:
//! Raft's configuration still comes from the log alone.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::SyncSender;
use std::time::Duration;

use super::dial::{Dialler, PeerLink};
use super::join::request_members;
use super::link::send_reliably;
use super::table::PeerTable;
use crate::shared::SharedState;
use crate::shared::inputs::{Input, NewerMembers};

/// How often a member checks that it has a link to a leader.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Passes newer member lists to the raft thread, for as long as the member runs.
pub async fn follow_member_list(
    shared: Arc<SharedState>,
    table: Arc<PeerTable>,
    dialler: Dialler,
    inputs: SyncSender<Input>,
) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;

        // A connected peer has confirmed that both members belong to the same cluster.
        let mut connected = table.links();
        connected.retain(|peer| peer.stats.is_connected());

        let leadership = shared.leadership.borrow().0;
        if leadership.is_leader || connected.iter().any(|peer| peer.id == leadership.leader) {
            continue;
        }

        for peer in &connected {
            if let Some(list) = fetch(peer, &dialler).await
                && list.index > shared.applied.load(Ordering::SeqCst)
            {
                send_reliably(&inputs, Input::NewerMembers(Box::new(list))).await;
            }
        }
    }
}

async fn fetch(peer: &PeerLink, dialler: &Dialler) -> Option<NewerMembers> {
    for url in &peer.urls {
        // Another cluster may have taken over one of the peer's former URLs.
        if let Ok(response) = request_members(url, dialler).await
            && response.cluster == dialler.cluster
        {
            return Some(NewerMembers { index: response.applied, members: response.members });
        }
    }
    None
}
