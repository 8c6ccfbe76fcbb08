//! Defines the state that all handlers of the client port share: the member's handle, the peer table,
//! admission control and settings.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use super::admission::Admission;
use super::audit::AuditLog;
use super::browser::BrowserPolicy;
use super::clients::Clients;
use super::clients::slow::{self, Phase};
use super::identity::Authenticator;
use crate::config::{SlowThresholds, Url};
use crate::consensus::replica::ProposalMemory;
use crate::peers::PeerTable;
use crate::shared::handle::MemberHandle;
use crate::storage::checkpoint::space::LOW_SPACE;
use crate::tls::TlsFiles;
use crate::wire::v2::ApiError;

/// The limits of v3 requests.
#[derive(Debug, Clone, Copy)]
pub struct V3Limits {
    /// Whether the JSON gateway under `/v3` is enabled.
    pub serves_json: bool,
    pub max_request_bytes: usize,
    /// The maximum number of operations in a transaction.
    pub max_txn_ops: usize,
    /// The disk usage in bytes above which requests that add data are rejected. `None` means no limit.
    pub quota_bytes: Option<u64>,
    /// The minimum TTL of a v3 lease, in seconds.
    pub min_ttl_s: i64,
}

/// The state that all handlers share.
#[derive(Clone)]
#[expect(clippy::struct_excessive_bools, reason = "these settings are independent of each other")]
pub struct ApiContext {
    pub handle: MemberHandle,
    /// The other members.
    pub peers: Arc<PeerTable>,
    /// Admission control.
    pub admission: Arc<Admission>,
    /// Authenticates clients.
    pub authenticator: Arc<Authenticator>,
    /// The table of clients.
    pub clients: Arc<Clients>,
    /// The audit log, if there is one.
    pub audit: Option<Arc<AuditLog>>,
    /// The durations above which a request is logged.
    pub slow: SlowThresholds,
    /// The URL of the listener that this context serves.
    pub listener: Option<Url>,
    /// Whether some listener of this member requires client certificates.
    pub verifies_clients: bool,
    /// The client URLs that use TCP without TLS.
    pub plaintext_urls: Arc<[String]>,
    /// The file with the certificate that the other members see.
    pub peer_certificate: Option<PathBuf>,
    /// The pairs of certificate file and CA file, first for clients and then for peers.
    pub certificates: Arc<[[Option<PathBuf>; 2]; 2]>,
    /// All TLS files, so that `cli health` can ask whether they are still usable.
    pub tls_files: Arc<TlsFiles>,
    /// Whether removing a member is refused when too few of the other members are connected.
    pub strict_reconfig: bool,
    /// The maximum number of learners that may wait for promotion. `None` means no limit.
    pub max_learners: Option<usize>,
    /// The limits of v3 requests.
    pub v3: V3Limits,
    /// The `Host` allowlist and the CORS origins.
    pub browser_policy: Arc<BrowserPolicy>,
    /// Whether the v2 API is served.
    pub serves_v2: bool,
    /// Whether only `/metrics` and `/health` are served, as on `--listen-metrics-urls`.
    pub is_metrics_only: bool,
    /// Whether clients and members on other hosts must present a certificate.
    pub requires_certificates: bool,
    /// Whether clients need no certificate despite `--trusted-ca-file`, only because of the data directory's
    /// age.
    pub ignores_client_ca: bool,
}

impl ApiContext {
    /// Returns whether either API has authentication enabled.
    pub(super) fn has_authentication(&self) -> bool {
        let shared = self.handle.shared();
        shared.is_v2_auth_enabled() || shared.is_v3_auth_enabled()
    }

    /// Returns the size of the v3 keyspace at which writes are rejected. Without a quota, that is the size at
    /// which the disk would be full, if the free space is known.
    pub(super) fn keyspace_capacity(&self) -> Option<u64> {
        let shared = self.handle.shared();
        self.v3.quota_bytes.or_else(|| {
            let free = (*shared.disk.free.lock())?;
            Some(shared.keyspace_usage().size + free.saturating_sub(LOW_SPACE))
        })
    }

    /// Calls [`Admission::reserve_write`] with this member's shared state.
    pub(super) async fn reserve_write(
        &self,
        from: SocketAddr,
        bytes: usize,
    ) -> Result<ProposalMemory, ApiError> {
        let _phase = slow::enter(Phase::Queue);
        self.admission.reserve_write(from, self.handle.shared(), bytes).await
    }
}
