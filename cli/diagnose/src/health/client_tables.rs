//! Reads the members' tables of clients for `cli health`. A table can have megabytes, so the whole ones are
//! read only if there may be something to report.

use cli_common::{
    connect::{self, StoreArgs},
    exposure::Users,
    hosts::Roster,
    known_clients::MemberTable,
};
use futures_util::future::join_all;
use pki::identity::CertificateIdentity;
use store_client::Client;

use super::member::{MemberCheck, MemberHealth};

/// Fills in [`MemberCheck::clients`]. `roster` is that of a managed cluster.
pub(super) async fn read(
    args: &StoreArgs,
    client: &Client,
    checks: &mut [MemberCheck],
    roster: Option<&Roster>,
) {
    // A member would refuse the request, and log it as a misuse of the certificate.
    if has_worker_certificate(args) {
        return;
    }

    read_each(checks, async |url: &str| MemberTable::read_refused(client, url).await).await;

    let tables = || checks.iter().filter_map(|check| check.clients.contents());
    let has_refusals = tables().any(|table| !table.clients.is_empty());
    let has_plaintext = tables().any(|table| !table.plaintext_urls.is_empty());
    let is_exposed = checks.iter().any(|check| check.ignores_client_ca)
        || roster.is_some_and(|roster| has_plaintext || !roster.shared_keys.is_empty());
    if has_refusals || is_exposed {
        read_each(checks, async |url: &str| MemberTable::read(client, url).await).await;
    }
}

/// Returns the clients in the tables that [`read`] has filled in.
pub(super) fn users(checks: &[MemberCheck]) -> Users {
    let tables: Vec<_> = checks.iter().map(|check| (check.name(), check.clients.clone())).collect();
    Users::new(&tables)
}

async fn read_each(checks: &mut [MemberCheck], read: impl AsyncFn(&str) -> MemberTable) {
    let read_one = async |check: &mut MemberCheck| {
        if let MemberHealth::Healthy(url) | MemberHealth::Unhealthy(url) = &check.status {
            check.clients = read(url).await;
        }
    };
    join_all(checks.iter_mut().map(read_one)).await;
}

fn has_worker_certificate(args: &StoreArgs) -> bool {
    let file = connect::settings_from_environment(args).ok().and_then(|config| config.tls.cert);
    let pem = file.and_then(|file| std::fs::read(file).ok()).unwrap_or_default();
    CertificateIdentity::from_pem(&pem).is_ok_and(|identity| identity.host.is_some_and(|host| host.is_node))
}
