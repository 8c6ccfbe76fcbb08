//! Locates the binaries that tests run: ours in the running test's target directory, and system tools on the
//! `PATH`.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use anyhow::{Context, Result, anyhow, bail};

use crate::command;
use crate::wait::LONG;

/// The system tools that the tests use, each with its Debian 12 package.
const PACKAGES: &[(&str, &str)] = &[
    ("busybox", "busybox-static"),
    ("bridge", "iproute2"),
    ("cargo", "cargo (or https://rustup.rs)"),
    ("curl", "curl"),
    ("debootstrap", "debootstrap"),
    ("dnsmasq", "dnsmasq-base"),
    ("docker", "docker.io"),
    ("dockerd", "docker.io"),
    ("etcd", "etcd-server"),
    ("etcdctl", "etcd-client"),
    ("ethtool", "ethtool"),
    ("faketime", "faketime"),
    ("fsfreeze", "util-linux"),
    ("ip", "iproute2"),
    ("iperf3", "iperf3"),
    ("iptables", "iptables"),
    ("iptables-restore", "iptables"),
    ("iptables-save", "iptables"),
    ("mkfs.ext4", "e2fsprogs"),
    ("musl-gcc", "musl-tools"),
    ("nft", "nftables"),
    ("nsenter", "util-linux"),
    ("openssl", "openssl"),
    ("ping", "iputils-ping"),
    ("prlimit", "util-linux"),
    ("python3", "python3-venv"),
    ("qemu-system-x86_64", "qemu-system-x86"),
    ("rsync", "rsync"),
    ("ss", "iproute2"),
    ("ssh-keygen", "openssh-client"),
    ("strace", "strace"),
    ("systemd-analyze", "systemd"),
    ("systemd-nspawn", "systemd-container"),
    ("tcpdump", "tcpdump"),
    ("unshare", "util-linux"),
];

/// The environment variable that names a directory of prebuilt binaries. If it is set, nothing is built.
pub const BIN_DIR_VARIABLE: &str = "WEFT_BIN_DIR";

/// Returns the path of a system tool.
///
/// # Errors
/// Fails if it is not installed. The error names the package to install.
pub fn tool(name: &str) -> Result<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    // A user's PATH may omit the sbin directories.
    let directories = std::env::split_paths(&path).chain(["/usr/sbin", "/sbin"].map(PathBuf::from));
    for directory in directories {
        let candidate = directory.join(name);
        if candidate.is_file() {
            return Ok(candidate);
        }
    }
    match PACKAGES.iter().find(|(program, _)| *program == name) {
        Some((_, package)) => {
            bail!("`{name}` is not installed: run `apt-get install {package}`, or `tests/run`")
        }
        None => bail!("`{name}` is not installed"),
    }
}

/// Checks that the test may create namespaces and devices.
///
/// # Errors
/// Fails if the effective user is not root.
pub fn require_root() -> Result<()> {
    if nix::unistd::geteuid().is_root() {
        return Ok(());
    }
    bail!("this test creates network namespaces and devices and must run as root: run `sudo tests/run`")
}

/// Returns the path of one of our binaries (`store`, `overlayd`, `cli`), and builds it if it is out of date.
///
/// # Errors
/// Fails if the build fails, or `WEFT_BIN_DIR` does not hold the program.
pub fn ours(name: &str) -> Result<PathBuf> {
    let dir = directory()?;
    let path = dir.join(name);
    if !path.is_file() {
        bail!("the binary `{name}` is not in {}: run `cargo build`", dir.display());
    }
    Ok(path)
}

/// Returns the directory of our binaries, and builds them if they are out of date.
///
/// # Errors
/// Fails if the build fails.
pub fn directory() -> Result<&'static Path> {
    static DIR: OnceLock<Result<PathBuf, String>> = OnceLock::new();
    DIR.get_or_init(|| bin_dir().map_err(|e| format!("{e:#}"))).as_deref().map_err(|e| anyhow!("{e}"))
}

/// The target directory that holds the running test.
///
/// # Errors
/// Fails if the running test was not built by cargo.
pub fn target_dir() -> Result<PathBuf> {
    Ok(profile_dir()?.parent().context("target directory")?.to_owned())
}

/// Returns `WEFT_BIN_DIR` if it is set. Otherwise builds the binaries, and returns this profile's target
/// directory.
fn bin_dir() -> Result<PathBuf> {
    if let Some(dir) = std::env::var_os(BIN_DIR_VARIABLE) {
        return Ok(PathBuf::from(dir));
    }
    let dir = profile_dir()?;
    build(&dir)?;
    Ok(dir)
}

/// Returns cargo's output directory for the running test's profile.
fn profile_dir() -> Result<PathBuf> {
    let exe = std::env::current_exe().context("path of the running test")?;
    // Cargo writes a test to `PROFILE/build/PACKAGE/HASH/out/NAME`.
    let build = exe.ancestors().nth(4).filter(|directory| directory.ends_with("build"));
    let dir = build.and_then(Path::parent);
    Ok(dir.with_context(|| format!("{} is not in a target directory of cargo", exe.display()))?.to_owned())
}

/// Builds the binaries. `cargo test` does not, and stale binaries would give misleading results.
fn build(dir: &Path) -> Result<()> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).context("workspace root")?;
    let mut cargo =
        Command::new(std::env::var_os("CARGO").map_or_else(|| PathBuf::from("cargo"), PathBuf::from));
    cargo.current_dir(root).args(["build", "--quiet", "--bins"]);
    match dir.file_name().and_then(|n| n.to_str()) {
        Some("debug") => cargo.args(["--profile", "dev"]),
        Some(profile) => cargo.args(["--profile", profile]),
        None => bail!("{}: not a cargo target directory", dir.display()),
    };
    cargo.arg("--target-dir").arg(target_dir()?);
    // A first optimized build takes 20 minutes.
    let out = command::run_with(&mut cargo, b"", 2 * LONG)?;
    out.ok().context("building our binaries")?;
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]
    use super::*;

    #[test]
    fn a_missing_program_names_its_package_or_itself() {
        assert!(tool("sh").is_ok());
        assert_eq!(tool("no-such-tool").unwrap_err().to_string(), "`no-such-tool` is not installed");
    }
}
