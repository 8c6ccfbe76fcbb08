//! Translates the operations of [`key_model`](crate::key_model) into requests of etcd's v2 or v3 API, and
//! parses the responses. The clients of the fault-injection tests use this module. The model tracks a key's
//! value and the index or revision of its last change.
//!
//! v3 requests go through the JSON gateway, and conditional writes become transactions. Other tests use
//! [`crate::etcdctl`] for both APIs.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};

use crate::history::{self, RequestOutcome};
use crate::http::{Reply, Request};
use crate::keepalive::{KeepAliveConnection, NoResponse};
use crate::key_model::{KeyRequest, KeyResponse, SeenValue};
use crate::v2::MemberEndpoint;

/// The version of etcd's API that a client uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Api {
    /// `/v2/keys`.
    V2,
    /// `/v3/kv` and `/v3/watch`.
    V3,
}

impl Api {
    /// Sends the request for an operation on `key`, and waits for the response.
    ///
    /// # Errors
    /// Returns [`NoResponse`] if the request could not be sent or was not answered.
    pub fn send(
        self,
        connection: &mut KeepAliveConnection<'_>,
        key: &str,
        request: KeyRequest,
        timeout: Duration,
    ) -> Result<Reply, NoResponse> {
        match self {
            Self::V2 => {
                let form = request.value().map_or_default(|value| format!("value={value}"));
                let body = request.value().map(|_| ("application/x-www-form-urlencoded", form.as_str()));
                let (method, query) = match request {
                    KeyRequest::Get => ("GET", "?quorum=true".to_owned()),
                    KeyRequest::Set(_) => ("PUT", String::new()),
                    KeyRequest::Create(_) => ("PUT", "?prevExist=false".to_owned()),
                    KeyRequest::SwapValue { prev, .. } => ("PUT", format!("?prevValue={prev}")),
                    KeyRequest::SwapIndex { prev, .. } => ("PUT", format!("?prevIndex={prev}")),
                    KeyRequest::Delete => ("DELETE", String::new()),
                };
                let target = format!("/v2/keys{key}{query}");
                connection.send(&Request { method, target: &target, body, headers: &[] }, timeout)
            }
            Self::V3 => {
                let (target, body) = v3_request(key, request);
                connection.send(&post(target, &body.to_string()), timeout)
            }
        }
    }

    /// Parses the reply to an operation. An inconclusive reply means that a write has an unknown outcome, or
    /// that a read has failed.
    ///
    /// # Errors
    /// Fails if a conclusive reply is malformed or contradicts itself.
    pub fn outcome(self, request: KeyRequest, reply: &Reply) -> Result<RequestOutcome> {
        match self {
            Self::V2 => history::outcome(request, reply),
            Self::V3 => v3_outcome(request, reply),
        }
    }

    /// Returns the index or revision that this member has applied.
    ///
    /// # Errors
    /// Fails if there is no answer.
    pub fn applied_index(self, endpoint: &MemberEndpoint<'_>) -> Result<u64> {
        match self {
            Self::V2 => {
                let reply = endpoint.get("/v2/keys/")?;
                let index = reply.header("X-Etcd-Index").context("X-Etcd-Index")?;
                index.parse().with_context(|| format!("X-Etcd-Index {index}"))
            }
            Self::V3 => {
                let body = json!({"key": encoded("/"), "serializable": true}).to_string();
                revision(&endpoint.send(&post("/v3/kv/range", &body))?.json()?)
            }
        }
    }

    /// Lists the keys in `directory` with a quorum read, and checks that a local read returns the same.
    ///
    /// # Errors
    /// Fails if there is no answer, or the two differ.
    pub fn listing(
        self,
        endpoint: &MemberEndpoint<'_>,
        directory: &str,
    ) -> Result<BTreeMap<String, SeenValue>> {
        let read = |is_local: bool| -> Result<Vec<Value>> {
            let (reply, list) = match self {
                Self::V2 => {
                    let quorum = !is_local;
                    let target = format!("/v2/keys{directory}?recursive=true&sorted=true&quorum={quorum}");
                    (endpoint.get(&target)?, "/node/nodes")
                }
                Self::V3 => {
                    let mut body = range(directory);
                    body["serializable"] = is_local.into();
                    (endpoint.send(&post("/v3/kv/range", &body.to_string()))?, "/kvs")
                }
            };
            ensure!(reply.status == 200, "{}: {}", reply.status, reply.text());
            // Both APIs leave out an empty list, and the clients' last requests may have deleted every key.
            Ok(reply.json()?.pointer(list).and_then(Value::as_array).cloned().unwrap_or_default())
        };
        let quorum = read(false)?;
        let local = read(true)?;
        ensure!(
            quorum == local,
            "the quorum read returned {quorum:?}, but the local read returned {local:?}"
        );
        let key_of = |node: &Value| match self {
            Self::V2 => node["key"].as_str().map(str::to_owned),
            Self::V3 => decoded(&node["key"]),
        };
        let value_of = |node: &Value| match self {
            Self::V2 => history::parse_node(node),
            Self::V3 => parse_v3_value(node),
        };
        quorum.iter().map(|node| Ok((key_of(node).context("a key")?, value_of(node)?))).collect()
    }
}

/// Builds a POST request with a JSON body.
pub fn post<'a>(target: &'a str, body: &'a str) -> Request<'a> {
    Request { method: "POST", target, body: Some(("application/json", body)), ..Request::default() }
}

/// Returns the `key` and `range_end` fields that select all keys of a directory.
pub(crate) fn range(directory: &str) -> Value {
    // The byte after `/` ends the range.
    json!({"key": encoded(&format!("{directory}/")), "range_end": encoded(&format!("{directory}0"))})
}

/// Encodes text as base64, for a bytes field of the gateway.
pub fn encoded(text: &str) -> String {
    BASE64_STANDARD.encode(text)
}

/// Decodes a base64 field as text.
pub(crate) fn decoded(field: &Value) -> Option<String> {
    String::from_utf8(BASE64_STANDARD.decode(field.as_str()?).ok()?).ok()
}

/// Parses a 64-bit field, which the gateway writes as a string.
pub(crate) fn number(field: &Value) -> Option<u64> {
    field.as_str()?.parse().ok()
}

fn revision(body: &Value) -> Result<u64> {
    number(&body["header"]["revision"]).with_context(|| format!("no revision: {body}"))
}

fn v3_request(key: &str, request: KeyRequest) -> (&'static str, Value) {
    let key = encoded(key);
    let value = encoded(&request.value().map_or_default(|value| value.to_string()));
    let txn = |condition: &str, field: &str, expected: String| {
        let mut compare = json!({"key": key, "target": condition, "result": "EQUAL"});
        compare[field] = expected.into();
        let put = json!({"request_put": {"key": key, "value": value, "prev_kv": true}});
        let read = json!({"request_range": {"key": key}});
        ("/v3/kv/txn", json!({"compare": [compare], "success": [put], "failure": [read]}))
    };
    match request {
        KeyRequest::Get => ("/v3/kv/range", json!({"key": key})),
        KeyRequest::Set(_) => ("/v3/kv/put", json!({"key": key, "value": value, "prev_kv": true})),
        KeyRequest::Delete => ("/v3/kv/deleterange", json!({"key": key, "prev_kv": true})),
        KeyRequest::Create(_) => txn("CREATE", "create_revision", "0".to_owned()),
        KeyRequest::SwapValue { prev, .. } => txn("VALUE", "value", encoded(&prev.to_string())),
        KeyRequest::SwapIndex { prev, .. } => txn("MOD", "mod_revision", prev.to_string()),
    }
}

fn v3_outcome(request: KeyRequest, reply: &Reply) -> Result<RequestOutcome> {
    if reply.status != 200 {
        let text = format!("status {}: {}", reply.status, reply.text().trim_end());
        return Ok(if request == KeyRequest::Get {
            RequestOutcome::Failed(text)
        } else {
            RequestOutcome::Unknown(text)
        });
    }
    let body = reply.json()?;
    let revision = revision(&body)?;
    let first = |list: &Value| list.get(0).map(parse_v3_value).transpose();
    let changed = |prev| KeyResponse::Changed { index: revision, prev };
    let answer = match request {
        KeyRequest::Get => first(&body["kvs"])?.map_or(KeyResponse::Absent, KeyResponse::Found),
        KeyRequest::Set(_) => changed(body.get("prev_kv").map(parse_v3_value).transpose()?),
        KeyRequest::Delete if number(&body["deleted"]).is_none_or(|deleted| deleted == 0) => {
            KeyResponse::Absent
        }
        KeyRequest::Delete => changed(first(&body["prev_kvs"])?),
        _ => {
            let response = &body["responses"][0];
            if body["succeeded"] == true {
                changed(response["response_put"].get("prev_kv").map(parse_v3_value).transpose()?)
            } else {
                let found = first(&response["response_range"]["kvs"])?;
                let condition_holds = match request {
                    KeyRequest::SwapValue { prev, .. } => found.is_some_and(|seen| seen.value == prev),
                    KeyRequest::SwapIndex { prev, .. } => found.is_some_and(|seen| seen.index == prev),
                    _ => false,
                };
                ensure!(!condition_holds, "the condition holds, but the transaction failed: {body}");
                match (request, found) {
                    (KeyRequest::Create(_), found) => {
                        found.with_context(|| {
                            format!("the create was refused, but the key does not exist: {body}")
                        })?;
                        KeyResponse::Exists
                    }
                    (_, Some(_)) => KeyResponse::Mismatch,
                    (_, None) => KeyResponse::Absent,
                }
            }
        }
    };
    Ok(RequestOutcome::Answered(answer, revision))
}

fn parse_v3_value(kv: &Value) -> Result<SeenValue> {
    let value = decoded(&kv["value"]).and_then(|text| text.parse().ok());
    let index = number(&kv["mod_revision"]);
    value.zip(index).map(|(value, index)| SeenValue { value, index }).with_context(|| format!("key {kv}"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]
    use super::*;
    use crate::http;

    fn parse_response(request: KeyRequest, body: &Value) -> KeyResponse {
        let body = body.to_string();
        let text = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        match Api::V3.outcome(request, &http::parse(text.as_bytes(), false).unwrap()).unwrap() {
            RequestOutcome::Answered(answer, 12) => answer,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn gateway_responses_are_parsed() {
        let header = json!({"revision": "12"});
        let kv = json!({"key": "L2E=", "value": "Nw==", "mod_revision": "9", "create_revision": "3"});
        let seen = SeenValue { value: 7, index: 9 };
        assert_eq!(
            parse_response(KeyRequest::Get, &json!({"header": header, "kvs": [kv]})),
            KeyResponse::Found(seen)
        );
        assert_eq!(parse_response(KeyRequest::Get, &json!({"header": header})), KeyResponse::Absent);
        let changed = KeyResponse::Changed { index: 12, prev: Some(seen) };
        assert_eq!(parse_response(KeyRequest::Set(8), &json!({"header": header, "prev_kv": kv})), changed);
        let deleted = json!({"header": header, "deleted": "1", "prev_kvs": [kv]});
        assert_eq!(parse_response(KeyRequest::Delete, &deleted), changed);
        assert_eq!(parse_response(KeyRequest::Delete, &json!({"header": header})), KeyResponse::Absent);
        let swap = KeyRequest::SwapIndex { prev: 9, value: 8 };
        let put =
            json!({"header": header, "succeeded": true, "responses": [{"response_put": {"prev_kv": kv}}]});
        assert_eq!(parse_response(swap, &put), changed);
        let other = json!({"header": header, "responses": [{"response_range": {"kvs": [kv]}}]});
        let swap = KeyRequest::SwapIndex { prev: 8, value: 8 };
        assert_eq!(
            (parse_response(swap, &other), parse_response(KeyRequest::Create(8), &other)),
            (KeyResponse::Mismatch, KeyResponse::Exists)
        );
        assert_eq!(
            parse_response(swap, &json!({"header": header, "responses": [{"response_range": {}}]})),
            KeyResponse::Absent
        );
    }
}
