//! Computes a project's routes, for a release and for the way there.
//!
//! | Step | A new domain | A domain with a new target | A removed domain |
//! |---|---|---|---|
//! | Before the first replica starts | Is reserved | Has both targets | Stays |
//! | After the last replica has started | Is reserved | Leaves its old service | Stays |
//! | When the release has succeeded | Is routed | Has its new target | Is released |

use anyhow::{Result, ensure};
use cli_protocol::projects::release::Release;
use overlay_api::{
    containers::Name,
    services::domains::{Routes, Target},
};

use super::World;

/// Two targets must fit into a file name on the entry hosts.
const MAX_NAME_LEN: usize = 120;

pub(crate) fn of_release(project: &Name, release: &Release, world: &World) -> Result<Routes> {
    let full_name = |name: &String| format!("{name}.{project}").parse::<Name>();
    let mut routes = Routes::new();
    for (name, service) in &release.services {
        for (domain, port) in &service.domains {
            let service = full_name(name)?;
            ensure!(service.as_str().len() <= MAX_NAME_LEN, "{service} is too long for x-domains: rename it");
            routes.entry(domain.clone()).or_default().push(Target { service, port: *port });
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

/// Returns the routes for the time in which old and new replicas run. Each admits the proxy only to its own ports.
pub(crate) fn overlap(current: &Routes, wanted: &Routes) -> Routes {
    let mut routes = current.clone();
    for (domain, new) in wanted {
        let targets = routes.entry(domain.clone()).or_default();
        if !targets.is_empty() && !new.iter().all(|target| targets.contains(target)) {
            targets.truncate(1);
            targets.extend(new.iter().cloned());
        }
    }
    routes
}

/// Takes domains from their former services. Draining cannot do that, because DNS always keeps a last replica.
pub(crate) fn hand_over(current: &Routes, wanted: &Routes) -> Routes {
    let mut routes = overlap(current, wanted);
    for (domain, targets) in &mut routes {
        let Some(new) = wanted.get(domain) else { continue };
        targets.retain(|old| new.iter().any(|target| target.service == old.service));
    }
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
        assert_eq!(during, routes(json!({"gone": [old], "new": [], "port": [old, port], "app": [old, app]})));
        assert_eq!(overlap(&during, &wanted), during, "a repeated deployment");
        assert_eq!(overlap(&during, &current), during, "a rollback after an interruption");
        assert_eq!(
            hand_over(&during, &wanted),
            routes(json!({"gone": [old], "new": [], "port": [old, port], "app": [app]}))
        );
    }
}
