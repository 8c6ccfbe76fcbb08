//! A seeded operator who deploys a project with every kind of data. The project may have been started by
//! hand. The operator moves services, makes mistakes, loses data, and rolls back. These invariants must hold:
//!
//! 1. No replica ever runs on data that lacks a write, unless the operator has passed `--accept-data`.
//! 2. A deployed file never becomes a directory.
//! 3. A refusal has a cause, and its advice ends it. A move is never refused once its data is copied.
//! 4. A deployment that has completed leaves nothing to do.
//! 5. A backup would then contain the last write to all data.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::PathBuf,
};

use anyhow::{Context as _, Result, bail, ensure};
use cli_protocol::projects::{
    Container,
    release::{Data, Mount, Revision},
};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{
    HOSTS,
    command::{Command, Outcome},
    hosts::{Hosts, OLD_DIRECTORY, SETTINGS, is_file},
};
use crate::{
    planning::{Options, volumes},
    project::resolved_source,
};

/// Each service, with the sources and the targets of its mounts. An anonymous volume has no source.
const SERVICES: [(&str, &[(&str, &str)]); 7] = [
    ("db", &[("data", "/volume"), ("", "/anonymous")]),
    ("app", &[("./uploads", "/uploads"), ("./app.file", "/app.file")]),
    ("backup", &[("./uploads", "/uploads")]),
    ("thumbnails", &[("./uploads/small", "/small")]),
    ("wiki", &[("./wiki.file", "/wiki.file")]),
    ("cache", &[("", "/cache")]),
    ("media", &[("/opt/media", "/media")]),
];
/// The services that follow `app` because they share its data. The project does not always have them.
const FOLLOWERS: [&str; 2] = ["backup", "thumbnails"];
const LEADERS: [&str; 5] = ["db", "app", "wiki", "cache", "media"];
const FILES: [&str; 2] = ["app.file", "wiki.file"];

/// How often each noteworthy event has happened, so that the test cannot pass by avoiding them.
type Counts = BTreeMap<String, u32>;

struct Operator<'a> {
    hosts: Hosts,
    random: StdRng,
    checkout: TempDir,
    /// The services of the Compose file, and those that it can have.
    services: Value,
    omitted: BTreeSet<&'static str>,
    /// Whether data has vanished, and no deployment has completed since.
    has_lost_data: bool,
    log: Vec<String>,
    counts: &'a mut Counts,
}

fn services() -> Value {
    let mut services = json!({});
    for (name, mounts) in SERVICES {
        let mount = |(source, target): &(&str, &str)| {
            let kind = if source.contains('/') { "bind" } else { "volume" };
            let is_reader = name == "backup";
            json!({"type": kind, "source": source, "target": target, "read_only": is_reader, "bind": {}})
        };
        services[name] = json!({"image": "app", "volumes": mounts.iter().map(mount).collect::<Value>()});
    }
    services["app"]["depends_on"] = json!({"db": {}});
    services
}

impl<'a> Operator<'a> {
    fn new(seed: u64, counts: &'a mut Counts) -> Result<Self> {
        let checkout = tempfile::tempdir()?;
        fs::create_dir_all(checkout.path().join("uploads/small"))?;
        FILES.iter().try_for_each(|name| fs::write(checkout.path().join(name), SETTINGS))?;
        Ok(Self {
            hosts: Hosts::new(),
            random: StdRng::seed_from_u64(seed),
            checkout,
            services: services(),
            omitted: FOLLOWERS.into(),
            has_lost_data: false,
            log: Vec::new(),
            counts,
        })
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.random.random_range(0..choices.len())]
    }

    fn count(&mut self, event: &str) {
        *self.counts.entry(event.to_owned()).or_default() += 1;
        self.log.push(event.to_owned());
    }

    fn local(&self, name: &str) -> PathBuf {
        self.checkout.path().join(name)
    }

    /// Does what `docker compose up` does in the old project directory.
    fn start_by_hand(&mut self) -> Result<()> {
        let host = self.pick(&HOSTS);
        self.count("started by hand");
        for (name, mounts) in SERVICES.into_iter().filter(|(name, _)| LEADERS.contains(name)) {
            let mut container = Container {
                id: format!("{name} by hand"),
                service: name.to_owned(),
                revision: Revision::Adopted,
                directory: OLD_DIRECTORY.to_owned(),
                listening: [80].into(),
                ..Container::default()
            };

            let mut described = Vec::new();
            for &(source, target) in mounts {
                let data = match source.strip_prefix('.') {
                    Some(inner) => Data::Path(format!("{OLD_DIRECTORY}{inner}")),
                    None if source.is_empty() => Data::Anonymous,
                    None if source.starts_with('/') => Data::Path(source.to_owned()),
                    None => Data::Volume(format!("shop_{source}")),
                };
                match data.local_name() {
                    Some(name) => self.hosts.create(host, name, is_file(target)),
                    None => drop(container.anonymous_volumes.insert(target.into(), format!("old_{name}"))),
                }
                described.push(Mount { target: target.to_owned(), data, is_writable: true });
            }

            let id = container.id.clone();
            self.hosts.containers(host).push(container);
            self.hosts.mount(host, &id, described);
            self.hosts.start(host, &id)?;
        }
        Ok(())
    }

    fn command(&mut self, services: &Value, accepted: &BTreeSet<String>) -> Result<Outcome> {
        let mut services = services.clone();
        services.as_object_mut().unwrap().retain(|name, _| !self.omitted.contains(name.as_str()));
        let source = resolved_source(self.checkout.path(), services);
        let options = Options {
            hosts: [HOSTS[0].to_owned()].into(),
            accept_data: accepted.clone(),
            ..Options::default()
        };

        let mut command = Command::new(&mut self.hosts, &mut self.random);
        let outcome = command.deploy(&source, options)?;
        for item in command.moved {
            let world = &self.hosts.model.world;
            self.count(&format!("moved {}", volumes::shown(&item.key, &world.ledger, &world.project_dir)));
        }
        self.log.push(format!("deploy {accepted:?}: {outcome:?}"));
        Ok(outcome)
    }

    /// Deploys the project, and follows the advice of each refusal.
    fn deploy(&mut self) -> Result<()> {
        let mut accepted = BTreeSet::new();
        for _ in 0..6 {
            match self.command(&self.services.clone(), &accepted)? {
                Outcome::Refused(problems) => {
                    self.follow_advice(problems.lines().next().unwrap(), &mut accepted)?;
                }
                Outcome::Failed => return Ok(()),
                Outcome::UpToDate | Outcome::Completed => return self.check_completed(),
            }
        }
        bail!("the command keeps refusing")
    }

    fn follow_advice(&mut self, problem: &str, accepted: &mut BTreeSet<String>) -> Result<()> {
        let name = problem.split(':').next().unwrap();
        if problem.contains("move this machine's away") {
            self.count("kept the host's file");
            return Ok(fs::remove_file(self.local(&format!("{name}.file")))?);
        }
        if let Some((start, _)) = problem.split_once(" has its own /opt/media") {
            self.count("deleted an old copy");
            self.hosts.disk(start.rsplit(' ').next().unwrap()).delete("/opt/media");
            return Ok(());
        }

        let is_with_app = |other: &str| other == "app" || FOLLOWERS.contains(&other);
        if let Some((_, host)) = problem.split_once("first accept that with x-hosts: ") {
            ensure!(self.has_lost_data, "the refusal has no cause");
            self.services[if is_with_app(name) { "app" } else { name }]["x-hosts"] = host.into();
            return Ok(());
        }

        // A failed move can leave a new writer on one host, and an adopted one on another.
        let is_divided = is_with_app(name) && problem.contains("has been started by hand");
        ensure!(self.has_lost_data || is_divided, "the refusal has no cause");
        ensure!(problem.contains(&format!("--accept-data {name}")), "the refusal has no advice");
        self.count("accepted a loss");
        accepted.insert(name.to_owned());

        let group =
            SERVICES.iter().filter(|(other, _)| *other == name || is_with_app(name) && is_with_app(other));
        self.hosts
            .forfeited
            .extend(group.flat_map(|(_, mounts)| *mounts).map(|(_, target)| (*target).to_owned()));
        Ok(())
    }

    fn check_completed(&mut self) -> Result<()> {
        self.count("completed");
        self.has_lost_data = false;
        // Nothing mounts the data of an omitted service, so its loss has not shown yet.
        if self.hosts.forfeited.contains("/small") && self.omitted.contains("thumbnails") {
            self.hosts.forfeited.retain(|target| target == "/small");
        } else {
            self.hosts.forfeited.clear();
        }

        let repeated = self.command(&self.services.clone(), &BTreeSet::new())?;
        ensure!(repeated == Outcome::UpToDate, "a repeated deployment has work to do");

        let world = self.hosts.survey();
        let mut saved = BTreeSet::from([0]);
        for item in volumes::items(&world.ledger) {
            ensure!(volumes::doubt(&item, &world).is_none(), "a backup would refuse {}", item.name);
            saved.extend(self.hosts.disks[&item.host].export(&item.name).values().map(|entry| entry.version));
        }
        for (target, version) in &self.hosts.last_writes {
            ensure!(
                saved.contains(version) || self.hosts.forfeited.contains(target),
                "a backup lacks {target}"
            );
        }
        Ok(())
    }

    /// Makes a change that the command must accept.
    fn edit_project(&mut self) {
        let (name, host) = (self.pick(&LEADERS), self.pick(&HOSTS));
        match self.random.random_range(0..10) {
            0..5 => self.services[name]["x-hosts"] = json!([host]),
            5 => self.services[name]["x-hosts"] = Value::Null,
            6 => self.services["cache"]["scale"] = self.random.random_range(0..2).into(),
            7 => {
                let follower = self.pick(&FOLLOWERS);
                self.omitted = &self.omitted ^ &[follower].into();
            }
            _ => self.services[name]["command"] = json!([self.hosts.tick().to_string()]),
        }

        let describe =
            |name| format!("{name} {} {}", self.services[name]["x-hosts"], self.services[name]["command"]);
        let scale = &self.services["cache"]["scale"];
        self.log.push(format!(
            "edit: {:?}, scale {scale}, without {:?}",
            LEADERS.map(describe),
            self.omitted
        ));
    }

    /// Tries a change that would leave the database's volume behind.
    fn make_mistake(&mut self) -> Result<()> {
        let mut services = self.services.clone();
        let database = &mut services["db"];
        match self.random.random_range(0..4) {
            0 => database["volumes"][0]["source"] = "renamed".into(),
            1 => database["volumes"][0]["target"] = "/elsewhere".into(),
            2 => drop(database["volumes"].as_array_mut().unwrap().remove(0)),
            _ => database["x-hosts"] = "all".into(),
        }

        self.count("made a mistake");
        let outcome = self.command(&services, &BTreeSet::new())?;
        ensure!(matches!(outcome, Outcome::Refused(_)), "a mistake is deployed: {}", services["db"]);
        Ok(())
    }

    /// Deploys from a checkout that lacks a file.
    fn deploy_fresh_clone(&mut self) -> Result<()> {
        let name = self.pick(&FILES);
        let Ok(contents) = fs::read(self.local(name)) else { return Ok(()) };
        self.count("used a fresh clone");
        fs::remove_file(self.local(name))?;
        self.command(&self.services.clone(), &BTreeSet::new())?;
        Ok(fs::write(self.local(name), contents)?)
    }

    /// Stops a service's host, and deletes the service's data there. Docker may create an empty directory.
    fn lose_data(&mut self) {
        let name = self.pick(&["db", "app", "media"]);
        let world = self.hosts.survey();
        let (host, container) = world.replicas(name).next().unwrap();
        let mut directories = container.mounts.iter().filter(|mount| !is_file(&mount.target));
        let data = directories.find_map(|mount| mount.data.local_name()).unwrap();

        for container in &world.hosts[host].survey.containers {
            self.hosts.stop(host, &container.id);
        }
        self.hosts.disk(host).delete(data);
        if self.random.random_bool(0.5) {
            self.hosts.create(host, data, false);
        }
        self.has_lost_data = true;
        self.count("lost data");
        self.log.push(format!("{data} on {host}"));
    }

    fn play_round(&mut self) -> Result<()> {
        // Two replicas that begin to write to their copies of a file have different data, as with Compose.
        self.hosts.work(|replicas| replicas == 1 && self.random.random_bool(0.15))?;
        self.hosts.check_running()?;

        let history = &self.hosts.model.history;
        let is_deployed = history.current.as_ref().is_some_and(|current| {
            current.services.values().all(|service| service.revision != Revision::Adopted)
        });
        let is_settled = is_deployed && !history.phase.is_unfinished() && !self.has_lost_data;
        let has_database = self.hosts.last_writes.get("/volume").is_some_and(|version| *version > 0);

        match self.random.random_range(0..20) {
            0 | 1 if has_database => self.make_mistake()?,
            2 if is_settled => self.deploy_fresh_clone()?,
            3 if is_settled => self.lose_data(),
            4 if is_settled => {
                self.count("undeployed");
                Command::new(&mut self.hosts, &mut self.random).undeploy();
            }
            5 => {
                let name = self.pick(&FILES);
                self.log.push(format!("changed {name}"));
                fs::write(self.local(name), self.hosts.tick().to_string())?;
            }
            6..9 => {
                self.log.push("roll back".to_owned());
                match Command::new(&mut self.hosts, &mut self.random).roll_back()? {
                    Outcome::Completed => self.count("rolled back"),
                    outcome => self.log.push(format!("{outcome:?}")),
                }
                return Ok(());
            }
            _ => (0..self.random.random_range(0..4)).for_each(|_| self.edit_project()),
        }
        self.deploy()
    }

    fn play(&mut self) -> Result<()> {
        if self.random.random_bool(0.5) {
            self.start_by_hand()?;
        }
        for round in 0..15 {
            let played = self.play_round();
            played.with_context(|| format!("round {round}, after:\n{}\n", self.log.join("\n")))?;
        }
        Ok(())
    }
}

#[test]
fn no_history_loses_a_write() -> Result<()> {
    let mut counts = Counts::new();
    let mut failures = Vec::new();
    for seed in 0..100 {
        if let Err(error) = Operator::new(seed, &mut counts)?.play() {
            failures.push(format!("seed {seed}, {error:#}"));
        }
    }

    // The shortest history is the easiest one to follow.
    failures.sort_by_key(String::len);
    assert!(failures.is_empty(), "{} histories have failed:\n{}", failures.len(), failures.join("\n\n"));

    let moves = ["shop_data", "db:/anonymous", "./uploads", "./app.file", "./wiki.file", "/opt/media"];
    let others = [
        "started by hand",
        "kept the host's file",
        "deleted an old copy",
        "accepted a loss",
        "made a mistake",
        "used a fresh clone",
        "undeployed",
        "rolled back",
    ];
    for event in moves.map(|data| format!("moved {data}")).into_iter().chain(others.map(str::to_owned)) {
        assert!(counts.get(&event).is_some_and(|count| *count >= 10), "{event} is too rare: {counts:?}");
    }
    Ok(())
}
