//! Issues the session tickets of a listener that requires client certificates.
//!
//! rustls does not verify the certificate of a resumed session again. So the ticket key is replaced whenever
//! a certificate may have lost its validity. Clients then fall back to a full handshake, in which they
//! present the certificate that they have now.

use std::sync::Arc;

use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use rustls::crypto::aws_lc_rs::Ticketer;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::ProducesTickets;
use rustls::server::danger::ClientCertVerifier as _;
use rustls::{CommonState, HandshakeKind};

use super::trust::Trust;

/// The longest use of a key, in seconds. Each resumption earns a new ticket, so without this limit a client
/// could keep the name and the rights of a certificate that it has replaced long ago.
const KEY_LIFETIME_S: u32 = 3600;

#[derive(Debug)]
pub(super) struct SessionTickets {
    trust: Arc<Trust>,
    key: Mutex<Option<TicketKey>>,
}

#[derive(Debug)]
struct TicketKey {
    ticketer: Arc<dyn ProducesTickets>,
    /// The version of the CA and CRL files, and the number of revocations, when the key was created.
    trust_version: (usize, usize),
    /// The end of the key's lifetime, or the earliest expiry of a certificate that has a ticket, in Unix
    /// time.
    expires_s: u64,
}

impl SessionTickets {
    pub(super) fn new(trust: Arc<Trust>) -> SessionTickets {
        SessionTickets { trust, key: Mutex::default() }
    }

    /// Returns the current key, after replacing an outdated one.
    fn key(&self) -> Option<MappedMutexGuard<'_, TicketKey>> {
        let trust_version = (self.trust.files_version(), self.trust.revoked().count());
        let now_s = UnixTime::now().as_secs();

        let mut key = self.key.lock();
        if key.as_ref().is_none_or(|key| key.trust_version != trust_version || key.expires_s <= now_s) {
            let expires_s = now_s + u64::from(KEY_LIFETIME_S);
            *key = Ticketer::new().ok().map(|ticketer| TicketKey { ticketer, trust_version, expires_s });
        }
        MutexGuard::try_map(key, Option::as_mut).ok()
    }

    /// Must be called after each handshake, before the connection is used.
    ///
    /// # Errors
    /// The session was resumed with a certificate that is no longer trusted. That happens only if the trust
    /// has changed during the handshake in which its ticket was issued.
    pub(super) fn admit(&self, session: &CommonState) -> Result<(), rustls::Error> {
        let chain = session.peer_certificates().unwrap_or_default();
        let (leaf, intermediates) = chain.split_first().ok_or(rustls::Error::NoCertificatesPresented)?;
        if session.handshake_kind() == Some(HandshakeKind::Resumed) {
            let verified = self.trust.verify_client_cert(leaf, intermediates, UnixTime::now());
            return verified.map(drop).inspect_err(|_| *self.key.lock() = None);
        }

        // A client may also send expired certificates that its chain does not need.
        let now_s = UnixTime::now().as_secs();
        let earliest_s = chain.iter().filter_map(expiry_s).filter(|expiry_s| *expiry_s >= now_s).min();
        if let Some((key, earliest_s)) = self.key.lock().as_mut().zip(earliest_s) {
            key.expires_s = key.expires_s.min(earliest_s);
        }
        Ok(())
    }
}

fn expiry_s(certificate: &CertificateDer<'_>) -> Option<u64> {
    let (_, certificate) = x509_parser::parse_x509_certificate(certificate).ok()?;
    certificate.validity().not_after.timestamp().try_into().ok()
}

impl ProducesTickets for SessionTickets {
    fn enabled(&self) -> bool {
        true
    }

    fn lifetime(&self) -> u32 {
        KEY_LIFETIME_S
    }

    fn encrypt(&self, session: &[u8]) -> Option<Vec<u8>> {
        self.key()?.ticketer.encrypt(session)
    }

    fn decrypt(&self, ticket: &[u8]) -> Option<Vec<u8>> {
        self.key()?.ticketer.decrypt(ticket)
    }
}
