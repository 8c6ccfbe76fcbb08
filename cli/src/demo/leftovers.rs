//! Checks that the demo has left nothing behind: no process in its namespaces, and no directory.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::network::namespace::NamespaceRef;

/// Opens those of `networks` that the process `pid` still holds, or that are mounted at `mounts`. Keep the
/// files until [`find`] has run: the kernel gives the inode number of a freed namespace to the next new one,
/// whose processes would then count as leftovers.
pub(super) fn hold_open(networks: &[NamespaceRef], pid: u32, mounts: &[PathBuf]) -> Vec<File> {
    // If the process has exited, its ID may belong to another program.
    let is_ours = |path: &PathBuf| {
        fs::metadata(path).is_ok_and(|file| networks.iter().any(|network| network.inode == file.ino()))
    };
    let paths = networks.iter().map(|network| network.path_in(pid)).chain(mounts.iter().cloned());
    paths.filter(is_ours).filter_map(|path| File::open(path).ok()).collect()
}

/// Lists, as `pid (name)`, the processes in any of `namespaces`, which are inode numbers of network or PID
/// namespaces. Processes that cannot be inspected belong to other users, and are skipped.
pub(super) fn processes_in(namespaces: &BTreeSet<u64>) -> Vec<String> {
    let Ok(entries) = fs::read_dir("/proc") else { return Vec::new() };
    let mut found = Vec::new();
    for entry in entries.flatten() {
        let name = entry.file_name();
        let Some(pid) = name.to_str().filter(|text| text.bytes().all(|byte| byte.is_ascii_digit())) else {
            continue;
        };
        let inside = ["net", "pid"].iter().any(|kind| {
            fs::metadata(entry.path().join("ns").join(kind))
                .is_ok_and(|file| namespaces.contains(&file.ino()))
        });
        if inside {
            let command = fs::read_to_string(entry.path().join("comm")).unwrap_or_default();
            found.push(format!("{pid} ({})", command.trim()));
        }
    }
    found
}

/// Describes each leftover process and directory for the user. The list is empty after a complete cleanup.
pub(super) fn find(namespaces: &BTreeSet<u64>, work_dir: &Path) -> Vec<String> {
    let mut left: Vec<String> =
        processes_in(namespaces).into_iter().map(|process| format!("process {process}")).collect();
    if work_dir.exists() {
        left.push(format!("directory {}", work_dir.display()));
    }
    left
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test may panic")]

    use std::os::fd::AsRawFd as _;

    use super::*;

    #[test]
    fn this_process_is_found_by_its_own_namespace() {
        let own = BTreeSet::from([fs::metadata("/proc/self/ns/net").unwrap().ino()]);
        let pid = std::process::id().to_string();
        assert!(processes_in(&own).iter().any(|process| process.starts_with(&format!("{pid} ("))));
        assert!(processes_in(&BTreeSet::from([1])).is_empty());
    }

    #[test]
    fn namespace_is_held_open_only_if_the_descriptor_still_refers_to_it() {
        let held = File::open("/proc/self/ns/net").unwrap();
        let held_inode = held.metadata().unwrap().ino();
        let other_inode = fs::metadata("/proc/self/ns/pid").unwrap().ino();

        let [open, other] = [held_inode, other_inode].map(|inode| {
            let network = NamespaceRef { name: "host1".to_owned(), fd: held.as_raw_fd(), inode };
            hold_open(&[network], std::process::id(), &[])
        });
        drop(held);
        let inodes: Vec<u64> = open.iter().map(|file| file.metadata().unwrap().ino()).collect();
        assert_eq!(inodes, [held_inode]);
        assert!(other.is_empty());
    }

    #[test]
    fn existing_directory_is_reported_as_a_leftover() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(find(&BTreeSet::new(), dir.path()).len(), 1);
        assert_eq!(find(&BTreeSet::new(), &dir.path().join("gone")), Vec::<String>::new());
    }
}
