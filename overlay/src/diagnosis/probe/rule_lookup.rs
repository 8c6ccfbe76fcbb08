//! Looks up the text of a firewall rule that dropped probes, by running the tool that manages it. Also reads
//! the counters of `iptables-legacy`.
//!
//! | the rule is in | it is printed by |
//! |---|---|
//! | tables of `iptables-legacy` | `iptables-legacy`, or `iptables` if that is the legacy variant |
//! | tables of `iptables-nft` | `iptables`, or `iptables-nft` if `iptables` is the legacy variant |
//! | other tables of nftables | `nft` |
//!
//! For IPv6 the programs are called `ip6tables`.

use std::fs;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use nix::unistd::getegid;
use overlay_api::wire::mesh::{Fault, Fix};
use overlay_api::wire::problem::Code;
use overlay_types::Family;
use tokio::task::spawn_blocking;
use tracing::debug;

use crate::diagnosis::explain::legacy;
use crate::diagnosis::explain::rule::Rule;
use crate::host::kernel::nftables;
use crate::host::kernel::traced::RuleId;
use crate::netfilter::reconciler::program::{find, run};
use crate::netfilter::rules;

/// The names of the iptables binaries and files for one address family.
struct IptablesNames {
    /// The default binary, the legacy variant and the nftables variant.
    programs: [&'static str; 3],
    /// The file in `/proc/net` that lists the legacy tables, one per line. Only root and the file's group may
    /// read it.
    legacy_tables: &'static str,
    /// The files from which Debian's `netfilter-persistent` and Red Hat's `iptables-services` restore the
    /// rules at boot.
    files: [&'static str; 2],
}

fn names(family: Family) -> IptablesNames {
    match family {
        Family::V4 => IptablesNames {
            programs: ["iptables", "iptables-legacy", "iptables-nft"],
            legacy_tables: "ip_tables_names",
            files: ["/etc/iptables/rules.v4", "/etc/sysconfig/iptables"],
        },
        Family::V6 => IptablesNames {
            programs: ["ip6tables", "ip6tables-legacy", "ip6tables-nft"],
            legacy_tables: "ip6_tables_names",
            files: ["/etc/iptables/rules.v6", "/etc/sysconfig/ip6tables"],
        },
    }
}

/// The tables of `iptables`.
const TABLES: [&str; 5] = ["raw", "mangle", "nat", "filter", "security"];

/// The kernel backend of an `iptables` binary. A packet has to pass the rules of both backends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Variant {
    Legacy,
    Nft,
}

/// Finds the binary for a variant, preferring plain `iptables` if it is that variant.
async fn iptables(family: Family, wanted: Variant) -> Option<(&'static str, PathBuf)> {
    let [default_name, legacy, nft] = names(family).programs;
    if let Some(path) = find(default_name) {
        // Versions before 1.8 print no variant, and are always legacy.
        let version = run(&path, &["--version"], None).await.unwrap_or_default();
        let actual = if version.contains("(nf_tables)") { Variant::Nft } else { Variant::Legacy };
        if actual == wanted {
            return Some((default_name, path));
        }
    }
    let name = if wanted == Variant::Legacy { legacy } else { nft };
    Some((name, find(name)?))
}

/// Looks up the rule that a trace event refers to.
pub(crate) async fn rule(id: &RuleId) -> Rule {
    let RuleId { family, table, chain, handle } = id;
    let position = handle.map_or(Some(0), |handle| nftables::rule_position(family, table, chain, handle));
    if let Some(family) =
        Family::ALL.into_iter().find(|candidate| rules::nftables::family(*candidate) == *family)
        && TABLES.contains(&table.as_str())
        && let Some(number) = position
        && let Some(rule) = iptables_rule(family, Variant::Nft, table, chain, number).await
    {
        return rule;
    }
    let text = match (handle, find("nft")) {
        (None, _) => "policy drop".to_owned(),
        (Some(handle), Some(nft)) => {
            let listing = run(&nft, &["-a", "list", "chain", family, table, chain], None).await;
            let suffix = format!(" # handle {handle}");
            let listing = listing.unwrap_or_default();
            let line = listing.lines().find_map(|line| line.strip_suffix(&suffix));
            line.map_or_else(|| format!("rule with the handle {handle}"), |line| line.trim().to_owned())
        }
        (Some(handle), None) => format!("rule with the handle {handle}"),
    };
    let table = table.clone();
    let chain = chain.clone();
    Rule {
        handle: handle.filter(|_| position != Some(1)),
        program: "nft",
        family,
        table,
        chain,
        number: usize::from(handle.is_some()),
        text,
        ..Rule::default()
    }
}

/// Looks up an `iptables-legacy` rule whose counter has increased.
pub(crate) async fn legacy_rule(family: Family, rule: legacy::CountedRule) -> Option<Rule> {
    iptables_rule(family, Variant::Legacy, &rule.table, &rule.chain, rule.number).await
}

async fn iptables_rule(
    family: Family,
    variant: Variant,
    table: &str,
    chain: &str,
    number: usize,
) -> Option<Rule> {
    let (program, path) = iptables(family, variant).await?;
    let listing = run(&path, &["--wait", "-t", table, "-S", chain], None).await;
    let listing = listing.inspect_err(|error| debug!("{error}")).ok()?;
    let start = format!("-A {chain} ");
    let rules: Vec<&str> = listing.lines().filter_map(|line| line.strip_prefix(&start)).collect();
    let (text, before) = match number.checked_sub(1) {
        None => ("policy DROP", &rules[..]),
        Some(before) => (*rules.get(before)?, &rules[..before]),
    };
    let before = before.iter().map(|rule| (*rule).to_owned()).collect();
    // The boot-time file holds only the rules of the default binary.
    let IptablesNames { programs: [default_name, ..], files, .. } = names(family);
    let file = files.into_iter().find(|file| program == default_name && Path::new(file).exists());
    let [table, chain, text] = [table, chain, text].map(str::to_owned);
    Some(Rule {
        program,
        family: rules::nftables::family(family),
        table,
        chain,
        number,
        handle: None,
        text,
        before,
        file,
    })
}

/// Lists the chains that may redirect packets to `target`, as far as their tools are installed. A listing of
/// all of kube-proxy's rules could exceed the memory limit of overlayd's pod.
pub(crate) async fn nat_rules(target: IpAddr) -> String {
    const MAX_CHAINS: usize = 16;
    let [default_name, ..] = names(Family::of(target)).programs;
    let chains = spawn_blocking(move || nftables::chains_redirecting_to(target).ok()).await;
    let chains = chains.ok().flatten().unwrap_or_default();
    let mut commands: Vec<(&str, Vec<&str>)> = Vec::new();
    // The legacy variant loads the whole table for any command.
    if iptables(Family::of(target), Variant::Legacy).await.is_some_and(|(name, _)| name == default_name) {
        commands.push((default_name, vec!["--wait", "-t", "nat", "-S"]));
    }
    for [family, table, chain] in chains.iter().take(MAX_CHAINS) {
        if table == "nat" {
            commands.push((default_name, vec!["--wait", "-t", "nat", "-S", chain]));
        }
        commands.push(("nft", vec!["-s", "list", "chain", family, table, chain]));
    }
    let mut listing = String::new();
    for (program, args) in commands {
        if let Some(path) = find(program) {
            listing += &run(&path, &args, None).await.unwrap_or_default();
            listing.push('\n');
        }
    }
    listing
}

/// Returns the output of `iptables-legacy-save -c`, or an empty string if there are no legacy tables. It
/// omits the table `nat`, which drops nothing and can be very large.
///
/// # Errors
/// Returns the fault to report if legacy rules may exist but cannot be read.
#[expect(clippy::result_large_err, reason = "it runs a program, which costs far more than a copy")]
pub(crate) async fn legacy_counters(family: Family) -> Result<String, Fault> {
    let IptablesNames { programs: [_, legacy, _], legacy_tables, .. } = names(family);
    let rules =
        format!("rules of {legacy}, which overlayd cannot read, and they may drop the overlay's packets");
    let unreadable_fault =
        |fix: String| Fault::new(Code::PacketFilter, format!("this host has {rules}"), fix);
    let tables = match fs::read_to_string(format!("/proc/thread-self/net/{legacy_tables}")) {
        Ok(names) if !names.trim().is_empty() => names,
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            let fix = Fix::ShareLegacyTables(getegid().as_raw(), family);
            let fault = Fault::with_fix(Code::PacketFilter, format!("this host may have {rules}"), fix);
            return Err(Fault { is_guess: true, ..fault });
        }
        // Without that file the kernel knows only nftables.
        _ => return Ok(String::new()),
    };
    let Some((_, program)) = iptables(family, Variant::Legacy).await else {
        return Err(unreadable_fault(format!("install {legacy} (in Debian's package iptables)")));
    };
    let name = program.file_name().map(|name| format!("{}-save", name.to_string_lossy()));
    let save = program.with_file_name(name.unwrap_or_default());
    let mut saved = String::new();
    for table in tables.lines().filter(|table| *table != "nat") {
        saved += &run(&save, &["-c", "-t", table], None)
            .await
            .map_err(|error| unreadable_fault(format!("make {legacy}-save work ({error})")))?;
    }
    Ok(saved)
}
