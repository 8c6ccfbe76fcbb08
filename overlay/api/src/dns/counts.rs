//! A reference-counted set of DNS names. Several hosts or containers can add the same name, which stays until
//! all of them have removed it.

use std::collections::BTreeMap;
use std::ops::Bound;

/// The reference count of each name.
#[derive(Debug, Default)]
pub struct Counts(BTreeMap<String, usize>);

impl Counts {
    /// Increments the count of `name` if `is_added` is set, and otherwise decrements it.
    pub fn update(&mut self, name: &str, is_added: bool) {
        let before = self.0.remove(name).unwrap_or(0);
        let now = if is_added { before + 1 } else { before.saturating_sub(1) };
        self.0.extend((now > 0).then(|| (name.to_owned(), now)));
    }

    /// Updates the counts of all parent domains of `name`: for `1.db.shop`, these are `db.shop` and `shop`.
    pub fn update_parents(&mut self, name: &str, is_added: bool) {
        name.match_indices('.').for_each(|(dot, _)| self.update(&name[dot + 1..], is_added));
    }

    pub fn has(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    pub fn range(&self, range: (Bound<&str>, Bound<&str>)) -> impl Iterator<Item = &str> + use<'_> {
        self.0.range::<str, _>(range).map(|(name, _)| name.as_str())
    }
}
