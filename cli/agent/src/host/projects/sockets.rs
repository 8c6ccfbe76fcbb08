//! Asks the kernel on which TCP ports a container accepts connections.
//!
//! A test connection would depend on the container's isolation, and show up in its log. The sockets are matched with
//! the container's processes, because its network namespace may be the host's or another container's.

use std::{collections::BTreeSet, fs, path::PathBuf};

use overlay_types::sockets::{self, Socket};

/// The directories of all processes in `/proc`, each with its cgroups, whose names include the container's ID.
pub(super) struct Processes(Vec<(PathBuf, String)>);

impl Processes {
    pub(super) fn scan() -> Self {
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        let processes = entries.filter(|entry| entry.file_name().to_string_lossy().parse::<u32>().is_ok());
        Self(
            processes
                .filter_map(|entry| {
                    Some((entry.path(), fs::read_to_string(entry.path().join("cgroup")).ok()?))
                })
                .collect(),
        )
    }

    pub(super) fn listening_ports(&self, container: &str) -> BTreeSet<u16> {
        let own: Vec<&PathBuf> =
            self.0.iter().filter(|(_, groups)| groups.contains(container)).map(|(path, _)| path).collect();

        let descriptors =
            own.iter().flat_map(|process| fs::read_dir(process.join("fd")).into_iter().flatten().flatten());
        let targets = descriptors.filter_map(|entry| fs::read_link(entry.path()).ok());
        let inodes: BTreeSet<String> = targets
            .filter_map(|target| {
                Some(target.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.to_owned())
            })
            .collect();

        let mut ports = BTreeSet::new();
        for table in ["net/tcp", "net/tcp6"] {
            // Any process will do, but it may have exited by now.
            let text = own
                .iter()
                .find_map(|process| fs::read_to_string(process.join(table)).ok())
                .unwrap_or_default();
            ports.extend(
                text.lines()
                    .filter_map(listener)
                    .filter(|(_, inode)| inodes.contains(*inode))
                    .map(|(port, _)| port),
            );
        }
        ports
    }
}

/// Returns the port and the inode of a line of `/proc/net/tcp`, if it is a listener that other containers can reach.
fn listener(line: &str) -> Option<(u16, &str)> {
    let Socket { address, is_listening, inode } = sockets::parse(line)?;
    if !is_listening || address.ip().to_canonical().is_loopback() {
        return None;
    }
    Some((address.port(), inode))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listeners_outside_the_loopback_interface_count() {
        for (local, state, port) in [
            ("00000000:1F90", "0A", Some(8080)),
            ("00000000000000000000000000000000:0050", "0A", Some(80)),
            ("00000000:1F90", "01", None),
            ("0B00007F:A1B2", "0A", None),
            ("00000000000000000000000001000000:0050", "0A", None),
            ("0000000000000000FFFF00000100007F:0050", "0A", None),
        ] {
            let line =
                format!("0: {local} 00000000:0000 {state} 00000000:00000000 00:00000000 00000000 0 0 4711 1");
            assert_eq!(listener(&line), port.map(|port| (port, "4711")), "{local}");
        }
    }
}
