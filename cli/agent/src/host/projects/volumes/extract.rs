//! Creates a directory or a file from a section.
//!
//! An entry is accepted only directly inside a directory that an earlier entry has created, and never
//! replaces anything. No path therefore leads through a symbolic link, or out of the root.

use std::{
    collections::BTreeMap,
    fs::{self, File, Permissions},
    io::{self, Read, Write as _},
    os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _, fchown, lchown, symlink},
    path::{Component, Path, PathBuf},
};

use anyhow::{Context as _, Result, bail, ensure};
use cli_protocol::projects::{paths::join, section, write_behind::WriteBehind};
use rustix::fs::{AtFlags, CWD, FileType, Mode, Timespec, Timestamps, futimens, makedev, mknodat, utimensat};
use tar::{Entry, EntryType, Header};

use super::{
    BUFFER_BYTES,
    attributes::{self, Records},
};

const OUTSIDE: &str = "it is outside its volume, so the archive is damaged or not from Weft";

/// The parts of the data that are on other disks: their paths inside the data, each with its own new root.
pub(super) type Elsewhere = BTreeMap<PathBuf, PathBuf>;

struct Extractor<'a> {
    root: &'a Path,
    prefix: &'a Path,
    elsewhere: &'a Elsewhere,
    /// The directories around the last entry. They get their attributes after their contents.
    open: Vec<Created>,
    buffer: Vec<u8>,
}

struct Created {
    /// The name in the archive.
    name: PathBuf,
    path: PathBuf,
    header: Header,
    records: Records,
}

/// Creates `root`, whose path must have no symbolic links, from the entries below `prefix`.
pub(super) fn extract(input: &mut dyn Read, prefix: &Path, root: &Path, elsewhere: &Elsewhere) -> Result<()> {
    let mut extractor =
        Extractor { root, prefix, elsewhere, open: Vec::new(), buffer: Vec::with_capacity(BUFFER_BYTES) };
    section::read(input, &mut io::sink(), |mut entry| {
        let name = entry.path()?.into_owned();
        extractor.add(&name, &mut entry).with_context(|| format!("cannot create {}", name.display()))
    })?;

    let is_data = root.symlink_metadata().is_ok_and(|root| root.is_dir() || root.is_file());
    ensure!(is_data, "the archive lacks {}", prefix.display());
    extractor.open.iter().rev().try_for_each(Created::finish)
}

impl Extractor<'_> {
    fn place(&self, name: &Path) -> Result<PathBuf> {
        let inner = name.strip_prefix(self.prefix).ok().context(OUTSIDE)?;
        ensure!(inner.components().all(|part| matches!(part, Component::Normal(_))), OUTSIDE);

        for (part, root) in self.elsewhere.iter().rev() {
            if let Ok(rest) = inner.strip_prefix(part) {
                return Ok(join(root, rest));
            }
        }
        Ok(join(self.root, inner))
    }

    fn add(&mut self, name: &Path, entry: &mut Entry<'_, impl Read>) -> Result<()> {
        let path = self.place(name)?;
        while let Some(complete) = self.open.pop_if(|directory| Some(&*directory.name) != name.parent()) {
            complete.finish()?;
        }
        ensure!(path == self.root || !self.open.is_empty(), OUTSIDE);

        let mut records = Records::new();
        for record in entry.pax_extensions()?.into_iter().flatten() {
            let record = record?;
            records.push((record.key()?.to_owned(), record.value_bytes().to_vec()));
        }

        let created = Created { name: name.to_owned(), path, header: entry.header().clone(), records };
        let path = &created.path;
        match created.header.entry_type() {
            EntryType::Directory => {
                fs::create_dir(path)?;
                self.open.push(created);
                return Ok(());
            }
            EntryType::Link => {
                let first = self.place(&entry.link_name()?.context(OUTSIDE)?)?;
                let parent = first.parent().context(OUTSIDE)?;
                ensure!(parent.canonicalize()? == parent, OUTSIDE);
                return Ok(fs::hard_link(first, path)?);
            }
            // The `tar` crate takes such a name for a directory, and would accept an existing link to one.
            _ if entry.path_bytes().ends_with(b"/") => bail!(OUTSIDE),
            EntryType::Regular => return self.add_file(&created, entry),
            EntryType::GNUSparse => drop(entry.unpack(path)?),
            EntryType::Symlink => symlink(entry.link_name()?.context("the link has no target")?, path)?,
            EntryType::Fifo => created.make_node(FileType::Fifo)?,
            EntryType::Char => created.make_node(FileType::CharacterDevice)?,
            EntryType::Block => created.make_node(FileType::BlockDevice)?,
            _ => bail!("it has an unknown type"),
        }
        created.finish()
    }

    /// The `tar` crate would write 8 KiB at a time, and each attribute would need a lookup of the path.
    fn add_file(&mut self, created: &Created, contents: &mut impl Read) -> Result<()> {
        let Created { path, header, records, .. } = created;
        let file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
        let mut out = WriteBehind::new(&file);
        loop {
            self.buffer.clear();
            if contents.take(BUFFER_BYTES as u64).read_to_end(&mut self.buffer)? == 0 {
                break;
            }
            out.write_all(&self.buffer)?;
        }

        // The order is that of `Created::finish`.
        fchown(&file, Some(header.uid()?.try_into()?), Some(header.gid()?.try_into()?))?;
        attributes::write(path, records)?;
        file.set_permissions(created.permissions()?)?;
        Ok(futimens(&file, &created.times()?)?)
    }
}

impl Created {
    fn make_node(&self, kind: FileType) -> Result<()> {
        let device =
            makedev(self.header.device_major()?.unwrap_or(0), self.header.device_minor()?.unwrap_or(0));
        Ok(mknodat(CWD, &self.path, kind, Mode::empty(), device)?)
    }

    /// Sets the attributes. The owner comes first, because its change clears the setuid bit and the
    /// capabilities.
    fn finish(&self) -> Result<()> {
        let Self { path, header, records, .. } = self;
        lchown(path, Some(header.uid()?.try_into()?), Some(header.gid()?.try_into()?))?;
        attributes::write(path, records)?;
        if header.entry_type() != EntryType::Symlink {
            fs::set_permissions(path, self.permissions()?)?;
        }
        Ok(utimensat(CWD, path, &self.times()?, AtFlags::SYMLINK_NOFOLLOW)?)
    }

    fn permissions(&self) -> Result<Permissions> {
        Ok(Permissions::from_mode(self.header.mode()? & 0o7777))
    }

    fn times(&self) -> Result<Timestamps> {
        let time = Timespec { tv_sec: self.header.mtime()?.cast_signed(), tv_nsec: 0 };
        Ok(Timestamps { last_access: time, last_modification: time })
    }
}
