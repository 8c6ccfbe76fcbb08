//! Atomic, symlink-safe access to files that other processes read concurrently, in directories that may
//! belong to other users.
//!
//! overlayd may run as root, so the owner of a directory must not be able to redirect its writes. Symlinks in
//! a path are followed only if they belong to root or to overlayd's own user. Existing files are always
//! replaced, and never opened for writing.

use std::collections::VecDeque;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Read as _};
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Component, Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, AtFlags, OFlag, openat, readlinkat};
use nix::sys::stat::{FileStat, Mode, SFlag, fstat, fstatat, mkdirat};
use nix::unistd::{UnlinkatFlags, geteuid, unlinkat};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::block_in_place;
use weft_common::file::{Writers, replace_at};
use weft_common::text;

/// The maximum number of symlinks in a path, which equals the kernel's limit.
const MAX_SYMLINKS: usize = 40;

const DIRECTORY_MODE: Mode = Mode::from_bits_truncate(0o755);
const FILE_MODE: Mode = Mode::from_bits_truncate(0o644);

/// Writes a temporary file and renames it, so that readers see either the old or the new contents. Creates
/// missing directories.
///
/// # Errors
/// Fails if the path has no file name or contains another user's symlink, or a system call fails.
pub(crate) fn write_atomically(file: &Path, text: &str) -> io::Result<()> {
    write(file, text, FILE_MODE)
}

/// Atomically writes a file that only its owner and root can read.
///
/// # Errors
/// See [`write_atomically`].
pub(crate) fn write_secret(file: &Path, text: &str) -> io::Result<()> {
    write(file, text, Mode::S_IRUSR)
}

/// Works like [`write_atomically`] for a file that must survive a power cut.
///
/// # Errors
/// See [`write_atomically`].
pub(crate) fn persist(file: &Path, text: &str) -> io::Result<()> {
    write_and_sync(file, text, FILE_MODE)
}

/// Works like [`write_secret`] for a file that must survive a power cut.
///
/// # Errors
/// See [`write_atomically`].
pub(crate) fn persist_secret(file: &Path, text: &str) -> io::Result<()> {
    write_and_sync(file, text, Mode::S_IRUSR)
}

fn write_and_sync(file: &Path, text: &str, mode: Mode) -> io::Result<()> {
    let work = || {
        let (directory, name) = Directory::create_parent(file)?;
        replace_at(
            &directory.file,
            Path::new(&name),
            text.as_bytes(),
            Writers::One,
            mode.bits(),
            File::sync_all,
        )?;

        // A descriptor with `O_PATH` cannot be synced.
        let readable = openat(&directory.file, ".", OFlag::O_RDONLY | OFlag::O_CLOEXEC, Mode::empty())?;
        File::from(readable).sync_all()
    };

    // A slow disk must not hold up the other tasks of this thread.
    if Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread) {
        return block_in_place(work);
    }
    work()
}

fn write(file: &Path, text: &str, mode: Mode) -> io::Result<()> {
    let (directory, name) = Directory::create_parent(file)?;
    replace_at(&directory.file, Path::new(&name), text.as_bytes(), Writers::One, mode.bits(), |_| Ok(()))
        .map(drop)
}

/// Reads a regular file, rejecting symlinks and FIFOs. With `require_trusted`, the file must also belong to
/// root or to our own user, and not be writable by anyone else.
///
/// # Errors
/// Fails if the file fails these checks, or a system call fails.
pub(crate) fn read(file: &Path, require_trusted: bool) -> io::Result<String> {
    let (directory, name) = Directory::open_parent(file)?;
    // Without `O_NONBLOCK`, opening a FIFO would block until it has a writer.
    let flags = OFlag::O_RDONLY | OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK | OFlag::O_CLOEXEC;
    let opened =
        openat(&directory.file, name.as_os_str(), flags, Mode::empty()).map_err(|errno| match errno {
            Errno::ELOOP => io::Error::other("is a symbolic link, which is not followed"),
            errno => errno.into(),
        })?;
    let stat = fstat(&opened)?;
    if kind(&stat) != SFlag::S_IFREG {
        return Err(io::Error::other("is not a regular file"));
    }
    if require_trusted && !(is_trusted(&stat) && stat.st_mode & 0o022 == 0) {
        let why = format!("belongs to user {} or can be written by others, and is not trusted", stat.st_uid);
        return Err(io::Error::other(why));
    }
    let mut bytes = Vec::new();
    File::from(opened).read_to_end(&mut bytes)?;
    text::decode(&bytes).map_err(io::Error::other)
}

/// Removes a file, if it exists.
///
/// # Errors
/// Fails if a system call fails.
pub(crate) fn remove(file: &Path) -> io::Result<()> {
    match Directory::open_parent(file) {
        Ok((directory, name)) => directory.remove(&name),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

/// An open directory. Operations use its file descriptor, so later changes to the path cannot redirect them.
#[derive(Debug)]
pub(crate) struct Directory {
    file: OwnedFd,
}

impl Directory {
    /// Opens the parent directory of `file`, and returns it with the file name.
    ///
    /// # Errors
    /// Fails if the directory does not exist, or its path contains another user's symlink.
    pub(crate) fn open_parent(file: &Path) -> io::Result<(Self, OsString)> {
        Self::open(file, false)
    }

    /// Works like [`Directory::open_parent`], but creates missing directories.
    ///
    /// # Errors
    /// Fails if a directory cannot be created, or the path contains another user's symlink.
    pub(crate) fn create_parent(file: &Path) -> io::Result<(Self, OsString)> {
        Self::open(file, true)
    }

    /// Walks the path one component at a time, in order to check the owner of each symlink.
    fn open(file: &Path, create: bool) -> io::Result<(Self, OsString)> {
        let name = file.file_name().ok_or_else(|| io::Error::other("is not a file name"))?.to_owned();
        let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
        let mut current = openat(AT_FDCWD, ".", flags, Mode::empty())?;
        let mut remaining = components(file.parent().unwrap_or(Path::new("")));
        let mut links = 0;
        while let Some(step) = remaining.pop_front() {
            if step == "/" || step == ".." {
                current = openat(&current, step.as_os_str(), flags, Mode::empty())?;
                continue;
            }
            let open = || openat(&current, step.as_os_str(), flags | OFlag::O_NOFOLLOW, Mode::empty());
            current = match open() {
                Err(Errno::ENOENT) if create => match mkdirat(&current, step.as_os_str(), DIRECTORY_MODE) {
                    Ok(()) | Err(Errno::EEXIST) => open()?,
                    Err(errno) => return Err(errno.into()),
                },
                Err(Errno::ENOTDIR | Errno::ELOOP) => {
                    links += 1;
                    if links > MAX_SYMLINKS {
                        return Err(Errno::ELOOP.into());
                    }
                    for step in components(&follow(&current, &step)?).into_iter().rev() {
                        remaining.push_front(step);
                    }
                    continue;
                }
                opened => opened?,
            };
        }
        Ok((Self { file: current }, name))
    }

    /// Removes a file from the directory, if it exists.
    ///
    /// # Errors
    /// Fails if the system call fails.
    pub(crate) fn remove(&self, name: &OsStr) -> io::Result<()> {
        match unlinkat(&self.file, name, UnlinkatFlags::NoRemoveDir) {
            Ok(()) | Err(Errno::ENOENT) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Returns the device and inode numbers of a file in the directory, which distinguish it from a later
    /// file with the same name.
    ///
    /// # Errors
    /// Fails if the file does not exist.
    pub(crate) fn identity(&self, name: &OsStr) -> io::Result<(u64, u64)> {
        let stat = fstatat(&self.file, name, AtFlags::AT_SYMLINK_NOFOLLOW)?;
        Ok((stat.st_dev, stat.st_ino))
    }
}

fn components(path: &Path) -> VecDeque<OsString> {
    let steps = path.components().filter(|step| *step != Component::CurDir);
    steps.map(|step| step.as_os_str().to_owned()).collect()
}

/// Returns the target of a symlink, if its owner is trusted.
fn follow(directory: impl AsFd, name: &OsStr) -> io::Result<PathBuf> {
    let flags = OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    let link = openat(directory, name, flags, Mode::empty())?;
    let stat = fstat(&link)?;
    let name = Path::new(name).display();
    if kind(&stat) != SFlag::S_IFLNK {
        return Err(io::Error::new(io::ErrorKind::NotADirectory, format!("{name} is not a directory")));
    }
    if !is_trusted(&stat) {
        let why = format!(
            "{name} is a symbolic link that belongs to user {}, and is not followed: use a path without it",
            stat.st_uid
        );
        return Err(io::Error::other(why));
    }
    Ok(readlinkat(&link, "")?.into())
}

fn kind(stat: &FileStat) -> SFlag {
    SFlag::from_bits_truncate(stat.st_mode & SFlag::S_IFMT.bits())
}

fn is_trusted(stat: &FileStat) -> bool {
    let owner = stat.st_uid;
    owner == 0 || owner == geteuid().as_raw() || (owner == NOBODY && in_user_namespace())
}

/// The UID under which the machine's root appears inside a user namespace (`cli demo`). Trusting it there is
/// safe, because overlayd has no more privileges than the user who created the namespace.
const NOBODY: u32 = 65534;

fn in_user_namespace() -> bool {
    let map = std::fs::read_to_string("/proc/self/uid_map").unwrap_or_default();
    // The initial user namespace maps all 2^32 - 1 user IDs.
    map.split_whitespace().nth(2).is_some_and(|users| users != "4294967295")
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::fs;
    use std::os::unix::fs::{lchown, symlink};

    use super::*;

    /// Some user who is neither root nor us.
    const OTHER_USER: Option<u32> = Some(4711);

    #[test]
    fn a_planted_link_is_neither_written_through_nor_read() {
        let dir = tempfile::tempdir().unwrap();
        let victim = dir.path().join("victim");
        fs::write(&victim, "precious").unwrap();
        let theirs = dir.path().join("theirs");
        fs::create_dir(&theirs).unwrap();
        let file = theirs.join("subnet.env");
        symlink(&victim, &file).unwrap();
        symlink(&victim, theirs.join(".subnet.env~")).unwrap();
        assert_eq!(read(&file, false).unwrap_err().to_string(), "is a symbolic link, which is not followed");
        write_atomically(&file, "ours").unwrap();
        assert_eq!(fs::read_to_string(&victim).unwrap(), "precious");
        assert!(fs::symlink_metadata(&file).unwrap().is_file());
        assert_eq!(read(&file, true).unwrap(), "ours");
        assert_eq!(fs::read_dir(&theirs).unwrap().count(), 1);
    }

    #[test]
    #[ignore = "needs root: tests/run"]
    fn only_trusted_symlinks_are_followed() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("real")).unwrap();
        let link = dir.path().join("link");
        symlink("./real/../real", &link).unwrap();
        write_atomically(&link.join("new/subnet.env"), "text").unwrap();
        assert_eq!(fs::read_to_string(dir.path().join("real/new/subnet.env")).unwrap(), "text");
        lchown(&link, OTHER_USER, None).unwrap();
        let why =
            "link is a symbolic link that belongs to user 4711, and is not followed: use a path without it";
        assert_eq!(write_atomically(&link.join("new/subnet.env"), "x").unwrap_err().to_string(), why);
        assert_eq!(remove(&link.join("new/subnet.env")).unwrap_err().to_string(), why);
        symlink("round", dir.path().join("round")).unwrap();
        let loop_error = write_atomically(&dir.path().join("round/f"), "x").unwrap_err();
        assert_eq!(loop_error.raw_os_error(), Some(Errno::ELOOP as i32));
    }

    #[test]
    #[ignore = "needs root: tests/run"]
    fn untrusted_files_and_fifos_are_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("f");
        fs::write(&file, "text").unwrap();
        lchown(&file, OTHER_USER, None).unwrap();
        assert_eq!(read(&file, false).unwrap(), "text");
        assert!(read(&file, true).unwrap_err().to_string().starts_with("belongs to user 4711"));
        let pipe = dir.path().join("pipe");
        nix::unistd::mkfifo(&pipe, FILE_MODE).unwrap();
        assert_eq!(read(&pipe, false).unwrap_err().to_string(), "is not a regular file");
        remove(&pipe).unwrap();
        remove(&pipe).unwrap();
        remove(&dir.path().join("none/pipe")).unwrap();
    }
}
