//! Puts the filter of an encrypted network ([`crate::filter::rules::tunnel_only`]) into the kernel, reads it back, and removes it. It uses `nft`
//! whichever program keeps the other rules, because no rule in another table can accept what one table drops. Where `nft` is missing or
//! fails, it uses `iptables`.

use std::path::PathBuf;

use tracing::debug;

use super::program::{FirewallError, find, run};
use crate::filter::rules::nftables;
use crate::filter::rules::tunnel_only::{Installed, Rule, TABLE, TunnelOnly, removal_from_iptables};
use crate::problem::repeated_warning::log_warn;
use crate::types::{Family, Subnet};

/// What the kernel has of the filter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum FilterState {
    /// With the packets that it has dropped since its rules were last written: those that would have left unencrypted, and those that came so.
    InPlace { dropped_out: u64, dropped_in: u64 },
    /// A sentence with the cause and the cure.
    Missing(String),
}

/// Asks the kernel for the filter of this network.
pub(crate) async fn state(network: Subnet) -> FilterState {
    let tools = Tool::all(network.family());
    for tool in &tools {
        if let Some(installed) = tool.read().await.filter(|installed| installed.network == network) {
            let Installed { dropped_out, dropped_in, .. } = installed;
            return FilterState::InPlace { dropped_out, dropped_in };
        }
    }
    let why = if tools.is_empty() {
        NO_PROGRAM
    } else {
        "its filter is not in the kernel; overlayd's log says why"
    };
    FilterState::Missing(unprotected(network, why))
}

const NO_PROGRAM: &str = "neither nft nor iptables is installed: install nftables";

fn unprotected(network: Subnet, why: &str) -> String {
    format!("packets of {network} can leave and enter this host unencrypted, because {why}")
}

/// Removes the filter of this family. Unless it `is_expected`, only the program that would have set it is asked.
///
/// # Errors
/// When there is one, and it stays.
pub(crate) async fn remove(family: Family, is_expected: bool) -> Result<(), FirewallError> {
    for tool in Tool::all(family).iter().take(if is_expected { usize::MAX } else { 1 }) {
        tool.remove().await?;
    }
    Ok(())
}

/// Keeps the filter of one family in the kernel.
#[derive(Debug, Default)]
pub(crate) struct Installer {
    /// What was written last, by which program, and how that listed it last: each version has its own spelling.
    written: Option<(Vec<Rule>, Tool, Installed)>,
}

impl Installer {
    /// Writes the filter unless the kernel has exactly this one. Returns whether somebody else had changed or removed it. Warns if it
    /// has dropped packets since the last call.
    ///
    /// # Errors
    /// A sentence with the cause and the cure.
    pub(crate) async fn ensure(&mut self, filter: &TunnelOnly) -> Result<bool, String> {
        let (rules, mut is_repair) = (filter.rules(), false);
        if let Some((written, tool, listed)) = &mut self.written
            && *written == rules
        {
            if let Some(now) = tool.read().await.filter(|now| now.rules == listed.rules) {
                warn_of_drops(listed, &now);
                *listed = now;
                return Ok(false);
            }
            is_repair = true;
        }
        let tools = Tool::all(filter.network.family());
        let mut failures = Vec::new();
        for (place, tool) in tools.iter().enumerate() {
            match tool.write(filter).await {
                Ok(listed) => {
                    if self.written.as_ref().is_none_or(|(_, before, _)| before != tool) {
                        // A copy from before `nft` was installed would go on dropping by outdated rules.
                        for other in &tools[place + 1..] {
                            other.remove().await.unwrap_or_else(|error| debug!("{error}"));
                        }
                    }
                    self.written = Some((rules, tool.clone(), listed));
                    return Ok(is_repair);
                }
                Err(error) => failures.push(error),
            }
        }
        let why = format!("its filter cannot be set: {}", failures.join("; "));
        Err(unprotected(filter.network, if tools.is_empty() { NO_PROGRAM } else { &why }))
    }
}

/// A warning and no complaint, because dropping may be just what the filter is for. Without the counts it stays one line in `cli health`.
fn warn_of_drops(before: &Installed, now: &Installed) {
    let network = now.network;
    for (has_risen, packets) in [
        (now.dropped_out > before.dropped_out, "leaving packets for"),
        (now.dropped_in > before.dropped_in, "arriving packets from"),
    ] {
        if has_risen {
            log_warn(&format!(
                "the filter of the encrypted network has dropped {packets} addresses of {network} outside the tunnel. If other machines \
                 than containers have such addresses, give this host a route to their network through their interface, or choose a \
                 Network that nothing else uses; otherwise look for a route that leads past the tunnel"
            ));
        }
    }
}

/// The network whose filter the kernel has for this family, if any.
pub(crate) async fn filtered_network(family: Family) -> Option<Subnet> {
    for tool in Tool::all(family) {
        if let Some(installed) = tool.read().await {
            return Some(installed.network);
        }
    }
    None
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Tool {
    Nft(PathBuf, Family),
    Iptables { save: PathBuf, restore: PathBuf },
}

impl Tool {
    /// Those that are installed, the better one first.
    fn all(family: Family) -> Vec<Self> {
        let name = if family == Family::V4 { "iptables" } else { "ip6tables" };
        let iptables = ["", "-legacy"].into_iter().find_map(|variant| {
            let [save, restore] = ["save", "restore"].map(|verb| find(&format!("{name}{variant}-{verb}")));
            Some(Self::Iptables { save: save?, restore: restore? })
        });
        find("nft").map(|nft| Self::Nft(nft, family)).into_iter().chain(iptables).collect()
    }

    /// The table that holds the filter; empty if there is none.
    async fn list(&self) -> String {
        let listing = match self {
            Self::Nft(nft, family) => {
                run(nft, &["list", "table", nftables::family(*family), TABLE], None).await
            }
            Self::Iptables { save, .. } => run(save, &["-c", "-t", "mangle"], None).await,
        };
        listing.unwrap_or_default()
    }

    async fn read(&self) -> Option<Installed> {
        let listing = self.list().await;
        match self {
            Self::Nft(..) => Installed::of_nft(&listing),
            Self::Iptables { .. } => Installed::of_iptables(&listing),
        }
    }

    async fn apply(&self, input: String) -> Result<(), FirewallError> {
        match self {
            Self::Nft(nft, _) => run(nft, &["-f", "-"], Some(input)).await.map(drop),
            Self::Iptables { restore, .. } => {
                run(restore, &["--wait", "--noflush"], Some(input)).await.map(drop)
            }
        }
    }

    /// Writes the filter and reads it back.
    async fn write(&self, filter: &TunnelOnly) -> Result<Installed, String> {
        // A firewall that is being reloaded may remove it in between. That is no reason to take the other program.
        for _ in 0..3 {
            let input = match self {
                Self::Nft(..) => filter.for_nft(),
                Self::Iptables { .. } => filter.for_iptables(&self.list().await),
            };
            self.apply(input).await.map_err(|error| error.to_string())?;
            if let Some(installed) = self.read().await {
                return Ok(installed);
            }
        }
        Err("another program removes it at once".to_owned())
    }

    async fn remove(&self) -> Result<(), FirewallError> {
        let listing = self.list().await;
        let input = match self {
            Self::Nft(_, family) => (!listing.is_empty()).then(|| nftables::removal(*family, TABLE)),
            Self::Iptables { .. } => removal_from_iptables(&listing),
        };
        match input {
            Some(input) => self.apply(input).await,
            None => Ok(()),
        }
    }
}
