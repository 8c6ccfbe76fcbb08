//! Chooses what a container writes to its mounts.

use super::generate::{FILES, Generator, is_text};
use super::project::BUILD_CONTEXT;
use super::tree::{WRITTEN, contains};
use super::view::Container;

pub(super) struct Write {
    /// A shell command, whose path is relative to the container's root directory.
    pub(super) command: String,
    pub(super) project_path: Option<String>,
}

/// Chooses writes that are possible in both containers. Some mounts get none, as configuration often does.
pub(super) fn choose(generator: &mut Generator, reference: &Container, actual: &Container) -> Vec<Write> {
    let mut writes = Vec::new();
    for (target, mount) in &reference.mounts {
        let mut candidates = Vec::new();
        for (path, entry) in &reference.files {
            let source = reference.project_path(path);
            let is_in_mount = reference.mount_of(path).is_some_and(|(innermost, _)| innermost == target);
            // Compose would build from the written files, while the operator's machine never gets them.
            let is_built = source.as_ref().is_some_and(|source| contains(BUILD_CONTEXT, source));
            let is_data = entry.is_directory || is_text(source.as_ref().unwrap_or(path));
            let is_writable = entry.is_writable && actual.files.contains_key(path);
            if is_in_mount && is_data && is_writable && !is_built {
                candidates.push((path, entry.is_directory, source));
            }
        }
        if candidates.is_empty() || mount.is_in_memory {
            continue;
        }

        for _ in 0..generator.pick(&[0, 1, 1, 2]) {
            let (path, is_directory, project_path) = generator.pick(&candidates);
            let is_mountable = project_path.as_deref().is_some_and(|source| FILES.contains(&source));
            let number = generator.serial();
            let command = if is_directory && path == target && generator.chance(10) {
                // The entry points of many images do this.
                format!("chown 999:999 .{path}")
            } else if is_directory {
                format!("echo {WRITTEN} {number} >.{path}/w{number}.txt")
            } else if !is_mountable && generator.chance(25) {
                format!("rm -f .{path}")
            } else {
                format!("echo {WRITTEN} {number} >>.{path}")
            };
            writes.push(Write { command, project_path });
        }
    }
    writes
}
