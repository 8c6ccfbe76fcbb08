//! Runs the program that a kubeconfig names with `exec`, which prints a token or a certificate. Clouds and single sign-on log in so.

#![expect(clippy::disallowed_methods, reason = "a shell: it reads the clock")]

use std::fmt;
use std::io::{self, IsTerminal as _};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::SystemTime;

use serde_json::{Value, json};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use tokio::process::Command;

use super::access::{AccessError, Credential, Login};
use super::kubeconfig::string;

#[derive(Clone)]
pub(super) struct Program {
    path: PathBuf,
    /// The kubeconfig's `exec`.
    exec: Value,
    cluster: Value,
}

/// Its arguments and variables may be secrets.
impl fmt::Debug for Program {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the login program {}", self.path.display())
    }
}

/// What the program has printed.
#[derive(Debug, Clone)]
pub(super) struct Granted {
    pub(super) login: Login,
    until: Option<SystemTime>,
}

impl Granted {
    pub(super) fn is_valid(&self) -> bool {
        self.until.is_none_or(|until| SystemTime::now() < until)
    }
}

impl Program {
    /// A command with a slash is relative to `directory`; others are looked for in `PATH`.
    pub(super) fn read(exec: &Value, directory: &Path, cluster: Value) -> Result<Self, &'static str> {
        let command = string(exec, "command").ok_or("its user's exec has no command")?;
        let path = if command.contains('/') { directory.join(command) } else { command.into() };
        Ok(Self { path, exec: exec.clone(), cluster })
    }

    /// It may talk to the user, through standard input and standard error.
    pub(super) async fn run(&self) -> Result<Granted, AccessError> {
        let exec = &self.exec;
        let wrong = |why: &dyn fmt::Display| AccessError(format!("{self:?}: {why}"));
        let is_interactive = exec["interactiveMode"] != "Never" && io::stdin().is_terminal();
        let mut spec = json!({ "interactive": is_interactive });
        if exec["provideClusterInfo"] == true {
            spec["cluster"] = self.cluster.clone();
        }
        let request = json!({ "apiVersion": exec["apiVersion"], "kind": "ExecCredential", "spec": spec });
        let list = |field: &str| exec[field].as_array().into_iter().flatten();
        let word = |it: &Value| it.as_str().map_or_else(|| it.to_string(), str::to_owned);
        let started = Command::new(&self.path)
            .args(list("args").map(word))
            .envs(list("env").map(|it| (word(&it["name"]), word(&it["value"]))))
            .env("KUBERNETES_EXEC_INFO", request.to_string())
            .stdin(if is_interactive { Stdio::inherit() } else { Stdio::null() })
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn();
        let hint = string(exec, "installHint").map(|hint| format!(". {}", hint.trim())).unwrap_or_default();
        let child = started.map_err(|error| wrong(&format_args!("{error}{hint}")))?;
        let output = child.wait_with_output().await.map_err(|error| wrong(&error))?;
        if !output.status.success() {
            return Err(wrong(&format_args!("it has failed ({})", output.status)));
        }
        granted(&output.stdout)
            .ok_or_else(|| wrong(&"it has printed neither a token nor a certificate with its key"))
    }
}

fn granted(printed: &[u8]) -> Option<Granted> {
    let status = &serde_json::from_slice::<Value>(printed).ok()?["status"];
    let field =
        |name: &str| Some(Credential::Inline(format!("the {name} from exec"), string(status, name)?.into()));
    let login =
        Login { identity: field("clientCertificateData").zip(field("clientKeyData")), token: field("token") };
    let until =
        string(status, "expirationTimestamp").and_then(|text| OffsetDateTime::parse(text, &Rfc3339).ok());
    (login != Login::default()).then(|| Granted { login, until: until.map(SystemTime::from) })
}
