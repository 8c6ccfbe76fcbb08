//! Loads a Compose project from the operator's machine.
//!
//! | Module | Responsibility | Free of I/O |
//! |---|---|---|
//! | `resolve` | Lets a host's Compose resolve the project | |
//! | `references` | Finds the files and variables that Compose needs for that | Yes |
//! | `paths` | Translates between this machine's paths and those that Compose sees | Yes |
//! | [`document`] | Reads the resolved project, and splits it into one definition for each service | Yes |
//! | `keys` | Decides which of Compose's keys work, and which are named or refused | Yes |
//! | `access` | Finds the services that a `weft.allow` label shuts out | Yes |
//! | `settings`, `domains`, [`backup`] | Read what the planner must know of a service | Yes |
//! | `source` | Reads what the project means, with the modules above | |
//! | `existing` | Describes what the hosts have of the project | Yes |
//! | `layout` | Decides which paths are data | |
//! | `files`, `build` | Decide which files a service and its build need | |
//! | `copies` | Names the copies of those files | |
//! | `missing` | Refuses a checkout that lacks deployed files | |

mod access;
pub(crate) mod backup;
mod build;
mod copies;
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod definition_tests;
pub(crate) mod document;
mod domains;
mod existing;
mod files;
mod keys;
mod layout;
mod missing;
pub(crate) mod paths;
mod references;
mod resolve;
mod settings;
mod source;
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
};

use anyhow::{Context as _, Result, anyhow};
use cli_common::{output, section::english_list};
pub(crate) use cli_compose::view;
use cli_protocol::projects::{
    Definition, IMAGE_LABEL, REVISION_LABEL, hash,
    image::check_reference,
    release::{Revision, Service},
    tree::{Hashes, Tree},
};
use overlay_api::{containers::Name, dns::ZONE};
use serde_json::json;

use self::{build::Build, copies::Copies, files::Rewriter, layout::Layout};
pub(crate) use self::{
    copies::{Upload, Uploads},
    existing::Existing,
    files::{Files, Obstacle, missing_note},
    resolve::Compose,
    settings::{Hosts, Wishes},
    source::{Source, name},
};

#[derive(Debug, Clone)]
pub(crate) struct Project {
    pub(crate) name: Name,
    pub(crate) services: BTreeMap<String, Draft>,
    /// The services of the profiles that are not enabled. A deployment leaves them as they are.
    pub(crate) disabled: BTreeSet<String>,
    pub(crate) unset_variables: BTreeSet<String>,
    /// The paths that are or may become data, by their places in the hosts' tree of data.
    pub(crate) writable: BTreeMap<String, WritablePath>,
    /// The notes for a plan that has a new service.
    pub(crate) notes: Vec<String>,
    /// The notes for every plan.
    pub(crate) warnings: Vec<String>,
}

#[derive(Debug, Clone)]
pub(crate) struct WritablePath {
    /// The path from the project's directory.
    pub(crate) relative: PathBuf,
    /// The path as the Compose file has it.
    pub(crate) shown: String,
    /// Whether it is a file that is deployed as a copy, outside the tree of data.
    pub(crate) is_copy: bool,
    is_outermost: bool,
    pub(crate) is_empty: bool,
}

impl Project {
    /// Keeps only these services and what they need. The others count as disabled, and so do those in
    /// `deployed`.
    pub(crate) fn select(
        &mut self,
        mut names: BTreeSet<String>,
        includes_dependencies: bool,
        deployed: &BTreeSet<String>,
    ) -> Result<()> {
        if let Some(name) = names.iter().find(|name| !self.services.contains_key(*name)) {
            return Err(anyhow!(
                "the project has no service {name}, only {}",
                english_list(self.services.keys())
            ));
        }

        let is_needed_by = |name: &String, selected: &String| {
            let (service, selected_service) =
                (&self.services[name].service, &self.services[selected].service);
            let is_tied = service.joins.contains(selected) || selected_service.joins.contains(name);
            is_tied || includes_dependencies && selected_service.depends_on.contains_key(name)
        };
        while let Some(name) = self
            .services
            .keys()
            .find(|name| !names.contains(*name) && names.iter().any(|selected| is_needed_by(name, selected)))
        {
            names.insert(name.clone());
        }

        self.disabled
            .extend(self.services.keys().chain(deployed).filter(|name| !names.contains(*name)).cloned());
        self.services.retain(|name, _| names.contains(name));
        Ok(())
    }

    /// Stops following these writable directories, so that no host gets or records a copy of them. Each
    /// path has its reason.
    pub(crate) fn leave_to_hosts(&mut self, rejected: &BTreeMap<String, String>) {
        for Draft { service, files, .. } in self.services.values_mut() {
            service.followed.retain(|followed| !rejected.contains_key(&followed.target.path));
            for (path, why) in rejected {
                if let Some(followed) = files.followed.remove(path) {
                    files.copies.remove(&followed.copy);
                    files.obstacles.insert(path.clone(), Obstacle::Rejected(why.clone()));
                }
            }
        }
    }

    /// Returns the paths of all files and directories that are copied, as the Compose file has them.
    pub(crate) fn sources(&self) -> BTreeSet<String> {
        let mut sources = BTreeSet::new();
        for draft in self.services.values() {
            let uploads = draft.build.iter().flat_map(|build| &build.uploads).chain(&draft.files.copies);
            sources.extend(uploads.map(|(_, upload)| upload.shown.clone()));
            sources.extend(draft.service.followed.iter().map(|followed| followed.shown.clone()));
        }
        sources
    }

    /// Returns the names of the images that the services run, and of those that their builds read.
    pub(crate) fn image_names(&self) -> BTreeSet<String> {
        let builds = self.services.values().filter_map(|draft| draft.build.as_ref());
        let bases = builds.flat_map(|build| &build.base_images).filter(|name| check_reference(name).is_ok());
        self.services.values().map(|draft| &draft.image).chain(bases).cloned().collect()
    }

    pub(crate) fn outermost_writable(&self) -> impl Iterator<Item = (&String, &WritablePath)> {
        self.writable.iter().filter(|(_, path)| path.is_outermost)
    }
}

/// A service as the project describes it, before it has hosts and an image.
#[derive(Debug, Clone, Default)]
pub(crate) struct Draft {
    pub(crate) service: Service,
    pub(crate) wishes: Wishes,
    pub(crate) settings: view::Service,
    /// What the operator should learn once about the settings.
    pub(crate) notes: BTreeSet<String>,
    /// The name under which the image is looked up. For a build, it contains the hash of the build's inputs.
    pub(crate) image: String,
    /// The image's name for people.
    pub(crate) shown_image: String,
    pub(crate) build: Option<Build>,
    /// The definition, with literal strings and without its image.
    pub(crate) definition: Definition,
    pub(crate) files: Files,
}

impl Draft {
    /// Returns the service's revision, and its definition as a host stores it.
    pub(crate) fn define(&self, name: &str, image_tag: &str) -> (Revision, Definition) {
        let mut definition = self.definition.clone();
        document::set_image(&mut definition.document, name, image_tag);

        // The generated links name all services of the project, so a new service would replace all others.
        // They matter only to a client that asks Docker's DNS server for the new name, and whose settings
        // change for that anyway.
        let mut hashed = definition.clone();
        document::remove_marks(&mut hashed.document);
        if let Some(links) = hashed.document["services"][name]["external_links"].as_array_mut() {
            links.retain(|link| link.as_str().and_then(|link| link.split(':').next()) != Some(ZONE));
        }

        // The paths of followed files never change, so the hashes of their copies are added.
        let mut hashed = json!(hashed);
        for followed in self.service.followed.iter().filter(|followed| followed.is_hashed) {
            hashed["followed"][&followed.target.path] = followed.copy.as_str().into();
        }
        let revision = Revision::Hash(hash::of_json(&hashed));

        let definition = labelled(definition, name, &revision, &self.shown_image);
        (revision, definition)
    }
}

/// Completes a definition for a host.
pub(crate) fn labelled(
    mut definition: Definition,
    name: &str,
    revision: &Revision,
    shown_image: &str,
) -> Definition {
    let service = &mut definition.document["services"][name];
    service["pull_policy"] = "never".into();
    service["labels"][REVISION_LABEL] = revision.as_str().into();
    service["labels"][IMAGE_LABEL] = shown_image.into();

    Definition { document: document::escape(&definition.document), ..definition }
}

/// Splits the project into its services, and gives its files their places on the hosts.
pub(crate) fn load(source: &Source, existing: &Existing) -> Result<Project> {
    let existing = &copies::with_sources(source, existing)?;
    let layout = Layout::new(source, existing)?;
    let copies = Copies { source, existing, hashes: &Hashes::default() };

    let mut services = BTreeMap::new();
    for service in source.view.services.keys() {
        let draft = draft(copies, &layout, service);
        services.insert(service.clone(), draft.with_context(|| output::name(service).into_owned())?);
    }
    note_built_bases(&mut services);
    share_builds(&mut services);

    let writable = layout.all().map(|path| {
        let described = WritablePath {
            relative: paths::relative(&source.mirror.local, &path.local),
            shown: source.mirror.display(&path.local),
            is_copy: path.is_copy,
            is_outermost: layout.root_of(&path.real).is_none_or(|root| root.local == path.local),
            is_empty: Tree::new(path.local.clone()).is_empty(),
        };
        (source.data_path(&path.local), described)
    });
    Ok(Project {
        name: source.name.clone(),
        services,
        disabled: source.inactive.services.keys().cloned().collect(),
        unset_variables: source.unset_variables.clone(),
        writable: writable.collect(),
        notes: source.notes.clone(),
        warnings: source.warnings.clone(),
    })
}

fn draft(copies: Copies<'_>, layout: &Layout, name: &str) -> Result<Draft> {
    let Copies { source, existing, hashes } = copies;
    let Source { name: project, document, view, .. } = source;
    if let Err(why) = format!("{name}.{project}").parse::<Name>() {
        return Err(anyhow!("its name cannot be used in DNS, because {why}: rename the service"));
    }
    let settings = &view.services[name];
    let wishes = settings::wishes(view, name)?;

    let mut notes = keys::check_service(&document::everything_of(document, name, settings), name)?;
    notes.extend(access::note(project.as_str(), view, name));

    let mut own = document::extract(document, view, name);
    let files = Rewriter::new(copies, layout, name).rewrite(&mut own)?;
    let shown_image = settings.image.clone().unwrap_or_else(|| format!("{project}-{name}"));

    if let Some(Err(why)) = settings.image.as_deref().map(check_reference) {
        if source.unset_variables.is_empty() {
            return Err(why);
        }
        return Err(anyhow!(
            "{why}. If it has a variable, set {} in .env or in your shell",
            english_list(&source.unset_variables)
        ));
    }

    let mut image = shown_image.clone();
    let mut build = None;
    if settings.build.is_some() {
        let current_tag = existing.services.get(name).map(|service| service.image.as_str());
        let (tag, described) = build::describe(source, hashes, name, current_tag)?;
        image = tag;
        build = Some(described);
    }

    let own_view = view::Project::read(&own)?;
    let followed = files.followed.values().cloned().collect();
    let mut service = Service { followed, ..settings::service(view, &own_view, name)? };
    if let Some(earlier) = existing.services.get(name).filter(|earlier| !earlier.domains.is_empty()) {
        service.former_domains = domains::passed_on(view, name, &earlier.domains);
    }
    let ports = service.domains.values().chain(service.former_domains.values()).collect();
    domains::admit_proxy(&mut own["services"][name], &ports)?;

    Ok(Draft {
        service,
        wishes,
        settings: settings.clone(),
        notes,
        image,
        shown_image,
        build,
        definition: Definition { variables: source.variables_of(&own_view), document: own },
        files,
    })
}

fn without_tag(image: &str) -> String {
    image.trim_end_matches(":latest").to_owned()
}

/// Warns of a build that names the image of another build, which has only a pinned tag.
fn note_built_bases(services: &mut BTreeMap<String, Draft>) {
    let built = services.iter().filter(|(_, draft)| draft.build.is_some());
    let builders: BTreeMap<String, String> =
        built.map(|(name, draft)| (without_tag(&draft.shown_image), name.clone())).collect();

    for (name, draft) in services {
        for base in draft.build.iter().flat_map(|build| &build.base_images) {
            if let Some(builder) = builders.get(&without_tag(base)).filter(|builder| *builder != name) {
                draft.notes.insert(format!(
                    "{name} is built on the {base} of its host or a registry, and not on the build of \
                     {builder}: add `\"{base}\": service:{builder}` to its build.additional_contexts"
                ));
            }
        }
    }
}

/// Lets a service use the build of another one, if it names the image that the other builds.
fn share_builds(services: &mut BTreeMap<String, Draft>) {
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

/// Returns the project `shop` with these resolved services. They are in the overlay, and refer to no local
/// file.
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
pub(crate) fn resolved_project(services: serde_json::Value) -> Project {
    load(&resolved_source("/shop".as_ref(), services), &Existing::default()).unwrap()
}

/// Returns the source of such a project in `directory`, whose bind mounts may have relative paths.
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
pub(crate) fn resolved_source(directory: &std::path::Path, mut services: serde_json::Value) -> Source {
    let mirror = paths::Mirror::new(directory.to_owned());
    let mut volumes = json!({});
    for service in services.as_object_mut().unwrap().values_mut() {
        for mount in cli_common::json::items(&service["volumes"]).filter(|mount| mount["type"] == "volume") {
            let key = mount["source"].as_str().unwrap();
            volumes[key] = json!({"name": format!("shop_{key}")});
        }
        for mount in service.get_mut("volumes").and_then(|mounts| mounts.as_array_mut()).into_iter().flatten()
        {
            if let Some(path) = mount["source"].as_str().and_then(|source| source.strip_prefix("./")) {
                mount["source"] = mirror.to_mirror(&directory.join(path)).into();
            }
        }
        if service.get("network_mode").is_none() {
            service["networks"] = json!({"default": null});
        }
    }
    let document = json!({
        "name": "shop", "services": services, "volumes": volumes, "networks": {"default": {"name": "weft"}},
    });

    Source::resolved(directory.to_owned(), document, &json!({}))
}
