//! A simulated admin who runs the real `cli cluster` commands against the simulated [`World`]. A command
//! yields before each operation, so a test can inject a fault between any two operations.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    fs,
    future::poll_fn,
    net::Ipv4Addr,
    path::{Path, PathBuf},
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, Waker},
};

use anyhow::{Context as _, Result, ensure};
use clap::{Args as _, FromArgMatches as _};
use cli_common::{
    exit::Exit,
    hosts::{self, Host, locate::Inventory},
    known_clients::MemberTable,
    output::with_causes,
    run::Output,
};
use cli_protocol::cluster::{
    store_wire::{StoreChange, StoreState},
    wire::{Diagnosis, LOCKED},
};
use cli_protocol::projects::backups::{Listing, Repository, Versioned};
use cli_ssh::screen::Screen;
use overlay_api::containers::Name;
use rand::RngExt as _;
use tempfile::TempDir;

use super::world::{Release, World};
use crate::cluster::{
    args::ClusterArgs,
    authority::CaDirs,
    commands::session::Session,
    dispatch,
    planning::{inspected::InspectedHost, ports::ProbeResult},
    remote::{BackupSummary, Operation, Remote},
};

/// An admin's machine: a temporary directory with the inventory and the CA keys.
pub(super) struct Admin(TempDir);

impl Admin {
    pub(super) fn new() -> Self {
        // Prefer a tmpfs, because disk syncs would dominate the run time.
        Self(tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap())
    }

    pub(super) fn authorities(&self) -> CaDirs {
        CaDirs(Some(self.0.path().join("config")))
    }

    /// Returns the path of a file in this admin's directory.
    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    pub(super) fn inventory(&self) -> Vec<Host> {
        hosts::parse(&fs::read_to_string(self.0.path().join("weft.hosts")).unwrap_or_default())
            .expect("the inventory must be valid")
    }

    pub(super) fn set_inventory(&self, list: &[Host]) {
        fs::write(self.0.path().join("weft.hosts"), hosts::print(list)).unwrap();
    }

    /// Copies the keys of the CAs that the other admin has created, and nothing else.
    pub(super) fn copy_keys_of(&self, other: &Self) {
        for ca_dir in fs::read_dir(other.0.path().join("config")).into_iter().flatten().flatten() {
            let name = ca_dir.file_name().into_string().unwrap();
            let copy = self.0.path().join("config").join(format!("copy-{name}"));
            if !name.starts_with("copy-") && fs::create_dir_all(&copy).is_ok() {
                fs::copy(ca_dir.path().join("ca-key.pem"), copy.join("ca-key.pem")).unwrap();
            }
        }
    }

    /// Starts `cli cluster` with the arguments in `command_line`. `id` must be unique among all commands.
    pub(super) fn start(&self, world: &Rc<RefCell<World>>, id: usize, command_line: &str) -> Command {
        let is_read_only = command_line.starts_with("check") || command_line.starts_with("backup");
        let yes = if is_read_only { "" } else { "--yes" };
        self.start_verbatim(world, id, &format!("{command_line} {yes}"), None)
    }

    /// Like [`Self::start`], but does not add `--yes`. `selected` is the inventory of another cluster of this
    /// admin.
    pub(super) fn start_verbatim(
        &self,
        world: &Rc<RefCell<World>>,
        id: usize,
        command_line: &str,
        selected: Option<Inventory>,
    ) -> Command {
        let list = self.0.path().join("weft.hosts");
        let args = ["cluster"]
            .into_iter()
            .chain(command_line.split_whitespace())
            .chain(["--list", list.to_str().unwrap()]);
        let matches =
            ClusterArgs::augment_args(clap::Command::new("cluster")).try_get_matches_from(args).unwrap();
        let command = ClusterArgs::from_arg_matches(&matches).unwrap().command;
        let screen = Rc::new(Screen::recording(world.borrow().output));
        let remote = Rc::new(SimulatedRemote {
            world: Rc::clone(world),
            id,
            seconds: Cell::new(0),
            changes: Cell::new(0),
        });
        let own_screen = Rc::clone(&screen);
        let own_remote = Rc::clone(&remote);
        let authorities = self.authorities();
        let inventory = Inventory::explicit(&list);
        let run = async move {
            let mut session =
                Session::new(&*own_remote, &own_screen, command.hosts().unwrap(), inventory, authorities);
            session.bypassed_inventory = selected;
            dispatch(&command, &session).await
        };
        Command { run: Box::pin(run), screen, remote }
    }
}

/// A running command. Dropping it interrupts it.
pub(super) struct Command {
    run: Pin<Box<dyn Future<Output = Result<Exit>>>>,
    screen: Rc<Screen>,
    remote: Rc<SimulatedRemote>,
}

impl Command {
    /// Runs the command's next operation. Returns its output, and its exit code if it has ended.
    pub(super) fn step(&mut self) -> (Vec<String>, Option<Exit>) {
        let polled = self.run.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        let mut lines = self.screen.take_lines();
        let exit = match polled {
            Poll::Pending => None,
            Poll::Ready(Ok(exit)) => Some(exit),
            Poll::Ready(Err(error)) => {
                lines.push(format!("Error: {}", with_causes(&error)));
                Some(Exit::Failure)
            }
        };
        (lines, exit)
    }

    pub(super) fn has_changed_anything(&self) -> bool {
        self.remote.changes.get() > 0
    }
}

impl Drop for Command {
    fn drop(&mut self) {
        if let Ok(mut world) = self.remote.world.try_borrow_mut() {
            for machine in &mut world.machines {
                machine.login = machine.login.filter(|login| *login != self.remote.id);
            }
        }
    }
}

/// The [`Remote`] of one simulated command, with a virtual clock and a count of attempted changes.
struct SimulatedRemote {
    world: Rc<RefCell<World>>,
    id: usize,
    seconds: Cell<u64>,
    changes: Cell<usize>,
}

async fn yield_once() {
    let mut has_waited = false;
    poll_fn(|_| if std::mem::replace(&mut has_waited, true) { Poll::Ready(()) } else { Poll::Pending }).await;
}

impl SimulatedRemote {
    /// Yields once, and then calls `act` with the index of `machine` in the world. Fails if this command is
    /// no longer logged in there.
    async fn run_on<T>(
        &self,
        machine: &InspectedHost,
        act: impl FnOnce(&mut World, usize) -> Result<T>,
    ) -> Result<T> {
        yield_once().await;
        let world = &mut *self.world.borrow_mut();
        let index = world.index_of(machine.facts.addresses[0].ip);
        ensure!(world.machines[index].login == Some(self.id), "the connection is lost");
        act(world, index)
    }

    /// Runs `act` like [`Self::run_on`], but counts it as a change, and may drop its response while faults
    /// are enabled.
    async fn change<T>(
        &self,
        machine: &InspectedHost,
        act: impl FnOnce(&mut World, usize) -> Result<T>,
    ) -> Result<T> {
        self.run_on(machine, |world, at| {
            self.changes.set(self.changes.get() + 1);
            let result = act(world, at);
            ensure!(!world.has_faults || !world.rng.random_bool(0.01), "the answer is lost");
            result
        })
        .await
    }
}

impl Remote for SimulatedRemote {
    async fn inspect(&self, destinations: &[String]) -> Vec<Result<InspectedHost>> {
        yield_once().await;
        let world = &mut *self.world.borrow_mut();
        let inspect = |destination: &String| {
            let index = world.machines.iter().position(|machine| machine.destination() == *destination);
            let index = index.context("No route to host")?;
            let machine = &mut world.machines[index];
            ensure!(machine.is_on && machine.has_ssh, "Connection timed out");
            ensure!(*machine.login.get_or_insert(self.id) == self.id, LOCKED);
            Ok(InspectedHost {
                ssh: destination.clone(),
                facts: world.facts(index),
                ..InspectedHost::default()
            })
        };
        destinations.iter().map(inspect).collect()
    }

    async fn find_nat(&self, _: Vec<(&mut InspectedHost, Option<&Host>)>) -> Result<()> {
        Ok(())
    }

    async fn test_ports(&self, _: &[(&Host, &InspectedHost)]) -> Result<Vec<ProbeResult>> {
        Ok(Vec::new())
    }

    async fn reaches(&self, from: &InspectedHost, address: Ipv4Addr) -> Result<bool> {
        self.run_on(from, |world, _| {
            Ok(world.machines.iter().any(|machine| machine.address == address && machine.is_on))
        })
        .await
    }

    fn has_different_binaries(&self, machine: &InspectedHost) -> bool {
        machine.facts.weft.sums == [format!("{:?}", Release::Earlier)]
    }

    async fn apply(&self, _: &Host, machine: &InspectedHost, operation: Operation<'_>) -> Result<()> {
        self.change(machine, |world, at| world.apply(at, operation)).await
    }

    async fn signing_request(&self, machine: &InspectedHost, key: &str) -> Result<String> {
        self.change(machine, |world, at| Ok(world.signing_request(at, key))).await
    }

    async fn read_store(&self, through: &InspectedHost, endpoints: &[String]) -> Result<StoreState> {
        self.run_on(through, |world, at| world.read_store(at, endpoints)).await
    }

    async fn read_clients(
        &self,
        through: &InspectedHost,
        endpoints: &[String],
    ) -> Result<BTreeMap<u64, MemberTable>> {
        self.run_on(through, |world, at| world.read_clients(at, endpoints)).await
    }

    async fn change_store(
        &self,
        through: &InspectedHost,
        endpoints: &[String],
        change: &StoreChange,
    ) -> Result<bool> {
        self.change(through, |world, at| world.change_store(at, endpoints, change)).await
    }

    async fn back_up(&self, through: &InspectedHost, endpoints: &[String]) -> Result<String> {
        self.read_store(through, endpoints).await.map(|_| "backup.db".to_owned())
    }

    async fn read_schedule(&self, from: &InspectedHost, _: &Name) -> Result<Option<Versioned>> {
        self.run_on(from, |_, _| Ok(None)).await
    }

    async fn list_snapshots(&self, through: &InspectedHost, _: &Name, _: &Repository) -> Result<Listing> {
        self.run_on(through, |_, _| Ok(Listing::Snapshots(Vec::new()))).await
    }

    async fn fetch_backup(&self, through: &InspectedHost, endpoints: &[String], file: &Path) -> Result<bool> {
        self.run_on(through, |world, at| {
            let is_current = world.read_store(at, endpoints)?.has_quorum;
            fs::write(file, world.backups.len().to_string())?;
            world.backups.push(world.store.clone());
            Ok(is_current)
        })
        .await
    }

    async fn copy_backup(&self, from: &InspectedHost, _: Option<&Path>, file: &Path) -> Result<String> {
        self.run_on(from, |world, at| {
            let number = world.machines[at].disk.backup.ok_or_else(|| anyhow::anyhow!("it has no backup"))?;
            fs::write(file, number.to_string())?;
            Ok("daily.db".to_owned())
        })
        .await
    }

    fn check_backup(&self, file: &Path) -> Result<BackupSummary> {
        let backup = self.world.borrow().backup(file)?.clone();
        let roster = backup.roster.map(|json| hosts::Roster::parse(&json).unwrap());
        Ok(BackupSummary {
            keys: 2,
            v2_keys: backup.is_network_v2.into(),
            revision: backup.revision,
            network: backup.network.filter(|_| !backup.is_network_v2),
            roster,
            revoked: backup.revoked.into_iter().collect(),
        })
    }

    async fn diagnose(&self, through: &InspectedHost, _: &[String], diagnosis: Diagnosis) -> Result<Output> {
        self.run_on(through, |world, _| {
            let is_mesh = matches!(diagnosis, Diagnosis::Mesh);
            if is_mesh && let Some(stdout) = world.probe_overrides.pop_front().flatten() {
                return Ok(Output { code: Some(1), stdout, ..Output::default() });
            }
            let paths = if is_mesh { world.paths() } else { Vec::new() };
            let is_healthy = world.has_quorum() && paths.iter().all(|path| path["status"] == "reached");
            let text = if is_healthy { "matrix\nmesh is complete\n" } else { "matrix\nmesh is broken\n" };
            let stdout = serde_json::json!({"paths": paths, "problems": [], "text": text}).to_string();
            Ok(Output { code: Some(i32::from(!is_healthy)), stdout, ..Output::default() })
        })
        .await
    }

    async fn pause(&self) {
        yield_once().await;
        // A fast clock means fewer waiting steps, so more faults hit the steps that change something.
        self.seconds.set(self.seconds.get() + 4);
    }

    fn elapsed_s(&self) -> u64 {
        self.seconds.get()
    }
}
