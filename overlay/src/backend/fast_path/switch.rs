//! Turns the eBPF fast path on and off by writing the programs' settings, and adds its state to the status
//! report.
//!
//! The fast path is on while the host's configuration allows it, the reconciler's heartbeat is recent, and no
//! pause or packet capture is active.

#![expect(clippy::disallowed_methods, reason = "this I/O module reads the clock")]

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use nix::time::{ClockId, clock_gettime};
use overlay_bpf::fast_path::Settings;
use overlay_datapath::capture::Capture;
use overlay_datapath::kernel::fast_path::Programs;
use overlay_datapath::status::{FastPathReport, Kind, Report, Source, TOO_BUSY};
use tokio::sync::Notify;

use super::flow_cache::FlowCacheMeter;
use super::idle::Pace;
use super::unattached_ports::UnattachedPorts;
use crate::host::kernel::device_counts;
use crate::host::system::mutex::lock;
use crate::problem::log_warn;

/// The result of the reconciler's latest check of the host.
#[derive(Debug, Clone, Default)]
pub(super) struct Findings {
    /// The settings, except for the deadlines and `epoch`, which the switch fills in.
    pub(super) settings: Settings,
    /// The status without packet counts. `on` says whether the host's configuration allows the fast path.
    pub(super) report: FastPathReport,
    /// The containers' ports that have no programs.
    pub(super) unattached_ports: Vec<String>,
    pub(super) pace: Pace,
}

#[derive(Default)]
struct State {
    programs: Option<Arc<Programs>>,
    findings: Findings,
    unattached_ports: UnattachedPorts,
    flow_cache: FlowCacheMeter,
    /// Whether the host uses the kernel's path, as opposed to a fast path that is configured but off.
    is_declined: bool,
    /// When `findings` expire, on the monotonic clock that the programs use.
    valid_until: Duration,
    paused_until: Option<Instant>,
    /// The settings that were last written to the programs.
    written: Settings,
}

/// Controls the fast path, and wraps the data path's status [`Source`] to add the fast path's status.
pub(super) struct Switch {
    inner: Arc<dyn Source>,
    /// The containers' MTU.
    mtu: u16,
    state: Mutex<State>,
    /// Tells the reconciler on an idle host that somebody is reading its findings.
    pub(super) report_requested: Notify,
}

/// Returns the time of the monotonic clock, which the programs also read.
fn now() -> Duration {
    clock_gettime(ClockId::CLOCK_MONOTONIC).map_or_default(Duration::from)
}

impl Switch {
    /// Creates a switch that is off.
    pub(super) fn new(inner: Arc<dyn Source>, max_flows: u32) -> Self {
        let state = State { flow_cache: FlowCacheMeter::new(max_flows), ..State::default() };
        Self { mtu: inner.report().mtu, inner, state: Mutex::new(state), report_requested: Notify::new() }
    }

    pub(super) fn turn_off(&self, reason: &str) {
        let mut state = lock(&self.state);
        state.findings.report = FastPathReport { reason: reason.to_owned(), ..FastPathReport::default() };
        self.write_settings(&mut state, false);
    }

    /// Turns the fast path off, and reports the host as one that has none.
    pub(super) fn decline(&self, reason: &str) {
        lock(&self.state).is_declined = true;
        self.turn_off(reason);
    }

    /// Applies the reconciler's latest findings, and extends the programs' deadlines.
    pub(super) fn publish(&self, programs: &Arc<Programs>, findings: Findings) {
        let mut state = lock(&self.state);
        state.programs = Some(Arc::clone(programs));
        state.findings = findings;
        state.is_declined = false;
        state.valid_until = now() + state.findings.pace.heartbeat_timeout();
        state.flow_cache.record(now(), programs.flow_uses());
        self.count_unattached_ports(&mut state);
        self.write_settings(&mut state, false);
    }

    fn count_unattached_ports(&self, state: &mut State) {
        state.unattached_ports.count(&state.findings.unattached_ports, self.mtu, device_counts::read);
    }

    /// Returns why the fast path is temporarily off, even if the host's configuration allows it.
    fn suspension_reason(&self, state: &State) -> Option<&'static str> {
        if self.inner.capture().is_some_and(|capture| capture.is_on()) {
            Some("packets are being captured")
        } else if state.paused_until.is_some_and(|until| Instant::now() < until) {
            Some("it is paused")
        } else {
            (state.valid_until <= now()).then_some(TOO_BUSY)
        }
    }

    /// Writes the settings to the programs. A new epoch invalidates all cached flows if `invalidate` is set,
    /// the fast path is off, or any setting other than the deadlines has changed.
    fn write_settings(&self, state: &mut State, invalidate: bool) {
        let Some(programs) = &state.programs else { return };
        let is_on = state.findings.report.on && self.suspension_reason(state).is_none();
        let monitoring_deadline =
            if is_on { u64::try_from(state.valid_until.as_nanos()).unwrap_or(0) } else { 0 };
        let learning_deadline = if state.findings.pace == Pace::Active { monitoring_deadline } else { 0 };
        let renewed = |settings| Settings { learning_deadline, monitoring_deadline, ..settings };
        let mut settings = Settings { epoch: state.written.epoch, ..renewed(state.findings.settings) };
        if invalidate || !is_on || renewed(state.written) != settings {
            settings.epoch = settings.epoch.wrapping_add(1);
        }
        match programs.write_settings(settings) {
            Ok(()) => state.written = settings,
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
        self.report_requested.notify_one();
        let mut report = self.inner.report();
        let mut state = lock(&self.state);
        if state.is_declined {
            return Report { fast_path_declined: Some(state.findings.report.reason.clone()), ..report };
        }

        // A pause or a capture may have ended just now.
        self.write_settings(&mut state, false);
        self.count_unattached_ports(&mut state);
        let mut fast_path = state.findings.report.clone();
        if let Some(programs) = &state.programs {
            report.datapath = Kind::Rust;
            [fast_path.sent, fast_path.received] = programs.counters();
            fast_path.flow_cache = Some(state.flow_cache.report);
            fast_path.sent.slow_path += state.unattached_ports.sent;
            fast_path.received.slow_path += state.unattached_ports.received;
        }
        if let Some(suspension_reason) = self.suspension_reason(&state).filter(|_| fast_path.on) {
            fast_path.on = false;
            fast_path.reason = suspension_reason.to_owned();
        }
        Report { fast_path: Some(fast_path), ..report }
    }

    fn capture(&self) -> Option<Arc<Capture>> {
        self.inner.capture()
    }

    fn on_capture_started(&self) {
        self.invalidate_flows();
        self.inner.on_capture_started();
    }

    fn invalidate_flows(&self) {
        self.write_settings(&mut lock(&self.state), true);
    }

    fn pause_fast_path(&self, time: Duration) -> bool {
        let mut state = lock(&self.state);
        state.paused_until = Instant::now().checked_add(time);
        self.write_settings(&mut state, false);
        state.programs.is_some() && !state.is_declined
    }
}
