//! `cli store usage`: shows what fills the store, by prefix.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io::{self, Write};
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use clap::{Args, ValueEnum};
use cli_common::connect::{self, StoreArgs};
use cli_common::exit::Exit;
use cli_common::output::{OutputFormat, name, table, wrong_usage};
use cli_common::runtime::with_runtime;
use store_client::Printable;
use store_client::usage::{Amounts, ApiUsage, Group, MAX_INTERVAL, Usage, UsageQuery};

use crate::v3::format_size;

/// Show the number, size and write rate of the keys, by prefix
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  cli store usage
  cli store usage --sort writes --interval 10s
  cli store usage /coreos.com/network/ --depth 1

SIZE is that of the current keys and values. STORED adds the earlier v3 revisions, until a compaction \
removes them. The keys of Kubernetes are also added up by resource and by namespace. JSON has all rows.

If authentication is enabled, only root can run this command.

Exit codes: 0 printed; 1 failed; 2 usage")]
pub(super) struct UsageArgs {
    /// Count only the keys that begin with this text
    #[arg(value_name = "PREFIX")]
    prefix: Option<String>,
    /// Number of path components after PREFIX by which keys are grouped
    #[arg(long, value_name = "NUMBER", default_value = "2")]
    depth: u8,
    /// How long to count writes, at most 1m
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = interval)]
    interval: Duration,
    /// Column by which rows are sorted
    #[arg(long, value_enum, value_name = "COLUMN", default_value = "stored")]
    sort: Column,
    /// Number of rows in each table
    #[arg(long, value_name = "NUMBER", default_value = "15")]
    limit: usize,
    #[command(flatten)]
    pub(super) store: StoreArgs,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Column {
    Keys,
    Size,
    Revisions,
    Stored,
    Writes,
}

impl Column {
    fn of(self, amounts: &Amounts) -> u64 {
        match self {
            Column::Keys => amounts.keys,
            Column::Size => amounts.bytes,
            Column::Revisions => amounts.revisions,
            Column::Stored => amounts.stored_bytes,
            Column::Writes => amounts.writes,
        }
    }
}

fn interval(text: &str) -> Result<Duration> {
    let interval = connect::duration(text)?;
    ensure!(interval <= MAX_INTERVAL, "must be at most 1m");
    Ok(interval)
}

pub(super) fn run(args: &UsageArgs, out: &mut dyn Write) -> Result<Exit> {
    with_runtime(args.store.debug, show(args, out))?
}

async fn show(args: &UsageArgs, out: &mut dyn Write) -> Result<Exit> {
    let store = match connect::store(&args.store) {
        Ok(store) => store,
        Err(error) => return Ok(wrong_usage(error)),
    };
    let store = connect::failover::prefer_responsive(&store).await;

    let prefix = args.prefix.clone().unwrap_or_default();
    let query = UsageQuery { prefix, depth: args.depth, interval: args.interval };
    let usage = store.v2().usage(&query).await.map_err(connect::ConnectError::from)?;
    let usage = usage.ok_or_else(|| {
        anyhow!(
            "the member runs etcd, or Weft 0.8.0 or earlier, and cannot measure its keys: upgrade it, or \
             name another with --endpoints"
        )
    })?;

    let out = &mut Printable::lines(out);
    if args.store.output == OutputFormat::Json {
        writeln!(out, "{}", serde_json::to_string(&usage)?)?;
    } else {
        print_text(out, args, &usage)?;
    }
    Ok(Exit::Success)
}

fn print_text(out: &mut dyn Write, args: &UsageArgs, usage: &Usage) -> io::Result<()> {
    let seconds = usage.interval_seconds;
    writeln!(out, "member {}, with the writes of {seconds:.1} s", name(&usage.member))?;

    for (api, keys) in [("v2", &usage.v2), ("v3", &usage.v3)] {
        if keys.total == Amounts::default() {
            writeln!(out)?;
            writeln!(out, "no {api} keys")?;
        } else {
            let by_prefix = Table::new(keys, |group| Some(&group.prefix));
            let by_prefix = Table { rest: keys.other, ..by_prefix };
            by_prefix.print(out, &format!("{api} PREFIX"), args, seconds)?;
        }
        if keys.may_lack_writes {
            writeln!(
                out,
                "The {api} write rates may be too low, because the store has discarded its history."
            )?;
        }
    }

    for (title, table) in [
        ("KUBERNETES RESOURCE", Table::new(&usage.v3, |group| group.resource.as_ref())),
        ("KUBERNETES NAMESPACE", Table::new(&usage.v3, |group| group.namespace.as_ref())),
    ] {
        if !table.rows.is_empty() {
            table.print(out, title, args, seconds)?;
        }
    }
    if usage.v2.other != Amounts::default() || usage.v3.other != Amounts::default() {
        writeln!(out)?;
        writeln!(out, "There are so many prefixes that the smallest count only as others. Name a PREFIX.")?;
    }
    Ok(())
}

/// The sums of the groups that have the same label.
struct Table<'a> {
    rows: BTreeMap<&'a String, Amounts>,
    /// The amounts that belong to no row.
    rest: Amounts,
}

impl<'a> Table<'a> {
    fn new(keys: &'a ApiUsage, label: fn(&Group) -> Option<&String>) -> Self {
        let mut rows = BTreeMap::new();
        for group in &keys.groups {
            if let Some(label) = label(group) {
                *rows.entry(label).or_default() += group.amounts;
            }
        }
        Table { rows, rest: Amounts::default() }
    }

    fn print(self, out: &mut dyn Write, title: &str, args: &UsageArgs, seconds: f64) -> io::Result<()> {
        let Table { rows, mut rest } = self;
        let mut rows = Vec::from_iter(rows);
        rows.sort_by_key(|(_, amounts)| Reverse(args.sort.of(amounts)));

        let mut lines = vec![[title, "KEYS", "SIZE", "REVISIONS", "STORED", "WRITES/S"].map(str::to_owned)];
        let mut total = rest;
        for (position, (label, amounts)) in rows.into_iter().enumerate() {
            total += amounts;
            if position >= args.limit {
                rest += amounts;
            } else if label.is_empty() {
                lines.push(cells("(no prefix)", amounts, seconds));
            } else {
                lines.push(cells(&name(label), amounts, seconds));
            }
        }
        if rest != Amounts::default() {
            lines.push(cells("(others)", rest, seconds));
        }
        lines.push(cells("(total)", total, seconds));

        writeln!(out)?;
        table(&lines).iter().try_for_each(|line| writeln!(out, "{line}"))
    }
}

#[expect(clippy::cast_precision_loss, reason = "the rate is rounded anyway")]
fn cells(label: &str, amounts: Amounts, seconds: f64) -> [String; 6] {
    let size = |bytes: u64| format_size(bytes.try_into().unwrap_or(i64::MAX));
    [
        label.to_owned(),
        amounts.keys.to_string(),
        size(amounts.bytes),
        amounts.revisions.to_string(),
        size(amounts.stored_bytes),
        format!("{:.1}", amounts.writes as f64 / seconds),
    ]
}
