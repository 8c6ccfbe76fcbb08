//! Finds the API server as kubectl does, and repeats the requests that it asks to repeat.

use std::{
    env,
    fmt::Write as _,
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use hyper::Method;
use overlay::api::kube::{Access, ApiError, Client, Search, escape};
use serde_json::Value;
use tokio::time::{Instant, sleep, timeout_at};

use super::{KubeError, text};

/// Before a request is repeated, unless the server names a time.
const PAUSE: Duration = Duration::from_secs(1);

/// The API server, and how long each request to it may take.
pub(crate) struct Api {
    pub(crate) client: Client,
    pub(super) limit: Duration,
    /// What helps if that is not enough. Not every command has an option for it.
    if_slow: &'static str,
    /// Until it has, a failure is more likely a wrong setting than a restart.
    has_answered: AtomicBool,
}

impl Api {
    /// Without `kubeconfig`, takes those files of `KUBECONFIG` that exist, or else the user's own.
    pub(crate) async fn open(
        kubeconfig: Option<&Path>,
        context: Option<&str>,
        limit: Duration,
        if_slow: &'static str,
    ) -> Result<Self, KubeError> {
        let mut search = Search { context: context.map(str::to_owned), ..Search::default() };
        search.files.extend(kubeconfig.map(PathBuf::from));
        if search.files.is_empty() {
            let own = || env::home_dir().unwrap_or_default().join(".kube/config").into();
            let list = env::var_os("KUBECONFIG").filter(|list| !list.is_empty()).unwrap_or_else(own);
            search.files.extend(env::split_paths(&list).filter(|file| file.exists()));
            if search.files.is_empty() {
                return Err(KubeError::NoKubeconfig(list.to_string_lossy().into_owned()));
            }
        }
        let client = Client::new(Access::find(&search)?)?;
        client.log_in().await?;
        Ok(Self { client, limit, if_slow, has_answered: AtomicBool::new(false) })
    }

    /// Repeats a request while the server is overloaded. One that `is_harmless` to repeat also outlasts a restart of the server.
    pub(super) async fn in_time<T, F: Future<Output = Result<T, ApiError>>>(
        &self,
        is_harmless: bool,
        request: impl Fn() -> F,
    ) -> Result<T, KubeError> {
        let end = Instant::now() + self.limit;
        let slow = |_| KubeError::Slow {
            server: self.client.server().to_owned(),
            limit: self.limit,
            cure: self.if_slow,
        };
        loop {
            let answer = timeout_at(end, request()).await.map_err(slow)?;
            let pause = match &answer {
                Err(ApiError::Status { code: 429, retry_after_s, .. }) => {
                    retry_after_s.map_or(PAUSE, |seconds| Duration::from_secs(seconds.max(1)))
                }
                Err(ApiError::Unreachable { .. } | ApiError::Status { code: 500.., .. })
                    if is_harmless && self.has_answered.load(Ordering::Relaxed) =>
                {
                    PAUSE
                }
                _ => Duration::MAX,
            };
            if pause >= end.saturating_duration_since(Instant::now()) {
                self.has_answered.fetch_or(answer.is_ok(), Ordering::Relaxed);
                return Ok(answer?);
            }
            sleep(pause).await;
        }
    }

    /// Any request with JSON. `PATCH` is a merge patch.
    pub(crate) async fn send(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Value, KubeError> {
        let kind = if method == Method::PATCH { "application/merge-patch+json" } else { "application/json" };
        let request = || self.client.request(method.clone(), path, body.map(|body| (kind, body.to_string())));
        let answer = self.in_time(method != Method::POST, request).await?;
        Ok(serde_json::from_slice(&answer).map_err(|error| ApiError::Unreadable(error.to_string()))?)
    }

    /// An object, if it exists.
    pub(crate) async fn find(&self, path: &str) -> Result<Option<Value>, KubeError> {
        match self.send(Method::GET, path, None).await {
            Err(KubeError::Api(error)) if error.code() == Some(404) => Ok(None),
            found => found.map(Some),
        }
    }

    /// What `read` keeps of all objects at `path` that the `selectors` select.
    pub(crate) async fn list<T>(
        &self,
        path: &str,
        selectors: &[(&str, &str)],
        read: impl Fn(&Value) -> Option<T>,
    ) -> Result<Vec<T>, KubeError> {
        let (mut all, mut next, mut first) = (Vec::new(), String::new(), format!("{path}?limit=500"));
        for (name, value) in selectors {
            let _ = write!(first, "&{name}={}", escape(value));
        }
        loop {
            let page = self.send(Method::GET, &format!("{first}&continue={}", escape(&next)), None).await?;
            let items =
                page["items"].as_array().ok_or_else(|| ApiError::Unreadable(format!("{path} is no list")))?;
            all.extend(items.iter().filter_map(&read));
            text(&page["metadata"]["continue"]).clone_into(&mut next);
            if next.is_empty() {
                return Ok(all);
            }
        }
    }
}
