//! Combines two readings of the members' tables of clients into one report, sorted by load. This module
//! performs no I/O.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use cli_common::known_clients::rough;
use cli_common::output::{distinguished_name, name, text_table, to_line};
use serde::Serialize;
use store_client::Member;
use store_client::clients::{ClientId, ClientRecord, ClientTable, Dropped, Gap, Incomplete};

use crate::v3::format_size;

const COLUMNS: [&str; 13] = [
    "MEMBER",
    "ADDRESS",
    "PROGRAM",
    "CERTIFICATE",
    "USER",
    "LISTENER",
    "CONNS",
    "WATCHES",
    "REQ/S",
    "IN/S",
    "OUT/S",
    "REQUESTS",
    "SEEN",
];

/// A member, and its table or the reason why that could not be read.
pub(super) struct MemberTable {
    pub(super) member: Member,
    pub(super) table: Result<ClientTable, String>,
}

#[derive(Serialize)]
pub(super) struct Report<'a> {
    members: Vec<MemberSummary<'a>>,
    clients: Vec<Row<'a>>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct MemberSummary<'a> {
    id: &'a str,
    name: &'a str,
    /// Why the member's clients are missing from the report.
    error: Option<&'a str>,
    /// Why the member's table may lack a client.
    incomplete: Option<String>,
    recording_since_ms: Option<u64>,
    last_gap: Option<Gap>,
    dropped: Option<Dropped>,
    save_error: Option<&'a str>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Row<'a> {
    member: &'a str,
    #[serde(flatten)]
    record: &'a ClientRecord,
    is_refused: bool,
    /// `None` if the member has responded only once.
    per_second: Option<Rates>,
    /// The time on the member's clock.
    #[serde(skip)]
    now_ms: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
struct Rates {
    requests: u64,
    sent_bytes: u64,
    received_bytes: u64,
}

impl<'a> Report<'a> {
    pub(super) fn new(before: &[MemberTable], now: &'a [MemberTable]) -> Report<'a> {
        let mut clients = Vec::new();
        for MemberTable { member, table } in now {
            let Ok(table) = table else { continue };
            let earlier = before.iter().find(|earlier| earlier.member.id == member.id);
            clients.extend(rows(member, earlier.and_then(|earlier| earlier.table.as_ref().ok()), table));
        }
        clients.sort_by_key(|row| {
            Reverse((row.per_second, row.record.watches, row.record.connections, row.record.last_seen_ms))
        });

        let mut members: Vec<_> = now.iter().map(MemberSummary::new).collect();
        members.sort_by_key(|member| member.name);
        Report { members, clients }
    }

    /// Formats the report for people: the admitted clients, the refused ones, and what may be missing.
    pub(super) fn lines(&self) -> Vec<String> {
        let admitted = self.clients.iter().filter(|row| row.record.last_seen_ms.is_some());
        let mut cells = vec![COLUMNS.map(str::to_owned).to_vec()];
        cells.extend(admitted.map(Row::load_cells));
        let mut lines = text_table(&cells);

        let mut refused: Vec<_> = self.clients.iter().filter(|row| row.is_refused).collect();
        refused.sort_by_key(|row| Reverse(row.record.last_refusal.as_ref().map(|refusal| refusal.at_ms)));
        if !refused.is_empty() {
            let heading = COLUMNS[..6].iter().chain(&["REFUSED", "TIMES", "REASON"]);
            let mut cells = vec![heading.map(|&column| column.to_owned()).collect()];
            cells.extend(refused.into_iter().filter_map(Row::refusal_cells));
            lines.push(String::new());
            lines.extend(text_table(&cells));
        }

        let notes: Vec<_> = self.members.iter().flat_map(MemberSummary::notes).collect();
        if !notes.is_empty() {
            lines.push(String::new());
            lines.extend(notes);
        }
        lines
    }
}

fn rows<'a>(member: &'a Member, before: Option<&ClientTable>, table: &'a ClientTable) -> Vec<Row<'a>> {
    let elapsed_ms = before.map(|before| table.now_ms.saturating_sub(before.now_ms)).filter(|ms| *ms > 0);
    let earlier: BTreeMap<&ClientId, &ClientRecord> =
        before.iter().flat_map(|before| &before.clients).map(|record| (&record.id, record)).collect();

    let row = |record: &'a ClientRecord| {
        let rate = |counter: fn(&ClientRecord) -> u64, elapsed_ms: u64| {
            let start = earlier.get(&record.id).map_or(0, |earlier| counter(earlier));
            // The rate is rounded up, so that an active client never seems idle.
            counter(record).saturating_sub(start).saturating_mul(1000).div_ceil(elapsed_ms)
        };
        let per_second = elapsed_ms.map(|elapsed_ms| Rates {
            requests: rate(|record| record.requests, elapsed_ms),
            sent_bytes: rate(|record| record.sent_bytes, elapsed_ms),
            received_bytes: rate(|record| record.received_bytes, elapsed_ms),
        });
        let is_refused = record.current_refusal().is_some();
        Row { member: label(member), record, is_refused, per_second, now_ms: table.now_ms }
    };
    table.clients.iter().map(row).collect()
}

/// Returns a member's name, or its ID if it has not started yet.
fn label(member: &Member) -> &str {
    if member.name.is_empty() { &member.id } else { &member.name }
}

impl Row<'_> {
    fn client_cells(&self) -> Vec<String> {
        let id = &self.record.id;
        let or_dash = |text: Option<&str>| text.map_or("-".into(), name).into_owned();
        let certificate = id.certificate.as_ref().map_or("-".into(), |certificate| {
            distinguished_name(certificate.common_name.as_ref().unwrap_or(&certificate.subject))
        });
        let proxy = if id.is_proxy { " (through a proxy)" } else { "" };

        vec![
            name(self.member).into_owned(),
            id.address.map_or("local".to_owned(), |address| address.to_string()),
            or_dash(id.program.as_deref()) + proxy,
            certificate.into_owned(),
            or_dash(id.user.as_deref()),
            to_line(&id.listener.url),
        ]
    }

    fn load_cells(&self) -> Vec<String> {
        let record = self.record;
        let size = |bytes: u64| format_size(i64::try_from(bytes).unwrap_or(i64::MAX));
        let rates = match self.per_second {
            Some(rates) => [rates.requests.to_string(), size(rates.received_bytes), size(rates.sent_bytes)],
            None => ["-"; 3].map(str::to_owned),
        };
        let seen_ms = record.last_seen_ms.filter(|_| record.connections == 0);

        let mut cells = self.client_cells();
        cells.extend([record.connections.to_string(), record.watches.to_string()]);
        cells.extend(rates);
        cells.extend([record.requests.to_string(), seen_ms.map_or("now".to_owned(), |ms| self.ago(ms))]);
        cells
    }

    fn refusal_cells(&self) -> Option<Vec<String>> {
        let refusal = self.record.current_refusal()?;
        let mut cells = self.client_cells();
        cells.extend([self.ago(refusal.at_ms), self.record.refusals.to_string(), to_line(&refusal.message)]);
        Some(cells)
    }

    fn ago(&self, time_ms: u64) -> String {
        format!("{} ago", rough(Duration::from_millis(self.now_ms.saturating_sub(time_ms))))
    }
}

impl<'a> MemberSummary<'a> {
    fn new(MemberTable { member, table }: &'a MemberTable) -> MemberSummary<'a> {
        let error = table.as_ref().err().map(String::as_str);
        let table = table.as_ref().ok();
        let incomplete = table.and_then(ClientTable::incomplete).map(|why| match why {
            Incomplete::TooYoung(age) => format!("it has only been recording for {}", rough(age)),
            Incomplete::Dropped => "its table was full, and has dropped some".to_owned(),
            Incomplete::Gap(length) => format!("it has recently recorded nothing for {}", rough(length)),
        });

        MemberSummary {
            id: &member.id,
            name: label(member),
            error,
            incomplete,
            recording_since_ms: table.map(|table| table.recording_since_ms),
            last_gap: table.and_then(|table| table.last_gap),
            dropped: table.map(|table| table.dropped),
            save_error: table.and_then(|table| table.save_error.as_deref()),
        }
    }

    fn notes(&self) -> Vec<String> {
        let dropped = self.dropped.map(|dropped| dropped.refused).filter(|count| *count > 0);
        let notes = [
            self.error.map(|error| format!("has not listed its clients: {}", to_line(error))),
            self.incomplete.as_ref().map(|why| format!("may have more clients: {why}")),
            dropped.map(|count| format!("has dropped {count} entries of clients that it has only refused")),
            self.save_error.map(|error| format!("cannot save its table: {}", to_line(error))),
        ];
        notes.into_iter().flatten().map(|note| format!("member {} {note}", name(self.name))).collect()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use serde_json::json;

    use super::*;

    /// Returns a reading of the member `name`, with the program and the request count of each client.
    fn reading(name: &str, now_ms: u64, clients: &[(&str, u64)]) -> MemberTable {
        let record = |&(program, requests): &(&str, u64)| {
            let listener = json!({"url": "unix:///run/store", "isTls": false, "isMetricsOnly": false});
            let record = json!({
                "listener": listener, "isProxy": false, "program": program, "firstSeenMs": 0,
                "lastSeenMs": 0, "connections": 0, "watches": 0, "requests": requests, "receivedBytes": 0,
                "sentBytes": 0, "refusals": 0,
            });
            serde_json::from_value(record).unwrap()
        };
        let table =
            ClientTable { now_ms, clients: clients.iter().map(record).collect(), ..Default::default() };
        MemberTable { member: Member { id: name.to_owned(), ..Member::default() }, table: Ok(table) }
    }

    #[test]
    fn clients_of_all_members_are_sorted_by_their_current_rate() {
        let before = [reading("a", 1000, &[("idle", 9000), ("slow", 10)]), reading("b", 5000, &[])];
        let now = [
            reading("a", 3000, &[("idle", 9000), ("slow", 11)]),
            reading("b", 7000, &[("new", 50)]),
            reading("c", 7000, &[("unmeasured", 99)]),
        ];

        let report = Report::new(&before, &now);
        let rates = report.clients.iter().map(|row| {
            (row.record.id.program.as_deref().unwrap(), row.per_second.map(|rates| rates.requests))
        });
        let expected = [("new", Some(25)), ("slow", Some(1)), ("idle", Some(0)), ("unmeasured", None)];
        assert_eq!(rates.collect::<Vec<_>>(), expected);
    }

    #[test]
    fn names_cannot_forge_a_line_or_control_the_terminal() {
        let now = [reading("a\nb", 0, &[("x\u{1b}[2J\nmember", 1)])];
        let lines = Report::new(&[], &now).lines();
        assert!(lines[1].starts_with(r#""a\nb"  local    "x\u001b[2J\nmember""#), "{lines:?}");
    }
}
