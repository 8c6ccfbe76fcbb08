//! Runs Compose. Secrets reach it in files and environment variables, never in arguments.

use std::{
    collections::BTreeSet,
    env,
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt as _,
    path::{Component, Path, PathBuf},
    process::Stdio,
};

use anyhow::{Context as _, Result, bail, ensure};
use cli_compose::{Program, without_secrets};
use cli_protocol::projects::{Config, MIRROR, Resolved};
use overlay_api::containers::inspect::InspectedContainer;
use tokio::{process::Command, task::spawn_blocking};

use super::{directory::SavedDefinition, failure::failure};
use crate::host::system::{docker_source, package_manager};

/// The first version that understands the tags in the override file.
const MIN_VERSION: [u32; 3] = [2, 24, 4];
/// The first version that sets a MAC address only in the way that Docker 25 has introduced.
const NEW_MAC_ADDRESS: [u32; 3] = [5, 1, 0];
/// The variables of Compose that it may inherit from a host. The others could change what the project means.
const HOST_VARIABLES: [&str; 2] = ["COMPOSE_BAKE", "COMPOSE_PARALLEL_LIMIT"];

/// Returns the error message for a host without Compose.
pub(super) fn missing() -> String {
    format!("Docker Compose is missing. {}", install_advice())
}

fn install_advice() -> String {
    format!("Run this there as root: {}", docker_source().compose_advice(package_manager()))
}

/// The host's Compose.
#[derive(Debug, Clone, Copy)]
pub(super) struct Compose {
    command_line: &'static [&'static str],
    is_version_2: bool,
    /// Whether it needs Docker 25 or later for `mac_address`.
    pub(super) has_new_mac_address: bool,
}

impl Compose {
    pub(super) async fn find() -> Result<Self> {
        let program = spawn_blocking(|| Program::find(MIN_VERSION)).await?.with_context(missing)?;
        let Program { command_line, version, numbers, is_usable } = program;

        let [major, minor, patch] = MIN_VERSION;
        ensure!(
            is_usable,
            "its Docker Compose is {version}, but {major}.{minor}.{patch} or later is needed. {}",
            install_advice()
        );
        Ok(Self {
            command_line,
            is_version_2: version.starts_with("2."),
            has_new_mac_address: numbers.is_empty() || numbers[..] >= NEW_MAC_ADDRESS[..],
        })
    }

    fn command(self) -> Command {
        // The program is looked up here, because a project may hide `PATH`.
        let name = self.command_line[0];
        let mut command = Command::new(which::which(name).unwrap_or_else(|_| name.into()));
        command.args(&self.command_line[1..]).stdin(Stdio::null());
        hide_variables(&mut command, |name| name.starts_with("COMPOSE_") && !HOST_VARIABLES.contains(&name));
        command
    }

    /// Adds what the reader of a resolved project must know about this version.
    fn annotate(self, output: &str) -> String {
        let header = if self.is_version_2 { Resolved::COMPOSE_2 } else { "" };
        [header, output].concat()
    }

    /// Runs a subcommand on a saved definition.
    pub(super) async fn run(self, saved: &SavedDefinition, arguments: &[&str]) -> Result<()> {
        output(&mut self.command_for(saved, arguments)?).await.map(drop)
    }

    pub(super) fn command_for(self, saved: &SavedDefinition, arguments: &[&str]) -> Result<Command> {
        let text = fs::read(&saved.file).with_context(|| saved.file.display().to_string())?;
        let unset = Config::variables_without_value(&serde_json::from_slice(&text)?);
        let mut command = self.command();
        hide_variables(&mut command, |name| unset.contains(name));

        // The project's other services are not in the definition.
        command.envs(&saved.variables).env("COMPOSE_IGNORE_ORPHANS", "true");
        command.arg("--file").arg(&saved.file).args(arguments);
        Ok(command)
    }

    /// Runs Compose on the operator's files, which are in memory only for that time.
    pub(super) async fn config(self, config: &Config) -> Result<Resolved> {
        let mirror = tempfile::Builder::new()
            .prefix("weft-project-")
            .permissions(Permissions::from_mode(0o700))
            .tempdir_in("/run")?;
        let root = mirror.path().to_string_lossy().into_owned();
        let locate = |path: &str| {
            let rest = Path::new(path).strip_prefix(MIRROR).ok();
            let rest = rest
                .filter(|rest| rest.components().all(|component| matches!(component, Component::Normal(_))));
            rest.map(|rest| mirror.path().join(rest))
                .context("a file is too far outside the project's directory")
        };

        let directory = locate(&config.directory)?;
        fs::create_dir_all(&directory)?;
        for path in &config.directories {
            fs::create_dir_all(locate(path)?)?;
        }
        let texts = config.files.iter().map(|(path, text)| (path, text.as_bytes()));
        for (path, bytes) in texts.chain(config.binary_files.iter().map(|(path, bytes)| (path, &bytes[..]))) {
            let path = locate(path)?;
            fs::create_dir_all(path.parent().unwrap_or(&directory))?;
            fs::write(&path, bytes)?;
        }

        let mut command = self.command();
        command.args(config.arguments.iter().map(|argument| argument.replace(MIRROR, &root)));
        hide_variables(&mut command, |name| config.hidden_variables.contains(name));
        command.envs(config.variables.iter().map(|(name, value)| (name, value.replace(MIRROR, &root))));
        command.env("PWD", &directory).current_dir(&directory);

        let missing_files =
            config.host_files.iter().filter(|path| !Path::new(path).exists()).cloned().collect();
        match finish(command.stdout(Stdio::piped())).await {
            Ok([output, warnings]) => Ok(Resolved {
                output: self.annotate(&output.replace(&root, MIRROR)),
                missing_files,
                unset_variables: unset_variables(&warnings),
            }),
            Err(error) => {
                bail!("Compose rejects the project: {}", format!("{error:#}").replace(&root, MIRROR))
            }
        }
    }

    /// Resolves the files from which Compose has created a container.
    pub(super) async fn config_of(self, container: &InspectedContainer) -> Result<String> {
        let label = |name: &str| container.label(&format!("com.docker.compose.{name}")).unwrap_or_default();
        let paths = |name: &str| {
            label(name).split(',').filter(|path| !path.is_empty()).map(PathBuf::from).collect::<Vec<_>>()
        };
        let directory = Path::new(label("project.working_dir"));
        ensure!(directory.is_dir(), "{} is gone", directory.display());

        let command = || {
            let mut command = self.command();
            hide_variables(&mut command, |name| name == "MAIL" || name.starts_with("SUDO_"));
            command.current_dir(directory).env("PWD", directory);
            command
                .arg(format!("--project-name={}", label("project")))
                .arg("--project-directory")
                .arg(directory);
            for (option, name) in
                [("--file", "project.config_files"), ("--env-file", "project.environment_file")]
            {
                for path in paths(name) {
                    command.arg(option).arg(path);
                }
            }
            command
        };

        let mut resolved = output(command().args(["--profile=*", "config"])).await;
        if resolved.is_err() {
            // A profile that is not in use may be invalid. Naming the service enables only its own profiles.
            resolved = output(command().args(["config", "--", label("service")])).await;
        }
        Ok(self.annotate(&resolved?))
    }
}

/// Keeps a command from inheriting some of this process's environment variables.
fn hide_variables(command: &mut Command, is_hidden: impl Fn(&str) -> bool) {
    for (name, _) in env::vars_os() {
        if name.to_str().is_some_and(&is_hidden) {
            command.env_remove(name);
        }
    }
}

/// Extracts the names from warnings such as `The \"TAG\" variable is not set`.
fn unset_variables(warnings: &str) -> BTreeSet<String> {
    let name = |line: &str| {
        let (before, _) = line.split_once(" variable is not set")?;
        Some(before.rsplit(' ').next()?.trim_matches(['\\', '"']).to_owned())
    };
    warnings.lines().filter_map(name).collect()
}

/// Runs a program, and returns its standard output. If it fails, the end of its messages becomes the error.
pub(super) async fn output(command: &mut Command) -> Result<String> {
    let [stdout, _] = finish(command.stdout(Stdio::piped())).await?;
    Ok(stdout)
}

/// Works like [`output`] for a command whose standard output has been set, and also returns its standard
/// error.
async fn finish(command: &mut Command) -> Result<[String; 2]> {
    let program = command.as_std().get_program().to_string_lossy().into_owned();
    let output = command.stderr(Stdio::piped()).spawn().context(program)?.wait_with_output().await?;
    let [stdout, stderr] =
        [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    if output.status.success() {
        return Ok([stdout, stderr]);
    }
    bail!(failure(&without_secrets(&format!("{stdout}\n{stderr}")), output.status))
}
