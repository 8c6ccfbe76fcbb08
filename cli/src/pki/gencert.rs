//! `cli pki gencert`: generates a key and a certificate, with the flags, input files and output of
//! `cfssl gencert`. It can also create or renew a CA.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail};
use pki::api::Envelope;
use pki::disk;
use pki::host::Host;
use pki::issue::self_signed;
use pki::key::PrivateKey;
use pki::renew::renew;
use pki::request::CertRequest;
use pki::serial::Serial;
use time::OffsetDateTime;

use super::json::envelope_files;
use super::signer::{SignerArgs, read_pem};
use super::{LogArgs, print, read_input, usage};

/// Flags of `cfssl gencert`, with one dash or two.
#[derive(Debug, clap::Args)]
#[command(
    args_override_self = true,
    after_help = "\
Examples:
  cli pki gencert -initca ca-csr.json | cli pki json -bare ca
  cli pki gencert -ca=ca.pem -ca-key=ca-key.pem -config=ca-config.json -profile=www \\
      server-csr.json | cli pki json -bare server
  cli pki gencert --initca ca-csr.json --out /opt/etcd/ssl
  cli pki gencert -renewca -ca=ca.pem -ca-key=ca-key.pem | cli pki json -bare ca-new

The input files and the JSON on standard output have cfssl's format."
)]
pub(crate) struct GencertArgs {
    /// Create a new self-signed CA
    #[arg(long)]
    initca: bool,
    /// Renew the CA given by -ca and -ca-key, with the same validity period as before
    #[arg(long)]
    renewca: bool,
    #[command(flatten)]
    signer: SignerArgs,
    /// Comma-separated hosts that replace those in the request
    #[arg(long, value_name = "HOSTS")]
    hostname: Option<String>,
    /// Common name that replaces the one in the request
    #[arg(long, value_name = "NAME")]
    cn: Option<String>,
    #[command(flatten)]
    log: LogArgs,
    /// Write NAME.pem, NAME-key.pem and NAME.csr into this directory instead of printing JSON
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// Base name of the output files [default: ca, or the request's file name without -csr.json]
    #[arg(long, value_name = "NAME", requires = "out")]
    name: Option<String>,
    /// Overwrite existing files
    #[arg(long, requires = "out")]
    force: bool,
    /// Certificate request in cfssl's CSR JSON format, or - for standard input. Not used with -renewca
    #[arg(value_name = "CSR_JSON", required_unless_present = "renewca")]
    request: Option<PathBuf>,
}

pub(super) fn run(args: &GencertArgs) -> anyhow::Result<ExitCode> {
    if let Some(problem) = args.usage_error() {
        return Ok(usage(problem));
    }
    let name = match &args.out {
        Some(_) => Some(args.file_name()?),
        None => None,
    };
    let envelope = match &args.request {
        Some(request) if !args.renewca => args.generate(request)?,
        _ => args.renew()?,
    };
    match (&args.out, name) {
        (Some(dir), Some(name)) => {
            disk::create_dir(dir)?;
            super::json::write(&envelope_files(&envelope, &dir.join(name)), args.force)?;
        }
        _ => print(&envelope.to_json()).context("standard output")?,
    }
    Ok(ExitCode::SUCCESS)
}

impl GencertArgs {
    /// Returns a usage error if the combination of flags is invalid.
    fn usage_error(&self) -> Option<&'static str> {
        if self.renewca {
            return (self.initca || self.request.is_some())
                .then_some("-renewca takes everything from -ca and -ca-key: leave out -initca and CSR_JSON")
                .or_else(|| self.signer.usage_error());
        }
        if !self.initca {
            return self.signer.usage_error();
        }
        self.signer
            .ca()
            .map(|_| "-initca creates a new CA, but -ca names an existing one: pass only one of them")
    }

    /// Returns the base name of the output files, for example `server` for `server-csr.json`.
    fn file_name(&self) -> anyhow::Result<String> {
        if let Some(name) = &self.name {
            return Ok(name.clone());
        }
        if self.initca || self.renewca {
            return Ok("ca".to_owned());
        }
        let stem = self.request.as_ref().and_then(|request| request.file_stem()?.to_str());
        let stem = stem.filter(|stem| *stem != "-").context("--out: name the files with --name")?;
        Ok(stem.strip_suffix("-csr").unwrap_or(stem).to_owned())
    }

    /// Generates a new CA, or a key and a certificate signed by the given CA.
    fn generate(&self, request: &Path) -> anyhow::Result<Envelope> {
        let (file, mut request) = read_request(request, &self.log)?;
        if let Some(cn) = self.cn.as_ref().filter(|cn| !cn.is_empty()) {
            request.subject.common_name = Some(cn.clone());
        }
        if let Some(hosts) = parse_hostname_flag(self.hostname.as_deref(), &self.log)? {
            request.hosts = hosts;
        }
        if self.initca {
            request.require_subject(&file)?;
            self.signer.profile.warn_of_no_effect(&self.log)?;
            return new_ca(&request, self.signer.ca_key(), &self.log);
        }
        request.require_no_ca(&file)?;
        if request.subject.is_empty() && request.hosts.is_empty() {
            self.log.warn(format_args!(
                "{file}: the request has no CN, names or hosts, so the certificate does not identify its \
                 owner"
            ));
        }
        let now = OffsetDateTime::now_utc();
        let profile = self.signer.signing_profile(&self.log)?;
        let authority = self.signer.authority(now)?;
        let key = PrivateKey::generate(request.key)?;
        let serial = Serial::random()?;
        let issued = authority.issue(&request, &profile, &key, serial, now)?;
        self.log.warn_all(&issued.warnings);
        self.log.signed(serial);
        let key = Some(key.to_pem().to_owned());
        Ok(Envelope { cert: Some(issued.cert_pem), csr: Some(issued.csr_pem), key })
    }

    fn renew(&self) -> anyhow::Result<Envelope> {
        let [(ca, ca_pem), (key, key_pem)] = self.signer.ca_files()?;
        let cert = renew(
            &ca,
            &ca_pem,
            &key,
            &key_pem,
            Serial::random()?,
            Duration::ZERO,
            OffsetDateTime::now_utc(),
        )?;
        Ok(Envelope { cert: Some(cert), ..Envelope::default() })
    }
}

/// Creates a self-signed CA. As in cfssl, an existing key that is passed in is not included in the output.
pub(super) fn new_ca(request: &CertRequest, key: Option<&Path>, log: &LogArgs) -> anyhow::Result<Envelope> {
    let (key, printed_key) = if let Some(source) = key {
        let (name, pem) = read_pem(source)?;
        (PrivateKey::from_pem(&name, &pem)?, None)
    } else {
        let key = PrivateKey::generate(request.key)?;
        let pem = key.to_pem().to_owned();
        (key, Some(pem))
    };
    let serial = Serial::random()?;
    let issued = self_signed(request, &key, serial, OffsetDateTime::now_utc())?;
    log.warn_all(&issued.warnings);
    log.signed(serial);
    Ok(Envelope { cert: Some(issued.cert_pem), csr: Some(issued.csr_pem), key: printed_key })
}

/// Reads a CSR JSON; also returns the name to use in errors.
pub(super) fn read_request(path: &Path, log: &LogArgs) -> anyhow::Result<(String, CertRequest)> {
    let (file, json) = read_input(path)?;
    if json.starts_with(b"-----BEGIN") {
        bail!(
            "{file}: this is PEM, but gencert needs cfssl's CSR JSON; to sign a request in PEM, use `cli pki \
             sign`"
        );
    }
    let (request, empty_hosts, notes) = CertRequest::parse_with_notes(&file, &json)?;
    log.warn_ignored(&notes);
    if empty_hosts > 0 {
        log.warn(format_args!("{file}: hosts: an empty host is ignored; is a variable not set?"));
    }
    Ok((file, request))
}

/// Parses `-hostname`, whose hosts replace those in the request. Returns `None` if the flag is absent or
/// empty.
pub(super) fn parse_hostname_flag(list: Option<&str>, log: &LogArgs) -> anyhow::Result<Option<Vec<Host>>> {
    let Some(list) = list.filter(|list| !list.is_empty()) else { return Ok(None) };
    let (hosts, empty): (Vec<&str>, Vec<&str>) = list.split(',').partition(|host| !host.trim().is_empty());
    if !empty.is_empty() {
        log.warn("-hostname: an empty host is ignored; is a variable not set?");
    }
    parse_hosts("-hostname", &hosts.join(",")).map(Some)
}

/// Reads hosts that are separated by commas; an error names the flag.
pub(super) fn parse_hosts(flag: &str, list: &str) -> anyhow::Result<Vec<Host>> {
    list.split(',').map(|text| Host::parse(text.trim()).with_context(|| flag.to_owned())).collect()
}
