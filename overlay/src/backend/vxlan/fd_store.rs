//! Keeps the TAP queues and UDP sockets of the user-space data path open while overlayd restarts. Packets
//! queue up in the kernel, and the next data path processes them in order. Between two processes, the service
//! manager holds the descriptors: systemd stores them for units with `FileDescriptorStoreMax=` until the unit
//! is stopped. Otherwise they are closed immediately.
//!
//! The service manager also holds the descriptors while the data path runs, because a process that crashes
//! cannot hand them over. Callers must therefore [close](FdStore::close) the stored descriptors before they
//! reopen the device or the port.

#![expect(
    clippy::disallowed_methods,
    reason = "this I/O module reads the clock to track how long packets have been queued"
)]

use std::io::pipe;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use overlay_datapath::kernel::wait;
use sd_notify::NotifyState::Custom;
use tracing::{debug, info};

use crate::host::system::mutex::lock;
use crate::host::system::service_manager::{self, notify};

/// The names under which the service manager stores the descriptors of one data path.
#[derive(Debug, Clone, Copy)]
struct FdNames {
    /// The name while the data path runs.
    running: &'static str,
    /// The name's prefix after the data path has stopped. The stop time follows, in milliseconds since the
    /// Unix epoch.
    waiting: &'static str,
}

impl Default for FdNames {
    fn default() -> Self {
        NAMES[0]
    }
}

/// The names for the primary data path, and for the IPv6 data path of a dual-stack network.
const NAMES: [FdNames; 2] = [
    FdNames { running: "weft-running", waiting: "weft-waiting-" },
    FdNames { running: "weft-second-running", waiting: "weft-second-waiting-" },
];
/// The age after which queued packets are useless: DNS clients have retried, and TCP has retransmitted
/// several times.
const MAX_AGE: Duration = Duration::from_secs(5);
/// How long to wait for the service manager to close descriptors.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// A shared handle to the descriptors, if any, that the previous data path left open.
#[derive(Debug, Clone, Default)]
pub struct FdStore(Arc<Mutex<FdStoreState>>);

#[derive(Debug, Default)]
struct FdStoreState {
    parked: Option<Parked>,
    /// The name under which the service manager currently stores the descriptors.
    stored_name: Option<String>,
    names: FdNames,
}

/// The descriptors of a stopped data path, and the time at which it stopped.
#[derive(Debug)]
struct Parked {
    files: Vec<OwnedFd>,
    since: SystemTime,
}

impl FdStore {
    /// Extracts the descriptors of the previous process's two data paths from the `files` that the service
    /// manager passed in.
    pub fn inherited(files: &mut Vec<(OwnedFd, String)>) -> [Self; 2] {
        NAMES.map(|names| Self::extract(names, files))
    }

    /// Creates a store from the entries of `files` that match `names`, and removes those entries.
    fn extract(names: FdNames, files: &mut Vec<(OwnedFd, String)>) -> Self {
        let now = SystemTime::now();
        let mut state = FdStoreState { names, ..FdStoreState::default() };
        let found =
            files.iter().find_map(|(_, name)| Some((name.clone(), names.parse_stop_time(name, now)?)));
        if let Some((name, since)) = found {
            let files = files.extract_if(.., |(_, fd_name)| *fd_name == name).map(|(file, _)| file).collect();
            state.parked = Some(Parked { files, since });
            state.stored_name = Some(name);
            // After a crash, add a timestamp to the name. This process may also crash before it adopts the
            // descriptors, and the next one needs their age.
            state.hand_over();
        }
        // Close expired descriptors now, because this process may never open the device.
        if state.parked.as_ref().is_some_and(|parked| parked.is_too_old(SystemTime::now())) {
            state.close();
        }
        Self(Arc::new(Mutex::new(state)))
    }

    /// Stores `files` with the service manager while the data path runs, so that they survive a crash.
    pub(super) fn store_running(&self, files: &[BorrowedFd<'_>]) {
        let mut state = lock(&self.0);
        let running = state.names.running.to_owned();
        state.store(running, files);
    }

    /// Keeps `files` open for the next data path.
    pub(super) fn park(&self, files: Vec<OwnedFd>) {
        if !files.is_empty() {
            lock(&self.0).parked = Some(Parked { files, since: SystemTime::now() });
        }
    }

    /// Passes the parked descriptors to `adopt`. If there are none, they are too old, or `adopt` rejects
    /// them, this releases the device and the port and returns `None`.
    pub(super) fn take<T>(&self, adopt: impl FnOnce(Vec<OwnedFd>) -> anyhow::Result<T>) -> Option<T> {
        self.take_at(SystemTime::now(), adopt)
    }

    fn take_at<T>(
        &self,
        now: SystemTime,
        adopt: impl FnOnce(Vec<OwnedFd>) -> anyhow::Result<T>,
    ) -> Option<T> {
        let mut state = lock(&self.0);
        let adopted =
            state.parked.take_if(|parked| !parked.is_too_old(now)).map(|parked| adopt(parked.files));
        match adopted {
            Some(Ok(adopted)) => {
                info!("forwarding the packets that were queued during the restart");
                return Some(adopted);
            }
            Some(Err(why)) => info!("dropping the packets that were queued during the restart: {why}"),
            None => {}
        }
        state.close();
        None
    }

    /// Closes the parked descriptors and the service manager's copies. The device and the port are free when
    /// this returns, unless a data path is running.
    pub(super) fn close(&self) {
        lock(&self.0).close();
    }

    /// Closes the currently parked descriptors unless they are adopted in time, because other networks on
    /// this host may need the port.
    pub async fn close_when_too_old(self) {
        let Some(since) = lock(&self.0).parked.as_ref().map(|parked| parked.since) else { return };
        tokio::time::sleep(MAX_AGE).await;
        let mut state = lock(&self.0);
        // A data path of this process may have parked newer descriptors in the meantime.
        if state.parked.as_ref().is_some_and(|parked| parked.since == since) {
            state.close();
        }
    }

    /// Stores the parked descriptors with the service manager for the next process. Called before this
    /// process exits.
    pub fn hand_over(&self) {
        lock(&self.0).hand_over();
    }
}

impl FdStoreState {
    /// Replaces the descriptors that the service manager stores with `files`.
    fn store(&mut self, name: String, files: &[BorrowedFd<'_>]) {
        // Remove the old entry first, because systemd ignores a descriptor that it already stores.
        if let Some(before) = &self.stored_name {
            service_manager::remove_stored_fds(before);
        }
        service_manager::store_fds(&name, files);
        self.stored_name = Some(name);
    }

    fn hand_over(&mut self) {
        let Some(Parked { files, since }) = self.parked.take() else { return self.close() };
        let name = self.names.parked_name(since);
        if self.stored_name.as_ref() != Some(&name) {
            self.store(name, &files.iter().map(AsFd::as_fd).collect::<Vec<_>>());
        }
        self.parked = Some(Parked { files, since });
    }

    fn close(&mut self) {
        self.parked = None;
        // The barrier waits for completion: the service manager closes the pipe after it has handled all
        // earlier messages.
        let Some(name) = self.stored_name.take().filter(|_| service_manager::is_present()) else { return };
        service_manager::remove_stored_fds(&name);
        let waited = pipe().and_then(|(reader, writer)| {
            notify(&[Custom("BARRIER=1")], &[writer.as_fd()])?;
            drop(writer);
            wait::readable(&[reader.as_fd()], CLOSE_TIMEOUT)
        });
        if let Err(error) = waited {
            debug!("cannot confirm that the service manager has closed the stored descriptors: {error}");
        }
    }
}

impl Parked {
    fn is_too_old(&self, now: SystemTime) -> bool {
        // If the clock was set back, the descriptors also count as too old.
        now.duration_since(self.since).map_or(true, |age| age > MAX_AGE)
    }
}

impl FdNames {
    fn parked_name(self, since: SystemTime) -> String {
        let since = since.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        format!("{}{}", self.waiting, since.as_millis())
    }

    /// Parses the data path's stop time from a descriptor name. After a crash the name has no timestamp, so
    /// this returns `now`: this process was started soon after the crash.
    fn parse_stop_time(self, name: &str, now: SystemTime) -> Option<SystemTime> {
        if name == self.running {
            return Some(now);
        }
        let since = name.strip_prefix(self.waiting)?.parse().ok()?;
        SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(since))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn descriptor_name_encodes_the_stop_time() {
        let [then, now] = [1_700_000_000_123, 1_800_000_000_456]
            .map(|ms| SystemTime::UNIX_EPOCH + Duration::from_millis(ms));
        for (names, others) in [(NAMES[0], NAMES[1]), (NAMES[1], NAMES[0])] {
            assert_eq!(names.parse_stop_time(&names.parked_name(then), now), Some(then));
            assert_eq!(names.parse_stop_time(names.running, now), Some(now));
            for other in ["weft", names.waiting, "weft-waiting-x", "stored", "", others.running] {
                assert_eq!(names.parse_stop_time(other, now), None, "{other:?}");
            }
            assert_eq!(names.parse_stop_time(&others.parked_name(then), now), None);
        }
    }

    #[test]
    fn expired_or_rejected_descriptors_are_closed() {
        let store = FdStore::default();
        let now = SystemTime::now();
        let park = |age| {
            let (read, write) = pipe().expect("a pipe");
            lock(&store.0).parked = Some(Parked { files: vec![write.into()], since: now - age });
            read
        };
        let _fresh = park(Duration::from_secs(1));
        assert_eq!(store.take_at(now, |files| Ok(files.len())), Some(1));
        assert_eq!(
            store.take_at(now, |files| Ok(files.len())),
            None,
            "the descriptors must be adopted only once"
        );
        for (age, adopted) in
            [(MAX_AGE * 2, Ok(())), (Duration::ZERO, Err(anyhow::anyhow!("it does not fit")))]
        {
            let mut read = park(age);
            assert_eq!(store.take_at(now, |_| adopted), None);
            let end = std::io::Read::read(&mut read, &mut [0]).expect("the end of the pipe");
            assert_eq!(end, 0, "the descriptor is still open");
        }
    }

    /// Another network of the host may need the port.
    #[tokio::test(start_paused = true)]
    async fn unadopted_descriptors_are_closed_after_the_timeout() {
        let store = FdStore::default();
        let (mut read, write) = pipe().expect("a pipe");
        store.park(vec![write.into()]);
        store.clone().close_when_too_old().await;
        assert_eq!(std::io::Read::read(&mut read, &mut [0]).expect("the end of the pipe"), 0);
    }

    /// This happens when overlayd is restarted about `MAX_AGE` after it started.
    #[tokio::test(start_paused = true)]
    async fn timeout_does_not_close_descriptors_parked_later() {
        for was_inherited in [false, true] {
            let store = FdStore::default();
            lock(&store.0).parked =
                was_inherited.then_some(Parked { files: vec![], since: SystemTime::UNIX_EPOCH });
            tokio::join!(store.clone().close_when_too_old(), async {
                tokio::time::sleep(MAX_AGE / 2).await;
                store.park(vec![pipe().expect("a pipe").1.into()]);
            });
            assert!(lock(&store.0).parked.is_some(), "{was_inherited}");
        }
    }
}
