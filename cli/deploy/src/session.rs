//! The part that the commands which change a project share: they lock it, inspect it, confirm a plan, and
//! [record](records) the result.

pub(crate) mod knowledge;
mod records;

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    process::ExitCode,
};

use anyhow::{Result, anyhow, ensure};
use cli_common::{
    exit::Exit,
    hosts::KnownClusters,
    output::{OutputFormat, TextOrJson, with_causes},
    shortfall::Shortfall,
};
use cli_protocol::projects::{
    Survey,
    release::{History, Ports, Release},
    requests,
};
use cli_ssh::{screen::Screen, ssh::ssh_argument};
use futures_util::future::join_all;
use overlay_api::{
    containers::Name,
    dns::known::project_of,
    services::{
        Registry,
        deployment::{Deployment, Ledger},
    },
};

use self::knowledge::Knowledge;
use crate::{
    args::ChangeArgs,
    cluster::{Agent, Agents, Cluster, Host, all},
    planning::{HostState, World, item::Item, ledger},
};

/// The problems that have ended a command before it changed any container.
#[derive(Debug)]
pub(crate) struct Refusal(pub(super) Vec<String>);

impl<E: Into<anyhow::Error>> From<E> for Refusal {
    fn from(error: E) -> Self {
        Self(vec![with_causes(&error.into())])
    }
}

/// Runs a command that reports its progress, and prints why it has refused to begin.
pub(crate) async fn with_screen(
    args: &ChangeArgs,
    command: impl AsyncFnOnce(&Screen) -> Result<Exit, Refusal>,
) -> Result<ExitCode> {
    let screen =
        Screen::new(if args.output == TextOrJson::Json { OutputFormat::Json } else { OutputFormat::Simple });
    screen.shortfalls.accept(&args.accepted);
    if !args.yes && screen.can_prompt() {
        screen.shortfalls.announce_prompt();
    }

    let exit = Box::pin(command(&screen)).await.unwrap_or_else(|Refusal(problems)| {
        for problem in problems {
            screen.print(&format!("  {problem}"));
        }
        screen.print("No container was changed.");
        Exit::Unchanged
    });

    let exit = screen.conclude(exit);
    screen.finish()?;
    Ok(if screen.has_failed() { Exit::Failure } else { exit }.into())
}

/// Refuses to change anything unless the store and every host that is not skipped respond.
pub(crate) fn require_whole_cluster(cluster: &Cluster) -> Result<(), Refusal> {
    let describe = |(host, why)| format!("{host}: {why}. To go on without this host, add --skip {host}");
    require_usable(cluster, cluster.down.iter().map(describe).collect())
}

/// Refuses if there are `problems` already, or if the store does not respond.
pub(crate) fn require_usable(cluster: &Cluster, mut problems: Vec<String>) -> Result<(), Refusal> {
    if let Err(why) = &cluster.registry {
        problems.push(format!("the store cannot be read ({why}): see `cli cluster check`"));
    }
    if problems.is_empty() { Ok(()) } else { Err(Refusal(problems)) }
}

/// Locks a project on all hosts that respond, and returns their copies of its history.
async fn lock_all(cluster: &Cluster, project: &Name) -> Result<Vec<History>> {
    let lock = async |host: &Host| host.request(knowledge::lock_request(project)).await;
    let hosts: Vec<&Host> = cluster.docker_hosts().collect();
    let (first, others) = hosts.split_first().ok_or_else(|| anyhow!("no host of the cluster has Docker"))?;

    // If all locks were taken at once, two commands could each get some, and both fail.
    let mut copies = vec![lock(first).await?];
    for copy in join_all(others.iter().map(|host| lock(host))).await {
        copies.push(copy?);
    }
    Ok(copies)
}

/// A project that this command has locked.
pub(crate) struct Session<'a> {
    pub(crate) cluster: Cluster,
    pub(crate) screen: &'a Screen,
    pub(crate) project: Name,
    pub(crate) history: History,
    /// Whether a host has a history that is as new as the store's record. Otherwise `history` is empty.
    pub(crate) has_history: bool,
    /// The registry as it was before this command.
    pub(crate) registry: Registry,
    /// The store's record, as this command has last read or written it.
    record: RefCell<Deployment>,
    /// The ledger with the facts of all surveys, which may not be saved yet.
    ledger: RefCell<Ledger>,
    /// See [`World::arrived`].
    pub(crate) arrived: Vec<Item>,
    /// Whether the operator has confirmed a plan, which covers the rest of the command.
    is_confirmed: Cell<bool>,
    printed_notes: RefCell<BTreeSet<String>>,
}

impl<'a> Session<'a> {
    /// Locks the project on all hosts that respond, and reads its history.
    pub(crate) async fn lock(mut cluster: Cluster, screen: &'a Screen, project: Name) -> Result<Self> {
        for host in &mut cluster.hosts {
            host.agent.shortfalls = Some(screen.shortfalls.clone());
        }

        let copies = lock_all(&cluster, &project).await?;

        // The command that held the locks may have changed the store.
        cluster.read_store().await?;
        let registry = cluster.registry.clone().map_err(|why| anyhow!("the store cannot be read: {why}"))?;

        let Knowledge { history, has_history, record, ledger } =
            Knowledge::newest(&project, copies, &registry)?;
        Ok(Self {
            cluster,
            screen,
            project,
            history,
            has_history,
            registry,
            record: record.into(),
            ledger: ledger.into(),
            arrived: Vec::new(),
            is_confirmed: Cell::default(),
            printed_notes: RefCell::default(),
        })
    }

    /// Releases the locks, and keeps the connections.
    pub(crate) async fn unlock(self) -> Result<Cluster> {
        all(self.cluster.docker_hosts().map(|host| host.request(requests::Unlock))).await?;
        Ok(self.cluster)
    }

    pub(crate) fn require_complete_restore(&self) -> Result<()> {
        knowledge::require_complete_restore(&self.history)
    }

    /// Returns the ledger with the facts of all surveys.
    pub(crate) fn ledger(&self) -> Ledger {
        self.ledger.borrow().clone()
    }

    pub(crate) fn service_name(&self, service: &str) -> Result<Name> {
        Ok(format!("{service}.{}", self.project).parse()?)
    }

    /// Returns whether the store gives the project's services their addresses.
    pub(crate) fn has_addresses(&self) -> bool {
        self.registry.projects.contains(&self.project)
    }

    /// Returns whether a service had its address before this command, so that its clients use that.
    pub(crate) fn had_address(&self, service: &str) -> bool {
        self.service_name(service).is_ok_and(|name| self.registry.get(name.as_str()).is_some())
    }

    /// Returns the ports that were published in the cluster before this command.
    pub(crate) fn published_before(&self) -> Ports {
        let services = self.registry.assigned();
        services
            .flat_map(|(name, service)| service.published.iter().map(|port| (name.clone(), *port)))
            .collect()
    }

    /// Inspects the project on all hosts, and also looks for these images and data.
    pub(crate) async fn survey(&self, images: &BTreeSet<String>, data: &BTreeSet<String>) -> Result<World> {
        let (world, mut errors) = self.survey_responding(images, data).await;
        errors.pop().map_or(Ok(world), Err)
    }

    /// Inspects the project. The hosts that do not respond count as skipped, and their errors are returned
    /// too.
    pub(crate) async fn survey_responding(
        &self,
        images: &BTreeSet<String>,
        data: &BTreeSet<String>,
    ) -> (World, Vec<anyhow::Error>) {
        let (record, ledger) = (self.record.borrow().clone(), self.ledger.borrow().clone());
        let (mut world, known) = knowledge::begin_survey(&self.project, &self.history, record, ledger);
        let data = data | &known;
        world.skipped = self.cluster.skipped.iter().chain(self.cluster.down.keys()).cloned().collect();
        world.arrived.clone_from(&self.arrived);
        self.add_single_instances(&mut world);

        let hosts: Vec<&Host> = self.cluster.docker_hosts().collect();
        let request = || requests::Survey { images: images.clone(), data: data.clone() };
        let surveys = join_all(hosts.iter().map(|host| host.request(request()))).await;

        let mut errors = Vec::new();
        for (host, survey) in hosts.into_iter().zip(surveys) {
            match survey {
                Ok(survey) => drop(world.hosts.insert(host.name().to_owned(), host_state(host, survey))),
                Err(error) => {
                    world.skipped.insert(host.name().to_owned());
                    errors.push(error);
                }
            }
        }

        knowledge::end_survey(&mut world);
        self.ledger.replace(world.ledger.clone());
        (world, errors)
    }

    fn add_single_instances(&self, world: &mut World) {
        let own =
            self.registry.assigned().filter(|(name, _)| project_of(name.as_str()) == self.project.as_str());
        for (name, service) in own {
            let Some(single) = &service.single else { continue };
            let host = single.active.as_ref().map(|active| {
                let known =
                    self.cluster.hosts.iter().find(|host| host.facts.hostname == active.hostname.as_str());
                known.map_or(active.hostname.as_str(), Host::name).to_owned()
            });
            let service = name.as_str().rsplit_once('.').unwrap_or_default().0;
            world.single.insert(service.to_owned(), host);
        }
    }

    /// Shows a plan and asks for confirmation. Returns whether the command may go on.
    pub(crate) fn confirm(&self, args: &ChangeArgs, plan: &str, notes: &[String]) -> Result<bool> {
        if self.is_confirmed.get() {
            self.print_notes(notes);
            return Ok(true);
        }

        let cluster =
            self.cluster.inventory.describe(&self.cluster.listed, &KnownClusters::for_current_user());
        self.screen.print(&format!("project {}", self.project));
        self.screen.print_plan(&cluster, plan);
        self.print_notes(notes);

        self.is_confirmed.set(args.yes || ask_to_continue(self.screen)?);
        Ok(self.is_confirmed.get())
    }

    /// Prints a note which says that the result differs from the request.
    pub(crate) fn print_shortfall(&self, name: &str, text: String) {
        self.print_notes(&[self.screen.shortfalls.note(Shortfall::new(name, text))]);
    }

    /// Prints those of the notes that the command has not printed yet.
    pub(crate) fn print_notes(&self, notes: &[String]) {
        for note in notes {
            let is_new = self.printed_notes.borrow_mut().insert(note.clone());
            if is_new {
                self.screen.print(&format!("Note: {note}."));
            }
        }
    }

    /// Deletes the inputs of builds, and the blocks that the next upload of these `sources` cannot reuse. A
    /// host that does not respond deletes the former when its connection ends, or at the next lock.
    pub(crate) async fn end_builds(&self, sources: &BTreeSet<String>) {
        let keep = async |host: &Host| host.request(requests::KeepBlocks { sources: sources.clone() }).await;
        join_all(self.cluster.docker_hosts().map(keep)).await;
        join_all(self.cluster.docker_hosts().map(|host| host.request(requests::EndBuilds))).await;
    }

    /// Ends all drains that this command has begun.
    pub(crate) async fn end_drains(&self) -> Result<()> {
        let results =
            join_all(self.cluster.docker_hosts().map(|host| host.request(requests::EndDrains))).await;
        results.into_iter().collect()
    }

    /// Deletes what neither release of the history needs. A failure only wastes disk space until the next
    /// deployment.
    ///
    /// A release that has just `failed` stays too, so that the next attempt need not copy its images again.
    pub(crate) async fn clean(&self, failed: Option<&Release>) {
        let services =
            self.history.services().chain(failed.into_iter().flat_map(|release| &release.services));
        let mut keep = BTreeSet::new();
        let mut copies = ledger::names(&self.ledger.borrow());
        for (name, service) in services {
            keep.insert((name.clone(), service.revision.clone()));
            copies.extend(service.followed.iter().map(|followed| followed.copy.clone()));
        }

        let clean = async |host: &Host| {
            host.request(requests::Clean { keep: keep.clone(), copies: copies.clone() }).await
        };
        for error in
            join_all(self.cluster.docker_hosts().map(clean)).await.into_iter().filter_map(Result::err)
        {
            self.screen
                .print(&format!("Note: old files or images were not deleted: {}", with_causes(&error)));
        }
    }

    /// Fails unless every host on which a replica starts can run it.
    pub(crate) fn check_hosts<'h>(&self, hosts: impl Iterator<Item = &'h str>) -> Result<()> {
        for name in hosts.collect::<BTreeSet<_>>() {
            let docker = self.cluster.host(name)?.docker();
            let problem =
                docker.and_then(|docker| docker.compose_problem.as_ref().or(docker.overlay_problem.as_ref()));
            ensure!(problem.is_none(), "{name}: {}", problem.cloned().unwrap_or_default());
        }
        Ok(())
    }
}

/// Asks for confirmation. Without it, says that nothing was changed.
pub(crate) fn ask_to_continue(screen: &Screen) -> Result<bool> {
    let answer = screen.confirm()?;
    match answer {
        Some(true) => {}
        Some(false) => screen.print("Nothing was changed."),
        None => screen.print("Nothing was changed: cannot prompt for confirmation. Add --yes to continue."),
    }
    Ok(answer == Some(true))
}

impl Agents for Session<'_> {
    fn agents(&self) -> impl Iterator<Item = &Agent> {
        self.cluster.docker_hosts().map(|host| &host.agent)
    }

    fn screen(&self) -> &Screen {
        self.screen
    }
}

fn host_state(host: &Host, survey: Survey) -> HostState {
    let docker = host.docker().cloned().unwrap_or_default();
    HostState {
        survey,
        architecture: docker.architecture,
        ignores_mac_address: docker.ignores_mac_address,
        ssh: ssh_argument(&host.listed.ssh),
        uses_sudo: host.uses_sudo,
        ..HostState::default()
    }
}
