//! The top-level clap definition of `cli`. Most subcommands define their arguments and help text in the crate
//! that implements them.

use clap::{
    Parser, Subcommand,
    builder::{EnumValueParser, TypedValueParser as _},
};
use cli_agent::{cni_list, docker_opts, env_file, give_keys, host, network, watch_containers};
use cli_common::{
    complete::CompletionShell,
    connect::StoreArgs,
    output::{OutputFormat, TextOrJson},
};
use cli_diagnose::{containers, datapath, flows, health, ping_mesh, reach};
use cli_etcdctl::{
    data::{backup, migrate, store},
    v2, v3,
};
use cli_install::{cluster, kube};

use crate::{demo, pki};

/// Set up a Weft cluster over SSH, and run Compose applications on it.
#[derive(Debug, Parser)]
#[command(name = "cli", version, about, max_term_width = 100)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
}

// `help.rs` groups and orders the visible commands. The hidden ones are run only by systemd units and by
// `cli cluster`.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    #[command(visible_alias = "cluster-health")]
    Health(health::HealthArgs),
    PingMesh(ping_mesh::PingMeshArgs),
    Flows(flows::FlowsArgs),
    Containers(containers::ContainersArgs),
    Reach(reach::ReachArgs),
    Service(containers::service::ServiceArgs),
    Drain(containers::drain::DrainArgs),
    Cluster(cluster::ClusterArgs),
    #[command(flatten)]
    Project(cli_deploy::Command),
    Kube(kube::KubeCommandArgs),
    #[command(hide = true)]
    Host(host::HostArgs),
    #[command(hide = true)]
    WatchContainers(watch_containers::WatchContainersArgs),
    #[command(flatten)]
    Key(v2::KeyCommand),
    Member(v2::MemberArgs),
    #[command(flatten)]
    V3(Box<v3::CliCommand>),
    DockerOpts(docker_opts::DockerOptsArgs),
    /// Manage this host's `weft` network for Compose projects and podman containers
    #[command(subcommand)]
    Network(network::NetworkCommand),
    #[command(hide = true)]
    EnvFile(env_file::EnvFileArgs),
    #[command(hide = true)]
    GiveKeys(give_keys::GiveKeysArgs),
    #[command(hide = true)]
    CniList(cni_list::CniListArgs),
    Overlay(OverlayCommandArgs),
    Store(store::StoreCommandArgs),
    Backup(backup::BackupArgs),
    Migrate(migrate::MigrateArgs),
    /// Create and inspect certificates, for a whole cluster or from cfssl files
    #[command(subcommand)]
    Pki(pki::PkiCommand),
    /// Run a three-host demo cluster (store, overlay, containers) on this machine
    Demo(demo::DemoArgs),
    /// Print a shell completion script
    #[command(after_help = "\
Examples:
  cli completions bash > /etc/bash_completion.d/cli
  cli completions zsh > /usr/local/share/zsh/site-functions/_cli
  cli completions fish > ~/.config/fish/completions/cli.fish

To complete the name `weft`, run `weft completions` instead.")]
    Completions {
        /// The shell
        shell: CompletionShell,
        /// The name to complete. `packaging/documents` needs this, because an emulator hides the name of a
        /// symlink
        #[arg(long, hide = true, value_name = "NAME")]
        name: Option<String>,
    },
}

/// Show or change the overlay's configuration, and inspect this host's data path
#[derive(Debug, clap::Args)]
pub(crate) struct OverlayCommandArgs {
    #[command(subcommand)]
    pub(crate) command: OverlayCommand,
    /// Output format
    // This must have the same type as `--output` in `StoreArgs`, because clap shares the value between the
    // two.
    #[arg(long, short, global = true, default_value = "text", value_name = "FORMAT")]
    #[arg(value_parser = EnumValueParser::new().map(|format| match format {
        TextOrJson::Text => OutputFormat::Simple,
        TextOrJson::Json => OutputFormat::Json,
    }))]
    pub(crate) output: OutputFormat,
}

#[derive(Debug, Subcommand)]
pub(crate) enum OverlayCommand {
    Config(crate::network_config::ConfigArgs),
    Acknowledge(crate::acknowledge::AcknowledgeArgs),
    Datapath(datapath::DatapathArgs),
}

impl Command {
    /// Returns whether the command's output gets colours on a terminal.
    pub(crate) fn prints_report(&self) -> bool {
        match self {
            Command::Health(args) => !args.as_etcdctl,
            Command::PingMesh(_) | Command::Containers(_) | Command::Service(_) => true,
            _ => false,
        }
    }

    /// Returns the connection options if the command connects to the store. The etcdctl 3 commands return
    /// `None`, because they have their own options.
    pub(crate) fn store_mut(&mut self) -> Option<&mut StoreArgs> {
        match self {
            Command::Health(args) => Some(&mut args.store),
            Command::PingMesh(args) => Some(&mut args.store),
            Command::Flows(args) => Some(&mut args.store),
            Command::Containers(args) => Some(&mut args.store),
            Command::Reach(args) => Some(&mut args.store),
            Command::Service(args) => Some(&mut args.store),
            Command::Drain(args) => Some(&mut args.store),
            Command::Overlay(OverlayCommandArgs { command: OverlayCommand::Config(args), .. }) => {
                Some(&mut args.store)
            }
            Command::Overlay(OverlayCommandArgs { command: OverlayCommand::Acknowledge(args), .. }) => {
                Some(&mut args.store)
            }
            Command::Key(command) => Some(command.store_mut()),
            Command::Member(args) if !args.is_v3() => Some(&mut args.store),
            Command::Migrate(args) => Some(&mut args.store),
            Command::Backup(args) => args.command.store_mut(),
            Command::Store(args) => args.store_mut(),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use clap::CommandFactory as _;
    use cli_common::command_line::{self, parse};

    use super::*;

    #[test]
    fn the_definition_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn options_are_accepted_before_and_after_the_command() {
        for line in ["cli -o json member list", "cli member -o json list", "cli member list -o json"] {
            let cli = parse::<Cli>(&line.split(' ').map(Into::into).collect::<Vec<_>>()).expect(line);
            let Command::Member(member) = cli.command else { panic!("{line} is not a member command") };
            assert_eq!(member.store.output, OutputFormat::Json, "{line}");
        }
    }

    #[test]
    fn endpoints_are_split_at_commas_and_accept_legacy_flags() {
        for line in ["cli get /a --endpoints a,b", "cli get /a --endpoint a --peers b", "cli get -C a,b /a"] {
            let cli = Cli::try_parse_from(line.split(' ')).expect(line);
            let Command::Key(mut key) = cli.command else { panic!("{line} is not a key command") };
            assert_eq!(key.store_mut().endpoints, ["a", "b"], "{line}");
        }
    }

    #[test]
    fn compatible_command_lines_are_normalized_for_clap() {
        for (written, for_clap) in [
            ("cli get /a", "cli get /a"),
            ("cli --no-sync get /a", "cli get --no-sync /a"),
            ("cli --endpoints http://h:1 backup save f", "cli backup save --endpoints http://h:1 f"),
            ("cli --endpoints http://h:1 -o json get /a", "cli get --endpoints http://h:1 -o json /a"),
            ("cli --endpoints=x --ca-file c set /a -- -1", "cli set --endpoints=x --ca-file c /a -- -1"),
            ("cli -ojson member list", "cli member list -ojson"),
            ("cli --prefix kv get /", "cli kv get --prefix /"),
            ("cli --prefix /net health", "cli health --prefix /net"),
            ("cli -f watch /a", "cli watch -f /a"),
            ("cli --data-dir d backup restore f", "cli backup restore --data-dir d f"),
            ("cli --help", "cli --help"),
            ("cli --bogus get", "cli get --bogus"),
            ("cli --endpoints", "cli --endpoints"),
            ("cli --prefix=true --keys-only=false kv get / --hex=T", "cli kv get --prefix / --hex"),
            ("cli kv get --limit=1 -- --prefix=true", "cli kv get --limit=1 -- --prefix=true"),
            ("cli kv txn -i=true", "cli kv txn -i"),
            ("cli ls -rp -sort=1 -ojson /", "cli ls -rp --sort -ojson /"),
            ("cli set /a 1 --ttl -5", "cli set /a 1 --ttl -5"),
            ("cli pki inspect -ojson x", "cli pki inspect -ojson x"),
            ("cfssl gencert -initca ca-csr.json", "cli pki gencert --initca ca-csr.json"),
            (
                "cfssl gencert -ca=ca.pem -ca-key ca-key.pem --config=c -profile=www -bogus s.json",
                "cli pki gencert --ca=ca.pem --ca-key ca-key.pem --config=c --profile=www --bogus s.json",
            ),
            ("cfssljson -bare ca -", "cli pki json --force --bare ca -"),
            ("cli pki json -f x -h -- -bare", "cli pki json -f x -h -- -bare"),
            ("cli pki json -f=x -stdout", "cli pki json -f=x --stdout"),
            ("/usr/local/bin/cfssl-certinfo -cert ca.pem", "cli pki certinfo --cert ca.pem"),
            (
                "/opt/kubernetes/bin/mk-docker-opts.sh -k X -d /run/flannel/subnet.env",
                "cli docker-opts -k X -d /run/flannel/subnet.env",
            ),
            ("etcdctl --ca-file=ca.pem cluster-health", "etcdctl cluster-health --ca-file=ca.pem"),
            ("cli exec web.shop ls -la --help=false", "cli exec web.shop ls -la --help=false"),
            (
                "cli run -rm -ie A=1 web -host h rm -rf --tty=0",
                "cli run --rm -ie A=1 web --host h rm -rf --tty=0",
            ),
            ("cli run --entrypoint java web -jar x --rm=0", "cli run --entrypoint java web -- -jar x --rm=0"),
            ("cli ingress up -eab-hmac-key -key", "cli ingress up --eab-hmac-key -key"),
            ("./cli cfssl", "./cli cfssl"),
        ] {
            let argv: Vec<OsString> = written.split(' ').map(OsString::from).collect();
            let normalized = command_line::for_clap(&argv, &Cli::command());
            assert_eq!(normalized, for_clap.split(' ').map(OsString::from).collect::<Vec<_>>(), "{written}");
        }
    }
}
