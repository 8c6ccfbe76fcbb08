//! Runs `iptables` or `nft` to keep the rules of [`super::rules`] in place. Checks them periodically, and whenever the kernel
//! reports a change to nftables, on which today's `iptables` is built. So containers that start with dockerd need not wait
//! for the next check.

mod docker;
mod kube_proxy;
pub(crate) mod program;
pub(crate) mod tunnel_only;

use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};
use tracing::{debug, info, warn};

pub(crate) use self::program::FirewallError;
use self::program::{find, run};
use super::rules::basis::{Basis, BasisChoice};
use super::rules::iptables::{ChainRules, IptablesCall, RuleListing, fix};
use super::rules::{FirewallConfig, chains, dockerd_drops, nftables};
use crate::host::kernel::hooks;
use crate::host::kernel::netlink::Netlink;
use crate::host::underlay::networks::is_overlay_device;
use crate::problem::recent_warnings::log_lasting;
use crate::problem::repeated_warning::{RepeatedWarning, log_info, should_log};
use crate::problem::stats;
use crate::types::{Family, Subnet, Vni};

/// How long to wait after a change, so that a burst of changes is checked at once.
const CHANGE_DELAY: Duration = Duration::from_millis(200);

/// The minimum time between two checks, for hosts whose rules change constantly.
const SPACING: Duration = Duration::from_secs(1);

/// How often dockerd's table is checked without a notification.
const DOCKER_CHECK: Duration = Duration::from_secs(60);

/// The chains in which current flannel keeps its rules, each with its table.
const FLANNELS_CHAINS: [[&str; 2]; 2] = [["nat", "FLANNEL-POSTRTG"], ["filter", "FLANNEL-FWD"]];

/// Which program keeps the rules.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Tool {
    Iptables(PathBuf),
    Nft(PathBuf),
}

/// Keeps our packet filter rules in place.
pub(crate) struct Firewall {
    tool: Tool,
    /// The other mode's program, for cleaning up what an earlier run left there.
    other: Option<Tool>,
    wanted: FirewallConfig,
    /// The network of an earlier run, until its rules are gone.
    previous: Option<Subnet>,
}

impl Firewall {
    /// Finds a program: `iptables`, or `ip6tables` for IPv6, where it is installed, else `nft`; the other way round with `prefer_nft`
    /// (`EnableNFTables`). `None`, with a warning that says what to install, where there is neither.
    pub(crate) fn find(wanted: FirewallConfig, previous: Option<Subnet>, prefer_nft: bool) -> Option<Self> {
        let family = wanted.network.family();
        let name = match family {
            Family::V4 => "iptables",
            Family::V6 => "ip6tables",
        };
        let iptables = find(name).map(Tool::Iptables);
        let nft = find("nft").map(Tool::Nft);
        let (tool, other) = if prefer_nft { (nft, iptables) } else { (iptables, nft) };
        let (tool, other) = match (tool, other) {
            (Some(tool), other) => (tool, other),
            (None, Some(other)) => (other, None),
            (None, None) => {
                log_lasting(&format!(
                    "neither {name} nor nft is installed, so {family} packets of containers may be dropped, and are not masqueraded: \
                     install one of them"
                ));
                return None;
            }
        };
        match &tool {
            Tool::Iptables(path) => {
                info!(program = %path.display(), "packet filter rules are kept with {name}");
            }
            Tool::Nft(path) => {
                let table = nftables::table(family, wanted.vni);
                let family = nftables::family(family);
                info!(program = %path.display(), "packet filter rules are kept with nftables, table {family} {table}");
            }
        }
        Some(Self { tool, other, wanted, previous })
    }

    /// Removes the rules that a previous run made with the other program, then checks our rules at this interval and after
    /// changes. `rule_set` selects which set to keep.
    pub(crate) async fn keep(mut self, every: Duration, rule_set: watch::Receiver<BasisChoice>) {
        self.spare_other_networks().await;
        self.clean_other().await;
        let (changed, changes) = mpsc::channel(1);
        tokio::join!(hooks::watch(changed), self.check_forever(every, rule_set, changes));
    }

    async fn check_forever(
        mut self,
        every: Duration,
        mut rule_set: watch::Receiver<BasisChoice>,
        mut changes: mpsc::Receiver<()>,
    ) {
        // When to check dockerd's table next.
        let mut check_at = Instant::now();
        let mut failing = RepeatedWarning::default();
        // Whether all rules were in place at the last check, so that a change now counts as a repair.
        let mut were_right = false;
        let mut has_replaced_flannel = false;
        let mut bridges = RepeatedWarning::default();
        loop {
            let begin = Instant::now();
            if self.follow(&rule_set.borrow_and_update()) {
                (were_right, check_at) = (false, begin);
            }
            let checked = self.check(were_right).await;
            // Count one repair: restoring one rule can take several changes, to keep the order.
            if were_right && matches!(checked, Ok(1..)) {
                stats::count_repair("rule");
                let line = "repairing the packet filter rules: some were missing, or not in their places";
                log_info(line);
            }
            were_right = checked.is_ok();
            // Only after our own rules are in place, or packets would be dropped for a moment.
            if were_right && !std::mem::replace(&mut has_replaced_flannel, true) {
                self.replace_flannel().await;
            }
            // Check for kube-proxy as rarely as dockerd's table, but every time while the warning stands, to notice a cure
            // at once.
            if begin >= check_at || bridges.is_standing() {
                kube_proxy::check(&mut bridges, self.wanted.network.family(), self.iptables(), self.nft())
                    .await;
            }
            let outcome = match checked {
                checked if begin >= check_at => {
                    check_at = begin + DOCKER_CHECK;
                    checked.and(self.pass_docker_table().await)
                }
                checked => checked.map(drop),
            };
            if outcome.is_ok() {
                self.previous = None;
            }
            report(&mut failing, outcome, every);
            tokio::select! {
                () = sleep_until(begin + every) => {}
                Ok(()) = rule_set.changed() => {}
                Some(()) = changes.recv() => {
                    check_at = begin;
                    sleep_until((begin + SPACING).max(Instant::now() + CHANGE_DELAY)).await;
                }
            }
        }
    }

    /// Switches to this set of rules. Returns whether it differs from the current one.
    fn follow(&mut self, rule_set: &BasisChoice) -> bool {
        let before = std::mem::replace(&mut self.wanted.basis, rule_set.basis);
        if (before == Basis::Network) != (rule_set.basis == Basis::Network) {
            log_info(&rule_set.explain(&self.wanted));
        }
        let was_divided = std::mem::replace(&mut self.wanted.is_divided, rule_set.is_divided);
        before != rule_set.basis || was_divided != rule_set.is_divided
    }

    /// Reconciles the rules once. Returns the number of changes. Each is logged, unless the rules `were_right` before.
    ///
    /// # Errors
    /// When the program cannot be run or refuses.
    async fn check(&self, were_right: bool) -> Result<usize, FirewallError> {
        match &self.tool {
            Tool::Iptables(path) => check_iptables(path, &self.wanted, self.previous, !were_right).await,
            Tool::Nft(path) => self.check_nft(path).await,
        }
    }

    /// The family and name of our table.
    fn table(&self) -> (&'static str, String) {
        let family = self.wanted.network.family();
        (nftables::family(family), nftables::table(family, self.wanted.vni))
    }

    async fn check_nft(&self, program: &Path) -> Result<usize, FirewallError> {
        let (family, table) = self.table();
        // A failure most likely means that the table is missing; writing it shows any other cause.
        let listing = run(program, &["list", "table", family, &table], None).await;
        if listing.is_ok_and(|now| nftables::is_complete(&self.wanted, &now)) {
            return Ok(0);
        }
        let line = format!("writing nftables table {family} {table}");
        log_info(&line);
        run(program, &["-f", "-"], Some(nftables::ruleset(&self.wanted))).await?;
        Ok(1)
    }

    /// Flushes the chains that flannel left for the same network, because they masquerade by the subnet that this host had
    /// then.
    async fn replace_flannel(&self) {
        let Some(program) = self.iptables() else { return };
        let network = format!(" {} ", self.wanted.network);
        for [table, chain] in FLANNELS_CHAINS {
            // Most hosts have none.
            let listing = run(program, &["--wait", "-t", table, "-S", chain], None).await.unwrap_or_default();
            if !listing.contains(&network) {
                continue;
            }
            match run(program, &["--wait", "-t", table, "-F", chain], None).await {
                Ok(_) => info!(table, "emptied {chain}, the rules that flannel has left"),
                Err(error) => warn!("the rules that flannel has left stay: {error}"),
            }
        }
    }

    fn iptables(&self) -> Option<&Path> {
        self.program(|tool| if let Tool::Iptables(path) = tool { Some(path) } else { None })
    }

    fn nft(&self) -> Option<&Path> {
        self.program(|tool| if let Tool::Nft(path) = tool { Some(path) } else { None })
    }

    fn program(&self, is_it: fn(&Tool) -> Option<&PathBuf>) -> Option<&Path> {
        [Some(&self.tool), self.other.as_ref()].into_iter().flatten().find_map(is_it).map(PathBuf::as_path)
    }

    /// Keeps the previous network's rules if another overlayd on this host now serves that network.
    async fn spare_other_networks(&mut self) {
        let Some(previous) = self.previous else { return };
        let interfaces = match Netlink::open() {
            Ok(netlink) => netlink.interfaces().await,
            Err(error) => Err(error),
        };
        let own = self.wanted.device;
        let is_used = interfaces.map_or(true, |interfaces| {
            let others = interfaces.iter().filter(|i| is_overlay_device(&i.name) && i.name != own.as_str());
            others.flat_map(|i| &i.addresses).any(|address| previous.contains(*address))
        });
        if is_used {
            self.previous = None;
        }
    }

    async fn clean_other(&self) {
        if let Some(nft) = self.nft() {
            let (of, (family, _)) = (self.wanted.network.family(), self.table());
            let outdated = nftables::table(of, Vni::DEFAULT);
            let listing = run(nft, &["list", "table", family, &outdated], None).await.unwrap_or_default();
            if nftables::is_outdated(&self.wanted, &listing) {
                remove_table(nft, of, &outdated).await;
            }
        }
        if let Some(other) = &self.other {
            self.clean(other).await;
        }
    }

    /// Removes the rules for the earlier network, unless another one of this host has its addresses by now.
    pub(crate) async fn remove(mut self) {
        self.spare_other_networks().await;
        if self.previous.is_none() {
            return;
        }
        for tool in [Some(&self.tool), self.other.as_ref()].into_iter().flatten() {
            self.clean(tool).await;
        }
    }

    /// Removes what this program keeps.
    async fn clean(&self, tool: &Tool) {
        match tool {
            Tool::Nft(path) => {
                let (family, table) = self.table();
                if run(path, &["list", "table", family, &table], None).await.is_ok() {
                    remove_table(path, self.wanted.network.family(), &table).await;
                }
            }
            Tool::Iptables(path) => {
                let nothing = FirewallConfig {
                    ip_masq: false,
                    forward: false,
                    docker: false,
                    dns: false,
                    ..self.wanted
                };
                if let Err(error) = check_iptables(path, &nothing, self.previous, true).await {
                    debug!(%error, "the rules of iptables cannot be removed");
                }
            }
        }
    }
}

fn report(failing: &mut RepeatedWarning, outcome: Result<(), FirewallError>, every: Duration) {
    match outcome {
        Ok(()) if failing.resolve() => log_info("packet filter rules are in place again"),
        Ok(()) => {}
        Err(error) => failing.warn(&format!(
            "the packet filter rules cannot be set, trying again every {} s: {error}",
            every.as_secs()
        )),
    }
}

/// Reconciles the rules once. Returns the number of changes. A failure in one table does not stop the others.
async fn check_iptables(
    program: &Path,
    wanted: &FirewallConfig,
    previous: Option<Subnet>,
    tell: bool,
) -> Result<usize, FirewallError> {
    let (mut made, mut lets_in, mut failure) = (0, false, None);
    let filter = run(program, &["--wait", "-t", "filter", "-S"], None).await?;
    let filter = RuleListing::parse(&filter);
    for chain in chains(wanted, previous, &filter) {
        match check_chain(program, &chain, &filter, tell).await {
            Ok((changes, is_added)) => {
                made += changes;
                lets_in |= chain.chain == "DOCKER-USER" && is_added;
            }
            Err(error) if error.lacks_table() && !chain.needs_table() => {
                debug!("{error}: there is no rule to pass or to remove");
            }
            Err(error) => failure = failure.or(Some(error)),
        }
    }
    if lets_in && dockerd_drops(&filter) && should_log("dockerd drops") {
        info!(
            "dockerd drops packets that come from outside its bridges: added a rule that accepts those that {} brings from {} \
             to {} (to leave it out, give -docker-forward-rules=false)",
            wanted.device, wanted.network, wanted.subnet
        );
    }
    failure.map_or(Ok(made), Err)
}

/// Reconciles one chain. Returns the number of changes, and whether a rule was added.
async fn check_chain(
    program: &Path,
    chain: &ChainRules,
    filter: &RuleListing<'_>,
    tell: bool,
) -> Result<(usize, bool), FirewallError> {
    let steps = if chain.table == "filter" {
        fix(chain, filter)
    } else {
        let listing = run(program, &["--wait", "-t", chain.table, "-S", chain.chain], None).await?;
        fix(chain, &RuleListing::parse(&listing))
    };
    for step in &steps {
        let (verb, number, rule) = match step {
            IptablesCall::Delete(rule) => ("-D", None, rule),
            IptablesCall::Append(rule) => ("-A", None, rule),
            IptablesCall::Insert(number, rule) => ("-I", Some(number.to_string()), rule),
        };
        let place = [verb, chain.chain].into_iter().chain(number.as_deref());
        let args: Vec<&str> = place.chain(rule.split(' ')).collect();
        let name = program.file_name().unwrap_or_default().to_string_lossy();
        let line = format!("{name} {}", args.join(" "));
        if tell && should_log(&line) {
            info!(table = chain.table, "{line}");
        }
        run(program, &[&["--wait", "-t", chain.table], args.as_slice()].concat(), None).await?;
    }
    Ok((steps.len(), steps.iter().any(|step| !matches!(step, IptablesCall::Delete(_)))))
}

async fn remove_table(nft: &Path, family: Family, table: &str) {
    if let Err(error) = run(nft, &["-f", "-"], Some(nftables::removal(family, table))).await {
        debug!(%error, "nftables table {table} for {family} cannot be removed");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A program of this name that answers as this script does. Whoever writes it must not start others meanwhile.
    fn program(dir: &Path, name: &str, script: &str) -> std::io::Result<PathBuf> {
        let path = dir.join(name);
        let write = r#"printf '#!/bin/sh\n%s\n' "$1" >"$2" && chmod 755 "$2""#;
        let mut shell = std::process::Command::new("/bin/sh");
        shell.args(["-c", write, "sh", script]).arg(&path).status()?;
        Ok(path)
    }

    /// Kernels for small machines often lack the table `raw`.
    #[tokio::test]
    async fn a_table_that_the_kernel_lacks_does_not_matter() -> Result<(), Box<dyn std::error::Error>> {
        let dir = tempfile::tempdir()?;
        let wanted = crate::filter::rules::tests::wanted("172.17.71.0/24");
        let lacks = |table: &str| {
            let filter = crate::filter::rules::tests::DOCKER;
            let script =
                format!("case \"$*\" in *'-t {table} '*) exit 3;; *'filter -S') echo '{filter}';; esac");
            program(dir.path(), table, &script)
        };
        // POSTROUTING has 5 rules, FORWARD 2, and DOCKER-USER one.
        assert_eq!(check_iptables(&lacks("raw")?, &wanted, None, true).await?, 8);
        let without_nat = lacks("nat")?;
        assert!(check_iptables(&without_nat, &wanted, None, true).await.is_err());
        assert!(
            check_iptables(&without_nat, &FirewallConfig { ip_masq: false, ..wanted }, None, true)
                .await
                .is_ok()
        );
        Ok(())
    }
}
