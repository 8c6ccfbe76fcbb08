//! Plans the Docker changes on one host: whether Docker must be configured for the host's subnet and
//! restarted, and which containers that stops. This module performs no I/O.
//!
//! `cli_agent::host` does the work in one request, so that a failed step is rolled back even if the
//! connection is lost.

use std::fmt::Write as _;

use cli_protocol::cluster::{
    dockerd,
    dockerd::{DROP_IN, Setup},
    files,
    settings::Settings,
    wire::{Container, Docker, RestartOutcome},
};

use super::inspected::InspectedHost;

/// The remaining Docker work on one host. The default value means that there is none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Work {
    /// Configure Docker's systemd unit with the host's subnet.
    pub(crate) configure: bool,
    /// Restart Docker.
    pub(crate) restart: bool,
    /// New settings for dividing the subnet, if they change.
    pub(crate) settings: Option<Settings>,
    /// The containers that the restart stops.
    containers: Vec<Container>,
}

impl Work {
    pub(crate) fn new(inspected: &InspectedHost, settings: Option<Settings>) -> Self {
        let weft = &inspected.facts.weft;
        let subnet_env = weft.file(files::SUBNET_ENV);
        let has_drop_in = !weft.file(DROP_IN).is_empty();
        // The drop-in is written anyway, so that a Docker which is installed later finds its subnet.
        let Some(docker) = &inspected.facts.docker else {
            return Self { configure: !has_drop_in || settings.is_some(), settings, ..Self::default() };
        };
        let (configure, effective) = match Setup::determine(docker, subnet_env) {
            Setup::DropIns(command_drop_in) => {
                let effective = settings.or(inspected.network_settings());
                // A drop-in that lacks only `$DOCKER_DNS` is sufficient while the host has no DNS settings.
                let is_sufficient = effective.is_none()
                    && command_drop_in.replace(dockerd::DNS, "") == docker.command_drop_in;
                (!has_drop_in || command_drop_in != docker.command_drop_in && !is_sufficient, effective)
            }
            Setup::ByOperator => (false, None),
            Setup::Impossible(_) => return Self::default(),
        };
        // Only a restart proves that Docker starts with the new settings.
        let is_outdated = configure
            || !dockerd::has_subnet(docker, subnet_env)
            || effective.is_some_and(|settings| !dockerd::matches_settings(docker, settings, subnet_env));
        // On a host that still has files from a cluster that it used to belong to, Docker may be waiting for
        // the old subnet. It is started once the old files are moved aside.
        let restart = docker.is_running && is_outdated || docker.has_failed || inspected.has_stale_files;
        let mut work = Self { configure: configure || settings.is_some(), settings, ..Self::default() };
        if restart {
            work.add_restart(docker, subnet_env);
        }
        if inspected.has_stale_files {
            work.containers = after_departure(&work.containers);
        }
        work
    }

    pub(crate) fn add_restart(&mut self, docker: &Docker, subnet_env: &str) {
        self.restart = true;
        self.containers.clone_from(&docker.containers);
        if docker.bridge == dockerd::gateway(subnet_env) {
            self.containers
                .iter_mut()
                .filter(|container| container.restart_outcome == RestartOutcome::NeedsBridge)
                .for_each(|container| container.restart_outcome = RestartOutcome::ComesBack);
        }
    }

    pub(crate) fn stops_containers(&self) -> bool {
        !self.containers.is_empty()
    }

    /// Returns Docker's line in the printed plan, or an empty string.
    pub(crate) fn describe(&self, host: &str) -> String {
        if self.restart {
            format!("  {host}: restart Docker{}\n", describe_stopped(&self.containers))
        } else {
            String::new()
        }
    }
}

/// Returns the plan lines for a departing host, whose Docker reverts to its own network.
pub(crate) fn describe_teardown(host: &str, docker: &Docker) -> String {
    if docker.other_unit.is_some() {
        return String::new();
    }
    let stopped = describe_stopped(&after_departure(&docker.containers));
    let mut text = format!("  {host}: restart Docker with its own network{stopped}\n");
    if docker.containers.iter().any(|container| container.is_in_weft) {
        let _ = writeln!(
            text,
            "  {host}: weft becomes an ordinary Docker network, whose containers can resolve only each other"
        );
    }
    for Container { name, .. } in docker.containers.iter().filter(|container| container.has_fixed_address) {
        let _ = writeln!(
            text,
            "  {host}: {name} gets a new static address. Before you recreate it, look the address up with \
             `docker inspect {name}`"
        );
    }
    text
}

/// Returns the containers with the outcome that they have when their host leaves a cluster.
fn after_departure(containers: &[Container]) -> Vec<Container> {
    let mut containers = containers.to_vec();
    for container in &mut containers {
        if container.needs_isolation && container.restart_outcome != RestartOutcome::Deleted {
            container.restart_outcome = RestartOutcome::StaysStopped;
        }
    }
    containers
}

/// Describes the effect of a Docker restart on these containers.
fn describe_stopped(containers: &[Container]) -> String {
    if containers.is_empty() {
        return String::new();
    }
    let mut text = match containers.len() {
        1 => ", which stops a container".to_owned(),
        count => format!(", which stops {count} containers"),
    };
    for (outcome, description) in [
        (RestartOutcome::ComesBack, "These come back with new addresses"),
        (RestartOutcome::Deleted, "These were started with --rm and are deleted, so run them again"),
        (
            RestartOutcome::NeedsBridge,
            "These publish a port at their bridge's old address and stay down, so create them again with the \
             new one",
        ),
        (
            RestartOutcome::StaysStopped,
            "These stay stopped and lose their restart policy, because only a cluster can isolate them",
        ),
    ] {
        let names: Vec<&str> = containers
            .iter()
            .filter(|container| container.restart_outcome == outcome)
            .map(|container| container.name.as_str())
            .collect();
        if !names.is_empty() {
            let _ = write!(text, ". {description}: {}", names.join(", "));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use cli_protocol::cluster::wire::DockerOption;

    use super::*;

    #[test]
    fn departure_names_the_containers_that_stay_stopped() {
        let container = |name: &str, needs_isolation| Container {
            name: name.to_owned(),
            needs_isolation,
            ..Container::default()
        };
        let containers = vec![container("shop-db-1", true), container("cron", false)];
        let text = describe_teardown("web3", &Docker { containers, ..Docker::default() });
        assert!(text.contains("come back with new addresses: cron. These stay stopped"), "{text}");
        assert!(text.ends_with("can isolate them: shop-db-1\n"), "{text}");
    }

    #[test]
    fn docker_is_restarted_until_it_runs_with_the_subnet_and_its_own_settings() {
        // Applies `change` to a correctly configured Docker, and returns `(configure, restart)`.
        let work = |change: &dyn Fn(&mut Docker)| {
            let mut docker = Docker {
                is_running: true,
                command: "/usr/bin/dockerd -H fd://".to_owned(),
                bridge: Some([172, 17, 9, 1].into()),
                ..Docker::default()
            };
            change(&mut docker);
            let mut inspected = InspectedHost::default();
            inspected.facts.docker = Some(docker);
            let contents = [(DROP_IN, "[Service]"), (files::SUBNET_ENV, "FLANNEL_SUBNET=172.17.9.1/24")];
            inspected.facts.weft.files =
                contents.map(|(path, text)| (path.to_owned(), text.to_owned())).into();
            let work = Work::new(&inspected, None);
            (work.configure, work.restart)
        };
        let option = |name: &str| DockerOption { name: name.to_owned(), value: "1".to_owned(), file: None };
        assert_eq!(work(&|_| ()), (false, false));
        assert_eq!(work(&|docker| docker.bridge = None), (false, true));
        assert_eq!(work(&|docker| (docker.is_running, docker.has_failed) = (false, true)), (false, true));
        assert_eq!(
            work(&|docker| docker.is_running = false),
            (false, false),
            "a deliberately stopped Docker must stay stopped"
        );
        assert_eq!(work(&|docker| docker.options.push(option("mtu"))), (true, true));
        assert_eq!(
            work(&|docker| (docker.bridge, docker.options) = (None, vec![option("bip")])),
            (false, false)
        );
    }
}
