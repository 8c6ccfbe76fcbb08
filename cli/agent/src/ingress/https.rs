//! Sends HTTPS requests to the CA, and to this host's proxy.

use std::{net::IpAddr, sync::Arc, time::Duration};

use anyhow::{Result, anyhow, ensure};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use http_body_util::{BodyExt as _, Full};
use hyper::{Request, Response, Uri, body::Incoming, header::USER_AGENT};
use instant_acme::{BodyWrapper, BytesResponse, Error, HttpClient};
use overlay_api::http_client::{self, Failure, Stream, Tls};
use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, pem::PemObject as _},
};
use store_client::{AnyCertificate, pem};
use tokio::time::timeout;

/// This is longer than the proxy tries to reach a replica.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(25);

#[derive(Clone)]
pub(super) struct Client(Tls);

impl Client {
    /// Returns a client that trusts these PEM certificates, or else the system's.
    pub(super) fn trusting(roots: Option<&str>) -> Result<Self> {
        let mut store = RootCertStore::empty();
        if let Some(roots) = roots {
            store.add_parsable_certificates(CertificateDer::pem_slice_iter(roots.as_bytes()).flatten());
            ensure!(!store.is_empty(), "the file of --ca-root has no certificate in PEM format");
        } else {
            store =
                pem::system_roots().map_err(|why| anyhow!("{why}: install the ca-certificates package"))?;
        }

        let config =
            ClientConfig::builder_with_provider(pem::provider()).with_safe_default_protocol_versions()?;
        Ok(Self(Tls {
            config: Arc::new(config.with_root_certificates(store).with_no_client_auth()),
            name: None,
        }))
    }

    /// Connects to the server in a URL, or to `address`, and completes the handshake.
    async fn connect(&self, url: &Uri, address: Option<IpAddr>) -> Result<Box<dyn Stream>, Failure> {
        let (host, port) = http_client::host_and_port(url);
        let peer = address.map_or_else(|| host.to_owned(), |address| address.to_string());
        let stream = self.0.handshake(host, http_client::connect(&peer, port, None, None).await?).await?;
        Ok(Box::new(stream))
    }

    async fn send(&self, mut request: Request<Full<Bytes>>) -> Result<Response<Incoming>, Failure> {
        request.headers_mut().insert(USER_AGENT, concat!("weft/", env!("CARGO_PKG_VERSION")).parse()?);
        let sent = async {
            let stream = self.connect(request.uri(), None).await?;
            http_client::send_http1(stream, request).await
        };
        timeout(REQUEST_TIMEOUT, sent).await.map_err(|_| "the request has timed out")?
    }
}

impl HttpClient for Client {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> BoxFuture<'static, Result<BytesResponse, Error>> {
        let client = self.clone();
        Box::pin(async move {
            let (head, body) = request.into_parts();
            let Ok(body) = body.collect().await;
            let request = Request::from_parts(head, Full::new(body.to_bytes()));
            client.send(request).await.map(BytesResponse::from).map_err(Error::Other)
        })
    }
}

/// Connects to the proxy at this address, for the domain in a URL.
pub(crate) async fn connect_to_proxy(proxy: IpAddr, url: &Uri) -> Result<Box<dyn Stream>, Failure> {
    // The host need not know the root of a private CA.
    let config = ClientConfig::builder_with_provider(pem::provider())
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AnyCertificate::new()));
    let client = Client(Tls { config: Arc::new(config.with_no_client_auth()), name: None });
    timeout(REQUEST_TIMEOUT, client.connect(url, Some(proxy)))
        .await
        .map_err(|_| "the proxy does not respond")?
}
