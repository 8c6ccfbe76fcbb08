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
//! safe, and so is a new exemption, because each write replaces the policy.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use anyhow::Context as _;
use nix::libc::{ENOENT, EOPNOTSUPP};
use overlay_bpf::packet::TCP;
use overlay_types::{Family, Subnet};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use crate::host::kernel::conntrack::{CLOSED_SECONDS, tcp};
use crate::host::kernel::nftables::expression::{Expression, Field, is_in};
use crate::host::kernel::nftables::table::{Element, Hook, NetlinkTable, SetKind, TableChange};
use crate::host::kernel::nftables::{TIMEOUTS, means_no_nftables};
use crate::host::kernel::rule_effects::{self, RuleEffects};
use crate::host::kernel::sysctl::{self, RAISED_TIMEOUTS, TcpTimeouts, Timeout};
use crate::problem::{log_info, log_warn};

const POLICY: &str = "host";
const CHAIN: &str = "new_connections";
/// The comment of the rule that assigns the policy. Weft 0.8.0 wrote none, and also gave the policy to some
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
#[derive(Default)]
pub(in crate::backend::fast_path) struct TimeoutPolicy {
    /// The host's own timeouts, in case that the tables are deleted.
    own: Option<TcpTimeouts>,
    /// The inputs of the last update, and when the next one is due even if they stay the same.
    updated: Option<(Inputs, Instant)>,
    /// The handles stay open, because closing one can block.
    tables: BTreeMap<Family, NetlinkTable>,
    /// Whether the kernel has no timeout policies.
    is_unsupported: bool,
}

#[derive(PartialEq, Eq)]
struct Inputs {
    sysctls: TcpTimeouts,
    subnets: Vec<Subnet>,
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
    /// Those with an end in these subnets.
    Subnets(Vec<Subnet>),
    Family(Family),
}

impl TimeoutPolicy {
    /// Prepares conntrack for the fast path of the connections that have an end in `subnets`. Without
    /// subnets, it only maintains what an earlier fast path has left. `rules` are those of this `generation`.
    /// It must be called from a tokio runtime.
    ///
    /// # Errors
    /// Fails if these connections could get the short timeouts. TCP must then stay on the slow path.
    pub(in crate::backend::fast_path) fn update(
        &mut self,
        subnets: &[Subnet],
        rules: &RuleEffects,
        generation: Option<u32>,
    ) -> anyhow::Result<()> {
        if subnets.is_empty() && !sysctl::are_tcp_timeouts_raised() {
            return Ok(());
        }
        // A rule could load conntrack later, with the default values.
        let sysctls = sysctl::tcp_timeouts()
            .context("conntrack is not loaded, so it cannot be configured: run `modprobe nf_conntrack`")?;
        if self.own.is_none() && !sysctl::are_tcp_timeouts_raised() {
            self.own = Some(sysctls.clone());
        }

        let changed =
            if subnets.is_empty() { Vec::new() } else { sysctl::track_sampled_connections(&sysctls)? };
        for setting in &changed {
            log_info(&format!("the fast path needs {setting}, which is set now"));
        }

        self.own = Some(own_timeouts(&sysctls, None, self.own.as_ref()));
        let inputs = Inputs { sysctls, subnets: subnets.to_vec(), generation };
        let mut may_have_short_entries = !changed.is_empty();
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

        if may_have_short_entries && !subnets.is_empty() {
            self.extend_short_entries(Selection::Subnets(subnets.to_vec()));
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
                let generation = rule_effects::generation();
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
        let table = match self.tables.entry(family) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => match NetlinkTable::open(family, TIMEOUTS.to_owned()) {
                Err(error) if means_no_nftables(&error) => return Ok(Outcome::Unchanged),
                table => entry.insert(table?),
            },
        };

        // Our rules would override another program's policy, and would turn conntrack on where it is off.
        if !self.is_unsupported && rules.timeout_policy().is_none() && rules.is_tracked(family) {
            // An old overlayd of another network may keep writing its table, so it is upgraded only once.
            let may_upgrade = self.updated.is_none();
            match write_table(table, family, inputs, may_upgrade, &mut self.own) {
                Ok(outcome) => return Ok(outcome),
                Err(error) => {
                    self.is_unsupported = matches!(error.raw_os_error(), Some(ENOENT | EOPNOTSUPP));
                    log_info(&format!(
                        "dead connections outside the overlay may keep their conntrack entries for days, \
                         because the kernel refuses a timeout policy (CONFIG_NF_CONNTRACK_TIMEOUT): {error}"
                    ));
                }
            }
        }
        let outcome = if table.may_exist() { Outcome::Replaced } else { Outcome::Unchanged };
        table.remove().map(|()| outcome)
    }
}

/// Writes a table unless it is up to date. Updates the `remembered` timeouts.
fn write_table(
    table: &NetlinkTable,
    family: Family,
    inputs: &Inputs,
    may_upgrade: bool,
    remembered: &mut Option<TcpTimeouts>,
) -> io::Result<Outcome> {
    let listed_policy = table.timeout_policy()?;
    let own = own_timeouts(&inputs.sysctls, listed_policy.as_ref(), remembered.as_ref());
    let own = &*remembered.insert(own);

    // The rules of an exemption have its subnet as their comment.
    let listed_rules = table.rules()?;
    let mut exempt: BTreeSet<Subnet> =
        listed_rules.iter().filter_map(|rule| rule.comment.parse().ok()).collect();
    let subnets: Vec<_> = inputs.subnets.iter().filter(|subnet| subnet.family() == family).collect();
    exempt.extend(subnets.iter().copied());

    let needs_upgrade = may_upgrade
        && !listed_rules.is_empty()
        && listed_rules.iter().all(|rule| rule.comment != POLICY_COMMENT);
    let is_current =
        listed_rules.len() == HOOKS.len() + 2 * exempt.len() + 1 && listed_policy.as_ref() == Some(own);
    if is_current && !needs_upgrade && (subnets.is_empty() || renew(table).unwrap_or(false)) {
        return Ok(Outcome::Unchanged);
    }
    let comments: Vec<_> = exempt.into_iter().map(|subnet| (subnet, subnet.to_string())).collect();
    table.change(&replacement(own, &comments))?;
    Ok(if needs_upgrade { Outcome::Upgraded } else { Outcome::Replaced })
}

/// Renews the exemptions if that is due. Returns false if they have expired.
fn renew(table: &NetlinkTable) -> io::Result<bool> {
    let Some((key, lifetime)) = table.lifetimes(ACTIVE)?.pop_first() else { return Ok(false) };
    if lifetime < RENEWAL_MARGIN {
        let old = Element { key, ..Element::default() };
        table.change(&[TableChange::Remove(ACTIVE, vec![old]), TableChange::Add(ACTIVE, vec![element()])])?;
    }
    Ok(true)
}

fn element() -> Element {
    Element { key: vec![TCP], timeout: Some(EXEMPTION_LIFETIME), ..Element::default() }
}

/// Returns the changes that write the table, whether or not it exists. They keep its base chains, because the
/// deletion of one makes the kernel drop all packets that wait in a netfilter queue.
fn replacement<'a>(own: &'a TcpTimeouts, exempt: &'a [(Subnet, String)]) -> Vec<TableChange<'a>> {
    /// The bit of the conntrack state `NEW`.
    const NEW: u32 = 8;

    let mut changes = vec![
        TableChange::Create,
        TableChange::Chain { name: CHAIN, hook: None },
        TableChange::DeleteRules(CHAIN),
        TableChange::TimeoutPolicy(POLICY, own),
        TableChange::DeleteTimeoutPolicy(POLICY),
        TableChange::TimeoutPolicy(POLICY, own),
        TableChange::Set { name: ACTIVE, key: vec![Field::Protocol], kind: SetKind::WithTimeouts },
        TableChange::FlushSet(ACTIVE),
    ];
    if !exempt.is_empty() {
        changes.push(TableChange::Add(ACTIVE, vec![element()]));
    }
    for (subnet, comment) in exempt {
        for field in [Field::Source(subnet.family()), Field::Destination(subnet.family())] {
            let expressions = vec![
                is_in(field, *subnet),
                Expression::In(vec![Field::Protocol], ACTIVE),
                Expression::Return,
            ];
            changes.push(TableChange::Rule { chain: CHAIN, expressions, comment });
        }
    }
    changes.push(TableChange::Rule {
        chain: CHAIN,
        expressions: vec![Expression::SetTimeouts(POLICY)],
        comment: POLICY_COMMENT,
    });

    for (name, hook, priority) in HOOKS {
        let is_new = Expression::Has(Field::State, NEW.to_ne_bytes().to_vec());
        let expressions = vec![is_new, Expression::Is(Field::Protocol, vec![TCP]), Expression::Goto(CHAIN)];
        changes.extend([
            TableChange::Chain { name, hook: Some((hook, priority)) },
            TableChange::DeleteRules(name),
            TableChange::Rule { chain: name, expressions, comment: "" },
        ]);
    }
    changes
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
            Selection::Subnets(subnets) => {
                connection.seconds_left > CLOSED_SECONDS && connection.key.has_end_in(subnets)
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

/// Resets conntrack's timeouts and removes the policy, for a host that leaves the network.
///
/// # Errors
/// Fails if a sysctl cannot be written, or a table cannot be deleted.
pub fn restore_timeouts() -> io::Result<()> {
    sysctl::reset_tcp_timeouts()?;
    Family::ALL.into_iter().try_for_each(|family| NetlinkTable::remove_named(family, TIMEOUTS.to_owned()))
}
