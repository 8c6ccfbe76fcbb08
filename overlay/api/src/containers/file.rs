//! The file with this host's [`List`], which counts only while its writer lives.
//!
//! The writer replaces the whole file, and holds a write lock on the one that is in place. The kernel ends the lock with the
//! process, however that ends. Only who may write the file can take such a lock, and readers take none.

use std::fs::{self, File, Permissions};
use std::io::{self, Read as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use weft_common::file::{Writers, replace};

use super::{InvalidList, List, MOST_BYTES, UNIT};

/// The file beside the list that withdraws all its containers, because the host is about to stop them.
pub fn leaving_file(list: &Path) -> PathBuf {
    list.with_extension("leaving")
}

/// Why there is no list to believe.
#[derive(Debug, thiserror::Error)]
pub enum NoList {
    #[error("{UNIT} does not run")]
    NoWriter,
    #[error("the list of containers cannot be read: {0}")]
    Unreadable(#[from] io::Error),
    #[error("the list of containers is ignored: {0}")]
    Invalid(#[from] InvalidList),
}

/// Keeps a list in its file. When it is dropped, the list no longer counts.
#[derive(Debug)]
pub struct Writer {
    path: PathBuf,
    _locked: Option<File>,
}

impl Writer {
    /// Makes the file's directory if there is none.
    ///
    /// # Errors
    /// When another writer lives, or the system refuses.
    pub fn new(path: &Path) -> io::Result<Self> {
        if let Some(directory) = path.parent() {
            fs::create_dir_all(directory)?;
        }
        if open_if_written(path)?.is_some() {
            return Err(io::Error::other("another process keeps this list"));
        }
        Ok(Self { path: path.to_owned(), _locked: None })
    }

    /// Replaces the list. A reader sees the old one or the new one.
    ///
    /// # Errors
    /// When the system refuses. The old list is then still in place.
    pub fn write(&mut self, list: &List) -> io::Result<()> {
        // Nobody else can open it before it is locked, and so keep the lock from us.
        let file = replace(&self.path, list.to_json().as_bytes(), Writers::One, 0o600, |file| {
            fcntl(file, FcntlArg::F_OFD_SETLK(&whole_file(libc::F_WRLCK)))?;
            file.set_permissions(Permissions::from_mode(0o644))
        })?;
        *self = Self { path: self.path.clone(), _locked: Some(file) };
        Ok(())
    }
}

/// Follows the list in a file.
#[derive(Debug)]
pub struct Follower {
    path: PathBuf,
    /// The file that was read last. Its writer unlocks it when it has put another in its place.
    last: Option<File>,
}

impl Follower {
    pub fn new(path: &Path) -> Self {
        Self { path: path.to_owned(), last: None }
    }

    /// The list, or None if it is still the one that the last call returned. That takes one system call.
    ///
    /// # Errors
    /// For as long as there is no list to believe.
    pub fn poll(&mut self) -> Result<Option<List>, NoList> {
        if self.last.as_ref().is_some_and(|last| is_locked(last).unwrap_or(false)) {
            return Ok(None);
        }
        self.last = None;
        let file = open_if_written(&self.path)?.ok_or(NoList::NoWriter)?;
        let mut json = Vec::new();
        (&file).take(MOST_BYTES as u64 + 1).read_to_end(&mut json)?;
        let list = List::parse(&json)?;
        self.last = Some(file);
        Ok(Some(list))
    }
}

/// The file at the path, if its writer lives.
fn open_if_written(path: &Path) -> io::Result<Option<File>> {
    loop {
        // Opening a pipe would wait for somebody to write to it.
        let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
        let file = match File::options().read(true).custom_flags(flags).open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            opened => opened?,
        };
        if is_locked(&file)? {
            return Ok(Some(file));
        }
        // Otherwise it was replaced just now.
        if file.metadata()?.nlink() > 0 {
            return Ok(None);
        }
    }
}

fn is_locked(file: &File) -> io::Result<bool> {
    let mut lock = whole_file(libc::F_RDLCK);
    fcntl(file, FcntlArg::F_OFD_GETLK(&mut lock))?;
    Ok(i32::from(lock.l_type) != libc::F_UNLCK)
}

fn whole_file(kind: i32) -> libc::flock {
    let l_type = kind.try_into().expect("the kinds of locks are small numbers");
    libc::flock { l_type, l_whence: 0, l_start: 0, l_len: 0, l_pid: 0 }
}
