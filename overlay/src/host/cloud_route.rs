//! The status of this host's route in a cloud, on which overlayd's readiness and the Node's condition depend.

/// Whether the cloud delivers the packets for this host's subnet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CloudRoute {
    /// The cloud's API has not answered since overlayd started. The route of an earlier run may still work.
    Unknown,
    /// The route is missing, or the instance may not forward packets.
    Broken,
    /// The route was in place at the last successful check, or the backend needs none.
    Ready,
}
