//! Names the paths that mean something else on a host than on this machine. A note shows paths, but of other
//! settings only their names, because their values may be secrets.

use std::{collections::BTreeSet, path::Path};

use anyhow::{Result, ensure};
use cli_common::{output, section::english_list};
use cli_protocol::projects::MIRROR;
use serde_json::Value;

use super::{Compose, Resolver};
use crate::project::references;

/// A string in a resolved project.
struct Setting<'a> {
    /// The keys that lead to it.
    keys: Vec<&'a str>,
    value: &'a str,
}

impl Setting<'_> {
    /// Returns whether the value is a path outside the containers.
    fn is_path(&self) -> bool {
        matches!(
            self.keys[..],
            ["services", _, "volumes", "source"]
                | ["services", _, "security_opt"]
                | ["services", _, "build", "context" | "dockerfile" | "additional_contexts", ..]
                | ["secrets" | "configs", _, "file"]
                | ["volumes", _, "driver_opts", "device"]
        )
    }

    fn shown(&self) -> String {
        let text = if self.is_path() { self.value.to_owned() } else { self.keys.join(".") };
        output::name(&text).into_owned()
    }
}

/// Returns the strings below `keys` that reach a host's Docker.
fn settings<'a>(value: &'a Value, keys: &[&'a str]) -> Vec<Setting<'a>> {
    match (keys, value) {
        ([key] | ["services", _, key], _) if key.starts_with("x-") || *key == "develop" => Vec::new(),
        (_, Value::String(value)) => vec![Setting { keys: keys.to_vec(), value }],
        (_, Value::Array(items)) => items.iter().flat_map(|item| settings(item, keys)).collect(),
        (_, Value::Object(fields)) => {
            fields.iter().flat_map(|(key, item)| settings(item, &[keys, &[key.as_str()]].concat())).collect()
        }
        _ => Vec::new(),
    }
}

impl<C: Compose> Resolver<'_, C> {
    /// Returns a warning for the files that Compose does not get from this machine. Fails if only this
    /// machine has one of them, and Compose needs it.
    pub(in crate::project) async fn check_host_files(&self) -> Result<Vec<String>> {
        let mut warnings = Vec::new();
        if self.inputs.has_remote_files {
            warnings.push(
                "a host downloads a part of the project, and gets only the variables that your own files name"
                    .to_owned(),
            );
        }
        if self.inputs.host_files.is_empty() {
            return Ok(warnings);
        }

        let home = self.host_home().await?;
        let on_host =
            |path: &String| path.strip_prefix('~').map_or(path.clone(), |rest| format!("{home}{rest}"));
        let paths: BTreeSet<String> = self.inputs.host_files.iter().map(on_host).collect();
        let mut query = self.query(&self.scope, &[]);
        query.host_files =
            self.inputs.host_files.intersection(&self.inputs.unconditional).map(on_host).collect();

        for path in self.run(query).await?.missing_files.intersection(&paths) {
            let in_home = Path::new(path).strip_prefix(&home).map(|rest| Path::new("~").join(rest));
            let local = self.shell.expand(Path::new("/"), &in_home.unwrap_or_else(|_| path.into()));
            ensure!(
                !local.exists(),
                "the project reads {} on a host, which does not have it: to use the file on this machine, \
                 write {}",
                output::name(path),
                output::name(&self.mirror.display(&local))
            );
        }

        warnings.push(format!(
            "Compose reads {} on the host that resolves the project: use a relative path for a file on this \
             machine",
            english_list(paths.iter().map(|path| output::name(path)))
        ));
        Ok(warnings)
    }

    /// Says what `~` and `${HOME}` have become, if the project uses them.
    pub(in crate::project) async fn home_warning(&self, document: &Value) -> Result<Option<String>> {
        let variables = self.config(&self.scope, &[], &[]).variables;
        let has_tilde = self.inputs.texts().any(|text| text.contains('~'))
            || variables.values().any(|value| value.starts_with('~'));
        let reads_home = self.may_read("HOME");
        if !has_tilde && !reads_home {
            return Ok(None);
        }

        let home = self.host_home().await?;
        let is_affected = |setting: &&Setting<'_>| {
            if setting.is_path() {
                return Path::new(setting.value).starts_with(&home);
            }
            reads_home && setting.value.contains(&home)
        };
        let affected: BTreeSet<String> =
            settings(document, &[]).iter().filter(is_affected).map(Setting::shown).collect();
        if affected.is_empty() {
            return Ok(None);
        }

        Ok(Some(format!(
            "~ and ${{HOME}} mean {} on the hosts, as in {}: use a relative path to copy files from \
             this machine",
            output::name(&home),
            english_list(&affected)
        )))
    }

    /// Says what `${PWD}` has become, if the project uses it.
    pub(in crate::project) fn explain_pwd(
        &self,
        document: &Value,
        notes: &mut Vec<String>,
        warnings: &mut Vec<String>,
    ) {
        if !self.may_read("PWD") {
            return;
        }

        let mut all = settings(document, &[]);
        all.retain(|setting| setting.value.contains(MIRROR));
        let (paths, others): (Vec<_>, Vec<_>) = all.into_iter().partition(Setting::is_path);

        if !paths.is_empty() {
            let note =
                format!("${{PWD}} in a path means the project's directory, {}", self.mirror.local.display());
            if self.shell.working_directory(self.args) == self.mirror.local {
                notes.push(note);
            } else {
                warnings.push(format!("{note}, and not the current one"));
            }
        }
        if !others.is_empty() {
            let names: BTreeSet<String> = others.iter().map(Setting::shown).collect();
            warnings.push(format!(
                "${{PWD}} becomes {} in {}, and the project's files are not there: write the path out",
                self.mirror.mirrored.display(),
                english_list(&names)
            ));
        }
    }

    /// Names the settings that have lost bytes, as they do under Compose.
    pub(in crate::project) fn encoding_warning(&self, document: &Value) -> Option<String> {
        let mut damaged = settings(document, &[]);
        damaged.retain(|setting| setting.value.contains(char::REPLACEMENT_CHARACTER));
        if damaged.is_empty() || self.inputs.are_utf8() {
            return None;
        }

        let names = english_list(damaged.iter().map(Setting::shown));
        Some(format!("invalid bytes become U+FFFD in {names}: save the environment files as UTF-8"))
    }

    fn may_read(&self, variable: &str) -> bool {
        self.inputs.texts().any(|text| references::may_read(text, variable))
    }

    async fn host_home(&self) -> Result<String> {
        Ok(self.interpolate(&self.scope, vec!["${HOME:-~}".to_owned()]).await?.concat())
    }
}
