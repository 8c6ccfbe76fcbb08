//! `cli cluster`: makes a cluster out of bare hosts, over SSH, and takes care of it.
//!
//! | step | module |
//! |---|---|
//! | read the list of hosts | [`hosts`] |
//! | log in, and run `cli host serve` as root on each host | [`ssh`], [`host`], which talk by [`wire`] |
//! | look at the hosts, and decide whether something is in the way | [`look`], [`checks`], [`ports`] |
//! | decide what is left to do | [`plan`], with the [`files`] that a host should have |
//! | tell it, and ask | [`screen`] |
//! | do it | [`up`] and [`upkeep`], by [`steps`] and those of the [`store`], with certificates of the [`authority`] |
//!
//! Only the hosts know how far they are. A command that was cut off is run again, and does what is missing.

mod address;
mod authority;
mod checked;
mod checks;
mod connection;
mod docker;
mod dockerd;
mod files;
pub(crate) mod host;
mod hosts;
mod look;
mod pack;
mod plan;
mod ports;
mod programs;
mod screen;
mod site;
mod ssh;
mod steps;
mod store;
mod tunnel;
mod up;
mod upkeep;
mod wire;

use std::{fs, path::PathBuf};

use anyhow::Result;
use clap::{Args, Subcommand, builder::PossibleValuesParser};
use overlay::types::Subnet;

use self::{checks::Finding, look::Change, programs::Programs, screen::Screen, ssh::Ssh, steps::Cluster};
pub(crate) use self::{files::HOSTS, hosts::Host};
use crate::{exit::Exit, output::OutputFormat};

/// The release of this program, and of those beside it.
const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Makes a cluster out of bare hosts, and takes care of it
#[derive(Debug, Args)]
pub(crate) struct ClusterArgs {
    #[command(subcommand)]
    command: ClusterCommand,
}

#[derive(Debug, Subcommand)]
enum ClusterCommand {
    /// Makes the cluster, finishes it, or adds the hosts named
    #[command(after_help = "\
Examples:
  cli cluster up root@192.168.31.63 root@192.168.31.65 root@192.168.31.66
  cli cluster up root@192.168.31.67      one more host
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

Exit codes: 0 done; 1 stopped half way; 2 usage; 3 nothing was changed")]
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
    Pack(pack::PackArgs),
    /// Takes a host out of the cluster
    #[command(after_help = "\
Example:
  cli cluster remove web4

If the host still answers, its services are stopped, and Docker gets its own network back. Its files are kept under other names. \
The cluster ends with its last host.

Exit codes: 0 done; 1 stopped half way; 2 usage; 3 nothing was changed")]
    Remove {
        /// The host's name
        #[arg(value_name = "NAME")]
        name: String,
        #[command(flatten)]
        change: ChangeArgs,
    },
}

/// Which hosts.
#[derive(Debug, Args)]
struct HostsArgs {
    /// Hosts, as ssh takes them, beside those of the list
    #[arg(value_name = "HOST")]
    hosts: Vec<String>,
    /// The list of the cluster's hosts
    #[arg(long, value_name = "FILE", default_value = "weft.hosts")]
    list: PathBuf,
    /// Directory with store, overlayd and cli for the hosts, one for each kind of processor. Repeatable [default: that of this program]
    #[arg(long, value_name = "DIR")]
    programs: Vec<PathBuf>,
    /// Pass over the problems that this check finds. Repeatable
    #[arg(long, value_name = "CHECK", value_parser = PossibleValuesParser::new(checks::NAMES))]
    ignore: Vec<String>,
    /// How to print the result: simple, or json for scripts, which are not asked anything
    #[arg(long, short, value_enum, default_value_t, value_name = "FORMAT")]
    output: OutputFormat,
}

impl HostsArgs {
    /// Drops the problems that are passed over. Returns whether there are others.
    fn pass_over(&self, found: &mut Vec<Finding>) -> bool {
        found.retain(|finding| !finding.is_problem || !self.ignore.iter().any(|name| name == finding.check));
        found.iter().any(|finding| finding.is_problem)
    }
}

/// What is decided without asking.
#[derive(Debug, Args)]
struct ConsentArgs {
    /// Directory of the CA, which has ca.pem and ca-key.pem [default: below ~/.config/weft]
    #[arg(long, value_name = "DIR")]
    ca: Option<PathBuf>,
    /// Do not ask. Containers are stopped only with --restart-docker
    #[arg(long, short)]
    yes: bool,
    /// With --yes: restart Docker also where containers run
    #[arg(long)]
    restart_docker: bool,
}

#[derive(Debug, Args)]
struct UpArgs {
    #[command(flatten)]
    change: ChangeArgs,
    #[command(flatten)]
    network: NetworkArgs,
}

/// What a change of the cluster's hosts needs to know.
#[derive(Debug, Args)]
struct ChangeArgs {
    #[command(flatten)]
    hosts: HostsArgs,
    /// Hosts with a member of the store, separated by commas [default: the first three, or the first of two]
    #[arg(long, value_name = "HOSTS", value_delimiter = ',')]
    store: Vec<String>,
    /// Open the cluster's ports in ufw or firewalld, on hosts where they are shut
    #[arg(long)]
    open_ports: bool,
    #[command(flatten)]
    consent: ConsentArgs,
}

/// The containers' network.
#[derive(Debug, Default, Args)]
struct NetworkArgs {
    /// Addresses for containers, such as 10.77.0.0/16; without it, a network that no host uses
    #[arg(long, value_name = "NETWORK", value_parser = files::ipv4_network)]
    network: Option<Subnet>,
    /// IPv6 addresses for the containers of a new cluster as well, such as `fd00:17::/48`
    #[arg(long, value_name = "NETWORK", value_parser = files::ipv6_network)]
    ipv6_network: Option<Subnet>,
    /// Encrypt containers' packets between the hosts of a new cluster (WireGuard)
    #[arg(long)]
    encrypt: bool,
}

#[derive(Debug, Args)]
struct RenewArgs {
    /// Make another CA. It takes no key of the old one, and every host must be reached
    #[arg(long)]
    new_ca: bool,
    #[command(flatten)]
    upkeep: UpkeepArgs,
}

#[derive(Debug, Args)]
struct UpkeepArgs {
    #[command(flatten)]
    hosts: HostsArgs,
    #[command(flatten)]
    consent: ConsentArgs,
}

impl ConsentArgs {
    /// Asks whether to go on with what was told. Says why not, if nobody can be asked.
    fn ask(&self, screen: &Screen, stops_containers: bool) -> Result<bool> {
        if self.yes && stops_containers && !self.restart_docker {
            screen.print(
                "Nothing was changed: with --yes, containers are stopped only if --restart-docker is given, too.",
            );
            return Ok(false);
        }
        if self.yes {
            return Ok(true);
        }
        let answer = screen.ask()?;
        if answer.is_none() {
            screen.print("Nothing was changed: nobody can be asked. Add --yes to go on.");
        }
        Ok(answer.unwrap_or_default())
    }
}

/// The hosts of the cluster that this machine belongs to, if these endpoints are its store and `prefix` has its network. Others' clusters have
/// no such list, and neither have those that were made by hand.
pub(crate) fn hosts_around(endpoints: &[String], prefix: &str) -> Vec<Host> {
    let listed = fs::read_to_string(HOSTS).ok().and_then(|text| hosts::parse(&text).ok()).unwrap_or_default();
    let is_its_store =
        |host: &Host| host.is_store && endpoints.contains(&files::client_url(host.reached_at()));
    if files::CONFIG_KEY == format!("{prefix}/config") && listed.iter().any(is_its_store) {
        listed
    } else {
        Vec::new()
    }
}

/// Runs the command.
pub(crate) async fn run(args: &ClusterArgs) -> Result<Exit> {
    let (hosts, leaving) = match &args.command {
        ClusterCommand::Pack(args) => return pack::run(args).await,
        ClusterCommand::Replace { change, .. } if change.hosts.hosts.is_empty() => {
            crate::output::say("name the new host, as in `cli cluster replace web3 root@192.168.31.70`");
            return Ok(Exit::Usage);
        }
        ClusterCommand::Up(args) => (&args.change.hosts, None),
        ClusterCommand::Replace { change, old: name } | ClusterCommand::Remove { change, name } => {
            (&change.hosts, Some(name.as_str()))
        }
        ClusterCommand::Check(args) => (args, None),
        ClusterCommand::Upgrade(args) | ClusterCommand::Renew(RenewArgs { upkeep: args, .. }) => {
            (&args.hosts, None)
        }
    };
    let (ssh, programs, screen) = (Ssh::new()?, Programs::find(&hosts.programs)?, Screen::new(hosts.output));
    let done = match &args.command {
        ClusterCommand::Up(args) => {
            up::run(&args.change, &args.network, leaving, &ssh, &programs, &screen).await
        }
        ClusterCommand::Replace { change, .. } | ClusterCommand::Remove { change, .. } => {
            up::run(change, &NetworkArgs::default(), leaving, &ssh, &programs, &screen).await
        }
        ClusterCommand::Check(args) => check(args, &ssh, &programs, &screen).await,
        ClusterCommand::Upgrade(args) => upkeep::upgrade(args, &ssh, &programs, &screen).await,
        ClusterCommand::Renew(args) => upkeep::renew(args, &ssh, &programs, &screen).await,
        ClusterCommand::Pack(args) => pack::run(args).await,
    };
    ssh.close().await;
    screen.end()?;
    done
}

async fn check(args: &HostsArgs, ssh: &Ssh, programs: &Programs, screen: &Screen) -> Result<Exit> {
    let Some(mut look) = look::look(args, Change::default(), ssh, programs).await? else {
        return Ok(Exit::Usage);
    };
    let versions = checks::versions(&look.seen(), VERSION, false);
    look.found.extend(versions);
    let mut is_good = !args.pass_over(&mut look.found);
    screen.findings(look.reached.len(), &look.found);
    if look.reached.iter().any(|(_, seen, _)| seen.facts.weft.has_data) {
        let (hosts, sites) = steps::sites(look);
        let mut cluster = Cluster::new(screen, &hosts, sites);
        let serving = cluster.serving().await.unwrap_or_default();
        let mut away = checks::members(&hosts, &[], &serving);
        is_good &= !args.pass_over(&mut away);
        screen.found(&away);
        is_good &= cluster.show_health().await?;
        is_good &= cluster.test_paths().await?;
    }
    Ok(if is_good { Exit::Success } else { Exit::Failure })
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use clap::FromArgMatches as _;

    use super::*;

    #[test]
    fn only_problems_that_there_are_can_be_passed_over() {
        let args = |name| {
            let command = HostsArgs::augment_args(clap::Command::new("cli"));
            HostsArgs::from_arg_matches(&command.try_get_matches_from(["cli", "--ignore", name])?)
        };
        args("versoin").unwrap_err();
        let mut found = ["version", "clock"].map(|check| Finding::problem(check, "web1", "")).to_vec();
        assert!(args("version").unwrap().pass_over(&mut found));
        assert_eq!(found.len(), 1);
        assert!(!args("clock").unwrap().pass_over(&mut found));
        for page in ["README.md", "README.zh.md"] {
            let page = std::fs::read_to_string(format!("../docs/install/{page}")).unwrap();
            assert!(checks::NAMES.iter().all(|name| page.contains(&format!("\n| `{name}` |"))));
        }
    }
}
