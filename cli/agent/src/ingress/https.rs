//! Sends HTTPS requests to the CA, and to this host's proxy.

use std::{net::IpAddr, sync::Arc, time::Duration};

use anyhow::{Result, anyhow, ensure};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use http_body_util::{BodyExt as _, Full};
use hyper::{Request, Response, Uri, body::Incoming, header::USER_AGENT};
use instant_acme::{BodyWrapper, BytesResponse, Error, HttpClient};
use overlay_api::http_client::{self, Connection, Failure, Tls};
use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, pem::PemObject as _},
};
use store_client::{AnyCertificate, pem};
use tokio::time::timeout;

/// This is longer than the proxy tries to reach a replica.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(25);

#[derive(Clone)]
pub(super) struct Client(http_client::Client);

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
        Ok(Self::with(config.with_root_certificates(store).with_no_client_auth(), None))
    }

    /// Returns a client that connects to the server in a request's URL, or to `address`.
    fn with(config: ClientConfig, address: Option<IpAddr>) -> Self {
        let tls = Some(Tls { config: Arc::new(config), name: None });
        Self(http_client::Client { tls, proxy: None, host: address.map(|address| address.to_string()) })
    }

    async fn send(&self, mut request: Request<Full<Bytes>>) -> Result<Response<Incoming>, Failure> {
        request.headers_mut().insert(USER_AGENT, concat!("weft/", env!("CARGO_PKG_VERSION")).parse()?);
        timeout(REQUEST_TIMEOUT, self.0.send(request)).await.map_err(|_| "the request has timed out")?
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
pub(crate) async fn connect_to_proxy(proxy: IpAddr, url: &Uri) -> Result<Connection, Failure> {
    // The host need not know the root of a private CA.
    let config = ClientConfig::builder_with_provider(pem::provider())
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AnyCertificate::new()));
    let Client(client) = Client::with(config.with_no_client_auth(), Some(proxy));
    timeout(REQUEST_TIMEOUT, client.connect(url)).await.map_err(|_| "the proxy does not respond")?
}
