//! Tests the v3 API's lease keep-alive and election streams, using gRPC as etcd's Go client does.

use std::future::ready;

use anyhow::{Context, Result, ensure};
use futures_util::stream::{self, StreamExt, TryStreamExt};
use store_client::Config;
use store_client::v3::Client;
use store_client::v3::proto::etcdserverpb::lease_client::LeaseClient;
use store_client::v3::proto::etcdserverpb::watch_client::WatchClient;
use store_client::v3::proto::etcdserverpb::watch_request::RequestUnion;
use store_client::v3::proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest, PutRequest,
    WatchCreateRequest, WatchRequest,
};
use store_client::v3::proto::health::HealthCheckRequest;
use store_client::v3::proto::health::health_check_response::ServingStatus;
use store_client::v3::proto::health::health_client::HealthClient;
use store_client::v3::proto::v3electionpb::election_client::ElectionClient;
use store_client::v3::proto::v3electionpb::{CampaignRequest, LeaderRequest, ProclaimRequest};
use tonic::Request;
use weft_tests::cluster::{Cluster, Server};
use weft_tests::v2::MemberEndpoint;
use weft_tests::wait::{TIMEOUT, wait_for};

const TTL_S: i64 = 1000;

/// Creates a client with its own connection, and with timeouts that are long enough for a stalled member.
pub(crate) fn long_timeout_client(member: &MemberEndpoint<'_>) -> Result<Client> {
    let endpoints = vec![format!("http://{}", member.address)];
    let config =
        Config { endpoints, dial_timeout: TIMEOUT, request_timeout: Some(TIMEOUT), ..Config::default() };
    Ok(Client::new(config)?)
}

/// Creates a client for the first member.
fn client(cluster: &Cluster<'_>) -> Result<Client> {
    long_timeout_client(&cluster.members[0].endpoint())
}

fn run(test: impl Future<Output = Result<()>>) -> Result<()> {
    tokio::runtime::Runtime::new()?.block_on(async { tokio::time::timeout(TIMEOUT, test).await? })
}

/// The renewals arrive much faster than they could be processed one at a time.
#[test]
fn thousands_of_leases_are_kept_on_one_stream_beside_a_watch() -> Result<()> {
    // The IDs are as long as those that etcd generates.
    let ids = || (1..=3000).map(|n| n | 1 << 62);
    let mut cluster = Cluster::standalone()?;
    cluster.start()?;
    let client = client(&cluster)?;
    run(async {
        let grant = |id| client.lease_grant(LeaseGrantRequest { id, ttl: TTL_S });
        stream::iter(ids()).map(grant).buffer_unordered(64).try_for_each(|_| ready(Ok(()))).await?;

        // The watch and the renewals share one connection.
        let create = WatchCreateRequest { key: "k".into(), ..WatchCreateRequest::default() };
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let watch = stream::iter([create]).chain(stream::pending());
        let mut events = WatchClient::new(client.channel()).watch(watch).await?.into_inner();
        ensure!(events.message().await?.context("no watch")?.created);
        let renewals = stream::iter(ids().chain(ids())).then(|id| async move {
            // Yield, so that each renewal gets its own frame.
            tokio::task::yield_now().await;
            LeaseKeepAliveRequest { id }
        });
        let mut answers = LeaseClient::new(client.channel()).lease_keep_alive(renewals).await?.into_inner();
        for id in ids().chain(ids()) {
            let answer = answers.message().await?.context("the stream ended")?;
            ensure!((answer.id, answer.ttl) == (id, TTL_S), "{answer:?} instead of {id}");
        }
        ensure!(answers.message().await?.is_none());

        client.put(PutRequest { key: "k".into(), ..PutRequest::default() }).await?;
        let events = events.message().await?.context("the watch ended")?;
        ensure!(events.events.len() == 1, "{events:?}");
        Ok(())
    })
}

/// Closing the keep-alive stream lets the client switch to another member before its lease expires.
#[test]
#[ignore = "needs etcd: tests/run"]
fn a_stream_of_renewals_that_needs_a_leader_ends_without_one() -> Result<()> {
    for server in [Server::Debian, Server::Weft] {
        let mut cluster = Cluster::on_loopback(server, 3)?;
        cluster.start()?;
        let client = client(&cluster)?;
        run(async {
            let id = client.lease_grant(LeaseGrantRequest { id: 0, ttl: TTL_S }).await?.id;
            let renewals = stream::iter([LeaseKeepAliveRequest { id }]).chain(stream::pending());
            let mut renewals = Request::new(renewals);
            renewals.metadata_mut().insert("hasleader", "true".parse()?);
            let mut answers =
                LeaseClient::new(client.channel()).lease_keep_alive(renewals).await?.into_inner();
            ensure!(answers.message().await?.context("no answer")?.ttl == TTL_S);
            cluster.members[1].kill9()?;
            cluster.members[2].kill9()?;
            let ended = answers.message().await.err().context("the stream is still open")?;
            ensure!(ended.message() == "etcdserver: no leader", "{server:?}: {ended}");
            let health = HealthClient::new(client.channel()).check(HealthCheckRequest::default()).await?;
            ensure!(health.get_ref().status() == ServingStatus::Serving, "{server:?}: {health:?}");
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn election_observer_receives_every_proclamation() -> Result<()> {
    let mut cluster = Cluster::standalone()?;
    cluster.start()?;
    let client = client(&cluster)?;
    run(async {
        let election = ElectionClient::new(client.channel());
        let observe = LeaderRequest { name: "e".into() };
        let mut observed = election.clone().observe(observe).await?.into_inner();
        // The second candidate becomes the leader once the first candidate's lease is revoked.
        for name in ["first", "second"] {
            let lease = client.lease_grant(LeaseGrantRequest { id: 0, ttl: TTL_S }).await?.id;
            let campaign = CampaignRequest { name: "e".into(), lease, value: name.into() };
            let leader = election.clone().campaign(campaign).await?.into_inner().leader;
            let first = observed.message().await?.and_then(|observed| observed.kv).context("no leader")?;
            ensure!(first.value == name, "{first:?}");

            let proclaim = |n: usize| {
                let mut election = election.clone();
                let leader = leader.clone();
                async move {
                    let request = ProclaimRequest { leader, value: n.to_string().into() };
                    let header = election.proclaim(request).await?.into_inner().header;
                    anyhow::Ok(header.context("no header")?.revision)
                }
            };
            let proclamations = stream::iter(0..300).map(proclaim).buffer_unordered(16);
            let mut revisions: Vec<i64> = proclamations.try_collect().await?;
            revisions.sort_unstable();
            for revision in revisions {
                let kv =
                    observed.message().await?.and_then(|observed| observed.kv).context("the stream ended")?;
                ensure!(kv.mod_revision == revision, "{kv:?} instead of revision {revision}");
            }
            client.lease_revoke(LeaseRevokeRequest { id: lease }).await?;
        }
        Ok(())
    })
}

/// The response to a revocation must carry the revision that deleted the lease's key. etcd's linearizability
/// check compares these revisions, and a watch from the next revision must miss nothing.
#[test]
fn a_revoked_lease_names_the_revision_that_has_deleted_its_key() -> Result<()> {
    let mut cluster = Cluster::standalone()?;
    cluster.start()?;
    let client = client(&cluster)?;
    run(async {
        let mut leases = LeaseClient::new(client.channel());
        let put = |key: &'static str, lease| {
            client.put(PutRequest { key: key.into(), lease, ..PutRequest::default() })
        };
        for _ in 0..20 {
            let id = leases.lease_grant(LeaseGrantRequest { ttl: TTL_S, id: 0 }).await?.into_inner().id;
            let before = put("held", id).await?.header.context("a header")?.revision;
            let others = futures_util::future::try_join_all((0..5).map(|_| put("other", 0)));
            let (revoked, others) = tokio::join!(leases.lease_revoke(LeaseRevokeRequest { id }), others);
            let headers = others?.into_iter().map(|put| put.header).chain([revoked?.into_inner().header]);
            let mut revisions: Vec<i64> = headers.flatten().map(|header| header.revision).collect();
            revisions.sort_unstable();
            ensure!(revisions.iter().copied().eq(before + 1..=before + 6), "{revisions:?} after {before}");
        }
        Ok(())
    })
}

#[test]
fn a_lease_with_checkpoints_keeps_its_time_when_all_members_restart() -> Result<()> {
    const LONG_TTL_S: i64 = 3600;
    let mut cluster = Cluster::standalone()?;
    cluster.members[0].push_flag("--experimental-enable-lease-checkpoint");
    cluster.start()?;
    let runtime = tokio::runtime::Runtime::new()?;
    let grant = LeaseGrantRequest { id: 1, ttl: LONG_TTL_S };
    runtime.block_on(async { anyhow::Ok(client(&cluster)?.lease_grant(grant).await?) })?;
    let left_s = |cluster: &Cluster<'_>| {
        runtime.block_on(async {
            let mut leases = LeaseClient::new(client(cluster)?.channel());
            anyhow::Ok(
                leases
                    .lease_time_to_live(LeaseTimeToLiveRequest { id: 1, keys: false })
                    .await?
                    .into_inner()
                    .ttl,
            )
        })
    };
    let applied = |cluster: &Cluster<'_>| -> Result<u64> {
        let reply = cluster.members[0].endpoint().get("/v2/keys/")?;
        Ok(reply.header("X-Raft-Index").context("X-Raft-Index")?.parse()?)
    };
    let entry_after = |cluster: &Cluster<'_>, index| {
        wait_for("an entry", TIMEOUT, || {
            Some(applied(cluster)?).filter(|now| *now > index).context("none yet")
        })
    };
    let ttl_before_s = wait_for("some time to pass", TIMEOUT, || {
        Some(left_s(&cluster)?).filter(|left_s| *left_s < LONG_TTL_S - 3).context("not yet")
    })?;
    // Only lease checkpoints are proposed after this write, so the next entry is a lease checkpoint from a
    // later time.
    cluster.members[0].endpoint().set("/passed", "")?;
    let index = entry_after(&cluster, applied(&cluster)?)?;
    // After a clean stop, no lease checkpoint is replayed from the log.
    cluster.members[0].process()?.terminate(TIMEOUT)?;
    cluster.start()?;
    // Wait for three entries: the first of the new term, the member's URLs, and the leases' new deadlines.
    entry_after(&cluster, index + 2)?;
    let ttl_after_s = left_s(&cluster)?;
    ensure!(
        (1..=ttl_before_s).contains(&ttl_after_s),
        "{ttl_after_s} s are left after the restart, but {ttl_before_s} s were left before it"
    );
    Ok(())
}
