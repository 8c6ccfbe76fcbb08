//! The command lines of `cli ingress`.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use clap::{Args, Subcommand};
use cli_protocol::projects::{
    image::check_reference,
    ingress::{Networks, parse_proxies},
};

use super::{ChangeArgs, ClusterArgs, Timing};

pub(crate) const LETS_ENCRYPT: &str = "https://acme-v02.api.letsencrypt.org/directory";
const LETS_ENCRYPT_STAGING: &str = "https://acme-staging-v02.api.letsencrypt.org/directory";

#[derive(Debug, Subcommand)]
pub enum IngressCommand {
    /// Run Caddy on the entry hosts, or change its hosts, CA, certificates or image
    #[command(after_help = "\
Examples:
  cli ingress up web1 web2             certificates from Let's Encrypt
  cli ingress up web1 --ca internal    a CA of its own, for a LAN
  cli ingress up                       repair the entry hosts, and check all domains

Options that you omit keep their values. `cli undeploy weft-ingress` removes Caddy. See `cli help ingress`.

Exit codes: 0 all domains work; 1 incomplete, or a domain does not work; 2 usage; 3 nothing was changed")]
    Up(Box<UpArgs>),
    /// Print the root certificate of the internal CA
    #[command(
        after_help = "Exit codes: 0 success; 1 the entry hosts use another CA, or do not respond; 2 usage"
    )]
    Root(RootArgs),
}

#[derive(Debug, Args)]
pub struct UpArgs {
    /// All entry hosts [default: the current ones]
    #[arg(value_name = "HOST")]
    pub(crate) hosts: Vec<String>,
    /// The CA: letsencrypt, letsencrypt-staging, internal, or the URL of an ACME directory [default:
    /// letsencrypt]
    #[arg(long, value_name = "CA", value_parser = ca)]
    pub(crate) ca: Option<Ca>,
    /// The certificate that verifies a private ACME server
    #[arg(long, value_name = "FILE", requires = "ca")]
    pub(crate) ca_root: Option<PathBuf>,
    /// The contact address of the ACME account
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) email: Option<String>,
    /// The key ID of an external account binding, which some CAs require
    #[arg(long, value_name = "ID", requires = "eab_hmac_key")]
    pub(crate) eab_key_id: Option<String>,
    /// The HMAC key of that binding
    #[arg(
        long,
        value_name = "KEY",
        env = "WEFT_EAB_HMAC_KEY",
        hide_env_values = true,
        allow_hyphen_values = true
    )]
    pub(crate) eab_hmac_key: Option<String>,
    /// Register a new ACME account, or create a new internal CA, for example because the key has leaked
    #[arg(long)]
    pub(crate) new_key: bool,
    /// Serve this certificate, followed by its intermediates, for all domains that it covers
    #[arg(long, value_name = "FILE", requires = "key")]
    pub(crate) cert: Option<PathBuf>,
    /// The private key of that certificate
    #[arg(long, value_name = "FILE", requires = "cert")]
    pub(crate) key: Option<PathBuf>,
    /// Remove your certificate that has this name, and order those of its domains from the CA
    #[arg(long, value_name = "NAME")]
    pub(crate) remove_cert: Vec<String>,
    /// The addresses or networks of a CDN or load balancer whose X-Forwarded-For counts [default: none]
    #[arg(long, value_name = "LIST", value_parser = parse_proxies)]
    pub(crate) trusted_proxies: Option<Networks>,
    /// The image of Caddy 2.11.2 or later [default: caddy:2.11.9]
    #[arg(long, value_name = "IMAGE", value_parser = image)]
    pub(crate) image: Option<String>,
    /// Pull the image even if the hosts have it
    #[arg(long)]
    pub(crate) pull: bool,
    #[command(flatten)]
    pub(crate) timing: Timing,
    #[command(flatten)]
    pub(crate) change: ChangeArgs,
}

#[derive(Debug, Args)]
pub struct RootArgs {
    #[command(flatten)]
    pub(crate) cluster: ClusterArgs,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Ca {
    Internal,
    /// The URL of an ACME directory.
    Acme(String),
}

fn ca(text: &str) -> Result<Ca> {
    let url = match text {
        "internal" => return Ok(Ca::Internal),
        "letsencrypt" => LETS_ENCRYPT,
        "letsencrypt-staging" => LETS_ENCRYPT_STAGING,
        url => url,
    };

    // Caddy would expand a placeholder in braces.
    let is_plain = url.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'{');
    ensure!(
        url.starts_with("https://") && is_plain,
        "write letsencrypt, letsencrypt-staging, internal, or an https:// URL"
    );
    Ok(Ca::Acme(url.to_owned()))
}

fn image(text: &str) -> Result<String> {
    check_reference(text)?;
    Ok(text.to_owned())
}
