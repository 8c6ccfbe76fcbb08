//! Writes what a command has done to the store's record, the ledger and the hosts' history.

use std::collections::BTreeSet;

use anyhow::Result;
use cli_protocol::projects::{
    RegistryChange,
    release::{FORMAT, Release, Service},
    requests,
};
use futures_util::future::join_all;
use overlay_api::{
    containers::Name,
    domains::Routes,
    services::deployment::{Deployment, Ledger},
};

use super::Session;
use crate::{
    cluster::Host,
    planning::{World, domains, ledger, records},
};

impl Session<'_> {
    /// Records that these services of a release run, or are about to.
    pub(crate) async fn claim(
        &self,
        names: impl Iterator<Item = &String> + Clone,
        release: &Release,
        world: &World,
    ) -> Result<()> {
        let claimed = |world: &World| {
            let mut ledger = self.ledger.borrow().clone();
            for name in names.clone() {
                ledger::claim(name, &release.services[name], world, &mut ledger);
            }
            ledger
        };

        // The copy that a service leaves behind may have changed since the survey, when its container was
        // stopped.
        let mut ledger = claimed(world);
        let has_outdated_copy = ledger.data.values().any(|record| !record.outdated.is_empty());
        if has_outdated_copy && ledger != *self.ledger.borrow() {
            ledger = claimed(&self.survey(&BTreeSet::new(), &ledger::names(&ledger)).await?);
        }

        self.ledger.replace(ledger);
        self.save_ledger().await
    }

    /// Replaces the ledger, completes it with a survey, and saves it everywhere.
    pub(crate) async fn replace_ledger(&mut self, ledger: Ledger) -> Result<()> {
        self.ledger.replace(ledger);
        self.survey(&BTreeSet::new(), &BTreeSet::new()).await?;
        self.save_ledger().await?;
        self.save_history().await
    }

    /// Records that these services are meant to be down.
    pub(crate) async fn mark_stopped(&self, names: &BTreeSet<String>) -> Result<()> {
        let mut record = self.record.borrow().clone();
        for (name, service) in &mut record.services {
            service.is_stopped |= names.contains(name) && !service.is_job;
        }
        self.write_record(record, Vec::new()).await
    }

    /// Records that the stopped services of which a replica runs are meant to be up again.
    pub(crate) async fn mark_started(&self, world: &World) -> Result<()> {
        let mut record = self.record.borrow().clone();
        for (name, service) in &mut record.services {
            service.is_stopped &= !world.is_running(name);
        }

        if record == *self.record.borrow() {
            return self.save_ledger().await;
        }
        self.write_record(record, Vec::new()).await
    }

    /// Returns whether a service of any project has been stopped, or scaled to zero.
    pub(crate) fn is_meant_to_be_down(&self, service: &Name) -> bool {
        let own = self.record.borrow();
        let is_named = |name: &str| self.service_name(name).is_ok_and(|name| name == *service);
        let record = own.services.iter().find(|(name, _)| is_named(name)).map(|(_, record)| record);
        let record = record.or(self.registry.deployed(service.as_str()));
        record.is_some_and(|record| record.is_stopped || record.replicas.values().all(|count| *count == 0))
    }

    /// Returns the project's routes in the store.
    pub(crate) fn routes(&self) -> Routes {
        self.record.borrow().domains.clone()
    }

    /// Changes the project's routes, in the store and on the entry hosts. Fails if another project has a
    /// domain.
    pub(crate) async fn set_routes(&self, domains: Routes) -> Result<()> {
        if domains != self.routes() {
            let record = Deployment { domains, ..self.record.borrow().clone() };
            self.write_record(record, Vec::new()).await?;
        } else if self.registry.entry_hosts().next().is_none() {
            return Ok(());
        }

        // A host may have missed an earlier change.
        self.cluster.sync_routes().await
    }

    /// Writes the ledger to the store, if it has changed.
    pub(crate) async fn save_ledger(&self) -> Result<()> {
        if *self.ledger.borrow() == self.record.borrow().ledger {
            return Ok(());
        }
        let record = self.record.borrow().clone();
        self.write_record(record, Vec::new()).await
    }

    /// Records that the images which have opened the data are now the current ones, except for these
    /// services.
    pub(crate) fn settle(&self, untouched: &BTreeSet<String>) {
        self.ledger.borrow_mut().upgraded.retain(|name| untouched.contains(name));
    }

    async fn write_record(&self, mut deployment: Deployment, removed: Vec<Name>) -> Result<()> {
        self.ledger.borrow_mut().version += 1;
        deployment.ledger.clone_from(&self.ledger.borrow());

        let change =
            RegistryChange::Record { project: self.project.clone(), deployment: deployment.clone(), removed };
        self.cluster.change_registry(change).await?;
        self.record.replace(deployment);
        Ok(())
    }

    /// Writes the history to the hosts. One copy is enough, because the newest one counts.
    pub(crate) async fn save_history(&mut self) -> Result<()> {
        self.history.format = FORMAT;
        self.history.generation += 1;
        self.history.ledger.clone_from(self.ledger.get_mut());
        let save = async |host: &Host| host.request(requests::SaveHistory(self.history.clone())).await;
        let results = join_all(self.cluster.docker_hosts().map(save)).await;
        let is_everywhere = results.iter().all(Result::is_ok) && self.cluster.has_all_hosts();
        results.into_iter().reduce(Result::or).unwrap_or(Ok(()))?;
        if is_everywhere {
            return Ok(());
        }

        // A later command may reach only hosts that lack this history. The store tells it that theirs is old.
        let deployment = Deployment { generation: self.history.generation, ..self.record.borrow().clone() };
        let project = self.project.clone();
        let change = RegistryChange::Record { project, deployment: deployment.clone(), removed: Vec::new() };
        self.cluster.change_registry(change).await?;
        self.record.replace(deployment);
        Ok(())
    }

    /// Returns whether the store lacks something that [`Self::add_addresses`] or [`Self::save_record`] would
    /// write.
    pub(crate) fn is_store_outdated(&self, release: &Release, world: &World) -> bool {
        let lacks_address =
            |name: &String| self.service_name(name).is_ok_and(|name| self.registry.is_due(name.as_str()));
        let lacks_instance = |(name, service): (&String, &Service)| {
            service.needs_activation() && self.had_address(name) && !world.is_single(name)
        };

        !self.has_addresses()
            || addressed_services(release).any(lacks_address)
            || release.services.iter().any(lacks_instance)
            || records::deployment(release, world, 0).services != world.record.services
    }

    /// Gives the release's services their addresses. Their clients resolve them before any replica runs.
    pub(crate) async fn add_addresses(&self, release: &Release, world: &World) -> Result<()> {
        let services =
            addressed_services(release).map(|name| self.service_name(name)).collect::<Result<_>>()?;
        let balanced = records::no_longer_single(release, world)
            .map(|name| self.service_name(name))
            .collect::<Result<_>>()?;
        self.cluster
            .change_registry(RegistryChange::AddAddresses {
                project: self.project.clone(),
                services,
                balanced,
            })
            .await
    }

    /// Makes the running replica of each single-instance service its active instance.
    pub(crate) async fn activate_instances(&self, release: &Release, world: &World) -> Result<()> {
        for (name, service) in release.services.iter().filter(|(_, service)| service.needs_activation()) {
            let mut replicas = world.replicas(name).filter(|(host, _)| service.replicas.contains_key(*host));
            if let Some((_, container)) = replicas.find(|(_, container)| container.is_running()) {
                let change = RegistryChange::Activate {
                    service: self.service_name(name)?,
                    container: container.id.clone(),
                };
                self.cluster.change_registry(change).await?;
            }
        }
        Ok(())
    }

    /// Records in the store that `release` runs, and removes the addresses of the services or the project in
    /// `removed`.
    pub(crate) async fn save_record(
        &self,
        release: &Release,
        world: &World,
        removed: Vec<Name>,
    ) -> Result<()> {
        let record = records::deployment(release, world, self.history.generation);
        self.write_record(Deployment { domains: self.routes(), ..record }, removed).await?;
        self.set_routes(domains::of_release(&self.project, release, world)?).await
    }
}

fn addressed_services(release: &Release) -> impl Iterator<Item = &String> {
    release
        .services
        .iter()
        .filter(|(_, service)| service.is_in_overlay && !service.is_job)
        .map(|(name, _)| name)
}
