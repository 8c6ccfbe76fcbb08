//! Normalizes, splits and validates the key paths of the v2 tree. A clean path is absolute, separates its
//! components with `/`, and has no empty components.

use std::borrow::Cow;

/// The maximum number of components in a path. Functions that walk the tree recurse once per component, so
/// this limit keeps a request from overflowing the stack.
pub const MAX_COMPONENTS: usize = 256;
/// The maximum length of a path. It is limited because a request may create a directory for each component,
/// and each directory is stored with its full path.
pub const MAX_BYTES: usize = 4096;

/// Returns whether a clean path exceeds [`MAX_COMPONENTS`] or [`MAX_BYTES`]. etcd has no such limits.
pub fn is_too_long(path: &str) -> bool {
    path.len() > MAX_BYTES || path.bytes().filter(|&byte| byte == b'/').count() > MAX_COMPONENTS
}

/// Returns the `cause` of the error for a path that is too long.
pub fn too_long_cause() -> String {
    format!("the key has more than {MAX_COMPONENTS} path components or {MAX_BYTES} bytes")
}

/// Returns whether a path is absolute and has neither double slashes nor components that begin with a dot.
/// This is the common case, in which cleaning removes at most a trailing slash.
pub fn is_simple(path: &str) -> bool {
    path.starts_with('/') && !path.as_bytes().windows(2).any(|pair| matches!(pair, b"//" | b"/."))
}

/// Normalizes a path relative to `/`, like Go's `path.Clean`: `a//b/../c/` becomes `/a/c`.
pub fn clean(path: &str) -> Cow<'_, str> {
    if is_simple(path) && (path == "/" || !path.ends_with('/')) {
        return Cow::Borrowed(path);
    }
    let mut names: Vec<&str> = Vec::new();
    for name in path.split('/') {
        match name {
            "" | "." => {}
            ".." => {
                names.pop();
            }
            name => names.push(name),
        }
    }
    let mut cleaned = String::with_capacity(path.len() + 1);
    for name in names {
        cleaned.push('/');
        cleaned.push_str(name);
    }
    if cleaned.is_empty() {
        cleaned.push('/');
    }
    Cow::Owned(cleaned)
}

/// Returns the components of a clean path, each with the byte offset at which it ends.
pub fn components(path: &str) -> impl Iterator<Item = (usize, &str)> {
    let mut at = 0;
    path.split('/').filter(|name| !name.is_empty()).map(move |name| {
        at += 1 + name.len();
        (at, name)
    })
}

/// Returns the parent directory of a clean path, or `/` for the root.
pub fn parent(path: &str) -> &str {
    match path.rfind('/') {
        None | Some(0) => "/",
        Some(at) => &path[..at],
    }
}

/// Returns the last component of a clean path, which is empty for the root.
pub fn name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or_default()
}

/// Returns the path of `name` in the directory `dir`. Both must be clean.
pub fn join(dir: &str, name: &str) -> String {
    if dir == "/" { format!("/{name}") } else { format!("{dir}/{name}") }
}

/// Returns whether a name is hidden. Hidden nodes are omitted from listings, and watchers of their ancestors
/// get no events for them.
pub fn is_hidden_name(name: &str) -> bool {
    name.starts_with('_')
}

/// Returns whether `key` has a hidden component below the path `watched`.
pub fn is_hidden_from(watched: &str, key: &str) -> bool {
    let below = if watched == "/" { Some(key) } else { key.strip_prefix(watched) };
    below.is_some_and(|below| below.contains("/_"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cleaning_follows_go() {
        for (input, want) in [
            ("", "/"),
            ("/", "/"),
            ("a", "/a"),
            ("/a/", "/a"),
            ("//a///b", "/a/b"),
            ("/a/./b", "/a/b"),
            ("/a/../b", "/b"),
            ("/../../a", "/a"),
            ("/a/..", "/"),
            ("/..a/b..", "/..a/b.."),
            ("/a/b", "/a/b"),
            ("/a/.", "/a"),
            ("/a/.b/", "/a/.b"),
        ] {
            assert_eq!(clean(input), want, "{input}");
        }
    }

    #[test]
    fn components_end_where_their_prefix_ends() {
        let path = "/foo/b/bar";
        let ends: Vec<&str> = components(path).map(|(end, _)| &path[..end]).collect();
        assert_eq!(ends, ["/foo", "/foo/b", "/foo/b/bar"]);
        assert_eq!(components("/").count(), 0);
        assert_eq!((parent("/a/b"), parent("/a"), parent("/")), ("/a", "/", "/"));
    }

    #[test]
    fn only_components_below_the_watched_path_hide_a_key() {
        assert!(is_hidden_from("/", "/_a"));
        assert!(is_hidden_from("/a", "/a/b/_c/d"));
        assert!(!is_hidden_from("/a/_b", "/a/_b/c"));
        assert!(!is_hidden_from("/a/b/c", "/a"));
    }
}
