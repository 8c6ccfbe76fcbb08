//! Runs the [`Step`]s of `cli cluster adopt`, which move the running daemons to the packaged units, and make
//! the hosts a cluster that `cli cluster` manages.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use cli_common::hosts::{self, Roster};
use cli_protocol::cluster::{
    adoption::{
        RECORD, Switch,
        cutover::{Engine, Plan},
        staged_key,
    },
    files, requests,
    wire::{OptionalLine, Service},
};

use super::{
    certificates,
    cluster::Cluster,
    cutover::{self, Part},
};
use crate::cluster::{
    authority::Authority,
    planning::{
        adoption::{AdoptedHost, Candidate, PlannedSwitch, Step},
        credentials::{Credentials, TrustedCas},
        target::{PerHost, Target},
    },
    remote::Remote,
};

const UNFINISHED: &str = "the adoption is not finished. Run the same command again when this is fixed";

impl Step<'_> {
    pub(crate) async fn run<R: Remote>(
        &self,
        cluster: &mut Cluster<'_, R>,
        authority: &Authority,
    ) -> Result<()> {
        match self {
            Self::BackUp(through) => {
                let name = &through.machine.facts.name;
                let file = back_up(cluster.remote, through).await.with_context(|| name.clone())?;
                cluster.screen.step(&format!("the store's keys are saved in {name}:{file}"));
            }
            Self::Prepare(hosts) => cluster.prepare_adoption(hosts).await?,
            Self::Switch { host, switch, restricts } => {
                cluster.switch(host, switch, *restricts, authority).await?;
            }
            Self::Cutover(members) => cluster.replace_etcd(members, authority).await?,
            Self::Record(hosts) => cluster.record_adoption(hosts).await?,
            // The next plan finds the hosts in the inventory.
            Self::PlanRemainingWork(_) => {
                cluster.session.write_inventory(&cluster.layout.inventory())?;
                cluster.session.write_prefix(&cluster.layout.roster)?;
            }
        }
        ensure!(cluster.unfinished.is_empty(), UNFINISHED);
        Ok(())
    }
}

/// Saves a backup of the store in a new file on a member's host, and returns its path.
async fn back_up(remote: &impl Remote, Candidate { machine, installation }: &Candidate) -> Result<String> {
    let member = installation.daemon(Service::Store).context("it has no member")?.clone();
    let saved = remote.request(machine, requests::BackUpExistingStore { member }).await;
    let OptionalLine(file) = saved.context("the store's keys cannot be saved")?;
    Ok(file.unwrap_or_default())
}

impl PlannedSwitch {
    /// Issues the certificates of this switch, for keys that the host generates.
    async fn sign(
        &self,
        remote: &impl Remote,
        host: &AdoptedHost,
        target: &Target,
        roster: &Roster,
        restricts: bool,
        authority: &Authority,
    ) -> Result<Switch> {
        let identity = certificates::identity(target, roster, restricts);
        let mut certificates = BTreeMap::new();
        for name in &self.certificates {
            let request = target.request(remote, requests::Key { path: staged_key(name).into() }).await?;
            let names = &host.record.server_names;
            let signed = authority.sign_with_names(name, &target.host, &identity, names, &request)?;
            certificates.insert((*name).to_owned(), signed);
        }

        let Self { daemon, settings, .. } = self.clone();
        Ok(Switch { daemon, settings, ca: authority.pem.clone(), certificates })
    }
}

/// Updates a target whose host has installed the certificates of a switch.
fn note_certificates(target: &mut Target, switch: Switch) {
    for (name, pem) in switch.certificates {
        let [path, _] = files::certificate(&name);
        target.machine.facts.weft.files.insert(path, pem);
    }
    target.credentials = Credentials::new(&target.machine, &TrustedCas::new(&switch.ca));
}

impl<R: Remote> Cluster<'_, R> {
    async fn prepare_adoption(&mut self, hosts: &[AdoptedHost]) -> Result<()> {
        let remote = self.remote;
        let by_id: PerHost<AdoptedHost> = hosts.iter().map(|host| (host.id, host.clone())).collect();
        let prepare = async |target: &mut Target, host: &AdoptedHost| {
            let daemons = host.candidate.installation.daemons.clone();
            target.request(remote, requests::PrepareAdoption { daemons }).await?;
            target.write(remote, RECORD, 0o600, &serde_json::to_string(&host.record)?).await
        };
        self.on_hosts(&by_id, prepare).await?;

        let without_binaries = hosts.iter().filter(|host| host.candidate.machine.needs_binaries());
        self.install(&without_binaries.map(|host| host.id).collect()).await
    }

    async fn switch(
        &mut self,
        host: &AdoptedHost,
        planned: &PlannedSwitch,
        restricts: bool,
        authority: &Authority,
    ) -> Result<()> {
        let remote = self.remote;
        let roster = self.roster.clone();
        let name = &host.candidate.machine.facts.name;
        let service = planned.daemon.service;
        self.screen.progress(&format!("{name}: {}", service.name()));

        let switch = async |target: &mut Target| {
            let switch = planned.sign(remote, host, target, &roster, restricts, authority).await?;
            target.request(remote, requests::SwitchDaemon { switch: switch.clone() }).await?;
            note_certificates(target, switch);
            Ok(())
        };
        self.for_each_target(|target| target.id == host.id, switch).await?;
        ensure!(self.unfinished.is_empty(), UNFINISHED);

        let status = match service {
            Service::Store => self.wait_for_store().await?,
            Service::Overlayd => "The host has kept its subnet".to_owned(),
        };
        self.screen.step(&format!("{name}: {}.service runs. {status}", service.name()));
        Ok(())
    }

    async fn replace_etcd(
        &mut self,
        members: &[(&AdoptedHost, &PlannedSwitch)],
        authority: &Authority,
    ) -> Result<()> {
        let mut switches = Vec::new();
        for &(host, planned) in members {
            let index = self.targets.iter().position(|target| target.id == host.id).context(UNFINISHED)?;
            let target = &self.targets[index];
            let signed = planned.sign(self.remote, host, target, &self.roster, false, authority).await;
            switches.push((index, signed.with_context(|| target.host.name.clone())?));
        }

        let id = cutover::new_id(self.session);
        let address = |index: usize| self.targets[index].host.reached_at();
        let names =
            switches.iter().map(|(index, switch)| (switch.daemon.member_name().to_owned(), address(*index)));
        let names: Vec<_> = names.collect();
        let parts = switches.iter().map(|(index, switch)| {
            let (etcd, members) = (switch.daemon.clone(), names.clone());
            let plan = Plan { id: id.clone(), to: Engine::Store, etcd, address: address(*index), members };
            Part { machine: &self.targets[*index].machine, plan, switch: Some(switch.clone()) }
        });
        cutover::run(self.session, &parts.collect::<Vec<_>>()).await?;

        for (index, switch) in switches {
            note_certificates(&mut self.targets[index], switch);
        }
        let status = self.wait_for_store().await?;
        self.screen.step(&status);
        Ok(())
    }

    /// Records the hosts in the store, and then marks each as managed. Until the last one is marked,
    /// `cli cluster up` refuses the cluster.
    async fn record_adoption(&mut self, adopted: &[AdoptedHost]) -> Result<()> {
        let remote = self.remote;
        let is_adopted = |target: &Target| adopted.iter().any(|host| host.id == target.id);

        for target in self.targets.iter().filter(|target| is_adopted(target)) {
            if let Some(entry) = self.roster.entry_mut(target.id) {
                entry.keys = target.credentials.keys();
            }
        }
        self.record_roster().await?;

        let list = hosts::print(&self.roster.list());
        let mark = async |target: &mut Target| target.write(remote, files::HOSTS, 0o644, &list).await;
        self.for_each_target(is_adopted, mark).await.map(drop)
    }
}
