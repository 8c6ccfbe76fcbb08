//! A host's answer to a request, through the store or through Kubernetes, and the reasons why there is none. Pure.

use std::collections::BTreeMap;

use cli_common::output::quoted;
use overlay_api::wire::mesh::{
    VERSION,
    node_report::{ENDED, NodeReport, STOPPED},
};
use overlay_kube::mailbox::PORT;
use overlay_types::Subnet;
use time::OffsetDateTime;

/// Where to look if a Node's overlayd does not do its work.
pub(crate) const LOOK_AT_POD: &str =
    "`kubectl get pods -n kube-flannel -o wide` shows its pod, whose log says more";

/// The JSON that a host has written and when it was read, or why there is none.
pub(crate) type Written = Result<(String, OffsetDateTime), Silence>;
/// The same by the subnets of the hosts of which anything is known.
pub(crate) type Fetched = BTreeMap<Subnet, Written>;

/// Why there is no report or reply of a host.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Silence {
    #[error("no report: overlayd is down there or cannot reach the store, or it is a flanneld")]
    NoReport,
    /// With [`end_in_words`].
    #[error("no report: {0}")]
    Ended(String),
    #[error(
        "overlayd there has begun to probe and has not finished: the host is overloaded, or overlayd has ended since"
    )]
    Unfinished,
    #[error("its report cannot be read: {}", quoted(.0))]
    UnreadableReport(String),
    #[error("its report has version {0}, not {VERSION}: use the same release of cli and overlayd")]
    Version(u32),
    #[error("it has not answered: its overlayd is stopped or busy, or is flanneld or an earlier release")]
    NoReply,
    #[error("its reply cannot be read")]
    UnreadableReply,
    #[error("unseen: {0}")]
    Unseen(#[from] Unseen),
}

/// Why the API server's proxy has brought no report of a Node.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Unseen {
    #[error("it was not asked, because the other Nodes have taken too long")]
    NotAsked,
    #[error("the API server is overloaded")]
    Overloaded,
    #[error(
        "the API server gets no answer from its TCP port {PORT}: the Node is down, or a firewall is in the way"
    )]
    NoAnswer,
    #[error(
        "it runs flanneld, which does not report, or overlayd does not run there, or a firewall refuses TCP port {PORT}"
    )]
    Refused,
    #[error("the API server does not reach its TCP port {PORT}: {}", quoted(.0))]
    Unreached(String),
    #[error("another program than overlayd answers at its TCP port {PORT}")]
    OtherProgram,
    #[error("overlayd runs there, but its watch of Nodes has not brought it the request: {LOOK_AT_POD}")]
    NoRequest,
    #[error("overlayd there has the request and has not finished: {LOOK_AT_POD}")]
    Unfinished,
    #[error("its report cannot be read: use the same release of cli and overlayd")]
    Unreadable,
    #[error("the overlayd at its address has the subnet {found}, not {wanted}")]
    OtherSubnet { found: Subnet, wanted: Subnet },
}

/// Why a host's overlayd has ended, if its last report says so.
pub(crate) fn end_in_words(report: &NodeReport) -> Option<String> {
    let why = report.complaints.first()?;
    let error = why.strip_prefix(ENDED).map(|error| format!("{ENDED}{}", quoted(error)));
    error.or_else(|| (why == STOPPED).then(|| why.clone()))
}
