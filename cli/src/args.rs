//! The commands of `cli` with their arguments.

use clap::{
    Parser, Subcommand,
    builder::{EnumValueParser, TypedValueParser as _},
};

use crate::{
    cluster,
    common::output::{OutputFormat, TextOrJson},
    complete::CompletionShell,
    connect::StoreArgs,
    data::{backup, migrate, store},
    demo,
    diagnose::{containers, datapath, health, ping_mesh, reach},
    etcdctl::{v2, v3},
    on_host::{cni_list, docker_opts, env_file, give_keys, watch_containers},
    pki,
};

/// Weft's operator tool.
#[derive(Debug, Parser)]
#[command(name = "cli", version, about, max_term_width = 100)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
}

// `help.rs` gives the visible commands their order. Only units and `cli cluster` run the hidden ones.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    #[command(visible_alias = "cluster-health")]
    Health(health::HealthArgs),
    PingMesh(ping_mesh::PingMeshArgs),
    Containers(containers::ContainersArgs),
    Reach(reach::ReachArgs),
    Drain(containers::drain::DrainArgs),
    Cluster(cluster::ClusterArgs),
    Kube(crate::kube::KubeCommandArgs),
    #[command(hide = true)]
    Host(cluster::host::HostArgs),
    #[command(hide = true)]
    WatchContainers(watch_containers::WatchContainersArgs),
    #[command(flatten)]
    Key(v2::KeyCommand),
    Member(v2::MemberArgs),
    #[command(flatten)]
    V3(v3::CliCommand),
    DockerOpts(docker_opts::DockerOptsArgs),
    /// The network `weft` of this host, which Compose projects and podman's containers join
    #[command(subcommand)]
    Network(crate::on_host::network::NetworkCommand),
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
    /// Makes and shows certificates: a whole set, or one by one from cfssl's files
    #[command(subcommand)]
    Pki(pki::PkiCommand),
    /// Runs a cluster of three hosts on this machine, with store, overlay and containers
    Demo(demo::DemoArgs),
    /// Prints the completion script of a shell
    #[command(after_help = "\
Examples:
  cli completions bash > /etc/bash_completion.d/cli
  cli completions zsh > /usr/local/share/zsh/site-functions/_cli
  cli completions fish > ~/.config/fish/completions/cli.fish")]
    Completions {
        /// The shell
        shell: CompletionShell,
    },
}

/// Shows or changes the overlay network, and shows its packets on this host
#[derive(Debug, clap::Args)]
pub(crate) struct OverlayCommandArgs {
    #[command(subcommand)]
    pub(crate) command: OverlayCommand,
    /// Output format
    // It has the type that the store's options give it, because clap shares its value with them.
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
    Datapath(datapath::DatapathArgs),
}

impl Command {
    /// The options for the store, if the command asks it and has none of etcdctl 3.
    pub(crate) fn store_mut(&mut self) -> Option<&mut StoreArgs> {
        match self {
            Command::Health(args) => Some(&mut args.store),
            Command::PingMesh(args) => Some(&mut args.store),
            Command::Containers(args) => Some(&mut args.store),
            Command::Reach(args) => Some(&mut args.store),
            Command::Drain(args) => Some(&mut args.store),
            Command::Overlay(OverlayCommandArgs { command: OverlayCommand::Config(args), .. }) => {
                Some(&mut args.store)
            }
            Command::Key(command) => Some(command.store_mut()),
            Command::Member(args) if !args.is_v3() => Some(&mut args.store),
            Command::Migrate(args) => Some(&mut args.store),
            Command::Backup(args) => args.command.store_mut(),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::common::command_line::parse;

    #[test]
    fn the_definition_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn both_places_mean_the_same() {
        for line in ["cli -o json member list", "cli member -o json list", "cli member list -o json"] {
            let cli = parse::<Cli>(&line.split(' ').map(Into::into).collect::<Vec<_>>()).expect(line);
            let Command::Member(member) = cli.command else { panic!("{line} is not a member command") };
            assert_eq!(member.store.output, OutputFormat::Json, "{line}");
        }
    }

    #[test]
    fn endpoints_are_split_and_known_by_their_old_names() {
        for line in ["cli get /a --endpoints a,b", "cli get /a --endpoint a --peers b", "cli get -C a,b /a"] {
            let cli = Cli::try_parse_from(line.split(' ')).expect(line);
            let Command::Key(mut key) = cli.command else { panic!("{line} is not a key command") };
            assert_eq!(key.store_mut().endpoints, ["a", "b"], "{line}");
        }
    }
}
