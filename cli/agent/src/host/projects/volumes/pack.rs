//! Writes a directory or a file as a section, with its owners, modes, links, extended attributes and holes.
//! Only the names of files with several links stay in memory.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File, Metadata},
    io::{self, BufReader, Read as _, Write},
    os::unix::{
        ffi::OsStrExt as _,
        fs::{FileTypeExt as _, MetadataExt as _},
    },
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, ensure};
use cli_protocol::projects::{paths::join, section};
use rustix::fs::{major, minor};
use tar::{Builder, EntryType, Header};

use super::{BUFFER_BYTES, attributes, reserved::is_reserved};

/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;

/// Visits a tree, each directory right before its contents. With `is_live`, entries may vanish meanwhile.
fn walk(root: &Path, is_live: bool, mut visit: impl FnMut(&Path, &Metadata) -> Result<()>) -> Result<()> {
    let mut open: Vec<fs::ReadDir> = Vec::new();
    let mut path = root.to_owned();
    loop {
        let visited = fs::symlink_metadata(&path).map_err(Into::into).and_then(|metadata| {
            if metadata.is_dir() {
                open.push(fs::read_dir(&path)?);
            }
            visit(&path, &metadata)
        });
        if !is_live {
            visited.with_context(|| format!("cannot copy {}", path.display()))?;
        }

        path = loop {
            let Some(directory) = open.last_mut() else { return Ok(()) };
            match directory.next() {
                Some(Ok(entry)) if is_reserved(&entry.file_name()) => {}
                Some(entry) => break entry?.path(),
                None => drop(open.pop()),
            }
        };
    }
}

pub(super) fn disk_usage(root: &Path) -> Result<u64> {
    let (mut bytes, mut linked) = (0, BTreeSet::new());
    walk(root, true, |_, metadata| {
        let is_first = metadata.is_dir() || metadata.nlink() == 1 || linked.insert(metadata.ino());
        if is_first {
            bytes += metadata.blocks().max(1) * BLOCK_BYTES;
        }
        Ok(())
    })?;
    Ok(bytes)
}

pub(super) fn pack(root: &Path, prefix: &Path, out: &mut dyn Write) -> Result<()> {
    let mut first_names: BTreeMap<(u64, u64), PathBuf> = BTreeMap::new();
    section::write(out, |archive| {
        walk(root, false, |path, metadata| {
            // A socket means nothing without its process.
            if metadata.file_type().is_socket() {
                return Ok(());
            }

            let name = join(prefix, path.strip_prefix(root)?);
            let mut header = Header::new_gnu();
            header.set_metadata(metadata);
            if !metadata.is_dir() && metadata.nlink() > 1 {
                let first =
                    first_names.entry((metadata.dev(), metadata.ino())).or_insert_with(|| name.clone());
                if *first != name {
                    header.set_entry_type(EntryType::Link);
                    header.set_size(0);
                    return Ok(archive.append_link(&mut header, &name, first)?);
                }
            }
            append(archive, header, &name, path, metadata)
        })
    })
}

fn append(
    archive: &mut Builder<impl Write>,
    mut header: Header,
    name: &Path,
    path: &Path,
    metadata: &Metadata,
) -> Result<()> {
    let records = attributes::read(path)?;
    archive.append_pax_extensions(records.iter().map(|(key, value)| (key.as_str(), &value[..])))?;

    if metadata.is_symlink() {
        // `append_link` would normalize a target that fits into the header.
        let target = fs::read_link(path)?;
        if header.set_link_name_literal(target.as_os_str().as_bytes()).is_err() {
            return Ok(archive.append_link(&mut header, name, target)?);
        }
    }
    if !metadata.is_file() {
        header.set_device_major(major(metadata.rdev()))?;
        header.set_device_minor(minor(metadata.rdev()))?;
        return Ok(archive.append_data(&mut header, name, io::empty())?);
    }

    let mut file = File::open(path)?;
    let may_have_holes = metadata.blocks() * BLOCK_BYTES < metadata.len();
    if may_have_holes {
        archive.append_file(name, &mut file)?;
    } else {
        let capacity = usize::try_from(metadata.len()).unwrap_or(BUFFER_BYTES).min(BUFFER_BYTES);
        archive.append_data(
            &mut header,
            name,
            BufReader::with_capacity(capacity, (&file).take(metadata.len())),
        )?;
    }

    let state =
        |metadata: &Metadata| (metadata.ino(), metadata.len(), metadata.ctime(), metadata.ctime_nsec());
    ensure!(
        state(&file.metadata()?) == state(metadata),
        "it has changed meanwhile: stop the program that writes to it"
    );
    Ok(())
}
