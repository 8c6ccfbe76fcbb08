//! The in-memory set of revoked hosts and keys, which this process enforces on incoming and outgoing TLS
//! connections.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};

use pki::identity::{CertificateIdentity, Revocation};
use tokio::sync::watch;

/// A set of revocations that only grows.
#[derive(Debug, Default)]
pub struct RevocationList {
    all: watch::Sender<BTreeSet<Revocation>>,
    count: AtomicUsize,
}

impl RevocationList {
    /// Adds revocations. Once this returns, connections with a matching certificate carry no more data.
    pub fn extend(&self, revocations: impl IntoIterator<Item = Revocation>) {
        self.all.send_if_modified(|all| {
            let before = all.len();
            all.extend(revocations);
            self.count.store(all.len(), Ordering::Release);
            all.len() > before
        });
    }

    /// Returns all revocations, sorted.
    pub fn to_vec(&self) -> Vec<Revocation> {
        self.all.borrow().iter().copied().collect()
    }

    /// Returns whether a certificate is revoked.
    pub(super) fn applies_to(&self, certificate: &CertificateIdentity) -> bool {
        let all = self.all.borrow();
        certificate.revocations().any(|revocation| all.contains(&revocation))
    }

    /// Returns the number of revocations without locking. The set only grows, so a changed count means new
    /// entries.
    pub(super) fn count(&self) -> usize {
        self.count.load(Ordering::Acquire)
    }

    /// A receiver that is notified of new revocations.
    pub(super) fn subscribe(&self) -> watch::Receiver<BTreeSet<Revocation>> {
        self.all.subscribe()
    }
}
