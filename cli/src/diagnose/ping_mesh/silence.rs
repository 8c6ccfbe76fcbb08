//! The reasons that are given for a node without a report. Pure.

use overlay::api::wire::mesh::node_report::{ENDED, NodeReport, STOPPED};

use crate::common::output::quoted;

/// What there is to say of a node that does not answer, unless it has said itself why.
pub(super) const NO_REPORT: &str =
    "no report: overlayd is down there or cannot reach the store, or it is a flanneld";

/// Why a host's overlayd has ended, if its last report says so.
pub(crate) fn end_in_words(report: &NodeReport) -> Option<String> {
    let why = report.complaints.first()?;
    let error = why.strip_prefix(ENDED).map(|error| format!("{ENDED}{}", quoted(error)));
    error.or_else(|| (why == STOPPED).then(|| why.clone()))
}

/// Why no container's packets were probed at a node that does not say why.
pub(super) const EARLIER_RELEASE: &str = "overlayd there is of an earlier release";
