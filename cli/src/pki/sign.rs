//! `cli pki sign`: issues a certificate for an existing certificate signing request (CSR), as `cfssl sign`
//! does.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, bail};
use pki::api::Envelope;
use pki::serial::Serial;
use pki::signing_request::{SigningRequest, SigningRequestError};
use time::OffsetDateTime;

use super::gencert::{parse_hostname_flag, read_request};
use super::signer::SignerArgs;
use super::{LogArgs, print, read_input, usage};

/// Flags of `cfssl sign`, with one dash or two.
#[derive(Debug, clap::Args)]
#[command(
    args_override_self = true,
    after_help = "\
Examples:
  cli pki sign -ca=ca.pem -ca-key=ca-key.pem -config=ca-config.json -profile=www server.csr \\
      | cli pki json -bare server"
)]
pub(crate) struct SignArgs {
    #[command(flatten)]
    signer: SignerArgs,
    /// Comma-separated hosts that replace those in the request
    #[arg(long, value_name = "HOSTS")]
    hostname: Option<String>,
    /// Signing request, as an alternative to the CSR argument
    #[arg(long, value_name = "FILE")]
    csr: Option<PathBuf>,
    #[command(flatten)]
    log: LogArgs,
    /// Signing request in PEM format, or - for standard input
    #[arg(value_name = "CSR", required_unless_present = "csr")]
    request: Option<PathBuf>,
    /// File in cfssl's CSR JSON format, whose CN and names replace those in the request
    #[arg(value_name = "SUBJECT")]
    subject: Option<PathBuf>,
}

pub(super) fn run(args: &SignArgs) -> anyhow::Result<ExitCode> {
    if let Some(problem) = args.signer.usage_error() {
        return Ok(usage(problem));
    }
    // With -csr, the first argument is the subject.
    let files: Vec<&PathBuf> = [&args.csr, &args.request, &args.subject].into_iter().flatten().collect();
    let (file, subject_file) = match files[..] {
        [file] => (file, None),
        [file, subject_file] => (file, Some(subject_file)),
        _ => return Ok(usage("expected one signing request, and at most one file with a subject")),
    };

    let mut request = read_signing_request(file)?;
    if let Some(subject_file) = subject_file {
        let (name, replacement) = read_request(subject_file, &args.log)?;
        if !replacement.hosts.is_empty() {
            args.log.warn(format_args!("{name}: its hosts have no effect: pass them with -hostname"));
        }
        request.override_subject(&replacement.subject);
    }
    if let Some(hosts) = parse_hostname_flag(args.hostname.as_deref(), &args.log)? {
        request.hosts = hosts;
    }
    let now = OffsetDateTime::now_utc();
    let profile = args.signer.signing_profile(&args.log)?;
    let serial = Serial::random()?;
    let issued = args.signer.authority(now)?.sign(&request, &profile, serial, now)?;
    args.log.warn_all(&issued.warnings);
    args.log.signed(serial);
    let envelope = Envelope { cert: Some(issued.cert_pem), csr: Some(issued.csr_pem), key: None };
    print(&envelope.to_json()).context("standard output")?;
    Ok(ExitCode::SUCCESS)
}

fn read_signing_request(path: &Path) -> anyhow::Result<SigningRequest> {
    let (file, pem) = read_input(path)?;
    let is_certificate = String::from_utf8_lossy(&pem).contains("-----BEGIN CERTIFICATE-----");
    match SigningRequest::from_pem(&file, &pem) {
        Err(SigningRequestError::Nothing { .. }) if is_certificate => bail!(
            "{file}: this is a certificate, not a signing request: to renew it with its key, create the \
             request with `cli pki gencsr -key KEY_FILE -cert {file}`"
        ),
        result => Ok(result?),
    }
}
