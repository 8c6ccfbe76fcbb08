//! Serves etcd's v2 statistics: `/v2/stats/self` (this member), `/v2/stats/store` (operation counts) and
//! `/v2/stats/leader` (followers).

use std::fmt::Write as _;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use hyper::header::HeaderValue;
use hyper::{Response, StatusCode};
use weft_common::duration;

use crate::api::body::ResponseBody;
use crate::api::context::ApiContext;
use crate::api::response::{json, message};
use crate::client::pem;
use crate::os::clock::{now, wall_clock};
use crate::shared::SharedState;
use crate::shared::stats::{PeerStats, leader_body};
use crate::wire::json::write_lossy_string;
use crate::wire::v2::rfc3339;

/// Answers `/v2/stats/self`.
pub(in crate::api) async fn self_stats(api: &ApiContext) -> Response<ResponseBody> {
    let shared = api.handle.shared();
    let errors = api.tls_files.errors().await;
    let mut response = respond(|| {
        let mut body = self_body(shared, &api.peers.stats());
        // `cli health` reads the peer certificate here, because connecting to the peer port would cause
        // warnings in the log.
        if let Some(certificate) = api.peer_certificate.as_deref().and_then(pem::shown_certificate) {
            body.truncate(body.len() - 1);
            let _ = write!(body, ",\"peerCertificate\":\"{certificate}\"}}");
        }
        // `cli health` reports a renewed key that this member cannot read.
        if !errors.is_empty() {
            body.truncate(body.len() - 1);
            let _ = write!(body, ",\"tlsErrors\":{}}}", serde_json::Value::from(errors));
        }
        Ok(body)
    });
    // `cli health` also reads the write latency of the Raft log, and the memory of the data. They are sent as
    // headers, so that the body stays the same as etcd's.
    response.headers_mut().insert("x-data-memory-bytes", shared.memory.used().into());
    response.headers_mut().insert("x-data-memory-limit-bytes", shared.memory.limit().into());
    if let Some(time) = shared.log.write_latency(now()) {
        let ms = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        response.headers_mut().insert("x-save-time-ms", HeaderValue::from(ms));
    }
    response.headers_mut().insert("x-weft-release", HeaderValue::from_static(env!("CARGO_PKG_VERSION")));
    response
}

/// Answers `/v2/stats/store`.
pub(in crate::api) fn store(api: &ApiContext) -> Response<ResponseBody> {
    respond(|| {
        let shared = api.handle.shared();
        let watchers = shared.hub.lock().len();
        Ok(shared.stats.body(watchers))
    })
}

/// Answers `/v2/stats/leader`.
pub(in crate::api) fn leader(api: &ApiContext) -> Response<ResponseBody> {
    respond(|| {
        let shared = api.handle.shared();
        if !shared.leadership.borrow().0.is_leader {
            return Err((StatusCode::FORBIDDEN, "not current leader"));
        }
        Ok(leader_body(shared.member_id, &api.peers.stats()))
    })
}

fn respond(body: impl FnOnce() -> Result<String, (StatusCode, &'static str)>) -> Response<ResponseBody> {
    match body() {
        Ok(body) => json(StatusCode::OK, body),
        Err((status, why)) => message(status, why),
    }
}

/// Builds the body of `/v2/stats/self`.
fn self_body(shared: &SharedState, peers: &[(u64, Arc<PeerStats>)]) -> String {
    let (leadership, since) = *shared.leadership.borrow();
    let mut sent = 0;
    let mut received = 0;
    let mut rates = [0.0; 4];
    for (_, peer) in peers {
        let (peer_sent, peer_received) = peer.appends();
        sent += peer_sent;
        received += peer_received;
        let send = peer.send_rate();
        let receive = peer.receive_rate();
        for (sum, rate) in rates.iter_mut().zip([send.appends, send.bytes, receive.appends, receive.bytes]) {
            *sum += rate;
        }
    }
    let uptime = now().duration_since(since);
    let mut out = "{\"name\":".to_owned();
    write_lossy_string(&mut out, &shared.name);
    let _ = write!(
        out,
        ",\"id\":\"{:x}\",\"state\":\"{}\",\"startTime\":\"{}\",\"leaderInfo\":{{\"leader\":\"{}\",\
         \"uptime\":\"{}\",\
         \"startTime\":\"{}\"}},\"recvAppendRequestCnt\":{},\"sendAppendRequestCnt\":{sent}",
        shared.member_id,
        if leadership.is_leader { "StateLeader" } else { "StateFollower" },
        time(shared.started),
        if leadership.leader == 0 { String::new() } else { format!("{:x}", leadership.leader) },
        duration::format(uptime),
        time(wall_clock().checked_sub(uptime).unwrap_or(shared.started)),
        received,
    );
    // As in etcd, rates that are zero are omitted.
    let names = ["sendPkgRate", "sendBandwidthRate", "recvPkgRate", "recvBandwidthRate"];
    for (name, rate) in names.iter().zip(rates).filter(|(_, rate)| *rate > 0.0) {
        let _ = write!(out, ",\"{name}\":{rate:.3}");
    }
    out.push('}');
    out
}

fn time(at: SystemTime) -> String {
    let ns = at.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos();
    rfc3339(i64::try_from(ns).unwrap_or(i64::MAX))
}
