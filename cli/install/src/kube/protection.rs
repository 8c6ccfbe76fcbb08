//! Tells the Nodes that the end of a protection was requested. [`overlay_api::protection`] has the rule.

#![expect(clippy::disallowed_methods, reason = "this I/O module reads the clock")]

use std::{collections::BTreeMap, time::SystemTime};

use anyhow::{Context as _, Result};
use cli_common::kube::{Api, KubeError};
use futures_util::future::try_join_all;
use overlay_api::protection::{ACKNOWLEDGED_ANNOTATION, Acknowledgements, Protections};

use super::{detect::KubeNode, rollout::MAX_CONCURRENCY};

/// Returns the `existing` acknowledgements as JSON, with new ones for `ended` that all `nodes` accept.
pub(super) fn issue(mut existing: Acknowledgements, nodes: &[KubeNode], ended: &Protections) -> String {
    for node in nodes {
        existing.merge(&node.protection.spent.only(ended));
    }
    existing.issue(ended, SystemTime::now());
    existing.to_json()
}

/// Writes the acknowledgement to each Node, which restarts no pod. overlayd may read no other kind of object.
pub(super) async fn acknowledge(api: &Api, nodes: &[KubeNode], ended: &Protections) -> Result<()> {
    let annotate = async |node: &KubeNode| {
        let value = issue(node.acknowledged.clone(), std::slice::from_ref(node), ended);
        let patch = BTreeMap::from([(ACKNOWLEDGED_ANNOTATION.to_owned(), Some(value))]);
        match api.with_retries(true, || api.client.annotate(&node.name, &patch)).await {
            Err(KubeError::Api(error)) if error.code() == Some(404) => Ok(()),
            written => written
                .map(drop)
                .with_context(|| format!("cannot write the acknowledgement to the Node {}", node.name)),
        }
    };
    for batch in nodes.chunks(MAX_CONCURRENCY) {
        try_join_all(batch.iter().map(annotate)).await?;
    }
    Ok(())
}
