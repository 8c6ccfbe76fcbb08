//! `cli pki genkey`, `gencsr` and `selfsign`: the cfssl-compatible commands that generate keys, signing
//! requests and self-signed certificates without an existing CA.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use pki::api::Envelope;
use pki::host::Host;
use pki::issue::{csr, self_signed_server};
use pki::key::PrivateKey;
use pki::profile::Profile;
use pki::request::CertRequest;
use pki::serial::Serial;
use time::OffsetDateTime;

use super::gencert::{new_ca, parse_hostname_flag, read_request};
use super::signer::{ProfileArgs, read_pem};
use super::{LogArgs, print, usage};

/// The default validity period for `selfsign`: three months, as in cfssl.
const SELF_SIGNED_EXPIRY: Duration = Duration::from_hours(2190);

/// Flags of `cfssl genkey`, with one dash or two.
#[derive(Debug, clap::Args)]
#[command(
    args_override_self = true,
    after_help = "Example:\n  cli pki genkey server-csr.json | cli pki json -bare server"
)]
pub(crate) struct GenkeyArgs {
    /// Create a new self-signed CA
    #[arg(long)]
    initca: bool,
    #[command(flatten)]
    profile: ProfileArgs,
    #[command(flatten)]
    log: LogArgs,
    /// Certificate request in cfssl's CSR JSON format, or - for standard input
    #[arg(value_name = "CSR_JSON")]
    request: PathBuf,
}

/// Flags of `cfssl gencsr`, with one dash or two.
#[derive(Debug, clap::Args)]
#[command(
    args_override_self = true,
    after_help = "\
Examples:
  cli pki gencsr -key server-key.pem server-csr.json | cli pki json -bare server
  cli pki gencsr -key server-key.pem -cert server.pem | cli pki json -bare server

To renew a certificate with its key, pass the request of the second example to `cli pki sign`."
)]
pub(crate) struct GencsrArgs {
    /// The private key: a file, or env:VARIABLE
    #[arg(long, value_name = "FILE")]
    key: PathBuf,
    /// A certificate whose subject and hosts are copied, instead of a request: a file, or env:VARIABLE
    #[arg(long, value_name = "FILE", conflicts_with = "request")]
    cert: Option<PathBuf>,
    /// Comma-separated hosts that replace those in the request or the certificate
    #[arg(long, value_name = "HOSTS")]
    hostname: Option<String>,
    #[command(flatten)]
    log: LogArgs,
    /// Certificate request in cfssl's CSR JSON format, or - for standard input
    #[arg(value_name = "CSR_JSON", required_unless_present = "cert")]
    request: Option<PathBuf>,
}

/// Flags of `cfssl selfsign`, with one dash or two.
#[derive(Debug, clap::Args)]
#[command(
    args_override_self = true,
    after_help = "\
Example:
  cli pki selfsign test.example.org server-csr.json | cli pki json -bare test

Clients reject a self-signed certificate unless they are configured to trust it. For a cluster, use `cli pki \
    init`."
)]
#[command(allow_missing_positional = true)]
pub(crate) struct SelfsignArgs {
    #[command(flatten)]
    profile: ProfileArgs,
    #[command(flatten)]
    log: LogArgs,
    /// Host name, as an alternative to the HOSTNAME argument
    #[arg(long = "hostname", value_name = "NAME")]
    hostname_flag: Option<String>,
    /// Host name for the certificate, in addition to those in the request
    #[arg(value_name = "HOSTNAME")]
    hostname: Option<String>,
    /// Certificate request in cfssl's CSR JSON format, or - for standard input
    #[arg(value_name = "CSR_JSON")]
    request: PathBuf,
}

pub(super) fn genkey(args: &GenkeyArgs) -> anyhow::Result<ExitCode> {
    let (file, request) = read_request(&args.request, &args.log)?;
    args.profile.warn_of_no_effect(&args.log)?;
    let envelope = if args.initca {
        request.require_subject(&file)?;
        new_ca(&request, None, &args.log)?
    } else {
        request.require_no_ca(&file)?;
        let key = PrivateKey::generate(request.key)?;
        Envelope { cert: None, csr: Some(csr(&request, &key)?), key: Some(key.to_pem().to_owned()) }
    };
    print(&envelope.to_json()).context("standard output")?;
    Ok(ExitCode::SUCCESS)
}

pub(super) fn gencsr(args: &GencsrArgs) -> anyhow::Result<ExitCode> {
    let mut request = if let Some(cert) = &args.cert {
        let (file, pem) = read_pem(cert)?;
        CertRequest::from_certificate(&file, &pem)?
    } else {
        read_request(args.request.as_ref().context("need a request or -cert")?, &args.log)?.1
    };
    if let Some(hosts) = parse_hostname_flag(args.hostname.as_deref(), &args.log)? {
        request.hosts = hosts;
    }
    let (name, pem) = read_pem(&args.key)?;
    let key = PrivateKey::from_pem(&name, &pem)?;
    print(&Envelope { csr: Some(csr(&request, &key)?), ..Envelope::default() }.to_json())
        .context("standard output")?;
    Ok(ExitCode::SUCCESS)
}

pub(super) fn selfsign(args: &SelfsignArgs) -> anyhow::Result<ExitCode> {
    let Some(hostname) = args.hostname.as_ref().xor(args.hostname_flag.as_ref()) else {
        return Ok(usage("give the host name once, either before the request or with -hostname"));
    };
    let (file, mut request) = read_request(&args.request, &args.log)?;
    request.require_no_ca(&file)?;
    let host = Host::parse(hostname).context("HOSTNAME")?;
    if !request.hosts.contains(&host) {
        request.hosts.insert(0, host);
    }
    let default = Profile { expiry: SELF_SIGNED_EXPIRY, ..Profile::default() };
    let profile = args.profile.resolve(default, &args.log)?;
    let key = PrivateKey::generate(request.key)?;
    let now = OffsetDateTime::now_utc();
    let issued = self_signed_server(&request, &profile, &key, Serial::random()?, now)?;
    args.log.warn_all(&issued.warnings);
    args.log.warn("a self-signed certificate is only for tests: clients cannot verify who owns it");
    let envelope = Envelope {
        cert: Some(issued.cert_pem),
        csr: Some(issued.csr_pem),
        key: Some(key.to_pem().to_owned()),
    };
    print(&envelope.to_json()).context("standard output")?;
    Ok(ExitCode::SUCCESS)
}
