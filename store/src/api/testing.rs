//! A fake member for the unit tests of the API handlers. It has a state machine, but no Raft thread, disk or
//! network.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::Duration;

use super::admission::Admission;
use super::clients::Clients;
use super::context::{ApiContext, V3Limits};
use super::identity::Authenticator;
use crate::config::SlowThresholds;
use crate::peers::PeerTable;
use crate::shared::SharedState;
use crate::shared::handle::MemberHandle;
use crate::shared::inputs::Input;
use crate::state_machine::Machine;
use crate::state_machine::membership::{Member, Membership};
use crate::storage::checkpoint::MemberIdentity;

/// Returns the state machine of a new single-member cluster.
pub(super) fn machine() -> Machine {
    let member = Member::bootstrap("n1", &["http://localhost:2380".to_owned()], "t");
    Machine::bootstrap(Membership::bootstrap(vec![member]))
}

/// Returns a fake member with this state. Its proposals only go to the returned receiver.
pub(super) fn member(machine: Machine) -> (ApiContext, Receiver<Input>) {
    let identity = MemberIdentity { cluster_id: 1, member_id: 2 };
    let shared = Arc::new(SharedState::new(identity, "test".to_owned(), machine));
    let (inputs, queue) = sync_channel(16);
    let v3 = V3Limits {
        serves_json: true,
        max_request_bytes: 1 << 20,
        max_txn_ops: 128,
        quota_bytes: None,
        min_ttl_s: 1,
    };
    let api = ApiContext {
        browser_policy: Arc::default(),
        authenticator: Arc::new(Authenticator::new(4, Duration::from_secs(300), None)),
        handle: MemberHandle::new(shared, inputs, 1, Duration::from_millis(1)),
        peers: Arc::new(PeerTable::new(1)),
        admission: Arc::new(Admission::small()),
        // Nothing saves this table.
        clients: Arc::new(Clients::open("/nonexistent".as_ref())),
        audit: None,
        slow: SlowThresholds { request: Duration::MAX, apply: Duration::MAX },
        listener: None,
        verifies_clients: false,
        plaintext_urls: Arc::default(),
        peer_certificate: None,
        certificates: Arc::default(),
        tls_files: Arc::default(),
        strict_reconfig: true,
        max_learners: None,
        v3,
        serves_v2: true,
        is_metrics_only: false,
        requires_certificates: false,
        ignores_client_ca: false,
    };
    (api, queue)
}
