//! A set of names to which several hosts or containers contribute. No I/O.

use std::collections::BTreeMap;
use std::ops::Bound;

/// Each name with how often it was added.
#[derive(Debug, Default)]
pub struct Counts(BTreeMap<String, usize>);

impl Counts {
    /// Counts a name in, or out.
    pub fn count(&mut self, name: &str, is_added: bool) {
        let before = self.0.remove(name).unwrap_or(0);
        let now = if is_added { before + 1 } else { before.saturating_sub(1) };
        self.0.extend((now > 0).then(|| (name.to_owned(), now)));
    }

    /// The same for `db.shop` and `shop`, given `1.db.shop`.
    pub fn count_parents(&mut self, name: &str, is_added: bool) {
        name.match_indices('.').for_each(|(dot, _)| self.count(&name[dot + 1..], is_added));
    }

    pub fn has(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    pub fn has_any(&self, range: (Bound<&str>, Bound<&str>)) -> bool {
        self.0.range::<str, _>(range).next().is_some()
    }
}
