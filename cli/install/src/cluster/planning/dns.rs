//! Plans the setup of container DNS (service discovery) and of the Docker or podman network named `weft`:
//! what each host supports, and which work remains. This module performs no I/O.

use cli_common::hosts::Host;
use cli_protocol::cluster::{
    adoption, dockerd,
    dockerd::Setup,
    files, settings,
    settings::{CONTAINER_LIST_UNIT, DNS_VARIABLE, DNS_VARIABLES, Layout, Settings},
    wire::Docker,
};
use cli_ssh::finding::Finding;
use overlay_api::runtimes::slices::Runtimes;
use weft_common::flags;

use super::inspected::InspectedHost;

/// Selects the hosts on which DNS and the network `weft` are set up, if they are missing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    Nowhere,
    /// Like `WithoutStops`, but existing hosts that never had DNS are left unchanged.
    NewHosts,
    /// Only hosts where the setup stops no container. The other hosts still publish their containers.
    WithoutStops,
    Everywhere,
}

impl Scope {
    /// Returns the scope for a host that gets no new features, where only a setup that has already begun is
    /// completed.
    pub(crate) fn without_new_features(self, inspected: &InspectedHost) -> Self {
        if self != Self::Nowhere && dns_setting(inspected) == Some(true) {
            Self::WithoutStops
        } else {
            Self::Nowhere
        }
    }
}

/// The remaining DNS and network work on one host, apart from Docker's. The default value means that there is
/// none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Work {
    /// Whether overlayd must be restarted with [`DNS_VARIABLE`] set.
    pub(crate) serve: bool,
    /// The services that are to be started.
    pub(crate) start: Vec<&'static str>,
    /// New settings, if they change. They are written, and rolled back, together with Docker's.
    pub(crate) settings: Option<Settings>,
}

impl Work {
    pub(crate) fn new(inspected: &InspectedHost, scope: Scope) -> Self {
        let is_left_out = match scope {
            Scope::Nowhere => true,
            Scope::NewHosts => inspected.file(files::HOSTS).is_some() && dns_setting(inspected).is_none(),
            Scope::WithoutStops | Scope::Everywhere => false,
        };
        if is_left_out || is_declined(inspected) || !needs_dns(inspected) {
            return Self::default();
        }
        let settings =
            desired_settings(inspected).filter(|wanted| Some(*wanted) != inspected.network_settings());
        let settings = settings.filter(|_| scope == Scope::Everywhere || !stops_containers(inspected));
        let dns_facts = &inspected.facts.dns;
        let needed = [
            (CONTAINER_LIST_UNIT, should_serve_dns(inspected)),
            (settings::UNIT, settings.or(inspected.network_settings()).is_some()),
        ];
        let missing = needed.into_iter().filter(|(service, is_needed)| {
            *is_needed && !dns_facts.services.iter().any(|running| running == service)
        });
        let is_set = dns_setting(inspected).is_some() && dns_facts.is_served;
        Self {
            serve: should_serve_dns(inspected) && !is_set,
            start: missing.map(|(service, _)| service).collect(),
            settings,
        }
    }

    /// Returns the variable to write to overlayd's settings, if any. A host that has either spelling keeps
    /// it: beside the new one, the old one could no longer turn DNS off.
    pub(crate) fn variable(&self, inspected: &InspectedHost) -> Option<(&'static str, String)> {
        if !self.serve || dns_setting(inspected).is_some() {
            return None;
        }
        Some((DNS_VARIABLE, true.to_string()))
    }

    /// Returns whether the host serves DNS once this work is done.
    pub(crate) fn results_in_dns(&self, inspected: &InspectedHost) -> bool {
        self.serve || dns_setting(inspected) == Some(true)
    }

    pub(crate) fn is_pending(&self) -> bool {
        *self != Self::default()
    }

    /// Describes this work for the host's line in the printed plan.
    pub(crate) fn describe(&self) -> &'static str {
        match (
            self.serve || self.start.contains(&CONTAINER_LIST_UNIT),
            self.settings.is_some() || self.start.contains(&settings::UNIT),
        ) {
            (true, true) => "DNS and the network weft",
            (true, false) => "DNS",
            (false, _) => "the network weft",
        }
    }
}

/// Returns whether the operator disabled DNS before the host got the network `weft`. In that case, docker0
/// keeps the whole subnet.
fn is_declined(inspected: &InspectedHost) -> bool {
    dns_setting(inspected) == Some(false) && inspected.network_settings().is_none()
}

/// Returns whether the host gets DNS. Without a container runtime, a new host gets no additional services
/// that run as root until it has one. An adopted host gets it like the others, because it may have a
/// runtime that this command does not detect.
fn needs_dns(inspected: &InspectedHost) -> bool {
    has_runtime(inspected) || inspected.file(adoption::RECORD).is_some()
}

fn has_runtime(inspected: &InspectedHost) -> bool {
    inspected.facts.docker.is_some() || inspected.facts.has_other_runtime || inspected.facts.dns.has_netavark
}

/// Returns the value of [`DNS_VARIABLE`] in overlayd's settings, whether this command or the
/// operator set it.
fn dns_setting(inspected: &InspectedHost) -> Option<bool> {
    let env_file = inspected.facts.weft.file(files::OVERLAYD_ENV);
    DNS_VARIABLES.iter().find_map(|name| flags::parse_bool(files::variable(env_file, name)?))
}

fn should_serve_dns(inspected: &InspectedHost) -> bool {
    dns_setting(inspected).unwrap_or(inspected.facts.dns.port_holder.is_none())
}

fn desired_settings(inspected: &InspectedHost) -> Option<Settings> {
    if !has_runtime(inspected) {
        return None;
    }

    let network = runtimes(inspected).ok()?;
    let docker = network.docker
        && inspected.facts.docker.as_ref().is_none_or(|docker| dns_conflict(inspected, docker).is_none());
    let dns = if should_serve_dns(inspected) { Runtimes { docker, ..network } } else { Runtimes::default() };

    // A host that already has the network keeps its layout, because a change would move its containers.
    let has_wide_range = inspected.network_settings().is_none_or(|settings| settings.has_wide_range);
    Some(Settings { network, dns, has_wide_range })
}

/// Whether the new settings alone would cause a restart of Docker that stops containers.
fn stops_containers(inspected: &InspectedHost) -> bool {
    let stops = |settings| super::docker::Work::new(inspected, settings).stops_containers();
    stops(desired_settings(inspected)) && !stops(None)
}

/// Returns the runtimes that can get the network `weft`. If none can, the error holds the reason, if that is
/// worth reporting.
fn runtimes(inspected: &InspectedHost) -> Result<Runtimes, Option<String>> {
    let facts = &inspected.facts;
    let subnet_env = inspected.facts.weft.file(files::SUBNET_ENV);
    let podman = facts.dns.has_netavark;
    let runtimes = match facts.docker.as_ref().map(|docker| Setup::determine(docker, subnet_env)) {
        Some(Setup::DropIns(_)) => Runtimes { docker: true, podman },
        Some(Setup::ByOperator) => {
            return Err(Some(
                "Docker keeps its own command line, and gets neither DNS nor the network weft: see `cli \
                 help compose`"
                    .to_owned(),
            ));
        }
        Some(Setup::Impossible(_)) => return Err(None),
        None if facts.has_other_runtime => {
            return Err(podman.then(|| {
                "containerd has the host's whole subnet, so podman gets no network weft".to_owned()
            }));
        }
        None => Runtimes { docker: false, podman },
    };
    match Layout::new(Settings { network: runtimes, ..Settings::default() }, subnet_env) {
        Err(error) if dockerd::gateway(subnet_env).is_some() => Err(Some(error.to_string())),
        Ok(_) | Err(_) => Ok(runtimes),
    }
}

/// Returns the reason why Docker's containers cannot use overlayd as their DNS server, if there is one.
fn dns_conflict(inspected: &InspectedHost, docker: &Docker) -> Option<String> {
    const CONSEQUENCE: &str = "so its containers cannot resolve containers on other hosts";
    if let Some(option) = docker.option("dns") {
        return Some(format!(
            "Docker keeps its \"dns\" in {}, {CONSEQUENCE}: move these servers to FLANNELD_DNS_UPSTREAM in \
             {}, and run `cli cluster up`",
            dockerd::option_source(option),
            files::OVERLAYD_ENV
        ));
    }
    let is_chosen = inspected.network_settings().is_some_and(|settings| settings.dns.docker);
    let network = docker.networks_without_host.first().filter(|_| !is_chosen)?;
    Some(format!(
        "containers in Docker's network {network} cannot reach this host's DNS server. Docker is not \
         configured to use it, {CONSEQUENCE}: give the containers in that network their own --dns, set \
         WEFT_NAMES=docker in {}, and run `cli cluster up`",
        settings::FILE
    ))
}

/// Returns warnings that explain why a host cannot have DNS or the network `weft`.
pub(crate) fn warnings(inspected: &InspectedHost) -> Vec<String> {
    if !has_runtime(inspected) || is_declined(inspected) {
        return Vec::new();
    }
    let mut messages = Vec::from_iter(runtimes(inspected).err().flatten());
    if dns_setting(inspected) == Some(false) {
        return messages;
    }
    if let Some(program) = &inspected.facts.dns.port_holder {
        let fix = if program == "docker-proxy" {
            "give the container of `docker ps --filter publish=53/udp` an address, as in -p ADDRESS:53:53/udp"
        } else {
            "let it listen only at its own addresses"
        };
        messages.push(format!(
            "{program} uses port 53 at the address where containers send DNS queries, so this host has no \
             container DNS: {fix}, and run `cli cluster up`"
        ));
    }
    if let Some(docker) = &inspected.facts.docker {
        messages.extend(dns_conflict(inspected, docker));
        let has_ndots = |name| docker.option(name).filter(|option| option.value.contains("ndots"));
        messages.extend(has_ndots("dns-opts").or(has_ndots("dns-opt")).map(|option| {
            let source = dockerd::option_source(option);
            format!(
                "with \"ndots\" in {source}, containers in the network weft resolve containers on other \
                hosts only as NAME.weft.internal: remove that option"
            )
        }));
    }
    messages
}

fn is_postponed(inspected: &InspectedHost, scope: Scope) -> bool {
    scope == Scope::WithoutStops
        && Work::new(inspected, Scope::Everywhere).settings != Work::new(inspected, scope).settings
}

/// Reports the hosts whose Docker is left unchanged in this scope.
pub(crate) fn postponed(hosts: &[(&Host, &InspectedHost)], scope: Scope) -> Vec<Finding> {
    let text = "Docker gets DNS and the network weft only with a restart, which stops its containers: cli \
        cluster up --restart-docker";
    let skipped = hosts.iter().filter(|(_, machine)| is_postponed(machine, scope));
    skipped.map(|(host, _)| Finding::warning("names", &host.name, text)).collect()
}

/// Reports the hosts that support DNS or the network `weft`, but lack them.
pub(crate) fn missing(hosts: &[(&Host, &InspectedHost)]) -> Vec<Finding> {
    let check_host = |(host, machine): &(&Host, &InspectedHost)| {
        let work = Some(Work::new(machine, Scope::Everywhere))
            .filter(|work| work.is_pending() && !machine.needs_binaries())?;
        let text = if is_postponed(machine, Scope::WithoutStops) {
            format!(
                "it lacks {}, which needs a restart of Docker that stops its containers: run `cli cluster up \
                 --restart-docker`",
                work.describe()
            )
        } else {
            format!("it lacks {}: run `cli cluster up`", work.describe())
        };
        Some(Finding::warning("names", &host.name, text))
    };
    hosts.iter().filter_map(check_host).collect()
}

/// Returns the plan line about podman's containers on a departing host.
pub(crate) fn describe_teardown(host: &str, inspected: &InspectedHost) -> String {
    match &inspected.facts.dns.podman_containers[..] {
        [] => String::new(),
        names => format!(
            "  {host}: remove podman's network weft, which stops {}. Create them again in another network\n",
            names.join(", ")
        ),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use cli_protocol::cluster::{
        settings::SERVICES,
        wire::{Container, DockerOption},
    };

    use super::*;
    use crate::cluster::planning::docker;

    /// Builds a host of a cluster without DNS, with one running container.
    fn host() -> InspectedHost {
        let mut inspected = InspectedHost::default();
        let contents = [
            (files::HOSTS, ""),
            (dockerd::DROP_IN, "[Service]"),
            (files::SUBNET_ENV, "FLANNEL_SUBNET=172.17.9.1/24\nFLANNEL_MTU=1450"),
        ];
        let weft = &mut inspected.facts.weft;
        weft.files = contents.map(|(path, text)| (path.to_owned(), text.to_owned())).into();
        weft.version = Some("cli".to_owned());
        inspected.facts.docker = Some(Docker {
            is_running: true,
            command: "/usr/bin/dockerd -H fd://".to_owned(),
            bridge: Some([172, 17, 9, 1].into()),
            bridge_len: Some(24),
            containers: vec![Container { name: "shop".to_owned(), ..Container::default() }],
            ..Docker::default()
        });
        inspected
    }

    fn settings(inspected: &InspectedHost) -> String {
        let text = Work::new(inspected, Scope::Everywhere).settings.map_or_default(Settings::render);
        text.lines().filter(|line| line.starts_with("WEFT_N")).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn existing_host_gets_dns_with_one_docker_restart() {
        let mut inspected = host();
        let work = Work::new(&inspected, Scope::Everywhere);
        assert_eq!((work.serve, &work.start[..]), (true, &SERVICES[..]));
        assert!(
            docker::Work::new(&inspected, work.settings)
                .describe("web1")
                .contains("restart Docker, which stops a container")
        );

        let files = [
            (settings::FILE, work.settings.unwrap().render()),
            (files::OVERLAYD_ENV, format!("{DNS_VARIABLE}=true")),
        ];
        inspected.facts.weft.files.extend(files.map(|(path, text)| (path.to_owned(), text)));
        inspected.facts.dns.is_served = true;
        inspected.facts.dns.services = SERVICES.map(str::to_owned).into();
        assert!(!Work::new(&inspected, Scope::Everywhere).is_pending());
        assert!(
            docker::Work::new(&inspected, None).restart,
            "Docker must still be restarted if the command was interrupted before the restart"
        );
        let dockerd = inspected.facts.docker.as_mut().unwrap();
        dockerd.bridge_len = Some(25);
        dockerd.asks_overlayd = true;
        assert_eq!(docker::Work::new(&inspected, None), docker::Work::default());
    }

    #[test]
    fn check_advises_the_restart_of_docker_only_where_it_stops_containers() {
        let mut inspected = host();
        inspected.facts.weft.version = Some("cli 0.8.0".to_owned());
        inspected.facts.weft.package = Some("weft".to_owned());
        let web1 = Host::new("web1", [10, 0, 0, 1].into());
        assert!(missing(&[(&web1, &inspected)])[0].text.ends_with("`cli cluster up --restart-docker`"));

        inspected.facts.docker.as_mut().unwrap().containers.clear();
        assert!(missing(&[(&web1, &inspected)])[0].text.ends_with("`cli cluster up`"));
    }

    #[test]
    fn containers_are_not_stopped_for_dns_without_consent() {
        let mut inspected = host();
        let work = Work::new(&inspected, Scope::WithoutStops);
        assert_eq!(work, Work { serve: true, start: vec![CONTAINER_LIST_UNIT], settings: None });
        assert!(is_postponed(&inspected, Scope::WithoutStops));
        assert!(
            !Work::new(&inspected, Scope::Nowhere).is_pending()
                && !Work::new(&inspected, Scope::NewHosts).is_pending()
        );
        inspected.facts.docker.as_mut().unwrap().containers.clear();
        assert!(Work::new(&inspected, Scope::WithoutStops).settings.is_some());
    }

    #[test]
    fn host_with_dns_disabled_is_left_unchanged() {
        let mut inspected = host();
        for env in ["FLANNELD_NAMES=false", "FLANNELD_DNS=false", "FLANNELD_DNS=false\nFLANNELD_NAMES=true"] {
            inspected.facts.weft.files.insert(files::OVERLAYD_ENV.to_owned(), env.to_owned());
            assert!(
                !Work::new(&inspected, Scope::Everywhere).is_pending() && warnings(&inspected).is_empty()
            );
        }
    }

    #[test]
    fn only_a_host_without_either_spelling_gets_the_variable() {
        let mut inspected = host();
        let work = Work::new(&inspected, Scope::Everywhere);
        assert_eq!(work.variable(&inspected), Some(("FLANNELD_DNS", "true".to_owned())));

        inspected.facts.weft.files.insert(files::OVERLAYD_ENV.to_owned(), "FLANNELD_NAMES=true".to_owned());
        let work = Work::new(&inspected, Scope::Everywhere);
        assert!(work.serve, "overlayd must be restarted, because it runs without the setting");
        assert_eq!(work.variable(&inspected), None);

        inspected.facts.dns.is_served = true;
        assert!(!Work::new(&inspected, Scope::Everywhere).serve);
    }

    #[test]
    fn only_a_new_network_gets_the_wide_range() {
        let mut inspected = host();
        assert!(Work::new(&inspected, Scope::Everywhere).settings.unwrap().has_wide_range);

        let released = "WEFT_NETWORK=docker\nWEFT_NAMES=docker\n";
        inspected.facts.weft.files.insert(settings::FILE.to_owned(), released.to_owned());
        assert_eq!(Work::new(&inspected, Scope::Everywhere).settings, None);
    }

    #[test]
    fn dns_conflicts_are_reported_and_left_unchanged() {
        let mut taken = host();
        taken.facts.dns.port_holder = Some("dnsmasq".to_owned());
        assert!(!Work::new(&taken, Scope::Everywhere).serve);
        let mut own = host();
        let option = DockerOption {
            name: "dns".to_owned(),
            value: "[]".to_owned(),
            file: Some("daemon.json".to_owned()),
        };
        own.facts.docker.as_mut().unwrap().options.push(option);
        let mut macvlan = host();
        macvlan.facts.docker.as_mut().unwrap().networks_without_host.push("lan".to_owned());
        for (inspected, expected) in
            [(taken, "dnsmasq uses port 53"), (own, "\"dns\" in daemon.json"), (macvlan, "network lan")]
        {
            assert_eq!(settings(&inspected), "WEFT_NETWORK=docker WEFT_NAMES=");
            assert!(warnings(&inspected)[0].contains(expected), "{:?}", warnings(&inspected));
        }
    }

    #[test]
    fn podman_gets_a_slice_unless_containerd_has_the_subnet() {
        let mut inspected = host();
        inspected.facts.dns.has_netavark = true;
        assert_eq!(settings(&inspected), "WEFT_NETWORK=docker,podman WEFT_NAMES=docker,podman");
        inspected.facts.docker = None;
        assert_eq!(settings(&inspected), "WEFT_NETWORK=podman WEFT_NAMES=podman");
        assert!(
            !Work::new(&InspectedHost::default(), Scope::Everywhere).is_pending(),
            "a host without a container runtime must get no DNS setup"
        );
        inspected.facts.has_other_runtime = true;
        assert_eq!((settings(&inspected).as_str(), warnings(&inspected).len()), ("", 1));
    }
}
