//! The file system layer under raft-engine. It works around these shortcomings of the engine (0.4.2):
//!
//! - The engine syncs the directory when it starts a new file, but not after it creates its first files or
//!   removes one. This layer syncs every change of a directory entry before the next call.
//! - The engine panics when a sync fails. This layer saves the error instead. The log reads it with
//!   [`LogFiles::failure`] and must stop: the kernel may have dropped the data that it could not write, and a
//!   second sync would succeed.
//! - The engine starts another file after each write that fails with its own out-of-space message. This layer
//!   keeps the operating system's message, so the write fails and can be retried.
//! - The engine keeps obsolete files under their old names, and may remove newer ones first. After a crash,
//!   that looks like a missing file. This layer immediately renames an obsolete file to a *spare*,
//!   `NUMBER.spare`, and recycles it as the next new file. Overwriting allocated blocks avoids a commit of
//!   the file system's journal.
//! - The engine writes several records of a `.rewrite` file before it syncs, and the header of its first
//!   files together with the first record. This layer syncs each of them, so that a power loss can only tear
//!   the last record of a file (see `scan`).

use std::collections::BTreeMap;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use raft_engine::env::{FileSystem, Handle, Permission, WriteExt};

use super::disk::{Disk, is_full};

/// The suffix of files to which new records are appended.
pub(super) const APPEND_SUFFIX: &str = ".raftlog";
/// The suffix of files to which records from old files are moved.
pub(super) const REWRITE_SUFFIX: &str = ".rewrite";
const SPARE_SUFFIX: &str = ".spare";
/// The maximum number of spare files.
const MAX_SPARES: usize = 4;
/// The size from which a record takes longer to write twice than to wait for the file system's metadata.
const LARGE_RECORD_BYTES: usize = 64 << 10;
/// Zeros to fill reserved space with.
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// The log's directory, as an implementation of raft-engine's `FileSystem`. Clones share their state.
pub(super) struct LogFiles<D>(Arc<FilesState<D>>);

struct FilesState<D> {
    disk: D,
    dir: PathBuf,
    /// The spare files, keyed by their former file number. The checksums of a spare's old records include
    /// that number, so the spare may only be reused under a higher one.
    spares: Mutex<BTreeMap<u64, PathBuf>>,
    failure: Mutex<Option<SyncFailure>>,
}

/// A sync that failed.
#[derive(Debug, Clone)]
pub(super) struct SyncFailure {
    pub(super) path: PathBuf,
    /// The error from the operating system.
    pub(super) why: String,
}

impl<D> Clone for LogFiles<D> {
    fn clone(&self) -> LogFiles<D> {
        LogFiles(Arc::clone(&self.0))
    }
}

impl<D: Disk> LogFiles<D> {
    /// Opens the files in `dir`, which must exist.
    ///
    /// # Errors
    /// Fails if the directory cannot be listed.
    pub(super) fn open(disk: D, dir: &Path) -> io::Result<LogFiles<D>> {
        let mut spares = BTreeMap::new();
        for entry in std::fs::read_dir(dir)? {
            let path = entry?.path();
            if let Some(number) = file_number(&path, SPARE_SUFFIX) {
                spares.insert(number, path);
            }
        }
        let dir = dir.to_owned();
        let spares = Mutex::new(spares);
        let failure = Mutex::default();
        Ok(LogFiles(Arc::new(FilesState { disk, dir, spares, failure })))
    }

    pub(super) fn disk(&self) -> &D {
        &self.0.disk
    }

    pub(super) fn dir(&self) -> &Path {
        &self.0.dir
    }

    /// Returns the first sync failure, if any.
    pub(super) fn failure(&self) -> Option<SyncFailure> {
        self.0.failure.lock().clone()
    }

    /// Removes the spare files. Returns whether any were removed.
    pub(super) fn drop_spares(&self) -> bool {
        let spares = std::mem::take(&mut *self.0.spares.lock());
        let mut removed_any = false;
        for path in spares.into_values() {
            removed_any |= self.0.disk.remove(&path).is_ok();
        }
        removed_any
    }
}

impl<D: Disk> FilesState<D> {
    fn sync_dir(&self) -> io::Result<()> {
        self.disk.sync_dir(&self.dir)
    }

    /// Renames a spare file to the new file `path`, if a suitable one exists.
    fn reuse(&self, path: &Path) -> io::Result<()> {
        let Some(number) = file_number(path, APPEND_SUFFIX) else { return Ok(()) };
        let mut spares = self.spares.lock();
        while let Some((old, spare)) = spares.pop_first() {
            if old < number {
                return self.disk.rename(&spare, path);
            }
            self.disk.remove(&spare)?;
        }
        Ok(())
    }

    fn opened(self: &Arc<Self>, file: D::File, path: &Path) -> OpenFile<D> {
        OpenFile { files: Arc::clone(self), file, path: path.to_owned() }
    }
}

/// Parses the number from a file name of the form `NUMBER` + `suffix`.
pub(super) fn file_number(path: &Path, suffix: &str) -> Option<u64> {
    path.file_name()?.to_str()?.strip_suffix(suffix)?.parse().ok()
}

impl<D: Disk> FileSystem for LogFiles<D> {
    type Handle = OpenFile<D>;
    type Reader = FileCursor<D>;
    type Writer = FileCursor<D>;

    fn create<P: AsRef<Path>>(&self, path: P) -> io::Result<OpenFile<D>> {
        let path = path.as_ref();
        self.0.reuse(path)?;
        let file = self.0.disk.create(path)?;
        self.0.sync_dir()?;
        Ok(self.0.opened(file, path))
    }

    fn open<P: AsRef<Path>>(&self, path: P, permission: Permission) -> io::Result<OpenFile<D>> {
        let path = path.as_ref();
        let file = self.0.disk.open(path, permission == Permission::ReadWrite)?;
        Ok(self.0.opened(file, path))
    }

    fn delete<P: AsRef<Path>>(&self, path: P) -> io::Result<()> {
        let path = path.as_ref();
        let mut spares = self.0.spares.lock();
        match file_number(path, APPEND_SUFFIX) {
            Some(number) if spares.len() < MAX_SPARES => {
                let spare = self.0.dir.join(format!("{number:016}{SPARE_SUFFIX}"));
                self.0.disk.rename(path, &spare)?;
                spares.insert(number, spare);
            }
            _ => self.0.disk.remove(path)?,
        }
        self.0.sync_dir()
    }

    fn rename<P: AsRef<Path>>(&self, from: P, to: P) -> io::Result<()> {
        self.0.disk.rename(from.as_ref(), to.as_ref())?;
        self.0.sync_dir()
    }

    fn new_reader(&self, handle: Arc<OpenFile<D>>) -> io::Result<FileCursor<D>> {
        Ok(FileCursor { handle, offset: 0, last_write_bytes: 0 })
    }

    fn new_writer(&self, handle: Arc<OpenFile<D>>) -> io::Result<FileCursor<D>> {
        Ok(FileCursor { handle, offset: 0, last_write_bytes: 0 })
    }
}

/// A file that raft-engine has open.
pub(super) struct OpenFile<D: Disk> {
    files: Arc<FilesState<D>>,
    file: D::File,
    path: PathBuf,
}

impl<D: Disk> OpenFile<D> {
    fn set_len(&self, len: usize) -> io::Result<()> {
        self.files.disk.set_len(&self.file, len as u64)
    }

    fn reserve(&self, offset: u64, size: u64, should_fill: bool) -> io::Result<()> {
        let OpenFile { files, file, .. } = self;
        files.disk.allocate(file, offset, size)?;
        let pieces = if should_fill { size / ZEROS.len() as u64 } else { 0 };
        (0..pieces)
            .try_for_each(|piece| files.disk.write_at(file, &ZEROS, offset + piece * ZEROS.len() as u64))
    }
}

impl<D: Disk> Handle for OpenFile<D> {
    fn truncate(&self, offset: usize) -> io::Result<()> {
        self.set_len(offset)
    }

    fn file_size(&self) -> io::Result<usize> {
        let len = self.files.disk.len(&self.file)?;
        usize::try_from(len).map_err(|_| io::ErrorKind::FileTooLarge.into())
    }

    fn sync(&self) -> io::Result<()> {
        if let Err(error) = self.files.disk.sync(&self.file) {
            let failure = SyncFailure { path: self.path.clone(), why: error.to_string() };
            self.files.failure.lock().get_or_insert(failure);
        }
        Ok(())
    }
}

/// A position in an open file.
pub(super) struct FileCursor<D: Disk> {
    handle: Arc<OpenFile<D>>,
    offset: usize,
    last_write_bytes: usize,
}

impl<D: Disk> Read for FileCursor<D> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let OpenFile { files, file, .. } = &*self.handle;
        let read = files.disk.read_at(file, buffer, self.offset as u64)?;
        self.offset += read;
        Ok(read)
    }
}

impl<D: Disk> Write for FileCursor<D> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let OpenFile { files, file, path } = &*self.handle;
        files.disk.write_at(file, bytes, self.offset as u64)?;
        let is_header = self.offset == 0;
        self.offset += bytes.len();
        self.last_write_bytes = bytes.len();
        if is_header || file_number(path, REWRITE_SUFFIX).is_some() {
            self.handle.sync()?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<D: Disk> Seek for FileCursor<D> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let at = match to {
            SeekFrom::Start(at) => Some(at),
            SeekFrom::Current(by) => (self.offset as u64).checked_add_signed(by),
            SeekFrom::End(by) => (self.handle.file_size()? as u64).checked_add_signed(by),
        };
        let at = at.ok_or(io::ErrorKind::InvalidInput)?;
        self.offset = usize::try_from(at).map_err(|_| io::ErrorKind::InvalidInput)?;
        Ok(at)
    }
}

impl<D: Disk> WriteExt for FileCursor<D> {
    fn truncate(&mut self, offset: usize) -> io::Result<()> {
        self.handle.set_len(offset)?;
        self.offset = offset;
        Ok(())
    }

    /// Preallocates space. An out-of-space error is ignored, because the write itself will report it.
    ///
    /// Large reservations are also filled with zeros. Otherwise the first record in each block would make the
    /// file system mark the block as written, and the record's sync would have to wait for that metadata
    /// update. That is not worth it while the records are large.
    fn allocate(&mut self, offset: usize, size: usize) -> io::Result<()> {
        let should_fill = self.last_write_bytes < LARGE_RECORD_BYTES;
        match self.handle.reserve(offset as u64, size as u64, should_fill) {
            Err(error) if is_full(&error) => Ok(()),
            result => result,
        }
    }
}
