//! The supervisor of `cli demo`, which is the process that the user starts. It locates the binaries, starts
//! the inner process that runs the cluster, handles signals, and finally removes the files and checks for
//! leftovers.

#![expect(clippy::disallowed_methods, reason = "this I/O module reads the clock")]

use std::collections::BTreeSet;
use std::env;
use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixStream as StdUnixStream;
use std::path::{Path, PathBuf};
use std::process::{ExitCode, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::process::{Child, Command};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::timeout;

use super::keep::{self, KeptDemo};
use super::leftovers;
use super::messages::{FromInner, ToInner, decode, encode};
use super::network::namespace::NamespaceRef;
use super::plan::{Datapath, DemoPlan, PLAN_FILE, Paths};
use super::privilege::{self, Privilege};
use super::progress::DemoProgress;

/// How long the inner process may take to exit after [`ToInner::Stop`].
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the kernel may take to kill the last processes of the namespaces.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum length of the demo directory's path. A socket path is limited to 107 bytes (`unix(7)`), and
/// the demo's longest one must fit.
const MAX_WORK_DIR_BYTES: usize = 107 - "/host1/flannel/overlayd.sock".len();

/// Runs a demo from start to end.
///
/// # Errors
/// Fails if the demo cannot start, or leaves something behind.
pub(super) fn run(
    keep: bool,
    bin_dir: Option<PathBuf>,
    datapath: Option<Datapath>,
    encrypt: bool,
    verbose: bool,
) -> Result<ExitCode> {
    let progress = DemoProgress::new(verbose);
    let cli = env::current_exe().context("cannot find the path of this program")?;
    let bin_dir = match bin_dir {
        Some(dir) => dir.canonicalize().with_context(|| format!("--bin-dir {}", dir.display()))?,
        None => cli.parent().context("the path of this program has no directory")?.to_owned(),
    };
    let store = find_binary(&bin_dir, "store")?;
    let overlayd = find_binary(&bin_dir, "overlayd")?;
    let record = if keep { Some(keep::unused_record_path()?) } else { None };
    let privilege = privilege::enter()?;
    if privilege == Privilege::UserNamespace {
        progress.line("Not root: running inside a user namespace.");
    }
    // A single thread: after `privilege::enter` the kernel refuses a second one.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    // Install the signal handlers before creating anything that needs cleanup.
    let signals = {
        let _context = runtime.enter();
        ShutdownSignals::new()?
    };
    // The directory holds private keys and the stores' data.
    let private = fs::Permissions::from_mode(0o700);
    let work_dir = tempfile::Builder::new().prefix("weft-demo-").permissions(private).tempdir();
    let work_dir = work_dir.with_context(|| {
        format!("cannot create a directory in {} (set TMPDIR to use another one)", env::temp_dir().display())
    })?;
    ensure!(
        work_dir.path().as_os_str().len() <= MAX_WORK_DIR_BYTES,
        "the path {} is too long for sockets: set TMPDIR to a shorter one, such as /tmp",
        env::temp_dir().display()
    );
    let is_root = privilege::is_in_initial_user_namespace();
    // In a user namespace the kernel loads no BPF programs, and `rust` would need /dev/net/tun.
    let datapath = datapath.unwrap_or(if is_root { Datapath::Rust } else { Datapath::Auto });
    let plan = DemoPlan {
        work_dir: work_dir.path().to_owned(),
        store,
        overlayd,
        cli,
        datapath,
        encrypt,
        is_root,
        keep,
        verbose,
    };
    let plan_file = work_dir.path().join(PLAN_FILE);
    fs::write(&plan_file, serde_json::to_vec(&plan)?).with_context(|| format!("{}", plan_file.display()))?;
    let mut inner = InnerProcess {
        privilege,
        record,
        networks: Vec::new(),
        open_networks: Vec::new(),
        pid_namespace: None,
        measured: None,
    };
    let end = runtime.block_on(inner.supervise(&plan, &plan_file, signals, &progress));
    let code = finish(end, &inner, work_dir, &progress, keep)?;
    if let Some(line) = inner.measured.filter(|_| code == ExitCode::SUCCESS) {
        progress.line(&line);
    }
    Ok(code)
}

/// Returns the path of the binary `name` in `dir`, or fails if it is missing.
fn find_binary(dir: &Path, name: &str) -> Result<PathBuf> {
    let path = dir.join(name);
    ensure!(
        path.is_file(),
        "{}: the binary is missing: build it with `cargo build`, or pass the directory of `store` and \
         `overlayd` with --bin-dir",
        path.display()
    );
    Ok(path)
}

/// Why the supervisor no longer waits for the inner process.
#[derive(Debug)]
enum DemoEnd {
    /// The inner process has ended by itself.
    Exited(ExitStatus),
    /// The named signal has interrupted the demo.
    Interrupted(&'static str),
    /// With `--keep`, the inner process has detached and keeps running.
    KeptDemo(KeptDemo),
}

/// The supervisor's state for the inner process.
#[derive(Debug)]
struct InnerProcess {
    privilege: Privilege,
    /// The file in which to record a demo that stays up.
    record: Option<PathBuf>,
    networks: Vec<NamespaceRef>,
    /// Keeps the inode numbers of `networks` from being reused before the check for leftovers.
    open_networks: Vec<File>,
    pid_namespace: Option<u64>,
    /// The benchmark result, which is printed last.
    measured: Option<String>,
}

impl InnerProcess {
    /// Starts the inner process, and waits until it exits, is interrupted or detaches.
    async fn supervise(
        &mut self,
        plan: &DemoPlan,
        plan_file: &Path,
        mut signals: ShutdownSignals,
        progress: &DemoProgress,
    ) -> Result<DemoEnd> {
        let (ours, theirs) = StdUnixStream::pair()?;
        ours.set_nonblocking(true)?;
        let (read, mut write) = UnixStream::from_std(ours)?.into_split();
        let mut lines = BufReader::new(read).lines();
        let mut child = Command::new(&plan.cli)
            .args(["demo", "--stage"])
            .arg(plan_file)
            .stdin(Stdio::from(OwnedFd::from(theirs)))
            .spawn()
            .with_context(|| format!("cannot start {}", plan.cli.display()))?;
        let pid = child.id().context("the demo's inner process has no id")?;
        loop {
            tokio::select! {
                name = signals.next() => {
                    progress.line(&format!("\n{name}: taking everything down"));
                    stop(&mut child, &mut write).await?;
                    return Ok(DemoEnd::Interrupted(name));
                }
                message = next(&mut lines) => match message? {
                    Some(FromInner::Namespaces { networks, pid_namespace }) => {
                        self.open_networks = leftovers::hold_open(&networks, pid, &[]);
                        self.networks = networks;
                        self.pid_namespace = Some(pid_namespace);
                    }
                    Some(FromInner::Measured(line)) => self.measured = Some(line),
                    Some(FromInner::Up { containers }) => {
                        // Write the record before the inner process detaches, so that `--down` always finds
                        // it.
                        let kept = match self.keep(pid, plan, containers) {
                            Ok(kept) => kept,
                            Err(err) => {
                                stop(&mut child, &mut write).await?;
                                return Err(err);
                            }
                        };
                        write.write_all(&encode(&ToInner::Detach)?).await?;
                        match next(&mut lines).await? {
                            Some(FromInner::Detached) => return Ok(DemoEnd::KeptDemo(kept)),
                            other => {
                                keep::remove_record(&kept)?;
                                bail!("the demo's inner process did not stay up: it sent {other:?}");
                            }
                        }
                    }
                    Some(FromInner::Detached) => bail!("the demo's inner process detached without --keep"),
                    None => return Ok(DemoEnd::Exited(child.wait().await?)),
                },
            }
        }
    }

    fn keep(&self, pid: u32, plan: &DemoPlan, containers: Vec<Ipv4Addr>) -> Result<KeptDemo> {
        let record = self.record.as_ref().context("the demo's inner process stays up without --keep")?;
        keep::write_record(record, pid, plan, &self.networks, containers, self.privilege)
    }

    /// Returns the inode numbers of the namespaces that must be empty after the demo.
    fn namespaces(&self) -> BTreeSet<u64> {
        self.networks.iter().map(|network| network.inode).chain(self.pid_namespace).collect()
    }
}

async fn next(lines: &mut Lines<BufReader<OwnedReadHalf>>) -> Result<Option<FromInner>> {
    lines.next_line().await?.map(|line| decode(&line)).transpose()
}

/// Tells the inner process to stop; kills it if it does not.
async fn stop(child: &mut Child, write: &mut OwnedWriteHalf) -> Result<()> {
    // Fails only if the inner process has ended already.
    let _ = write.write_all(&encode(&ToInner::Stop)?).await;
    if timeout(STOP_TIMEOUT, child.wait()).await.is_err() {
        child.kill().await.context("cannot kill the demo's inner process")?;
    }
    Ok(())
}

/// Removes the directory unless `--keep` preserves it, checks for leftovers, and returns the exit code.
fn finish(
    end: Result<DemoEnd>,
    inner: &InnerProcess,
    work_dir: TempDir,
    progress: &DemoProgress,
    keep: bool,
) -> Result<ExitCode> {
    let end = match end {
        Ok(DemoEnd::KeptDemo(kept)) => {
            let _ = work_dir.keep();
            progress.line(&keep::instructions(&kept));
            return Ok(ExitCode::SUCCESS);
        }
        other => other,
    };
    let failed = match &end {
        Ok(DemoEnd::Exited(status)) => !status.success(),
        Ok(DemoEnd::Interrupted(_) | DemoEnd::KeptDemo(_)) => false,
        Err(_) => true,
    };
    let logs_stay = keep && failed;
    let path = work_dir.path().to_owned();
    if logs_stay {
        let path = work_dir.keep();
        progress.line(&format!(
            "The logs are in {}; remove {} when done.",
            Paths::new(&path).logs().display(),
            path.display()
        ));
    } else {
        work_dir.close().with_context(|| format!("{} cannot be removed", path.display()))?;
    }
    let left = wait_for_cleanup(&inner.namespaces(), if logs_stay { Path::new("") } else { &path });
    ensure!(left.is_empty(), "the demo has left behind: {}", left.join(", "));
    match end? {
        DemoEnd::Exited(status) if status.success() => {
            progress.line(&format!(
                "Done in {:.1} s. Nothing is left: no process, namespace, device or file.",
                progress.elapsed().as_secs_f64()
            ));
            Ok(ExitCode::SUCCESS)
        }
        DemoEnd::Exited(status) => {
            if status.code() != Some(1) {
                progress.line(&format!("The demo's inner process ended unexpectedly: {status}."));
            }
            Ok(ExitCode::FAILURE)
        }
        DemoEnd::Interrupted(name) => {
            progress.line("Nothing is left: no process, namespace, device or file.");
            // 128 plus the signal's number, as in a shell.
            Ok(ExitCode::from(match name {
                "SIGHUP" => 129,
                "SIGINT" => 130,
                _ => 143,
            }))
        }
        DemoEnd::KeptDemo(_) => Ok(ExitCode::SUCCESS),
    }
}

/// Waits for the leftovers to disappear, and returns those that remain after the timeout. The kernel needs a
/// moment to kill the other processes after PID 1 has exited.
fn wait_for_cleanup(namespaces: &BTreeSet<u64>, work_dir: &Path) -> Vec<String> {
    let deadline = Instant::now() + CLEANUP_TIMEOUT;
    loop {
        let left = leftovers::find(namespaces, work_dir);
        if left.is_empty() || Instant::now() >= deadline {
            return left;
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// The signals that end a demo.
struct ShutdownSignals {
    interrupt: Signal,
    terminate: Signal,
    hangup: Signal,
}

impl ShutdownSignals {
    fn new() -> Result<Self> {
        let listen = |kind| signal(kind).context("cannot listen for signals");
        Ok(Self {
            interrupt: listen(SignalKind::interrupt())?,
            terminate: listen(SignalKind::terminate())?,
            hangup: listen(SignalKind::hangup())?,
        })
    }

    async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.interrupt.recv() => "SIGINT",
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.hangup.recv() => "SIGHUP",
        }
    }
}
