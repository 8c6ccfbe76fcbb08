//! Logs in to the hosts, looks at them, and finds out what is in the way. Nothing is changed.

#![expect(clippy::disallowed_methods, reason = "a shell: it reads the clock")]

use std::{
    collections::BTreeSet,
    fs,
    io::{self, IsTerminal as _},
    time::SystemTime,
};

use anyhow::{Context as _, Result, anyhow};
use futures_util::{StreamExt as _, stream};
use overlay::types::Subnet;

use super::{
    HostsArgs, address, authority,
    checks::{self, Finding, Seen},
    connection::Connection,
    files,
    hosts::{self, Host},
    ports,
    programs::Programs,
    ssh::{Login, Refusal, Ssh},
    wire::{Facts, Request},
};

/// How many hosts are logged in to at once.
const LOGINS: usize = 8;

/// The host that leaves, and how to reach it if that is possible.
pub(super) type Leaving = (Host, Option<(Seen, Connection)>);

/// The hosts, and what is known about them before anything is changed.
pub(super) struct Look {
    /// Every host of the cluster, and those named, if each could be given a name and an address.
    pub(super) hosts: Vec<Host>,
    pub(super) reached: Vec<(Host, Seen, Connection)>,
    pub(super) leaving: Option<Leaving>,
    pub(super) found: Vec<Finding>,
    /// The longest packet that gets from every host to every other, if their interfaces take longer ones.
    pub(super) path_mtu: Option<u16>,
}

impl Look {
    pub(super) fn is_in_the_way(&self) -> bool {
        self.found.iter().any(|finding| finding.is_problem)
    }

    pub(super) fn seen(&self) -> Vec<(&Host, &Seen)> {
        self.reached.iter().map(|(host, seen, _)| (host, seen)).collect()
    }
}

/// What is to become different about the hosts.
#[derive(Clone, Copy, Default)]
pub(super) struct Change<'a> {
    /// The one that leaves the cluster.
    pub(super) leaving: Option<&'a str>,
    /// Those that are to have a member of the store, if the operator has chosen them.
    pub(super) stores: &'a [String],
    /// Whether ports may be opened in their firewalls.
    pub(super) may_open: bool,
}

/// Logs in to the hosts, and looks at them. `None` if it is not clear which hosts are meant, which is told.
pub(super) async fn look(
    args: &HostsArgs,
    Change { leaving, stores, may_open }: Change<'_>,
    ssh: &Ssh,
    programs: &Programs,
) -> Result<Option<Look>> {
    let list = args.list.display();
    let mut listed = match fs::read_to_string(&args.list) {
        Ok(text) => hosts::parse(&text).map_err(|why| anyhow!("{list}: {why}"))?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        Err(error) => return Err(error).context(list.to_string()),
    };
    if listed.is_empty() && args.hosts.is_empty() {
        crate::output::say(format_args!(
            "no hosts: name them, as in `cli cluster up root@192.168.31.63 root@192.168.31.65`. There is no {list} here that has them"
        ));
        return Ok(None);
    }
    let (mut reached, found) = reach(args, leaving, &mut listed, ssh, programs).await;
    let mut look = Look { hosts: Vec::new(), reached: Vec::new(), leaving: None, found, path_mtu: None };
    if let Some(name) = leaving {
        let is_listed = |name: &String| listed.iter().any(|host| host.is_called(name));
        if let Some(at) = listed.iter().position(|host| host.is_called(name)) {
            let host = listed.remove(at);
            let at = reached.iter().position(|(seen, _)| seen.facts.name == host.name);
            look.leaving = Some((host, at.map(|at| reached.remove(at))));
        } else if !args.hosts.iter().all(is_listed) {
            crate::output::say(hosts::unknown(name, &listed));
            return Ok(None);
        }
        // Otherwise an earlier run may have been cut off when the host had left. Then the rest is still to be done.
    }
    let is_listed = |seen: &Seen| listed.iter().any(|host| host.name == seen.facts.name);
    let ca = reached
        .iter()
        .find_map(|(seen, _)| seen.facts.weft.files.get(files::CA).filter(|_| is_listed(seen)).cloned());
    if let Some(ca) = ca {
        let authorities = authority::with_former(&ca);
        for (seen, _) in reached.iter_mut().filter(|(seen, _)| !is_listed(seen)) {
            look.found.extend(seen.forget_former(&authorities, SystemTime::now().into()).err());
        }
    }
    address::find_nat(reached.iter_mut().map(|(seen, connection)| (seen, connection)).collect()).await?;
    let seen: Vec<Seen> = reached.iter().map(|(seen, _)| seen.clone()).collect();
    look.found.extend(checks::identities(&seen));
    let names: BTreeSet<String> = listed.iter().map(|host| host.name.clone()).collect();
    look.hosts = listed;
    if args.pass_over(&mut look.found) {
        return Ok(Some(look));
    }
    match address::choose(&look.hosts, &seen) {
        Ok(addresses) => {
            for (seen, (address, public)) in seen.iter().zip(addresses) {
                if !look.hosts.iter().any(|host| host.name == seen.facts.name) {
                    let (name, ssh) = (seen.facts.name.clone(), seen.ssh.clone());
                    look.hosts.push(Host { name, address, public, is_store: false, ssh });
                }
            }
        }
        Err(finding) => look.found.push(finding),
    }
    let is_reached = |host: &Host| seen.iter().any(|seen| seen.facts.name == host.name);
    // A new host takes over what the one had that leaves.
    let is_heir = |host: &Host| look.leaving.is_some() && !names.contains(&host.name) && is_reached(host);
    if stores.is_empty() {
        hosts::choose_stores(&mut look.hosts, is_heir);
        hosts::choose_stores(&mut look.hosts, is_reached);
    }
    for name in stores {
        let Some(host) = look.hosts.iter_mut().find(|host| host.is_called(name)) else {
            crate::output::say(format_args!("--store {name}: no host is called like that"));
            return Ok(None);
        };
        host.is_store = true;
    }
    look.reached = reached
        .into_iter()
        .filter_map(|(seen, connection)| {
            let host = look.hosts.iter().find(|host| host.name == seen.facts.name)?;
            Some((host.clone(), seen, connection))
        })
        .collect();
    let sites = look.reached.iter_mut().map(|(host, seen, connection)| (&*host, &*seen, connection));
    let mut sent = ports::test(sites.collect()).await?;
    for (host, seen, _) in &mut look.reached {
        let is_shut = |sent: &ports::Sent| sent.is_lost_at(host);
        seen.opens = seen.facts.firewall.filter(|_| may_open && sent.iter().any(is_shut));
        sent.retain(|sent| seen.opens.is_none() || !is_shut(sent));
    }
    look.path_mtu = ports::path_mtu(&sent);
    let more = [checks::hosts(&look.seen()), ports::findings(&look.seen(), &sent)].concat();
    look.found.extend(more);
    args.pass_over(&mut look.found);
    Ok(Some(look))
}

/// Logs in to the hosts that are listed or named, and completes the list if a host has one.
async fn reach(
    args: &HostsArgs,
    leaving: Option<&str>,
    listed: &mut Vec<Host>,
    ssh: &Ssh,
    programs: &Programs,
) -> (Vec<(Seen, Connection)>, Vec<Finding>) {
    let named = args.hosts.iter().filter(|name| !listed.iter().any(|host| host.is_called(name))).cloned();
    let mut wanted: Vec<String> = listed.iter().map(|host| host.ssh.clone()).chain(named).collect();
    let (mut found, mut reached, mut tried) = (Vec::new(), Vec::new(), BTreeSet::new());
    while !wanted.is_empty() {
        tried.extend(wanted.iter().cloned());
        for (destination, connected) in connect(ssh, programs, &wanted).await {
            let known = listed.iter().find(|host| host.ssh == destination);
            match connected {
                Ok(connected) => reached.push(connected),
                Err(_) if known.is_some_and(|host| leaving.is_some_and(|name| host.is_called(name))) => {}
                Err(error) => {
                    let name = known.map_or(&destination, |host| &host.name);
                    let is_problem = args.hosts.contains(&destination) || known.is_none();
                    found.push(Finding { is_problem, ..Finding::problem("login", name, error.to_string()) });
                }
            }
        }
        // The cluster's hosts know all others, also those that are missing in this list.
        let is_of_cluster =
            |seen: &Seen| listed.is_empty() || listed.iter().any(|host| host.name == seen.facts.name);
        let lists = reached.iter().filter(|(seen, _)| is_of_cluster(seen));
        let lists = lists.filter_map(|(seen, _)| hosts::parse(seen.facts.weft.files.get(files::HOSTS)?).ok());
        // A host that is not finished has an empty one.
        let lists: Vec<Vec<Host>> = lists.filter(|list| !list.is_empty()).collect();
        let unlisted = hosts::unlisted(listed, &lists);
        let is_reached = |host: &Host| reached.iter().any(|(seen, _)| seen.facts.name == host.name);
        wanted = unlisted.iter().filter(|host| !is_reached(host)).map(|host| host.ssh.clone()).collect();
        wanted.retain(|destination| !tried.contains(destination));
        listed.extend(unlisted);
    }
    // What is known of a cluster that is away altogether is only that.
    let is_reached = !reached.is_empty();
    for finding in found.iter_mut().filter(|finding| !finding.is_problem) {
        finding.is_problem = !is_reached;
        if is_reached {
            finding.text.push_str(". This host is skipped");
        }
    }
    (reached, found)
}

/// Logs in to these hosts. Those that want an answer get the terminal, one after the other.
async fn connect(
    ssh: &Ssh,
    programs: &Programs,
    destinations: &[String],
) -> Vec<(String, Result<(Seen, Connection), Refusal>)> {
    let attempts = destinations.iter().map(|destination| connect_to(ssh, programs, destination));
    let mut all: Vec<_> = stream::iter(attempts).buffered(LOGINS).collect().await;
    for (destination, connected) in destinations.iter().zip(&mut all) {
        if matches!(connected, Err(Refusal::Login(_)))
            && io::stdin().is_terminal()
            && ssh.login(destination).await.is_ok()
        {
            *connected = connect_to(ssh, programs, destination).await;
        }
    }
    destinations.iter().cloned().zip(all).collect()
}

async fn connect_to(
    ssh: &Ssh,
    programs: &Programs,
    destination: &str,
) -> Result<(Seen, Connection), Refusal> {
    let Login { mut connection, root_after, from } = ssh.connect(destination, programs).await?;
    let mut facts: Facts = connection.ask(Request::Look).await?;
    // Containers with such addresses would end the login.
    facts.networks.extend(from.map(|ip| (Subnet::host(ip), format!("{ip}, from where you have logged in"))));
    // The host reads its clock last.
    let ahead_ms = facts.unix_ms - unix_ms();
    let seen = Seen { ssh: destination.to_owned(), facts, ahead_ms, root_after, ..Seen::default() };
    Ok((seen, connection))
}

fn unix_ms() -> i64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
}
