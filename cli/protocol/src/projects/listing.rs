//! Decides which of the operator's changes may be applied to files that containers can write to. This module
//! performs no I/O.
//!
//! It is a three-way merge. The *base* is what the host last received from an operator. A difference between
//! the base and the operator's files is a change to deploy, and a difference between the base and the host's
//! files is data. Changed contents are applied completely or not at all, because a mixture of two databases
//! is worthless.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};

/// The entries of a tree, by their paths below its root. The root itself has the empty path.
pub type Listing = BTreeMap<PathBuf, Entry>;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    pub content: Content,
    pub attributes: Attributes,
    pub origin: Origin,
    /// Whether the host had these contents before the operator sent them, so that they may be a container's.
    /// Only an edit replaces such an entry, and nothing removes it.
    pub is_hosts: bool,
}

/// The identities of the operator's directories that an entry is from. Another checkout has other owners, and
/// lacks untracked files, although nobody has changed or removed them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// It is `None` if the operator did not have the entry.
    pub parent: Option<String>,
    /// It is `None` for a file, because editors replace files.
    pub own: Option<String>,
    /// The directory around the whole tree, if that is a part of the project. It stays while a site generator
    /// recreates the tree.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checkout: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Content {
    Directory,
    File {
        size: u64,
        hash: String,
    },
    Link(PathBuf),
    /// The contents have not been read, so they are equal to no others.
    Unknown,
    /// The host has begun to write the file, and may not have finished.
    Incomplete,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attributes {
    pub uid: u32,
    pub gid: u32,
    pub mode: u32,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    Remove,
    /// Gives the path the operator's contents.
    Write(Attributes),
    SetAttributes(Attributes),
}

/// The effect of a merge, as a plan reports it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts in a wire format")]
pub struct Summary {
    pub written: usize,
    pub removed: usize,
    pub new_attributes: usize,
    /// The reason why the operator's contents are not applied.
    pub conflict: Option<Conflict>,
    /// The first entry that has the conflict.
    pub conflict_path: Option<PathBuf>,
    /// Whether the operator has removed that entry.
    #[serde(default)]
    pub is_removal: bool,
    /// Whether the host keeps an owner or a mode although the operator's has changed.
    pub keeps_attributes: bool,
    /// Whether the operator has made such a change, so that it is not only a trait of another checkout.
    #[serde(default)]
    pub rejects_attributes: bool,
    /// The number of entries that the operator lacks, but that stay because they did not come from this
    /// checkout.
    pub kept: usize,
    /// Whether the directory has, or once had, files on the operator's machine.
    pub has_contents: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Conflict {
    BothChanged,
    /// The files differ, and the host has no record of which side has changed them.
    NoBase,
}

impl Summary {
    pub fn has_changes(&self) -> bool {
        self.changes_contents() || self.new_attributes > 0
    }

    pub fn changes_contents(&self) -> bool {
        self.written + self.removed > 0
    }
}

#[derive(Debug, Default)]
pub struct Merged {
    pub changes: BTreeMap<PathBuf, Change>,
    /// The base of the next merge.
    pub base: Listing,
    pub summary: Summary,
}

pub struct Sides<'a> {
    pub base: &'a Listing,
    pub operator: &'a Listing,
    /// The host's entries at the [`differences`], and their parent directories.
    pub host: &'a Listing,
    /// Whether containers have created files of their own in the tree.
    pub has_additions: bool,
    /// Whether the operator's side is an earlier release.
    pub is_rollback: bool,
}

/// Records the checkout of a tree that lies inside the project's directory.
pub fn set_checkout(listing: &mut Listing) {
    let checkout = listing.get(Path::new("")).and_then(|root| root.origin.parent.clone());
    for entry in listing.values_mut() {
        entry.origin.checkout.clone_from(&checkout);
    }
}

/// Returns the paths at which a merge must know the host's entries.
pub fn differences<'a>(base: &'a Listing, operator: &'a Listing) -> impl Iterator<Item = &'a PathBuf> {
    let is_unchanged = |old: &Entry, new: &Entry| {
        (&old.content, old.attributes, &old.origin) == (&new.content, new.attributes, &new.origin)
    };
    let changed =
        operator.iter().filter(move |(path, new)| !base.get(*path).is_some_and(|old| is_unchanged(old, new)));
    let removed = base.iter().filter(|(path, _)| !operator.contains_key(*path));
    changed.chain(removed).map(|(path, _)| path)
}

fn content<'a>(listing: &'a Listing, path: &Path) -> Option<&'a Content> {
    listing.get(path).map(|entry| &entry.content)
}

fn is_same(one: Option<&Content>, other: Option<&Content>) -> bool {
    one == other && one != Some(&Content::Unknown)
}

impl Sides<'_> {
    /// Merges only the owners and modes.
    pub fn merge_attributes(&self) -> Merged {
        let mut merged = Merged { base: self.base.clone(), ..Merged::default() };
        merged.summary.has_contents = self.base.len() > 1 || self.operator.len() > 1;

        for (path, theirs) in self.operator {
            let Some(host) = self.host.get(path) else { continue };
            let base = self.base.get(path);
            let content = base.map_or(Content::Unknown, |base| base.content.clone());
            merged
                .base
                .insert(path.clone(), Entry { content, is_hosts: self.is_hosts(path), ..theirs.clone() });

            let is_unchanged = base.is_some_and(|base| base.attributes == theirs.attributes);
            let has_link = [host, theirs].iter().any(|entry| matches!(entry.content, Content::Link(_)));
            let is_other_kind =
                (host.content == Content::Directory) != (theirs.content == Content::Directory);
            if is_unchanged || has_link || is_other_kind || host.attributes == theirs.attributes {
                continue;
            }

            if let Some(attributes) = base.and_then(|base| changed_attributes(base, theirs, host.attributes))
            {
                merged.changes.insert(path.clone(), Change::SetAttributes(attributes));
                merged.summary.new_attributes += 1;
            } else {
                merged.summary.keeps_attributes = true;
                if base.is_some_and(|base| is_deliberate(base, theirs, host.attributes)) {
                    merged.summary.rejects_attributes = true;
                }
            }
        }
        merged
    }

    /// Merges the contents too.
    pub fn merge(&self) -> Merged {
        let mut merged = self.merge_attributes();
        let mut pending = Vec::new();
        for path in differences(self.base, self.operator) {
            let [base, theirs, host] = [self.base, self.operator, self.host].map(|side| content(side, path));

            // An empty file only stands in for what the container has written.
            let is_placeholder = matches!(theirs, Some(Content::File { size: 0, .. }))
                && host.is_some()
                && base.is_none_or(|base| *base == Content::Unknown);
            if is_same(host, theirs) || is_placeholder {
                self.advance_base(path, &mut merged);
                let was_sent = is_same(base, theirs) || base == Some(&Content::Incomplete);
                merged
                    .base
                    .entry(path.clone())
                    .and_modify(|entry| entry.is_hosts = self.is_hosts(path) || !was_sent);
            } else if theirs.is_none() && !self.may_remove(path) {
                merged.summary.kept += 1;
            } else if !is_same(base, theirs) {
                pending.push(path);
            }
        }

        let has_operators_files =
            merged.base.values().any(|entry| matches!(entry.content, Content::File { size: 1.., .. }));
        let first =
            pending.iter().find_map(|&path| Some((self.conflict(path, has_operators_files)?, path.clone())));
        merged.summary.is_removal = first.as_ref().is_some_and(|(_, path)| !self.operator.contains_key(path));
        (merged.summary.conflict, merged.summary.conflict_path) = first.unzip();
        if merged.summary.conflict.is_some() {
            // The entries that happen to be equal must not pass for a complete base in the next merge.
            if !self.has_base() {
                merged.base.entry(PathBuf::new()).and_modify(|root| root.content = Content::Unknown);
            }
            return merged;
        }

        for path in pending {
            self.add_change(path, &mut merged);
            self.advance_base(path, &mut merged);
        }
        merged
    }

    fn has_base(&self) -> bool {
        content(self.base, Path::new("")).is_some_and(|root| *root != Content::Unknown)
    }

    fn is_hosts(&self, path: &Path) -> bool {
        self.base.get(path).is_some_and(|entry| entry.is_hosts)
    }

    fn may_remove(&self, path: &Path) -> bool {
        !self.is_hosts(path) && self.may_replace(path)
    }

    fn may_replace(&self, path: &Path) -> bool {
        let mut inside = self.base.range(path.to_owned()..).take_while(|(inner, _)| inner.starts_with(path));
        inside.all(|(inner, entry)| inner == path || !entry.is_hosts) && self.is_removed_by_operator(path)
    }

    /// Returns whether an entry has vanished from the very directory or checkout that it came from.
    fn is_removed_by_operator(&self, path: &Path) -> bool {
        for (removed, parent) in path.ancestors().zip(path.ancestors().skip(1)) {
            let Some(parent) =
                self.operator.get(parent).filter(|parent| parent.content == Content::Directory)
            else {
                continue;
            };
            let Some(Entry { origin: former, .. }) = self.base.get(removed) else { return true };
            let is_same_checkout = former.checkout.is_some() && former.checkout == parent.origin.checkout;
            return former.parent.is_none() || former.parent == parent.origin.own || is_same_checkout;
        }
        true
    }

    fn conflict(&self, path: &Path, has_operators_files: bool) -> Option<Conflict> {
        let [base, theirs, host] = [self.base, self.operator, self.host].map(|side| content(side, path));
        if base == Some(&Content::Incomplete) {
            return None;
        }
        // Without a base, a file that the host lacks may be one that a container has deleted.
        if !self.has_base() || base == Some(&Content::Unknown) {
            return Some(Conflict::NoBase);
        }
        if host.is_some() && !is_same(base, host)
            || host == Some(&Content::Directory) && !self.may_replace(path)
        {
            return Some(Conflict::BothChanged);
        }

        if self.is_rollback && self.is_hosts(path) {
            return Some(Conflict::BothChanged);
        }

        // A directory in which containers keep files of their own may be a store of uploads, or a database.
        let removes = theirs.is_none() || host == Some(&Content::Directory);
        let disturbs_data = self.has_additions && (removes || host.is_none() && !has_operators_files);

        let is_directory = |side, path: &Path| content(side, path) == Some(&Content::Directory);
        let parent = path.parent();
        let has_lost_parent =
            parent.is_some_and(|parent| is_directory(self.base, parent) && !is_directory(self.host, parent));

        if disturbs_data || has_lost_parent { Some(Conflict::BothChanged) } else { None }
    }

    fn add_change(&self, path: &Path, merged: &mut Merged) {
        let Some(theirs) = self.operator.get(path) else {
            merged.changes.insert(path.to_owned(), Change::Remove);
            merged.summary.removed += 1;
            return;
        };

        let is_file = |entry: &Entry| matches!(entry.content, Content::File { .. });
        let attributes = match (merged.changes.get(path), self.host.get(path)) {
            (Some(Change::SetAttributes(attributes)), _) => *attributes,
            (_, Some(host)) if is_file(host) && is_file(theirs) => host.attributes,
            _ => theirs.attributes,
        };
        merged.changes.insert(path.to_owned(), Change::Write(attributes));
        merged.summary.written += 1;
    }

    fn advance_base(&self, path: &Path, merged: &mut Merged) {
        match self.operator.get(path) {
            Some(theirs) => merged.base.insert(path.to_owned(), theirs.clone()),
            None => merged.base.remove(path),
        };
    }
}

/// Returns whether the operator has run a `chown` or `chmod` that the host lacks. Another checkout has its
/// own owner and umask, but Git records whether a file is executable.
fn is_deliberate(base: &Entry, theirs: &Entry, host: Attributes) -> bool {
    let (former, origin) = (&base.origin, &theirs.origin);
    if former.parent.is_none() {
        return false;
    }
    if (&former.parent, &former.own) == (&origin.parent, &origin.own) {
        return true;
    }

    let [was_executable, is_executable, is_executable_on_host] =
        [base.attributes, theirs.attributes, host].map(|attributes| attributes.mode & 0o100 != 0);
    is_executable != was_executable && is_executable != is_executable_on_host
}

/// Returns the host's attributes after the operator's `chown` or `chmod`, or `None` if they must stay.
fn changed_attributes(base: &Entry, theirs: &Entry, host: Attributes) -> Option<Attributes> {
    let (former, origin) = (&base.origin, &theirs.origin);
    if former.parent.is_some() && (&former.parent, &former.own) != (&origin.parent, &origin.own) {
        return None;
    }

    let (base, theirs) = (base.attributes, theirs.attributes);
    let field = |base: u32, theirs: u32, host: u32| {
        if base == theirs {
            Some(host)
        } else if host == base || host == theirs {
            Some(theirs)
        } else {
            None
        }
    };
    Some(Attributes {
        uid: field(base.uid, theirs.uid, host.uid)?,
        gid: field(base.gid, theirs.gid, host.gid)?,
        mode: field(base.mode, theirs.mode, host.mode)?,
    })
}
