//! What all verifiers of servers share: whatever they ask of a certificate, the server must prove that it has the key.

use std::fmt::Debug;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{verify_tls12_signature, verify_tls13_signature};
use rustls::{DigitallySignedStruct, Error, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use super::pem;

/// Decides which certificates of servers are accepted.
pub trait ServerCheck: Debug + Send + Sync {
    /// Checks the certificate of the server with this name.
    ///
    /// # Errors
    /// What is wrong with it.
    fn check(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), Error>;
}

/// Accepts a server whose certificate passes a check.
#[derive(Debug)]
pub struct ServerVerifier<C>(pub Arc<C>);

/// Accepts every certificate whose key the server has, for connections on which it does not matter who the server is.
pub type AnyCertificate = ServerVerifier<NoCheck>;

/// Lets every certificate pass.
#[derive(Debug)]
pub struct NoCheck(());

impl AnyCertificate {
    /// For any server.
    #[allow(clippy::new_without_default, reason = "nobody should trust everybody by default")]
    pub fn new() -> AnyCertificate {
        ServerVerifier(Arc::new(NoCheck(())))
    }
}

impl ServerCheck for NoCheck {
    fn check(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: UnixTime,
    ) -> Result<(), Error> {
        Ok(())
    }
}

impl<C: ServerCheck> ServerCertVerifier for ServerVerifier<C> {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.0.check(certificate, intermediates, name, now).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, cert, signed, &pem::algorithms())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, cert, signed, &pem::algorithms())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        pem::algorithms().supported_schemes()
    }
}
