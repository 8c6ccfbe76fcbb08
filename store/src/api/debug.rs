//! The debugging endpoints `/debug/vars` and `/config/local/log`.

use std::net::SocketAddr;

use hyper::{Response, StatusCode};
use nix::sys::resource::{Resource, getrlimit};
use serde::Deserialize;
use serde_json::json;

use super::body::{RequestBody, ResponseBody};
use super::context::ApiContext;
use super::response::{empty, json, message};
use super::v2::keys::read_json;
use crate::config::without_secrets;
use crate::logging::level;

/// Serves `/debug/vars` with the same variables as etcd, except for Go's memory statistics.
pub(super) fn vars(api: &ApiContext) -> Response<ResponseBody> {
    let shared = api.handle.shared();
    let leadership = shared.leadership.borrow().0;
    let applied = shared.applied.load(std::sync::atomic::Ordering::Acquire);
    let vars = json!({
        // Any client may read this endpoint, so secrets are removed.
        "cmdline": without_secrets(std::env::args()),
        "file_descriptor_limit": getrlimit(Resource::RLIMIT_NOFILE).map_or(0, |(soft, _)| soft),
        "raft.status": {
            "id": format!("{:x}", shared.member_id),
            "term": leadership.term,
            "applied": applied,
            "lead": format!("{:x}", leadership.leader),
            "raftState": if leadership.is_leader { "StateLeader" } else { "StateFollower" },
        },
    });
    json(StatusCode::OK, vars.to_string() + "\n")
}

/// Serves `/config/local/log`, which changes this member's log level until the process exits.
pub(super) async fn log(api: &ApiContext, from: SocketAddr, body: RequestBody) -> Response<ResponseBody> {
    #[derive(Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct LogLevelBody {
        level: String,
    }
    let Ok((LogLevelBody { level }, _)) = read_json(api, from, body).await else {
        return message(StatusCode::BAD_REQUEST, "Invalid json body");
    };
    let lower = level.to_lowercase();
    match level::from_etcd(&lower).map(level::change) {
        Some(Ok(())) => {
            tracing::info!(%from, level, "the log level was changed");
            empty(StatusCode::NO_CONTENT)
        }
        Some(Err(_)) | None => message(StatusCode::BAD_REQUEST, &format!("Invalid log level {level}")),
    }
}
