//! The revocations that this process enforces, at all its ports and towards those that it dials.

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
    /// Adds these. When it returns, no connection with a certificate of theirs carries another byte.
    pub fn extend(&self, revocations: impl IntoIterator<Item = Revocation>) {
        self.all.send_if_modified(|all| {
            let before = all.len();
            all.extend(revocations);
            self.count.store(all.len(), Ordering::Release);
            all.len() > before
        });
    }

    /// All of them, in order.
    pub fn to_vec(&self) -> Vec<Revocation> {
        self.all.borrow().iter().copied().collect()
    }

    /// Whether one of them applies to a certificate.
    pub(super) fn applies_to(&self, certificate: &CertificateIdentity) -> bool {
        let all = self.all.borrow();
        certificate.revocations().any(|revocation| all.contains(&revocation))
    }

    /// How many there are. It takes no lock, and tells whether there are new ones.
    pub(super) fn count(&self) -> usize {
        self.count.load(Ordering::Acquire)
    }

    /// A receiver that is notified of new revocations.
    pub(super) fn subscribe(&self) -> watch::Receiver<BTreeSet<Revocation>> {
        self.all.subscribe()
    }
}
