//! A simulated admin who runs the real `cli cluster` commands against the simulated [`World`]. A command
//! yields before each operation, so a test can inject a fault between any two operations.

use std::{
    cell::{Cell, RefCell},
    fs,
    future::poll_fn,
    path::{Path, PathBuf},
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use clap::{Args as _, FromArgMatches as _};
use cli_common::{
    exit::Exit,
    hosts::{self, Host, locate::Inventory},
    output::with_causes,
};
use cli_protocol::{
    Call,
    cluster::{requests::Request, wire::LOCKED},
};
use cli_ssh::{binaries, screen::Screen};
use rand::RngExt as _;
use tempfile::TempDir;

use super::{
    agent,
    world::{Release, World},
};
use crate::cluster::{
    args::ClusterArgs,
    authority::CaDirs,
    dispatch,
    planning::inspected::InspectedHost,
    remote::{Agent, BackupSummary, Remote},
    session::Session,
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
            binaries: binaries::Release {
                machine: "",
                paths: ["/dev/null"; 3].map(PathBuf::from),
                sums: Release::Current.sums(),
            },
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
    binaries: binaries::Release,
}

async fn yield_once() {
    let mut has_waited = false;
    poll_fn(|_| if std::mem::replace(&mut has_waited, true) { Poll::Ready(()) } else { Poll::Pending }).await;
}

impl Agent for SimulatedRemote {
    /// Yields once, and then lets the machine answer. The response to a change may be lost while faults are
    /// enabled.
    async fn send<C: Call<Protocol = Request>>(
        &self,
        machine: &InspectedHost,
        call: C,
        payload: &[u8],
    ) -> Result<C::Response> {
        let request: Request = call.into();
        let is_trivial = agent::is_trivial(&request);
        if !is_trivial {
            yield_once().await;
        }

        let world = &mut *self.world.borrow_mut();
        let index = world.index_of(machine.facts.addresses[0].ip);
        ensure!(world.machines[index].login == Some(self.id), "the connection is lost");
        let response = world.answer(index, &request, payload);
        if !agent::is_read_only(&request) {
            self.changes.set(self.changes.get() + 1);
            ensure!(is_trivial || !world.has_faults || !world.rng.random_bool(0.01), "the answer is lost");
        }
        Ok(serde_json::from_value(response?).expect("the response must have the request's type"))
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

    fn binaries(&self, _: &InspectedHost) -> Result<&binaries::Release> {
        Ok(&self.binaries)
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

    async fn sleep(&self, duration: Duration) {
        yield_once().await;
        // A fast clock means fewer waiting steps, so more faults hit the steps that change something.
        self.seconds.set(self.seconds.get() + 4 * duration.as_secs());
    }

    fn elapsed_s(&self) -> u64 {
        self.seconds.get()
    }
}
