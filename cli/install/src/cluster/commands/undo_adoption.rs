//! `cli cluster adopt --undo`: returns the hosts to their old units, with the store's current keys. A rerun
//! skips what has returned.

use anyhow::{Context as _, Result, bail};
use cli_common::{exit::Exit, output::with_causes};
use cli_protocol::cluster::{
    adoption::{
        ExistingStore,
        cutover::{Engine, Plan},
    },
    requests,
    wire::{PartialFailures, Service},
};
use futures_util::future::join_all;

use super::adopt::{find_daemons, inspect, read_store, refuse};
use crate::cluster::{
    apply::cutover::{self, Part},
    args::ConsentArgs,
    planning::adoption::{
        self, Candidate,
        way_back::{self, Step},
    },
    remote::Remote,
    session::Session,
};

/// How long the members may take to serve again, in seconds.
const START_TIMEOUT_S: u64 = 120;

pub(crate) async fn run<R: Remote>(session: &Session<'_, R>, consent: &ConsentArgs) -> Result<Exit> {
    let (_, candidates) = Box::pin(inspect(session, consent)).await?;
    let count = candidates.len();
    if !way_back::has_work(&candidates) {
        session.write_inventory(&[])?;
        session.screen.print("There is nothing to do: these hosts run their own units.");
        return Ok(Exit::Success);
    }

    let found = read_store(session.remote, &candidates).await;
    let (store, _) = found.map_err(|finding| refuse(session, count, &[finding]))?;
    session.accept_findings(count, way_back::check(&candidates, &store))?;

    let steps = way_back::steps(&candidates, &store);
    session.confirm(consent, &way_back::describe(&steps), steps.iter().any(Step::stops_containers))?;
    for step in &steps {
        Box::pin(run_step(session, &candidates, step)).await?;
    }
    session.screen.print("The hosts run their old units again.");
    Ok(Exit::Success)
}

async fn run_step<R: Remote>(
    session: &Session<'_, R>,
    candidates: &[Candidate],
    step: &Step<'_>,
) -> Result<()> {
    match step {
        Step::Cutover(members) => {
            let all = members.iter().map(|(_, etcd, address)| (etcd.member_name().to_owned(), *address));
            let all: Vec<_> = all.collect();
            let id = cutover::new_id(session);
            let parts = members.iter().map(|&(host, etcd, address)| {
                let plan = Plan {
                    id: id.clone(),
                    to: Engine::Etcd,
                    etcd: etcd.clone(),
                    address,
                    members: all.clone(),
                };
                Part { machine: &host.machine, plan, switch: None }
            });
            cutover::run(session, &parts.collect::<Vec<_>>()).await?;
            wait_for_members(session.remote, candidates).await.map(drop)
        }
        Step::Restore(host, way_back) => {
            restore(session, host, way_back.service).await?;
            if way_back.service == Service::Store {
                wait_for_members(session.remote, candidates).await?;
            }
            Ok(())
        }
        Step::Forget => forget(session, candidates).await,
    }
}

/// Returns one service of a host to its old unit.
pub(super) async fn restore<R: Remote>(
    session: &Session<'_, R>,
    host: &Candidate,
    service: Service,
) -> Result<()> {
    let name = &host.machine.facts.name;
    let restored = session.remote.request(&host.machine, requests::RestoreDaemon { service }).await;
    let PartialFailures(lines) = match restored {
        Ok(failures) => failures,
        Err(error) => bail!("{name}: {}. Run the same command again when this is fixed", with_causes(&error)),
    };
    for line in lines {
        session.screen.fail(&format!("{name}: {line}"));
    }

    let daemon = host.installation.way_back(service).and_then(|way_back| way_back.daemon.as_ref());
    session.screen.step(&match daemon {
        Some(daemon) => format!("{name}: {}.service runs with its old settings", daemon.unit()),
        None => format!("{name}: {} is as it was before the adoption", service.name()),
    });
    Ok(())
}

/// Waits until all members serve. Returns the hosts as they are then, and the store.
async fn wait_for_members(
    remote: &impl Remote,
    hosts: &[Candidate],
) -> Result<(Vec<Candidate>, ExistingStore)> {
    let machines: Vec<_> = hosts.iter().map(|host| &host.machine).collect();
    let deadline = remote.elapsed_s() + START_TIMEOUT_S;
    loop {
        let current = find_daemons(remote, &machines).await?;
        let read = read_store(remote, &current).await.map(|(store, _)| store);
        let why = match read {
            Ok(store) => match store.state.members.iter().find(|member| !member.is_serving) {
                None => return Ok((current, store)),
                Some(member) => format!("the member at {} does not serve", member.peer_urls.join(",")),
            },
            Err(finding) => finding.text,
        };
        if remote.elapsed_s() > deadline {
            bail!("{why}. Run the same command again when this is fixed");
        }
        remote.pause().await;
    }
}

/// The inventory goes last, because a rerun finds the hosts there.
async fn forget<R: Remote>(session: &Session<'_, R>, hosts: &[Candidate]) -> Result<()> {
    let remote = session.remote;
    let (hosts, store) = wait_for_members(remote, hosts).await?;
    let request = |member| requests::ReleaseStore {
        member,
        prefix: adoption::prefix(&hosts).to_owned(),
        addresses: way_back::abandoned_leases(&hosts, &store),
    };

    // With authentication, only a host with `admin.pem` may delete the keys.
    let mut released = Ok(());
    for host in &hosts {
        let Some(member) = host.installation.daemon(Service::Store) else { continue };
        released = remote.request(&host.machine, request(member.clone())).await;
        if released.is_ok() {
            break;
        }
    }
    released.context("the store's list of hosts was not deleted")?;

    let forgotten =
        join_all(hosts.iter().map(|host| remote.request(&host.machine, requests::ForgetAdoption)));
    for (host, result) in hosts.iter().zip(forgotten.await) {
        result.with_context(|| host.machine.facts.name.clone())?;
    }
    session.write_inventory(&[])
}
