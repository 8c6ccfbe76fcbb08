//! An HTTPS client that verifies certificates, and never retries.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rustls::{ClientConfig, ClientConnection, StreamOwned, client::Resumption};
use store_client::pem;
use weft_tests::fabric::HOSTS;
use weft_tests::ns::Namespace;
use weft_tests::wait::TIMEOUT;

use crate::deploy::Site;

pub(super) const SHOP: &str = "shop.example.com";
const PAUSE: Duration = Duration::from_millis(100);

pub(crate) struct Client<'f> {
    network: &'f Namespace,
    config: Arc<ClientConfig>,
}

pub(crate) struct Connection {
    domain: String,
    stream: BufReader<StreamOwned<ClientConnection, TcpStream>>,
}

impl<'f> Client<'f> {
    /// Returns a client that trusts one of the operator's files.
    pub(crate) fn new(site: &Site<'f>, root: &str) -> Result<Self> {
        let mut config = ClientConfig::builder_with_provider(pem::provider())
            .with_safe_default_protocol_versions()?
            .with_root_certificates(pem::roots(&site.directory().join(root))?)
            .with_no_client_auth();
        config.resumption = Resumption::disabled();
        Ok(Self { network: &site.fabric().outside, config: config.into() })
    }

    pub(crate) fn connect(&self, host: usize, domain: &str) -> Result<Connection> {
        let mut socket =
            self.network.enter(|| TcpStream::connect_timeout(&(HOSTS[host], 443).into(), TIMEOUT))??;
        socket.set_read_timeout(Some(TIMEOUT))?;
        let mut tls = ClientConnection::new(self.config.clone(), domain.to_owned().try_into()?)?;
        tls.complete_io(&mut socket).with_context(|| format!("{domain} on host {host}"))?;
        Ok(Connection { domain: domain.to_owned(), stream: BufReader::new(StreamOwned::new(tls, socket)) })
    }

    /// Sends requests to these hosts during an event, both on new connections and on one that stays open.
    pub(crate) fn fails_no_request(
        &self,
        hosts: &[usize],
        expected: &str,
        event: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let is_over = AtomicBool::new(false);
        let send = |host: usize| {
            let mut kept = self.connect(host, SHOP)?;
            loop {
                let was_over = is_over.load(Ordering::Relaxed);
                let mut new = self.connect(host, SHOP)?;
                thread::sleep(PAUSE);
                kept.post(expected).context("on a connection that was kept alive")?;
                new.post(expected).context("on a new connection")?;
                if was_over {
                    return anyhow::Ok(());
                }
            }
        };

        thread::scope(|scope| {
            let senders: Vec<_> = hosts.iter().map(|host| scope.spawn(|| send(*host))).collect();
            let result = event();
            is_over.store(true, Ordering::Relaxed);
            result
                .and(senders.into_iter().try_for_each(|sender| sender.join().expect("a sender has panicked")))
        })
    }
}

impl Connection {
    pub(crate) fn certificate(&self) -> Option<Vec<u8>> {
        Some(self.stream.get_ref().conn.peer_certificates()?.first()?.to_vec())
    }

    pub(super) fn send(&mut self, bytes: &[u8]) -> Result<()> {
        Ok(self.stream.get_mut().write_all(bytes)?)
    }

    /// Sends text, and reads lines until the response ends with `end`.
    pub(super) fn exchange(&mut self, text: &str, end: &str) -> Result<String> {
        self.send(text.as_bytes())?;
        let mut response = String::new();
        while !response.ends_with(end) {
            ensure!(
                self.stream.read_line(&mut response)? > 0,
                "the connection was closed after {response:?}"
            );
        }
        Ok(response)
    }

    /// Sends a request that a proxy must not repeat, and checks that the response contains `expected`.
    pub(super) fn post(&mut self, expected: &str) -> Result<()> {
        let request = format!("POST / HTTP/1.1\r\nHost: {}\r\nContent-Length: 4\r\n\r\nbody", self.domain);
        let mut response = self.exchange(&request, "\r\n\r\n")?;
        match response.lines().find_map(|line| line.strip_prefix("Content-Length: ")?.parse().ok()) {
            Some(length) => drop((&mut self.stream).take(length).read_to_string(&mut response)?),
            None => response += &self.exchange("", "0\r\n\r\n")?,
        }
        ensure!(response.contains(expected), "expected `{expected}` in {response:?}");
        Ok(())
    }
}
