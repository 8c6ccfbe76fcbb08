//! Uninstalls Weft from a host that has left its cluster, for `cli cluster down --purge`. Containers stay,
//! and so do the paths that they mount, without which they could not start again.

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, ensure};
use cli_common::{
    backup::rotation,
    replace::write_durably,
    run::{stdout, try_stdout},
};
use cli_protocol::cluster::{
    files,
    wire::{PartialFailures, STEP_TIMEOUT},
};
use overlay_api::containers::{INTERNAL_MARKER, RESOLV_CONF};

use super::{
    aside::{Mounts, moved_aside, stamped},
    inspect::{self, CNI_PLUGINS},
    prefix, secrets,
    services::systemctl,
    system,
};
use crate::network;

/// The directory of the discovery API's socket, which does not survive a reboot.
const DISCOVERY_DIR: &str = "/run/weft/docker";
/// The file that recreates [`DISCOVERY_DIR`] at boot, for as long as a container mounts it.
const DISCOVERY_TMPFILE: &str = "/etc/tmpfiles.d/weft-mounts.conf";

pub(super) async fn purge() -> Result<PartialFailures> {
    let installed = inspect::installed().await;
    ensure!(!installed.is_in_use(), "it still belongs to a cluster");

    // The operator has no Compose file for Weft's own project, and its certificates have private keys.
    let PartialFailures(mut failures) = secrets::remove_caddy().await?;

    let eraser = Eraser { mounted: network::docker::mounted_paths().await, disks: Mounts::read()? };
    if installed.package.as_deref() == Some("weft") {
        purge_package().await?;
    }
    for path in data_paths(&eraser.disks).iter().chain(&program_paths()) {
        eraser.erase(path).with_context(|| path.display().to_string())?;
    }

    // These directories stay if they hold files of the user, or of a deployed project.
    for dir in [rotation::BACKUP_DIR, cli_protocol::projects::ROOT, "/opt/weft/bin", "/opt/weft"] {
        if !eraser.mounted.contains(Path::new(dir)) {
            let _ = fs::remove_dir(dir);
        }
    }
    if eraser.mounted.contains(Path::new(DISCOVERY_DIR)) {
        let text = format!("# A container mounts this directory.\nd {DISCOVERY_DIR} - - -\n");
        write_durably(Path::new(DISCOVERY_TMPFILE), 0o644, text.as_bytes()).context(DISCOVERY_TMPFILE)?;
    }

    systemctl(&["daemon-reload"]).await?;
    failures.extend(delete_accounts().await.0);
    Ok(PartialFailures(failures))
}

/// Removes the rpm, or the Debian package, whose script would also delete the files that containers mount.
async fn purge_package() -> Result<()> {
    if system::owning_deb(files::CLI).await.is_none() {
        stdout(&["rpm", "--erase", "weft"], STEP_TIMEOUT).await?;
        // rpm keeps the settings that were changed. The others are deleted with /etc/weft.
        return system::remove(&format!("{}.rpmsave", files::CLI_ENV));
    }

    let saved = [RESOLV_CONF, INTERNAL_MARKER].map(|path| Some((path, fs::read(path).ok()?)));
    let purged = stdout(&["dpkg", "--purge", "weft"], STEP_TIMEOUT).await;

    for (path, contents) in saved.into_iter().flatten() {
        write_durably(Path::new(path), 0o644, &contents).context(path)?;
    }
    purged.map(drop)
}

/// Returns the settings, keys, data and backups of every cluster that this host has belonged to.
fn data_paths(disks: &Mounts) -> Vec<PathBuf> {
    let mut paths = disks.state_paths(Path::new(files::DATA));
    for path in
        ["/etc/weft", files::CLI_ENV, files::CNI_CONF[1], "/run/weft", DISCOVERY_TMPFILE].map(Path::new)
    {
        paths.extend(moved_aside(path));
        paths.push(path.to_owned());
    }

    paths.extend(stamped(&Path::new(rotation::BACKUP_DIR).join("until-"), ""));
    paths.extend(stamped(Path::new("/var/backups/weft-"), ".db"));
    paths
}

/// Returns the binaries and the other packaged files. The paths that identify an installation come last, so
/// that an interrupted purge can be repeated.
fn program_paths() -> Vec<PathBuf> {
    // Without `cli`, a binary or a unit called `store` belongs to another program.
    let cli = PathBuf::from(prefix::path(files::CLI));
    let Ok(real_cli) = cli.canonicalize() else { return vec![prefix::PROFILE.into()] };

    let plugins = CNI_PLUGINS.map(|dir| format!("{dir}/weft"));
    let links = files::CLI_LINKS.map(prefix::path).into_iter().chain(plugins).map(PathBuf::from);
    let mut paths: Vec<PathBuf> =
        links.filter(|link| link.canonicalize().is_ok_and(|real| real == real_cli)).collect();

    let packaged = files::package_files(u32::MAX).into_iter().map(|(path, _)| path);
    let packaged = packaged.chain(["/usr/share/weft/"]).chain(files::BINARIES);
    paths.extend(packaged.map(|path| prefix::path(path).into()));
    paths.push(prefix::PROFILE.into());
    paths
}

async fn delete_accounts() -> PartialFailures {
    let accounts = [
        ("passwd", "userdel", "weft-store"),
        ("passwd", "userdel", "weft-overlay"),
        ("group", "groupdel", "weft"),
    ];

    let mut failures = Vec::new();
    for (database, program, name) in accounts {
        if try_stdout(&["getent", database, name]).await.is_some()
            && let Err(error) = stdout(&[program, name], STEP_TIMEOUT).await
        {
            failures.push(format!("an account remains ({error:#}). Run there: {program} {name}"));
        }
    }
    PartialFailures(failures)
}

struct Eraser {
    /// The paths that containers mount.
    mounted: BTreeSet<PathBuf>,
    disks: Mounts,
}

impl Eraser {
    /// Deletes a file or a tree, without following symlinks or entering other disks. A file that a container
    /// mounts stays, and a directory that it mounts is only emptied.
    fn erase(&self, path: &Path) -> io::Result<()> {
        let metadata = match fs::symlink_metadata(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            metadata => metadata?,
        };
        let is_mounted = self.mounted.contains(path);
        if !metadata.is_dir() {
            return if is_mounted { Ok(()) } else { fs::remove_file(path) };
        }
        if self.disks.must_stay(path) {
            return Ok(());
        }

        for entry in fs::read_dir(path)? {
            self.erase(&entry?.path())?;
        }
        if is_mounted || fs::read_dir(path)?.next().is_some() {
            return Ok(());
        }
        fs::remove_dir(path)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn only_mounted_paths_and_the_targets_of_symlinks_survive() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        for file in ["weft/resolv.conf", "weft/ssl/key", "weft/old/key", "elsewhere/file"].map(path) {
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, "").unwrap();
        }
        std::os::unix::fs::symlink(path("elsewhere"), path("weft/link")).unwrap();

        let mounted = ["", "weft/resolv.conf", "weft/ssl"].map(path).into();
        Eraser { mounted, disks: Mounts::read().unwrap() }.erase(&path("weft")).unwrap();

        for kept in ["weft/resolv.conf", "weft/ssl", "elsewhere/file"] {
            assert!(path(kept).exists(), "{kept}");
        }
        for erased in ["weft/ssl/key", "weft/old", "weft/link"] {
            assert!(!path(erased).exists(), "{erased}");
        }
    }
}
