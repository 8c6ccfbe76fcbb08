//! The workloads of flannel: renewals of subnet leases in the v2 API, and long polls for them.

use std::fmt::Write as _;

use anyhow::{Context as _, Result};
use futures_util::future::try_join_all;
use rustls::client::Resumption;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

use super::Group;
use super::side::{Sample, Side, scattered};
use crate::load::read_response;

const SUBNETS: &str = "/v2/keys/coreos.com/network/subnets";
const LEASES: usize = 1000;
const RENEWAL: &str = "ttl=86400&value=%7B%22PublicIP%22%3A%22192.168.31.63%22%2C\
    %22BackendType%22%3A%22vxlan%22%2C%22BackendData%22%3A%7B\
    %22VtepMAC%22%3A%22a2%3A5e%3Ab0%3A43%3A09%3Aa7%22%7D%7D";
const REFRESH: &str = "ttl=86400&refresh=true&prevExist=true";

pub(super) const GROUP: Group = Group {
    needs_v2: true,
    fill,
    workloads: &[
        ("v2 lease renewal, 1 client", |side| renew(side, RENEWAL, 1)),
        ("v2 lease renewal, 9 clients", |side| renew(side, RENEWAL, 9)),
        ("v2 lease renewal, 63 clients", |side| renew(side, RENEWAL, 63)),
        ("v2 get of a lease, 63 clients", get),
        ("v2 TTL refresh, 63 clients", |side| renew(side, REFRESH, 63)),
        ("v2 renewal until 1 watcher has it", |side| watch(side, 1)),
        ("v2 renewal until 10 watchers have it", |side| watch(side, 10)),
        ("v2 renewal until 100 watchers have it", |side| watch(side, 100)),
        ("v2 renewal until 1,000 watchers have it", |side| watch(side, 1000)),
    ],
};

/// An HTTP/1.1 connection.
pub(super) struct HttpClient {
    stream: TlsStream<TcpStream>,
    response: Vec<u8>,
}

impl HttpClient {
    pub(super) fn new(stream: TlsStream<TcpStream>) -> HttpClient {
        HttpClient { stream, response: Vec::new() }
    }

    /// Sends a request, with a form as its body unless that is empty.
    pub(super) async fn send(&mut self, method: &str, target: &str, form: &str) -> Result<()> {
        let mut request = format!("{method} {target} HTTP/1.1\r\nHost: 127.0.0.1\r\n");
        if !form.is_empty() {
            request.push_str("Content-Type: application/x-www-form-urlencoded\r\n");
            write!(request, "Content-Length: {}\r\n", form.len())?;
        }
        write!(request, "\r\n{form}")?;
        self.stream.write_all(request.as_bytes()).await?;
        Ok(self.stream.flush().await?)
    }

    /// Reads a response, which must be successful.
    pub(super) async fn receive(&mut self) -> Result<()> {
        read_response(&mut self.stream, &mut self.response).await
    }

    async fn put_lease(&mut self, number: usize, form: &str) -> Result<()> {
        self.send("PUT", &lease_path(number), form).await?;
        self.receive().await
    }

    /// Returns the store's index from the last response.
    fn index(&self) -> Result<u64> {
        let response = String::from_utf8_lossy(&self.response);
        let index = response.lines().find_map(|line| line.strip_prefix("X-Etcd-Index: "));
        Ok(index.context("the response has no index")?.parse()?)
    }
}

fn lease_path(number: usize) -> String {
    let subnet = scattered(number, LEASES);
    format!("{SUBNETS}/10.{}.{}.0-24", subnet / 256, subnet % 256)
}

/// Opens connections to the members in turn.
async fn connect(side: &Side, count: usize) -> Result<Vec<HttpClient>> {
    let tls = side.tls_client(b"http/1.1", Resumption::disabled())?;
    let mut clients = Vec::new();
    for member in 0..count {
        clients.push(HttpClient::new(side.connect(&tls, member).await?));
    }
    Ok(clients)
}

fn fill(side: &mut Side) -> Result<()> {
    side.run(async |side| {
        let write = async |(first, mut client): (usize, HttpClient)| {
            for number in (first..LEASES).step_by(20) {
                client.put_lease(number, RENEWAL).await?;
            }
            anyhow::Ok(())
        };
        try_join_all(connect(side, 20).await?.into_iter().enumerate().map(write)).await.map(drop)
    })
}

fn renew(side: &mut Side, form: &str, clients: usize) -> Result<Sample> {
    side.run(async |side| {
        // A single client rotates over the members.
        let per_client = if clients == 1 { side.addresses.len() } else { 1 };
        let mut connections = connect(side, clients * per_client).await?;
        let clients = connections
            .chunks_mut(per_client)
            .map(|own| async move |number: usize| own[number % per_client].put_lease(number, form).await);
        side.measure(clients).await
    })
}

fn get(side: &mut Side) -> Result<Sample> {
    side.run(async |side| {
        let client = |mut client: HttpClient| {
            async move |number| {
                client.send("GET", &lease_path(number), "").await?;
                client.receive().await
            }
        };
        side.measure(connect(side, 63).await?.into_iter().map(client)).await
    })
}

fn watch(side: &mut Side, watchers: usize) -> Result<Sample> {
    side.run(async |side| {
        let mut writers = connect(side, side.addresses.len()).await?;
        writers[0].put_lease(0, RENEWAL).await?;
        let mut next_index = writers[0].index()? + 1;

        let poll = |index| format!("{SUBNETS}?wait=true&recursive=true&waitIndex={index}");
        let mut watchers = connect(side, watchers).await?;
        for watcher in &mut watchers {
            watcher.send("GET", &poll(next_index), "").await?;
        }

        let renew = async |number: usize| {
            writers[number % side.addresses.len()].put_lease(number, RENEWAL).await?;
            next_index += 1;
            let target = poll(next_index);
            for watcher in &mut watchers {
                watcher.receive().await?;
                watcher.send("GET", &target, "").await?;
            }
            Ok(())
        };
        side.measure([renew]).await
    })
}
