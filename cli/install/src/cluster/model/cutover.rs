//! Simulates hosts that have both etcd and the store, under a client that writes all the time. The hosts
//! follow the real rules of a [`cutover`], and may lose their power between any two of its steps.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use anyhow::{Context as _, Result, bail, ensure};
use cli_common::exit::Exit::{Failure, Success, Unchanged};
use cli_protocol::cluster::{
    adoption::cutover::{self, Engine, Excerpt, LogPosition, Member, Order, Phase, Progress, Source},
    requests::PrepareCutover,
    wire::Service,
};
use futures_util::FutureExt as _;
use rand::RngExt as _;

use super::{
    Simulation,
    seeded::seeds,
    world::{Release, World},
};

/// After this many steps of the simulation without an order, a host gives up.
const TIMEOUT_STEPS: usize = 30;

/// A member's data directory.
#[derive(Debug, Clone)]
struct Data {
    cluster: u64,
    /// The number of the client's writes in its log.
    writes: u64,
    /// Whether the member has logged anything.
    is_used: bool,
}

/// The unit of etcd or of the store.
#[derive(Debug, Clone, Default)]
struct Unit {
    data: Option<Data>,
    may_start: bool,
    is_running: bool,
}

#[derive(Debug, Clone, Default)]
struct Host {
    etcd: Unit,
    store: Unit,
    staged: Option<Data>,
    backup: u64,
    progress: Option<Progress>,
    is_watched: bool,
    idle_steps: usize,
}

impl Host {
    fn unit(&mut self, engine: Engine) -> &mut Unit {
        if engine == Engine::Etcd { &mut self.etcd } else { &mut self.store }
    }

    fn running(&mut self) -> Option<&mut Data> {
        assert!(!self.etcd.may_start || !self.store.may_start, "a reboot would start both members");
        [&mut self.etcd, &mut self.store].into_iter().find(|unit| unit.is_running)?.data.as_mut()
    }
}

/// The members of a cluster that has begun with etcd. They are on the first machines.
#[derive(Debug, Default)]
pub(super) struct Members {
    hosts: Vec<Host>,
    /// The number of acknowledged writes.
    acknowledged: u64,
    /// The cluster that has acknowledged the last write.
    current: u64,
    /// The program that does not start.
    broken: Option<Engine>,
    /// The host that reaches no other one.
    isolated: Option<usize>,
    /// The number of steps after which the host that takes the next one loses its power.
    fuse: Option<usize>,
}

impl Members {
    pub(super) fn progress(&self, at: usize) -> Option<Progress> {
        self.hosts.get(at)?.progress.clone()
    }
}

impl World {
    fn happens(&mut self, probability: f64) -> bool {
        self.has_faults && self.rng.random_bool(probability)
    }

    /// Lets the client write to the cluster that has a quorum. Returns that cluster.
    fn write_key(&mut self) -> Option<u64> {
        let is_only_elected = self.happens(0.3);
        let first = self.rng.random_range(0..self.members.hosts.len());
        let Members { hosts, acknowledged, current, isolated, .. } = &mut self.members;
        let quorum = hosts.len() / 2 + 1;

        let connected = hosts.iter_mut().enumerate().filter(|(at, _)| Some(*at) != *isolated);
        let mut group: Vec<&mut Data> = connected.filter_map(|(_, host)| host.running()).collect();
        let clusters: Vec<u64> = group.iter().map(|data| data.cluster).collect();
        let has_quorum = |cluster: &&u64| clusters.iter().filter(|other| other == cluster).count() >= quorum;
        let cluster = *clusters.iter().find(has_quorum)?;
        group.retain(|data| data.cluster == cluster);

        let leader = first % group.len();
        group.rotate_left(leader);
        if is_only_elected {
            group[0].is_used = true;
            return None;
        }

        let newest = group.iter().map(|data| data.writes).max();
        assert_eq!(newest, Some(*acknowledged), "a cluster serves that lacks acknowledged writes");
        *acknowledged += 1;
        // The other members fall behind.
        for data in &mut group[..quorum] {
            data.writes = *acknowledged;
            data.is_used = true;
        }
        *current = cluster;
        Some(cluster)
    }

    fn cut_power(&mut self, at: usize) {
        (self.machines[at].is_on, self.machines[at].login) = (false, None);
        let host = &mut self.members.hosts[at];
        (host.etcd.is_running, host.store.is_running, host.is_watched) = (false, false, false);
    }

    fn boot(&mut self, at: usize) {
        self.machines[at].is_on = true;
        let host = &mut self.members.hosts[at];
        (host.is_watched, host.idle_steps) = (true, 0);
    }

    /// Lets the client, systemd and the watchdogs take a step, and injects faults.
    pub(super) fn run_members(&mut self) {
        let count = self.members.hosts.len();
        if count == 0 {
            return;
        }
        if self.happens(0.02) {
            self.members.isolated = Some(self.rng.random_range(0..4 * count));
        }

        for at in 0..count {
            if !self.machines[at].is_on {
                if self.happens(0.05) {
                    self.boot(at);
                }
                continue;
            }
            let is_early = self.happens(0.01);
            let broken = self.members.broken;
            let host = &mut self.members.hosts[at];
            for engine in [Engine::Etcd, Engine::Store] {
                let unit = host.unit(engine);
                assert!(!unit.may_start || unit.data.is_some(), "a member starts without data");
                unit.is_running |= unit.may_start && broken != Some(engine);
            }

            host.idle_steps += 1;
            let is_overdue = is_early || host.idle_steps > TIMEOUT_STEPS;
            let phase = host.progress.as_ref().map(|progress| progress.phase);
            if host.is_watched && !matches!(phase, None | Some(Phase::Prepared | Phase::Ended(_))) {
                cutover::tick(&mut SimulatedHost { world: self, at }, is_overdue)
                    .now_or_never()
                    .unwrap()
                    .ok();
            }
        }
        self.write_key();
        self.show_members();
    }

    /// Shows the members of the current cluster to the rest of the model.
    fn show_members(&mut self) {
        let current = self.members.current;
        for (host, machine) in self.members.hosts.iter_mut().zip(&mut self.machines) {
            let is_current = host.running().is_some_and(|data| data.cluster == current);
            machine.disk.store = is_current.then_some(Release::Current);
        }
    }

    pub(super) fn prepare_cutover(&mut self, at: usize, call: &PrepareCutover) {
        let last = self.members.hosts[at].progress.replace(Progress::new(&call.plan));
        assert!(last.is_none_or(|last| last.has_ended()), "two cutovers overlap");
        assert_eq!(call.plan.members.len(), self.members.hosts.len());
        if let Some(switch) = &call.switch {
            self.install_files(at, switch);
        }
    }

    fn host_of(&mut self, at: usize, id: &str, renews: bool) -> Result<SimulatedHost<'_>> {
        let host = &mut self.members.hosts[at];
        ensure!(host.progress.as_ref().is_some_and(|progress| progress.id == id), "it has no such cutover");
        if renews {
            host.idle_steps = 0;
        }
        Ok(SimulatedHost { world: self, at })
    }

    pub(super) fn lead_cutover(&mut self, at: usize, id: &str, order: &Order) -> Result<Progress> {
        let mut host = self.host_of(at, id, order.renews())?;
        let obeyed = cutover::obey(&mut host, order).now_or_never().unwrap();
        let progress = host.progress();
        self.show_members();
        obeyed.map(|()| progress)
    }

    pub(super) fn read_excerpt(&mut self, at: usize, id: &str, excerpt: Excerpt) -> Result<Option<String>> {
        let lacks_tail = self.happens(0.5);
        let mut host = self.host_of(at, id, true)?;
        let writes = host.old_data().writes;
        Ok(match excerpt {
            Excerpt::Tail { after } if !lacks_tail && host.progress().to == Engine::Store => {
                Some(format!("{after} {writes}"))
            }
            Excerpt::Backup { offset: 0 } => {
                host.host().backup = writes;
                Some(writes.to_string())
            }
            Excerpt::Tail { .. } | Excerpt::Backup { .. } => None,
        })
    }

    pub(super) fn write_chunk(&mut self, at: usize, id: &str, chunk: &str) -> Result<()> {
        self.host_of(at, id, true)?.host().backup = chunk.parse()?;
        Ok(())
    }
}

struct SimulatedHost<'w> {
    world: &'w mut World,
    at: usize,
}

impl SimulatedHost<'_> {
    fn host(&mut self) -> &mut Host {
        &mut self.world.members.hosts[self.at]
    }

    fn old_data(&mut self) -> Data {
        let old = self.progress().to.other();
        self.host().unit(old).data.clone().unwrap()
    }

    /// Marks the moment before a step, at which the client may write and the power may fail.
    fn step(&mut self) -> Result<()> {
        self.world.write_key();
        let fuse = self.world.members.fuse;
        self.world.members.fuse = fuse.and_then(|steps| steps.checked_sub(1));
        if fuse == Some(0) || self.world.happens(0.01) {
            self.world.cut_power(self.at);
            bail!("the connection is lost");
        }
        Ok(())
    }
}

impl Member for SimulatedHost<'_> {
    fn progress(&self) -> Progress {
        self.world.members.progress(self.at).unwrap()
    }

    fn save(&mut self, progress: Progress) -> Result<()> {
        self.step()?;
        self.host().progress = Some(progress);
        Ok(())
    }

    async fn start_watchdog(&mut self) -> Result<()> {
        self.step()?;
        self.host().is_watched = true;
        Ok(())
    }

    async fn stop(&mut self, engine: Engine) -> Result<()> {
        self.step()?;
        let unit = self.host().unit(engine);
        (unit.may_start, unit.is_running) = (false, false);
        Ok(())
    }

    async fn start(&mut self, engine: Engine) -> Result<()> {
        self.step()?;
        if engine == self.progress().to
            && let Some(staged) = self.host().staged.take()
        {
            self.host().unit(engine).data = Some(staged);
        }
        let works = self.world.members.broken != Some(engine);
        let unit = self.host().unit(engine);
        (unit.may_start, unit.is_running) = (true, unit.is_running || works);
        Ok(())
    }

    async fn read_old_log(&mut self) -> Result<LogPosition> {
        self.step()?;
        let Data { cluster, writes: index, .. } = self.old_data();
        let voters = self.world.members.hosts.len();
        Ok(LogPosition { cluster, term: 2, index, committed: index.saturating_sub(1), voters })
    }

    async fn convert(&mut self, source: &Source) -> Result<u64> {
        self.step()?;
        let writes = match source {
            Source::Backup => self.host().backup,
            Source::Own { tail } => {
                let (after, last) = if tail.is_empty() { ("0", "0") } else { tail.split_once(' ').unwrap() };
                let own = self.old_data().writes;
                assert!(own >= after.parse::<u64>()?, "the tail leaves a gap");
                let writes = own.max(last.parse()?);
                // The members of etcd may differ although their logs agree.
                let is_damaged = self.at > 0 && self.world.happens(0.1);
                writes.saturating_sub(is_damaged.into())
            }
        };
        ensure!(!self.world.happens(0.02), "the disk is full");

        let mut hasher = DefaultHasher::new();
        (self.progress().id, writes).hash(&mut hasher);
        let cluster = hasher.finish();
        self.host().staged = Some(Data { cluster, writes, is_used: false });
        Ok(cluster)
    }

    async fn is_new_unused(&mut self) -> bool {
        let new = self.progress().to;
        let host = self.host();
        host.staged.is_some() || host.unit(new).data.as_ref().is_some_and(|data| !data.is_used)
    }

    async fn serving_cluster(&mut self) -> Option<u64> {
        let serving = self.world.write_key();
        serving.filter(|_| self.world.members.isolated != Some(self.at))
    }

    async fn finish(&mut self, winner: Engine) -> Result<()> {
        self.step()?;
        self.host().staged = None;
        if winner == Engine::Etcd {
            self.host().store.data = None;
            return self.world.restore_daemon(self.at, Service::Store).context("the return");
        }
        self.world.machines[self.at].disk.manual.own_units.retain(|service| *service != Service::Store);
        self.world.start_store(self.at);
        Ok(())
    }
}

impl Simulation {
    /// Installs etcd and flanneld as in the tutorial. Returns the commands that replace them and return to
    /// them, each with the program that then runs.
    fn create_etcd_cluster(&mut self, count: usize) -> [(String, Engine); 2] {
        let adopt = self.create_manual_cluster(count, true);
        let world = &mut *self.world();
        let data = Data { cluster: 0, writes: 0, is_used: true };
        let etcd = Unit { data: Some(data), may_start: true, is_running: true };
        world.members.hosts = vec![Host { etcd, ..Host::default() }; world.store.members.len()];
        for machine in &mut world.machines {
            machine.disk.manual.is_foreign = true;
        }
        let undo = format!("{adopt} --undo");
        [(adopt, Engine::Store), (undo, Engine::Etcd)]
    }

    /// Ends all faults, and asserts that the hosts serve again without any command.
    fn assert_hosts_recover(&mut self) {
        self.log.push("# the hosts are left alone".to_owned());
        let world = &mut *self.world();
        world.has_faults = false;
        (world.members.isolated, world.members.fuse, world.members.broken) = (None, None, None);
        for at in 0..world.members.hosts.len() {
            if !world.machines[at].is_on {
                world.boot(at);
            }
        }

        for _ in 0..3 * TIMEOUT_STEPS {
            world.settle();
        }
        assert!(world.write_key().is_some(), "{:?}", world.members.hosts);
    }

    /// Runs a command without faults, after which `engine` must run everywhere.
    fn complete(&mut self, command_line: &str, engine: Engine) {
        self.expect(0, command_line, Success, "");
        if engine == Engine::Store {
            self.assert_works();
        } else {
            self.assert_is_not_managed();
        }
        let world = &mut *self.world();
        assert!(world.members.hosts.iter_mut().all(|host| host.unit(engine).is_running));
        assert!(world.write_key().is_some());
    }
}

#[test]
fn sample_of_interruptions_and_faults_loses_no_write() {
    interrupt_the_command(13);
    cut_the_power(11);
    play_random_faults(seeds().take(3));
}

#[test]
#[ignore = "slow: tests/run"]
fn command_can_be_interrupted_at_every_step() {
    interrupt_the_command(1);
}

#[test]
#[ignore = "slow: tests/run"]
fn host_can_lose_its_power_at_every_step() {
    cut_the_power(1);
}

#[test]
#[ignore = "slow: tests/run"]
fn no_random_fault_loses_an_acknowledged_write() {
    play_random_faults(seeds());
}

/// Interrupts the adoption and the return after every `stride` steps.
fn interrupt_the_command(stride: usize) {
    let mut sim = Simulation::new(0, 3);
    let commands = sim.create_etcd_cluster(3);
    for steps in (0..).step_by(stride) {
        // The tests of `adoption` interrupt the steps after the cutover.
        let mut have_ended = true;
        for (command_line, engine) in &commands {
            let begin = sim.log.len();
            let mut command = sim.start(0, command_line);
            (0..steps).find_map(|_| sim.step(0, &mut command));
            drop(command);
            let is_replaced = format!("{} has replaced", engine.name());
            have_ended &= sim.log[begin..].iter().any(|line| line.contains(&is_replaced));
            // The operator may also come back before the hosts have decided.
            if steps % 2 == 0 {
                sim.assert_hosts_recover();
            }
            sim.complete(command_line, *engine);
        }
        if have_ended {
            break;
        }
        sim.log.clear();
    }
}

/// Cuts the power of a host after every `stride` steps of a cutover.
fn cut_the_power(stride: usize) {
    let mut sim = Simulation::new(0, 3);
    let commands = sim.create_etcd_cluster(3);
    for steps in (0..).step_by(stride) {
        let mut has_failed = false;
        for (command_line, engine) in &commands {
            sim.world().members.fuse = Some(steps);
            sim.run(0, command_line);
            has_failed |= sim.world().members.fuse.is_none();
            sim.assert_hosts_recover();
            sim.complete(command_line, *engine);
        }
        if !has_failed {
            break;
        }
        sim.log.clear();
    }
}

#[test]
fn old_members_continue_if_the_new_ones_do_not_start() {
    let mut sim = Simulation::new(0, 3);
    for (command_line, engine) in sim.create_etcd_cluster(3) {
        sim.world().members.broken = Some(engine);
        sim.expect(0, &command_line, Failure, &format!("The members stay with {}", engine.other().name()));
        assert!(sim.world().write_key().is_some());
        sim.world().members.broken = None;
        sim.complete(&command_line, engine);
    }
}

#[test]
fn return_to_etcd_does_not_silently_end_a_revocation() {
    let mut sim = Simulation::new(0, 4);
    let [(adopt, _), _] = sim.create_etcd_cluster(3);
    for command_line in [adopt.as_str(), "up @4", "remove web4"] {
        sim.expect(0, command_line, Success, "");
    }
    sim.expect(0, "adopt --undo", Unchanged, "etcd would give those certificates full access");
    sim.complete("adopt --undo --ignore rights", Engine::Etcd);
}

fn play_random_faults(seeds: impl Iterator<Item = u64>) {
    for seed in seeds {
        let mut sim = Simulation::new(seed, 4);
        let count = if seed % 5 == 0 { 1 } else { 4 };
        let commands = sim.create_etcd_cluster(count);

        for (command_line, engine) in &commands {
            for _ in 0..5 {
                let is_broken = sim.random_below(4) == 0;
                sim.world().members.broken = is_broken.then_some(*engine);
                sim.world().has_faults = true;

                let mut command = sim.start(0, command_line);
                (0..sim.random_below(150)).find_map(|_| sim.step(0, &mut command));
                drop(command);
                for _ in 0..sim.random_below(3 * TIMEOUT_STEPS) {
                    sim.world().settle();
                }
                sim.assert_hosts_recover();
            }
            sim.complete(command_line, *engine);
        }
    }
}
