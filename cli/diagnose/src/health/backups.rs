//! The backup section of `cli health`: reports the age of the newest daily backup, and the hosts that have no
//! recent one.

use std::io::{self, Write};

use cli_common::{backup::rotation::BackupRecord, hosts::Host, output::short};
use overlay_api::backups::format_age;
use serde::Serialize;
use time::OffsetDateTime;

use crate::problem::{Code, Problems};

/// The age in hours at which a backup is too old: every host has then missed a whole day. The `WeftBackupOld`
/// alert has the same threshold.
const MAX_AGE_H: i64 = 50;

#[derive(Debug, Serialize)]
pub(super) struct Backups {
    newest: Option<BackupRecord>,
    age_s: Option<i64>,
    pub(super) problems: Problems,
}

/// Checks the age of the newest backup. Returns `None` if there is no backup and `is_expected` is false.
pub(super) fn evaluate(
    newest: Option<BackupRecord>,
    is_expected: bool,
    now: OffsetDateTime,
) -> Option<Backups> {
    const LOG_HINT: &str = "`journalctl -u weft-backup` on a member's host shows the cause";
    let age_s = newest.as_ref().map(|backup| now.unix_timestamp().saturating_sub(backup.saved_s).max(0));
    let mut problems = Problems::default();
    match age_s {
        None if !is_expected => return None,
        None => problems.add(
            Code::NoBackup,
            ["the store"],
            format!("run `cli cluster up` to enable daily backups; if they are already enabled, {LOG_HINT}"),
        ),
        Some(age_s) if age_s >= MAX_AGE_H * 3600 => {
            problems.add(
                Code::BackupOld,
                ["the store"],
                format!("no host has saved a backup since then: {LOG_HINT}"),
            );
        }
        Some(_) => {}
    }
    Some(Backups { newest, age_s, problems })
}

impl Backups {
    /// Adds a problem for the store hosts that have no recent backup in `records`. Does nothing if the whole
    /// cluster lacks a recent backup.
    pub(super) fn add_missed(&mut self, hosts: &[Host], records: &[BackupRecord], now: OffsetDateTime) {
        if !self.problems.is_empty() {
            return;
        }
        let is_recent =
            |backup: &&BackupRecord| now.unix_timestamp().saturating_sub(backup.saved_s) < MAX_AGE_H * 3600;
        let has_recent_backup =
            |host: &Host| records.iter().filter(is_recent).any(|backup| backup.host() == host.name);
        let text = "no backup was recorded in the last two days: check `journalctl -u weft-backup` there";
        let missed = hosts.iter().filter(|host| host.is_store && !has_recent_backup(host));
        self.problems.add_each(missed.map(|host| (host.name.clone(), Code::BackupMissed, text.to_owned())));
    }

    pub(super) fn print_text(&self, out: &mut dyn Write) -> io::Result<()> {
        let heading = self.newest.as_ref().zip(self.age_s).map_or("none".to_owned(), |(newest, age_s)| {
            format!("the newest is {} old ({})", format_age(age_s), short(&newest.location))
        });
        self.problems.print_section(out, &format!("backups (without volumes): {heading}"))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn host_without_recent_backup_is_reported_despite_other_backups() {
        let hosts =
            cli_common::hosts::parse("a 10.0.0.1 store\nb 10.0.0.2 store\nc 10.0.0.3 store\nd 10.0.0.4")
                .unwrap();
        let records = [("a", 1), ("b", 72), ("removed", 900)]
            .map(|(host, age_h)| BackupRecord { saved_s: -age_h * 3600, location: format!("{host}:/a.db") });
        let mut backups = evaluate(Some(records[0].clone()), true, OffsetDateTime::UNIX_EPOCH).unwrap();
        backups.add_missed(&hosts, &records, OffsetDateTime::UNIX_EPOCH);
        let lines = backups.problems.lines();
        assert!(lines.len() == 1 && lines[0].starts_with("b and c: "), "{lines:?}");
    }

    #[test]
    fn a_backup_is_old_when_a_day_is_missed() {
        let render = |age_h: Option<i64>, is_expected| {
            let newest =
                age_h.map(|age_h| BackupRecord { saved_s: -age_h * 3600, location: "web1:/a.db".to_owned() });
            let mut out = Vec::new();
            evaluate(newest, is_expected, OffsetDateTime::UNIX_EPOCH)?.print_text(&mut out).unwrap();
            String::from_utf8(out).ok()
        };
        assert_eq!(
            render(Some(25), false).unwrap(),
            "backups (without volumes): the newest is 25 h old (web1:/a.db), no problems\n"
        );
        assert!(
            render(Some(72), false).unwrap().contains("3 days old (web1:/a.db), 1 problem\n  [backup-old] ")
        );
        assert!(render(None, true).unwrap().contains("[no-backup]") && render(None, false).is_none());
    }
}
