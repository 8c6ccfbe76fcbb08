//! Hashes, lists and archives a file or a directory.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    fs::{self, File, Metadata},
    io::{self, Read as _, Seek as _},
    os::unix::{ffi::OsStrExt as _, fs::MetadataExt as _},
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result};

use super::{ignore::Ignore, paths::join};
use crate::projects::{
    ARCHIVE_ENTRY, Identity,
    hash::Hasher,
    listing::{Attributes, Content, Entry, Listing, Origin},
};

/// The permission bits in the hash of the contents, which must stay as release 0.5.0 has computed it.
const HASHED_MODE: u32 = 0o104;
/// The number of entries up to which a writable directory follows the operator's.
pub const MAX_OUTLINE: usize = 10_000;
/// The size up to which it does, because each deployment reads it, and each release keeps a copy.
pub const MAX_FOLLOWED_BYTES: u64 = 512 << 20;
const BUFFER_BYTES: usize = 256 << 10;

/// A file, or a directory with its contents. A missing one stands for an empty directory, as it does in
/// Docker.
#[derive(Debug, Clone)]
pub struct Tree {
    root: PathBuf,
    ignore: Ignore,
    /// The relative paths that are left out.
    holes: BTreeSet<PathBuf>,
    /// The empty entries that an archive has in addition. The flag says whether one is a file.
    placeholders: BTreeMap<PathBuf, bool>,
}

/// Remembers the results of [`Tree::hash`], so that files which several services share are read only once.
#[derive(Default)]
pub struct Hashes(RefCell<BTreeMap<(PathBuf, String), String>>);

impl Hashes {
    pub fn of(&self, tree: &Tree, name: &str) -> Result<String> {
        // Builds with different Dockerfiles have different ignore rules, which usually select the same files.
        let selection = (tree.root.clone(), tree.hash_entries(name, false)?);
        if let Some(hash) = self.0.borrow().get(&selection) {
            return Ok(hash.clone());
        }

        let hash = tree.hash(name)?;
        self.0.borrow_mut().insert(selection, hash.clone());
        Ok(hash)
    }
}

/// Returns the hash of a file's bytes.
pub fn hash_reader(mut file: impl io::Read) -> io::Result<String> {
    let mut hasher = Hasher::new();
    io::copy(&mut file, &mut hasher)?;
    Ok(hasher.finish())
}

pub fn hash_file(path: &Path) -> io::Result<String> {
    hash_reader(File::open(path)?)
}

/// Describes a directory entry without reading a file's contents.
pub fn entry(path: &Path, metadata: &Metadata) -> io::Result<Entry> {
    let content = if metadata.is_dir() {
        Content::Directory
    } else if metadata.is_symlink() {
        Content::Link(fs::read_link(path)?)
    } else {
        Content::Unknown
    };
    Ok(Entry { content, attributes: attributes(metadata), origin: Origin::default(), is_hosts: false })
}

fn origin_of(path: &Path) -> Origin {
    let identify = |directory: &Path| {
        let Identity { inode, birth, .. } =
            Identity::of(&fs::metadata(directory).ok().filter(Metadata::is_dir)?);
        Some(format!("{inode}@{birth}"))
    };
    Origin { parent: path.parent().and_then(identify), own: identify(path), checkout: None }
}

fn attributes(metadata: &Metadata) -> Attributes {
    // The owner and mode of a symbolic link have no effect.
    if metadata.is_symlink() {
        return Attributes::default();
    }
    Attributes { uid: metadata.uid(), gid: metadata.gid(), mode: metadata.mode() & 0o7777 }
}

impl Tree {
    pub fn new(root: PathBuf) -> Self {
        Self { root, ignore: Ignore::default(), holes: BTreeSet::new(), placeholders: BTreeMap::new() }
    }

    #[must_use]
    pub fn ignoring(self, ignore: Ignore) -> Self {
        Self { ignore, ..self }
    }

    #[must_use]
    pub fn without(self, holes: BTreeSet<PathBuf>) -> Self {
        Self { holes, ..self }
    }

    /// Replaces a path with an empty one. Docker cannot create a mount point in a read-only directory.
    pub fn add_mount_point(&mut self, path: &Path, is_file: bool) {
        let missing = path.ancestors().filter(|parent| !self.root.join(parent).exists());
        self.placeholders.extend(missing.map(|parent| (parent.to_owned(), false)));
        self.placeholders.insert(path.to_owned(), is_file);
        self.holes.insert(path.to_owned());
    }

    pub fn root(&self) -> &Path {
        &self.root
    }

    /// Returns whether the tree has nothing but empty files, such as `.gitkeep`.
    pub fn has_only_placeholders(&self) -> bool {
        let mut stop_at_contents = |_: &Path, _: &Path, metadata: &Metadata| {
            if metadata.is_dir() || metadata.len() == 0 { Ok(()) } else { Err(io::ErrorKind::Other.into()) }
        };
        self.visit(&mut stop_at_contents).is_ok()
    }

    /// Returns whether the tree exceeds [`MAX_OUTLINE`] or [`MAX_FOLLOWED_BYTES`].
    pub fn is_too_large_to_follow(&self) -> bool {
        let (mut entries, mut bytes, mut is_too_large) = (0, 0, false);
        // An unreadable tree fails when it is copied.
        let _ = self.visit(&mut |_, _, metadata| {
            entries += 1;
            bytes += metadata.len();
            is_too_large = entries > MAX_OUTLINE || bytes > MAX_FOLLOWED_BYTES;
            if is_too_large { Err(io::ErrorKind::Other.into()) } else { Ok(()) }
        });
        is_too_large
    }

    pub fn is_empty(&self) -> bool {
        match fs::metadata(&self.root) {
            Ok(metadata) if metadata.is_dir() => {
                fs::read_dir(&self.root).is_ok_and(|mut entries| entries.next().is_none())
            }
            Ok(metadata) => metadata.len() == 0,
            Err(_) => true,
        }
    }

    pub fn origin(&self) -> Origin {
        self.root.canonicalize().map_or_default(|root| origin_of(&root))
    }

    /// Lists all entries with their contents.
    pub fn list(&self) -> Result<Listing> {
        self.list_up_to(usize::MAX, true)
    }

    /// Lists the entries, or only the root if there are too many, or if some cannot be read.
    pub fn outline(&self, reads_files: bool) -> Listing {
        self.list_up_to(MAX_OUTLINE, reads_files).unwrap_or_else(|_| {
            let root = fs::metadata(&self.root).and_then(|metadata| entry(&self.root, &metadata));
            root.into_iter().map(|root| (PathBuf::new(), Entry { origin: self.origin(), ..root })).collect()
        })
    }

    fn list_up_to(&self, limit: usize, reads_files: bool) -> Result<Listing> {
        let mut listing = Listing::new();
        self.visit(&mut |relative, path, metadata| {
            if listing.len() == limit {
                return Err(io::Error::other("the directory has too many files"));
            }
            if relative.to_str().is_none() {
                return Err(io::Error::other("its name is not valid UTF-8: rename it"));
            }

            let mut entry = entry(path, metadata)?;
            entry.origin = origin_of(path);
            if reads_files && metadata.is_file() {
                entry.content = Content::File { size: metadata.len(), hash: hash_file(path)? };
            }
            listing.insert(relative.to_owned(), entry);
            Ok(())
        })?;
        Ok(listing)
    }

    /// Returns a hash of the owners and modes.
    pub fn hash_attributes(&self) -> Result<String> {
        self.hash_each(|Attributes { uid, gid, mode }| format!("{uid}:{gid}:{mode}"))
    }

    pub fn hash_modes(&self) -> Result<String> {
        self.hash_each(|attributes| attributes.mode.to_string())
    }

    fn hash_each(&self, field: impl Fn(Attributes) -> String) -> Result<String> {
        let mut hasher = Hasher::new();
        self.visit(&mut |_, _, metadata| {
            hasher.add(field(attributes(metadata)));
            Ok(())
        })?;
        Ok(hasher.finish())
    }

    /// Returns a hash of `name`, and of the tree's names and contents.
    pub fn hash(&self, name: &str) -> Result<String> {
        self.hash_entries(name, true)
    }

    fn hash_entries(&self, name: &str, reads_files: bool) -> Result<String> {
        let mut hasher = Hasher::new();
        hasher.add(name);
        for (path, is_file) in &self.placeholders {
            hasher.add(path.as_os_str().as_bytes());
            hasher.add([u8::from(*is_file)]);
        }

        self.visit(&mut |relative, path, metadata| {
            hasher.add(relative.as_os_str().as_bytes());
            hasher.add((metadata.mode() & HASHED_MODE).to_be_bytes());
            if metadata.is_symlink() {
                hasher.add(fs::read_link(path)?.as_os_str().as_bytes());
            } else if metadata.is_file() && reads_files {
                hasher.add(metadata.len().to_be_bytes());
                io::copy(&mut File::open(path)?, &mut hasher)?;
            }
            Ok(())
        })?;
        Ok(hasher.finish())
    }

    /// Returns a temporary file with a tar archive.
    pub fn archive(&self) -> Result<File> {
        self.archive_with(|_| {})
    }

    /// Returns an archive without modification times, which is the same for every checkout of the same files.
    pub fn timeless_archive(&self) -> Result<File> {
        self.archive_with(|header| header.set_mtime(0))
    }

    fn archive_with(&self, adjust: fn(&mut tar::Header)) -> Result<File> {
        let mut archive =
            tar::Builder::new(io::BufWriter::with_capacity(BUFFER_BYTES, tempfile::tempfile()?));

        let name = |relative: &Path| join(Path::new(ARCHIVE_ENTRY), relative);
        self.visit(&mut |relative, path, metadata| {
            let mut header = tar::Header::new_gnu();
            header.set_metadata(metadata);
            adjust(&mut header);

            if metadata.is_symlink() {
                return archive.append_link(&mut header, name(relative), fs::read_link(path)?);
            }
            if metadata.is_dir() {
                return archive.append_data(&mut header, name(relative), io::empty());
            }

            let mut contents = File::open(path)?.take(metadata.len());
            archive.append_data(&mut header, name(relative), &mut contents)?;
            if contents.limit() > 0 {
                return Err(io::Error::other("it has shrunk while it was being read"));
            }
            Ok(())
        })?;

        let mut placeholders = self.placeholders.clone();
        if !self.root.exists() {
            placeholders.insert(PathBuf::new(), false);
        }
        for (relative, is_file) in placeholders {
            let mut header = tar::Header::new_gnu();
            header.set_entry_type(if is_file { tar::EntryType::Regular } else { tar::EntryType::Directory });
            header.set_mode(0o755);
            header.set_uid(0);
            header.set_gid(0);
            header.set_size(0);
            archive.append_data(&mut header, name(&relative), io::empty())?;
        }

        let mut file = archive.into_inner()?.into_inner()?;
        file.rewind()?;
        Ok(file)
    }

    /// Calls `visitor` with the relative path, the full path and the metadata of each entry, in a fixed
    /// order. Like a bind mount, it follows a symbolic link only at the root.
    fn visit(&self, visitor: &mut dyn FnMut(&Path, &Path, &Metadata) -> io::Result<()>) -> Result<()> {
        let root = match self.root.canonicalize() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            root => root.with_context(|| self.root.display().to_string())?,
        };

        let mut pending = vec![(PathBuf::new(), root)];
        while let Some((relative, path)) = pending.pop() {
            if self.holes.contains(&relative) {
                continue;
            }

            let failed = || format!("cannot read {}", path.display());
            let metadata = fs::symlink_metadata(&path).with_context(failed)?;
            let is_excluded = self.ignore.excludes(&relative);

            // Sockets and devices mean nothing on another machine.
            let is_portable = metadata.is_file() || metadata.is_dir() || metadata.is_symlink();
            if is_portable && !is_excluded {
                visitor(&relative, &path, &metadata).with_context(failed)?;
            }

            if metadata.is_dir() && (!is_excluded || self.ignore.may_include_below(&relative)) {
                let entries = fs::read_dir(&path).with_context(failed)?;
                let mut names =
                    entries.map(|entry| Ok(entry?.file_name())).collect::<io::Result<Vec<_>>>()?;
                names.sort();
                pending.extend(names.iter().rev().map(|name| (relative.join(name), path.join(name))));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn same_selection_of_files_is_read_only_once() {
        let dir = tempfile::tempdir().unwrap();
        let hashes = Hashes::default();
        let write_and_hash = |text: &str, ignored: &str| {
            fs::write(dir.path().join("app"), text).unwrap();
            hashes
                .of(&Tree::new(dir.path().to_owned()).ignoring(Ignore::parse(ignored).unwrap()), "")
                .unwrap()
        };

        let first = write_and_hash("1", "");
        assert_eq!(write_and_hash("2", "other"), first);
        assert_ne!(write_and_hash("1", "app"), first);
    }

    #[test]
    fn excluded_files_and_link_targets_are_neither_hashed_nor_archived() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("context");
        fs::create_dir(&root).unwrap();
        std::os::unix::fs::symlink("../private", root.join("link")).unwrap();
        let tree = Tree::new(root.clone()).ignoring(Ignore::parse(".env").unwrap());
        let write_and_hash = |name: &str, text: &str| {
            fs::write(root.join(name), text).unwrap();
            tree.hash("").unwrap()
        };

        let first = write_and_hash("app", "1");
        assert_eq!(write_and_hash(".env", "secret"), first);
        assert_eq!(write_and_hash("../private", "secret"), first);
        assert_ne!(write_and_hash("app", "2"), first);

        let archive = io::read_to_string(tree.archive().unwrap()).unwrap();
        assert!(archive.contains("content/app"));
        assert!(!archive.contains("secret"));
    }
}
