//! Moves one daemon to its packaged unit and its new certificates.
//!
//! The request is saved before the first change, and each step can be repeated. After a power loss, when
//! neither unit may be running, `cli cluster adopt` finds that request and sends it again.

use std::{
    fs::{self, DirBuilder, File},
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _},
    path::Path,
};

use anyhow::{Context as _, Result, bail, ensure};
use cli_common::{replace::write_durably, run::stdout};
use cli_protocol::cluster::{
    adoption::{self, Daemon, Switch, flags::OVERLAYD_STATE},
    files,
    wire::{STEP_TIMEOUT, Service},
};
use overlay_api::wire::env::Previous;

use super::{
    read_json,
    undo::{self, UNFINISHED},
    write, write_json,
};
use crate::host::{
    aside, docker,
    services::{self, systemctl},
    system::{self, read_trimmed},
};

pub(super) fn unfinished() -> Result<Option<Switch>> {
    read_json(UNFINISHED)
}

/// Switches the daemon, and waits until it is ready. If that fails, the daemon returns to its old unit.
pub(in crate::host) async fn run(switch: &Switch) -> Result<()> {
    let Daemon { service, is_foreign, .. } = switch.daemon;
    ensure!(!is_foreign || service != Service::Store, "etcd cannot be replaced on one host alone");
    ensure!(undo::is_prepared(service)?, "its old settings are not recorded: run the same command again");
    write_json(UNFINISHED, switch)?;

    let Err(error) = apply(switch).await else { return system::remove(UNFINISHED) };
    let unit = switch.daemon.unit();
    match Box::pin(undo::restore(service)).await {
        Ok(_) => bail!("{error:#}. {unit}.service runs with its old settings again"),
        Err(undo_error) => bail!("{error:#}. The return to {unit}.service has failed too: {undo_error:#}"),
    }
}

/// Gives the packaged unit its settings and certificates.
pub(super) async fn install_files(Switch { daemon, settings, ca, certificates }: &Switch) -> Result<()> {
    write(files::CA, 0o644, ca)?;
    for (name, pem) in certificates {
        install_certificate(name, pem)?;
    }
    if let Some(path) = daemon.kubeconfig_to_copy() {
        write(adoption::KUBECONFIG, 0o600, &read_kubeconfig(path)?)?;
        // With an older systemd, overlayd runs as root, and this user may not exist.
        stdout(&["chown", "weft-overlay", adoption::KUBECONFIG], STEP_TIMEOUT).await.ok();
    }
    write(files::env_file(daemon.service), 0o640, settings)
}

async fn apply(switch: &Switch) -> Result<()> {
    let daemon = &switch.daemon;
    let service = daemon.service;
    let subnet = || Previous::parse(&read_trimmed(files::SUBNET_ENV)).subnet;
    let old_subnet = subnet();

    if let Some(unit) = &daemon.own_unit {
        let mut text = disabling_drop_in(&unit.name, service);
        if daemon.is_foreign {
            // On SIGTERM, some releases of flanneld delete the firewall rules that the containers still need.
            text += "[Service]\nKillSignal=SIGKILL\n";
        }
        write(&adoption::drop_in(&unit.name), 0o644, &text)?;
        systemctl(&["daemon-reload"]).await?;
    }
    install_files(switch).await?;
    if service == Service::Overlayd {
        docker::take_over().await?;
    }

    // Docker and an API server may require the old unit, and must keep running.
    if daemon.own_unit.is_some() || daemon.state_dir.is_some() {
        systemctl(&["stop", "--job-mode=ignore-dependencies", daemon.unit()]).await?;
    }
    if let Some(unit) = &daemon.own_unit {
        systemctl(&["reset-failed", &unit.name]).await.ok();
        // Enabling the packaged unit reloads systemd.
        retire(&unit.name, service)?;
    }
    match service {
        Service::Store => take_data(daemon.state_dir.as_deref()).await?,
        Service::Overlayd => copy_overlayd_state(daemon.state_dir.as_deref())?,
    }

    services::restart(service, Some(STEP_TIMEOUT)).await?;
    ensure!(
        service == Service::Store || old_subnet.is_none() || subnet() == old_subnet,
        "overlayd has not kept the host's subnet"
    );
    Ok(())
}

/// Returns the contents for [`adoption::KUBECONFIG`]. They never leave the host.
pub(super) fn read_kubeconfig(path: &str) -> Result<String> {
    overlay_kube::self_contained(Path::new(path)).with_context(|| format!("the kubeconfig {path}"))
}

/// Returns the drop-in that keeps an old unit from starting. Disabling the unit would not stop another one
/// from starting it, and masking it would fail the units that require it.
fn disabling_drop_in(unit: &str, service: Service) -> String {
    format!(
        "# `cli cluster adopt` has replaced this unit with {new}.service. See `cli help adoption`.\n\
         [Unit]\nConditionPathExists=!{path}\n\
         # The units that wait for this one now wait for its successor.\nAfter={new}.service\n",
        new = service.name(),
        path = adoption::drop_in(unit)
    )
}

/// Keeps a stopped unit from starting, and makes `systemctl` refuse it. A runbook that restarts or stops it
/// would otherwise succeed without any effect.
pub(super) fn retire(unit: &str, successor: Service) -> Result<()> {
    let text = format!(
        "{}Description=Replaced by {}.service\nRefuseManualStart=yes\nRefuseManualStop=yes\n",
        disabling_drop_in(unit, successor),
        successor.name()
    );
    write(&adoption::drop_in(unit), 0o644, &text)
}

fn install_certificate(name: &str, pem: &str) -> Result<()> {
    ensure!(files::CERTIFICATES.contains(&name), "{name:?} is not a certificate of a host");
    let [certificate, key] = files::certificate(name);
    let staged = adoption::staged_key(name);

    // An interrupted run may have moved the key already.
    if Path::new(&staged).exists() {
        // Another program, such as an API server, may read the key through its owner or group.
        let mode = fs::metadata(&key).map_or(0o600, |old| old.mode() & 0o660);
        write(&key, mode, &fs::read_to_string(&staged)?)?;
    }
    write(&certificate, 0o644, pem)?;
    system::remove(&staged)
}

/// Moves the member's data from the directory `old`, if there is one, and gives it to the packaged unit's
/// user.
async fn take_data(old: Option<&str>) -> Result<()> {
    let data = Path::new(files::DATA);
    if let Some(old) = old.map(Path::new).filter(|old| old.join("member").exists()) {
        stdout(&["install", "-d", "-m", "0755", "/var/lib/weft"], STEP_TIMEOUT).await?;
        DirBuilder::new().recursive(true).mode(0o700).create(data).context(files::DATA)?;
        aside::rename(&old.join("member"), &data.join("member"))?;
        for dir in [data, old] {
            File::open(dir)?.sync_all()?;
        }
    }

    ensure!(aside::has_data(data), "the member's data is not in {}", files::DATA);
    stdout(&["chown", "-RH", "weft-store:", files::DATA], STEP_TIMEOUT).await.map(drop)
}

/// Copies overlayd's files, such as its WireGuard key, from the directory `old`, if there is one. systemd
/// gives them to the packaged unit's user.
fn copy_overlayd_state(old: Option<&str>) -> Result<()> {
    // A directory below /run is gone after a reboot.
    let Some(old) = old.filter(|old| Path::new(old).exists()) else { return Ok(()) };
    for entry in fs::read_dir(old)? {
        let entry = entry?;
        let metadata = entry.metadata()?;
        if metadata.is_file() && entry.file_name().to_string_lossy().starts_with("overlayd.") {
            let copy = Path::new(OVERLAYD_STATE).join(entry.file_name());
            let copied = write_durably(&copy, metadata.mode() & 0o777, &fs::read(entry.path())?);
            copied.with_context(|| copy.display().to_string())?;
        }
    }
    Ok(())
}
