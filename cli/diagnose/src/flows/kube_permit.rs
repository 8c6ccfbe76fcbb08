//! Writes and removes the permit of a watch in Kubernetes. It is an annotation of the Namespace
//! `kube-system`, which neither a kubelet nor overlayd may change.
//!
//! Kubernetes expires no annotation. The value therefore holds the time of expiry, and each `cli flows`
//! removes the expired permits that others have left behind.

use cli_common::kube::{Api, KubeError, text};
use hyper::Method;
use overlay_api::wire::mesh::TTL_S;
use overlay_api::wire::mesh::flows::{PublicKey, permit_key};
use serde_json::{Map, Value, json};
use time::OffsetDateTime;

const PREFIX: &str = "weft/flows-";

/// Writes or renews the permit for `key`.
pub(super) async fn grant(api: &Api, key: PublicKey) -> Result<(), KubeError> {
    let now = OffsetDateTime::now_utc().unix_timestamp();
    let expiry = now.saturating_add_unsigned(TTL_S).to_string();
    let namespace = annotate(api, &json!({ annotation(key): expiry })).await?;

    let removals = expired(&namespace["metadata"]["annotations"], now);
    if !removals.is_empty() {
        annotate(api, &Value::Object(removals)).await?;
    }
    Ok(())
}

pub(super) async fn revoke(api: &Api, key: PublicKey) -> Result<(), KubeError> {
    annotate(api, &json!({ annotation(key): null })).await.map(drop)
}

/// Returns the name under which overlayd looks for the permit.
fn annotation(key: PublicKey) -> String {
    permit_key("", key).replace("/mesh/flows/", PREFIX)
}

async fn annotate(api: &Api, annotations: &Value) -> Result<Value, KubeError> {
    let patch = json!({"metadata": {"annotations": annotations}});
    api.send(Method::PATCH, "/api/v1/namespaces/kube-system", Some(&patch)).await
}

/// Returns the patch of `annotations` that removes the permits that have expired at the Unix time `now`.
fn expired(annotations: &Value, now: i64) -> Map<String, Value> {
    let has_expired = |value: &Value| text(value).parse::<i64>().is_ok_and(|expiry| expiry < now);
    let all = annotations.as_object().into_iter().flatten();
    all.filter(|(name, value)| name.starts_with(PREFIX) && has_expired(value))
        .map(|(name, _)| (name.clone(), Value::Null))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_expired_permits_are_removed() {
        let annotations = json!({"weft/flows-old": "99", "weft/flows-live": "160", "other": "1"});
        assert_eq!(Value::Object(expired(&annotations, 100)), json!({"weft/flows-old": null}));
    }
}
