//! Turns the eBPF fast path on and off by writing the programs' settings, and adds its state to the status
//! report.
//!
//! The fast path is on while the host's configuration allows it, the reconciler's heartbeat is recent, and no
//! pause or packet capture is active.

#![expect(clippy::disallowed_methods, reason = "this I/O module reads the clock")]

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use nix::time::{ClockId, clock_gettime};
use overlay_bpf::shortcut::Settings;
use overlay_datapath::capture::Capture;
use overlay_datapath::kernel::shortcut::Programs;
use overlay_datapath::status::{Kind, Report, ShortcutReport, Source, TOO_BUSY};

use super::bare_ports::BarePorts;
use crate::host::kernel::device_counts;
use crate::host::system::mutex::lock;
use crate::problem::log_warn;

/// How long the programs keep learning flows after the reconciler's last heartbeat. They must then stop,
/// because overlayd would no longer notice changes such as traffic shaping at a port.
const TRUST: Duration = Duration::from_secs(2);

/// The result of the reconciler's latest check of the host.
#[derive(Debug, Clone, Default)]
pub(super) struct Findings {
    /// The settings, except for `learning_deadline` and `epoch`, which the switch fills in.
    pub(super) settings: Settings,
    /// The status without packet counts. `on` says whether the host's configuration allows the fast path.
    pub(super) report: ShortcutReport,
    /// The containers' ports that have no programs.
    pub(super) bare_ports: Vec<String>,
}

#[derive(Default)]
struct State {
    programs: Option<Arc<Programs>>,
    findings: Findings,
    bare_ports: BarePorts,
    /// When `findings` expire, on the monotonic clock that the programs use.
    trusted_until: Duration,
    paused_until: Option<Instant>,
    /// The settings that were last written to the programs.
    told: Settings,
}

/// Controls the fast path, and wraps the data path's status [`Source`] to add the fast path's status.
pub(super) struct Switch {
    inner: Arc<dyn Source>,
    /// The containers' MTU.
    mtu: u16,
    state: Mutex<State>,
}

/// Returns the time of the monotonic clock, which the programs also read.
fn now() -> Duration {
    clock_gettime(ClockId::CLOCK_MONOTONIC).map(Duration::from).unwrap_or_default()
}

impl Switch {
    /// Creates a switch that is off for the given reason.
    pub(super) fn new(inner: Arc<dyn Source>, reason: &str) -> Self {
        let switch = Self { mtu: inner.report().mtu, inner, state: Mutex::default() };
        switch.turn_off(reason);
        switch
    }

    pub(super) fn turn_off(&self, reason: &str) {
        let mut state = lock(&self.state);
        state.findings.report = ShortcutReport { reason: reason.to_owned(), ..ShortcutReport::default() };
        self.tell(&mut state, false);
    }

    /// Applies the reconciler's latest findings, and extends the learning deadline.
    pub(super) fn confirm(&self, programs: &Arc<Programs>, findings: Findings) {
        let mut state = lock(&self.state);
        (state.programs, state.findings, state.trusted_until) =
            (Some(Arc::clone(programs)), findings, now() + TRUST);
        self.count_bare_ports(&mut state);
        self.tell(&mut state, false);
    }

    /// Invalidates the flow cache, so that every flow is sampled again.
    pub(super) fn forget_ways(&self) {
        self.tell(&mut lock(&self.state), true);
    }

    fn count_bare_ports(&self, state: &mut State) {
        state.bare_ports.count(&state.findings.bare_ports, self.mtu, device_counts::read);
    }

    /// Returns why the fast path is temporarily off, even if the host's configuration allows it.
    fn hindrance(&self, state: &State) -> Option<&'static str> {
        if self.inner.capture().is_some_and(|capture| capture.is_on()) {
            Some("packets are being captured")
        } else if state.paused_until.is_some_and(|until| Instant::now() < until) {
            Some("it is paused")
        } else {
            (state.trusted_until <= now()).then_some(TOO_BUSY)
        }
    }

    /// Writes the settings to the programs. A new epoch invalidates all cached flows if `invalidate` is set,
    /// the fast path is off, or any setting other than the deadline has changed.
    fn tell(&self, state: &mut State, is_outdated: bool) {
        let Some(programs) = &state.programs else { return };
        let is_on = state.findings.report.on && self.hindrance(state).is_none();
        let learns_until = if is_on { u64::try_from(state.trusted_until.as_nanos()).unwrap_or(0) } else { 0 };
        let mut settings = Settings { learns_until, epoch: state.told.epoch, ..state.findings.settings };
        if is_outdated || !is_on || (Settings { learns_until, ..state.told }) != settings {
            settings.epoch = settings.epoch.wrapping_add(1);
        }
        match programs.tell(settings) {
            Ok(()) => state.told = settings,
            Err(error) => {
                log_warn(&format!(
                    "the fast path will turn off, because its settings cannot be written: {error}"
                ));
            }
        }
    }
}

impl Source for Switch {
    fn report(&self) -> Report {
        let mut report = self.inner.report();
        let mut state = lock(&self.state);
        // A pause or a capture may have ended just now.
        self.tell(&mut state, false);
        self.count_bare_ports(&mut state);
        let mut shortcut = state.findings.report.clone();
        if let Some(programs) = &state.programs {
            report.datapath = Kind::Rust;
            [shortcut.sent, shortcut.received] = programs.counted();
            shortcut.sent.ordinary += state.bare_ports.sent;
            shortcut.received.ordinary += state.bare_ports.received;
        }
        if let Some(hindrance) = self.hindrance(&state).filter(|_| shortcut.on) {
            (shortcut.on, shortcut.reason) = (false, hindrance.to_owned());
        }
        Report { shortcut: Some(shortcut), ..report }
    }

    fn capture(&self) -> Option<Arc<Capture>> {
        self.inner.capture()
    }

    fn capturing(&self) {
        self.forget_ways();
        self.inner.capturing();
    }

    fn pause_shortcut(&self, time: Duration) -> bool {
        let mut state = lock(&self.state);
        state.paused_until = Instant::now().checked_add(time);
        self.tell(&mut state, false);
        state.programs.is_some()
    }
}
