//! Checks the sequel of a restore for each relation between the backup's release and the history.

use cli_protocol::projects::Phase;
use serde_json::{from_value, json};

use super::*;
use crate::planning::HostState;

/// Returns a release with a database and a migration on web1. Its revisions include the `settings`.
fn release(image: &str, settings: &str) -> Release {
    let service = |is_job: bool| {
        let mount = json!({"target": "/data", "data": {"volume": "shop_data"}, "is_writable": true});
        json!({
            "revision": format!("{image}{settings}"),
            "image": {"name": image, "tag": format!("{image}:shop.{image}")},
            "replicas": {"web1": 1},
            "mounts": if is_job { vec![] } else { vec![mount] },
            "is_job": is_job,
        })
    };
    from_value(json!({"services": {"db": service(false), "migrate": service(true)}})).unwrap()
}

fn history(previous: Release, current: Release) -> History {
    History { previous: Some(previous), current: Some(current), ..History::default() }
}

fn world(history: &History) -> World {
    let mut host = HostState::default();
    host.survey.revisions.extend(history.services().map(|(name, own)| (name.clone(), own.revision.clone())));
    host.survey.data.insert("shop_data".to_owned());
    for (name, service) in &history.current.as_ref().unwrap().services {
        host.survey.containers.push(Container {
            id: name.clone(),
            service: name.clone(),
            revision: service.revision.clone(),
            mounts: service.mounts.clone(),
            state: cli_protocol::projects::State::Exited,
            ..Container::default()
        });
    }

    World {
        hosts: [("web1".to_owned(), host), ("web2".to_owned(), HostState::default())].into(),
        ledger: from_value(json!({"version": 1, "data": {"shop_data": {"current": {"web1": ""}}}})).unwrap(),
        current: history.current.clone(),
        ..World::default()
    }
}

fn restoring<'a>(saved: Option<&'a Release>, history: &'a History) -> Restoring<'a> {
    Restoring { project: "shop", saved, history, keeps_release: false, is_for_missing: false }
}

fn outcome(restoring: Restoring<'_>, world: &World) -> Result<(Sequel, String)> {
    let (sequel, notes) = restoring.decide(&volumes::items_of(&"shop_data".into(), None, "web1"), world)?;
    Ok((sequel, notes.join("\n")))
}

fn decide(saved: Option<&Release>, history: &History, world: &World) -> (Sequel, String) {
    outcome(restoring(saved, history), world).unwrap()
}

fn refusal(saved: Option<&Release>, history: &History, world: &World) -> String {
    outcome(restoring(saved, history), world).unwrap_err().to_string()
}

/// Returns a world that also has `shop_files` on this host.
fn world_with_files(history: &History, host: &str) -> World {
    let mut world = world(history);
    world.ledger.data.insert("shop_files".into(), from_value(json!({"current": {host: ""}})).unwrap());
    world.hosts.get_mut(host).unwrap().survey.data.insert("shop_files".to_owned());
    world
}

#[test]
fn other_images_start_on_restored_data_only_on_request() {
    let history = history(release("two", ""), release("three", ""));
    let world = world(&history);

    assert_eq!(decide(Some(&release("three", "x")), &history, &world), (Sequel::RunJobs, String::new()));
    assert_eq!(
        decide(Some(&release("two", "x")), &history, &world),
        (Sequel::Return(release("two", "")), String::new())
    );
    for (saved, risk) in [
        (Some(&release("one", "")), "db has the image one (one) instead of three (three)"),
        (None, "does not record its release"),
    ] {
        let text = refusal(saved, &history, &world);
        assert!(text.contains(risk), "{text}");
        assert!(text.contains("add --keep-release"), "{text}");

        let plain = restoring(saved, &history);
        for asked in [Restoring { keeps_release: true, ..plain }, Restoring { is_for_missing: true, ..plain }]
        {
            let (sequel, notes) = outcome(asked, &world).unwrap();
            assert_eq!(sequel, Sequel::RunJobs);
            assert!(notes.contains(risk), "{notes}");
        }
    }
}

#[test]
fn job_that_has_changed_since_the_backup_does_not_run_on_its_data() {
    let saved = release("one", "");
    for (changed, sequel) in [("migrate", Sequel::Return(saved.clone())), ("db", Sequel::RunJobs)] {
        let mut current = saved.clone();
        current.services.insert(changed.to_owned(), release("one", "x").services[changed].clone());
        let history = history(saved.clone(), current);
        assert_eq!(decide(Some(&saved), &history, &world(&history)), (sequel, String::new()), "{changed}");
    }
}

#[test]
fn host_of_a_job_is_needed_unless_the_job_has_run_on_the_saved_data() {
    let history = history(release("one", ""), release("two", ""));
    let needs = |saved: Option<&Release>| restoring(saved, &history).needs(&[]);

    let mut saved_while_due = release("two", "");
    mark_jobs_due(&mut saved_while_due);
    for saved in [None, Some(&release("one", "")), Some(&release("two", "x")), Some(&saved_while_due)] {
        assert!(needs(saved).contains_key("web1"), "{saved:?}");
    }
    assert_eq!(needs(Some(&release("two", ""))), Needs::new());
}

#[test]
fn restore_removes_a_service_without_data_whose_image_is_new() {
    let mut later = release("one", "");
    let mut web = release("two", "").services["db"].clone();
    web.mounts.clear();
    later.services.insert("web".to_owned(), web);

    let history = history(release("one", ""), later);
    let (sequel, _) = decide(history.previous.as_ref(), &history, &world(&history));
    assert_eq!(sequel, Sequel::Return(release("one", "")));
}

#[test]
fn renamed_service_is_compared_with_its_predecessor() {
    for (image, is_same) in [("one", true), ("two", false)] {
        let mut renamed = release("one", "");
        renamed.services.remove("db");
        renamed.services.insert("postgres".to_owned(), release(image, "").services["db"].clone());
        assert_eq!(has_same_images(&release("one", ""), &renamed), is_same, "{image}");
    }
}

#[test]
fn restore_undoes_an_unfinished_deployment() {
    let history = History { phase: Phase::Unfinished, ..history(release("one", ""), release("two", "")) };
    let saved = release("two", "");
    assert_eq!(decide(Some(&saved), &history, &world(&history)).0, Sequel::Return(saved.clone()));
}

#[test]
fn restore_refuses_if_the_earlier_release_lacks_its_files() {
    let history = history(release("one", ""), release("two", ""));
    let mut world = world(&history);
    world.hosts.get_mut("web1").unwrap().survey.revisions.retain(|(_, own)| own.as_str() == "two");

    let text = refusal(history.previous.as_ref(), &history, &world);
    assert!(text.contains("web1 no longer has"), "{text}");
}

#[test]
fn data_that_is_not_restored_keeps_the_present_release_only_with_missing() {
    let history = history(release("one", ""), release("two", ""));
    let (saved, world) = (history.previous.as_ref(), world_with_files(&history, "web2"));
    assert_eq!(decide(saved, &history, &world).0, Sequel::Return(release("one", "")));

    let for_missing = Restoring { is_for_missing: true, ..restoring(saved, &history) };
    let (sequel, notes) = outcome(for_missing, &world).unwrap();
    assert_eq!(sequel, Sequel::RunJobs);
    assert!(notes.contains("shop_files is not restored"), "{notes}");
}

#[test]
fn restore_refuses_if_the_earlier_release_would_lack_data_that_is_not_restored() {
    let mut saved = release("one", "");
    let mount = json!({"target": "/files", "data": {"volume": "shop_files"}, "is_writable": true});
    saved.services.get_mut("db").unwrap().mounts.push(from_value(mount).unwrap());
    let history = history(saved.clone(), release("two", ""));

    let mut world = world_with_files(&history, "web1");
    let (sequel, notes) = decide(Some(&saved), &history, &world);
    assert_eq!(sequel, Sequel::Return(saved.clone()));
    assert!(notes.contains("db returns to its earlier image, but shop_files stays"), "{notes}");

    world.hosts.get_mut("web1").unwrap().survey.data.remove("shop_files");
    let text = refusal(Some(&saved), &history, &world);
    assert!(text.contains("shop_files no longer exists on web1"), "{text}");

    let text = refusal(Some(&saved), &history, &world_with_files(&history, "web2"));
    assert!(text.contains("shop_files has moved to web2"), "{text}");
}

#[test]
fn job_stays_due_until_a_deployment_runs_it() {
    let mut history = history(release("one", ""), release("one", "x"));
    let mut stopped = world(&history);
    stopped.record = from_value(json!({"services": {"db": {"is_stopped": true}}})).unwrap();
    let (sequel, notes) = decide(history.current.as_ref(), &history, &stopped);
    assert!(sequel == Sequel::Restart && notes.contains("migrate runs again"), "{notes}");

    let runs_job = |history: &History| {
        let purpose = Purpose::Deploy { recreate: &BTreeSet::new(), untouched: &BTreeSet::new() };
        let stages = steps::compute(&release("one", "x"), &world(history), purpose);
        steps::starts(&stages).contains(&("migrate", "web1"))
    };
    assert!(!runs_job(&history));
    mark_jobs_due(history.current.as_mut().unwrap());
    assert!(runs_job(&history));
    history.complete(release("one", "x"));
    assert!(!runs_job(&history));
}

#[test]
fn missing_data_is_that_without_an_intact_copy() {
    let mut world = world(&history(release("one", ""), release("two", "")));
    let saved_on = |host| volumes::items_of(&"shop_data".into(), None, host);
    for host in ["web1", "former"] {
        assert!(missing(&saved_on(host), &world).is_empty(), "{host}");
    }

    // Another replica had its own copy on a host that is lost.
    let record = world.ledger.data.get_mut(&"shop_data".into()).unwrap();
    record.current.insert("lost".to_owned(), from_value(json!("")).unwrap());
    assert_eq!(missing(&saved_on("lost"), &world).len(), 1);
    assert!(first_intact(&saved_on("web1"), &world).is_some());
    assert!(first_intact(&saved_on("web2"), &world).is_none());
}
