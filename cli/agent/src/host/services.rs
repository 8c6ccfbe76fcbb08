//! Handles the requests of `cli cluster` that complete the installation of Weft's binaries on this host, and
//! that start and stop their systemd services.

use std::{fs, os::unix::fs::symlink, path::Path, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use cli_common::{
    output::last_line,
    replace::write_durably,
    run::{stdout, try_stdout},
};
use cli_protocol::cluster::{
    files,
    files::BACKUP_TIMER,
    settings::SERVICES,
    wire::{STEP_TIMEOUT, Service},
};

use super::{
    prefix,
    system::{active, last_log_line},
};

pub(super) async fn systemctl(args: &[&str]) -> Result<()> {
    stdout(&[&["systemctl"], args].concat(), STEP_TIMEOUT).await.map(drop)
}

/// Creates the system users, directories and symlinks, and installs the running `cli` binary. Then verifies
/// the installed binaries against `sums`, the SHA-256 checksums of those that were sent.
pub(super) async fn complete_installation(systemd: u32, sums: &[String]) -> Result<()> {
    if systemd >= files::MIN_SYSTEMD_VERSION {
        stdout(&["systemd-sysusers", "weft.conf"], STEP_TIMEOUT).await?;
        stdout(&["systemd-tmpfiles", "--create", "weft.conf"], STEP_TIMEOUT).await?;
    } else {
        if try_stdout(&["id", "weft-store"]).await.is_none() {
            let add = [
                "useradd",
                "--system",
                "--user-group",
                "--no-create-home",
                "--shell",
                "/sbin/nologin",
                "weft-store",
            ];
            stdout(&add, STEP_TIMEOUT).await?;
        }
        stdout(&["install", "-d", "-m", "0750", "-g", "weft-store", "/etc/weft/ssl"], STEP_TIMEOUT).await?;
    }
    prefix::publish()?;
    let [store, overlayd, cli] = &prefix::binaries();
    for link in files::CLI_LINKS.map(prefix::path) {
        if !Path::new(&link).exists() {
            let _ = fs::remove_file(&link);
            symlink("weft-cli", &link).context(link)?;
        }
    }
    // Ignore failure, because only hosts with SELinux have `restorecon`.
    try_stdout(&["restorecon", "-R", "-i", store.as_str(), overlayd.as_str(), "/opt/weft", "/etc/weft"])
        .await;
    systemctl(&["daemon-reload"]).await?;
    // NetworkManager must learn which devices are ours. The command fails on hosts that do not run it.
    try_stdout(&["systemctl", "reload", "NetworkManager"]).await;
    write_durably(Path::new(cli), 0o755, &fs::read("/proc/self/exe")?).with_context(|| cli.clone())?;
    for (path, sum) in [store, overlayd, cli].into_iter().zip(sums) {
        ensure!(
            files::sha256(Path::new(path)).with_context(|| path.clone())? == *sum,
            "{path} differs from the binary that was sent"
        );
    }
    // These services run `cli`, and restarting them does not affect containers.
    systemctl(&[&["try-restart"][..], &SERVICES].concat()).await
}

/// Enables and restarts a service. If `timeout` is given, waits up to that long for the service to be ready.
pub(super) async fn restart(service: Service, timeout: Option<Duration>) -> Result<()> {
    let name = service.name();
    systemctl(&["enable", "--quiet", name]).await?;
    let Some(timeout) = timeout else { return systemctl(&["restart", "--no-block", name]).await };
    if let Err(error) = stdout(&["systemctl", "restart", name], timeout).await {
        bail!("{name} failed to start: {}", last_log_line(name).await.unwrap_or_else(|| error.to_string()));
    }
    Ok(())
}

pub(super) async fn stop_overlayd() -> Result<()> {
    systemctl(&["stop", "overlayd"]).await
}

pub(super) async fn stop_member() -> Result<()> {
    let stopped = systemctl(&["stop", "store"]).await;
    // The unit may not exist, so an error matters only if the store is still running.
    if active(&["store"]).await.is_empty() { Ok(()) } else { stopped }
}

/// Keeps the member and its backups from starting at the next boot.
pub(super) async fn disable_member() -> Result<()> {
    // Ignore failure, because the installed release may predate the backup units.
    try_stdout(&["systemctl", "disable", "--now", BACKUP_TIMER]).await;
    try_stdout(&["systemctl", "stop", "weft-backup"]).await;
    systemctl(&["disable", "--quiet", "store"]).await
}

/// Enables the daily backups, and saves one if it is due. Returns the reason if that backup fails.
pub(super) async fn start_backups(timeout: Duration) -> Result<Option<String>> {
    systemctl(&["enable", "--now", BACKUP_TIMER]).await?;
    let Err(error) = stdout(&["systemctl", "start", "weft-backup"], timeout).await else { return Ok(None) };
    let why = last_log_line("weft-backup").await.unwrap_or_else(|| error.to_string());
    Ok(Some(last_line(why.trim_start_matches("Error:"))))
}
