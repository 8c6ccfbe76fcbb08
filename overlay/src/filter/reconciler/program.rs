//! Finds and runs `iptables` and `nft`.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use overlay_types::Family;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

/// A run of `iptables` may wait for the lock of another; past this it is given up until the next check.
const RUN_LIMIT: Duration = Duration::from_secs(30);

/// Why the rules are not (all) there.
#[derive(Debug, thiserror::Error)]
pub enum FirewallError {
    /// The program could not be run or did not end.
    #[error("{command}: {why}")]
    Run { command: String, why: String },
    #[error("{command} failed ({status}): {stderr}")]
    Failed { command: String, status: std::process::ExitStatus, stderr: String },
    #[error("neither nft nor iptables is installed: install nftables")]
    NoProgram,
    #[error("another program removes it at once")]
    Removed,
    /// `nft` has failed, and then `iptables`.
    #[error("{0}; {1}")]
    Both(Box<Self>, Box<Self>),
}

impl FirewallError {
    /// Whether `iptables` has found that the kernel has no such table: it ends with 3 then.
    pub(crate) fn lacks_table(&self) -> bool {
        matches!(self, Self::Failed { status, .. } if status.code() == Some(3))
    }
}

pub(crate) fn iptables_name(family: Family) -> &'static str {
    if family == Family::V4 { "iptables" } else { "ip6tables" }
}

/// Looks in `PATH` and in the directories where these programs live even where `PATH` leaves them out.
pub(crate) fn find(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let usual = ["/usr/sbin", "/sbin", "/usr/local/sbin"].map(PathBuf::from);
    std::env::split_paths(&path).chain(usual).map(|dir| dir.join(name)).find(|file| file.is_file())
}

/// Runs a program to its end with this input, and returns its output.
pub(crate) async fn run(
    program: &Path,
    args: &[&str],
    input: Option<String>,
) -> Result<String, FirewallError> {
    let command = format!("{} {}", program.display(), args.join(" "));
    let cannot = |why: String| FirewallError::Run { command: command.clone(), why };
    let mut child = Command::new(program)
        .args(args)
        .stdin(if input.is_some() { Stdio::piped() } else { Stdio::null() })
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(|e| cannot(e.to_string()))?;
    let stdin = child.stdin.take();
    let ended = tokio::time::timeout(RUN_LIMIT, async {
        if let (Some(mut stdin), Some(input)) = (stdin, input) {
            stdin.write_all(input.as_bytes()).await?;
        }
        child.wait_with_output().await
    });
    let output = ended
        .await
        .map_err(|_| cannot(format!("did not end within {} s", RUN_LIMIT.as_secs())))?
        .map_err(|e| cannot(e.to_string()))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    Err(FirewallError::Failed { command, status: output.status, stderr })
}
