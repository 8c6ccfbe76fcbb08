//! Handles the requests of `cli cluster` that restore a backup or take this host out of a cluster. The store
//! member's data and the cluster's other files are never deleted: they are renamed with a timestamp suffix.

use std::{
    fs::{self, DirBuilder, File},
    os::unix::fs::{DirBuilderExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result};
use cli_common::{
    backup::rotation,
    run::{stdout, try_stdout},
};
use cli_install::cluster::protocol::{
    files,
    wire::{BACKUP_TIMEOUT, PartialFailures, STEP_TIMEOUT},
};
use overlay::exports::{host::Netlink, leftovers};
use overlay_api::containers::RESOLV_CONF;
use overlay_types::{Family, Vni};
use time::OffsetDateTime;

use super::{
    docker,
    services::{self, systemctl},
    system,
};

/// Where restored data is kept until it is used.
const STAGED: &str = "/var/lib/weft/restored";

/// Appends `stamp` to the name of a file or directory. Returns the new path, or `None` if `path` does not
/// exist.
fn put_aside(path: &str, stamp: &str) -> Result<Option<String>> {
    if fs::symlink_metadata(path).is_err() {
        return Ok(None);
    }
    let aside = format!("{path}.{stamp}");
    fs::rename(path, &aside).with_context(|| format!("cannot rename {path} to {aside}"))?;
    Ok(Some(aside))
}

/// Stops the member and renames its data directory, which the unit recreates. Returns the new path, or `None`
/// if there was no data.
pub(super) async fn put_data_aside() -> Result<Option<String>> {
    services::stop_member().await?;
    let has_data = fs::read_dir(files::DATA).is_ok_and(|mut entries| entries.next().is_some());
    if has_data { put_aside(files::DATA, &files::stamp(OffsetDateTime::now_utc())) } else { Ok(None) }
}

/// Restores [`files::RESTORE`] into a staging directory, as the data of a single member. The revision is
/// increased by `bump`.
pub(super) async fn stage_backup(name: &str, url: &str, token: &str, bump: i64) -> Result<()> {
    let _ = fs::remove_dir_all(STAGED);
    DirBuilder::new().mode(0o700).create(STAGED).context(STAGED)?;
    stdout(&["chown", "weft-store:", STAGED], STEP_TIMEOUT).await?;
    let command = [
        files::BINARIES[0],
        "restore",
        files::RESTORE,
        &format!("--data-dir={STAGED}"),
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

/// Makes the staged backup the member's data directory. Fails if that directory is not empty.
pub(super) fn use_backup() -> Result<()> {
    fs::rename(STAGED, files::DATA).context(files::DATA)?;
    Ok(File::open(Path::new(files::DATA).with_file_name(""))?.sync_all()?)
}

/// Stops the services, removes the network, and renames all of the cluster's files.
pub(super) async fn put_all_aside() -> Result<PartialFailures> {
    services::disable_member().await?;
    systemctl(&["disable", "--now", "overlayd", "store"]).await?;
    let subnet_env = fs::read_to_string(files::SUBNET_ENV).unwrap_or_default();
    let netlink = Netlink::open()?;
    for family in Family::ALL {
        leftovers::remove(&netlink, family, &subnet_env, Vni::DEFAULT, false).await?;
        leftovers::remove_filter(family).await?;
    }
    leftovers::remove_separation(Vni::DEFAULT)?;
    let failures = docker::release().await?;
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
    for path in [files::CNI_CONF[1], files::CLI_ENV, "/var/lib/weft"] {
        put_aside(path, &stamp)?;
    }
    // Rename `/etc/weft` last, because it identifies the cluster.
    let settings = put_aside("/etc/weft", &stamp)?.map(PathBuf::from);
    // `resolv.conf` still exists if containers mount it, and must then stay at its path.
    if let Some(mounted) = settings.map(|aside| aside.join("resolv.conf")).filter(|file| file.is_file()) {
        fs::create_dir("/etc/weft")?;
        fs::set_permissions("/etc/weft", fs::Permissions::from_mode(0o755))?;
        fs::rename(mounted, RESOLV_CONF)?;
    }
    stdout(&["systemd-tmpfiles", "--create", "weft.conf"], STEP_TIMEOUT).await?;
    Ok(failures)
}
