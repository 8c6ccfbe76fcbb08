//! `cli host compose-v1`: runs Compose for `cli run`, with the operator's terminal.

use std::{
    convert::Infallible,
    fs,
    future::pending,
    os::unix::process::{CommandExt as _, ExitStatusExt as _},
    path::Path,
    process::{self, Stdio},
    time::Duration,
};

use anyhow::{Context as _, Result};
use cli_common::{exit::Exit, output::print_stderr};
use cli_protocol::projects::project_dir;
use overlay_api::containers::Name;
use serde_json::Value;
use tokio::time::sleep;
use weft_common::file::{Writers, replace};

use super::{compose::Compose, directory::SavedDefinition, hooks};
use crate::runtime_api::docker::{Docker, SOCKET, filter};

const HOOKS: &str = "post_start";
/// The definition without its hooks. It is deleted together with its revision.
const FILE: &str = "one-off.json";
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Runs Compose on a saved definition, and exits with its code, or with 1 if only a hook has failed.
pub(in crate::host) async fn exec_compose(
    project: &Name,
    service: &str,
    revision: &str,
    arguments: &[String],
) -> Result<Exit> {
    let mut saved =
        SavedDefinition::load(Path::new(&project_dir(project)), service, &revision.to_owned().into())?;
    let compose = Compose::find().await?;
    let mut document: Value = serde_json::from_slice(&fs::read(&saved.file)?)?;
    let settings = document["services"][service].clone();

    let name = arguments.iter().skip_while(|word| *word != "--name").nth(1);
    let (Some(name), Some(_)) = (name, settings.get(HOOKS)) else {
        let mut command = compose.command_for(&saved, &[])?.into_std();
        return Err(command.args(arguments).stdin(Stdio::inherit()).exec()).context("cannot run Compose");
    };

    // Compose would report a command that has succeeded as failed if it ends before the hooks do.
    if let Some(keys) = document["services"][service].as_object_mut() {
        keys.remove(HOOKS);
    }
    saved.file.set_file_name(FILE);
    replace(&saved.file, &serde_json::to_vec(&document)?, Writers::Several, 0o600, |_| Ok(()))
        .with_context(|| saved.file.display().to_string())?;

    let mut command = compose.command_for(&saved, &[])?;
    let mut child = command.args(arguments).stdin(Stdio::inherit()).spawn().context("cannot run Compose")?;
    let mut have_hooks_failed = false;
    let hooks = async {
        let failures = run_hooks(&settings, name).await;
        for failure in
            failures.unwrap_or_else(|error| vec![format!("cannot run the {HOOKS} hooks: {error:#}")])
        {
            print_stderr(format_args!("Error: {failure}"));
            have_hooks_failed = true;
        }
        pending::<Infallible>().await
    };
    let status = tokio::select! {
        status = child.wait() => status?,
        never = hooks => match never {},
    };
    if status.success() && have_hooks_failed {
        return Ok(Exit::Failure);
    }
    process::exit(status.code().unwrap_or(128 + status.signal().unwrap_or_default()))
}

/// Waits until the container of this name runs, runs its hooks, and returns their failures.
async fn run_hooks(settings: &Value, name: &str) -> Result<Vec<String>> {
    let docker = Docker::connect(Path::new(SOCKET)).await?;
    let query = filter("name", name);
    let container = loop {
        if let Some(container) = docker.containers(&query).await?.pop() {
            break container;
        }
        sleep(POLL_INTERVAL).await;
    };

    let failures = hooks::run(&docker, settings, HOOKS, container.id.as_str(), name).await;
    // The end of the container also ends a hook, which is no fault of that hook.
    let has_ended = docker.containers(&query).await?.is_empty();
    Ok(if has_ended { Vec::new() } else { failures })
}
