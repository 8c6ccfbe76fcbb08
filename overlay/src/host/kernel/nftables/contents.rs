//! Empties a table instead of deleting it. When any base chain is deleted, the kernel drops all packets that
//! wait in a [netfilter queue](crate::host::kernel::packet_queue). An empty base chain has no effect.

use std::io;

use super::table::{NetlinkTable, TableChange};
use super::{GET_CHAIN, GET_OBJECT, GET_SET, GET_TABLE, REQUEST_ACK, REQUEST_DUMP, TABLE, text, value};
use crate::host::kernel::responses::attribute;

/// `NFT_TABLE_F_OWNER`.
const HAS_OWNER: u32 = 2;
/// `NFT_SET_ANONYMOUS`. Such a set is deleted with its rule.
const ANONYMOUS: u32 = 1;

/// The names of the things in a table.
pub(super) struct Contents {
    has_owner: bool,
    /// Each chain, with whether it is a base chain.
    chains: Vec<(String, bool)>,
    sets: Vec<String>,
    timeout_policies: Vec<String>,
}

impl Contents {
    /// Returns `None` unless the table exists and is active.
    pub(super) fn read(table: &NetlinkTable) -> io::Result<Option<Self>> {
        if table.is_active()? != Some(true) {
            return Ok(None);
        }

        // Older kernels list the contents of all tables.
        let name_in = |message: &[u8], kind: u16| {
            let is_in_table = text(attribute(message, 4, TABLE)?) == table.name;
            attribute(message, 4, kind).filter(|_| is_in_table).map(text)
        };
        let flags = table.query([GET_TABLE, REQUEST_ACK], None, |message| value(message.get(4..)?, 2))?;
        let chains = table.query([GET_CHAIN, REQUEST_DUMP], None, |chain| {
            Some((name_in(chain, 3)?, attribute(chain, 4, 4).is_some()))
        })?;
        let sets = table.query([GET_SET, REQUEST_DUMP], None, |set| {
            let is_anonymous = value(set.get(4..)?, 3).is_some_and(|flags| flags & ANONYMOUS != 0);
            if is_anonymous { None } else { name_in(set, 2) }
        })?;
        let timeout_policies = table.query([GET_OBJECT, REQUEST_DUMP], None, |object| name_in(object, 2))?;
        let has_owner = flags.iter().any(|flags| flags & HAS_OWNER != 0);
        Ok(Some(Self { has_owner, chains, sets, timeout_policies }))
    }

    /// Replaces the table's deletion with that of everything but its base chains. Returns `None` if the
    /// changes are meant to release the table from its owner, which only a deletion does.
    pub(super) fn spare_base_chains<'a>(
        &'a self,
        changes: &[TableChange<'a>],
    ) -> Option<Vec<TableChange<'a>>> {
        let deletion = changes.iter().position(|change| matches!(change, TableChange::Delete))?;
        let after = &changes[deletion + 1..];
        if self.has_owner && matches!(after.first(), Some(TableChange::Create)) {
            return None;
        }

        // Rules refer to everything else, and the elements of a map refer to chains.
        let regular_chains = self.chains.iter().filter(|(_, is_base)| !is_base);
        let mut sparing = changes[..deletion].to_vec();
        sparing.extend(self.chains.iter().map(|(name, _)| TableChange::DeleteRules(name)));
        sparing.extend(self.sets.iter().map(|name| TableChange::DeleteSet(name)));
        sparing.extend(regular_chains.map(|(name, _)| TableChange::DeleteChain(name)));
        sparing.extend(self.timeout_policies.iter().map(|name| TableChange::DeleteTimeoutPolicy(name)));
        sparing.extend_from_slice(after);
        Some(sparing)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use overlay_types::Family;

    use crate::host::kernel::nftables::IPV4;
    use crate::host::kernel::nftables::expression::{Expression, Field};
    use crate::host::kernel::nftables::layout::{Layout, ManagedTable};
    use crate::host::kernel::nftables::table::Hook;
    use crate::host::kernel::test_namespace::{in_namespace, run};
    use crate::host::kernel::test_queue::{QUEUED_PORT, TestQueue, queued_packets, send_to};

    fn layout(chain: &str) -> Layout {
        let mut layout = Layout::default();
        let key = Field::Source(Family::V4);
        layout.chain(chain).rule([Expression::Drop]);
        layout.map("map", key, vec![(vec![10, 0, 0, 1], chain.to_owned())]);
        layout.base_chain("base", Hook::Forward, 0).rule([Expression::GotoBy(key, "map")]);
        layout
    }

    #[test]
    #[ignore = "needs root: tests/run"]
    fn waiting_packet_survives_the_replacement_and_the_removal_of_a_table() {
        in_namespace(async {
            let queue = TestQueue::open();
            // As with isolation, conntrack stays on. The removal of its hooks would empty the queue too.
            run("nft", &["table ip tracking { chain c { ct state new; }; }"]);
            let open = || ManagedTable::open(IPV4, "t".to_owned()).unwrap();
            let listing = || run("nft", &["list", "table", "ip", "t"]);
            open().write(layout("older")).unwrap();
            run(
                "nft",
                &[r#"table ip t { ct timeout p { protocol tcp; }; chain c { ct timeout set "p"; }; }"#],
            );
            send_to(QUEUED_PORT);

            let mut table = open();
            table.write(layout("newer")).unwrap();
            assert!(table.verify(), "{}", listing());
            assert!(!listing().contains("older") && !listing().contains("timeout"), "{}", listing());
            assert_eq!(queued_packets(), 1, "the replacement has dropped the packet");

            table.remove().unwrap();
            assert!(!listing().contains("map"), "{}", listing());
            assert_eq!(queued_packets(), 1, "the removal has dropped the packet");

            queue.drop_packet(queue.socket().receive()[0].id);
            table.remove().unwrap();
            assert!(!table.may_exist());
        });
    }
}
