//! The disk alarm: whether this member accepts writes, and if not, why.
//!
//! [`super::disk_space`] measures the free space and sets the alarm. The Raft and checkpoint threads wait
//! here for free space.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use weft_common::alarm::AlarmCause;

use crate::keyspace::v2::TreeOp;
use crate::keyspace::v3;
use crate::state_machine::{AlarmKind, Alarms, MEMORY_FULL, OVER_QUOTA, is_raised_by_client};
use crate::wire::command::Command;

/// The state of the disk alarm, shared by all threads.
#[derive(Default)]
pub struct DiskStatus {
    reasons: Mutex<Reasons>,
    /// The v3 keyspace exceeds its quota. This is replicated as an alarm too, but [`DiskStatus::refuses`]
    /// ignores it.
    is_over_quota: AtomicBool,
    accepts_deletes: AtomicBool,
    /// Whether a log write is waiting for free space.
    is_write_blocked: AtomicBool,
    /// The free bytes at the last measurement.
    pub free: Mutex<Option<u64>>,
    stopping: Mutex<bool>,
    stopped: Condvar,
}

/// Why there is an alarm.
#[derive(Default)]
struct Reasons {
    /// Free space is below the threshold.
    low: Option<Arc<str>>,
    /// A snapshot from the leader does not fit.
    snapshot: Option<Arc<str>>,
}

impl DiskStatus {
    /// Why this member accepts no writes; `None` without an alarm.
    pub fn alarm(&self) -> Option<Arc<str>> {
        let reasons = self.reasons.lock();
        reasons.low.as_ref().or(reasons.snapshot.as_ref()).cloned()
    }

    /// Returns the reason why this member refuses to propose `command`, if it does. During an alarm, it still
    /// publishes its name and URLs, so that it can serve reads. While the log has space, it also accepts
    /// deletes and compactions, which free space, and lease renewals, without which keys would be lost.
    pub fn refuses(&self, command: &Command) -> Option<Arc<str>> {
        let is_allowed = match command {
            Command::Publish { .. } => true,
            Command::V2(TreeOp::Delete { .. } | TreeOp::CompareAndDelete { .. }) => {
                self.accepts_deletes.load(Ordering::Relaxed)
            }
            Command::V3(request) => match &request.op {
                Some(
                    v3::request::V3Op::DeleteRange(_)
                    | v3::request::V3Op::Compact(_)
                    | v3::request::V3Op::RevokeLease(_)
                    | v3::request::V3Op::RenewLease(_),
                ) => self.accepts_deletes.load(Ordering::Relaxed),
                _ => false,
            },
            _ => false,
        };

        if is_allowed { None } else { self.alarm() }
    }

    /// Raises or clears the alarm for a snapshot that does not fit. Returns whether the alarm is new.
    pub fn set_snapshot_alarm(&self, why: Option<String>) -> bool {
        let mut reasons = self.reasons.lock();
        let is_new = reasons.snapshot.is_none() && why.is_some();
        reasons.snapshot = why.map(Into::into);
        is_new
    }

    /// Raises or clears the alarm for low disk space.
    pub(crate) fn set_low(&self, why: Option<Arc<str>>) {
        self.reasons.lock().low = why;
    }

    /// Sets whether the v3 keyspace exceeds its quota.
    pub(crate) fn set_over_quota(&self, is_over: bool) {
        self.is_over_quota.store(is_over, Ordering::Relaxed);
    }

    /// Whether writes are rejected for lack of disk space, or because of the quota.
    pub(crate) fn needs_space(&self) -> bool {
        self.is_low() || self.is_over_quota.load(Ordering::Relaxed)
    }

    /// Sets whether deletes are accepted during an alarm.
    pub(crate) fn allow_deletes(&self, allow: bool) {
        self.accepts_deletes.store(allow, Ordering::Relaxed);
    }

    /// Records that a log write has found the disk full and is waiting for space.
    pub(crate) fn record_disk_full(&self) {
        self.is_write_blocked.store(true, Ordering::SeqCst);
        self.allow_deletes(false);
    }

    /// Whether a write of the log waits for free space.
    pub(crate) fn is_write_blocked(&self) -> bool {
        self.is_write_blocked.load(Ordering::SeqCst)
    }

    /// Returns whether the log or a snapshot is waiting for free space. No checkpoint is written during that
    /// time.
    pub(crate) fn is_waiting_for_space(&self) -> bool {
        self.is_write_blocked() || self.reasons.lock().snapshot.is_some()
    }

    /// Records that all pending writes of the log have succeeded.
    pub fn record_write_succeeded(&self) {
        if self.is_write_blocked.load(Ordering::Relaxed) {
            self.is_write_blocked.store(false, Ordering::SeqCst);
        }
    }

    /// The command that raises or clears this member's replicated alarm, if `alarms` is out of date. A
    /// member has one `NOSPACE` alarm, which also reports that the data has filled its memory.
    pub fn pending_alarm(&self, me: u64, alarms: &Alarms, is_memory_full: bool) -> Option<Command> {
        let kind = AlarmKind::NoSpace;
        let mut local_alarm = self.alarm();
        // The disk comes first, because the others must know that this member may not write its log.
        if local_alarm.is_none() && is_memory_full {
            local_alarm = Some(MEMORY_FULL.into());
        }
        if local_alarm.is_none() && self.is_over_quota.load(Ordering::Relaxed) {
            local_alarm = Some(OVER_QUOTA.into());
        }

        let cause = |text: &str| AlarmCause::of(&kind.to_string(), text);
        let (raise, text) = match (local_alarm, alarms.get(me, kind)) {
            (Some(text), None) => (true, text.to_string()),
            // Only a client may clear a client's alarm. A full disk still rejects writes on this member, and
            // is replicated once the client has disarmed its alarm.
            (_, Some(replicated)) if is_raised_by_client(replicated) => return None,
            // The cause has changed. Clear the alarm, so that the next call raises it with the new cause.
            (Some(text), Some(replicated)) if cause(&text) != cause(replicated) => (false, String::new()),
            (None, Some(_)) => (false, String::new()),
            _ => return None,
        };
        Some(Command::Alarm { member: me, kind, raise, text })
    }

    /// Whether there is an alarm.
    pub fn is_low(&self) -> bool {
        self.alarm().is_some()
    }

    /// Wakes all threads that wait for free space, because this member is stopping.
    pub fn stop(&self) {
        *self.stopping.lock() = true;
        self.stopped.notify_all();
    }

    /// Sleeps for `time`. Returns `false` if this member is stopping.
    pub fn wait(&self, time: Duration) -> bool {
        let mut stopping = self.stopping.lock();
        if !*stopping {
            self.stopped.wait_for(&mut stopping, time);
        }
        !*stopping
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use crate::state_machine::membership::{Member, Membership};
    use crate::state_machine::{Machine, Position, RAISED_BY_CLIENT, RAISED_WITHOUT_MEMBER};
    use crate::wire::command::{CommandWithId, RequestId};

    #[test]
    fn alarm_is_proposed_until_replicated_and_rejects_writes() {
        let status = DiskStatus::default();
        let member = Member::bootstrap("n1", &["http://localhost:2380".to_owned()], "t");
        let me = member.id;
        let mut machine = Machine::bootstrap(Membership::bootstrap(vec![member]));
        assert_eq!(status.pending_alarm(me, &machine.alarms, false), None);
        status.reasons.lock().low = Some("full".into());
        let raise = status.pending_alarm(me, &machine.alarms, false).unwrap();
        assert!(status.refuses(&Command::Sync { now_ns: 1 }).is_some());
        let publish = Command::Publish { member: me, name: String::new(), client_urls: Vec::new() };
        assert_eq!(status.refuses(&publish), None);
        let mut apply = |command| {
            let position = Position { index: machine.applied.index + 1, term: 1 };
            let entry = CommandWithId { id: RequestId { member: 0, number: 0 }, command };
            machine.apply(position, &entry.encode()).unwrap();
            machine.alarms.clone()
        };
        let alarms = apply(raise.clone());
        assert_eq!(alarms.get(me, AlarmKind::NoSpace), Some("full"));
        assert_eq!(status.pending_alarm(me, &alarms, false), None);
        status.reasons.lock().low = None;
        assert_eq!(status.refuses(&raise), None);
        let alarms = apply(status.pending_alarm(me, &alarms, false).unwrap());
        assert!(alarms.is_empty());
        assert_eq!(status.pending_alarm(me, &alarms, false), None);

        // An exceeded quota is replicated too, but v2 clients are still served.
        status.set_over_quota(true);
        let alarms = apply(status.pending_alarm(me, &alarms, false).unwrap());
        assert!(alarms.is_over_quota() && !status.is_low());
        assert_eq!(status.refuses(&Command::Sync { now_ns: 1 }), None);
        // A full disk takes precedence over the quota in the replicated alarm.
        status.reasons.lock().low = Some("full".into());
        let alarms = apply(status.pending_alarm(me, &alarms, false).unwrap());
        let alarms = apply(status.pending_alarm(me, &alarms, false).unwrap());
        assert!(alarms.is_disk_full(me) && status.pending_alarm(me, &alarms, false).is_none());
        status.reasons.lock().low = None;
        let alarms = apply(status.pending_alarm(me, &alarms, false).unwrap());
        let alarms = apply(status.pending_alarm(me, &alarms, false).unwrap());
        assert!(alarms.is_over_quota());
        status.set_over_quota(false);
        assert!(apply(status.pending_alarm(me, &alarms, false).unwrap()).is_empty());

        // A full disk replaces a full memory in the replicated alarm, until there is space again.
        let mut alarms = apply(status.pending_alarm(me, &Alarms::default(), true).unwrap());
        for (low, text) in [(Some("full".into()), "full"), (None, MEMORY_FULL)] {
            status.set_low(low);
            alarms = apply(status.pending_alarm(me, &alarms, true).unwrap());
            alarms = apply(status.pending_alarm(me, &alarms, true).unwrap());
            assert_eq!(alarms.get(me, AlarmKind::NoSpace), Some(text));
            assert_eq!(status.pending_alarm(me, &alarms, true), None);
        }
        assert!(apply(status.pending_alarm(me, &alarms, false).unwrap()).is_empty());

        // A client's alarm outlasts a full disk.
        for text in [RAISED_BY_CLIENT, RAISED_WITHOUT_MEMBER] {
            let by_client =
                |raise| Command::Alarm { member: me, kind: AlarmKind::NoSpace, raise, text: text.to_owned() };
            let alarms = apply(by_client(true));
            for low in [None, Some("full".into())] {
                status.set_low(low);
                assert_eq!(status.pending_alarm(me, &alarms, false), None);
            }
            assert_eq!(status.pending_alarm(me, &apply(by_client(false)), false).as_ref(), Some(&raise));
        }
    }

    #[test]
    fn snapshot_that_does_not_fit_raises_the_alarm_independently() {
        let status = DiskStatus::default();
        assert!(
            status.set_snapshot_alarm(Some("no room for it".into())),
            "the alarm must be reported as new"
        );
        assert!(!status.set_snapshot_alarm(Some("still none".into())));
        assert_eq!(status.alarm().as_deref(), Some("still none"));
        status.reasons.lock().low = Some("full".into());
        assert_eq!(status.alarm().as_deref(), Some("full"));
        status.reasons.lock().low = None;
        assert!(!status.set_snapshot_alarm(None));
        assert!(!status.is_low());
    }
}
