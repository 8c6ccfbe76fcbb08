//! `cli host projects-v1`: the agent that `cli deploy`, `undeploy`, `ps`, `logs` and `exec` run as root on each host.
//! It answers the requests of [`cli_deploy::protocol`] until its input ends, and then ends the drains that it has
//! begun. A request that has started runs to completion even if the connection is lost.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `facts` | Describes the host |
//! | `compose` | Runs Compose and Docker's command line |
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
use cli_deploy::protocol::{CHUNK, Request};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _};

use self::{compose::Compose, directory::Directory, drains::Drains, received::Received, replicas::Replicas};
use super::{Input, greet, json, respond};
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
            respond(match serde_json::from_str(&line).ok().context("the request is invalid") {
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
            Request::Describe => {
                let (docker, compose) = tokio::join!(Docker::connect(Path::new(SOCKET)), Compose::find());
                let facts = facts::describe(&docker, &compose).await;
                self.docker = docker.ok();
                self.compose = compose.ok();
                json(facts)
            }
            Request::ReadCluster => json(registry::read().await?),
            Request::ChangeRegistry(change) => json(Box::pin(registry::change(change)).await?),
            Request::Config(config) => json(self.compose()?.config(&config).await?),
            Request::Containers { project } => {
                json(containers::list(self.docker()?, project.as_ref()).await?)
            }
            Request::Inspect { container } => json(containers::inspect(self.docker()?, &container).await?),
            Request::Logs { container, since_ns, tail } => {
                json(logs::read(self.docker()?, &container, since_ns, tail).await?)
            }
            Request::Lock { project } => {
                let directory = Directory::lock(project).await?;
                let drains = Drains::load(&directory)?;
                self.project = Some((directory, drains));

                // An agent that was killed, or has lost its power, could not end its builds and drains.
                self.directory()?.end_builds()?;
                self.replicas()?.end_drains().await?;
                json(self.directory()?.history()?)
            }
            Request::Survey { images, data } => {
                json(survey::run(self.docker()?, self.directory()?, images, data).await?)
            }
            Request::SaveHistory(history) => json(self.directory()?.save_history(&history)?),
            Request::ConfigOf { container } => {
                let labels = containers::labels(self.docker()?, &container).await?;
                json(self.compose()?.config_of(&labels).await?)
            }
            Request::Define { service, revision, definition } => {
                let saved = self.directory()?.save_definition(&service, &revision, &definition)?;
                json(
                    self.compose()?
                        .run(&saved, &["config", "--quiet"])
                        .await
                        .context("Compose rejects the service")?,
                )
            }
            Request::Build { definition, pulls } => {
                let saved = self.directory()?.save_temporary(definition)?;
                json(
                    self.compose()?
                        .run(&saved, if pulls { &["build", "--pull"] } else { &["build"] })
                        .await?,
                )
            }
            Request::EndBuilds => json(self.directory()?.end_builds()?),
            Request::Upload { size, is_first } => json(self.upload(size, is_first, input).await?),
            Request::Download => {
                let file = self.transfer.as_mut().context("no image was saved")?;
                json(file.take(CHUNK).read_to_end(&mut self.payload)?)
            }
            Request::Unpack { path, provenance, fills } => {
                let archive = self.take_transfer()?;
                json(unpack::unpack(self.directory()?, archive, Path::new(&path), &provenance, fills)?)
            }
            Request::Merge(request) => json(merge::run(self.directory()?, &request)?),
            Request::Base { path } => json(Received::load(self.directory()?)?.below(Path::new(&path))),
            Request::Link { path, target } => {
                json(unpack::link(self.directory()?, Path::new(&path), Path::new(&target))?)
            }
            Request::Pull { image, platform } => json(images::pull(&image, platform.as_deref()).await?),
            Request::Tag { image, tag } => json(images::tag(self.docker()?, &image, &tag).await?),
            Request::SaveImage { image } => {
                let mut file = directory::transfer_file()?;
                images::save(&image, file.try_clone()?).await?;
                file.rewind()?;
                self.transfer = Some(file);
                json(())
            }
            Request::LoadImage => json(images::load(self.take_transfer()?).await?),
            Request::Start { service, revision, launch, hold, volumes } => {
                json(self.replicas()?.start(&service, &revision, &launch, hold, volumes).await?)
            }
            Request::Admit { container } => json(self.replicas()?.admit(&container).await?),
            Request::Drain { containers } => json(self.replicas()?.drain(&containers).await?),
            Request::Remove { container } => json(self.replicas()?.remove(&container).await?),
            Request::EndDrains => json(self.replicas()?.end_drains().await?),
            Request::Clean { keep, copies } => json(self.replicas()?.clean(keep, &copies).await?),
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
