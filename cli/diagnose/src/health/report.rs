//! Derives the store's health from the members' responses, and formats the report as text or JSON.
//!
//! As in etcdctl 3.2, the store is healthy if at least one member is, because a member reports healthy only
//! after a quorum read. Unlike in etcdctl, an alarm on any member makes the store unhealthy.

use std::{
    collections::BTreeMap,
    io::{self, Write},
};

use cli_common::{
    connect,
    exit::Exit,
    output::{self, OutputFormat, short},
};
use serde::Serialize;
use store_client::{Alarm, Member, Printable};
use weft_common::{alarm::AlarmCause, failure::is_tls_error};

use super::{
    backups::Backups,
    certificates::{self, Certificates},
    client_auth::{self, ClientAuth},
    clocks::{self, Clocks},
    credentials::Missing,
    disks::{self, Disks},
    exposures::{self, Exposures},
    member::{MemberCheck, MemberHealth, is_skip_reason},
    memory::{self, Memory},
    nodes::{self, HostSection},
    overlay::{self, OverlayReport},
    refused_clients::{self, RefusedClients},
    tls_files::{self, TlsFiles},
    verdict::Verdict,
};
use crate::{
    containers::{backups::VolumeBackups, findings::Findings},
    problem::{Code, Problems, findings},
};

/// The sections of the report that follow the store's members.
#[derive(Default, Serialize)]
pub(super) struct ExtraSections {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) overlay: Option<OverlayReport>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) nodes: Option<HostSection>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) containers: Option<Findings>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) certificates: Option<Certificates>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) tls_files: Option<TlsFiles>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) client_auth: Option<ClientAuth>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) refused_clients: Option<RefusedClients>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) exposures: Option<Exposures>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) clocks: Option<Clocks>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) disks: Option<Disks>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) memory: Option<Memory>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) backups: Option<Backups>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) volume_backups: Option<VolumeBackups>,
}

impl ExtraSections {
    pub(super) fn problems(&self) -> impl Iterator<Item = &Problems> {
        let Self {
            overlay,
            nodes,
            containers,
            certificates,
            tls_files,
            client_auth,
            refused_clients,
            exposures,
            clocks,
            disks,
            memory,
            backups,
            volume_backups,
        } = self;
        let others = [
            containers.as_ref().map(|section| &section.problems),
            certificates.as_ref().map(|section| &section.problems),
            tls_files.as_ref().map(|section| &section.problems),
            client_auth.as_ref().map(|section| &section.problems),
            refused_clients.as_ref().map(|section| &section.problems),
            exposures.as_ref().map(|section| &section.problems),
            clocks.as_ref().map(|section| &section.problems),
            disks.as_ref().map(|section| &section.problems),
            memory.as_ref().map(|section| &section.problems),
            backups.as_ref().map(|section| &section.problems),
            volume_backups.as_ref().map(|section| &section.problems),
        ];
        let nodes = nodes.iter().flat_map(HostSection::all_problems);
        overlay.iter().map(|section| &section.problems).chain(nodes).chain(others.into_iter().flatten())
    }

    /// Returns the lists in which a silent host and its consequences appear.
    pub(super) fn host_problems_mut(&mut self) -> impl Iterator<Item = &mut Problems> {
        let others = [
            self.overlay.as_mut().map(|section| &mut section.problems),
            self.containers.as_mut().map(|section| &mut section.problems),
            self.backups.as_mut().map(|section| &mut section.problems),
        ];
        let hosts = self.nodes.iter_mut().flat_map(|section| [&mut section.problems, &mut section.warnings]);
        hosts.chain(others.into_iter().flatten())
    }

    pub(super) fn print(&self, out: &mut dyn Write) -> io::Result<()> {
        let Self {
            overlay,
            nodes,
            containers,
            certificates,
            tls_files,
            client_auth,
            refused_clients,
            exposures,
            clocks,
            disks,
            memory,
            backups,
            volume_backups,
        } = self;
        overlay.iter().try_for_each(|overlay| overlay::print_text(out, overlay))?;
        nodes.iter().try_for_each(|nodes| nodes::print_text(out, nodes))?;
        containers.iter().try_for_each(|containers| containers.print(out))?;
        certificates.iter().try_for_each(|certificates| certificates::print_text(out, certificates))?;
        tls_files.iter().try_for_each(|section| tls_files::print_text(out, section))?;
        client_auth.iter().try_for_each(|section| client_auth::print_text(out, section))?;
        refused_clients.iter().try_for_each(|section| refused_clients::print_text(out, section))?;
        exposures.iter().try_for_each(|section| exposures::print_text(out, section))?;
        clocks.iter().try_for_each(|clocks| clocks::print_text(out, clocks))?;
        backups.iter().try_for_each(|backups| backups.print_text(out))?;
        volume_backups.iter().try_for_each(|section| section.print(out))?;
        memory.iter().try_for_each(|memory| memory::print_text(out, memory))?;
        disks.iter().try_for_each(|disks| disks::print_text(out, disks))
    }
}

fn code(check: &MemberCheck) -> Option<Code> {
    match check.status {
        MemberHealth::Healthy(_) => None,
        MemberHealth::Unhealthy(_) => Some(Code::MemberUnhealthy),
        MemberHealth::Unreachable if check.missing_credential().is_some() => Some(Code::MemberTls),
        MemberHealth::Unreachable if check.all_failures_match(is_tls_error) => Some(Code::MemberTls),
        MemberHealth::Unreachable => Some(Code::MemberUnreachable),
    }
}

/// Returns the members' problems for the JSON output and `--strict`. The text output uses etcdctl's lines
/// instead.
pub(super) fn member_problems(checks: &[MemberCheck]) -> Problems {
    let mut problems = Problems::default();
    let problem = |check: &MemberCheck| Some((check.name(), code(check)?, member_json(check).reason?));
    problems.add_each(checks.iter().filter_map(problem));
    for AlarmReport { alarm, advice } in alarms(checks) {
        problems.add(Code::Alarm, ["the store"], format!("{alarm}: {advice}"));
    }
    problems
}

#[derive(Serialize)]
struct ReportJson<'a> {
    verdict: Verdict,
    healthy: bool,
    degraded: bool,
    members_total: usize,
    members_healthy: usize,
    members: Vec<MemberJson<'a>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    alarms: Vec<AlarmReport>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    findings: Vec<serde_json::Value>,
    #[serde(flatten)]
    extras: &'a ExtraSections,
}

impl<'a> ReportJson<'a> {
    /// Builds the JSON report. `problems` contains the problems of the store itself.
    fn new(
        verdict: Verdict,
        checks: &'a [MemberCheck],
        problems: &Problems,
        extras: &'a ExtraSections,
    ) -> Self {
        Self {
            verdict,
            healthy: is_healthy(checks),
            degraded: is_degraded(checks),
            members_total: checks.len(),
            members_healthy: healthy_count(checks),
            members: checks.iter().map(member_json).collect(),
            alarms: alarms(checks),
            error: None,
            findings: findings([problems].into_iter().chain(extras.problems())),
            extras,
        }
    }
}

#[derive(Serialize)]
struct AlarmReport {
    alarm: String,
    advice: &'static str,
}

#[derive(Serialize)]
struct MemberJson<'a> {
    id: &'a str,
    name: &'a str,
    client_urls: &'a [String],
    status: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    answered: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<String>,
}

/// Returns whether at least one member is healthy and none reports an alarm.
pub(super) fn is_healthy(checks: &[MemberCheck]) -> bool {
    is_any_healthy(checks) && alarms(checks).is_empty()
}

/// Returns whether the cluster is healthy although a member is unhealthy or unreachable.
fn is_degraded(checks: &[MemberCheck]) -> bool {
    is_healthy(checks) && checks.iter().any(|check| code(check).is_some() && !check.was_skipped())
}

/// Returns whether at least one member is healthy, which means that the store can serve requests.
///
/// A member of this cluster that responds at another member's URL also qualifies. Otherwise a cluster behind
/// one shared URL would be healthy only by chance.
pub(super) fn is_any_healthy(checks: &[MemberCheck]) -> bool {
    let is_member = |id: &String| checks.iter().any(|check| check.member.id == *id);
    healthy_count(checks) > 0
        || checks.iter().any(|check| check.healthy_instead.as_ref().is_some_and(is_member))
}

/// Returns the alarms that the members report, without duplicates.
///
/// The affected member has the current text, while the others repeat the text from when the alarm was raised.
/// Their text is used only if the affected member does not respond.
fn alarms(checks: &[MemberCheck]) -> Vec<AlarmReport> {
    // Maps `(member, alarm name, text of an unnamed alarm)` to
    // `(whether the affected member reported it, text)`.
    let mut reported: BTreeMap<(&str, &str, &str), (bool, &str)> = BTreeMap::new();
    for check in checks {
        for Alarm { member, alarm, text } in &check.alarms {
            // An alarm without a name is identified by its text.
            let unnamed = if alarm.is_empty() { text.as_str() } else { "" };
            let new = (*member == check.member.id, text.as_str());
            let known = reported.entry((member, alarm, unnamed)).or_insert(new);
            if new.0 {
                *known = new;
            }
        }
    }
    let line = |((member, alarm, _), (_, text)): (_, (bool, &str))| {
        let advice = advice(AlarmCause::of(alarm, text));
        // etcdctl may not be installed on the hosts.
        let text = short(text).replace("`etcdctl ", "`cli ");
        let alarm = match (member, alarm) {
            (_, "") => text,
            (member, alarm) => format!("ALARM {} of member {}: {text}", short(alarm), short(member)),
        };
        AlarmReport { alarm, advice }
    };
    reported.into_iter().map(line).collect()
}

/// Returns the advice for the operator about an alarm.
fn advice(cause: AlarmCause) -> &'static str {
    match cause {
        AlarmCause::Client => "find out who has raised it, and why",
        AlarmCause::Corrupt => {
            "its data differs from the leader's: remove it from the clients' endpoints, keep its data \
             directory, restart it, and if the alarm comes back run `cli member replace`. If all other \
             members have this alarm, the leader's data is wrong: see `cli help consistency`"
        }
        AlarmCause::OverQuota | AlarmCause::MemoryFull => {
            "the alarm then clears automatically; if that member is down or no longer exists, run \
             `cli alarm disarm`"
        }
        AlarmCause::DiskFull => "free space on its disk; it then accepts writes again by itself",
        AlarmCause::Other => "see the log of that member",
    }
}

fn healthy_count(checks: &[MemberCheck]) -> usize {
    checks.iter().filter(|check| matches!(check.status, MemberHealth::Healthy(_))).count()
}

/// Prints the store's part of `cluster-health`, which has etcdctl's lines and verdict.
pub(super) fn print_as_etcdctl(out: &mut dyn Write, checks: &[MemberCheck]) -> io::Result<()> {
    print_members(out, checks, false)?;
    print_alarms(out, checks, "")?;
    print_quorum(out, checks, if is_degraded(checks) { ", so the cluster is degraded" } else { "" })?;
    if let Some(verdict) = unchecked_verdict(checks) {
        return writeln!(out, "{verdict}");
    }
    writeln!(out, "cluster is {}", if is_healthy(checks) { "healthy" } else { "unhealthy" })
}

/// Returns the verdict for a store whose health is unknown, because `cli` lacks a CA or a certificate.
pub(super) fn unchecked_verdict(checks: &[MemberCheck]) -> Option<String> {
    if answering_count(checks) > 0 || is_any_healthy(checks) {
        return None;
    }
    checks.iter().find_map(MemberCheck::missing_credential).map(not_checked)
}

fn not_checked(missing: Missing) -> String {
    format!("cluster could not be checked: {}", missing.cause())
}

/// Prints the store's part of `cli health`. `problems` comes from [`member_advice`].
pub(super) fn print_store(
    out: &mut dyn Write,
    checks: &[MemberCheck],
    problems: &Problems,
) -> io::Result<()> {
    print_members(out, checks, true)?;
    problems.print(out, "  ")?;
    print_alarms(out, checks, &format!("[{}] ", Code::Alarm))?;
    print_quorum(out, checks, "")
}

/// Returns the members' problems for the text output, with their fixes.
pub(super) fn member_advice(checks: &[MemberCheck]) -> Problems {
    let advise = |check: &MemberCheck| {
        let code = code(check)?;
        // An alarm has its own advice. Without a majority, nothing is wrong with the members that remain.
        let is_explained = check.has_own_alarm() || code == Code::MemberUnhealthy && lacks_majority(checks);
        if is_explained || check.was_skipped() {
            return None;
        }
        let advice = check.missing_credential().map_or_else(|| code.fix().to_owned(), Missing::advice);
        Some((check.name(), code, advice))
    };

    let mut problems = Problems::default();
    problems.add_each(checks.iter().filter_map(advise));
    problems
}

fn answering_count(checks: &[MemberCheck]) -> usize {
    checks.iter().filter(|check| !matches!(check.status, MemberHealth::Unreachable)).count()
}

/// Returns whether the store is down because too few members are running.
fn lacks_majority(checks: &[MemberCheck]) -> bool {
    let may_be_running = |check: &MemberCheck| {
        check.missing_credential().is_some()
            || check.all_failures_match(|why| is_skip_reason(why) || is_tls_error(why))
    };
    if checks.is_empty() || is_any_healthy(checks) || checks.iter().any(may_be_running) {
        return false;
    }
    answering_count(checks) * 2 <= checks.len()
}

/// Prints etcdctl's lines. `with_names` adds the members' names.
fn print_members(out: &mut dyn Write, checks: &[MemberCheck], with_names: bool) -> io::Result<()> {
    for check @ MemberCheck { member, status, failures, .. } in checks {
        let id = &member.id;
        let name =
            (with_names && !member.name.is_empty()).then(|| format!(" ({})", output::name(&member.name)));
        let name = name.unwrap_or_default();
        for (url, why) in failures {
            let url = short(url);
            let why = short(why);
            let url_path = format!("{}/health", url.trim_end_matches('/'));
            writeln!(out, "failed to check the health of member {id} on {url}: Get \"{url_path}\": {why}")?;
        }
        if let Some(missing) = check.missing_credential() {
            writeln!(out, "member {id} could not be checked: {}{name}", missing.cause())?;
            continue;
        }
        match status {
            MemberHealth::Healthy(url) => {
                writeln!(out, "member {id} is healthy: got healthy result from {}{name}", short(url))?;
            }
            MemberHealth::Unhealthy(url) => {
                writeln!(out, "member {id} is unhealthy: got unhealthy result from {}{name}", short(url))?;
            }
            MemberHealth::Unreachable if member.client_urls.is_empty() => {
                writeln!(
                    out,
                    "member {id} is unreachable: no available published client urls (it has not started \
                     yet: start it with the settings that `cli member add` printed)"
                )?;
            }
            MemberHealth::Unreachable => {
                let urls = member.client_urls.join(" ");
                let urls = short(&urls);
                writeln!(out, "member {id} is unreachable: [{urls}] are all unreachable{name}")?;
            }
        }
    }
    Ok(())
}

fn print_alarms(out: &mut dyn Write, checks: &[MemberCheck], label: &str) -> io::Result<()> {
    for AlarmReport { alarm, advice } in alarms(checks) {
        writeln!(out, "{alarm}")?;
        writeln!(out, "  {label}{advice}")?;
    }
    Ok(())
}

/// Prints how many members work, unless all do. `conclusion` follows the number of healthy members.
fn print_quorum(out: &mut dyn Write, checks: &[MemberCheck], conclusion: &str) -> io::Result<()> {
    let healthy = healthy_count(checks);
    let total = checks.len();
    if healthy > 0 && healthy < total {
        write!(out, "{healthy} of {total} members are healthy{conclusion}")?;
        match checks.iter().filter(|check| check.was_skipped()).count() {
            0 => writeln!(out)?,
            skipped => writeln!(
                out,
                ", and {skipped} could not be asked from here; a healthy one has reached a majority"
            )?,
        }
    }

    if lacks_majority(checks) {
        let answering = answering_count(checks);
        writeln!(
            out,
            "{answering} of {total} members answer, which is not a majority: start the others with their \
             existing data; if that is lost, see `cli help recovery`"
        )?;
    }
    Ok(())
}

/// Prints the report as one JSON object on one line.
pub(super) fn print_json(
    out: &mut dyn Write,
    verdict: Verdict,
    checks: &[MemberCheck],
    extras: &ExtraSections,
) -> io::Result<()> {
    output::print_json(out, &ReportJson::new(verdict, checks, &member_problems(checks), extras))
}

/// Prints that the members could not be listed, and which certificates are a problem.
pub(super) fn print_no_members(
    why: &str,
    certificates: Option<Certificates>,
    format: OutputFormat,
    out: &mut dyn Write,
) -> io::Result<Exit> {
    let missing = Missing::of(why);
    if format == OutputFormat::Json {
        let code = if missing.is_some() { Code::MemberTls } else { Code::MemberUnreachable };
        let error = format!("failed to list members: {why}");
        let mut problems = Problems::default();
        problems.add(code, ["the store"], error.clone());
        let extras = &ExtraSections { certificates, ..ExtraSections::default() };
        output::print_json(
            out,
            &ReportJson { error: Some(error), ..ReportJson::new(Verdict::Unhealthy, &[], &problems, extras) },
        )?;
    } else {
        match missing {
            Some(missing) => writeln!(out, "{}", not_checked(missing))?,
            None => writeln!(out, "cluster may be unhealthy: failed to list members")?,
        }
        let problems = certificates.filter(|certificates| !certificates.problems.is_empty());
        problems.iter().try_for_each(|problems| certificates::print_text(out, problems))?;
        // Truncate only the error, so that the advice is always printed.
        writeln!(
            Printable::text(io::stderr()),
            "Error:  {}{}",
            output::short_error(why),
            connect::fix_hint(why)
        )?;
    }
    Ok(Exit::Failure)
}

fn member_json(check: &MemberCheck) -> MemberJson<'_> {
    let failures =
        || check.failures.iter().map(|(url, why)| format!("{url}: {why}")).collect::<Vec<_>>().join("; ");
    let (status, answered, reason) = match &check.status {
        MemberHealth::Healthy(url) => ("healthy", Some(url.as_str()), None),
        MemberHealth::Unhealthy(url) if check.reason.is_empty() => {
            ("unhealthy", Some(url.as_str()), Some("the member reports itself unhealthy".to_owned()))
        }
        MemberHealth::Unhealthy(url) => ("unhealthy", Some(url.as_str()), Some(check.reason.clone())),
        MemberHealth::Unreachable if check.member.client_urls.is_empty() => {
            ("unreachable", None, Some("no available published client urls".to_owned()))
        }
        MemberHealth::Unreachable => ("unreachable", None, Some(failures())),
    };
    let Member { id, name, client_urls, .. } = &check.member;
    MemberJson { id, name, client_urls, status, answered, reason }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]
    use super::super::member::{SKIPPED_PLAINTEXT, SKIPPED_SOCKET};
    use super::*;

    const URL: &str = "http://127.0.0.1:22471";

    fn member(id: &str, urls: &[&str]) -> Member {
        let client_urls = urls.iter().map(|url| (*url).to_owned()).collect();
        Member { id: id.to_owned(), client_urls, ..Member::default() }
    }

    fn healthy() -> MemberCheck {
        MemberCheck {
            status: MemberHealth::Healthy(URL.into()),
            ..MemberCheck::new(member("117b9266988c4966", &[URL]))
        }
    }

    fn unhealthy() -> MemberCheck {
        MemberCheck { status: MemberHealth::Unhealthy(URL.into()), ..healthy() }
    }

    fn refused() -> MemberCheck {
        let url = "http://127.0.0.1:22473";
        let why = "dial tcp 127.0.0.1:22473: connect: connection refused";
        MemberCheck {
            failures: vec![(url.into(), why.into())],
            ..MemberCheck::new(member("592b2cf657ae2dd6", &[url]))
        }
    }

    fn unstarted() -> MemberCheck {
        MemberCheck::new(member("5d9ad8582841ecf5", &[]))
    }

    fn text(checks: &[MemberCheck]) -> String {
        let mut out = Vec::new();
        print_as_etcdctl(&mut store_client::Printable::lines(&mut out), checks).unwrap();
        String::from_utf8(out).unwrap()
    }

    fn with_advice(checks: &[MemberCheck]) -> String {
        let mut out = Vec::new();
        print_store(&mut out, checks, &member_advice(checks)).unwrap();
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn lost_quorum_is_blamed_only_on_the_missing_members() {
        let text = with_advice(&[unhealthy(), refused(), unstarted()]);
        assert!(text.contains("[member-unreachable]"), "{text}");
        assert!(!text.contains("[member-unhealthy]"), "{text}");
    }

    #[test]
    fn member_lines_match_etcdctl() {
        assert_eq!(
            text(&[healthy(), unhealthy(), refused(), unstarted()]),
            "\
member 117b9266988c4966 is healthy: got healthy result from http://127.0.0.1:22471
member 117b9266988c4966 is unhealthy: got unhealthy result from http://127.0.0.1:22471
failed to check the health of member 592b2cf657ae2dd6 on http://127.0.0.1:22473: Get \
    \"http://127.0.0.1:22473/health\": dial tcp 127.0.0.1:22473: connect: connection refused
member 592b2cf657ae2dd6 is unreachable: [http://127.0.0.1:22473] are all unreachable
member 5d9ad8582841ecf5 is unreachable: no available published client urls (it has not started yet: start it \
    with the settings that `cli member add` printed)
1 of 4 members are healthy, so the cluster is degraded
cluster is healthy
"
        );
    }

    #[test]
    fn tls_failure_does_not_suggest_replacing_the_member() {
        let why = "TLS: the server rejected the connection: our client certificate is revoked (alert \
            CertificateRevoked)";
        let printed = with_advice(&[MemberCheck { failures: vec![(URL.into(), why.into())], ..refused() }]);
        assert!(printed.contains("[member-tls]") && !printed.contains("cli cluster replace"), "{printed}");
    }

    #[test]
    fn lost_quorum_is_reported() {
        assert!(
            text(&[unhealthy(), refused(), unstarted()])
                .contains("1 of 3 members answer, which is not a majority")
        );
        let skipped = MemberCheck { failures: vec![(URL.into(), SKIPPED_PLAINTEXT.into())], ..refused() };
        for checks in [
            vec![unhealthy(), unhealthy(), refused()],
            vec![healthy(), refused(), refused()],
            vec![skipped],
            vec![MemberCheck { failures: vec![(URL.into(), SKIPPED_SOCKET.into())], ..refused() }],
        ] {
            assert!(!text(&checks).contains("majority"));
        }
    }

    #[test]
    fn one_healthy_member_makes_the_cluster_healthy() {
        for (checks, verdict) in [
            (vec![healthy()], true),
            (vec![refused(), healthy(), unhealthy()], true),
            (vec![unhealthy(), refused()], false),
            (vec![], false),
        ] {
            assert_eq!(is_healthy(&checks), verdict);
            let last = text(&checks).lines().last().unwrap().to_owned();
            assert_eq!(last, if verdict { "cluster is healthy" } else { "cluster is unhealthy" });
        }
        assert_eq!(
            text(&[healthy(), healthy()]).lines().count(),
            3,
            "the count must be omitted if all members are healthy"
        );
    }

    #[test]
    fn healthy_member_behind_a_shared_url_makes_the_cluster_healthy() {
        let answered_by = |id: &str| MemberCheck { healthy_instead: Some(id.to_owned()), ..refused() };
        assert!(is_healthy(&[answered_by("5d9ad8582841ecf5"), unstarted()]));
        assert!(
            !is_healthy(&[answered_by("aaaa"), unstarted()]),
            "a member of another cluster must not count"
        );
    }

    fn alarm(member: &str, alarm: &str, text: &str) -> Alarm {
        Alarm { member: member.to_owned(), alarm: alarm.to_owned(), text: text.to_owned() }
    }

    #[test]
    fn member_with_an_alarm_gets_only_the_alarm_advice() {
        let render = |member_id: &str| {
            with_advice(&[MemberCheck { alarms: vec![alarm(member_id, "NOSPACE", "full")], ..unhealthy() }])
        };
        let own = render(&unhealthy().member.id);
        assert!(own.contains("[alarm] free space") && !own.contains("quorum"), "{own}");
        assert!(
            render("9").contains("[member-unhealthy]"),
            "another member's alarm must not hide the problem"
        );
    }

    #[test]
    fn alarm_is_shown_once_and_makes_the_cluster_unhealthy() {
        let corrupt = alarm("592b", "CORRUPT", "digest 1 at raft index 7, where the leader's is 2");
        let reason = "ALARM CORRUPT of member 592b: digest 1".to_owned();
        let checks = [
            MemberCheck { alarms: vec![corrupt.clone()], ..healthy() },
            MemberCheck { alarms: vec![corrupt.clone()], reason: reason.clone(), ..unhealthy() },
            MemberCheck { alarms: vec![corrupt, alarm("9", "NOSPACE", "full")], ..healthy() },
        ];
        assert!(!is_healthy(&checks));
        let text = text(&checks);
        assert_eq!(text.matches("ALARM CORRUPT of member 592b: digest 1 at raft").count(), 1, "{text}");
        assert!(
            text.contains("cli member replace") && text.contains(": full\n  free space on its disk"),
            "{text}"
        );
        assert!(text.ends_with("cluster is unhealthy\n"), "{text}");
        let mut out = Vec::new();
        print_json(&mut out, Verdict::Unhealthy, &checks, &ExtraSections::default()).unwrap();
        let report: serde_json::Value = serde_json::from_slice(&out).unwrap();
        assert_eq!(report["healthy"], false);
        assert_eq!(report["alarms"].as_array().unwrap().len(), 2);
        assert!(report["alarms"][0]["advice"].as_str().unwrap().contains("`cli help consistency`"));
        assert_eq!(report["members"][1]["reason"], reason);
    }

    #[test]
    fn alarm_text_of_the_affected_member_is_preferred() {
        let alarms = |checks: &[MemberCheck]| -> Vec<_> {
            alarms(checks).into_iter().map(|raised| raised.alarm).collect()
        };
        let id = healthy().member.id;
        let before = alarm(&id, "NOSPACE", "no space: /data has 30 MiB free");
        let now = alarm(&id, "NOSPACE", "no space: /data; /x has 2 MiB free");
        let other = || MemberCheck { alarms: vec![before.clone()], ..unstarted() };
        let own = MemberCheck { alarms: vec![now.clone()], ..unhealthy() };
        for checks in [[other(), own.clone()], [own, other()]] {
            assert_eq!(alarms(&checks), [format!("ALARM NOSPACE of member {id}: {}", now.text)]);
        }
        assert_eq!(alarms(&[other()]).len(), 1, "the alarm of a member that is down must be reported");
        // etcd reports one string, which cannot be split into members and alarms.
        let reason = MemberCheck { alarms: vec![alarm("", "", "RAFT NO LEADER; x")], ..unhealthy() };
        assert_eq!(alarms(&[reason.clone(), reason]), ["RAFT NO LEADER; x"]);
    }

    #[test]
    fn json_has_counts_and_reasons() {
        let mut out = Vec::new();
        print_json(
            &mut out,
            Verdict::Degraded,
            &[healthy(), refused(), unstarted()],
            &ExtraSections::default(),
        )
        .unwrap();
        let report: serde_json::Value = serde_json::from_slice(&out).unwrap();
        assert_eq!(
            (&report["healthy"], &report["members_total"], &report["members_healthy"]),
            (&true.into(), &3.into(), &1.into())
        );
        assert_eq!(report["degraded"], true);
        assert_eq!(report["verdict"], "degraded");
        assert_eq!(report["members"][0]["status"], "healthy");
        assert!(report["members"][1]["reason"].as_str().unwrap().contains("connection refused"));
        assert_eq!(report["members"][2]["reason"], "no available published client urls");
        assert!(out.ends_with(b"}\n"));
    }
}
