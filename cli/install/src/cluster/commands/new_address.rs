//! The part of `cli cluster up` that handles a host whose IP address has changed. The host keeps its keys,
//! its store member and its subnet.
//!
//! The roster (the list of hosts in the store) is updated last, so rerunning an interrupted command repeats
//! the steps. Afterwards, `up` updates the other hosts.

use std::net::Ipv4Addr;

use anyhow::{Context as _, Result};
use cli_common::{
    exit::Exit,
    hosts::{Entry, Host},
    output::with_causes,
};

use super::session::Session;
use crate::cluster::{
    apply::steps::{self, Cluster},
    args::ConsentArgs,
    planning::{
        address,
        layout::{Layout, Status},
        target::Target,
        tunnel,
    },
    protocol::{files, store_wire::StoreChange, wire::Service},
    remote::{Operation, Remote},
};

/// The number of other hosts that probe the old address.
const PROBING_HOSTS: usize = 2;

/// Finds a host on the command line that no longer has its recorded address, and returns it with its new
/// address.
fn candidate(layout: &Layout) -> Option<(Target, Ipv4Addr)> {
    let hosts = &layout.roster.hosts;
    let is_stopped = layout.status == Status::Stopped;
    let members: Vec<&Entry> = hosts.iter().filter(|entry| entry.host.is_store).collect();
    layout.survey.machines.iter().filter(|machine| machine.is_named).find_map(|machine| {
        let target = match (layout.status, &members[..]) {
            (Status::Working, _) => {
                layout.targets.iter().find(|it| it.machine.ssh == machine.inspected.ssh)?.clone()
            }
            // The only member cannot bind its old address, so the store cannot supply the host's id. Take it
            // from the certificates.
            (Status::Stopped, [only])
                if machine.inspected.has_data() && machine.credentials.has("server") =>
            {
                let entry = Entry { id: machine.credentials.id()?, ..(*only).clone() };
                Target::new(&entry, machine.inspected.clone(), machine.credentials.clone())
            }
            (Status::Stopped | Status::Missing, _) => return None,
        };
        let is_known = is_stopped || target.credentials.is_trusted();
        let new = address::replacement(&target.host, &target.machine, &layout.roster.list())?;
        is_known.then_some((target, new))
    })
}

/// Returns the host whose address has changed, with its new address. Returns `None` if other hosts still
/// reach the old address: the machine may then be a clone, which must not replace the original.
pub(super) async fn find<R: Remote>(
    session: &Session<'_, R>,
    layout: &Layout,
) -> Result<Option<(Target, Ipv4Addr)>> {
    let Some((target, new)) = candidate(layout) else { return Ok(None) };
    for other in layout
        .targets
        .iter()
        .filter(|it| it.id != target.id && !session.args.ignores("address"))
        .take(PROBING_HOSTS)
    {
        if session
            .remote
            .reaches(&other.machine, target.host.address)
            .await
            .context(other.host.name.clone())?
        {
            return Ok(None);
        }
    }
    Ok(Some((target, new)))
}

/// Moves the host's certificates, member, subnet leases and settings to its new address. Returns the exit code if
/// the command stops here.
pub(super) async fn migrate<R: Remote>(
    session: &Session<'_, R>,
    layout: &Layout,
    consent: &ConsentArgs,
    (mut target, new): (Target, Ipv4Addr),
) -> Result<Option<Exit>> {
    let authority = match session.authorities.find(&layout.trusted().pem, consent.ca.as_deref()) {
        Ok(authority) => authority,
        Err(error) => return Ok(Some(session.abort(&format!(": {}.", with_causes(&error))))),
    };
    let remote = session.remote;
    let old = target.host.address;
    let name = target.host.name.clone();
    let member = if target.host.is_store { " and its store member" } else { "" };
    let plan = format!(
        "  {name}: address {new} in place of {old}, with new certificates. It keeps its subnet{member}\n  then plan the remaining work"
    );
    if let Some(exit) = session.confirm(consent, &plan, false)? {
        return Ok(Some(exit));
    }
    target.host = Host { address: new, ssh: target.machine.ssh.clone(), ..target.host };
    target.work.certificates = files::certificates_of(&target.host).to_vec();
    let id = target.id;
    let host = target.host.clone();
    let replace = |hosts: &mut [Entry]| {
        let has_old_address = |entry: &&mut Entry| entry.host.address == old && entry.host.public.is_none();
        hosts.iter_mut().filter(has_old_address).for_each(|entry| entry.host = host.clone());
    };
    let mut cluster = Cluster::new(remote, session.screen, layout);
    cluster.targets.retain(|other| other.machine.ssh != target.machine.ssh);
    cluster.targets.insert(0, target);
    cluster.issue_certificates(&authority, |target| target.id == id).await?;
    let mut target =
        cluster.targets.first().filter(|it| it.id == id).context("it has no certificates")?.clone();

    if host.is_store {
        let change = StoreChange::MoveMember { from: files::peer_url(old), to: files::peer_url(new) };
        if layout.status == Status::Working {
            cluster.change_store(change.clone()).await?;
        }
        let settings = target.machine.facts.weft.file(files::STORE_ENV);
        let settings = settings.replace(&format!("//{old}:"), &format!("//{new}:"));
        target.write(remote, files::STORE_ENV, 0o640, &settings).await?;
        target.apply(remote, Operation::StartStore).await?;
        cluster.change_store(change).await?;
        session.screen.step(&cluster.wait_for_store().await?);
    }
    cluster.change_store(StoreChange::MoveLeases { from: old.into(), to: new.into() }).await?;
    let settings = tunnel::with_address(target.machine.facts.weft.file(files::OVERLAYD_ENV), old, new);
    target.write(remote, files::OVERLAYD_ENV, 0o640, &settings).await?;
    let mut roster = cluster.roster.clone();
    replace(&mut roster.hosts);
    for (path, mode, contents) in steps::settings(&target, &roster.list()) {
        target.write(remote, path, mode, &contents).await?;
    }
    target.apply(remote, Operation::Restart(Service::Overlayd)).await.context(name.clone())?;
    let mut list = layout.inventory();
    list.iter_mut()
        .filter(|line| line.address == old && line.public.is_none())
        .for_each(|line| line.clone_from(&host));
    cluster.update_roster(|roster| replace(&mut roster.hosts)).await?;
    session.write_inventory(&list)?;
    session.screen.step(&format!("{name} has the address {new}"));
    Ok(None)
}
