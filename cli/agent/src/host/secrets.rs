//! Deletes the secrets of a host that is removed from its cluster. Unlike its certificates, they cannot be
//! revoked.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result};
use cli_common::output::with_causes;
use cli_protocol::{
    cluster::{adoption::KUBECONFIG, wire::PartialFailures},
    projects::{ROOT, backups::files::SCHEDULES, project_dir},
};
use overlay_api::domains::INGRESS;
use weft_common::file::remove_if_exists;

use super::{
    aside::moved_aside,
    projects::{self, departure},
};
use crate::{
    ingress::Files,
    runtime_api::docker::{Docker, SOCKET, filter},
};

/// Deletes the backups' credentials, an adopted kubeconfig, Caddy with its keys, and the replicas without
/// data with their secrets.
pub(super) async fn delete() -> Result<PartialFailures> {
    projects::remove_backup_timers().await?;
    delete_credentials(Path::new("/"))?;

    let PartialFailures(mut failures) = remove_caddy().await?;
    for project in departure::deployed_projects() {
        let deleted = async {
            let docker = Docker::connect(Path::new(SOCKET)).await.context("Docker")?;
            departure::delete_unused_secrets(&docker, project.clone()).await
        };
        if let Err(error) = deleted.await {
            failures.push(format!(
                "the secrets of {project} remain ({}). Delete `revisions` and `files` in {ROOT}/{project} \
                 there",
                with_causes(&error)
            ));
        }
    }
    Ok(PartialFailures(failures))
}

/// Deletes the credentials in `etc/weft` below `root`.
fn delete_credentials(root: &Path) -> Result<()> {
    for secret in [SCHEDULES, KUBECONFIG] {
        let current = root.join(secret.trim_start_matches('/'));
        with_earlier_copies(&current).iter().try_for_each(|path| remove(path))?;
    }
    Ok(())
}

/// Returns an entry of `/etc/weft`, and its copies from the clusters that the host has left before.
fn with_earlier_copies(current: &Path) -> Vec<PathBuf> {
    let Some((settings, name)) = current.parent().zip(current.file_name()) else { return Vec::new() };
    moved_aside(settings).iter().map(|aside| aside.join(name)).chain([current.to_owned()]).collect()
}

/// Removes Caddy's containers and files, which no other command could do once the host has left. The files
/// are deleted even if Docker does not respond.
pub(super) async fn remove_caddy() -> Result<PartialFailures> {
    let label = format!("com.docker.compose.project={INGRESS}");
    let mut failures = Vec::new();
    if Files::of_host().exist()
        && let Err(error) = remove_containers(&label).await
    {
        failures.push(format!(
            "Caddy's containers remain ({}). Run there: docker rm -f $(docker ps -aqf label={label})",
            with_causes(&error)
        ));
    }

    // A former entry host still has the certificates with their private keys.
    remove(Path::new(&project_dir(&INGRESS.parse()?)))?;
    Ok(PartialFailures(failures))
}

async fn remove_containers(label: &str) -> Result<()> {
    let docker = Docker::connect(Path::new(SOCKET)).await?;
    for container in docker.containers(&format!("all=1&{}", filter("label", label))).await? {
        docker.remove(container.id.as_str()).await?;
    }
    Ok(())
}

/// Deletes a file or a directory, if it exists.
fn remove(path: &Path) -> Result<()> {
    let removed = if path.is_dir() { fs::remove_dir_all(path) } else { remove_if_exists(path) };
    removed.with_context(|| format!("cannot delete {}", path.display()))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn schedules_of_earlier_clusters_are_found_too() {
        let dir = tempfile::tempdir().unwrap();
        let [earlier, current, other] =
            ["weft.2027-01-01-120000", "weft", "weft.mine"].map(|name| dir.path().join(name).join("backups"));
        for path in [&earlier, &current, &other] {
            fs::create_dir_all(path).unwrap();
        }
        assert_eq!(with_earlier_copies(&current), [earlier, current]);
    }

    #[test]
    fn adopted_kubeconfig_is_deleted_but_not_the_operators_own() {
        let root = tempfile::tempdir().unwrap();
        let files = [
            ("etc/weft/overlayd.kubeconfig", false),
            ("etc/weft.2027-01-01-120000/overlayd.kubeconfig", false),
            ("etc/weft/backups/shop.json", false),
            ("etc/weft/mine.kubeconfig", true),
        ];
        for (name, _) in files {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "secret").unwrap();
        }

        // An interrupted removal is repeated.
        for _ in 0..2 {
            delete_credentials(root.path()).unwrap();
        }
        for (name, stays) in files {
            assert_eq!(root.path().join(name).exists(), stays, "{name}");
        }
    }
}
