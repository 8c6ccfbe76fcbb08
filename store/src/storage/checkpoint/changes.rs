//! The changes file: an append-only file with the deltas since the last full checkpoint was written.
//!
//! ```text
//! record = length:u32 checksum[16] body[length]    (big-endian; the body is a `ChangeRecord` in postcard)
//! ```
//!
//! The body is written first and its length and checksum last, so the writer never has to buffer a whole
//! body.
//!
//! Reading stops at the first incomplete record, because any subset of the unsynced data may survive a power
//! loss. The result is always a state that once existed, and it is no older than the last sync unless synced
//! data is corrupt. An incomplete record stays in the file until the next append, because only then is the
//! Raft log known to contain its changes.

use std::fs::File;
use std::io::{self, BufWriter, Read as _, Seek as _, SeekFrom, Write};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use postcard::{SerializerError, ser_flavors::Flavor};
use weft_common::alarm::DISK_FULL;

use super::files::{file_error, missing};
use super::record::{ChangeRecord, HEADER_BYTES, RecordRef, decode_first};
use super::space::LOG_RESERVE_BYTES;
use super::tail::ChangesTail;
use super::{Delta, StateError};
use crate::keyspace::v2::hash::Hasher;
use crate::state_machine::Position;

/// Size of the write buffer.
const BUFFER_BYTES: usize = 256 << 10;

/// The open changes file, positioned after its last complete record.
pub(super) struct ChangesFile {
    path: PathBuf,
    file: File,
    length: u64,
    /// Whether records can be appended. This becomes `false` if an incomplete record cannot be removed.
    appendable: bool,
    /// Incomplete or corrupt data after the last complete record. The next append removes it.
    tail: Option<ChangesTail>,
}

impl ChangesFile {
    /// Creates the file for a new checkpoint.
    ///
    /// # Errors
    /// Returns [`StateError::File`].
    pub(super) fn create(path: &Path) -> Result<(), StateError> {
        File::create(path).and_then(|file| file.sync_all()).map_err(file_error(path))
    }

    /// Opens the file without changing it.
    ///
    /// # Errors
    /// Returns [`StateError`].
    pub(super) fn open(path: &Path) -> Result<ChangesFile, StateError> {
        let to_error = file_error(path);
        let mut file = match File::options().read(true).write(true).open(path) {
            // The file is created and synced before its checkpoint becomes the current one, so it must exist.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(missing(path, "it is always created together with its checkpoint"));
            }
            opened => opened.map_err(&to_error)?,
        };
        let mut records = RecordReader::new(&file).map_err(&to_error)?;
        let mut applied = Position::default();
        while let Some(record) = records.read_next().map_err(&to_error)? {
            applied = record.applied;
        }
        let length = records.offset;

        let mut rest = Vec::new();
        file.seek(SeekFrom::Start(length)).map_err(&to_error)?;
        file.read_to_end(&mut rest).map_err(&to_error)?;
        let tail = ChangesTail::find(&rest, usize::try_from(length).unwrap_or(usize::MAX), applied);
        file.seek(SeekFrom::Start(length)).map_err(&to_error)?;
        Ok(ChangesFile { path: path.to_owned(), file, length, appendable: true, tail })
    }

    /// Returns the file's path and its unreadable tail, if it has one.
    pub(super) fn tail(&self) -> Option<(&Path, ChangesTail)> {
        self.tail.map(|tail| (&*self.path, tail))
    }

    /// Removes incomplete data from the end. This must be durable, because otherwise an old record could
    /// appear after a new one.
    fn discard_tail(&mut self) -> io::Result<()> {
        if self.tail.is_some() {
            self.truncate_to_length()?;
            self.file.sync_all()?;
            self.tail = None;
        }
        Ok(())
    }

    /// Reads the complete records, one at a time.
    ///
    /// # Errors
    /// Returns [`StateError::File`].
    pub(super) fn read(&self) -> Result<impl Iterator<Item = Result<ChangeRecord, StateError>>, StateError> {
        let to_error = file_error(&self.path);
        let mut records = RecordReader::new(&self.file).map_err(&to_error)?;
        Ok(std::iter::from_fn(move || records.read_next().map_err(&to_error).transpose()))
    }

    /// Returns the total length of the complete records in bytes.
    pub(super) fn length(&self) -> u64 {
        self.length
    }

    /// Returns whether records can be appended.
    pub(super) fn is_appendable(&self) -> bool {
        self.appendable
    }

    /// Appends a record with a body of at most `budget` bytes. It is durable only after
    /// [`ChangesFile::sync`].
    ///
    /// # Errors
    /// Returns [`StateError::File`] if the write fails or the body exceeds `budget`. The file is unchanged if
    /// [`ChangesFile::is_appendable`] still returns `true`.
    pub(super) fn push(&mut self, delta: &Delta, budget: u64) -> Result<(), StateError> {
        if let Err(error) = self.discard_tail() {
            self.appendable = false;
            return Err(file_error(&self.path)(error));
        }
        match self.append(&delta.into(), budget) {
            Ok(length) => self.length += length,
            Err(error) => {
                // If the incomplete record cannot be removed now, it is discarded after the next restart.
                self.appendable = self.truncate_to_length().is_ok();
                return Err(file_error(&self.path)(error));
            }
        }
        Ok(())
    }

    /// Writes the record. Returns its length.
    fn append(&self, record: &RecordRef<'_>, budget: u64) -> io::Result<u64> {
        let mut file = &self.file;
        file.write_all(&[0; HEADER_BYTES])?;
        let body = RecordWriter { file, length: 0, budget, hasher: Hasher::default() };
        let mut writer = BufWriter::with_capacity(BUFFER_BYTES, body);
        let written = postcard::serialize_with_flavor(record, Output(&mut writer));
        // Dropping the writer would repeat a failed write.
        let (body, _) = writer.into_parts();
        written.map_err(|error| match error {
            SerializerError::PushError(error) | SerializerError::FinalizeError(error) => error,
            other => io::Error::other(other),
        })?;
        let length = u32::try_from(body.length).map_err(io::Error::other)?;
        let head = [length.to_be_bytes().as_slice(), &body.hasher.finish().bytes()].concat();
        self.file.write_all_at(&head, self.length)?;
        Ok(head.len() as u64 + u64::from(length))
    }

    fn truncate_to_length(&mut self) -> std::io::Result<()> {
        self.file.set_len(self.length)?;
        self.file.seek(SeekFrom::Start(self.length)).map(drop)
    }

    /// Makes all records durable.
    ///
    /// # Errors
    /// Returns [`StateError::File`].
    pub(super) fn sync(&self) -> Result<(), StateError> {
        self.file.sync_all().map_err(file_error(&self.path))
    }
}

/// Writes the body of a record to the file and computes its checksum.
struct RecordWriter<'a> {
    file: &'a File,
    length: u64,
    /// The largest allowed length.
    budget: u64,
    hasher: Hasher,
}

impl Write for RecordWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.length + bytes.len() as u64 > self.budget {
            return Err(no_space_error());
        }
        let written = self.file.write(bytes)?;
        self.hasher.write(&bytes[..written]);
        self.length += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Lets postcard serialize into a writer.
struct Output<W>(W);

impl<W: Write> Flavor for Output<W> {
    type Output = ();
    type PushError = io::Error;
    type FinalizeError = io::Error;

    fn try_push(&mut self, byte: u8) -> io::Result<()> {
        self.0.write_all(&[byte])
    }

    fn try_extend(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.write_all(bytes)
    }

    fn finalize(mut self) -> io::Result<()> {
        self.0.flush()
    }
}

fn no_space_error() -> io::Error {
    let reserve_mib = LOG_RESERVE_BYTES >> 20;
    io::Error::new(
        io::ErrorKind::StorageFull,
        format!("{DISK_FULL} left except the {reserve_mib} MiB that are reserved for the raft log"),
    )
}

/// Reads the complete records of a file one at a time, because the file can be larger than the member's
/// memory.
struct RecordReader<'a> {
    file: &'a File,
    file_length: u64,
    /// The offset at which the last record that was read ends.
    offset: u64,
}

impl RecordReader<'_> {
    fn new(file: &File) -> io::Result<RecordReader<'_>> {
        Ok(RecordReader { file, file_length: file.metadata()?.len(), offset: 0 })
    }

    /// Returns the next record, or `None` if it is missing, incomplete or corrupt.
    fn read_next(&mut self) -> io::Result<Option<ChangeRecord>> {
        let Some(max_body_bytes) = (self.file_length - self.offset).checked_sub(HEADER_BYTES as u64) else {
            return Ok(None);
        };
        let mut length = [0; 4];
        self.file.read_exact_at(&mut length, self.offset)?;
        let body_bytes = u32::from_be_bytes(length);
        if u64::from(body_bytes) > max_body_bytes {
            return Ok(None);
        }

        let mut bytes = vec![0; HEADER_BYTES + body_bytes as usize];
        self.file.read_exact_at(&mut bytes, self.offset)?;
        let Some((record, _)) = decode_first(&bytes) else { return Ok(None) };
        self.offset += bytes.len() as u64;
        Ok(Some(record))
    }
}
