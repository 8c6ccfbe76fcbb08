//! Plans a change of the container network for `cli cluster up`: finds what blocks it, and evaluates
//! `cli ping-mesh` results to detect lost connectivity afterwards. This module performs no I/O.

use std::{collections::BTreeSet, net::IpAddr};

use anyhow::{Context as _, Result, bail};
use cli_common::{network_config, output::with_causes};
use cli_protocol::cluster::{dockerd::Setup, files, wire::Port};
use cli_ssh::finding::Finding;
use overlay_api::{
    config::network::{BackendConfig, NetworkConfig},
    protection::{Protection, Protections},
};
use overlay_types::{Encapsulation, Family};
use serde::Deserialize;

use super::{
    change::{Change, NetworkOptions, Path, RollbackPoint},
    checks, encryption,
    inspected::InspectedHost,
    layout::{Layout, Status},
    target::Hosts,
    tunnel::TunnelPorts,
};

/// Returns the network config that the host's running overlayd uses.
pub(crate) fn in_use(machine: &InspectedHost) -> Option<&str> {
    machine.file(files::CONFIG_IN_USE).filter(|_| machine.runs("overlayd"))
}

/// Plans the requested or unfinished network change, and records the tunnel's ports for each target.
pub(crate) fn plan(layout: &mut Layout, options: Option<&NetworkOptions>) {
    let stored = layout.store.network.clone();
    let mut first_config = None;
    let planned = match (options, &stored) {
        (Some(options), Some(stored)) => change(layout, options, stored),
        (Some(options), None) => {
            options.new_config(options.network.unwrap_or(checks::placeholder_network()), None).map(|text| {
                layout.findings.extend(check_requirements(layout, None, &text));
                first_config = Some(text);
                None
            })
        }
        (None, _) => Ok(None),
    };
    match planned {
        Ok(change) => layout.change = change,
        Err(error) => layout.findings.push(Finding::problem("network", "every host", with_causes(&error))),
    }
    let ports_of = |text: &str| {
        let udp = |encapsulation| {
            if let Encapsulation::Udp(port) = encapsulation { Some(Port::Udp(port)) } else { None }
        };
        Some(
            NetworkConfig::parse(text)
                .ok()?
                .encapsulations()
                .into_iter()
                .filter_map(udp)
                .collect::<BTreeSet<_>>(),
        )
    };
    let text = layout.planned_config().or(first_config.as_ref());
    let is_encrypted = text.is_some_and(|text| Protection::in_text(text).contains(&Protection::Encryption));
    let Some(ports) = text.and_then(|text| ports_of(text)) else { return };
    for target in &mut layout.targets {
        let bound_ports = in_use(&target.machine).and_then(ports_of);
        let is_new =
            layout.change.is_some() && bound_ports.is_some_and(|bound_ports| !ports.is_subset(&bound_ports));
        target.machine.tunnel_ports =
            TunnelPorts { ports: ports.iter().copied().collect(), is_new, is_encrypted };
    }
}

fn change(layout: &mut Layout, options: &NetworkOptions, stored: &str) -> Result<Option<Change>> {
    let before: Option<RollbackPoint> =
        layout.store.network_before.as_deref().and_then(|json| serde_json::from_str(json).ok());
    if layout.status != Status::Working || *options == NetworkOptions::default() && before.is_none() {
        return Ok(None);
    }
    let edited = options.applied_to(stored)?;
    let text = if edited.changes.is_empty() { stored } else { &edited.text };
    let new = NetworkConfig::parse(text)?;
    let differing_configs: Vec<&str> = layout
        .targets
        .iter()
        .filter_map(|target| in_use(&target.machine))
        .filter(|running| *running != text)
        .collect();
    // `--network` and `--subnet-len` only describe the cluster, and request no change.
    let is_requested =
        NetworkOptions { network: None, subnet_len: None, ..options.clone() } != NetworkOptions::default();
    if text == stored && before.is_none() && (differing_configs.is_empty() || !is_requested) {
        let findings = if is_requested { check_requirements(layout, Some(text), text) } else { Vec::new() };
        layout.findings.extend(findings);
        return Ok(None);
    }
    let working = before
        .as_ref()
        .map(|before| before.config.as_str())
        .or(differing_configs.first().copied())
        .unwrap_or(stored);
    let old = NetworkConfig::parse(working).context("the hosts' network config cannot be read")?;
    network_config::check_services(&layout.store.services, Some(&old), &new)?;
    let ends = options.turned(false);
    let used: Protections = differing_configs.iter().copied().flat_map(Protection::in_text).collect();
    let lost = &used - &Protection::in_config(&new);
    if let Some(protection) = lost.difference(&ends).next().filter(|_| before.is_none()) {
        let flag = if *protection == Protection::Encryption { "encrypt" } else { "isolate" };
        bail!(
            "hosts use {protection}, but the config in the store no longer enables it: add --{flag} or \
             --no-{flag}"
        );
    }
    let tunnel = |config: &NetworkConfig| {
        // Docker and reverse path filters drop direct packets on a host that still expects the tunnel.
        let is_direct = matches!(&config.backend, BackendConfig::Vxlan(vxlan) if vxlan.direct_routing);
        (
            config.backend.lease_type(),
            config.encapsulations().first().copied(),
            config.backend.vni(),
            is_direct,
        )
    };
    let differences = network_config::between(working, text)?;
    let change = Change {
        stored: stored.to_owned(),
        wanted: text.to_owned(),
        working: working.to_owned(),
        restarts_all_at_once: differing_configs.iter().chain([&working]).any(|running| {
            NetworkConfig::parse(running).is_ok_and(|running| tunnel(&running) != tunnel(&new))
        }),
        affects_containers: differences.restarts_containers,
        added_ipv6: new.ipv6.map(|(network, _)| network).filter(|_| old.ipv6.is_none()),
        ends,
        enables: options.turned(true),
        isolation: (new.is_isolated && !old.is_isolated).then(Vec::new),
        before: before.clone(),
    };
    let findings =
        [check_requirements(layout, Some(&change.working), text), blockers(layout, &change, options)]
            .concat();
    layout.findings.extend(findings);
    Ok(Some(change))
}

/// Reports the hosts that lack the WireGuard or IPv6 support that the `new` config needs. Skips hosts that
/// already run an `old` config with the same requirement.
fn check_requirements(layout: &Layout, old: Option<&str>, new: &str) -> Vec<Finding> {
    // Returns whether a config needs `[WireGuard, an IPv6 underlay, IPv6 on new devices]`.
    let needs = |text: &str| {
        let config = NetworkConfig::parse(text).ok();
        let only_ipv6 = |config: &NetworkConfig| {
            config.ipv6.is_some() && !config.backend.underlays_of_ipv6().contains(&Family::V4)
        };
        config.map_or([false; 3], |config| {
            [config.backend.is_encrypted(), only_ipv6(&config), config.ipv6.is_some()]
        })
    };
    let had = old.map_or([false; 3], needs);
    let needed = needs(new);
    let hosts_to_check = |requirement: usize| {
        let mut hosts = layout.machines();
        hosts.retain(|(_, machine)| needed[requirement] && !(had[requirement] && machine.runs("overlayd")));
        hosts
    };

    let mut without_wireguard = checks::encryption(&hosts_to_check(0));
    if encryption::is_optional(layout) {
        for finding in &mut without_wireguard {
            finding.text.insert_str(
                0,
                "a cluster with a public address is encrypted unless you add --no-encrypt, but ",
            );
        }
    }
    [without_wireguard, checks::ipv6(&hosts_to_check(1)), checks::disabled_ipv6(&hosts_to_check(2))].concat()
}

fn blockers(layout: &Layout, change: &Change, options: &NetworkOptions) -> Vec<Finding> {
    let mut findings = Vec::new();
    for entry in layout.roster.hosts.iter().filter(|entry| layout.target(entry.id).is_none()) {
        let text = "it is unreachable, so it would keep the old network until its overlayd restarts. If it \
            is off, add --ignore login";
        findings.push(Finding::problem("login", &entry.host.name, text));
    }
    for (host, machine) in layout.machines() {
        let host_datapath =
            files::variable(machine.facts.weft.file(files::OVERLAYD_ENV), "FLANNELD_DATAPATH");
        if let Some((wanted, own)) = options.datapath.as_ref().zip(host_datapath)
            && !own.is_empty()
            && own != *wanted
        {
            let text = format!(
                "the FLANNELD_DATAPATH in its {} overrides --datapath: remove it, or add --ignore network",
                files::OVERLAYD_ENV
            );
            findings.push(Finding::problem("network", &host.name, text));
        }
        if let Some(docker) = machine.facts.docker.as_ref().filter(|_| change.added_ipv6.is_some())
            && let (Setup::DropIns(_), Setup::Impossible(why)) =
                (Setup::determine(docker, ""), Setup::determine(docker, "FLANNEL_IPV6_SUBNET=new"))
        {
            findings.push(Finding::problem("docker", &host.name, why));
        }
    }
    findings
}

/// Warns of an unfinished network change, and of hosts whose running config differs from the stored one. `up`
/// does not fix the latter unless a network flag is given.
pub(crate) fn warnings(layout: &Layout) -> Vec<Finding> {
    if layout.change.is_some() || layout.store.network.is_none() {
        return Vec::new();
    }
    if layout.store.network_before.is_some() {
        return vec![Finding::warning(
            "network",
            "every host",
            "a network change is not finished: run `cli cluster up`",
        )];
    }
    let text = "its overlayd runs with a different network config from the one in the store: `cli overlay \
        config` shows the stored config, and `systemctl restart overlayd` applies it";
    let differs =
        |machine| in_use(machine).is_some_and(|running| Some(running) != layout.store.network.as_deref());
    let hosts = layout.machines().into_iter().filter(|(_, machine)| differs(*machine));
    hosts.map(|(host, _)| Finding::warning("network", &host.name, text)).collect()
}

/// Returns the addresses of the `joining` hosts, if `config` is the result of `cli cluster up
/// --direct-routing` and can be rolled back.
pub(crate) fn untested_direct_hosts(layout: &Layout, config: &str, joining: &Hosts) -> Vec<IpAddr> {
    let is_direct =
        NetworkConfig::parse(config).is_ok_and(|config| config.backend.has_strict_direct_routing());
    // The command that finishes that change tests all paths.
    let leaves_change_unfinished = layout.store.network_before.is_some() && layout.change.is_none();
    if !is_direct || leaves_change_unfinished || layout.targets.len() < 2 {
        return Vec::new();
    }

    let joining = layout.targets.iter().filter(|target| joining.contains(&target.id));
    joining.map(|target| target.host.reached_at().into()).collect()
}

/// The output of `cli ping-mesh -o json`.
#[derive(Debug, Default, Deserialize)]
pub(crate) struct MeshReport {
    paths: Vec<ProbedPath>,
    pub(crate) problems: Vec<String>,
    /// The text output of the same run.
    pub(crate) text: String,
}

#[derive(Debug, Deserialize)]
struct ProbedPath {
    from: IpAddr,
    to: IpAddr,
    status: String,
    /// Whether another run is likely to test a path that is `not tested`. Other paths omit it.
    #[serde(default)]
    transient: bool,
    fault: Option<String>,
}

/// The overall result of a connectivity test.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    Works,
    NotTested,
    Broken,
}

impl MeshReport {
    pub(crate) fn faulty(&self) -> impl Iterator<Item = Path> {
        self.paths.iter().filter(|path| path.status != "reached").map(|path| (path.from, path.to))
    }

    /// Returns whether a path may be untested only because a host was slow, so that another run may help.
    pub(crate) fn is_worth_repeating(&self) -> bool {
        self.paths.iter().any(|path| path.status == "not tested" && path.transient)
    }

    /// Returns the paths that have this status.
    pub(crate) fn with_status(&self, status: &str) -> BTreeSet<Path> {
        self.paths.iter().filter(|path| path.status == status).map(|path| (path.from, path.to)).collect()
    }

    /// Marks the paths on which only IPv6 fails as working.
    pub(crate) fn ignore_ipv6_faults(&mut self) {
        for path in self.paths.iter_mut().filter(|path| path.fault.as_deref() == Some("ipv6")) {
            "reached".clone_into(&mut path.status);
        }
    }

    /// Returns the overall result for the paths that `is_relevant` selects.
    pub(crate) fn verdict(&self, is_relevant: impl Fn(Path) -> bool) -> Verdict {
        let statuses = || {
            self.paths
                .iter()
                .filter(|path| is_relevant((path.from, path.to)))
                .map(|path| path.status.as_str())
        };
        if statuses().any(|status| ["unreachable", "not probed"].contains(&status)) {
            Verdict::Broken
        } else if self.paths.is_empty() || statuses().any(|status| status != "reached") {
            Verdict::NotTested
        } else {
            Verdict::Works
        }
    }
}
