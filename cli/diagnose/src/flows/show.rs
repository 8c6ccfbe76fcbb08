//! Formats the rows of `cli flows` as a table, as JSON and as a Graphviz graph. This module performs no I/O.
//!
//! Names and rules come from containers and from other hosts, so every format escapes them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use cli_common::output::{self, shell_word, text_table};
use cli_common::section::grouped;
use overlay_api::containers::ALLOW;
use overlay_api::wire::mesh::flows::Outcome;
use overlay_api::wire::mesh::reach::Side;
use serde_json::{Value, json};
use store_client::printable;

use super::directory::{End, Kind};
use super::rows::{Finding, Row, RowKey};

const HEADER: [&str; 8] = ["CLIENT", "HOST", "SERVER", "HOST", "PORT", "OPEN", "NEW", "OUTCOME"];

/// Returns the header, and one line for each row.
pub(super) fn table(rows: &[Row]) -> Vec<String> {
    let cells = |row: &Row| {
        let RowKey { client, server, port } = &row.key;
        let name = |end: &End| output::name(&end.names.name).into_owned();
        let host = |end: &End| end.host.as_deref().map_or("-".into(), output::name).into_owned();
        let via: Vec<String> = row.via.iter().map(name).collect();
        let via = if via.is_empty() { String::new() } else { format!(" via {}", via.join(", ")) };
        [
            name(client),
            host(client),
            name(server) + &via,
            host(server),
            port.map_or_else(|| "DNS".to_owned(), |port| port.to_string()),
            row.counts.open.to_string(),
            row.counts.new.to_string(),
            describe_row(row),
        ]
    };
    text_table(&Vec::from_iter([HEADER.map(str::to_owned)].into_iter().chain(rows.iter().map(cells))))
}

fn describe_row(row: &Row) -> String {
    let describe = |(finding, count): (&Finding, &u64)| {
        let has_count = row.findings.len() > 1 && *count > 0;
        if has_count { format!("{} ({count})", describe(finding)) } else { describe(finding) }
    };
    let findings = row.findings.iter().map(describe).collect::<Vec<_>>().join("; ");
    match next_command(row) {
        Some(command) => format!("{findings}; the cause is not known: run `{command}`"),
        None => findings,
    }
}

fn describe(Finding { outcome, host }: &Finding) -> String {
    let host = output::name(host.as_deref().unwrap_or_default());
    let text = match outcome {
        Outcome::Refused { side, by } if by.is_empty() => {
            let end = if *side == Side::Ingress { "server" } else { "client" };
            return format!("refused on {host}, which knows no container with the {end}'s address");
        }
        Outcome::Refused { side: Side::Ingress, by } => return format!("refused by {}", by.join(", ")),
        Outcome::Refused { side: Side::Egress, by } => return format!("egress refused by {}", by.join(", ")),
        Outcome::Dropped { rule } => return format!("dropped on {host} by {rule}"),
        Outcome::Connected => "connected",
        Outcome::Connecting => "connecting",
        Outcome::Sent => "sent, without a reply",
        Outcome::NothingListens => "nothing listens",
        Outcome::NoContainer => "no such container",
        Outcome::NoReplica => "the service has no available replica",
        Outcome::Unanswered => "unanswered",
        Outcome::Reset => "reset",
        Outcome::Failed => "failed",
        Outcome::NoSuchName => "no such name",
        Outcome::NoAddress => "no container of this name is available",
        Outcome::LookupFailed => "the DNS server has no answer (SERVFAIL)",
    };
    text.to_owned()
}

/// Returns the command that can find the cause of a failure, if the row has none.
fn next_command(row: &Row) -> Option<String> {
    if !row.lacks_cause() {
        return None;
    }

    let RowKey { client, server, port } = &row.key;
    let name = &client.names.name;
    let from = if client.kind == Kind::Workload && !name.starts_with('-') {
        let option = if name.contains('/') { "--kube " } else { "" };
        format!("{option}{}", shell_word(name))
    } else if client.kind != Kind::Host && client.host.is_some() {
        client.address?.to_string()
    } else {
        // `cli reach` starts from a container.
        return Some("cli ping-mesh".to_owned());
    };

    let port = (*port)?;
    let to = SocketAddr::new(server.address?, port.number).to_string();
    let protocol = port.to_string().replace(char::is_numeric, "");
    Some(format!("cli reach {from} {}", shell_word(&(to + &protocol))))
}

pub(super) fn json(row: &Row) -> Value {
    let finding = |(finding, count): (&Finding, &u64)| {
        let mut object = json!(finding.outcome);
        object["host"] = json!(finding.host);
        object["new"] = json!(count);
        object["description"] = json!(describe(finding));
        object
    };
    let RowKey { client, server, port } = &row.key;
    json!({
        "client": client,
        "server": server,
        "via": row.via,
        "protocol": port.map(|port| port.protocol),
        "port": port.map(|port| port.number),
        "open": row.counts.open,
        "new": row.counts.new,
        "failed": row.has_failed(),
        "outcomes": row.findings.iter().map(finding).collect::<Vec<_>>(),
        "command": next_command(row),
    })
}

/// Returns the lines of a graph with one node for all replicas of a service. Failures are red.
pub(super) fn dot(rows: &[Row]) -> Vec<String> {
    let quote = |text: &str| format!("\"{}\"", printable(text).replace('\\', r"\\").replace('"', "\\\""));
    let mut edges = BTreeSet::new();
    for Row { key: RowKey { client, server, port }, findings, .. } in rows {
        let port = port.map_or_else(|| "DNS".to_owned(), |port| port.to_string());
        for finding in findings.keys() {
            let attributes = if finding.outcome.is_failure() {
                format!(
                    "label={}, color=red, fontcolor=red",
                    quote(&format!("{port}: {}", describe(finding)))
                )
            } else {
                format!("label={}", quote(&port))
            };
            edges.insert(format!("  {} -> {} [{attributes}];", quote(client.group()), quote(server.group())));
        }
    }

    let start = ["digraph flows {", "  rankdir=LR;", "  node [shape=box];"].map(str::to_owned);
    start.into_iter().chain(edges).chain(["}".to_owned()]).collect()
}

/// Returns a line for each server of these rows, with the label that admits all of its clients.
pub(super) fn labels(rows: &[Row]) -> Vec<String> {
    let by_server: BTreeMap<&str, Vec<&RowKey>> =
        grouped(rows.iter().map(|row| (row.key.server.group(), &row.key)));
    let line = |(server, keys): (&str, Vec<&RowKey>)| {
        let entry = |key: &&RowKey| match key.client.kind {
            Kind::Workload => Some(format!("{}:{}", key.client.group(), key.port?)),
            Kind::Host => Some(format!("hosts:{}", key.port?)),
            Kind::Service | Kind::Address | Kind::Name => None,
        };
        let added: BTreeSet<String> = keys.iter().filter_map(entry).collect();
        if added.is_empty() || keys[0].server.kind != Kind::Workload {
            return None;
        }

        let entries = Vec::from_iter(keys[0].server.names.admitted.iter().cloned().chain(added));
        Some(format!(
            "to allow that, give {} the label {ALLOW}=\"{}\"",
            output::name(server),
            entries.join(", ")
        ))
    };
    by_server.into_iter().filter_map(line).collect()
}
