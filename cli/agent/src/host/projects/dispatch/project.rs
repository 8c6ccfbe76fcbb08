//! Answers the requests about the project that the connection has locked.

use std::path::Path;

use anyhow::{Context as _, Result};
use cli_protocol::{Call as _, projects::requests::Define};
use serde_json::Value;

use super::groups::{DataRequest, FileRequest, ImageRequest, ProjectRequest, RecordRequest, ReplicaRequest};
use crate::host::projects::{
    Locked, adoption, builds, images, log_limit, merge,
    owned::Arrival,
    received::Received,
    schedules, survey,
    suspension::Guard,
    unpack,
    volumes::{self, Spool, dumps, kept, replaced, saving, snapshots, staging, trials},
};

impl Locked<'_> {
    pub(super) async fn handle(&mut self, request: ProjectRequest) -> Result<Value> {
        match request {
            ProjectRequest::Record(request) => self.record_request(request).await,
            ProjectRequest::File(request) => self.file_request(request),
            ProjectRequest::Image(request) => self.image_request(request).await,
            ProjectRequest::Replica(request) => self.replica_request(request).await,
            ProjectRequest::Data(request) => self.data_request(request).await,
        }
    }

    /// Inspects the project, and keeps its history, definitions and schedule.
    async fn record_request(&mut self, request: RecordRequest) -> Result<Value> {
        match request {
            RecordRequest::Survey(call) => {
                call.respond(survey::run(self.state.docker()?, self.directory, &call).await?)
            }
            RecordRequest::SaveHistory(call) => call.respond(self.directory.save_history(&call.0)?),
            RecordRequest::Define(call) => call.respond(self.define(&call).await?),
            RecordRequest::Assign(call) => {
                call.respond(schedules::assign(self.directory.project(), call.assignment.as_ref()).await?)
            }
            RecordRequest::Clean(call) => {
                call.respond(self.replicas()?.clean(call.keep.clone(), &call.copies).await?)
            }
        }
    }

    /// Receives the operator's files.
    fn file_request(&mut self, request: FileRequest) -> Result<Value> {
        match request {
            FileRequest::Assemble(call) => {
                call.respond(self.state.transfers.assemble(self.directory, &call)?)
            }
            FileRequest::KeepBlocks(call) => {
                call.respond(self.state.transfers.blocks.keep(self.directory, &call.sources)?)
            }
            FileRequest::Unpack(call) => {
                let (archive, path) = (self.state.transfers.take_file()?, Path::new(&call.path));
                call.respond(unpack::unpack(self.directory, archive, path, &call.provenance, call.fills)?)
            }
            FileRequest::Merge(call) => call.respond(merge::run(self.directory, &call.0)?),
            FileRequest::Base(call) => {
                call.respond(Received::load(self.directory)?.below(Path::new(&call.path)))
            }
            FileRequest::Link(call) => {
                call.respond(unpack::link(self.directory, Path::new(&call.path), Path::new(&call.target))?)
            }
        }
    }

    /// Brings images to the host, and records them as the project's.
    async fn image_request(&mut self, request: ImageRequest) -> Result<Value> {
        match request {
            ImageRequest::Pull(call) => {
                let arrival = Arrival::expect(self.state.docker()?, &call.image).await?;
                images::pull(&call).await?;
                call.respond(arrival.record(self.state.docker()?, self.directory).await?)
            }
            ImageRequest::Build(call) => call.respond(
                builds::build(self.state.docker()?, self.state.compose()?, self.directory, &call).await?,
            ),
            ImageRequest::EndBuilds(call) => call.respond(self.directory.end_builds()?),
            ImageRequest::ImportImage(call) => {
                self.state.arrival = Some(Arrival::expect(self.state.docker()?, &call.image).await?);
                self.state.transfers.receive(images::import);
                call.respond(())
            }
        }
    }

    /// Starts, drains and stops containers.
    async fn replica_request(&mut self, request: ReplicaRequest) -> Result<Value> {
        match request {
            ReplicaRequest::Start(call) => call.respond(self.replicas()?.start(&call).await?),
            ReplicaRequest::Admit(call) => call.respond(self.replicas()?.admit(&call.container).await?),
            ReplicaRequest::Drain(call) => call.respond(self.replicas()?.drain(&call.containers).await?),
            ReplicaRequest::Introduce(call) => call
                .respond(adoption::introduce(self.state.docker()?, self.directory.project(), &call).await?),
            ReplicaRequest::Stop(call) => call.respond(self.replicas()?.stop_all(&call.containers).await?),
            ReplicaRequest::Remove(call) => call.respond(self.replicas()?.remove(&call.container).await?),
            ReplicaRequest::Halt(call) => call.respond(self.replicas()?.halt(&call.containers).await?),
            ReplicaRequest::Suspend(call) => {
                if self.state.guard.is_none() {
                    self.state.guard = Some(Guard::start(self.directory)?);
                }
                call.respond(self.replicas()?.suspend(&call.containers, call.is_held).await?)
            }
            ReplicaRequest::Resume(call) => {
                call.respond(self.replicas()?.resume_suspended(&call.containers).await?)
            }
            ReplicaRequest::EndDrains(call) => call.respond(self.replicas()?.end_drains().await?),
        }
    }

    /// Saves, replaces and deletes data.
    async fn data_request(&mut self, request: DataRequest) -> Result<Value> {
        match request {
            DataRequest::CheckUnused(call) => {
                self.replicas()?.check_suspended().await?;
                call.respond(volumes::check_unused(self.state.docker()?, &call).await?)
            }
            DataRequest::KeepArchive(call) => {
                let project = self.directory.project();
                let time_s = saving::keep_archive(self.state.docker()?, project, &call).await?;
                self.state.unsent = Some(project.clone());
                call.respond(time_s)
            }
            DataRequest::SaveFiles(call) => {
                let (project, role) = (self.directory.project(), self.state.role);
                call.respond(saving::save_files(self.state.docker()?, project, role, &call).await?)
            }
            DataRequest::LoadDump(call) => call.respond(dumps::load(self.directory, &call)?),
            DataRequest::DeleteDump(call) => call.respond(dumps::delete(self.directory, &call.name)?),
            DataRequest::ImportData(call) => {
                let fill = staging::begin(self.state.docker()?, self.directory, &call.0).await?;
                self.state.transfers.receive(fill);
                call.respond(())
            }
            DataRequest::ImportSnapshot(call) => {
                call.respond(snapshots::import(self.state.docker()?, self.directory, &call).await?)
            }
            DataRequest::ImportReplaced(call) => {
                call.respond(replaced::import(self.state.docker()?, self.directory, &call).await?)
            }
            DataRequest::LoadImportedDumps(call) => {
                let (docker, compose) = (self.state.docker()?, self.state.compose()?);
                call.respond(trials::load_imported(docker, compose, self.directory, &call.0).await?)
            }
            DataRequest::CommitData(call) => call.respond(staging::commit(self.directory, &call)?),
            DataRequest::DiscardData(call) => {
                self.state.transfers.abort().await;
                self.state.spool = Spool::default();
                call.respond(
                    staging::settle(self.state.docker()?, self.directory, &self.state.warnings).await?,
                )
            }
            DataRequest::DeleteData(call) => {
                call.respond(kept::delete_data(self.state.docker()?, self.directory, &call.name).await?)
            }
        }
    }

    async fn define(&mut self, call: &Define) -> Result<()> {
        let mut definition = call.definition.clone();
        if call.limits_logs {
            let service = &mut definition.document["services"][&call.service];
            let daemon = match self.state.log_settings.take() {
                Some(known) => known,
                None => log_limit::daemon_settings(
                    self.state.docker()?,
                    self.directory.project(),
                    &service["image"],
                )
                .await
                .context("cannot read Docker's log settings")?,
            };
            log_limit::apply(service, self.state.log_settings.insert(daemon));
        }

        let saved = self.directory.save_definition(&call.service, &call.revision, &definition)?;
        self.state.compose()?.run(&saved, &["config", "--quiet"]).await.context("Compose rejects the service")
    }
}
