//! Installs and repairs the rules that forward and masquerade container traffic, in `iptables` or nftables.
//! The [`reconciler`] schedules the checks. This module also cleans up rules left by flannel and by earlier
//! runs.

mod docker;
mod kube_proxy;
pub(crate) mod services;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use overlay_api::host_networks::is_overlay_device;
use overlay_api::wire::mesh::ProbeTarget;
use overlay_api::wire::problem::Code;
use overlay_types::{Family, Subnet};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tracing::{debug, info, warn};

use super::reconciler::program::{FirewallError, find, iptables_name, run};
use super::reconciler::{self, Outcome, OutcomeReporter, Reconcile};
use super::rules::iptables::{ChainRules, IptablesCall, RuleListing, plan_changes, plan_return_to_flanneld};
use super::rules::scope::{RuleScope, ScopeChoice};
use super::rules::unmasqueraded::Unmasqueraded;
use super::rules::{FirewallConfig, chains, docker_table, dockerd_drops, nftables};
use crate::host::kernel::netlink::Netlink;
use crate::host::kernel::nftables::managed::ManagedTable;
use crate::host::kernel::nftables::owner::Nftables;
use crate::host::kernel::rule_effects;
use crate::problem::{Problems, log_info, log_persistent, should_log};

/// How often dockerd's table is checked without a notification.
const DOCKER_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// How long the first check waits for the list of hosts, if the rules depend on it.
const HOSTS_TIMEOUT: Duration = Duration::from_secs(2);

/// The chains in which current flannel keeps its rules, each with its table.
const FLANNEL_CHAINS: [[&str; 2]; 2] = [["nat", "FLANNEL-POSTRTG"], ["filter", "FLANNEL-FWD"]];

/// Our rules for one address family, and the programs that write them.
pub(crate) struct Firewall {
    iptables: Option<PathBuf>,
    nft: Option<PathBuf>,
    /// Whether the rules are in nftables rather than `iptables`. The other may have those of an earlier run.
    uses_nft: bool,
    /// Whether our nftables table may exist although `iptables` is preferred: from an earlier run, or as the
    /// fallback for missing kernel modules.
    may_have_table: bool,
    nftables: Nftables,
    table: ManagedTable,
    docker_table: ManagedTable,
    wanted: FirewallConfig,
    unmasqueraded: Unmasqueraded,
    /// The network of an earlier run, until its rules have been removed.
    previous: Option<Subnet>,
}

/// A [`Firewall`] together with the state that persists between checks.
struct FirewallReconciler {
    firewall: Firewall,
    interval: Duration,
    rule_set: watch::Receiver<ScopeChoice>,
    unmasqueraded: watch::Receiver<BTreeSet<Subnet>>,
    hosts: watch::Receiver<Option<Vec<ProbeTarget>>>,
    /// When to check dockerd's table next.
    docker_due: Instant,
    /// Whether all rules were in place at the last check, so that a change now counts as a repair.
    were_in_sync: bool,
    /// The [`ruleset_version`] before the last check.
    checked_version: Option<u32>,
    has_replaced_flannel: bool,
    reporter: OutcomeReporter,
    /// The warning that bridged packets bypass netfilter while kube-proxy runs.
    bridges: Problems,
}

impl Reconcile for FirewallReconciler {
    const CHANGE_DELAY: Duration = Duration::from_millis(200);
    const MIN_NOTIFIED_INTERVAL: Duration = Duration::from_secs(1);

    async fn changed(&mut self) {
        let needs_hosts = !self.unmasqueraded.borrow().is_empty();
        tokio::select! {
            Ok(()) = self.hosts.changed(), if needs_hosts => {}
            Ok(()) = self.rule_set.changed() => {}
            Ok(()) = self.unmasqueraded.changed() => {}
            else => std::future::pending().await,
        }
    }

    async fn check(&mut self, is_notified: bool) {
        let firewall = &mut self.firewall;
        let mut is_new = firewall.switch_rule_set(&self.rule_set.borrow_and_update());
        let unmasqueraded = Unmasqueraded::new(
            &firewall.wanted,
            &self.unmasqueraded.borrow_and_update(),
            self.hosts.borrow_and_update().iter().flatten().map(|host| host.public_ip),
        );
        is_new |= unmasqueraded != firewall.unmasqueraded;
        firewall.unmasqueraded = unmasqueraded;

        let family = firewall.wanted.network.family();
        let version = ruleset_version(&firewall.nftables, family);
        let were_in_sync = self.were_in_sync && !is_new;
        let mut result = if were_in_sync && version.is_some() && version == self.checked_version {
            Ok(Outcome::Unchanged)
        } else {
            firewall.check(were_in_sync).await
        };
        self.checked_version = version;
        self.were_in_sync = result.is_ok();
        // Flush flannel's chains only after our own rules are in place, or packets would be dropped for a
        // moment.
        if self.were_in_sync && !std::mem::replace(&mut self.has_replaced_flannel, true) {
            firewall.replace_flannel().await;
        }
        let is_due = is_new || is_notified || Instant::now() >= self.docker_due;
        // While the warning is active, check every time, so that a fix is noticed immediately.
        if is_due || self.bridges.is_active() {
            let iptables = firewall.iptables.as_deref();
            kube_proxy::check(&mut self.bridges, family, iptables).await;
        }
        if is_due {
            let docker_result = firewall.reconcile_docker_table().await;
            // After a failure, keep this step due. Otherwise the next check would clear the warning without
            // retrying.
            self.docker_due =
                Instant::now() + if docker_result.is_ok() { DOCKER_CHECK_INTERVAL } else { Duration::ZERO };
            result = result.and_then(|outcome| docker_result.map(|()| outcome));
        }
        if result.is_ok() {
            firewall.previous = None;
        }
        let interval_s = self.interval.as_secs();
        let warning = |error| {
            anyhow::anyhow!("the firewall rules cannot be set, trying again every {interval_s} s: {error}")
        };
        let repaired = "repairing the firewall rules: some were missing or out of order";
        self.reporter.report(result.map_err(warning), repaired, "firewall rules are in place again");
    }
}

impl Firewall {
    /// Chooses the firewall tool: `iptables` (`ip6tables` for IPv6) if it is installed, and otherwise `nft`.
    /// `prefer_nft` (`EnableNFTables`) reverses this order. If neither is installed, reports a problem and
    /// returns `None`.
    pub(crate) fn find(
        nftables: &Nftables,
        wanted: FirewallConfig,
        previous: Option<Subnet>,
        prefer_nft: bool,
    ) -> Option<Self> {
        let family = wanted.network.family();
        let name = iptables_name(family);
        let iptables = find(name);
        let nft = find("nft");
        let uses_nft = nft.is_some() && (prefer_nft || iptables.is_none());
        if uses_nft {
            let table = format!("{} {}", nftables::family(family), nftables::name(&wanted));
            info!("firewall rules are managed with nftables, table {table}");
        } else if let Some(path) = &iptables {
            info!(program = %path.display(), "firewall rules are managed with {name}");
        } else {
            log_persistent(
                Code::NoPacketFilter,
                &format!(
                    "neither {name} nor nft is installed, so {family} packets of containers may be dropped, \
                 and are not masqueraded: install one of them"
                ),
            );
            return None;
        }
        Some(Self { iptables, nft, uses_nft, previous, ..Self::without_tools(nftables, wanted) })
    }

    fn without_tools(nftables: &Nftables, wanted: FirewallConfig) -> Self {
        let family = wanted.network.family();
        Self {
            iptables: None,
            nft: None,
            uses_nft: false,
            may_have_table: true,
            nftables: nftables.clone(),
            table: nftables.table(family, nftables::name(&wanted)),
            docker_table: nftables.table(family, docker_table::name(wanted.vni)),
            wanted,
            unmasqueraded: Unmasqueraded::default(),
            previous: None,
        }
    }

    /// Removes the rules that a previous run installed with the other tool, then reconciles our rules at this
    /// interval and after changes. `rule_set` selects which set of rules to install.
    pub(crate) async fn maintain(
        mut self,
        interval: Duration,
        rule_set: watch::Receiver<ScopeChoice>,
        unmasqueraded: watch::Receiver<BTreeSet<Subnet>>,
        mut hosts: watch::Receiver<Option<Vec<ProbeTarget>>>,
    ) {
        // Otherwise a restart would delete the hosts' rules for a moment.
        if !unmasqueraded.borrow().is_empty() {
            let _ = timeout(HOSTS_TIMEOUT, hosts.wait_for(Option::is_some)).await;
        }

        self.spare_other_networks().await;
        if self.uses_nft {
            self.clean_iptables().await;
        }
        let changes = self.nftables.changes();
        let state = FirewallReconciler {
            firewall: self,
            interval,
            rule_set,
            unmasqueraded,
            hosts,
            docker_due: Instant::now(),
            were_in_sync: false,
            checked_version: None,
            has_replaced_flannel: false,
            reporter: OutcomeReporter::default(),
            bridges: Problems::new(Code::BridgeFilter),
        };
        reconciler::run_loop(state, interval, changes).await;
    }

    /// Switches to this set of rules. Returns whether it differs from the current one.
    fn switch_rule_set(&mut self, rule_set: &ScopeChoice) -> bool {
        let before = std::mem::replace(&mut self.wanted.scope, rule_set.scope);
        if (before == RuleScope::Network) != (rule_set.scope == RuleScope::Network) {
            log_info(&rule_set.explain(&self.wanted));
        }
        let was_divided = std::mem::replace(&mut self.wanted.is_divided, rule_set.is_divided);
        before != rule_set.scope || was_divided != rule_set.is_divided
    }

    /// Reconciles the rules once. Each `iptables` change is logged, unless the rules `were_in_sync` at the
    /// previous check.
    ///
    /// # Errors
    /// Fails if the tool cannot be run or fails.
    async fn check(&mut self, were_in_sync: bool) -> Result<Outcome, FirewallError> {
        let Some(path) = self.iptables.clone().filter(|_| !self.uses_nft) else {
            return self.ensure_table().await;
        };
        let changes = match self.ensure_iptables(&path, !were_in_sync).await {
            Err(error) if error.lacks_module() => return self.fall_back_to_nft(error).await,
            checked => checked?,
        };
        // Remove the table only now, so that a restart does not interrupt a host that depends on it.
        if std::mem::take(&mut self.may_have_table) {
            remove_table(&self.table).await;
        }
        Ok(match changes {
            0 => Outcome::Unchanged,
            _ if were_in_sync => Outcome::Repaired,
            _ => Outcome::Written,
        })
    }

    /// Reconciles the rules of `iptables`, and gives up random ports if masquerading would fail with them.
    /// Returns the number of changes.
    async fn ensure_iptables(&mut self, program: &Path, log_changes: bool) -> Result<usize, FirewallError> {
        let error = match check_iptables(
            program,
            &self.wanted,
            &self.unmasqueraded,
            self.previous,
            log_changes,
        )
        .await
        {
            Err(error) if self.wanted.random_ports => error,
            checked => return checked,
        };

        // The rules with random ports need the module for comments, unless nftables can stand in.
        let may_lack_comments = error.lacks_module() && self.nft.is_none();
        if !error.lacks_random_ports() && !may_lack_comments {
            return Err(error);
        }

        info!("masquerading without random source ports, which need iptables 1.6.2 and xt_comment: {error}");
        self.wanted.random_ports = false;
        check_iptables(program, &self.wanted, &self.unmasqueraded, self.previous, true).await
    }

    /// Installs the rules in nftables, after `iptables` has failed for lack of a kernel module. The rules
    /// that `iptables` has accepted stay, because only they can override a DROP in its own chains.
    async fn fall_back_to_nft(&mut self, cause: FirewallError) -> Result<Outcome, FirewallError> {
        if self.nft.is_none() {
            return Err(FirewallError::NoModules(cause.into()));
        }
        self.may_have_table = true;
        match self.ensure_table().await {
            Ok(_) if !cause.is_fixed_by_nft() => Err(cause),
            Ok(Outcome::Written) => {
                info!("using nftables, because iptables lacks a kernel module: {cause}");
                Ok(Outcome::Written)
            }
            Ok(outcome) => Ok(outcome),
            Err(error) => Err(FirewallError::Both(cause.into(), error.into())),
        }
    }

    async fn ensure_table(&self) -> Result<Outcome, FirewallError> {
        let outcome = self.table.apply(Some(nftables::layout(&self.wanted, &self.unmasqueraded))).await?;
        if outcome != Outcome::Unchanged {
            let family = nftables::family(self.wanted.network.family());
            log_info(&format!("writing nftables table {family} {}", nftables::name(&self.wanted)));
        }
        Ok(outcome)
    }

    /// Flushes the chains that flannel left for the same network, because their masquerading rules refer to
    /// the subnet that this host had at that time.
    async fn replace_flannel(&self) {
        let Some(program) = &self.iptables else { return };
        let network = format!(" {} ", self.wanted.network);
        for [table, chain] in FLANNEL_CHAINS {
            // Ignore errors: most hosts do not have this chain.
            let listing = run(program, &["--wait", "-t", table, "-S", chain], None).await.unwrap_or_default();
            if !listing.contains(&network) {
                continue;
            }
            match run(program, &["--wait", "-t", table, "-F", chain], None).await {
                Ok(_) => info!(table, "emptied {chain}, the rules that flannel has left"),
                Err(error) => warn!("cannot remove the rules that flannel has left: {error}"),
            }
        }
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

    /// Removes the earlier network's rules, unless another overlay network on this host now uses its
    /// addresses.
    pub(crate) async fn remove(mut self) {
        self.spare_other_networks().await;
        if self.previous.is_some() {
            self.clean_iptables().await;
            remove_table(&self.table).await;
        }
    }

    /// Returns our config with all rules turned off.
    fn disabled_config(&self) -> FirewallConfig {
        FirewallConfig { ip_masq: false, forward: false, docker: false, dns: false, ..self.wanted }
    }

    async fn clean_iptables(&self) {
        let Some(path) = &self.iptables else { return };
        if let Err(error) =
            check_iptables(path, &self.disabled_config(), &Unmasqueraded::default(), self.previous, true)
                .await
        {
            debug!(%error, "the rules of iptables cannot be removed");
        }
    }
}

/// Returns a number that changes with every rule of this family, or `None` if there is no such number, as
/// with `iptables-legacy`.
fn ruleset_version(nftables: &Nftables, family: Family) -> Option<u32> {
    rule_effects::legacy_tables(family).ok().filter(Vec::is_empty)?;
    nftables.generation()
}

/// Reconciles the rules once. Returns the number of changes. A failure in one table does not stop the others.
async fn check_iptables(
    program: &Path,
    wanted: &FirewallConfig,
    unmasqueraded: &Unmasqueraded,
    previous: Option<Subnet>,
    log_changes: bool,
) -> Result<usize, FirewallError> {
    let mut total = 0;
    let mut added_docker_rule = false;
    let mut failures = Vec::new();
    let filter = run(program, &["--wait", "-t", "filter", "-S"], None).await?;
    let has_drops = filter.split_whitespace().any(|word| matches!(word, "DROP" | "REJECT"));
    let filter = RuleListing::parse(&filter);
    let mut chains = chains(wanted, previous, &filter);
    unmasqueraded.add_to_iptables(wanted, &mut chains);
    for chain in chains {
        match check_chain(program, &chain, &filter, log_changes).await {
            Ok((changes, is_added)) => {
                total += changes;
                added_docker_rule |= chain.chain == "DOCKER-USER" && is_added;
            }
            Err(error) if error.lacks_table() && !chain.needs_table() => {
                debug!("{error}: there is no rule to bypass or to remove");
            }
            Err(error) if error.lacks_module() && has_drops && chain.table != "nat" => {
                failures.push(FirewallError::NoBypass(error.into()));
            }
            Err(error) => failures.push(error),
        }
    }
    if added_docker_rule && dockerd_drops(&filter) && should_log("dockerd drops") {
        info!(
            "dockerd drops packets that come from outside its bridges: added a rule that accepts packets \
             arriving on {} from {} to {} (to disable it, pass -docker-forward-rules=false)",
            wanted.device, wanted.network, wanted.subnet
        );
    }
    failures
        .into_iter()
        .reduce(|first, next| FirewallError::Both(first.into(), next.into()))
        .map_or(Ok(total), Err)
}

/// Reconciles one chain. Returns the number of changes, and whether a rule was added.
async fn check_chain(
    program: &Path,
    chain: &ChainRules,
    filter: &RuleListing<'_>,
    log_changes: bool,
) -> Result<(usize, bool), FirewallError> {
    let steps = if chain.table == "filter" {
        plan_changes(chain, filter)
    } else {
        let listing = run(program, &["--wait", "-t", chain.table, "-S", chain.chain], None).await?;
        plan_changes(chain, &RuleListing::parse(&listing))
    };
    apply_steps(program, [chain.table, chain.chain], &steps, log_changes).await?;
    Ok((steps.len(), steps.iter().any(|step| !matches!(step, IptablesCall::Delete(_)))))
}

/// Removes those of the network's `iptables` rules that [flanneld does not need](plan_return_to_flanneld).
///
/// # Errors
/// Fails if `iptables` fails.
pub(crate) async fn leave_to_flanneld(network: Subnet) -> Result<(), FirewallError> {
    let Some(program) = find(iptables_name(network.family())) else { return Ok(()) };
    let shared_chains: [(&str, &[&str]); 3] = [
        ("raw", &["PREROUTING"]),
        ("filter", &["DOCKER-USER", "INPUT", "FORWARD"]),
        ("nat", &["POSTROUTING"]),
    ];
    for (table, names) in shared_chains {
        let listing = match run(&program, &["--wait", "-t", table, "-S"], None).await {
            Err(error) if error.lacks_module() => continue,
            listing => listing?,
        };
        let listing = RuleListing::parse(&listing);
        for &chain in names {
            let steps = plan_return_to_flanneld(network, chain, &listing);
            apply_steps(&program, [table, chain], &steps, true).await?;
        }
    }
    Ok(())
}

async fn apply_steps(
    program: &Path,
    [table, chain]: [&str; 2],
    steps: &[IptablesCall],
    log_changes: bool,
) -> Result<(), FirewallError> {
    for step in steps {
        let (verb, number, rule) = match step {
            IptablesCall::Delete(rule) => ("-D", None, rule),
            IptablesCall::Append(rule) => ("-A", None, rule),
            IptablesCall::Insert(number, rule) => ("-I", Some(number.to_string()), rule),
        };
        let command = [verb, chain].into_iter().chain(number.as_deref());
        let args: Vec<&str> = command.chain(rule.split(' ')).collect();
        let name = program.file_name().unwrap_or_default().to_string_lossy();
        let line = format!("{name} {}", args.join(" "));
        if log_changes && should_log(&line) {
            info!(table, "{line}");
        }
        run(program, &[&["--wait", "-t", table], args.as_slice()].concat(), None).await?;
    }
    Ok(())
}

async fn remove_table(table: &ManagedTable) {
    if let Err(error) = table.apply(None).await {
        debug!(%error, "an nftables table cannot be removed");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates a fake executable that runs `script`. A child shell writes the file, because a process must
    /// not spawn others while it has the file open for writing.
    fn program(dir: &Path, name: &str, script: &str) -> std::io::Result<PathBuf> {
        let path = dir.join(name);
        let write = r#"printf '#!/bin/sh\n%s\n' "$1" >"$2" && chmod 755 "$2""#;
        let mut shell = std::process::Command::new("/bin/sh");
        shell.args(["-c", write, "sh", script]).arg(&path).status()?;
        Ok(path)
    }

    #[tokio::test]
    async fn nftables_cannot_replace_a_rule_that_bypasses_a_drop() -> Result<(), Box<dyn std::error::Error>> {
        let dir = tempfile::tempdir()?;
        let wanted = crate::netfilter::rules::tests::wanted("172.17.71.0/24");
        for (policy, is_fixed) in [("ACCEPT", true), ("DROP", false)] {
            let script = format!(
                "case \"$*\" in *' -S'*) echo '-P FORWARD {policy}';; *) echo 'missing kernel module?' >&2; \
                 exit 4;; esac"
            );
            let checked = check_iptables(
                &program(dir.path(), policy, &script)?,
                &wanted,
                &Unmasqueraded::default(),
                None,
                true,
            )
            .await;
            assert!(checked.is_err_and(|error| error.lacks_module() && error.is_fixed_by_nft() == is_fixed));
        }
        Ok(())
    }

    #[tokio::test]
    async fn iptables_that_rejects_random_ports_masquerades_without_them()
    -> Result<(), Box<dyn std::error::Error>> {
        let dir = tempfile::tempdir()?;
        let plain = crate::netfilter::rules::tests::wanted("172.17.71.0/24");
        for (option, message, is_complete) in [
            ("random-fully", r#"iptables v1.6.1: unknown option "--random-fully""#, true),
            ("comment", "missing kernel module?", false),
        ] {
            let script = format!(
                r#"case "$*" in *--{option}*) echo '{message}' >&2; exit 2;; *) echo "$*" >>"$0.log";; esac"#
            );
            let path = program(dir.path(), option, &script)?;
            let wanted = FirewallConfig { random_ports: true, ..plain };
            let mut firewall = Firewall::without_tools(&Nftables::start(), wanted);

            assert_eq!(firewall.ensure_iptables(&path, true).await.is_ok(), is_complete, "{option}");
            let calls = std::fs::read_to_string(path.with_extension("log"))?;
            assert!(calls.contains("-s 172.17.0.0/16 ! -d 224.0.0.0/4 -j MASQUERADE\n"), "{calls}");
        }
        Ok(())
    }

    /// Kernels for small machines often lack the table `raw`.
    #[tokio::test]
    async fn missing_table_is_an_error_only_if_it_is_needed() -> Result<(), Box<dyn std::error::Error>> {
        let dir = tempfile::tempdir()?;
        let wanted = crate::netfilter::rules::tests::wanted("172.17.71.0/24");
        let iptables_without = |table: &str| {
            let filter = crate::netfilter::rules::tests::DOCKER;
            let script =
                format!("case \"$*\" in *'-t {table} '*) exit 3;; *'filter -S') echo '{filter}';; esac");
            program(dir.path(), table, &script)
        };
        // POSTROUTING has 5 rules, FORWARD 2, and DOCKER-USER one.
        assert_eq!(
            check_iptables(&iptables_without("raw")?, &wanted, &Unmasqueraded::default(), None, true).await?,
            8
        );
        let without_nat = iptables_without("nat")?;
        assert!(check_iptables(&without_nat, &wanted, &Unmasqueraded::default(), None, true).await.is_err());
        assert!(
            check_iptables(
                &without_nat,
                &FirewallConfig { ip_masq: false, ..wanted },
                &Unmasqueraded::default(),
                None,
                true
            )
            .await
            .is_ok()
        );
        Ok(())
    }
}
