//! Ends the TCP connections of local clients to addresses that their containers have vacated.
//!
//! After a power cut, a client keeps retransmitting for minutes, and the address may belong to another
//! project by then. A pending SYN would reach that project. An established connection would be reset, but a
//! proxy then repeats its request on a new connection to the same address.
//!
//! A host announces its boot ID before it starts containers. overlayd then makes each waiting client send a
//! packet, and resets that packet and the client's next attempts. Clients without such a connection are not
//! affected.
//!
//! [`reboots`] finds the addresses of rebooted hosts, and [`proxied`] those of single containers behind a
//! proxy.

mod proxied;
pub(crate) mod reboots;
mod table;

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use overlay_api::wire::mesh::reach::Protocol;
use overlay_types::{Family, Vni};
use tokio::sync::watch;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep};
use tracing::info;

use self::proxied::{Changes, ProxiedAddresses};
use self::reboots::{FormerOwner, OwnerHistory, Owners};
use self::table::Pair;
use crate::catalog::COOLDOWN_MS;
use crate::catalog::table::Table;
use crate::host::kernel::challenge::{self, Connection, State};
use crate::host::kernel::conntrack;
use crate::host::kernel::nftables::INET;
use crate::host::kernel::nftables::owner::Nftables;
use crate::host::system::cpu_time::measure_cpu_time;
use crate::host::system::tasks::reap_finished;
use crate::problem::log_warn;

/// After each comparison with the catalog, the task rests this many times as long, which bounds its CPU time.
const REST_FACTOR: u32 = 10;
/// Clients are refused for as long as a proxy may keep using an address.
const REFUSAL: Duration = Duration::from_millis(COOLDOWN_MS);

/// Follows the catalog until the task is aborted. `vni` is `None` until the network is known.
pub(super) async fn run(
    nftables: Nftables,
    mut catalog: watch::Receiver<Table>,
    vni: watch::Receiver<Option<Vni>>,
) {
    let mut history = OwnerHistory::default();
    let mut refusals = Refusals::default();
    loop {
        let (changes, cost) = measure_cpu_time(|| {
            let table = catalog.borrow_and_update();
            let mut changes = refusals.addresses.update(&table, Instant::now());
            changes.taken_over.extend(history.update(&table));
            changes.has_opened |= refusals.lift(&table);
            changes
        });

        let vni = *vni.borrow();
        if let Some(vni) = vni
            && let Err(error) = refusals.apply(&nftables, vni, changes).await
        {
            log_warn(&format!(
                "a client may repeat a request at another container, because its connections to a stopped \
                 one cannot be reset: {error}; run `modprobe -a nf_conntrack_netlink nft_reject_inet`"
            ));
        }

        sleep(cost * REST_FACTOR).await;
        if catalog.changed().await.is_err() {
            return;
        }
    }
}

#[derive(Default)]
struct Refusals {
    /// The refused pairs, each with the server that the client expects and the end of the refusal.
    pairs: BTreeMap<Pair, (FormerOwner, Instant)>,
    addresses: ProxiedAddresses,
    challenges: JoinSet<()>,
}

impl Refusals {
    /// Ends the refusals whose server is back at its address, and returns whether there were any.
    fn lift(&mut self, table: &Table) -> bool {
        self.pairs.retain(|_, (_, until)| Instant::now() < *until);

        let before = self.pairs.len();
        self.pairs.retain(|[_, server], (owner, _)| !owner.is_back_at(*server, table));
        self.pairs.len() < before
    }

    /// Brings the kernel's table up to date, and makes the waiting clients run into it.
    async fn apply(&mut self, nftables: &Nftables, vni: Vni, changes: Changes) -> io::Result<()> {
        let mut waiting = find(changes.taken_over).await?;
        if waiting.is_empty() && changes.closed.is_empty() && !changes.has_opened {
            return Ok(());
        }

        let now = Instant::now();
        for (Connection { client, dialled, .. }, owner) in &waiting {
            self.pairs.insert([client.ip(), dialled.ip()], (owner.clone(), now + REFUSAL));
        }
        let refused: Vec<_> = self.pairs.iter().map(|(pair, (_, until))| (*pair, *until - now)).collect();
        let closed: Vec<_> =
            self.addresses.closed.iter().map(|(address, (_, until))| (*address, *until - now)).collect();
        // The handle is not kept, because a repair would renew the timeouts.
        nftables.table_in(INET, table::name(vni)).apply(Some(table::layout(&refused, &closed))).await?;

        // An established connection to a closed address stays, because its host may only be cut off for a
        // moment.
        waiting.extend(
            find(changes.closed)
                .await?
                .into_iter()
                .filter(|(connection, _)| connection.state == State::Connecting),
        );
        if !waiting.is_empty() {
            info!(count = waiting.len(), "resetting the connections to containers that are gone");
        }

        reap_finished(&mut self.challenges);
        for family in Family::ALL {
            let connections = waiting.iter().map(|(connection, _)| *connection);
            let connections = connections.filter(|connection| Family::of(connection.client.ip()) == family);
            self.challenges.spawn(challenge::run(connections.collect()));
        }
        Ok(())
    }
}

/// Returns the open and pending connections to these addresses. The load balancer looks after translated
/// ones.
async fn find(vacated: Owners) -> io::Result<Vec<(Connection, FormerOwner)>> {
    if vacated.is_empty() {
        return Ok(Vec::new());
    }
    spawn_blocking(move || search_conntrack(&vacated)).await?
}

fn search_conntrack(vacated: &Owners) -> io::Result<Vec<(Connection, FormerOwner)>> {
    conntrack::select(|entry, progress| {
        let owner = vacated.get(&entry.server.ip())?;
        let is_open = progress.is_established || !progress.is_answered;
        if entry.protocol != Protocol::Tcp as u8 || entry.is_translated || !is_open {
            return None;
        }

        let state = if progress.is_established { State::Lost } else { State::Connecting };
        Some((Connection { client: entry.client, dialled: entry.server, state }, owner.clone()))
    })
}
