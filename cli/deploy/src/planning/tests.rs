//! Tests the planner's decisions about hosts, data and images. The seeded `model` tests the order of its
//! steps.

use std::time::Duration;

use cli_common::shortfall::Shortfalls;
use cli_protocol::projects::{
    Container, State,
    image::Image,
    release::{Data, Mount, Release, Revision},
};
use serde_json::{Value, json};

use super::{
    Options, Plan, World, describe,
    images::{Fetch, Fetched},
    ledger,
    model::{Model, image},
    moves, plan, records,
    restore::{self, Failed},
    stage::Stage,
    volumes,
};
use crate::project::resolved_project;

fn on(host: &str) -> Options {
    Options { hosts: [host.to_owned()].into(), ..Options::default() }
}

fn accepting(service: &str) -> Options {
    Options { accept_data: [service.to_owned()].into(), ..Options::default() }
}

fn try_plan(model: &Model, services: Value, options: &Options) -> Result<Plan, String> {
    let world = World { ledger: ledger::observe(&model.world), ..model.world.clone() };
    plan(&resolved_project(services), &world, options).map_err(|problems| problems.join("\n"))
}

#[track_caller]
fn assert_refused(model: &Model, services: Value, why: &str) {
    let problem = try_plan(model, services, &Options::default()).unwrap_err();
    assert!(problem.contains(why), "{problem}");
}

/// Returns the keys of the data that a deployment would move.
fn moved(model: &Model, services: Value) -> Vec<String> {
    let moves = try_plan(model, services, &Options::default()).unwrap().moves;
    moves.into_iter().flat_map(|moving| moving.items).map(|item| item.key.to_string()).collect()
}

fn hosts_of<'a>(plan: &'a Plan, service: &str) -> Vec<&'a str> {
    plan.release.services[service].replicas.keys().map(String::as_str).collect()
}

fn database(volume: &str, hosts: Value) -> Value {
    let mut services =
        json!({"db": {"image": "app", "volumes": [{"type": "volume", "source": volume, "target": "/data"}]}});
    services["db"]["x-hosts"] = hosts;
    services
}

fn with_database() -> Model {
    let mut model = Model::new();
    model.deploy(database("data", Value::Null), &on("web1"));
    model
}

#[test]
fn service_with_a_domain_is_replaced_after_the_databases() {
    for has_volume in [false, true] {
        let services = |password: &str| {
            let mut services = database("data", json!("web1"));
            services["app"] = json!({"image": "app", "x-hosts": "web1", "x-domains": "shop.test:80"});
            if has_volume {
                services["app"]["volumes"] = json!([{"type": "volume", "source": "files", "target": "/f"}]);
            }
            for name in ["app", "db"] {
                services[name]["environment"] = json!({"PASSWORD": password});
            }
            services
        };
        let mut model = Model::new();
        model.deploy(services("old"), &Options::default());

        let stages = try_plan(&model, services("new"), &Options::default()).unwrap().stages;
        let has_step = |stage: &Stage, name: &str| stage.iter().any(|step| step.service == name);
        let last_of_db = stages.iter().rposition(|stage| has_step(stage, "db")).unwrap();
        let first_of_app = stages.iter().position(|stage| has_step(stage, "app")).unwrap();
        assert!(last_of_db < first_of_app, "{stages:?}");
    }
}

#[test]
fn service_without_x_hosts_stays_and_a_new_one_follows_a_project_on_one_host() {
    let mut model = Model::new();
    assert_refused(&model, json!({"web": {"image": "app"}}), "no host is chosen for web: pass --host");
    model.deploy(json!({"web": {"image": "app"}}), &on("web2"));

    let services = json!({"web": {"image": "app"}, "cron": {"image": "app"}});
    assert_eq!(hosts_of(&try_plan(&model, services.clone(), &Options::default()).unwrap(), "cron"), ["web2"]);

    let planned = try_plan(&model, services, &on("web3")).unwrap();
    assert_eq!([hosts_of(&planned, "web"), hosts_of(&planned, "cron")], [["web2"], ["web3"]]);
    assert!(planned.notes[0].contains("does not move web from web2"));
    assert_eq!(planned.shortfalls, []);
}

#[test]
fn host_option_that_places_nothing_needs_consent() {
    let mut model = Model::new();
    let services = json!({"web": {"image": "app"}});
    model.deploy(services.clone(), &on("web2"));
    assert_eq!(try_plan(&model, services.clone(), &on("web2")).unwrap().shortfalls, []);

    let planned = try_plan(&model, services, &on("web3")).unwrap();
    let refusal = Shortfalls::default().require_accepted(planned.shortfalls).unwrap_err().to_string();
    assert!(refusal.contains("does not move web from web2"), "{refusal}");
    assert!(refusal.ends_with("--accept unmoved-services"), "{refusal}");
}

#[test]
fn services_that_share_data_or_a_namespace_stay_together() {
    let volume = |is_read_only: bool| {
        json!([{
            "type": "volume", "source": "files", "target": "/f", "read_only": is_read_only,
        }])
    };
    let mut services = json!({
        "writer": {"image": "app", "volumes": volume(false)},
        "reader": {"image": "app", "volumes": volume(true), "x-hosts": ["web3"]},
        "sidecar": {"image": "app", "network_mode": "service:writer"},
    });
    let planned = try_plan(&Model::new(), services.clone(), &on("web1")).unwrap();
    assert_eq!([hosts_of(&planned, "writer"), hosts_of(&planned, "sidecar")], [["web3"]; 2]);

    services["sidecar"]["x-hosts"] = json!("web2");
    assert_refused(&Model::new(), services, "must have the same x-hosts");
}

#[test]
fn disconnected_replica_is_replaced() {
    let services = json!({"web": {"image": "app"}});
    let mut model = Model::new();
    model.deploy(services.clone(), &on("web1"));

    let replica = &mut model.world.hosts.get_mut("web1").unwrap().survey.containers[0];
    replica.is_disconnected = true;
    let replica = replica.clone();

    let planned = try_plan(&model, services, &Options::default()).unwrap();
    assert!(planned.stages.iter().flatten().any(|step| step.removes(&replica)));
}

#[test]
fn migration_runs_on_one_host_even_if_it_names_all() {
    let services = json!({
        "web": {
            "image": "app",
            "x-hosts": "all",
            "depends_on": {"migrate": {"condition": "service_completed_successfully"}},
        },
        "migrate": {"image": "app", "x-hosts": "all"},
    });
    let planned = try_plan(&Model::new(), services, &Options::default()).unwrap();
    assert_eq!(hosts_of(&planned, "migrate"), ["web1"]);
    assert_eq!(hosts_of(&planned, "web").len(), 3);
}

#[test]
fn impossible_placements_are_refused_with_a_fix() {
    let model = Model::new();
    assert_refused(&model, json!({"web": {"image": "app", "x-hosts": ["web9"]}}), "names web9, but");

    let twice =
        |key: &str, value: Value| json!({"web": {"image": "app", "x-hosts": "all", "scale": 2, key: value}});
    assert_refused(&model, twice("container_name", json!("web")), "same container_name");
    assert_refused(&model, twice("ports", json!([{"published": "80"}])), "cannot all publish port 80/tcp");
}

#[test]
fn writer_of_a_volume_is_a_single_instance_unless_it_names_several_hosts() {
    let is_single = |hosts| {
        try_plan(&Model::new(), database("data", hosts), &Options::default()).unwrap().release.services["db"]
            .is_single
    };
    assert!(is_single(json!(["web1"])));
    assert!(!is_single(json!(["web1", "web2"])));
}

#[test]
fn every_way_to_lose_sight_of_the_data_needs_consent() {
    type Event = fn(&mut Model);
    let unchanged: Event = |_| {};
    let pruned: Event = |model| model.world.hosts.get_mut("web1").unwrap().survey.data.clear();
    let recreated: Event = |model| model.create_volume("web1", "shop_data");
    let prepared: Event = |model| {
        model.create_volume("web1", "shop_renamed");
        model.world.hosts.get_mut("web1").unwrap().survey.empty.insert("shop_renamed".to_owned());
    };
    let replaced: Event = |model| drop(model.world.hosts.remove("web1"));
    let skipped: Event =
        |model| model.world.skipped.extend(model.world.hosts.remove_entry("web1").map(|(name, _)| name));
    let stale_copy: Event =
        |model| model.world.hosts.get_mut("web2").unwrap().survey.data.extend(["shop_data".to_owned()]);
    let undeployed: Event = |model| {
        model.world.record = records::deployment(&Release::default(), &model.world, 0);
        model.world.hosts.get_mut("web1").unwrap().survey.containers.clear();
    };

    for (event, volume, hosts, why) in [
        (unchanged, "data", json!(["web2", "web3"]), "only from one host to one other"),
        (unchanged, "renamed", json!(["web2"]), "would be the empty shop_renamed"),
        (pruned, "data", json!(["web2"]), "cannot move, because it no longer exists"),
        (recreated, "data", json!(["web2"]), "cannot move, because it has been created anew"),
        (unchanged, "data", json!("all"), "a replica on web2 would not have it"),
        (unchanged, "renamed", Value::Null, "/data would be the empty shop_renamed instead of shop_data"),
        (pruned, "data", Value::Null, "web1 no longer has shop_data"),
        (recreated, "data", Value::Null, "shop_data on web1 has been created anew"),
        (undeployed, "renamed", Value::Null, "would be the empty shop_renamed"),
        (prepared, "renamed", Value::Null, "would be the empty shop_renamed"),
        (replaced, "data", json!(["web2"]), "web1, which has left the cluster"),
        (replaced, "data", json!(["web2"]), "`cli volume restore shop --missing --host web2`"),
        (skipped, "data", json!(["web2"]), "web1, which is skipped"),
        (skipped, "data", json!(["web2"]), "`cli volume restore shop --missing --skip web1 --host web2`"),
    ] {
        let mut model = with_database();
        event(&mut model);
        assert_refused(&model, database(volume, hosts.clone()), why);
        try_plan(&model, database(volume, hosts), &accepting("db")).unwrap();
    }

    for event in [unchanged, stale_copy, undeployed] {
        let mut model = with_database();
        event(&mut model);
        assert_eq!(moved(&model, database("data", json!(["web2"]))), ["shop_data"]);
    }
}

#[test]
fn undeployed_project_returns_to_its_data_or_starts_afresh_without_it() {
    let mut model = with_database();
    model.world.record = records::deployment(&Release::default(), &model.world, 0);
    model.world.hosts.get_mut("web1").unwrap().survey.containers.clear();
    assert_eq!(
        hosts_of(&try_plan(&model, database("data", Value::Null), &on("web2")).unwrap(), "db"),
        ["web1"]
    );

    model.world.hosts.get_mut("web1").unwrap().survey.data.clear();
    assert_eq!(
        hosts_of(&try_plan(&model, database("data", Value::Null), &on("web2")).unwrap(), "db"),
        ["web2"]
    );
}

#[test]
fn data_does_not_move_away_from_a_service_whose_profile_is_omitted() {
    let mut services = database("data", json!("web1"));
    services["backup"] = services["db"].clone();
    let mut model = Model::new();
    model.deploy(services, &Options::default());
    model.world.disabled.insert("backup".to_owned());

    try_plan(&model, database("data", json!("web1")), &Options::default()).unwrap();
    let problem = try_plan(&model, database("data", json!("web2")), &accepting("db")).unwrap_err();
    assert!(problem.contains("backup, which would stay on web1"), "{problem}");
}

#[test]
fn volume_of_the_image_counts_as_data() {
    let mut model = Model::new();
    for host in model.world.hosts.values_mut() {
        host.survey
            .images
            .insert("app".to_owned(), Image { volumes: ["/data".to_owned()].into(), ..image("a", 1) });
    }
    model.deploy(json!({"db": {"image": "app"}}), &on("web1"));

    let changed =
        try_plan(&model, json!({"db": {"image": "app", "command": ["new"]}}), &Options::default()).unwrap();
    let text = describe::describe(&changed, &model.world, None);
    assert_eq!(
        text,
        "  db: replace 1 replica on web1 (new settings or files). It is briefly down, because it writes to a \
         volume\n"
    );
    assert_eq!(moved(&model, json!({"db": {"image": "app", "x-hosts": "web2"}})), ["db:/data"]);
    assert_refused(&model, database("data", Value::Null), "instead of an anonymous volume");
}

#[test]
fn data_is_not_left_behind_by_a_renamed_service_or_a_changed_mount() {
    let renamed =
        |volume: Value, hosts: Value| json!({"pg": {"image": "app", "x-hosts": hosts, "volumes": [volume]}});
    let named = |source: &str, target: &str| json!({"type": "volume", "source": source, "target": target});
    let anonymous = json!({"type": "volume", "source": "", "target": "/data"});

    let model = with_database();
    for (services, why) in [
        (json!({"db": {"image": "app"}}), "/data would no longer be shop_data on web1"),
        (
            json!({"db": {"image": "app", "volumes": [named("data", "/other")]}}),
            "/data would no longer be shop_data",
        ),
        (json!({"db": {"image": "app", "volumes": [anonymous]}}), "instead of shop_data on web1"),
        (
            renamed(named("new", "/data"), json!("web2")),
            "would be the empty shop_new instead of shop_data on web1",
        ),
    ] {
        assert_refused(&model, services, why);
    }
    assert_eq!(moved(&model, renamed(named("data", "/data"), json!("web2"))), ["shop_data"]);

    for (hosts, options) in [(Value::Null, Options::default()), (json!("web2"), accepting("pg"))] {
        let planned = try_plan(&model, renamed(named("data", "/data"), hosts), &options).unwrap();
        assert_eq!(planned.stages[0][0].service, "db", "the old service must stop first");
    }

    let mut model = Model::new();
    model.deploy(json!({"db": {"image": "app", "volumes": [anonymous]}}), &on("web1"));
    assert_refused(&model, renamed(anonymous, json!("web1")), "instead of an anonymous volume on web1");
}

#[test]
fn paused_database_keeps_its_host_and_its_anonymous_volume() {
    let database = |host: &str, replicas: u32| {
        let volumes = json!([{"type": "volume", "source": "", "target": "/data"}]);
        json!({"db": {"image": "app", "x-hosts": host, "scale": replicas, "volumes": volumes}})
    };
    let mut model = Model::new();
    model.deploy(database("web1", 1), &Options::default());
    let volumes = model.world.hosts["web1"].survey.containers[0].anonymous_volumes.clone();

    model.deploy(database("web2", 0), &Options::default());
    assert_eq!(moved(&model, database("web2", 1)), ["db:/data"]);
    let resumed = try_plan(&model, database("web1", 1), &Options::default()).unwrap();
    assert_eq!(
        ledger::recorded_volumes("db", &resumed.release.services["db"], "web1", &model.world),
        [volumes]
    );

    model.world.hosts.get_mut("web1").unwrap().survey.data.clear();
    assert_refused(&model, database("web1", 1), "web1 no longer has its anonymous volume");
}

#[test]
fn restore_leaves_a_database_only_if_undoing_it_could_harm_its_data() {
    type Event = fn(&mut Model);
    let unchanged: Event = |_| {};
    let first_deployment: Event = |model| *model = Model::new();
    let copied: Event = |model| model.copy_database("web2");
    let pulled: Event = |model| {
        model.world.hosts.get_mut("web1").unwrap().survey.images.insert("app".to_owned(), image("b", 2));
    };

    for (event, volume, host, why) in [
        (unchanged, "data", "web1", None),
        (unchanged, "other", "web1", Some("it has run with other data at /data")),
        (first_deployment, "data", "web1", Some("stopping it could interrupt the initialization")),
        (copied, "data", "web2", Some("its current data is now on web2")),
        (pulled, "data", "web1", Some("its new image has opened its data")),
    ] {
        let mut model = with_database();
        event(&mut model);
        let mut services = database(volume, json!(host));
        services["db"]["command"] = json!(["changed"]);
        services["web"] = json!({"image": "app", "x-hosts": "web3"});
        let release = &model.start(services, &accepting("db"));

        let touched = &release.services.keys().cloned().collect();
        let restore = restore::plan(Failed { release, touched, accepted: &[].into() }, &model.world);
        let changed: Vec<&str> = restore.stages.iter().flatten().map(|step| step.service.as_str()).collect();
        if let Some(why) = why {
            assert!(restore.left["db"].starts_with(why), "{:?}", restore.left);
            assert_eq!(changed, ["web"]);
        } else {
            assert_eq!(changed, ["db", "web"]);
        }
    }
}

#[test]
fn restore_names_a_service_that_a_move_has_stopped_but_not_reached() {
    let mut services = database("data", json!("web1"));
    services["backup"] = services["db"].clone();
    let mut model = Model::new();
    model.deploy(services, &Options::default());
    model.world.hosts.get_mut("web1").unwrap().survey.containers.clear();
    model.copy_database("web2");
    let release = &model.start(database("data", json!("web2")), &accepting("db"));

    let touched = &["db".to_owned()].into();
    let restore = restore::plan(Failed { release, touched, accepted: touched }, &model.world);
    assert_eq!(restore.left["backup"], "its current data is now on web2");
}

#[test]
fn shared_data_moves_as_a_whole_and_is_never_copied_over_its_current_copy() {
    let services = |host: &str| {
        let mut services = database("data", json!(host));
        services["backup"] = services["db"].clone();
        let dumps = json!({"type": "volume", "source": "dumps", "target": "/dumps"});
        services["backup"]["volumes"].as_array_mut().unwrap().push(dumps);
        services
    };
    let mut model = Model::new();
    model.deploy(services("web1"), &Options::default());
    let release = try_plan(&model, services("web2"), &accepting("db")).unwrap().release;
    assert_eq!(moves::claimed_with(&["db"].into(), &release, &model.world), ["backup", "db"]);

    model.create_volume("web2", "shop_data");
    ledger::claim("db", &release.services["db"], &model.world.clone(), &mut model.world.ledger);
    assert_eq!(moved(&model, services("web2")), ["shop_dumps"]);
}

#[test]
fn move_needs_consent_to_what_stays_behind_and_names_what_prolongs_the_outage() {
    let services = |name: &str, host: &str, version: &str| {
        let mut moved = database("data", json!(host))["db"].take();
        moved["depends_on"] = json!({"queue": {}});
        json!({name: moved, "queue": {"image": "app", "x-hosts": "web3", "command": [version]}})
    };
    let mut model = Model::new();
    model.deploy(services("db", "web1", "1"), &Options::default());
    let replica = &mut model.world.hosts.get_mut("web1").unwrap().survey.containers[0];
    replica.system_directories.extend(["/var/log/app", "/run/dbus"].map(str::to_owned));

    for (name, version) in [("db", "1"), ("db", "2"), ("renamed", "1")] {
        let project = resolved_project(services(name, "web2", version));
        assert_refused(&model, services(name, "web2", version), "add --accept-data /var/log/app");

        let planned = plan(&project, &model.world, &accepting("/var/log/app")).unwrap();
        assert_eq!(planned.moves[0].items.len(), 1);
        let notes = describe::notes(&project, &planned, &model.world).join("\n");
        assert_eq!(notes.contains("also includes the deployment of queue"), version == "2", "{notes}");
    }
}

#[test]
fn finished_move_excuses_nothing_else() {
    type Event = fn(&mut Model);
    let unchanged: Event = |_| {};
    let restarted: Event =
        |model| model.world.hosts.get_mut("web1").unwrap().survey.containers[0].state = State::Running;

    for (event, volume, why) in [
        (unchanged, "data", None),
        (unchanged, "renamed", Some("would be the empty shop_renamed")),
        (restarted, "data", Some("has been in use on web1 since. To copy it again, repeat this command")),
    ] {
        let mut model = with_database();
        let moved = try_plan(&model, database("data", json!("web2")), &Options::default()).unwrap().moves;
        model.copy_database("web2");
        event(&mut model);

        let planned =
            try_plan(&model, database(volume, json!("web2")), &Options { moved, ..Options::default() });
        match why {
            Some(why) => assert!(planned.unwrap_err().contains(why), "{why}"),
            None => assert!(planned.unwrap().moves.is_empty()),
        }
    }
}

#[test]
fn outdated_copy_can_be_accepted_once_the_current_one_is_lost() {
    let mut model = with_database();
    model.create_volume("web2", "shop_data");
    let accepted = |model: &Model| try_plan(model, database("data", json!("web2")), &accepting("db"));
    assert!(accepted(&model).unwrap_err().contains("deploy without --accept-data"));

    model.create_volume("web1", "shop_data");
    assert_refused(&model, database("data", json!("web2")), "add --accept-data db to start without it");
    accepted(&model).unwrap();
}

#[test]
fn services_exchange_their_hosts_in_one_deployment() {
    let service = |volume: &str, host: &str| database(volume, json!(host))["db"].take();
    let services = |first, second| json!({"a": service("a", first), "b": service("b", second)});
    let mut model = Model::new();
    model.deploy(services("web1", "web2"), &Options::default());
    assert_eq!(moved(&model, services("web2", "web1")), ["shop_a", "shop_b"]);
}

#[test]
fn restore_does_not_put_the_old_image_on_the_data_of_a_renamed_service() {
    let mut model = with_database();
    model.world.hosts.get_mut("web1").unwrap().survey.images.insert("app".to_owned(), image("b", 2));
    let release = &model.start(json!({"pg": database("data", Value::Null)["db"]}), &Options::default());
    model.world.hosts.get_mut("web1").unwrap().survey.containers[0].state = State::Exited;

    let touched = &["db", "pg"].map(str::to_owned).into();
    let restore = restore::plan(Failed { release, touched, accepted: &[].into() }, &model.world);
    assert!(restore.left["db"].contains("new image"));
}

#[test]
fn data_counts_even_if_no_long_running_service_mounts_it_writable() {
    let reader = |host: &str| {
        let mut services = database("data", json!(host));
        services["db"]["volumes"][0]["read_only"] = true.into();
        services
    };
    let mut model = Model::new();
    model.create_volume("web1", "shop_data");
    model.deploy(reader("web1"), &Options::default());
    assert_eq!(moved(&model, reader("web2")), ["shop_data"]);

    let lent = json!({
        "init": {"image": "app", "volumes": [{"type": "volume", "source": "", "target": "/data"}]},
        "app": {
            "image": "app",
            "volumes_from": ["init"],
            "depends_on": {"init": {"condition": "service_completed_successfully"}},
        },
    });
    let release = model.start(lent, &on("web1"));
    assert_eq!(ledger::recorded_volumes("init", &release.services["init"], "web1", &model.world).len(), 1);
}

#[test]
fn adopted_database_stays_with_its_active_instance() {
    let mut model = Model::new();
    for name in ["web2", "web3"] {
        let survey = &mut model.world.hosts.get_mut(name).unwrap().survey;
        let mounts = vec![Mount {
            target: "/data".to_owned(),
            data: Data::Volume("shop_data".to_owned()),
            is_writable: true,
        }];
        survey.containers.push(Container {
            id: name.to_owned(),
            service: "db".to_owned(),
            revision: Revision::Adopted,
            mounts,
            ..Container::default()
        });
        survey.data.insert("shop_data".to_owned());
    }
    assert_refused(&model, database("data", Value::Null), "it has data on web2 and web3");

    model.world.single.insert("db".to_owned(), Some("web3".to_owned()));
    assert_eq!(
        hosts_of(&try_plan(&model, database("data", Value::Null), &on("web1")).unwrap(), "db"),
        ["web3"]
    );
    assert_refused(&model, database("data", json!(["web2"])), "its data is on web3");
}

#[test]
fn image_changes_only_for_a_newer_tag_nearby_or_a_local_build() {
    let built = |id, created| Image { digests: Vec::new(), ..image(id, created) };
    let unknown = |id, created| Image { is_origin_unknown: true, ..image(id, created) };
    let services = json!({"web": {"image": "app", "x-hosts": ["web1", "web2"]}});

    for (place, candidate, id, fetch) in [
        ("web2", image("newer", 2), "newer", None),
        ("web2", image("stale", 0), "a", None),
        ("web3", image("pulled-elsewhere", 2), "a", None),
        ("web3", built("built-elsewhere", 2), "built-elsewhere", None),
        ("operator", image("pulled-on-a-laptop", 2), "a", None),
        ("operator", built("reverted", 0), "reverted", Some(Fetch::Copy)),
        ("operator", Image { architecture: "arm64".to_owned(), ..built("foreign", 2) }, "a", None),
        ("web2", unknown("newer", 2), "newer", None),
        ("web3", unknown("stale", 0), "a", None),
        ("web3", unknown("noted", 2), "a", None),
        ("operator", unknown("a", 1), "a", None),
        ("operator", unknown("noted", 0), "a", None),
    ] {
        let needs_note = candidate.id == "noted";
        let mut model = Model::new();
        model.deploy(services.clone(), &Options::default());
        let images = model
            .world
            .hosts
            .get_mut(place)
            .map_or(&mut model.world.own_images, |host| &mut host.survey.images);
        images.insert("app".to_owned(), candidate);

        let planned = try_plan(&model, services.clone(), &Options::default()).unwrap();
        let chosen = &planned.images["web"];
        assert_eq!((chosen.image.as_ref().unwrap().id.as_str(), chosen.fetch), (id, fetch));
        assert_eq!(planned.stages.is_empty(), id == "a");
        assert_eq!(!chosen.notes.is_empty(), needs_note);
    }
}

#[test]
fn copy_is_current_only_if_it_is_known_to_be_newer_than_the_last_start() {
    for (uptime_ms, age_s, is_current) in [(9000, 5, true), (3000, 5, false), (0, 5, false), (9000, 0, false)]
    {
        let mut model = with_database();
        model.copy_database("web3");
        for state in model.world.hosts.values_mut() {
            state.survey.ages.insert("shop_data".to_owned(), Duration::from_secs(age_s));
            state.survey.containers.iter_mut().for_each(|container| container.uptime_ms = uptime_ms);
        }

        let planned = try_plan(&model, database("data", json!(["web3"])), &accepting("db"));
        assert_eq!(planned.is_ok(), is_current, "{uptime_ms} ms, {age_s} s");
    }
}

#[test]
fn independent_services_are_replaced_together_as_their_parallelism_allows() {
    let services = |version: &str| {
        let service = |parallelism: u32| {
            let deploy = json!({"update_config": {"parallelism": parallelism}});
            json!({"image": "app", "x-hosts": "all", "command": [version], "deploy": deploy})
        };
        json!({"a": service(1), "b": service(2), "c": service(0)})
    };
    let mut model = Model::new();
    model.deploy(services("1"), &Options::default());

    let stages = try_plan(&model, services("2"), &Options::default()).unwrap().stages;
    let names: Vec<String> =
        stages.iter().map(|stage| stage.iter().map(|step| step.service.as_str()).collect()).collect();
    assert_eq!(names, ["abbccc", "abbccc", "ab", "ab", "a", "a"]);
}

#[test]
fn members_of_a_quorum_are_never_down_together() {
    let services = |version: &str| {
        let member = |host: &str| {
            let mut service = database(host, json!(host))["db"].take();
            service["command"] = json!([version]);
            service
        };
        json!({"a": member("web1"), "b": member("web2"), "c": member("web3")})
    };
    let mut model = Model::new();
    model.deploy(services("1"), &Options::default());

    let stages = try_plan(&model, services("2"), &Options::default()).unwrap().stages;
    assert_eq!(stages.iter().map(Vec::len).collect::<Vec<_>>(), [1, 1, 1]);
}

#[test]
fn plan_warns_only_of_traefik_objects_that_both_releases_define_differently() {
    let (rule, port) = ("traefik.http.routers.a.rule", "traefik.http.services.a.loadbalancer.server.port");
    let mut model = Model::new();
    model.deploy(json!({"web": {"image": "app"}}), &on("web1"));
    let old = &mut model.world.hosts.get_mut("web1").unwrap().survey.containers[0];
    old.traffic.traefik_labels = [rule, port].map(|key| (key.to_owned(), "1".to_owned())).into();

    for (labels, warns) in [
        (json!({rule: "2"}), true),
        (json!({rule: "1", "traefik.http.routers.a.tls": "true"}), true),
        (json!({rule: "1", port: "2"}), false),
        (json!({"traefik.http.routers.b.rule": "2"}), false),
    ] {
        let project = resolved_project(json!({"web": {"image": "app", "labels": labels}}));
        let planned = plan(&project, &model.world, &Options::default()).unwrap();
        let notes = describe::notes(&project, &planned, &model.world).concat();
        assert_eq!(notes.contains("conflict in http.routers.a"), warns, "{labels}");
    }
}

#[test]
fn backup_is_restored_only_into_the_projects_own_data() {
    let mut model = with_database();
    model.create_volume("web2", "blog_data");
    let hosts = [(None, "web2".to_owned())].into();

    for (name, host) in [
        ("shop_data", None),
        ("shop_new", Some("web2")),
        ("/srv/weft/shop/data/uploads", Some("web2")),
        ("blog_data", None),
        ("/etc/cron.d/job", None),
        ("/srv/weft/shop/history.json", None),
        ("/srv/weft/shop/data/../../blog", None),
    ] {
        let placed =
            volumes::destinations(&volumes::items_of(&name.into(), None, "lost"), &hosts, &model.world);
        assert_eq!(placed.ok().map(|items| items[0].host.clone()).as_deref(), host, "{name}");
    }
}

#[test]
fn new_service_reuses_the_build_that_another_one_runs() {
    let built = json!({"build": {"context": "/on/the/host"}});
    let mut project = resolved_project(json!({"web": built, "worker": built}));
    // The context stands for a local one, which Weft can see.
    for draft in project.services.values_mut() {
        draft.build.as_mut().unwrap().has_unseen_inputs = false;
    }

    let fetched = Fetched { image: image("b", 2), how: Fetch::Build };
    let options =
        Options { fetched: [(project.services["web"].image.clone(), fetched)].into(), ..on("web1") };
    let mut model = Model::new();
    model.deploy(json!({"web": built}), &options);

    let images = plan(&project, &model.world, &on("web2")).unwrap().images;
    assert_eq!(images["worker"].fetch, None);
    assert_eq!(images["worker"].image, Some(image("b", 2)));
}
