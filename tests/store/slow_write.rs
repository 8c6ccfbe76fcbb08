//! Tests lease renewals beside a write that takes long to apply. The tests compare only the order of
//! responses, and make the write larger until it lasts long enough on this machine.

use anyhow::{Context, Result, ensure};
use futures_util::stream;
use serde_json::json;
use store_client::v3::Client;
use store_client::v3::proto::authpb::Permission;
use store_client::v3::proto::authpb::permission::Type;
use store_client::v3::proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use store_client::v3::proto::etcdserverpb::lease_client::LeaseClient;
use store_client::v3::proto::etcdserverpb::request_op::Request as TxnOp;
use store_client::v3::proto::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest,
    AuthUserGrantRoleRequest, Compare, LeaseGrantRequest, LeaseKeepAliveRequest, PutRequest, RangeRequest,
    RequestOp, TxnRequest,
};
use store_client::{Config, UsersRequest};
use tokio::sync::mpsc;
use weft_tests::cluster::Cluster;
use weft_tests::wait::TIMEOUT;

use crate::access::basic_login;

const LIVE: i64 = 1;
const ENDED: i64 = 2;
const TTL_S: i64 = 1000;
const OPS_PER_TXN: usize = 128;
/// How many renewals in a row must complete while an earlier request waits for the write. One or two could do
/// so just after the write.
const OVERTAKERS: usize = 10;
const PASSWORD: &str = "secret";

/// The API that has authentication enabled.
#[derive(Clone, Copy)]
enum Protected {
    Neither,
    V2,
    V3,
}

async fn enable_v2_auth(client: &Client) -> Result<()> {
    // The v3 API would be closed without a key.
    client.put(PutRequest { key: "app/done".into(), ..PutRequest::default() }).await?;
    for name in ["root", "app"] {
        let user = UsersRequest::Put(json!({ "user": name, "password": PASSWORD }));
        client.v2().v2_users(&["users", name], user).await?;
    }
    client.v2().v2_users(&["enable"], UsersRequest::Put(json!(null))).await?;
    Ok(())
}

/// The user `app` may read and write the keys below `app/` and `locks/`.
async fn enable_v3_auth(client: &Client) -> Result<()> {
    for name in ["root", "app"].map(str::to_owned) {
        let user =
            AuthUserAddRequest { name: name.clone(), password: PASSWORD.to_owned(), ..Default::default() };
        client.user_add(user).await?;
        client.role_add(AuthRoleAddRequest { name: name.clone() }).await?;
        client.user_grant_role(AuthUserGrantRoleRequest { user: name.clone(), role: name }).await?;
    }
    for (key, end) in [("app/", "app0"), ("locks/", "locks0")] {
        let perm = Permission { perm_type: Type::Readwrite as i32, key: key.into(), range_end: end.into() };
        let grant = AuthRoleGrantPermissionRequest { name: "app".to_owned(), perm: Some(perm) };
        client.role_grant_permission(grant).await?;
    }
    client.auth_enable(AuthEnableRequest {}).await?;
    Ok(())
}

fn put(key: String, lease: i64) -> RequestOp {
    let put = PutRequest { key: key.into(), lease, ..PutRequest::default() };
    RequestOp { request: Some(TxnOp::RequestPut(put)) }
}

/// Sends writes that compare the values of ever more keys.
async fn write_ever_more_slowly(client: &Client) -> Result<()> {
    let compare = Compare {
        target: CompareTarget::Value as i32,
        key: "app/data/".into(),
        range_end: "app/data0".into(),
        target_union: Some(TargetUnion::Value("".into())),
        ..Compare::default()
    };
    let mut batches = 0..4;
    loop {
        for batch in batches.clone() {
            let success = (0..OPS_PER_TXN).map(|n| put(format!("app/data/{batch}-{n}"), 0)).collect();
            client.txn(TxnRequest { success, ..TxnRequest::default() }).await?;
        }
        batches = batches.end..2 * batches.end;

        let compare = vec![compare.clone(); OPS_PER_TXN];
        let success = vec![put("app/done".to_owned(), LIVE)];
        client.txn(TxnRequest { compare, success, failure: Vec::new() }).await?;
    }
}

async fn keep_reading(client: &Client) -> Result<()> {
    loop {
        client
            .range(RangeRequest { key: "app/lock".into(), serializable: true, ..Default::default() })
            .await?;
    }
}

/// Returns once renewals of the live lease have overtaken one of the ended lease, which goes through the log.
async fn overtake_an_ended_lease(client: &Client, protected: Protected) -> Result<()> {
    let (sender, mut receiver) = mpsc::unbounded_channel();
    let send = |id| sender.send(LeaseKeepAliveRequest { id });
    send(ENDED)?;
    let mut requests = tonic::Request::new(stream::poll_fn(move |cx| receiver.poll_recv(cx)));
    if matches!(protected, Protected::V2) {
        requests.metadata_mut().insert("authorization", basic_login(&format!("app:{PASSWORD}")).parse()?);
    }
    let mut responses = LeaseClient::new(client.channel()).lease_keep_alive(requests).await?.into_inner();

    let mut overtakers = 0;
    send(LIVE)?;
    while overtakers < OVERTAKERS {
        let response = responses.message().await?.context("the stream has ended")?;
        let is_live = response.id == LIVE;
        ensure!(response.ttl == if is_live { TTL_S } else { 0 }, "{response:?}");
        overtakers = if is_live { overtakers + 1 } else { 0 };
        send(response.id)?;
    }
    Ok(())
}

/// All requests share one connection, as those of etcd's Go client do.
fn assert_renewals_go_on(protected: Protected, flags: &[&str]) -> Result<()> {
    let mut cluster = Cluster::standalone()?;
    for flag in flags {
        cluster.members[0].push_flag(flag);
    }
    cluster.start()?;
    let endpoints = vec![format!("http://{}", cluster.members[0].endpoint().address)];
    let mut config =
        Config { endpoints, dial_timeout: TIMEOUT, request_timeout: Some(TIMEOUT), ..Config::default() };

    let test = async {
        match protected {
            Protected::Neither => {}
            Protected::V2 => enable_v2_auth(&Client::new(config.clone())?).await?,
            Protected::V3 => enable_v3_auth(&Client::new(config.clone())?).await?,
        }
        if !matches!(protected, Protected::Neither) {
            config.username = Some("app".to_owned());
            config.password = Some(PASSWORD.to_owned());
        }
        let client = Client::new(config)?;
        client.lease_grant(LeaseGrantRequest { id: LIVE, ttl: TTL_S }).await?;
        // The user may not write the whole range between these keys.
        let keys = (0..20).map(|number| format!("locks/{number}")).chain(["app/lock".to_owned()]);
        let success = keys.map(|key| put(key, LIVE)).collect();
        client.txn(TxnRequest { success, ..TxnRequest::default() }).await?;

        tokio::select! {
            result = overtake_an_ended_lease(&client, protected) => result,
            result = write_ever_more_slowly(&client) => result.context("no renewal has overtaken a write"),
            result = keep_reading(&client) => result,
        }
    };
    tokio::runtime::Runtime::new()?.block_on(async { tokio::time::timeout(TIMEOUT, Box::pin(test)).await? })
}

#[test]
fn renewals_go_on_beside_a_slow_write() -> Result<()> {
    assert_renewals_go_on(Protected::Neither, &[])
}

#[test]
fn renewals_of_a_user_go_on_beside_a_slow_write() -> Result<()> {
    assert_renewals_go_on(Protected::V3, &["--bcrypt-cost=4"])
}

#[test]
fn renewals_of_a_v2_user_go_on_beside_a_slow_write() -> Result<()> {
    assert_renewals_go_on(Protected::V2, &["--bcrypt-cost=4"])
}

#[test]
fn renewals_go_on_beside_a_slow_write_with_lease_checkpoints() -> Result<()> {
    assert_renewals_go_on(Protected::Neither, &["--experimental-enable-lease-checkpoint"])
}
