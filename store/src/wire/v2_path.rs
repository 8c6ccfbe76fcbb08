//! Maps the keys that v2 clients use to paths in the internal tree, and back.

use crate::keyspace::v2::path;

/// The tree directory that holds the clients' keys. Clients do not see this prefix.
pub const KEYS_ROOT: &str = "/1";

/// Returns the tree path of a client's key.
pub fn full_path(key: &str) -> String {
    match &*path::clean(key) {
        "/" => KEYS_ROOT.to_owned(),
        key => format!("{KEYS_ROOT}{key}"),
    }
}

/// Returns a tree path as clients see it, without [`KEYS_ROOT`]. The root becomes the empty string.
pub fn user_path(path: &str) -> &str {
    path.strip_prefix(KEYS_ROOT).unwrap_or(path)
}
