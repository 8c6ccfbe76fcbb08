//! `cli logs`: prints the logs of replicas on several hosts, merged by time.
//!
//! With `--follow`, the hosts are polled. Each round's lines can then be sorted, and new replicas are found as well.

use std::{
    collections::BTreeMap,
    io::{self, Write as _},
    time::Duration,
};

use anyhow::{Result, bail};
use cli_common::{
    exit::Exit,
    output::{print_stderr, with_causes},
};
use cli_protocol::projects::{Container, MAX_LOG_LINES, requests};
use cli_ssh::ssh::Ssh;
use futures_util::future::join_all;
use store_client::Printable;
use time::{OffsetDateTime, macros::format_description};
use tokio::time::sleep;

use super::replicas;
use crate::{
    args::LogsArgs,
    cluster::{Cluster, Host},
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) async fn run(ssh: &Ssh, args: &LogsArgs) -> Result<Exit> {
    let cluster = Cluster::connect(ssh, &args.cluster, None, &[]).await?;
    let mut found = replicas::find(&cluster, Some(&args.name)).await;
    found.warn_of_down_hosts();
    if found.replicas.is_empty() {
        bail!(replicas::unknown(&args.name));
    }

    let mut reader = Reader { args, positions: BTreeMap::new(), has_failed: false };
    reader.print_new_lines(&found.replicas, args.tail).await?;
    loop {
        if !args.follow {
            break;
        }
        sleep(POLL_INTERVAL).await;

        let was_down = found.down;
        found = replicas::find(&cluster, Some(&args.name)).await;
        for (host, why) in found.down.iter().filter(|(host, _)| !was_down.contains_key(*host)) {
            print_stderr(format_args!("the logs of {host} end here: {why}"));
        }
        if cluster.docker_hosts().all(|host| found.down.contains_key(host.name())) {
            break;
        }
        reader.print_new_lines(&found.replicas, MAX_LOG_LINES).await?;
    }
    Ok(if found.down.is_empty() && !reader.has_failed { Exit::Success } else { Exit::Failure })
}

struct Reader<'a> {
    args: &'a LogsArgs,
    /// The time from which each container's log is still unread, or `None` if it cannot be read.
    positions: BTreeMap<String, Option<i64>>,
    has_failed: bool,
}

impl Reader<'_> {
    /// Prints up to `limit` unread lines of each replica.
    async fn print_new_lines(&mut self, replicas: &[(&Host, Container)], limit: usize) -> Result<()> {
        let read = async |(host, container): &(&Host, Container)| {
            let Some(since_ns) = self.positions.get(&container.id).copied().unwrap_or(Some(0)) else {
                return Ok(Vec::new());
            };
            // Even `--tail 0` needs the last line, because its time is where the new lines begin.
            let request = requests::Logs { container: container.id.clone(), since_ns, tail: limit.max(1) };
            host.request(request).await
        };
        let logs = join_all(replicas.iter().map(read)).await;

        let label = |(host, container): &(&Host, Container)| format!("{}/{}", host.name(), container.name);
        let width = replicas.iter().map(|replica| label(replica).len()).max().unwrap_or_default();
        let mut merged = Vec::new();
        for (replica, log) in replicas.iter().zip(logs) {
            let (id, label) = (&replica.1.id, label(replica));
            let lines = match log {
                Ok(lines) => lines,
                Err(error) => {
                    print_stderr(format_args!("cannot read the log of {label}: {}", with_causes(&error)));
                    self.positions.insert(id.clone(), None);
                    self.has_failed = true;
                    continue;
                }
            };

            if lines.len() == MAX_LOG_LINES && self.positions.contains_key(id) {
                print_stderr(format_args!(
                    "{label} logs faster than this command reads, so some lines are skipped"
                ));
            }
            if let Some(latest) = lines.iter().map(|line| line.time_ns).max() {
                self.positions.insert(id.clone(), Some(latest.saturating_add(1)));
            }
            merged.extend(
                lines
                    .into_iter()
                    .take(limit)
                    .map(|line| (line.time_ns, format!("{label:<width$} | {}", line.text))),
            );
        }

        merged.sort_by_key(|(time_ns, _)| *time_ns);
        let mut out = Printable::lines(io::stdout().lock());
        for (time_ns, line) in merged {
            if self.args.timestamps {
                let format = format_description!(
                    "[year]-[month]-[day]T[hour]:[minute]:[second].[subsecond digits:3]Z"
                );
                write!(
                    out,
                    "{} ",
                    OffsetDateTime::from_unix_timestamp_nanos(time_ns.into())?.format(format)?
                )?;
            }
            writeln!(out, "{line}")?;
        }
        Ok(out.flush()?)
    }
}
