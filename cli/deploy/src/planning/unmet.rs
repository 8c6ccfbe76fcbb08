//! Finds the settings that a deployment cannot follow. The command refuses unless the operator accepts that.

use cli_common::{
    section::{english_list, grouped},
    shortfall::Shortfall,
};

use super::{Plan, World, hooks, steps};
use crate::project::{Project, view::PullPolicy};

pub(crate) fn settings(project: &Project, plan: &Plan, world: &World) -> Vec<Shortfall> {
    let mut shortfalls = Vec::from_iter(hooks::skipped(project, plan, world));
    shortfalls.extend(skipped_pull(project));
    shortfalls.extend(mac_addresses(project, plan, world));
    shortfalls
}

/// Compose pulls such an image, and builds it only if the pull fails. Without `image`, it never pulls.
fn skipped_pull(project: &Project) -> Option<Shortfall> {
    let mut names = Vec::new();
    for (name, draft) in &project.services {
        let asks_for_pull =
            draft.settings.pull_policy == PullPolicy::Always && draft.settings.image.is_some();
        if asks_for_pull && draft.build.is_some() && draft.wishes.count > 0 {
            names.push(name);
        }
    }

    if names.is_empty() {
        return None;
    }
    let text = format!(
        "the pull_policy of {} asks for a pull, but Weft never pulls an image that the project builds. \
         Remove `build` to pull the image, or `pull_policy` to build it",
        english_list(names)
    );
    Some(Shortfall::new("skipped-pull", text))
}

/// Considers only new replicas, because an older Compose may have given the running ones their addresses.
fn mac_addresses(project: &Project, plan: &Plan, world: &World) -> Vec<Shortfall> {
    let mut starts = steps::starts(&plan.stages);
    starts.retain(|(name, host)| {
        project.services[*name].settings.has_mac_address() && world.hosts[*host].ignores_mac_address
    });

    let shortfall = |(name, hosts): (&str, Vec<&str>)| {
        let text = format!(
            "{name} does not get its mac_address on {}, because Compose needs Docker 25 or later for that. \
             Upgrade Docker there",
            english_list(hosts)
        );
        Shortfall::new("ignored-mac-address", text)
    };
    grouped(starts).into_iter().map(shortfall).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use cli_common::shortfall::Shortfalls;
    use serde_json::{Value, json};

    use super::*;
    use crate::{
        planning::{Options, model::Model, plan},
        project::resolved_project,
    };

    fn refusal(model: &Model, services: Value) -> String {
        let project = resolved_project(services);
        let planned = plan(&project, &model.world, &Options::default()).unwrap();
        let accepted = Shortfalls::default().require_accepted(settings(&project, &planned, &model.world));
        accepted.err().map_or_default(|error| error.to_string())
    }

    #[test]
    fn new_replica_on_a_host_that_ignores_its_mac_address_is_refused() {
        let on =
            |hosts| json!({"web": {"image": "app", "mac_address": "02:00:00:00:00:07", "x-hosts": hosts}});
        let mut model = Model::new();
        model.world.hosts.get_mut("web2").unwrap().ignores_mac_address = true;

        assert_eq!(refusal(&model, on("web1")), "");
        let said = refusal(&model, on("all"));
        assert!(said.starts_with("web does not get its mac_address on web2,"), "{said}");
        assert!(said.ends_with("--accept ignored-mac-address"), "{said}");

        model.deploy(on("all"), &Options::default());
        assert_eq!(refusal(&model, on("all")), "", "no replica starts");
    }

    #[test]
    fn build_is_refused_only_if_compose_would_pull_instead() {
        for (image, policy, is_refused) in [
            (Some("app"), "always", true),
            (Some("app"), "daily", true),
            (Some("app"), "missing", false),
            (None, "always", false),
        ] {
            let build = json!({"context": "https://example.com/app.git"});
            let service = json!({"image": image, "build": build, "pull_policy": policy, "x-hosts": "web1"});
            let said = refusal(&Model::new(), json!({"web": service}));
            assert_eq!(
                said.ends_with("--accept skipped-pull"),
                is_refused,
                "{image:?} with {policy}: {said}"
            );
        }
    }
}
