//! Tracks which v2 keys `cli migrate` copies: the directories and keys given with `--prefix`, and the hidden
//! keys discovered under them. This module performs no I/O.
//!
//! A key whose name begins with `_` is hidden: listings and watches of the directories above it leave it out.

/// The directories and keys to copy, as absolute paths without a trailing slash. No entry appears in the
/// recursive listing of another entry.
#[derive(Debug, Clone, Default)]
pub(super) struct Prefixes(Vec<String>);

/// The position of a key relative to the prefixes, which determines whether it is copied.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum KeyScope {
    /// The key is covered by a prefix and is copied.
    Inside,
    /// The key is at or below the given hidden key, which must be added as a prefix before it is copied.
    Hidden(String),
    /// The key is not copied, but it is an ancestor of the given prefixes. Deleting it also deletes them.
    Above(Vec<String>),
    /// The key is not copied, and no prefix is below it.
    Elsewhere,
}

impl Prefixes {
    /// Normalizes the paths that the user gave, and drops those that another path already covers.
    pub(super) fn new(paths: &[String]) -> Self {
        let mut prefixes = Self::default();
        // Shorter ones first, because they may contain the longer ones.
        let mut paths: Vec<String> = paths.iter().map(|path| normalize(path)).collect();
        paths.sort_by_key(String::len);
        for path in paths {
            if prefixes.scope_of(&path) != KeyScope::Inside {
                prefixes.0.push(path);
            }
        }
        prefixes
    }

    /// Encodes the source cluster's ID and the prefixes as the value of the marker key, which lets an
    /// interrupted migration resume.
    pub(super) fn to_marker(&self, cluster_id: &str) -> String {
        format!("{cluster_id}\n{}", self.0.join("\n"))
    }

    /// Parses a [marker](Self::to_marker). Returns no prefixes if it was written for a different source
    /// cluster.
    pub(super) fn from_marker(marker: &str, cluster_id: &str) -> Self {
        match marker.split_once('\n') {
            Some((from, prefixes)) if from == cluster_id && !from.is_empty() => {
                Self(prefixes.lines().map(str::to_owned).collect())
            }
            _ => Self::default(),
        }
    }

    /// Returns all prefixes, in the order in which they were added.
    pub(super) fn all(&self) -> &[String] {
        &self.0
    }

    /// Returns the prefixes that are hidden keys, or below one.
    pub(super) fn hidden(&self) -> Vec<&str> {
        self.0.iter().map(String::as_str).filter(|path| path.contains("/_")).collect()
    }

    /// Adds a hidden key that was found.
    pub(super) fn add(&mut self, path: String) {
        self.0.push(path);
    }

    /// Returns the deepest directory that contains all prefixes.
    pub(super) fn common_ancestor(&self) -> String {
        let mut paths = self.0.iter();
        let mut common: Vec<&str> = paths.next().map_or_default(|path| components(path).collect());
        for path in paths {
            let same = common.iter().zip(components(path)).take_while(|(one, other)| **one == *other).count();
            common.truncate(same);
        }
        format!("/{}", common.join("/"))
    }

    /// Returns the position of `key` relative to the prefixes.
    pub(super) fn scope_of(&self, key: &str) -> KeyScope {
        // Use the longest matching prefix, because a prefix at or below a hidden key makes that subtree
        // visible.
        let enclosing = self
            .0
            .iter()
            .filter(|prefix| relative_path(prefix, key).is_some())
            .max_by_key(|prefix| prefix.len());
        let Some(rest) = enclosing.and_then(|prefix| relative_path(prefix, key)) else {
            let above: Vec<String> =
                self.0.iter().filter(|prefix| relative_path(key, prefix).is_some()).cloned().collect();
            return if above.is_empty() { KeyScope::Elsewhere } else { KeyScope::Above(above) };
        };
        let Some(at) = rest.find("/_") else { return KeyScope::Inside };
        let name = &rest[at + 1..];
        let end = key.len() - name.len() + name.find('/').unwrap_or(name.len());
        KeyScope::Hidden(key[..end].to_owned())
    }
}

fn components(path: &str) -> impl Iterator<Item = &str> {
    path.split('/').filter(|name| !name.is_empty())
}

fn normalize(path: &str) -> String {
    format!("/{}", components(path).collect::<Vec<_>>().join("/"))
}

/// Returns the part of `key` after `directory`, including the leading slash. The result is empty if they are
/// equal, and `None` if the key is outside the directory.
fn relative_path<'a>(directory: &str, key: &'a str) -> Option<&'a str> {
    let rest = key.strip_prefix(directory.trim_end_matches('/'))?;
    (rest.is_empty() || rest.starts_with('/')).then_some(rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prefixes(paths: &[&str]) -> Prefixes {
        Prefixes::new(&paths.iter().map(|&path| path.to_owned()).collect::<Vec<_>>())
    }

    #[test]
    fn redundant_prefixes_are_dropped() {
        assert_eq!(prefixes(&["/a//b/", "/", "/_h", "a", "/c/_d/e"]).all(), ["/", "/_h", "/c/_d/e"]);
        assert_eq!(prefixes(&["/_h", "/"]).hidden(), ["/_h"]);
    }

    #[test]
    fn marker_is_accepted_only_for_the_same_cluster() {
        let marker = prefixes(&["/a b", "/c/_d"]).to_marker("cdf8");
        let resumed = Prefixes::from_marker(&marker, "cdf8");
        for (key, scope) in [
            ("/a b", KeyScope::Inside),
            ("/c/_d/x", KeyScope::Inside),
            ("/c", KeyScope::Above(vec!["/c/_d".to_owned()])),
        ] {
            assert_eq!(resumed.scope_of(key), scope);
        }
        for (marker, from) in [(marker.as_str(), "cdf9"), ("", ""), ("\n/", "")] {
            assert_eq!(Prefixes::from_marker(marker, from).scope_of("/a b"), KeyScope::Elsewhere);
        }
    }

    #[test]
    fn common_ancestor_contains_all_prefixes() {
        for (paths, common) in
            [(&["/a/b"][..], "/a/b"), (&["/a/b/c", "/a/b/d", "/a/bc"], "/a"), (&["/a", "/_h"], "/")]
        {
            assert_eq!(prefixes(paths).common_ancestor(), common);
        }
    }

    #[test]
    fn scope_reports_the_first_uncovered_hidden_ancestor() {
        let hidden = |path: &str| KeyScope::Hidden(path.to_owned());
        let mut all = prefixes(&["/"]);
        assert_eq!(all.scope_of("/a/b_c"), KeyScope::Inside);
        assert_eq!(all.scope_of("/a/_b/c/_d/e"), hidden("/a/_b"));
        all.add("/a/_b".to_owned());
        assert_eq!(all.scope_of("/a/_b"), KeyScope::Inside);
        assert_eq!(all.scope_of("/a/_b/c/_d/e"), hidden("/a/_b/c/_d"));
        assert_eq!(prefixes(&["/_h"]).scope_of("/_h/x"), KeyScope::Inside);
    }

    #[test]
    fn scope_of_an_ancestor_lists_the_prefixes_below_it() {
        let some = prefixes(&["/a/b", "/a/c/d"]);
        assert_eq!(some.scope_of("/a/c"), KeyScope::Above(vec!["/a/c/d".to_owned()]));
        assert_eq!(some.scope_of("/a/bc"), KeyScope::Elsewhere);
    }
}
