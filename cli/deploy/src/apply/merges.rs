//! Lets the hosts [merge](cli_protocol::projects::listing) the operator's changes into the files that
//! containers can write to.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
};

use anyhow::{Context as _, Result};
use cli_common::{
    output,
    section::{count, english_list},
    shortfall::{Shortfall, Shortfalls},
};
use cli_protocol::projects::{
    LivePath, Merge, MergeInput, format_size,
    listing::{Conflict, Listing, Summary},
    release::Release,
    requests,
    tree::{MAX_FOLLOWED_BYTES, MAX_OUTLINE},
};
use overlay_api::services::deployment::is_within;

use super::uploads::upload_missing;
use crate::{
    planning::{
        Problems, World,
        describe::{kept_attributes, kept_files},
        item, ledger,
    },
    project::{Files, Obstacle, Project, Uploads},
    session::Session,
};

/// The merges of a release, by host and path.
#[derive(Default)]
pub(crate) struct Merges(BTreeMap<(String, String), Item>);

struct Item {
    shown: String,
    services: BTreeSet<String>,
    target: LivePath,
    input: MergeInput,
    uploads: Uploads,
    /// The host from which the data was copied for this deployment.
    former_host: Option<String>,
    /// The base that a backup has saved, if the data has just been restored from it.
    restored_base: Option<Listing>,
    kind: Kind,
}

enum Kind {
    /// A writable directory that follows the operator's. The current release may have a copy to return to.
    Writable {
        has_earlier_copy: bool,
    },
    /// A writable directory that does not. A new one still gets the operator's files.
    Unfollowed {
        obstacle: Obstacle,
        is_new: bool,
    },
    Other,
}

/// The parts of a plan that describe the merges.
#[derive(Default)]
pub(crate) struct Preview {
    pub(crate) lines: String,
    pub(crate) notes: BTreeSet<String>,
    pub(crate) problems: Problems,
}

#[derive(Default)]
pub(crate) struct Applied {
    pub(crate) has_changes: bool,
    /// Notes on the changes that a restore would not undo.
    pub(crate) lasting: Vec<String>,
}

impl Merges {
    /// Without the `project`, the hosts return to the copies that they have kept of an earlier release.
    pub(crate) fn new(release: &Release, project: Option<&Project>, world: &World) -> Result<Self> {
        let mut merges = Self(BTreeMap::new());
        for (name, service) in release.services.iter().filter(|(_, service)| service.total_replicas() > 0) {
            let hosts: Vec<&String> =
                service.replicas.keys().filter(|host| world.hosts.contains_key(*host)).collect();
            let files = project.and_then(|project| project.services.get(name)).map(|draft| &draft.files);
            let mut add = |shown: &str, target: &LivePath, input: MergeInput, uploads: Uploads| {
                for host in &hosts {
                    let item =
                        merges.0.entry(((*host).clone(), target.path.clone())).or_insert_with(|| Item {
                            shown: shown.to_owned(),
                            services: BTreeSet::new(),
                            target: target.clone(),
                            input: input.clone(),
                            uploads: uploads.clone(),
                            restored_base: None,
                            kind: Kind::of(&target.path, files, host, world),
                            former_host: ledger::former_host(&target.path, host, world).cloned(),
                        });
                    item.services.insert(name.clone());
                }
            };

            let is_followed = |path: &String| files.is_some_and(|files| files.followed.contains_key(path));
            let owned = files.iter().flat_map(|files| files.host_owned.values());
            for (target, upload) in owned.filter(|(target, _)| !is_followed(&target.path)) {
                add(
                    &upload.shown,
                    target,
                    MergeInput::Attributes(upload.tree.outline(false)),
                    Uploads::new(),
                );
            }
            for followed in &service.followed {
                let copy = followed.copy.clone();
                let upload = files.and_then(|files| files.copies.get(&copy));
                let mut listing = upload.map(|upload| upload.tree.list()).transpose()?;
                if let Some(listing) = listing.as_mut().filter(|_| is_inside_project(&followed.shown)) {
                    cli_protocol::projects::listing::set_checkout(listing);
                }
                let uploads = upload.map(|upload| (copy.clone(), upload.clone())).into_iter().collect();
                add(&followed.shown, &followed.target, MergeInput::Contents { copy, listing }, uploads);
            }
        }
        Ok(merges)
    }

    /// Keeps only the merges into restored data, which start from the bases that the backup has saved. A base
    /// without a merge is recorded too, so that the next deployment knows which side has changed a file.
    pub(crate) fn restrict_to_restored(&mut self, restored: &[item::Item]) {
        for data in restored {
            for (path, base) in data.received.iter().filter(|(path, _)| is_within(path, &data.name)) {
                let item = self.0.entry((data.host.clone(), path.clone())).or_insert_with(|| Item {
                    shown: path.clone(),
                    services: BTreeSet::new(),
                    target: LivePath { path: path.clone(), root: data.name.clone(), holes: BTreeSet::new() },
                    input: MergeInput::Attributes(Listing::new()),
                    uploads: Uploads::new(),
                    former_host: None,
                    restored_base: None,
                    kind: Kind::Other,
                });
                item.restored_base = Some(base.clone());
            }
        }
        self.0.retain(|_, item| item.restored_base.is_some());
    }

    /// Returns the writable directories in which a host cannot take the operator's changes, with the reasons.
    pub(crate) async fn find_rejected(
        &self,
        session: &Session<'_>,
        world: &World,
    ) -> Result<BTreeMap<String, String>> {
        let mut rejected = BTreeMap::new();
        for ((host, path), item) in
            self.0.iter().filter(|(_, item)| matches!(item.kind, Kind::Writable { .. }))
        {
            let summary =
                item.request(session, host, true, world.hosts[host].links.get(&item.target.root)).await?;
            if summary.conflict.is_some() {
                rejected.insert(path.clone(), item.describe_conflict(host, &summary));
            }
        }
        Ok(rejected)
    }

    pub(crate) async fn preview(
        &self,
        session: &Session<'_>,
        world: &World,
        accepted: &BTreeSet<String>,
    ) -> Result<Preview> {
        let mut preview = Preview::default();
        for ((host, path), item) in &self.0 {
            let state = &world.hosts[host];
            let summary = item.request(session, host, true, state.links.get(&item.target.root)).await?;
            // The merge records the operator's modes, so a repeated command would no longer notice this.
            session.screen.shortfalls.require_accepted(item.rejected_attributes(host, &summary))?;
            preview.notes.extend(item.notes(host, &summary, &session.screen.shortfalls));
            if summary.has_changes() {
                let _ = writeln!(preview.lines, "  {} on {host}: {}", item.shown, describe(&summary));
            }

            // A service that has had the operator's file must not silently get one that may be older.
            let switches = |name: &&String| {
                state.replicas(name).any(|container| !container.is_adopted() && !container.binds_path(path))
            };
            let is_unknown = summary.conflict == Some(Conflict::NoBase) && state.survey.files.contains(path);
            if let Some(name) = item.services.iter().find(switches)
                && is_unknown
                && item.services.is_disjoint(accepted)
            {
                preview.problems.push(format!(
                    "{name}: {} differs from {path} on {host}, and it is not known which is newer. To use \
                     this machine's file, delete that one. To use that one, add --accept-data {name}",
                    item.shown
                ));
            }
        }
        Ok(preview)
    }

    /// Copies what the merges need to the hosts, and changes nothing that a container can see.
    pub(crate) async fn prepare(&self, session: &Session<'_>) -> Result<()> {
        upload_missing(session, self.0.iter().map(|((host, _), item)| (host.as_str(), &item.uploads))).await
    }

    /// Merges the files. A container may have written to them since the preview, so there can be further
    /// notes.
    pub(crate) async fn apply(&self, session: &Session<'_>) -> Result<Applied> {
        let mut applied = Applied::default();
        for ((host, _), item) in &self.0 {
            let summary = item.request(session, host, false, None).await?;
            session.print_notes(&item.notes(host, &summary, &session.screen.shortfalls));
            if summary.has_changes() {
                applied.has_changes = true;
                session.screen.step(&format!("{host}: {} is updated", item.shown));
            }

            let is_first_copy = matches!(item.kind, Kind::Writable { has_earlier_copy: false });
            if summary.has_changes() && (is_first_copy || matches!(item.input, MergeInput::Attributes(_))) {
                applied.lasting.push(kept_attributes(&item.shown, host));
            }
            if summary.changes_contents() && is_first_copy {
                applied.lasting.push(kept_files(&item.shown));
            }
        }
        Ok(applied)
    }
}

impl Kind {
    fn of(path: &String, files: Option<&Files>, host: &str, world: &World) -> Self {
        let Some(files) = files else { return Self::Other };
        if let Some(obstacle) = files.obstacles.get(path) {
            let is_new = !world.hosts[host].survey.data.contains(path);
            return Self::Unfollowed { obstacle: obstacle.clone(), is_new };
        }
        if !files.host_owned.contains_key(path) || !files.followed.contains_key(path) {
            return Self::Other;
        }

        let mut earlier = world.current.iter().flat_map(Release::followed);
        Self::Writable { has_earlier_copy: earlier.any(|followed| followed.target.path == *path) }
    }
}

impl Item {
    async fn request(
        &self,
        session: &Session<'_>,
        host: &str,
        is_dry_run: bool,
        link: Option<&String>,
    ) -> Result<Summary> {
        let mut base = self.restored_base.clone();
        if let Some(former) = &self.former_host {
            let request = requests::Base { path: self.target.path.clone() };
            base = Some(session.cluster.host(former)?.request(request).await?);
        }

        let merge = Merge {
            target: self.target.clone(),
            input: self.input.clone(),
            is_dry_run,
            link: link.cloned(),
            base,
        };
        let summary = session.cluster.host(host)?.request(requests::Merge(merge)).await;
        summary.with_context(|| format!("cannot update {}", self.shown))
    }

    fn describe_conflict(&self, host: &str, summary: &Summary) -> String {
        let entry =
            summary.conflict_path.iter().filter_map(|entry| entry.to_str()).find(|entry| !entry.is_empty());
        if let Some(entry) = entry.filter(|_| summary.is_removal) {
            return format!(
                "{} has also changed on {host}, so this machine's version, which removes {}, is not \
                 deployed, and neither are its other changes. If that entry may go, delete it in {} there",
                self.shown,
                output::name(entry),
                self.target.path
            );
        }

        let example = entry.map_or_default(|entry| format!(", such as {},", output::name(entry)));
        format!(
            "{} has also changed on {host}, so this machine's version is not deployed. Copy the files that \
             differ{example} to or from {} there",
            self.shown, self.target.path
        )
    }

    /// Returns the note about a writable directory that does not follow the operator's.
    fn obstacle_note(&self, summary: &Summary, shortfalls: &Shortfalls) -> Option<String> {
        let Kind::Unfollowed { obstacle, is_new } = &self.kind else { return None };
        let shown = &self.shown;
        let shortfall = |text: String| shortfalls.note(Shortfall::new(shown, text));
        let unchecked = |why: &str| {
            format!(
                "{shown} belongs to its host, and no change in it is deployed, because {why}. To deploy \
                 changes, mount it with :ro, or mount only the parts that you edit"
            )
        };

        match obstacle {
            Obstacle::Rejected(why) => Some(shortfall(why.clone())),
            Obstacle::TooLarge => {
                let size = format_size(MAX_FOLLOWED_BYTES);
                let text = unchecked(&format!("it has more than {MAX_OUTLINE} entries or {size}"));
                Some(if *is_new { text } else { shortfall(text) })
            }
            // A directory that has never had the operator's files is only data, on both machines.
            Obstacle::Empty | Obstacle::Unreadable(_) if !summary.has_contents => None,
            Obstacle::Empty => Some(format!("{shown} belongs to its host, because this machine's is empty")),
            Obstacle::Unreadable(why) => Some(shortfall(unchecked(&format!("this machine {why}")))),
        }
    }

    fn notes(&self, host: &str, summary: &Summary, shortfalls: &Shortfalls) -> Vec<String> {
        let (shown, path) = (&self.shown, &self.target.path);
        let mut notes = Vec::from_iter(self.obstacle_note(summary, shortfalls));
        if summary.conflict.is_some() {
            notes.push(shortfalls.note(Shortfall::new(shown, self.describe_conflict(host, summary))));
        }
        if summary.kept > 0 {
            let text = format!(
                "{shown} belongs to its host, and keeps {} that this checkout lacks. To remove files, delete \
                 them in {path} on {host}",
                count(summary.kept, "path")
            );
            // A rollback keeps only what the host had before the operator sent it.
            let is_requested = matches!(self.input, MergeInput::Contents { listing: Some(_), .. });
            notes.push(if is_requested { shortfalls.note(Shortfall::new("kept-files", text)) } else { text });
        }
        if let Some(shortfall) = self.rejected_attributes(host, summary) {
            notes.push(shortfalls.note(shortfall));
        } else if summary.keeps_attributes {
            notes.push(self.describe_kept_attributes(host));
        }
        notes
    }

    /// Returns the shortfall of a `chown` or `chmod` that the host does not apply. A rollback asks for none.
    fn rejected_attributes(&self, host: &str, summary: &Summary) -> Option<Shortfall> {
        let is_rollback = matches!(self.input, MergeInput::Contents { listing: None, .. });
        if is_rollback || !summary.rejects_attributes {
            return None;
        }
        Some(Shortfall::new("kept-modes", self.describe_kept_attributes(host)))
    }

    fn describe_kept_attributes(&self, host: &str) -> String {
        format!(
            "{} keeps its owners and modes on {host}, which differ from this machine's. To change them, run \
             chown or chmod on {} there",
            self.shown, self.target.path
        )
    }
}

/// Returns whether a path, as the Compose file has it, is below the project's directory.
fn is_inside_project(shown: &str) -> bool {
    shown.strip_prefix("./").is_some_and(|rest| !rest.is_empty() && !rest.contains(".."))
}

fn describe(summary: &Summary) -> String {
    let parts = [
        ("write", summary.written),
        ("remove", summary.removed),
        ("change the owner or mode of", summary.new_attributes),
    ];
    let parts = parts.into_iter().filter(|(_, number)| *number > 0);
    english_list(parts.map(|(verb, number)| format!("{verb} {}", count(number, "path"))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conflict_names_the_fix_for_a_removal_or_an_edit() {
        let item = Item {
            shown: "./html".to_owned(),
            services: BTreeSet::new(),
            target: LivePath { path: "/srv/html".to_owned(), ..LivePath::default() },
            input: MergeInput::Attributes(Listing::new()),
            uploads: Uploads::new(),
            former_host: None,
            restored_base: None,
            kind: Kind::Other,
        };

        for (is_removal, expected) in [
            (
                true,
                "which removes old.html, is not deployed, and neither are its other changes. If that entry \
                 may go, delete it in /srv/html there. To accept that, add --accept ./html",
            ),
            (false, "Copy the files that differ, such as old.html, to or from /srv/html there"),
        ] {
            let summary = Summary {
                conflict: Some(Conflict::BothChanged),
                conflict_path: Some("old.html".into()),
                is_removal,
                ..Summary::default()
            };
            let notes = item.notes("web1", &summary, &Shortfalls::default()).concat();
            assert!(notes.contains(expected), "{notes}");
        }
    }
}
