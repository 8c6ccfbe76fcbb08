//! Terminal output of a command that changes hosts: check findings, the plan, and one line per step with the
//! elapsed time. With `-o json`, the output is collected and printed at the end as one object.

#![expect(clippy::disallowed_methods, reason = "this I/O module reads the clock")]

use std::{
    collections::BTreeMap,
    io::{self, IsTerminal as _, Write},
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Instant,
};

use cli_common::{
    exit::Exit,
    output::{OutputFormat, print_json},
    section::plural,
    shortfall::Shortfalls,
};
use serde::Serialize;
use serde_json::Value;
use store_client::Printable;

use crate::finding::{Finding, merged};

/// Reports a command's progress as text or JSON, and prompts for confirmation.
pub struct Screen {
    started: Instant,
    is_json: bool,
    /// The report so far. `None` if text is printed at once.
    report: Option<Mutex<Report>>,
    /// Whether the terminal's last line is a progress message, which the next output overwrites.
    shows_progress: AtomicBool,
    /// The time at which the latest inspection of the hosts started.
    checks_begun: Mutex<Instant>,
    has_failed: AtomicBool,
    uses_stderr: bool,
    pub shortfalls: Shortfalls,
}

/// The object that `-o json` prints.
#[derive(Debug, Default, Serialize)]
struct Report {
    hosts_reached: usize,
    findings: Vec<Finding>,
    /// The cluster that the plan changes.
    #[serde(skip_serializing_if = "Option::is_none")]
    cluster: Option<String>,
    /// The lines of the plan.
    to_do: Vec<String>,
    steps: Vec<Step>,
    notes: Vec<String>,
    /// The output of `cli health` and `cli ping-mesh`.
    #[serde(flatten)]
    answers: BTreeMap<&'static str, Value>,
}

#[derive(Debug, Serialize)]
struct Step {
    seconds: f64,
    text: String,
}

impl Screen {
    pub fn new(format: OutputFormat) -> Self {
        let is_json = format == OutputFormat::Json;
        let report = is_json.then(Mutex::default);
        let started = Instant::now();
        let [shows_progress, has_failed] = [false; 2].map(AtomicBool::new);
        Self {
            started,
            is_json,
            report,
            shows_progress,
            checks_begun: Mutex::new(started),
            has_failed,
            uses_stderr: false,
            shortfalls: Shortfalls::default(),
        }
    }

    /// Returns a screen for a command whose standard output belongs to another program.
    pub fn on_stderr() -> Self {
        Self { uses_stderr: true, ..Self::new(OutputFormat::Simple) }
    }

    fn output(&self) -> Box<dyn Write> {
        if self.uses_stderr { Box::new(io::stderr()) } else { Box::new(io::stdout()) }
    }

    /// Creates a screen for tests, which keeps the output of either format for [`Self::take_lines`].
    pub fn recording(format: OutputFormat) -> Self {
        Self { report: Some(Mutex::default()), ..Self::new(format) }
    }

    pub fn is_json(&self) -> bool {
        self.is_json
    }

    /// Prints `text`, or, for JSON output, calls `record` to add it to the report.
    fn emit(&self, text: &str, record: impl FnOnce(&mut Report)) {
        if let Some(report) = &self.report {
            return record(&mut report.lock().unwrap_or_else(PoisonError::into_inner));
        }
        let mut out = self.output();
        if self.shows_progress.swap(false, Ordering::Relaxed) {
            let _ = write!(out, "\r\x1b[K");
        }
        // A closed pipe must not stop the work on the hosts. The text includes names and errors from hosts,
        // so it is sanitized.
        let _ = writeln!(Printable::text(out), "{text}");
    }

    /// Prints lines as they are.
    pub fn print(&self, text: &str) {
        self.emit(text, |report| report.notes.push(text.to_owned()));
    }

    /// Prints the plan. `cluster` says which cluster it changes.
    pub fn print_plan(&self, cluster: &str, text: &str) {
        self.emit(&format!("cluster {cluster}\nto do\n{}", text.trim_end()), |report| {
            report.cluster = Some(cluster.to_owned());
            report.to_do.extend(text.lines().map(|line| line.trim().to_owned()));
        });
    }

    /// Prints that a step is done.
    pub fn step(&self, text: &str) {
        let seconds = self.started.elapsed().as_secs_f64();
        let step = Step { seconds: (seconds * 10.0).round() / 10.0, text: text.to_owned() };
        self.emit(&format!("[{seconds:5.1} s] {text}"), |report| report.steps.push(step));
    }

    /// Prints a failure that no later step depends on. The command continues, but exits with code 1.
    pub fn fail(&self, text: &str) {
        self.step(text);
        self.has_failed.store(true, Ordering::Relaxed);
    }

    pub fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::Relaxed)
    }

    /// Returns the exit code of a command, which is no success after a failure or a shortfall.
    pub fn conclude(&self, exit: Exit) -> Exit {
        if exit != Exit::Success {
            return exit;
        }
        if self.has_failed() {
            return Exit::Failure;
        }

        let Some(line) = self.shortfalls.failure() else { return Exit::Success };
        self.print(&line);
        Exit::Failure
    }

    pub fn begin_checks(&self) {
        *self.checks_begun.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
    }

    /// On a terminal, shows what the command is waiting for. The next line overwrites it.
    pub fn progress(&self, text: &str) {
        let is_terminal =
            if self.uses_stderr { io::stderr().is_terminal() } else { io::stdout().is_terminal() };
        if self.report.is_none() && is_terminal {
            let mut out = self.output();
            self.shows_progress.store(true, Ordering::Relaxed);
            let _ = write!(out, "\r\x1b[K")
                .and_then(|()| write!(Printable::text(&mut out), "          {text}..."));
            let _ = out.flush();
        }
    }

    /// Prints the output of a diagnostic command such as `cli health`, or adds it to the JSON report under
    /// `name`.
    pub fn print_diagnostic(&self, name: &'static str, text: &str) {
        let value = || serde_json::from_str(text).unwrap_or_else(|_| text.trim().into());
        self.emit(text.trim_end(), |report| {
            report.answers.insert(name, value());
        });
    }

    /// Prints how many hosts were inspected, and the findings.
    pub fn print_check_results(&self, hosts: usize, findings: &[Finding]) {
        let seconds =
            self.checks_begun.lock().unwrap_or_else(PoisonError::into_inner).elapsed().as_secs_f64();
        let lines = merged(findings);
        let problems = lines.iter().filter(|finding| finding.is_problem).count();
        let warnings = lines.len() - problems;
        let mut text = format!("{} reached and checked in {seconds:.0} s", plural(hosts, "host"));
        for (number, name) in [(problems, "problem"), (warnings, "warning")] {
            if number > 0 {
                text = format!("{text}, {}", plural(number, name));
            }
        }
        self.emit(&text, |report| report.hosts_reached = hosts);
        let (problem_findings, warning_findings): (Vec<_>, Vec<_>) =
            findings.iter().partition(|finding| finding.is_problem);
        self.print_findings(problem_findings.into_iter().chain(warning_findings));
    }

    /// Prints the findings, one per line. Hosts with the same finding share a line, except in JSON.
    pub fn print_findings<'a>(&self, findings: impl IntoIterator<Item = &'a Finding>) {
        let findings =
            if self.report.is_some() { findings.into_iter().cloned().collect() } else { merged(findings) };
        for finding in findings {
            let text = format!("  {}: {}", finding.host, finding.text);
            self.emit(&text, |report| report.findings.push(finding));
        }
    }

    /// Returns whether the output is text, and standard input is a terminal.
    pub fn can_prompt(&self) -> bool {
        self.report.is_none() && io::stdin().is_terminal()
    }

    /// Prompts for confirmation, which accepts the shortfalls so far. Returns `None` if it cannot prompt.
    pub fn confirm(&self) -> io::Result<Option<bool>> {
        if !self.can_prompt() {
            return Ok(None);
        }
        let mut out = io::stdout();
        write!(out, "Continue? [y/N] ")?;
        out.flush()?;
        let mut line = String::new();
        io::stdin().read_line(&mut line)?;

        let is_confirmed = ["y", "yes"].contains(&line.trim().to_lowercase().as_str());
        if is_confirmed {
            self.shortfalls.confirm();
        }
        Ok(Some(is_confirmed))
    }

    /// Takes the lines that the report has gained since the last call.
    pub fn take_lines(&self) -> Vec<String> {
        let Some(report) = &self.report else { return Vec::new() };
        let Report { findings, to_do, steps, notes, .. } =
            std::mem::take(&mut *report.lock().unwrap_or_else(PoisonError::into_inner));
        let findings = findings.into_iter().map(|finding| format!("{}: {}", finding.host, finding.text));
        findings.chain(to_do).chain(steps.into_iter().map(|step| step.text)).chain(notes).collect()
    }

    /// Prints the JSON report, if there is one.
    pub fn finish(&self) -> io::Result<()> {
        let Some(report) = &self.report else { return Ok(()) };
        print_json(&mut io::stdout(), &*report.lock().unwrap_or_else(PoisonError::into_inner))
    }
}
