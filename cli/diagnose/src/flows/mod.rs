//! `cli flows`: watches the connections on all hosts, and shows who talks to whom and what is refused.
//! [`overlay_api::wire::mesh::flows`] describes the exchange with the hosts.
//!
//! | Module | Responsibility | Free of I/O |
//! |---|---|---|
//! | [`channel`] | reaches the hosts, and reads the names | |
//! | [`kube_permit`] | writes and removes the permit in Kubernetes | |
//! | [`session`] | repeats the request, and keeps the reports | |
//! | [`directory`] | finds the name and the host of an address | yes |
//! | [`rows`] | joins the reports | yes |
//! | [`filter`], [`show`] | selects and formats the rows | yes |

mod channel;
pub(crate) mod directory;
mod filter;
mod kube_permit;
mod rows;
mod session;
mod show;
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use std::os::fd::AsFd as _;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser as _};
use cli_common::connect::{self, StoreArgs};
use cli_common::exit::Exit;
use cli_common::network::Network;
use cli_common::output::{OutputFormat, print_json, print_stderr};
use cli_common::runtime::with_runtime;
use cli_common::section::{count, plural};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use overlay_api::wire::mesh::flows::{Selection, WATCH_TIMEOUT};
use serde_json::json;
use store_client::Printable;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep_until};

use self::channel::Channel;
use self::filter::Filter;
use self::rows::{Finding, Row, RowKey};
use self::session::Session;
use crate::kube::{self, KubeArgs};

const DEFAULT_DURATION: Duration = Duration::from_secs(5);
/// The pause between two requests with `--follow`.
const FOLLOW_INTERVAL: Duration = Duration::from_secs(1);
/// The pause between two requests that only keep the hosts watching.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(WATCH_TIMEOUT.as_secs() / 4);
/// The value of `--output` that stands for `dot`. The option belongs to [`StoreArgs`], whose other users have
/// no such format.
const DOT: OutputFormat = OutputFormat::Extended;

/// Show who connects to whom on all hosts, and why connections fail
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  cli flows
  cli flows --failures --follow
  cli flows db.shop --port 5432 --duration 1m
  cli flows --kube --namespace shop
  cli flows -o dot | dot -Tsvg > flows.svg
  cli flows --if-isolated

Each row is a client, a server and a port. OPEN counts the connections that are open at the end, and NEW \
those that began while the hosts were watching. A row with the port DNS is a failed lookup of a container's \
name. Busy hosts sample, and say how much they have missed. No payload is read.

Exit codes: 0 all hosts have reported, even if connections fail; 1 a host has not reported, or you are not \
an administrator; 2 usage")]
#[command(mut_arg("output", |arg| arg.value_parser(
    PossibleValuesParser::new(["simple", "json", "dot"]).map(|format| match format.as_str() {
        "json" => OutputFormat::Json,
        "dot" => DOT,
        _ => OutputFormat::Simple,
    })
)))]
pub struct FlowsArgs {
    #[command(flatten)]
    filter: Filter,
    /// How long to watch [default: 5s]
    #[arg(long, value_parser = connect::duration)]
    duration: Option<Duration>,
    /// Print each row when it appears or its outcome changes, and all rows after Ctrl-C
    #[arg(long, short, conflicts_with = "duration")]
    follow: bool,
    /// Show the connections that `cli cluster up --isolate` would refuse, including those of the last minute
    /// or two, and the labels that allow them
    #[arg(long, conflicts_with_all = ["kubernetes", "failures"])]
    if_isolated: bool,
    /// Key prefix of the overlay network in the store [default: the local overlayd's, or /coreos.com/network]
    #[arg(long, value_name = "KEY")]
    prefix: Option<String>,
    #[command(flatten)]
    pub store: StoreArgs,
    #[command(flatten)]
    kube: KubeArgs,
}

impl FlowsArgs {
    /// Returns the arguments of `cli flows --if-isolated`.
    pub(crate) fn for_isolation(prefix: Option<String>, store: StoreArgs) -> Self {
        let (filter, kube) = (Filter::default(), KubeArgs::default());
        Self { filter, duration: None, follow: false, if_isolated: true, prefix, store, kube }
    }

    fn selected_rows(&self, session: &Session) -> Vec<Row> {
        session.rows().into_iter().filter(|row| self.filter.accepts(row)).collect()
    }
}

pub fn run(args: &FlowsArgs, out: &mut (dyn Write + Send)) -> Result<Exit> {
    with_runtime(args.store.debug, run_async(args, out))?
}

async fn run_async(args: &FlowsArgs, out: &mut (dyn Write + Send)) -> Result<Exit> {
    let out = &mut Printable::lines(out);
    let channel = if args.kube.is_given() {
        Channel::Kube(Box::new(kube::reach::open(&args.kube, &args.store).await?))
    } else {
        let store = StoreArgs { output: OutputFormat::Simple, ..args.store.clone() };
        let Some(network) = Network::open(&store, args.prefix.as_deref()).await? else {
            return Ok(Exit::Usage);
        };
        Channel::Store(Box::new(network))
    };

    let selection = if args.if_isolated { Selection::IfIsolated } else { Selection::All };
    let mut session = Box::pin(Session::start(channel, selection)).await?;
    let watched = Box::pin(watch(args, &mut session, out)).await;
    // The hosts should stop watching after a failure too.
    let finished = Box::pin(session.finish()).await;
    Box::pin(session.revoke_permit()).await;
    watched.and(finished)?;

    print_result(args, &session, out)?;
    Ok(if session.missing_hosts().is_empty() { Exit::Success } else { Exit::Failure })
}

/// Keeps the hosts watching until the time is up, or until the user has had enough.
async fn watch(args: &FlowsArgs, session: &mut Session, out: &mut dyn Write) -> Result<()> {
    let hosts = &session.directory.hosts;
    if let Some(host) = &args.filter.host {
        ensure!(
            hosts.values().any(|name| name == host),
            "no host is called {host}; `cli ping-mesh` lists them"
        );
    }
    let hosts = plural(hosts.len(), "host");
    let mut interrupt = signal(SignalKind::interrupt())?;

    let (end, interval) = if args.follow {
        print_stderr(format_args!("Watching {hosts} until Ctrl-C."));
        (None, FOLLOW_INTERVAL)
    } else if args.if_isolated && args.duration.is_none() {
        // Conntrack remembers far more than a few seconds would add.
        return Ok(());
    } else {
        let duration = args.duration.unwrap_or(DEFAULT_DURATION);
        print_stderr(format_args!("Watching {hosts} for {duration:?}."));
        (Some(Instant::now() + duration), KEEPALIVE_INTERVAL)
    };

    let mut printed = Printed::default();
    loop {
        if args.follow {
            printed.print_changes(args, session, out)?;
        }

        let next = Instant::now() + interval;
        tokio::select! {
            () = sleep_until(end.map_or(next, |end| end.min(next))) => {}
            _ = interrupt.recv() => break,
        }
        if end.is_some_and(|end| Instant::now() >= end) || is_output_closed() {
            break;
        }
        session.poll().await?;
    }

    if !printed.rows.is_empty() && args.store.output == OutputFormat::Simple {
        writeln!(out)?;
    }
    Ok(())
}

/// Over SSH, a closed output is the only sign that the user has gone, and a quiet cluster causes no write.
fn is_output_closed() -> bool {
    let stdout = io::stdout();
    poll(&mut [PollFd::new(stdout.as_fd(), PollFlags::empty())], PollTimeout::ZERO)
        .is_ok_and(|count| count > 0)
}

/// What `--follow` has printed so far.
#[derive(Default)]
struct Printed {
    rows: BTreeMap<RowKey, Vec<Finding>>,
    missing_hosts: BTreeSet<String>,
}

impl Printed {
    fn print_changes(&mut self, args: &FlowsArgs, session: &Session, out: &mut dyn Write) -> io::Result<()> {
        let missing = session.missing_hosts();
        for (host, why) in missing.iter().filter(|(host, _)| !self.missing_hosts.contains(**host)) {
            print_stderr(format_args!("Warning: {host}: {why}"));
        }
        self.missing_hosts = missing.into_keys().map(str::to_owned).collect();

        // The table is built from all rows, so that its columns rarely move.
        let rows = args.selected_rows(session);
        let lines = show::table(&rows);
        for (row, line) in rows.iter().zip(&lines[1..]) {
            let findings: Vec<Finding> = row.findings.keys().cloned().collect();
            if row.is_connecting() || self.rows.get(&row.key) == Some(&findings) {
                continue;
            }

            match args.store.output {
                OutputFormat::Simple if self.rows.is_empty() => {
                    writeln!(out, "{}", lines[0])?;
                    writeln!(out, "{line}")?;
                }
                OutputFormat::Simple => writeln!(out, "{line}")?,
                OutputFormat::Json => print_json(out, &show::json(row))?,
                DOT => {}
            }
            self.rows.insert(row.key.clone(), findings);
        }
        out.flush()
    }
}

fn print_result(args: &FlowsArgs, session: &Session, out: &mut dyn Write) -> io::Result<()> {
    let rows = args.selected_rows(session);
    let notes = session.notes();
    let labels = if args.if_isolated { show::labels(&rows) } else { Vec::new() };

    let lines = match args.store.output {
        OutputFormat::Json => {
            let notes = [labels, notes].concat();
            let result = json!({
                "flows": rows.iter().map(show::json).collect::<Vec<_>>(),
                "missing_hosts": session.missing_hosts(),
                "missed": session.missed(),
                "notes": notes,
            });
            return print_json(out, &result);
        }
        DOT => {
            for note in &notes {
                print_stderr(format_args!("Note: {note}"));
            }
            show::dot(&rows)
        }
        OutputFormat::Simple => {
            let table = if rows.is_empty() { Vec::new() } else { show::table(&rows) };
            [Vec::from_iter(heading(args, rows.len())), table, labels, notes].concat()
        }
    };
    lines.iter().try_for_each(|line| writeln!(out, "{line}"))
}

fn heading(args: &FlowsArgs, rows: usize) -> Option<String> {
    if args.if_isolated {
        let flows = count(rows, "flow");
        return Some(format!("isolation would refuse {flows} of those seen in the last minute or two"));
    }
    (rows == 0).then(|| "no matching flow was seen".to_owned())
}
