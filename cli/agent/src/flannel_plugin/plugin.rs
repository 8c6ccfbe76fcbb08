//! Finds and executes the delegate of the `flannel` CNI plugin, usually `bridge`, using a CNI version that
//! the delegate supports.

use std::env;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::{Map, Value, json};

use super::failure::{Failure, INCOMPATIBLE, INVALID, IO, UNREADABLE};
use super::result::convert;
use super::state::Attachment;
use super::version::{WITH_LISTS, negotiate};

/// A delegated plugin with its configuration.
pub(super) struct Plugin {
    program: PathBuf,
    config: Map<String, Value>,
    /// The negotiated CNI version.
    pub(super) version: String,
}

impl Plugin {
    /// Finds the plugin that `config` names, and negotiates a CNI version that both it and its IPAM plugin
    /// support.
    pub(super) fn find(config: &Value) -> Result<Self, Failure> {
        let name = config["type"].as_str().unwrap_or_default();
        let program = find_binary(name)?;
        let requested = config["cniVersion"].as_str().unwrap_or_default();
        let mut plugin = Self {
            program,
            config: config.as_object().cloned().unwrap_or_default(),
            version: requested.to_owned(),
        };
        if requested < WITH_LISTS {
            return Ok(plugin);
        }
        let mut supported = vec![versions(&plugin.program, requested)?];
        let ipam = config["ipam"]["type"].as_str().unwrap_or_default();
        if !ipam.is_empty() {
            supported.push(versions(&self::find_binary(ipam)?, requested)?);
        }
        let version = negotiate(requested, &supported).ok_or_else(|| {
            let text = format!(
                "the plugins {name} and {ipam} have no common CNI version of {WITH_LISTS} or later: \
                 install newer standard CNI plugins"
            );
            Failure::new(INCOMPATIBLE, text)
        })?;
        version.clone_into(&mut plugin.version);
        Ok(plugin.with("cniVersion", json!(version)))
    }

    pub(super) fn with(mut self, key: &str, value: Value) -> Self {
        self.config.insert(key.to_owned(), value);
        self
    }

    /// Passes the result of `ADD` as `prevResult`, if there is one and the negotiated version supports it.
    pub(super) fn with_result(self, result: Option<Value>) -> Self {
        match result.filter(|_| self.version.as_str() >= WITH_LISTS) {
            Some(result) => {
                let result = convert(result, &self.version);
                self.with("prevResult", result)
            }
            None => self,
        }
    }

    /// Runs a CNI command with this process's environment. Returns the result of `ADD`, or null for other
    /// commands.
    pub(super) fn call(&self, command: &str) -> Result<Value, Failure> {
        let output = run(&self.program, &[("CNI_COMMAND", command)], &json!(self.config))?;
        if command != "ADD" {
            return Ok(Value::Null);
        }
        serde_json::from_slice(&output).map_err(|error| {
            Failure::new(UNREADABLE, format!("the result of {}: {error}", self.program.display()))
        })
    }

    /// Runs `DEL` for the current container without touching its network namespace.
    pub(super) fn delete_without_netns(&self) -> Result<(), Failure> {
        run(&self.program, &[("CNI_COMMAND", "DEL"), ("CNI_NETNS", "")], &json!(self.config)).map(drop)
    }

    /// Releases the resources of a container whose network namespace no longer exists.
    pub(super) fn release(&self, Attachment { container, interface }: &Attachment) -> Result<(), Failure> {
        let variables = [
            ("CNI_COMMAND", "DEL"),
            ("CNI_CONTAINERID", container),
            ("CNI_IFNAME", interface),
            ("CNI_NETNS", ""),
            ("CNI_ARGS", ""),
        ];
        run(&self.program, &variables, &json!(self.config)).map(drop)
    }
}

fn find_binary(name: &str) -> Result<PathBuf, Failure> {
    let path = env::var_os("CNI_PATH").unwrap_or_default();
    let mut candidates = env::split_paths(&path).filter(|dir| dir != Path::new("")).map(|dir| dir.join(name));
    candidates.find(|program| !name.is_empty() && !name.contains('/') && program.is_file()).ok_or_else(|| {
        let path = path.display();
        let text =
            format!("failed to find plugin {name:?} in path {path}: install the standard CNI plugins there");
        Failure::new(INVALID, text)
    })
}

fn versions(program: &Path, requested: &str) -> Result<Vec<String>, Failure> {
    let output = run(program, &[("CNI_COMMAND", "VERSION")], &json!({"cniVersion": requested}))?;
    let answer: Value = serde_json::from_slice(&output).unwrap_or_default();
    serde_json::from_value(answer["supportedVersions"].clone())
        .map_err(|_| Failure::new(UNREADABLE, format!("{} reports no supportedVersions", program.display())))
}

fn run(program: &Path, variables: &[(&str, &str)], input: &Value) -> Result<Vec<u8>, Failure> {
    let failed = |error: io::Error| Failure::io(program, &error);
    let mut command = Command::new(program);
    command.envs(variables.iter().copied()).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.spawn().map_err(failed)?;
    if let Some(mut stdin) = child.stdin.take() {
        // Ignore write errors: a plugin that exits without reading its input reports the reason itself.
        let _ = stdin.write_all(input.to_string().as_bytes());
    }
    let output = child.wait_with_output().map_err(failed)?;
    if output.status.success() {
        return Ok(output.stdout);
    }
    let reply: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    let why = reply["msg"].as_str().map_or_else(|| output.status.to_string(), str::to_owned);
    let details = reply["details"].as_str().filter(|details| !details.is_empty());
    let details = details.map_or_else(String::new, |details| format!("; {details}"));
    let name = program.file_name().unwrap_or_default().display();
    Err(Failure::new(reply["code"].as_u64().unwrap_or(IO), format!("plugin {name}: {why}{details}")))
}
