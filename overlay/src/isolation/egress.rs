//! Enforces the label `weft.internal`, which replaces Docker's internal networks in the overlay. This module
//! performs no I/O.
//!
//! An internal container may connect only to protected containers, whose own policies then decide. Any
//! unidentified container may be internal, so its packets cannot leave the overlay until it is listed.

use overlay_types::Subnet;

use super::inventory::Inventory;
use super::rules::{Egress, Rules};

/// Adds the egress restrictions to `rules`.
pub(super) fn compile(rules: Rules, inventory: &Inventory, networks: &[Subnet]) -> Rules {
    let internal = inventory.entries().filter(|entry| entry.is_internal() && entry.doubted.is_none());
    let protected = inventory.entries().filter(|entry| entry.has_label() || rules.denies_unknown);
    let egress = Egress {
        networks: networks.to_vec(),
        internal: internal
            .flat_map(|entry| entry.container.addresses())
            .filter(|address| rules.is_own(*address))
            .collect(),
        protected: protected.flat_map(|entry| entry.container.addresses()).collect(),
    };
    Rules { egress: Some(egress), ..rules }
}
