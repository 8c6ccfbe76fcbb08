//! Runs the commands. Those that change a project share a [session](crate::session).

mod access;
mod deploy;
mod exec;
mod forward;
mod ingress;
mod lifecycle;
mod logs;
mod one_off;
mod ps;
mod release;
mod replicas;
mod restore;
mod undeploy;
mod volume;

use std::process::ExitCode;

use anyhow::Result;
use cli_common::runtime::with_runtime;
use cli_ssh::ssh::Ssh;

use crate::{
    args::{Command, VolumeCommand, ingress::IngressCommand},
    session::with_screen,
};

/// Runs the command.
pub fn run(command: &Command) -> Result<ExitCode> {
    with_runtime(false, run_async(command))?
}

async fn run_async(command: &Command) -> Result<ExitCode> {
    let ssh = &Ssh::new()?;
    let result = match command {
        Command::Deploy(args) => {
            with_screen(&args.change, async |screen| Box::pin(deploy::run(ssh, screen, args)).await).await
        }
        Command::Undeploy(args) => {
            with_screen(&args.change, async |screen| undeploy::run(ssh, screen, args).await).await
        }
        Command::Stop(args) => {
            with_screen(&args.change, async |screen| lifecycle::stop(ssh, screen, args).await).await
        }
        Command::Start(args) => {
            with_screen(&args.selection.change, async |screen| lifecycle::start(ssh, screen, args).await)
                .await
        }
        Command::Restart(args) => {
            with_screen(&args.selection.change, async |screen| lifecycle::restart(ssh, screen, args).await)
                .await
        }
        Command::Volume(VolumeCommand::Backup(args)) => {
            with_screen(&args.change, async |screen| volume::backup::run(ssh, screen, args).await).await
        }
        Command::Volume(VolumeCommand::Restore(args)) => {
            with_screen(&args.change, async |screen| volume::restore::run(ssh, screen, args).await).await
        }
        Command::Volume(VolumeCommand::Schedule(args)) => {
            with_screen(&args.change, async |screen| volume::schedule::run(ssh, screen, args).await).await
        }
        Command::Volume(VolumeCommand::Prune(args)) => {
            with_screen(&args.change, async |screen| volume::prune::run(ssh, screen, args).await).await
        }
        Command::Volume(VolumeCommand::Snapshots(args)) => {
            volume::repository::list(ssh, args).await.map(ExitCode::from)
        }
        Command::Volume(VolumeCommand::Verify(args)) => {
            Box::pin(volume::verify::run(ssh, args)).await.map(ExitCode::from)
        }
        Command::Volume(VolumeCommand::RunSchedule(args)) => {
            volume::scheduled::run(args).await.map(ExitCode::from)
        }
        Command::Volume(VolumeCommand::List(args)) => volume::list::run(ssh, args).await.map(ExitCode::from),
        Command::Ingress(IngressCommand::Up(args)) => {
            with_screen(&args.change, async |screen| Box::pin(ingress::up(ssh, screen, args)).await).await
        }
        Command::Ingress(IngressCommand::Root(args)) => ingress::root(ssh, args).await.map(ExitCode::from),
        Command::Ps(args) => ps::run(ssh, args).await.map(ExitCode::from),
        Command::Logs(args) => logs::run(ssh, args).await.map(ExitCode::from),
        Command::PortForward(args) => forward::run(ssh, args).await.map(ExitCode::from),
        Command::Exec(args) => exec::run(ssh, args).await,
        Command::Run(args) => Box::pin(one_off::run(ssh, args)).await,
    };
    ssh.close().await;
    result
}
