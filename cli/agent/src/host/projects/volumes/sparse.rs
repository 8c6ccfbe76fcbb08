//! Writes a file with holes as a GNU sparse entry.
//!
//! The `tar` crate can do that too, but ignores a short read. If the file is truncated during a live copy,
//! its entry then swallows the following ones.

use std::{
    collections::VecDeque,
    fs::File,
    io::{self, BufReader, Read, Write},
    ops::Range,
    os::unix::fs::FileExt as _,
    path::Path,
};

use anyhow::{Context as _, Result};
use rustix::{
    fs::{SeekFrom, seek},
    io::Errno,
};
use tar::{Builder, EntryType, GnuExtSparseHeader, GnuSparseHeader, Header};

use super::{
    BUFFER_BYTES,
    pack::{BLOCK_BYTES, TRUNCATED},
};

/// Writes the first `length` bytes of a file.
pub(super) fn append(
    archive: &mut Builder<impl Write>,
    mut header: Header,
    name: &Path,
    file: &File,
    length: u64,
) -> Result<()> {
    let extents = extents(file, length)?;
    header.set_entry_type(EntryType::GNUSparse);
    header.set_size(extents.iter().map(|extent| extent.end - extent.start).sum());

    let gnu = header.as_gnu_mut().context("the header has another format")?;
    gnu.set_real_size(length);
    let mut unlisted = list(&extents, &mut gnu.sparse);
    gnu.set_is_extended(!unlisted.is_empty());

    let mut extensions = Vec::new();
    while !unlisted.is_empty() {
        let mut extension = GnuExtSparseHeader::new();
        unlisted = list(unlisted, extension.sparse_mut());
        extension.set_is_extended(!unlisted.is_empty());
        extensions.extend(extension.as_bytes());
    }

    let contents = BufReader::with_capacity(BUFFER_BYTES, Contents { file, unread: extents.into() });
    Ok(archive.append_data(&mut header, name, extensions.as_slice().chain(contents))?)
}

/// Returns the ranges of a file that have data. The last one ends at `length`, and may be empty.
fn extents(file: &File, length: u64) -> io::Result<Vec<Range<u64>>> {
    let mut extents = Vec::new();
    let mut offset = 0;
    while offset < length {
        let start = match seek(file, SeekFrom::Data(offset)) {
            Ok(start) if start < length => start,
            Ok(_) | Err(Errno::NXIO) => break,
            Err(error) => return Err(error.into()),
        };

        // Only the last extent may have a partial block, and a concurrent writer must not make one empty.
        let hole = seek(file, SeekFrom::Hole(start))?;
        offset = hole.max(start + 1).next_multiple_of(BLOCK_BYTES).min(length);
        extents.push(start..offset);
    }
    if offset < length {
        extents.push(length..length);
    }
    Ok(extents)
}

/// Fills the slots of a header, and returns the extents that do not fit.
fn list<'a>(extents: &'a [Range<u64>], slots: &mut [GnuSparseHeader]) -> &'a [Range<u64>] {
    for (slot, extent) in slots.iter_mut().zip(extents) {
        slot.set_offset(extent.start);
        slot.set_length(extent.end - extent.start);
    }
    extents.get(slots.len()..).unwrap_or_default()
}

/// Reads the extents of a file, and fails if the file ends before one of them does.
struct Contents<'a> {
    file: &'a File,
    unread: VecDeque<Range<u64>>,
}

impl Read for Contents<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.unread.pop_front_if(|extent| extent.is_empty());
        let Some(extent) = self.unread.front_mut().filter(|extent| !extent.is_empty()) else { return Ok(0) };

        let wanted = buffer.len().min((extent.end - extent.start).try_into().unwrap_or(usize::MAX));
        let length = self.file.read_at(&mut buffer[..wanted], extent.start)?;
        if length == 0 {
            return Err(io::Error::other(TRUNCATED));
        }
        extent.start += length as u64;
        Ok(length)
    }
}
