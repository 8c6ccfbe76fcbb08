//! Tests `cargo install --git URL` without a package name, as a reader of the README would run it.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use weft_tests::wait::{LONG, TIMEOUT};
use weft_tests::{command, prepared, programs};

/// Runs `install` and then restores the binaries in target/debug. `cargo install` moves them away, but the
/// README and the scripts expect them there after `cargo build`.
fn preserving_built_binaries<T>(install: impl FnOnce() -> Result<T>) -> Result<T> {
    let debug = programs::target_dir()?.join("debug");
    let kept = tempfile::tempdir_in(&debug)?;
    let built: Vec<_> =
        ["cli", "overlayd", "store", "weft"].into_iter().filter(|name| debug.join(name).exists()).collect();
    for name in &built {
        std::fs::hard_link(debug.join(name), kept.path().join(name))?;
    }
    let outcome = install();
    for name in &built {
        std::fs::rename(kept.path().join(name), debug.join(name))?;
    }
    outcome
}

/// `cargo install` takes the manifests and each binary's `main.rs` from the last commit, and reuses the
/// libraries that are already built.
#[test]
#[ignore = "needs root: tests/run"]
fn one_command_installs_binaries_that_run_the_demo() -> Result<()> {
    programs::require_root()?;
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().context("workspace root")?;
    let prefix = tempfile::tempdir()?;
    let mut install = prepared::online(programs::tool("cargo")?)?;
    install.args(["install", "--locked", "--debug", "--git"]).arg(format!("file://{}", root.display()));
    // The existing libraries were built with this test feature. `packaging/build` verifies that the binaries
    // build without it.
    install.args(["--features", "tokio/test-util"]);
    install.arg("--root").arg(prefix.path()).arg("--target-dir").arg(programs::target_dir()?);
    preserving_built_binaries(|| command::run_with(&mut install, b"", LONG))?.ok()?;

    let bin = prefix.path().join("bin");
    let mut installed: Vec<String> = std::fs::read_dir(&bin)?
        .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
        .collect::<Result<_>>()?;
    installed.sort();
    ensure!(installed == ["cli", "overlayd", "store", "weft"], "installed: {installed:?}");

    let commit =
        command::run(Command::new("git").current_dir(root).args(["rev-parse", "HEAD"]))?.ok()?.to_owned();
    let version = format!("{} ({})", env!("CARGO_PKG_VERSION"), &commit[..9]);
    for program in installed {
        let out = command::run(Command::new(bin.join(program)).arg("--version"))?;
        ensure!(out.to_string().contains(&version), "not {version}: {out}");
    }

    let empty = tempfile::tempdir()?;
    let mut demo = Command::new(bin.join("weft"));
    demo.arg("demo").current_dir(empty.path()).env_clear().env("PATH", "/nonexistent");
    let out = command::run_with(&mut demo, b"", TIMEOUT)?;
    ensure!(out.ok()?.contains("mesh is complete"), "{out}");
    ensure!(std::fs::read_dir(empty.path())?.next().is_none(), "the demo left something in its directory");
    Ok(())
}
