//! The result of a preflight check of `cli cluster`: a problem, which stops the command, or a warning.

use serde::Serialize;

/// The names of the checks that `--ignore` accepts.
pub const NAMES: [&str; 21] = [
    "clones", "address", "system", "taken", "space", "clock", "ports", "length", "network", "version",
    "package", "store", "leaving", "login", "kernel", "docker", "rights", "backup", "names", "timer",
    "clients",
];

/// A problem or warning that a check has found.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// The name of the check. For a problem it is one of [`NAMES`].
    pub check: &'static str,
    /// The host's name, or a phrase such as "all hosts".
    pub host: String,
    /// Whether it stops the command.
    pub is_problem: bool,
    /// Whether it stops the command even with `--ignore`.
    #[serde(skip)]
    pub is_fatal: bool,
    pub text: String,
}

impl Finding {
    pub fn problem(check: &'static str, host: &str, text: impl Into<String>) -> Self {
        debug_assert!(NAMES.contains(&check), "{check}");
        Self { check, host: host.to_owned(), is_problem: true, is_fatal: false, text: text.into() }
    }

    pub fn fatal(check: &'static str, host: &str, text: impl Into<String>) -> Self {
        Self { is_fatal: true, ..Self::problem(check, host, text) }
    }

    pub fn warning(check: &'static str, host: &str, text: impl Into<String>) -> Self {
        Self { check, host: host.to_owned(), is_problem: false, is_fatal: false, text: text.into() }
    }
}

/// Joins the findings that differ only in their host.
pub fn merged<'a>(findings: impl IntoIterator<Item = &'a Finding>) -> Vec<Finding> {
    let mut merged: Vec<Finding> = Vec::new();
    for finding in findings {
        let is_same = |other: &Finding| *other == Finding { host: other.host.clone(), ..finding.clone() };
        match merged.iter().position(is_same) {
            Some(same) => merged[same].host.extend([", ", finding.host.as_str()]),
            None => merged.push(finding.clone()),
        }
    }
    merged
}
