#![allow(clippy::unwrap_used, reason = "tests")]

use cli_protocol::projects::{Container, Launch, State};
use overlay_api::containers::Health;
use serde_json::{Value, from_value, json};

use super::*;
use crate::planning::{
    HostState, records,
    stage::{Action, Step},
};

/// Returns a project with one container of each service on web1, of which only these run.
fn deployed(services: &Value, running: &[&str]) -> World {
    let mut release: Release = from_value(json!({"services": services})).unwrap();
    let mut host = HostState::default();
    for (name, service) in &mut release.services {
        service.replicas.insert("web1".to_owned(), 1);
        host.survey.containers.push(Container {
            id: name.clone(),
            service: name.clone(),
            revision: service.revision.clone(),
            state: if running.contains(&name.as_str()) { State::Running } else { State::Exited },
            ..Container::default()
        });
    }

    let world = World { hosts: [("web1".to_owned(), host)].into(), ..World::default() };
    World { record: records::deployment(&release, &world, 1), current: Some(release), ..world }
}

fn container<'a>(world: &'a mut World, name: &str) -> &'a mut Container {
    let containers = &mut world.hosts.get_mut("web1").unwrap().survey.containers;
    containers.iter_mut().find(|container| container.service == name).unwrap()
}

fn names(names: &[&str]) -> Names {
    names.iter().map(|name| (*name).to_owned()).collect()
}

fn needs(must_be_healthy: bool, restarts: bool) -> Value {
    json!({"must_be_healthy": must_be_healthy, "restarts": restarts})
}

fn shop() -> Value {
    json!({
        "db": {},
        "migrate": {"is_job": true, "depends_on": {"db": needs(true, false)}},
        "web": {"depends_on": {"migrate": needs(false, false)}},
        "proxy": {"depends_on": {"web": needs(true, true)}},
    })
}

fn describe(stages: &[Stage]) -> Vec<String> {
    let verb = |step: &Step| match step.action {
        Action::Start { launch: Launch::Resume(_), .. } => "resume",
        Action::Start { .. } => "create",
        Action::Await { .. } => "await",
        Action::Remove { .. } => "remove",
    };
    stages.iter().flatten().map(|step| format!("{} {}", verb(step), step.service)).collect()
}

fn steps_of(selected: &[&str], restarts: bool, world: &World) -> Vec<String> {
    describe(&plan(&names(selected), restarts, world).unwrap().stages)
}

#[test]
fn dependencies_start_in_order_and_jobs_only_pass_theirs_on() {
    let world = deployed(&shop(), &[]);
    let needed = dependencies(&names(&["proxy"]), &world);
    assert_eq!(needed, names(&["db", "migrate", "web"]));

    assert_eq!(incomplete(&needed, &world), names(&["db", "web"]));
    assert_eq!(steps_of(&["db", "migrate", "web"], false, &world), ["resume db", "resume web"]);
    assert_eq!(notes(&needed, &needed, &world).len(), 1);
}

#[test]
fn running_dependency_is_awaited_only_while_it_is_not_healthy() {
    let mut world = deployed(&shop(), &["db", "web"]);
    let all = names(&["proxy", "web", "migrate"]);
    assert!(await_health(&all, &[], &world).is_empty());

    container(&mut world, "db").health = Health::Starting;
    assert_eq!(describe(&[await_health(&all, &[], &world)]), ["await db"]);
}

#[test]
fn restart_reaches_only_the_dependents_that_ask_for_it_and_awaits_no_stopped_service() {
    let world = deployed(&shop(), &["proxy"]);
    assert_eq!(dependents(&names(&["web"]), &world), names(&["proxy"]));
    assert!(dependents(&names(&["db"]), &world).is_empty());
    assert_eq!(steps_of(&["proxy"], true, &world), ["create proxy"]);
}

#[test]
fn only_a_running_user_of_a_namespace_follows_its_owner() {
    let user = json!({"joins": ["owner"], "depends_on": {"owner": needs(false, false)}});
    let services = json!({"owner": {}, "borrower": user, "sidecar": user, "stopped": user});
    let mut world = deployed(&services, &["borrower", "sidecar"]);
    for name in ["sidecar", "stopped"] {
        container(&mut world, name).joins = names(&["owner"]);
    }
    assert_eq!(steps_of(&["owner"], false, &world), ["resume owner", "create sidecar"]);
}

#[test]
fn service_that_an_unfinished_deployment_has_removed_does_not_return() {
    let mut world = deployed(&shop(), &[]);
    container(&mut world, "db").service = "renamed".to_owned();
    check_unchanged(&names(&["web", "migrate"]), &world).unwrap();
    check_unchanged(&names(&["db"]), &world).unwrap_err();
}
