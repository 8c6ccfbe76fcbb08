//! Checks the methods of `x-backup` from the Compose file to the plans.

use cli_protocol::projects::DumpState;
use serde_json::{Value, json};

use super::*;
use crate::{
    planning::{
        Options, check_current,
        model::Model,
        plan,
        safeguard::{self, may_convert_data},
    },
    project::resolved_project,
};

fn volume(name: &str) -> Value {
    json!({"type": "volume", "source": name, "target": format!("/{name}")})
}

/// Returns a database on web1, and two services with uploads on web2.
fn services() -> Value {
    let with_uploads = json!({
        "image": "app", "x-hosts": "web2", "volumes": [volume("uploads")], "x-backup": {"/uploads/": "live"},
    });
    json!({
        "app": with_uploads, "worker": with_uploads,
        "db": {
            "image": "app", "x-hosts": "web1", "volumes": [volume("data")],
            "x-backup": {"/data": {"dump": "dump", "restore": "restore"}},
        },
    })
}

fn deployed(services: Value) -> Model {
    let mut model = Model::new();
    model.deploy(services, &Options::default());
    model
}

fn planned(model: &Model, services: Value) -> Result<Plan, String> {
    plan(&resolved_project(services), &model.world, &Options::default())
        .map_err(|problems| problems.join("\n"))
}

fn modes(world: &World) -> Vec<CopyMode> {
    scheduled_items(&[], world).iter().map(|item| item.mode).collect()
}

#[test]
fn writers_keep_running_only_if_all_of_them_say_so() {
    let mut world = deployed(services()).world;
    assert_eq!(modes(&world), [CopyMode::Dump, CopyMode::Live]);
    assert!(stopped_services(&scheduled_items(&[], &world), &world).is_empty());

    world.hosts.get_mut("web1").unwrap().survey.containers[0].state = cli_protocol::projects::State::Exited;
    assert_eq!(modes(&world), [CopyMode::Offline, CopyMode::Live]);

    let mut services = services();
    services["worker"]["x-backup"] = Value::Null;
    let world = deployed(services).world;
    let items = scheduled_items(&[], &world);
    assert_eq!(english_list(stopped_services(&items, &world)), "app and worker");
    assert!(outage_note(&items, &world).unwrap().contains("give /uploads of worker a dump"));
}

#[test]
fn data_is_skipped_only_if_all_of_its_writers_say_so() {
    let modes_with = |app: Value, worker: Value| {
        let mut services = services();
        services["app"]["x-backup"] = app;
        services["worker"]["x-backup"] = worker;
        modes(&deployed(services).world)
    };
    assert_eq!(modes_with(json!("skip"), json!({"/uploads": "skip"})), [CopyMode::Dump]);
    assert_eq!(modes_with(json!("skip"), json!({"/uploads": "live"})), [CopyMode::Dump, CopyMode::Live]);
    assert_eq!(modes_with(json!("skip"), Value::Null), [CopyMode::Dump, CopyMode::Offline]);
}

#[test]
fn outage_of_a_known_database_names_its_word() {
    let mut services = services();
    services["db"]["x-backup"] = Value::Null;
    let mut world = deployed(services).world;
    world.current.as_mut().unwrap().services.get_mut("db").unwrap().image.name = "redis:8".to_owned();

    let note = outage_note(&scheduled_items(&[], &world), &world).unwrap();
    assert_eq!(note, "to stop no service, add `x-backup: redis` to db. See `cli help volumes`");
}

#[test]
fn live_copies_follow_the_dumps_of_all_hosts() {
    let parts = |services: Value, host: &str| {
        let world = deployed(services).world;
        let [(first, leaders), (second, _)] =
            [false, true].map(|is_second| part(&[], &world, host, is_second));
        let second = if leaders.is_empty() { Vec::new() } else { second };
        (first.len(), Vec::from_iter(leaders).join(" "), second.len())
    };
    assert_eq!(parts(services(), "web1"), (1, String::new(), 0));
    assert_eq!(parts(services(), "web2"), (0, "web1".to_owned(), 1));

    let mut changed = services();
    changed["db"]["x-hosts"] = "web2".into();
    assert_eq!(parts(changed.clone(), "web2"), (1, "web2".to_owned(), 1));

    changed["queue"] = json!({"image": "app", "x-hosts": "web3", "volumes": [volume("queue")]});
    assert_eq!(parts(changed, "web2"), (1, "web2 web3".to_owned(), 1));

    let mut only_live = services();
    only_live["db"]["x-backup"] = json!({"/data": "live"});
    assert_eq!(parts(only_live, "web2"), (1, String::new(), 0));
}

#[test]
fn method_that_cannot_work_is_refused() {
    for (service, key, value, why) in [
        ("app", "x-backup", json!({"/upload": "live"}), "no writable mount. Its data is at /uploads"),
        (
            "app",
            "x-backup",
            json!({"/uploads": {"dump": "a", "restore": "b"}}),
            "but worker writes to the same",
        ),
        ("db", "scale", json!(2), "at most one replica"),
    ] {
        let mut services = services();
        services[service][key] = value;
        let problem = planned(&Model::new(), services).unwrap_err();
        assert!(problem.contains(why), "{problem}");
    }
}

#[test]
fn changed_method_replaces_nothing_and_only_jobs_and_images_may_convert_data() {
    let mut model = deployed(services());
    let mut changed = services();
    changed["db"]["x-backup"]["/data"]["dump"] = "other".into();
    let plan = planned(&model, changed.clone()).unwrap();
    assert!(plan.stages.is_empty());
    assert!(!plan.release.has_same_facts(model.world.current.as_ref().unwrap()));

    changed["db"]["command"] = json!(["other"]);
    assert!(!may_convert_data(&planned(&model, changed.clone()).unwrap(), &model.world));
    changed["db"]["image"] = "newer".into();
    assert!(may_convert_data(&planned(&model, changed).unwrap(), &model.world));

    let mut with_job = services();
    with_job["migrate"] = json!({"image": "app", "x-hosts": "web1"});
    with_job["app"]["depends_on"] = json!({"migrate": {"condition": "service_completed_successfully"}});
    assert!(may_convert_data(&planned(&model, with_job.clone()).unwrap(), &model.world));
    model.deploy(with_job.clone(), &Options::default());
    assert!(!may_convert_data(&planned(&model, with_job).unwrap(), &model.world));
}

#[test]
fn new_image_of_a_service_without_data_may_convert_data() {
    let with_web = |name: &str, image: &str| {
        let mut services = services();
        services[name] = json!({"image": image, "x-hosts": "web1", "restart": "always"});
        services
    };
    let model = deployed(with_web("web", "app"));
    for name in ["web", "renamed"] {
        let plan = planned(&model, with_web(name, "newer")).unwrap();
        assert!(may_convert_data(&plan, &model.world), "{name}");
    }
}

#[test]
fn data_that_cannot_be_saved_before_a_deployment_is_named_and_cancels_nothing() {
    let saved = |world: &World| {
        let scope = safeguard::scope(&[], world);
        (english_list(scope.items.iter().map(|item| &item.name)), scope.notes("shop", world).join(". "))
    };
    let mut world = deployed(services()).world;
    assert_eq!(saved(&world), ("shop_data and shop_uploads".to_owned(), String::new()));

    world.hosts.get_mut("web1").unwrap().survey.containers[0].state =
        cli_protocol::projects::State::Restarting;
    let (items, notes) = saved(&world);
    assert_eq!(items, "shop_uploads");
    assert!(notes.ends_with("cannot make its dump now"), "{notes}");

    let mut world = deployed(services()).world;
    world.hosts.remove("web2");
    let (items, notes) = saved(&world);
    assert_eq!(items, "shop_data");
    assert!(notes.starts_with("shop_uploads is not backed up first, because it is on web2"), "{notes}");

    let mut services = services();
    services["worker"]["x-backup"] = Value::Null;
    let (items, notes) = saved(&deployed(services).world);
    assert_eq!(items, "shop_data");
    assert!(
        notes.starts_with("shop_uploads is not backed up first, because its backup stops app"),
        "{notes}"
    );
    assert!(notes.contains("give /uploads of worker a dump"), "{notes}");
}

#[test]
fn nothing_starts_before_a_restored_dump_is_loaded() {
    let mut model = deployed(services());
    model.world.hosts.get_mut("web2").unwrap().survey.containers.clear();
    let mut with_dump = |state, services| {
        model.world.hosts.get_mut("web1").unwrap().survey.dumps.insert("shop_data".to_owned(), state);
        assert!(check_current(&["app".to_owned()].into(), &model.world).is_err());
        planned(&model, services)
    };

    let stages = with_dump(DumpState::Waiting, services()).unwrap().stages;
    assert_eq!(stages[0].iter().map(|step| &step.service).collect::<Vec<_>>(), ["db"]);
    assert!(with_dump(DumpState::Failed, services()).unwrap_err().contains("only a part"));

    let mut services = services();
    services["db"]["x-backup"] = Value::Null;
    assert!(with_dump(DumpState::Waiting, services).unwrap_err().contains("no restore command"));
}

#[test]
fn dump_whose_data_is_missing_is_deleted_only_on_request() {
    let mut model = deployed(services());
    let survey = &mut model.world.hosts.get_mut("web1").unwrap().survey;
    survey.dumps.insert("shop_data".to_owned(), DumpState::Waiting);
    survey.data.remove("shop_data");

    let refusal = planned(&model, services()).unwrap_err();
    assert!(refusal.contains("has a restored dump of /data, but no longer has shop_data"), "{refusal}");

    let (world, accepted) = (&model.world, ["db".to_owned()].into());
    let release = world.current.as_ref().unwrap();
    assert_eq!(crate::planning::dumps::check(release, world, &accepted), [""; 0]);
    assert_eq!(
        crate::planning::dumps::describe(release, world),
        "  delete the restored dump of db on web1\n"
    );
}
