//! Compares the containers of the two sides, and decides which differences the command's notes excuse.

use std::collections::{BTreeMap, BTreeSet};

use super::counts::{self, Counts};
use super::project::{Project, Source};
use super::tree::{Tree, changed_paths, contains};
use super::view::{Container, Entry};

const BELONGS_TO_HOST: &str = "belongs to its host";
pub(super) const ALSO_CHANGED: &str = "has also changed on";
const KEEPS_OWNERS: &str = "keeps its owners and modes on";
const MISSING: &str = "does not exist on this machine";
pub(super) const SEPARATE_COPY: &str = "is a separate copy for";
pub(super) const STARTS_EMPTY: &str = "starts empty on";
pub(super) const STARTS_AS_COPY: &str = "starts as a copy of this machine's on";
pub(super) const VOLUME_RETURNS: &str = "gets its anonymous volume back";
pub(super) const VOLUME_IS_EMPTY: &str = "gets an empty anonymous volume at";
pub(super) const LEFT: &str = "is left as it is, because";
pub(super) const NO_JOB: &str = "does not run again, because";
pub(super) const STAYS_STOPPED: &str = "stays stopped, because";
pub(super) const PHRASES: [&str; 12] = [
    NO_JOB,
    STAYS_STOPPED,
    BELONGS_TO_HOST,
    ALSO_CHANGED,
    KEEPS_OWNERS,
    SEPARATE_COPY,
    STARTS_EMPTY,
    STARTS_AS_COPY,
    VOLUME_RETURNS,
    VOLUME_IS_EMPTY,
    LEFT,
    MISSING,
];

/// Returns the paths or services about which the output says `phrase`.
pub(super) fn named<'o>(output: &'o str, phrase: &str) -> Vec<&'o str> {
    let notes = output.lines().filter(|line| phrase == LEFT || line.contains("Note: "));
    notes.filter_map(|line| line.split_once(phrase)?.0.split_whitespace().last()).collect()
}

/// The paths that the operator has changed or lacks. No note excuses a difference in any other path.
#[derive(Default)]
pub(super) struct Edits(BTreeMap<String, Edit>);

#[derive(Default)]
struct Edit {
    changes_contents: bool,
    /// The phrases and paths of the notes that have covered the path since the operator changed it.
    notes: BTreeSet<(&'static str, String)>,
}

impl Edits {
    pub(super) fn add_changes(&mut self, old: &Tree, new: &Tree) {
        for path in changed_paths(old, new) {
            let edit = self.0.entry(path.clone()).or_default();
            if old.get(path).map(|node| &node.text) != new.get(path).map(|node| &node.text) {
                edit.changes_contents = true;
            }
        }
    }

    pub(super) fn add_notes(&mut self, output: &str) {
        for path in named(output, MISSING) {
            self.0.entry(path.to_owned()).or_default().notes.insert((MISSING, path.to_owned()));
        }

        for phrase in [BELONGS_TO_HOST, ALSO_CHANGED, KEEPS_OWNERS] {
            for subject in named(output, phrase) {
                for (_, edit) in self.0.iter_mut().filter(|(path, _)| contains(subject, path)) {
                    edit.notes.insert((phrase, subject.to_owned()));
                }
            }
        }
    }

    pub(super) fn has_new_contents(&self, path: &str) -> bool {
        self.0.get(path).is_some_and(|edit| edit.changes_contents)
    }
}

pub(super) struct Comparison<'c> {
    pub(super) project: &'c Project,
    pub(super) edits: &'c Edits,
    pub(super) counts: &'c Counts,
    /// The services that a failed deployment has not restored.
    pub(super) left: &'c [&'c str],
}

impl Comparison<'_> {
    /// Returns the differences that nothing excuses.
    pub(super) fn differences(&self, reference: &[Container], actual: &[Container]) -> Vec<String> {
        let mut differences = Vec::new();
        let services: BTreeSet<&str> =
            reference.iter().chain(actual).map(|replica| &*replica.service).collect();
        for service in services {
            let [expected, replicas] = [reference, actual].map(|side| {
                side.iter()
                    .filter(|replica| replica.service == service && replica.is_running())
                    .collect::<Vec<_>>()
            });
            if expected.len() != replicas.len() && !self.left.contains(&service) {
                differences.push(format!(
                    "{service} runs {} replicas instead of {}",
                    replicas.len(),
                    expected.len()
                ));
            }
            for (expected, replica) in expected.into_iter().zip(replicas) {
                self.compare(expected, replica, &mut differences);
            }
        }
        differences
    }

    fn compare(&self, reference: &Container, actual: &Container, differences: &mut Vec<String>) {
        let service = &reference.service;
        let name = format!("{service} on web{}", actual.host + 1);
        let is_left = self.left.contains(&service.as_str());
        let is_omitted =
            self.project.services.get(service).is_some_and(|service| !self.project.is_enabled(service));
        self.counts.add(if is_left || is_omitted { counts::PARTLY } else { counts::CONTAINERS });

        if !is_left && reference.settings != actual.settings {
            differences.push(format!(
                "{name}\n  Compose: {:?}\n  Weft:    {:?}",
                reference.settings, actual.settings
            ));
        }

        for path in reference.files.keys().chain(actual.files.keys()).collect::<BTreeSet<_>>() {
            let entries = [reference.files.get(path), actual.files.get(path)];
            let written = entries.map(|entry| entry.map_or_default(Entry::written_lines));
            self.counts.add(counts::FILES);
            if !written[0].is_empty() {
                self.counts.add(counts::WRITTEN);
            }
            if entries[0] == entries[1] {
                continue;
            }

            // Nothing excuses a difference in the written data.
            let source = reference.project_path(path);
            if written[0] == written[1] {
                if is_left || is_omitted {
                    continue;
                }
                if let Some(phrase) = source.as_ref().and_then(|source| self.excuse(source, entries)) {
                    self.counts.add(counts::EXCUSED);
                    self.counts.add(&format!("named difference: {phrase}"));
                    continue;
                }
            }

            let source = source.as_deref().unwrap_or("not in the project's directory");
            let [expected, seen] = entries.map(describe);
            differences.push(format!("{name}: {path} ({source})\n  Compose: {expected}\n  Weft:    {seen}"));
        }
    }

    /// Returns the phrase of a note which says that the operator's change to a path is not deployed.
    fn excuse(&self, path: &str, entries: [Option<&Entry>; 2]) -> Option<&'static str> {
        let edit = self.edits.0.get(path)?;
        let lacks_directory = matches!(entries, [Some(only), None] | [None, Some(only)] if only.is_directory);
        if lacks_directory && edit.notes.contains(&(MISSING, path.to_owned())) {
            return Some(MISSING);
        }

        let (mut contents_differ, mut permissions_differ) = (true, false);
        if let [Some(expected), Some(seen)] = entries {
            if (expected.is_directory, expected.is_writable) != (seen.is_directory, seen.is_writable) {
                return None;
            }
            contents_differ = expected.lines != seen.lines;
            permissions_differ = expected.permissions != seen.permissions;
        }
        if contents_differ && !edit.changes_contents {
            return None;
        }

        let subjects = |wanted| edit.notes.iter().filter(move |note| note.0 == wanted).map(|note| &note.1);
        if subjects(ALSO_CHANGED).next().is_some() {
            return Some(ALSO_CHANGED);
        }
        if permissions_differ && subjects(KEEPS_OWNERS).next().is_none() {
            return None;
        }
        if !contents_differ {
            return Some(KEEPS_OWNERS);
        }
        if subjects(BELONGS_TO_HOST).all(|directory| self.follows_operator(path, directory)) {
            return None;
        }
        Some(BELONGS_TO_HOST)
    }

    /// Returns whether a path's innermost mount is a file or read-only, and strictly inside `directory`.
    fn follows_operator(&self, path: &str, directory: &str) -> bool {
        let mut mounts = Vec::new();
        for service in self.project.services.values() {
            let is_running = service.replicas > 0 && self.project.is_enabled(service);
            for mount in service.mounts.values() {
                match mount.source {
                    Source::Directory(source) if !mount.is_read_only => mounts.push((source, true)),
                    Source::Directory(source)
                    | Source::File(source)
                    | Source::Secret(source)
                    | Source::Config(source)
                        if is_running =>
                    {
                        mounts.push((source, false));
                    }
                    _ => {}
                }
            }
        }

        let innermost = mounts.into_iter().filter(|(source, _)| contains(source, path)).max();
        innermost.is_some_and(|(source, is_data)| !is_data && !contains(source, directory))
    }
}

fn describe(entry: Option<&Entry>) -> String {
    let Some(entry) = entry else { return "nothing".to_owned() };
    let access = if entry.is_writable { "writable" } else { "read-only" };
    if entry.is_directory {
        return format!("{access} directory, {}", entry.permissions);
    }
    format!("{access} file, {}, {:?}", entry.permissions, entry.lines)
}
