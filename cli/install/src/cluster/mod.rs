//! `cli cluster`: installs a cluster on bare hosts over SSH, and maintains it.
//!
//! | Module | Responsibility | Depends on |
//! |---|---|---|
//! | [`commands`] | Runs each command: inspect, plan, confirm, apply, verify | All modules below |
//! | [`apply`] | Runs the steps of a plan, which change the hosts and the store | `session`, `probes` |
//! | [`session`] | Holds the state of one command, and asks for confirmation | `planning` |
//! | [`probes`] | Tests the network between the hosts | `planning`, [`remote`] |
//! | [`transport`] | Connects to the hosts with `ssh` | `planning`, [`remote`] |
//! | [`planning`] | Finds problems and computes the steps, without I/O | |
//! | [`packed`] | Plans on a host that is installed from a file | `planning` |
//!
//! Commands reach the hosts and the store only by requests through the trait [`remote::Remote`].
//! [`transport`] implements it, and so does a seeded model in the tests. On each host, `cli_agent::host` runs
//! as root and answers the requests.
//!
//! A command first updates the *roster*, which is the authoritative list of hosts in the store
//! ([`cli_common::hosts::Roster`]), and then changes the hosts. It records no progress, but inspects the
//! hosts on every run. Any admin can therefore rerun an interrupted command, which then does only the
//! remaining work.
//!
//! The *inventory* (`weft.hosts`) is a file on the operator's machine that tells a command which hosts to
//! contact first. A *member* is a Raft member of the store, and a *worker host* is a host without one.

mod apply;
mod args;
mod authority;
mod commands;
#[cfg(test)]
mod model;
mod packed;
mod planning;
mod probes;
mod remote;
mod session;
mod transport;

use anyhow::Result;
use cli_common::{exit::Exit, output, runtime::with_runtime};
use cli_ssh::{binaries::Binaries, screen::Screen};

pub use self::{args::ClusterArgs, packed::PackedPlanner};
use self::{
    args::ClusterCommand,
    authority::CaDirs,
    commands::{
        adopt, backup, check, client, down, pack, purge, renew, restore, selection,
        selection::InventorySnapshot, undo_adoption, up, upgrade,
    },
    planning::layout::Departure,
    remote::Remote,
    session::Session,
    transport::over_ssh::OverSsh,
};

/// Runs the command.
pub fn run(args: &ClusterArgs) -> Result<Exit> {
    with_runtime(false, run_async(args))?
}

async fn run_async(args: &ClusterArgs) -> Result<Exit> {
    match &args.command {
        ClusterCommand::Pack(args) => return pack::run(args).await,
        ClusterCommand::Selection(command) => return selection::run(command),
        _ => {}
    }

    let Some(hosts) = args.command.hosts() else { return Ok(Exit::Usage) };
    if matches!(args.command, ClusterCommand::Replace { .. }) && hosts.hosts.is_empty() {
        output::print_stderr("name the new host, as in `cli cluster replace web3 root@192.168.31.70`");
        return Ok(Exit::Usage);
    }

    let screen = Screen::new(hosts.output);
    let inventory = match selection::inventory_for(&args.command, hosts) {
        Ok(inventory) => inventory,
        Err(error) => return Ok(output::wrong_usage(output::with_causes(&error))),
    };
    let snapshot = InventorySnapshot::take(inventory.clone());

    let remote = OverSsh::new(Binaries::find(&hosts.binaries)?)?;
    let mut session = Session::new(&remote, &screen, hosts, inventory, CaDirs::for_current_user());
    session.bypassed_inventory = selection::bypassed_inventory(hosts, &session.inventory);
    let result = dispatch(&args.command, &session).await;
    remote.close().await;

    // The hosts are already changed, so a read-only home directory must not fail the command.
    if let Err(error) = snapshot.remember(matches!(result, Ok(Exit::Success)), &screen) {
        screen.print(&format!("Note: the cluster could not be remembered: {error:#}"));
    }

    let result = result.map(|exit| screen.conclude(exit));
    screen.finish()?;
    result
}

async fn dispatch<R: Remote>(command: &ClusterCommand, session: &Session<'_, R>) -> Result<Exit> {
    session.conclude(Box::pin(run_command(command, session)).await)
}

async fn run_command<R: Remote>(command: &ClusterCommand, session: &Session<'_, R>) -> Result<Exit> {
    match command {
        ClusterCommand::Up(args) => up::run(session, &args.change, Some(args), None).await,
        ClusterCommand::Replace { change, old, accepted } => {
            session.screen.shortfalls.accept(accepted);
            up::run(session, change, None, Some(Departure { name: old, is_replaced: true })).await
        }
        ClusterCommand::Remove { change, name, accepted } => {
            session.screen.shortfalls.accept(accepted);
            up::run(session, change, None, Some(Departure { name, is_replaced: false })).await
        }
        ClusterCommand::Adopt(args) if args.undo => {
            Box::pin(undo_adoption::run(session, &args.maintenance.consent)).await
        }
        ClusterCommand::Adopt(args) => Box::pin(adopt::run(session, args)).await,
        ClusterCommand::Check(_) => check::run(session).await,
        ClusterCommand::Down { purge: true, maintenance, .. } if !maintenance.hosts.hosts.is_empty() => {
            purge::named_hosts(session, &maintenance.consent).await
        }
        ClusterCommand::Down { purge, lost, maintenance } => {
            down::run(session, &maintenance.consent, *purge, lost).await
        }
        ClusterCommand::Upgrade(args) => upgrade::run(session, &args.consent).await,
        ClusterCommand::Renew(args) => renew::run(session, args).await,
        ClusterCommand::Client(command) => Box::pin(client::run(session, command)).await,
        ClusterCommand::Backup { file, .. } => backup::run(session, file.as_deref()).await,
        ClusterCommand::Restore { file, restore_network_config, accepted, change } => {
            session.screen.shortfalls.accept(accepted);
            restore::run(session, change, file, *restore_network_config).await
        }
        ClusterCommand::Pack(args) => pack::run(args).await,
        ClusterCommand::Selection(command) => selection::run(command),
    }
}
