//! Requests and reports in Kubernetes, within the rights of flannel's role.
//!
//! 1. `cli` writes a [`NodeRequest`] into the annotation [`ANNOTATION`] of one Node. Every daemon sees it, because it watches all Nodes.
//! 2. Each daemon keeps its report in memory. In an annotation, every report would go to every daemon.
//! 3. `cli` fetches an [`Answer`] from [`PORT`] of each Node, through the API server's proxy.
//!
//! The port only hands out what was asked for, and only for the request's random number. So whoever may change a Node may ask, and whoever may
//! read Nodes may read the answers for a minute.

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The annotation that holds the latest request.
pub const ANNOTATION: &str = "weft/request";

/// The TCP port at which daemons hand out their reports.
pub const PORT: u16 = 8473;

/// The value of [`ANNOTATION`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRequest {
    /// As [`overlay_api::wire::mesh::format_id`] writes it.
    pub id: String,
    /// A [`overlay_api::wire::mesh::ProbeRequest`]. Without one a node report is wanted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub probes: Option<Value>,
}

/// What a daemon answers to `GET /ID`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "lowercase")]
pub enum Answer {
    /// It has not seen that request, or has forgotten it.
    Unknown,
    Working,
    /// With the report's JSON.
    Done {
        report: String,
    },
}
