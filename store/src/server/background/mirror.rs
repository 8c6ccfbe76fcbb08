//! A background task that mirrors the overlay's keys between the v2 and v3 keyspaces while this member is the
//! leader (`--mirror-overlay`). [`crate::state_machine::mirror`] decides what to write.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use etcd_proto::etcdserverpb::WatchCreateRequest;
use futures_util::{StreamExt as _, stream};
use tokio::time::timeout;

use crate::keyspace::v2::WatchRequest;
use crate::keyspace::v2::watch::WatcherId;
use crate::keyspace::v3::request::V3Response;
use crate::keyspace::v3::watch::NotificationContent;
use crate::logging::call_site::should_log;
use crate::logging::throttle::Admitted;
use crate::os::clock::{now_ns, steady_ns};
use crate::shared::SharedState;
use crate::shared::event_queue::{EventQueue, EventSender, NextEvent, UnreadEvents};
use crate::shared::handle::MemberHandle;
use crate::shared::limits::WATCHER_BACKLOG_BYTES;
use crate::shared::watch_inbox::WatchStream;
use crate::shared::watch_outbox::WatchConnection;
use crate::state_machine::membership::ClusterApi;
use crate::state_machine::mirror::{
    DeleteReason, MirrorStep, MirrorWrite, OverlayKeys, OverlaySelection, Prefix, mirror_lease_id,
};
use crate::wire::command::Command;

/// The maximum number of keys that are written concurrently.
const MAX_CONCURRENT_WRITES: usize = 64;
/// The delay after a failure, and between checks whether all members support the v3 API.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Runs for the member's lifetime, and mirrors whenever this member is the leader.
pub(in crate::server) async fn run(handle: MemberHandle, prefix: Prefix) {
    let mut leadership = handle.shared().leadership.subscribe();
    let mut mirror = Mirror { handle, prefix, skipped: BTreeMap::new(), unauthenticated_api: None };
    while leadership.wait_for(|(current, _)| current.is_leader).await.is_ok() {
        if mirror.handle.shared().api() != ClusterApi::V3 {
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        }
        tokio::select! {
            () = mirror.run() => {}
            _ = leadership.wait_for(|(current, _)| !current.is_leader) => {}
        }
    }
}

struct Mirror {
    handle: MemberHandle,
    prefix: Prefix,
    /// The keys that are not mirrored, with the reasons. They are remembered so that each is logged only
    /// once.
    skipped: BTreeMap<String, &'static str>,
    /// The API that lacked authentication at the last check, if the other API required it.
    unauthenticated_api: Option<&'static str>,
}

impl Mirror {
    /// Mirrors the keys until the future is dropped.
    async fn run(&mut self) {
        tracing::info!(
            prefix = self.prefix.as_str(),
            "mirroring the overlay's keys between the v2 and the v3 keyspace"
        );
        loop {
            // Start watching before the first read, so that no change is missed.
            let mut changes = PrefixWatch::watch(self.handle.shared(), &self.prefix);
            let mut has_ended = false;
            while !has_ended {
                match self.reconcile().await {
                    Ok(None) => {}
                    Ok(Some(interval)) => has_ended = timeout(interval, changes.next()).await == Ok(false),
                    Err(error) => {
                        let why = error.to_string();
                        if let Some(Admitted { held_back }) = should_log(&why) {
                            tracing::warn!(why, held_back, "cannot mirror the overlay's keys, trying again");
                        }
                        tokio::time::sleep(RETRY_DELAY).await;
                    }
                }
            }
        }
    }

    /// Performs one step for every key that is out of sync. If all keys were in sync, returns how long to
    /// wait before the next pass.
    async fn reconcile(&mut self) -> Result<Option<Duration>> {
        let keys = self.read_keys().await?;
        self.warn_if_unauthenticated();
        for (name, why) in keys.skipped.iter().filter(|(name, _)| !self.skipped.contains_key(*name)) {
            tracing::warn!("{}/{name} is not mirrored: {why}", self.prefix.as_str());
        }
        let steps = keys.steps();
        let is_done = steps.is_empty();
        let writing = steps.into_iter().map(|(name, step)| self.execute_step(name, step));
        let mut writing = stream::iter(writing).buffer_unordered(MAX_CONCURRENT_WRITES);
        let mut result = Ok(());
        while let Some(written) = writing.next().await {
            result = result.and(written);
        }
        drop(writing);
        let interval = keys.poll_interval();
        self.skipped = keys.skipped;
        result.map(|()| is_done.then_some(interval))
    }

    /// Warns once if only one API requires authentication. Mirroring continues, because the hosts that use
    /// the other API would otherwise lose their peers.
    fn warn_if_unauthenticated(&mut self) {
        let required = self.handle.shared().auth_required();
        let unauthenticated_api =
            (required.v2 != required.v3).then_some(if required.v2 { "v3" } else { "v2" });
        if let Some(api) = unauthenticated_api.filter(|_| unauthenticated_api != self.unauthenticated_api) {
            tracing::warn!(
                prefix = self.prefix.as_str(),
                "any user can read and change the mirrored keys through the {api} API, which has \
                 authentication disabled: enable its authentication, or remove --mirror-overlay"
            );
        }
        self.unauthenticated_api = unauthenticated_api;
    }

    /// Reads the overlay's keys from both keyspaces with a linearizable read.
    async fn read_keys(&self) -> Result<OverlayKeys> {
        self.handle.linearize(None).await.map_err(|error| anyhow!(error.cause))?;
        let shared = self.handle.shared();
        let selection = {
            let machine = shared.machine.read();
            OverlaySelection::select(&self.prefix, &machine.tree, &machine.keyspace)?
        };
        let loaded = tokio::task::spawn_blocking(move || selection.load()).await;
        let mut keys = loaded??;
        keys.set_times(shared.machine.read().keyspace.leases(), now_ns(), steady_ns());
        Ok(keys)
    }

    /// Executes a step. If the key has changed in the meantime, the step has no effect, and the next pass
    /// handles the key.
    async fn execute_step(&self, name: String, step: MirrorStep) -> Result<()> {
        let key = format_args!("{}/{name}", self.prefix.as_str()).to_string();
        tracing::debug!(key, ?step, "mirroring");
        let conflicting_keyspace = match step {
            MirrorStep::DeleteV2 { why: DeleteReason::Taken, .. } => Some("v2"),
            MirrorStep::DeleteV3 { why: DeleteReason::Taken, .. } => Some("v3"),
            _ => None,
        };
        for write in step.writes(&self.prefix, &name, mirror_lease_id(rand::random()), now_ns()) {
            if !self.write(write).await? {
                return Ok(());
            }
        }
        if let Some(side) = conflicting_keyspace {
            tracing::warn!(key, "another host has this subnet: the lease in the {side} keyspace was deleted");
        }
        Ok(())
    }

    /// Proposes a write. Returns whether it took effect.
    async fn write(&self, write: MirrorWrite) -> Result<bool> {
        match write {
            MirrorWrite::V2(op, ttl_ns) => match self.handle.propose(Command::V2(op), ttl_ns, None).await {
                Ok(_) => Ok(true),
                // These are the v2 error codes for key not found (100), compare failed (101) and key already
                // exists (105).
                Err(error) if matches!(error.code, 100 | 101 | 105) => Ok(false),
                Err(error) => bail!("{}: {}", error.message(), error.cause),
            },
            MirrorWrite::V3(op) => {
                match self.handle.propose_v3(op, None, None).await.map_err(|error| anyhow!(error.cause))? {
                    Ok(V3Response::Kv(response)) => Ok(response.has_succeeded()),
                    // A rejection means that a v3 lease no longer exists, or that its ID is already in use.
                    response => Ok(response.is_ok()),
                }
            }
        }
    }
}

/// A watch that signals any change under the prefix, in either keyspace.
struct PrefixWatch {
    shared: Arc<SharedState>,
    path: String,
    id: WatcherId,
    queue: Arc<EventQueue>,
    stream: WatchStream,
}

impl PrefixWatch {
    fn watch(shared: &Arc<SharedState>, prefix: &Prefix) -> PrefixWatch {
        let queue = Arc::<EventQueue>::default();
        let path = prefix.v2_dir();
        let sender = EventSender::new(&queue, &Arc::new(UnreadEvents::new(WATCHER_BACKLOG_BYTES)));
        let request = WatchRequest { path: path.clone(), recursive: true, stream: true, since: 0 };
        let id = shared.hub.lock().add(request, sender);
        let stream = WatchStream::open(&shared.watches, &WatchConnection::internal());
        let (key, range_end) = prefix.v3_range();
        stream.create(WatchCreateRequest { key, range_end, ..WatchCreateRequest::default() });
        PrefixWatch { shared: Arc::clone(shared), path, id, queue, stream }
    }

    /// Waits for a change, and drains all pending events. Returns `false` if the watch has ended, because the
    /// state was replaced or the watch fell behind.
    async fn next(&mut self) -> bool {
        poll_fn(|cx| {
            let mut has_changed = false;
            loop {
                match self.queue.poll_front(cx) {
                    Poll::Ready(NextEvent::Event(_)) => self.queue.pop(),
                    Poll::Ready(NextEvent::TooSlow | NextEvent::End) => return Poll::Ready(false),
                    Poll::Pending => break,
                }
                has_changed = true;
            }
            while let Poll::Ready(notification) = self.stream.poll_next(cx) {
                if matches!(
                    notification.content,
                    NotificationContent::Canceled(_)
                        | NotificationContent::TooLarge(_)
                        | NotificationContent::Refused(_)
                ) {
                    return Poll::Ready(false);
                }
                has_changed = true;
            }
            if has_changed { Poll::Ready(true) } else { Poll::Pending }
        })
        .await
    }
}

impl Drop for PrefixWatch {
    fn drop(&mut self) {
        self.shared.hub.lock().remove(&self.path, self.id);
    }
}
