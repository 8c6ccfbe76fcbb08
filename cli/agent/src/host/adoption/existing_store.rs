//! Reads and backs up the store through this host's member, before the host has a certificate from
//! `cli cluster`.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result};
use cli_common::hosts;
use cli_protocol::cluster::{
    adoption::{Daemon, ExistingStore},
    files,
};
use etcd_proto::etcdserverpb::AuthStatusRequest;
use overlay_api::{config::EtcdApi, keys::search};
use store_client::{TlsFiles, UsersRequest, v3::Client};

use crate::host::store;

/// Returns whether the host has an `admin.pem` for this member's cluster.
fn has_admin_certificate(member: &Daemon) -> bool {
    let [certificate, _] = files::certificate("admin");
    let has_same_ca = fs::read_to_string(files::CA).is_ok_and(|ca| member.authorities.contains(&ca));
    has_same_ca && Path::new(&certificate).exists()
}

fn client(member: &Daemon) -> Result<Client> {
    let urls = member.flag("advertise-client-urls").unwrap_or_default().split(',');
    let endpoints = urls.filter(|url| url.starts_with("https://")).map(str::to_owned).collect();
    if has_admin_certificate(member) {
        return store::client_as("admin", endpoints);
    }

    // A peer certificate is always valid for clients, because members connect to each other with it.
    let file = |flag| member.flag(flag).map(PathBuf::from);
    let tls =
        TlsFiles { ca: file("trusted-ca-file"), cert: file("peer-cert-file"), key: file("peer-key-file") };
    store::client_with(tls, endpoints)
}

pub(in crate::host) async fn read(member: &Daemon) -> Result<ExistingStore> {
    let client = client(member)?;
    let state = store::read_with(&client).await?;
    let was_read_as_admin = has_admin_certificate(member);
    if !state.has_quorum || state.network.is_none() {
        return Ok(ExistingStore { state, was_read_as_admin, ..ExistingStore::default() });
    }

    let network = search::find(&client, hosts::NETWORK_PREFIX, EtcdApi::Auto).await?;
    let leases = network.keys.leases(&network.prefix).await?.leases;
    let leases = leases.iter().map(|lease| (lease.subnet, lease.value.public_ip)).collect();

    let v3 = client.auth_status(AuthStatusRequest {}).await.context("the status of authentication")?;
    // This request fails if the member does not serve the v2 API.
    let v2 = client.v2().v2_users(&["enable"], UsersRequest::Get).await;
    let has_authentication = v3.enabled || v2.is_ok_and(|status| status["enabled"] == true);
    Ok(ExistingStore { state, leases, has_authentication, was_read_as_admin })
}

/// Saves a backup that stays on this host, and returns its path.
pub(in crate::host) async fn back_up(member: &Daemon) -> Result<PathBuf> {
    store::keep_backup_with(&client(member)?).await
}
