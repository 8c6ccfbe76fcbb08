//! Checks the layering of the code: a crate, or a top-level module of a crate, may import only from lower
//! levels. `docs/architecture.md` has the diagrams.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use serde_json::Value;
use weft_tests::command;

/// The names of modules or crates, from the lowest level up. Each may import only from lower levels.
type Levels = &'static [&'static [&'static str]];

const STORE: Levels = &[
    &["auth", "os"],
    &["keyspace", "logging"],
    &["etcd_files", "wire"],
    &["state_machine"],
    &["config", "storage"],
    &["consensus", "metrics", "net", "tls"],
    &["shared"],
    &["peers"],
    &["api", "data_dir"],
    &["server", "tools"],
    &["testing", "lib", "main"],
];

/// Cargo forbids cycles between crates. These levels also keep an edit of the daemon or the store from
/// rebuilding most of `cli`.
const CRATES: Levels = &[
    &["etcd-proto", "overlay-bpf", "overlay-types", "weft-common"],
    &["pki", "store-client"],
    &["overlay-api", "overlay-datapath"],
    &["overlay-kube", "overlay-status", "overlay-wireguard"],
    &["cli-common"],
    &["cli-compose", "cli-diagnose", "cli-etcdctl", "cli-protocol", "overlay"],
    &["cli-restic", "cli-ssh"],
    &["cli-agent", "cli-deploy", "cli-install"],
    &["cli", "store"],
    &["weft"],
];

const OVERLAY: Levels = &[
    &["problem"],
    &["host"],
    &["backend", "catalog", "cloud", "leases", "netfilter"],
    &["dns", "isolation", "services", "discovery"],
    &["diagnosis"],
    &["daemon"],
    &["exports", "testing", "lib", "main"],
];

const OVERLAY_API: Levels = &[
    &["http_client", "protection", "text", "vpn"],
    &["proxy", "wire"],
    &["backups", "domains", "runtimes"],
    &["containers", "host_networks"],
    &["config", "dns", "leases"],
    &["keys", "services"],
    &["published"],
    &["lib"],
];

const PLANNING: Levels = &[
    &["change", "tunnel"],
    &["inspected"],
    &["address", "credentials", "docker", "maintenance", "ports"],
    &["dns", "nat", "recognize", "target"],
    &["discovery", "logins", "stores"],
    &["layout"],
    &["access", "firewall", "loss", "registered", "releases", "sites"],
    &["checks", "cluster_checks"],
    &["adoption", "moves"],
    &["encryption", "teardown"],
    &["network", "step"],
    &["clients", "describe", "plan", "restored_network"],
    &["journal"],
    &["mod"],
];

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

fn level(levels: Levels, subject: &str) -> Option<usize> {
    levels.iter().position(|level| level.contains(&subject))
}

fn files(path: &Path) -> Vec<PathBuf> {
    if path.is_file() {
        return vec![path.to_owned()];
    }
    fs::read_dir(path).unwrap().flat_map(|entry| files(&entry.unwrap().path())).collect()
}

/// Strips comments and unit tests. Unit tests may import from higher levels for comparison.
fn code(text: &str) -> String {
    let mut is_test = false;
    let mut lines = Vec::new();
    for line in text.lines() {
        if line.ends_with("mod tests {") {
            is_test = true;
        } else if line == "}" {
            is_test = false;
        }

        if !is_test && !line.trim_start().starts_with("//") {
            lines.push(line);
        }
    }
    lines.join("\n")
}

/// Returns the module names that follow `root` in the paths of `code`, including each name of a list in
/// braces.
fn modules_after<'a>(root: &str, code: &'a str) -> BTreeSet<&'a str> {
    let first_word =
        |text: &'a str| text.trim_start().split(|c: char| !c.is_alphanumeric() && c != '_').next();
    let mut found = BTreeSet::new();
    for path in code.split(root).skip(1) {
        found.extend(first_word(path));
        let mut depth = 0;
        for (at, character) in path.char_indices() {
            match character {
                '{' => depth += 1,
                '}' => depth -= 1,
                _ => {}
            }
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

/// Lists the imports in a crate's sources that do not point downwards.
fn upward_imports(source: &str, levels: Levels) -> Vec<String> {
    let source = Path::new(ROOT).join(source);
    let level = |subject: &str| level(levels, subject);
    let mut faults = Vec::new();
    for file in files(&source) {
        let name = file.strip_prefix(&source).unwrap().to_str().unwrap();
        let Some(module) = name.strip_suffix(".rs").filter(|name| !name.ends_with("tests")) else { continue };
        let module: Vec<&str> = module.trim_end_matches("/mod").split('/').collect();
        let subject = module[0];
        assert!(level(subject).is_some(), "{name}: give `{subject}` a level, here and in the diagram");

        let code = code(&fs::read_to_string(&file).unwrap());
        let folder = format!("{}::", source.file_name().unwrap().display());
        for root in ["crate::", &folder, &"super::".repeat(module.len())] {
            // A crate that is re-exported has no level, and `None` is the lowest.
            let is_fault = |used: &&str| *used != subject && level(used) >= level(subject);
            let used = modules_after(root, &code).into_iter().filter(is_fault);
            faults.extend(used.map(|used| format!("{name} uses `{used}`")));
        }
    }
    faults
}

#[test]
fn folders_of_the_overlay_import_only_lower_levels() {
    let faults = upward_imports("overlay/src", OVERLAY);
    assert!(
        faults.is_empty(),
        "move the shared code to a lower level, or connect the two in `daemon`: {faults:#?}"
    );
}

#[test]
fn folders_of_the_overlay_api_import_only_lower_levels() {
    let faults = upward_imports("overlay/api/src", OVERLAY_API);
    assert!(faults.is_empty(), "move the shared code to a lower level: {faults:#?}");
}

#[test]
fn folders_of_the_store_import_only_lower_levels() {
    let faults = upward_imports("store/src", STORE);
    assert!(
        faults.is_empty(),
        "move the shared code to a lower level, or connect the two in `server`: {faults:#?}"
    );
}

#[test]
fn modules_of_the_installers_planning_import_only_lower_levels() {
    let faults = upward_imports("cli/install/src/cluster/planning", PLANNING);
    assert!(faults.is_empty(), "move the shared code to a lower level: {faults:#?}");
}

#[test]
fn crates_depend_only_on_lower_levels() {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.current_dir(ROOT).args(["metadata", "--no-deps", "--offline", "--format-version=1"]);
    let metadata: Value = serde_json::from_str(command::run(&mut cargo).unwrap().ok().unwrap()).unwrap();
    let packages = metadata["packages"].as_array().unwrap();
    for name in CRATES.concat() {
        let package = packages.iter().find(|package| package["name"] == name).expect(name);
        // Only workspace crates have a `path`, and only dev and build dependencies have a `kind`.
        let is_ours = |dependency: &&Value| dependency["path"].is_string() && dependency["kind"].is_null();
        for dependency in package["dependencies"].as_array().unwrap().iter().filter(is_ours) {
            let used = dependency["name"].as_str().unwrap();
            assert!(level(CRATES, used).is_some(), "give `{used}` a level, here and in the diagram");
            assert!(
                level(CRATES, used) < level(CRATES, name),
                "`{name}` depends on `{used}`: move the shared code to a lower level"
            );
        }
    }
}

#[test]
fn paths_count_in_lists_and_expressions_but_not_in_comments_or_tests() {
    let text = "use crate::{host::{cni, watch}, wire};\n// crate::daemon\n\
                mod tests {\n    use crate::filter;\n}\nconst PORT: u16 = crate::names::PORT;";
    assert_eq!(modules_after("crate::", &code(text)), ["host", "names", "wire"].into());
}
