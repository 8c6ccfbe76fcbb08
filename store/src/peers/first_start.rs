//! Asks the other members whether this member, which has no raft log, may start.
//!
//! A member that has lost its data directory and returns empty under its old ID could vote twice in one term,
//! and count towards a quorum for entries that it no longer has. It cannot tell from its empty log whether it
//! is new, but the other members know. So it sends each of them a hello with the purpose `MayStart`. It
//! starts once the members that reply `Welcome` form a quorum together with it, and every other member has
//! been tried once. If any member replies `AlreadyBootstrapped`, it exits.
//!
//! A member that is about to start an empty cluster also waits for every member that has answered for another
//! cluster. That member may have been restored from a backup, and those whose restore was skipped must not
//! outvote it and serve an empty store.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::dial::{Dialler, LinkError, PeerLink, dial};
use super::{DIAL_TIMEOUT, REDIAL_DELAY};
use crate::config::Url;
use crate::logging::throttle::{Admitted, LogThrottle};
use crate::os::clock::now;
use crate::state_machine::membership::empty_cluster_id;
use crate::wire::peer::LinkPurpose;

/// How often the log names the members that have not answered.
const LOG_INTERVAL: Duration = Duration::from_secs(30);

/// The reason why another member has refused to let this one start.
#[derive(Debug, thiserror::Error)]
pub enum StartRefused {
    /// This member has run before, and has lost its data.
    #[error(
        "member {member:x} has already been bootstrapped (reported by member {by:x} at {url}), but its data \
         directory is empty: its data is lost, or --data-dir (or --wal-dir) has changed or is not mounted. \
         It must not rejoin under its old id without its data: it has forgotten its votes and the entries \
         that it acknowledged, so writes could be lost. If its latest data directory still exists, start \
         with that; an older copy is not safe. Otherwise replace the member: run `cli member replace \
         {member:x} --peer-url URL`, which explains how to start the replacement"
    )]
    AlreadyBootstrapped {
        member: u64,
        /// The member that refused.
        by: u64,
        /// The URL of the member that refused.
        url: Url,
    },
    /// This member was restored from a backup, and the other one still belongs to the old cluster.
    #[error(
        "member {member:x} was restored from a backup, but member {by:x} at {url} still belongs to the old \
         cluster, which also had a member {member:x}: both have the same peer URLs and \
         --initial-cluster-token. Restore all members of the new cluster from the backup again, with a \
         different --initial-cluster-token, and do not start any of the old members"
    )]
    OldCluster {
        member: u64,
        /// The member that refused.
        by: u64,
        /// The URL of the member that refused.
        url: Url,
    },
    /// This member has been removed from its cluster.
    #[error("member {member:x}: {} (reported by member {by:x} at {url}); {}", REMOVED, REMOVED_ADVICE)]
    Removed {
        member: u64,
        /// The member that refused.
        by: u64,
        /// The URL of the member that refused.
        url: Url,
    },
}

impl StartRefused {
    /// Adapts the refusal to a member that was restored from a backup, and so has not lost its data.
    #[must_use]
    pub fn restored(self) -> StartRefused {
        match self {
            StartRefused::AlreadyBootstrapped { member, by, url } => {
                StartRefused::OldCluster { member, by, url }
            }
            other => other,
        }
    }
}

/// etcd's message for a member that was removed. The scripts of Bitnami's image delete the data directory
/// when they see it, so only that member itself may log it.
pub const REMOVED: &str = "the member has been permanently removed from the cluster";

/// The advice for the operator of a member that was removed.
pub const REMOVED_ADVICE: &str = "a removed member cannot rejoin. To use this host again, empty --data-dir, \
    add a new member with `cli member add` if you have not done so yet, and start it with \
    --initial-cluster-state=existing";

/// Why a member without data does not start while one of its peers belongs to another cluster.
const EMPTY_BESIDE_OTHER_CLUSTER: &str = "this member has no data, and waits because the peer belongs to \
    another cluster. If the peer was restored from a backup, stop this member, move its data directory away, \
    and restore the same backup here. Otherwise compare --initial-cluster and --initial-cluster-token. To \
    start without the peer, stop it and restart this member";

enum StartReply {
    Welcome(u64),
    Failed(u64),
    /// The member belongs to another cluster, which may have the data that this member lacks.
    MayHaveData(u64),
    Refused(StartRefused),
}

/// The replies that have arrived so far.
#[derive(Debug, Default)]
struct Tally {
    others: BTreeSet<u64>,
    tried: BTreeSet<u64>,
    welcome: BTreeSet<u64>,
    /// The members whose `Welcome` is needed even if the others form a quorum.
    required: BTreeSet<u64>,
}

impl Tally {
    fn new(others: impl Iterator<Item = u64>) -> Tally {
        Tally { others: others.collect(), ..Tally::default() }
    }

    /// Returns how many `Welcome` replies form a quorum together with this member.
    fn needed(&self) -> usize {
        self.others.len().div_ceil(2)
    }

    /// Returns whether enough members have replied `Welcome`, and every other member has been tried.
    fn is_decided(&self) -> bool {
        self.welcome.len() >= self.needed()
            && self.tried == self.others
            && self.required.is_subset(&self.welcome)
    }

    fn missing(&self) -> String {
        let ids = self.others.difference(&self.welcome).map(|id| format!("{id:x}"));
        ids.collect::<Vec<_>>().join(", ")
    }
}

/// Waits until the `others` allow this member to start. Returns at once if there are no other members.
///
/// # Errors
/// Returns [`StartRefused`]; the member must exit.
pub async fn wait_for_start_permission(others: &[PeerLink], dialler: &Dialler) -> Result<(), StartRefused> {
    let mut tally = Tally::new(others.iter().map(|other| other.id));
    if tally.is_decided() {
        return Ok(());
    }
    let starts_empty = dialler.cluster == empty_cluster_id(tally.others.iter().copied().chain([dialler.me]));
    let (reply_sender, mut replies) = mpsc::channel(others.len());
    let mut requests = JoinSet::new();
    for other in others {
        requests.spawn(request_permission(
            other.clone(),
            dialler.clone(),
            starts_empty,
            reply_sender.clone(),
        ));
    }
    let mut log_timer = tokio::time::interval(LOG_INTERVAL);
    loop {
        tokio::select! {
            reply = replies.recv() => match reply {
                Some(StartReply::Refused(refused)) => return Err(refused),
                Some(StartReply::Welcome(id)) => {
                    tally.tried.insert(id);
                    tally.welcome.insert(id);
                }
                Some(StartReply::Failed(id)) => {
                    tally.tried.insert(id);
                }
                Some(StartReply::MayHaveData(id)) => {
                    tally.tried.insert(id);
                    tally.required.insert(id);
                }
                None => unreachable!("this function holds a sender, so the channel stays open"),
            },
            _ = log_timer.tick() => tracing::info!(
                welcomed_by = tally.welcome.len(),
                needed = tally.needed(),
                no_answer_yet = tally.missing(),
                "this member has no raft log yet: asking the other members whether it may start"
            ),
        }
        if tally.is_decided() {
            return Ok(());
        }
    }
}

/// Asks one member for permission to start, and retries until it grants or refuses it.
async fn request_permission(
    other: PeerLink,
    dialler: Dialler,
    starts_empty: bool,
    reply_sender: mpsc::Sender<StartReply>,
) {
    let PeerLink { id, urls, .. } = other;
    let peer = format!("{id:x}");
    let mut log_throttle = LogThrottle::new();
    loop {
        let reply = match dial(id, &urls, &dialler, LinkPurpose::MayStart).await {
            Ok(_) => StartReply::Welcome(id),
            Err((url, LinkError::AlreadyBootstrapped)) => {
                StartReply::Refused(StartRefused::AlreadyBootstrapped { member: dialler.me, by: id, url })
            }
            Err((url, LinkError::Removed)) => {
                StartReply::Refused(StartRefused::Removed { member: dialler.me, by: id, url })
            }
            Err((url, LinkError::OtherCluster)) if starts_empty => {
                if let Some(Admitted { held_back }) =
                    log_throttle.admit(now(), &id, EMPTY_BESIDE_OTHER_CLUSTER)
                {
                    tracing::warn!(%peer, %url, held_back, "{EMPTY_BESIDE_OTHER_CLUSTER}");
                }
                StartReply::MayHaveData(id)
            }
            Err((url, error)) => {
                if let Some(Admitted { held_back }) = log_throttle.admit(now(), &id, &error.to_string()) {
                    tracing::warn!(%peer, %url, %error, held_back, "cannot reach peer");
                }
                StartReply::Failed(id)
            }
        };
        let done = matches!(reply, StartReply::Welcome(_) | StartReply::Refused(_));
        if reply_sender.send(reply).await.is_err() || done {
            return;
        }
        tokio::time::sleep(REDIAL_DELAY).await;
    }
}

const _: () = assert!(DIAL_TIMEOUT.as_millis() < LOG_INTERVAL.as_millis());

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn tally(others: u64, welcome: &[u64], failed: &[u64]) -> Tally {
        let mut tally = Tally::new(1..=others);
        tally.welcome.extend(welcome);
        tally.tried.extend(welcome.iter().chain(failed));
        tally
    }

    #[test]
    fn refusal_of_a_restored_member_advises_a_new_cluster_token() {
        let url = Url::parse("http://h:2380").unwrap();
        let why = StartRefused::AlreadyBootstrapped { member: 0xa, by: 0xb, url }.restored().to_string();
        assert!(why.contains("a different --initial-cluster-token") && !why.contains("is empty"), "{why}");
    }

    #[test]
    fn sole_member_starts_at_once() {
        assert!(tally(0, &[], &[]).is_decided());
    }

    #[test]
    fn start_needs_a_quorum_that_includes_this_member() {
        for (others, needed) in [(1, 1), (2, 1), (3, 2), (4, 2), (6, 3)] {
            assert_eq!(tally(others, &[], &[]).needed(), needed, "{others} others");
        }
        assert!(!tally(4, &[1], &[2, 3, 4]).is_decided());
        assert!(tally(4, &[1, 3], &[2, 4]).is_decided());
    }

    #[test]
    fn start_waits_until_every_member_has_been_tried() {
        assert!(!tally(2, &[1], &[]).is_decided(), "the start must wait until member 2 has been tried");
        assert!(tally(2, &[1], &[2]).is_decided());
        assert!(tally(2, &[1, 2], &[]).is_decided());
    }
}
