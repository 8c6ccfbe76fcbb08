//! Runs the commands. Those that change a project share a [session].

mod deploy;
mod exec;
mod logs;
mod ps;
mod replicas;
mod restore;
mod undeploy;

use std::process::ExitCode;

use anyhow::Result;
use cli_common::runtime::with_runtime;
use cli_ssh::ssh::Ssh;

use crate::{args::Command, session};

/// Runs the command.
pub fn run(command: &Command) -> Result<ExitCode> {
    with_runtime(false, run_async(command))?
}

async fn run_async(command: &Command) -> Result<ExitCode> {
    let ssh = Ssh::new()?;
    let result = match command {
        Command::Deploy(args) => {
            session::with_screen(&args.change, async |screen| Box::pin(deploy::run(&ssh, screen, args)).await)
                .await
        }
        Command::Undeploy(args) => {
            session::with_screen(&args.change, async |screen| {
                Box::pin(undeploy::run(&ssh, screen, args)).await
            })
            .await
        }
        Command::Ps(args) => ps::run(&ssh, args).await.map(ExitCode::from),
        Command::Logs(args) => logs::run(&ssh, args).await.map(ExitCode::from),
        Command::Exec(args) => exec::run(&ssh, args).await,
    };
    ssh.close().await;
    result
}
