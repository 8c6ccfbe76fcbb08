//! What `tests/tools/prepare` makes once for all tests: Debian roots, a kernel, clients from `PyPI`, and the package.

use std::ffi::OsStr;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};

use crate::wait::LONG;
use crate::{command, programs};

/// The directory that the recipe `name` fills. It is made if it is missing. Tests must not change it.
///
/// # Errors
/// When it cannot be made.
pub fn directory(name: &str) -> Result<PathBuf> {
    run(prepare()?.arg(name))
}

/// A Python with the packages of the recipe `python-NAME`.
///
/// # Errors
/// When they cannot be installed.
pub fn python(name: &str) -> Result<PathBuf> {
    Ok(directory(&format!("python-{name}"))?.join("bin/python"))
}

/// What `packaging/package` makes of the programs that are tested.
#[derive(Debug)]
pub struct Package {
    pub deb: PathBuf,
    pub tarball: PathBuf,
}

/// The Debian package and the tarball.
///
/// # Errors
/// When they cannot be made.
pub fn package() -> Result<Package> {
    let dir = run(prepare()?.arg("package").env(programs::BIN_DIR_VARIABLE, programs::directory()?))?;
    let file = |extension: &str| -> Result<PathBuf> {
        let mut files = std::fs::read_dir(&dir)?.flatten().map(|entry| entry.path());
        files
            .find(|file| file.extension().is_some_and(|found| found == extension))
            .with_context(|| format!("no .{extension} in {}", dir.display()))
    };
    Ok(Package { deb: file("deb")?, tarball: file("xz")? })
}

/// A command that can download: it runs in the machine's network, which `tests/tools/isolated` has taken from the test.
///
/// # Errors
/// When `nsenter` is missing.
pub fn online(program: impl AsRef<OsStr>) -> Result<Command> {
    let Some(outside) = std::env::var_os("WEFT_OUTSIDE") else { return Ok(Command::new(program)) };
    let mut nsenter = Command::new(programs::tool("nsenter")?);
    // With its mounts, because /etc/resolv.conf often leads into /run.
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
