//! Holds the levels of `overlay/src` against the paths in its code. `docs/architecture.md` has the picture.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// From the bottom up. A subject may use only those of lower levels.
const LEVELS: [&[&str]; 7] = [
    &["problem"],
    &["host"],
    &["backend", "cloud", "filter", "leases", "names"],
    &["separation"],
    &["diagnosis"],
    &["daemon"],
    &["exports", "testing", "lib", "main"],
];

fn level(subject: &str) -> Option<usize> {
    LEVELS.iter().position(|level| level.contains(&subject))
}

fn files(path: &Path) -> Vec<PathBuf> {
    if path.is_file() {
        return vec![path.to_owned()];
    }
    fs::read_dir(path).unwrap().flat_map(|entry| files(&entry.unwrap().path())).collect()
}

/// Drops comments and unit tests, which may compare a subject with a higher one.
fn code(text: &str) -> String {
    let mut is_test = false;
    let is_code = |line: &&str| {
        is_test = line.ends_with("mod tests {") || is_test && *line != "}";
        !is_test && !line.trim_start().starts_with("//")
    };
    text.lines().filter(is_code).collect::<Vec<_>>().join("\n")
}

/// The modules that follow `root` in the paths of `code`, including each of a list in braces.
fn modules_after<'a>(root: &str, code: &'a str) -> BTreeSet<&'a str> {
    let first_word =
        |text: &'a str| text.trim_start().split(|c: char| !c.is_alphanumeric() && c != '_').next();
    let mut found = BTreeSet::new();
    for path in code.split(root).skip(1) {
        found.extend(first_word(path));
        let mut depth = 0;
        for (at, character) in path.char_indices() {
            depth += i32::from(character == '{') - i32::from(character == '}');
            match (depth, character) {
                (..=0, _) => break,
                (1, '{' | ',') => found.extend(first_word(&path[at + 1..])),
                _ => {}
            }
        }
    }
    found.remove("");
    found
}

#[test]
fn subjects_use_only_lower_levels() {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut faults = Vec::new();
    for file in files(&source) {
        let name = file.strip_prefix(&source).unwrap().to_str().unwrap();
        let Some(module) = name.strip_suffix(".rs").filter(|name| !name.ends_with("tests")) else { continue };
        let module: Vec<&str> = module.trim_end_matches("/mod").split('/').collect();
        let subject = module[0];
        assert!(level(subject).is_some(), "{name}: give `{subject}` a level, here and in the picture");
        let code = code(&fs::read_to_string(&file).unwrap());
        for root in ["crate::", &"super::".repeat(module.len())] {
            // The crates `types` and `datapath` have no level, and `None` is the lowest.
            let is_fault = |used: &&str| *used != subject && level(used) >= level(subject);
            let used = modules_after(root, &code).into_iter().filter(is_fault);
            faults.extend(used.map(|used| format!("{name} uses `{used}`")));
        }
    }
    assert!(faults.is_empty(), "move what is shared down, or connect the two in `daemon`: {faults:#?}");
}

#[test]
fn paths_count_in_lists_and_expressions_but_not_in_comments_or_tests() {
    let text = "use crate::{host::{cni, watch}, wire};\n// crate::daemon\n\
                mod tests {\n    use crate::filter;\n}\nconst PORT: u16 = crate::names::PORT;";
    assert_eq!(modules_after("crate::", &code(text)), ["host", "names", "wire"].into());
}
