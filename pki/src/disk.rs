//! Reads and writes PEM files. Only the owner can read a key, no file is left half-written, and none is
//! overwritten unless the caller asks for it.
//!
//! Every file is first written and synced under a temporary name in the same directory; when all of them are
//! complete, they are renamed one by one. A crash between two renames of an overwriting run can leave a new
//! key beside an old certificate. `inspect` shows that, and another run repairs it.

use std::fs::{self, File as StdFile, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use tempfile::NamedTempFile;
use weft_common::text;

/// The maximum size of an input file. A bundle of all public CAs is a quarter of this size.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// The permissions of a file to write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// Every user (0644, less the umask): certificates and requests.
    Public,
    /// The owner only (0600): private keys.
    Secret,
}

/// A file to write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct File {
    /// The destination path.
    pub path: PathBuf,
    /// The file's contents.
    pub contents: String,
    /// The file's permissions.
    pub access: Access,
}

/// An error from reading or writing files.
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    /// Files exist and may not be replaced; nothing was written.
    #[error(
        "these files exist: {}",
        .paths.iter().map(|p| p.display().to_string()).collect::<Vec<_>>().join(", ")
    )]
    Exists {
        /// Every file that exists.
        paths: Vec<PathBuf>,
    },
    /// An I/O operation failed.
    #[error("{}: cannot {action}: {source}", .path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The action.
        action: &'static str,
        /// The system's error.
        source: io::Error,
    },
    /// The file is too large for a certificate, a key or a request.
    #[error("{}: larger than {MAX_FILE_BYTES} bytes, which is too large for a PEM or JSON file of a \
        certificate", .path.display())]
    TooLarge {
        /// The file.
        path: PathBuf,
    },
}

fn io_error(path: &Path, action: &'static str) -> impl FnOnce(io::Error) -> DiskError {
    let path = path.to_owned();
    move |source| DiskError::Io { path, action, source }
}

/// Reads a file of up to 1 MiB. Text with a UTF-16 or UTF-8 byte order mark (BOM) is converted to UTF-8
/// without a BOM.
///
/// # Errors
/// Fails if the file cannot be opened or read, or is larger than 1 MiB.
pub fn read(path: &Path) -> Result<Vec<u8>, DiskError> {
    let file = StdFile::open(path).map_err(io_error(path, "open it"))?;
    read_from(file, path)
}

/// Reads a stream with the same size limit and conversion as [`read`]. `name` names the input in error
/// messages.
///
/// # Errors
/// Fails if the stream cannot be read, or is longer than 1 MiB.
pub fn read_from(stream: impl Read, name: &Path) -> Result<Vec<u8>, DiskError> {
    let mut bytes = Vec::new();
    stream.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes).map_err(io_error(name, "read it"))?;
    if bytes.len() as u64 > MAX_FILE_BYTES {
        return Err(DiskError::TooLarge { path: name.to_owned() });
    }
    Ok(text::utf8(&bytes))
}

/// Returns the paths that exist, including dangling symbolic links.
pub fn existing<'a>(paths: impl IntoIterator<Item = &'a Path>) -> Vec<PathBuf> {
    paths.into_iter().filter(|p| p.symlink_metadata().is_ok()).map(Path::to_owned).collect()
}

/// Creates a directory and any missing parents.
///
/// # Errors
/// Fails if the directory cannot be created, for example because the path is an existing file.
pub fn create_dir(path: &Path) -> Result<(), DiskError> {
    fs::create_dir_all(path).map_err(io_error(path, "create the directory"))
}

/// Writes all files. Writes nothing if one of them exists and `overwrite` is false.
///
/// # Errors
/// [`DiskError::Exists`] lists every file that exists. After another error no file is half-written.
pub fn write_all(files: &[File], overwrite: bool) -> Result<(), DiskError> {
    if !overwrite {
        let paths = existing(files.iter().map(|f| f.path.as_path()));
        if !paths.is_empty() {
            return Err(DiskError::Exists { paths });
        }
    }
    let staged = files.iter().map(stage).collect::<Result<Vec<_>, _>>()?;
    let mut placed: Vec<&Path> = Vec::new();
    for (staged_file, file) in staged.into_iter().zip(files) {
        if let Err(error) = persist(staged_file, &file.path, overwrite) {
            if !overwrite {
                // None of these files existed before, so removing them restores the directory.
                for path in placed {
                    let _ = fs::remove_file(path);
                }
            }
            return Err(error);
        }
        placed.push(&file.path);
    }
    let mut directories: Vec<&Path> = files.iter().map(|f| directory(&f.path)).collect();
    directories.dedup();
    for path in directories {
        StdFile::open(path).and_then(|d| d.sync_all()).map_err(io_error(path, "sync the directory"))?;
    }
    Ok(())
}

fn directory(path: &Path) -> &Path {
    path.parent().filter(|p| !p.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Writes and syncs a file under a temporary name, which is removed on drop.
fn stage(file: &File) -> Result<NamedTempFile, DiskError> {
    let mode = match file.access {
        Access::Public => 0o644,
        Access::Secret => 0o600,
    };
    // Unlike `tempfile_in`, this keeps the temporary name, which means nothing to the user, out of errors.
    let create = |path: &Path| OpenOptions::new().write(true).create_new(true).mode(mode).open(path);
    let staged = tempfile::Builder::new().make_in(directory(&file.path), create);
    let staged = staged.map_err(io_error(&file.path, "create it"))?;

    let mut handle = staged.as_file();
    handle
        .write_all(file.contents.as_bytes())
        .and_then(|()| handle.sync_all())
        .map_err(io_error(&file.path, "write it"))?;
    Ok(staged)
}

/// Gives a staged file its final name. Without `overwrite`, it fails if `path` exists.
fn persist(staged: NamedTempFile, path: &Path, overwrite: bool) -> Result<(), DiskError> {
    let persisted = if overwrite { staged.persist(path) } else { staged.persist_noclobber(path) };
    let persisted = match persisted {
        Err(_) if !overwrite && path.symlink_metadata().is_ok() => {
            return Err(DiskError::Exists { paths: vec![path.to_owned()] });
        }
        // The file system may have neither hard links nor a rename that refuses to replace a file.
        Err(failed) if !overwrite => failed.file.persist(path),
        other => other,
    };
    persisted.map(drop).map_err(|failed| io_error(path, "put it in place")(failed.error))
}

#[cfg(test)]
#[path = "disk_tests.rs"]
mod tests;
