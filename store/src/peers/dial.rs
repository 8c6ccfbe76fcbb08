//! Opens a connection to another member: connects, performs the TLS handshake, sends the [`Hello`] and checks
//! the reply.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream, UnixStream, lookup_host};
use tokio::time::timeout;

use super::spool::SpoolError;
use super::{DIAL_TIMEOUT, IO_TIMEOUT};
use crate::config::{Config, Scheme, Url};
use crate::net::socket::Socket;
use crate::shared::stats::PeerStats;
use crate::tls::{self, ClientTls};
use crate::wire::peer::{Hello, HelloReply, LinkPurpose, PeerError, REPLY_BYTES};
use crate::wire::transfer::{SnapshotRefusal, TransferError};

/// A connection to a peer, with or without TLS.
pub(crate) trait PeerStream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> PeerStream for T {}

/// This member's ids and TLS settings, for dialling.
#[derive(Clone)]
pub struct Dialler {
    pub cluster: u64,
    /// This member's ID.
    pub me: u64,
    /// TLS, if any peer URL is https.
    pub tls: Option<ClientTls>,
    /// The advertised addresses that this member can use as its source address.
    pub sources: Vec<IpAddr>,
    /// Whether to use `sources` at once, instead of after a peer has rejected the kernel's choice.
    pub always_binds: bool,
}

impl Dialler {
    /// Creates a dialler for a process that is not a member yet, and so has no IDs.
    pub fn new(tls: Option<ClientTls>) -> Dialler {
        Dialler { cluster: 0, me: 0, tls, sources: Vec::new(), always_binds: false }
    }

    /// Creates a dialler without IDs that can connect from the addresses that `config` advertises.
    pub fn for_member(config: &Config, tls: Option<ClientTls>) -> Dialler {
        let addresses = config.own_peer_urls().iter().filter(|url| url.zone().is_none()).filter_map(Url::ip);
        let sources = addresses.filter(|ip| !ip.is_loopback() && !ip.is_unspecified()).collect();
        Dialler { sources, always_binds: config.gates.set_member_local_addr, ..Dialler::new(tls) }
    }

    /// Returns a number that changes whenever this member's certificate is replaced.
    pub(super) fn certificate_version(&self) -> usize {
        self.tls.as_ref().map_or(0, ClientTls::certificate_version)
    }
}

/// The ID, addresses and counters of a member to connect to.
#[derive(Clone)]
pub struct PeerLink {
    pub id: u64,
    /// The member's peer URLs, tried in order.
    pub urls: Vec<Url>,
    pub stats: Arc<PeerStats>,
}

/// Why a peer could not be dialled or was lost.
#[derive(Debug, thiserror::Error)]
pub(super) enum LinkError {
    #[error("{0}")]
    Io(String),
    /// The peer's host has refused the connection.
    #[error("{0}")]
    NotListening(String),
    #[error("no answer within {0:?}")]
    Timeout(Duration),
    #[error(transparent)]
    Protocol(#[from] PeerError),
    #[error(transparent)]
    Transfer(#[from] TransferError),
    #[error("the peer refused the snapshot: {}", .0.advice())]
    Declined(SnapshotRefusal),
    #[error("cannot store the snapshot: {0}")]
    Spool(#[from] SpoolError),
    #[error("the snapshot transfer made no progress for {0:?}")]
    Stalled(Duration),
    #[error("the peer closed the connection")]
    Closed,
    #[error("{0}")]
    Refused(&'static str),
    #[error("{}", HelloReply::AlreadyBootstrapped.advice())]
    AlreadyBootstrapped,
    #[error("{}", HelloReply::OtherCluster.advice())]
    OtherCluster,
    #[error("{}", HelloReply::Removed.advice())]
    Removed,
    #[error("{}", HelloReply::BadCertificateName.advice())]
    SourceRejected,
}

impl From<io::Error> for LinkError {
    fn from(error: io::Error) -> LinkError {
        match error.kind() {
            io::ErrorKind::ConnectionRefused => LinkError::NotListening(tls::describe(&error)),
            _ => LinkError::Io(tls::describe(&error)),
        }
    }
}

/// Dials the member `to` at its URLs in order.
#[expect(clippy::result_large_err, reason = "the success is nearly as large")]
pub(super) async fn dial(
    to: u64,
    urls: &[Url],
    dialler: &Dialler,
    purpose: LinkPurpose,
) -> Result<(Box<dyn PeerStream>, Url), (Url, LinkError)> {
    let mut last_error = None;
    for url in urls {
        match timeout(DIAL_TIMEOUT, dial_one(to, url, dialler, purpose)).await {
            Ok(Ok(stream)) => return Ok((stream, url.clone())),
            Ok(Err(error @ (LinkError::AlreadyBootstrapped | LinkError::Removed))) => {
                return Err((url.clone(), error));
            }
            // An answer says more than a failure at a later URL.
            _ if matches!(last_error, Some((_, LinkError::OtherCluster))) => {}
            Ok(Err(error)) => last_error = Some((url.clone(), error)),
            Err(_) => last_error = Some((url.clone(), LinkError::Timeout(DIAL_TIMEOUT))),
        }
    }
    Err(last_error.expect("a member has at least one peer URL"))
}

/// Dials one URL. On a host with several addresses, the kernel may choose a source address that is not in
/// this member's certificate. If the peer rejects it, the member connects again from its advertised address.
async fn dial_one(
    to: u64,
    url: &Url,
    dialler: &Dialler,
    purpose: LinkPurpose,
) -> Result<Box<dyn PeerStream>, LinkError> {
    let from = |sources| dial_from(sources, to, url, dialler, purpose);
    if dialler.always_binds || dialler.sources.is_empty() {
        return from(&dialler.sources).await;
    }
    match from(&[]).await {
        Err(LinkError::SourceRejected) => {}
        result => return result,
    }
    match from(&dialler.sources).await {
        // The advertised address is unusable, as it is behind NAT, so only a new certificate can help.
        Err(LinkError::Io(_)) => Err(LinkError::SourceRejected),
        result => result,
    }
}

/// Connects to the addresses of `url` in order, each time from the first of `sources` in the same address
/// family. If there is none, the kernel chooses the source address.
async fn connect_tcp(url: &Url, sources: &[IpAddr]) -> io::Result<TcpStream> {
    let connect = |target: SocketAddr| async move {
        let socket = if target.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        if let Some(source) = sources.iter().find(|source| source.is_ipv4() == target.is_ipv4()) {
            socket.bind(SocketAddr::new(*source, 0)).map_err(|error| {
                io::Error::other(format!(
                    "cannot connect from the advertised address {source}: {error}; add it to this host, or \
                     remove SetMemberLocalAddr from --feature-gates"
                ))
            })?;
        }
        socket.connect(target).await
    };
    let mut last_error = io::Error::other("the host name has no address");
    for target in lookup_host((url.host(), url.port())).await? {
        match connect(target).await {
            Ok(tcp) => return Ok(tcp),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

async fn dial_from(
    sources: &[IpAddr],
    to: u64,
    url: &Url,
    dialler: &Dialler,
    purpose: LinkPurpose,
) -> Result<Box<dyn PeerStream>, LinkError> {
    url.check_reachable().map_err(|error| LinkError::Io(error.to_string()))?;
    let socket = match url.socket() {
        Some(path) => Socket::Unix(UnixStream::connect(path).await?),
        None => Socket::Tcp(connect_tcp(url, sources).await.inspect(set_socket_options)?),
    };
    let mut stream: Box<dyn PeerStream> = match (url.scheme(), &dialler.tls) {
        (Scheme::Http, _) => Box::new(socket),
        (Scheme::Https, None) => {
            return Err(LinkError::Refused("the peer URL uses https, but --peer-trusted-ca-file is missing"));
        }
        (Scheme::Https, Some(config)) => {
            let name = tls::server_name(url.host())
                .ok_or(LinkError::Refused("the host name in the peer URL is not a valid TLS server name"))?;
            Box::new(config.connect(name, socket).await?)
        }
    };
    let hello = Hello { cluster: dialler.cluster, from: dialler.me, to, purpose };
    let send_hello = async {
        stream.write_all(&hello.encode()).await?;
        stream.flush().await
    };
    let sent = send_hello.await;
    // Read even if the write failed. In TLS 1.3 the server checks the client's certificate only after the
    // client has finished the handshake, so the alert that explains a rejection arrives in place of the
    // reply.
    let mut reply = [0; REPLY_BYTES];
    if let Err(read_error) = stream.read_exact(&mut reply).await {
        return Err(match (sent, tls::is_tls_error(&read_error)) {
            (Err(write_error), false) => write_error.into(),
            (_, false) if read_error.kind() == io::ErrorKind::UnexpectedEof => {
                LinkError::Refused("the peer closed the connection; its log says why")
            }
            _ => read_error.into(),
        });
    }
    match HelloReply::decode(&reply)? {
        HelloReply::Welcome => Ok(stream),
        HelloReply::AlreadyBootstrapped => Err(LinkError::AlreadyBootstrapped),
        HelloReply::OtherCluster => Err(LinkError::OtherCluster),
        HelloReply::Removed => Err(LinkError::Removed),
        HelloReply::BadCertificateName => Err(LinkError::SourceRejected),
        other => Err(LinkError::Refused(other.advice())),
    }
}

/// Sets `TCP_NODELAY`, and sets `TCP_USER_TIMEOUT` to detect a peer that has stopped acknowledging data.
pub(super) fn set_socket_options(tcp: &TcpStream) {
    let _ = tcp.set_nodelay(true);
    let _ = nix::sys::socket::setsockopt(
        tcp,
        nix::sys::socket::sockopt::TcpUserTimeout,
        &u32::try_from(IO_TIMEOUT.as_millis()).unwrap_or(u32::MAX),
    );
}
