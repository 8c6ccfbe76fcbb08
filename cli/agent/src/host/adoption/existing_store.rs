//! Accesses the store or etcd through this host's member, while the host has no certificate from
//! `cli cluster`.

use std::{
    fs,
    net::IpAddr,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result};
use cli_common::{hosts, member::roster_at};
use cli_protocol::cluster::{
    adoption::{Daemon, ExistingStore},
    files,
    store_wire::Enforcement,
};
use etcd_proto::etcdserverpb::{AuthStatusRequest, DeleteRangeRequest};
use overlay_api::{config::EtcdApi, keys::search};
use store_client::{
    ClientError, TlsFiles, UsersRequest,
    v3::{Client, Code},
};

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

pub(in crate::host) async fn read(member: &Daemon, prefix: &str) -> Result<ExistingStore> {
    let client = client(member)?;
    let mut state = store::read_with(&client, Some(prefix)).await?;
    if member.is_foreign && admits_strangers(member, &client).await {
        for member in &mut state.members {
            (member.enforces, member.ignores_client_ca) = (Enforcement::Nothing, true);
        }
    }

    let was_read_as_admin = has_admin_certificate(member);
    if !state.has_quorum || state.network.is_none() {
        return Ok(ExistingStore { state, was_read_as_admin, ..ExistingStore::default() });
    }

    let network = search::find(&client, prefix, EtcdApi::Auto).await?;
    let leases = network.keys.leases(&network.prefix).await?.leases;
    let leases = leases.iter().map(|lease| (lease.subnet, lease.value.public_ip)).collect();

    let has_v3_users = match client.auth_status(AuthStatusRequest {}).await {
        Ok(status) => status.enabled,
        // etcd before 3.5 does not tell. If it has users, the reads above were those of a privileged one.
        Err(ClientError::Rpc { code: Code::Unimplemented, .. }) => false,
        Err(error) => return Err(error).context("the status of authentication"),
    };
    // This request fails if the member does not serve the v2 API.
    let v2 = client.v2().v2_users(&["enable"], UsersRequest::Get).await;
    let has_authentication = has_v3_users || v2.is_ok_and(|status| status["enabled"] == true);
    Ok(ExistingStore { state, leases, has_authentication, was_read_as_admin })
}

/// Returns whether etcd serves clients without a certificate, as it does before 3.4 despite its client CA.
async fn admits_strangers(member: &Daemon, client: &Client) -> bool {
    let tls = TlsFiles { ca: member.flag("trusted-ca-file").map(PathBuf::from), ..TlsFiles::default() };
    let urls = client.endpoints();
    let (Ok(stranger), Some(url)) = (store::client_with(tls, urls.clone()), urls.first()) else {
        return false;
    };
    roster_at(&stranger, url, true).await.is_ok()
}

/// Deletes the keys of `cli cluster`, and the subnet leases of these addresses.
pub(in crate::host) async fn release(member: &Daemon, prefix: &str, addresses: &[IpAddr]) -> Result<()> {
    let client = client(member)?;
    for address in addresses {
        store::delete_leases(&client, prefix, *address, &[]).await?;
    }
    for (key, range_end) in [("/weft/backup", ""), ("/weft/backup/", "/weft/backup0"), (hosts::KEY, "")] {
        let (key, range_end) = (key.into(), range_end.into());
        client.delete_range(DeleteRangeRequest { key, range_end, ..DeleteRangeRequest::default() }).await?;
    }
    Ok(())
}

/// Saves a backup that stays on this host, and returns its path.
pub(in crate::host) async fn back_up(member: &Daemon) -> Result<PathBuf> {
    store::keep_backup_with(&client(member)?).await
}
