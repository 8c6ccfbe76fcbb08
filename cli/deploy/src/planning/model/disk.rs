//! The data that a host of the model really has. The planner sees only what a survey reports of it.

use std::{collections::BTreeMap, time::Duration};

use cli_protocol::projects::{CopyState, Identity, Survey, is_copy};
use overlay_api::services::deployment::is_within;

/// A volume, a directory or a file. All times are ticks of the model's clock.
#[derive(Debug, Clone, Copy)]
pub(super) struct Entry {
    /// The time of the last write that it contains, or 0 if no container has written to it.
    pub(super) version: u64,
    pub(super) is_file: bool,
    born: u64,
    changed: u64,
}

#[derive(Debug, Default)]
pub(super) struct Disk {
    entries: BTreeMap<String, Entry>,
    pub(super) links: BTreeMap<String, String>,
    /// The path in the Compose file of each copied file.
    pub(super) sources: BTreeMap<String, String>,
}

/// Returns the path that `name` has if the directory `old` is called `new`.
fn rebase(name: &str, old: &str, new: &str) -> Option<String> {
    if is_within(name, old) { Some(format!("{new}{}", &name[old.len()..])) } else { None }
}

impl Disk {
    fn resolve(&self, name: &str) -> String {
        let linked = self.links.iter().find_map(|(link, target)| rebase(name, link, target));
        linked.unwrap_or_else(|| name.to_owned())
    }

    pub(super) fn get(&self, name: &str) -> Option<Entry> {
        self.entries.get(&self.resolve(name)).copied()
    }

    /// Creates a volume or path, unless it exists.
    pub(super) fn create(&mut self, name: &str, is_file: bool, now: u64) {
        let entry = Entry { version: 0, is_file, born: now, changed: now };
        self.entries.entry(self.resolve(name)).or_insert(entry);
    }

    pub(super) fn write(&mut self, name: &str, now: u64) {
        let entry = self.entries.get_mut(&self.resolve(name)).unwrap();
        entry.version = now;

        // A write to a file in a directory does not change the directory's inode.
        if entry.is_file {
            entry.changed = now;
        }
    }

    pub(super) fn delete(&mut self, name: &str) {
        let root = self.resolve(name);
        self.entries.retain(|path, _| !is_within(path, &root));
    }

    /// Returns a volume or path and everything inside it, by their paths from it.
    pub(super) fn export(&self, name: &str) -> BTreeMap<String, Entry> {
        let root = self.resolve(name);
        self.entries.iter().filter_map(|(path, entry)| Some((rebase(path, &root, "")?, *entry))).collect()
    }

    /// Replaces a volume or path with the result of an export.
    pub(super) fn import(&mut self, name: &str, tree: BTreeMap<String, Entry>, now: u64) {
        self.delete(name);
        let root = self.resolve(name);
        for (inner, entry) in tree {
            self.entries.insert(format!("{root}{inner}"), Entry { born: now, changed: now, ..entry });
        }
    }

    /// Returns the parts of a survey that describe data.
    pub(super) fn survey(&self, now: u64) -> Survey {
        let mut visible = self.entries.clone();
        for link in self.links.keys() {
            visible.extend(
                self.export(link).into_iter().map(|(inner, entry)| (format!("{link}{inner}"), entry)),
            );
        }

        let mut survey = Survey { links: self.links.clone(), ..Survey::default() };
        for (name, entry) in visible {
            let Entry { version, is_file, born, changed } = entry;
            if is_copy(&name) {
                let source = self.sources.get(&name).cloned();
                let state =
                    CopyState { is_written: version > 0, source, has_contents: true, attributes: None };
                survey.copies.insert(name.clone(), state);
            }

            if is_file {
                survey.files.insert(name.clone());
            } else if version == 0 {
                survey.empty.insert(name.clone());
            }
            let identity = Identity { inode: born, birth: born.to_string(), change: changed.to_string() };
            survey.identities.insert(name.clone(), identity);
            survey.ages.insert(name.clone(), Duration::from_millis(now - changed));
            survey.data.insert(name);
        }
        survey
    }
}
