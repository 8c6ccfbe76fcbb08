//! The state that all handlers share: the member, the counters of its peers, and admission control.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use super::admission::Admission;
use super::browser::Browsers;
use super::identity::Identities;
use crate::consensus::replica::ProposalMemory;
use crate::peers::PeerTable;
use crate::shared::handle::MemberHandle;
use crate::wire::v2::ApiError;

/// The version of etcd whose API this store serves; clients parse it. kubeadm refuses an external etcd before 3.5.24. From 3.5.13
/// on, Kubernetes serves consistent reads from its cache, and relies on the answers to progress requests of watches for that.
pub const ETCD_VERSION: &str = "3.5.30";
/// The cluster version that goes with it.
pub const CLUSTER_VERSION: &str = "3.5.0";

/// The limits of v3 requests.
#[derive(Debug, Clone, Copy)]
pub struct V3Limits {
    /// Whether it takes JSON too, below `/v3`.
    pub takes_json: bool,
    pub max_request_bytes: usize,
    /// Operations of a transaction.
    pub max_txn_ops: usize,
    /// Bytes on disk beyond which nothing is added; no limit if `None`.
    pub quota_bytes: Option<u64>,
    /// The least time to live of a lease, in seconds.
    pub min_ttl_s: i64,
}

/// The state that all handlers share.
#[derive(Clone)]
#[expect(clippy::struct_excessive_bools, reason = "settings that do not depend on each other")]
pub struct ApiContext {
    pub handle: MemberHandle,
    /// The other members.
    pub peers: Arc<PeerTable>,
    /// Admission control.
    pub admission: Arc<Admission>,
    /// Authenticates clients.
    pub identities: Arc<Identities>,
    /// The file with the certificate that the other members see.
    pub peer_certificate: Option<PathBuf>,
    /// The files with the certificates for clients and for members, each with that of its CAs.
    pub certificates: Arc<[[Option<PathBuf>; 2]; 2]>,
    /// Whether no member may be removed when too few of the others are connected.
    pub strict_reconfig: bool,
    /// The most members that may wait to be promoted; any number if `None`.
    pub max_learners: Option<usize>,
    /// The limits of v3 requests.
    pub v3: V3Limits,
    /// Which web pages may make requests.
    pub browsers: Arc<Browsers>,
    /// Whether the v2 API is answered.
    pub serves_v2: bool,
    /// Whether only `/metrics` and `/health` are answered, as at `--listen-metrics-urls`.
    pub is_for_metrics: bool,
    /// Whether clients and members on other hosts have to show a certificate.
    pub demands_certificates: bool,
}

impl ApiContext {
    /// [`Admission::reserve_write`] at this member.
    pub(super) fn reserve_write(
        &self,
        from: SocketAddr,
        bytes: usize,
    ) -> impl Future<Output = Result<ProposalMemory, ApiError>> {
        self.admission.reserve_write(from, self.handle.shared(), bytes)
    }
}
