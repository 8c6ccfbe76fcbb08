//! A healthy client beside a greedy one, from the same address, at each limit that does not take a timeout to reach.
//!
//! Small requests are answered while the greedy client holds what it has got. Large ones may wait for it, and are never refused.

use std::any::Any;

use anyhow::{Context, Result, ensure};
use futures_util::stream::{self, StreamExt as _};
use prost_reflect::prost::Message;
use serde_json::json;
use store_client::Config;
use store_client::v3::Client;
use store_client::v3::proto::etcdserverpb::watch_client::WatchClient;
use store_client::v3::proto::etcdserverpb::watch_request::RequestUnion;
use store_client::v3::proto::etcdserverpb::{PutRequest, WatchCreateRequest, WatchRequest, WatchResponse};
use tokio::runtime::Runtime;
use tonic::Streaming;
use weft_tests::api::{encoded, post};
use weft_tests::cluster::{Cluster, Server};
use weft_tests::h2::{self, H2};
use weft_tests::http::Request;
use weft_tests::raw::Raw;
use weft_tests::v2::MemberEndpoint;
use weft_tests::wait::PATIENCE;

const FORM: &str = "application/x-www-form-urlencoded";
const PUT: &str = "/etcdserverpb.KV/Put";
const WATCH: &str = "/etcdserverpb.Watch/Watch";
/// Enough to be counted, and little enough for the kernel to take while the member does not read.
const LARGE: usize = 20 << 10;
/// Leaves 696 connections, 522 streams of watches and 1,392 requests.
const FILES: u32 = 1024;

/// The connections of a greedy client.
type Held = Box<dyn Any>;
/// Reaches a limit, and checks what it is told.
type Greedy = fn(&mut Scene) -> Result<Held>;

/// Each limit, a client that reaches it, and whether large requests have to wait for that client.
const LIMITS: [(&str, Greedy, bool); 8] = [
    ("the size of a request", too_large, false),
    ("memory for requests", unfinished_forms, true),
    ("waiting requests on a connection", too_many_waiting, false),
    ("memory for answers", unread_answers, false),
    ("requests", too_many_requests, false),
    ("streams", too_many_streams, false),
    ("v3 watches", too_many_watches, false),
    ("unread changes", unread_changes, false),
];

#[test]
fn a_healthy_client_is_served_beside_a_greedy_one() -> Result<()> {
    for (limit, greedy, holds_up) in LIMITS {
        beside(greedy, holds_up).with_context(|| format!("at the limit on {limit}"))?;
    }
    Ok(())
}

fn beside(greedy: Greedy, holds_up: bool) -> Result<()> {
    let mut scene = Scene::new()?;
    let (endpoint, large) = (scene.endpoint, "v".repeat(LARGE));
    endpoint.set("/large", &large)?;
    scene.put("large", LARGE)?;
    let (writer, watcher) = (scene.client()?, scene.client()?);
    let mut watch = scene.watch(&watcher, [b"small".to_vec()])?;
    ensure!(scene.next(&mut watch)?.created);

    let held = greedy(&mut scene)?;
    let put = |key: &str, value: &str| json!({"key": encoded(key), "value": encoded(value)});
    let puts: Vec<_> =
        (0..100).map(|n| json!({"request_put": put(&n.to_string(), "a small value")})).collect();
    let form = format!("value={large}");
    let writes = [
        request("PUT /v2/keys/a", &form),
        format!(
            "{}Transfer-Encoding: chunked\r\n\r\n{:x}\r\n{form}\r\n0\r\n\r\n",
            head("PUT /v2/keys/b"),
            form.len()
        ),
        request("POST /v3/kv/put", &put("a", &large).to_string()),
    ];
    let reads = [
        request("GET /v2/keys/large", ""),
        request("POST /v3/kv/range", &json!({"key": encoded("large")}).to_string()),
    ];
    let open = |request: &String| Raw::open(endpoint.address, request.as_bytes());
    let mut waiting = writes.iter().chain(&reads).map(open).collect::<Result<Vec<_>>>()?;

    endpoint.set("/small", "v")?;
    ensure!(endpoint.value("/small", true)? == "v");
    // It is small until it is parsed.
    let txn = endpoint.send(&post("/v3/kv/txn", &json!({"success": puts}).to_string()))?;
    ensure!(txn.status == 200, "{}", txn.text());
    scene
        .run(async { Ok(writer.put(PutRequest { key: "small".into(), ..PutRequest::default() }).await?) })?;
    ensure!(scene.next(&mut watch)?.events.len() == 1);
    for write in waiting.iter().take(writes.len()).filter(|_| holds_up) {
        ensure!(write.is_quiet()?, "a large write has not waited: {}", write.peek()?);
    }

    drop(held);
    for client in &mut waiting {
        let head = client.head(PATIENCE)?;
        ensure!(head.starts_with("HTTP/1.1 20"), "{head}");
    }
    Ok(())
}

fn too_large(scene: &mut Scene) -> Result<Held> {
    let puts = vec![json!({"request_put": {"key": "YQ=="}}); 129];
    let parts = format!("{{\"success\":[{}{{}}]}}", "{},".repeat(40_000));
    for (method, target, body, words) in [
        ("PUT", format!("/v2/keys/{}", "k".repeat(4097)), String::new(), "\"errorCode\":209"),
        ("PUT", format!("/v2/keys{}", "/k".repeat(257)), String::new(), "\"errorCode\":209"),
        ("POST", "/v2/members".into(), json!({"peerURLs": vec![""; 10_001]}).to_string(), "10000 values"),
        (
            "POST",
            "/v3/kv/put".into(),
            json!({"key": "YQ==", "value": "AAAA".repeat(540_000)}).to_string(),
            "request is too large",
        ),
        ("POST", "/v3/kv/txn".into(), json!({"success": puts}).to_string(), "too many operations"),
        ("POST", "/v3/kv/txn".into(), parts, "more than 32768 parts"),
    ] {
        let body = Some(("application/json", body.as_str()));
        let reply = scene.endpoint.send(&Request { method, target: &target, body, headers: &[] })?;
        ensure!(reply.status >= 400 && reply.text().contains(words), "{words}: {}", reply.text());
    }
    let refused = scene.put("a", 3 << 20).err().context("a message of 3 MiB was taken")?;
    ensure!(format!("{refused:#}").contains("larger than max"), "{refused:#}");
    Ok(Box::new(()))
}

/// One address has 48 MiB. What these forms have sent gives them minutes for the rest.
fn unfinished_forms(scene: &mut Scene) -> Result<Held> {
    let head = format!("{}Content-Length: {}\r\n\r\n", head("PUT /v2/keys/greedy"), 10 << 20);
    let mut forms = Vec::new();
    for _ in 0..4 {
        let mut form = Raw::open(scene.endpoint.address, head.as_bytes())?;
        form.send(&vec![b'v'; (10 << 20) - 1])?;
        forms.push(form);
    }
    forms.push(Raw::open(scene.endpoint.address, head.as_bytes())?);
    scene.logs("a large request waits for memory")?;
    Ok(Box::new(forms))
}

/// The data of further ones could fill the connection's window, so that not even its small calls arrive.
fn too_many_waiting(scene: &mut Scene) -> Result<Held> {
    let forms = unfinished_forms(scene)?;
    let mut client = H2::open(scene.endpoint.address, 65_535)?;
    // Each announces 1 MiB.
    let calls: Vec<u32> =
        (0..49).map(|_| client.begin_call(PUT, &[0, 0, 16, 0, 0])).collect::<Result<_>>()?;
    let refused = client.wait(PATIENCE, |frame| frame.kind == h2::HEADERS)?;
    ensure!(refused.stream == calls[48], "{refused:?}");
    scene.logs("too many large requests arrive at the same time")?;
    let small = client.call(PUT, &framed(&PutRequest { key: "a".into(), ..PutRequest::default() })?)?;
    let answer = client.wait(PATIENCE, |frame| frame.kind == h2::HEADERS)?;
    ensure!(answer.stream == small, "{answer:?}");
    client.wait(PATIENCE, |frame| frame.is(h2::DATA, small))?;
    Ok(Box::new((forms, client)))
}

/// One address has 16 MiB for answers of this size, which 18 of them take.
fn unread_answers(scene: &mut Scene) -> Result<Held> {
    scene.endpoint.set("/greedy", &"v".repeat(900 << 10))?;
    let mut client = H2::open(scene.endpoint.address, 0)?;
    for _ in 0..30 {
        client.get("/v2/keys/greedy")?;
    }
    for _ in 0..18 {
        ensure!(client.wait(PATIENCE, |frame| frame.kind == h2::HEADERS)?.status()? == 200);
    }
    Ok(Box::new(client))
}

fn too_many_requests(scene: &mut Scene) -> Result<Held> {
    let mut client = H2::open(scene.endpoint.address, 65_535)?;
    for _ in 0..1500 {
        client.put_head("/v2/keys/greedy")?;
    }
    ensure!(client.wait(PATIENCE, |frame| frame.kind == h2::RST_STREAM)?.code()? == h2::REFUSED_STREAM);
    Ok(Box::new(client))
}

fn too_many_streams(scene: &mut Scene) -> Result<Held> {
    let mut client = H2::open(scene.endpoint.address, 65_535)?;
    let create = framed(&create_watch(b"greedy".to_vec()))?;
    for _ in 0..530 {
        client.begin_call(WATCH, &create)?;
    }
    scene.logs("cannot serve more streams and watches")?;
    Ok(Box::new(client))
}

/// Their keys count towards the 128 MiB.
fn too_many_watches(scene: &mut Scene) -> Result<Held> {
    let client = scene.client()?;
    let mut watches = scene.watch(&client, (0..129).map(|n| vec![n; 1 << 20]))?;
    loop {
        let answer = scene.next(&mut watches)?;
        if answer.canceled {
            ensure!(answer.cancel_reason.ends_with("cannot serve more watches"), "{answer:?}");
            return Ok(Box::new((client, watches)));
        }
    }
}

/// A stream may have 4 MiB of them.
fn unread_changes(scene: &mut Scene) -> Result<Held> {
    let mut client = H2::open(scene.endpoint.address, 65_535)?;
    let stream = client.begin_call(WATCH, &framed(&create_watch(b"greedy".to_vec()))?)?;
    client.wait(PATIENCE, |frame| frame.is(h2::DATA, stream))?;
    (0..8).try_for_each(|_| scene.put("greedy", 1 << 20))?;
    Ok(Box::new(client))
}

/// A member of its own, so that nothing is left of the last greedy client.
struct Scene {
    cluster: Cluster<'static>,
    endpoint: MemberEndpoint<'static>,
    runtime: Runtime,
}

impl Scene {
    fn new() -> Result<Scene> {
        let mut cluster = Cluster::on_loopback(Server::Weft, 1)?;
        cluster.members[0].limit_files(FILES);
        cluster.start()?;
        Ok(Scene { endpoint: cluster.members[0].endpoint(), cluster, runtime: Runtime::new()? })
    }

    fn run<T>(&self, step: impl Future<Output = Result<T>>) -> Result<T> {
        self.runtime.block_on(async { tokio::time::timeout(PATIENCE, step).await? })
    }

    fn logs(&mut self, text: &str) -> Result<()> {
        self.cluster.members[0].process()?.wait_for_log(text, PATIENCE).map(drop)
    }

    /// A client of gRPC, with a connection of its own.
    fn client(&self) -> Result<Client> {
        let endpoints = vec![format!("http://{}", self.endpoint.address)];
        Ok(Client::new(Config { endpoints, ..Config::default() })?)
    }

    fn put(&self, key: &'static str, bytes: usize) -> Result<()> {
        let put = PutRequest { key: key.into(), value: vec![b'v'; bytes].into(), ..PutRequest::default() };
        self.run(async { Ok(self.client()?.put(put).await.map(drop)?) })
    }

    /// Opens a stream with a watch for each key.
    fn watch(
        &self,
        client: &Client,
        keys: impl IntoIterator<Item = Vec<u8>, IntoIter: Send + 'static>,
    ) -> Result<Streaming<WatchResponse>> {
        let requests = stream::iter(keys).map(create_watch).chain(stream::pending());
        self.run(async { Ok(WatchClient::new(client.channel()).watch(requests).await?.into_inner()) })
    }

    fn next(&self, watch: &mut Streaming<WatchResponse>) -> Result<WatchResponse> {
        self.run(async { watch.message().await?.context("the watch has ended") })
    }
}

fn create_watch(key: Vec<u8>) -> WatchRequest {
    let create = WatchCreateRequest { key: key.into(), ..WatchCreateRequest::default() };
    WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

/// A message as gRPC sends it.
pub(crate) fn framed(message: &impl Message) -> Result<Vec<u8>> {
    let message = message.encode_to_vec();
    Ok([&[0][..], &u32::try_from(message.len())?.to_be_bytes(), &message].concat())
}

/// The head of an HTTP/1 request, without the length of its body. The JSON API ignores the type.
fn head(line: &str) -> String {
    format!("{line} HTTP/1.1\r\nHost: localhost\r\nContent-Type: {FORM}\r\n")
}

fn request(line: &str, body: &str) -> String {
    format!("{}Content-Length: {}\r\n\r\n{body}", head(line), body.len())
}
