//! The command line of `cli cluster`.

pub(crate) mod client;

use std::{net::Ipv4Addr, path::PathBuf};

use anyhow::{Context as _, Result, anyhow, ensure};
use clap::{Args, Subcommand, builder::PossibleValuesParser};
use cli_common::{
    hosts::{self, Host},
    output::{OutputFormat, TextOrJson},
    shortfall::AcceptArgs,
};
use cli_protocol::cluster::files;
use cli_ssh::{finding, finding::Finding};
use overlay_api::containers::discovery::Prefixes;
use overlay_types::Subnet;

use self::client::ClientCommand;
use super::planning::{change::NetworkOptions, discovery::Discovery};

/// Install, upgrade and maintain a cluster over SSH
#[derive(Debug, Args)]
pub struct ClusterArgs {
    #[command(subcommand)]
    pub(crate) command: ClusterCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Create or complete a cluster, add hosts, or change the network settings
    #[command(after_help = "\
Examples:
  cli cluster up root@192.168.31.63 root@192.168.31.65 root@192.168.31.66
  cli cluster up root@192.168.31.67      add a host, or update a host's address
  cli cluster up root@203.0.113.7 home1 home2      a server, and machines behind NAT
  cli cluster up --store web4 --no-store web3      move a store member
  cli cluster up --encrypt --restart-docker        encrypt a running cluster
  cli cluster up --metrics               enable metrics and print the Prometheus config
  cli cluster up -o json                 print the plan as JSON. Add --yes to apply it

The command inspects the hosts, prints a plan, and asks for confirmation. It is safe to rerun: it does only \
the remaining work, and omitted flags change nothing. \
It connects with the system's ssh, as root or with sudo, and installs the binaries from its own directory.

Exit codes: 0 done, or nothing to do; 1 incomplete, or a host was unreachable; 2 usage; 3 nothing was \
    changed")]
    Up(UpArgs),
    /// Replace a running etcd and flannel, or take over a cluster that was installed by hand
    #[command(after_help = "\
Examples:
  cli cluster adopt --ca ~/weft-ssl root@192.168.31.63 root@192.168.31.65 root@192.168.31.66
  cli cluster adopt --undo

Name all hosts that run etcd, flanneld, store or overlayd. The command keeps the CA, the keys, the network \
config and the hosts' subnets, and moves the daemons to Weft's own units. etcd's members change all at once, \
and run again by themselves if the store does not start. It refuses rather than drop a setting. If it is \
interrupted, run it again. See `cli help migration` and `cli help adoption`.

Containers keep running. `cli deploy` also needs one restart of Docker: add --restart-docker, now or to a \
later `cli cluster up`.

Exit codes: 0 done, or nothing to do; 1 incomplete; 2 usage; 3 nothing was changed")]
    Adopt(AdoptArgs),
    /// Run the preflight checks without changing anything
    #[command(after_help = "\
Examples:
  cli cluster check root@192.168.31.63 root@192.168.31.65      before there is a cluster
  cli cluster check                                            the hosts of the current cluster
  cli cluster check -o json                                    for scripts

On a running cluster, it also runs `cli health` and `cli ping-mesh`.

Exit codes: 0 all checks passed; 1 problems were found; 2 usage")]
    Check(HostsArgs),
    /// Upgrade the hosts to this release, one at a time
    #[command(after_help = "\
Installs the binaries from this binary's directory. Containers keep running. The upgrade stops at the first \
    host that does not come back.

Exit codes: 0 done, or nothing to do; 1 incomplete, or a host was unreachable; 2 usage; 3 nothing was \
    changed")]
    Upgrade(MaintenanceArgs),
    /// Renew the certificates of the CA and all hosts
    #[command(after_help = "\
The keys are kept, and the old certificates stay valid until they expire. If the CA's key is lost or \
compromised, --new-ca creates a new CA. Certificates signed by the old CA are then rejected, so the \
command refuses while another client of the store, such as a Kubernetes API server, has one. --keep-old-ca \
gives such clients time to switch, and --ignore clients locks them out.

The clients that `cli cluster client add` has registered get new files too. With --new-ca, the command then \
stops while both CAs are trusted, and names the programs to restart. Run it again afterwards.

Exit codes: 0 done; 1 incomplete, or a host was unreachable; 2 usage; 3 nothing was changed")]
    Renew(RenewArgs),
    /// Keep the certificates of the store's other clients current
    #[command(subcommand)]
    Client(ClientCommand),
    /// Replace a dead host with a new one
    #[command(after_help = "\
Example:
  cli cluster replace web3 root@192.168.31.70

The dead host's certificates are revoked, so it can never rejoin as a member.

Exit codes: 0 done; 1 incomplete, a member may still accept those certificates, or --yes has left \
    secrets on a running host without --accept kept-secrets; 2 usage; 3 nothing was changed")]
    Replace {
        /// The dead host's name
        #[arg(value_name = "NAME")]
        old: String,
        #[command(flatten)]
        accepted: AcceptArgs,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Write an installer file for each host, to create a cluster without SSH
    #[command(after_help = "\
Example:
  cli cluster pack web1=192.168.31.63 web2=192.168.31.65 web3=192.168.31.66

Copy each file to its host, and run it there: sh web1.weft. It contains a private key, so delete it \
    afterwards.

Exit codes: 0 done; 1 failed; 2 usage")]
    Pack(PackArgs),
    /// Remove a host from the cluster
    #[command(after_help = "\
Example:
  cli cluster remove web4

If the host is still reachable, its services are stopped, and Docker reverts to its own network. Its files \
are moved aside, not deleted. Removing the last host tears down the cluster.

Exit codes: 0 done; 1 incomplete, a member may still accept its certificates, or --yes has left \
    secrets on a running host without --accept kept-secrets; 2 usage; 3 nothing was changed")]
    Remove {
        /// The host's name
        #[arg(value_name = "NAME")]
        name: String,
        #[command(flatten)]
        accepted: AcceptArgs,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Tear down the cluster on all hosts
    #[command(after_help = "\
Examples:
  cli cluster down
  cli cluster down --purge
  cli cluster down --purge root@192.168.31.67      only this host, which has already left the cluster

On every host the services are stopped, and Docker reverts to its own network. Containers and volumes are \
kept. Without --purge, settings, certificates and data are moved aside, and the binaries stay installed. \
This works even if the store is down.

Exit codes: 0 done, or nothing to do; 1 incomplete, or a host was unreachable; 2 usage; 3 nothing was \
    changed")]
    Down {
        /// Also uninstall Weft, and delete the store's data, its backups and the hosts' keys
        #[arg(long)]
        purge: bool,
        /// This unreachable host is permanently lost, so do not wait for it. Repeatable
        #[arg(long, value_name = "NAME")]
        lost: Vec<String>,
        #[command(flatten)]
        maintenance: MaintenanceArgs,
    },
    /// Back up the store to a new file on this machine
    #[command(after_help = "\
Examples:
  cli cluster backup
  cli cluster backup /srv/backups/monday.db

The file is verified before it gets its final name, and only you can read it. An existing file is never \
    overwritten.
It has no volumes: `cli volume backup` saves those.

Exit codes: 0 saved; 1 failed, or saved without quorum; 2 usage; 3 the file exists")]
    Backup {
        /// File to write [default: weft-DATE-TIME.db]
        #[arg(value_name = "FILE")]
        file: Option<PathBuf>,
        #[command(flatten)]
        hosts: HostsArgs,
    },
    /// Restore the store from a backup, even if quorum is lost
    #[command(after_help = "\
Examples:
  cli cluster restore weft-2026-12-19-031500.db
  cli cluster restore web1:                                the newest daily backup of that host
  cli cluster restore web1:store-2026-12-19-031500.db      another one in /var/backups/weft, or any path there

All members are stopped, and their data is moved aside, not deleted. The list of hosts, the revoked \
certificates and the network config stay as they are now, as far as the remaining members and hosts know \
them. Lost hosts that ran a store member are removed from the cluster. If the restore is interrupted, run it \
again.

Exit codes: 0 done; 1 incomplete, a host was unreachable, or revocations may be missing and --accept \
    missing-revocations is not given; 2 usage; 3 nothing was changed")]
    Restore {
        /// A backup on this machine, or HOST:FILE
        #[arg(value_name = "FILE")]
        file: PathBuf,
        /// Also restore the network config, even if that ends encryption or isolation
        #[arg(long)]
        restore_network_config: bool,
        #[command(flatten)]
        accepted: AcceptArgs,
        #[command(flatten)]
        change: ChangeArgs,
    },
    #[command(flatten)]
    Selection(SelectionCommand),
}

/// The commands that manage the clusters that `cli` remembers.
#[derive(Debug, Subcommand)]
pub(crate) enum SelectionCommand {
    /// List the clusters that this machine remembers
    #[command(alias = "ls")]
    List {
        /// Output format
        #[arg(long, short, value_enum, default_value = "text", value_name = "FORMAT")]
        output: TextOrJson,
    },
    /// Select the cluster for commands in any directory
    #[command(after_help = "\
Examples:
  cli cluster use staging
  cli cluster use ~/infra --name production      remember the cluster of ~/infra/weft.hosts
  WEFT_CLUSTER=staging cli health                for one command

A weft.hosts in the working directory or above it takes precedence over the selection.

Exit codes: 0 selected; 1 there is no such cluster; 2 usage")]
    Use {
        /// A name from `cli cluster list`, an inventory file, or its directory [default: the nearest
        /// weft.hosts]
        #[arg(value_name = "CLUSTER")]
        cluster: Option<String>,
        /// A new name for the cluster. At first, a cluster is named after its first host
        #[arg(long, value_name = "NAME")]
        name: Option<String>,
    },
    /// Forget a cluster, without changing its hosts or its CA
    Forget {
        /// A name from `cli cluster list`
        #[arg(value_name = "NAME")]
        name: String,
    },
}

impl ClusterCommand {
    /// Returns the options that select the hosts, or `None` for a command that does not connect to any host.
    pub(crate) fn hosts(&self) -> Option<&HostsArgs> {
        match self {
            Self::Up(UpArgs { change, .. })
            | Self::Replace { change, .. }
            | Self::Remove { change, .. }
            | Self::Restore { change, .. } => Some(&change.hosts),
            Self::Check(args) | Self::Backup { hosts: args, .. } => Some(args),
            Self::Upgrade(args)
            | Self::Down { maintenance: args, .. }
            | Self::Adopt(AdoptArgs { maintenance: args, .. })
            | Self::Renew(RenewArgs { maintenance: args, .. }) => Some(&args.hosts),
            Self::Client(command) => Some(command.hosts()),
            Self::Pack(_) | Self::Selection(_) => None,
        }
    }
}

/// The options that select the hosts.
#[derive(Debug, Args)]
pub(crate) struct HostsArgs {
    /// SSH destinations of hosts, in addition to those in the inventory file
    #[arg(value_name = "HOST")]
    pub(crate) hosts: Vec<String>,
    /// Inventory file. Hosts that it does not list are discovered [default: weft.hosts in this directory. If
    /// no HOST is named, also in the parent directories, or else the selected cluster's]
    #[arg(long, value_name = "FILE")]
    pub(crate) list: Option<PathBuf>,
    /// Directory with the store, overlayd and cli binaries to install. Repeat it for each CPU architecture
    /// [default: this binary's directory]
    #[arg(long, value_name = "DIR")]
    pub(crate) binaries: Vec<PathBuf>,
    /// Ignore the problems that this check finds. Repeatable
    #[arg(long, value_name = "CHECK", value_parser = PossibleValuesParser::new(finding::NAMES))]
    pub(crate) ignore: Vec<String>,
    /// Output format. With json, the command never prompts for confirmation
    #[arg(long, short, value_enum, default_value_t, value_name = "FORMAT")]
    pub(crate) output: OutputFormat,
}

impl HostsArgs {
    pub(crate) fn ignores(&self, check: &str) -> bool {
        self.ignore.iter().any(|name| name == check)
    }

    /// Drops the problems whose check is named in `--ignore`.
    pub(crate) fn drop_ignored(&self, findings: &mut Vec<Finding>) {
        findings.retain(|finding| !finding.is_problem || finding.is_fatal || !self.ignores(finding.check));
    }
}

/// The options shared by commands that ask for confirmation before they change anything.
#[derive(Debug, Args)]
pub(crate) struct ConsentArgs {
    /// Directory with ca-key.pem, and with ca.pem for a new cluster [default: under ~/.config/weft]
    #[arg(long, value_name = "DIR")]
    pub(crate) ca: Option<PathBuf>,
    /// Skip the confirmation prompt. Containers are stopped only with --restart-docker
    #[arg(long, short)]
    pub(crate) yes: bool,
    /// Restart Docker on hosts with running containers. A new MTU needs this, and with --yes, so does any
    /// other restart
    #[arg(long)]
    pub(crate) restart_docker: bool,
}

#[derive(Debug, Args)]
pub(crate) struct UpArgs {
    #[command(flatten)]
    pub(crate) change: ChangeArgs,
    #[command(flatten)]
    pub(crate) network: NetworkArgs,
    /// Replace this host's store member with a new one if it is unhealthy. Its data is moved aside
    #[arg(long, value_name = "NAME")]
    pub(crate) replace_member: Option<String>,
    /// Serve metrics at the hosts' addresses, on TCP ports 2381 and 2382, and print the settings for
    /// Prometheus
    #[arg(long)]
    metrics: bool,
    /// Stop serving metrics
    #[arg(long, conflicts_with = "metrics")]
    no_metrics: bool,
    /// Let Traefik and Prometheus discover the containers of all hosts. Labels with these comma-separated
    /// prefixes, such as traefik.,prometheus., are shared with every host
    #[arg(long, value_name = "PREFIXES")]
    discovery: Option<Prefixes>,
    /// Stop sharing labels and serving the discovery API
    #[arg(long, conflicts_with = "discovery")]
    no_discovery: bool,
}

impl UpArgs {
    pub(crate) fn discovery(&self) -> Option<Discovery> {
        self.discovery.clone().map(Discovery::On).or(self.no_discovery.then_some(Discovery::Off))
    }

    pub(crate) fn metrics(&self) -> Option<bool> {
        (self.metrics || self.no_metrics).then_some(self.metrics)
    }
}

/// The options of commands that change the cluster's hosts.
#[derive(Debug, Args)]
pub(crate) struct ChangeArgs {
    #[command(flatten)]
    pub(crate) hosts: HostsArgs,
    /// Comma-separated hosts that run a store member [default: the first three, or the first of two]
    #[arg(long, value_name = "HOSTS", value_delimiter = ',')]
    pub(crate) store: Vec<String>,
    /// Hosts whose store member is removed. They stay in the cluster as worker hosts
    #[arg(long, value_name = "HOSTS", value_delimiter = ',')]
    pub(crate) no_store: Vec<String>,
    /// Open the cluster's ports in ufw or firewalld, on hosts where they are blocked. Later commands keep
    /// these rules current
    #[arg(long)]
    open_ports: bool,
    /// Stop changing the hosts' firewalls. The existing rules stay
    #[arg(long, conflicts_with = "open_ports")]
    no_open_ports: bool,
    #[command(flatten)]
    pub(crate) consent: ConsentArgs,
}

impl ChangeArgs {
    pub(crate) fn open_ports(&self) -> Option<bool> {
        (self.open_ports || self.no_open_ports).then_some(self.open_ports)
    }
}

/// The options that configure the container network.
#[derive(Debug, Args)]
#[allow(clippy::struct_excessive_bools, reason = "each is a flag")]
pub(crate) struct NetworkArgs {
    /// Container network, such as 10.77.0.0/16. By default, a network that no host uses is chosen
    #[arg(long, value_name = "NETWORK", value_parser = files::ipv4_network)]
    pub(crate) network: Option<Subnet>,
    /// Prefix length of each host's subnet in a new cluster. With 24, 23 or 22, a host can run 124, 252 or
    /// 508 Compose containers [default: 24]
    #[arg(long, value_name = "LENGTH", value_parser = clap::value_parser!(u8).range(22..=24))]
    subnet_len: Option<u8>,
    /// Additional IPv6 container network, such as `fd00:17::/48`
    #[arg(long, value_name = "NETWORK", value_parser = files::ipv6_network)]
    pub(crate) ipv6_network: Option<Subnet>,
    /// Encrypt container traffic between the hosts (WireGuard). This is the default for a new cluster in
    /// which a host has a public address
    #[arg(long)]
    encrypt: bool,
    /// Do not encrypt container traffic, or stop encrypting it
    #[arg(long, conflicts_with = "encrypt")]
    no_encrypt: bool,
    /// Route container traffic between hosts of the same LAN without the tunnel. This is undone if the
    /// network drops such packets
    #[arg(long, conflicts_with = "encrypt")]
    direct_routing: bool,
    /// Send all container traffic through the tunnel again
    #[arg(long, conflicts_with = "direct_routing")]
    no_direct_routing: bool,
    /// MTU of the network between the hosts; 0 uses the MTU of each host's interface
    #[arg(long, value_name = "BYTES")]
    mtu: Option<u16>,
    /// Data path to use; rust enables the eBPF fast path
    #[arg(long, value_name = "PATH", value_parser = ["rust", "kernel", "auto"])]
    datapath: Option<String>,
    /// Isolate by default: a container without a weft.allow label accepts connections only from its own
    /// Compose project
    #[arg(long)]
    isolate: bool,
    /// Let containers without a weft.allow label accept all connections again
    #[arg(long, conflicts_with = "isolate")]
    no_isolate: bool,
}

impl NetworkArgs {
    pub(crate) fn to_options(&self) -> NetworkOptions {
        NetworkOptions {
            network: self.network,
            subnet_len: self.subnet_len,
            ipv6: self.ipv6_network,
            encrypt: (self.encrypt || self.no_encrypt).then_some(self.encrypt),
            direct_routing: (self.direct_routing || self.no_direct_routing).then_some(self.direct_routing),
            needs_keepalives: false,
            mtu: self.mtu,
            datapath: self.datapath.clone(),
            isolate: (self.isolate || self.no_isolate).then_some(self.isolate),
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct AdoptArgs {
    #[command(flatten)]
    pub(crate) maintenance: MaintenanceArgs,
    /// Open the cluster's ports in ufw or firewalld, on hosts where they are blocked. Later commands keep
    /// these rules current
    #[arg(long)]
    pub(crate) open_ports: bool,
    /// Return to the old units, such as those of etcd and flanneld, with the store's current keys
    #[arg(long, conflicts_with = "open_ports")]
    pub(crate) undo: bool,
}

#[derive(Debug, Args)]
pub(crate) struct RenewArgs {
    /// Replace the CA. The old CA's key is not needed, but every host must be reachable
    #[arg(long)]
    pub(crate) new_ca: bool,
    /// Keep trusting the old CA, so that the store's other clients can switch. A later `cli cluster renew`
    /// ends that trust
    #[arg(long, requires = "new_ca")]
    pub(crate) keep_old_ca: bool,
    #[command(flatten)]
    pub(crate) maintenance: MaintenanceArgs,
}

#[derive(Debug, Args)]
pub(crate) struct MaintenanceArgs {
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
    /// Container network. It must not overlap a network that any host uses
    #[arg(long, value_name = "NETWORK", default_value = "172.17.0.0/16", value_parser = files::ipv4_network)]
    pub(crate) network: Subnet,
    /// Additional IPv6 container network, such as `fd00:17::/48`
    #[arg(long, value_name = "NETWORK", value_parser = files::ipv6_network)]
    pub(crate) ipv6_network: Option<Subnet>,
    /// Encrypt container traffic between the hosts (WireGuard). This is the default if a host has a public
    /// address
    #[arg(long)]
    pub(crate) encrypt: bool,
    /// Do not encrypt container traffic
    #[arg(long, conflicts_with = "encrypt")]
    pub(crate) no_encrypt: bool,
    /// Directory with the store, overlayd and cli binaries to install [default: this binary's directory]
    #[arg(long, value_name = "DIR")]
    pub(crate) binaries: Option<PathBuf>,
    /// Output directory for the installer files
    #[arg(long, value_name = "DIR", default_value = ".")]
    pub(crate) out: PathBuf,
    /// Directory with the CA's ca.pem and ca-key.pem [default: under ~/.config/weft]
    #[arg(long, value_name = "DIR")]
    pub(crate) ca: Option<PathBuf>,
}

/// Parses a `NAME=ADDRESS` argument of `pack`.
pub(crate) fn host(text: &str) -> Result<Host> {
    let (name, address) = text.split_once('=').context("write it as web1=192.168.31.63")?;
    ensure!(hosts::is_name(name), "{name:?} is not a valid host name");
    let address: Ipv4Addr = address.parse().map_err(|_| anyhow!("{address:?} is not an IPv4 address"))?;
    Ok(Host::new(name, address))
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
        let mut findings = ["version", "clock"].map(|check| Finding::problem(check, "web1", "")).to_vec();
        args("version").unwrap().drop_ignored(&mut findings);
        assert_eq!(findings.iter().map(|finding| finding.check).collect::<Vec<_>>(), ["clock"]);
        for page in ["cluster.md", "cluster.zh.md"] {
            let page = std::fs::read_to_string(format!("../../docs/reference/{page}")).unwrap();
            assert!(finding::NAMES.iter().all(|name| page.contains(&format!("\n| `{name}` |"))));
        }
    }
}
