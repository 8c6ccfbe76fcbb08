//! Prints a warning after `auth enable` if the store's other API is still unprotected. The v2 and v3 APIs
//! have separate users, and authentication is enabled separately for each. Weft's store admits only the users
//! of the protected API to the other, but etcd admits everybody.

use std::time::Duration;

use cli_common::{connect::login::Api, output::print_stderr};
use etcd_proto::etcdserverpb::AuthStatusRequest;
use store_client::{UsersRequest, v3::Client};

/// The timeout for querying the authentication status of the other API.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Prints a warning if the API other than `enabled` has authentication disabled. A failed query is taken to
/// mean that the API is not served or already requires authentication.
pub(crate) async fn warn_if_other_is_open(enabled: Api, store: &Client) {
    if let Ok(Some(warning)) = tokio::time::timeout(TIMEOUT, warning(enabled, store)).await {
        print_stderr(warning);
    }
}

async fn warning(enabled: Api, store: &Client) -> Option<&'static str> {
    match enabled {
        Api::V3 => {
            let answer = store.v2().v2_users(&["enable"], UsersRequest::Get).await;
            let is_open = answer.is_ok_and(|answer| answer["enabled"] == false);
            is_open.then_some(
                "warning: only v3 keys are protected by roles now: every v3 user can still read and write \
                 every v2 key, and a v2 client such as flanneld needs a v3 user. With etcd or Weft 0.8.0, \
                 anyone can read them. To protect v2 keys too, first give overlayd a user \
                 (see the section on the v2 API in `cli help authentication`), and then run: export \
                 ETCDCTL_API=2; cli -u root user add root; cli -u root auth enable; cli -u root role revoke \
                 guest --path '/*' --readwrite",
            )
        }
        Api::V2 => {
            let answer = store.auth_status(AuthStatusRequest {}).await;
            answer.is_ok_and(|answer| !answer.enabled).then_some(
                "warning: only v2 keys are protected by roles now: every v2 user can still read and write \
                 every v3 key, and a v3 client such as a Kubernetes API server needs a v2 user. With etcd or \
                 Weft 0.8.0, anyone can read them. \
                 To protect v3 keys too, run: export ETCDCTL_API=3; cli --user root user add root; cli \
                 --user root auth enable",
            )
        }
    }
}
