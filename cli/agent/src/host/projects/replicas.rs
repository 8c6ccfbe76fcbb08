//! Starts and removes the containers of the locked project.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    fs,
};

use anyhow::{Context as _, Result, ensure};
use cli_common::json::items;
use cli_protocol::projects::{
    Container, Definition, Hold, Launch, REVISION_LABEL, State, release::Revision, requests::Start,
};
use futures_util::future::join_all;
use overlay_api::{containers::engine::FullId, domains::INGRESS};
use serde_json::{Value, json};

use super::{
    addresses, adoption,
    blocks::BlockCache,
    builds,
    compose::{self, Compose},
    containers,
    directory::{Directory, SavedDefinition},
    domains,
    drains::Drains,
    hooks, images,
    owned::Owned,
    received,
};
use crate::{network::fixed_addresses, runtime_api::docker::Docker};

/// The keys on which Compose acts when it starts a container. Without them, one request to Docker does the
/// same as another run of Compose.
const STARTED_BY_COMPOSE: [&str; 4] = ["configs", "secrets", "pre_start", "post_start"];

pub(super) struct Replicas<'a> {
    pub(super) docker: &'a Docker<'static>,
    pub(super) compose: Option<Compose>,
    pub(super) directory: &'a Directory,
    pub(super) drains: &'a mut Drains,
    /// The messages for the operator about failures that do not stop the request.
    pub(super) warnings: &'a RefCell<Vec<String>>,
}

impl Replicas<'_> {
    async fn of_service(&self, service: &str) -> Result<Vec<Container>> {
        containers::of_service(self.docker, self.directory.project(), service).await
    }

    /// Starts replicas, and returns their IDs. They are created first, so that they can be drained before
    /// they run.
    pub(super) async fn start(&mut self, call: &Start) -> Result<Vec<String>> {
        let Start { ref service, ref revision, ref launch, hold, mut volumes } = call.clone();
        let before = self.of_service(service).await?;
        let (count, mut mode) = match launch {
            Launch::Add(count) => (before.len() + *count as usize, "--no-recreate"),
            Launch::Recreate(count) => (*count as usize, "--force-recreate"),
            Launch::Resume(id) => return self.resume(service, revision, id, hold).await,
        };

        let compose = self.compose.with_context(compose::missing)?;
        let mut definition = self.directory.definition(service, revision)?;
        if matches!(launch, Launch::Add(1) | Launch::Recreate(1)) {
            definition =
                addresses::add_to_definition(self.docker, self.directory, service, definition).await?;
        }
        let scale = format!("--scale={service}={count}");

        // Compose stops the containers that it recreates, but without their hooks.
        if matches!(launch, Launch::Recreate(_)) {
            for container in before.iter().filter(|container| container.is_running()) {
                self.run_hooks(container, "pre_stop").await;
            }
        }

        // Compose itself hands the anonymous volumes of a container to its successor.
        let attached: Vec<&String> =
            before.iter().flat_map(|container| container.anonymous_volumes.values()).collect();
        volumes.retain(|volumes| volumes.values().any(|volume| !attached.contains(&volume)));
        let numbers = match launch {
            Launch::Recreate(1) => 1..2,
            Launch::Add(_) => before.len() + 1..count + 1,
            // Compose would recreate all replicas with the same volumes.
            Launch::Recreate(_) | Launch::Resume(_) => 0..0,
        };
        for (number, volumes) in numbers.zip(&volumes) {
            let definition = self.directory.save_temporary(with_volumes(&definition, service, volumes)?)?;
            let scale = format!("--scale={service}={number}");
            compose
                .run(
                    &definition,
                    &["up", "--no-start", "--no-deps", "--no-build", mode, &scale, "--", service],
                )
                .await?;
            mode = "--no-recreate";
        }
        compose
            .run(&definition, &["up", "--no-start", "--no-deps", "--no-build", mode, &scale, "--", service])
            .await?;

        let mut created = self.of_service(service).await?;
        created.retain(|container| before.iter().all(|old| old.id != container.id));
        let ids: Vec<String> = created.into_iter().map(|container| container.id).collect();
        ensure!(!ids.is_empty(), "Compose has created no container");
        self.hold(&ids, hold).await?;
        self.fix_addresses(service, revision, &ids).await?;

        let settings = self.directory.settings(service, revision);
        if STARTED_BY_COMPOSE.iter().any(|key| items(&settings[key]).next().is_some()) {
            let up = ["up", "--detach", "--no-deps", "--no-build", "--no-recreate", &scale, "--", service];
            compose.run(&definition, &up).await?;
        } else {
            for id in &ids {
                self.docker.post_and_wait(&format!("containers/{id}/start"), None).await.context("Docker")?;
            }
        }
        if matches!(launch, Launch::Recreate(_)) {
            let replaced: Vec<String> = before.into_iter().map(|container| container.id).collect();
            self.drains.end(self.directory, &replaced).await?;
        }
        Ok(ids)
    }

    async fn resume(
        &mut self,
        service: &str,
        revision: &Revision,
        id: &str,
        hold: Hold,
    ) -> Result<Vec<String>> {
        let path = format!("containers/{}", FullId::try_from(id.to_owned())?.as_str());
        let ids = vec![id.to_owned()];
        self.hold(&ids, hold).await?;
        self.fix_addresses(service, revision, &ids).await?;

        // `cli stop` and a move of the service's data turn its restart policy off.
        if let Some(policy) = restart_policy(&self.directory.settings(service, revision)) {
            self.docker.post(&format!("{path}/update"), Some(&json!({"RestartPolicy": policy}))).await?;
        }
        self.start_again(id).await?;
        Ok(ids)
    }

    async fn fix_addresses(&self, service: &str, revision: &Revision, ids: &[String]) -> Result<()> {
        let settings = self.directory.settings(service, revision);
        if addresses::has_own_mac(&settings) || addresses::has_own_address(&settings) {
            return Ok(());
        }

        let owner = format!("{service}.{}", self.directory.project());
        for id in ids {
            fixed_addresses::assign(self.docker, id, &owner).await.context("cannot assign an address")?;
        }
        Ok(())
    }

    async fn hold(&mut self, ids: &[String], hold: Hold) -> Result<()> {
        if hold == Hold::None {
            return Ok(());
        }
        self.drains.begin(self.directory, ids, hold).await
    }

    pub(super) async fn admit(&mut self, id: &str) -> Result<()> {
        self.drains.end(self.directory, &[id.to_owned()]).await?;
        self.drains.wait_until_published(self.docker, id, false).await
    }

    pub(super) async fn drain(&mut self, ids: &[String]) -> Result<()> {
        self.drains.begin(self.directory, ids, Hold::Keep).await?;
        for id in ids {
            self.drains.wait_until_published(self.docker, id, true).await?;
        }
        Ok(())
    }

    pub(super) async fn stop_all(&self, ids: &[String]) -> Result<()> {
        join_all(ids.iter().map(|id| self.stop(id)))
            .await
            .into_iter()
            .try_for_each(|stopped| stopped.map(drop))
    }

    /// Stops a container, and returns its name, unless it is gone.
    async fn stop(&self, id: &str) -> Result<Option<String>> {
        let Some(container) = containers::inspect(self.docker, id).await? else { return Ok(None) };
        if container.is_running() {
            self.run_hooks(&container, "pre_stop").await;
        }
        if container.state == State::Paused {
            self.docker.post(&format!("containers/{id}/unpause"), None).await?;
        }

        let stopped = self.docker.post_and_wait(&format!("containers/{id}/stop"), None).await;
        stopped.with_context(|| format!("cannot stop {}: Docker", container.name))?;
        Ok(Some(container.name))
    }

    pub(super) async fn remove(&mut self, id: &str) -> Result<()> {
        if let Some(name) = self.stop(id).await? {
            self.docker.remove(id).await.with_context(|| format!("cannot remove {name}: Docker"))?;
        }
        self.drains.end(self.directory, &[id.to_owned()]).await
    }

    pub(super) async fn start_again(&self, id: &str) -> Result<()> {
        let container = containers::inspect(self.docker, id).await?;
        self.docker.post_and_wait(&format!("containers/{id}/start"), None).await.context("Docker")?;
        if let Some(container) = container.filter(|container| !container.is_running()) {
            self.run_hooks(&container, "post_start").await;
        }
        Ok(())
    }

    async fn run_hooks(&self, container: &Container, kind: &str) {
        let settings = self.directory.settings(&container.service, &container.revision);
        let warnings = hooks::run(self.docker, &settings, kind, &container.id, &container.name).await;
        self.warnings.borrow_mut().extend(warnings);
    }

    /// Removes the additional replicas that were never found ready, and gives all others their traffic back.
    pub(super) async fn end_drains(&mut self) -> Result<()> {
        for (id, hold) in self.drains.all() {
            if hold == Hold::Discard {
                self.remove(&id).await?;
            } else {
                self.drains.end(self.directory, &[id]).await?;
            }
        }
        Ok(())
    }

    pub(super) async fn clean(
        &self,
        mut keep: BTreeSet<(String, Revision)>,
        copies: &BTreeSet<String>,
    ) -> Result<()> {
        let project = self.directory.project();
        let containers = containers::list(self.docker, Some(project)).await?;
        adoption::clean(self.docker, project, &containers).await?;
        if containers.is_empty() && project.as_str() == INGRESS {
            domains::retire().await?;
        }
        if containers.is_empty() {
            let filter = containers::project_filter(Some(project));
            self.docker.post(&format!("networks/prune?{filter}"), None).await?;
        }

        keep.extend(containers.into_iter().map(|container| (container.service, container.revision)));
        // The containers of `cli run` are no replicas, but need their files too.
        for running in self.docker.containers(&containers::project_filter(Some(project))).await? {
            let label = |name| running.label(name).map(str::to_owned);
            keep.extend(label("com.docker.compose.service").zip(label(REVISION_LABEL).map(Revision::from)));
        }
        let definitions = self.directory.clean_revisions(&keep)?;
        received::clean_copies(self.directory, &definitions, copies)?;
        images::clean(self.docker, project, &definitions).await?;

        let mut cache_limit = builds::MAX_CACHE_BYTES;
        if keep.is_empty() {
            BlockCache::default().keep(self.directory, &BTreeSet::new())?;
            cache_limit = 0;
        }

        let mut owned = Owned::load(self.directory)?;
        owned.delete_unused(self.docker, &keep.iter().map(|(service, _)| service).collect()).await?;
        builds::trim_cache(self.docker, &mut owned, cache_limit).await?;
        owned.save(self.directory)
    }
}

/// Returns the restart policy of a service in the form of Docker's API.
fn restart_policy(settings: &Value) -> Option<Value> {
    let long = &settings["deploy"]["restart_policy"];
    // Compose ignores `restart` even if the long form has no condition.
    let text = if long.is_object() { long["condition"].as_str()? } else { settings["restart"].as_str()? };
    let (name, retries) = text.split_once(':').unwrap_or((text, "0"));
    let name = match name {
        "none" => "no",
        "any" => "always",
        other => other,
    };
    Some(json!({"Name": name, "MaximumRetryCount": long["max_attempts"].as_u64().or(retries.parse().ok())}))
}

/// Returns a definition that mounts existing volumes, by their targets, in place of new anonymous ones.
fn with_volumes(
    saved: &SavedDefinition,
    service: &str,
    volumes: &BTreeMap<String, String>,
) -> Result<Definition> {
    let mut document: Value = serde_json::from_slice(&fs::read(&saved.file)?)?;
    let mut mounts: Vec<Value> = items(&document["services"][service]["volumes"]).cloned().collect();

    for (target, name) in volumes {
        let target = target.replace('$', "$$");
        mounts.retain(|mount| mount["target"].as_str().map(|own| own.trim_end_matches('/')) != Some(&target));
        mounts.push(json!({"type": "volume", "source": name, "target": target}));
        document["volumes"][name] = json!({"name": name, "external": true});
    }

    document["services"][service]["volumes"] = mounts.into();
    Ok(Definition { document, variables: saved.variables.clone() })
}
