//! Answers the requests that work without a project's lock.

use std::{io::Write as _, path::Path};

use anyhow::{Context as _, Result};
use cli_protocol::{
    Call as _,
    projects::{
        Container, backups, image::export, project_dir, release::History, requests::Lock, stream::Chunks,
    },
};
use serde_json::Value;
use tempfile::NamedTempFile;

use super::groups::{
    BackupRequest, ConnectionRequest, DiskRequest, HostRequest, ImageStoreRequest, IngressRequest,
    InspectionRequest, RegistryRequest, StreamRequest, TrialRequest,
};
use crate::{
    host::{
        Input,
        projects::{
            Agent, Locked, NO_DOCKER,
            compose::Compose,
            containers,
            directory::{self, Directory},
            domains,
            drains::{self, Drains},
            facts, images, logs, probes, registry, schedules,
            volumes::{self, dumps, kept, saving, snapshots, staging},
            yielding::{self, Role},
        },
    },
    ingress,
    runtime_api::docker::{Docker, SOCKET},
};

impl Agent {
    pub(super) async fn handle_for_host(&mut self, request: HostRequest, input: &mut Input) -> Result<Value> {
        match request {
            HostRequest::Connection(request) => self.connection_request(request).await,
            HostRequest::Registry(request) => Self::registry_request(request).await,
            HostRequest::Inspection(request) => self.inspection_request(request).await,
            HostRequest::Backup(request) => self.backup_request(request).await,
            HostRequest::Trial(request) => self.trial_request(request).await,
            HostRequest::Ingress(request) => self.ingress_request(request).await,
            HostRequest::Stream(request) => self.stream_request(request, input).await,
            HostRequest::ImageStore(request) => self.image_store_request(request).await,
            HostRequest::Disk(request) => self.disk_request(request).await,
        }
    }

    /// Describes the host, and keeps the state of the connection.
    async fn connection_request(&mut self, request: ConnectionRequest) -> Result<Value> {
        match request {
            ConnectionRequest::Describe(call) => {
                let (docker, compose) = tokio::join!(Docker::connect(Path::new(SOCKET)), Compose::find());
                let facts = facts::describe(&docker, &compose).await;
                self.state.docker = docker.ok();
                self.state.compose = compose.ok();
                call.respond(facts)
            }
            ConnectionRequest::Heartbeat(call) => call.respond(()),
            ConnectionRequest::RemoveAtEnd(call) => {
                self.state.one_off = Some(call.name.clone());
                call.respond(())
            }
            ConnectionRequest::SaveScript(call) => {
                let file = self.state.script.insert(NamedTempFile::with_prefix_in("weft-command-", "/run")?);
                file.write_all(call.0.0.as_bytes())?;
                call.respond(file.path().display().to_string())
            }
            ConnectionRequest::Lock(call) => call.respond(self.lock(&call).await?),
            ConnectionRequest::Unlock(call) => {
                // A backup goes on to read its spooled data.
                if self.state.role == Role::Command
                    && let Some(mut locked) = self.locked()
                {
                    locked.clean_up().await?;
                }
                self.project = None;
                call.respond(())
            }
            ConnectionRequest::Yield(call) => {
                self.state.role = Role::Backup;
                call.respond(())
            }
        }
    }

    /// Reads and changes the service registry.
    async fn registry_request(request: RegistryRequest) -> Result<Value> {
        match request {
            RegistryRequest::ReadCluster(call) => call.respond(registry::read().await?),
            RegistryRequest::ReadSavedRegistry(call) => call.respond(registry::read_saved()?),
            RegistryRequest::ChangeRegistry(call) => {
                call.respond(Box::pin(registry::change(call.0.clone())).await?)
            }
        }
    }

    /// Inspects Compose files and containers.
    async fn inspection_request(&mut self, request: InspectionRequest) -> Result<Value> {
        match request {
            InspectionRequest::Config(call) => call.respond(self.state.compose()?.config(&call.0).await?),
            InspectionRequest::ConfigOf(call) => {
                let container = self.state.docker()?.container(&call.container.clone().try_into()?).await?;
                let container = container.context("the container has been removed")?;
                call.respond(self.state.compose()?.config_of(&container).await?)
            }
            InspectionRequest::Containers(call) => {
                call.respond(containers::list(self.state.docker()?, call.project.as_ref()).await?)
            }
            InspectionRequest::OneOffs(call) => {
                call.respond(containers::one_offs(self.state.docker()?, call.project.as_ref()).await?)
            }
            InspectionRequest::Inspect(call) => call.respond(self.inspect(&call.container).await?),
            InspectionRequest::Logs(call) => call
                .respond(logs::read(self.state.docker()?, &call.container, call.since_ns, call.tail).await?),
            InspectionRequest::Choices(call) => call.respond(drains::choices(&call.addresses)?),
            InspectionRequest::ProbeReplica(call) => {
                call.respond(probes::replica(self.state.docker()?, &call).await?)
            }
        }
    }

    /// Starts scheduled backups, and reads their snapshots.
    async fn backup_request(&mut self, request: BackupRequest) -> Result<Value> {
        match request {
            BackupRequest::ReadSchedule(call) => {
                let assignment = backups::files::read_assignment(&call.project)?;
                call.respond((assignment, backups::files::read_status(&call.project)))
            }
            BackupRequest::ListSnapshots(call) => call.respond(snapshots::list(&call)?),
            BackupRequest::CreateRepository(call) => call.respond(snapshots::create_repository(&call)?),
            BackupRequest::ReadManifest(call) => call.respond(snapshots::read_manifest(&call)?),
            BackupRequest::VerifySnapshot(call) => call.respond(snapshots::verify(&call)?),
            BackupRequest::BackUpNow(call) => call.respond(schedules::back_up_now(&call).await?),
            BackupRequest::AwaitBackup(call) => call.respond(schedules::await_backup(&call, false).await?),
            BackupRequest::UploadKept(call) => {
                self.state.unsent = None;
                call.respond(saving::upload(&call.project, &call.repository)?)
            }
            BackupRequest::CheckRepository(call) => call.respond(snapshots::check_repository(&call)?),
        }
    }

    /// Finds out whether dumps can be loaded.
    async fn trial_request(&mut self, request: TrialRequest) -> Result<Value> {
        let docker = self.state.docker.as_ref().context(NO_DOCKER)?;
        match request {
            TrialRequest::ReadHistory(call) => {
                call.respond(directory::read_history(Path::new(&project_dir(&call.project)))?)
            }
            TrialRequest::ReceiveDump(call) => {
                let fill = self.state.samples.begin(docker, &call.0).await?;
                self.state.transfers.receive(fill);
                call.respond(())
            }
            TrialRequest::FetchDump(call) => {
                call.respond(snapshots::fetch_dump(docker, &mut self.state.samples, &call).await?)
            }
            TrialRequest::TryDumps(call) => {
                let compose = self.state.compose()?;
                call.respond(self.state.samples.try_loading(docker, compose, &call.0).await?)
            }
        }
    }

    /// Configures and checks an entry host.
    async fn ingress_request(&self, request: IngressRequest) -> Result<Value> {
        match request {
            IngressRequest::ReadIngress(call) => call.respond(ingress::Files::of_host().settings()?),
            IngressRequest::CreateAuthority(call) => call.respond(domains::create_authority(&call).await?),
            IngressRequest::DeactivateAccount(call) => {
                call.respond(ingress::authority::deactivate(&call.server, &call.key).await?)
            }
            IngressRequest::ReadCertificate(call) => call.respond(domains::read_certificate(&call)?),
            IngressRequest::ConfigureIngress(call) => call.respond(domains::configure(&call.0).await?),
            IngressRequest::HasOutdatedProxy(call) => {
                call.respond(domains::has_outdated_proxy(self.state.docker()?).await?)
            }
            IngressRequest::SyncRoutes(call) => call.respond(domains::sync(self.state.docker()?).await?),
            IngressRequest::CheckDomains(call) => {
                call.respond(domains::check(self.state.docker()?, &call).await?)
            }
            IngressRequest::ProbeProxy(call) => {
                call.respond(domains::probe(self.state.docker()?, &call.domains).await?)
            }
        }
    }

    /// Moves the chunks of a stream.
    async fn stream_request(&mut self, request: StreamRequest, input: &mut Input) -> Result<Value> {
        match request {
            StreamRequest::ReadChunk(call) => call.respond(self.state.transfers.read_chunk().await?),
            StreamRequest::WriteChunk(call) => {
                call.respond(self.state.transfers.write_chunk(call.size, input).await?)
            }
            StreamRequest::EndStream(call) => {
                self.state.transfers.end_stream().await?;
                if let Some(arrival) = self.state.arrival.take()
                    && let Some((directory, _)) = &self.project
                {
                    arrival.record(self.state.docker()?, directory).await?;
                }
                call.respond(())
            }
        }
    }

    /// Finds, tags and exports images.
    async fn image_store_request(&mut self, request: ImageStoreRequest) -> Result<Value> {
        match request {
            ImageStoreRequest::Tag(call) => {
                call.respond(images::tag(self.state.docker()?, &call.image, &call.tag).await?)
            }
            ImageStoreRequest::FindImage(call) => {
                call.respond(images::inspect(self.state.docker()?, &call.image).await?)
            }
            ImageStoreRequest::SharedLayers(call) => {
                call.respond(images::shared_layers(self.state.docker()?, &call.layers).await?)
            }
            ImageStoreRequest::ExportImage(call) => {
                let (name, skipped) = (call.image.clone(), call.skipped);
                self.state.transfers.outgoing = Some(Chunks::spawn(move |out| export(&name, skipped, out)));
                call.respond(())
            }
        }
    }

    /// Measures and exports data, and finds and deletes its kept copies.
    async fn disk_request(&mut self, request: DiskRequest) -> Result<Value> {
        match request {
            DiskRequest::Measure(call) => {
                call.respond(volumes::measure(self.state.docker()?, &call.names).await?)
            }
            DiskRequest::IsMounted(call) => {
                call.respond(volumes::is_mounted(self.state.docker()?, &call.name).await?)
            }
            DiskRequest::KeptCopies(call) => {
                call.respond(kept::find(self.state.docker()?, &call.names).await?)
            }
            DiskRequest::DeleteKept(call) => {
                call.respond(kept::delete_copy(self.state.docker()?, &call.0).await?)
            }
            DiskRequest::CheckRoom(call) => {
                call.respond(staging::check_room(self.state.docker()?, &call.parcels).await?)
            }
            DiskRequest::Spool(call) => {
                let docker = self.state.docker.as_ref().context(NO_DOCKER)?;
                call.respond(self.state.spool.fill(docker, &call.parcels).await?)
            }
            DiskRequest::ExportData(call) => {
                let docker = self.state.docker.as_ref().context(NO_DOCKER)?;
                self.state.transfers.outgoing = Some(self.state.spool.export(docker, &call.0).await?);
                call.respond(())
            }
            DiskRequest::ExportDump(call) => {
                self.state.transfers.outgoing = Some(dumps::export(self.state.docker()?, &call).await?);
                call.respond(())
            }
        }
    }

    async fn lock(&mut self, call: &Lock) -> Result<History> {
        call.caller.require_supported_cli()?;
        // On a host that swaps, a short timeout would fail both a deployment and its rollback.
        self.state.docker.iter_mut().for_each(Docker::wait_for_slow_answers);

        // A backup waits for another one.
        let demand = if self.state.role == Role::Command { yielding::demand(&call.project) } else { None };
        let directory = Directory::lock(call.project.clone(), &call.holder).await?;
        drop(demand);

        let drains = Drains::load(&directory)?;
        let (directory, drains) = self.project.insert((directory, drains));

        // An agent that was killed, or has lost its power, could not do this itself.
        Locked { state: &mut self.state, directory, drains }.clean_up().await?;
        directory.history()
    }

    /// A command that waits for a replica keeps inspecting it, so this also drives the early health checks.
    async fn inspect(&mut self, id: &str) -> Result<Option<Container>> {
        let container = containers::inspect(self.state.docker()?, id).await?;
        if let Some(container) = &container
            && self.project.is_some()
        {
            self.state.early_checks.poll(container);
        }
        Ok(container)
    }
}
