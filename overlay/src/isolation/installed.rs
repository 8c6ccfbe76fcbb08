//! The two isolation tables in the kernel, and their protection against `nft flush ruleset`.

use std::io;

use overlay_types::Vni;
use tracing::info;

use crate::host::kernel::nftables::layout::ManagedTable;
use crate::host::kernel::nftables::table::supports_ownership;
use crate::host::kernel::nftables::{BRIDGE, INET, ISOLATION};
use crate::host::system::file_watch::FileWatch;

/// The files from which distributions load the firewall.
const RULESET_FILES: [&str; 4] = [
    "/etc/nftables.conf",
    "/etc/sysconfig/nftables.conf",
    "/etc/nftables.nft",
    "/var/lib/nftables/rules-save",
];

/// The two nftables tables of one network. `ports` binds addresses to bridge ports, and `connections` filters
/// flows.
pub(super) struct Tables {
    pub ports: ManagedTable,
    pub connections: ManagedTable,
    /// The nftables generation in which the tables were last known to be correct.
    pub verified: Option<u32>,
}

impl Tables {
    pub(super) fn open(vni: Vni) -> io::Result<Self> {
        let open = |family| ManagedTable::open(family, format!("{ISOLATION}{vni}"));
        Ok(Self { ports: open(BRIDGE)?, connections: open(INET)?, verified: None })
    }

    pub(super) fn remove(&mut self) -> io::Result<()> {
        self.connections.remove().and(self.ports.remove())
    }

    pub(super) fn set_owned(&mut self, is_owned: bool) {
        self.ports.set_owned(is_owned);
        self.connections.set_owned(is_owned);
    }

    /// Returns whether the tables are still as written. Reads them back only if the nftables generation has
    /// changed.
    pub(super) fn verify(&mut self) -> bool {
        let generation = self.connections.generation();
        let is_intact = generation.is_some() && self.verified == generation
            || self.ports.verify() & self.connections.verify();
        self.verified = generation.filter(|_| is_intact);
        is_intact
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
    files: [(FileWatch, bool); 4],
}

impl Ownership {
    pub(super) fn new(is_enabled: bool) -> Self {
        let files = RULESET_FILES.map(|path| (FileWatch::new(path.as_ref()), false));
        Self { is_enabled, is_supported: None, files }
    }

    pub(super) fn is_wanted(&mut self) -> bool {
        self.is_enabled
            && *self.is_supported.get_or_insert_with(supports_ownership)
            && !self.are_tables_saved()
    }

    fn are_tables_saved(&mut self) -> bool {
        for (file, has_tables) in &mut self.files {
            if !file.has_changed() {
                continue;
            }
            *has_tables = std::fs::read_to_string(&file.path).is_ok_and(|text| text.contains(ISOLATION));
            if *has_tables {
                info!(
                    "a firewall reload interrupts network isolation, because {} contains the tables \
                     {ISOLATION}*: delete them from the file",
                    file.path.display()
                );
            }
        }
        self.files.iter().any(|(_, has_tables)| *has_tables)
    }
}
