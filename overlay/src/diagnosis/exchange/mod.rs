//! Delivers the requests of `cli health` and `cli ping-mesh` to this host, and carries its reports back.
//!
//! | module | transport |
//! |---|---|
//! | `store` | keys in the store |
//! | [`kube`] | an annotation of a Node, and a port that the API server's proxy reaches |

pub(crate) mod kube;
mod store;

use std::time::Duration;

use overlay_api::wire::mesh::flows::PublicKey;
use overlay_types::Subnet;
use store_client::ClientError;
use tokio::sync::mpsc;

pub(crate) use self::store::{REPORT_LEASE, StoreKeys};

/// How long the check of a permit may delay the running watches of `cli flows`.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(3);
const NO_PERMIT: &str = "no administrator has permitted this watch";

/// A request from `cli`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Request {
    /// A request for a [`overlay_api::wire::mesh::node_report`]. The number distinguishes successive
    /// requests.
    Report(u64),
    /// A request to send probes. `text` is an unparsed [`overlay_api::wire::mesh::ProbeRequest`]. The same
    /// request may arrive more than once.
    Probes { id: u64, text: String },
}

/// The channel to `cli`: the store or Kubernetes.
#[derive(Clone)]
pub(crate) enum Exchange {
    Store(StoreKeys),
    Kube(kube::Mailbox),
}

impl Exchange {
    /// Passes on all requests, until the task is aborted.
    pub(crate) async fn receive(&self, requests: mpsc::Sender<Request>) {
        match self {
            Self::Store(store) => store.receive(requests).await,
            Self::Kube(mailbox) => mailbox.receive(requests).await,
        }
    }

    /// Publishes this host's node report.
    ///
    /// # Errors
    /// Fails if the store rejects the report or does not respond.
    pub(crate) async fn report(&self, subnet: Subnet, json: String) -> Result<(), ClientError> {
        match self {
            Self::Store(store) => store.report(subnet, json).await,
            Self::Kube(mailbox) => {
                mailbox.report(&json);
                Ok(())
            }
        }
    }

    /// Returns the advice to append to the warning about rejected reports. It may be empty.
    pub(crate) fn fix(&self) -> String {
        match self {
            Self::Store(store) => store.fix(),
            Self::Kube(_) => String::new(),
        }
    }

    /// Checks that an administrator has asked for the flows that will be encrypted for `key`.
    ///
    /// # Errors
    /// Returns the reason for refusing the request.
    pub(crate) async fn check_permit(&self, key: PublicKey) -> Result<(), String> {
        match self {
            Self::Store(store) => store.check_permit(key).await,
            Self::Kube(mailbox) => mailbox.check_permit(key).await,
        }
    }

    /// Announces that a result for these probes will follow.
    pub(crate) async fn started(&self, id: u64, subnet: Subnet) {
        match self {
            Self::Store(store) => store.started(id, subnet).await,
            // The HTTP endpoint already reports every received request as in progress.
            Self::Kube(_) => {}
        }
    }

    /// Publishes the result of probes.
    pub(crate) async fn result(&self, id: u64, subnet: Subnet, json: String) {
        match self {
            Self::Store(store) => store.result(id, subnet, json).await,
            Self::Kube(mailbox) => mailbox.result(id, &json),
        }
    }
}
