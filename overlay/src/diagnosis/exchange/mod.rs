//! How the requests of `cli health` and `cli ping-mesh` reach this host, and how its reports get back.
//!
//! | file | way |
//! |---|---|
//! | `store` | keys in the store |
//! | [`kube`] | an annotation of a Node, and a port that the API server's proxy reaches |

pub(crate) mod kube;
mod store;

use overlay_types::Subnet;
use store_client::ClientError;
use tokio::sync::mpsc;

pub(crate) use self::store::{REPORT_LEASE, StoreKeys};

/// What `cli` asks for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Request {
    /// A [`overlay_api::wire::mesh::node_report`]. The number tells one request from the next.
    Report(u64),
    /// Probes. `text` is an unparsed [`overlay_api::wire::mesh::ProbeRequest`]. The same request may arrive more than once.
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
    /// When the store refuses it, or does not answer.
    pub(crate) async fn report(&self, subnet: Subnet, json: String) -> Result<(), ClientError> {
        match self {
            Self::Store(store) => store.report(subnet, json).await,
            Self::Kube(mailbox) => {
                mailbox.report(&json);
                Ok(())
            }
        }
    }

    /// What to do if reports are refused.
    pub(crate) fn cure(&self) -> String {
        match self {
            Self::Store(store) => store.cure(),
            Self::Kube(_) => String::new(),
        }
    }

    /// Announces that a result for these probes will follow.
    pub(crate) async fn started(&self, id: u64, subnet: Subnet) {
        match self {
            Self::Store(store) => store.started(id, subnet).await,
            // The port announces every request that this host has seen.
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
