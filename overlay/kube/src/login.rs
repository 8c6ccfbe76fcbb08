//! Obtains short-lived Kubernetes credentials by running a kubeconfig's `exec` plugin, which prints a token
//! or a certificate. Cloud providers and single sign-on use such plugins. Older kubeconfigs have an
//! `auth-provider` instead, whose token is renewed by running kubectl.

#![expect(clippy::disallowed_methods, reason = "this module performs I/O and reads the clock")]

use std::fmt;
use std::io::{self, IsTerminal as _};
use std::process::Stdio;
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use serde_json::{Value, json};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use tokio::process::Command;

use crate::access::{Access, AccessError, Credential, ExecPlugin, Login, Renewal, Search};
use crate::kubeconfig::string;

impl Renewal {
    pub(crate) async fn run(&self) -> Result<ExpiringLogin, AccessError> {
        match self {
            Self::Program(program) => program.run().await,
            Self::Provider(search) => auth_provider_login(search).await,
        }
    }
}

/// Credentials from an exec plugin or auth provider, with their expiry time.
#[derive(Debug, Clone)]
pub(crate) struct ExpiringLogin {
    pub(crate) login: Login,
    until: Option<SystemTime>,
}

impl ExpiringLogin {
    pub(crate) fn is_valid(&self) -> bool {
        self.until.is_none_or(|until| SystemTime::now() < until)
    }
}

impl ExecPlugin {
    /// Runs the plugin. It may interact with the user through standard input and standard error.
    async fn run(&self) -> Result<ExpiringLogin, AccessError> {
        let exec = &self.exec;
        let plugin_error = |why: &dyn fmt::Display| AccessError(format!("{self:?}: {why}"));
        let is_interactive = exec["interactiveMode"] != "Never" && io::stdin().is_terminal();
        let mut spec = json!({ "interactive": is_interactive });
        if exec["provideClusterInfo"] == true {
            spec["cluster"] = self.cluster.clone();
        }
        let request = json!({ "apiVersion": exec["apiVersion"], "kind": "ExecCredential", "spec": spec });
        let list = |field: &str| exec[field].as_array().into_iter().flatten();
        let to_text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let started = Command::new(&self.path)
            .args(list("args").map(to_text))
            .envs(list("env").map(|variable| (to_text(&variable["name"]), to_text(&variable["value"]))))
            .env("KUBERNETES_EXEC_INFO", request.to_string())
            .stdin(if is_interactive { Stdio::inherit() } else { Stdio::null() })
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn();
        let hint = string(exec, "installHint").map_or_default(|hint| format!(". {}", hint.trim()));
        let child = started.map_err(|error| plugin_error(&format_args!("{error}{hint}")))?;
        let output = child.wait_with_output().await.map_err(|error| plugin_error(&error))?;
        if !output.status.success() {
            return Err(plugin_error(&format_args!("it has failed ({})", output.status)));
        }
        parse_exec_credential(&output.stdout)
            .ok_or_else(|| plugin_error(&"it has printed neither a token nor a certificate with its key"))
    }
}

/// Returns the credentials of a user with an `auth-provider`. An expired token is renewed by running kubectl:
/// most providers accept a refresh token only once, so the new one must be saved in the kubeconfig under
/// kubectl's lock.
async fn auth_provider_login(search: &Search) -> Result<ExpiringLogin, AccessError> {
    let read = || {
        Access::find(search).map(|access| ExpiringLogin { until: expiry(&access.login), login: access.login })
    };
    let before = read()?;
    if before.is_valid() {
        return Ok(before);
    }
    let renewal_error = |why: &dyn fmt::Display| {
        AccessError(format!(
            "the token of the kubeconfig's auth-provider has expired, and kubectl cannot renew it: {why}"
        ))
    };
    let mut kubectl = Command::new("kubectl");
    kubectl.args(["get", "--raw=/version", "--request-timeout=30s"]);
    kubectl.args(search.context.iter().map(|context| format!("--context={context}")));
    kubectl.args(search.url.iter().map(|url| format!("--server={url}")));
    kubectl.env("KUBECONFIG", std::env::join_paths(&search.files).map_err(|error| renewal_error(&error))?);
    let status = kubectl.stdin(Stdio::null()).stdout(Stdio::null()).kill_on_drop(true).status().await;
    status.map_err(|error| renewal_error(&format_args!("{error}; put kubectl on the PATH")))?;
    // Ignore kubectl's exit status. Its request may have failed for an unrelated reason, which our own
    // request will report.
    let after = read()?;
    if after.login == before.login { Err(renewal_error(&"log in at the provider again")) } else { Ok(after) }
}

/// Returns the time at which kubectl considers a JSON Web Token expired, or `None` for any other kind of
/// token.
fn expiry(login: &Login) -> Option<SystemTime> {
    const MARGIN_S: u64 = 10;
    let Some(token) = &login.token else { return Some(SystemTime::UNIX_EPOCH) };
    let claims =
        BASE64_URL_SAFE_NO_PAD.decode(token.read().ok()?.split(|byte| *byte == b'.').nth(1)?).ok()?;
    let seconds = serde_json::from_slice::<Value>(&claims).ok()?["exp"].as_u64()?;
    SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(seconds.saturating_sub(MARGIN_S)))
}

fn parse_exec_credential(printed: &[u8]) -> Option<ExpiringLogin> {
    let status = &serde_json::from_slice::<Value>(printed).ok()?["status"];
    let field =
        |name: &str| Some(Credential::Inline(format!("the {name} from exec"), string(status, name)?.into()));
    let login =
        Login { identity: field("clientCertificateData").zip(field("clientKeyData")), token: field("token") };
    let until =
        string(status, "expirationTimestamp").and_then(|text| OffsetDateTime::parse(text, &Rfc3339).ok());
    (login != Login::default()).then(|| ExpiringLogin { login, until: until.map(SystemTime::from) })
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
    use tokio::net::TcpListener;

    use super::*;
    use crate::access::Server;
    use crate::client::Client;

    /// Sends one request for each of the response `statuses`, and returns the tokens that were sent. The
    /// plugin's token grows by one `x` on each run and expires at `until`.
    async fn tokens(until: &str, statuses: &[u16]) -> Vec<String> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let directory = tempfile::tempdir().unwrap();
        let script = r#"printf x >>"$0"; read -r runs <"$0"; printf '{"status": {"token": "%s", "expirationTimestamp": "%s"}}' $runs $1"#;
        let exec = json!({
            "command": "sh",
            "args": ["-c", script, directory.path().join("runs"), until],
            "interactiveMode": "Never",
        });
        let server = Server::parse(&format!("http://{}", listener.local_addr().unwrap())).unwrap();
        let renewal = Some(Renewal::Program(ExecPlugin { path: "sh".into(), exec, cluster: Value::Null }));
        let client = Client::new(Access { renewal, ..Access::new(server) }).unwrap();
        let mut tokens = Vec::new();
        for status in statuses {
            let serve = async {
                let (mut tcp, _) = listener.accept().await.unwrap();
                let mut head = BufReader::new(&mut tcp).lines();
                while let Some(line) = head.next_line().await.unwrap().filter(|line| !line.is_empty()) {
                    tokens.extend(line.strip_prefix("authorization: Bearer ").map(str::to_owned));
                }
                let response = format!("HTTP/1.1 {status} X\r\nContent-Length: 2\r\n\r\n{{}}");
                tcp.write_all(response.as_bytes()).await.unwrap();
                std::future::pending().await
            };
            let response = tokio::select! {
                response = client.get::<Value>("/a") => response,
                never = serve => never,
            };
            assert_eq!(response.map_or_else(|error| error.code(), |_| Some(200)), Some(*status));
        }
        tokens
    }

    #[tokio::test]
    async fn exec_plugin_runs_again_when_its_token_expires_or_is_rejected() {
        assert_eq!(tokens("2000-01-01T00:00:00Z", &[200, 200]).await, ["x", "xx"]);
        assert_eq!(tokens("2999-01-01T00:00:00Z", &[200, 403, 401, 200]).await, ["x", "x", "x", "xx"]);
    }
}
