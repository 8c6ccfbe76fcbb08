//! Reads the members' tables of clients for `cli cluster`, with the host's `admin.pem`.

use std::collections::BTreeMap;

use anyhow::Result;
use cli_common::{known_clients::MemberTable, member::first_responder};
use etcd_proto::etcdserverpb::{Member, MemberListRequest};
use futures_util::future::join_all;

use super::store::client_as;

/// Returns each member's table by the member's id. This needs no quorum.
pub(super) async fn read(endpoints: Vec<String>) -> Result<BTreeMap<u64, MemberTable>> {
    let (store, _) = first_responder(&client_as("admin", endpoints)?, true).await?;
    let members = store.member_list(MemberListRequest { linearizable: false }).await?.members;

    let read = async |member: &Member| {
        // A member does not show its table on a plaintext port.
        let url = member.client_ur_ls.iter().find(|url| url.starts_with("https://"))?;
        Some((member.id, MemberTable::read(store.v2(), url).await))
    };
    Ok(join_all(members.iter().map(read)).await.into_iter().flatten().collect())
}
