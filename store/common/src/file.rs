//! Replaces and removes files. A replacement is atomic: a reader sees the old contents or the new ones, never
//! a part.

use std::ffi::OsString;
use std::fs::{self, File};
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, Write as _};
use std::os::fd::AsFd;
use std::path::Path;

use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, OFlag, openat, renameat};
use nix::sys::stat::Mode;
use nix::unistd::{UnlinkatFlags, unlinkat};

/// Whether several writers may replace the file concurrently.
#[derive(Debug, Clone, Copy)]
pub enum Writers {
    /// The temporary file always has the same name, so a process that is killed leaves at most one.
    One,
    /// Each writer has its own temporary file. The last one to finish wins.
    Several,
}

/// Writes a temporary file beside `path`, renames it to `path`, and returns the open file. The file is
/// created with `mode`, less the umask. A symlink at `path` is replaced, not followed. `finish` runs just
/// before the rename, to set the owner or the exact mode, take a lock, or sync.
///
/// # Errors
/// Fails if a system call or `finish` fails. The old file is then still in place.
pub fn replace(
    path: &Path,
    contents: &[u8],
    writers: Writers,
    mode: u32,
    finish: impl FnOnce(&File) -> io::Result<()>,
) -> io::Result<File> {
    replace_at(AT_FDCWD, path, contents, writers, mode, finish)
}

/// Works like [`replace`] for a path that is relative to an open directory.
///
/// # Errors
/// Fails like [`replace`].
pub fn replace_at(
    directory: impl AsFd,
    path: &Path,
    contents: &[u8],
    writers: Writers,
    mode: u32,
    finish: impl FnOnce(&File) -> io::Result<()>,
) -> io::Result<File> {
    // The name is hidden and changes the extension, because container runtimes find their configuration files
    // by extension.
    let mut name = OsString::from(".");
    match writers {
        Writers::One => name.push(path.file_name().unwrap_or_default()),
        Writers::Several => name.push(format!("weft{:016x}", RandomState::new().hash_one(()))),
    }
    name.push("~");
    let temporary = path.with_file_name(name);
    let remove = || unlinkat(&directory, &temporary, UnlinkatFlags::NoRemoveDir);
    // A killed process may have left the temporary file behind, or an attacker may have planted one.
    remove().or_else(|errno| if errno == Errno::ENOENT { Ok(()) } else { Err(errno) })?;
    let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    let mut file = File::from(openat(&directory, &temporary, flags, Mode::from_bits_truncate(mode))?);
    file.write_all(contents)
        .and_then(|()| finish(&file))
        .and_then(|()| Ok(renameat(&directory, &temporary, &directory, path)?))
        .inspect_err(|_| _ = remove())?;
    Ok(file)
}

/// Removes a file or a symlink, unless it is missing.
///
/// # Errors
/// Fails if the path exists and cannot be removed, for example because it is a directory.
pub fn remove_if_exists(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}
