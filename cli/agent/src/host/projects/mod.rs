//! `cli host projects-v1`: the agent that `cli deploy`, `undeploy`, `ps`, `logs` and `exec` run as root on each host.
//! It answers the requests of [`cli_protocol::projects`] until its input ends, and then ends the drains that it has
//! begun. A request that has started runs to completion even if the connection is lost.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `facts` | Describes the host |
//! | `compose` | Runs Compose |
//! | `containers`, `sockets`, `logs` | Inspect containers |
//! | `directory` | Keeps a project's history, definitions and files |
//! | `survey` | Finds the project's data |
//! | `unpack`, `merge` | Create and update the operator's files |
//! | `received`, `beneath` | Record those files, and access them safely |
//! | `images` | Finds, tags and deletes images |
//! | `replicas` | Starts and removes containers |
//! | `drains` | Keeps traffic away from containers |
//! | `registry` | Reads and changes the service registry |

mod beneath;
mod compose;
mod containers;
mod directory;
mod drains;
mod facts;
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod files_tests;
mod images;
mod logs;
mod merge;
mod received;
mod registry;
mod replicas;
mod sockets;
mod survey;
mod unpack;

use std::{
    fs::File,
    io::{self, Read as _, Seek as _, Write as _},
    path::Path,
};

use anyhow::{Context as _, Result, ensure};
use cli_common::exit::Exit;
use cli_protocol::{
    Call as _, decode,
    projects::{CHUNK, requests::Request},
};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _};

use self::{compose::Compose, directory::Directory, drains::Drains, received::Received, replicas::Replicas};
use super::{Input, greet, respond};
use crate::runtime_api::docker::{Docker, SOCKET};

#[derive(Default)]
struct Agent {
    docker: Option<Docker<'static>>,
    compose: Option<Compose>,
    /// The project that this connection has locked.
    project: Option<(Directory, Drains)>,
    /// An anonymous file that holds an archive or an image on its way to or from the operator.
    transfer: Option<File>,
    /// The bytes that follow the next response.
    payload: Vec<u8>,
}

pub(super) async fn serve() -> Result<Exit> {
    let mut agent = Agent::default();
    let served = agent.serve().await;
    if agent.project.is_some() {
        let ended = agent.directory()?.end_builds();
        agent.replicas()?.end_drains().await.and(ended)?;
    }
    served.map(|()| Exit::Success)
}

impl Agent {
    async fn serve(&mut self) -> Result<()> {
        let mut input = greet()?;
        let mut line = String::new();
        while input.read_line(&mut line).await? > 0 {
            // serde's message is omitted, because it may quote a secret.
            respond(match decode(&line).ok().context("the request is invalid") {
                Ok(request) => Box::pin(self.handle(request, &mut input)).await,
                Err(error) => Err(error),
            })?;

            let mut out = io::stdout();
            out.write_all(&std::mem::take(&mut self.payload))?;
            out.flush()?;
            line.clear();
        }
        Ok(())
    }

    fn docker(&self) -> Result<&Docker<'static>> {
        self.docker.as_ref().context("Docker does not respond")
    }

    fn compose(&self) -> Result<Compose> {
        self.compose.context(compose::MISSING)
    }

    fn directory(&self) -> Result<&Directory> {
        Ok(&self.project.as_ref().context("no project is locked")?.0)
    }

    fn replicas(&mut self) -> Result<Replicas<'_>> {
        let (directory, drains) = self.project.as_mut().context("no project is locked")?;
        let docker = self.docker.as_ref().context("Docker does not respond")?;
        Ok(Replicas { docker, compose: self.compose, directory, drains })
    }

    /// Returns the transfer file, ready to be read from its beginning.
    fn take_transfer(&mut self) -> Result<File> {
        let mut file = self.transfer.take().context("nothing was uploaded")?;
        file.rewind()?;
        Ok(file)
    }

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
            Request::ChangeRegistry(call) => call.respond(Box::pin(registry::change(call.0.clone())).await?),
            Request::Config(call) => call.respond(self.compose()?.config(&call.0).await?),
            Request::Containers(call) => {
                call.respond(containers::list(self.docker()?, call.project.as_ref()).await?)
            }
            Request::Inspect(call) => {
                call.respond(containers::inspect(self.docker()?, &call.container).await?)
            }
            Request::Logs(call) => {
                call.respond(logs::read(self.docker()?, &call.container, call.since_ns, call.tail).await?)
            }
            Request::Lock(call) => {
                let directory = Directory::lock(call.project.clone()).await?;
                let drains = Drains::load(&directory)?;
                self.project = Some((directory, drains));

                // An agent that was killed, or has lost its power, could not end its builds and drains.
                self.directory()?.end_builds()?;
                self.replicas()?.end_drains().await?;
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
            Request::Define(call) => {
                let saved =
                    self.directory()?.save_definition(&call.service, &call.revision, &call.definition)?;
                let checked = self.compose()?.run(&saved, &["config", "--quiet"]).await;
                call.respond(checked.context("Compose rejects the service")?)
            }
            Request::Build(call) => {
                let saved = self.directory()?.save_temporary(call.definition.clone())?;
                let arguments: &[&str] = if call.pulls { &["build", "--pull"] } else { &["build"] };
                call.respond(self.compose()?.run(&saved, arguments).await?)
            }
            Request::EndBuilds(call) => call.respond(self.directory()?.end_builds()?),
            Request::Upload(call) => call.respond(self.upload(call.size, call.is_first, input).await?),
            Request::Download(call) => {
                let file = self.transfer.as_mut().context("no image was saved")?;
                call.respond(file.take(CHUNK).read_to_end(&mut self.payload)? as u64)
            }
            Request::Unpack(call) => {
                let (archive, path) = (self.take_transfer()?, Path::new(&call.path));
                call.respond(unpack::unpack(self.directory()?, archive, path, &call.provenance, call.fills)?)
            }
            Request::Merge(call) => call.respond(merge::run(self.directory()?, &call.0)?),
            Request::Base(call) => {
                call.respond(Received::load(self.directory()?)?.below(Path::new(&call.path)))
            }
            Request::Link(call) => {
                call.respond(unpack::link(self.directory()?, Path::new(&call.path), Path::new(&call.target))?)
            }
            Request::Pull(call) => call.respond(images::pull(&call.image, call.platform.as_deref()).await?),
            Request::Tag(call) => call.respond(images::tag(self.docker()?, &call.image, &call.tag).await?),
            Request::SaveImage(call) => {
                let mut file = directory::transfer_file()?;
                images::save(&call.image, file.try_clone()?).await?;
                file.rewind()?;
                self.transfer = Some(file);
                call.respond(())
            }
            Request::LoadImage(call) => call.respond(images::load(self.take_transfer()?).await?),
            Request::Start(call) => call.respond(self.replicas()?.start(&call).await?),
            Request::Admit(call) => call.respond(self.replicas()?.admit(&call.container).await?),
            Request::Drain(call) => call.respond(self.replicas()?.drain(&call.containers).await?),
            Request::Remove(call) => call.respond(self.replicas()?.remove(&call.container).await?),
            Request::EndDrains(call) => call.respond(self.replicas()?.end_drains().await?),
            Request::Clean(call) => {
                call.respond(self.replicas()?.clean(call.keep.clone(), &call.copies).await?)
            }
        }
    }

    async fn upload(&mut self, size: u64, is_first: bool, input: &mut Input) -> Result<()> {
        // Read the payload first, so that the next request is found even if the write fails.
        ensure!(size <= CHUNK, "the payload is too large");
        let mut payload = vec![0; usize::try_from(size)?];
        input.read_exact(&mut payload).await?;

        if is_first {
            self.transfer = Some(directory::transfer_file()?);
        }
        let file = self.transfer.as_mut().context("the upload has not begun")?;
        file.write_all(&payload).context("cannot store the upload")
    }
}
