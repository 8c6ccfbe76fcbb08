//! The two isolation tables in the kernel, and their protection against `nft flush ruleset`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use overlay_types::Vni;
use tracing::info;

use crate::host::kernel::nftables::managed::{ManagedTable, Outcome};
use crate::host::kernel::nftables::owner::Nftables;
use crate::host::kernel::nftables::table::supports_ownership;
use crate::host::kernel::nftables::{BRIDGE, INET, ISOLATION};
use crate::host::system::file_watch::FileWatch;

/// The files and directories from which distributions load the firewall.
const RULESET_PATHS: [&str; 6] = [
    "/etc/nftables.conf",
    "/etc/sysconfig/nftables.conf",
    "/etc/nftables.nft",
    "/etc/nftables",
    "/etc/nftables.d",
    "/var/lib/nftables/rules-save",
];

/// The two nftables tables of one network. `ports` binds addresses to bridge ports, and `connections` filters
/// flows.
pub(super) struct Tables {
    pub ports: ManagedTable,
    pub connections: ManagedTable,
}

impl Tables {
    pub(super) fn new(nftables: &Nftables, vni: Vni) -> Self {
        let table = |family| nftables.table_in(family, format!("{ISOLATION}{vni}"));
        Self { ports: table(BRIDGE), connections: table(INET) }
    }

    pub(super) fn remove(&self) -> io::Result<Outcome> {
        self.connections.set(None).and(self.ports.set(None))
    }

    pub(super) fn set_owned(&self, is_owned: bool) {
        self.ports.set_owned(is_owned);
        self.connections.set_owned(is_owned);
    }
}

/// Decides whether overlayd owns its tables, so that no other process can change or remove them.
///
/// `nft` rejects an entire file that contains a table which another process owns. The tables therefore have
/// no owner on a host that has saved them with its firewall.
pub(super) struct Ownership {
    is_enabled: bool,
    /// Whether the kernel supports ownership, once it has been asked.
    is_supported: Option<bool>,
    /// The ruleset files, each with whether it contains the tables.
    files: BTreeMap<PathBuf, (FileWatch, bool)>,
}

impl Ownership {
    pub(super) fn new(is_enabled: bool) -> Self {
        Self { is_enabled, is_supported: None, files: BTreeMap::new() }
    }

    pub(super) fn is_wanted(&mut self) -> bool {
        self.is_enabled
            && *self.is_supported.get_or_insert_with(supports_ownership)
            && !self.are_tables_saved(&RULESET_PATHS.map(Path::new))
    }

    fn are_tables_saved(&mut self, places: &[&Path]) -> bool {
        let files_at = |place: &&Path| match fs::read_dir(place) {
            Ok(entries) => entries.flatten().map(|entry| entry.path()).collect(),
            Err(_) => vec![place.to_path_buf()],
        };
        let paths: Vec<PathBuf> = places.iter().flat_map(files_at).filter(|path| path.is_file()).collect();
        self.files.retain(|path, _| paths.contains(path));
        for path in paths {
            let (file, has_tables) =
                self.files.entry(path).or_insert_with_key(|path| (FileWatch::new(path), false));
            if !file.has_changed() {
                continue;
            }
            *has_tables =
                fs::read(&file.path).is_ok_and(|text| String::from_utf8_lossy(&text).contains(ISOLATION));
            if *has_tables {
                info!(
                    "a firewall reload interrupts network isolation, because {} contains the tables \
                     {ISOLATION}*: delete them from the file",
                    file.path.display()
                );
            }
        }
        self.files.values().any(|(_, has_tables)| *has_tables)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn saved_tables_are_noticed_in_a_file_or_a_directory() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("rules");
        for place in [directory.path(), &file] {
            let mut ownership = Ownership::new(true);
            for (table, is_saved) in [("filter", false), ("overlayd-separation-1", true)] {
                fs::write(&file, format!("table inet {table} {{}}")).unwrap();
                assert_eq!(ownership.are_tables_saved(&[place]), is_saved);
            }
            fs::remove_file(&file).unwrap();
            assert!(!ownership.are_tables_saved(&[place]));
        }
    }
}
