//! Publishes this host's DNS [`records`] in the store, and watches the records of all hosts.
//!
//! The records are in the v3 keyspace even if the network uses v2. A host's keys share one v3 lease, so a
//! single renewal keeps them all alive without any watch event, and they expire together when the host dies.
//! Only the persistent records, which hold no addresses, have no lease.

use std::time::Duration;

use overlay_api::dns::records::{self, Change, Records};
use overlay_api::published::{list, operation, record, replace};
use overlay_api::wire::lease::LeaseName;
use overlay_api::wire::problem::Code;
use store_client::ClientError;
use store_client::v3::proto::etcdserverpb::{
    LeaseGrantRequest, RangeRequest, TxnRequest, WatchCreateRequest,
};
use store_client::v3::proto::mvccpb::Event;
use store_client::v3::proto::mvccpb::event::EventType;
use store_client::v3::{Client, end_of_prefix};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};
use tracing::{debug, info};

use super::table::{Origin, Table};
use crate::problem::Problems;

/// How long a host's records outlive its last renewal. The store does not count the time in which it has no
/// leader.
const TTL_S: i64 = 24;
const RENEWAL_INTERVAL: Duration = Duration::from_secs(8);
/// The delay before a retry when the store is unavailable.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The minimum time between two checks of this host's services. A container change on any host triggers a
/// check.
const SERVICES_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The limits of one transaction. etcd's defaults allow 128 operations and 1.5 MiB.
const BATCH_CHANGES: usize = 100;
const BATCH_BYTES: usize = 512 << 10;

/// Keeps the persistent record of this host's services up to date.
///
/// `change` returns the required change and the record's value in the table. The write is a compare-and-swap
/// against that value, so a lagging table cannot undo a newer write.
pub(super) async fn reconcile_services(
    client: &Client,
    prefix: &str,
    mut table: watch::Receiver<Table>,
    change: impl Fn(&Table) -> Option<(Change, Option<String>)>,
) {
    let dir = records::dir(prefix);
    let mut problems = Problems::new(Code::NamesStore);
    loop {
        let wanted = change(&table.borrow_and_update());
        let outcome = match wanted {
            Some((change, stored)) => replace(client, &dir, change, stored).await.map(drop),
            None => Ok(()),
        };
        match outcome {
            Ok(()) => {
                problems.set(None);
                sleep(SERVICES_CHECK_INTERVAL).await;
                if table.changed().await.is_err() {
                    return;
                }
            }
            Err(error) if error.is_unavailable() => sleep(RETRY_DELAY).await,
            Err(error) => {
                problems.set([format!(
                    "other hosts forget this host's services while it is down, {}",
                    failure_reason(&dir, &error)
                )]);
                sleep(RENEWAL_INTERVAL).await;
            }
        }
    }
}

/// Returns a "because ..." clause that explains a failed write, with the fix if one is known.
fn failure_reason(dir: &str, error: &ClientError) -> String {
    if error.is_unavailable() {
        return format!("because the store does not answer: {error}");
    }

    // No role helps a worker certificate. Members mark its refusal only by this phrase.
    let is_worker_refusal = error.to_string().contains("a node's certificate");
    let fix = if error.is_permission_denied() && !is_worker_refusal {
        format!(
            "; if overlayd's role there is `overlay`, run: cli role grant-permission overlay readwrite {dir} \
             --prefix"
        )
    } else {
        String::new()
    };
    format!("because the store refuses keys under {dir}: {error}{fix}")
}

/// Mirrors the store's records into the table, and never returns. While the store is unreachable, the table
/// keeps its records.
pub async fn follow(client: &Client, prefix: &str, table: &watch::Sender<Table>) {
    let dir = records::dir(prefix);
    let mut problems = Problems::new(Code::NamesStore);
    loop {
        let error = match list(client, &dir).await {
            Ok((records, revision)) => {
                problems.set(None);
                table.send_modify(|table| {
                    table.take_records(records);
                    table.set_origin(Origin::Store);
                });
                let error = watch_after(client, &dir, revision, table).await;
                debug!("reading all names again: {error}");
                sleep(RETRY_DELAY).await;
                continue;
            }
            Err(error) => error,
        };
        let why = if client.apis().await.is_ok_and(|apis| !apis.v3) {
            Some("the store lacks etcd's v3 API: upgrade it, or start overlayd without -dns".to_owned())
        } else {
            (!error.is_unavailable()).then(|| format!("the store refuses to list {dir}: {error}"))
        };
        let delay = if why.is_some() { RENEWAL_INTERVAL } else { RETRY_DELAY };
        problems.set(
            why.map(|why| format!("the names of other hosts' containers are unknown here, because {why}")),
        );
        sleep(delay).await;
    }
}

/// Applies the changes after `revision` until the watch fails permanently, and returns that error.
async fn watch_after(client: &Client, dir: &str, revision: i64, table: &watch::Sender<Table>) -> ClientError {
    let mut watch = client.watch(WatchCreateRequest {
        key: dir.to_owned().into(),
        range_end: end_of_prefix(dir.as_bytes()).into(),
        start_revision: revision + 1,
        ..WatchCreateRequest::default()
    });
    let change = |event: &Event| {
        let (key, value) = record(dir, event.kv.as_ref()?)?;
        Some((key, (event.r#type() == EventType::Put).then_some(value)))
    };
    loop {
        match watch.next().await {
            // Apply the events atomically, so that two containers that swap addresses never appear to share
            // one.
            Ok(answer) => {
                table.send_modify(|table| table.apply_all(answer.events.iter().filter_map(change).collect()));
            }
            Err(error) if error.is_unavailable() => {}
            Err(error) => return error,
        }
    }
}

/// Writes the records of one host.
#[derive(Debug)]
pub struct Publisher {
    client: Client,
    dir: String,
    host: LeaseName,
    /// The ID of the v3 lease that the records are attached to.
    lease: Option<i64>,
    /// Whether to reuse the v3 lease of the previous overlayd process, so that other hosts do not notice a
    /// restart.
    may_adopt: bool,
    /// This host's records in the store, or `None` if they have to be read again.
    stored: Option<Records>,
    /// Whether the latest request has found the store unavailable.
    pub(super) is_store_lost: watch::Sender<bool>,
}

impl Publisher {
    /// Creates a publisher for the host whose subnet lease under `prefix/subnets` is named `host`.
    pub fn new(client: Client, prefix: &str, host: LeaseName) -> Self {
        Self {
            client,
            dir: records::dir(prefix),
            host,
            lease: None,
            may_adopt: true,
            stored: None,
            is_store_lost: watch::Sender::new(false),
        }
    }

    /// Keeps this host's records in the store equal to `wanted`, and leaves them unchanged while `wanted` is
    /// `None`. `seen` mirrors the store, and so reveals changes by other writers. Returns when the sender of
    /// `wanted` is dropped.
    pub async fn run(mut self, mut wanted: watch::Receiver<Option<Records>>, seen: watch::Receiver<Table>) {
        let mut next_renewal = Instant::now();
        let mut problems = Problems::new(Code::NamesStore);
        loop {
            let records = wanted.borrow_and_update().clone();
            let mut outcome = Ok(());
            if next_renewal <= Instant::now() {
                next_renewal = Instant::now() + RENEWAL_INTERVAL;
                let seen = records::published_by(&self.host, seen.borrow().records());
                self.stored.take_if(|stored| *stored != seen);
                outcome = self.renew().await;
            }
            if outcome.is_ok() {
                outcome = self.write(records).await;
            }

            self.is_store_lost.send_replace(outcome.as_ref().is_err_and(ClientError::is_unavailable));
            match outcome {
                Ok(()) => problems.set(None),
                Err(error) => {
                    let is_refused = self.handle_failure(&error);
                    problems.set(is_refused.then(|| self.explain(&error)));
                    sleep(if is_refused { RENEWAL_INTERVAL } else { RETRY_DELAY }).await;
                    next_renewal = Instant::now();
                    continue;
                }
            }
            if let Ok(Err(_)) = timeout_at(next_renewal, wanted.changed()).await {
                return;
            }
        }
    }

    async fn renew(&mut self) -> Result<(), ClientError> {
        let Some(id) = self.lease else { return Ok(()) };
        match self.client.lease_keep_alive_once(id).await {
            Err(error) if error.is_lease_not_found() => {
                info!("publishing this host's containers again: their records in the store have expired");
                self.lease = None;
                self.stored = None;
                Ok(())
            }
            renewed => renewed.map(drop),
        }
    }

    /// Reads this host's records, and adopts or creates a v3 lease if needed. Records bound to another lease
    /// are returned with empty values, so that they are rewritten.
    async fn load_records_and_lease(&mut self) -> Result<Records, ClientError> {
        let key = format!("{}{}", self.dir, self.host);
        // `0` follows `/` in ASCII, so the range covers the host's own key and all keys under it.
        let range = RangeRequest {
            range_end: format!("{key}0").into(),
            key: key.clone().into(),
            ..RangeRequest::default()
        };
        let found = self.client.range(range).await?.kvs;
        if self.lease.is_none() && self.may_adopt {
            self.lease = found.iter().find(|kv| kv.key == key.as_bytes() && kv.lease != 0).map(|kv| kv.lease);
            self.renew().await?;
        }
        if self.lease.is_none() {
            self.may_adopt = false;
            self.lease = Some(self.client.lease_grant(LeaseGrantRequest { ttl: TTL_S, id: 0 }).await?.id);
        }
        let records = found.iter().filter_map(|kv| {
            let (key, value) = record(&self.dir, kv)?;
            Some((key, if Some(kv.lease) == self.lease { value } else { String::new() }))
        });
        Ok(records::published_by(&self.host, &records.collect()))
    }

    async fn write(&mut self, wanted: Option<Records>) -> Result<(), ClientError> {
        // After a failure `stored` remains `None`, because a write that timed out may still have been
        // applied.
        let stored = match self.stored.take() {
            Some(stored) => stored,
            None => self.load_records_and_lease().await?,
        };
        let wanted = wanted
            .unwrap_or_else(|| stored.clone().into_iter().filter(|(_, value)| !value.is_empty()).collect());
        for batch in batches(records::changes(&stored, &wanted)) {
            let lease = self.lease.unwrap_or_default();
            let success = batch.into_iter().map(|change| operation(&self.dir, change, lease)).collect();
            self.client.txn(TxnRequest { success, ..TxnRequest::default() }).await?;
        }
        self.stored = Some(wanted);
        Ok(())
    }

    /// Updates the state after an error. Returns whether the error is a rejection that a retry will not fix.
    fn handle_failure(&mut self, error: &ClientError) -> bool {
        debug!("this host's containers cannot be published: {error}");
        if error.is_unavailable() || error.is_lease_not_found() {
            return false;
        }
        // The adopted lease belongs to an earlier installation of this host, which had another certificate.
        if std::mem::take(&mut self.may_adopt) && self.lease.take().is_some() {
            self.stored = None;
            return false;
        }
        // Forget the lease, because a worker host may use only the leases that were granted to it.
        if error.is_permission_denied() {
            self.lease = None;
            self.stored = None;
        }
        true
    }

    fn explain(&self, error: &ClientError) -> String {
        format!(
            "other hosts do not know the names of this host's containers, {}",
            failure_reason(&self.dir, error)
        )
    }
}

/// Splits the changes into transactions, preserving their order.
pub(crate) fn batches(changes: Vec<Change>) -> Vec<Vec<Change>> {
    let mut batches = Vec::<Vec<Change>>::new();
    let mut bytes = 0;
    for change in changes {
        let size = change.1.as_ref().map_or(0, String::len);
        bytes += size;
        match batches.last_mut() {
            Some(batch) if batch.len() < BATCH_CHANGES && bytes <= BATCH_BYTES => batch.push(change),
            _ => {
                bytes = size;
                batches.push(vec![change]);
            }
        }
    }
    batches
}
