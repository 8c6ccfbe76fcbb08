//! Warns, when one of etcd's two APIs requires users, that the other one does not: each has users of its own.

use std::time::Duration;

use cli_common::{connect::login::Api, output::say};
use etcd_proto::etcdserverpb::AuthStatusRequest;
use store_client::{UsersRequest, v3::Client};

/// How long to wait for an answer about the other API.
const PATIENCE: Duration = Duration::from_secs(1);

/// Prints a warning if the other API than `enabled` does not require users. No answer means that there is no such API, or that it
/// requires them.
pub(crate) async fn warn_if_other_is_open(enabled: Api, store: &Client) {
    if let Ok(Some(warning)) = tokio::time::timeout(PATIENCE, warning(enabled, store)).await {
        say(warning);
    }
}

async fn warning(enabled: Api, store: &Client) -> Option<&'static str> {
    match enabled {
        Api::V3 => {
            let answer = store.v2().v2_users(&["enable"], UsersRequest::Get).await;
            let is_open = answer.is_ok_and(|answer| answer["enabled"] == false);
            is_open.then_some(
                "warning: only v3 keys are protected now: whoever reaches the client port can still read and write every v2 key, also those \
                 of the overlay. To protect v2 keys too, first give overlayd a user (see \"v2 keys\" in `cli help users`), and then run: export ETCDCTL_API=2; cli -u root user add root; cli -u root auth enable; cli -u root role revoke guest \
                 --path '/*' --readwrite",
            )
        }
        Api::V2 => {
            let answer = store.auth_status(AuthStatusRequest {}).await;
            answer.is_ok_and(|answer| !answer.enabled).then_some(
                "warning: only v2 keys are protected now: whoever reaches the client port can still read and write every v3 key. To protect v3 \
                 keys too, run: export ETCDCTL_API=3; cli --user root user add root; cli --user root auth enable",
            )
        }
    }
}
