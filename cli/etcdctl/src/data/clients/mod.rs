//! `cli store clients`: shows who uses the store and who is refused. It reads each member's table of clients
//! twice, and [`report`] turns the difference into rates.

mod report;

use std::io::{self, IsTerminal as _, Write};
use std::time::Duration;

use anyhow::{Result, anyhow, bail, ensure};
use clap::Args;
use cli_common::connect::{self, ConnectError, StoreArgs, failover};
use cli_common::exit::Exit;
use cli_common::output::{OutputFormat, wrong_usage};
use cli_common::runtime::with_runtime;
use futures_util::future::join_all;
use store_client::clients::ClientTable;
use store_client::{Client, Member, Printable};

use self::report::{MemberTable, Report};

/// Moves the cursor to the top left corner of the terminal, and clears the screen.
const CLEAR_SCREEN: &str = "\x1b[H\x1b[2J";

/// Show the clients of all members, the busiest first, and those that are refused
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  cli store clients
  cli store clients --watch
  cli store clients -o json | jq '.clients[] | select(.listener.isTls | not)'

Each member remembers its clients across restarts. Only an administrator may list them.

Exit codes: 0 every member has listed its clients; 1 some member has not; 2 usage")]
pub(super) struct ClientsArgs {
    /// Refresh until interrupted. With -o json, print one line for each refresh
    #[arg(short, long)]
    watch: bool,
    /// Period over which the rates are measured, and between refreshes
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = connect::duration)]
    interval: Duration,
    #[command(flatten)]
    pub(super) store: StoreArgs,
}

pub(super) fn run(args: &ClientsArgs, out: &mut dyn Write) -> Result<Exit> {
    with_runtime(args.store.debug, show(args, out))?
}

async fn show(args: &ClientsArgs, out: &mut dyn Write) -> Result<Exit> {
    let store = match connect::store(&args.store) {
        Ok(store) => store,
        Err(ConnectError::Settings(why)) => return Ok(wrong_usage(why)),
        Err(error) => return Err(error.into()),
    };
    let listing = failover::list_members(&store).await;
    let mut members = listing.map_err(|error| anyhow!("{}", ConnectError::from(error)))?.members;
    let mut before = read_all(store.v2(), &members, &args.store).await;

    loop {
        tokio::time::sleep(args.interval).await;
        let tables = read_all(store.v2(), &members, &args.store).await;
        let report = Report::new(&before, &tables);
        print(&report, args, out)?;
        if !args.watch {
            return Ok(if tables.iter().all(|read| read.table.is_ok()) {
                Exit::Success
            } else {
                Exit::Failure
            });
        }

        before = tables;
        // Without a new list, the next report names the members of the old one as unreachable.
        if let Ok(listing) = failover::list_members(&store).await {
            members = listing.members;
        }
    }
}

fn print(report: &Report<'_>, args: &ClientsArgs, out: &mut dyn Write) -> Result<()> {
    let is_json = args.store.output == OutputFormat::Json;
    if args.watch && !is_json {
        out.write_all(if io::stdout().is_terminal() { CLEAR_SCREEN.as_bytes() } else { b"\n" })?;
    }

    let lines = if is_json { vec![serde_json::to_string(report)?] } else { report.lines() };
    let mut out = Printable::lines(out);
    for line in lines {
        writeln!(out, "{line}")?;
    }
    Ok(out.flush()?)
}

async fn read_all(client: &Client, members: &[Member], args: &StoreArgs) -> Vec<MemberTable> {
    let read = async |member: &Member| MemberTable {
        member: member.clone(),
        table: read_table(client, member, args).await.map_err(|error| error.to_string()),
    };
    join_all(members.iter().map(read)).await
}

/// Reads a member's table from the first of its URLs that works.
async fn read_table(client: &Client, member: &Member, args: &StoreArgs) -> Result<ClientTable> {
    let endpoints = client.endpoints();
    let advertised = member.client_urls.iter().filter(|url| connect::why_not_used(url, &endpoints).is_none());
    // A member on a Unix socket often advertises a URL where nothing listens.
    let given = endpoints.iter().filter(|url| args.no_sync || connect::is_socket(url));

    let mut first_error = None;
    for url in advertised.filter(|_| !args.no_sync).chain(given) {
        match read_at(client, member, url).await {
            Ok(table) => return Ok(table),
            Err(error) => first_error = first_error.or(Some(error)),
        }
    }
    Err(first_error.unwrap_or_else(|| anyhow!("it advertises no usable client URL: run `cli health`")))
}

async fn read_at(client: &Client, member: &Member, url: &str) -> Result<ClientTable> {
    let (identity, table) = tokio::join!(client.identity(url), client.client_table(url));
    let Some(table) = table? else { bail!("it keeps no table of clients: upgrade it") };

    let responder = identity?.member;
    ensure!(responder.is_none_or(|id| id == member.id), "another member responds at {url}");
    Ok(table)
}
