//! Tests the `RangeStream` RPC and other large transfers. A large range must arrive in chunks of a single
//! revision, without being buffered by the member.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use store_client::v3::proto::etcdserverpb::kv_client::KvClient;
use store_client::v3::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use store_client::v3::proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, RangeStreamResponse,
};
use store_client::v3::{Client, Code};
use tonic::{Status, Streaming};
use weft_tests::cluster::Cluster;
use weft_tests::h2::{DATA, H2, RST_STREAM};
use weft_tests::wait::TIMEOUT;

use crate::neighbours::hold_request_memory;
use crate::v3_streams::long_timeout_client;

const VALUE_BYTES: usize = 100 << 10;
/// Enough keys to exceed the windows and buffers between member and client many times over.
const MANY_KEYS: usize = 400;

fn run<T>(test: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::runtime::Runtime::new()?.block_on(async { tokio::time::timeout(TIMEOUT, test).await? })
}

fn start_single_member() -> Result<(Cluster<'static>, Client)> {
    let mut cluster = Cluster::standalone()?;
    cluster.start()?;
    let client = long_timeout_client(&cluster.members[0].endpoint())?;
    Ok((cluster, client))
}

/// Writes `keys` keys in the range that [`list`] requests. Returns the resulting revision.
async fn fill(client: &Client, keys: usize) -> Result<i64> {
    let mut header = None;
    for n in 0..keys {
        let key = format!("k/{n:03}").into();
        let value = vec![b'v'; VALUE_BYTES].into();
        header = client.put(PutRequest { key, value, ..PutRequest::default() }).await?.header;
    }
    Ok(header.context("no header")?.revision)
}

fn list() -> RangeRequest {
    RangeRequest { key: "k/".into(), range_end: "k0".into(), ..RangeRequest::default() }
}

/// Returns the request of [`list`] as a gRPC message.
fn framed_list() -> Result<Vec<u8>> {
    crate::neighbours::framed(&list())
}

async fn open(client: &Client, request: RangeRequest) -> Result<Streaming<RangeStreamResponse>, Status> {
    Ok(KvClient::new(client.channel()).range_stream(request).await?.into_inner())
}

/// Merges the remaining chunks, as etcd's client does.
async fn merge(mut chunks: Streaming<RangeStreamResponse>) -> Result<RangeResponse, Status> {
    let mut merged = RangeResponse::default();
    while let Some(chunk) = chunks.message().await? {
        assert_eq!(
            (merged.header, merged.count, merged.more),
            (None, 0, false),
            "only the last chunk may set `header`, `count` and `more`"
        );
        let mut chunk = chunk.range_response.unwrap_or_default();
        merged.kvs.append(&mut chunk.kvs);
        merged = RangeResponse { kvs: merged.kvs, ..chunk };
    }
    Ok(merged)
}

#[test]
fn merged_chunks_equal_the_range_response() -> Result<()> {
    let (_cluster, client) = start_single_member()?;
    run(async {
        let revision = fill(&client, 10).await?;
        for request in [
            list(),
            RangeRequest { limit: 7, sort_order: SortOrder::Ascend.into(), ..list() },
            RangeRequest { revision: revision - 2, keys_only: true, serializable: true, ..list() },
            RangeRequest { count_only: true, ..list() },
            RangeRequest { key: "missing".into(), ..RangeRequest::default() },
        ] {
            let merged = merge(open(&client, request.clone()).await?).await?;
            ensure!(merged == client.range(request.clone()).await?, "{request:?}");
        }
        for (request, code, expected_error) in [
            (RangeRequest::default(), Code::InvalidArgument, "key is not provided"),
            (RangeRequest { revision: revision + 1, ..list() }, Code::OutOfRange, "future revision"),
            (
                RangeRequest { sort_order: SortOrder::Descend.into(), ..list() },
                Code::Unimplemented,
                "sort orders",
            ),
            (
                RangeRequest { sort_target: SortTarget::Mod.into(), ..list() },
                Code::Unimplemented,
                "sort orders",
            ),
            (RangeRequest { min_mod_revision: 1, ..list() }, Code::Unimplemented, "revision filters"),
        ] {
            let refused = merge(open(&client, request).await?).await.err().context(expected_error)?;
            ensure!(refused.code() == code && refused.message().ends_with(expected_error), "{refused}");
        }
        Ok(())
    })
}

#[test]
fn a_stream_stays_at_its_revision_until_that_is_compacted() -> Result<()> {
    let (cluster, client) = start_single_member()?;
    // Use a separate connection, because an unread stream would use up the window of a shared one.
    let reader = long_timeout_client(&cluster.members[0].endpoint())?;
    run(async {
        let revision = fill(&client, MANY_KEYS).await?;
        let mut early = open(&reader, list()).await?;
        let first = early.message().await?.and_then(|chunk| chunk.range_response).context("no chunk")?;

        let RangeRequest { key, range_end, .. } = list();
        client.delete_range(DeleteRangeRequest { key, range_end, prev_kv: false }).await?;
        let rest = merge(early).await?;
        ensure!(first.kvs.len() + rest.kvs.len() == MANY_KEYS && rest.count == i64::try_from(MANY_KEYS)?);
        ensure!(rest.header.context("no header")?.revision == revision);

        // Open this stream only now, because the member soon closes a stream that is not read.
        let mut late = open(&reader, RangeRequest { revision, ..list() }).await?;
        late.message().await?;
        client.compact(CompactionRequest { revision: revision + 1, physical: false }).await?;
        let ended = merge(late)
            .await
            .err()
            .context("the member read the whole range before the client requested the chunks")?;
        ensure!(
            ended.code() == Code::OutOfRange && ended.message().ends_with("has been compacted"),
            "{ended}"
        );
        Ok(())
    })
}

#[test]
#[ignore = "slow: tests/run"]
fn clients_that_do_not_read_cost_little_memory_and_lose_their_streams() -> Result<()> {
    let (mut cluster, client) = start_single_member()?;
    run(fill(&client, MANY_KEYS))?;
    let member = &mut cluster.members[0];
    let before_kib = member.process()?.resident_kib()?;
    let request = framed_list()?;
    let mut connection = H2::open(member.endpoint().address, 1)?;
    for _ in 0..4 {
        let stream = connection.call("/etcdserverpb.KV/RangeStream", &request)?;
        connection.wait(TIMEOUT, |frame| frame.is(DATA, stream))?;
    }
    let grown_kib = member.process()?.resident_kib()?.saturating_sub(before_kib);
    let list_kib = u64::try_from(MANY_KEYS * VALUE_BYTES / 1024)?;
    ensure!(grown_kib < list_kib / 2, "four streams of {list_kib} KiB each take {grown_kib} KiB");
    connection.wait(TIMEOUT, |frame| frame.kind == RST_STREAM)?;
    Ok(())
}

/// Reads one frame every 100 ms until the member exits. That is fast enough not to be disconnected, but too
/// slow for 50 MB to arrive within [`TIMEOUT`].
fn read_slowly(mut connection: H2, stream: u32) -> Result<()> {
    loop {
        std::thread::sleep(Duration::from_millis(100));
        [0, stream].into_iter().try_for_each(|stream| connection.send_window_update(stream, 16 << 10))?;
        connection.wait(TIMEOUT, |frame| frame.is(DATA, stream))?;
    }
}

#[test]
fn slowly_read_large_range_does_not_block_another() -> Result<()> {
    let (cluster, client) = start_single_member()?;
    run(async {
        // This exceeds the memory budget for responses, which only one response at a time may do.
        let revision = fill(&client, 500).await?;
        let mut stalled = H2::open(cluster.members[0].endpoint().address, 65_535)?;
        let stream = stalled.call("/etcdserverpb.KV/Range", &framed_list()?)?;
        stalled.wait(TIMEOUT, |frame| frame.is(DATA, stream))?;
        std::thread::spawn(move || read_slowly(stalled, stream));
        let whole = client.range(list()).await?;
        ensure!(whole.header.is_some_and(|header| header.revision == revision && header.member_id != 0));
        ensure!((whole.count, whole.kvs.len(), whole.more) == (500, 500, false));
        ensure!(whole == merge(open(&client, list()).await?).await?);
        Ok(())
    })
}

#[test]
fn a_large_write_waits_for_memory_and_holds_up_no_small_one() -> Result<()> {
    let (mut cluster, client) = start_single_member()?;
    let put = |bytes| {
        client.put(PutRequest { key: "k".into(), value: vec![0; bytes].into(), ..PutRequest::default() })
    };
    let greedy = hold_request_memory(&mut cluster.members[0])?;
    run(async {
        let mut large = std::pin::pin!(put(1 << 20));
        tokio::select! {
            early = &mut large => anyhow::bail!("the large write did not wait: {early:?}"),
            small = async { for _ in 0..20 { put(10).await?; } anyhow::Ok(()) } => small?,
        }
        drop(greedy);
        Ok(large.await.map(drop)?)
    })
}
