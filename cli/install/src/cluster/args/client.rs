//! The command line of `cli cluster client`.

use anyhow::{Result, ensure};
use clap::{Args, Subcommand};
use cli_protocol::cluster::clients::{Files, is_plain_path};

use super::{HostsArgs, MaintenanceArgs};

#[derive(Debug, Subcommand)]
pub(crate) enum ClientCommand {
    /// Give a client on a host its own certificate, and keep its files current
    #[command(after_help = "\
Examples:
  cli cluster client add kube-apiserver --host web1      a running API server, which gets new files
  cli cluster client add backup --host web2 --ca-file /etc/backup/ca.pem \\
      --cert-file /etc/backup/client.pem --key-file /etc/backup/client-key.pem

Missing files are created for root. Existing ones keep their owners and modes, and an existing key is kept. \
A file that also has another purpose, such as a server's certificate, is refused. The certificate gives \
access to all keys, unless authentication restricts its user. The command restarts no program.

Exit codes: 0 done; 1 incomplete, or a host was unreachable; 2 usage; 3 nothing was changed")]
    Add(AddArgs),
    /// Stop renewing a client's files. They stay in place
    Remove(ClientArgs),
    /// List the registered clients, and whether they need a restart
    #[command(alias = "ls")]
    List(HostsArgs),
}

impl ClientCommand {
    pub(super) fn hosts(&self) -> &HostsArgs {
        match self {
            Self::Add(AddArgs { client, .. }) | Self::Remove(client) => &client.maintenance.hosts,
            Self::List(hosts) => hosts,
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct ClientArgs {
    /// A name for the client. That of an API server is its unit's name
    #[arg(value_name = "NAME", value_parser = parse_name)]
    pub(crate) name: String,
    /// The host on which the client runs
    #[arg(long, value_name = "NAME")]
    pub(crate) host: String,
    #[command(flatten)]
    pub(crate) maintenance: MaintenanceArgs,
}

#[derive(Debug, Args)]
pub(crate) struct AddArgs {
    #[command(flatten)]
    pub(crate) client: ClientArgs,
    /// The client's CA file on that host
    #[arg(long, value_name = "PATH", value_parser = parse_path, requires_all = ["cert_file", "key_file"])]
    ca_file: Option<String>,
    /// The client's certificate on that host
    #[arg(long, value_name = "PATH", value_parser = parse_path, requires = "ca_file")]
    cert_file: Option<String>,
    /// The private key of that certificate
    #[arg(long, value_name = "PATH", value_parser = parse_path, requires = "ca_file")]
    key_file: Option<String>,
    /// The systemd service that runs the client, by which later commands see whether it has been restarted
    #[arg(long, value_name = "UNIT", value_parser = parse_unit, requires = "ca_file")]
    pub(crate) unit: Option<String>,
    /// The certificate's common name, which is the client's user [default: that of its current certificate,
    /// or the client's name]
    #[arg(long, value_name = "USER", value_parser = parse_common_name, requires = "ca_file")]
    pub(crate) common_name: Option<String>,
}

impl AddArgs {
    pub(crate) fn files(&self) -> Option<Files> {
        Some(Files {
            ca: self.ca_file.clone()?,
            certificate: self.cert_file.clone()?,
            key: self.key_file.clone()?,
        })
    }
}

/// Parses a word that may also have the characters in `punctuation`.
fn word(text: &str, punctuation: &str) -> Result<String> {
    let is_valid = text.len() <= 64
        && text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || punctuation.contains(c));
    ensure!(is_valid, "use up to 64 letters, digits and {punctuation}, and begin with a letter or a digit");
    Ok(text.to_owned())
}

fn parse_name(text: &str) -> Result<String> {
    // The name goes into the certificate, where `weft-cli` marks those of single commands.
    ensure!(!text.starts_with("weft-"), "names that begin with weft- are reserved");
    word(text, "-._@")
}

fn parse_unit(text: &str) -> Result<String> {
    word(text.strip_suffix(".service").unwrap_or(text), "-._@")
}

fn parse_common_name(text: &str) -> Result<String> {
    word(text, "-._@:")
}

fn parse_path(text: &str) -> Result<String> {
    ensure!(is_plain_path(text), "use an absolute path of letters, digits and /-._+@");
    Ok(text.to_owned())
}
