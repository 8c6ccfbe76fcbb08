//! Does to the model's hosts what `cli deploy` and `cli undeploy` do to real ones, in the same order.

use std::{collections::BTreeSet, slice};

use anyhow::{Result, anyhow, ensure};
use cli_protocol::projects::release::{History, Release, Revision};
use overlay_api::services::deployment::Ledger;
use rand::{RngExt as _, rngs::StdRng};

use super::hosts::Hosts;
use crate::{
    planning::{
        Options, Plan, World, adoption,
        item::Item,
        ledger, moves, plan, plan_rollback, records,
        restore::{self, Failed},
        steps, volumes,
    },
    project::{self, Project, Source},
};

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Refused(String),
    UpToDate,
    Completed,
    /// The command was killed, or has failed and undone what it could.
    Failed,
}

pub(super) struct Command<'a> {
    hosts: &'a mut Hosts,
    random: &'a mut StdRng,
    /// The services of which the command has started, stopped or removed a container.
    touched: BTreeSet<String>,
    /// The data that the command has copied, on its former hosts.
    pub(super) moved: Vec<Item>,
}

impl<'a> Command<'a> {
    /// Begins a command, which knows nothing of what its predecessor has not saved.
    pub(super) fn new(hosts: &'a mut Hosts, random: &'a mut StdRng) -> Self {
        let world = &mut hosts.model.world;
        world.ledger.clone_from(&world.record.ledger);
        world.arrived.clear();
        Self { hosts, random, touched: BTreeSet::new(), moved: Vec::new() }
    }

    fn save_ledger(&mut self) {
        let world = &mut self.hosts.model.world;
        world.ledger.version += 1;
        world.record.ledger.clone_from(&world.ledger);
    }

    fn plan(&mut self, project: &Project, options: &Options) -> Result<(World, Plan), String> {
        let mut world = self.hosts.survey();
        adoption::assume_links(project, &mut world);
        let plan = plan(project, &world, options).map_err(|problems| problems.join("\n"))?;
        Ok((world, plan))
    }

    pub(super) fn deploy(&mut self, source: &Source, mut options: Options) -> Result<Outcome> {
        let world = self.hosts.survey();
        let project = match project::load(source, &world.existing()) {
            Ok(project) => project,
            Err(error) => return Ok(Outcome::Refused(format!("{error:#}"))),
        };
        if has_outdated_copy(&world.ledger) && world.current.is_some() {
            self.save_ledger();
        }

        let (mut world, mut plan) = match self.plan(&project, &options) {
            Ok(planned) => planned,
            Err(problems) => return Ok(Outcome::Refused(problems)),
        };
        if plan.stages.is_empty() {
            ensure!(plan.moves.iter().all(|moving| moving.items.is_empty()), "a planned move is skipped");
            self.complete(plan.release);
            return Ok(Outcome::UpToDate);
        }

        self.prepare(&project, &plan, &world);
        let saved_history = self.hosts.model.history.clone();
        self.save_adopted(&plan.release, &world);

        if !plan.moves.is_empty() {
            let suspended = self.copy_moved(&plan, &world)?;
            if self.random.random_bool(0.2) {
                self.hosts.model.history = saved_history;
                suspended.iter().try_for_each(|(host, id)| self.hosts.start(host, id))?;
                return Ok(Outcome::Failed);
            }

            options.moved = plan.moves;
            let planned = self.plan(&project, &options);
            (world, plan) = planned.map_err(|problems| anyhow!("a finished move is refused: {problems}"))?;
        }

        for (name, host) in steps::starts(&plan.stages) {
            for (path, upload) in &project.services[name].files.seeds {
                self.hosts.create(host, path, upload.tree.root().is_file());
            }
        }
        self.hosts.model.history.phase.begin_deployment();
        self.roll_out(plan, &world, &options.accept_data)
    }

    pub(super) fn roll_back(&mut self) -> Result<Outcome> {
        let world = self.hosts.survey();
        let Some(target) = self.hosts.model.history.rollback_target() else {
            return Ok(Outcome::Refused("there is no earlier release".to_owned()));
        };
        match plan_rollback(target, &world, &BTreeSet::new()) {
            Ok(plan) => self.roll_out(plan, &world, &BTreeSet::new()),
            Err(problems) => Ok(Outcome::Refused(problems.join("\n"))),
        }
    }

    pub(super) fn undeploy(&mut self) {
        let world = self.hosts.survey();
        for host in world.hosts.keys() {
            self.hosts.containers(host).clear();
        }
        self.hosts.model.history = History::default();
        self.hosts.model.world.record = records::deployment(&Release::default(), &world, 0);
        self.save_ledger();
    }

    fn prepare(&mut self, project: &Project, plan: &Plan, world: &World) {
        for (name, host) in steps::starts(&plan.stages) {
            for (path, upload) in &project.services[name].files.copies {
                self.hosts.create(host, path, !upload.tree.root().is_dir());
                self.hosts.disk(host).sources.insert(path.clone(), upload.shown.clone());
            }
        }
        for (host, state) in &world.hosts {
            self.hosts.disk(host).links.extend(state.links.clone());
        }
    }

    fn save_adopted(&mut self, release: &Release, world: &World) {
        let model = &mut self.hosts.model;
        if model.history.current.is_some() {
            return;
        }

        model.history.current = records::adopted(world, release, &BTreeSet::new());
        for (host, container) in world.containers().filter(|(_, container)| container.is_adopted()) {
            let survey = &mut model.world.hosts.get_mut(host).unwrap().survey;
            survey.revisions.insert((container.service.clone(), Revision::Adopted));
        }
    }

    /// Copies the data of the plan's moves. Returns the hosts and IDs of the writers that it has stopped.
    fn copy_moved(&mut self, plan: &Plan, world: &World) -> Result<Vec<(String, String)>> {
        self.moved = plan.moves.iter().flat_map(|moving| moving.items.clone()).collect();
        let mut suspended = Vec::new();
        for (host, container) in volumes::users(&self.moved, world, false) {
            if container.is_running() {
                self.hosts.stop(host, &container.id);
                self.touched.insert(container.service.clone());
                suspended.push((host.clone(), container.id.clone()));
            }
        }

        for moving in &plan.moves {
            for item in &moving.items {
                let (tree, now) = (self.hosts.disks[&item.host].export(&item.name), self.hosts.tick());
                ensure!(!tree.is_empty(), "{} lacks {}, which is to move", item.host, item.name);
                self.hosts.disk(&moving.target).import(&item.name, tree, now);
                self.hosts.model.world.arrived.push(Item { host: moving.target.clone(), ..item.clone() });
            }
        }

        // A writer that the move has overlooked would now change the original.
        self.hosts.work(|_| false)?;
        Ok(suspended)
    }

    fn claim(&mut self, names: &[&String], release: &Release, world: &World) {
        let before = self.hosts.model.world.ledger.clone();
        let claimed = |mut ledger: Ledger, world: &World| {
            for name in names {
                ledger::claim(name, &release.services[*name], world, &mut ledger);
            }
            ledger
        };

        let mut ledger = claimed(before.clone(), world);
        if has_outdated_copy(&ledger) && ledger != before {
            let world = self.hosts.survey();
            ledger = claimed(world.ledger.clone(), &world);
        }
        self.hosts.model.world.ledger = ledger;
        self.save_ledger();
    }

    fn roll_out(&mut self, plan: Plan, world: &World, accepted: &BTreeSet<String>) -> Result<Outcome> {
        let Plan { release, stages, .. } = plan;
        let fails = self.random.random_bool(0.4);
        let end = if fails { self.random.random_range(0..=stages.len()) } else { stages.len() };

        for stage in &stages[..end] {
            let starting = steps::starts(slice::from_ref(stage)).into_iter().map(|(name, _)| name).collect();
            self.claim(&moves::claimed_with(&starting, &release, world), &release, world);
            for step in stage {
                self.touched.insert(step.service.clone());
                self.hosts.step(step, &release, world)?;
            }
        }

        if !fails {
            self.hosts.model.assert_runs(&release);
            self.complete(release);
            return Ok(Outcome::Completed);
        }
        if self.random.random_bool(0.5) {
            self.restore(Failed { release: &release, touched: &self.touched.clone(), accepted })?;
        }
        Ok(Outcome::Failed)
    }

    fn complete(&mut self, release: Release) {
        let world = self.hosts.survey();
        self.claim(&release.services.keys().collect::<Vec<_>>(), &release, &world);
        self.hosts.model.complete(release);
        self.save_ledger();
    }

    fn restore(&mut self, failed: Failed<'_>) -> Result<()> {
        let world = self.hosts.survey();
        let restore::Restore { mut release, stages, left } = restore::plan(failed, &world);
        let restored = failed.touched.iter().filter(|name| release.services.contains_key(*name));
        self.claim(&restored.collect::<Vec<_>>(), &release, &world);
        for step in stages.iter().flatten() {
            self.hosts.step(step, &release, &world).map_err(|error| error.context("in the restore"))?;
        }

        let world = self.hosts.survey();
        let kept = failed.release.services.clone().into_iter().filter(|(name, _)| left.contains_key(name));
        release.services.extend(kept);
        self.hosts.model.history.record_failure(!left.is_empty());
        self.hosts.model.world.record = records::deployment(&release, &world, 0);
        self.save_ledger();
        Ok(())
    }
}

fn has_outdated_copy(ledger: &Ledger) -> bool {
    ledger.data.values().any(|record| !record.outdated.is_empty())
}
