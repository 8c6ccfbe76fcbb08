//! The keys of the v2 API, and their paths in the tree.

use crate::keyspace::v2::path;

/// The directory of the tree that holds the users' keys. Users do not see this prefix.
pub const KEYS_ROOT: &str = "/1";

/// The path in the tree of a user's key.
pub fn full_path(key: &str) -> String {
    match &*path::clean(key) {
        "/" => KEYS_ROOT.to_owned(),
        key => format!("{KEYS_ROOT}{key}"),
    }
}

/// A path of the tree as users see it, without [`KEYS_ROOT`]; empty for the root.
pub fn user_path(path: &str) -> &str {
    path.strip_prefix(KEYS_ROOT).unwrap_or(path)
}
