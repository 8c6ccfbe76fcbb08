//! The anonymous network namespaces of `cli demo`, which exist only as long as this process keeps them open.
//!
//! A short-lived thread creates a [`DemoNamespace`] with `unshare`; after that only an open file keeps the
//! namespace alive. It has no name under `/run/netns`, so nothing is left behind however the process exits.
//! Other short-lived threads enter it with `setns` to do work, so the calling thread never changes its
//! namespace. A socket or child process stays in the namespace in which it was created.
//!
//! Needs `CAP_SYS_ADMIN` in the current user namespace.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};
use std::os::unix::fs::MetadataExt;
use std::panic;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::thread;

use anyhow::{Context, Result};
use nix::sched::{CloneFlags, setns, unshare};
use rtnetlink::{Handle, LinkUnspec, new_connection};
use serde::{Deserialize, Serialize};

/// A network namespace that an open file keeps alive. The kernel removes it when the file is closed and no
/// process is left inside.
#[derive(Debug)]
pub(crate) struct DemoNamespace {
    name: String,
    file: File,
}

/// A reference with which another process can open a [`DemoNamespace`], as `/proc/PID/fd/FD` of the owning
/// process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NamespaceRef {
    /// The namespace's name in the demo, such as `host1`.
    pub(crate) name: String,
    /// The file descriptor that keeps the namespace open.
    pub(crate) fd: i32,
    /// The namespace's inode number, as `readlink /proc/PID/ns/net` shows it.
    pub(crate) inode: u64,
}

impl NamespaceRef {
    /// Returns the path of the namespace while the process `owner` keeps it open.
    pub(crate) fn path_in(&self, owner: u32) -> PathBuf {
        format!("/proc/{owner}/fd/{}", self.fd).into()
    }
}

impl DemoNamespace {
    /// Creates an empty network namespace whose loopback device is up. `name` is for messages only.
    ///
    /// # Errors
    /// Fails if the kernel does not allow it; the message names the namespace.
    pub(crate) fn new(name: &str) -> Result<Self> {
        let created = in_thread(|| -> io::Result<File> {
            unshare(CloneFlags::CLONE_NEWNET)?;
            File::open("/proc/thread-self/ns/net")
        });
        let file = created.with_context(|| format!("{name}: cannot create a network namespace"))?;
        let namespace = Self { name: name.to_owned(), file };
        namespace
            .netlink(async |handle| {
                Ok(handle.link().set(LinkUnspec::new_with_name("lo").up().build()).execute().await?)
            })
            .with_context(|| format!("{name}: cannot bring up the loopback device"))?;
        Ok(namespace)
    }

    /// The name given to [`DemoNamespace::new`].
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// The file descriptor that keeps the namespace open.
    pub(super) fn raw_fd(&self) -> RawFd {
        self.file.as_raw_fd()
    }

    /// Returns a reference with which other processes can find the namespace.
    ///
    /// # Errors
    /// Fails if its file cannot be read, which does not happen to an open one.
    pub(super) fn to_ref(&self) -> Result<NamespaceRef> {
        let metadata = self.file.metadata().with_context(|| format!("{}: cannot be read", self.name))?;
        Ok(NamespaceRef { name: self.name.clone(), fd: self.raw_fd(), inode: metadata.ino() })
    }

    /// Runs `work` on a thread inside the namespace and waits for it. A panic in `work` continues in the
    /// caller.
    ///
    /// # Errors
    /// Fails if the namespace cannot be entered.
    pub(crate) fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> Result<T> {
        in_thread(|| {
            setns(&self.file, CloneFlags::CLONE_NEWNET)?;
            Ok::<T, nix::Error>(work())
        })
        .with_context(|| format!("{}: cannot enter the network namespace", self.name))
    }

    /// Starts `command` inside the namespace.
    ///
    /// # Errors
    /// The program cannot be started. The message names the program and the namespace.
    pub(crate) fn spawn(&self, command: &mut Command) -> Result<Child> {
        let program = command.get_program().to_string_lossy().into_owned();
        self.run(|| command.spawn())?.with_context(|| format!("{}: cannot start {program}", self.name))
    }

    /// Runs `work` with a route-netlink connection of this namespace.
    ///
    /// # Errors
    /// `work` fails, the namespace cannot be entered, or netlink cannot be opened.
    pub(crate) fn netlink<T: Send>(&self, work: impl AsyncFnOnce(Handle) -> Result<T> + Send) -> Result<T> {
        self.run(|| {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            runtime.block_on(async {
                let (connection, handle, _) = new_connection().context("cannot open a netlink socket")?;
                let driver = tokio::spawn(connection);
                let result = work(handle).await;
                driver.abort();
                result
            })
        })?
    }

    /// Writes one of the namespace's own kernel settings, such as `net/ipv4/ip_forward`.
    ///
    /// # Errors
    /// Fails if `/proc/sys` is read-only here or the setting does not exist; the message names the file.
    pub(crate) fn sysctl(&self, key: &str, value: &str) -> Result<()> {
        let path = format!("/proc/sys/{key}");
        self.run(|| std::fs::write(&path, value))?
            .with_context(|| format!("{}: cannot write {value} to {path}", self.name))
    }
}

impl AsFd for DemoNamespace {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

/// Runs `work` on a new thread, which can change its own namespaces without changing those of other threads.
fn in_thread<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    thread::scope(|scope| match scope.spawn(work).join() {
        Ok(value) => value,
        Err(panic) => panic::resume_unwind(panic),
    })
}
