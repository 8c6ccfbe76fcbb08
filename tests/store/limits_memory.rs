//! Tests that no small request takes a member beyond its memory, however much data it asks for. Each member
//! runs in a cgroup that is smaller than its data, so the kernel kills it if it exceeds its budgets.

mod data;

use std::thread;

use anyhow::{Context, Result, anyhow, ensure};
use futures_util::stream::{self, StreamExt as _};
use prost_reflect::DynamicMessage;
use prost_reflect::prost::Message as _;
use store::wire::v3_request::method;
use store_client::v3::proto::etcdserverpb::kv_client::KvClient;
use store_client::v3::proto::etcdserverpb::request_op::Request as Op;
use store_client::v3::proto::etcdserverpb::watch_client::WatchClient;
use store_client::v3::proto::etcdserverpb::watch_request::RequestUnion;
use store_client::v3::proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest, WatchRequest,
    WatchResponse,
};
use tempfile::TempDir;
use tokio::runtime::Runtime;
use tonic::{Code, Streaming};
use weft_tests::api::post;
use weft_tests::cluster::{Cluster, Server};
use weft_tests::http::Request;
use weft_tests::memory_group::MemoryGroup;
use weft_tests::rng::Rng;
use weft_tests::v2::MemberEndpoint;
use weft_tests::wait::TIMEOUT;

use crate::linear::env_number;
use crate::v3_streams::long_timeout_client;

const MEMORY: u64 = 256 << 20;
const LARGE_KEYS: u64 = 300;
const LARGE_BYTES: usize = 1 << 20;
const SMALL_KEYS: u64 = 20_000;
const TOO_LARGE: &str = "too large for this member's memory";

/// A single member with little memory. The fields are dropped in order, so the cgroup outlives the member.
struct SmallMember {
    cluster: Cluster<'static>,
    endpoint: MemberEndpoint<'static>,
    runtime: Runtime,
    _group: (MemoryGroup, TempDir),
}

impl SmallMember {
    fn start() -> Result<SmallMember> {
        let (group, dir) = (MemoryGroup::new(MEMORY)?, tempfile::tempdir()?);
        let mut cluster = Cluster::standalone()?;
        cluster.members[0].set_program(group.program(&Server::Weft.program()?, dir.path())?);
        cluster.start()?;
        let endpoint = cluster.members[0].endpoint();
        Ok(SmallMember { cluster, endpoint, runtime: Runtime::new()?, _group: (group, dir) })
    }

    /// Starts a member whose v3 keys below `large/` exceed its memory. Those below `small/` are many.
    fn with_v3_keys() -> Result<SmallMember> {
        let member = SmallMember::start()?;
        let put = |key: String, bytes: usize| {
            Op::RequestPut(PutRequest { key: key.into(), value: vec![7; bytes].into(), ..Default::default() })
        };
        for number in 0..LARGE_KEYS {
            member.client().txn(txn_of([put(format!("large/{number:03}"), LARGE_BYTES)]))??;
        }
        for first in (0..SMALL_KEYS).step_by(100) {
            let puts = (first..first + 100).map(|number| put(format!("small/{number:05}"), 10));
            member.client().txn(txn_of(puts))??;
        }
        Ok(member)
    }

    fn client(&self) -> Client<'_> {
        Client { endpoint: self.endpoint, runtime: &self.runtime }
    }

    /// Kills the member, and checks that it can load its data and replay its log.
    fn restart(&mut self) -> Result<()> {
        ensure!(self.cluster.members[0].process()?.is_running()?, "the member has run out of memory");
        self.cluster.members[0].kill9()?;
        self.cluster.start()
    }
}

/// The outcome of a request that the member has answered: nothing, or the message of its refusal.
type Answer = Result<(), Refusal>;

#[derive(Debug)]
struct Refusal(String);

impl std::fmt::Display for Refusal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Refusal {}

#[derive(Clone, Copy)]
struct Client<'a> {
    endpoint: MemberEndpoint<'static>,
    runtime: &'a Runtime,
}

impl Client<'_> {
    fn run<T>(self, call: impl AsyncFnOnce(store_client::v3::Client) -> T) -> Result<T> {
        self.runtime.block_on(async {
            let client = long_timeout_client(&self.endpoint)?;
            Ok(tokio::time::timeout(TIMEOUT, call(client)).await?)
        })
    }

    fn txn(self, txn: TxnRequest) -> Result<Answer> {
        let called = self.run(async |client| {
            KvClient::new(client.channel()).max_decoding_message_size(usize::MAX).txn(txn).await
        })?;
        match called {
            Ok(_) => Ok(Ok(())),
            Err(status) if status.code() == Code::ResourceExhausted => {
                Ok(Err(Refusal(status.message().to_owned())))
            }
            Err(status) => Err(status.into()),
        }
    }

    fn json_txn(self, txn: &TxnRequest) -> Result<Answer> {
        let descriptor = method("/etcdserverpb.KV/Txn").context("no descriptor")?.input();
        let body = serde_json::to_string(&DynamicMessage::decode(descriptor, &*txn.encode_to_vec())?)?;
        let reply = self.endpoint.send(&post("/v3/kv/txn", &body))?;
        match reply.status {
            200 => Ok(Ok(())),
            429 => Ok(Err(Refusal(reply.text()))),
            status => Err(anyhow!("status {status}: {}", reply.text())),
        }
    }

    fn keys(self, request: RangeRequest) -> Result<Vec<String>> {
        let found = self.run(async |client| KvClient::new(client.channel()).range(request).await)??;
        Ok(found.get_ref().kvs.iter().map(|kv| String::from_utf8_lossy(&kv.key).into_owned()).collect())
    }

    /// Watches the large keys with their previous values.
    fn watch(self, fragment: bool) -> Result<Streaming<WatchResponse>> {
        let RangeRequest { key, range_end, .. } = below("large");
        let create = WatchCreateRequest { key, range_end, prev_kv: true, fragment, ..Default::default() };
        self.watch_all([create])
    }

    /// Creates watches on one stream.
    fn watch_all<const N: usize>(self, creates: [WatchCreateRequest; N]) -> Result<Streaming<WatchResponse>> {
        let request = |create| WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        self.run(async |client| {
            let requests = stream::iter(creates.map(request)).chain(stream::pending());
            let mut responses = WatchClient::new(client.channel()).watch(requests).await?.into_inner();
            for _ in 0..N {
                ensure!(responses.message().await?.is_some_and(|response| response.created));
            }
            Ok(responses)
        })?
    }
}

fn txn_of(ops: impl IntoIterator<Item = Op>) -> TxnRequest {
    let success = ops.into_iter().map(|op| RequestOp { request: Some(op) }).collect();
    TxnRequest { success, ..TxnRequest::default() }
}

fn below(directory: &str) -> RangeRequest {
    let key = format!("{directory}/").into();
    RangeRequest { key, range_end: format!("{directory}0").into(), ..RangeRequest::default() }
}

fn pick<T: Copy>(rng: &mut Rng, choices: &[T]) -> T {
    choices[rng.index(choices.len())]
}

fn random_range(rng: &mut Rng) -> RangeRequest {
    RangeRequest {
        limit: pick(rng, &[0, 0, 1, 3, 20, 10_000]),
        sort_order: pick(rng, &[0, 1, 2]),
        sort_target: pick(rng, &[0, 0, 1, 2, 3, 3, 4]),
        keys_only: pick(rng, &[false, false, true]),
        // The other clients' puts do not change which keys pass this filter.
        min_create_revision: pick(rng, &[0, 0, 290]),
        revision: pick(rng, &[0, 0, 400]),
        ..below(pick(rng, &["large", "small"]))
    }
}

/// Returns operations that read a random amount of data, from a few bytes to a terabyte.
fn random_reads(rng: &mut Rng) -> Vec<Op> {
    let range = random_range(rng);
    // Sorting all keys takes time, so only a range that takes little is repeated very often.
    let is_quick = range.sort_target == 0 && range.min_create_revision == 0 || range.limit == 0;
    let range = Op::RequestRange(range);
    match rng.below(5) {
        0 if is_quick => vec![range; 127],
        1 if is_quick => vec![Op::RequestTxn(txn_of(vec![range; 60])); 60],
        2 => {
            let prev_kv = pick(rng, &[false, true]);
            let put = |number| PutRequest {
                key: format!("large/{number:03}").into(),
                prev_kv,
                ignore_value: true,
                ..PutRequest::default()
            };
            (0..pick(rng, &[3, 20, 127])).map(|number| Op::RequestPut(put(number))).collect()
        }
        _ => vec![range],
    }
}

/// Sends random transactions, and returns how many were answered and how many were refused.
fn send_random_requests(client: Client<'_>, seed: u64) -> Result<[usize; 2]> {
    let mut rng = Rng::new(seed);
    let mut counts = [0, 0];
    for number in 0..15 {
        let mut ops = random_reads(&mut rng);
        let marker = format!("written/{seed}/{number}");
        let is_write = pick(&mut rng, &[false, true]);
        if is_write {
            ops.push(Op::RequestPut(PutRequest { key: marker.clone().into(), ..PutRequest::default() }));
        }

        let summary = format!("{} operations like {:.400}", ops.len(), format!("{:?}", ops[0]));
        let txn = txn_of(ops);
        let answer = if pick(&mut rng, &[false, true]) { client.json_txn(&txn) } else { client.txn(txn) };
        let answer = answer.with_context(|| summary.clone())?;
        if let Err(Refusal(message)) = &answer {
            ensure!(message.contains(TOO_LARGE) || message.contains("ignore_value"), "{summary}: {message}");
        }

        let is_written = !client.keys(RangeRequest { key: marker.into(), ..Default::default() })?.is_empty();
        ensure!(is_written == (is_write && answer.is_ok()), "{summary}: {answer:?}");
        counts[usize::from(answer.is_err())] += 1;
    }
    Ok(counts)
}

#[test]
#[ignore = "needs root: tests/run"]
fn every_v3_request_is_answered_or_refused_without_effect() -> Result<()> {
    let seed = env_number("WEFT_FAULT_SEED")?.unwrap_or(1);
    let mut member = SmallMember::with_v3_keys()?;
    let client = member.client();
    let last = RangeRequest { limit: 1, sort_order: 2, ..below("large") };
    ensure!(client.keys(last)? == ["large/299"]);

    let counts = thread::scope(|scope| {
        let send = |number| scope.spawn(move || send_random_requests(client, seed * 10 + number));
        let senders: Vec<_> = (0..4).map(send).collect();
        let joined = senders.into_iter().map(|sender| sender.join().map_err(|_| anyhow!("a panic"))?);
        joined.collect::<Result<Vec<_>>>()
    });
    let counts = counts.with_context(|| format!("WEFT_FAULT_SEED={seed}"))?;
    for outcome in 0..2 {
        ensure!(counts.iter().any(|counts| counts[outcome] > 0), "answered and refused: {counts:?}");
    }

    // The check counts what the write itself adds to its response.
    let put = PutRequest { key: "own/".into(), value: vec![7; LARGE_BYTES].into(), ..Default::default() };
    let reads = vec![Op::RequestRange(below("own")); 127];
    let refusal = client.txn(txn_of([Op::RequestPut(put)].into_iter().chain(reads)))?.err();
    ensure!(refusal.is_some_and(|Refusal(message)| message.ends_with("nothing was written")));
    ensure!(client.keys(below("own"))?.is_empty());

    // It also leaves room for concurrent writes, which a read does not need.
    let read = || Op::RequestRange(RangeRequest { limit: 28, ..below("large") });
    client.txn(txn_of([read()]))??;
    let put = PutRequest { key: "own/".into(), ..Default::default() };
    let refusal = client.txn(txn_of([Op::RequestPut(put), read()]))?.err();
    ensure!(refusal.is_some_and(|Refusal(message)| message.ends_with("nothing was written")));

    // The previous values of a delete reach a client only through a watch that accepts fragments.
    let RangeRequest { key, range_end, .. } = below("large");
    let delete = |prev_kv| {
        let delete = DeleteRangeRequest { key: key.clone(), range_end: range_end.clone(), prev_kv };
        client.run(async |client| KvClient::new(client.channel()).delete_range(delete).await)
    };
    let (mut whole, mut fragments) = (client.watch(false)?, client.watch(true)?);
    let refusal = delete(true)?.err().context("the delete with `prev_kv` has succeeded")?;
    ensure!(refusal.message().ends_with("nothing was written"), "{refusal}");
    ensure!(u64::try_from(delete(false)??.get_ref().deleted)? == LARGE_KEYS);

    let last = client.run(async |_| whole.message().await)??.context("the stream has ended")?;
    ensure!(last.canceled && last.events.is_empty() && last.cancel_reason.contains(TOO_LARGE), "{last:?}");
    for number in 0..LARGE_KEYS {
        let part = client.run(async |_| fragments.message().await)??.context("the watch has ended")?;
        let sizes: Vec<_> =
            part.events.iter().map(|event| Some(event.prev_kv.as_ref()?.value.len())).collect();
        ensure!(sizes == [Some(LARGE_BYTES)] && part.fragment == (number + 1 < LARGE_KEYS), "{sizes:?}");
    }
    member.restart()
}

/// The checkpoint and the responses repeat the whole path for each directory, which makes 300 MB here.
#[test]
#[ignore = "needs root: tests/run"]
fn a_deep_v2_tree_takes_memory_only_for_its_names() -> Result<()> {
    let mut member = SmallMember::start()?;
    let endpoint = member.endpoint;
    let key = |number: usize| format!("/deep/{number:03500}{}", "/d".repeat(200));
    for number in 0..400 {
        endpoint.set(&key(number), "v")?;
    }
    let listing = endpoint.get("/v2/keys/deep?recursive=true")?;
    ensure!(listing.status == 503 && listing.text().contains(TOO_LARGE), "status {}", listing.status);
    member.restart()?;
    ensure!(endpoint.value(&key(399), true)? == "v");

    let delete = Request { method: "DELETE", target: "/v2/keys/deep?recursive=true", ..Request::default() };
    ensure!(endpoint.send(&delete)?.status == 200);
    endpoint.set("/after", "v")?;
    member.restart()?;
    ensure!(endpoint.value("/after", true)? == "v");
    ensure!(endpoint.get("/v2/keys/deep")?.status == 404);
    Ok(())
}
