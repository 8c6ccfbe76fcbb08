//! Chooses the steps of one history, and responds to the command's refusals as an operator would.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, anyhow, ensure};

use super::counts::{self, Counts};
use super::differences::{LEFT, STARTS_AS_COPY, STARTS_EMPTY, VOLUME_IS_EMPTY, named};
use super::generate::{FILES, Generator, is_valid};
use super::hosts::{self, CLUSTER, REFERENCE};
use super::project::{FIRST_SERVICE, Feature, Project, Service};
use super::relations::Relations;
use super::sides::{FAILED, KILLED, OPTIONS, REFUSED, Sides, UP};
use super::tree::contains;
use super::{daily, damage};
use crate::deploy::Site;

/// A history takes no further step once it has tried this many deployments.
const DEPLOYMENTS: usize = 3;
/// One in this many histories has a release that damages data. Its backups take much CPU time.
const DAMAGE_INTERVAL: u64 = 3;
const DOWN: &str = "--profile extra down --remove-orphans";

pub(super) struct History<'s> {
    sides: Sides<'s>,
    generator: Generator,
    /// Chooses the relations and the daily commands, so that those do not affect the deployments of a seed.
    daily: Generator,
    /// Chooses the release that damages data, if the history has one.
    damage: Option<Generator>,
    /// The version of the project that the operator is editing.
    project: Project,
    /// The version that both sides run. A history ends if a refusal leaves it without one.
    deployed: Option<Project>,
    /// The version that ran before the last failed deployment.
    restored: Option<Project>,
    /// The host of new services.
    host: usize,
    /// The output of the deployments since the last successful one, without refusals.
    output: String,
    deployments: usize,
}

impl<'s> History<'s> {
    pub(super) fn new(site: &'s Site<'s>, counts: &'s Counts, seed: u64) -> Self {
        let sides = Sides::new(site, counts, seed);
        let mut generator = Generator::new(seed);
        let mut daily = Generator::new(seed.rotate_left(32) ^ 1);
        let project = generator.project(&sides.name, Relations::choose(&mut daily));
        let host = generator.pick(&CLUSTER);
        Self {
            sides,
            generator,
            daily,
            damage: seed.is_multiple_of(DAMAGE_INTERVAL).then_some(Generator::new(seed.rotate_left(32) ^ 2)),
            project,
            deployed: None,
            restored: None,
            host,
            output: String::new(),
            deployments: 0,
        }
    }

    /// Plays the history, and removes its project. An error includes the history so far.
    pub(super) fn play(mut self) -> Result<()> {
        self.sides.counts.add(counts::HISTORIES);
        let played = self.play_steps();
        let cleaned = self.sides.clean().context("the clean-up");
        played.and(cleaned).map_err(|error| anyhow!("{}\nFAILURE: {error:#}", self.sides.log.join("\n")))
    }

    fn play_steps(&mut self) -> Result<()> {
        self.start()?;
        while self.deployed.is_some() && self.deployments < DEPLOYMENTS {
            let mut steps: Vec<fn(&mut Self) -> Result<()>> = vec![Self::update; 6];
            steps.extend([Self::fail, Self::interrupt, Self::roll_back, Self::pause, Self::undeploy]);
            if self.project.is_spread {
                steps.extend([Self::relocate as fn(&mut Self) -> _; 4]);
            }
            self.generator.pick(&steps)(self)?;
        }
        if self.deployed.is_some()
            && let Some(mut generator) = self.damage.take()
        {
            self.damage_and_restore(&mut generator)?;
        }

        if let Some(deployed) = &self.deployed {
            return daily::play(&mut self.sides, &mut self.daily, deployed);
        }
        self.sides.counts.add(counts::CUT_SHORT);
        eprintln!("a refusal has ended the history of {}:\n{}", self.sides.name, self.sides.log.join("\n"));
        Ok(())
    }

    fn start(&mut self) -> Result<()> {
        if !self.project.is_spread {
            hosts::prepare(self.sides.site, self.host, &self.sides.name)?;
            hosts::prepare(self.sides.site, REFERENCE, &self.sides.name)?;
        }
        if self.generator.chance(25) {
            return self.adopt();
        }

        if self.project.is_spread {
            let name = self.generator.running_service(&self.project);
            self.service(&name).host = Some(1 - self.host);
        }
        if self.generator.chance(8) {
            self.announce("fail in the first deployment");
            return self.crash_and_fix();
        }
        self.announce("deploy a new project");
        self.deploy(None).map(drop)
    }

    fn adopt(&mut self) -> Result<()> {
        let last_command = self.generator.pick(&[UP, "up -d --force-recreate", "stop", DOWN, DOWN]);
        self.announce(&format!("adopt after `{last_command}`"));
        self.sides.save(&self.project)?;
        self.sides.compose(self.host, &self.project, UP)?;
        self.sides.compose(REFERENCE, &self.project, UP)?;
        self.sides.compare_and_write(&self.project, &[], &[])?;

        if last_command != UP {
            self.sides.compose(self.host, &self.project, last_command)?;
            self.sides.compose(REFERENCE, &self.project, last_command)?;
        }
        let volumes = format!("docker volume ls -qf label=com.docker.compose.project={}", self.sides.name);
        if last_command != DOWN || !self.sides.site.on(self.host, &volumes)?.is_empty() {
            return self.deploy(None).map(drop);
        }

        // Nothing shows that the project has run. A note must name each path that starts without its data.
        if !self.attempt(0, None)? {
            return Ok(());
        }
        if self.sides.log.iter().any(|entry| entry.contains("OLD_DIRECTORY")) {
            return self.catch_up();
        }
        for path in &self.sides.written {
            let covers =
                |phrase: &&str| named(&self.output, phrase).iter().any(|outer| contains(outer, path));
            let phrase = [STARTS_EMPTY, STARTS_AS_COPY].into_iter().find(covers);
            let phrase =
                phrase.with_context(|| format!("no note says that {path} starts without its data"))?;
            self.sides.counts.add(&format!("named difference: {phrase}"));
        }
        self.sides.reset_reference()?;
        self.catch_up()
    }

    fn update(&mut self) -> Result<()> {
        self.announce("update");
        self.change(&[2, 3, 4]);
        self.deploy(None).map(drop)
    }

    fn fail(&mut self) -> Result<()> {
        self.announce("fail");
        self.change(&[1, 2, 3]);
        self.crash_and_fix()
    }

    fn interrupt(&mut self) -> Result<()> {
        self.announce("interrupt");
        self.change(&[1, 2]);
        self.renew_a_service();
        let steps = self.generator.pick(&[1, 1, 2, 3]);
        self.deploy(Some(steps)).map(drop)
    }

    fn roll_back(&mut self) -> Result<()> {
        let earlier = self.project.clone();
        self.announce("update before a rollback");
        self.change(&[1, 2, 3]);
        self.renew_a_service();
        if !self.deploy(None)? || !can_restore(&earlier, &self.project) {
            return Ok(());
        }

        self.announce("roll back");
        self.deployments += 1;
        let (code, output) =
            self.sides.run(&format!("cli deploy --rollback {} {OPTIONS}", earlier.name), None)?;
        if code == REFUSED {
            self.sides.counts.add(counts::GIVEN_UP);
            return Ok(());
        }
        ensure!(code == 0, "the rollback has failed");

        self.output = output;
        self.project = earlier;
        self.sides.save(&self.project)?;
        self.catch_up()
    }

    /// Scales a service to zero or removes it, and then brings it back.
    fn pause(&mut self) -> Result<()> {
        let earlier = self.project.clone();
        let name = self.generator.running_service(&self.project);
        if name != FIRST_SERVICE && self.generator.chance(40) {
            self.project.services.remove(&name);
        } else {
            self.service(&name).replicas = 0;
        }
        if !is_valid(&self.project) {
            self.project = earlier;
            return Ok(());
        }

        self.announce("scale to zero, or remove a service");
        if !self.deploy(None)? {
            return Ok(());
        }

        self.announce("bring the service back");
        self.project = earlier;
        self.change(&[0, 1]);
        self.deploy(None).map(drop)
    }

    fn undeploy(&mut self) -> Result<()> {
        self.announce("undeploy");
        let (code, _) = self.sides.run(&format!("cli undeploy {} --yes", self.sides.name), None)?;
        ensure!(code == 0, "the removal has failed");
        self.sides.compose(REFERENCE, &self.project, DOWN)?;
        self.sides.compare_and_write(&self.project, &[], &[])?;

        // The services must return to their data, whatever `--host` says.
        if self.project.is_spread {
            self.host = 1 - self.host;
        }
        self.change(&[0, 1, 2]);
        if !self.deploy(None)? {
            self.deploy(None)?;
        }
        Ok(())
    }

    fn relocate(&mut self) -> Result<()> {
        let name = self.generator.running_service(&self.project);
        let replica = self.sides.actual.iter().find(|replica| replica.service == name);
        let destination = 1 - replica.context("the service has no replica")?.host;
        for service in self.project.services.values_mut() {
            service.host = None;
        }
        self.service(&name).host = Some(destination);

        if self.generator.chance(30) {
            self.announce("fail during a move");
            return self.crash_and_fix();
        }
        self.announce("move");
        self.change(&[0, 0, 1]);
        self.deploy(None).map(drop)
    }

    fn damage_and_restore(&mut self, generator: &mut Generator) -> Result<()> {
        self.announce("add a service with x-backup");
        self.project.services.insert(damage::VAULT.to_owned(), damage::vault(generator));
        if !self.deploy(None)? {
            return Ok(());
        }

        self.announce("damage its data, and follow the advice");
        let command = self.command();
        damage::play(&mut self.sides, generator, &self.project, &command)
    }

    /// Deploys the project with a service that exits, and then without that fault.
    fn crash_and_fix(&mut self) -> Result<()> {
        let name = self.generator.running_service(&self.project);
        self.service(&name).features.push(Feature::Crash);
        if !self.attempt(FAILED, None)? {
            return Ok(());
        }

        // The reference still runs the previous release, which the command should have restored.
        if let Some(deployed) = self.deployed.take() {
            let left = named(&self.output, LEFT);
            let mut ignored = left.clone();
            ignored.retain(|service| !has_same_mounts(service, &deployed, &self.project));
            // These services have their former volume or an empty one, depending on how far the move has got.
            ignored.extend(named(&self.output, VOLUME_IS_EMPTY));
            for _ in &left {
                self.sides.counts.add(&format!("named difference: {LEFT}"));
            }
            self.sides.compare_and_write(&deployed, &left, &ignored)?;
            self.restored = Some(deployed);
        }

        self.service(&name).features.pop();
        self.deploy(None).map(drop)
    }

    /// Deploys the project on both sides, and compares them. Returns false after a refusal.
    fn deploy(&mut self, kill_after: Option<u32>) -> Result<bool> {
        if !self.attempt(0, kill_after)? {
            return Ok(false);
        }
        self.catch_up()?;

        if self.generator.chance(20) {
            self.announce("repeat an unchanged deployment");
            let (code, _) = self.sides.run(&self.command(), None)?;
            ensure!(code == 0, "an unchanged project was not accepted");
            self.sides.expect_unchanged(&self.sides.actual).context("the project is unchanged")?;
        }
        Ok(true)
    }

    /// Runs `cli deploy` until it exits with `expected`, following the advice in its refusals. If there is no
    /// advice that keeps the data, this undoes the operator's changes, and returns false.
    fn attempt(&mut self, expected: i32, kill_after: Option<u32>) -> Result<bool> {
        self.deployments += 1;
        self.sides.save(&self.project)?;

        let mut command = self.command();
        let mut followed = Vec::new();
        loop {
            let (mut code, mut output) = self.sides.run(&command, kill_after)?;
            if code == KILLED {
                self.sides.counts.add("deployments that were killed");
                self.output += &output;
                (code, output) = self.sides.run(&command, None)?;
                ensure!(code != REFUSED, "the command refuses to complete an interrupted deployment");
            }
            if code != REFUSED {
                ensure!(code == expected, "the command should have exited with {expected}");
                self.output += &output;
                return Ok(true);
            }
            ensure!(self.deployed.as_ref() != Some(&self.project), "an unchanged project was refused");

            let advice = Advice::parse(&output);
            if !self.keeps_data(&advice) {
                self.give_up(followed.iter().any(|advice: &Advice| !advice.commands.is_empty()))?;
                return Ok(false);
            }
            ensure!(!followed.contains(&advice), "the command repeats advice that the operator has followed");
            ensure!(followed.len() < 3, "the command keeps refusing");

            self.sides.counts.add("refusals whose advice was followed");
            if !advice.commands.is_empty() {
                let script = advice.commands.replace("OLD_DIRECTORY", &hosts::directory(&self.sides.name));
                let (code, _) = self.sides.run(&script, None)?;
                ensure!(code == 0, "the commands that the refusal has printed have failed");
            }
            for service in &advice.services {
                command.extend([" --accept-data ", service]);
            }
            followed.push(advice);
        }
    }

    /// Returns whether following the advice should give the services the data that they have under Compose.
    fn keeps_data(&self, advice: &Advice) -> bool {
        // `--accept-data` would also replace a written file with the operator's new version.
        if FILES
            .iter()
            .any(|path| self.sides.written.contains(*path) && self.sides.edits.has_new_contents(path))
        {
            return false;
        }
        if !advice.commands.is_empty() {
            return true;
        }

        // Without commands, the operator confirms only that the changes to the mounts are intended.
        let Some(deployed) = self.deployed.as_ref().or(self.restored.as_ref()) else { return false };
        !advice.services.is_empty()
            && advice.services.iter().all(|service| !has_same_mounts(service, deployed, &self.project))
    }

    fn give_up(&mut self, has_stopped_services: bool) -> Result<()> {
        self.sides.counts.add(counts::GIVEN_UP);
        if has_stopped_services {
            self.deployed = None;
        }
        if let Some(deployed) = &self.deployed {
            self.sides.log.push("the operator undoes the changes".to_owned());
            self.project = deployed.clone();
            self.sides.save(&self.project)?;
        }
        Ok(())
    }

    /// Updates the reference after a successful deployment, and compares the two sides.
    fn catch_up(&mut self) -> Result<()> {
        self.sides.counts.add(counts::DEPLOYED);
        self.sides.compose(REFERENCE, &self.project, UP)?;
        self.sides.return_volumes(&self.output)?;
        self.sides.empty_volumes(&self.output)?;
        self.output.clear();
        self.deployed = Some(self.project.clone());
        self.sides.compare_and_write(&self.project, &[], &[])
    }

    /// Makes one of these numbers of changes.
    fn change(&mut self, numbers: &[usize]) {
        for _ in 0..self.generator.pick(numbers) {
            let (kind, subject) = self.generator.change(&mut self.project);
            self.sides.counts.add(&format!("change: {kind}"));
            self.sides.log.push(format!("{kind}: {subject}"));
        }
    }

    /// Makes sure that the next deployment replaces a container.
    fn renew_a_service(&mut self) {
        let name = self.generator.running_service(&self.project);
        self.service(&name).release = self.generator.serial();
    }

    fn announce(&mut self, step: &str) {
        self.sides.counts.add(&format!("step: {step}"));
        self.sides.log.push(format!("--- {step}"));
    }

    fn command(&self) -> String {
        let command = self.project.command("cli deploy");
        format!(
            "{command} --host web{} --accept unmoved-services --accept kept-modes {OPTIONS}",
            self.host + 1
        )
    }

    fn service(&mut self, name: &str) -> &mut Service {
        self.project.services.get_mut(name).expect("the name is that of a service")
    }
}

/// The way forward that a refusal describes.
#[derive(PartialEq)]
struct Advice {
    commands: String,
    /// The services to pass to `--accept-data`.
    services: BTreeSet<String>,
}

impl Advice {
    fn parse(output: &str) -> Self {
        let commands: Vec<&str> = output.lines().filter(|line| line.starts_with("      ")).collect();
        let commands = commands.join("\n");

        // In an adoption, the option is the alternative to the commands, and starts without the data.
        let mut services = BTreeSet::new();
        if !commands.contains("OLD_DIRECTORY") {
            for list in
                output.split("--accept-data ").skip(1).filter_map(|rest| rest.split_whitespace().next())
            {
                let names = list.split(|letter: char| !letter.is_alphanumeric());
                services.extend(names.filter(|name| !name.is_empty()).map(str::to_owned));
            }
        }
        Self { commands, services }
    }
}

fn has_same_mounts(name: &str, old: &Project, new: &Project) -> bool {
    let (Some(before), Some(after)) = (old.services.get(name), new.services.get(name)) else { return false };
    if after.has(Feature::VolumesFrom) && !has_same_mounts(FIRST_SERVICE, old, new) {
        return false;
    }
    // The containers of an omitted profile may be older than `old`. An image can declare a volume.
    old.is_enabled(before) && before.mounts == after.mounts && before.image == after.image
}

/// Returns whether `compose up` with the earlier files undoes a deployment. It does not touch the services of
/// an omitted profile, and the operator cannot remove a new directory that containers may have filled.
fn can_restore(earlier: &Project, current: &Project) -> bool {
    let mut directories = current.files.iter().filter(|(_, node)| node.text.is_none());
    let mut omitted = earlier.services.iter().filter(|(_, service)| !earlier.is_enabled(service));
    directories.all(|(path, _)| earlier.files.contains_key(path))
        && omitted
            .all(|(name, _)| current.services.get(name).is_some_and(|service| !current.is_enabled(service)))
}
