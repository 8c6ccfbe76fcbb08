//! The service manager's part, as systemd plays it for a unit with `Type=notify` and `FileDescriptorStoreMax=`: receives `sd_notify`
//! messages, keeps the files that come with them, and gives these to the daemon that it starts next.

use std::fmt::Write as _;
use std::io::IoSliceMut;
use std::net::Shutdown;
use std::os::fd::{AsFd as _, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixDatagram;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};

use anyhow::{Context, Result, ensure};
use nix::cmsg_space;
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg};

use crate::programs;
use crate::wait::{PATIENCE, wait_for};

/// The most files that come with one message.
const FILES: usize = 64;

/// Where the files that a daemon is to inherit are at first, out of the way of those that it opens itself.
const ASIDE: RawFd = 200;

/// A message of our own, behind those that have been sent before.
const MARK: &str = "X_MARK=1";

/// A socket whose path goes into a daemon's `NOTIFY_SOCKET`. A thread reads it all the time: senders wait for that.
#[derive(Debug)]
pub struct NotifySocket {
    socket: UnixDatagram,
    path: PathBuf,
    told: Arc<Told>,
    reader: Option<JoinHandle<()>>,
}

/// What the daemon has said, and given.
#[derive(Debug, Default)]
struct Told {
    is_ready: AtomicBool,
    /// How many of our own messages have been read.
    marks: AtomicU32,
    kept: Mutex<Vec<(String, OwnedFd)>>,
}

impl Told {
    fn kept(&self) -> MutexGuard<'_, Vec<(String, OwnedFd)>> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl NotifySocket {
    /// Binds the socket at `path`, which must not exist yet.
    ///
    /// # Errors
    /// When it cannot be bound.
    pub fn bind(path: &Path) -> Result<Self> {
        let socket = UnixDatagram::bind(path).with_context(|| format!("binding {}", path.display()))?;
        let told = Arc::new(Told::default());
        let reader = thread::spawn({
            let (socket, told) = (socket.try_clone()?, Arc::clone(&told));
            move || read(&socket, &told)
        });
        Ok(Self { socket, path: path.to_owned(), told, reader: Some(reader) })
    }

    /// What belongs into `NOTIFY_SOCKET`.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Succeeds once `READY=1` has arrived; for use as a probe of a wait.
    ///
    /// # Errors
    /// When it has not arrived yet.
    pub fn ready(&self) -> Result<()> {
        ensure!(self.told.is_ready.load(Ordering::Relaxed), "no READY=1 on NOTIFY_SOCKET yet");
        Ok(())
    }

    /// Waits until everything that a daemon has said is done.
    fn catch_up(&self) -> Result<()> {
        let before = self.told.marks.load(Ordering::Relaxed);
        UnixDatagram::unbound()?.send_to(MARK.as_bytes(), &self.path)?;
        wait_for("the messages of a daemon", PATIENCE, || {
            ensure!(self.told.marks.load(Ordering::Relaxed) != before);
            Ok(())
        })
    }

    /// The command with which to start the daemon, again or for the first time: it inherits what the one before has given.
    ///
    /// # Errors
    /// When there is no `bash`, or no file can be opened.
    pub fn service(&self, mut command: Command) -> Result<Command> {
        self.catch_up()?;
        self.told.is_ready.store(false, Ordering::Relaxed);
        command.env("NOTIFY_SOCKET", &self.path);
        let (mut names, mut files, mut moves) = (Vec::new(), Vec::new(), String::new());
        for (place, (name, file)) in self.told.kept().iter().enumerate() {
            let aside = fcntl(file, FcntlArg::F_DUPFD_CLOEXEC(ASIDE))?;
            let _ = write!(moves, "exec {}<&{aside} {aside}<&-; ", place + 3);
            // SAFETY: the kernel has just opened this file for this process, and nobody else knows its number.
            files.push(unsafe { OwnedFd::from_raw_fd(aside) });
            names.push(name.clone());
        }
        if files.is_empty() {
            return Ok(command);
        }
        // `$$` is the daemon's number as well: each program takes the place of the one before.
        let script = format!("{moves}export LISTEN_PID=$$; exec \"$@\"");
        let mut service = Command::new(programs::tool("bash")?);
        service.args(["-c", &script, "service"]).arg(command.get_program()).args(command.get_args());
        for (name, value) in command.get_envs() {
            match value {
                Some(value) => service.env(name, value),
                None => service.env_remove(name),
            };
        }
        service.env("LISTEN_FDS", files.len().to_string()).env("LISTEN_FDNAMES", names.join(":"));
        let inherit = move || {
            // Here, so that no other program of the tests inherits them.
            for file in &files {
                fcntl(file, FcntlArg::F_SETFD(FdFlag::empty()))?;
            }
            Ok(())
        };
        // SAFETY: between fork and exec this makes system calls only, and neither allocates nor takes a lock.
        unsafe { service.pre_exec(inherit) };
        Ok(service)
    }
}

/// Reads messages, and does with the files what they say. As systemd it keeps none that has an error, unless it is not to look.
fn read(socket: &UnixDatagram, told: &Told) {
    let mut buffer = [0_u8; 4096];
    loop {
        let mut files = cmsg_space!([RawFd; FILES]);
        let mut into = [IoSliceMut::new(&mut buffer)];
        let flags = MsgFlags::MSG_CMSG_CLOEXEC;
        let mut come = Vec::new();
        let length = match recvmsg::<()>(socket.as_raw_fd(), &mut into, Some(&mut files), flags) {
            Ok(message) => {
                for part in message.cmsgs().into_iter().flatten() {
                    if let ControlMessageOwned::ScmRights(files) = part {
                        // SAFETY: the kernel has just opened these files for this process, and nobody else knows them.
                        come.extend(files.into_iter().map(|file| unsafe { OwnedFd::from_raw_fd(file) }));
                    }
                }
                message.bytes
            }
            Err(Errno::EINTR) => continue,
            Err(_) => return,
        };
        // The socket was shut down.
        if length == 0 {
            return;
        }
        let text = String::from_utf8_lossy(&buffer[..length]);
        let says = |line: &str| text.lines().any(|said| said == line);
        if says("READY=1") {
            told.is_ready.store(true, Ordering::Relaxed);
        }
        told.marks.fetch_add(says(MARK).into(), Ordering::Relaxed);
        let name = text.lines().find_map(|line| line.strip_prefix("FDNAME=")).unwrap_or("stored");
        if says("FDSTOREREMOVE=1") {
            told.kept().retain(|(kept, _)| kept != name);
        }
        // Other files are closed.
        if says("FDSTORE=1") {
            come.retain(|file| says("FDPOLL=0") || !has_error(file.as_fd()));
            told.kept().extend(come.into_iter().map(|file| (name.to_owned(), file)));
        }
    }
}

fn has_error(file: BorrowedFd<'_>) -> bool {
    let mut asked = [PollFd::new(file, PollFlags::empty())];
    let _ = poll(&mut asked, PollTimeout::ZERO);
    asked[0].revents().is_some_and(|found| found.contains(PollFlags::POLLERR))
}

impl Drop for NotifySocket {
    fn drop(&mut self) {
        if self.socket.shutdown(Shutdown::Both).is_ok() {
            self.reader.take().map(JoinHandle::join);
        }
    }
}
