//! `cli cluster up`, and `replace` and `remove`, which also take a host out.

use std::{fs, path::Path};

use anyhow::{Context as _, Result};
use futures_util::future::join_all;
use overlay::types::Subnet;

use super::{
    ChangeArgs, HostsArgs, NetworkArgs, VERSION,
    authority::Authority,
    checks::{self, Finding, Seen},
    connection::Connection,
    files,
    hosts::{self, Host},
    look::{Change, Leaving, Look, look},
    plan::{self, Work},
    programs::Programs,
    screen::Screen,
    site::{Site, take_leave},
    ssh::Ssh,
    steps::Cluster,
    wire::{Port, Reached, Request, Target},
};
use crate::{exit::Exit, output::with_causes};

/// Does what is missing, and takes the host called `leaving` out of the cluster.
pub(super) async fn run(
    args: &ChangeArgs,
    asked: &NetworkArgs,
    leaving: Option<&str>,
    ssh: &Ssh,
    programs: &Programs,
    screen: &Screen,
) -> Result<Exit> {
    let change = Change { leaving, stores: &args.store, may_open: args.open_ports };
    let Some(mut look) = look(&args.hosts, change, ssh, programs).await? else { return Ok(Exit::Usage) };
    // A cluster keeps its network.
    let present = look.reached.iter().find_map(|(_, seen, _)| {
        files::variable(seen.facts.weft.files.get(files::SUBNET_ENV)?, "FLANNEL_NETWORK")?.parse().ok()
    });
    let network = match present {
        Some(network) => Ok(network),
        None => checks::network(&look.seen(), asked.network),
    };
    let network = network.unwrap_or_else(|finding| {
        look.found.push(finding);
        asked.network.unwrap_or(Subnet::ANY)
    });
    if !look.is_in_the_way() {
        let found = in_the_way_of_leaving(&mut look, !args.hosts.hosts.is_empty()).await?;
        let unable = unable(asked, &look.seen());
        look.found.extend(found.into_iter().chain(unable));
    }
    if args.hosts.pass_over(&mut look.found) || network == Subnet::ANY {
        return Ok(refuse(screen, look.reached.len(), &look.found));
    }
    let Look { hosts, reached, leaving: leaves, mut found, path_mtu } = look;
    let revoked = plan::newest_crl(reached.iter().map(|(_, seen, _)| seen)).to_owned();
    let site = |(host, seen, connection)| Site {
        work: Work::new(&host, &hosts, &seen, &revoked),
        host,
        seen,
        connection,
    };
    let sites: Vec<Site> = reached.into_iter().map(site).collect();
    let of_hosts = sites.iter().find_map(|site| site.seen.facts.weft.files.get(files::CA)).cloned();
    let mut cluster = Cluster {
        network,
        ipv6: asked.ipv6_network,
        path_mtu,
        encrypt: asked.encrypt,
        ..Cluster::new(screen, &hosts, sites)
    };
    found.extend(in_the_way_of_store(asked, leaves.as_ref(), &mut cluster).await);
    if args.hosts.pass_over(&mut found) {
        return Ok(refuse(screen, cluster.sites.len(), &found));
    }
    screen.findings(cluster.sites.len(), &found);
    if leaves.is_none() && cluster.sites.iter().all(|site| site.work.is_done()) {
        // The new host is in the place of the old one already, unless none was named.
        if let Some(name) = leaving.filter(|_| args.hosts.hosts.is_empty()) {
            crate::output::say(hosts::unknown(name, &hosts));
            return Ok(Exit::Usage);
        }
        screen.print("nothing to do");
        write_list(&args.hosts.list, &hosts)?;
        return Ok(cluster.end());
    }
    let (mut text, stops_containers) = to_do(&cluster, leaves.as_ref());
    if !hosts.is_empty() && of_hosts.is_none() {
        // Somebody who wanted to add a host sees that the list is missing.
        text.insert_str(0, "  make a new cluster\n");
    }
    let first = hosts.first().map_or("cluster", |host| &host.name);
    let needs_ca = leaves.is_some() || cluster.sites.iter().any(|site| !site.work.certificates.is_empty());
    let ca = || Authority::find(of_hosts.as_deref(), first, args.consent.ca.as_deref());
    // Only a new CA is made after the question.
    let mut authority = None;
    if needs_ca && of_hosts.is_some() {
        match ca() {
            Ok(found) => authority = Some(found),
            Err(error) => {
                screen.print(&format!("Nothing was changed: {}.", with_causes(&error)));
                return Ok(Exit::Unchanged);
            }
        }
    }
    screen.to_do(&text);
    if !args.consent.ask(screen, stops_containers)? {
        return Ok(Exit::Unchanged);
    }
    if hosts.is_empty() {
        return end_cluster(leaves, &args.hosts.list, screen).await;
    }
    if !open_ports(&args.hosts, &mut cluster).await? {
        return Ok(Exit::Failure);
    }
    if needs_ca && authority.is_none() {
        authority = Some(ca()?);
    }
    write_list(&args.hosts.list, &hosts)?;
    let works = carry_out(&mut cluster, leaves, authority.as_ref(), programs).await?;
    tell_what_is_left(&cluster);
    screen.print(&format!("The hosts are in {}, without secrets.", args.hosts.list.display()));
    if let Some(authority) = authority.filter(|_| of_hosts.is_none()) {
        screen.print(&format!("Keep a copy of {} where nobody else can read it.", authority.key().display()));
    }
    Ok(if works && cluster.unfinished.is_empty() { Exit::Success } else { Exit::Failure })
}

/// What is going to be done, and whether that stops containers.
fn to_do(cluster: &Cluster<'_>, leaves: Option<&Leaving>) -> (String, bool) {
    let work: Vec<(&Host, Work)> = cluster.sites.iter().map(|site| (&site.host, site.work.clone())).collect();
    let mut stops_containers = work.iter().any(|(_, work)| work.docker.stops_containers());
    let mut text = plan::print(&work, VERSION, &cluster.network.to_string());
    text.extend(cluster.sites.iter().map(|site| super::tunnel::in_words(&site.host, &site.seen.facts)));
    if let Some((host, reached)) = leaves {
        let docker = reached.as_ref().and_then(|(seen, _)| seen.facts.docker.as_ref());
        let docker = docker.filter(|docker| docker.is_running);
        text += &plan::leaving(host, reached.is_some(), docker);
        stops_containers |= docker.is_some_and(|docker| !docker.containers.is_empty());
    }
    if cluster.hosts.is_empty() {
        text.insert_str(0, "  the cluster ends with its last host, and nobody can read its keys then\n");
    }
    if text.is_empty() {
        text.push_str("  every host: the new list of hosts");
    }
    (text, stops_containers)
}

/// Returns whether all ports are open now.
async fn open_ports(args: &HostsArgs, cluster: &mut Cluster<'_>) -> Result<bool> {
    let mut found = cluster.open_ports().await?;
    let is_shut = args.pass_over(&mut found);
    cluster.screen.found(&found);
    if is_shut {
        cluster.screen.print("Nothing else was changed. Run the same command again when this is fixed.");
    }
    Ok(!is_shut)
}

/// Takes the last host out of the cluster.
async fn end_cluster(last: Option<Leaving>, list: &Path, screen: &Screen) -> Result<Exit> {
    if let Some((host, Some((_, mut connection)))) = last {
        take_leave(&mut connection).await.with_context(|| host.name)?;
    }
    if list.exists() {
        fs::remove_file(list).with_context(|| list.display().to_string())?;
    }
    screen.step("there is no cluster any more");
    Ok(Exit::Success)
}

/// Tells what is in the way.
fn refuse(screen: &Screen, reached: usize, found: &[Finding]) -> Exit {
    screen.findings(reached, found);
    screen.print("Nothing was changed on any host. Run the same command again when this is fixed.");
    Exit::Unchanged
}

/// What only the store can tell: whether it takes changes, and whether the network is as it is wanted.
async fn in_the_way_of_store(
    asked: &NetworkArgs,
    leaving: Option<&Leaving>,
    cluster: &mut Cluster<'_>,
) -> Option<Finding> {
    if let Some((host, _)) = leaving
        && !cluster.hosts.is_empty()
        && cluster.members().await.is_err()
    {
        let text = "without it, the store takes no changes. If it has the only member, give another host one first: `cli cluster up --store NAME`. If most \
                    members are lost, docs/recovery.md says how to go on";
        return Some(Finding::problem("store", &host.name, text));
    }
    if asked.network.is_none() && asked.ipv6_network.is_none() && !asked.encrypt {
        return None;
    }
    // There is none yet, if an earlier command was cut off.
    let present = cluster.network_config().await.unwrap_or_default();
    checks::other_network(&present, asked.network, asked.ipv6_network, asked.encrypt)
}

/// Names the hosts that are not finished, and a store that a single fault would stop.
fn tell_what_is_left(cluster: &Cluster<'_>) {
    for name in &cluster.unfinished {
        cluster.screen.print(&format!(
            "{name} is not finished. When that is fixed, run `cli cluster up`. If it is gone for good: cli cluster replace {name} HOST"
        ));
    }
    let members = cluster.hosts.iter().filter(|host| host.is_store).count();
    if members == 2 {
        cluster.screen.print("The store has two members, and takes no writes if one fails: add a host soon.");
    } else if members > 0 && members % 2 == 0 {
        let fewer = members - 1;
        cluster.screen.print(&format!(
            "The store has {members} members, and no more of them may fail than of {fewer}: add one, or remove a host that has one."
        ));
    }
}

/// Names the hosts that cannot do what is asked for.
fn unable(asked: &NetworkArgs, hosts: &[(&Host, &Seen)]) -> Vec<Finding> {
    let mut found = Vec::new();
    if hosts.iter().any(|(_, seen)| seen.lacks_programs()) {
        found.extend(checks::versions(hosts, VERSION, false));
    }
    if asked.encrypt {
        found.extend(checks::encryption(hosts));
    } else if asked.ipv6_network.is_some() {
        found.extend(checks::ipv6(hosts));
    }
    found
}

/// Does all steps in their order. Returns whether the hosts reach each other.
async fn carry_out(
    cluster: &mut Cluster<'_>,
    leaving: Option<Leaving>,
    authority: Option<&Authority>,
    programs: &Programs,
) -> Result<bool> {
    cluster.install(programs).await?;
    if let Some(authority) = authority {
        cluster.certify(authority).await?;
    }
    // As long as the hosts' lists have it, the command can be run again.
    if let Some(((host, reached), authority)) = leaving.zip(authority) {
        cluster.dismiss(&host, reached.map(|(_, connection)| connection), authority).await?;
    }
    cluster.settle().await?;
    cluster.start_store().await?;
    cluster.configure_network().await?;
    cluster.start_overlay().await?;
    cluster.configure_docker().await?;
    cluster.test_paths().await
}

/// Why the host cannot leave.
async fn in_the_way_of_leaving(look: &mut Look, is_replaced: bool) -> Result<Option<Finding>> {
    let Some((host, reached)) = &look.leaving else { return Ok(None) };
    if look.reached.is_empty() {
        let is_alone = look.hosts.is_empty() && reached.is_some();
        let text = "no other host of the cluster is reached. If there is none, delete the list of hosts";
        return Ok((!is_alone).then(|| Finding::problem("leaving", &host.name, text)));
    }
    if reached.is_some() {
        let text = format!(
            "it still answers. `cli cluster remove {}` takes it out, and then `cli cluster up HOST` adds another",
            host.name
        );
        return Ok(is_replaced.then(|| Finding::problem("leaving", &host.name, text)));
    }
    // Perhaps only this machine does not get in.
    let targets = [22, 2379, 2380].map(|port| Target { address: host.reached_at(), port: Port::Tcp(port) });
    let ask = async |(other, _, connection): &mut (Host, Seen, Connection)| {
        let reached: Vec<Reached> = connection.ask(Request::Reach { targets: targets.to_vec() }).await?;
        anyhow::Ok(reached.iter().any(|reached| reached.arrives).then(|| other.name.clone()))
    };
    let asked = join_all(look.reached.iter_mut().map(ask)).await;
    let by: Vec<String> = asked.into_iter().collect::<Result<Vec<_>>>()?.into_iter().flatten().collect();
    Ok((!by.is_empty()).then(|| checks::still_there(host, &by.join(", "))))
}

fn write_list(path: &Path, hosts: &[Host]) -> Result<()> {
    if fs::read_to_string(path).is_ok_and(|present| hosts::parse(&present).as_deref() == Ok(hosts)) {
        return Ok(());
    }
    crate::replace::replace(path, &hosts::print(hosts)).with_context(|| path.display().to_string())
}
