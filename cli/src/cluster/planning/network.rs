//! Plans a change of the containers' network: the new config, what is in its way, and how to tell that it has done harm. Pure.

use std::{collections::BTreeSet, fmt::Write as _, net::IpAddr};

use anyhow::{Context as _, Result, ensure};
use overlay::{
    api::config::NetworkConfig,
    types::{Family, Subnet, Wrapping},
};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{
    checks,
    dockerd::Setup,
    finding::Finding,
    inspected::InspectedHost,
    layout::{Layout, Status},
    ports::{self, TunnelPorts},
};
use crate::{
    cluster::protocol::{files, wire::Port},
    common::output::with_causes,
    network_config::edit::{self, Edited, Setting},
};

/// What the operator has named. The default changes nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Wanted {
    pub(crate) network: Option<Subnet>,
    pub(crate) ipv6: Option<Subnet>,
    pub(crate) encrypt: Option<bool>,
    /// Between the hosts. 0 is that of each interface.
    pub(crate) mtu: Option<u16>,
    pub(crate) datapath: Option<String>,
    pub(crate) isolate: Option<bool>,
}

/// From one host's address to another's.
pub(crate) type Path = (IpAddr, IpAddr);

/// The network before a change. The store has it until the change is verified or taken back, so any admin can finish.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Before {
    pub(crate) config: String,
    /// The paths that did not work then either.
    pub(crate) faulty: BTreeSet<Path>,
}

#[derive(Debug, Clone)]
pub(crate) struct Change {
    /// The config in the store.
    pub(crate) stored: String,
    pub(crate) wanted: String,
    /// The config that the hosts have worked with.
    pub(crate) working: String,
    /// Of an interrupted command.
    pub(crate) before: Option<Before>,
    /// A line for each key that differs.
    lines: Vec<String>,
    /// Whether hosts with the new config cannot reach those with the old one.
    pub(crate) is_at_once: bool,
    /// Whether containers get another MTU, or other addresses.
    pub(crate) concerns_containers: bool,
    pub(crate) added_ipv6: Option<Subnet>,
    ends_encryption: bool,
    /// If it turns `Isolate` on, what that does to the open connections. Only the hosts can say that.
    pub(crate) isolation: Option<Vec<String>>,
}

/// The config with which a host's overlayd runs.
pub(crate) fn in_use(machine: &InspectedHost) -> Option<&str> {
    machine.file(files::CONFIG_IN_USE).filter(|_| machine.runs("overlayd"))
}

impl Wanted {
    /// A config with these settings, and otherwise as it was.
    pub(crate) fn applied_to(&self, text: &str) -> Result<Edited> {
        let present = NetworkConfig::parse(text)
            .context("the network config is invalid: correct it with `cli overlay config`")?;
        let ipv6 = present.ipv6.map(|(network, _)| network);
        for (has, wanted) in [(Some(present.network), self.network), (ipv6, self.ipv6)] {
            if let Some((has, wanted)) = has.zip(wanted) {
                ensure!(
                    has == wanted,
                    "the cluster has a network already, with {has}, and its containers cannot move to {wanted}"
                );
            }
        }
        let mut settings = Vec::new();
        let mut set = |key: &str, value: Value| settings.push(Setting(key.to_owned(), Some(value)));
        let was_encrypted = present.backend.is_encrypted();
        let is_encrypted = self.encrypt.unwrap_or(was_encrypted);
        if is_encrypted != was_encrypted {
            set("Backend.Type", if is_encrypted { "wireguard" } else { "vxlan" }.into());
            if !matches!(present.wrappings()[..], [Wrapping::Udp(_), ..]) {
                set("Backend.ListenPort", ports::USUAL_TUNNEL.into());
            }
        }
        if let Some(added) = self.ipv6.filter(|_| ipv6.is_none()) {
            set("EnableIPv6", true.into());
            set("IPv6Network", added.to_string().into());
        }
        // One tunnel then carries both families, through the port that is open already.
        let is_new_pair = is_encrypted && ipv6.or(self.ipv6).is_some() && !(was_encrypted && ipv6.is_some());
        if is_new_pair && edit::value(text, "Backend.Mode").is_none() {
            set("Backend.Mode", "ipv4".into());
        }
        if let Some(datapath) = &self.datapath {
            set("Backend.Datapath", datapath.as_str().into());
        }
        let isolate = self.isolate.filter(|isolate| *isolate != present.is_isolated);
        settings.extend(isolate.map(|isolate| Setting("Isolate".to_owned(), isolate.then(|| true.into()))));
        settings.extend(self.mtu.map(|mtu| Setting("Backend.MTU".to_owned(), (mtu > 0).then(|| mtu.into()))));
        edit::edit(text, &settings)
    }

    /// The config of a new network. `path_mtu` was measured.
    pub(crate) fn new_config(&self, network: Subnet, path_mtu: Option<u16>) -> Result<String> {
        let usual = files::network_config(network, self.ipv6, path_mtu, self.encrypt == Some(true));
        let edited = self.applied_to(&usual)?;
        Ok(if edited.changes.is_empty() { usual } else { edited.text })
    }
}

/// Plans the change that is `wanted` or unfinished, and tells each machine the tunnel's ports.
pub(crate) fn plan(layout: &mut Layout, wanted: Option<&Wanted>) {
    let stored = layout.store.network.clone();
    let planned = match (wanted, &stored) {
        (Some(wanted), Some(stored)) => change(layout, wanted, stored),
        (Some(wanted), None) => {
            wanted.new_config(wanted.network.unwrap_or(checks::any_network()), None).map(|text| {
                layout.findings.extend(lacking(layout, None, &text));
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
        let udp = |wrapping| if let Wrapping::Udp(port) = wrapping { Some(Port::Udp(port)) } else { None };
        Some(
            NetworkConfig::parse(text).ok()?.wrappings().into_iter().filter_map(udp).collect::<BTreeSet<_>>(),
        )
    };
    let text = layout.change.as_ref().map(|change| &change.wanted).or(stored.as_ref());
    let Some(ports) = text.and_then(|text| ports_of(text)) else { return };
    for target in &mut layout.targets {
        let held = in_use(&target.machine).and_then(ports_of);
        let is_new = layout.change.is_some() && held.is_some_and(|held| !ports.is_subset(&held));
        target.machine.tunnel_ports = TunnelPorts { ports: ports.iter().copied().collect(), is_new };
    }
}

fn change(layout: &mut Layout, wanted: &Wanted, stored: &str) -> Result<Option<Change>> {
    let before: Option<Before> =
        layout.store.network_before.as_deref().and_then(|json| serde_json::from_str(json).ok());
    if layout.status != Status::Working || *wanted == Wanted::default() && before.is_none() {
        return Ok(None);
    }
    let edited = wanted.applied_to(stored)?;
    let text = if edited.changes.is_empty() { stored } else { &edited.text };
    let new = NetworkConfig::parse(text)?;
    let others: Vec<&str> =
        layout.targets.iter().filter_map(|it| in_use(&it.machine)).filter(|its| *its != text).collect();
    // `--network` alone only says which cluster is meant.
    let is_named = Wanted { network: None, ..wanted.clone() } != Wanted::default();
    if text == stored && before.is_none() && (others.is_empty() || !is_named) {
        let found = if is_named { lacking(layout, Some(text), text) } else { Vec::new() };
        layout.findings.extend(found);
        return Ok(None);
    }
    let working = before.as_ref().map(|it| it.config.as_str()).or(others.first().copied()).unwrap_or(stored);
    let old = NetworkConfig::parse(working).context("the hosts' network config cannot be read")?;
    let ends_encryption = old.backend.is_encrypted() && !new.backend.is_encrypted();
    ensure!(
        !ends_encryption || wanted.encrypt.is_some() || before.is_some(),
        "the hosts encrypt their packets, and the config in the store no longer says so: add --encrypt or --no-encrypt"
    );
    let tunnel = |config: &NetworkConfig| {
        (config.backend.lease_type(), config.wrappings().first().copied(), config.backend.vni())
    };
    let differences = edit::between(working, text)?;
    let change = Change {
        stored: stored.to_owned(),
        wanted: text.to_owned(),
        working: working.to_owned(),
        is_at_once: others
            .iter()
            .chain([&working])
            .any(|its| NetworkConfig::parse(its).is_ok_and(|its| tunnel(&its) != tunnel(&new))),
        concerns_containers: differences.restarts_containers,
        lines: differences.changes,
        added_ipv6: new.ipv6.map(|(network, _)| network).filter(|_| old.ipv6.is_none()),
        ends_encryption,
        isolation: (new.is_isolated && !old.is_isolated).then(Vec::new),
        before: before.clone(),
    };
    let found = [lacking(layout, Some(&change.working), text), obstacles(layout, &change, wanted)].concat();
    layout.findings.extend(found);
    Ok(Some(change))
}

/// Reports the hosts that cannot do what the `new` config asks. Those that run with an `old` one that asks the same have shown that they can.
fn lacking(layout: &Layout, old: Option<&str>, new: &str) -> Vec<Finding> {
    let needs = |text: &str| {
        let config = NetworkConfig::parse(text).ok();
        let only_ipv6 =
            |it: &NetworkConfig| it.ipv6.is_some() && !it.backend.underlays_of_ipv6().contains(&Family::V4);
        config.map_or([false; 2], |config| [config.backend.is_encrypted(), only_ipv6(&config)])
    };
    let (had, needed) = (old.map_or([false; 2], needs), needs(new));
    let of = |at: usize| {
        let mut hosts = layout.machines();
        hosts.retain(|(_, machine)| needed[at] && !(had[at] && machine.runs("overlayd")));
        hosts
    };
    [checks::encryption(&of(0)), checks::ipv6(&of(1))].concat()
}

fn obstacles(layout: &Layout, change: &Change, wanted: &Wanted) -> Vec<Finding> {
    let mut found = Vec::new();
    for entry in layout.roster.hosts.iter().filter(|entry| layout.target(entry.id).is_none()) {
        let text = "it is not reached, so it would keep the old network until its overlayd restarts. If it is off, add --ignore login";
        found.push(Finding::problem("login", &entry.host.name, text));
    }
    for (host, machine) in layout.machines() {
        if machine.facts.weft.backup_timer.is_none() && !machine.lacks_programs() {
            let text =
                "its programs could not take a change of the network back: run `cli cluster upgrade` first";
            found.push(Finding::problem("version", &host.name, text));
        }
        let own = files::variable(machine.facts.weft.file(files::OVERLAYD_ENV), "FLANNELD_DATAPATH");
        if wanted.datapath.is_some() && own.is_some_and(|own| !own.is_empty()) {
            found.push(Finding::note(
                "network",
                &host.name,
                format!("it keeps the FLANNELD_DATAPATH of its {}", files::OVERLAYD_ENV),
            ));
        }
        if let Some(docker) = machine.facts.docker.as_ref().filter(|_| change.added_ipv6.is_some())
            && let (Setup::DropIns(_), Setup::Impossible(why)) =
                (Setup::of(docker, ""), Setup::of(docker, "FLANNEL_IPV6_SUBNET=new"))
        {
            found.push(Finding::problem("docker", &host.name, why));
        }
    }
    found
}

/// Notes what `up` does not change unasked.
pub(crate) fn notes(layout: &Layout) -> Vec<Finding> {
    if layout.change.is_some() || layout.store.network.is_none() {
        return Vec::new();
    }
    if layout.store.network_before.is_some() {
        return vec![Finding::note(
            "network",
            "every host",
            "a change of the network is not finished: run `cli cluster up`",
        )];
    }
    let text = "its overlayd runs with another network config than the store has: `cli overlay config` shows that, and a restart applies it";
    let differs = |machine| in_use(machine).is_some_and(|its| Some(its) != layout.store.network.as_deref());
    let hosts = layout.machines().into_iter().filter(|(_, machine)| differs(*machine));
    hosts.map(|(host, _)| Finding::note("network", &host.name, text)).collect()
}

impl Change {
    /// Its lines in the plan.
    pub(crate) fn in_words(&self) -> String {
        let mut text = String::new();
        if self.before.is_some() {
            text += "  finish the change of the network that was interrupted\n";
        }
        for line in &self.lines {
            let _ = writeln!(text, "  network config: {line}");
        }
        for line in self.isolation.iter().flatten() {
            let _ = writeln!(text, "  {line}");
        }
        if self.ends_encryption {
            text += "  containers' packets are no longer encrypted\n";
        }
        text += if self.is_at_once {
            "  restart overlayd on all hosts at once, which pauses containers' packets for a few seconds\n"
        } else {
            "  restart overlayd on one host, and then on the others\n"
        };
        text + "  if hosts then lose contact, go back to the present network\n"
    }
}

/// What `cli ping-mesh -o json` has found.
#[derive(Debug, Default, Deserialize)]
pub(crate) struct Mesh {
    paths: Vec<ProbedPath>,
    pub(crate) problems: Vec<String>,
}

#[derive(Debug, Deserialize)]
struct ProbedPath {
    from: IpAddr,
    to: IpAddr,
    status: String,
    fault: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    Works,
    NotTested,
    Broken,
}

impl Mesh {
    pub(crate) fn faulty(&self) -> impl Iterator<Item = Path> {
        self.paths.iter().filter(|path| path.status != "reached").map(|path| (path.from, path.to))
    }

    /// Counts the paths as working on which only IPv6 is lost.
    pub(crate) fn pass_over_ipv6(&mut self) {
        for path in self.paths.iter_mut().filter(|path| path.fault.as_deref() == Some("ipv6")) {
            "reached".clone_into(&mut path.status);
        }
    }

    /// Judges the paths that `count`.
    pub(crate) fn verdict(&self, counts: impl Fn(Path) -> bool) -> Verdict {
        let found =
            || self.paths.iter().filter(|path| counts((path.from, path.to))).map(|path| path.status.as_str());
        if found().any(|status| ["unreachable", "not probed"].contains(&status)) {
            Verdict::Broken
        } else if self.paths.is_empty() || found().any(|status| status != "reached") {
            Verdict::NotTested
        } else {
            Verdict::Works
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use serde_json::json;

    use super::*;

    fn backend(wanted: &Wanted, before: &Value) -> Result<Value> {
        let edited = wanted.applied_to(&json!({"Network": "10.5.0.0/16", "Backend": before}).to_string())?;
        Ok(serde_json::from_str::<Value>(&edited.text)?["Backend"].take())
    }

    #[test]
    fn only_what_is_named_changes_and_no_port_does() {
        let ipv6 = Wanted { ipv6: "fd00:17::/48".parse().ok(), ..Wanted::default() };
        let encrypted = json!({"Type": "wireguard", "ListenPort": 4789, "Datapath": "kernel", "MTU": 1400});
        let plain = json!({"Type": "vxlan", "Port": 4789, "Datapath": "kernel", "MTU": 1400});
        let encrypt = |is_on| Wanted { encrypt: Some(is_on), ..Wanted::default() };
        assert_eq!(backend(&encrypt(true), &plain).unwrap(), encrypted);
        assert_eq!(backend(&encrypt(false), &encrypted).unwrap(), plain);
        assert_eq!(backend(&ipv6, &plain).unwrap(), plain);
        assert_eq!(backend(&ipv6, &encrypted).unwrap()["Mode"], "ipv4");
        assert_eq!(backend(&ipv6, &json!({"Type": "wireguard", "mode": "auto"})).unwrap()["mode"], "auto");
        let routed = json!({"Type": "host-gw"});
        assert_eq!(backend(&encrypt(false), &routed).unwrap(), routed);
        assert_eq!(backend(&encrypt(true), &routed).unwrap()["ListenPort"], 8472);
        assert_eq!(backend(&Wanted { mtu: Some(0), ..Wanted::default() }, &plain).unwrap().get("MTU"), None);
    }

    #[test]
    fn what_would_stop_overlayd_is_refused() {
        let ipv6 = "fd00:17::/48".parse().ok();
        for (wanted, kind, says) in [
            (
                Wanted { network: "10.6.0.0/16".parse().ok(), ..Wanted::default() },
                "vxlan",
                "cannot move to 10.6",
            ),
            (Wanted { mtu: Some(600), ..Wanted::default() }, "vxlan", "MTU"),
            (Wanted { mtu: Some(1300), ipv6, ..Wanted::default() }, "wireguard", "MTU of 1360"),
            (Wanted { ipv6, ..Wanted::default() }, "ipip", "IPv6"),
        ] {
            let error = with_causes(&backend(&wanted, &json!({"Type": kind})).unwrap_err());
            assert!(error.contains(says), "{error}");
        }
    }
}
