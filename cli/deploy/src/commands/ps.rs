//! `cli ps`: compares the containers of all hosts with the replicas that the store wants.

use std::{collections::BTreeMap, io::Write as _};

use anyhow::{Result, bail};
use cli_common::{
    exit::Exit,
    highlight,
    output::{TextOrJson, print_json, print_stderr, text_table},
};
use cli_protocol::projects::{Container, State};
use cli_ssh::ssh::Ssh;
use overlay_api::{
    containers::{Health, Name},
    services::deployment::Deployment,
};
use serde::Serialize;
use serde_json::json;

use super::replicas::{self, selects};
use crate::{args::PsArgs, cluster::Cluster};

const HEADING: [&str; 8] = ["SERVICE", "READY", "HOST", "CONTAINER", "STATE", "HEALTH", "IMAGE", "UPTIME"];

#[derive(Debug, Default, Serialize)]
struct ServiceStatus {
    project: String,
    service: String,
    /// The number of replicas that run steadily, have their network, and pass their health check.
    ready: usize,
    /// `None` if `cli deploy` has not recorded the service.
    wanted: Option<u32>,
    is_job: bool,
    is_stopped: bool,
    replicas: Vec<ReplicaStatus>,
    /// The containers of `cli run` and `compose run`.
    one_offs: Vec<ReplicaStatus>,
}

#[derive(Debug, Default, Serialize)]
struct ReplicaStatus {
    host: String,
    container: Option<String>,
    state: &'static str,
    exit_code: Option<i64>,
    health: Option<Health>,
    image: Option<String>,
    uptime_s: Option<u64>,
    restarts: u64,
}

pub(super) async fn run(ssh: &Ssh, args: &PsArgs) -> Result<Exit> {
    let (cluster, name) = match &args.name {
        Some(name) => {
            let (cluster, name) = replicas::connect(ssh, &args.cluster, name).await?;
            (cluster, Some(name))
        }
        None => (Cluster::connect(ssh, &args.cluster, None, &[]).await?, None),
    };
    let found = replicas::find(&cluster, name.as_ref()).await;
    found.warn_of_down_hosts(&cluster, name.as_ref());
    let one_offs = replicas::find_one_offs(&cluster, name.as_ref()).await;
    one_offs.unlisted_one_offs(&cluster).iter().for_each(print_stderr);
    if let Err(why) = &cluster.registry {
        print_stderr(format_args!("the store cannot be read, so the wanted replicas are not known: {why}"));
    }

    let deployments = cluster.registry.as_ref().map_or_default(|registry| registry.deployments.clone());
    let containers = found.replicas.iter().map(|(host, container)| (host.name(), container));
    let one_offs = one_offs.replicas.iter().map(|(host, container)| (host.name(), container));
    let mut services = statuses(containers, one_offs, &deployments, |host| found.down.contains_key(host));
    if let Some(name) = &name {
        services.retain(|status| selects(name, &status.project, &status.service));
        if services.is_empty() {
            bail!(replicas::unknown(name));
        }
    }

    let mut out = highlight::stdout();
    if args.output == TextOrJson::Json {
        print_json(&mut out, &json!({"services": services, "unreachable": found.down}))?;
    } else if services.is_empty() {
        writeln!(out, "no host has a Compose project: start one with `cli deploy DIR`")?;
    } else {
        table(&services).iter().try_for_each(|line| writeln!(out, "{line}"))?;
    }
    Ok(if found.is_complete(&cluster, name.as_ref()) { Exit::Success } else { Exit::Failure })
}

fn statuses<'a>(
    containers: impl Iterator<Item = (&'a str, &'a Container)>,
    one_offs: impl Iterator<Item = (&'a str, &'a Container)>,
    deployments: &BTreeMap<Name, Deployment>,
    is_down: impl Fn(&str) -> bool,
) -> Vec<ServiceStatus> {
    let mut services: BTreeMap<(String, String), ServiceStatus> = BTreeMap::new();
    for (host, container) in containers {
        let status = services.entry((container.project.clone(), container.service.clone())).or_default();
        status.ready += usize::from(container.is_ready() && !container.keeps_crashing());
        status.replicas.push(replica_status(host, container));
    }
    for (host, container) in one_offs {
        let status = services.entry((container.project.clone(), container.service.clone())).or_default();
        status.one_offs.push(replica_status(host, container));
    }

    for (project, deployment) in deployments {
        for (service, record) in deployment.services.iter().filter(|(_, record)| !record.replicas.is_empty())
        {
            let status = services.entry((project.to_string(), service.clone())).or_default();
            status.is_job = record.is_job;
            status.is_stopped = record.is_stopped;
            if record.is_job {
                continue;
            }

            status.wanted = Some(record.replicas.values().fold(0, |sum, count| count.saturating_add(sum)));
            for (host, wanted) in &record.replicas {
                if status.replicas.iter().filter(|replica| replica.host == *host).count() < *wanted as usize {
                    let state = if is_down(host) { "unreachable" } else { "missing" };
                    status.replicas.push(ReplicaStatus {
                        host: host.clone(),
                        state,
                        ..ReplicaStatus::default()
                    });
                }
            }
            status.replicas.sort_by(|one, other| one.host.cmp(&other.host));
        }
    }

    services
        .into_iter()
        .map(|((project, service), status)| ServiceStatus { project, service, ..status })
        .collect()
}

fn replica_status(host: &str, container: &Container) -> ReplicaStatus {
    let mut status = ReplicaStatus {
        host: host.to_owned(),
        container: Some(container.name.clone()),
        image: Some(container.image.clone()),
        restarts: container.restarts,
        ..ReplicaStatus::default()
    };
    status.state = match container.state {
        State::Created => "created",
        State::Running if container.is_disconnected => "disconnected",
        State::Running => "running",
        State::Paused => "paused",
        State::Restarting => "restarting",
        State::Exited => "exited",
    };

    if container.is_running() {
        status.uptime_s = Some(container.uptime_ms / 1000);
        status.health = Some(container.health).filter(|health| *health != Health::Unchecked);
    } else if matches!(container.state, State::Restarting | State::Exited) {
        status.exit_code = Some(container.exit_code);
    }
    status
}

fn table(services: &[ServiceStatus]) -> Vec<String> {
    let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
    let mut rows = vec![HEADING.map(str::to_owned)];
    for status in services {
        let ready = match status.wanted {
            _ if status.is_job => "job".to_owned(),
            _ if status.is_stopped && status.ready == 0 => "stopped".to_owned(),
            Some(wanted) => format!("{} of {wanted}", status.ready),
            None => status.ready.to_string(),
        };

        // Only a service's first row names it.
        let mut subject = [format!("{}.{}", status.service, status.project), ready];
        let placeholder = [ReplicaStatus { host: "-".to_owned(), state: "-", ..ReplicaStatus::default() }];
        let replicas = if status.replicas.is_empty() { &placeholder[..] } else { &status.replicas };
        let replicas = replicas.iter().map(|replica| (replica, state(replica)));
        let one_offs =
            status.one_offs.iter().map(|one_off| (one_off, format!("one-off, {}", state(one_off))));
        for (replica, state) in replicas.chain(one_offs) {
            let [name, ready] = std::mem::take(&mut subject);
            rows.push([
                name,
                ready,
                replica.host.clone(),
                or_dash(replica.container.clone()),
                state,
                or_dash(replica.health.map(|health| format!("{health:?}").to_lowercase())),
                or_dash(replica.image.clone()),
                or_dash(replica.uptime_s.map(uptime)),
            ]);
        }
    }
    text_table(&rows)
}

fn state(replica: &ReplicaStatus) -> String {
    match (replica.exit_code, replica.restarts) {
        (Some(code), _) => format!("{} (code {code})", replica.state),
        (None, 0) => replica.state.to_owned(),
        (None, restarts) => format!(
            "{} ({})",
            replica.state,
            cli_common::section::count(usize::try_from(restarts).unwrap_or(usize::MAX), "restart")
        ),
    }
}

fn uptime(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds}s"),
        120..7200 => format!("{}m", seconds / 60),
        7200..172_800 => format!("{}h", seconds / 3600),
        _ => format!("{}d", seconds / 86400),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn crashed_missing_unreachable_and_one_off_containers_are_listed() {
        let record = json!({"services": {
            "web": {"replicas": {"web1": 1, "web2": 1, "web3": 1, "web4": 1}},
            "migrate": {"replicas": {"web1": 1}, "is_job": true},
            "removed": {"data_hosts": ["web1"]},
        }});
        let deployments = [("shop".parse().unwrap(), serde_json::from_value(record).unwrap())].into();
        let healthy = Container {
            project: "shop".to_owned(),
            service: "web".to_owned(),
            name: "shop-web-1".to_owned(),
            image: "my-shop".to_owned(),
            health: Health::Healthy,
            uptime_ms: 300_000,
            ..Container::default()
        };
        let crashed = Container { state: State::Restarting, exit_code: 1, ..healthy.clone() };
        let one_off =
            Container { name: "weft-run-1".to_owned(), health: Health::Unchecked, ..healthy.clone() };

        let replicas = [("web1", &healthy), ("web2", &crashed)].into_iter();
        let services =
            statuses(replicas, [("web1", &one_off)].into_iter(), &deployments, |host| host == "web3");
        let expected = "\
SERVICE       READY   HOST  CONTAINER   STATE                HEALTH   IMAGE    UPTIME
migrate.shop  job     -     -           -                    -        -        -
web.shop      1 of 4  web1  shop-web-1  running              healthy  my-shop  5m
                      web2  shop-web-1  restarting (code 1)  -        my-shop  -
                      web3  -           unreachable          -        -        -
                      web4  -           missing              -        -        -
                      web1  weft-run-1  one-off, running     -        my-shop  5m";
        assert_eq!(table(&services).join("\n"), expected);
    }
}
