//! A typed client for Docker's API. The installer's host agent and the `weft` network reconciler use it to
//! inspect and change containers and networks.

use std::{path::Path, time::Duration};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use hyper::{Method, StatusCode};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use overlay_api::containers::engine::{self, ApiVersion, FullId};
use overlay_api::containers::inspect::InspectedContainer;
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::{Api, ApiError};

/// Docker's usual socket.
pub(crate) const SOCKET: &str = "/run/docker.sock";
/// The timeout for mutating requests. Containers may take a long time to start and to stop.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Version {
    api_version: ApiVersion,
    #[serde(default)]
    pub(crate) arch: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Info {
    docker_root_dir: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Created {
    id: FullId,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct InspectedExec {
    exit_code: Option<i64>,
    running: bool,
    /// The ID of the process on the host.
    pid: i32,
}

/// Returns the query that selects objects by one property.
pub(crate) fn filter(key: &str, value: &str) -> String {
    let json = json!({key: [value]}).to_string();
    form_urlencoded::Serializer::new(String::new()).append_pair("filters", &json).finish()
}

pub(crate) struct Docker<'a> {
    api: Api<'a>,
    version: ApiVersion,
}

impl<'a> Docker<'a> {
    pub(crate) async fn connect(socket: &'a Path) -> Result<Self> {
        let api = Api::new(socket);
        let version = engine::negotiate(&api.get("/version").await?)?;
        Ok(Self { api, version })
    }

    /// Lets queries take as long as changes, for a caller that could not undo its work after a timeout.
    pub(crate) fn wait_for_slow_answers(&mut self) {
        self.api.timeout = CHANGE_TIMEOUT;
    }

    pub(crate) fn version(&self) -> ApiVersion {
        self.version
    }

    /// Returns a client for the server's newest API version. Its responses may have formats that we do not
    /// know.
    pub(crate) async fn with_newest_api(&self) -> Result<Self> {
        let version = self.get::<Version>("version").await?.api_version;
        Ok(Self { api: Api { timeout: self.api.timeout, ..Api::new(self.api.socket) }, version })
    }

    /// Sends a GET request and parses the response. `path` is not escaped, so it may contain only constants
    /// and Docker IDs.
    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        let json = self.api.get(&format!("/v{}/{path}", self.version)).await?;
        // Discard serde's error message, which may quote a container's environment.
        serde_json::from_slice(&json)
            .ok()
            .with_context(|| format!("cannot parse its response to GET /{path}"))
    }

    /// Works like [`Self::get`], but returns `None` if there is no such object.
    pub(crate) async fn get_if_exists<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>> {
        match self.get(path).await {
            Err(error) if matches!(error.downcast_ref(), Some(ApiError::Refused(StatusCode::NOT_FOUND))) => {
                Ok(None)
            }
            found => found.map(Some),
        }
    }

    /// Returns a response that is not JSON, or `None` if there is no such object, or it is being removed.
    pub(crate) async fn get_bytes(&self, path: &str) -> Result<Option<Bytes>, ApiError> {
        match self.api.get(&format!("/v{}/{path}", self.version)).await {
            Err(ApiError::Refused(StatusCode::NOT_FOUND | StatusCode::CONFLICT)) => Ok(None),
            found => found.map(Some),
        }
    }

    pub(crate) async fn post(&self, path: &str, body: Option<&Value>) -> Result<(), ApiError> {
        self.api
            .change(Method::POST, &format!("/v{}/{path}", self.version), body, CHANGE_TIMEOUT)
            .await
            .map(drop)
    }

    /// Works like [`Self::post`] for a request whose duration is up to a container, such as its grace period.
    pub(crate) async fn post_and_wait(&self, path: &str, body: Option<&Value>) -> Result<Vec<u8>, ApiError> {
        self.api.change(Method::POST, &format!("/v{}/{path}", self.version), body, Duration::MAX).await
    }

    /// Runs a command in a container, waits for its end, and returns its exit code. After `limit`, it kills
    /// the command, as Docker does with a health check.
    pub(crate) async fn exec(&self, container: &str, mut settings: Value, limit: Duration) -> Result<i64> {
        // Docker waits for the command only if it has an output to forward.
        settings["AttachStdout"] = true.into();
        settings["AttachStderr"] = true.into();

        let created = self.post_and_wait(&format!("containers/{container}/exec"), Some(&settings)).await?;
        let Created { id } = serde_json::from_slice(&created)?;
        let start = format!("exec/{}/start", id.as_str());
        let waited = timeout(limit, self.post_and_wait(&start, Some(&json!({})))).await;
        let has_ended = waited.ok().transpose()?.is_some();

        let InspectedExec { exit_code, running, pid } =
            self.get(&format!("exec/{}/json", id.as_str())).await?;
        // Docker's API cannot end the command. Its ID is 0 until it has started.
        if !has_ended && running && pid > 0 {
            kill(Pid::from_raw(pid), Signal::SIGKILL).context("cannot kill the command")?;
        }
        ensure!(has_ended, "the command has taken more than {limit:?}");
        exit_code.context("the command has no exit code")
    }

    /// Returns Docker's data directory, which depends on `data-root` and `userns-remap`.
    pub(crate) async fn data_root(&self) -> Result<String> {
        self.get::<Info>("info").await?.docker_root_dir.context("`docker info` shows no root directory")
    }

    pub(crate) async fn delete(&self, path: &str) -> Result<(), ApiError> {
        self.api
            .change(Method::DELETE, &format!("/v{}/{path}", self.version), None, CHANGE_TIMEOUT)
            .await
            .map(drop)
    }

    /// Removes a container, unless it is gone already. A large one can take long.
    pub(crate) async fn remove(&self, container: &str) -> Result<()> {
        let id = FullId::try_from(container.to_owned())?;
        let path = format!("/v{}/containers/{container}?force=1", self.version);
        match self.api.change(Method::DELETE, &path, None, Duration::MAX).await {
            Err(error) if self.container(&id).await?.is_some() => Err(error.into()),
            _ => Ok(()),
        }
    }

    /// Inspects a container. Returns `None` if it has been removed.
    pub(crate) async fn container(&self, id: &FullId) -> Result<Option<InspectedContainer>> {
        self.get_if_exists(&format!("containers/{}/json", id.as_str())).await
    }

    /// Inspects all containers that `GET /containers/json` lists for `query`.
    pub(crate) async fn containers(&self, query: &str) -> Result<Vec<InspectedContainer>> {
        let listed = self.api.get(&format!("/v{}/containers/json?{query}", self.version)).await?;
        let mut all = Vec::new();
        for id in engine::listed_ids(&listed)? {
            all.extend(self.container(&id).await?);
        }
        Ok(all)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::{
        io::{BufRead as _, BufReader, Write as _},
        os::unix::{net::UnixListener, process::ExitStatusExt as _},
        process::Command,
        thread,
    };

    use super::*;

    /// Acts as a Docker whose command has the process ID `pid`, and never ends.
    fn serve_hanging_command(listener: &UnixListener, pid: u32) {
        let mut connections = Vec::new();
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();

            if !head[0].contains("/start ") {
                // One object serves as the response to all other requests.
                let body = json!({"ApiVersion": "1.44", "Id": "a".repeat(64), "Running": true, "Pid": pid});
                let body = body.to_string();
                let length = body.len();
                write!(
                    stream,
                    "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}"
                )
                .unwrap();
            }
            connections.push(stream);
        }
    }

    #[tokio::test]
    async fn health_check_is_killed_at_its_timeout() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("docker.sock");
        let listener = UnixListener::bind(&socket).unwrap();
        let mut check = Command::new("sleep").arg("20").spawn().unwrap();
        let pid = check.id();
        thread::spawn(move || serve_hanging_command(&listener, pid));

        let docker = Docker::connect(&socket).await.unwrap();
        let result = docker.exec("web", json!({"Cmd": ["probe"]}), Duration::from_millis(200)).await;
        assert_eq!(check.wait().unwrap().signal(), Some(Signal::SIGKILL as i32), "{result:?}");
        assert_eq!(result.unwrap_err().to_string(), "the command has taken more than 200ms");
    }
}
