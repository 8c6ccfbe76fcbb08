//! `cli pki revoke`: creates or extends a certificate revocation list (CRL), so that the store rejects the
//! revoked certificates.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context;
use pki::disk::{self, Access, File};
use pki::issue::Authority;
use time::OffsetDateTime;

use super::print;
use super::signer::read_pem;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  cli pki revoke --ca ssl/ca.pem --ca-key ssl/ca-key.pem --out crl.pem overlay.pem

On every member, copy the CRL to the path in ETCD_CLIENT_CRL_FILE. New connections are then checked against \
it.")]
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
    disk::write_all(&[File { path: args.out.clone(), contents, access: Access::Public }], true)?;
    print(&format!("{}: {} revoked\n", args.out.display(), args.certificates.len()))?;
    Ok(ExitCode::SUCCESS)
}
