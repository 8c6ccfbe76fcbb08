//! Loads a Compose project from the operator's machine.
//!
//! | Module | Responsibility | Free of I/O |
//! |---|---|---|
//! | `resolve` | Lets a host's Compose resolve the project | |
//! | `references` | Finds the files and variables that Compose needs for that | Yes |
//! | `paths` | Translates between this machine's paths and those that Compose sees | Yes |
//! | [`document`] | Reads the resolved project, and splits it into one definition for each service | Yes |
//! | `settings` | Reads what the planner must know of a service | Yes |
//! | `files` | Decides which files the hosts need | |
//! | `tree`, `ignore` | Hash and archive those files | |

pub(crate) mod document;
mod files;
mod ignore;
mod paths;
mod references;
mod resolve;
mod settings;
mod source;
mod tree;

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, anyhow};
use cli_common::{json::fields, output};
use overlay_api::{containers::Name, dns::ZONE};
use serde_json::{Value, json};

pub use self::settings::holds_data;
use self::{files::Rewriter, source::Source};
pub(crate) use self::{
    files::Uploads,
    resolve::Compose,
    settings::{Hosts, Wishes},
    source::name,
};
use crate::{
    args::DeployArgs,
    hash,
    image::pinned_tag,
    protocol::{Definition, IMAGE_LABEL, REVISION_LABEL, project_dir},
    release::Service,
};

#[derive(Debug, Clone)]
pub(crate) struct Project {
    pub(crate) name: Name,
    pub(crate) services: BTreeMap<String, Draft>,
    /// The services of the profiles that are not enabled. A deployment leaves them as they are.
    pub(crate) disabled: BTreeSet<String>,
    pub(crate) unset_variables: BTreeSet<String>,
    pub(crate) notes: Vec<String>,
}

/// A service as the project describes it, before it has hosts and an image.
#[derive(Debug, Clone, Default)]
pub(crate) struct Draft {
    pub(crate) service: Service,
    pub(crate) wishes: Wishes,
    /// The name under which the image is looked up. For a build, it contains the hash of the build's inputs.
    pub(crate) image: String,
    /// The image's name for people.
    pub(crate) shown_image: String,
    pub(crate) build: Option<Build>,
    /// The definition, with literal strings and without its image.
    pub(crate) definition: Definition,
    pub(crate) uploads: Uploads,
}

#[derive(Debug, Clone)]
pub(crate) struct Build {
    pub(crate) definition: Definition,
    pub(crate) uploads: Uploads,
}

impl Draft {
    /// Returns the service's revision, and its definition as a host stores it.
    pub(crate) fn define(&self, name: &str, image_tag: &str) -> (String, Definition) {
        let mut definition = self.definition.clone();
        definition.document["services"][name]["image"] = image_tag.into();

        // The generated links name all services of the project, so a new service would replace all others. They matter
        // only to a client that asks Docker's DNS server for the new name, and whose settings change for that anyway.
        let mut hashed = definition.clone();
        if let Some(links) = hashed.document["services"][name]["external_links"].as_array_mut() {
            links.retain(|link| link.as_str().and_then(|link| link.split(':').next()) != Some(ZONE));
        }
        let revision = hash::of_json(&json!(hashed));

        let definition = labelled(definition, name, &revision, &self.shown_image);
        (revision, definition)
    }
}

/// Completes a definition for a host.
pub(crate) fn labelled(
    mut definition: Definition,
    name: &str,
    revision: &str,
    shown_image: &str,
) -> Definition {
    let service = &mut definition.document["services"][name];
    service["pull_policy"] = "never".into();
    service["labels"][REVISION_LABEL] = revision.into();
    service["labels"][IMAGE_LABEL] = shown_image.into();

    Definition { document: document::escape(&definition.document), ..definition }
}

/// Loads the project. `special_networks` are the Docker networks of the hosts that the overlay cannot replace.
pub(crate) async fn load(
    compose: &impl Compose,
    args: &DeployArgs,
    special_networks: &BTreeSet<String>,
) -> Result<Project> {
    let source = Source::read(compose, args, special_networks).await?;
    let Source { name, document, variables, .. } = source.clone();

    let mut rewriter = Rewriter {
        mirror: &source.mirror,
        to_local: &|path| source.to_local(path),
        project_dir: project_dir(&name),
        written: BTreeSet::new(),
    };
    rewriter.find_written(&document)?;

    let mut services = BTreeMap::new();
    for (service, _) in fields(&document["services"]) {
        let draft = draft(&document, &name, service, &rewriter, &variables);
        services.insert(service.clone(), draft.with_context(|| output::name(service).into_owned())?);
    }
    share_builds(&mut services);
    let disabled = fields(&source.inactive["services"]).map(|(service, _)| service.clone()).collect();
    let notes = [source.notes.clone(), source.warnings.clone()].concat();
    Ok(Project { name, services, disabled, unset_variables: source.unset_variables.clone(), notes })
}

fn draft(
    document: &Value,
    project: &Name,
    name: &str,
    rewriter: &Rewriter<'_>,
    variables: &BTreeMap<String, String>,
) -> Result<Draft> {
    if let Err(why) = format!("{name}.{project}").parse::<Name>() {
        return Err(anyhow!("its name cannot be used in DNS, because {why}: rename the service"));
    }
    let wishes = settings::wishes(document, name)?;
    let settings = &document["services"][name];

    let mut own = document::extract(document, name);
    let uploads = rewriter.service(&mut own, name)?;
    let shown_image = settings["image"].as_str().map_or_else(|| format!("{project}-{name}"), str::to_owned);

    let mut image = shown_image.clone();
    let mut build = None;
    if settings.get("build").is_some() {
        let mut built = document::extract_build(document, name);
        let uploads = rewriter.build(&mut built, name)?;
        image = pinned_tag(
            project.as_str(),
            "build",
            &hash::of_json(&json!([built["services"][name], built["secrets"]])),
        );
        built["services"][name]["image"] = image.as_str().into();

        let variables = document::select_variables(&built, variables);
        build =
            Some(Build { definition: Definition { document: document::escape(&built), variables }, uploads });
    }

    Ok(Draft {
        service: settings::service(document, &own, name),
        wishes,
        image,
        shown_image,
        build,
        definition: Definition { variables: document::select_variables(&own, variables), document: own },
        uploads,
    })
}

/// Lets a service use the build of another one, if it names the image that the other builds.
fn share_builds(services: &mut BTreeMap<String, Draft>) {
    let without_tag = |image: &str| image.trim_end_matches(":latest").to_owned();
    let builds: BTreeMap<String, (String, Build)> = services
        .values()
        .filter_map(|draft| {
            Some((without_tag(&draft.shown_image), (draft.image.clone(), draft.build.clone()?)))
        })
        .collect();

    for draft in services.values_mut().filter(|draft| draft.build.is_none()) {
        if let Some((image, build)) = builds.get(&without_tag(&draft.shown_image)) {
            draft.image.clone_from(image);
            draft.build = Some(build.clone());
        }
    }
}

/// Returns the project `shop` with these resolved services. They are in the overlay, and refer to no local file.
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
pub(crate) fn resolved_project(mut services: Value) -> Project {
    let mut volumes = json!({});
    for service in services.as_object_mut().unwrap().values_mut() {
        for mount in cli_common::json::items(&service["volumes"]).filter(|mount| mount["type"] == "volume") {
            let key = mount["source"].as_str().unwrap();
            volumes[key] = json!({"name": format!("shop_{key}")});
        }
        if service.get("network_mode").is_none() {
            service["networks"] = json!({"default": null});
        }
    }
    let document = json!({"name": "shop", "services": services, "volumes": volumes, "networks": {"default": {"name": "weft"}}});

    let name: Name = "shop".parse().unwrap();
    let mirror = paths::Mirror::new("/shop".into());
    let rewriter = Rewriter {
        mirror: &mirror,
        to_local: &|_| Ok(None),
        project_dir: project_dir(&name),
        written: BTreeSet::new(),
    };
    let drafts = fields(&document["services"]).map(|(service, _)| {
        (service.clone(), draft(&document, &name, service, &rewriter, &BTreeMap::new()).unwrap())
    });
    Project {
        services: drafts.collect(),
        name: name.clone(),
        disabled: BTreeSet::new(),
        unset_variables: BTreeSet::new(),
        notes: Vec::new(),
    }
}
