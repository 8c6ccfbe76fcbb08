//! The cluster-wide preflight checks of `cli cluster`: duplicate hosts, quorum, and whether a requested
//! change is safe. The per-host checks are in [`super::checks`]. This module performs no I/O.

use cli_common::{
    hosts::{self, Entry, Host, LeavingHost},
    output::quoted,
};
use cli_protocol::cluster::{files, store_wire::Member};
use cli_ssh::finding::Finding;

use super::{
    inspected::InspectedHost,
    layout::{Layout, Status},
    loss::lost_store_host,
    recognize::{Survey, has_host_address},
    target::{Hosts, Target},
};

/// Checks that every host has a unique name, address and machine id.
pub(crate) fn identities(layout: &Layout) -> Vec<Finding> {
    let is_selected = |inspected: &&InspectedHost| {
        layout.survey.named.contains(&inspected.ssh)
            || layout.targets.iter().any(|target| target.machine.ssh == inspected.ssh)
    };
    let is_leaving = |inspected: &&InspectedHost| {
        layout.departures.iter().any(|target| target.machine.ssh == inspected.ssh)
    };
    let all = layout.survey.machines.iter().map(|machine| &machine.inspected);
    let mut findings =
        clones(&all.filter(is_selected).filter(|inspected| !is_leaving(inspected)).collect::<Vec<_>>());
    if findings.is_empty() {
        findings.extend(
            layout.roster.check().err().map(|why| Finding::problem("clones", "all hosts", why.to_string())),
        );
    }
    findings
}

fn clones(machines: &[&InspectedHost]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (at, InspectedHost { ssh, facts, .. }) in machines.iter().enumerate() {
        let mut problem = |text: String| findings.push(Finding::problem("clones", ssh, text));
        if !hosts::is_name(&facts.name) || facts.name == "localhost" {
            problem(format!(
                "its name is {}, which cannot identify a host: hostnamectl set-hostname web1",
                quoted(&facts.name)
            ));
        }
        for other in &machines[..at] {
            let has_same_id = facts.machine_id == other.facts.machine_id && !facts.machine_id.is_empty();
            let has_same_name = facts.name == other.facts.name;
            if has_same_id && has_same_name && facts.addresses == other.facts.addresses {
                problem(format!("this is the same host as {}: name it once", other.ssh));
            } else if has_same_id {
                problem(format!(
                    "it is a clone of {}, and DHCP may give both the same address. Run there: {}rm -f \
                     /etc/machine-id /var/lib/dbus/machine-id; systemd-machine-id-setup; reboot",
                    other.ssh,
                    if has_same_name { "hostnamectl set-hostname NAME; " } else { "" }
                ));
            } else if has_same_name {
                problem(format!(
                    "{} has the name {}, too. Rename this host: hostnamectl set-hostname NAME",
                    other.ssh, facts.name
                ));
            }
        }
    }
    findings
}

fn member_of<'a>(layout: &'a Layout, host: &Host) -> Option<&'a Member> {
    layout.store.member_at(&files::peer_url(host.reached_at()))
}

/// Reports that the store has no quorum, with the state of each member and the fix.
pub(crate) fn no_quorum(layout: &Layout) -> Finding {
    let state = |entry: &Entry| {
        let is_reached =
            layout.survey.machines.iter().any(|one| has_host_address(&one.inspected, &entry.host));
        let state = match layout.target(entry.id).map(|target| &target.machine) {
            None if !is_reached => "is unreachable",
            Some(machine) if machine.runs("store") => "runs",
            Some(machine) if machine.has_data() => "is stopped",
            None | Some(_) => "has no data",
        };
        format!("{} {state}", entry.host.name)
    };
    let members: Vec<String> =
        layout.roster.hosts.iter().filter(|entry| entry.host.is_store).map(state).collect();
    let why = layout.survey.store_failure.as_ref().map_or(String::new(), |why| format!(" ({why})"));
    let fix = if layout.has_had_quorum() && lost_store_host(layout).is_some() {
        "Start that host. If the members have moved to other hosts, name one of those: `cli cluster up \
         HOST`. If the host is permanently lost, see `cli help lost-host`"
    } else if layout.has_had_quorum() || layout.targets.iter().any(|target| target.machine.has_data()) {
        "Bring a majority of the members back up. If the members have moved to other hosts, name one of \
         those: `cli cluster up HOST`. If most are lost, `cli cluster restore FILE` recovers from a backup, \
         and `cli help recovery` explains how to recover without one"
    } else {
        "If there is no cluster yet, remove any host that will not join from your inventory"
    };
    let text = format!("the store has no quorum{why}: {}. {fix}", members.join(", "));
    Finding::problem("store", "all hosts", text)
}

/// Reports that the cluster once had a store, but no host has its data now.
pub(crate) fn lost_data(layout: &Layout) -> Option<Finding> {
    let text = "no host has the store's data any more: run `cli cluster restore FILE` with a backup. With \
        --ignore store, the cluster gets an empty store, which does not know what was revoked: run `cli \
        cluster renew --new-ca` afterwards";
    let is_lost =
        layout.status == Status::Missing && layout.has_had_quorum() && !layout.roster.hosts.is_empty();
    is_lost.then(|| Finding::problem("store", "all hosts", text))
}

/// Reports that the inventory (`weft.hosts`) lists store members, but its hosts are in no cluster. That is a
/// problem only if the inventory once belonged to a cluster (`had_cluster`), because it may also be written
/// manually before the first `up`.
pub(crate) fn no_cluster(layout: &Layout, had_cluster: bool) -> Option<Finding> {
    let Survey { listed, named, machines, .. } = &layout.survey;
    let is_expected = named.is_empty() && !machines.is_empty() && listed.iter().any(|host| host.is_store);
    let text = "there is no cluster on the hosts in your inventory: it was torn down, or has not been \
        created yet. `cli cluster up` creates one";
    (is_expected && layout.status == Status::Missing && !layout.has_had_quorum())
        .then(|| Finding { is_problem: had_cluster, ..Finding::problem("store", "all hosts", text) })
}

/// Warns if the cluster that was found contains none of the store hosts in `weft.hosts`. The remaining hosts
/// in that file may since have joined another cluster.
pub(crate) fn other_cluster(survey: &Survey) -> Option<Finding> {
    let hosts = survey.current_roster().list();
    let is_in_cluster = |line: &Host| hosts.iter().any(|host| host.reached_at() == line.reached_at());
    let stores = || survey.listed.iter().filter(|line| line.is_store);
    let is_other = survey.named.is_empty()
        && stores().next().is_some()
        && !hosts.is_empty()
        && !stores().any(is_in_cluster);
    let names: Vec<&str> = hosts.iter().map(|host| host.name.as_str()).collect();
    let text = format!(
        "this cluster may not match your inventory: it has {}, and none of the inventory's store hosts. If \
         it is the right cluster, `cli cluster up` rewrites the inventory",
        names.join(", ")
    );
    is_other.then(|| Finding::warning("login", "all hosts", text))
}

/// Reports why the departing host cannot be removed, as far as that is known without probing it from the
/// other hosts.
pub(crate) fn removal_blocker(layout: &Layout, is_replaced: bool) -> Option<Finding> {
    let Entry { id, host, .. } = layout.departing.as_ref()?;
    let is_reached = layout.departures.iter().any(|target| target.id == *id);
    let problem = |check, text: &str| Some(Finding::problem(check, &host.name, text));
    if is_reached && is_replaced {
        let name = &host.name;
        let text = format!(
            "it still answers. `cli cluster remove {name}` removes it, and then `cli cluster up HOST` adds \
             another"
        );
        return problem("leaving", &text);
    }
    if is_reached && layout.roster.hosts.is_empty() {
        return None;
    }
    if lost_store_host(layout).is_some_and(|lost| lost.name == host.name) {
        return problem("store", "it has the store's only member, so the cluster cannot go on without it");
    }
    if layout.targets.is_empty() {
        return problem(
            "leaving",
            "no other host of the cluster is reachable. If there is none, delete the inventory file",
        );
    }
    let is_elsewhere = |member: &Member| member.name == host.name && member.is_serving;
    if host.is_store
        && !is_reached
        && member_of(layout, host).is_none()
        && layout.store.members.iter().any(is_elsewhere)
    {
        return problem("leaving", "its member runs at another address: run `cli cluster up root@NEW` first");
    }
    let is_leaving =
        |member: &&Member| layout.roster.leaving.iter().any(|leaver| leaver.member == Some(member.id));
    let staying: Vec<&Member> = layout.store.members.iter().filter(|member| !is_leaving(member)).collect();
    let serving = staying.iter().filter(|member| member.is_serving).count();
    if layout.status != Status::Working || member_of(layout, host).is_some() && 2 * serving <= staying.len() {
        let text = "without it, the store cannot accept writes. If it has the only member, give another \
            host one first: `cli cluster up --store NAME`. `cli cluster up` starts members that are \
            stopped. If most are lost, see `cli help recovery`";
        return problem("store", text);
    }
    if !layout.targets.iter().any(|target| target.credentials.has("admin")) {
        return problem("leaving", "no other host with a store member is reachable");
    }
    None
}

/// Reports that a departing host is not lost, because another host still reaches it.
pub(crate) fn still_reachable(host: &Host, reached_from: &str) -> Finding {
    let text = format!(
        "{reached_from} reaches it, so it is not lost. Try: ssh {}. If nobody can log in any more, turn it \
         off first",
        host.ssh
    );
    Finding::problem("leaving", &host.name, text)
}

/// Checks that every member is healthy, except those about to be restarted. With one more member down, the
/// store could lose quorum.
pub(crate) fn members(layout: &Layout, is_restarted: impl Fn(&Entry) -> bool) -> Vec<Finding> {
    let is_unhealthy = |entry: &&Entry| {
        let is_new = layout.survey.current_roster().entry(entry.id).is_none_or(|known| !known.host.is_store);
        entry.host.is_store
            && !is_new
            && !member_of(layout, &entry.host).is_some_and(|member| member.is_serving)
    };
    let problem = |Entry { id, host, .. }: &Entry| {
        let fix = match layout.target(*id) {
            Some(target) if target.machine.runs("store") => unhealthy_member_advice(&host.name),
            Some(_) => "`cli cluster up` starts it, and `journalctl -u store` there shows why it has stopped"
                .to_owned(),
            None => {
                format!("Start the host. If it is lost, run: cli cluster replace {} root@NEW", host.name)
            }
        };
        let text =
            "its store member is unhealthy, and the store may stop if another one fails or is restarted";
        Finding::problem("store", &host.name, format!("{text}. {fix}"))
    };
    layout
        .roster
        .hosts
        .iter()
        .filter(is_unhealthy)
        .filter(|entry| !is_restarted(entry))
        .map(problem)
        .collect()
}

/// Returns the advice for a member that does not serve although the store has a quorum. Only the operator can
/// decide to replace it, because it may just be catching up.
pub(crate) fn unhealthy_member_advice(name: &str) -> String {
    format!(
        "`journalctl -u store` there shows why. If the member's data is damaged or was rolled back, or it \
         has missed a change of addresses, run `cli cluster up --replace-member {name}`"
    )
}

/// Warns of the members that run but do not serve, except those that the plan starts or replaces.
pub(crate) fn unhealthy_members(layout: &Layout, started: &Hosts) -> Vec<Finding> {
    let is_unhealthy = |Target { id, host, .. }: &&Target| {
        let is_left_alone = layout.status == Status::Working && host.is_store && !started.contains(id);
        is_left_alone && member_of(layout, host).is_some_and(|member| !member.is_serving)
    };
    let warning = |target: &Target| {
        Finding::warning("store", &target.host.name, "its store member is running, but is unhealthy")
    };
    layout.targets.iter().filter(is_unhealthy).map(warning).collect()
}

/// Warns of an interrupted upgrade or CA rotation, which `up` does not finish.
pub(crate) fn unfinished_maintenance(layout: &Layout) -> Vec<Finding> {
    let outdated = layout.targets.iter().filter(|target| !target.machine.facts.weft.outdated.is_empty());
    let text = "it still runs binaries that have been replaced: run `cli cluster upgrade`";
    let upgrades = outdated.map(|target| Finding::warning("version", &target.host.name, text));
    let text =
        "the change to a new CA is not finished, so the old one is still trusted: run `cli cluster renew`";
    let rotation = (layout.trusted().count() > 1).then(|| Finding::warning("rights", "all hosts", text));
    upgrades.chain(rotation).collect()
}

/// Reports the unreachable hosts, which a new CA would lock out.
pub(crate) fn locked_out(layout: &Layout) -> Vec<Finding> {
    let text = "it is unreachable, and would be locked out by a new CA. If it is permanently lost, run `cli \
        cluster remove` first";
    let unreachable = layout.roster.hosts.iter().filter(|entry| layout.target(entry.id).is_none());
    unreachable.map(|entry| Finding::problem("login", &entry.host.name, text)).collect()
}

/// Warns of what `up` cannot fix: members without a host, and unknown certificates of removed hosts.
pub(crate) fn leftovers(layout: &Layout) -> Vec<Finding> {
    let is_known = |member: &&Member| {
        let hosts_member =
            |entry: &Entry| member_of(layout, &entry.host).is_some_and(|other| other.id == member.id);
        layout.roster.hosts.iter().any(hosts_member)
            || layout.roster.leaving.iter().any(|leaver| leaver.member == Some(member.id))
    };
    let members = layout.store.members.iter().filter(|member| !is_known(member)).map(
        |Member { id, peer_urls, .. }| {
            let urls = quoted(&peer_urls.join(","));
            let text = format!(
                "the store has a member at {urls}, which is not a host of the cluster. If it is gone: cli \
                 member remove {id:x}"
            );
            Finding::warning("store", "all hosts", text)
        },
    );
    let unrevoked = layout.roster.unrevoked.iter().map(|name| Finding::warning("rights", name, UNREVOKED));
    members.chain(unrevoked).collect()
}

/// The message about a removed host whose keys are not all known.
pub(crate) const UNREVOKED: &str = "it was removed from the cluster, but not all of its certificates could \
    be revoked, so the store may still accept one. If somebody can access its disk, run: cli cluster renew \
    --new-ca";

/// Reports the pending changes to hosts and their permissions that `up` would make.
pub(crate) fn pending(layout: &Layout, is_overprivileged: impl Fn(&Target) -> bool) -> Vec<Finding> {
    let mut findings = Vec::new();
    for target @ Target { host: Host { name, .. }, .. } in &layout.targets {
        if target.is_reinstalled {
            findings.push(Finding::problem(
                "login",
                name,
                "it has lost its keys, as after a new installation: `cli cluster up` adds it again",
            ));
        } else if let Some(old_name) = &target.renamed_from {
            findings.push(Finding::warning(
                "clones",
                name,
                format!("the cluster knows it as {old_name}: `cli cluster up` records its name"),
            ));
        }
    }
    let stored = layout.survey.roster.iter().flat_map(|roster| &roster.leaving);
    for LeavingHost { entry, .. } in stored {
        let text = "its removal is not finished, and a member may still accept its certificates: run `cli \
            cluster up`";
        findings.push(Finding::problem("leaving", &entry.host.name, text));
    }
    let is_worker = |target: &&Target| !target.host.is_store && target.credentials.has("overlay");
    for target in layout.targets.iter().filter(is_worker).filter(|target| is_overprivileged(target)) {
        let text = "its certificate can read and change everything in the store. To limit it to what \
            overlayd needs, run `cli cluster up`";
        findings.push(Finding::warning("rights", &target.host.name, text));
    }
    findings
}

#[cfg(test)]
mod tests {
    use cli_protocol::cluster::wire::{Address, Facts};
    use overlay_types::Subnet;

    use super::*;

    fn machine(name: &str, id: &str, last_octet: u8) -> InspectedHost {
        let ip = std::net::Ipv4Addr::new(10, 0, 0, last_octet);
        let addresses = vec![Address { ip, network: Subnet::host(ip), interface: "eth0".to_owned() }];
        let facts = Facts { name: name.to_owned(), machine_id: id.to_owned(), addresses, ..Facts::default() };
        InspectedHost { ssh: format!("root@{ip}"), facts, ..InspectedHost::default() }
    }

    #[test]
    fn duplicate_and_invalid_host_identities_are_reported() {
        let message = |other: InspectedHost| {
            clones(&[&machine("web1", "1", 1), &other])
                .into_iter()
                .map(|found| found.text)
                .collect::<String>()
        };
        assert_eq!(message(machine("web2", "2", 2)), "");
        assert!(message(machine("web2", "1", 2)).starts_with("it is a clone of root@10.0.0.1"));
        assert!(
            message(machine("web1", "1", 2))
                .contains("Run there: hostnamectl set-hostname NAME; rm -f /etc/machine-id")
        );
        assert!(message(machine("web1", "1", 1)).ends_with("name it once"));
        assert!(message(machine("web1", "2", 2)).contains("has the name web1, too"));
        assert!(message(machine("a=b,c", "2", 2)).contains("its name is \"a=b,c\""));
    }
}
