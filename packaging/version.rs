//! The build script of the three binaries. It sets `WEFT_VERSION`, such as `0.2.0 (d4b854e40)`, for
//! `--version`.
//!
//! No library uses this value, so a new commit rebuilds only the three `main.rs` files.
#![allow(clippy::print_stdout, reason = "Cargo reads a build script's output")]

use std::fs;
use std::path::Path;
use std::process::Command;

/// `git archive` replaces this with the commit, as `.gitattributes` tells it to.
const ARCHIVED: &str = "$Format:%H$";
const DIGITS: usize = 9;

fn main() {
    // Without a `rerun-if-changed` line, Cargo would rerun this script whenever any file in the repository
    // changes.
    println!("cargo::rerun-if-changed=packaging/version.rs");
    let commit = abbreviated(ARCHIVED).or_else(checked_out);
    let commit = commit.as_deref().unwrap_or("unknown commit");
    println!("cargo::rustc-env=WEFT_VERSION={} ({commit})", env!("CARGO_PKG_VERSION"));
}

/// Returns the abbreviated commit hash of this checkout.
fn checked_out() -> Option<String> {
    // Without this check, git would report the commit of an enclosing repository into which these sources
    // were unpacked.
    if !Path::new(".git").exists() {
        return None;
    }
    // Ask git for the paths, because a worktree keeps these files elsewhere. Fall back to `.git`, because
    // `cargo install --git` works without git installed.
    let file = |name: &str| git(&["rev-parse", "--git-path", name]).unwrap_or_else(|| format!(".git/{name}"));
    let head = fs::read_to_string(file("HEAD")).ok()?;
    watch(&file("HEAD"));
    watch(&file("reftable"));
    let branch = head.trim().strip_prefix("ref: ").map(file);
    // A packed ref has no file until the next commit creates one, so watch the directory instead.
    if branch.as_ref().is_some_and(|branch| !watch(branch)) {
        watch(&file("refs/heads"));
    }
    let from_files = || branch.map_or(Some(head), |branch| fs::read_to_string(branch).ok());
    abbreviated(&git(&["rev-parse", "HEAD"]).or_else(from_files)?)
}

/// Tells Cargo to watch `path` if it exists, and returns whether it does. Watching a missing path would cause
/// a rebuild every time.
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
