//! Keeps the per-peer state of the transport (counters, connection limits and addresses) in sync with the
//! cluster's member list.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Mutex, RwLock};
use tokio::sync::Semaphore;

use super::dial::PeerLink;
use super::handshakes::Handshakes;
use crate::config::Url;
use crate::shared::stats::PeerStats;
use crate::state_machine::membership::Member;

/// The maximum number of incoming connections from one member. It allows for messages, snapshots, and dead
/// connections that have not been detected yet.
const MAX_PER_MEMBER: usize = 8;

/// The connection state of all other members, by member ID.
pub struct PeerTable {
    me: u64,
    /// The value of `--extra-peer-urls`.
    extra_urls: BTreeMap<String, Vec<Url>>,
    peers: RwLock<BTreeMap<u64, Arc<PeerConnections>>>,
    links: RwLock<Vec<PeerLink>>,
    pub(super) handshakes: Arc<Mutex<Handshakes>>,
}

/// The state that all connections from and to one peer share.
pub(super) struct PeerConnections {
    pub(super) stats: Arc<PeerStats>,
    pub(super) slots: Arc<Semaphore>,
    has_left: AtomicBool,
}

impl PeerConnections {
    /// Returns whether the peer has been removed from the cluster.
    pub(super) fn has_left(&self) -> bool {
        self.has_left.load(Ordering::Relaxed)
    }
}

impl PeerTable {
    /// Creates an empty table for the member `me`.
    pub fn new(me: u64) -> PeerTable {
        let handshakes = Arc::new(Mutex::new(Handshakes::new(BTreeMap::new())));
        PeerTable {
            me,
            extra_urls: BTreeMap::new(),
            peers: RwLock::default(),
            links: RwLock::default(),
            handshakes,
        }
    }

    /// Adds peer URLs by member name. Changing the member list needs a quorum, so most members could
    /// otherwise never move at the same time. A wrong URL does no harm, because each hello names its
    /// recipient.
    #[must_use]
    pub fn with_extra_urls(self, extra_urls: BTreeMap<String, Vec<Url>>) -> PeerTable {
        PeerTable { extra_urls, ..self }
    }

    /// Returns the URLs that a member has in addition to those in the member list.
    fn extra_urls(&self, member: &Member) -> &[Url] {
        self.extra_urls.get(&member.name).map_or(&[], Vec::as_slice)
    }

    /// Updates the table from the member list. Returns the peers that this member should connect to.
    pub fn update(&self, members: &[Member]) -> Vec<PeerLink> {
        let others: Vec<&Member> = members.iter().filter(|member| member.id != self.me).collect();
        self.handshakes.lock().set_members(addresses(&others));
        let mut peers = self.peers.write();
        peers.retain(|id, peer| {
            let stays = others.iter().any(|member| member.id == *id);
            peer.has_left.store(!stays, Ordering::Relaxed);
            stays
        });
        let link = |member: &&Member| {
            let peer = peers.entry(member.id).or_insert_with(|| {
                Arc::new(PeerConnections {
                    stats: Arc::default(),
                    slots: Arc::new(Semaphore::new(MAX_PER_MEMBER)),
                    has_left: AtomicBool::new(false),
                })
            });
            let urls = [self.extra_urls(member), &urls(member)].concat();
            PeerLink { id: member.id, urls, stats: Arc::clone(&peer.stats) }
        };
        let links: Vec<PeerLink> = others.iter().map(link).filter(|link| !link.urls.is_empty()).collect();
        self.links.write().clone_from(&links);
        links
    }

    /// Returns the peers that this member connects to, as of the last update.
    pub(super) fn links(&self) -> Vec<PeerLink> {
        self.links.read().clone()
    }

    pub(super) fn get(&self, id: u64) -> Option<Arc<PeerConnections>> {
        self.peers.read().get(&id).cloned()
    }

    /// Returns the ID and the counters of each peer.
    pub fn stats(&self) -> Vec<(u64, Arc<PeerStats>)> {
        self.peers.read().iter().map(|(id, peer)| (*id, Arc::clone(&peer.stats))).collect()
    }
}

fn urls(member: &Member) -> Vec<Url> {
    let parse = |url: &String| {
        let parsed = Url::parse(url);
        if let Err(error) = &parsed {
            tracing::error!(
                member = format_args!("{:x}", member.id), url, %error, "a peer URL cannot be used"
            );
        }
        parsed.ok()
    };
    member.peer_urls.iter().filter_map(parse).collect()
}

/// Maps the IP addresses in the peer URLs to member IDs. Host names are skipped, because their addresses may
/// change.
fn addresses(others: &[&Member]) -> BTreeMap<IpAddr, Vec<u64>> {
    let mut by_address: BTreeMap<IpAddr, Vec<u64>> = BTreeMap::new();
    for member in others {
        let urls = member.peer_urls.iter().filter_map(|url| Url::parse(url).ok());
        let ips: BTreeSet<IpAddr> = urls.filter_map(|url| url.ip()).collect();
        for ip in ips {
            by_address.entry(ip.to_canonical()).or_default().push(member.id);
        }
    }
    by_address
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn member(host: &str) -> Member {
        Member::bootstrap(host, &[format!("http://{host}:2380")], "t")
    }

    #[test]
    fn update_follows_the_member_list_and_keeps_the_counters_of_remaining_peers() {
        let [me, kept, removed, added] = ["192.0.2.1", "192.0.2.2", "192.0.2.3", "192.0.2.4"].map(member);
        let table = PeerTable::new(me.id);
        table.update(&[me.clone(), kept.clone(), removed.clone()]);
        table.get(kept.id).unwrap().stats.count_append_sent(true);
        let gone = table.get(removed.id).unwrap();
        assert!(!gone.has_left() && table.get(me.id).is_none());
        let links = table.update(&[me, kept.clone(), added.clone()]);
        let mut ids = [kept.id, added.id];
        ids.sort_unstable();
        let mut linked: Vec<u64> = links.iter().map(|link| link.id).collect();
        linked.sort_unstable();
        assert_eq!(linked, ids);
        assert!(gone.has_left() && table.get(removed.id).is_none());
        assert_eq!(table.get(kept.id).unwrap().stats.appends(), (1, 0));
        let handshakes = table.handshakes.lock();
        assert_eq!(handshakes.members_at("192.0.2.4".parse().unwrap()), [added.id]);
        assert!(handshakes.members_at("192.0.2.3".parse().unwrap()).is_empty());
    }
}
