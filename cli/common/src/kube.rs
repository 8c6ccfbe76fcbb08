//! Kubernetes API access for `cli`. It finds the kubeconfig as kubectl does, and adds timeouts, retries and
//! pagination to the `overlay_kube` client.

use std::{
    env,
    fmt::Write as _,
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use hyper::Method;
use overlay_api::config::kube::in_cluster_url;
use overlay_kube::{Access, AccessError, ApiError, Client, Search, escape};
use serde_json::Value;
use tokio::time::{Instant, sleep, timeout_at};

use crate::exit::Exit;

/// The delay before a retry, unless the server sends `Retry-After`.
const RETRY_DELAY: Duration = Duration::from_secs(1);

pub const CONFIG_MAP: &str = "kube-flannel-cfg";

/// An error in accessing the Kubernetes cluster or its network config.
#[derive(Debug, thiserror::Error)]
pub enum KubeError {
    #[error(transparent)]
    Access(#[from] AccessError),
    #[error("there is no kubeconfig at {0}: specify one with --kubeconfig or KUBECONFIG")]
    NoKubeconfig(String),
    #[error("--net-config-path {}: {source}", path.display())]
    File { path: PathBuf, source: std::io::Error },
    #[error(transparent)]
    Api(#[from] ApiError),
    #[error("the Kubernetes API at {server} has not answered within {limit:?}; {fix}")]
    Slow { server: String, limit: Duration, fix: &'static str },
    #[error(
        "there is no ConfigMap {CONFIG_MAP} with a net-conf.json: run `cli kube install`, or specify \
         overlayd's network config with --net-config-path"
    )]
    NoConfig,
    #[error("{0}, or specify overlayd's network config with --net-config-path")]
    ConfigRefused(ApiError),
    #[error("the network config net-conf.json is invalid: {0}")]
    Config(String),
}

impl KubeError {
    pub fn exit(&self) -> Exit {
        match self {
            Self::Access(_) | Self::NoKubeconfig(_) | Self::File { .. } => Exit::Usage,
            Self::Api(_) | Self::Slow { .. } | Self::NoConfig | Self::ConfigRefused(_) | Self::Config(_) => {
                Exit::Failure
            }
        }
    }
}

/// A Kubernetes API client with a timeout for each request.
pub struct Api {
    pub client: Client,
    pub limit: Duration,
    /// The advice to print after a timeout. It varies, because not every command has a timeout option.
    timeout_hint: &'static str,
    /// Whether any request has succeeded. Before that, a failure is more likely a misconfiguration than a
    /// server restart.
    has_succeeded: AtomicBool,
}

impl Api {
    /// Creates a client and logs in. Without `kubeconfig`, uses the existing files in `KUBECONFIG`, or
    /// `~/.kube/config` if that variable is unset. A pod without either uses its service account.
    pub async fn open(
        kubeconfig: Option<&Path>,
        context: Option<&str>,
        limit: Duration,
        timeout_hint: &'static str,
    ) -> Result<Self, KubeError> {
        let mut search = Search { context: context.map(str::to_owned), ..Search::default() };
        search.files.extend(kubeconfig.map(PathBuf::from));
        if search.files.is_empty() {
            let default_path = || env::home_dir().unwrap_or_default().join(".kube/config").into();
            let variable = env::var_os("KUBECONFIG").filter(|list| !list.is_empty());
            // A user who names a file or a context may mean another cluster than the pod's.
            if variable.is_none() && context.is_none() {
                search.in_cluster = in_cluster_url(&|name| env::var(name).ok());
            }
            let list = variable.unwrap_or_else(default_path);
            search.files.extend(env::split_paths(&list).filter(|file| file.exists()));
            if search.files.is_empty() && search.in_cluster.is_none() {
                return Err(KubeError::NoKubeconfig(list.to_string_lossy().into_owned()));
            }
        }
        let client = Client::new(Access::find(&search)?)?;
        client.log_in().await?;
        Ok(Self { client, limit, timeout_hint, has_succeeded: AtomicBool::new(false) })
    }

    /// Runs a request within the timeout. Retries while the server is overloaded, and once if the credentials
    /// have expired. If `is_idempotent`, also retries after connection and server errors, to ride out a
    /// server restart.
    pub async fn with_retries<T, F: Future<Output = Result<T, ApiError>>>(
        &self,
        is_idempotent: bool,
        request: impl Fn() -> F,
    ) -> Result<T, KubeError> {
        let deadline = Instant::now() + self.limit;
        let timed_out = |_| KubeError::Slow {
            server: self.client.server().to_owned(),
            limit: self.limit,
            fix: self.timeout_hint,
        };
        let mut may_log_in = self.has_succeeded.load(Ordering::Relaxed);
        loop {
            let response = timeout_at(deadline, request()).await.map_err(timed_out)?;
            let delay = match &response {
                Err(ApiError::Status { code: 429, retry_after_s, .. }) => {
                    retry_after_s.map_or(RETRY_DELAY, |seconds| Duration::from_secs(seconds.max(1)))
                }
                // The client has discarded the rejected credentials, and gets new ones from its credential
                // plugin.
                Err(ApiError::Status { code: 401, .. }) if std::mem::take(&mut may_log_in) => Duration::ZERO,
                Err(ApiError::Unreachable { .. } | ApiError::Status { code: 500.., .. })
                    if is_idempotent && self.has_succeeded.load(Ordering::Relaxed) =>
                {
                    RETRY_DELAY
                }
                // No retry: this delay always exceeds the deadline.
                _ => Duration::MAX,
            };
            if delay >= deadline.saturating_duration_since(Instant::now()) {
                self.has_succeeded.fetch_or(response.is_ok(), Ordering::Relaxed);
                return Ok(response?);
            }
            sleep(delay).await;
        }
    }

    /// Sends a request with an optional JSON body, and parses the response. `PATCH` sends a JSON merge patch.
    pub async fn send(&self, method: Method, path: &str, body: Option<&Value>) -> Result<Value, KubeError> {
        let content_type =
            if method == Method::PATCH { "application/merge-patch+json" } else { "application/json" };
        let request =
            || self.client.request(method.clone(), path, body.map(|body| (content_type, body.to_string())));
        let answer = self.with_retries(method != Method::POST, request).await?;
        Ok(serde_json::from_slice(&answer).map_err(|error| ApiError::Unreadable(error.to_string()))?)
    }

    /// Gets an object. Returns `None` if it does not exist.
    pub async fn find(&self, path: &str) -> Result<Option<Value>, KubeError> {
        match self.send(Method::GET, path, None).await {
            Err(KubeError::Api(error)) if error.code() == Some(404) => Ok(None),
            found => found.map(Some),
        }
    }

    /// Lists the objects at `path` that match `selectors`, page by page, and filters and maps them with
    /// `read`.
    pub async fn list<T>(
        &self,
        path: &str,
        selectors: &[(&str, &str)],
        read: impl Fn(&Value) -> Option<T>,
    ) -> Result<Vec<T>, KubeError> {
        let mut all = Vec::new();
        let mut continue_token = String::new();
        let mut base_url = format!("{path}?limit=500");
        for (name, value) in selectors {
            let _ = write!(base_url, "&{name}={}", escape(value));
        }
        loop {
            let page = self
                .send(Method::GET, &format!("{base_url}&continue={}", escape(&continue_token)), None)
                .await?;
            let items = page["items"]
                .as_array()
                .ok_or_else(|| ApiError::Unreadable(format!("{path} is not a list")))?;
            all.extend(items.iter().filter_map(&read));
            text(&page["metadata"]["continue"]).clone_into(&mut continue_token);
            if continue_token.is_empty() {
                return Ok(all);
            }
        }
    }
}

/// Returns `value` as a string, or an empty string if it is not one.
pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Returns `value` as an array, or an empty slice if it is not one.
pub fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Returns the status condition of type `kind` of a node or pod, or `null` if there is none.
pub fn condition<'a>(object: &'a Value, kind: &str) -> &'a Value {
    let mut conditions = object["status"]["conditions"].as_array().into_iter().flatten();
    conditions.find(|condition| condition["type"] == kind).unwrap_or(&Value::Null)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::{cell::Cell, future::pending};

    use tokio::{
        io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
        net::TcpListener,
    };
    use weft_test_support::wait::TIMEOUT;

    use super::*;

    const OK: &str = "200 OK";
    const BUSY: &str = "429 Too Many Requests\r\nRetry-After: 1";
    const EXPIRED: &str = "401 Unauthorized";
    /// Closes the connection without a response, as a restarting server does.
    const DISCONNECT: &str = "";

    async fn api(limit: Duration) -> (Api, TcpListener) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = Some(format!("http://{}", listener.local_addr().unwrap()));
        let client = Client::new(Access::find(&Search { url, ..Search::default() }).unwrap()).unwrap();
        (Api { client, limit, timeout_hint: "wait longer", has_succeeded: AtomicBool::new(false) }, listener)
    }

    /// Sends a request to a server that replies with `answers` and then with [`OK`]. Returns whether it
    /// succeeded, and the number of attempts.
    async fn send((api, listener): &(Api, TcpListener), method: Method, answers: &[&str]) -> (bool, usize) {
        let attempts = Cell::new(0);
        let serve = async {
            loop {
                let (mut tcp, _) = listener.accept().await.unwrap();
                let mut head = BufReader::new(&mut tcp).lines();
                while head.next_line().await.unwrap().is_some_and(|line| !line.is_empty()) {}
                let answer = *answers.get(attempts.replace(attempts.get() + 1)).unwrap_or(&OK);
                if answer != DISCONNECT {
                    let response = format!("HTTP/1.1 {answer}\r\nContent-Length: 2\r\n\r\n{{}}");
                    tcp.write_all(response.as_bytes()).await.unwrap();
                }
            }
        };
        tokio::select! {
            answer = api.send(method, "/a", None) => (answer.is_ok(), attempts.get()),
            never = serve => never,
        }
    }

    #[tokio::test]
    async fn throttled_request_is_retried_unless_retry_after_exceeds_the_timeout() {
        let server = api(TIMEOUT).await;
        assert_eq!(send(&server, Method::POST, &[BUSY]).await, (true, 2));
        assert_eq!(send(&server, Method::GET, &[&format!("{BUSY}000")]).await, (false, 1));
    }

    #[tokio::test]
    async fn idempotent_request_is_retried_across_a_restart_after_a_first_success() {
        let server = api(TIMEOUT).await;
        assert_eq!(send(&server, Method::GET, &[DISCONNECT]).await, (false, 1));
        assert_eq!(send(&server, Method::GET, &[]).await, (true, 1));
        assert_eq!(send(&server, Method::GET, &[DISCONNECT, "503 Starting"]).await, (true, 3));
        assert_eq!(
            send(&server, Method::POST, &[DISCONNECT]).await,
            (false, 1),
            "a POST must not be retried"
        );
    }

    #[tokio::test]
    async fn unauthorized_request_is_retried_once_after_a_first_success() {
        let server = api(TIMEOUT).await;
        assert_eq!(send(&server, Method::GET, &[EXPIRED]).await, (false, 1));
        assert_eq!(send(&server, Method::GET, &[]).await, (true, 1));
        assert_eq!(send(&server, Method::POST, &[EXPIRED]).await, (true, 2));
        assert_eq!(send(&server, Method::GET, &[EXPIRED, EXPIRED]).await, (false, 2));
    }

    #[tokio::test]
    async fn timeout_error_includes_the_hint() {
        let (api, _) = api(Duration::ZERO).await;
        let error = api.with_retries::<(), _>(true, pending).await.unwrap_err();
        assert!(error.to_string().ends_with("; wait longer"), "{error}");
    }
}
