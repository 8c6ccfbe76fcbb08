//! Collects the notes about a service's settings. The release records them, so that a plan shows only those
//! that are new.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use cli_common::section::english_list;
use cli_protocol::projects::release::Service;
use overlay_api::{domains::INGRESS, vpn::is_public};

use crate::project::{Project, view};

/// Returns the notes about a service that has its hosts.
pub(super) fn of_service(project: &Project, name: &str, service: &Service) -> BTreeSet<String> {
    let draft = &project.services[name];
    let mut notes = draft.notes.clone();
    // The plan of `cli ingress up` names the ports of the proxy.
    if service.total_replicas() == 0 || project.name.as_str() == INGRESS {
        return notes;
    }

    notes.extend(host_ports(name, &draft.settings, service));
    notes.extend(published_ports(name, service));
    notes
}

/// Returns those of a service's notes that the current release does not have.
pub(super) fn unseen(service: &Service, current: Option<&Service>) -> Vec<String> {
    let is_seen = |note: &String| current.is_some_and(|current| current.notes.contains(note));
    service.notes.iter().filter(|note| !is_seen(note)).cloned().collect()
}

/// Names the `ports` that may be reachable from the internet. Even a host that has only private addresses may
/// be, because a cloud translates a public address to one of them.
fn host_ports(name: &str, settings: &view::Service, service: &Service) -> Vec<String> {
    // Docker ignores `ports` in the host's network, where the host's firewall applies.
    if settings.network_mode.as_deref() == Some("host") {
        return Vec::new();
    }

    let mut by_address: BTreeMap<String, Vec<&view::Port>> = BTreeMap::new();
    for port in &settings.ports {
        let address = match port.host_ip.parse::<IpAddr>() {
            Ok(address) if !is_public(address) => continue,
            Ok(address) if !address.is_unspecified() => format!("the public address {address}"),
            _ => "every public address".to_owned(),
        };
        by_address.entry(address).or_default().push(port);
    }

    let hosts = english_list(service.replicas.keys());
    let note = |(address, ports): (String, Vec<&view::Port>)| {
        format!(
            "{name} opens {} on {address} of {hosts}, bypassing ufw. To keep a port private, bind it to an \
             address such as 127.0.0.1 in `ports`",
            english_list(port_ranges(&ports))
        )
    };
    by_address.into_iter().map(note).collect()
}

/// Describes ports for people. Compose has split a range into single ports, which are joined again.
fn port_ranges(ports: &[&view::Port]) -> Vec<String> {
    let mut numbers = BTreeSet::new();
    let mut others = BTreeSet::new();
    for port in ports {
        let protocol = port.protocol();
        match port.fixed().map(|text| text.parse::<u32>().map_err(|_| text)) {
            Some(Ok(number)) => numbers.insert((protocol, number)),
            Some(Err(range)) => others.insert(format!("a port in {range}/{protocol}")),
            None => others.insert(format!("a random port for {}/{protocol}", port.target)),
        };
    }

    let numbers = Vec::from_iter(numbers);
    let runs = numbers.chunk_by(|one, next| one.0 == next.0 && next.1 - one.1 == 1);
    let ranges = runs.filter_map(|run| match run {
        [(protocol, number)] => Some(format!("{number}/{protocol}")),
        [(protocol, first), .., (_, last)] => Some(format!("{first}-{last}/{protocol}")),
        [] => None,
    });
    ranges.chain(others).collect()
}

fn published_ports(name: &str, service: &Service) -> Option<String> {
    let mut public = Vec::from_iter(&service.published);
    public.retain(|port| {
        port.bound_to.is_none_or(|network| is_public(network.base()) || is_public(network.last()))
    });
    if public.is_empty() {
        return None;
    }

    Some(format!(
        "{name} opens {} on the public addresses of every host, bypassing ufw. To keep a port private, bind \
         it to a network such as 10.0.0.0/24 in x-publish",
        english_list(public.iter().map(|port| format!("{}/{}", port.host.number, port.host.protocol)))
    ))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use serde_json::{Value, json};

    use crate::{
        planning::{Options, model::Model, plan},
        project::resolved_project,
    };

    fn on(host: &str, mut settings: Value) -> Value {
        settings["image"] = "app".into();
        settings["x-hosts"] = host.into();
        json!({"web": settings})
    }

    fn notes(model: &Model, services: Value) -> String {
        plan(&resolved_project(services), &model.world, &Options::default()).unwrap().notes.join("\n")
    }

    #[test]
    fn every_port_that_is_not_private_is_named() {
        let port =
            |address: &str, number: &str| json!({"host_ip": address, "published": number, "target": 9});
        let ports = [
            port("", "80"),
            port("0.0.0.0", "81"),
            port("::", "443"),
            port("", ""),
            port("", "90-99"),
            port("203.0.113.1", "25"),
            port("127.0.0.1", "1"),
            port("10.0.0.1", "2"),
            port("100.64.0.1", "3"),
            port("fd00::1", "4"),
        ];
        let published = ["53:53/udp", "10.0.0.0/8:5:5", "10.0.0.0/7:6:6"];
        let said = notes(&Model::new(), on("web1", json!({"ports": ports, "x-publish": published})));

        for expected in [
            "opens 80-81/tcp, 443/tcp, a port in 90-99/tcp and a random port for 9/tcp on every public",
            "opens 25/tcp on the public address 203.0.113.1 of web1",
            "opens 6/tcp and 53/udp on the public addresses of every host",
        ] {
            assert!(said.contains(expected), "{said}");
        }
    }

    #[test]
    fn note_is_repeated_only_if_its_subject_changes() {
        let settings = |command: &str| json!({"ports": [{"published": "80"}], "command": [command]});
        let mut model = Model::new();
        model.deploy(on("web1", settings("old")), &Options::default());

        assert_eq!(notes(&model, on("web1", settings("new"))), "");
        assert!(
            notes(&model, on("web2", settings("old"))).contains("80/tcp on every public address of web2")
        );
    }
}
