//! Raises conntrack's timeouts, and maintains an nftables table that gives the host's own timeouts to each
//! new connection that cannot take the fast path.
//!
//! All overlayd processes of a host share the table, and each adds the subnets of its fast path as
//! exemptions. These count only while a set has an element that the fast paths renew, so a host that returns
//! to flanneld gets its own timeouts back for all new connections.
//!
//! The sysctls apply to both address families, so a family that the overlay lacks needs the table too. It has
//! no exemptions, because none of its connections takes the fast path.
//!
//! When the policy is deleted, its connections fall back to the raised sysctls. A firewall reload is thus
//! safe, and so is a new exemption, because each write replaces the policy. Only a connection's first packet
//! gets the policy, so the connections that are open when an exemption is removed keep the raised timeouts.

use std::io;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use nix::libc::{ENOENT, EOPNOTSUPP};
use overlay_bpf::packet::TCP;
use overlay_types::{Family, Subnet};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use super::exemptions::{Exemptions, RULES_PER_EXEMPTION};
use super::is_in_overlay;
use crate::backend::fast_path::FamilyConfig;
use crate::host::kernel::conntrack::{CLOSED_SECONDS, tcp};
use crate::host::kernel::nftables::expression::{Expression, Field, is_new};
use crate::host::kernel::nftables::layout::Layout;
use crate::host::kernel::nftables::managed::{self, ManagedTable};
use crate::host::kernel::nftables::owner::Nftables;
use crate::host::kernel::nftables::table::Hook;
use crate::host::kernel::nftables::{TIMEOUTS, means_no_nftables};
use crate::host::kernel::rule_effects::RuleEffects;
use crate::host::kernel::sysctl::{self, RAISED_TIMEOUTS, TcpTimeouts, Timeout};
use crate::host::kernel::sysctl_record::{self, SysctlRecorder};
use crate::problem::{log_info, log_warn};

const POLICY: &str = "host";
const CHAIN: &str = "new_connections";
/// The comment of the rules that assign the policy. Weft 0.8.0 wrote none, and also gave the policy to some
/// connections on the fast path: those of containers with an address outside the overlay.
const POLICY_COMMENT: &str = "slow path only";
/// The base chains. They see a packet after DNAT and IPVS have chosen its server, and before SNAT. They
/// translate nothing, but a chain of type `nat` costs only a connection's first packet any time.
const HOOKS: [(&str, Hook, i32); 2] =
    [("postrouting", Hook::SourceNat, -150), ("input", Hook::InputNat, -150)];
/// The set that contains TCP while the exemptions count.
const ACTIVE: &str = "fast_path";
const EXEMPTION_LIFETIME: Duration = Duration::from_mins(15);
/// The remaining lifetime at which a fast path renews the element, and how often it looks.
const RENEWAL_MARGIN: Duration = Duration::from_mins(10);
const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// How often a host without the fast path checks the table.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Keeps the tables of both address families up to date.
pub(crate) struct TimeoutPolicy {
    nftables: Nftables,
    recorder: SysctlRecorder,
    /// The host's own timeouts, in case that the tables are deleted.
    own: Option<TcpTimeouts>,
    /// The inputs of the last update, and when the next one is due even if they stay the same.
    updated: Option<(Inputs, Instant)>,
    /// Whether the kernel has no timeout policies.
    is_unsupported: bool,
}

#[derive(PartialEq, Eq)]
struct Inputs {
    sysctls: TcpTimeouts,
    /// The host's subnets, each with its overlay network.
    subnets: Vec<(Subnet, Subnet)>,
    generation: Option<u32>,
}

/// What an update has done to a table.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Unchanged,
    /// The table was written or deleted, so connections may have lost their policy.
    Replaced,
    /// The replaced table lacked [`POLICY_COMMENT`]. Any of its connections may have used the fast path,
    /// after which conntrack can take its data for unacknowledged for as long as it lasts.
    Upgraded,
}

/// The connections whose short timeouts are extended.
enum Selection {
    /// Those that may take the fast path.
    Overlay(Vec<FamilyConfig>),
    Family(Family),
}

impl TimeoutPolicy {
    pub(crate) fn new(nftables: Nftables, recorder: SysctlRecorder) -> Self {
        Self { nftables, recorder, own: None, updated: None, is_unsupported: false }
    }

    /// Prepares conntrack for the fast path of these `families`. Without any, it only maintains what an
    /// earlier fast path has left. `rules` are those of this `generation`. It must be called from a tokio
    /// runtime.
    ///
    /// # Errors
    /// Fails if their connections could get the short timeouts. TCP must then stay on the slow path.
    pub(in crate::backend::fast_path) fn update(
        &mut self,
        families: &[FamilyConfig],
        rules: &RuleEffects,
        generation: Option<u32>,
    ) -> anyhow::Result<()> {
        if families.is_empty() && !sysctl::are_tcp_timeouts_raised() {
            return Ok(());
        }
        // A rule could load conntrack later, with the default values.
        let sysctls = sysctl::tcp_timeouts()
            .context("conntrack is not loaded, so it cannot be configured: run `modprobe nf_conntrack`")?;
        if self.own.is_none() && !sysctl::are_tcp_timeouts_raised() {
            self.own = Some(sysctls.clone());
        }

        self.own = Some(own_timeouts(&sysctls, None, self.own.as_ref()));
        let subnets = families.iter().map(|config| (config.subnet, config.network)).collect();
        let inputs = Inputs { sysctls: sysctls.clone(), subnets, generation };
        let mut may_have_short_entries = false;
        if self.updated.as_ref().is_none_or(|(last, due)| *last != inputs || *due <= Instant::now()) {
            for family in Family::ALL {
                let outcome = self.update_table(family, &inputs, rules).with_context(|| {
                    format!("the nftables table {TIMEOUTS} can be neither written nor deleted")
                })?;
                may_have_short_entries |= outcome != Outcome::Unchanged;
                if outcome == Outcome::Upgraded {
                    self.extend_short_entries(Selection::Family(family));
                }
            }
            self.updated = Some((inputs, Instant::now() + RENEWAL_CHECK_INTERVAL));
        }

        if families.is_empty() {
            return Ok(());
        }

        // Without the policy, every external client that vanishes would keep its entry for days.
        ensure!(
            !self.is_unsupported,
            "the kernel has no conntrack timeout policies: they need nftables and CONFIG_NF_CONNTRACK_TIMEOUT"
        );
        let changed = sysctl::track_sampled_connections(&sysctls, &self.recorder)?;
        for setting in &changed {
            log_info(&format!("the fast path needs {setting}, which is set now"));
        }
        if may_have_short_entries || !changed.is_empty() {
            self.extend_short_entries(Selection::Overlay(families.to_vec()));
        }
        Ok(())
    }

    fn extend_short_entries(&self, selection: Selection) {
        let Some(own) = self.own.clone() else { return };
        spawn_blocking(move || {
            if let Err(error) = extend_short_entries(&selection, &own) {
                log_warn(&format!("cannot extend the timeouts of conntrack's existing entries: {error}"));
            }
        });
    }

    /// Maintains the tables on a host without the fast path, for as long as the timeouts are raised.
    pub(in crate::backend::fast_path) async fn maintain(mut self) {
        let mut rules = RuleEffects::default();
        let mut read_generation = None;
        loop {
            if sysctl::are_tcp_timeouts_raised() {
                let generation = self.nftables.generation();
                if generation != read_generation
                    && let Ok(Ok(read)) = spawn_blocking(RuleEffects::read).await
                {
                    (rules, read_generation) = (read, generation);
                }
                if generation == read_generation
                    && let Err(error) = self.update(&[], &rules, generation)
                {
                    log_warn(&format!("{error:#}"));
                }
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Writes or deletes a table.
    fn update_table(&mut self, family: Family, inputs: &Inputs, rules: &RuleEffects) -> io::Result<Outcome> {
        // The handle is not kept, because the owner's repairs would undo the exemptions of other networks.
        let table = self.nftables.table(family, TIMEOUTS.to_owned());
        if table.read().is_err_and(|error| means_no_nftables(&error)) {
            self.is_unsupported = true;
        }

        // Our rules would override another program's policy, and would turn conntrack on where it is off.
        if !self.is_unsupported && rules.timeout_policy().is_none() && rules.is_tracked(family) {
            // A table of 0.8.0 that appears later comes from a saved ruleset, and has no connections.
            let may_upgrade = self.updated.is_none();
            match write_table(&table, family, inputs, may_upgrade, &mut self.own) {
                Ok(outcome) => return Ok(outcome),
                Err(error) => {
                    self.is_unsupported = matches!(error.raw_os_error(), Some(ENOENT | EOPNOTSUPP));
                    log_info(&format!("the kernel refuses the nftables table {TIMEOUTS}: {error}"));
                }
            }
        }
        Ok(if table.set(None)? == managed::Outcome::Unchanged {
            Outcome::Unchanged
        } else {
            Outcome::Replaced
        })
    }
}

/// Writes a table unless it is up to date. Updates the `remembered` timeouts.
fn write_table(
    table: &ManagedTable,
    family: Family,
    inputs: &Inputs,
    may_upgrade: bool,
    remembered: &mut Option<TcpTimeouts>,
) -> io::Result<Outcome> {
    let kernel = table.read()?;
    let listed_policy = kernel.timeout_policy()?;
    let own = own_timeouts(&inputs.sysctls, listed_policy.as_ref(), remembered.as_ref());
    let own = &*remembered.insert(own);

    let listed_rules = kernel.rules()?;
    let listed = Exemptions::parse(listed_rules.iter().map(|rule| rule.comment.as_str()));
    let subnets: Vec<_> = inputs.subnets.iter().filter(|(subnet, _)| subnet.family() == family).collect();
    let mut wanted = listed.clone();
    for (subnet, network) in &subnets {
        wanted.insert(*subnet, *network);
    }

    let is_of_0_8_0 =
        !listed_rules.is_empty() && listed_rules.iter().all(|rule| rule.comment != POLICY_COMMENT);
    // Weft 0.8.0 assigns the policy with one rule, and this release with two. After a rollback, 0.8.0 thus
    // finds an unexpected number of rules, and writes the wider exemptions that it needs.
    let has_all_rules = listed_rules.len() == HOOKS.len() + 2 + RULES_PER_EXEMPTION * listed.count();

    let is_current = !is_of_0_8_0 && has_all_rules && listed == wanted && listed_policy.as_ref() == Some(own);
    if is_current && (subnets.is_empty() || renew(table).unwrap_or(false)) {
        return Ok(Outcome::Unchanged);
    }
    table.set(Some(layout(own, &wanted)))?;
    Ok(if may_upgrade && is_of_0_8_0 { Outcome::Upgraded } else { Outcome::Replaced })
}

/// Renews the exemptions if that is due. Returns false if they have expired.
fn renew(table: &ManagedTable) -> io::Result<bool> {
    let Some((_, lifetime)) = table.read()?.lifetimes(ACTIVE)?.pop_first() else { return Ok(false) };
    if lifetime < RENEWAL_MARGIN {
        table.extend(activation(Some(EXEMPTION_LIFETIME)))?;
    }
    Ok(true)
}

/// Returns only the set that makes the exemptions count for this time.
fn activation(lifetime: Option<Duration>) -> Layout {
    let mut layout = Layout::default();
    layout.expiring_set(ACTIVE, &[Field::Protocol], lifetime.map(|lifetime| (vec![TCP], lifetime)));
    layout
}

fn layout(own: &TcpTimeouts, exemptions: &Exemptions) -> Layout {
    let mut layout = activation((exemptions.count() > 0).then_some(EXEMPTION_LIFETIME));
    layout.timeout_policy(POLICY, own.clone());

    let chain = layout.chain(CHAIN);
    let has_expired = Expression::NotIn(vec![Field::Protocol], ACTIVE);
    chain.rule([has_expired, Expression::SetTimeouts(POLICY), Expression::Return]).comment(POLICY_COMMENT);
    for (matches, comment) in exemptions.rules() {
        chain.rule(matches.into_iter().chain([Expression::Return])).comment(&comment);
    }
    chain.rule([Expression::SetTimeouts(POLICY)]).comment(POLICY_COMMENT);

    for (name, hook, priority) in HOOKS {
        let is_tcp = Expression::Is(Field::Protocol, vec![TCP]);
        layout.base_chain(name, hook, priority).rule([is_new(), is_tcp, Expression::Goto(CHAIN)]);
    }
    layout
}

/// Returns the timeouts that the host would have without the fast path. For a sysctl that has been raised,
/// that is the value in the `listed` policy, or else the `remembered` one, or else the kernel's default.
fn own_timeouts(
    sysctls: &TcpTimeouts,
    listed: Option<&TcpTimeouts>,
    remembered: Option<&TcpTimeouts>,
) -> TcpTimeouts {
    let mut own = sysctls.clone();
    for (timeout, minimum, default) in RAISED_TIMEOUTS {
        // The minimum may have changed since. A policy from a saved ruleset can have raised values too.
        let is_own = |seconds: &u32| {
            let mut minimums =
                [Some(sysctls), listed, remembered].into_iter().flatten().map(|known| known[&minimum]);
            !minimums
                .any(|raised| *seconds == raised || (minimum == Timeout::Established && *seconds > raised))
        };
        let found = [Some(sysctls), listed].into_iter().flatten().map(|known| known[&timeout]).find(is_own);
        let seconds = found.or(remembered.map(|known| known[&timeout])).unwrap_or(default);
        own.insert(timeout, seconds.min(sysctls[&timeout]));
    }
    own
}

/// Gives the full timeout to the selected entries that may have got one of the host's `own` short ones.
/// Their connections may have used the fast path while the sysctls were low, or while a policy applied.
fn extend_short_entries(selection: &Selection, own: &TcpTimeouts) -> io::Result<()> {
    let longest = own[&Timeout::Unacknowledged].max(own[&Timeout::MaxRetrans]);
    let mut keys = Vec::new();
    tcp::for_each_established(|connection| {
        let is_selected = match selection {
            // A shorter timeout follows a RST.
            Selection::Overlay(families) => {
                connection.seconds_left > CLOSED_SECONDS && is_in_overlay(&connection.key, families)
            }
            // These short timeouts may have been running for long, so their last seconds count too.
            Selection::Family(family) => Family::of(connection.key.ends[0][0].ip()) == *family,
        };
        if is_selected && connection.is_answered && connection.seconds_left <= longest {
            keys.push(connection.key);
        }
    })?;
    tcp::set_timeout(&keys, own[&Timeout::Established])
}

/// Gives conntrack the host's own settings back and removes the policy, without harm to the open connections.
///
/// # Errors
/// Fails if the kernel refuses a change.
pub(crate) fn restore_conntrack(nftables: &Nftables, subnet_file: &Path) -> io::Result<()> {
    let record = sysctl_record::read(subnet_file);
    let tables = Family::ALL.map(|family| nftables.table(family, TIMEOUTS.to_owned()));
    let listed = tables.iter().find_map(|table| table.read().ok()?.timeout_policy().ok()?);

    // Without either of them, it is the administrator who has raised the timeouts.
    let has_left_traces = listed.is_some() || !record.is_empty();
    if has_left_traces
        && sysctl::are_tcp_timeouts_raised()
        && let Some(sysctls) = sysctl::tcp_timeouts()
    {
        tcp::forget_windows()?;
        sysctl::reset_tcp_timeouts(&own_timeouts(&sysctls, listed.as_ref(), None))?;
    }
    sysctl::undo(&record)?;

    for table in tables {
        table.set(None)?;
    }
    sysctl_record::remove(subnet_file)
}
