//! Observes what the containers of a project see. It reads Docker's own files and `/proc/PID/root`, because
//! `docker inspect` and `docker exec` would take more CPU time than the deployments.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result};
use serde_json::Value;

use super::hosts;
use super::tree::{WRITTEN, contains};
use crate::deploy::Site;

#[derive(Debug, PartialEq)]
pub(super) struct Container {
    pub(super) service: String,
    pub(super) host: usize,
    pub(super) id: String,
    /// The PID is 0 unless the container is running.
    pub(super) pid: u64,
    /// The environment, the command and the user. The variable `IMAGE` identifies the image.
    pub(super) settings: BTreeSet<String>,
    /// The mounts, by their targets.
    pub(super) mounts: BTreeMap<String, MountPoint>,
    /// Everything below `/m`, which has all mounts and the result of a build.
    pub(super) files: BTreeMap<String, Entry>,
}

#[derive(Debug, PartialEq)]
pub(super) struct MountPoint {
    /// The source, such as `./data`, if it is in the directory of a project that was started by hand.
    pub(super) project_path: Option<String>,
    pub(super) anonymous_volume: Option<String>,
    pub(super) is_in_memory: bool,
}

#[derive(Debug, PartialEq)]
pub(super) struct Entry {
    pub(super) is_directory: bool,
    pub(super) is_writable: bool,
    /// The owner, the group and the mode.
    pub(super) permissions: String,
    pub(super) lines: Vec<String>,
}

impl Entry {
    pub(super) fn written_lines(&self) -> Vec<&String> {
        self.lines.iter().filter(|line| line.starts_with(WRITTEN)).collect()
    }
}

impl Container {
    pub(super) fn is_running(&self) -> bool {
        self.pid != 0
    }

    /// Returns the innermost mount that contains a path, with its target.
    pub(super) fn mount_of(&self, path: &str) -> Option<(&String, &MountPoint)> {
        self.mounts.iter().rfind(|(target, _)| contains(target, path))
    }

    /// Translates a path in the container to one in the project's directory.
    pub(super) fn project_path(&self, path: &str) -> Option<String> {
        let (target, mount) = self.mount_of(path)?;
        Some(format!("{}{}", mount.project_path.as_ref()?, &path[target.len()..]))
    }
}

/// Returns the project's containers on these hosts, in the order of their services.
pub(super) fn observe(site: &Site<'_>, hosts: &[usize], project: &str) -> Result<Vec<Container>> {
    let script = format!(
        r#"grep -hsF '"com.docker.compose.project":"{project}"' /var/lib/docker/containers/*/config.v2.json |
        while read -r config; do
            printf '%s\n' "$config"
            pid=${{config#*'"Pid":'}}
            cd "/proc/${{pid%%,*}}/root" && [ -d m ] || continue
            find m -mindepth 1 -printf '/%p %y ' \( -writable -printf rw -o -printf ro \) \
                -printf ' %U:%G %m\n'
            grep -ra '' m || [ $? = 1 ]
        done"#
    );

    let mut containers = Vec::new();
    for &host in hosts {
        for line in site.on(host, &script)?.lines() {
            if line.starts_with('{') {
                containers.push(parse_container(&serde_json::from_str(line)?, host, project));
            } else {
                let parsed =
                    containers.last_mut().and_then(|container| parse_file(line, &mut container.files));
                parsed.with_context(|| format!("the list of files has the line {line:?}"))?;
            }
        }
    }
    containers.sort_by(|left, right| left.service.cmp(&right.service));
    Ok(containers)
}

fn parse_container(state: &Value, host: usize, project: &str) -> Container {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let config = &state["Config"];
    let mut settings: BTreeSet<String> = config["Env"].as_array().into_iter().flatten().map(text).collect();
    settings.extend(["Cmd", "User"].map(|key| format!("{key}: {}", config[key])));

    let mut mounts = BTreeMap::new();
    for (target, mount) in state["MountPoints"].as_object().into_iter().flatten() {
        let source = text(&mount["Source"]);
        let volume = text(&mount["Name"]);
        let mount = MountPoint {
            project_path: source.strip_prefix(&hosts::directory(project)).map(|rest| format!(".{rest}")),
            is_in_memory: mount["Type"] == "tmpfs" || volume.ends_with("_memory"),
            anonymous_volume: Some(volume).filter(|name| name.len() == 64),
        };
        mounts.insert(target.clone(), mount);
    }

    Container {
        service: text(&config["Labels"]["com.docker.compose.service"]),
        host,
        id: text(&state["ID"]),
        pid: state["State"]["Pid"].as_u64().unwrap_or(0),
        settings,
        mounts,
        files: BTreeMap::new(),
    }
}

/// Adds a line of `find`, which begins with a slash, or of `grep`.
fn parse_file(line: &str, files: &mut BTreeMap<String, Entry>) -> Option<()> {
    if !line.starts_with('/') {
        let (path, text) = line.split_once(':')?;
        files.get_mut(&format!("/{path}"))?.lines.push(text.to_owned());
        return Some(());
    }

    let [path, kind, access, permissions] = line.splitn(4, ' ').collect::<Vec<_>>()[..] else { return None };
    let entry = Entry {
        is_directory: kind == "d",
        is_writable: access == "rw",
        permissions: permissions.to_owned(),
        lines: Vec::new(),
    };
    files.insert(path.to_owned(), entry);
    Some(())
}
