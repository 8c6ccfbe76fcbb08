//! Serves `/v2/keys`: parses an HTTP request into a [`V2Request`], executes it, and builds the HTTP response.
//! This file also has the functions with which other handlers read a request body.

use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::time::Instant;

use anyhow::{anyhow, ensure};
use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt;
use hyper::body::Body;
use hyper::header::{CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Response, StatusCode};
use serde::de::DeserializeOwned;

use super::get;
use super::watch::V2Watch;
use crate::api::admission::Admission;
use crate::api::admission::memory::{Reservation, build_within_reservation, with_reservation};
use crate::api::admission::slots::ConnectionState;
use crate::api::authorize::{
    AccessScope, ConfirmError, ReadKind, check_v2_reader, is_file, restrict_v2_write,
};
use crate::api::body::{RequestBody, ResponseBody};
use crate::api::clients::slow;
use crate::api::context::ApiContext;
use crate::api::response::{message, set_cluster_id, set_json_content_type};
use crate::keyspace::v2::Event;
use crate::os::clock::{now, now_ns, time_until, within};
use crate::shared::limits::{
    MAX_FORM_BYTES, MAX_JSON_BYTES, MAX_JSON_VALUES, MIN_RESPONSE_WAIT, UNCOUNTED_BYTES, body_timeout,
};
use crate::shared::stats::OperationKind;
use crate::wire::command::{Command, encoded_len};
use crate::wire::json::count_values;
use crate::wire::v2::{self, ApiError, error_code};
use crate::wire::v2_request::{self, Get, Method, V2Request};

const ETCD_INDEX: HeaderName = HeaderName::from_static("x-etcd-index");
const RAFT_INDEX: HeaderName = HeaderName::from_static("x-raft-index");
const RAFT_TERM: HeaderName = HeaderName::from_static("x-raft-term");

/// Handles a request below `/v2/keys` from the client at `from`. `key` is the decoded rest of the path, and
/// `scope` is the part of it that the client may access.
pub(in crate::api) async fn serve(
    api: &ApiContext,
    from: SocketAddr,
    (key, scope): (&str, AccessScope),
    parts: &Parts,
    body: RequestBody,
) -> Response<ResponseBody> {
    let method = match parts.method {
        hyper::Method::HEAD => Method::Head,
        hyper::Method::PUT => Method::Put,
        hyper::Method::POST => Method::Post,
        hyper::Method::DELETE => Method::Delete,
        // The table of routes allows no other methods.
        _ => Method::Get,
    };

    let started_at = now();
    let mut label = None;
    let response = match try_serve(api, from, (method, key, scope), parts, body, &mut label).await {
        Ok(response) => response,
        Err(error) => api_error(api, from, &error),
    };

    // A watch is not finished yet.
    let is_watch = matches!(response.body(), ResponseBody::Watch(_));
    if !is_watch && let Some(name) = label {
        let took = now().duration_since(started_at);
        api.handle.shared().metrics.http.answered(name, response.status().as_u16(), took);
    }
    response
}

/// Returns the request's name in the log of slow requests.
fn operation(method: Method) -> &'static str {
    match method {
        Method::Get | Method::Head => "v2/GET",
        Method::Put => "v2/PUT",
        Method::Post => "v2/POST",
        Method::Delete => "v2/DELETE",
    }
}

/// Returns the request's label in etcd's metrics.
fn metric_label(method: Method, request: &V2Request) -> &'static str {
    match (method, request) {
        (_, V2Request::QuorumGet(_)) => "QGET",
        (Method::Get | Method::Head, _) => "GET",
        (Method::Put, _) => "PUT",
        (Method::Post, _) => "POST",
        (Method::Delete, _) => "DELETE",
    }
}

/// Parses and executes the request. Sets `label` to its metrics label once it has been parsed.
async fn try_serve(
    api: &ApiContext,
    from: SocketAddr,
    (method, key, scope): (Method, &str, AccessScope),
    parts: &Parts,
    body: RequestBody,
    label: &mut Option<&'static str>,
) -> Result<Response<ResponseBody>, ApiError> {
    let connection = body.connection();
    // A write keeps the reservation of its form, which accounts for it while it waits for write memory.
    let (request, reservation) = {
        let (form, reservation) = read_form(api, from, method, &parts.headers, body).await?.unzip();
        let query = parts.uri.query().unwrap_or_default();
        let request = v2_request::parse(method, key, query, form.as_deref())?;
        if !matches!(request, V2Request::Watch { .. }) {
            slow::begin(operation(method), form.as_ref().map_or(0, Bytes::len));
            slow::set_range(key.as_bytes(), &[]);
        }
        (request, reservation.unwrap_or_default())
    };

    let name = metric_label(method, &request);
    *label = Some(name);
    api.handle.shared().metrics.http.received(name);

    match &request {
        V2Request::Get(_) | V2Request::QuorumGet(_) => {
            check_v2_reader(api, from, parts, ReadKind::Once).await?;
        }
        V2Request::Watch { .. } => check_v2_reader(api, from, parts, ReadKind::Watch).await?,
        // The route has checked a writer before it sent its form.
        V2Request::Write { .. } => {}
    }

    match request {
        V2Request::Get(get) => serve_get(api, (from, connection.id), &get).await,
        V2Request::QuorumGet(get) => {
            api.linearize().await?;
            if scope == AccessScope::Content && is_file(&api.handle.shared().machine.read().tree, &get.path) {
                return Err(ApiError::no_credentials());
            }
            serve_get(api, (from, connection.id), &get).await
        }
        V2Request::Watch { path, recursive, since, stream } => {
            api.handle.shared().metrics.v2_watches.inc();
            let watch = V2Watch::start(api, (from, &connection), (path, scope), recursive, since, stream)?;
            let mut response =
                json_response(api, StatusCode::OK, watch.index, ResponseBody::Watch(Box::new(watch)));
            add_raft_headers(api, response.headers_mut());
            Ok(response)
        }
        V2Request::Write { write, no_value } => {
            let deadline = now() + api.handle.timeout();
            let ttl_ns = write.ttl_ns();
            let mut op = write.into_op(now_ns());
            match restrict_v2_write(api, from, parts, &mut op).await {
                Ok(()) => {}
                Err(ConfirmError::Denied(why)) => return Ok(message(StatusCode::FORBIDDEN, &why.message)),
                Err(ConfirmError::Failed(error)) => return Err(error),
            }
            let memory = api.reserve_write(from, encoded_len(&op)).await?;

            if scope == AccessScope::Content {
                // The form may have taken long to arrive, or this member may be behind.
                api.linearize().await?;
                if is_file(&api.handle.shared().machine.read().tree, &v2::full_path(key)) {
                    return Err(ApiError::no_credentials());
                }
            }

            let kind = OperationKind::from(&op);
            let result = api.propose(Command::V2(op), ttl_ns, memory).await;
            // Successes are counted on every member, where they are applied.
            if result.is_err() {
                api.handle.shared().stats.count(kind, false);
            }

            let event = result?.ok_or_else(|| ApiError::raft("etcdserver: no event"))?;
            let body = if no_value {
                v2::action_body(&event).into()
            } else {
                event_body(api, (from, connection.id), &event, deadline, reservation).await
            };
            let status = if event.is_creation() { StatusCode::CREATED } else { StatusCode::OK };
            let mut response = json_response(api, status, event.index(), ResponseBody::full(body));
            add_raft_headers(api, response.headers_mut());
            Ok(response)
        }
    }
}

/// Encodes the response to a completed write, which can no longer be rejected.
///
/// It waits for response memory only until `deadline`, because the client would then assume that the write
/// failed. After that, the body is charged to the request's `reservation`. If that cannot grow either, the
/// values are omitted.
async fn event_body(
    api: &ApiContext,
    (from, connection): (SocketAddr, u64),
    event: &Event,
    deadline: Instant,
    mut reservation: Reservation,
) -> Bytes {
    let memory = api.admission.response_memory(from, connection);
    let size = v2::event_size(event);
    let now_ns = || api.handle.shared().leader_now_ns();
    let encode = || v2::event_body(event, now_ns());

    let time_left = || time_until(deadline).max(MIN_RESPONSE_WAIT);
    let built = within(time_left, build_within_reservation(&memory, size, encode)).await;
    if let Ok(body) = built {
        return body;
    }

    let request_memory = api.admission.request_memory(from);
    let estimate_fits = request_memory.grow(&mut reservation, size);
    if estimate_fits {
        let body = encode();
        let body_fits = request_memory.grow(&mut reservation, body.len());
        if body_fits {
            return with_reservation(body, reservation);
        }
    }

    v2::short_event_body(event, now_ns()).into()
}

async fn serve_get(
    api: &ApiContext,
    (from, connection): (SocketAddr, u64),
    get: &Get,
) -> Result<Response<ResponseBody>, ApiError> {
    let result = get::encode_node(api, &api.admission.response_memory(from, connection), get).await;
    api.handle.shared().stats.count_get(get.recursive, result.is_ok());
    let (index, body) = result?;

    let mut response = json_response(api, StatusCode::OK, index, ResponseBody::full(body));
    add_raft_headers(api, response.headers_mut());
    Ok(response)
}

/// Builds the response to a failed request, and logs the error if a limit caused it.
pub(crate) fn api_error(api: &ApiContext, from: SocketAddr, error: &ApiError) -> Response<ResponseBody> {
    if let Some(limit) = error.limit() {
        api.admission.log_limit_with(from, limit, &error.cause);
    }
    let status = StatusCode::from_u16(error.status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    json_response(api, status, error.index, ResponseBody::full(error.body()))
}

fn json_response(
    api: &ApiContext,
    status: StatusCode,
    index: u64,
    body: ResponseBody,
) -> Response<ResponseBody> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    let headers = response.headers_mut();
    set_json_content_type(headers);
    set_cluster_id(&api.handle, headers);
    headers.insert(ETCD_INDEX, HeaderValue::from(index));
    response
}

fn add_raft_headers(api: &ApiContext, headers: &mut HeaderMap) {
    let shared = api.handle.shared();
    headers.insert(RAFT_INDEX, HeaderValue::from(shared.applied.load(Ordering::Acquire)));
    headers.insert(RAFT_TERM, HeaderValue::from(shared.leadership.borrow().0.term));
}

/// Reads the body if it is a form and the method accepts one. Any other body is ignored, as in etcd.
async fn read_form(
    api: &ApiContext,
    from: SocketAddr,
    method: Method,
    headers: &HeaderMap,
    body: RequestBody,
) -> Result<Option<(Bytes, Reservation)>, ApiError> {
    let is_form = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).is_some_and(|value| {
        let kind = value.split(';').next().unwrap_or_default().trim();
        kind.eq_ignore_ascii_case("application/x-www-form-urlencoded")
    });
    if !is_form || !matches!(method, Method::Put | Method::Post) {
        return Ok(None);
    }

    read_body(api, from, body, MAX_FORM_BYTES).await.map(Some)
}

/// Reads a body and parses it as JSON. Returns it with its reservation.
///
/// # Errors
/// The body cannot be read, is too large, or is not valid JSON.
pub(in crate::api) async fn read_json<T: DeserializeOwned>(
    api: &ApiContext,
    from: SocketAddr,
    body: RequestBody,
) -> anyhow::Result<(T, Reservation)> {
    let bytes = read_body(api, from, body, MAX_JSON_BYTES).await;
    let (bytes, reservation) = bytes.map_err(|error| anyhow!(error.cause))?;
    ensure!(count_values(&bytes) <= MAX_JSON_VALUES, "more than {MAX_JSON_VALUES} values");
    Ok((serde_json::from_slice(&bytes)?, reservation))
}

/// Reads a whole body of at most `max_bytes` bytes, and returns it with its reservation. A large body may
/// have to wait for memory.
pub(in crate::api) async fn read_body(
    api: &ApiContext,
    from: SocketAddr,
    body: RequestBody,
    max_bytes: usize,
) -> Result<(Bytes, Reservation), ApiError> {
    join_frames(&api.admission, from, &body.connection(), body, max_bytes).await
}

async fn join_frames<B>(
    admission: &Admission,
    from: SocketAddr,
    connection: &ConnectionState,
    mut body: B,
    max_bytes: usize,
) -> Result<(Bytes, Reservation), ApiError>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: std::fmt::Display,
{
    let mut started_at = now();
    let mut buffer = BytesMut::new();
    let mut reservation = Reservation::default();

    let announced = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
    // Reject the body by its announced length, before the client sends it.
    if announced > max_bytes {
        return Err(ApiError::too_large());
    }

    loop {
        // A body without an announced length may grow to the maximum size, so reserve that much.
        let needed = if buffer.len() > announced.max(UNCOUNTED_BYTES) { max_bytes } else { announced };
        if needed > UNCOUNTED_BYTES {
            // Boxed, so that the futures of small requests stay small.
            let has_waited =
                Box::pin(admission.reserve_request(from, connection, &mut reservation, needed)).await?;
            if has_waited {
                // The wait is not the client's fault.
                started_at = now();
            }
        }

        let time_left = || time_until(started_at + body_timeout(buffer.len()));
        let Ok(frame) = within(time_left, body.frame()).await else {
            return Err(ApiError::body_timeout(format!(
                "the form did not arrive in time: {} bytes within {} seconds",
                buffer.len(),
                body_timeout(buffer.len()).as_secs()
            )));
        };

        let Some(frame) = frame else {
            if !reservation.is_empty() {
                admission.request_memory(from).shrink(&mut reservation, buffer.len());
            }
            return Ok((buffer.freeze(), reservation));
        };

        let frame = frame.map_err(|error| ApiError::new(error_code::INVALID_FORM, error.to_string()))?;
        let Ok(data) = frame.into_data() else { continue };

        let bytes = buffer.len() + data.len();
        if bytes > max_bytes {
            return Err(ApiError::too_large());
        }
        // A body that arrives in one frame needs no copy.
        if bytes == announced && buffer.is_empty() && body.is_end_stream() {
            return Ok((data, reservation));
        }

        buffer.extend_from_slice(&data);
    }
}

#[cfg(test)]
#[path = "keys_tests.rs"]
mod tests;
