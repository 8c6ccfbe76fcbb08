//! Puts a [`Table`] into the kernel, reads it back, and removes it. It uses `nft`, because no rule in another
//! table can accept what one table drops. Where `nft` is missing or fails, it uses `iptables` if the table
//! allows that.

use std::path::PathBuf;

use tracing::debug;

use super::Outcome;
use super::program::{FirewallError, find, iptables_name, run};
use crate::filter::rules::nftables;
use crate::filter::rules::table::{Listed, Table};
use crate::host::kernel::nftables::table::is_missing;

/// Keeps one table in the kernel.
#[derive(Debug, Default)]
pub(in crate::filter) struct Installer {
    /// What was written last, by which program, and how that listed it last: each version has its own spelling.
    written: Option<(Table, Tool, Listed)>,
}

impl Installer {
    /// Writes the table unless the kernel has exactly this one.
    pub(in crate::filter) async fn ensure(&mut self, table: &Table) -> Result<Outcome, FirewallError> {
        let mut outcome = Outcome::Written;
        if let Some((_, tool, listed)) = self.written.as_mut().filter(|(written, ..)| written == table) {
            let now = tool.read(table).await;
            if now.rules == listed.rules {
                *listed = now;
                return Ok(Outcome::Unchanged);
            }
            outcome = Outcome::Repaired;
        }
        let tools = Tool::all(table);
        // The previous run's table stays if it is right.
        if let (None, Some(tool)) = (&self.written, tools.first()) {
            let listed = tool.read(table).await;
            if !listed.rules.is_empty() && table.is_recognised(&listed) {
                self.written = Some((table.clone(), tool.clone(), listed));
                return Ok(Outcome::Unchanged);
            }
        }
        let mut failures = Vec::new();
        for (place, tool) in tools.iter().enumerate() {
            match tool.write(table).await {
                Ok(listed) => {
                    if self.written.as_ref().is_none_or(|(_, before, _)| before != tool) {
                        // A copy from before `nft` was installed would go on dropping by outdated rules.
                        for other in &tools[place + 1..] {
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

    /// The packets that a chain had dropped at the last check, since it was written.
    pub(in crate::filter) fn dropped(&self, chain: &str) -> u64 {
        self.written.as_ref().and_then(|(.., listed)| listed.dropped.get(chain).copied()).unwrap_or(0)
    }
}

/// The first thing that `search` finds in what the programs list of this table.
pub(in crate::filter) async fn find_in<T>(table: &Table, search: impl Fn(&Listed) -> Option<T>) -> Option<T> {
    for tool in Tool::all(table) {
        if let Some(found) = search(&tool.read(table).await) {
            return Some(found);
        }
    }
    None
}

/// Removes a table if it exists. Unless it `is_expected`, only the program that would have set it is asked.
pub(in crate::filter) async fn remove(table: &Table, is_expected: bool) -> Result<(), FirewallError> {
    for tool in Tool::all(table).iter().take(if is_expected { usize::MAX } else { 1 }) {
        tool.remove(table).await?;
    }
    Ok(())
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Tool {
    Nft(PathBuf),
    Iptables { save: PathBuf, restore: PathBuf },
}

impl Tool {
    /// Those that are installed and can write the table, the better one first.
    fn all(table: &Table) -> Vec<Self> {
        let name = iptables_name(table.family);
        let iptables = ["", "-legacy"].into_iter().find_map(|variant| {
            table.in_mangle().next()?;
            let [save, restore] = ["save", "restore"].map(|verb| find(&format!("{name}{variant}-{verb}")));
            Some(Self::Iptables { save: save?, restore: restore? })
        });
        find("nft").map(Self::Nft).into_iter().chain(iptables).collect()
    }

    async fn list(&self, Table { family, name, .. }: &Table) -> Result<String, FirewallError> {
        match self {
            Self::Nft(nft) => run(nft, &["list", "table", nftables::family(*family), name], None).await,
            Self::Iptables { save, .. } => match run(save, &["-c", "-t", "mangle"], None).await {
                // As on a kernel without `mangle`. That it was killed or did not end says nothing.
                Err(FirewallError::Failed { status, .. }) if status.code().is_some() => Ok(String::new()),
                listed => listed,
            },
        }
    }

    /// Empty after a failure: most likely the table is missing, and writing it shows any other cause.
    async fn read(&self, table: &Table) -> Listed {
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
    async fn write(&self, table: &Table) -> Result<Listed, FirewallError> {
        // A firewall that is being reloaded may remove it in between. That is no reason to take the other program.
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
        let input = match self {
            Self::Nft(_) => (!is_missing(table.family, &table.name)).then(|| table.removal_from_nft()),
            Self::Iptables { .. } => table.removal_from_iptables(&self.list(table).await?),
        };
        let Some(input) = input else { return Ok(()) };
        self.apply(input).await
    }
}
