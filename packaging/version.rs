//! The build script of the three programs. It gives them `WEFT_VERSION`, such as `0.2.0 (d4b854e40)`, for `--version`.
//!
//! No library has this value, so a new commit rebuilds only the three `main.rs`.
#![allow(clippy::print_stdout, reason = "Cargo reads a build script's output")]

use std::fs;
use std::path::Path;
use std::process::Command;

/// `git archive` replaces this with the commit, as `.gitattributes` tells it to.
const ARCHIVED: &str = "$Format:%H$";
const DIGITS: usize = 9;

fn main() {
    // Without any such line Cargo would run this script after a change of any file in the repository.
    println!("cargo::rerun-if-changed=packaging/version.rs");
    let commit = abbreviated(ARCHIVED).or_else(checked_out);
    let commit = commit.as_deref().unwrap_or("unknown commit");
    println!("cargo::rustc-env=WEFT_VERSION={} ({commit})", env!("CARGO_PKG_VERSION"));
}

/// The commit of this checkout.
fn checked_out() -> Option<String> {
    // Otherwise git would answer for a repository in which these sources were unpacked.
    if !Path::new(".git").exists() {
        return None;
    }
    // A worktree keeps these files elsewhere. `cargo install --git` works without the program git, so this must too.
    let file = |name: &str| git(&["rev-parse", "--git-path", name]).unwrap_or_else(|| format!(".git/{name}"));
    let head = fs::read_to_string(file("HEAD")).ok()?;
    watch(&file("HEAD"));
    watch(&file("reftable"));
    let branch = head.trim().strip_prefix("ref: ").map(file);
    // A branch whose reference is packed gets its file with the next commit.
    if branch.as_ref().is_some_and(|branch| !watch(branch)) {
        watch(&file("refs/heads"));
    }
    let from_files = || branch.map_or(Some(head), |branch| fs::read_to_string(branch).ok());
    abbreviated(&git(&["rev-parse", "HEAD"]).or_else(from_files)?)
}

/// Has Cargo watch a path, and returns whether it exists. For a missing one Cargo would build again every time.
fn watch(path: &str) -> bool {
    let exists = Path::new(path).exists();
    if exists {
        println!("cargo::rerun-if-changed={path}");
    }
    exists
}

fn git(args: &[&str]) -> Option<String> {
    let out = Command::new("git").args(args).output().ok().filter(|out| out.status.success())?;
    Some(String::from_utf8(out.stdout).ok()?.trim().to_owned())
}

fn abbreviated(commit: &str) -> Option<String> {
    commit.get(..DIGITS).filter(|start| start.bytes().all(|byte| byte.is_ascii_hexdigit())).map(str::to_owned)
}
