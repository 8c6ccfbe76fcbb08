//! Writes a directory or a file as a section, with its owners, modes, links, extended attributes and holes.
//!
//! Each entry is opened through its directory's descriptor. A container that replaces a directory with a
//! symbolic link during a live copy therefore cannot make it read the host's files.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map},
    ffi::{OsStr, OsString},
    fs::{self, File, Metadata},
    io::{self, BufReader, Read as _, Seek as _, Write},
    os::{
        fd::AsRawFd as _,
        unix::{
            ffi::OsStrExt as _,
            fs::{FileTypeExt as _, MetadataExt as _},
        },
    },
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, ensure};
use cli_protocol::projects::{CopyMode, paths::join, section};
use rustix::{
    fs::{AtFlags, Dir, FileType, Mode, OFlags, SeekFrom, major, minor, openat, seek, statat},
    io::Errno,
};
use tar::{Builder, EntryType, Header};

use super::{
    BUFFER_BYTES,
    attributes::{self, Records, Source},
    reserved::is_reserved,
    sparse,
};

/// The unit of `st_blocks`.
pub(super) const BLOCK_BYTES: u64 = 512;
pub(super) const TRUNCATED: &str = "it was truncated while it was being read";
const CHANGED: &str = "it has changed meanwhile: stop the program that writes to it";

/// Measures a tree whose entries may vanish meanwhile.
pub(super) fn disk_usage(root: &Path) -> u64 {
    let usage = |metadata: &Metadata| metadata.blocks().max(1) * BLOCK_BYTES;
    let mut bytes = root.symlink_metadata().as_ref().map_or(0, usage);

    let (mut directories, mut linked) = (vec![root.to_owned()], BTreeSet::new());
    while let Some(directory) = directories.pop() {
        let entries = fs::read_dir(directory).into_iter().flatten().flatten();
        for entry in entries.filter(|entry| !is_reserved(&entry.file_name())) {
            let Ok(metadata) = entry.metadata() else { continue };
            if metadata.is_dir() {
                directories.push(entry.path());
            }

            let is_first = metadata.is_dir() || metadata.nlink() == 1 || linked.insert(metadata.ino());
            if is_first {
                bytes += usage(&metadata);
            }
        }
    }
    bytes
}

/// An entry of a directory, in the state in which it was opened.
pub(super) struct Node {
    metadata: Metadata,
    records: Records,
    /// A regular file or a directory is open.
    file: Option<File>,
    link_target: Option<PathBuf>,
}

/// A directory whose entries are being copied.
struct Level {
    directory: File,
    /// The path from the root.
    path: PathBuf,
    /// All names are read first, because a directory that changes can list one twice.
    entries: btree_map::IntoIter<OsString, FileType>,
}

struct Packer<'a, W: Write> {
    archive: &'a mut Builder<W>,
    is_live: bool,
    /// The names of the files with several links. A new file may get the inode of a deleted one, so the key
    /// includes the time of modification.
    first_names: BTreeMap<(u64, u64, i64, i64), PathBuf>,
    buffer: Vec<u8>,
}

/// Copies a tree, each directory right before its contents. In a live copy, entries may vanish or grow.
pub(super) fn pack(root: &Path, prefix: &Path, mode: CopyMode, out: &mut dyn Write) -> Result<()> {
    let failed = |path: &Path| format!("cannot copy {}", join(root, path).display());
    section::write(out, |archive| {
        let is_live = mode == CopyMode::Live;
        let mut packer = Packer { archive, is_live, first_names: BTreeMap::new(), buffer: Vec::new() };

        let mut levels = Vec::new();
        let mut add = |node: Result<Node>, path: PathBuf, levels: &mut Vec<Level>| {
            let added = match node {
                Err(error) if is_live && !levels.is_empty() && has_vanished(&error) => Ok(None),
                node => node.and_then(|node| packer.add(node, prefix, &path)),
            };
            levels.extend(added.with_context(|| failed(&path))?);
            anyhow::Ok(())
        };

        add(Node::of_root(root), PathBuf::new(), &mut levels)?;
        while let Some(level) = levels.last_mut() {
            match level.entries.next() {
                Some((name, kind)) => {
                    let (node, path) = (Node::open(&level.directory, &name, kind), level.path.join(&name));
                    add(node, path, &mut levels)?;
                }
                None => drop(levels.pop()),
            }
        }
        Ok(())
    })
}

/// Returns whether a listed entry has been deleted, or replaced with a symbolic link.
fn has_vanished(error: &anyhow::Error) -> bool {
    let errno = error.downcast_ref().copied().or_else(|| Errno::from_io_error(error.downcast_ref()?));
    matches!(errno, Some(Errno::NOENT | Errno::LOOP))
}

impl Node {
    pub(super) fn of_root(root: &Path) -> Result<Self> {
        let (parent, name) = root.parent().zip(root.file_name()).context("it has no directory")?;
        Self::open(&File::open(parent)?, name, FileType::Unknown)
    }

    fn open(directory: &File, name: &OsStr, mut kind: FileType) -> Result<Self> {
        if kind == FileType::Unknown {
            kind = FileType::from_raw_mode(statat(directory, name, AtFlags::SYMLINK_NOFOLLOW)?.st_mode);
        }

        if matches!(kind, FileType::RegularFile | FileType::Directory) {
            let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
            let file = File::from(openat(directory, name, flags, Mode::empty())?);
            let (metadata, records) = (file.metadata()?, attributes::read(Source::Open(&file))?);
            return Ok(Self { metadata, records, file: Some(file), link_target: None });
        }

        // No system call reads the attributes of a link or a device through a descriptor.
        let path = Path::new(&format!("/proc/self/fd/{}", directory.as_raw_fd())).join(name);
        let (metadata, records) = (path.symlink_metadata()?, attributes::read(Source::Path(&path))?);
        ensure!(!metadata.is_file() && !metadata.is_dir(), CHANGED);
        let link_target = if metadata.is_symlink() { Some(fs::read_link(path)?) } else { None };
        Ok(Self { metadata, records, file: None, link_target })
    }

    pub(super) fn is_dir(&self) -> bool {
        self.metadata.is_dir()
    }

    /// Writes the extended attributes, and returns the header that must follow them.
    fn begin(&self, archive: &mut Builder<impl Write>) -> Result<Header> {
        archive.append_pax_extensions(self.records.iter().map(|(key, value)| (key.as_str(), &value[..])))?;

        let mut header = Header::new_gnu();
        header.set_metadata(&self.metadata);
        Ok(header)
    }

    /// Writes an entry that is no regular file.
    pub(super) fn append_without_contents(
        &self,
        archive: &mut Builder<impl Write>,
        name: &Path,
    ) -> Result<()> {
        let mut header = self.begin(archive)?;

        // `append_link` would normalize a target that fits into the header.
        if let Some(target) = &self.link_target
            && header.set_link_name_literal(target.as_os_str().as_bytes()).is_err()
        {
            return Ok(archive.append_link(&mut header, name, target)?);
        }

        header.set_device_major(major(self.metadata.rdev()))?;
        header.set_device_minor(minor(self.metadata.rdev()))?;
        Ok(archive.append_data(&mut header, name, io::empty())?)
    }
}

impl Level {
    fn new(directory: File, path: &Path) -> Result<Self> {
        let mut entries = BTreeMap::new();
        for entry in Dir::new(directory.try_clone()?)? {
            let entry = entry?;
            let name = OsStr::from_bytes(entry.file_name().to_bytes());
            if name != "." && name != ".." && !is_reserved(name) {
                entries.insert(name.to_owned(), entry.file_type());
            }
        }
        Ok(Self { directory, path: path.to_owned(), entries: entries.into_iter() })
    }
}

impl<W: Write> Packer<'_, W> {
    /// Writes an entry. For a directory, returns the entries that must follow.
    fn add(&mut self, node: Node, prefix: &Path, path: &Path) -> Result<Option<Level>> {
        let (metadata, name) = (&node.metadata, join(prefix, path));
        // A socket means nothing without its process.
        if metadata.file_type().is_socket() {
            return Ok(None);
        }

        if !metadata.is_dir() && metadata.nlink() > 1 {
            let key = (metadata.dev(), metadata.ino(), metadata.mtime(), metadata.mtime_nsec());
            let first = self.first_names.entry(key).or_insert_with(|| name.clone());
            if *first != name {
                let mut header = Header::new_gnu();
                header.set_metadata(metadata);
                header.set_entry_type(EntryType::Link);
                header.set_size(0);
                self.archive.append_link(&mut header, &name, first)?;
                return Ok(None);
            }
        }

        if let Some(file) = node.file.as_ref().filter(|_| metadata.is_file()) {
            self.append_file(&node, file, &name)?;
            return Ok(None);
        }
        node.append_without_contents(self.archive, &name)?;
        match node.file {
            Some(directory) if node.metadata.is_dir() => Level::new(directory, path).map(Some),
            _ => Ok(None),
        }
    }

    fn append_file(&mut self, node: &Node, file: &File, name: &Path) -> Result<()> {
        let metadata = &node.metadata;
        let mut header = node.begin(self.archive)?;
        let mut contents = file.take(metadata.len());

        if has_holes(file, metadata)? {
            sparse::append(self.archive, header, name, file, metadata.len())?;
        } else if metadata.len() <= BUFFER_BYTES as u64 {
            self.buffer.clear();
            header.set_size(contents.read_to_end(&mut self.buffer)? as u64);
            self.archive.append_data(&mut header, name, &self.buffer[..])?;
        } else {
            let buffered = BufReader::with_capacity(BUFFER_BYTES, &mut contents);
            self.archive.append_data(&mut header, name, buffered)?;
            ensure!(contents.limit() == 0, TRUNCATED);
        }

        let state = |metadata: &Metadata| (metadata.len(), metadata.ctime(), metadata.ctime_nsec());
        ensure!(self.is_live || state(&file.metadata()?) == state(metadata), CHANGED);
        Ok(())
    }
}

fn has_holes(mut file: &File, metadata: &Metadata) -> Result<bool> {
    if metadata.blocks() * BLOCK_BYTES >= metadata.len() {
        return Ok(false);
    }

    // A file system with compression also needs fewer blocks.
    let first_hole = seek(file, SeekFrom::Hole(0));
    file.rewind()?;
    Ok(first_hole.is_ok_and(|offset| offset < metadata.len()))
}
