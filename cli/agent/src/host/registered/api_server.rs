//! Finds the Kubernetes API servers of this host, and changes the paths of their files for the store.

use std::{fs, path::Path};

use anyhow::{Context as _, Result};
use cli_common::process::Process;
use cli_protocol::cluster::clients::{API_SERVER, API_SERVER_FLAGS, ApiServer, Files, Program, Registration};

use super::{mentions::is_comment, read_files, readers::read_settings, replace};
use crate::host::{services::systemctl, unit::Unit};

pub(super) async fn find() -> Vec<ApiServer> {
    let mut found = Vec::new();
    for process in Process::all().iter().filter(|process| process.name() == API_SERVER) {
        found.extend(inspect(process).await);
    }
    found
}

async fn inspect(process: &Process) -> Option<ApiServer> {
    let arguments = process.arguments();
    let [ca, certificate, key] = API_SERVER_FLAGS.map(|flag| {
        let path = values(&arguments, flag).pop().filter(|path| !path.is_empty())?;
        Some(process.resolve(path).ok()?.display().to_string())
    });
    let files = Files { ca: ca?, certificate: certificate?, key: key? };

    // An override has the form `group/resource#URL;URL`.
    let lists =
        [values(&arguments, "--etcd-servers"), values(&arguments, "--etcd-servers-overrides")].concat();
    let parts = lists.iter().flat_map(|list| list.split([',', ';', '#']));
    let servers = parts.filter(|part| part.contains(':')).map(str::to_owned).collect();

    let (unit, settings_files) = unit_of(process, &files).await.unzip();
    let registration =
        Registration { name: API_SERVER.to_owned(), files, unit: unit.clone(), loaded_until_s: None };
    let mut state = read_files(registration);
    state.programs.push(Program { name: API_SERVER.to_owned(), unit, is_stale: false });
    Some(ApiServer { servers, state, settings_files: settings_files.unwrap_or_default() })
}

/// Returns the API server's own unit, and those of its files that have all three paths.
async fn unit_of(process: &Process, files: &Files) -> Option<(String, Vec<String>)> {
    let name = process.unit()?;
    let unit = Unit::loaded(&name).await?;

    let drop_ins = unit.get("DropInPaths").split_whitespace();
    let paths = [unit.get("FragmentPath")].into_iter().chain(drop_ins).chain(unit.environment_files());
    let has_paths = |path: &&str| repointed(&read_settings(Path::new(path)), files, files).is_some();
    let settings_files: Vec<String> = paths.filter(has_paths).map(str::to_owned).collect();

    // A static pod may be in the unit of the container runtime.
    let is_own = unit.has_main(process) || !settings_files.is_empty();
    is_own.then_some((name, settings_files))
}

/// Returns the values of a flag, which follow an equals sign or are the next argument.
fn values<'a>(arguments: &'a [String], flag: &str) -> Vec<&'a str> {
    let value = |(at, argument): (usize, &'a String)| match argument.strip_prefix(flag)? {
        "" => arguments.get(at + 1).map(String::as_str),
        rest => rest.strip_prefix('='),
    };
    arguments.iter().enumerate().filter_map(value).collect()
}

/// Edits the files, and makes systemd read them. The API server uses the new paths from its next start on.
pub(in crate::host) async fn repoint(settings_files: &[String], from: &Files, to: &Files) -> Result<()> {
    for path in settings_files {
        let text = fs::read_to_string(path).with_context(|| path.clone())?;
        let edited = repointed(&text, from, to).with_context(|| format!("{path} has changed meanwhile"))?;
        replace(path, edited.as_bytes(), path)?;
    }
    systemctl(&["daemon-reload"]).await.map(drop)
}

/// Replaces the values of the three flags in a unit or an environment file. Returns `None` unless each of
/// them has its path of `from` there, because a certificate does not work with another key.
fn repointed(text: &str, from: &Files, to: &Files) -> Option<String> {
    let mut text = text.to_owned();
    for (flag, (old, new)) in API_SERVER_FLAGS.into_iter().zip(from.paths().into_iter().zip(to.paths())) {
        let starts = value_offsets(&text, flag, old);
        if starts.is_empty() {
            return None;
        }
        for start in starts.into_iter().rev() {
            text.replace_range(start..start + old.len(), new);
        }
    }
    Some(text)
}

/// Returns the offsets at which `value` follows `flag`, except in comments.
fn value_offsets(text: &str, flag: &str, value: &str) -> Vec<usize> {
    let offset = |(at, _): (usize, &str)| {
        let line_start = text[..at].rfind('\n').map_or(0, |newline| newline + 1);
        let rest = text[at + flag.len()..].strip_prefix(['=', ' '])?.trim_start_matches([' ', '"', '\'']);
        let after = rest.strip_prefix(value)?;
        let is_whole = after.chars().next().is_none_or(|c| c.is_whitespace() || "\"'\\".contains(c));
        (is_whole && !is_comment(&text[line_start..at])).then_some(text.len() - rest.len())
    };
    text.match_indices(flag).filter_map(offset).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn files(name: &str) -> Files {
        Files {
            ca: format!("/{name}-ca.pem"),
            certificate: format!("/{name}.pem"),
            key: format!("/{name}-key.pem"),
        }
    }

    #[test]
    fn only_the_flags_for_the_store_are_edited() {
        let settings = |name: &str| {
            format!(
                "# --etcd-cafile=/old-ca.pem\nOPTS=\"--client-ca-file=/old-ca.pem \
                 --tls-cert-file=/old.pem \\\n--etcd-cafile=/{name}-ca.pem\\\n\
                 --etcd-certfile '/{name}.pem' --etcd-keyfile=/{name}-key.pem\""
            )
        };
        assert_eq!(repointed(&settings("old"), &files("old"), &files("new")), Some(settings("new")));
    }

    #[test]
    fn nothing_is_edited_unless_all_three_paths_are_found() {
        for key in
            ["--etcd-keyfile=${KEY}", "--etcd-keyfile=/old-key.pem.1", "\n# --etcd-keyfile=/old-key.pem"]
        {
            let text = format!("--etcd-cafile=/old-ca.pem --etcd-certfile=/old.pem {key}");
            assert_eq!(repointed(&text, &files("old"), &files("new")), None, "{text}");
        }
    }

    #[test]
    fn flag_has_its_value_in_the_same_or_the_next_argument() {
        let arguments =
            ["--etcd-servers=a", "--etcd-servers-overrides=b", "--etcd-servers", "c"].map(String::from);
        assert_eq!(values(&arguments, "--etcd-servers"), ["a", "c"]);
    }
}
