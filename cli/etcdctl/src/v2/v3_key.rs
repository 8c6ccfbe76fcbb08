//! Warns if `etcdctl get` or `etcdctl watch` uses a v2 key although the user may mean a v3 key.
//!
//! Without `ETCDCTL_API`, [the store's contents decide](super::detect) which API they use. That does not
//! cover a command line with a flag that only v2 has, or a v3 key that is written after a watch has begun.

use cli_common::{
    command_line::program_name,
    connect::{self, StoreArgs},
    output::print_stderr,
};
use etcd_proto::etcdserverpb::{RangeRequest, WatchCreateRequest};
use store_client::v3::Client;

/// Prints the warning if the v3 key exists.
pub(super) async fn warn_if_present(store: &StoreArgs, key: Option<&str>) {
    let Some(key) = key else { return };
    if let Some(Lookup { is_present: true, .. }) = look_up(store, key).await {
        warn("get", key);
    }
}

/// Prints the warning if the v3 key exists, or else as soon as it is written.
pub(super) async fn warn_when_written(store: &StoreArgs, key: Option<&str>) {
    let Some(key) = key else { return };
    let Some(Lookup { client, is_present, revision }) = look_up(store, key).await else { return };

    if !is_present {
        let request = WatchCreateRequest {
            key: key.to_owned().into(),
            start_revision: revision + 1,
            ..WatchCreateRequest::default()
        };
        if client.watch(request).next().await.is_err() {
            return;
        }
    }
    warn("watch", key);
}

struct Lookup {
    client: Client,
    is_present: bool,
    /// The store's revision at the time of the lookup.
    revision: i64,
}

/// Looks for the v3 key. Returns `None` if the user has chosen the v2 API, or if the store does not tell, for
/// example because it has no v3 API.
async fn look_up(store: &StoreArgs, key: &str) -> Option<Lookup> {
    if !is_api_implicit() {
        return None;
    }

    let lookup = async {
        let client = connect::synced_store(store).await.ok()?;
        // The read is serializable, because the v2 command works without a quorum too.
        let request = RangeRequest {
            key: key.to_owned().into(),
            serializable: true,
            count_only: true,
            ..RangeRequest::default()
        };
        let response = client.range(request).await.ok()?;
        Some(Lookup { client, is_present: response.count > 0, revision: response.header?.revision })
    };
    tokio::time::timeout(connect::response_timeout(store), Box::pin(lookup)).await.ok()?
}

/// Returns whether this program was invoked as `etcdctl` without `ETCDCTL_API`.
fn is_api_implicit() -> bool {
    let argv: Vec<_> = std::env::args_os().collect();
    program_name(&argv) == Some("etcdctl") && std::env::var_os("ETCDCTL_API").is_none_or(|api| api.is_empty())
}

fn warn(command: &str, key: &str) {
    print_stderr(format_args!(
        "Warning: `{command}` uses the v2 key {key}, and not the v3 key of that name, which `put` writes. \
         Set ETCDCTL_API=3 to use the v3 key, or ETCDCTL_API=2 to hide this warning."
    ));
}
