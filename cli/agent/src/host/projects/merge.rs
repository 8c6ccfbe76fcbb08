//! Merges an operator's changes into files that containers can write to. [`cli_protocol::projects::listing`]
//! has the rules.

use std::{
    collections::BTreeSet,
    io,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result};
use cli_protocol::projects::{
    Merge, MergeInput,
    listing::{Change, Content, Entry, Listing, Merged, Sides, Summary, differences},
    paths::join,
    tree,
    tree::Tree,
};

use super::{beneath::Place, directory::Directory, received::Received};

/// The endings that `SQLite` and `DuckDB` add to the name of a database for its journal.
const JOURNAL_SUFFIXES: [&str; 3] = ["-wal", "-journal", ".wal"];

/// The tree on this host that a merge changes.
struct Target<'a> {
    root: &'a Path,
    /// The tree's path below `root`.
    inner: &'a Path,
    holes: &'a BTreeSet<PathBuf>,
}

pub(super) fn run(directory: &Directory, request: &Merge) -> Result<Summary> {
    let path = Path::new(&request.target.path);
    directory.require_inside(path)?;
    let target = Target {
        root: Path::new(request.link.as_ref().unwrap_or(&request.target.root)),
        inner: path.strip_prefix(&request.target.root)?,
        holes: &request.target.holes,
    };

    let mut received = Received::load(directory)?;
    if let Some(base) = &request.base {
        received.replace(path, &received.below(path), base);
    }
    let mut base = received.below(path);
    base.retain(|path, _| !target.is_hole(path));

    let merged = match &request.input {
        MergeInput::Attributes(operator) => {
            let host = target.read(&base, operator, false)?;
            Sides { base: &base, operator, host: &host, has_additions: false, is_rollback: false }
                .merge_attributes()
        }
        // A missing path is seeded instead.
        MergeInput::Contents { .. } if target.entry(Path::new(""), &[])?.is_none() => {
            return Ok(Summary::default());
        }
        MergeInput::Contents { listing: Some(operator), .. } if request.is_dry_run => {
            target.merge(&base, operator, false)?
        }
        MergeInput::Contents { copy, listing } => {
            target.merge(&base, &list_copy(copy, listing.as_ref().unwrap_or(&base))?, listing.is_none())?
        }
    };
    let is_unchanged = request.base.is_none() && merged.base == base && merged.changes.is_empty();
    if request.is_dry_run || is_unchanged {
        return Ok(merged.summary);
    }

    // If the host fails in the middle of a file, the next merge must not take that for a container's work.
    let writes = merged.changes.iter().filter(|(_, change)| matches!(change, Change::Write(_)));
    let incomplete = |inner: &PathBuf| Entry {
        content: Content::Incomplete,
        ..base.get(inner).unwrap_or(&merged.base[inner]).clone()
    };
    received.replace(
        path,
        &Listing::new(),
        &writes.map(|(inner, _)| (inner.clone(), incomplete(inner))).collect(),
    );
    if !merged.changes.is_empty() {
        received.save(directory)?;
        target.apply(&merged, &request.input)?;
    }

    received.replace(path, &base, &merged.base);
    received.save(directory)?;
    Ok(merged.summary)
}

/// Lists a copy of the operator's files, whose entries are from the same places as those of `model`.
fn list_copy(copy: &str, model: &Listing) -> Result<Listing> {
    // A missing tree would be listed as an empty one, and so remove all files.
    Path::new(copy).metadata().context("this host does not have that release of the files")?;

    let mut listing = Tree::new(copy.into()).list()?;
    for (path, entry) in &mut listing {
        entry.origin = model.get(path).map_or_default(|entry| entry.origin.clone());
    }
    Ok(listing)
}

/// Returns whether a file is a database whose latest changes may be in another file, so that it counts as
/// changed.
fn has_journal(file: &Path) -> bool {
    JOURNAL_SUFFIXES.iter().any(|suffix| {
        let mut journal = file.as_os_str().to_owned();
        journal.push(suffix);
        Path::new(&journal).symlink_metadata().is_ok()
    })
}

impl Target<'_> {
    fn place(&self, path: &Path) -> io::Result<Place> {
        Place::find(self.root, &join(self.inner, path))
    }

    fn is_hole(&self, path: &Path) -> bool {
        self.holes.iter().any(|hole| path.starts_with(hole))
    }

    fn merge(&self, base: &Listing, operator: &Listing, is_rollback: bool) -> Result<Merged> {
        let host = self.read(base, operator, true)?;
        let has_additions = !host.is_empty() && self.has_other_entries(Path::new(""), base, operator)?;
        Ok(Sides { base, operator, host: &host, has_additions, is_rollback }.merge())
    }

    /// Reads the entries that a merge needs.
    fn read(&self, base: &Listing, operator: &Listing, reads_files: bool) -> Result<Listing> {
        let paths: BTreeSet<&Path> = differences(base, operator).flat_map(|path| path.ancestors()).collect();

        let mut listing = Listing::new();
        for path in paths {
            let mut candidates = Vec::new();
            if reads_files {
                candidates.extend([base, operator].into_iter().filter_map(|side| side.get(path)));
            }
            listing.extend(self.entry(path, &candidates)?.map(|entry| (path.to_owned(), entry)));
        }
        Ok(listing)
    }

    /// Reads an entry. A file may be a large database, so it is read only if it has the size of one of the
    /// candidates.
    fn entry(&self, path: &Path, candidates: &[&Entry]) -> Result<Option<Entry>> {
        let found = self.place(path).and_then(|place| Ok((place.path.symlink_metadata()?, place)));
        let (metadata, place) = match found {
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
                return Ok(None);
            }
            found => found.with_context(|| path.display().to_string())?,
        };

        let mut entry = tree::entry(&place.path, &metadata)?;
        let has_size =
            |other: &&Entry| matches!(other.content, Content::File { size, .. } if size == metadata.len());
        if metadata.is_file() && candidates.iter().any(has_size) && !has_journal(&place.path) {
            entry.content = Content::File { size: metadata.len(), hash: tree::hash_reader(place.open()?)? };
        }
        Ok(Some(entry))
    }

    fn has_other_entries(&self, path: &Path, base: &Listing, operator: &Listing) -> Result<bool> {
        let place = self.place(path)?;
        if !place.path.symlink_metadata()?.is_dir() {
            return Ok(false);
        }

        for child in place.children()? {
            let child = path.join(child?.file_name());
            let is_other = if self.is_hole(&child) {
                false
            } else if base.contains_key(&child) || operator.contains_key(&child) {
                self.has_other_entries(&child, base, operator)?
            } else {
                // Any entry is in the way of a directory's removal.
                !operator.get(path).is_some_and(|parent| parent.content == Content::Directory)
                    || !self.is_disposable(&child)?
            };
            if is_other {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns whether an entry is Python's cache or an empty directory, such as a mount point of Docker's.
    /// Neither is a sign of data.
    fn is_disposable(&self, path: &Path) -> Result<bool> {
        let place = self.place(path)?;
        let is_directory = place.path.symlink_metadata().is_ok_and(|metadata| metadata.is_dir());
        Ok(is_directory && (path.ends_with("__pycache__") || place.children()?.next().is_none()))
    }

    fn apply(&self, merged: &Merged, input: &MergeInput) -> Result<()> {
        // The entries of a directory are removed before it, and created after it.
        let removals = merged.changes.iter().rev().filter(|(_, change)| **change == Change::Remove);
        let others = merged.changes.iter().filter(|(_, change)| **change != Change::Remove);

        for (path, change) in removals.chain(others) {
            let apply = |place: &Place| match (change, input) {
                // The directory leads to data.
                (Change::Remove, _) if self.holes.iter().any(|hole| hole.starts_with(path)) => Ok(()),
                (Change::Remove, _) => place.remove(),
                (Change::Write(attributes), MergeInput::Contents { copy, .. }) => {
                    place.write(&join(Path::new(copy), path), *attributes)
                }
                (Change::Write(attributes) | Change::SetAttributes(attributes), _) => {
                    place.set_attributes(*attributes)
                }
            };
            let changed = self.place(path).and_then(|place| apply(&place).and_then(|()| place.sync_parent()));
            changed.with_context(|| join(&join(self.root, self.inner), path).display().to_string())?;
        }
        Ok(())
    }
}
