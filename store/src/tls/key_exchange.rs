//! Accepts the TLS connections of clients without making them repeat their hello.
//!
//! A client sends a key share only for the group that it prefers, which is usually X25519. Unless the client
//! has a post-quantum group, rustls demands P-384 from every client that also lists it, whatever the order of
//! the provider's groups. That costs a round trip and a slower key exchange. So P-384 is offered only to the
//! clients that prefer it.

use std::io;
use std::sync::Arc;

use rustls::NamedGroup;
use rustls::server::Acceptor;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;

use super::ServerTls;

impl ServerTls {
    /// Performs the server's side of a handshake.
    ///
    /// # Errors
    /// Returns the error together with the connection, so that the caller can let the client read the alert.
    pub(crate) async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
    ) -> Result<TlsStream<S>, (io::Error, S)> {
        let mut acceptor = LazyConfigAcceptor::new(Acceptor::default(), stream);
        let start = match (&mut acceptor).await {
            Ok(start) => start,
            Err(error) => {
                return Err((error, acceptor.take_io().expect("only a valid hello takes the stream")));
            }
        };

        let needs_p384 = prefers_p384(start.client_hello().named_groups().unwrap_or_default());
        let config = if needs_p384 { &self.config } else { &self.config_without_p384 };
        start.into_stream(Arc::clone(config)).into_fallible().await
    }
}

/// Whether P-384 is the first among a client's groups that the store supports and that is not post-quantum.
fn prefers_p384(groups: &[NamedGroup]) -> bool {
    let supported = [NamedGroup::X25519, NamedGroup::secp256r1, NamedGroup::secp384r1];
    groups.iter().find(|group| supported.contains(group)) == Some(&NamedGroup::secp384r1)
}
