//! Locates the artifacts that `tests/tools/prepare` builds once for all tests: Debian root file systems, a
//! kernel, clients from `PyPI`, and the package.

use std::ffi::OsStr;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};

use crate::wait::LONG;
use crate::{command, programs};

/// Returns the output directory of the recipe `name`, and builds it if it is missing. Tests must not modify
/// it.
///
/// # Errors
/// Fails if it cannot be built.
pub fn directory(name: &str) -> Result<PathBuf> {
    run(prepare()?.arg(name))
}

/// Returns a Python interpreter with the packages of the recipe `python-NAME`.
///
/// # Errors
/// Fails if they cannot be installed.
pub fn python(name: &str) -> Result<PathBuf> {
    Ok(directory(&format!("python-{name}"))?.join("bin/python"))
}

/// The files that `packaging/package` builds from the binaries under test.
#[derive(Debug)]
pub struct Package {
    pub deb: PathBuf,
    pub rpm: PathBuf,
    pub tarball: PathBuf,
}

/// Returns the Debian package, the rpm and the tarball, and builds them if necessary.
///
/// # Errors
/// Fails if they cannot be built.
pub fn package() -> Result<Package> {
    let dir = run(prepare()?.arg("package").env(programs::BIN_DIR_VARIABLE, programs::directory()?))?;
    let file = |extension: &str| -> Result<PathBuf> {
        let mut files = std::fs::read_dir(&dir)?.flatten().map(|entry| entry.path());
        files
            .find(|file| file.extension().is_some_and(|found| found == extension))
            .with_context(|| format!("no .{extension} in {}", dir.display()))
    };
    Ok(Package { deb: file("deb")?, rpm: file("rpm")?, tarball: file("xz")? })
}

/// Builds a command that has network access. It runs outside the network namespace in which
/// `tests/tools/isolated` has put the test.
///
/// # Errors
/// Fails if `nsenter` is missing.
pub fn online(program: impl AsRef<OsStr>) -> Result<Command> {
    let Some(outside) = std::env::var_os("WEFT_OUTSIDE") else { return Ok(Command::new(program)) };
    let mut nsenter = Command::new(programs::tool("nsenter")?);
    // Enter the mount namespace too, because /etc/resolv.conf is often a symlink into /run.
    nsenter.args(["--net", "--mount", "--target"]).arg(outside).arg("--").arg(program);
    Ok(nsenter)
}

fn prepare() -> Result<Command> {
    let mut prepare = online(concat!(env!("CARGO_MANIFEST_DIR"), "/tools/prepare"))?;
    prepare.env("CARGO_TARGET_DIR", programs::target_dir()?);
    Ok(prepare)
}

fn run(prepare: &mut Command) -> Result<PathBuf> {
    Ok(command::run_with(prepare, b"", LONG)?.ok()?.trim_end().into())
}
