//! `cli`: Weft's operator tool. This file parses the command line, runs the command and returns the exit
//! code.
//!
//! | crate | commands |
//! |---|---|
//! | this one | `pki`, `demo`, `overlay config`, `help` and `completions` |
//! | [`cli_agent`] | the commands that systemd units, container runtimes and `cli cluster` run on a host |
//! | [`cli_install`] | `cluster` and `kube` |
//! | [`cli_deploy`] | `deploy`, `undeploy`, `ps`, `logs`, `exec`, `run`, `stop`, `start`, `restart`, `port-forward`, `volume` and `ingress` |
//! | [`cli_diagnose`] | `health`, `ping-mesh`, `flows`, `containers`, `reach`, `service`, `drain` and `overlay datapath` |
//! | [`cli_etcdctl`] | the commands of etcdctl, `backup`, `migrate` and `store` |
//! | [`cli_common`] | none: it contains the code that the others share |

mod acknowledge;
mod args;
mod demo;
mod etcdctl_api;
mod help;
mod manual;
mod network_config;
#[cfg(test)]
mod passthrough_tests;
mod pki;
mod route;

use std::{
    ffi::OsString,
    io::{self, Write},
    process::ExitCode,
};

use args::{Cli, Command, OverlayCommand, OverlayCommandArgs};
use clap::{CommandFactory as _, FromArgMatches as _, Subcommand as _, error::ContextKind};
use cli_agent::{
    cni_list, docker_opts, env_file, flannel_plugin, give_keys, host, network, watch_containers,
};
use cli_common::{
    command_line::{self, command_name, program_name},
    complete,
    connect::login::Api,
    exit::Exit,
    highlight, output,
    runtime::with_runtime,
};
use cli_diagnose::{containers, datapath, flows, health, ping_mesh, reach};
use cli_etcdctl::{
    data::{backup, migrate, store},
    v2, v3,
};
use cli_install::{cluster, kube};
use etcdctl_api::Choice;
// Linking this crate clears the developer's environment variables, which would otherwise affect tests that
// parse a command line.
#[cfg(test)]
use weft_test_support as _;

/// Runs the program with the process's arguments, and returns its exit code. `--version` prints `version`.
///
/// This is a multi-call binary: depending on the name under which it is invoked, it acts as `etcdctl`,
/// `etcdutl` or a CNI plugin, among others.
pub fn main(version: &'static str) -> ExitCode {
    let argv: Vec<OsString> = std::env::args_os().collect();
    let api = std::env::var("ETCDCTL_API").unwrap_or_default();
    match (program_name(&argv), api.as_str()) {
        (Some("etcdctl"), "3") => v3::etcdctl(&argv),
        (Some("etcdutl"), _) => v3::etcdutl(&argv),
        (Some("flannel"), _) => flannel_plugin::main(),
        // `weft` is also the CNI plugin's name. Container runtimes pass it variables, but no arguments.
        (Some("weft"), _) if argv.len() == 1 && std::env::var_os("CNI_COMMAND").is_some() => {
            flannel_plugin::main()
        }
        (Some("etcdctl"), "") => match etcdctl_api::choose(&argv, &|name| std::env::var(name).ok()) {
            Choice::V2 => run(&argv, Api::V2, version),
            Choice::V3 => v3::etcdctl(&argv),
            Choice::Either { default } => match v2::detect_api(&argv, default) {
                Ok(Api::V2) => run(&argv, Api::V2, version),
                Ok(Api::V3) => v3::etcdctl(&argv),
                Err(exit) => exit.into(),
            },
        },
        (_, "2") => run(&argv, Api::V2, version),
        (Some("etcdctl"), _) => {
            let _ = writeln!(io::stderr(), "ETCDCTL_API={api}: unsupported API version: set it to 2 or 3");
            Exit::Failure.into()
        }
        _ => run(&argv, Api::V3, version),
    }
}

/// Returns the clap definitions of all command lines, by name. Unlike `--help`, they include hidden commands,
/// flags and aliases, so a test can check that nothing released has been removed.
pub fn definitions() -> [(&'static str, clap::Command); 5] {
    [
        ("cli", Cli::command()),
        ("v2-users", v2::UsersLine::command()),
        ("etcdctl3", v3::Etcdctl::command()),
        ("etcdutl", v3::Etcdutl::command()),
        ("txn-request", v3::TxnLine::command()),
    ]
}

/// Runs a command line of `cli`, or of a program that `cli` replaces. Both etcd APIs have `user`, `role` and
/// `auth` commands, and `auth_api` selects which API they apply to.
fn run(argv: &[OsString], auth_api: Api, version: &'static str) -> ExitCode {
    if let Some(page) = manual::page(argv) {
        // A pager may close the pipe.
        let _ = io::stdout().write_all(page.as_bytes());
        return Exit::Success.into();
    }
    if argv.len() == 3 && argv[1..] == ["help", "all"] {
        let _ = help::complete(root_command(argv, version)).print_help();
        return Exit::Success.into();
    }

    let root = root_command(argv, version);
    let argv = command_line::for_clap(argv, &root);
    let command = command_name(&argv).unwrap_or_default();
    if auth_api == Api::V2 && v2::is_users_command(command) {
        return v2::run_users(&argv);
    }

    let result = if command == "member" && v3::has_write_out_flag(&argv) {
        run_v3_member(&argv)
    } else {
        parse_and_run(&argv, root)
    };
    result.unwrap_or_else(|error| {
        if output::is_closed_pipe(&error) {
            return Exit::Success.into();
        }
        output::print_stderr(format_args!("Error:  {}", output::with_causes(&error)));
        Exit::Failure.into()
    })
}

/// Returns the name by which the help, the version and the completions call this program.
fn own_name(argv: &[OsString]) -> &'static str {
    if program_name(argv) == Some("weft") { "weft" } else { "cli" }
}

fn root_command(argv: &[OsString], version: &str) -> clap::Command {
    // Scripts and earlier releases parse the beginning of this line.
    let version: &str = format!("{version} - the command line of Weft").leak();
    Cli::command().name(own_name(argv)).version(version)
}

/// Runs a `member` command in the syntax of etcdctl 3.
fn run_v3_member(argv: &[OsString]) -> anyhow::Result<ExitCode> {
    if let Ok(matches) = v3::Etcdctl::command().try_get_matches_from(argv)
        && let Some(exit) = route::choose(argv, &matches, &mut io::stdout())?
    {
        return Ok(exit);
    }
    Ok(v3::etcdctl(argv))
}

fn parse_and_run(argv: &[OsString], root: clap::Command) -> anyhow::Result<ExitCode> {
    let matches = help::brief(root).try_get_matches_from(argv);
    let (mut cli, matches) = match matches.and_then(|matches| Ok((Cli::from_arg_matches(&matches)?, matches)))
    {
        Ok(parsed) => parsed,
        Err(error) => return Ok(usage(error, argv)),
    };
    if let Command::Health(args) = &mut cli.command {
        args.as_etcdctl = command_name(argv) == Some("cluster-health");
    }

    let mut out = if cli.command.prints_report() { highlight::stdout() } else { Box::new(io::stdout()) };
    if let Some(exit) = route::choose(argv, &matches, &mut out)? {
        return Ok(exit);
    }
    dispatch(cli.command, own_name(argv), out)
}

/// Prints help or a usage error, and returns the exit code. A command that replaces another program uses that
/// program's codes.
fn usage(mut error: clap::Error, argv: &[OsString]) -> ExitCode {
    if !error.use_stderr() {
        let _ = error.print();
        return Exit::Success.into();
    }

    let hint = hint(argv);
    if hint.is_some() {
        // The hint is more useful than clap's spelling suggestion.
        error.remove(ContextKind::SuggestedSubcommand);
    }
    let _ = error.print();
    if let Some(hint) = hint {
        let _ = writeln!(io::stderr(), "\n{hint}");
    }

    let root = Cli::command();
    let command = command_name(argv).and_then(|name| root.find_subcommand(name));
    match command.map_or("", clap::Command::get_name) {
        name if v3::CliCommand::has_subcommand(name) => v3::usage_exit(&error),
        name if v2::KeyCommand::has_subcommand(name) => Exit::Failure.into(),
        "member" | "docker-opts" => Exit::Failure.into(),
        _ => Exit::Usage.into(),
    }
}

/// Suggests the right command if this command line is valid for another program or API.
fn hint(argv: &[OsString]) -> Option<String> {
    if let Some(suggestion) = help::suggestion(own_name(argv), argv) {
        return Some(suggestion);
    }

    match command_name(argv)? {
        name @ ("put" | "del" | "txn") => Some(format!(
            "{name} is a command of etcd's v3 API: run `cli kv {name}`, or set ETCDCTL_API=3 when using the \
             etcdctl symlink"
        )),
        "exec-watch" => Some(
            "exec-watch is not supported: pipe `cli watch KEY --forever` into your program, or, for a v3 \
             key, run `cli kv watch KEY -- COMMAND`"
                .to_owned(),
        ),
        name if v2::is_users_command(name) => {
            if !v2::parses_as_users_command(argv) {
                return None;
            }
            Some("for the users of the v2 API set ETCDCTL_API=2".to_owned())
        }
        _ if program_name(argv) == Some("etcdctl") && v3::parses_as_etcdctl(argv) => {
            Some("this command line is for etcd's v3 API: set ETCDCTL_API=3".to_owned())
        }
        _ => backup::hint(argv).or_else(|| pki::unsupported_hint(argv)),
    }
}

/// Runs a command. The process must still have a single thread, because the demo enters a user namespace.
fn dispatch(
    mut command: Command,
    own_name: &'static str,
    mut out: impl Write + Send,
) -> anyhow::Result<ExitCode> {
    if let Some(store) = command.store_mut() {
        cli_common::connect::ask_missing_password(store, cli_common::connect::PASSWORD_PROMPT)?;
    }

    let exit = match command {
        Command::Health(args) => health::run(&args, &mut out)?,
        Command::PingMesh(args) => ping_mesh::run(&args, &mut out)?,
        Command::Flows(args) => flows::run(&args, &mut out)?,
        Command::Containers(args) => containers::run(&args, &mut out)?,
        Command::Reach(args) => reach::run(&args, &mut out)?,
        Command::Service(args) => containers::service::run(&args, &mut out)?,
        Command::Drain(args) => containers::drain::run(&args, &mut out)?,
        Command::Key(command) => v2::run(command)?,
        Command::Member(args) if args.is_v3() => return Ok(v3::run_member(args.command, &args.store)),
        Command::Member(args) => v2::run_member(&args)?,
        Command::V3(command) => return Ok(v3::run_cli(*command)),
        Command::Cluster(args) => cluster::run(&args)?,
        Command::Project(command) => return cli_deploy::run(&command),
        Command::Kube(args) => return Ok(kube::run(&args)?.into()),
        Command::Host(args) => host::run(&args, &cluster::PackedPlanner)?,
        Command::WatchContainers(args) => match watch_containers::run(&args)? {},
        Command::DockerOpts(args) => docker_opts::run(&args)?,
        Command::Network(command) => network::run(&command, &mut out)?,
        Command::EnvFile(args) => env_file::run(&args)?,
        Command::GiveKeys(args) => give_keys::run(&args)?,
        Command::CniList(args) => cni_list::run(&args)?,
        Command::Overlay(OverlayCommandArgs { command, output }) => match command {
            OverlayCommand::Config(args) => {
                with_runtime(args.store.debug, network_config::run(&args, &mut out))??
            }
            OverlayCommand::Acknowledge(args) => {
                with_runtime(args.store.debug, acknowledge::run(&args, &mut out))??
            }
            OverlayCommand::Datapath(args) => datapath::run(&args, output.into(), &mut out)?,
        },
        Command::Store(args) => store::run(args, &mut out)?,
        Command::Backup(args) => backup::run(args)?,
        Command::Migrate(args) => migrate::run(&args)?,
        Command::Pki(command) => return pki::run(command),
        Command::Demo(args) => return demo::run(args),
        Command::Completions { shell, name } => {
            complete::print(shell, name.map_or(own_name, |name| name.leak()), &Cli::command(), &mut out)?;
            Exit::Success
        }
    };

    out.flush()?;
    Ok(exit.into())
}
