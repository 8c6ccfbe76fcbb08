//! `cli demo --keep` and `--down`. With `--keep`, this module writes a record of the running demo to a file,
//! registers its namespaces for `ip netns`, and prints commands to explore it. `--down` reads the record and
//! tears the demo down.

#![expect(clippy::disallowed_methods, reason = "this I/O module reads the clock")]

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::net::Ipv4Addr;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use cli_common::output::shell_word;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, geteuid};
use serde::{Deserialize, Serialize};
use weft_common::file::remove_if_exists;

use super::cluster::command_lines::{shell_line, store_options};
use super::leftovers;
use super::network::namespace::NamespaceRef;
use super::plan::{DemoPlan, Paths};
use super::privilege::Privilege;
use super::progress::DemoProgress;

/// The directory in which `ip netns` looks for named namespaces.
const NETNS_DIR: &str = "/run/netns";
/// How long the inner process may take to stop its daemons and exit.
const DOWN_TIMEOUT: Duration = Duration::from_secs(20);

/// The record of a demo that stays up.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct KeptDemo {
    /// The ID of the inner process, which owns the namespaces and runs the daemons.
    pid: u32,
    /// The inner process's start time in clock ticks since boot, which detects PID reuse.
    start_ticks: u64,
    work_dir: PathBuf,
    /// The path of the `cli` binary, for the printed commands.
    cli: PathBuf,
    networks: Vec<NamespaceRef>,
    /// The containers' addresses, in the order of the hosts.
    containers: Vec<Ipv4Addr>,
    /// The namespaces' mount points in [`NETNS_DIR`]. Empty without root.
    names: Vec<PathBuf>,
    user_namespace: bool,
    /// The file this record is in.
    #[serde(skip)]
    file: PathBuf,
}

/// Returns the path of the record. There is one per user, so each user can keep only one demo running.
fn record_path() -> PathBuf {
    if geteuid().is_root() {
        return PathBuf::from("/run/weft-demo.json");
    }
    match std::env::var_os("XDG_RUNTIME_DIR").map(PathBuf::from) {
        Some(dir) if dir.is_dir() => dir.join("weft-demo.json"),
        _ => std::env::temp_dir().join(format!("weft-demo-{}.json", geteuid())),
    }
}

/// Checks that no other demo of this user stays up; returns the file in which to record this one. Must be
/// called before [`super::privilege::enter`], after which the process may look like another user's.
///
/// # Errors
/// Fails if another demo is up, or its record was not removed.
pub(super) fn unused_record_path() -> Result<PathBuf> {
    let path = record_path();
    ensure!(
        !path.exists(),
        "a demo is still up ({}): take it down first with `cli demo --down`",
        path.display()
    );
    Ok(path)
}

/// Records in `file` that the inner process `pid` stays up and, as root, names its networks for `ip netns`.
///
/// # Errors
/// The record or a namespace's mount point cannot be created. Neither is left behind.
pub(super) fn write_record(
    file: &Path,
    pid: u32,
    plan: &DemoPlan,
    networks: &[NamespaceRef],
    containers: Vec<Ipv4Addr>,
    privilege: Privilege,
) -> Result<KeptDemo> {
    let user_namespace = privilege == Privilege::UserNamespace;
    let start_ticks = start_ticks(pid).context("the demo's inner process has exited")?;
    let names = if user_namespace {
        Vec::new()
    } else {
        networks.iter().map(|network| netns_path(&network.name)).collect()
    };
    let kept = KeptDemo {
        pid,
        start_ticks,
        work_dir: plan.work_dir.clone(),
        cli: plan.cli.clone(),
        networks: networks.to_vec(),
        containers,
        names,
        user_namespace,
        file: file.to_owned(),
    };
    let mut output =
        OpenOptions::new().write(true).create_new(true).mode(0o600).open(file).with_context(|| {
            format!("{}: cannot write the file that tells `cli demo --down` what is up", file.display())
        })?;
    output.write_all(&serde_json::to_vec_pretty(&kept)?)?;
    if let Err(err) = mount_namespaces(&kept) {
        remove_record(&kept)?;
        return Err(err);
    }
    Ok(kept)
}

/// Removes the namespaces' mount points and the record.
///
/// # Errors
/// Lists the files that could not be removed. All others are still removed.
pub(super) fn remove_record(kept: &KeptDemo) -> Result<()> {
    let mut problems = Vec::new();
    for name in &kept.names {
        problems.extend(remove_netns_mount(name));
    }
    problems.extend(remove(&kept.file));
    ensure!(problems.is_empty(), "{}", problems.join("\n"));
    Ok(())
}

/// Unmounts and removes a named namespace. Returns an error message on failure.
fn remove_netns_mount(name: &Path) -> Option<String> {
    // Fails if nothing is mounted there, which does not matter: the file has to go.
    let _ = umount2(name, MntFlags::MNT_DETACH);
    remove(name)
}

/// Removes a file if it exists. Returns an error message on failure.
fn remove(file: &Path) -> Option<String> {
    remove_if_exists(file).err().map(|err| format!("{}: {err}", file.display()))
}

/// Returns the mount point under which `ip netns` finds a namespace.
fn netns_path(network: &str) -> PathBuf {
    Path::new(NETNS_DIR).join(format!("weft-demo-{network}"))
}

/// Names the namespaces as `ip netns` does, by bind-mounting each on an empty file.
fn mount_namespaces(kept: &KeptDemo) -> Result<()> {
    if kept.names.is_empty() {
        return Ok(());
    }
    DirBuilder::new().recursive(true).mode(0o755).create(NETNS_DIR).context(NETNS_DIR)?;
    for (name, network) in kept.names.iter().zip(&kept.networks) {
        // No record existed, so an existing mount point is left over from a demo whose record was deleted.
        if let Some(why) = remove_netns_mount(name) {
            bail!("{why}");
        }
        File::create_new(name).with_context(|| format!("{}", name.display()))?;
        let source = network.path_in(kept.pid);
        mount(Some(&source), name, None::<&str>, MsFlags::MS_BIND, None::<&str>)
            .with_context(|| format!("{}: cannot mount the namespace", name.display()))?;
    }
    Ok(())
}

/// Returns the commands with which the user can explore the running demo and take it down.
pub(super) fn instructions(kept: &KeptDemo) -> String {
    let paths = Paths::new(&kept.work_dir);
    let enter = |name: &str| {
        let fd = kept.networks.iter().find(|network| network.name == name).map_or(0, |network| network.fd);
        if kept.user_namespace {
            let proc = format!("/proc/{}", kept.pid);
            format!("nsenter --user={proc}/ns/user --preserve-credentials --net={proc}/fd/{fd}")
        } else {
            format!("ip netns exec weft-demo-{name}")
        }
    };
    let host = enter("host1");
    let container = enter("container1");
    let other = kept.containers.last().map_or_else(String::new, ToString::to_string);
    let store = shell_line(&store_options(&paths));
    format!(
        "\nThe cluster stays up: namespaces fabric, host1 to host3, container1 to container3 (process \
         {pid}).\n\
         Look around:\n  \
           {host} ip addr\n  \
           {host} ip route\n  \
           {container} ping {other}\n  \
           {host} {cli} health {store}\n  \
           {host} {cli} ping-mesh {store}\n  \
           less {logs}/*\n\
         Take it down:\n  \
           {cli} demo --down",
        cli = shell_word(&kept.cli.to_string_lossy()),
        pid = kept.pid,
        logs = shell_word(&paths.logs().to_string_lossy()),
    )
}

/// Takes down the demo that stays up.
///
/// # Errors
/// No demo is running, or a part of it cannot be removed.
pub(super) fn down() -> Result<ExitCode> {
    let progress = DemoProgress::new(false);
    let kept = read(&record_path())?;
    let _open_networks = leftovers::hold_open(&kept.networks, kept.pid, &kept.names);
    if is_alive(&kept) {
        terminate(&kept)?;
    } else {
        progress.line(&format!("Process {} had already exited.", kept.pid));
    }
    let mut problems = Vec::new();
    if let Err(err) = fs::remove_dir_all(&kept.work_dir)
        && err.kind() != io::ErrorKind::NotFound
    {
        problems.push(format!("{}: {err}", kept.work_dir.display()));
    }
    if let Err(err) = remove_record(&kept) {
        problems.push(format!("{err:#}"));
    }
    let networks: BTreeSet<u64> = kept.networks.iter().map(|network| network.inode).collect();
    problems.extend(leftovers::find(&networks, &kept.work_dir));
    ensure!(problems.is_empty(), "the demo has left behind:\n{}", problems.join("\n"));
    progress.line(&format!(
        "Down in {:.1} s. Nothing is left: no process, namespace, device or file.",
        progress.elapsed().as_secs_f64()
    ));
    Ok(ExitCode::SUCCESS)
}

fn read(path: &Path) -> Result<KeptDemo> {
    let file = match File::open(path) {
        Ok(file) => file,
        Err(err) if err.kind() == io::ErrorKind::NotFound => {
            bail!("no demo is up ({} does not exist); `cli demo --keep` leaves one up", path.display())
        }
        Err(err) => return Err(err).with_context(|| format!("{}", path.display())),
    };
    // Every user may be able to write to the directory, and a forged record would make this process kill and
    // remove what it names.
    ensure!(file.metadata()?.uid() == geteuid().as_raw(), "{} belongs to another user", path.display());
    let mut kept: KeptDemo = serde_json::from_reader(file).with_context(|| format!("{}", path.display()))?;
    path.clone_into(&mut kept.file);
    Ok(kept)
}

/// Sends SIGTERM to the inner process, and SIGKILL if it is still running after [`DOWN_TIMEOUT`].
fn terminate(kept: &KeptDemo) -> Result<()> {
    let pid = Pid::from_raw(i32::try_from(kept.pid).context("process id")?);
    for signal in [Signal::SIGTERM, Signal::SIGKILL] {
        kill(pid, signal).with_context(|| format!("{signal} to process {pid}"))?;
        let deadline = Instant::now() + DOWN_TIMEOUT;
        while Instant::now() < deadline {
            if !is_alive(kept) {
                return Ok(());
            }
            thread::sleep(Duration::from_millis(20));
        }
    }
    bail!("process {pid} is still running after SIGKILL")
}

fn is_alive(kept: &KeptDemo) -> bool {
    start_ticks(kept.pid) == Some(kept.start_ticks)
}

/// Returns a process's start time in clock ticks since boot, or `None` if it has exited.
fn start_ticks(pid: u32) -> Option<u64> {
    parse_stat(&fs::read_to_string(format!("/proc/{pid}/stat")).ok()?)
}

/// Parses the start time from `/proc/PID/stat` (proc(5), field 22). Returns `None` for a zombie (field 3).
fn parse_stat(text: &str) -> Option<u64> {
    // Field 2, the name in parentheses, may contain blanks and parentheses.
    let mut fields = text.rsplit_once(')')?.1.split_whitespace();
    let state = fields.next()?;
    if matches!(state, "Z" | "X") {
        return None;
    }
    fields.nth(18)?.parse().ok()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test may panic")]

    use super::*;

    fn stat(name: &str, state: &str) -> String {
        let rest: Vec<String> = (4..=52).map(|field| field.to_string()).collect();
        format!("77 ({name}) {state} {}\n", rest.join(" "))
    }

    #[test]
    fn the_start_time_is_field_22_whatever_the_name() {
        assert_eq!(parse_stat(&stat("cli", "S")), Some(22));
        assert_eq!(parse_stat(&stat("a) Z 9 (b", "S")), Some(22));
        assert_eq!(parse_stat(&stat("cli", "Z")), None);
        assert_eq!(parse_stat(""), None);
        assert!(start_ticks(std::process::id()).is_some());
    }

    fn network(name: &str, fd: i32) -> NamespaceRef {
        NamespaceRef { name: name.into(), fd, inode: 1 }
    }

    fn kept(user_namespace: bool) -> KeptDemo {
        KeptDemo {
            pid: 77,
            start_ticks: 1,
            work_dir: "/tmp/weft-demo-x".into(),
            cli: "/opt/weft/cli".into(),
            containers: vec![Ipv4Addr::new(172, 17, 9, 2), Ipv4Addr::new(172, 17, 71, 2)],
            networks: vec![network("host1", 9), network("container1", 11)],
            names: Vec::new(),
            user_namespace,
            file: PathBuf::new(),
        }
    }

    #[test]
    fn instructions_use_ip_netns_as_root_and_nsenter_otherwise() {
        let root = instructions(&kept(false));
        assert!(root.contains("ip netns exec weft-demo-host1 ip addr"), "{root}");
        assert!(root.contains("ip netns exec weft-demo-container1 ping 172.17.71.2"), "{root}");
        assert!(root.contains("/opt/weft/cli demo --down"), "{root}");
        let user = instructions(&kept(true));
        assert!(user.contains("--user=/proc/77/ns/user --preserve-credentials --net=/proc/77/fd/9 ip addr"));
        let blank = instructions(&KeptDemo { work_dir: "/tmp/a b".into(), ..kept(false) });
        assert!(blank.contains("'--ca-file=/tmp/a b/ssl/ca.pem'"), "{blank}");
        assert!(blank.contains("less '/tmp/a b/logs'/*"), "{blank}");
    }

    #[test]
    fn a_record_is_read_back_and_a_missing_one_is_explained() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("record.json");
        let mut written = kept(true);
        fs::write(&file, serde_json::to_vec(&written).unwrap()).unwrap();
        written.file.clone_from(&file);
        assert_eq!(read(&file).unwrap(), written);
        let missing = format!("{:#}", read(&dir.path().join("none")).unwrap_err());
        assert!(missing.contains("no demo is up"), "{missing}");
    }
}
