//! Debian machines: a root directory made by `debootstrap`, and the machine that `systemd-nspawn` boots from it, with
//! systemd, users and a journal of its own. A namespace of the test is its network, and ends what runs on it.

use std::fs::File;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use nix::fcntl::{Flock, FlockArg};
use tempfile::TempDir;

use crate::command::{self, Output};
use crate::ns::Namespace;
use crate::process::Process;
use crate::programs;
use crate::wait::wait_for;

/// The release that the machines run, unless `WEFT_DEBIAN` names another.
const RELEASE: &str = "bookworm";
/// What the smallest system lacks of a host.
const PACKAGES: &str = "systemd-sysv,dbus,iproute2,iptables,kmod,xz-utils";
/// Downloading and unpacking all of it on a slow day.
pub(crate) const DOWNLOAD_LIMIT: Duration = Duration::from_secs(900);
/// When a Debian is made anew.
const OLD: Duration = Duration::from_secs(24 * 3600);
const BOOT_LIMIT: Duration = Duration::from_secs(120);

/// The disk of a machine.
#[derive(Debug)]
pub struct Root {
    dir: TempDir,
}

/// A machine that runs.
#[derive(Debug)]
pub struct Machine {
    nspawn: Process,
    init: String,
    // Goes last: its processes must have ended.
    _group: ControlGroup,
}

/// A control group of the machine's own, or every machine's systemd would take the others' services for its.
#[derive(Debug)]
struct ControlGroup(PathBuf);

impl ControlGroup {
    fn new(root: &Root) -> Result<Self> {
        let all = ["/sys/fs/cgroup/unified", "/sys/fs/cgroup"].map(Path::new);
        let all = all.iter().find(|dir| dir.join("cgroup.procs").exists()).context("control groups")?;
        let group = Self(all.join(root.dir.path().file_name().unwrap_or_default()));
        std::fs::create_dir(&group.0).with_context(|| format!("{}", group.0.display()))?;
        Ok(group)
    }
}

impl Drop for ControlGroup {
    fn drop(&mut self) {
        // The machine goes on without systemd-nspawn.
        let _ = std::fs::write(self.0.join("cgroup.kill"), "1");
        let mut remove = Command::new("find");
        remove.arg(&self.0).args(["-depth", "-type", "d", "-exec", "rmdir", "{}", "+"]);
        let _ = wait_for("the end of a machine", BOOT_LIMIT, || {
            command::run(&mut remove)?.ok()?;
            Ok(())
        });
    }
}

impl Root {
    /// A fresh Debian. It is downloaded once a day.
    ///
    /// # Errors
    /// When `debootstrap` fails, or the disk is full.
    pub fn new() -> Result<Self> {
        static FIRST: OnceLock<Result<PathBuf, String>> = OnceLock::new();
        let first = FIRST.get_or_init(|| debian().map_err(|error| format!("{error:#}")));
        copy(first.as_ref().map_err(|error| anyhow!("{error}"))?)
    }

    /// Another disk with the same files, for a machine that is turned off.
    ///
    /// # Errors
    /// When the disk is full.
    pub fn copy(&self) -> Result<Self> {
        copy(self.dir.path())
    }

    /// The file that the machine knows as `path`.
    pub fn file(&self, path: &str) -> PathBuf {
        self.dir.path().join(path.trim_start_matches('/'))
    }

    /// Runs a shell script on the disk, as root, without booting.
    ///
    /// # Errors
    /// When it cannot be started or does not end.
    pub fn run(&self, script: &str) -> Result<Output> {
        self.run_within(command::DEFAULT_LIMIT, script)
    }

    /// Installs Debian packages.
    ///
    /// # Errors
    /// When `apt-get` fails.
    pub fn install(&self, packages: &str) -> Result<()> {
        let script = format!("apt-get install -y --no-install-recommends {packages}");
        self.run_within(DOWNLOAD_LIMIT, &script)?.ok()?;
        Ok(())
    }

    pub(crate) fn run_within(&self, limit: Duration, script: &str) -> Result<Output> {
        let mut nspawn = Command::new(programs::tool("systemd-nspawn")?);
        nspawn.args(["--quiet", "--register=no", "--keep-unit", "--pipe", "--as-pid2", "--directory"]);
        nspawn.arg(self.dir.path()).args([
            "--setenv=DEBIAN_FRONTEND=noninteractive",
            "/bin/sh",
            "-ec",
            script,
        ]);
        command::run_with(&mut nspawn, b"", limit)
    }

    /// Boots the machine in `network`.
    ///
    /// # Errors
    /// When it has not come up in time, with what its console shows.
    pub fn boot(&self, network: &Namespace) -> Result<Machine> {
        let group = ControlGroup::new(self)?;
        let mut nspawn = Command::new("sh");
        nspawn.args(["-c", "echo $$ >\"$0/cgroup.procs\" && exec \"$@\""]).arg(&group.0);
        nspawn.arg(programs::tool("systemd-nspawn")?);
        // One hierarchy of control groups, as on every Debian since 11.
        nspawn.env("SYSTEMD_NSPAWN_UNIFIED_HIERARCHY", "1");
        // /proc/sys/net, as on a host.
        nspawn.env("SYSTEMD_NSPAWN_API_VFS_WRITABLE", "network");
        nspawn.args(["--quiet", "--register=no", "--keep-unit", "--console=pipe", "--capability=all"]);
        // For the data path of overlayd, which has a BPF program, and for Docker.
        nspawn.args([
            "--bind=/dev/net/tun",
            "--system-call-filter=bpf add_key keyctl",
            "--boot",
            "--directory",
        ]);
        nspawn.arg(self.dir.path()).arg(format!("--network-namespace-path={}", network.path().display()));
        let console = self.dir.path().join("console.log");
        let mut nspawn = Process::spawn("systemd-nspawn", nspawn, &console)?;
        let children = format!("/proc/{0}/task/{0}/children", nspawn.pid());
        let init = nspawn.wait_until("systemd in the machine", BOOT_LIMIT, |_| {
            let children = std::fs::read_to_string(&children)?;
            // The first child only prepares the machine.
            let is_systemd = |pid: &&str| {
                std::fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name == "systemd\n")
            };
            children.split_whitespace().find(is_systemd).map(str::to_owned).context("not yet")
        })?;
        let machine = Machine { nspawn, init, _group: group };
        // Services may still be waiting, for the store for example.
        wait_for("the machine to let users in", BOOT_LIMIT, || {
            machine.run("systemctl is-active systemd-user-sessions")?.ok()?;
            Ok(())
        })?;
        // On a host udev lets every user open it, and the kernel decides who may do what with it.
        machine.run("umount /dev/net/tun; rm /dev/net/tun; mknod -m 666 /dev/net/tun c 10 200")?.ok()?;
        Ok(machine)
    }
}

impl Drop for Root {
    fn drop(&mut self) {
        // systemd-nspawn does not dare to remove this where /run is on a disk.
        let name = self.dir.path().file_name().unwrap_or_default();
        std::fs::remove_dir(Path::new("/run/systemd/nspawn/propagate").join(name)).ok();
        // It leaves its lock beside the directory.
        let lock = format!(".#{}.lck", name.display());
        std::fs::remove_file(self.dir.path().with_file_name(lock)).ok();
    }
}

impl Machine {
    /// Runs a shell script as root.
    ///
    /// # Errors
    /// When it cannot be started or does not end.
    pub fn run(&self, script: &str) -> Result<Output> {
        let mut nsenter = Command::new(programs::tool("nsenter")?);
        nsenter.args(["--all", "--target", &self.init, "--", "/usr/bin/env", "-i"]);
        nsenter.args(["PATH=/usr/sbin:/usr/bin:/sbin:/bin", "HOME=/root", "/bin/sh", "-ec", script]);
        command::run(&mut nsenter)
    }

    /// Turns the machine off, as an operator does.
    ///
    /// # Errors
    /// When it does not end in time.
    pub fn power_off(mut self) -> Result<()> {
        self.run("systemctl --no-block poweroff")?.ok()?;
        self.nspawn.wait_exit(BOOT_LIMIT)?;
        Ok(())
    }
}

fn copy(from: &Path) -> Result<Root> {
    // The machine's name, too. `tests/sweep` removes what is left when this process has ended.
    let dir =
        tempfile::Builder::new().prefix(&format!("weft-disk-{}-weft-t", std::process::id())).tempdir()?;
    let mut copy = Command::new("cp");
    command::run(copy.args(["-a", "--reflink=auto"]).arg(from.join(".")).arg(dir.path()))?.ok()?;
    Ok(Root { dir })
}

/// The directory with the Debian that disks are copies of. It stays for the next test program.
fn debian() -> Result<PathBuf> {
    programs::require_root()?;
    let release = std::env::var("WEFT_DEBIAN");
    let release = release.as_deref().unwrap_or(RELEASE);
    let dir = programs::target_dir()?.join("debian");
    std::fs::create_dir_all(&dir)?;
    let lock = File::create(dir.join(format!("{release}.lock")))?;
    let _lock = Flock::lock(lock, FlockArg::LockExclusive).map_err(|(_, error)| error)?;
    let place = dir.join(release);
    let made = std::fs::metadata(dir.join(format!("{release}.made"))).and_then(|file| file.modified());
    // Its list of packages names files that the archive may have replaced since.
    if place.exists() && made.is_ok_and(|at| at.elapsed().is_ok_and(|age| age < OLD)) {
        return Ok(place);
    }
    let made = dir.join(format!("{release}.made"));
    for remove in [std::fs::remove_file(&made), std::fs::remove_dir_all(&place)] {
        // Neither is there the first time.
        remove.or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })?;
    }
    debootstrap(release, &place)?;
    File::create(made)?;
    Ok(place)
}

fn debootstrap(release: &str, place: &Path) -> Result<()> {
    let mut debootstrap = Command::new(programs::tool("debootstrap")?);
    debootstrap.args(["--variant=minbase", &format!("--include={PACKAGES}"), release]);
    let out = command::run_with(debootstrap.arg(place), b"", DOWNLOAD_LIMIT)?;
    out.ok().context("a Debian to install the package on")?;
    // No disk of a test outlives the machine that it is on.
    std::fs::write(place.join("etc/dpkg/dpkg.cfg.d/quick"), "force-unsafe-io\n")?;
    Ok(())
}

/// The Debian package and the tarball that `packaging/package` makes of the programs that are tested, in `out`.
///
/// # Errors
/// When it fails.
pub fn package(out: &Path) -> Result<(PathBuf, PathBuf)> {
    let store = programs::ours("store")?;
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../packaging/package");
    let mut package = Command::new(script);
    package.arg(store.parent().context("directory of the programs")?).arg(out);
    // Small files are not what is tested.
    package.env("DPKG_DEB_COMPRESSOR_LEVEL", "0").env("XZ_OPT", "-0");
    let done = command::run_with(&mut package, b"", Duration::from_secs(600))?;
    let names: Vec<PathBuf> = done.ok()?.lines().map(PathBuf::from).collect();
    let [deb, tarball] = &names[..] else { anyhow::bail!("packaging/package prints two names: {done}") };
    Ok((deb.clone(), tarball.clone()))
}
