//! `cli pki revoke`: creates or extends a certificate revocation list (CRL), so that the store rejects the
//! revoked certificates. It refuses to revoke one that a known client of the store uses.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, bail};
use cli_common::connect::{self, StoreArgs};
use cli_common::known_clients::{KnownClient, MemberTable, current_clients, doubts, seen_clients};
use cli_common::output::name;
use cli_common::runtime::with_runtime;
use cli_common::section::english_list;
use futures_util::future::join_all;
use pki::disk::{self, Access, File};
use pki::identity::{CertificateIdentity, Revocation};
use pki::inspect::{self, Item};
use pki::issue::Authority;
use store_client::Member;
use time::OffsetDateTime;

use super::signer::read_pem;
use super::{print, print_stderr};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  cli pki revoke --ca ssl/ca.pem --ca-key ssl/ca-key.pem --out crl.pem overlay.pem

On every member, copy the CRL to the path in ETCD_CLIENT_CRL_FILE. New connections are then checked against \
it.

If it finds the store, through the WEFT_ variables, a weft.hosts or a daemon on this host, the command \
refuses to revoke a certificate that a known client uses.")]
pub(crate) struct RevokeArgs {
    /// Certificates to revoke, in PEM format
    #[arg(required = true, value_name = "CERTIFICATE")]
    certificates: Vec<PathBuf>,
    /// Certificate of the issuing CA
    #[arg(long, value_name = "FILE", default_value = "ca.pem")]
    ca: PathBuf,
    /// Private key of the CA
    #[arg(long, value_name = "FILE", default_value = "ca-key.pem")]
    ca_key: PathBuf,
    /// CRL file to write. If it exists, the certificates are added to it
    #[arg(long, value_name = "FILE", default_value = "crl.pem")]
    out: PathBuf,
    /// Revoke the certificates even if clients of the store use them
    #[arg(long, value_name = "CHECK", value_parser = ["clients"])]
    ignore: Option<String>,
}

pub(super) fn run(args: &RevokeArgs) -> anyhow::Result<ExitCode> {
    let now = OffsetDateTime::now_utc();
    let [(ca, ca_pem), (key, key_pem)] =
        [read_pem(&args.ca).context("--ca")?, read_pem(&args.ca_key).context("--ca-key")?];
    let authority = Authority::new(&ca, &ca_pem, &key, &key_pem, now)?;
    let certificates = args.certificates.iter().map(|file| read_pem(file)).collect::<Result<Vec<_>, _>>()?;
    let certificates: Vec<_> = certificates.iter().map(|(file, pem)| (&**file, &**pem)).collect();
    let existing_crl = if args.out.exists() { Some(read_pem(&args.out)?) } else { None };
    let existing_crl = existing_crl.as_ref().map(|(file, pem)| (&**file, &**pem));
    let contents = authority.revoke(&certificates, existing_crl, now)?;
    if args.ignore.is_none() {
        check_clients(&certificates, now)?;
    }

    disk::write_all(&[File { path: args.out.clone(), contents, access: Access::Public }], true)?;
    print(&format!("{}: {} revoked\n", args.out.display(), args.certificates.len()))?;
    Ok(ExitCode::SUCCESS)
}

/// Fails if a known client uses one of the certificates. Each comes with the name of its file.
fn check_clients(certificates: &[(&str, &[u8])], now: OffsetDateTime) -> anyhow::Result<()> {
    let Some(tables) = with_runtime(false, Box::pin(read_tables()))? else {
        print_stderr(
            "warning: no store was found, so nothing shows whether a client uses these certificates",
        );
        return Ok(());
    };

    let seen = seen_clients(tables.iter().map(|(member, table)| (member.as_str(), table)));
    for (file, pem) in certificates {
        let mut users = current_clients(&seen);
        users.retain(|client| presents(client, pem, now));
        if !users.is_empty() {
            bail!(
                "{file} is used by {}. Give each another certificate first. If the key is stolen, add \
                 --ignore clients, which locks them out",
                english_list(users)
            );
        }
    }

    if let Some(why) = doubts(&tables) {
        print_stderr(format_args!("warning: an unknown client may lose access, because {why}"));
    }
    Ok(())
}

/// Returns the members' tables with their names, or `None` if no store with TLS is configured here.
async fn read_tables() -> Option<Vec<(String, MemberTable)>> {
    let args = StoreArgs::default();
    connect::settings_from_environment(&args).ok()?.tls.ca?;
    let store = connect::store(&args).ok()?;

    let listing =
        tokio::time::timeout(connect::total_timeout(&args), connect::failover::list_members(&store));
    let Ok(Ok(listing)) = listing.await else { return Some(Vec::new()) };
    let read = async |member: &Member| {
        // A member does not show its table on a plaintext port.
        let table = match member.client_urls.iter().find(|url| url.starts_with("https://")) {
            Some(url) => MemberTable::read(store.v2(), url).await,
            None => MemberTable::Unreadable,
        };
        (name(&member.name).into_owned(), table)
    };
    Some(join_all(listing.members.iter().map(read)).await)
}

/// Returns whether the client presents this certificate. A revocation list does not affect the other
/// certificates for the same key.
fn presents(client: &KnownClient, pem: &[u8], now: OffsetDateTime) -> bool {
    let (Some(presented), Ok(identity)) = (&client.certificate, CertificateIdentity::from_pem(pem)) else {
        return false;
    };
    let has_serial = |item: &Item| {
        matches!(item, Item::Certificate(certificate)
            if certificate.serial.trim_start_matches('0') == presented.serial.trim_start_matches('0'))
    };
    client.revocations().any(|revocation| revocation == Revocation::Key(identity.key))
        && inspect::parse("", pem, now).unwrap_or_default().iter().any(has_serial)
}
