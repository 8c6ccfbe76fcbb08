//! Locates the `iptables` and `nft` binaries, and runs them with a timeout.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use overlay_types::Family;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

/// The timeout for one command. `iptables` may wait for the xtables lock, and is retried at the next check if
/// it times out.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);

/// The reason why some or all of the firewall rules could not be installed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FirewallError {
    /// The program could not be started, or timed out.
    #[error("{command}: {why}")]
    Run { command: String, why: String },
    #[error("{command} failed ({status}): {stderr}")]
    Failed { command: String, status: std::process::ExitStatus, stderr: String },
    #[error("the kernel refuses a change of the nftables table: {0}")]
    Table(#[from] std::io::Error),
    #[error("neither nft nor iptables is installed: install nftables")]
    NoProgram,
    #[error("another program removes the chains as soon as they are written")]
    Removed,
    #[error(
        "{0}; install nftables, or the kernel modules of iptables (kernel-modules-extra in the Red Hat \
         family)"
    )]
    NoModules(Box<Self>),
    /// A rule that must bypass a DROP of `iptables` lacks a module. No other table can replace that rule.
    #[error("{0}; install the kernel modules of iptables (kernel-modules-extra in the Red Hat family)")]
    NoBypass(Box<Self>),
    /// Two steps failed, such as the preferred tool and its fallback.
    #[error("{0}; {1}")]
    Both(Box<Self>, Box<Self>),
}

impl FirewallError {
    /// Returns whether `iptables` exited with status 3, which means that the kernel does not have the table.
    pub(crate) fn lacks_table(&self) -> bool {
        matches!(self, Self::Failed { status, .. } if status.code() == Some(3))
    }

    /// Returns whether `iptables` failed because the kernel lacks the module of a table, match or target.
    pub(crate) fn lacks_module(&self) -> bool {
        // The wording depends on the version of iptables.
        let signs = ["missing kernel module", "Couldn't load match", "Couldn't load target"];
        match self {
            Self::Failed { stderr, .. } => {
                self.lacks_table() || signs.iter().any(|sign| stderr.contains(sign))
            }
            Self::Both(first, second) => first.lacks_module() || second.lacks_module(),
            _ => matches!(self, Self::NoBypass(_)),
        }
    }

    /// Returns whether `iptables` does not know `--random-fully`, which version 1.6.2 added.
    pub(crate) fn lacks_random_ports(&self) -> bool {
        match self {
            Self::Failed { stderr, .. } => {
                stderr.contains("unknown option") && stderr.contains("--random-fully")
            }
            Self::Both(first, second) => first.lacks_random_ports() || second.lacks_random_ports(),
            _ => false,
        }
    }

    /// Returns whether a table of nftables makes up for everything that `iptables` has failed to do.
    pub(crate) fn is_fixed_by_nft(&self) -> bool {
        match self {
            Self::Both(first, second) => first.is_fixed_by_nft() && second.is_fixed_by_nft(),
            _ => matches!(self, Self::Failed { .. }) && self.lacks_module(),
        }
    }
}

pub(crate) fn iptables_name(family: Family) -> &'static str {
    if family == Family::V4 { "iptables" } else { "ip6tables" }
}

/// Searches for an executable in `PATH`, and then in the `sbin` directories, which `PATH` may omit.
pub(crate) fn find(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let sbin_dirs = ["/usr/sbin", "/sbin", "/usr/local/sbin"].map(PathBuf::from);
    std::env::split_paths(&path).chain(sbin_dirs).map(|dir| dir.join(name)).find(|file| file.is_file())
}

/// Runs a program to completion with `input` on stdin, and returns its stdout.
pub(crate) async fn run(
    program: &Path,
    args: &[&str],
    input: Option<String>,
) -> Result<String, FirewallError> {
    let command = format!("{} {}", program.display(), args.join(" "));
    let run_error = |why: String| FirewallError::Run { command: command.clone(), why };
    let mut child = Command::new(program)
        .args(args)
        .stdin(if input.is_some() { Stdio::piped() } else { Stdio::null() })
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(|e| run_error(e.to_string()))?;
    let stdin = child.stdin.take();
    let ended = tokio::time::timeout(COMMAND_TIMEOUT, async {
        if let (Some(mut stdin), Some(input)) = (stdin, input) {
            stdin.write_all(input.as_bytes()).await?;
        }
        child.wait_with_output().await
    });
    let output = ended
        .await
        .map_err(|_| run_error(format!("did not finish within {} s", COMMAND_TIMEOUT.as_secs())))?
        .map_err(|e| run_error(e.to_string()))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    Err(FirewallError::Failed { command, status: output.status, stderr })
}
