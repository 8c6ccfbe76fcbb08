//! Keeps traffic away from this host's containers, through the record that `cli drain` writes too.
//!
//! Each drain is noted in a file before it reaches the store. The agent can therefore end its own drains when
//! the operator disappears, or on its next start, and leaves those of `cli drain` alone.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    net::IpAddr,
    path::Path,
};

use anyhow::{Context as _, Result, ensure};
use cli_common::connect::own_cluster::own_prefix;
use cli_protocol::{
    cluster::files::SUBNET_ENV,
    projects::{Choices, Hold},
};
use overlay::exports::host::balanced_replicas;
use overlay_api::{
    config::DEFAULT_DISCOVERY_SOCKET,
    containers::{Text, engine::FullId},
    dns::{
        drain::{self, Drain},
        records,
    },
    published,
    wire::{dns::REPLICA_LOOKUPS_FILE, env::Previous, lease::LeaseName},
};
use overlay_types::Family;
use tokio::time::{Instant, sleep};

use super::{
    containers,
    directory::Directory,
    registry::{POLL_INTERVAL, PUBLISH_TIMEOUT, connect, with_timeout},
};
use crate::runtime_api::docker::Docker;

const FILE: &str = "drains.json";

/// The containers that the agent has drained, by their IDs.
pub(super) struct Drains(BTreeMap<String, Hold>);

fn short_id(id: &str) -> Result<Text> {
    Ok(Text::lossy(FullId::try_from(id.to_owned())?.short()))
}

fn own_lease() -> Result<LeaseName> {
    let text = fs::read_to_string(SUBNET_ENV).unwrap_or_default();
    let subnet = |family| Previous::parse_family(family, &text).subnet;
    let ipv4 = subnet(Family::V4).context("overlayd has no subnet: see `cli health`")?;
    Ok(LeaseName::new(ipv4, subnet(Family::V6)))
}

async fn change(change: impl Fn(&mut Drain)) -> Result<()> {
    let (store, lease) = (connect().await?, own_lease()?);
    with_timeout(published::change_drain(&store, own_prefix(), &lease, change)).await
}

/// Reports whether this host's clients can still choose the replicas with these addresses.
pub(super) fn choices(addresses: &BTreeSet<IpAddr>) -> Result<Choices> {
    let balanced = balanced_replicas().context("cannot read the load balancer's rules")?;
    let has_lookups = Path::new(SUBNET_ENV).with_file_name(REPLICA_LOOKUPS_FILE).exists();
    Ok(Choices {
        balanced: balanced.into_iter().filter(|address| addresses.contains(address)).collect(),
        may_be_cached: has_lookups || Path::new(DEFAULT_DISCOVERY_SOCKET).exists(),
    })
}

impl Drains {
    pub(super) fn load(directory: &Directory) -> Result<Self> {
        directory.read(FILE).map(Self)
    }

    pub(super) fn all(&self) -> BTreeMap<String, Hold> {
        self.0.clone()
    }

    pub(super) async fn begin(&mut self, directory: &Directory, ids: &[String], hold: Hold) -> Result<()> {
        let short_ids: Vec<Text> = ids.iter().map(|id| short_id(id)).collect::<Result<_>>()?;
        for id in ids {
            self.0.entry(id.clone()).or_insert(hold);
        }
        directory.write(FILE, &self.0)?;

        change(|drain| drain.containers.extend(short_ids.iter().cloned()))
            .await
            .context("cannot drain a container")
    }

    pub(super) async fn end(&mut self, directory: &Directory, ids: &[String]) -> Result<()> {
        let own: Vec<Text> =
            ids.iter().filter(|id| self.0.contains_key(*id)).map(|id| short_id(id)).collect::<Result<_>>()?;
        if own.is_empty() {
            return Ok(());
        }

        change(|drain| drain.containers.retain(|id| !own.contains(id)))
            .await
            .context("cannot end a drain")?;
        self.0.retain(|id, _| !ids.contains(id));
        directory.write(FILE, &self.0)
    }

    /// Waits until the store lists a container as drained, or else as ready. Other hosts follow that record.
    pub(super) async fn wait_until_published(
        &self,
        docker: &Docker<'_>,
        id: &str,
        is_drained: bool,
    ) -> Result<()> {
        let (store, lease) = (connect().await?, own_lease()?);
        let dir = format!("{}{lease}/", records::dir(own_prefix()));
        let short = short_id(id)?;

        let deadline = Instant::now() + PUBLISH_TIMEOUT;
        loop {
            let (own, _) = with_timeout(published::list(&store, &dir)).await?;
            let mut own = own.iter().map(|(key, value)| (format!("{lease}/{key}"), value));
            let is_host_drained = own
                .clone()
                .any(|(key, value)| drain::host_of(&key).is_some() && Drain::parse(value).host.is_some());
            let record = own.find_map(|(key, value)| {
                records::container(&key, value).filter(|(_, container)| container.id == short)
            });

            let is_published = record.is_some_and(|(_, container)| {
                if is_drained {
                    container.condition.is_withdrawn
                } else {
                    container.condition.is_ready() || is_host_drained
                }
            });
            // A container that has stopped gets no traffic, and its caller finds out about it.
            if is_published
                || containers::inspect(docker, id).await?.is_none_or(|container| !container.is_running())
            {
                return Ok(());
            }

            let state = if is_drained { "drained" } else { "ready" };
            ensure!(
                Instant::now() < deadline,
                "overlayd has not published the container {short} as {state}: see `cli health`"
            );
            sleep(POLL_INTERVAL).await;
        }
    }
}
