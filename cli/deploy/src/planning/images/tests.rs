//! Tests which changes of an image replace a replica.

use cli_protocol::projects::{image::Image, release::Revision};
use serde_json::{Value, json};

use super::{Fetch, Fetched};
use crate::{
    planning::{Options, Plan, model::Model, plan, plan_rollback},
    project::{Project, resolved_project},
};

/// Returns a local build with one layer. All have the same date.
fn built(layer: &str, config: &Value) -> Image {
    let inspected = json!({
        "Id": format!("{layer} {config}"), "Architecture": "", "Created": "2027-01-01T10:00:00Z",
        "RootFS": {"Layers": [layer]}, "Config": config,
    });
    Image::parse(&inspected).unwrap()
}

fn plain() -> Image {
    built("a", &json!({}))
}

fn with_signal() -> Image {
    built("a", &json!({"StopSignal": "SIGINT"}))
}

fn services() -> Value {
    json!({"web": {"image": "app", "x-hosts": ["web1", "web2"]}})
}

fn put(model: &mut Model, host: &str, name: &str, image: Image) {
    model.world.hosts.get_mut(host).unwrap().survey.images.insert(name.to_owned(), image);
}

/// Returns hosts that run `image`, which only web1 has under its name.
fn running(image: Image) -> Model {
    let mut model = Model::new();
    for state in model.world.hosts.values_mut() {
        state.survey.images.clear();
    }
    put(&mut model, "web1", "app", image);
    model.deploy(services(), &Options::default());
    model
}

/// Returns hosts that run `image` under a pinned tag whose hash is not the image's identity. Release 0.7.0
/// has kept such tags of its predecessors.
fn under_other_tag(image: &Image) -> Model {
    let mut model = running(Image { layers: vec!["other".to_owned()], ..image.clone() });
    for state in model.world.hosts.values_mut() {
        state.survey.images.values_mut().for_each(|described| *described = image.clone());
    }
    model
}

fn planned(model: &Model) -> Plan {
    plan(&resolved_project(services()), &model.world, &Options::default()).unwrap()
}

/// Returns the project with a build whose inputs are those of the running image.
fn with_build(has_unseen_inputs: bool) -> Project {
    let mut source = services();
    source["web"]["build"] = json!({"context": "https://example.com/app.git"});
    let mut project = resolved_project(source);

    let draft = project.services.get_mut("web").unwrap();
    draft.image = "app".to_owned();
    let build = draft.build.as_mut().unwrap();
    build.has_unseen_inputs = has_unseen_inputs;
    build.base_images = ["base".to_owned()].into();
    project
}

fn builds(model: &Model, project: &Project) -> bool {
    plan(project, &model.world, &Options::default()).unwrap().images["web"].fetch == Some(Fetch::Build)
}

fn after_build(model: &Model, project: &Project, image: Image) -> Plan {
    let fetched = [("app".to_owned(), Fetched { image, how: Fetch::Build })].into();
    plan(project, &model.world, &Options { fetched, ..Options::default() }).unwrap()
}

#[test]
fn tag_stays_for_an_unchanged_image_and_changes_with_any_setting() {
    for (before, after) in [(plain(), with_signal()), (with_signal(), plain())] {
        let mut model = under_other_tag(&before);
        let earlier = model.world.current.clone().unwrap();
        assert!(planned(&model).stages.is_empty());
        assert_eq!(planned(&model).notes, [""; 0]);

        put(&mut model, "web1", "app", after);
        assert!(!planned(&model).stages.is_empty());
        model.deploy(services(), &Options::default());
        assert!(planned(&model).stages.is_empty());

        let service = &earlier.services["web"];
        for state in model.world.hosts.values_mut() {
            state.survey.revisions.insert(("web".to_owned(), service.revision.clone()));
        }
        assert!(!plan_rollback(&earlier, &model.world, &[].into()).unwrap().stages.is_empty());
        assert_eq!(model.world.hosts["web2"].survey.images[&service.image.tag], before);
    }
}

#[test]
fn replica_whose_tag_has_moved_to_another_image_is_replaced() {
    let mut model = under_other_tag(&with_signal());
    put(&mut model, "web2", &plain().id, plain());
    model.world.hosts.get_mut("web2").unwrap().survey.containers[0].image_id = plain().id;
    assert!(!planned(&model).stages.is_empty());
}

#[test]
fn build_with_the_same_date_is_deployed_unless_the_hosts_disagree() {
    let mut model = running(plain());
    put(&mut model, "web3", "app", with_signal());
    assert!(planned(&model).stages.is_empty());
    assert!(planned(&model).notes[0].starts_with("the image app on web3 is not used"));

    model.world.hosts.get_mut("web1").unwrap().survey.images.remove("app");
    assert!(!planned(&model).stages.is_empty());
}

#[test]
fn tag_of_an_adopted_container_does_not_change_the_revision() {
    let tag = |model: &Model| planned(model).release.services["web"].image.tag.clone();
    let mut model = under_other_tag(&plain());
    assert_ne!(tag(&model), tag(&running(plain())));

    model.world.current.as_mut().unwrap().services.get_mut("web").unwrap().revision = Revision::Adopted;
    assert_eq!(tag(&model), tag(&running(plain())));
}

#[test]
fn build_without_recorded_base_images_stays_until_one_changes() {
    let (mut model, project) = (running(plain()), with_build(false));
    put(&mut model, "web1", "base", plain());
    let unchanged = plan(&project, &model.world, &Options::default()).unwrap();
    assert_eq!(unchanged.images["web"].fetch, None);
    assert!(unchanged.stages.is_empty());

    model.world.current = Some(unchanged.release);
    put(&mut model, "web1", "base", with_signal());
    assert!(builds(&model, &project));
}

#[test]
fn build_with_unseen_inputs_is_repeated_and_deployed_only_if_it_differs() {
    let (model, project) = (running(plain()), with_build(true));
    assert!(builds(&model, &project));
    assert!(after_build(&model, &project, Image { created: 1 << 40, ..plain() }).stages.is_empty());
    assert!(!after_build(&model, &project, built("b", &json!({}))).stages.is_empty());
}

#[test]
fn build_is_repeated_if_its_host_has_another_base_image() {
    let (mut model, project) = (running(plain()), with_build(false));
    put(&mut model, "web1", "base", plain());
    model.world.current = Some(after_build(&model, &project, plain()).release);
    assert!(!builds(&model, &project));

    put(&mut model, "web1", "base", with_signal());
    assert!(builds(&model, &project));

    model.world.hosts.get_mut("web1").unwrap().survey.images.remove("base");
    assert!(!builds(&model, &project));
}

#[test]
fn periodic_pull_policy_pulls() {
    let model = running(plain());
    for (policy, fetch) in [("daily", Some(Fetch::Pull)), ("every_2h", Some(Fetch::Pull)), ("missing", None)]
    {
        let mut source = services();
        source["web"]["pull_policy"] = policy.into();
        let planned = plan(&resolved_project(source), &model.world, &Options::default()).unwrap();
        assert_eq!(planned.images["web"].fetch, fetch, "{policy}");
    }
}

#[test]
fn lost_image_is_pulled_by_its_digest_whatever_its_tag_means_now() {
    let digests = ["mirror.test/app@sha256:0", "app@sha256:1"].map(str::to_owned).into();
    let mut model = running(Image { digests, ..plain() });
    assert_eq!(planned(&model).images["web"].fetch, None);

    for state in model.world.hosts.values_mut() {
        state.survey.containers.clear();
        state.survey.images.clear();
    }
    put(&mut model, "web1", "app", Image { digests: vec!["app@sha256:2".to_owned()], ..with_signal() });
    let image = &planned(&model).images["web"];
    assert_eq!((image.fetch, image.lost.as_deref()), (Some(Fetch::Pull), Some("app@sha256:1")));

    let pulls = Options { pulls: true, ..Options::default() };
    assert_eq!(plan(&resolved_project(services()), &model.world, &pulls).unwrap().images["web"].lost, None);
}
