//! `cli volume prune`: deletes a project's old copies, and the data that none of its services uses.

use std::{collections::BTreeSet, fmt::Write as _};

use anyhow::{Result, ensure};
use cli_common::{exit::Exit, output::with_causes};
use cli_protocol::projects::{KeptCopy, format_size, release::Release, requests};
use cli_ssh::{screen::Screen, ssh::Ssh};

use crate::{
    apply::schedules,
    args::PruneArgs,
    cluster::Cluster,
    planning::{World, item::Item, ledger, unused, volumes},
    session::{Refusal, Session, require_whole_cluster},
};

const PROJECT_LABEL: &str = "com.docker.compose.project";

#[derive(Default)]
struct Deletions {
    /// The copies that restores and moves have kept, each with its host. They are deleted first, because
    /// some are inside the other data.
    kept: Vec<(String, KeptCopy)>,
    data: Vec<Item>,
    /// The unused data on hosts that have left the cluster.
    gone: Vec<Item>,
    text: String,
    notes: Vec<String>,
}

pub(crate) async fn run(ssh: &Ssh, screen: &Screen, args: &PruneArgs) -> Result<Exit, Refusal> {
    let cluster = Cluster::connect(ssh, &args.change.cluster, None, &args.change.skip).await?;
    require_whole_cluster(&cluster)?;

    let mut session = Session::lock(cluster, screen, args.project.clone()).await?;
    let world = session.survey(&BTreeSet::new(), &BTreeSet::new()).await?;
    let deletions = Deletions::plan(&session, &args.exclude, &world).await?;
    if deletions.text.is_empty() {
        session.print_notes(&deletions.notes);
        screen.print(&format!("nothing to do: {} has nothing that can be deleted", args.project));
        return Ok(Exit::Success);
    }
    if !session.confirm(&args.change, &deletions.text, &deletions.notes)? {
        return Ok(Exit::Unchanged);
    }

    deletions.apply(&session).await;
    if let Err(error) = record(&mut session, &deletions.gone).await {
        screen.fail(&format!("{}. Run the same command again", with_causes(&error)));
    }
    Ok(Exit::Success)
}

impl Deletions {
    async fn plan(session: &Session<'_>, excluded: &[String], world: &World) -> Result<Self> {
        session.require_complete_restore()?;
        volumes::require_adopted(world)?;
        ensure!(
            !session.history.phase.is_unfinished(),
            "the last deployment is unfinished, so it is not known which data is needed: deploy again, or \
             roll back"
        );

        let shown = |item: &Item| volumes::shown(&item.key, &world.ledger, &world.project_dir);
        let known: BTreeSet<String> = volumes::items(&world.ledger).iter().map(shown).collect();
        if let Some(name) = excluded.iter().find(|name| !known.contains(*name)) {
            anyhow::bail!("there is no data called {name}: see `cli volume list`");
        }

        let mut plan = Self::default();
        let (outdated, current) = (unused::outdated(world), unused::current(world));
        let mut owners = [volumes::items(&world.ledger), outdated.clone()].concat();
        owners.retain(|item| world.hosts.contains_key(&item.host) && !excluded.contains(&shown(item)));
        for owner in &owners {
            plan.add_kept(session, owner, world).await?;
        }

        if !outdated.is_empty() {
            plan.notes.push(
                "a move copies the data that it leaves behind, but --accept-data and the removal of a host \
                 from x-hosts do not. Such data may exist nowhere else"
                    .to_owned(),
            );
        }
        for (items, kind) in
            [(outdated, "which its service has left behind"), (current, "which no service uses")]
        {
            for item in items.iter().filter(|item| !excluded.contains(&shown(item))) {
                plan.add_data(session, item, kind, world).await?;
            }
        }
        Ok(plan)
    }

    async fn add_kept(&mut self, session: &Session<'_>, owner: &Item, world: &World) -> Result<()> {
        let (host, shown) = (&owner.host, volumes::shown(&owner.key, &world.ledger, &world.project_dir));
        let request = requests::KeptCopies { names: [owner.name.clone()].into() };
        let mut copies = session.cluster.host(host)?.request(request).await?;

        // A project may mount a directory whose name looks like that of a copy.
        copies.retain(|copy| !ledger::names(&world.ledger).contains(&copy.path));
        if !copies.is_empty() && self.is_in_doubt(owner, &shown, world) {
            return Ok(());
        }

        for copy in copies {
            let size = format_size(copy.bytes);
            writeln!(
                self.text,
                "  delete {} on {host}, which is a replaced copy of {shown} ({size})",
                copy.path
            )?;
            self.kept.push((host.clone(), copy));
        }
        Ok(())
    }

    async fn add_data(
        &mut self,
        session: &Session<'_>,
        item: &Item,
        kind: &str,
        world: &World,
    ) -> Result<()> {
        let (host, shown) = (&item.host, volumes::shown(&item.key, &world.ledger, &world.project_dir));
        if !world.has_host(host) {
            writeln!(self.text, "  forget {shown} on {host}, which has left the cluster")?;
            self.gone.push(item.clone());
        }
        if !world.hosts.contains_key(host) || self.is_in_doubt(item, &shown, world) {
            return Ok(());
        }

        let request = requests::Measure { names: [item.name.clone()].into() };
        let Some(found) = session.cluster.host(host)?.request(request).await?.remove(&item.name) else {
            return Ok(());
        };
        if unused::is_foreign(item, session.project.as_str(), found.labels.get(PROJECT_LABEL), world) {
            self.notes.push(format!(
                "{shown} on {host}, {kind}, stays, because it may not be the project's alone. Delete it \
                 yourself if nothing else needs it"
            ));
            return Ok(());
        }

        writeln!(self.text, "  delete {shown} on {host}, {kind} ({})", format_size(found.bytes))?;
        let mut previous = session.history.previous.iter().flat_map(|release| &release.services);
        if previous.any(|(name, service)| unused::needs(name, service, item)) {
            self.notes.push(format!("a rollback to the previous release would lack {shown} on {host}"));
        }
        self.data.push(item.clone());
        Ok(())
    }

    fn is_in_doubt(&mut self, item: &Item, shown: &str, world: &World) -> bool {
        let is_in_doubt = unused::is_in_doubt(&item.key, world);
        if is_in_doubt {
            self.notes.push(format!("the old copies of {shown} stay, because its current one may be lost"));
        }
        is_in_doubt
    }

    /// Deletes as much as it can.
    async fn apply(&self, session: &Session<'_>) {
        let report = |host: &str, name: &str, result: Result<()>| match result {
            Ok(()) => session.screen.step(&format!("{host} has deleted {name}")),
            Err(error) => session.screen.fail(&with_causes(&error)),
        };

        for (host, copy) in &self.kept {
            let deleted =
                async { session.cluster.host(host)?.request(requests::DeleteKept(copy.clone())).await };
            report(host, &copy.path, deleted.await);
        }
        for Item { host, name, .. } in &self.data {
            let request = requests::DeleteData { name: name.clone() };
            report(host, name, async { session.cluster.host(host)?.request(request).await }.await);
        }
    }
}

/// Removes the deleted data from the records.
async fn record(session: &mut Session<'_>, gone: &[Item]) -> Result<()> {
    let mut ledger = session.ledger();
    for (key, record) in &mut ledger.data {
        record
            .current
            .retain(|host, _| !gone.iter().any(|item| item.host == *host && key.is_within(&item.key)));
    }
    session.replace_ledger(ledger).await?;

    // The record of a removed project ends with its last data.
    let world = session.survey(&BTreeSet::new(), &BTreeSet::new()).await?;
    if world.current.is_none() && world.record.services.values().all(|service| service.replicas.is_empty()) {
        session.save_record(&Release::default(), &world, Vec::new()).await?;
    }
    schedules::follow(session, None).await;
    Ok(())
}
