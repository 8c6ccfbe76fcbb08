//! Ends the TCP connections of local clients to the containers of a host that has rebooted.
//!
//! After a power cut, a client keeps retransmitting for minutes, and the address may belong to another project by then.
//! A pending SYN would reach that project. An established connection would be reset, but a proxy then repeats its request
//! on a new connection to the same address.
//!
//! A host announces its boot ID before it starts containers. overlayd then makes each waiting client send a packet, and
//! resets that packet and the client's next attempts. Clients without such a connection are not affected.

pub(crate) mod owners;
pub(super) mod table;

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use overlay_api::wire::mesh::reach::Protocol;
use overlay_types::{Family, Vni};
use tokio::sync::watch;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep};
use tracing::info;

use self::owners::{FormerOwner, OwnerHistory, Owners};
use self::table::Pair;
use crate::catalog::COOLDOWN_MS;
use crate::catalog::table::Table;
use crate::host::kernel::challenge::{self, Connection};
use crate::host::kernel::conntrack;
use crate::host::system::cpu_time::measure_cpu_time;
use crate::problem::log_warn;

/// After each comparison with the catalog, the task rests this many times as long, which bounds its CPU time.
const REST_FACTOR: u32 = 10;

/// Follows the catalog until the task is aborted. `vni` is `None` until the network is known.
pub(super) async fn run(mut catalog: watch::Receiver<Table>, vni: watch::Receiver<Option<Vni>>) {
    let mut history = OwnerHistory::default();
    let mut refusals = Refusals::default();
    loop {
        let (vacated, cost) = measure_cpu_time(|| history.update(&catalog.borrow_and_update()));
        let has_lifted = refusals.lift(&catalog.borrow());

        let vni = *vni.borrow();
        if let Some(vni) = vni
            && let Err(error) = refusals.apply(vni, vacated, has_lifted).await
        {
            log_warn(&format!(
                "a client may repeat a request at another container, because its connections to a rebooted host \
                 cannot be reset: {error}; run `modprobe -a nf_conntrack_netlink nft_reject_inet`"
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

    /// Refuses the clients of the `vacated` addresses, and brings the kernel's table up to date.
    async fn apply(&mut self, vni: Vni, vacated: Owners, has_lifted: bool) -> io::Result<()> {
        let waiting =
            if vacated.is_empty() { Vec::new() } else { spawn_blocking(move || find(&vacated)).await?? };
        if waiting.is_empty() && !has_lifted {
            return Ok(());
        }

        let now = Instant::now();
        for (Connection { client, dialled, .. }, owner) in &waiting {
            self.pairs.insert(
                [client.ip(), dialled.ip()],
                (owner.clone(), now + Duration::from_millis(COOLDOWN_MS)),
            );
        }
        let refused: Vec<_> = self.pairs.iter().map(|(pair, (_, until))| (*pair, *until - now)).collect();
        spawn_blocking(move || table::write(vni, &refused)).await??;

        if !waiting.is_empty() {
            info!(count = waiting.len(), "resetting the connections to containers whose host has rebooted");
        }
        while self.challenges.try_join_next().is_some() {}
        for family in Family::ALL {
            let connections = waiting.iter().map(|(connection, _)| *connection);
            let connections = connections.filter(|connection| Family::of(connection.client.ip()) == family);
            self.challenges.spawn(challenge::run(connections.collect()));
        }
        Ok(())
    }
}

/// Returns the open and pending connections to these addresses. The load balancer looks after translated ones.
fn find(vacated: &Owners) -> io::Result<Vec<(Connection, FormerOwner)>> {
    conntrack::select(|entry, progress| {
        let owner = vacated.get(&entry.server.ip())?;
        let is_open = progress.is_established || !progress.is_answered;
        if entry.protocol != Protocol::Tcp as u8 || entry.is_translated || !is_open {
            return None;
        }

        let is_connecting = !progress.is_established;
        Some((Connection { client: entry.client, dialled: entry.server, is_connecting }, owner.clone()))
    })
}
