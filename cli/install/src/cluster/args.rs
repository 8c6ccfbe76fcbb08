//! The command line of `cli cluster`.

use std::{net::Ipv4Addr, path::PathBuf};

use anyhow::{Context as _, Result, anyhow, ensure};
use clap::{Args, Subcommand, builder::PossibleValuesParser};
use cli_common::{
    hosts::{self, Host},
    output::OutputFormat,
};
use overlay_types::Subnet;

use super::{
    planning::{
        change::Wanted,
        finding::{self, Finding},
    },
    protocol::files,
};

/// Installs a cluster on bare hosts over SSH, upgrades it, and replaces hosts
#[derive(Debug, Args)]
pub struct ClusterArgs {
    #[command(subcommand)]
    pub(crate) command: ClusterCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Makes the cluster, finishes it, adds the hosts named, or changes its network
    #[command(after_help = "\
Examples:
  cli cluster up root@192.168.31.63 root@192.168.31.65 root@192.168.31.66
  cli cluster up root@192.168.31.67      one more host, or a host's new address
  cli cluster up --store web4 --no-store web3      move a member of the store
  cli cluster up --encrypt               also in a running cluster. Flags that are left out change nothing
  cli cluster up --metrics               prints the settings for Prometheus
  cli cluster up -o json                 what is left to do, for scripts. With --yes it is done

It looks at the hosts first, says what it is going to do, and asks. Run it again at any time: it does what is missing. \
Hosts are reached by the system's ssh, as root or with sudo, and get the programs that are beside this one.

Exit codes: 0 done, or nothing to do; 1 stopped half way, or a host was not reached; 2 usage; 3 nothing was changed")]
    Up(UpArgs),
    /// Looks for what could be in the way, and changes nothing
    #[command(after_help = "\
Examples:
  cli cluster check root@192.168.31.63 root@192.168.31.65      before there is a cluster
  cli cluster check                                            the hosts in ./weft.hosts
  cli cluster check -o json                                    for scripts

A running cluster is tested as by `cli health` and `cli ping-mesh`.

Exit codes: 0 nothing is in the way; 1 there are problems; 2 usage")]
    Check(HostsArgs),
    /// Gives the hosts the programs that are beside this one, one host after the other
    #[command(after_help = "\
Containers run on meanwhile. It stops at the first host that does not come back.

Exit codes: 0 done, or nothing to do; 1 stopped half way, or a host was not reached; 2 usage; 3 nothing was changed")]
    Upgrade(UpkeepArgs),
    /// Makes new certificates for the CA and every host, while everything runs
    #[command(after_help = "\
The keys stay as they are, and the old certificates valid until they end. If the CA's key is lost, or somebody else has it, --new-ca makes \
another CA. Then nothing is accepted any more that the old one has signed.

Exit codes: 0 done; 1 stopped half way, or a host was not reached; 2 usage; 3 nothing was changed")]
    Renew(RenewArgs),
    /// Puts a new host in the place of a dead one
    #[command(after_help = "\
Example:
  cli cluster replace web3 root@192.168.31.70

The dead host's certificates are revoked, so it never comes back as a member.

Exit codes: 0 done; 1 stopped half way, or a member may still accept those certificates; 2 usage; 3 nothing was changed")]
    Replace {
        /// The dead host's name
        #[arg(value_name = "NAME")]
        old: String,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Writes a file for each host, which makes the cluster without ssh
    #[command(after_help = "\
Example:
  cli cluster pack web1=192.168.31.63 web2=192.168.31.65 web3=192.168.31.66

Carry each file to its host, and run it there: sh web1.weft. It has a private key, so delete it afterwards.

Exit codes: 0 done; 1 failed; 2 usage")]
    Pack(PackArgs),
    /// Takes a host out of the cluster
    #[command(after_help = "\
Example:
  cli cluster remove web4

If the host still answers, its services are stopped, and Docker gets its own network back. Its files are kept under other names. \
The cluster ends with its last host.

Exit codes: 0 done; 1 stopped half way, or a member may still accept its certificates; 2 usage; 3 nothing was changed")]
    Remove {
        /// The host's name
        #[arg(value_name = "NAME")]
        name: String,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Ends the cluster on all hosts
    #[command(after_help = "\
On every host the services are stopped, and Docker gets its own network back. Settings, certificates and data are kept under other names, \
and the programs stay. It needs no working store.

Exit codes: 0 done, or nothing to do; 1 stopped half way, or a host was not reached; 2 usage; 3 nothing was changed")]
    Down(UpkeepArgs),
    /// Saves the store's keys in a new file on this machine
    #[command(after_help = "\
Examples:
  cli cluster backup
  cli cluster backup /srv/backups/monday.db

The file is checked before it gets its name, and only you can read it. A file that exists is never overwritten.

Exit codes: 0 saved; 1 failed, or saved without a majority of the members; 2 usage; 3 the file exists")]
    Backup {
        /// File to write [default: weft-DATE-TIME.db]
        #[arg(value_name = "FILE")]
        file: Option<PathBuf>,
        #[command(flatten)]
        hosts: HostsArgs,
    },
    /// Gives the store the keys of a backup, also if most members are lost
    #[command(after_help = "\
Examples:
  cli cluster restore weft-2026-12-19-031500.db
  cli cluster restore web1:                                the newest daily backup of that host
  cli cluster restore web1:store-2026-12-19-031500.db      another one in /var/backups/weft, or any path there

All members are stopped, and their data is kept under other names. The list of hosts and the revoked certificates stay as they are now, as \
far as the members and hosts that are left know them. Hosts with a member that are lost leave the cluster. If it is cut off, run it again.

Exit codes: 0 done; 1 stopped half way, or a host was not reached; 2 usage; 3 nothing was changed")]
    Restore {
        /// A backup on this machine, or HOST:FILE
        #[arg(value_name = "FILE")]
        file: PathBuf,
        #[command(flatten)]
        change: ChangeArgs,
    },
}

impl ClusterCommand {
    /// The options that select the hosts. `None` for `pack`, which logs in nowhere.
    pub(crate) fn hosts(&self) -> Option<&HostsArgs> {
        match self {
            Self::Up(UpArgs { change, .. })
            | Self::Replace { change, .. }
            | Self::Remove { change, .. }
            | Self::Restore { change, .. } => Some(&change.hosts),
            Self::Check(args) | Self::Backup { hosts: args, .. } => Some(args),
            Self::Upgrade(args) | Self::Down(args) | Self::Renew(RenewArgs { upkeep: args, .. }) => {
                Some(&args.hosts)
            }
            Self::Pack(_) => None,
        }
    }
}

/// The options that select the hosts.
#[derive(Debug, Args)]
pub(crate) struct HostsArgs {
    /// Hosts, as ssh takes them, beside those of the list
    #[arg(value_name = "HOST")]
    pub(crate) hosts: Vec<String>,
    /// Names some of the cluster's hosts, which are asked for the others
    #[arg(long, value_name = "FILE", default_value = hosts::LIST)]
    pub(crate) list: PathBuf,
    /// Directory with store, overlayd and cli for the hosts, one for each kind of processor. Repeatable [default: that of this program]
    #[arg(long, value_name = "DIR")]
    pub(crate) programs: Vec<PathBuf>,
    /// Ignore the problems that this check finds. Repeatable
    #[arg(long, value_name = "CHECK", value_parser = PossibleValuesParser::new(finding::NAMES))]
    pub(crate) ignore: Vec<String>,
    /// How to print the result: simple, or json for scripts, which are not asked anything
    #[arg(long, short, value_enum, default_value_t, value_name = "FORMAT")]
    pub(crate) output: OutputFormat,
}

impl HostsArgs {
    pub(crate) fn ignores(&self, check: &str) -> bool {
        self.ignore.iter().any(|name| name == check)
    }

    /// Drops the problems that are to be ignored.
    pub(crate) fn drop_ignored(&self, found: &mut Vec<Finding>) {
        found.retain(|finding| !finding.is_problem || !self.ignores(finding.check));
    }
}

/// The options that answer the command's questions in advance.
#[derive(Debug, Args)]
pub(crate) struct ConsentArgs {
    /// Directory with ca-key.pem; for a new cluster also with ca.pem [default: below ~/.config/weft]
    #[arg(long, value_name = "DIR")]
    pub(crate) ca: Option<PathBuf>,
    /// Do not ask. Containers are stopped only with --restart-docker
    #[arg(long, short)]
    pub(crate) yes: bool,
    /// With --yes: restart Docker also where containers run
    #[arg(long)]
    pub(crate) restart_docker: bool,
}

#[derive(Debug, Args)]
pub(crate) struct UpArgs {
    #[command(flatten)]
    pub(crate) change: ChangeArgs,
    #[command(flatten)]
    pub(crate) network: NetworkArgs,
    /// Serve metrics at the hosts' addresses, on TCP ports 2381 and 2382, and print the settings for Prometheus
    #[arg(long)]
    metrics: bool,
    /// Stop serving them
    #[arg(long, conflicts_with = "metrics")]
    no_metrics: bool,
}

impl UpArgs {
    pub(crate) fn metrics(&self) -> Option<bool> {
        (self.metrics || self.no_metrics).then_some(self.metrics)
    }
}

/// The options of commands that change the cluster's hosts.
#[derive(Debug, Args)]
pub(crate) struct ChangeArgs {
    #[command(flatten)]
    pub(crate) hosts: HostsArgs,
    /// Hosts with a member of the store, separated by commas [default: the first three, or the first of two]
    #[arg(long, value_name = "HOSTS", value_delimiter = ',')]
    pub(crate) store: Vec<String>,
    /// Hosts that give up their member of the store, and stay in the cluster
    #[arg(long, value_name = "HOSTS", value_delimiter = ',')]
    pub(crate) no_store: Vec<String>,
    /// Open the cluster's ports in ufw or firewalld, on hosts where they are shut
    #[arg(long)]
    pub(crate) open_ports: bool,
    #[command(flatten)]
    pub(crate) consent: ConsentArgs,
}

/// The containers' network.
#[derive(Debug, Args)]
#[allow(clippy::struct_excessive_bools, reason = "each is a flag")]
pub(crate) struct NetworkArgs {
    /// Addresses for containers, such as 10.77.0.0/16; without it, a network that no host uses
    #[arg(long, value_name = "NETWORK", value_parser = files::ipv4_network)]
    pub(crate) network: Option<Subnet>,
    /// IPv6 addresses for containers as well, such as `fd00:17::/48`
    #[arg(long, value_name = "NETWORK", value_parser = files::ipv6_network)]
    pub(crate) ipv6_network: Option<Subnet>,
    /// Encrypt containers' packets between the hosts (WireGuard)
    #[arg(long)]
    encrypt: bool,
    /// Stop encrypting them
    #[arg(long, conflicts_with = "encrypt")]
    no_encrypt: bool,
    /// The longest packet that passes between the hosts; 0 for that of each interface
    #[arg(long, value_name = "BYTES")]
    mtu: Option<u16>,
    /// The data path; rust has the shortcut
    #[arg(long, value_name = "PATH", value_parser = ["rust", "kernel", "auto"])]
    datapath: Option<String>,
    /// Let a container without the label weft.allow admit only its own Compose project
    #[arg(long)]
    isolate: bool,
    /// Let it admit all again
    #[arg(long, conflicts_with = "isolate")]
    no_isolate: bool,
}

impl NetworkArgs {
    pub(crate) fn wanted(&self) -> Wanted {
        Wanted {
            network: self.network,
            ipv6: self.ipv6_network,
            encrypt: (self.encrypt || self.no_encrypt).then_some(self.encrypt),
            mtu: self.mtu,
            datapath: self.datapath.clone(),
            isolate: (self.isolate || self.no_isolate).then_some(self.isolate),
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct RenewArgs {
    /// Make another CA. It takes no key of the old one, and every host must be reached
    #[arg(long)]
    pub(crate) new_ca: bool,
    #[command(flatten)]
    pub(crate) upkeep: UpkeepArgs,
}

#[derive(Debug, Args)]
pub(crate) struct UpkeepArgs {
    #[command(flatten)]
    pub(crate) hosts: HostsArgs,
    #[command(flatten)]
    pub(crate) consent: ConsentArgs,
}

#[derive(Debug, Args)]
pub(crate) struct PackArgs {
    /// All hosts of the cluster, with their addresses
    #[arg(value_name = "NAME=ADDRESS", required = true, value_parser = host)]
    pub(crate) hosts: Vec<Host>,
    /// Addresses for containers, which no host uses for anything else
    #[arg(long, value_name = "NETWORK", default_value = "172.17.0.0/16", value_parser = files::ipv4_network)]
    pub(crate) network: Subnet,
    /// IPv6 addresses for containers as well, such as `fd00:17::/48`
    #[arg(long, value_name = "NETWORK", value_parser = files::ipv6_network)]
    pub(crate) ipv6_network: Option<Subnet>,
    /// Encrypt containers' packets between the hosts (WireGuard)
    #[arg(long)]
    pub(crate) encrypt: bool,
    /// Directory with store, overlayd and cli for the hosts [default: that of this program]
    #[arg(long, value_name = "DIR")]
    pub(crate) programs: Option<PathBuf>,
    /// Directory for the files
    #[arg(long, value_name = "DIR", default_value = ".")]
    pub(crate) out: PathBuf,
    /// Directory of the CA, which has ca.pem and ca-key.pem [default: below ~/.config/weft]
    #[arg(long, value_name = "DIR")]
    pub(crate) ca: Option<PathBuf>,
}

pub(crate) fn host(text: &str) -> Result<Host> {
    let (name, address) = text.split_once('=').context("write it as web1=192.168.31.63")?;
    ensure!(hosts::is_name(name), "{name:?} is no name of a host");
    let address: Ipv4Addr = address.parse().map_err(|_| anyhow!("{address:?} is no IPv4 address"))?;
    Ok(Host { name: name.to_owned(), address, public: None, is_store: false, ssh: address.to_string() })
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use clap::FromArgMatches as _;

    use super::*;

    #[test]
    fn only_known_checks_can_be_ignored() {
        let args = |name| {
            let command = HostsArgs::augment_args(clap::Command::new("cli"));
            HostsArgs::from_arg_matches(&command.try_get_matches_from(["cli", "--ignore", name])?)
        };
        args("versoin").unwrap_err();
        let mut found = ["version", "clock"].map(|check| Finding::problem(check, "web1", "")).to_vec();
        args("version").unwrap().drop_ignored(&mut found);
        assert_eq!(found.iter().map(|finding| finding.check).collect::<Vec<_>>(), ["clock"]);
        for page in ["README.md", "README.zh.md"] {
            let page = std::fs::read_to_string(format!("../../docs/install/{page}")).unwrap();
            assert!(finding::NAMES.iter().all(|name| page.contains(&format!("\n| `{name}` |"))));
        }
    }
}
