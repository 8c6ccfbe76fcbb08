//! Installs a [`Table`] in the kernel, reads it back, and removes it. It prefers `nft`, because a drop in one
//! nftables table cannot be overridden by another table. If `nft` is missing or fails, it falls back to
//! `iptables` for tables that support this.

use std::path::PathBuf;

use tracing::debug;

use super::Outcome;
use super::program::{FirewallError, find, iptables_name, run};
use crate::host::kernel::nftables::table::NetlinkTable;
use crate::netfilter::rules::nftables;
use crate::netfilter::rules::table::{Table, TableListing};

/// Keeps one table in the kernel.
#[derive(Debug, Default)]
pub(in crate::netfilter) struct Installer {
    /// The table that was last written, the tool that wrote it, and the tool's latest listing. Changes are
    /// detected by comparing listings, because each tool version formats rules differently.
    written: Option<(Table, Tool, TableListing)>,
}

impl Installer {
    /// Writes the table unless the kernel has exactly this one.
    pub(in crate::netfilter) async fn ensure(&mut self, table: &Table) -> Result<Outcome, FirewallError> {
        let mut outcome = Outcome::Written;
        if let Some((_, tool, listed)) = self.written.as_mut().filter(|(written, ..)| written == table) {
            let current = tool.read(table).await;
            if current.rules == listed.rules {
                *listed = current;
                return Ok(Outcome::Unchanged);
            }
            outcome = Outcome::Repaired;
        }
        let tools = Tool::all(table);
        // Adopt the previous run's table if it is up to date.
        if let (None, Some(tool)) = (&self.written, tools.first()) {
            let listed = tool.read(table).await;
            if !listed.rules.is_empty() && table.is_recognised(&listed) {
                self.written = Some((table.clone(), tool.clone(), listed));
                return Ok(Outcome::Unchanged);
            }
        }
        let mut failures = Vec::new();
        for (index, tool) in tools.iter().enumerate() {
            match tool.write(table).await {
                Ok(listed) => {
                    if self.written.as_ref().is_none_or(|(_, before, _)| before != tool) {
                        // Remove any `iptables` copy from before `nft` was installed, whose outdated rules
                        // would keep dropping packets.
                        for other in &tools[index + 1..] {
                            other.remove(table).await.unwrap_or_else(|error| debug!("{error}"));
                        }
                    }
                    self.written = Some((table.clone(), tool.clone(), listed));
                    return Ok(outcome);
                }
                Err(error) => failures.push(error),
            }
        }
        let all = failures.into_iter().reduce(|first, next| FirewallError::Both(first.into(), next.into()));
        Err(all.unwrap_or(FirewallError::NoProgram))
    }

    /// Returns the number of packets that a chain dropped between its installation and the last check.
    pub(in crate::netfilter) fn dropped(&self, chain: &str) -> u64 {
        self.written.as_ref().and_then(|(.., listed)| listed.dropped.get(chain).copied()).unwrap_or(0)
    }
}

/// Lists the table with each available tool, and returns the first match that `search` finds.
pub(in crate::netfilter) async fn find_in<T>(
    table: &Table,
    search: impl Fn(&TableListing) -> Option<T>,
) -> Option<T> {
    for tool in Tool::all(table) {
        if let Some(found) = search(&tool.read(table).await) {
            return Some(found);
        }
    }
    None
}

/// Removes a table if it exists. Tries all tools if the table `is_expected` to exist, and otherwise only the
/// preferred one.
pub(in crate::netfilter) async fn remove(table: &Table, is_expected: bool) -> Result<(), FirewallError> {
    for tool in Tool::all(table).iter().take(if is_expected { usize::MAX } else { 1 }) {
        tool.remove(table).await?;
    }
    Ok(())
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Tool {
    Nft(PathBuf),
    Iptables { iptables: Option<PathBuf>, save: PathBuf, restore: PathBuf },
}

impl Tool {
    /// Returns the installed tools that can write the table, in order of preference.
    fn all(table: &Table) -> Vec<Self> {
        let name = iptables_name(table.family);
        let iptables = ["", "-legacy"].into_iter().find_map(|variant| {
            table.in_mangle().next()?;
            let [save, restore] = ["save", "restore"].map(|verb| find(&format!("{name}{variant}-{verb}")));
            Some(Self::Iptables {
                iptables: find(&format!("{name}{variant}")),
                save: save?,
                restore: restore?,
            })
        });
        find("nft").map(Self::Nft).into_iter().chain(iptables).collect()
    }

    async fn list(&self, table: &Table) -> Result<String, FirewallError> {
        let Table { family, name, .. } = table;
        // `iptables-nft-save` loads all tables, including kube-proxy's, so avoid it if our chains are absent.
        if let Self::Iptables { iptables: Some(iptables), .. } = self
            && let Ok(mangle) = run(iptables, &["-t", "mangle", "-S"], None).await
            && !table.in_mangle().any(|(_, chain, _)| mangle.contains(chain))
        {
            return Ok(String::new());
        }
        match self {
            Self::Nft(nft) => run(nft, &["list", "table", nftables::family(*family), name], None).await,
            Self::Iptables { save, .. } => match run(save, &["-c", "-t", "mangle"], None).await {
                // Treat an exit code as an empty table, as on a kernel without `mangle`. A signal or a
                // timeout proves nothing.
                Err(FirewallError::Failed { status, .. }) if status.code().is_some() => Ok(String::new()),
                listed => listed,
            },
        }
    }

    /// Lists and parses the table. A failure yields an empty listing: the table is most likely missing, and
    /// writing it will reveal any other cause.
    async fn read(&self, table: &Table) -> TableListing {
        let listing = self.list(table).await.unwrap_or_default();
        match self {
            Self::Nft(_) => table.read_nft(&listing),
            Self::Iptables { .. } => table.read_iptables(&listing),
        }
    }

    async fn apply(&self, input: String) -> Result<(), FirewallError> {
        let (program, args) = match self {
            Self::Nft(nft) => (nft, ["-f", "-"]),
            Self::Iptables { restore, .. } => (restore, ["--wait", "--noflush"]),
        };
        run(program, &args, Some(input)).await.map(drop)
    }

    /// Writes the table and reads it back.
    async fn write(&self, table: &Table) -> Result<TableListing, FirewallError> {
        if matches!(self, Self::Nft(_))
            && let Some(input) = table.rules_for_nft(&self.read(table).await)
            && self.apply(input).await.is_ok()
        {
            let listed = self.read(table).await;
            if table.matches(&listed, |_, _| true) {
                return Ok(listed);
            }
        }

        // A firewall reload may remove the table before it is read back. Retry, rather than falling back to
        // the other tool.
        for _ in 0..3 {
            let input = match self {
                Self::Nft(_) => table.for_nft(),
                Self::Iptables { .. } => table.for_iptables(&self.list(table).await?),
            };
            self.apply(input).await?;
            let listed = self.read(table).await;
            if table.matches(&listed, |_, _| true) {
                return Ok(listed);
            }
        }
        Err(FirewallError::Removed)
    }

    async fn remove(&self, table: &Table) -> Result<(), FirewallError> {
        if matches!(self, Self::Nft(_)) {
            return NetlinkTable::remove_named(table.family, table.name.clone()).map_err(|error| {
                FirewallError::Run { command: format!("delete table {table}"), why: error.to_string() }
            });
        }
        let Some(input) = table.removal_from_iptables(&self.list(table).await?) else { return Ok(()) };
        self.apply(input).await
    }
}
