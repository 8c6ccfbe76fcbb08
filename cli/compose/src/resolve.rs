//! Resolves a project with `compose config`, or with [`super::yaml`] where Compose is not available.
//!
//! Compose runs twice. The interpolated project decides what the override file does, and the uninterpolated
//! one supplies its text, so that the file never contains the value of a variable.

use std::io::{Seek as _, Write as _};
use std::process::Command;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use cli_common::output::name;
use overlay_api::containers::INTERNAL;
use serde_json::{Value, json};

use super::files::{Files, Origin};
use super::messages::without_secrets;
use super::program::Program;
use super::view::Project;
use super::yaml;

/// Replaces the project's name, so that the network names that Compose derives from it can be recognized.
const PLACEHOLDER: &str = "weft-unnamed-project";
/// The extension field in which Compose interpolates values for us.
const EXTENSION: &str = "x-weft-values";
const FIX: &str = "install Docker Compose 2 or later and name the files, or pipe the output of \
                   `docker compose --profile '*' config` into `cli network compose --file -`";

/// The installed Compose, for one project.
pub(super) struct Compose<'a> {
    command: &'static [&'static str],
    files: &'a Files,
}

pub(super) struct Resolved<'a> {
    pub project: Project,
    /// The installed Compose, if it accepts the project.
    pub compose: Option<Compose<'a>>,
    pub note: Option<String>,
}

pub(super) fn project(files: &Files) -> Result<Resolved<'_>> {
    ensure!(files.inputs().next().is_some(), "the project has no services");
    let mut resolved = if let Some(compose) = Compose::find(files) {
        compose.resolve()?
    } else {
        let project = read(files)
            .and_then(exact)
            .map_err(|why| anyhow!("{why:#}, so Compose must read the project: {FIX}"))?;
        Resolved { project, compose: None, note: None }
    };
    resolved.project.version = files.inputs().filter_map(|file| yaml::version(&file.text)).last();
    Ok(resolved)
}

fn read(files: &Files) -> Result<Project> {
    let mut project = Project::default();
    for file in files.inputs() {
        for document in yaml::documents(&file.text).with_context(|| file.path.display().to_string())? {
            project.add(&document, !files.are_on_disk());
        }
    }
    Ok(project)
}

fn exact(project: Project) -> Result<Project> {
    project.unresolved_setting().map_or(Ok(project), |why| Err(anyhow!(why)))
}

fn normalized(document: &Value) -> Project {
    let mut project = Project::default();
    project.add(document, true);
    project
}

impl<'a> Compose<'a> {
    fn find(files: &'a Files) -> Option<Self> {
        if !files.are_on_disk() {
            return None;
        }

        // Compose v1 cannot print JSON.
        let program = Program::find([2, 0, 0]).filter(|program| program.is_usable)?;
        Some(Self { command: program.command_line, files })
    }

    fn resolve(self) -> Result<Resolved<'a>> {
        // Older versions reject a variable in place of a number or a boolean, unless they interpolate it.
        let written = self
            .config(None, &["--no-interpolate"])
            .map(|config| normalized(&config))
            .or_else(|_| read(self.files));
        let query = json!({EXTENSION: written.as_ref().map_or_default(Project::spellings)});
        match self.config(Some(&query.to_string()), &[]) {
            Ok(document) => {
                let written = written.unwrap_or_default();
                let values = document[EXTENSION].as_array().into_iter().flatten().filter_map(Value::as_str);
                let mut project = normalized(&document);
                project.restore_spellings(&written, &written.spellings().into_iter().zip(values).collect());
                let note = written
                    .unresolved_setting()
                    .map(|why| format!("{why}: generate the file again wherever that differs"));
                Ok(Resolved { project, compose: Some(self), note })
            }
            // A required variable or an `env_file` may exist only on the hosts.
            Err(error) => {
                let Ok(project) = written.and_then(exact) else {
                    bail!("Compose rejects the project: {error:#}")
                };
                let note = format!(
                    "the result is not verified, because Compose rejects the project here: {error:#}"
                );
                Ok(Resolved { project, compose: None, note: Some(note) })
            }
        }
    }

    /// Checks that this version of Compose applies the override file `text` as intended.
    pub(super) fn verify(&self, before: &Project, text: &str) -> Result<()> {
        let after = self
            .config(Some(text), &[])
            .context("Compose rejects the override file, which needs Compose 2.24.4 or later")?;
        for (key, service) in normalized(&after).services {
            let was_labelled =
                before.services.get(&key).is_some_and(|service| service.labels.contains_key(INTERNAL));
            ensure!(
                was_labelled || !service.labels.contains_key(INTERNAL) || !service.has("ports"),
                "the ports of {} would become published, which its internal networks prevent now: remove \
                 them",
                name(&key)
            );
        }
        Ok(())
    }

    /// Runs `compose config` with all profiles. `last_file` is the text of an additional override file.
    fn config(&self, last_file: Option<&str>, options: &[&str]) -> Result<Value> {
        let mut command = Command::new(self.command[0]);
        command.args(&self.command[1..]).args(["--project-name", PLACEHOLDER, "--profile", "*"]);
        if self.files.origin == Origin::Variable {
            // The first file may be in another directory, and Compose then reads both `.env` files.
            let beside_first = self.files.inputs().take(1).map(|file| file.path.with_file_name(".env"));
            let mut env_files: Vec<_> = beside_first.chain([self.files.directory.join(".env")]).collect();
            env_files.dedup();
            for path in env_files.iter().filter(|path| path.is_file()) {
                command.arg("--env-file").arg(path);
            }
        }
        for file in self.files.inputs() {
            command.arg("--file").arg(&file.path);
        }
        if let Some(text) = last_file {
            let mut input = tempfile::tempfile()?;
            input.write_all(text.as_bytes())?;
            input.rewind()?;
            command.args(["--file", "-"]).stdin(input);
        }
        let output = command.args(["config", "--format", "json"]).args(options).output()?;
        if !output.status.success() {
            let message = without_secrets(&String::from_utf8_lossy(&output.stderr));
            let errors: Vec<_> = message.lines().filter(|line| !line.contains("level=warning")).collect();
            bail!("{} ({})", errors.join(" "), output.status);
        }
        serde_json::from_slice(&output.stdout).context("its output is not JSON")
    }
}
