//! Finds the `pre_start` hooks that an update would skip. Compose runs them only while no replica of their
//! service runs on the host.

use cli_common::{section::english_list, shortfall::Shortfall};

use super::{Plan, World, stage::Action, steps};
use crate::project::Project;

pub(crate) fn skipped(project: &Project, plan: &Plan, world: &World) -> Option<Shortfall> {
    let mut names = Vec::new();
    for (name, host) in steps::starts(&plan.stages) {
        if !project.services[name].settings.pre_start.is_empty() && outlasts_start(name, host, plan, world) {
            names.push(name);
        }
    }
    names.dedup();

    if names.is_empty() {
        return None;
    }
    let text = format!(
        "the update would skip the pre_start hooks of {}, because an old replica still runs. Use a job \
         instead, or one replica on each host with `deploy.update_config.order: stop-first`",
        english_list(names)
    );
    Some(Shortfall::new("skipped-hooks", text))
}

/// Returns whether a running replica is removed only after the first new one has started on its host.
fn outlasts_start(name: &str, host: &str, plan: &Plan, world: &World) -> bool {
    let is_running = |id: &str| world.hosts[host].replicas(name).any(|old| old.id == id && old.is_running());
    let own = plan.stages.iter().flatten().filter(|step| step.service == name && step.host == host);
    own.skip_while(|step| !matches!(step.action, Action::Start { .. }))
        .any(|step| matches!(&step.action, Action::Remove { container, .. } if is_running(container)))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::{
        planning::{Options, model::Model, plan},
        project::resolved_project,
    };

    fn services(command: &str, order: &str, replicas: u32) -> Value {
        json!({"web": {
            "image": "app", "x-hosts": "web1", "command": [command], "pre_start": [{"command": ["migrate"]}],
            "deploy": {"replicas": replicas, "update_config": {"order": order}},
        }})
    }

    #[test]
    fn hooks_are_skipped_only_beside_an_old_replica() {
        for (order, replicas, is_skipped) in
            [("start-first", 1, true), ("stop-first", 1, false), ("stop-first", 2, true)]
        {
            let skips = |model: &Model, command: &str| {
                let project = resolved_project(services(command, order, replicas));
                let planned = plan(&project, &model.world, &Options::default()).unwrap();
                skipped(&project, &planned, &model.world).is_some()
            };

            let mut model = Model::new();
            assert!(!skips(&model, "old"), "the first deployment runs the hooks");
            model.deploy(services("old", order, replicas), &Options::default());
            assert!(!skips(&model, "old"), "nothing starts");
            assert_eq!(skips(&model, "new"), is_skipped, "{order} with {replicas}");
        }
    }
}
