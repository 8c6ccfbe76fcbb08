//! Stops the users of some data in the order of their dependencies, and starts them again.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use anyhow::{Result, bail};
use cli_common::section::english_list;
use cli_protocol::projects::{Container, SILENCE_TIMEOUT, State, release::Release, requests};
use futures_util::future::join_all;
use overlay_api::containers::Health;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use crate::{
    cluster::{Agent, Agents, all},
    planning::{World, item::Item},
};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const RECOVERY_INTERVAL: Duration = Duration::from_secs(5);
const RECOVERY_ATTEMPTS: u32 = 120;

/// Containers with their hosts. Each layer depends only on earlier ones.
#[derive(Clone, Default)]
pub(crate) struct Users {
    layers: Vec<Vec<(String, Container)>>,
    release: Release,
}

/// Runs `work`, and keeps the hosts that have no part in it from ending their suspensions.
pub(crate) async fn with_heartbeats<T>(agents: &impl Agents, work: impl Future<Output = T>) -> T {
    let (running, ended) = watch::channel(());
    let heartbeats = agents.agents().map(async |agent| {
        while timeout(SILENCE_TIMEOUT / 9, ended.clone().changed()).await.is_err() {
            // The work notices a lost connection itself.
            let _ = agent.request(requests::Heartbeat).await;
        }
    });
    let work = async {
        let result = Box::pin(work).await;
        drop(running);
        result
    };
    tokio::join!(work, join_all(heartbeats)).0
}

/// Calls `request` for all hosts of a layer at once, each with the IDs of its containers.
async fn on_hosts<T>(
    agents: &impl Agents,
    layer: &[(String, Container)],
    request: impl AsyncFn(&Agent, Vec<String>) -> Result<T>,
) -> Result<Vec<T>> {
    let mut ids: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for (host, container) in layer {
        ids.entry(host).or_default().push(container.id.clone());
    }
    all(ids.into_iter().map(async |(host, ids)| request(agents.agent(host)?, ids).await)).await
}

impl Users {
    pub(crate) fn new<'a>(
        containers: impl IntoIterator<Item = (&'a String, &'a Container)>,
        world: &World,
    ) -> Self {
        let release = world.current.clone().unwrap_or_default();
        let order = release.layers();
        let mut layers: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (host, container) in containers {
            let position = order.iter().position(|layer| layer.contains(&container.service.as_str()));
            layers
                .entry((position, !container.joins.is_empty()))
                .or_default()
                .push((host.clone(), container.clone()));
        }
        Self { layers: layers.into_values().collect(), release }
    }

    pub(crate) fn only(&self, selects: impl Fn(&str, &Container) -> bool) -> Self {
        let mut selected = self.clone();
        for layer in &mut selected.layers {
            layer.retain(|(host, container)| selects(host, container));
        }
        selected
    }

    pub(crate) fn active(&self) -> Self {
        self.only(|_, container| container.is_active())
    }

    pub(crate) fn services(&self) -> BTreeSet<String> {
        self.layers.iter().flatten().map(|(_, container)| container.service.clone()).collect()
    }

    /// Fails if any other container uses the items, or if a suspended one has run.
    pub(crate) async fn check_others(
        &self,
        agents: &impl Agents,
        items: &[Item],
        allows_readers: bool,
    ) -> Result<()> {
        let except: Vec<String> =
            self.layers.iter().flatten().map(|(_, container)| container.id.clone()).collect();
        let checks = agents.agents().map(|agent| {
            let names =
                items.iter().filter(|item| item.host == agent.host()).map(|item| item.name.clone()).collect();
            agent.request(requests::CheckUnused { names, allows_readers, except: except.clone() })
        });
        all(checks).await.map(drop)
    }

    pub(crate) async fn suspend(&self, agents: &impl Agents, is_held: bool) -> Result<()> {
        for layer in self.layers.iter().rev() {
            on_hosts(agents, layer, async |agent, containers| {
                agent.request(requests::Suspend { containers, is_held }).await
            })
            .await?;
        }

        if !is_held && !self.services().is_empty() {
            agents.screen().step(&format!("stopped {}", english_list(self.services())));
        }
        Ok(())
    }

    pub(crate) async fn halt(&self, agents: &impl Agents) -> Result<()> {
        for layer in self.layers.iter().rev() {
            on_hosts(agents, layer, async |agent, containers| {
                agent.request(requests::Halt { containers }).await
            })
            .await?;
        }
        Ok(())
    }

    /// Starts those that are suspended, and returns them. A failure does not keep the others from starting.
    pub(crate) async fn resume(&self, agents: &impl Agents) -> Result<Self> {
        let mut results = Vec::new();
        for layer in &self.layers {
            results.push(
                on_hosts(agents, layer, async |agent, containers| {
                    agent.request(requests::Resume { containers }).await
                })
                .await,
            );
            for (host, container) in layer.iter().filter(|(_, container)| self.is_awaited(&container.service))
            {
                // `verify` reports the outcome.
                let _ = settled(agents, host, container).await;
            }
        }

        let ids = results.into_iter().collect::<Result<Vec<_>>>()?.concat().concat();
        let resumed = self.only(|_, container| ids.contains(&container.id));
        if !ids.is_empty() {
            agents.screen().step(&format!("started {} again", english_list(resumed.services())));
        }
        Ok(resumed)
    }

    /// Returns whether another one of the containers may start only when this service is healthy.
    fn is_awaited(&self, name: &str) -> bool {
        let needs = |other: &String| self.release.services.get(other)?.depends_on.get(name);
        self.services().iter().filter_map(needs).any(|dependency| dependency.must_be_healthy)
    }

    /// Works like [`Self::verify`], but waits, and starts again those that exit. A service that they need may
    /// still be stopped for the backup of another host.
    pub(crate) async fn recover(&self, agents: &impl Agents) -> Result<()> {
        for _ in 0..RECOVERY_ATTEMPTS {
            // A program may need a moment to find that its database is down.
            sleep(RECOVERY_INTERVAL).await;
            if self.verify(agents).await.is_ok() {
                return Ok(());
            }

            let mut ids = BTreeSet::new();
            for (host, container) in self.layers.iter().flatten() {
                let now = settled(agents, host, container).await?;
                ids.extend(now.filter(|now| now.state == State::Exited).map(|now| now.id));
            }
            let exited = self.only(|_, container| ids.contains(&container.id));
            exited.suspend(agents, false).await?;
            exited.resume(agents).await?;
        }
        self.verify(agents).await
    }

    /// Fails unless all containers run, and pass their health checks.
    pub(crate) async fn verify(&self, agents: &impl Agents) -> Result<()> {
        for (host, container) in self.layers.iter().flatten() {
            if !settled(agents, host, container).await?.is_some_and(|now| now.is_ready()) {
                bail!(
                    "{host}: {} does not work after its restart: see `cli logs {}.{}`",
                    container.name,
                    container.service,
                    container.project
                );
            }
        }
        Ok(())
    }
}

/// Waits for the first verdict of a container's health check.
async fn settled(agents: &impl Agents, host: &str, container: &Container) -> Result<Option<Container>> {
    loop {
        let now = agents.agent(host)?.request(requests::Inspect { container: container.id.clone() }).await?;
        if now.as_ref().is_none_or(|now| !now.is_running() || now.health != Health::Starting) {
            return Ok(now);
        }

        agents.screen().progress(&format!("{host}: {}: waiting for its health check", container.name));
        sleep(POLL_INTERVAL).await;
    }
}
