//! A server-side TLS stream for client connections, built on rustls's unbuffered API. `tokio-rustls` keeps a
//! 4 KiB read buffer for each connection. This stream frees its buffers while it is idle, because there may
//! be thousands of idle watches.

use std::future::poll_fn;
use std::io::{self, ErrorKind, IoSlice};
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BytesMut};
use rustls::server::UnbufferedServerConnection;
use rustls::unbuffered::{ConnectionState, EncodeError, EncodeTlsData, EncryptError, UnbufferedStatus};
use rustls::{CommonState, ServerConfig};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf};

/// The size of one socket read, which is about the maximum size of a TLS record.
const READ_BYTES: usize = 16 << 10;
/// The maximum plaintext size that one write encrypts.
const MAX_WRITE_BYTES: usize = 64 << 10;
/// The limit on buffered input. A handshake message cannot be processed until it is complete.
const MAX_INCOMPLETE_BYTES: usize = 64 << 10;

/// The server's end of a connection. One task reads and writes it.
pub(crate) struct TlsStream<S> {
    io: S,
    session: UnbufferedServerConnection,
    /// Received bytes that do not yet form a complete record.
    incoming: BytesMut,
    /// Decrypted data from the client, until it is read.
    plain: BytesMut,
    /// Records that are to be sent.
    outgoing: BytesMut,
    /// Whether input has ended, because the client sent `close_notify` or an error occurred.
    has_ended: bool,
    /// Whether only `close_notify` or a fatal alert remains to be sent.
    is_closing: bool,
}

impl<S: AsyncRead + AsyncWrite + Unpin> TlsStream<S> {
    /// Performs the TLS handshake with a client.
    ///
    /// # Errors
    /// Fails if the connection breaks, or with the [`rustls::Error`] for which the client was rejected.
    pub(crate) async fn accept(config: Arc<ServerConfig>, io: S) -> io::Result<Self> {
        let session = UnbufferedServerConnection::new(config).map_err(io::Error::other)?;
        let [incoming, plain, outgoing] = <[BytesMut; 3]>::default();
        let mut stream = Self { io, session, incoming, plain, outgoing, has_ended: false, is_closing: false };
        let handshake = poll_fn(|cx| stream.poll_handshake(cx)).await;
        if handshake.is_err() {
            // Flush the alert and shut down cleanly. The client may already be sending its request, and
            // closing with unread data causes a reset that can discard the alert.
            let _ = poll_fn(|cx| stream.poll_send(cx)).await;
            let _ = stream.io.shutdown().await;
        }
        handshake.map(|()| stream)
    }

    /// The negotiated session.
    pub(crate) fn session(&self) -> &CommonState {
        &self.session
    }

    fn poll_handshake(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.session.is_handshaking() {
            if ready!(self.poll_receive(cx))? == 0 {
                return Poll::Ready(Err(ErrorKind::UnexpectedEof.into()));
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Reads from the socket, processes the records, and returns the number of bytes read. It sends pending
    /// records first, because the client may be waiting for them.
    fn poll_receive(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        if let Poll::Ready(Err(error)) = self.poll_send(cx) {
            return Poll::Ready(Err(error));
        }
        let mut bytes = [MaybeUninit::uninit(); READ_BYTES];
        let mut received = ReadBuf::uninit(&mut bytes);
        ready!(Pin::new(&mut self.io).poll_read(cx, &mut received))?;
        self.incoming.extend_from_slice(received.filled());
        let processed = self.process(&[]);
        // Send before checking for errors, so that the last handshake message or an alert goes out at once. A
        // later call sends any remainder.
        let sent = self.poll_send(cx);
        processed?;
        if let Poll::Ready(Err(error)) = sent {
            return Poll::Ready(Err(error));
        }
        Poll::Ready(Ok(received.filled().len()))
    }

    /// Sends the pending records. If the socket blocks, the next call continues.
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.outgoing.is_empty() {
            match ready!(Pin::new(&mut self.io).poll_write(cx, &self.outgoing))? {
                0 => return Poll::Ready(Err(ErrorKind::WriteZero.into())),
                sent => self.outgoing.advance(sent),
            }
        }
        self.outgoing = BytesMut::new();
        Poll::Ready(Ok(()))
    }

    /// Decrypts all complete records, and queues the encrypted `message` after any TLS protocol messages.
    /// After an error, only the alert remains to be sent.
    fn process(&mut self, message: &[u8]) -> io::Result<()> {
        if self.is_closing && !message.is_empty() {
            return Err(ErrorKind::BrokenPipe.into());
        }
        let processed = self.process_records(message);
        if processed.is_err() {
            self.has_ended = true;
            self.is_closing = true;
            // Encode the alert. Pass no input, because the session may still refer to records that it has not
            // consumed.
            while self.session.wants_write() {
                let UnbufferedStatus { state, .. } = self.session.process_tls_records(&mut []);
                let Ok(ConnectionState::EncodeTlsData(data)) = state else { break };
                encode(&mut self.outgoing, data)?;
            }
        }
        if self.incoming.is_empty() {
            self.incoming = BytesMut::new();
        }
        processed
    }

    fn process_records(&mut self, message: &[u8]) -> io::Result<()> {
        let broken = |error: rustls::Error| io::Error::new(ErrorKind::InvalidData, error);
        loop {
            let UnbufferedStatus { mut discard, state } =
                self.session.process_tls_records(&mut self.incoming);
            let is_done = match state {
                Ok(ConnectionState::ReadTraffic(mut traffic)) => {
                    while let Some(record) = traffic.next_record() {
                        let record = record.map_err(broken)?;
                        discard += record.discard;
                        self.plain.extend_from_slice(record.payload);
                    }
                    false
                }
                Ok(ConnectionState::EncodeTlsData(data)) => {
                    encode(&mut self.outgoing, data)?;
                    false
                }
                Ok(ConnectionState::TransmitTlsData(data)) => {
                    // The data is already queued in `outgoing`, ahead of anything written later.
                    data.done();
                    false
                }
                Ok(ConnectionState::PeerClosed) => {
                    self.has_ended = true;
                    false
                }
                Ok(ConnectionState::WriteTraffic(mut traffic)) => {
                    add(&mut self.outgoing, |buffer| {
                        let encrypted = if self.is_closing {
                            traffic.queue_close_notify(buffer)
                        } else {
                            traffic.encrypt(message, buffer)
                        };
                        encrypted.map_err(|error| match error {
                            EncryptError::InsufficientSize(error) => Ok(error.required_size),
                            EncryptError::EncryptExhausted => Err(io::Error::other(error)),
                        })
                    })?;
                    true
                }
                // The session is waiting for the client, or is closed.
                Ok(_) if message.is_empty() => true,
                Ok(_) => return Err(ErrorKind::BrokenPipe.into()),
                Err(error) => return Err(broken(error)),
            };
            self.incoming.advance(discard);
            if self.incoming.len() > MAX_INCOMPLETE_BYTES {
                return Err(ErrorKind::InvalidData.into());
            }
            if is_done {
                return Ok(());
            }
        }
    }
}

/// Appends a TLS protocol message, such as a handshake message or an alert, to `records`.
fn encode<D>(records: &mut BytesMut, mut data: EncodeTlsData<'_, D>) -> io::Result<()> {
    add(records, |buffer| {
        data.encode(buffer).map_err(|error| match error {
            EncodeError::InsufficientSize(error) => Ok(error.required_size),
            EncodeError::AlreadyEncoded => Err(io::Error::other(error)),
        })
    })
}

/// Appends the output of `write` to `records`. If the buffer is too small, `write` returns `Err(Ok(size))`,
/// and is called again with a buffer of that size.
fn add(
    records: &mut BytesMut,
    mut write: impl FnMut(&mut [u8]) -> Result<usize, io::Result<usize>>,
) -> io::Result<()> {
    let start = records.len();
    let mut size = 0;
    loop {
        records.resize(start + size, 0);
        match write(&mut records[start..]) {
            Ok(written) => {
                records.truncate(start + written);
                return Ok(());
            }
            Err(needed) => size = needed?,
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for TlsStream<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        while this.plain.is_empty() {
            if this.has_ended {
                return Poll::Ready(Ok(()));
            }
            if ready!(this.poll_receive(cx))? == 0 {
                // EOF without `close_notify` means that the data may be truncated.
                return Poll::Ready(Err(ErrorKind::UnexpectedEof.into()));
            }
        }
        let length = this.plain.len().min(buf.remaining());
        buf.put_slice(&this.plain[..length]);
        this.plain.advance(length);
        if this.plain.is_empty() {
            this.plain = BytesMut::new();
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for TlsStream<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        ready!(this.poll_send(cx))?;
        let message = &bytes[..bytes.len().min(MAX_WRITE_BYTES)];
        this.process(message)?;
        match this.poll_send(cx) {
            Poll::Ready(Err(error)) => Poll::Ready(Err(error)),
            _ => Poll::Ready(Ok(message.len())),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut filled = pieces.iter().filter(|piece| !piece.is_empty());
        match (filled.next(), filled.next()) {
            (None, _) => Poll::Ready(Ok(0)),
            (Some(piece), None) => self.poll_write(cx, piece),
            // Coalesce the slices, so that they share a record if they fit.
            _ => {
                let mut message = Vec::new();
                for piece in pieces {
                    let remaining = MAX_WRITE_BYTES - message.len();
                    message.extend_from_slice(&piece[..piece.len().min(remaining)]);
                }
                self.poll_write(cx, &message)
            }
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_send(cx))?;
        Pin::new(&mut this.io).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if !this.is_closing {
            this.is_closing = true;
            this.process(&[])?;
        }
        ready!(this.poll_send(cx))?;
        match ready!(Pin::new(&mut this.io).poll_shutdown(cx)) {
            // The client has already closed the connection.
            Err(error) if error.kind() == ErrorKind::NotConnected => Poll::Ready(Ok(())),
            closed => Poll::Ready(closed),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::iter;

    use rustls::pki_types::{CertificateDer, PrivateKeyDer};
    use rustls::server::WebPkiClientVerifier;
    use rustls::version::{TLS12, TLS13};
    use rustls::{AlertDescription, ClientConfig, RootCertStore, SupportedProtocolVersion};
    use tokio::io::{AsyncReadExt as _, DuplexStream, duplex, split};
    use tokio_rustls::TlsConnector;

    use super::*;
    use crate::client::pem;

    /// A server's configuration, and a client's that trusts it.
    fn configs(version: &'static SupportedProtocolVersion) -> (Arc<ServerConfig>, Arc<ClientConfig>) {
        let own = rcgen::generate_simple_self_signed(vec!["member".to_owned()]).unwrap();
        let certificate = CertificateDer::from(own.cert);
        let key = own.signing_key.serialize_der();
        let mut trusted = RootCertStore::empty();
        trusted.add(certificate.clone()).unwrap();
        let server = ServerConfig::builder_with_provider(pem::provider())
            .with_protocol_versions(&[version])
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![certificate], PrivateKeyDer::try_from(key).unwrap())
            .unwrap();
        let client = ClientConfig::builder_with_provider(pem::provider())
            .with_protocol_versions(&[version])
            .unwrap()
            .with_root_certificates(trusted)
            .with_no_client_auth();
        (Arc::new(server), Arc::new(client))
    }

    type Client = tokio_rustls::client::TlsStream<DuplexStream>;

    /// Returns both ends of a TLS connection over an in-memory pipe that buffers `size` bytes.
    async fn connected(
        version: &'static SupportedProtocolVersion,
        size: usize,
    ) -> (Client, TlsStream<DuplexStream>) {
        let (server, client) = configs(version);
        let (client_io, server_io) = duplex(size);
        let name = "member".try_into().unwrap();
        let both = tokio::join!(
            TlsConnector::from(client).connect(name, client_io),
            TlsStream::accept(server, server_io)
        );
        (both.0.unwrap(), both.1.unwrap())
    }

    #[tokio::test]
    async fn data_arrives_intact_in_both_directions_concurrently() {
        let sent: Vec<u8> = (0..300_000_u32).map(|n| n.to_le_bytes()[0] ^ n.to_le_bytes()[1]).collect();
        for (version, size) in iter::zip([&TLS12, &TLS13, &TLS13], [4096, 100, 1 << 20]) {
            let (client, server) = connected(version, size).await;
            let send_all = async |writer: &mut (dyn AsyncWrite + Unpin + Send), chunk_size: usize| {
                for piece in sent.chunks(chunk_size) {
                    let (head, rest) = piece.split_at(piece.len() / 3);
                    let written =
                        writer.write_vectored(&[IoSlice::new(head), IoSlice::new(rest)]).await.unwrap();
                    writer.write_all(&piece[written..]).await.unwrap();
                }
                writer.shutdown().await.unwrap();
            };
            let (mut from_client, mut to_client) = split(client);
            let (mut from_server, mut to_server) = split(server);
            let mut by_client = Vec::new();
            let mut by_server = Vec::new();
            let ((), (), a, b) = tokio::join!(
                send_all(&mut to_client, 70_000),
                send_all(&mut to_server, 90_000),
                from_client.read_to_end(&mut by_server),
                from_server.read_to_end(&mut by_client),
            );
            assert_eq!((a.unwrap(), b.unwrap()), (sent.len(), sent.len()));
            assert!(by_client == sent && by_server == sent);
        }
    }

    #[tokio::test]
    async fn idle_connection_holds_no_buffers() {
        let (mut client, mut server) = connected(&TLS13, 1 << 16).await;
        let mut read = [0; 4];
        client.write_all(b"ping").await.unwrap();
        server.read_exact(&mut read).await.unwrap();
        server.write_all(b"pong").await.unwrap();
        client.read_exact(&mut read).await.unwrap();
        assert_eq!(&read, b"pong");
        let held = [&server.incoming, &server.plain, &server.outgoing].map(BytesMut::capacity);
        assert_eq!(held, [0; 3]);
    }

    #[tokio::test]
    async fn key_updates_are_supported() {
        let (mut client, mut server) = connected(&TLS13, 1 << 16).await;
        for _ in 0..3 {
            client.get_mut().1.refresh_traffic_keys().unwrap();
            let mut read = [0; 4];
            client.write_all(b"ping").await.unwrap();
            server.read_exact(&mut read).await.unwrap();
            server.write_all(&read).await.unwrap();
            client.read_exact(&mut read).await.unwrap();
            assert_eq!(&read, b"ping");
        }
    }

    #[tokio::test]
    async fn eof_without_close_notify_is_an_error() {
        let (mut client, mut server) = connected(&TLS13, 1 << 16).await;
        client.write_all(b"half").await.unwrap();
        drop(client);
        let mut read = Vec::new();
        let error = server.read_to_end(&mut read).await.unwrap_err();
        assert_eq!((error.kind(), &read[..]), (ErrorKind::UnexpectedEof, &b"half"[..]));
    }

    fn tls_error(error: &io::Error) -> Option<rustls::Error> {
        error.get_ref()?.downcast_ref::<rustls::Error>().cloned()
    }

    #[tokio::test]
    async fn rejected_client_receives_the_alert() {
        let (server, _) = configs(&TLS12);
        let (_, client) = configs(&TLS13);
        let (client_io, server_io) = duplex(1 << 16);
        let name = "member".try_into().unwrap();
        let (client, server) = tokio::join!(
            TlsConnector::from(client).connect(name, client_io),
            TlsStream::accept(server, server_io)
        );
        assert!(matches!(tls_error(&server.err().unwrap()), Some(rustls::Error::PeerIncompatible(_))));
        let expected = Some(rustls::Error::AlertReceived(AlertDescription::ProtocolVersion));
        assert_eq!(tls_error(&client.err().unwrap()), expected);
    }

    /// The client sends its whole last flight at once, and the server fails after processing only the first
    /// part.
    #[tokio::test]
    async fn client_without_certificate_receives_certificate_required() {
        let (mut server, client) = configs(&TLS13);
        let own = rcgen::generate_simple_self_signed(vec!["client".to_owned()]).unwrap();
        let mut trusted = RootCertStore::empty();
        trusted.add(own.cert.into()).unwrap();
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(trusted), pem::provider());
        let resolver = Arc::clone(&server.cert_resolver);
        server = Arc::new(
            ServerConfig::builder_with_provider(pem::provider())
                .with_safe_default_protocol_versions()
                .unwrap()
                .with_client_cert_verifier(verifier.build().unwrap())
                .with_cert_resolver(resolver),
        );
        let (client_io, server_io) = duplex(1 << 16);
        let name = "member".try_into().unwrap();
        let (client, server) = tokio::join!(
            TlsConnector::from(client).connect(name, client_io),
            TlsStream::accept(server, server_io)
        );
        assert_eq!(tls_error(&server.err().unwrap()), Some(rustls::Error::NoCertificatesPresented));
        let error = client.unwrap().read(&mut [0]).await.unwrap_err();
        let expected = rustls::Error::AlertReceived(AlertDescription::CertificateRequired);
        assert_eq!(tls_error(&error), Some(expected));
    }
}
