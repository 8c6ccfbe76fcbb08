//! Implements the etcdctl 3 commands `lock` (a distributed mutex) and `elect` (leader election). Both put a
//! key into a wait queue in the store, which the `queue` module provides, and proceed when that key is the
//! oldest.

use std::{ffi::OsString, io, os::unix::ffi::OsStringExt as _};

use cli_common::output::print_stderr;
use etcd_proto::{
    etcdserverpb::{RangeRequest, RangeResponse, WatchCreateRequest, range_request::SortOrder},
    mvccpb::event::EventType,
};
use store_client::v3::end_of_prefix;
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::{
    OutageNotice, V3Session,
    args::{ElectArgs, LockArgs},
    error::V3CommandError,
    queue::{self, QueueEntry},
    watch,
};

/// The TTL of a candidate's lease in seconds. A leader that cannot renew its lease remains the leader for
/// this long.
const ELECTION_TTL_S: i64 = 60;

impl V3Session<'_> {
    /// Holds a lock while a command runs, or until interrupted.
    pub(super) async fn lock(&mut self, args: LockArgs) -> Result<(), V3CommandError> {
        let missing = "lock takes a lock name argument and an optional command to execute";
        let name = args.name.ok_or_else(|| V3CommandError::Arguments(missing.to_owned()))?;
        let mut signals = StopSignals::new()?;
        let entry = QueueEntry::with_lease(&self.client, &name.clone().into_vec(), args.ttl).await?;
        let result = self.hold(&entry, &name, &args.command, &mut signals).await;
        let released = entry.leave().await;
        result.and(released.map_err(V3CommandError::from))
    }

    async fn hold(
        &mut self,
        entry: &QueueEntry,
        name: &OsString,
        command: &[OsString],
        signals: &mut StopSignals,
    ) -> Result<(), V3CommandError> {
        let revision = acquire(entry, Vec::new(), name, signals).await?;
        if command.is_empty() {
            return self.hold_until_interrupted(entry, signals).await;
        }
        let key = String::from_utf8_lossy(&entry.key()).into_owned();
        let variables = [("ETCD_LOCK_KEY", key), ("ETCD_LOCK_REV", revision.to_string())];
        let mut running = std::pin::pin!(watch::run(command, &variables));
        let mut expired = std::pin::pin!(entry.until_lost());
        let mut is_held = true;
        let status = loop {
            tokio::select! {
                status = &mut running => break status?,
                // Do not kill the command, because it may not be safe to stop it halfway.
                error = &mut expired, if is_held => {
                    print_stderr(format_args!("the lock is lost, but the command still runs: {error}"));
                    is_held = false;
                }
                // The terminal also sends the signal to the command. Keep the lock until the command exits.
                () = signals.next() => {}
            }
        };
        if status.success() { Ok(()) } else { Err(V3CommandError::Command { status }) }
    }

    /// Prints the key that this process holds, and keeps it until interrupted.
    async fn hold_until_interrupted(
        &mut self,
        entry: &QueueEntry,
        signals: &mut StopSignals,
    ) -> Result<(), V3CommandError> {
        let own = RangeRequest { key: entry.key().into(), ..RangeRequest::default() };
        let answer = self.client.range(own).await?;
        self.print(&answer)?;
        tokio::select! {
            error = entry.until_lost() => Err(error),
            () = signals.next() => Ok(()),
        }
    }

    /// Campaigns for leadership and keeps it until interrupted. With `--listen`, prints each leader instead.
    pub(super) async fn elect(&mut self, args: ElectArgs) -> Result<(), V3CommandError> {
        let invalid = |text: &str| Err(V3CommandError::Arguments(text.to_owned()));
        let Some(name) = args.name else {
            return invalid("elect takes one election name argument and an optional proposal argument");
        };
        let mut signals = StopSignals::new()?;
        let proposal = match (args.proposal, args.listen) {
            (None, false) => return invalid("no proposal argument but -l not set"),
            (Some(_), true) => return invalid("proposal given but -l is set"),
            (Some(proposal), false) => proposal,
            (None, true) => {
                let name = name.into_vec();
                return tokio::select! {
                    result = self.observe(&name) => result,
                    () = signals.next() => Ok(()),
                };
            }
        };
        let entry = QueueEntry::with_lease(&self.client, &name.clone().into_vec(), ELECTION_TTL_S).await?;
        let result = match acquire(&entry, proposal.into_vec(), &name, &mut signals).await {
            Ok(_) => self.hold_until_interrupted(&entry, &mut signals).await,
            Err(error) => Err(error),
        };
        let released = entry.leave().await;
        result.and(released.map_err(V3CommandError::from))
    }

    /// Prints each new leader, and each change to the leader's proposal.
    async fn observe(&mut self, name: &[u8]) -> Result<(), V3CommandError> {
        let prefix = queue::prefix(name);
        let mut outage = OutageNotice::default();
        loop {
            let answer = self.client.range(queue::first_by_creation(&prefix, SortOrder::Ascend)).await?;
            let header = answer.header;
            let leader = answer.kvs.into_iter().next();
            let mut request = WatchCreateRequest {
                key: prefix.clone().into(),
                range_end: end_of_prefix(&prefix).into(),
                start_revision: header.map_or(0, |header| header.revision) + 1,
                ..WatchCreateRequest::default()
            };
            let has_leader = leader.is_some();
            if let Some(kv) = leader {
                request.key = kv.key.clone();
                request.range_end = Vec::new().into();
                self.print(&RangeResponse { header, kvs: vec![kv], ..RangeResponse::default() })?;
            }
            let mut changes = self.client.watch(request);
            // Watch until the leader's key is deleted or, if there is no leader, until a candidate appears.
            'term: loop {
                let answer = match watch::next(&mut changes, &mut outage).await {
                    Err(error) if error.is_compacted() => break,
                    answer => answer?,
                };
                for event in answer.events {
                    if !has_leader || event.r#type() == EventType::Delete {
                        break 'term;
                    }
                    let kvs = event.kv.into_iter().collect();
                    self.print(&RangeResponse { header: answer.header, kvs, ..RangeResponse::default() })?;
                }
            }
        }
    }
}

/// Waits until the entry is at the head of its queue, and returns the store's revision at that point.
async fn acquire(
    entry: &QueueEntry,
    value: Vec<u8>,
    name: &OsString,
    signals: &mut StopSignals,
) -> Result<i64, V3CommandError> {
    tokio::select! {
        revision = entry.wait(value) => Ok(revision?),
        error = entry.until_lost() => Err(error),
        () = signals.next() => {
            Err(V3CommandError::Interrupted(format!("while another client holds {}", name.to_string_lossy())))
        },
    }
}

/// A listener for SIGINT and SIGTERM.
pub(super) struct StopSignals {
    interrupt: Signal,
    terminate: Signal,
}

impl StopSignals {
    /// Installs the signal handlers. From then on, these signals no longer terminate the process.
    pub(super) fn new() -> io::Result<Self> {
        let interrupt = signal(SignalKind::interrupt())?;
        let terminate = signal(SignalKind::terminate())?;
        Ok(Self { interrupt, terminate })
    }

    /// Waits for the next signal.
    pub(super) async fn next(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }
}
