//! Sums up the whole report of `cli health`, for its last line and its exit code. This module performs no
//! I/O.

use cli_common::section::{count, english_list};
use serde::Serialize;

use super::outage::CAUSES;
use crate::problem::{Code, Problems, Severity};

/// The problems that need attention, but do not show that anything in the cluster fails.
///
/// A missing report is among them because flanneld never sends one. A host that should have reported counts
/// as silent.
const RISKS: [Code; 12] = [
    Code::SlowDisk,
    Code::StoreMemory,
    Code::BackupOld,
    Code::VolumeBackupFailed,
    Code::VolumeBackupOverdue,
    Code::Certificate,
    Code::Clock,
    Code::ConfigUnknownKey,
    Code::ContainerOutside,
    Code::NoReport,
    Code::Unread,
    Code::UpgradeUnfinished,
];

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Verdict {
    Healthy,
    /// The store works, but something else fails.
    Degraded,
    Unhealthy,
}

/// Returns the verdict, and the line that states it. `silent` names the hosts that should report, but do not.
pub(super) fn evaluate<'a>(
    is_store_healthy: bool,
    silent: &[String],
    sections: impl Iterator<Item = &'a Problems>,
) -> (Verdict, String) {
    if !is_store_healthy {
        return (Verdict::Unhealthy, "cluster is unhealthy".to_owned());
    }

    let sections: Vec<&Problems> = sections.collect();
    let has_failure = sections.iter().any(|problems| problems.has_failure());
    let mut others = Vec::new();
    for (code, subjects) in sections.into_iter().flat_map(Problems::causes) {
        let is_silence = CAUSES.contains(&code) && subjects.iter().all(|host| silent.contains(host));
        if !is_silence && code.severity() != Severity::Warning {
            others.push(code);
        }
    }

    if !silent.is_empty() {
        let more = if others.is_empty() {
            String::new()
        } else {
            format!(", and {}", count(others.len(), "other problem"))
        };
        let hosts = english_list(silent);
        return (Verdict::Degraded, format!("cluster is degraded: no report from {hosts}{more}"));
    }

    let problems = count(others.len(), "problem");
    if others.is_empty() {
        (Verdict::Healthy, "cluster is healthy".to_owned())
    } else if !has_failure && others.iter().all(|code| RISKS.contains(code)) {
        (Verdict::Healthy, format!("cluster is healthy, apart from {problems} above"))
    } else {
        (Verdict::Degraded, format!("cluster is degraded: {problems}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verdict(codes: &[Code], silent: &[String]) -> String {
        let mut problems = Problems::default();
        for code in codes {
            problems.add(*code, ["web3"], String::new());
        }
        let (verdict, line) = evaluate(true, silent, [&problems].into_iter());
        assert_eq!(verdict == Verdict::Degraded, line.starts_with("cluster is degraded"), "{line}");
        line
    }

    #[test]
    fn the_verdict_is_unqualified_exactly_if_a_strict_check_passes() {
        for code in Code::ALL {
            assert_eq!(
                verdict(&[*code], &[]) == "cluster is healthy",
                code.severity() == Severity::Warning,
                "{code}"
            );
        }
    }

    #[test]
    fn failures_degrade_the_cluster_and_risks_do_not() {
        assert_eq!(verdict(&[Code::BackupOld], &[]), "cluster is healthy, apart from 1 problem above");
        assert_eq!(verdict(&[Code::BackupOld, Code::IpForward], &[]), "cluster is degraded: 2 problems");
        assert_eq!(
            verdict(&[Code::NoReport, Code::Clock], &["web3".to_owned()]),
            "cluster is degraded: no report from web3, and 1 other problem"
        );
    }
}
