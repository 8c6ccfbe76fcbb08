//! The steps of `cli cluster adopt` that move the running daemons to the packaged units, and that make the
//! hosts a cluster which `cli cluster` manages.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use cli_common::hosts;
use cli_protocol::cluster::{
    adoption::{RECORD, Switch, staged_key},
    files,
    wire::Service,
};

use super::{certificates, steps::Cluster};
use crate::cluster::{
    authority::Authority,
    planning::{
        adoption::{AdoptedHost, Adoption, PlannedSwitch},
        credentials::{Credentials, TrustedCas},
        layout::Layout,
        recognize::member_on,
        target::Target,
    },
    remote::Adopting,
};

const UNFINISHED: &str = "the adoption is not finished. Run the same command again when this is fixed";

impl<R: Adopting> Cluster<'_, R> {
    /// Switches the daemons one at a time, and stops at the first failure.
    pub(crate) async fn switch_daemons(
        &mut self,
        adoption: &Adoption,
        layout: &Layout,
        authority: &Authority,
    ) -> Result<()> {
        let remote = self.remote;
        let host_of = |target: &Target| adoption.hosts.iter().find(|host| host.id == target.id);

        let prepare = async |target: &mut Target| {
            let host = host_of(target).context("it is not adopted")?;
            remote.prepare_adoption(&target.machine, &host.candidate.installation.daemons).await?;
            target.work.install = host.candidate.machine.needs_binaries();
            target.write(remote, RECORD, 0o600, &serde_json::to_string(&host.record)?).await
        };
        self.for_each_target(|target| host_of(target).is_some(), prepare).await?;
        self.install().await?;
        ensure!(self.unfinished.is_empty(), UNFINISHED);

        // Switch the leader last, so that leadership changes only once.
        let mut order: Vec<&Target> = layout.targets.iter().collect();
        order.sort_by_key(|Target { machine, host, .. }| {
            member_on(machine, Some(host), &layout.store).is_some_and(|member| member.is_leader)
        });

        for service in [Service::Store, Service::Overlayd] {
            for host in order.iter().filter_map(|target| host_of(target)) {
                let Some(planned) = host.switch(service) else { continue };
                self.switch(host, planned, authority).await?;
            }
        }
        Ok(())
    }

    async fn switch(
        &mut self,
        host: &AdoptedHost,
        planned: &PlannedSwitch,
        authority: &Authority,
    ) -> Result<()> {
        let remote = self.remote;
        let all = self.roster.list();
        let name = &host.candidate.machine.facts.name;
        let service = planned.daemon.service;
        self.screen.progress(&format!("{name}: {}", service.name()));

        let switch = async |target: &mut Target| {
            let identity = certificates::identity(target, &all);
            let mut certificates = BTreeMap::new();
            for name in &planned.certificates {
                let request = remote.signing_request(&target.machine, &staged_key(name)).await?;
                let names = &host.record.server_names;
                let signed = authority.sign_with_names(name, &target.host, &identity, names, &request)?;
                certificates.insert((*name).to_owned(), signed);
            }

            let PlannedSwitch { daemon, settings, .. } = planned.clone();
            let switch = Switch { daemon, settings, ca: authority.pem.clone(), certificates };
            remote.switch_daemon(&target.machine, &switch).await?;

            for (name, pem) in switch.certificates {
                let [path, _] = files::certificate(&name);
                target.machine.facts.weft.files.insert(path, pem);
            }
            target.credentials = Credentials::new(&target.machine, &TrustedCas::new(&authority.pem));
            Ok(())
        };
        self.for_each_target(|target| target.id == host.id, switch).await?;
        ensure!(self.unfinished.is_empty(), UNFINISHED);

        let status = match service {
            Service::Store => self.wait_for_store().await?,
            Service::Overlayd => "The host has kept its subnet".to_owned(),
        };
        self.screen.step(&format!("{name}: {}.service runs. {status}", service.name()));
        ensure!(self.unfinished.is_empty(), UNFINISHED);
        Ok(())
    }

    /// Records the hosts in the store, and then marks each as managed. Until the last one is marked,
    /// `cli cluster up` refuses the cluster.
    pub(crate) async fn record_adoption(&mut self, adoption: &Adoption) -> Result<()> {
        let remote = self.remote;
        let is_adopted = |target: &Target| adoption.hosts.iter().any(|host| host.id == target.id);

        for target in self.targets.iter().filter(|target| is_adopted(target)) {
            if let Some(entry) = self.roster.entry_mut(target.id) {
                entry.keys = target.credentials.keys();
            }
        }
        self.record_roster().await?;

        let list = hosts::print(&self.roster.list());
        let mark = async |target: &mut Target| target.write(remote, files::HOSTS, 0o644, &list).await;
        self.for_each_target(is_adopted, mark).await?;
        ensure!(self.unfinished.is_empty(), UNFINISHED);
        Ok(())
    }
}
