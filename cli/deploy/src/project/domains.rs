//! Reads `x-domains`, and admits the proxy to those ports. This module performs no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    num::NonZeroU16,
};

use anyhow::{Context as _, Result, ensure};
use overlay_api::{
    containers::{ALLOW, allow},
    domains::{Destination, Domain, Location, PROXY},
};
use serde_json::Value;

use super::view;

/// The maximum number of a service's domains.
const MAX_DOMAINS: usize = 100;
const FORMAT: &str = "write a domain and the container's port, such as shop.example.com:8080 or \
                      shop.example.com/api:8080, or a redirect, such as www.example.com -> example.com";

/// The entries of a service's `x-domains`.
#[derive(Debug, Default)]
pub(super) struct Entries {
    pub(super) ports: BTreeMap<Location, u16>,
    pub(super) redirects: BTreeMap<Domain, Domain>,
}

/// An empty string is no entry, so that a variable can switch a domain off.
pub(super) fn read(setting: &Value) -> Result<Entries> {
    let entries: Vec<Value> = match setting {
        Value::Null => Vec::new(),
        Value::Array(entries) => entries.clone(),
        Value::String(list) => list.split(',').map(|entry| entry.trim().into()).collect(),
        other => vec![other.clone()],
    };
    ensure!(entries.len() <= MAX_DOMAINS, "its x-domains has more than {MAX_DOMAINS} entries");

    let mut found = Entries::default();
    let mut seen = BTreeSet::new();
    for entry in entries.iter().filter(|entry| **entry != "") {
        let (location, destination) = parse(entry).with_context(|| format!("its x-domains has {entry}"))?;
        ensure!(!seen.contains(&location), "its x-domains has {location} twice: remove one");
        seen.insert(location.clone());

        match destination {
            Destination::Port(port) => found.ports.extend([(location, port)]),
            Destination::Redirect(other) => found.redirects.extend([(location.domain, other)]),
        }
    }
    Ok(found)
}

fn parse(entry: &Value) -> Result<(Location, Destination)> {
    let text = entry.as_str().context(FORMAT)?;
    let (location, destination): (Location, _) = if let Some((from, to)) = text.split_once("->") {
        ensure!(!text.contains(['/', ':']), "a redirect has only two domains, and keeps the request's path");
        (from.trim().parse()?, Destination::Redirect(to.trim().parse()?))
    } else {
        let (location, port) = text.split_once(':').context(FORMAT)?;
        let port: NonZeroU16 = port.parse().ok().context(FORMAT)?;
        (location.parse()?, Destination::Port(port.get()))
    };

    // Caddy exits on invalid Punycode, which would stop the orders of all projects.
    ensure!(
        idna::domain_to_ascii_strict(location.domain.as_str()).is_ok(),
        "only a label in valid Punycode may have hyphens as its third and fourth characters"
    );
    Ok((location, destination))
}

/// Returns those of a service's earlier domains that another service has now. The service keeps admitting the
/// proxy for them, because it may be updated before its successor is ready, and a rollback needs the same.
pub(super) fn passed_on(
    project: &view::Project,
    name: &str,
    earlier: &BTreeMap<Location, u16>,
) -> BTreeMap<Location, u16> {
    let mut owners = BTreeMap::new();
    for (owner, service) in &project.services {
        let locations = read(&service.domains).unwrap_or_default().ports.into_keys();
        owners.extend(locations.map(|location| (location, owner)));
    }

    // The requests of a removed prefix pass to a shorter one.
    let successors =
        earlier.iter().filter_map(|(location, port)| Some((location.best_match(owners.keys())?, *port)));
    let taken = successors.filter(|(location, _)| owners[*location] != name);
    taken.map(|(location, port)| (location.clone(), port)).collect()
}

/// Extends a service's label. It names only the ports, so a further domain does not replace the replicas.
pub(super) fn admit_proxy(service: &mut Value, ports: &BTreeSet<&u16>) -> Result<()> {
    if ports.is_empty() {
        return Ok(());
    }

    let label = &mut service["labels"][ALLOW];
    let own = label.as_str().filter(|text| !text.trim().is_empty()).map(str::to_owned);
    let added = ports.iter().map(|port| format!("{PROXY}:{port}"));
    let text = own.into_iter().chain(added).collect::<Vec<_>>().join(", ");

    allow::parse(&text.clone().into())
        .with_context(|| format!("its label {ALLOW} cannot admit the proxy"))?;
    *label = text.into();
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn proxy_is_admitted_once_to_each_port() {
        for domains in [
            json!("a.test:80, B.test:81,xn--mnchen-3ya.test:80"),
            json!(["b.test/api:81", "", "a.test:80", "www.a.test -> a.test"]),
        ] {
            let mut service = json!({"labels": {ALLOW: "@_default"}});
            let domains = read(&domains).unwrap().ports;
            admit_proxy(&mut service, &domains.values().collect()).unwrap();
            assert_eq!(service["labels"][ALLOW], "@_default, proxy.weft-ingress:80, proxy.weft-ingress:81");
        }
    }

    #[test]
    fn invalid_entry_is_refused_with_its_fix() {
        for (domains, fix) in [
            (json!("a.test"), FORMAT),
            (json!("a.test:0"), FORMAT),
            (json!("https://a.test:80"), FORMAT),
            (json!("a.test:80/api"), FORMAT),
            (json!([{"a.test": 80}]), FORMAT),
            (json!("xn--mnchen-3y.test:80"), "fourth characters"),
            (json!("pr--12.test:80"), "fourth characters"),
            (json!("a.test/api/*:80"), "`-._~`"),
            (json!("a.test -> https://b.test"), "keeps the request's path"),
            (json!("a.test/old -> b.test"), "keeps the request's path"),
            (json!("a.test:80, a.test -> b.test"), "twice: remove one"),
            (json!("*.a.test:80"), "list each name"),
            (json!("a.test:80, A.test.:81"), "twice: remove one"),
        ] {
            let error = format!("{:#}", read(&domains).unwrap_err());
            assert!(error.ends_with(fix), "{error}");
        }
    }
}
