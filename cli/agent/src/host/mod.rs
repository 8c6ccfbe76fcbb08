//! `cli host serve`: the agent that the installer, `cli cluster`, runs as root on each host. It reads one
//! JSON request per line from standard input and writes each response to standard output, until the input
//! ends. A request that has started runs to completion even if the connection is lost.

mod adoption;
mod aside;
mod clients;
mod containers;
mod data;
mod dns;
mod docker;
mod firewall;
mod inspect;
mod port_probe;
mod prefix;
mod projects;
mod purge;
mod registered;
mod secrets;
mod services;
mod store;
pub(crate) mod system;
mod unit;
mod unpack;

use std::{
    fs::File,
    io::{self, Write as _},
    os::{
        fd::AsFd as _,
        unix::fs::{MetadataExt as _, OpenOptionsExt as _},
    },
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use clap::{Args, Subcommand};
use cli_common::{exit::Exit, runtime::with_runtime};
use cli_protocol::{
    Call as _,
    cluster::{
        host_key::signing_request,
        packed::Planner,
        requests::Request,
        wire::{BACKUP_TIMEOUT, LOCK, LOCKED, OptionalLine, READY, Response, VerifiedFeatures},
    },
    decode,
    projects::backups::files::read_assignment,
};
use cli_restic::Restic;
use nix::{
    errno::Errno,
    fcntl::{Flock, FlockArg},
    unistd::geteuid,
};
use overlay::exports::host::Netlink;
use overlay_api::containers::Name;
use store_client::Printable;
use tokio::{
    fs,
    io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader},
};

use self::adoption::{cutover, existing_store, undo};

/// How long to wait for an earlier command to release the lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(20);

/// Run the host agent of `cli cluster`
#[derive(Debug, Args)]
pub struct HostArgs {
    #[command(subcommand)]
    command: HostCommand,
}

#[derive(Debug, Subcommand)]
enum HostCommand {
    /// Serve requests from standard input
    Serve {
        /// Delete this binary, which was copied here for one command
        #[arg(long)]
        temporary: bool,
    },
    /// Serve the requests of `cli deploy`
    #[command(name = cli_protocol::projects::AGENT)]
    Projects,
    /// Run Compose for `cli run`
    #[command(name = cli_protocol::projects::COMPOSE_AGENT)]
    Compose {
        /// The deployed project
        project: Name,
        /// One of its services
        service: String,
        /// A saved revision of that service
        revision: String,
        /// The arguments for Compose
        #[arg(last = true)]
        arguments: Vec<String>,
    },
    /// Complete a change between etcd and the store if `cli cluster adopt` is lost
    Cutover,
    /// Install from a file created by `cli cluster pack`
    Unpack {
        /// File created by `cli cluster pack`
        file: PathBuf,
        /// Byte offset of the requests in the file
        offset: u64,
    },
}

/// Runs the command.
pub fn run(args: &HostArgs, planner: &dyn Planner) -> Result<Exit> {
    with_runtime(false, run_async(args, planner))?
}

async fn run_async(args: &HostArgs, planner: &dyn Planner) -> Result<Exit> {
    let temporary = match &args.command {
        HostCommand::Serve { temporary } => *temporary,
        HostCommand::Unpack { .. } => true,
        HostCommand::Projects | HostCommand::Compose { .. } | HostCommand::Cutover => false,
    };
    if temporary {
        std::fs::remove_file(std::env::current_exe()?)?;
    }
    ensure!(geteuid().is_root(), "this command must run as root");

    match &args.command {
        HostCommand::Serve { .. } => serve(planner).await,
        HostCommand::Projects => Box::pin(projects::serve()).await,
        HostCommand::Compose { project, service, revision, arguments } => {
            projects::exec_compose(project, service, revision, arguments).await
        }
        HostCommand::Cutover => Box::pin(cutover::watch()).await,
        HostCommand::Unpack { file, offset } => unpack::unpack(file, *offset, planner).await,
    }
}

async fn serve(planner: &dyn Planner) -> Result<Exit> {
    let _lock = lock(Path::new(LOCK), LOCK_TIMEOUT).await.context(LOCK)?;
    let mut input = greet()?;

    let mut line = String::new();
    let mut listeners = port_probe::Listeners::default();
    let mut backup = store::Backup::default();
    while input.read_line(&mut line).await? > 0 {
        let response = match decode(&line) {
            Ok(request) => handle_request(request, &mut input, &mut listeners, &mut backup, planner).await,
            Err(error) => Err(error.into()),
        };
        respond(response)?;
        line.clear();
    }
    Ok(Exit::Success)
}

/// The requests of the operator's command.
type Input = BufReader<fs::File>;

/// Tells the operator's command that the agent runs, and returns its requests.
fn greet() -> Result<Input> {
    let mut out = io::stdout();
    writeln!(out, "{READY}")?;
    out.flush()?;

    let stdin = File::from(io::stdin().as_fd().try_clone_to_owned()?);
    Ok(BufReader::new(fs::File::from_std(stdin)))
}

fn respond(result: Result<serde_json::Value>) -> Result<()> {
    let response = match result {
        Ok(value) => Response::Done(value),
        Err(error) => Response::Failed(format!("{error:#}")),
    };
    send(&response)
}

fn send(response: &Response<serde_json::Value>) -> Result<()> {
    let mut out = io::stdout();
    serde_json::to_writer(&mut out, response)?;
    writeln!(out)?;
    Ok(out.flush()?)
}

fn shown(path: Option<PathBuf>) -> OptionalLine {
    OptionalLine(path.map(|path| path.display().to_string()))
}

async fn lock(path: &Path, timeout: Duration) -> Result<Flock<File>> {
    try_lock(path, timeout).await?.context(LOCKED)
}

/// Takes a lock, or returns `None` if another process keeps it for `timeout`. Anyone who can open a file can
/// lock it, so only root may open this one. A world-readable lock file, as earlier releases created, is
/// replaced once it is unlocked, or after `timeout`.
async fn try_lock(path: &Path, timeout: Duration) -> Result<Option<Flock<File>>> {
    let mut retries = timeout.as_secs();
    loop {
        let file = File::options().append(true).create(true).mode(0o600).open(path)?;
        let is_public = file.metadata()?.mode() & 0o077 != 0;
        match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
            // Another command has just replaced the lock file, so open it again.
            Ok(lock) if lock.metadata()?.nlink() == 0 => {}
            Ok(lock) if !is_public => return Ok(Some(lock)),
            Ok(_held) => std::fs::remove_file(path)?,
            Err((_, Errno::EWOULDBLOCK)) if retries > 0 => {
                retries -= 1;
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            Err((_, Errno::EWOULDBLOCK)) if is_public => std::fs::remove_file(path)?,
            Err((_, Errno::EWOULDBLOCK)) => return Ok(None),
            Err((_, error)) => bail!(error),
        }
    }
}

/// Executes one request. `input` supplies the file contents that follow a write request.
#[allow(clippy::too_many_lines, reason = "each request has one arm")]
async fn handle_request(
    request: Request,
    input: &mut Input,
    listeners: &mut port_probe::Listeners,
    backup: &mut store::Backup,
    planner: &dyn Planner,
) -> Result<serde_json::Value> {
    match request {
        Request::Inspect(call) => call.respond(inspect::facts().await?),
        Request::Write(call) => {
            // Read the contents first, so that the next request is found even if the write fails.
            let mut contents = vec![0; usize::try_from(call.size)?];
            input.read_exact(&mut contents).await?;
            call.respond(prefix::write(&call.path, call.mode, &contents)?)
        }
        Request::Delete(call) => call.respond(system::remove(&call.path)?),
        Request::CompleteInstallation(call) => {
            call.respond(services::complete_installation(call.systemd, &call.sums).await?)
        }
        Request::Restart(call) => {
            call.respond(services::restart(call.service, call.limit_s.map(Duration::from_secs)).await?)
        }
        Request::StopOverlayd(call) => call.respond(services::stop_overlayd().await?),
        Request::DisableMember(call) => call.respond(services::disable_member().await?),
        Request::StartBackups(call) => {
            call.respond(OptionalLine(services::start_backups(BACKUP_TIMEOUT).await?))
        }
        Request::MoveDataAside(call) => call.respond(shown(data::move_data_aside().await?)),
        Request::StageBackup(call) => {
            call.respond(data::stage_backup(&call.name, &call.url, &call.token, call.bump).await?)
        }
        Request::UseBackup(call) => call.respond(data::use_backup()?),
        Request::TearDown(call) => call.respond(Box::pin(data::tear_down()).await?),
        Request::DeleteSecrets(call) => call.respond(Box::pin(secrets::delete()).await?),
        Request::Purge(call) => call.respond(Box::pin(purge::purge()).await?),
        Request::Diagnose(call) => call.respond(store::diagnose(&call.endpoints, call.what).await?),
        Request::KeepRevocations(call) => call.respond(unpack::keep_revocations()?),
        Request::WaitForStore(call) => call.respond(store::wait(call.endpoints.clone()).await?),
        Request::Key(call) => {
            call.respond(signing_request(&call.path).with_context(|| call.path.display().to_string())?)
        }
        Request::Answer(call) => call.respond(listeners.start(&call.ports).await),
        Request::Reach(call) => call.respond(port_probe::probe(&call.targets).await),
        Request::Tunnel(call) => call.respond(inspect::tunnel(&Netlink::open()?).await),
        Request::ConfigureDocker(call) => {
            call.respond(docker::configure(call.restart, call.settings.as_deref()).await?)
        }
        Request::StartNames(call) => call.respond(VerifiedFeatures(dns::start(&call.services).await?)),
        Request::SetUpNames(call) => {
            call.respond(dns::set_up(planner.plan_dns(inspect::facts().await?)).await?)
        }
        Request::WithdrawNames(call) => call.respond(containers::withdraw_dns_records().await?),
        Request::ReadStore(call) => call.respond(store::read(call.endpoints.clone()).await?),
        Request::ReadClients(call) => call.respond(clients::read(call.endpoints.clone()).await?),
        Request::InspectClient(call) => call.respond(registered::inspect(call.registration.clone())),
        Request::WriteClientFiles(call) => call.respond(registered::write(
            &call.files,
            &call.ca,
            call.certificate.as_deref(),
            call.like.as_ref(),
        )?),
        Request::RepointApiServer(call) => {
            call.respond(registered::repoint(&call.settings_files, &call.from, &call.to).await?)
        }
        Request::ChangeStore(call) => {
            call.respond(store::change(call.endpoints.clone(), call.change.clone()).await?)
        }
        Request::SaveBackup(call) => call.respond(backup.save(call.endpoints.clone()).await?),
        Request::KeepBackup(call) => {
            call.respond(shown(Some(store::keep_backup(call.endpoints.clone()).await?)))
        }
        Request::OpenBackup(call) => call.respond(backup.open(call.path.clone())?),
        Request::ReadBackup(call) => call.respond(backup.next_chunk()?),
        Request::ReadSchedule(call) => {
            call.respond(read_assignment(&call.project)?.map(|assignment| assignment.versioned))
        }
        Request::ListSnapshots(call) => call.respond(Restic::new(&call.repository, &call.project)?.list()?),
        Request::FindDaemons(call) => call.respond(adoption::daemons::find().await?),
        Request::FindCaKeys(call) => call.respond(adoption::ca_keys::find(&call.beside, &call.ca)),
        Request::ReadExistingStore(call) => {
            call.respond(existing_store::read(&call.member, &call.prefix).await?)
        }
        Request::BackUpExistingStore(call) => {
            call.respond(shown(Some(existing_store::back_up(&call.member).await?)))
        }
        Request::ReleaseStore(call) => {
            call.respond(existing_store::release(&call.member, &call.prefix, &call.addresses).await?)
        }
        Request::PrepareAdoption(call) => call.respond(undo::prepare(&call.daemons).await?),
        Request::SwitchDaemon(call) => call.respond(Box::pin(adoption::switch::run(&call.switch)).await?),
        Request::RestoreDaemon(call) => call.respond(Box::pin(undo::restore_on_request(call.service)).await?),
        Request::ForgetAdoption(call) => call.respond(undo::forget()?),
        Request::PrepareCutover(call) => {
            call.respond(Box::pin(cutover::prepare(&call.plan, call.switch.as_deref())).await?)
        }
        Request::LeadCutover(call) => call.respond(Box::pin(cutover::obey(&call.id, &call.order)).await?),
        Request::ReadExcerpt(call) => call.respond(cutover::read(&call.id, call.excerpt).await?),
        Request::WriteChunk(call) => {
            call.respond(cutover::receive(&call.id, call.offset, &call.chunk).await?)
        }
        Request::OpenPorts(call) => call.respond(firewall::open(call.firewall, &call.openings).await?),
        Request::ClosePorts(call) => call.respond(firewall::close(|_| true).await?),
        Request::RemoveRules(call) => call.respond(firewall::close(|rule| call.rules.contains(rule)).await?),
        Request::Tell(call) => {
            // A closed pipe must not stop the installation.
            let _ = writeln!(Printable::text(io::stdout()), "{}", call.text);
            call.respond(())
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::{fs::Permissions, os::unix::fs::PermissionsExt as _};

    use super::*;

    #[tokio::test]
    async fn only_the_owner_can_hold_the_lock() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("lock");
        for is_held in [false, true] {
            let public = File::create(&path).unwrap();
            public.set_permissions(Permissions::from_mode(0o644)).unwrap();
            let _held = is_held.then(|| Flock::lock(public, FlockArg::LockShared).unwrap());
            let _own = lock(&path, Duration::ZERO).await.unwrap();
            assert_eq!(path.metadata().unwrap().mode() & 0o777, 0o600);
            assert!(lock(&path, Duration::ZERO).await.is_err());
            std::fs::remove_file(&path).unwrap();
        }
    }
}
