//! Derives the temporary container of a trial from a service's saved definition, in which every `$` is
//! doubled.
//!
//! The service's replica is running meanwhile. The container must neither change that one's data, nor reach
//! it: through a shared Unix socket, a `restore` command would replace the live database.

use std::path::{Path, PathBuf};

use anyhow::Result;
use cli_common::json::{fields, items};
use cli_protocol::projects::CopyMode;
use serde_json::{Map, Value, json};

use super::{Place, create_like};
use crate::{
    host::projects::volumes::{
        extract::{Elsewhere, extract},
        locate,
        pack::{disk_usage, pack},
    },
    runtime_api::docker::Docker,
};

/// The settings that the container keeps. The others connect it with the host or with other containers.
const KEPT_SETTINGS: &str = "cap_add cap_drop command configs cpus domainname entrypoint env_file \
    environment group_add healthcheck hostname image init mem_limit memswap_limit pids_limit platform \
    privileged read_only runtime secrets security_opt shm_size stdin_open stop_grace_period stop_signal \
    sysctls tmpfs tty ulimits user userns_mode working_dir";
/// The size up to which the container gets a copy of another mount, which may have its configuration.
const MAX_COPIED_BYTES: u64 = 32_000_000;

/// Returns a project called `name`, which has only the `service` of the `saved` one, with these `mounts`.
pub(super) fn isolated(saved: &Value, service: &str, name: &str, mounts: Vec<Value>) -> Value {
    let own = &saved["services"][service];
    let is_kept = |key: &str| KEPT_SETTINGS.split_whitespace().any(|kept| kept == key);
    let kept = fields(own).filter(|(key, _)| is_kept(key)).map(|(key, value)| (key.clone(), value.clone()));
    let mut settings = Value::Object(kept.collect::<Map<_, _>>());

    settings["container_name"] = name.into();
    settings["network_mode"] = "none".into();
    settings["pull_policy"] = "never".into();
    settings["volumes"] = mounts.into();
    // If the host runs out of memory, the kernel must not choose the live database.
    settings["oom_score_adj"] = 1000.into();
    if let Some(limits) = own.pointer("/deploy/resources/limits") {
        settings["deploy"] = json!({"resources": {"limits": limits}});
    }

    // A command or a health check may call the service by its name.
    let hostname = own["hostname"].as_str().unwrap_or(service);
    settings["hostname"] = hostname.into();
    settings["extra_hosts"] = json!({service: "127.0.0.1", hostname: "127.0.0.1"});

    let mut document = json!({"name": name, "services": {service: settings}});
    for section in ["configs", "secrets"] {
        if let Some(entries) = saved.get(section) {
            document[section] = entries.clone();
        }
    }
    document
}

/// Returns the container's mounts. The stand-ins for the service's other mounts are created in `scratch`.
pub(super) async fn mounts(
    docker: &Docker<'_>,
    saved: &Value,
    service: &str,
    places: &[Place<'_>],
    scratch: &Path,
) -> Result<Vec<Value>> {
    let declared = &saved["services"][service]["volumes"];
    let mut mounts = Vec::new();
    for Place { load, data, .. } in places {
        // The image may have brought the mount.
        let own = items(declared).find(|mount| target(mount) == load.target);
        let source = own.map_or(data.clone(), |own| with_subpath(data, own));
        if !source.exists() {
            create_like(data, &source)?;
        }
        mounts.push(bind(&source, &load.target, false));
    }

    for (number, mount) in items(declared).enumerate() {
        if places.iter().any(|place| place.load.target == target(mount)) {
            continue;
        }

        let source = literal(&mount["source"]);
        let path = match mount["type"].as_str() {
            Some("bind") => Some(PathBuf::from(source)),
            // A volume of another driver has no path, and is left out.
            Some("volume") if !source.is_empty() => {
                let volume = locate(docker, &literal(&saved["volumes"][&source]["name"])).await;
                volume.ok().flatten().map(|path| with_subpath(&path, mount))
            }
            _ => {
                mounts.push(mount.clone());
                continue;
            }
        };
        if let Some(path) = path {
            mounts.extend(stand_in(mount, &path, &scratch.join(number.to_string()))?);
        }
    }
    Ok(mounts)
}

/// Returns the mount that replaces that of `source`. It may create the file or directory `copy`.
fn stand_in(mount: &Value, source: &Path, copy: &Path) -> Result<Option<Value>> {
    let is_read_only = mount["read_only"] == true;
    let Ok(source) = source.canonicalize() else { return Ok(None) };
    if !source.is_dir() && !source.is_file() {
        return Ok(None);
    }

    if disk_usage(&source) <= MAX_COPIED_BYTES {
        // A copy has no sockets.
        let (mut archive, prefix) = (Vec::new(), Path::new("copy"));
        pack(&source, prefix, CopyMode::Live, &mut archive)?;
        extract(&mut &archive[..], prefix, copy, &Elsewhere::new())?;
    } else if source.is_dir() && !is_read_only {
        create_like(&source, copy)?;
    } else {
        // No label of SELinux may change there.
        let source = escaped(&source.to_string_lossy());
        return Ok(Some(
            json!({"type": "bind", "source": source, "target": mount["target"], "read_only": true}),
        ));
    }
    Ok(Some(bind(copy, &target(mount), is_read_only)))
}

/// Returns the mount of one of the trial's own files or directories.
fn bind(source: &Path, target: &str, is_read_only: bool) -> Value {
    json!({
        "type": "bind",
        "source": escaped(&source.to_string_lossy()),
        "target": escaped(target),
        "read_only": is_read_only,
        "bind": {"create_host_path": true, "selinux": "z"},
    })
}

fn with_subpath(volume: &Path, mount: &Value) -> PathBuf {
    let subpath = literal(&mount["volume"]["subpath"]);
    if subpath.is_empty() { volume.to_owned() } else { volume.join(subpath.trim_start_matches('/')) }
}

fn target(mount: &Value) -> String {
    literal(&mount["target"]).trim_end_matches('/').to_owned()
}

fn literal(value: &Value) -> String {
    value.as_str().unwrap_or_default().replace("$$", "$")
}

fn escaped(text: &str) -> String {
    text.replace('$', "$$")
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::net::UnixListener};

    use anyhow::Context as _;

    use super::*;
    use crate::host::projects::directory::entries;

    #[test]
    fn container_shares_nothing_with_the_replica() {
        let saved = json!({
            "name": "shop", "networks": {"default": {"name": "weft"}}, "secrets": {"key": {"file": "/key"}},
            "services": {"db": {
                "image": "postgres", "environment": {"A": "b"}, "secrets": [{"source": "key"}],
                "container_name": "db", "networks": {"default": null}, "ports": [{"published": "5432"}],
                "restart": "always", "labels": {"weft.allow": "app"}, "ipc": "host", "pid": "service:app",
                "volumes_from": ["app"], "volumes": [{"type": "volume", "source": "data", "target": "/data"}],
                "deploy": {"restart_policy": {"condition": "any"}, "resources": {"limits": {"memory": "1"}}},
            }},
        });
        let expected = json!({
            "name": "trial", "secrets": {"key": {"file": "/key"}},
            "services": {"db": {
                "image": "postgres", "environment": {"A": "b"}, "secrets": [{"source": "key"}],
                "container_name": "trial", "network_mode": "none", "pull_policy": "never", "volumes": [],
                "oom_score_adj": 1000, "hostname": "db", "extra_hosts": {"db": "127.0.0.1"},
                "deploy": {"resources": {"limits": {"memory": "1"}}},
            }},
        });
        assert_eq!(isolated(&saved, "db", "trial", Vec::new()), expected);
    }

    #[test]
    fn other_mounts_lead_neither_to_the_replicas_files_nor_to_its_sockets() -> Result<()> {
        let root = tempfile::tempdir()?;
        let [live, copy] = ["live", "copy"].map(|name| root.path().join(name));
        fs::create_dir(&live)?;
        fs::write(live.join("init.sql"), "select 1")?;
        let _server = UnixListener::bind(live.join("socket"))?;

        let mount = json!({"target": "/run/db/"});
        assert_eq!(stand_in(&mount, &live.join("socket"), &copy)?, None);

        let replaced = stand_in(&mount, &live, &copy)?.context("the directory is left out")?;
        assert_eq!(replaced, bind(&copy, "/run/db", false));
        assert_eq!(entries(&copy).collect::<Vec<_>>(), [copy.join("init.sql")]);
        Ok(())
    }
}
