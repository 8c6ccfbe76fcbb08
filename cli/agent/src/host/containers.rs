//! Preserves this host's containers when `cli cluster` restarts Docker. It withdraws their DNS records
//! beforehand, starts the containers again afterwards, and reports those that do not return to their previous
//! state. When the host leaves its cluster, the containers that need isolation stay stopped instead.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    net::Ipv4Addr,
    path::Path,
    time::Duration,
};

use anyhow::{Context as _, Result};
use cli_common::output::with_causes;
use cli_protocol::cluster::{wire, wire::RestartOutcome};
use futures_util::future::join_all;
use overlay_api::{
    config::DEFAULT_CONTAINER_LIST,
    containers::{ALLOW, INTERNAL, file::leaving_file, inspect::InspectedContainer},
};
use serde_json::json;
use tokio::time::sleep;

use crate::{
    network,
    runtime_api::docker::{Docker, SOCKET},
};

/// The time for a DNS withdrawal to reach other hosts and for client caches to expire. `weft-drain.service`
/// waits equally long.
const DNS_PROPAGATION_DELAY: Duration = Duration::from_secs(3);
/// How many times the containers are polled after a restart. Some keep restarting until their database is
/// available again.
const MAX_POLLS: u32 = 30;
const POLL_INTERVAL: Duration = Duration::from_secs(1);

async fn connect() -> Result<Docker<'static>> {
    Docker::connect(Path::new(SOCKET)).await
}

/// Makes DNS prefer containers on other hosts, until [`restore_dns_records`] is called or
/// `weft-containers.service` stops.
pub(super) async fn withdraw_dns_records() -> Result<()> {
    let list = Path::new(DEFAULT_CONTAINER_LIST);
    let leaving = leaving_file(list);
    if !leaving.exists() && fs::read_to_string(list).is_ok_and(|json| json.contains("\"addresses\"")) {
        fs::write(&leaving, "").with_context(|| leaving.display().to_string())?;
        sleep(DNS_PROPAGATION_DELAY).await;
    }
    Ok(())
}

pub(super) fn restore_dns_records() {
    let _ = fs::remove_file(leaving_file(Path::new(DEFAULT_CONTAINER_LIST)));
}

/// Returns whether overlayd enforces a label of the container, or of that one of `all` whose network it has
/// joined.
fn needs_isolation(container: &InspectedContainer, all: &[InspectedContainer]) -> bool {
    let mode = container.host_config.as_ref().and_then(|config| config.network_mode.as_deref());
    let joined = mode.and_then(|mode| mode.strip_prefix("container:"));
    let owner = joined.and_then(|id| all.iter().find(|other| other.id.as_str() == id));
    has_enforced_label(container) || owner.is_some_and(has_enforced_label)
}

/// overlayd cannot enforce a label in the host's network.
fn has_enforced_label(container: &InspectedContainer) -> bool {
    let is_internal = container.label(INTERNAL).is_some_and(|value| !value.eq_ignore_ascii_case("false"));
    let has_network = ["host", "none"].iter().all(|network| container.endpoint(network).is_none());
    (container.label(ALLOW).is_some() || is_internal) && has_network
}

/// Stops the containers that need isolation, and turns their restart policies off, as `cli stop` does.
/// Returns `false` if Docker is not running.
pub(super) async fn stop_isolated() -> Result<bool> {
    let docker = match connect().await {
        Err(error) if network::docker::is_stopped(&error) => return Ok(false),
        docker => docker?,
    };
    let stop = async |container: &InspectedContainer| {
        let path = format!("containers/{}", container.id.as_str());
        let stopped = async {
            docker.post(&format!("{path}/update"), Some(&json!({"RestartPolicy": {"Name": "no"}}))).await?;
            if container.is_paused() {
                docker.post(&format!("{path}/unpause"), None).await?;
            }
            docker.post_and_wait(&format!("{path}/stop"), None).await
        };
        match stopped.await {
            Err(error) if docker.container(&container.id).await?.is_some() => {
                Err(error).with_context(|| format!("cannot stop {}", container.name()))
            }
            _ => Ok(()),
        }
    };

    let all = docker.containers("all=1").await?;
    let isolated = all.iter().filter(|container| {
        needs_isolation(container, &all) && !["dead", "removing"].contains(&&*container.state.status)
    });
    join_all(isolated.map(stop)).await.into_iter().collect::<Result<()>>().map(|()| true)
}

/// A snapshot of the running containers.
#[derive(Default)]
pub(super) struct RunningContainers(Vec<InspectedContainer>);

impl RunningContainers {
    /// Lists the running containers. The snapshot is empty if Docker is not running.
    pub(super) async fn snapshot() -> Result<Self> {
        match connect().await {
            Err(error) if network::docker::is_stopped(&error) => Ok(Self::default()),
            docker => Ok(Self(
                docker?.containers("").await?.into_iter().filter(InspectedContainer::is_running).collect(),
            )),
        }
    }

    /// Predicts how a Docker restart affects each container, for the installer's plan. `bridge` is the
    /// address of docker0.
    pub(super) fn restart_impact(&self, bridge: Option<Ipv4Addr>) -> Vec<wire::Container> {
        let in_weft = self.0.iter().filter_map(|container| container.endpoint(network::NAME));
        let bridges: BTreeSet<String> = in_weft
            .map(|endpoint| endpoint.gateway.clone())
            .chain(bridge.map(|address| address.to_string()))
            .collect();
        let describe = |container: &InspectedContainer| wire::Container {
            name: container.name().to_owned(),
            restart_outcome: if container.is_temporary() {
                RestartOutcome::Deleted
            } else if bridges.iter().any(|address| container.publishes_at(address)) {
                RestartOutcome::NeedsBridge
            } else {
                RestartOutcome::ComesBack
            },
            is_in_weft: container.endpoint(network::NAME).is_some(),
            has_fixed_address: container.label(cli_protocol::projects::REVISION_LABEL).is_none()
                && container
                    .endpoint(network::NAME)
                    .and_then(|endpoint| endpoint.fixed.as_ref())
                    .is_some_and(|fixed| !fixed.ipv4.is_empty()),
            needs_isolation: needs_isolation(container, &self.0),
        };
        self.0.iter().map(describe).collect()
    }

    /// Stops the containers. Errors are ignored: if a container keeps running, docker0 keeps its old address,
    /// which is detected later.
    pub(super) async fn stop(&self) {
        if let Ok(docker) = connect().await {
            let stop = async |container: &InspectedContainer| {
                docker.post(&format!("containers/{}/stop", container.id.as_str()), None).await
            };
            join_all(self.0.iter().map(stop)).await;
        }
    }

    /// Starts the containers that are no longer running. Returns a message for each one that does not end up
    /// running with all its networks.
    pub(super) async fn restore(&self) -> Vec<String> {
        let persistent: Vec<&InspectedContainer> =
            self.0.iter().filter(|container| !container.is_temporary()).collect();
        if persistent.is_empty() {
            return Vec::new();
        }
        let restore_all = async {
            let docker = connect().await?;
            let mut starts = BTreeMap::new();
            let mut was_stable = false;
            let mut messages = Vec::new();
            for _ in 0..MAX_POLLS {
                let mut may_change = false;
                messages.clear();
                for before in &persistent {
                    let state =
                        restore_container(&docker, before, starts.entry(&before.id).or_default()).await?;
                    may_change |= matches!(state, Outcome::Pending(_));
                    if let Outcome::Pending(why) | Outcome::Failed(why) = state {
                        messages.push(format!("the container {} was not restored: {why}", before.name()));
                    }
                }
                // Require two stable polls in a row, because a container may fail just after it starts.
                if std::mem::replace(&mut was_stable, !may_change) && !may_change {
                    break;
                }
                sleep(POLL_INTERVAL).await;
            }
            anyhow::Ok(messages)
        };
        restore_all.await.unwrap_or_else(|error| {
            vec![format!(
                "cannot determine whether the containers were restored. Docker: {}",
                with_causes(&error)
            )]
        })
    }
}

/// The state of a container after a Docker restart. The strings explain why it is not restored.
enum Outcome {
    Restored,
    Pending(String),
    Failed(String),
}

/// The attempts so far to start a container.
#[derive(Default)]
struct StartAttempts {
    failed: u32,
    has_succeeded: bool,
}

/// Compares a container with its state before the restart, and starts or pauses it to match. After one
/// successful start it is not started again, because it may be a job that exits by itself.
async fn restore_container(
    docker: &Docker<'_>,
    before: &InspectedContainer,
    starts: &mut StartAttempts,
) -> Result<Outcome> {
    /// A start is retried, because a container may share the network namespace of one that starts later.
    const ATTEMPTS: u32 = 3;
    let name = before.name();
    let Some(current) = docker.container(&before.id).await? else {
        return Ok(Outcome::Failed("it has been removed".to_owned()));
    };
    if current.is_running() {
        if before.is_paused() && !current.is_paused() {
            docker.post(&format!("containers/{}/pause", before.id.as_str()), None).await?;
        }
        let missing =
            before.networks().find(|network| current.networks().all(|connected| connected != *network));
        return Ok(missing.map_or(Outcome::Restored, |network| {
            Outcome::Pending(format!(
                "it is not connected to the network {network}. Run: docker network connect {network} {name}"
            ))
        }));
    }
    let exit_message = format!("it exited with code {}. See: docker logs {name}", current.state.exit_code);
    if current.state.status == "restarting" {
        return Ok(Outcome::Pending(exit_message));
    }
    if starts.has_succeeded {
        return Ok(if current.state.exit_code == 0 {
            Outcome::Restored
        } else {
            Outcome::Failed(exit_message)
        });
    }
    Ok(match docker.post(&format!("containers/{}/start", before.id.as_str()), None).await {
        Ok(()) => {
            starts.has_succeeded = true;
            Outcome::Pending("it is still starting".to_owned())
        }
        Err(error) => {
            starts.failed += 1;
            let why = format!("{error}. Correct its settings, and create it again");
            if starts.failed < ATTEMPTS { Outcome::Pending(why) } else { Outcome::Failed(why) }
        }
    })
}
