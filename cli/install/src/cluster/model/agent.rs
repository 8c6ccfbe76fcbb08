//! The agent of a simulated machine, which answers the requests of `cli cluster`.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use cli_common::{hosts::Roster, run::Output};
use cli_protocol::{
    Call as _,
    cluster::{
        dockerd, files,
        requests::{self, Request},
        settings,
        wire::{
            Diagnosis, OpenedBackup, OptionalLine, PartialFailures, ProbeTarget, Reachability, Service,
            Tunnel, VerifiedFeatures,
        },
    },
    projects::backups::Listing,
};
use serde_json::{Value, json};

use super::world::{Disk, Release, Store, World};

/// Returns whether a request leaves the cluster as it is.
pub(super) fn is_read_only(request: &Request) -> bool {
    matches!(
        request,
        Request::Answer(_)
            | Request::Reach(_)
            | Request::Tunnel(_)
            | Request::Diagnose(_)
            | Request::ReadStore(_)
            | Request::ReadClients(_)
            | Request::InspectClient(_)
            | Request::SaveBackup(_)
            | Request::KeepBackup(_)
            | Request::OpenBackup(_)
            | Request::ReadBackup(_)
            | Request::ReadSchedule(_)
            | Request::ListSnapshots(_)
            | Request::FindDaemons(_)
            | Request::FindCaKeys(_)
            | Request::ReadExistingStore(_)
    )
}

/// Returns whether a request is one of many that have no effect on the simulation. Faults between those would
/// only take the place of more interesting ones.
pub(super) fn is_trivial(request: &Request) -> bool {
    match request {
        Request::Write(write) => write.path.starts_with("/usr"),
        Request::Answer(_) | Request::Reach(_) => true,
        _ => false,
    }
}

impl World {
    /// Answers a request on the machine with the index `at`.
    pub(super) fn answer(&mut self, at: usize, request: &Request, payload: &[u8]) -> Result<Value> {
        match request {
            Request::Answer(call) => call.respond(call.ports.clone()),
            Request::Reach(call) => call.respond(self.reach(call)),
            Request::Tunnel(call) => {
                let address = Some(self.machines[at].address);
                call.respond(Tunnel { source: address, advertised: address })
            }
            Request::Diagnose(call) => call.respond(self.diagnose(call.what)),
            Request::ReadStore(call) => call.respond(self.read_store(at, &call.endpoints)?),
            Request::ReadClients(call) => call.respond(self.read_clients(at, &call.endpoints)?),
            Request::InspectClient(call) => call.respond(self.client_state(at, call.registration.clone())),
            Request::ChangeStore(call) => {
                call.respond(self.change_store(at, &call.endpoints, &call.change)?)
            }
            Request::Key(call) => call.respond(self.signing_request(at, call.path.to_str().unwrap())),
            Request::KeepBackup(call) => {
                self.read_store(at, &call.endpoints)?;
                call.respond(OptionalLine(Some("backup.db".to_owned())))
            }
            Request::SaveBackup(call) => {
                let is_current = self.read_store(at, &call.endpoints)?.has_quorum;
                self.machines[at].disk.opened_backup = Some(self.backups.len());
                self.backups.push(self.store.clone());
                call.respond(is_current)
            }
            Request::OpenBackup(call) => {
                let disk = &mut self.machines[at].disk;
                disk.opened_backup = Some(disk.backup.context("it has no backup")?);
                call.respond(OpenedBackup { path: "daily.db".to_owned(), skipped: Vec::new() })
            }
            Request::ReadBackup(call) => {
                let number = self.machines[at].disk.opened_backup.take();
                call.respond(number.map_or_default(|number| BASE64_STANDARD.encode(number.to_string())))
            }
            Request::ReadSchedule(call) => call.respond(None),
            Request::ListSnapshots(call) => call.respond(Listing::Snapshots(Vec::new())),
            Request::FindDaemons(call) => call.respond(self.find_daemons(at)),
            Request::FindCaKeys(call) => call.respond(self.find_ca_keys(at)),
            Request::ReadExistingStore(call) => call.respond(self.read_existing_store()?),
            Request::BackUpExistingStore(call) => call.respond(OptionalLine(Some("backup.db".to_owned()))),
            Request::LeadCutover(call) => call.respond(self.lead_cutover(at, &call.id, &call.order)?),
            Request::ReadExcerpt(call) => call.respond(self.read_excerpt(at, &call.id, call.excerpt)?),
            Request::StartNames(call) => {
                self.start_dns(at, &call.services);
                call.respond(VerifiedFeatures(String::new()))
            }
            Request::ClosePorts(_)
            | Request::RemoveRules(_)
            | Request::ConfigureDocker(_)
            | Request::DeleteSecrets(_)
            | Request::Purge(_)
            | Request::RestoreDaemon(_)
            | Request::TearDown(_) => {
                self.change(at, request, payload).map(|()| json!(PartialFailures::default()))
            }
            // The other responses are `()`, or an `OptionalLine` without text.
            _ => self.change(at, request, payload).map(|()| Value::Null),
        }
    }

    /// Carries out a request whose response says nothing.
    fn change(&mut self, at: usize, request: &Request, payload: &[u8]) -> Result<()> {
        let address = self.machines[at].address;
        match request {
            Request::WithdrawNames(_) => {}
            Request::OpenPorts(call) => self.machines[at].disk.opened.extend(&call.openings),
            Request::RemoveRules(call) => {
                self.machines[at].disk.opened.retain(|rule| !call.rules.contains(rule));
            }
            Request::ClosePorts(_) => self.machines[at].disk.opened.clear(),
            Request::StopOverlayd(_) => self.machines[at].disk.overlayd = None,
            Request::DisableMember(_) => self.machines[at].disk.backup = None,
            Request::StartBackups(_) => {
                self.machines[at].disk.backup.get_or_insert(self.backups.len());
                self.backups.push(self.store.clone());
            }
            Request::CompleteInstallation(_) => {
                assert!(self.is_listed(at), "the binaries were installed on {address}, which is no host");
                self.machines[at].disk.binaries = Some(Release::Current);
            }
            Request::Write(call) => {
                if !is_trivial(request) {
                    self.write(at, call.path.to_str().unwrap(), str::from_utf8(payload)?);
                }
            }
            Request::Delete(call) => {
                self.machines[at].disk.keys.remove(&call.path);
                self.machines[at].disk.files.remove(&call.path);
            }
            Request::StageBackup(call) => {
                let disk = &mut self.machines[at].disk;
                let number: usize = disk.files.remove(files::RESTORE).unwrap().parse()?;
                let mut backup: Store = self.backups[number].clone();
                backup.bump = call.bump;
                disk.staged = Some(backup);
            }
            Request::WriteClientFiles(call) => self.write_client_files(at, call),
            Request::RepointApiServer(call) => self.repoint_resident(call),
            Request::UseBackup(_) => self.use_backup(at),
            Request::Restart(requests::Restart { service: Service::Store, limit_s }) => {
                self.start_store(at);
                let is_ready = self.machines[at].disk.store.is_some() && self.has_quorum();
                ensure!(limit_s.is_none() || is_ready, "store does not start");
            }
            Request::Restart(_) => self.start_overlayd(at)?,
            Request::ConfigureDocker(call) => {
                self.write(at, dockerd::DROP_IN, "[Service]");
                if let Some(new) = &call.settings {
                    let is_served = self.machines[at].disk.dns.is_served;
                    assert!(is_served, "containers at {address} would use a DNS server that is not running");
                    self.write(at, settings::FILE, new);
                }
                if call.restart {
                    self.machines[at].restart_docker()?;
                }
            }
            Request::DeleteSecrets(_) => {
                let stays = self.roster().is_some_and(|roster| roster.hosts.len() > 1) && self.is_listed(at);
                assert!(!stays, "the secrets of {address} are deleted, although it stays in the cluster");
            }
            Request::Purge(_) => {
                let disk = &mut self.machines[at].disk;
                assert!(disk.data.is_none(), "a member's data is purged");
                assert!(!disk.files.contains_key(files::HOSTS), "a host of a cluster is purged");
                *disk = Disk::default();
            }
            Request::MoveDataAside(_) => self.move_data_aside(at, false),
            Request::TearDown(_) => {
                let is_last =
                    self.is_listed(at) && self.roster().is_some_and(|roster| roster.hosts.len() == 1);
                self.move_data_aside(at, is_last || self.is_tearing_down);
                let binaries = self.machines[at].disk.binaries;
                self.machines[at].disk = Disk::default();
                self.machines[at].disk.binaries = binaries;
            }
            Request::PrepareAdoption(call) => self.prepare_adoption(at, &call.daemons),
            Request::PrepareCutover(call) => self.prepare_cutover(at, call),
            Request::WriteChunk(call) => self.write_chunk(at, &call.id, &call.chunk)?,
            Request::RestoreDaemon(call) => self.restore_daemon(at, call.service)?,
            Request::ReleaseStore(call) => self.release_store(&call.addresses)?,
            Request::ForgetAdoption(_) => self.forget_adoption(at),
            Request::SwitchDaemon(call) => self.switch_daemon(at, &call.switch)?,
            _ => panic!("the model does not simulate {request:?}"),
        }
        Ok(())
    }

    /// Returns whether the machine is in the roster, or there is no roster yet.
    fn is_listed(&self, at: usize) -> bool {
        let is_host =
            |roster: Roster| roster.list().iter().any(|host| self.machines[at].has_had(host.address));
        self.roster().is_none_or(is_host)
    }

    fn reach(&self, call: &requests::Reach) -> Vec<Reachability> {
        let probe = |&target: &ProbeTarget| {
            let arrives =
                self.machines.iter().any(|machine| machine.address == target.address && machine.is_on);
            Reachability { target, arrives, path_mtu: None, hangs: false, captured_by: None }
        };
        call.targets.iter().map(probe).collect()
    }

    fn diagnose(&mut self, what: Diagnosis) -> Output {
        let is_mesh = matches!(what, Diagnosis::Mesh);
        if is_mesh && let Some(stdout) = self.probe_overrides.pop_front().flatten() {
            return Output { code: Some(1), stdout, ..Output::default() };
        }
        let paths = if is_mesh { self.paths() } else { Vec::new() };
        let is_healthy = self.has_quorum() && paths.iter().all(|path| path["status"] == "reached");
        let text = if is_healthy { "matrix\nmesh is complete\n" } else { "matrix\nmesh is broken\n" };
        let stdout = json!({"paths": paths, "problems": [], "text": text}).to_string();
        Output { code: Some(i32::from(!is_healthy)), stdout, ..Output::default() }
    }

    fn start_dns(&mut self, at: usize, services: &[String]) {
        let disk = &mut self.machines[at].disk;
        assert!(disk.binaries.is_some(), "the machine has no such services");
        assert!(
            !services.iter().any(|unit| unit == settings::UNIT) || disk.files.contains_key(settings::FILE)
        );
        disk.dns.services.extend(services.iter().cloned());
    }

    fn move_data_aside(&mut self, at: usize, ends_cluster: bool) {
        let is_restore = self
            .machines
            .iter()
            .any(|machine| machine.disk.staged.is_some() && !machine.file(files::JOURNAL).is_empty());
        assert!(
            ends_cluster || is_restore || !self.is_member(&self.machines[at]),
            "the data of the current member at {} must not be moved aside",
            self.machines[at].address
        );
        let disk = &mut self.machines[at].disk;
        disk.data = None;
        disk.is_data_stale = false;
        disk.store = None;
        disk.revoked = BTreeSet::new();
    }
}
