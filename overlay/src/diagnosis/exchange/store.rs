//! Exchanges diagnostic requests and reports with `cli` through keys in the store.
//! [`overlay_api::wire::mesh`] and [`overlay_api::wire::mesh::node_report`] define the keys.

use std::sync::atomic::AtomicI64;
use std::time::Duration;

use overlay_api::keys::{Changes, Condition, Keys, is_gap};
use overlay_api::wire::mesh;
use overlay_api::wire::mesh::flows::{PublicKey, permit_key};
use overlay_api::wire::mesh::node_report::{REPORT_TTL_S, report_key, request_key};
use overlay_types::Subnet;
use store_client::{ClientError, Node};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tracing::debug;

use super::{NO_PERMIT, PERMIT_TIMEOUT, Request};
use crate::problem::log_warn;

const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long a watch may be idle before the requests, which expire after a minute, are listed again. The
/// listing is a quorum read, so it also detects a member that hangs or is partitioned.
const RESYNC_INTERVAL: Duration = Duration::from_secs(30);

/// The v3 lease of this process's reports. The key's existing lease is not reused, because it may belong to
/// another identity, and a worker host may not renew such a lease.
pub(crate) static REPORT_LEASE: AtomicI64 = AtomicI64::new(0);

/// The keys of one network.
#[derive(Clone)]
pub(crate) struct StoreKeys {
    pub keys: Keys,
    pub prefix: String,
}

impl StoreKeys {
    pub(super) async fn receive(&self, received: mpsc::Sender<Request>) {
        let dir = mesh::requests_dir(&self.prefix);
        let report_request_key = request_key(&self.prefix);
        let mut watch = None;
        // Keep the first timeout short. conntrack starts with overlayd's first firewall rules, and learns of
        // an older connection only when something is sent on it.
        let mut watch_timeout = RETRY_DELAY * 2;
        loop {
            let nodes = match requests(&self.keys, &dir, &mut watch, &mut watch_timeout).await {
                Ok(nodes) => nodes,
                Err(error) => {
                    debug!("Watch mesh requests: {error}");
                    watch = None;
                    if !is_gap(&error) {
                        sleep(RETRY_DELAY).await;
                    }
                    continue;
                }
            };
            for node in nodes {
                let request = match (mesh::parse_id(&node.key), node.value) {
                    _ if node.key == report_request_key => Request::Report(node.modified_index),
                    (Some(id), Some(text)) => Request::Probes { id, text },
                    _ => continue,
                };
                let _ = received.send(request).await;
            }
        }
    }

    pub(super) async fn report(&self, subnet: Subnet, json: String) -> Result<(), ClientError> {
        self.keys.rewrite(&report_key(&self.prefix, subnet), json, REPORT_TTL_S, &REPORT_LEASE).await
    }

    /// Returns advice with the command that allows the role `overlay` to write reports.
    pub(super) fn fix(&self) -> String {
        let prefix = &self.prefix;
        let command = match self.keys {
            Keys::V2(_) => format!("ETCDCTL_API=2 cli role grant overlay --path '{prefix}/*' --readwrite"),
            Keys::V3(_) => format!("cli role grant-permission overlay readwrite {prefix}/ --prefix"),
        };
        format!("; if overlayd's role there is `overlay`, run: {command}")
    }

    /// Any host may write a request, but no worker host may write a permit.
    pub(super) async fn check_permit(&self, key: PublicKey) -> Result<(), String> {
        match timeout(PERMIT_TIMEOUT, self.keys.value(&permit_key(&self.prefix, key))).await {
            Ok(Ok((Some(_), _))) => Ok(()),
            Ok(Ok((None, _))) => Err(NO_PERMIT.to_owned()),
            Ok(Err(error)) => Err(format!("the permit cannot be read from the store: {error}")),
            Err(_) => Err("the store does not respond".to_owned()),
        }
    }

    pub(super) async fn started(&self, id: u64, subnet: Subnet) {
        let Self { keys, prefix } = self;
        let name = mesh::format_id(id);
        write_result(keys, prefix, &name, &mesh::started_key(prefix, &name, subnet), String::new()).await;
    }

    pub(super) async fn result(&self, id: u64, subnet: Subnet, json: String) {
        let Self { keys, prefix } = self;
        let name = mesh::format_id(id);
        write_result(keys, prefix, &name, &mesh::result_key(prefix, &name, subnet), json).await;
    }
}

/// Returns the next requests. Without a watch, lists all requests and starts one. Otherwise waits for the
/// next event, and drops the watch after `watch_timeout`, so that the next call lists again.
async fn requests(
    keys: &Keys,
    dir: &str,
    watch: &mut Option<Changes>,
    watch_timeout: &mut Duration,
) -> Result<Vec<Node>, ClientError> {
    let Some(changes) = watch else {
        let (listing, second_connection) =
            tokio::join!(keys.list(dir, false), timeout(RETRY_DELAY, keys.get(dir)));
        let (nodes, index) = match listing {
            Ok(response) => (response.node.unwrap_or_default().nodes, response.etcd_index),
            // Error 100 is "key not found".
            Err(ClientError::Api { code: 100, index, .. }) => (vec![], index),
            Err(error) => return Err(error),
        };
        // The watch occupies one connection, and reports need a second. If the host's conntrack table is
        // full, a second connection may fail. In that case keep polling instead of watching.
        match second_connection {
            Err(_) => {}
            Ok(Err(error)) if error.is_unavailable() => sleep(RETRY_DELAY).await,
            Ok(_) => *watch = Some(keys.watch(dir, index)),
        }
        return Ok(nodes);
    };
    match timeout(std::mem::replace(watch_timeout, RESYNC_INTERVAL), changes.next()).await {
        Err(_) => {
            *watch = None;
            Ok(vec![])
        }
        Ok(change) => {
            let change = change?;
            let is_new = matches!(change.action.as_str(), "set" | "create");
            Ok(change.node.filter(|_| is_new).into_iter().collect())
        }
    }
}

/// Writes a key among the results of the request called `name`.
async fn write_result(keys: &Keys, prefix: &str, name: &str, key: &str, value: String) {
    // Skip the write if the request and its results were deleted: a late report would recreate their
    // directory without a TTL.
    let request = mesh::request_key(prefix, name);
    let lookup = keys.get(&request).await;
    if lookup.is_err_and(|error| error.is_key_not_found()) {
        return debug!(id = name, "mesh report not written: the request is gone");
    }
    // Never overwrite a result: after a restart the daemon sees the same request again, and the first report
    // must win.
    match keys.put(key, value, Some(mesh::TTL_S), Condition::Absent).await {
        Ok(_) => {}
        // Error 105 is "key already exists".
        Err(error) if error.api_code() == Some(105) => {
            debug!(id = name, "mesh report exists already");
        }
        Err(error) => {
            log_warn(&format!("the report for `cli ping-mesh` cannot be written to the store: {error}"));
        }
    }
}
