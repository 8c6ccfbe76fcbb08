//! Checks the labels that the hosts share for the discovery API. Messages name the keys of labels, but never
//! their values, which may be secrets.

use std::collections::{BTreeMap, BTreeSet};

use cli_common::section::{english_list, grouped};
use overlay_api::containers::discovery::Listing;
use overlay_api::containers::discovery::traefik::{self, Object};

use super::inventory::{Entry, Host, Inventory};
use crate::problem::{Code, Problems};

/// The settings that one container gives to a Traefik object.
type Options = BTreeMap<String, String>;

/// The distinct definitions of one object, each with the containers that have it.
type Variants<'a> = BTreeMap<Options, Vec<(&'a Host, &'a Listing)>>;

/// Reports the hosts whose label prefixes differ from the most common ones.
pub(super) fn check_prefixes(inventory: &Inventory, problems: &mut Problems) {
    let settings = inventory.hosts.iter().filter_map(|host| {
        Some((host.list()?.discovery.as_ref().map(|discovery| &discovery.prefixes), &host.name))
    });
    let settings: BTreeMap<_, Vec<_>> = grouped(settings);
    let enabled = settings.iter().filter_map(|(prefixes, hosts)| Some(((*prefixes)?, hosts)));
    let Some((common, others)) = enabled.max_by_key(|(_, hosts)| hosts.len()) else { return };
    for (prefixes, hosts) in settings.iter().filter(|(prefixes, _)| **prefixes != Some(common)) {
        let shared = prefixes.map_or("no labels".to_owned(), |prefixes| format!("the labels \"{prefixes}\""));
        let fix = if inventory.is_managed {
            "run `cli cluster up` with `--discovery PREFIXES` or `--no-discovery`"
        } else {
            "give all hosts the same FLANNELD_DISCOVERY"
        };
        let text = format!(
            "{shared} are shared here, but \"{common}\" on {}, so proxies may miss containers: {fix}",
            english_list(others)
        );
        problems.add_each(hosts.iter().map(|host| ((*host).clone(), Code::DiscoveryApi, text.clone())));
    }
}

/// Reports the Traefik objects that containers define differently. Returns notes about the other Compose
/// services whose replicas differ in their Traefik labels, which is normal during a deployment.
pub(super) fn check_labels(entries: &[Entry<'_>], problems: &mut Problems) -> Vec<String> {
    let mut objects = BTreeMap::<Object, Variants<'_>>::new();
    let mut services = BTreeMap::<_, Variants<'_>>::new();
    for entry in
        entries.iter().filter(|entry| entry.inside.is_some() && !entry.container.condition.is_withdrawn)
    {
        for listing in entry.container.listings.iter().filter(|listing| listing.health.is_ready()) {
            for (object, options) in definitions(listing) {
                objects.entry(object).or_default().entry(options).or_default().push((entry.host, listing));
            }
            if listing.compose.is_some() {
                let labels =
                    listing.labels.iter().map(|(key, value)| (key.to_ascii_lowercase(), value.clone()));
                let labels = labels.filter(|(key, _)| key.starts_with(traefik::PREFIX)).collect();
                let variants = services.entry(service_of(listing)).or_default();
                variants.entry(labels).or_default().push((entry.host, listing));
            }
        }
    }
    for (Object { protocol, kind, name }, variants) in
        objects.iter().filter(|(_, variants)| variants.len() > 1)
    {
        let object = format!("{protocol}.{kind}.{name}");
        let text = format!(
            "Traefik removes {}, because its definitions {}: give these containers the same labels, or use \
             a different name for each definition",
            object.escape_debug(),
            describe(variants)
        );
        add_conflict(&text, variants, problems);
        for (_, listing) in variants.values().flatten() {
            services.remove(&service_of(listing));
        }
    }
    for (object, variants) in
        objects.iter().filter(|(object, variants)| object.kind == "services" && variants.len() == 1)
    {
        check_merged_service(object, variants, problems);
    }
    let differing = services.iter().filter(|(_, variants)| variants.len() > 1);
    differing.map(|(service, variants)| format!("the replicas of {service} {}", describe(variants))).collect()
}

/// Reports a Traefik service that unrelated applications define identically, so that Traefik merges their
/// servers. Applications that have a router in common are related, as in a blue-green deployment.
fn check_merged_service(object: &Object, variants: &Variants<'_>, problems: &mut Problems) {
    let mut routers = BTreeMap::<String, BTreeSet<Object>>::new();
    for (_, listing) in variants.values().flatten() {
        let own = traefik::objects(listing).into_keys().filter(Object::is_router);
        routers.entry(service_of(listing)).or_default().extend(own);
    }
    routers.retain(|_, own| !own.is_empty());
    if routers.values().any(|one| routers.values().any(|other| one.is_disjoint(other))) {
        let text = format!(
            "Traefik mixes the requests for {}, because each defines {}.services.{}: use a different name in \
             each",
            english_list(routers.keys()),
            object.protocol,
            object.name.escape_debug()
        );
        add_conflict(&text, variants, problems);
    }
}

fn add_conflict(text: &str, variants: &Variants<'_>, problems: &mut Problems) {
    let hosts: BTreeSet<_> = variants.values().flatten().map(|(host, _)| &host.name).collect();
    problems.add_each(hosts.into_iter().map(|host| (host.clone(), Code::DiscoveryConflict, text.to_owned())));
}

fn service_of(listing: &Listing) -> String {
    listing
        .compose
        .as_ref()
        .map_or(listing.name.to_string(), |compose| format!("{}.{}", compose.service, compose.project))
}

/// Returns the container's objects, with the options that Traefik compares between containers.
fn definitions(listing: &Listing) -> Vec<(Object, Options)> {
    let objects = traefik::objects(listing);
    let definition = |(object, options): (&Object, &BTreeMap<String, &str>)| {
        // Each replica adds its own server to a service.
        let compared = options.iter().filter(|(key, _)| !key.starts_with("loadbalancer.server."));
        let mut options: Options = compared.map(|(key, value)| (key.clone(), (*value).to_owned())).collect();
        if object.is_router() {
            // By default, a router leads to the container's own service.
            let own =
                objects.keys().find(|other| other.kind == "services" && other.protocol == object.protocol);
            let default = || own.map_or_else(|| service_of(listing), |service| service.name.clone());
            options.entry("service".to_owned()).or_insert_with(default);
        }
        (object.clone(), options)
    };
    objects.iter().map(definition).collect()
}

/// Returns a phrase that names the differing keys, and one container for each variant.
fn describe(variants: &Variants<'_>) -> String {
    let all = variants.keys().flatten();
    let differing = all.filter(|(key, value)| variants.keys().any(|other| other.get(*key) != Some(value)));
    let keys: BTreeSet<_> = differing.map(|(key, _)| format!("`{}`", key.escape_debug())).collect();
    let examples = variants.values().filter_map(|containers| containers.first());
    let examples: BTreeSet<_> =
        examples.map(|(host, listing)| format!("{}/{}", host.name, listing.name)).collect();
    format!("differ in {} between {}", english_list(&keys), english_list(&examples))
}
