//! Describes the operator's files, and turns the difference between two versions into shell commands.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// Each line that a container writes begins with this word.
pub(super) const WRITTEN: &str = "written";

/// The files and directories of a project, by paths such as `./data/db`.
pub(super) type Tree = BTreeMap<String, Node>;

#[derive(Clone, PartialEq)]
pub(super) struct Node {
    /// A directory has no text.
    pub(super) text: Option<String>,
    pub(super) owner: u32,
    pub(super) mode: u32,
}

impl Node {
    pub(super) const DIRECTORY: Self = Self { text: None, owner: 0, mode: 0o755 };

    pub(super) fn file(text: String) -> Self {
        Self { text: Some(text), owner: 0, mode: 0o644 }
    }
}

/// Returns whether `path` is `outer`, or lies below it.
pub(super) fn contains(outer: &str, path: &str) -> bool {
    Path::new(path).starts_with(outer)
}

pub(super) fn changed_paths<'t>(old: &'t Tree, new: &'t Tree) -> BTreeSet<&'t String> {
    old.keys().chain(new.keys()).filter(|path| old.get(*path) != new.get(*path)).collect()
}

/// Returns a script that updates a directory. It edits files in place, so that their mounts stay valid, and
/// keeps the lines that containers have written.
pub(super) fn update_script(directory: &str, old: &Tree, new: &Tree) -> String {
    let mut script = vec![format!(
        r#"umask 022; mkdir -p {directory}; cd {directory}
        edit() {{
            kept=; [ ! -e "$1" ] || kept=$(grep ^{WRITTEN} "$1" || true)
            printf %s "$2" >"$1"; [ -z "$kept" ] || echo "$kept" >>"$1"
        }}"#
    )];

    for (path, node) in new {
        let before = old.get(path);
        if let Some(text) = &node.text {
            if before.is_none_or(|before| before.text != node.text) {
                script.push(format!("edit {path} '{text}'"));
            }
        } else {
            script.push(format!("[ -d {path} ] || mkdir {path}"));
        }

        let created = if node.text.is_some() { Node::file(String::new()) } else { Node::DIRECTORY };
        let before = before.unwrap_or(&created);

        // A container may have deleted the file.
        if before.owner != node.owner {
            script.push(format!("[ ! -e {path} ] || chown {0}:{0} {path}", node.owner));
        }
        if before.mode != node.mode {
            script.push(format!("[ ! -e {path} ] || chmod {:o} {path}", node.mode));
        }
    }

    for (path, node) in old.iter().rev().filter(|(path, _)| !new.contains_key(*path)) {
        if node.text.is_some() {
            script.push(format!("edit {path} ''; [ -s {path} ] || rm {path}"));
        } else {
            script.push(format!("rmdir {path}"));
        }
    }
    script.join("\n")
}
