//! Finds the files and environment variables that Compose needs to resolve a Compose file. This module performs no
//! I/O.

use std::collections::BTreeSet;

use serde_json::Value;

/// The environment variables that describe the operator's machine, and would mislead Compose on a host.
const LOCAL_VARIABLES: [&str; 6] = ["PATH", "HOME", "PWD", "TMPDIR", "SSH_AUTH_SOCK", "XDG_RUNTIME_DIR"];
const LOCAL_PREFIXES: [&str; 6] =
    ["DOCKER_HOST", "DOCKER_CONTEXT", "DOCKER_CONFIG", "DOCKER_TLS", "COMPOSE_", "LD_"];
/// The variables of Compose that are passed on although no file names them.
const COMPOSE_VARIABLES: [&str; 2] = ["COMPOSE_PROFILES", "COMPOSE_PROJECT_NAME"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// A Compose file, which can refer to further files.
    Compose,
    /// A file with variables or labels.
    Plain,
}

/// Returns the paths in a Compose document that Compose reads, as they are written.
pub(super) fn files(document: &Value) -> Vec<(Kind, String)> {
    let mut found = Vec::new();
    for included in document["include"].as_array().into_iter().flatten() {
        add_paths(&mut found, Kind::Compose, included);
        add_paths(&mut found, Kind::Plain, &included["env_file"]);
        if let Some(directory) = included["project_directory"].as_str() {
            found.push((Kind::Plain, format!("{directory}/.env")));
        }
    }

    for service in document["services"].as_object().into_iter().flat_map(|services| services.values()) {
        add_paths(&mut found, Kind::Compose, &service["extends"]["file"]);
        add_paths(&mut found, Kind::Plain, &service["env_file"]);
        add_paths(&mut found, Kind::Plain, &service["label_file"]);
    }
    found
}

/// Adds the paths of a setting that is a path, a mapping with a `path`, or a list of either.
fn add_paths(found: &mut Vec<(Kind, String)>, kind: Kind, setting: &Value) {
    match setting {
        Value::String(path) => found.push((kind, path.clone())),
        Value::Array(items) => items.iter().for_each(|item| add_paths(found, kind, item)),
        Value::Object(_) => add_paths(found, kind, &setting["path"]),
        _ => {}
    }
}

/// Returns the words of a file that could be the names of variables.
pub(super) fn words(text: &str) -> BTreeSet<&str> {
    text.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_').collect()
}

/// Returns whether a variable of the operator's environment is sent to the host that resolves the project.
pub(super) fn is_passed_on(variable: &str, words: &BTreeSet<&str>) -> bool {
    if COMPOSE_VARIABLES.contains(&variable) {
        return true;
    }
    let is_local = LOCAL_VARIABLES.contains(&variable)
        || LOCAL_PREFIXES.iter().any(|prefix| variable.starts_with(prefix));
    !is_local && words.contains(variable)
}

/// Returns the paths in a file that lead out of its directory. A path with a variable is cut before that component.
pub(super) fn parent_paths(text: &str) -> impl Iterator<Item = &str> {
    text.match_indices("..").filter_map(|(start, _)| {
        let before = text[..start].trim_end_matches("./");
        if before.ends_with(|letter: char| letter.is_alphanumeric() || "./".contains(letter)) {
            return None;
        }

        let path = text[start..].split(|letter: char| "\r\n\"':,]}#".contains(letter)).next()?.trim_end();
        let path = match path.split_once('$') {
            Some((literal, _)) => literal.rsplit_once('/')?.0,
            None => path,
        };
        (path == ".." || path.starts_with("../")).then_some(path)
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn every_form_of_a_reference_is_found() {
        let document = json!({
            "include": ["a.yaml", {"path": ["b.yaml"], "env_file": "b.env", "project_directory": "b"}],
            "services": {
                "web": {"extends": {"file": "c.yaml"}, "env_file": ["c.env", {"path": "d.env"}], "label_file": "e"},
                "db": {"extends": "web", "volumes": ["./data:/data"]},
            },
        });
        let paths: Vec<String> = files(&document).into_iter().map(|(_, path)| path).collect();
        assert_eq!(paths, ["a.yaml", "b.yaml", "b.env", "b/.env", "c.yaml", "c.env", "d.env", "e"]);
    }

    #[test]
    fn only_variables_that_the_files_name_leave_the_machine() {
        let words = words("image: app:${TAG:-1}\nenvironment: [TOKEN, PATH=/bin, DOCKER_HOST]");
        for (variable, is_sent) in [
            ("TAG", true),
            ("TOKEN", true),
            ("COMPOSE_PROFILES", true),
            ("AWS_KEY", false),
            ("PATH", false),
            ("DOCKER_HOST", false),
        ] {
            assert_eq!(is_passed_on(variable, &words), is_sent, "{variable}");
        }
    }

    #[test]
    fn paths_out_of_the_project_are_found_but_not_in_prose() {
        let text = "# wait... or not..\nbuild: ..\nvolumes: ['./../../a b:/x', ../conf/${STAGE}.ini:/y]\n";
        assert_eq!(parent_paths(text).collect::<Vec<_>>(), ["..", "../../a b", "../conf"]);
    }
}
