//! Lets packets wait while overlayd starts anew: the queues of the device and the sockets stay open, and the next data path goes on
//! with what has come meanwhile, in its order. Between two processes the service manager has them: systemd does that for units with
//! `FileDescriptorStoreMax=`, until they are stopped; others close them at once.
//!
//! It has them also while the data path runs, because who crashes gives nothing away. So whoever wants to open the device or the port again
//! [closes](Waiting::close) them there first.

#![expect(clippy::disallowed_methods, reason = "a shell: it reads the clock to say since when packets wait")]

use std::io::pipe;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use overlay_datapath::kernel::wait;
use sd_notify::NotifyState::Custom;
use tracing::{debug, info};

use crate::host::system::mutex::lock;
use crate::host::system::service_manager::{self, tell};

/// The service manager's names for the files of one data path.
#[derive(Debug, Clone, Copy)]
struct Names {
    /// While it runs.
    running: &'static str,
    /// Afterwards, before the time since when packets wait, in milliseconds since 1970.
    waiting: &'static str,
}

impl Default for Names {
    fn default() -> Self {
        NAMES[0]
    }
}

/// Of a network's data path, and of the second one if it has two address families.
const NAMES: [Names; 2] = [
    Names { running: "weft-running", waiting: "weft-waiting-" },
    Names { running: "weft-second-running", waiting: "weft-second-waiting-" },
];
/// After so long nobody waits for them any more: name resolution has asked again, and TCP has sent again several times.
const TOO_OLD: Duration = Duration::from_secs(5);
/// How long the service manager may take to close files.
const MANAGER: Duration = Duration::from_secs(5);

/// What the last data path has left, if there is anything.
#[derive(Debug, Clone, Default)]
pub struct Waiting(Arc<Mutex<WaitingState>>);

#[derive(Debug, Default)]
struct WaitingState {
    left: Option<Left>,
    /// The name under which the service manager has files of the device and the port.
    kept_as: Option<String>,
    names: Names,
}

#[derive(Debug)]
struct Left {
    files: Vec<OwnedFd>,
    since: SystemTime,
}

impl Waiting {
    /// What each data path of the process before this one has left among the service manager's `files`.
    pub fn inherited(files: &mut Vec<(OwnedFd, String)>) -> [Self; 2] {
        NAMES.map(|names| Self::of(names, files))
    }

    /// With those of `files` that have these names.
    fn of(names: Names, files: &mut Vec<(OwnedFd, String)>) -> Self {
        let now = SystemTime::now();
        let mut state = WaitingState { names, ..WaitingState::default() };
        let found = files.iter().find_map(|(_, name)| Some((name.clone(), names.since(name, now)?)));
        if let Some((name, since)) = found {
            let files = files.extract_if(.., |(_, of)| *of == name).map(|(file, _)| file).collect();
            (state.left, state.kept_as) = (Some(Left { files, since }), Some(name));
            // After a crash: this process may crash as well before it takes them, and the next one has to know how old they are.
            state.hand_over();
        }
        // This process may never come to open the device.
        if state.left.as_ref().is_some_and(|left| left.is_too_old(SystemTime::now())) {
            state.close();
        }
        Self(Arc::new(Mutex::new(state)))
    }

    /// Has the service manager keep these while the data path runs.
    pub(super) fn guard(&self, files: &[BorrowedFd<'_>]) {
        let mut state = lock(&self.0);
        let running = state.names.running.to_owned();
        state.keep(running, files);
    }

    /// Leaves these for the next data path.
    pub(super) fn leave(&self, files: Vec<OwnedFd>) {
        if !files.is_empty() {
            lock(&self.0).left = Some(Left { files, since: SystemTime::now() });
        }
    }

    /// Has `adopt` take over what was left. If there is nothing, or it is too old or does not fit, the device and the port are free when
    /// this returns.
    pub(super) fn take<T>(&self, adopt: impl FnOnce(Vec<OwnedFd>) -> anyhow::Result<T>) -> Option<T> {
        self.take_at(SystemTime::now(), adopt)
    }

    fn take_at<T>(
        &self,
        now: SystemTime,
        adopt: impl FnOnce(Vec<OwnedFd>) -> anyhow::Result<T>,
    ) -> Option<T> {
        let mut state = lock(&self.0);
        let adopted = state.left.take_if(|left| !left.is_too_old(now)).map(|left| adopt(left.files));
        match adopted {
            Some(Ok(adopted)) => {
                info!("carrying the packets that have waited during the restart");
                return Some(adopted);
            }
            Some(Err(why)) => info!("dropping the packets that have waited during the restart: {why}"),
            None => {}
        }
        state.close();
        None
    }

    /// Closes what was left, and what the service manager has. The device and the port are free when this returns, unless a data path
    /// runs.
    pub(super) fn close(&self) {
        lock(&self.0).close();
    }

    /// Closes what is left now, if nobody takes it in time: other networks of this host may need the port.
    pub async fn close_when_too_old(self) {
        let Some(since) = lock(&self.0).left.as_ref().map(|left| left.since) else { return };
        tokio::time::sleep(TOO_OLD).await;
        let mut state = lock(&self.0);
        // A data path of this process may have left newer ones just now.
        if state.left.as_ref().is_some_and(|left| left.since == since) {
            state.close();
        }
    }

    /// Gives what was left to the service manager, for the next process. This one is about to end.
    pub fn hand_over(&self) {
        lock(&self.0).hand_over();
    }
}

impl WaitingState {
    /// Has the service manager keep these, and nothing else.
    fn keep(&mut self, name: String, files: &[BorrowedFd<'_>]) {
        // First: systemd passes over a file that it has already.
        if let Some(before) = &self.kept_as {
            service_manager::close(before);
        }
        service_manager::keep(&name, files);
        self.kept_as = Some(name);
    }

    fn hand_over(&mut self) {
        let Some(Left { files, since }) = self.left.take() else { return self.close() };
        let name = self.names.waiting_since(since);
        if self.kept_as.as_ref() != Some(&name) {
            self.keep(name, &files.iter().map(AsFd::as_fd).collect::<Vec<_>>());
        }
        self.left = Some(Left { files, since });
    }

    fn close(&mut self) {
        self.left = None;
        // Waits until that is done: the service manager closes the pipe that comes last.
        let Some(name) = self.kept_as.take().filter(|_| service_manager::is_there()) else { return };
        service_manager::close(&name);
        let waited = pipe().and_then(|(ours, its)| {
            tell(&[Custom("BARRIER=1")], &[its.as_fd()])?;
            drop(its);
            wait::readable(&[ours.as_fd()], MANAGER)
        });
        if let Err(error) = waited {
            debug!("whether the service manager has closed its files cannot be found out: {error}");
        }
    }
}

impl Left {
    fn is_too_old(&self, now: SystemTime) -> bool {
        // Also when the clock was set back.
        now.duration_since(self.since).map_or(true, |age| age > TOO_OLD)
    }
}

impl Names {
    fn waiting_since(self, since: SystemTime) -> String {
        let since = since.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        format!("{}{}", self.waiting, since.as_millis())
    }

    /// Since when packets wait in files of this name. After a crash nobody knows, but this process has been started soon after it.
    fn since(self, name: &str, now: SystemTime) -> Option<SystemTime> {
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
    fn a_name_tells_since_when_packets_wait() {
        let [then, now] = [1_700_000_000_123, 1_800_000_000_456]
            .map(|ms| SystemTime::UNIX_EPOCH + Duration::from_millis(ms));
        for (names, others) in [(NAMES[0], NAMES[1]), (NAMES[1], NAMES[0])] {
            assert_eq!(names.since(&names.waiting_since(then), now), Some(then));
            assert_eq!(names.since(names.running, now), Some(now));
            for other in ["weft", names.waiting, "weft-waiting-x", "stored", "", others.running] {
                assert_eq!(names.since(other, now), None, "{other:?}");
            }
            assert_eq!(names.since(&others.waiting_since(then), now), None);
        }
    }

    #[test]
    fn what_has_waited_too_long_is_closed() {
        let (waiting, now) = (Waiting::default(), SystemTime::now());
        let leave = |age| {
            let (read, write) = pipe().expect("a pipe");
            lock(&waiting.0).left = Some(Left { files: vec![write.into()], since: now - age });
            read
        };
        let _fresh = leave(Duration::from_secs(1));
        assert_eq!(waiting.take_at(now, |files| Ok(files.len())), Some(1));
        assert_eq!(waiting.take_at(now, |files| Ok(files.len())), None, "once");
        for (age, adopted) in
            [(TOO_OLD * 2, Ok(())), (Duration::ZERO, Err(anyhow::anyhow!("it does not fit")))]
        {
            let mut read = leave(age);
            assert_eq!(waiting.take_at(now, |_| adopted), None);
            let end = std::io::Read::read(&mut read, &mut [0]).expect("the end of the pipe");
            assert_eq!(end, 0, "somebody has it open");
        }
    }

    /// Another network of the host may need the port.
    #[tokio::test(start_paused = true)]
    async fn what_nobody_takes_is_closed_after_a_while() {
        let waiting = Waiting::default();
        let (mut read, write) = pipe().expect("a pipe");
        waiting.leave(vec![write.into()]);
        waiting.clone().close_when_too_old().await;
        assert_eq!(std::io::Read::read(&mut read, &mut [0]).expect("the end of the pipe"), 0);
    }

    /// As when overlayd is restarted just so long after its start.
    #[tokio::test(start_paused = true)]
    async fn what_is_left_later_is_not_closed_in_place_of_what_was_taken() {
        for was_inherited in [false, true] {
            let waiting = Waiting::default();
            lock(&waiting.0).left =
                was_inherited.then_some(Left { files: vec![], since: SystemTime::UNIX_EPOCH });
            tokio::join!(waiting.clone().close_when_too_old(), async {
                tokio::time::sleep(TOO_OLD / 2).await;
                waiting.leave(vec![pipe().expect("a pipe").1.into()]);
            });
            assert!(lock(&waiting.0).left.is_some(), "{was_inherited}");
        }
    }
}
