//! `cli pki gencrl`: generates a certificate revocation list (CRL) from serial numbers, as `cfssl gencrl`
//! does.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use pki::issue::Authority;
use pki::revoke::SerialList;
use time::{Duration, OffsetDateTime};

use super::{LogArgs, print, read_input, usage};

/// Arguments of `cfssl gencrl`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  cli pki gencrl serials.txt ca.pem ca-key.pem | base64 --decode > revoked.crl

The CRL is printed as base64-encoded DER. One of the three files may be - for standard input.")]
pub(crate) struct GencrlArgs {
    /// File with the serial numbers to revoke, in decimal, one per line
    #[arg(value_name = "SERIALS")]
    serials: PathBuf,
    /// Certificate of the issuing CA
    #[arg(value_name = "CA")]
    ca: PathBuf,
    /// Private key of the CA
    #[arg(value_name = "CA_KEY")]
    ca_key: PathBuf,
    /// Validity period of the CRL in seconds; 0 means one week
    #[arg(value_name = "SECONDS", default_value_t = 0)]
    seconds: u32,
    #[command(flatten)]
    log: LogArgs,
}

pub(super) fn run(args: &GencrlArgs) -> anyhow::Result<ExitCode> {
    if [&args.serials, &args.ca, &args.ca_key].iter().filter(|path| path.as_os_str() == "-").count() > 1 {
        return Ok(usage(
            "only one of SERIALS, CA and CA_KEY can be standard input: put the others into files",
        ));
    }
    let (file, text) = read_input(&args.serials)?;
    let serials = SerialList::parse(&file, &text)?;
    if text.trim_ascii().is_empty() {
        args.log.warn(format_args!("{file}: there is no serial number in it, so the list revokes nothing"));
    }
    let [(ca, ca_pem), (key, key_pem)] = [read_input(&args.ca)?, read_input(&args.ca_key)?];
    let now = OffsetDateTime::now_utc();
    let validity = if args.seconds == 0 { Duration::WEEK } else { Duration::seconds(args.seconds.into()) };
    let list = Authority::new(&ca, &ca_pem, &key, &key_pem, now)?.revoke_serials(&serials, now, validity)?;
    print(&format!("{}\n", BASE64.encode(list))).context("standard output")?;
    Ok(ExitCode::SUCCESS)
}
