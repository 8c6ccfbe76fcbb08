//! Computes a project's routes, for a release and for the way there.
//!
//! | The domain | During the deployment | When the release has succeeded |
//! |---|---|---|
//! | Is new | It is reserved | It is routed |
//! | Has a new port | It leads to both ports | It leads to the new one |
//! | Has a new service | It changes over when that service has started | |
//! | Gets a redirect | It stays, because the other domain may be new | It redirects |
//! | Is removed | It stays | It is released |
//!
//! The requests of a new or removed prefix pass from or to a shorter one, so that is a change of the service
//! or the port too.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use cli_protocol::projects::release::Release;
use overlay_api::{
    containers::Name,
    domains::{Destination, Location, Routes, Target},
};

use super::{
    World,
    stage::{Action, Stage, Step},
};

/// Two targets must fit into a file name on the entry hosts.
const MAX_NAME_LEN: usize = 120;

pub(crate) fn of_release(project: &Name, release: &Release, world: &World) -> Result<Routes> {
    let full_name = |name: &String| format!("{name}.{project}").parse::<Name>();
    let mut routes = Routes::new();
    for (name, service) in &release.services {
        let ports =
            service.domains.iter().map(|(location, port)| (location.clone(), Destination::Port(*port)));
        let redirects = service
            .redirects
            .iter()
            .map(|(from, to)| (from.clone().into(), Destination::Redirect(to.clone())));
        for (location, destination) in ports.chain(redirects) {
            let service = full_name(name)?;
            ensure!(service.as_str().len() <= MAX_NAME_LEN, "{service} is too long for x-domains: rename it");
            routes.entry(location).or_default().push(Target { service, destination });
        }
    }

    // If the hosts have lost the history, only the store knows the services that this command leaves alone.
    let unknown = world.disabled.iter().filter(|name| !release.services.contains_key(*name));
    let unknown: Vec<Name> = unknown.flat_map(full_name).collect();
    for (domain, targets) in &world.record.domains {
        if targets.iter().any(|target| unknown.contains(&target.service)) {
            routes.entry(domain.clone()).or_insert_with(|| targets.clone());
        }
    }
    Ok(routes)
}

/// Returns the routes for the time in which old and new replicas run. Each admits the proxy only to its own
/// ports.
pub(crate) fn overlap(current: &Routes, wanted: &Routes) -> Routes {
    let mut routes = with_locations_of(current, wanted);
    for (location, new) in with_locations_of(wanted, current) {
        let targets = routes.entry(location).or_default();
        if has_same_service(targets, &new) && !new.iter().all(|target| targets.contains(target)) {
            targets.truncate(1);
            targets.extend(new);
        }
    }
    routes
}

/// Returns equivalent routes that also name the prefixes of `other`. Each leads to the service that gets its
/// requests anyway.
fn with_locations_of(routes: &Routes, other: &Routes) -> Routes {
    let mut routed = routes.clone();
    routed.retain(|_, targets| !targets.is_empty());

    let mut extended = routes.clone();
    for location in other.keys() {
        if let Some(shorter) = location.best_match(routed.keys())
            && forwards(&routed[shorter])
        {
            extended.insert(location.clone(), routed[shorter].clone());
        }
    }
    extended
}

fn has_same_service(old: &[Target], new: &[Target]) -> bool {
    forwards(old) && forwards(new) && old.iter().any(|old| new.iter().any(|new| new.service == old.service))
}

/// Returns whether the targets are ports, instead of a redirect.
fn forwards(targets: &[Target]) -> bool {
    targets.iter().all(|target| target.port().is_some())
}

/// Fails if a redirect leads to another one, which may form a loop.
pub(crate) fn check_redirects(routes: &Routes) -> Result<()> {
    for (location, targets) in routes {
        for target in targets {
            let Destination::Redirect(next) = &target.destination else { continue };
            ensure!(
                routes.get(&Location::from(next.clone())).is_none_or(|targets| forwards(targets)),
                "{location} redirects to {next}, which redirects too: name a domain that a service serves"
            );
        }
    }
    Ok(())
}

/// The point in a plan at which domains pass to other services.
pub(crate) struct Handover {
    /// The number of stages after which those services work.
    pub(crate) after: usize,
    /// All routes from then on.
    pub(crate) routes: Routes,
}

impl Handover {
    /// Returns `None` if every domain keeps its service.
    pub(crate) fn find(current: &Routes, wanted: &Routes, stages: &[Stage]) -> Option<Self> {
        let changed = handed_over(current, wanted);
        if changed.is_empty() {
            return None;
        }

        let names = changed.values().flatten().filter_map(|target| target.service.as_str().rsplit_once('.'));
        let successors: BTreeSet<&str> = names.map(|(service, _project)| service).collect();
        let takes_over = |step: &Step| {
            !matches!(step.action, Action::Remove { .. }) && successors.contains(step.service.as_str())
        };
        let last_start = stages.iter().rposition(|stage| stage.iter().any(takes_over));

        let mut routes = current.clone();
        routes.extend(changed);
        Some(Self { after: last_start.map_or(0, |index| index + 1), routes })
    }
}

/// Returns the new routes of the domains that pass to another service.
fn handed_over(current: &Routes, wanted: &Routes) -> Routes {
    let mut routes = with_locations_of(wanted, current);
    routes.retain(|domain, new| {
        forwards(new) && current.get(domain).is_some_and(|old| !old.is_empty() && !has_same_service(old, new))
    });
    routes
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    #[test]
    fn served_domain_always_has_a_target_and_a_new_one_has_none_before_success() {
        let target = |service: &str, port: u16| json!({"service": service, "port": port});
        let [old, port, app] = [target("web.shop", 80), target("web.shop", 81), target("app.shop", 80)];
        let routes = |json: Value| from_value::<Routes>(json).unwrap();
        let current = routes(json!({"gone": [old], "port": [old], "app": [old]}));
        let wanted = routes(json!({"new": [old], "port": [port], "app": [app]}));

        let during = overlap(&current, &wanted);
        assert_eq!(during, routes(json!({"gone": [old], "new": [], "port": [old, port], "app": [old]})));
        assert_eq!(overlap(&during, &wanted), during, "a repeated deployment");
        assert_eq!(overlap(&during, &current), during, "a rollback after an interruption");
        assert_eq!(handed_over(&during, &wanted), routes(json!({"app": [app]})));
    }

    #[test]
    fn requests_of_a_prefix_change_their_service_only_in_the_handover() {
        let [web, api] = ["web.shop", "api.shop"].map(|service| json!([{"service": service, "port": 80}]));
        let routes = |json: Value| from_value::<Routes>(json).unwrap();
        let whole = routes(json!({"shop": api}));
        let split = routes(json!({"shop": web, "shop/api": api}));

        let during = overlap(&whole, &split);
        assert_eq!(during, routes(json!({"shop": api, "shop/api": api})));
        assert_eq!(Handover::find(&during, &split, &[]).unwrap().routes, split);

        // The prefix must come and go while both services run.
        let plain = routes(json!({"shop": web}));
        assert_eq!(handed_over(&overlap(&plain, &split), &split), routes(json!({"shop/api": api})));
        assert_eq!(overlap(&split, &plain), split);
        assert_eq!(handed_over(&split, &plain), routes(json!({"shop/api": web})));
    }

    #[test]
    fn reversed_redirect_forms_no_loop_on_the_way() {
        let web = json!([{"service": "web.shop", "port": 80}]);
        let to = |domain: &str| json!([{"service": "web.shop", "redirect": domain}]);
        let routes = |json: Value| from_value::<Routes>(json).unwrap();
        let current = routes(json!({"bare": web, "www": to("bare")}));
        let wanted = routes(json!({"bare": to("www"), "www": web}));

        assert_eq!(overlap(&current, &wanted), current);
        assert_eq!(handed_over(&current, &wanted), routes(json!({"www": web})));
        assert!(check_redirects(&wanted).is_ok());
        assert!(check_redirects(&routes(json!({"bare": to("www"), "www": to("bare")}))).is_err());
    }
}
