//! Checks the container inventory, and produces the problems and notes that `cli containers` and `cli health`
//! print.
//!
//! Problems include missing container lists, containers outside the overlay and failing services. Notes
//! describe setups that may be intentional, such as a DNS name that several hosts use.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};

use cli_common::section::{count, english_list, grouped};
use overlay_api::{
    containers::{Container, MAX_CONTAINERS, Name, RESOLV_CONF, Runtime, UNIT},
    dns::ZONE,
};
use serde::Serialize;

use super::{
    backups::VolumeBackups,
    capacity, discovery, domains, ineffective,
    inventory::{Entry, Host, Inventory, is_attached_to},
    replicas,
    shadowed::shadowed,
};
use crate::problem::{Code, Problems};

/// The maximum number of notes in the text output. The JSON output contains all notes.
const MAX_NOTES: usize = 20;

#[derive(Debug, Default, Serialize)]
pub(crate) struct Findings {
    in_overlay: usize,
    outside: usize,
    /// The problems found, each with its fix.
    pub(crate) problems: Problems,
    /// Observations that may be intentional.
    pub(super) notes: Vec<String>,
    /// The services that lack replicas only because these hosts are silent.
    #[serde(skip)]
    pub(crate) on_silent_hosts: BTreeMap<String, Vec<String>>,
    /// The services that lack replicas only because Docker runs no container on these hosts.
    #[serde(skip)]
    pub(crate) on_idle_hosts: BTreeMap<String, Vec<String>>,
    /// A section of its own in `cli health`.
    #[serde(skip)]
    pub(crate) backups: Option<VolumeBackups>,
}

impl Findings {
    pub(super) fn from_inventory(inventory: &Inventory) -> Self {
        let entries = inventory.entries();
        let in_overlay = entries.iter().filter(|entry| entry.inside.is_some()).count();
        let mut problems = Problems::default();
        problems.add_each(inventory.hosts.iter().flat_map(|host| {
            let code = if host.list().is_some() { Code::NamesList } else { Code::NamesNoList };
            list_problems(host, inventory.is_managed)
                .into_iter()
                .map(move |text| (host.name.clone(), code, text))
        }));
        problems.add_each(inventory.hosts.iter().filter_map(capacity::check));
        let outside = outside_overlay(&entries, inventory.is_managed).into_iter();
        problems.add_each(outside.map(|(text, host)| (host.name.clone(), Code::ContainerOutside, text)));
        replicas::check_availability(inventory, &mut problems);
        replicas::check_duplicates(&inventory.registry, &entries, &mut problems);
        domains::check(inventory, &mut problems);
        ineffective::check(inventory, &entries, &mut problems);
        discovery::check_prefixes(inventory, &mut problems);
        let differing_labels = discovery::check_labels(&entries, &mut problems);
        let invalid_names = group_by_finding(entries.iter().filter_map(invalid_name_note));
        Self {
            in_overlay,
            outside: entries.len() - in_overlay,
            problems,
            on_silent_hosts: replicas::on_silent_hosts(inventory),
            on_idle_hosts: replicas::on_idle_hosts(inventory),
            backups: None,
            notes: [
                group_by_finding(shadowed(inventory, &entries)),
                group_by_finding(inventory.hosts.iter().filter_map(drained_note)),
                differing_labels,
                shared_name_notes(&entries),
                invalid_names,
                group_by_finding(entries.iter().filter_map(dns_unreachable_note)),
            ]
            .concat(),
        }
    }

    /// Prints a summary line, followed by one line for each problem and note.
    pub(crate) fn print(&self, out: &mut dyn Write) -> io::Result<()> {
        let outside = if self.outside > 0 { format!(", {} outside", self.outside) } else { String::new() };
        self.problems
            .print_section(out, &format!("containers: {} in the overlay{outside}", self.in_overlay))?;
        self.notes.iter().take(MAX_NOTES).try_for_each(|line| writeln!(out, "  note: {line}"))?;
        match self.notes.len().saturating_sub(MAX_NOTES) {
            0 => Ok(()),
            more => writeln!(out, "  and {more} more, which -o json shows"),
        }
    }
}

/// Prefixes each finding with its hosts. Hosts with the same finding share a line.
fn group_by_finding<'a>(findings: impl IntoIterator<Item = (String, &'a Host)>) -> Vec<String> {
    let found: BTreeMap<_, BTreeSet<_>> =
        grouped(findings.into_iter().map(|(text, host)| (text, &host.name)));
    found.into_iter().map(|(finding, hosts)| format!("{}: {finding}", english_list(hosts))).collect()
}

/// Returns the reasons why a host's container list is missing or incomplete.
fn list_problems(host: &Host, is_managed: bool) -> Vec<String> {
    if host.published.is_none() && host.has_ever_published {
        return vec![
            "no list of containers any more: the host or its overlayd is down, or cannot reach the store"
                .to_owned(),
        ];
    }
    if host.published.is_none() && !host.needs_list {
        return Vec::new();
    }
    if host.published.is_none() {
        let fix = if is_managed { "run `cli cluster up`" } else { "set FLANNELD_DNS=true (`cli help dns`)" };
        return vec![format!(
            "no list of containers, so they have no names: the host or its overlayd is down, or DNS is \
             disabled there. If it is up, {fix}"
        )];
    }
    let Some(list) = host.list() else {
        return vec![format!(
            "no list of containers, so they have no names: {UNIT} is not running; run `systemctl enable \
             --now {UNIT}` there"
        )];
    };
    let describe_unreachable = |runtime| {
        let what = if runtime == Runtime::Cni {
            "the CNI plugin's state cannot be read"
        } else {
            &format!("{runtime} does not answer")
        };
        format!("{what}, so containers may be missing: `journalctl -u {UNIT}` there shows the cause")
    };
    let truncated = (list.left_out > 0).then(|| {
        let missing = count(list.left_out, "container");
        format!(
            "{missing} without names: a host's list is limited to {MAX_CONTAINERS} containers and 4 MiB; \
             run fewer there"
        )
    });
    list.unreachable.iter().copied().map(describe_unreachable).chain(truncated).collect()
}

/// Returns messages about the containers that other hosts cannot reach. If part of a Compose project is in
/// the overlay, its other containers on that host are assumed to be private on purpose.
fn outside_overlay<'a>(entries: &[Entry<'a>], is_managed: bool) -> Vec<(String, &'a Host)> {
    let project =
        |entry: &Entry<'a>| entry.container.compose.as_ref().map(|compose| compose.project.as_str());
    let inside = entries.iter().filter(|entry| entry.inside.is_some());
    let joined: BTreeSet<_> = inside.filter_map(|entry| Some((entry.host.subnet, project(entry)?))).collect();
    let in_weft = entries
        .iter()
        .filter(|entry| entry.inside.as_ref().is_some_and(|inside| is_attached_to(inside, "weft")));
    let with_weft: BTreeSet<_> = in_weft.map(|entry| entry.host.subnet).collect();
    let mut groups: BTreeMap<_, (&Host, Vec<&str>)> = BTreeMap::new();
    for entry in entries.iter().filter(|entry| entry.is_outside_overlay()) {
        if project(entry).is_none_or(|project| !joined.contains(&(entry.host.subnet, project))) {
            let has_weft = is_managed || with_weft.contains(&entry.host.subnet);
            let group = (entry.host.subnet, project(entry), fix(entry.container, has_weft));
            groups.entry(group).or_insert((entry.host, Vec::new())).1.push(entry.name());
        }
    }
    let line = |((_, project, fix), (host, names)): ((_, Option<&str>, &str), (_, Vec<&str>))| {
        let (subject, pronoun) = match project {
            Some(project) => (format!("the Compose project {project} is"), "it"),
            None if names.len() == 1 => (format!("{} is", names[0]), "it"),
            None => (format!("{} are", english_list(names)), "them"),
        };
        (format!("{subject} outside the overlay, so other hosts cannot reach {pronoun}: {fix}"), host)
    };
    groups.into_iter().map(line).collect()
}

/// Returns a note for a container outside the overlay that uses overlayd as its DNS server. An internal
/// network has no route to overlayd, but the container list does not record which networks are internal.
fn dns_unreachable_note<'a>(entry: &Entry<'a>) -> Option<(String, &'a Host)> {
    let name = (entry.container.asks_overlayd && entry.is_outside_overlay()).then(|| entry.name())?;
    let line = format!(
        "{name} cannot resolve names if its networks are internal: in that case, remove its volume \
         {RESOLV_CONF}"
    );
    Some((line, entry.host))
}

/// Returns advice on how to attach a container to the overlay. On a host without the `weft` network, Docker's
/// default network has the host's whole subnet.
fn fix(container: &Container, has_weft: bool) -> &'static str {
    match (container.runtime, container.compose.is_some()) {
        (Runtime::Cni | Runtime::Other, _) => {
            "recreate such containers, so that they get addresses from the host's current subnet"
        }
        (Runtime::Docker, _) if is_attached_to(container, "bridge") => {
            "Docker's default network does not have this host's subnet; `cli health` shows the fix under \
             `hosts`"
        }
        _ if is_attached_to(container, "weft") => {
            "the weft network does not have this host's subnet; see `cli network show` there"
        }
        (Runtime::Docker, true) if !has_weft => {
            "give its services `network_mode: bridge` in compose.yaml, and run `docker compose up -d` (`cli \
             help dns`)"
        }
        (Runtime::Docker, false) if !has_weft => {
            "run `docker network connect bridge NAME`, or start without `--network`"
        }
        (_, true) => {
            "`cli network compose --isolate --write` writes an override file that attaches it to the overlay"
        }
        (Runtime::Docker, false) => {
            "start such containers with `--network weft`, or run `docker network connect weft NAME`"
        }
        (Runtime::Podman, false) => {
            "start such containers with `--network weft`, or run `podman network connect weft NAME`"
        }
    }
}

fn drained_note(host: &Host) -> Option<(String, &Host)> {
    let name = host.is_drained().then_some(&host.name)?;
    Some((
        format!("drained, so DNS prefers other hosts' containers: `cli drain --undo {name}` ends the drain"),
        host,
    ))
}

/// Returns the names that more than one host uses, grouped by the formatted list of those hosts. `names`
/// yields the names of one container.
fn shared_names(
    entries: &[Entry<'_>],
    names: impl Fn(&Container) -> Vec<Name>,
) -> BTreeMap<String, Vec<Name>> {
    let hosts_by_name: BTreeMap<_, BTreeSet<_>> = grouped(
        entries
            .iter()
            .flat_map(|entry| entry.inside.iter().flat_map(&names).map(|name| (name, &entry.host.name))),
    );
    let shared = hosts_by_name.into_iter().filter(|(_, hosts)| hosts.len() > 1);
    grouped(shared.map(|(name, hosts)| (english_list(hosts), name)))
}

/// Returns a note for each set of hosts that share DNS names, except for the names of Compose replicas.
fn shared_name_notes(entries: &[Entry<'_>]) -> Vec<String> {
    let names = |inside: &Container| {
        let contains_project_name = |name: &Name| {
            inside.compose.as_ref().is_some_and(|compose| name.as_str().contains(compose.project.as_str()))
        };
        inside.names().into_keys().filter(|name| !contains_project_name(name)).collect()
    };
    let line = |(hosts, names): (String, Vec<Name>)| {
        let (noun, example) =
            if let [name] = &names[..] { ("name", name.as_str()) } else { ("names", "NAME") };
        let names = english_list(&names);
        format!("{hosts} use the {noun} {names}: {example}.{ZONE} resolves to the containers of all of them")
    };
    shared_names(entries, names).into_iter().map(line).collect()
}

/// Returns a note if the container's name is not a valid DNS name.
fn invalid_name_note<'a>(entry: &Entry<'a>) -> Option<(String, &'a Host)> {
    let inside = entry.inside.as_ref()?;
    let why = inside.name.as_ref()?.as_str().parse::<Name>().err()?;
    Some((
        format!(
            "the container {} is registered under its ID, because its name is not valid in DNS: {why}",
            inside.id
        ),
        entry.host,
    ))
}
