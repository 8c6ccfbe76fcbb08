//! `cli host projects-v1`: the agent that `cli deploy` and the other commands for projects run as root on
//! each host. It answers the requests of [`cli_protocol::projects`] until its input ends, and then ends the
//! drains that it has begun. A request that has started runs to completion even if the connection is lost.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `facts` | Describes the host |
//! | `compose`, `failure` | Run Compose, and say why it has failed |
//! | `containers`, `sockets`, `logs` | Inspect containers |
//! | `directory` | Keeps a project's history, definitions and files |
//! | `survey` | Finds the project's data |
//! | `unpack`, `merge` | Create and update the operator's files |
//! | `received`, `beneath` | Record those files, and access them safely |
//! | `transfers`, `blocks` | Send and receive streams, and cache what was received |
//! | `images`, `builds`, `logins` | Find, pull, build and tag images |
//! | `owned`, `log_limit` | Keep images and logs from filling the disk |
//! | `adoption` | Connects adopted containers with their replaced neighbours |
//! | `replicas`, `addresses` | Start and remove containers |
//! | `hooks`, `one_off` | Run a service's hooks, and the container of `cli run` |
//! | `volumes`, `suspension` | Copy and replace data, and stop its users meanwhile |
//! | `schedules` | Keeps the timers of scheduled backups |
//! | `drains` | Keeps traffic away from containers |
//! | `domains` | Updates and checks the routes of an entry host |
//! | `probes` | Requests the front pages of domains |
//! | `registry` | Reads and changes the service registry |

mod addresses;
mod adoption;
mod beneath;
mod blocks;
mod builds;
mod compose;
mod containers;
pub(super) mod departure;
mod directory;
mod domains;
mod drains;
mod facts;
mod failure;
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod files_tests;
mod hooks;
mod images;
mod log_limit;
mod logins;
mod logs;
mod merge;
mod one_off;
mod owned;
mod probes;
mod received;
mod registry;
mod replicas;
mod schedules;
mod sockets;
mod survey;
mod suspension;
mod transfers;
mod unpack;
mod volumes;

use std::{
    cell::RefCell,
    io::{self, Write as _},
    path::Path,
};

use anyhow::{Context as _, Result};
use cli_common::exit::Exit;
use cli_protocol::{
    Call as _,
    cluster::wire::Response,
    decode,
    projects::{
        Container, backups,
        image::export,
        requests::{Define, Request},
        stream::Chunks,
    },
    version,
};
use overlay_api::containers::Name;
use serde_json::Value;
use tempfile::NamedTempFile;
use tokio::io::AsyncBufReadExt as _;

use self::{
    compose::Compose,
    directory::Directory,
    drains::Drains,
    owned::Arrival,
    received::Received,
    replicas::Replicas,
    suspension::Guard,
    transfers::Transfers,
    volumes::{Spool, dumps, kept, snapshots, staging},
};
pub(super) use self::{one_off::exec_compose, schedules::remove_backup_timers};
use super::{Input, greet, respond, send};
use crate::{
    early_checks::EarlyChecks,
    ingress,
    runtime_api::docker::{Docker, SOCKET},
};

#[derive(Default)]
struct Agent {
    docker: Option<Docker<'static>>,
    compose: Option<Compose>,
    /// The project that this connection has locked.
    project: Option<(Directory, Drains)>,
    transfers: Transfers,
    /// The image in the incoming stream.
    arrival: Option<Arrival>,
    /// The log settings of the Docker daemon.
    log_settings: Option<Value>,
    spool: Spool,
    guard: Option<Guard>,
    early_checks: EarlyChecks,
    /// The container of `cli run`.
    one_off: Option<Name>,
    /// The command line of `cli exec` or `cli run`.
    script: Option<NamedTempFile>,
    /// The warnings of the current request.
    warnings: RefCell<Vec<String>>,
}

/// Returns whether this host has a Compose that is recent enough for deployments.
pub(super) async fn has_compose() -> bool {
    Compose::find().await.is_ok()
}

pub(super) async fn serve() -> Result<Exit> {
    let mut agent = Agent::default();
    let served = agent.serve().await;
    agent.transfers.abort().await;
    agent.set_waiting(false);
    if let Some(name) = &agent.one_off {
        // Compose has removed the container already, unless the command was interrupted.
        let _ = agent.docker()?.post_and_wait(&format!("containers/{name}/stop"), None).await;
        let _ = agent.docker()?.delete(&format!("containers/{name}?force=1&v=1")).await;
    }
    if agent.project.is_some() {
        agent.clean_up().await?;
    }
    served.map(|()| Exit::Success)
}

fn invalid_request() -> String {
    format!("the request is invalid: use the `cli` of {}, which runs on the host", version::own())
}

impl Agent {
    /// Undoes or completes what a command has left in progress. A failure of one step does not skip the
    /// others.
    async fn clean_up(&mut self) -> Result<()> {
        // This comes first, because containers cannot start on a full disk.
        self.spool = Spool::default();
        let settled = staging::settle(self.docker()?, self.directory()?, &self.warnings).await;
        let resumed = self.replicas()?.end_suspensions().await;

        // Without this record, only some disk space is lost.
        let _ = builds::record_steps(self.docker()?, self.directory()?, None).await;
        let ended = self.directory()?.end_builds();
        self.replicas()?.end_drains().await.and(settled).and(resumed).and(ended)
    }

    fn set_waiting(&self, is_waiting: bool) {
        if let Some(guard) = &self.guard {
            guard.set_waiting(is_waiting);
        }
    }

    async fn serve(&mut self) -> Result<()> {
        let mut input = greet()?;
        let mut line = String::new();
        while input.read_line(&mut line).await? > 0 {
            // serde's message is omitted, because it may quote a secret.
            let response = match decode(&line).ok().with_context(invalid_request) {
                Ok(request) => {
                    self.set_waiting(matches!(request, Request::WriteChunk(_)));
                    Box::pin(self.handle(request, &mut input)).await
                }
                Err(error) => Err(error),
            };
            self.set_waiting(true);
            for warning in self.warnings.take() {
                send(&Response::Warning(warning))?;
            }
            respond(response)?;

            let mut out = io::stdout();
            out.write_all(&std::mem::take(&mut self.transfers.payload))?;
            out.flush()?;
            line.clear();
        }
        Ok(())
    }

    fn docker(&self) -> Result<&Docker<'static>> {
        self.docker.as_ref().context("Docker does not respond")
    }

    fn compose(&self) -> Result<Compose> {
        self.compose.with_context(compose::missing)
    }

    fn directory(&self) -> Result<&Directory> {
        Ok(&self.project.as_ref().context("no project is locked")?.0)
    }

    fn replicas(&mut self) -> Result<Replicas<'_>> {
        let (directory, drains) = self.project.as_mut().context("no project is locked")?;
        let docker = self.docker.as_ref().context("Docker does not respond")?;
        Ok(Replicas { docker, compose: self.compose, directory, drains, warnings: &self.warnings })
    }

    #[expect(clippy::too_many_lines, reason = "one short arm for each request")]
    async fn handle(&mut self, request: Request, input: &mut Input) -> Result<Value> {
        match request {
            Request::Describe(call) => {
                let (docker, compose) = tokio::join!(Docker::connect(Path::new(SOCKET)), Compose::find());
                let facts = facts::describe(&docker, &compose).await;
                self.docker = docker.ok();
                self.compose = compose.ok();
                call.respond(facts)
            }
            Request::ReadCluster(call) => call.respond(registry::read().await?),
            Request::ReadSavedRegistry(call) => call.respond(registry::read_saved()?),
            Request::ChangeRegistry(call) => call.respond(Box::pin(registry::change(call.0.clone())).await?),
            Request::Config(call) => call.respond(self.compose()?.config(&call.0).await?),
            Request::Containers(call) => {
                call.respond(containers::list(self.docker()?, call.project.as_ref()).await?)
            }
            Request::OneOffs(call) => {
                call.respond(containers::one_offs(self.docker()?, call.project.as_ref()).await?)
            }
            Request::Inspect(call) => call.respond(self.inspect(&call.container).await?),
            Request::Logs(call) => {
                call.respond(logs::read(self.docker()?, &call.container, call.since_ns, call.tail).await?)
            }
            Request::Choices(call) => call.respond(drains::choices(&call.addresses)?),
            Request::Measure(call) => call.respond(volumes::measure(self.docker()?, &call.names).await?),
            Request::IsMounted(call) => call.respond(volumes::is_mounted(self.docker()?, &call.name).await?),
            Request::KeptCopies(call) => call.respond(kept::find(self.docker()?, &call.names).await?),
            Request::ReadSchedule(call) => {
                let assignment = backups::files::read_assignment(&call.project)?;
                call.respond((assignment, backups::files::read_status(&call.project)))
            }
            Request::ListSnapshots(call) => call.respond(snapshots::list(&call)?),
            Request::CreateRepository(call) => call.respond(snapshots::create_repository(&call)?),
            Request::ReadManifest(call) => call.respond(snapshots::read_manifest(&call)?),
            Request::VerifySnapshot(call) => call.respond(snapshots::verify(&call)?),
            Request::BackUpNow(call) => call.respond(schedules::back_up_now(&call).await?),
            Request::AwaitBackup(call) => {
                call.respond(schedules::await_backup(&call.project, call.attempts, false).await?)
            }
            Request::Heartbeat(call) => call.respond(()),
            Request::RemoveAtEnd(call) => {
                self.one_off = Some(call.name.clone());
                call.respond(())
            }
            Request::SaveScript(call) => {
                let file = self.script.insert(NamedTempFile::with_prefix_in("weft-command-", "/run")?);
                file.write_all(call.0.0.as_bytes())?;
                call.respond(file.path().display().to_string())
            }
            Request::ReadIngress(call) => call.respond(ingress::Files::of_host().settings()?),
            Request::CreateAuthority(call) => call.respond(domains::create_authority(&call).await?),
            Request::DeactivateAccount(call) => {
                call.respond(ingress::authority::deactivate(&call.server, &call.key).await?)
            }
            Request::ReadCertificate(call) => call.respond(domains::read_certificate(&call)?),
            Request::ConfigureIngress(call) => call.respond(domains::configure(&call.0).await?),
            Request::HasOutdatedProxy(call) => {
                call.respond(domains::has_outdated_proxy(self.docker()?).await?)
            }
            Request::SyncRoutes(call) => call.respond(domains::sync(self.docker()?).await?),
            Request::CheckDomains(call) => call.respond(domains::check(self.docker()?, &call).await?),
            Request::ProbeProxy(call) => call.respond(domains::probe(self.docker()?, &call.domains).await?),
            Request::ProbeReplica(call) => call.respond(probes::replica(self.docker()?, &call).await?),
            Request::Unlock(call) => {
                self.project = None;
                call.respond(())
            }
            Request::Lock(call) => {
                call.caller.require_supported_cli()?;
                let directory = Directory::lock(call.project.clone(), &call.holder).await?;
                let drains = Drains::load(&directory)?;
                self.project = Some((directory, drains));

                // An agent that was killed, or has lost its power, could not do this itself.
                self.clean_up().await?;
                call.respond(self.directory()?.history()?)
            }
            Request::Survey(call) => {
                call.respond(survey::run(self.docker()?, self.directory()?, &call).await?)
            }
            Request::SaveHistory(call) => call.respond(self.directory()?.save_history(&call.0)?),
            Request::ConfigOf(call) => {
                let container = self.docker()?.container(&call.container.clone().try_into()?).await?;
                let container = container.context("the container has been removed")?;
                call.respond(self.compose()?.config_of(&container).await?)
            }
            Request::Define(call) => call.respond(self.define(&call).await?),
            Request::Build(call) => {
                call.respond(builds::build(self.docker()?, self.compose()?, self.directory()?, &call).await?)
            }
            Request::EndBuilds(call) => call.respond(self.directory()?.end_builds()?),
            Request::Assemble(call) => {
                let (directory, _) = self.project.as_ref().context("no project is locked")?;
                call.respond(self.transfers.assemble(directory, &call)?)
            }
            Request::KeepBlocks(call) => {
                call.respond(self.transfers.blocks.keep(self.directory()?, &call.sources)?)
            }
            Request::ReadChunk(call) => call.respond(self.transfers.read_chunk().await?),
            Request::WriteChunk(call) => call.respond(self.transfers.write_chunk(call.size, input).await?),
            Request::EndStream(call) => {
                self.transfers.end_stream().await?;
                if let Some(arrival) = self.arrival.take() {
                    arrival.record(self.docker()?, self.directory()?).await?;
                }
                call.respond(())
            }
            Request::Unpack(call) => {
                let (archive, path) = (self.transfers.take_file()?, Path::new(&call.path));
                call.respond(unpack::unpack(self.directory()?, archive, path, &call.provenance, call.fills)?)
            }
            Request::Merge(call) => call.respond(merge::run(self.directory()?, &call.0)?),
            Request::Base(call) => {
                call.respond(Received::load(self.directory()?)?.below(Path::new(&call.path)))
            }
            Request::Link(call) => {
                call.respond(unpack::link(self.directory()?, Path::new(&call.path), Path::new(&call.target))?)
            }
            Request::Pull(call) => {
                let arrival = Arrival::expect(self.docker()?, &call.image).await?;
                images::pull(&call).await?;
                call.respond(arrival.record(self.docker()?, self.directory()?).await?)
            }
            Request::Tag(call) => call.respond(images::tag(self.docker()?, &call.image, &call.tag).await?),
            Request::FindImage(call) => call.respond(images::inspect(self.docker()?, &call.image).await?),
            Request::SharedLayers(call) => {
                call.respond(images::shared_layers(self.docker()?, &call.layers).await?)
            }
            Request::ExportImage(call) => {
                let (name, skipped) = (call.image.clone(), call.skipped);
                self.transfers.outgoing = Some(Chunks::spawn(move |out| export(&name, skipped, out)));
                call.respond(())
            }
            Request::ImportImage(call) => {
                self.arrival = Some(Arrival::expect(self.docker()?, &call.image).await?);
                self.transfers.receive(images::import);
                call.respond(())
            }
            Request::Start(call) => call.respond(self.replicas()?.start(&call).await?),
            Request::Admit(call) => call.respond(self.replicas()?.admit(&call.container).await?),
            Request::Drain(call) => call.respond(self.replicas()?.drain(&call.containers).await?),
            Request::Introduce(call) => {
                call.respond(adoption::introduce(self.docker()?, self.directory()?.project(), &call).await?)
            }
            Request::Stop(call) => call.respond(self.replicas()?.stop_all(&call.containers).await?),
            Request::Remove(call) => call.respond(self.replicas()?.remove(&call.container).await?),
            Request::Halt(call) => call.respond(self.replicas()?.halt(&call.containers).await?),
            Request::Suspend(call) => {
                if self.guard.is_none() {
                    self.guard = Some(Guard::start(self.directory()?)?);
                }
                call.respond(self.replicas()?.suspend(&call.containers, call.is_held).await?)
            }
            Request::Resume(call) => call.respond(self.replicas()?.resume_suspended(&call.containers).await?),
            Request::CheckUnused(call) => {
                self.replicas()?.check_suspended().await?;
                call.respond(volumes::check_unused(self.docker()?, &call).await?)
            }
            Request::Spool(call) => {
                let docker = self.docker.as_ref().context("Docker does not respond")?;
                call.respond(self.spool.fill(docker, &call.parcels).await?)
            }
            Request::ExportData(call) => {
                let docker = self.docker.as_ref().context("Docker does not respond")?;
                self.transfers.outgoing = Some(self.spool.export(docker, &call.0).await?);
                call.respond(())
            }
            Request::ExportDump(call) => {
                self.transfers.outgoing = Some(dumps::export(self.docker()?, &call).await?);
                call.respond(())
            }
            Request::LoadDump(call) => call.respond(dumps::load(self.directory()?, &call)?),
            Request::DeleteDump(call) => call.respond(dumps::delete(self.directory()?, &call.name)?),
            Request::CheckRoom(call) => {
                call.respond(staging::check_room(self.docker()?, &call.parcels).await?)
            }
            Request::ImportData(call) => {
                let fill = staging::begin(self.docker()?, self.directory()?, &call.0).await?;
                self.transfers.receive(fill);
                call.respond(())
            }
            Request::ImportSnapshot(call) => {
                call.respond(snapshots::import(self.docker()?, self.directory()?, &call).await?)
            }
            Request::DeleteKept(call) => call.respond(kept::delete_copy(self.docker()?, &call.0).await?),
            Request::DeleteData(call) => {
                call.respond(kept::delete_data(self.docker()?, self.directory()?, &call.name).await?)
            }
            Request::Assign(call) => {
                call.respond(schedules::assign(self.directory()?.project(), call.assignment.as_ref()).await?)
            }
            Request::CommitData(call) => {
                call.respond(staging::commit(self.directory()?, call.keeps_previous)?)
            }
            Request::DiscardData(call) => {
                self.transfers.abort().await;
                self.spool = Spool::default();
                call.respond(staging::settle(self.docker()?, self.directory()?, &self.warnings).await?)
            }
            Request::EndDrains(call) => call.respond(self.replicas()?.end_drains().await?),
            Request::Clean(call) => {
                call.respond(self.replicas()?.clean(call.keep.clone(), &call.copies).await?)
            }
        }
    }

    /// A command that waits for a replica keeps inspecting it, so this also drives the early health checks.
    async fn inspect(&mut self, id: &str) -> Result<Option<Container>> {
        let container = containers::inspect(self.docker()?, id).await?;
        if let Some(container) = &container
            && self.project.is_some()
        {
            self.early_checks.poll(container);
        }
        Ok(container)
    }

    async fn define(&mut self, call: &Define) -> Result<()> {
        let mut definition = call.definition.clone();
        if call.limits_logs {
            let service = &mut definition.document["services"][&call.service];
            let daemon = match self.log_settings.take() {
                Some(known) => known,
                None => {
                    log_limit::daemon_settings(self.docker()?, self.directory()?.project(), &service["image"])
                        .await
                        .context("cannot read Docker's log settings")?
                }
            };
            log_limit::apply(service, self.log_settings.insert(daemon));
        }

        let saved = self.directory()?.save_definition(&call.service, &call.revision, &definition)?;
        self.compose()?.run(&saved, &["config", "--quiet"]).await.context("Compose rejects the service")
    }
}
