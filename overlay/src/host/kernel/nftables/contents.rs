//! Reads what one of overlayd's tables contains, in order to compare it with a [`Layout`], or to replace it
//! without deleting a base chain.

use std::io;

use super::layout::Layout;
use super::table::{ListedChain, NetlinkTable, OWNED, TableChange};
use super::{GET_CHAIN, GET_OBJECT, GET_SET, GET_TABLE, REQUEST_ACK, REQUEST_DUMP, TABLE, text, value};
use crate::host::kernel::responses::attribute;

/// `NFT_SET_ANONYMOUS` and `NFT_CHAIN_BINDING`. Such a set or chain is deleted with its rule.
const ANONYMOUS_SET: u32 = 1;
const ANONYMOUS_CHAIN: u32 = 4;
/// `NFT_SET_MAP`.
const MAP: u32 = 8;
/// The rules of a larger table are compared only by their comments, if they have any.
const MAX_COMPARED_RULES: usize = 256;

/// Lists the encoded rules of a table that has just been written. The kernel lists rules in another encoding
/// than it accepts, so [`matches()`] needs these.
pub(super) fn rule_code(table: &NetlinkTable, layout: &Layout) -> Option<Vec<Vec<u8>>> {
    let has_comments = layout.comments().any(|(_, comment)| !comment.is_empty());
    if has_comments && layout.comments().count() > MAX_COMPARED_RULES {
        return None;
    }
    Some(table.rules().ok()?.into_iter().map(|rule| rule.code).collect())
}

/// Returns whether the kernel's table equals `layout`, apart from empty chains and the values of counters.
pub(super) fn matches(table: &NetlinkTable, layout: &Layout, code: Option<&[Vec<u8>]>) -> io::Result<bool> {
    let rules = table.rules()?;
    let mut is_equal = table.is_active()? == Some(true)
        && rules.iter().map(|rule| (&rule.chain, &rule.comment)).eq(layout.comments())
        && code.is_none_or(|code| rules.iter().map(|rule| &rule.code).eq(code));
    for (name, base) in layout.base_chains() {
        is_equal = is_equal && table.chain(name)?.is_some_and(|chain| chain.is_at(base) && chain.accepts);
    }
    for name in layout.fixed_sets() {
        is_equal = is_equal && layout.has_elements(name, &table.chains_in(name)?);
    }
    Ok(is_equal)
}

/// The names of the things in a table.
pub(super) struct Contents {
    flags: u32,
    chains: Vec<ListedChain>,
    /// The sets, each with its flags.
    sets: Vec<(String, u32)>,
    /// The stateful objects, each with its type.
    objects: Vec<(String, u32)>,
}

impl Contents {
    /// Returns `None` unless the table exists and is active. A dormant table has no hooks, so its deletion
    /// drops no packet.
    pub(super) fn read(table: &NetlinkTable) -> io::Result<Option<Self>> {
        if table.is_active()? != Some(true) {
            return Ok(None);
        }

        // The kernel may list the contents of all tables.
        let is_in_table =
            |message: &[u8]| attribute(message, 4, TABLE).is_some_and(|of| text(of) == table.name);
        let number = |message: &[u8], kind| value(message.get(4..)?, kind);
        let name_and_number = |message: &[u8]| {
            let name = text(attribute(message, 4, 2)?);
            is_in_table(message).then(|| (name, number(message, 3).unwrap_or(0)))
        };

        let flags = table.query([GET_TABLE, REQUEST_ACK], &[], |message| number(message, 2))?;
        let chains = table.query([GET_CHAIN, REQUEST_DUMP], &[], |chain| {
            let is_named = number(chain, 10).unwrap_or(0) & ANONYMOUS_CHAIN == 0;
            if is_in_table(chain) && is_named { ListedChain::decode(chain) } else { None }
        })?;
        let mut sets = table.query([GET_SET, REQUEST_DUMP], &[], name_and_number)?;
        sets.retain(|(_, flags)| flags & ANONYMOUS_SET == 0);
        let objects = table.query([GET_OBJECT, REQUEST_DUMP], &[], name_and_number)?;
        Ok(Some(Self { flags: flags.into_iter().sum(), chains, sets, objects }))
    }

    /// Returns whether the table is owned, or else whether it is an ordinary table. An orphan is neither.
    pub(super) fn has_owner(&self, is_owned: bool) -> bool {
        self.flags & OWNED == if is_owned { OWNED } else { 0 }
    }

    fn base_chains(&self) -> impl Iterator<Item = &ListedChain> {
        self.chains.iter().filter(|chain| chain.is_base())
    }

    /// Gives other names to the base chains that `layout` wants at another hook, or at none. Returns the
    /// changes that do the same in the kernel.
    pub(super) fn rename_unsuitable_chains(&mut self, layout: &Layout) -> Vec<TableChange<'static>> {
        let mut changes = Vec::new();
        for chain in self.chains.iter_mut().filter(|chain| chain.is_base() && layout.has_chain(&chain.name)) {
            if !layout.base_chains().any(|(name, base)| *name == chain.name && chain.is_at(base)) {
                chain.name = format!("old_{}", chain.handle);
                changes.push(TableChange::RenameChain(chain.handle, chain.name.clone()));
            }
        }
        changes
    }

    /// Returns the changes that delete everything but the base chains, and make those accept all packets.
    pub(super) fn clearing(&self) -> Vec<TableChange<'_>> {
        // Rules refer to everything else, and the elements of a map refer to chains.
        let mut changes = vec![TableChange::DeleteAllRules];
        for (name, flags) in &self.sets {
            if flags & MAP != 0 {
                changes.push(TableChange::FlushSet(name));
            }
            changes.push(TableChange::DeleteSet(name));
        }
        for chain in &self.chains {
            if !chain.is_base() {
                changes.push(TableChange::DeleteChain(&chain.name));
            } else if !chain.accepts {
                changes.push(TableChange::AcceptByDefault(&chain.name));
            }
        }
        changes.extend(self.objects.iter().map(|(name, kind)| TableChange::DeleteObject(name, *kind)));
        changes
    }

    /// Returns the part of `layout` that remains after [`Self::clearing`].
    pub(super) fn kept_for(&self, layout: &Layout) -> Layout {
        let mut kept = Layout::default();
        for (name, base) in layout.base_chains() {
            if self.base_chains().any(|chain| chain.name == *name) {
                kept.attach(name, base.clone());
            }
        }
        kept
    }

    pub(super) fn deletion_of_unused_chains(&self, layout: &Layout) -> Vec<TableChange<'_>> {
        let unused = self.base_chains().filter(|chain| !layout.has_chain(&chain.name));
        unused.map(|chain| TableChange::DeleteChain(&chain.name)).collect()
    }
}
