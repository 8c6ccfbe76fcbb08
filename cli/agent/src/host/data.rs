//! Handles the requests of `cli cluster` that restore a backup or take this host out of a cluster. The store
//! member's data and the cluster's other files are never deleted: they are moved [`aside`].

use std::{
    fs::{self, DirBuilder, File},
    os::unix::fs::{DirBuilderExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result};
use cli_common::{
    backup::rotation,
    replace::write_durably,
    run::{stdout, try_stdout},
};
use cli_protocol::cluster::{
    files,
    wire::{BACKUP_TIMEOUT, PartialFailures, STEP_TIMEOUT},
};
use overlay::exports::leftovers::{Devices, clean_up};
use overlay_api::{
    containers::{ALLOW, INTERNAL_MARKER, RESOLV_CONF},
    wire::saved_subnet::SavedSubnet,
};
use time::OffsetDateTime;

use super::{
    aside::{self, Mounts},
    containers, docker, prefix, projects,
    services::{self, systemctl},
    system,
};

/// Stops the member and moves its data aside. Returns the new path, or `None` if there was no data.
pub(super) async fn move_data_aside() -> Result<Option<PathBuf>> {
    services::stop_member().await?;
    Mounts::read()?.move_data_aside(Path::new(files::DATA), &files::stamp(OffsetDateTime::now_utc()))
}

/// Restores [`files::RESTORE`] into a staging directory, as the data of a single member. The revision is
/// increased by `bump`.
pub(super) async fn stage_backup(name: &str, url: &str, token: &str, bump: i64) -> Result<()> {
    let staged = Mounts::read()?.staging_dir(Path::new(files::DATA)).display().to_string();
    let _ = fs::remove_dir_all(&staged);
    DirBuilder::new().mode(0o700).create(&staged).with_context(|| staged.clone())?;
    stdout(&["chown", "-h", "weft-store:", staged.as_str()], STEP_TIMEOUT).await?;
    if Path::new(&staged).starts_with(files::DATA) {
        // A new disk belongs to root until the unit has started with it.
        stdout(&["chown", "weft-store:", files::DATA], STEP_TIMEOUT).await?;
    }
    let [store, ..] = prefix::binaries();
    let command = [
        store.as_str(),
        "restore",
        files::RESTORE,
        &format!("--data-dir={staged}"),
        &format!("--name={name}"),
        &format!("--initial-advertise-peer-urls={url}"),
        &format!("--initial-cluster={name}={url}"),
        &format!("--initial-cluster-token={token}"),
        &format!("--bump-revision={bump}"),
        "--mark-compacted",
    ];
    let restored = stdout(&command, BACKUP_TIMEOUT).await;
    system::remove(files::RESTORE)?;
    restored.map(drop)
}

/// Makes the staged backup the member's data. Fails if the member still has data.
pub(super) fn use_backup() -> Result<()> {
    let data = Path::new(files::DATA);
    let staged = Mounts::read()?.staging_dir(data);
    if data.exists() {
        aside::rename(&staged.join("member"), &data.join("member"))?;
        let _ = fs::remove_dir(&staged);
    } else {
        aside::rename(&staged, data)?;
    }
    File::open(data)?.sync_all()?;
    Ok(File::open(data.with_file_name(""))?.sync_all()?)
}

/// Stops the services and the containers that need isolation, removes the network, and renames all of the
/// cluster's files.
pub(super) async fn tear_down() -> Result<PartialFailures> {
    projects::remove_backup_timers().await?;
    let were_stopped = containers::stop_isolated().await.context("Docker")?;
    services::disable_member().await?;
    systemctl(&["disable", "--now", "overlayd", "store"]).await?;
    // The fallback DNS server would restore the load balancer and network isolation, unless it starts without
    // a load balancer and a snapshot. Containers need it until Docker has been released.
    try_stdout(&["systemctl", "stop", "overlayd-names"]).await;
    system::remove(files::SNAPSHOT)?;
    // This comes first, or the fallback server would inherit the ownership of the tables.
    let cleaned = clean_up(Path::new(files::SUBNET_ENV), Devices::Remove).await;
    try_stdout(&["systemctl", "start", "overlayd-names"]).await;
    cleaned?;
    let PartialFailures(mut failures) = docker::release().await?;
    // Docker may have been waiting for its subnet, and has started only now.
    if !were_stopped
        && !containers::stop_isolated().await.context("Docker")?
        && !projects::departure::deployed_projects().is_empty()
    {
        failures.push(format!(
            "Docker is not running, so it may start the deployed containers without isolation later. When it \
             runs, stop them there: docker ps -aqf label={ALLOW} | xargs -r docker update --restart no | \
             xargs -r docker stop"
        ));
    }
    try_stdout(&["systemctl", "stop", "overlayd-filter", "overlayd-names"]).await;
    let _ = fs::remove_dir_all(Path::new(files::SUBNET_ENV).with_file_name(""));

    let stamp = files::stamp(OffsetDateTime::now_utc());
    // Move the backups into a subdirectory, or the next cluster's rotation would delete them. The directory
    // itself is not renamed, because it may be a mount point.
    let backup_dir = Path::new(rotation::BACKUP_DIR);
    for saved in rotation::list(backup_dir).unwrap_or_default() {
        let aside = backup_dir.join(format!("until-{stamp}"));
        fs::create_dir_all(&aside)?;
        fs::rename(&saved.path, aside.join(saved.path.strip_prefix(backup_dir)?))
            .context(rotation::BACKUP_DIR)?;
    }
    let lease = SavedSubnet::parse(&fs::read_to_string(files::SAVED_LEASE).unwrap_or_default());
    Mounts::read()?.put_state_aside(Path::new(files::DATA), &stamp)?;
    for path in [files::CNI_CONF[1], files::CLI_ENV] {
        aside::put_aside(Path::new(path), &stamp)?;
    }
    if let Some(lease) = lease {
        // If the host joins again, overlayd asks for the subnet of this expired lease. A full disk must not
        // keep the host from leaving.
        let expired = SavedSubnet { expires_s: Some(0), ..lease }.render();
        let _ = fs::create_dir("/var/lib/weft")
            .and_then(|()| fs::set_permissions("/var/lib/weft", fs::Permissions::from_mode(0o755)));
        let _ = write_durably(Path::new(files::SAVED_LEASE), 0o644, expired.as_bytes());
    }
    // Rename `/etc/weft` last, because it identifies the cluster.
    if let Some(settings) = aside::put_aside(Path::new("/etc/weft"), &stamp)? {
        restore_mounted_files(&settings)?;
    }
    stdout(&["systemd-tmpfiles", "--create", "weft.conf"], STEP_TIMEOUT).await?;
    Ok(PartialFailures(failures))
}

/// Moves the files that containers mount back from `aside`. They exist only if a container needs them to
/// start.
fn restore_mounted_files(aside: &Path) -> Result<()> {
    for path in [RESOLV_CONF, INTERNAL_MARKER].map(Path::new) {
        let moved = aside.join(path.strip_prefix("/etc/weft")?);
        if moved.is_file() {
            fs::create_dir_all("/etc/weft")?;
            fs::set_permissions("/etc/weft", fs::Permissions::from_mode(0o755))?;
            aside::rename(&moved, path)?;
        }
    }
    Ok(())
}
