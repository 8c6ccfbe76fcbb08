//! Runs the commands of one history on the cluster and on the reference host, and keeps a log of them.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, ensure};

use super::counts::Counts;
use super::differences::{
    ALSO_CHANGED, Comparison, Edits, SEPARATE_COPY, VOLUME_IS_EMPTY, VOLUME_RETURNS, named,
};
use super::generate::Generator;
use super::hosts::{self, CLUSTER, REFERENCE};
use super::project::Project;
use super::relations::JOB;
use super::tree::{Tree, changed_paths, update_script};
use super::view::{Container, observe};
use super::writes;
use crate::deploy::Site;

/// The exit codes of `cli deploy`.
pub(super) const FAILED: i32 = 1;
pub(super) const REFUSED: i32 = 3;
pub(super) const KILLED: i32 = 128 + 9;
/// The options of the commands that replace containers.
pub(super) const OPTIONS: &str = "--yes --drain-wait 1ms";

/// Debian 12 has no buildx, and that of Debian 13 is too old for the tests' Compose.
pub(super) const COMPOSE: &str = "DOCKER_BUILDKIT=0 docker-compose";
pub(super) const UP: &str = "up -d --build --remove-orphans";

pub(super) struct Sides<'s> {
    pub(super) site: &'s Site<'s>,
    pub(super) counts: &'s Counts,
    pub(super) name: String,
    pub(super) log: Vec<String>,
    pub(super) edits: Edits,
    /// The paths in the project's directory that containers have changed.
    pub(super) written: BTreeSet<String>,
    /// The containers of the two sides at the last comparison.
    pub(super) actual: Vec<Container>,
    reference: Vec<Container>,
    /// The files of which the command has announced separate copies. Containers no longer write to them.
    separate_files: BTreeSet<String>,
    operator_files: Tree,
    host_files: [Tree; 3],
    /// The latest anonymous volume of each service and target on the reference host.
    former_volumes: BTreeMap<(String, String), String>,
    anonymous_volumes: BTreeSet<String>,
    /// Writes have their own generator, so that the files that exist do not affect the later steps.
    writes: Generator,
}

impl<'s> Sides<'s> {
    pub(super) fn new(site: &'s Site<'s>, counts: &'s Counts, seed: u64) -> Self {
        Self {
            site,
            counts,
            name: format!("h{seed}"),
            log: Vec::new(),
            edits: Edits::default(),
            written: BTreeSet::new(),
            actual: Vec::new(),
            reference: Vec::new(),
            separate_files: BTreeSet::new(),
            operator_files: Tree::new(),
            host_files: Default::default(),
            former_volumes: BTreeMap::new(),
            anonymous_volumes: BTreeSet::new(),
            writes: Generator::new(!seed),
        }
    }

    /// Saves a version of the project on the operator's machine, and logs its new lines.
    pub(super) fn save(&mut self, project: &Project) -> Result<()> {
        let (old, new) = (&self.operator_files, project.tree());
        for path in changed_paths(old, &new) {
            let Some(node) = new.get(path) else {
                self.log.push(format!("  {path} is removed"));
                continue;
            };
            let text = node.text.as_deref().unwrap_or_default().trim_end().replace('\n', "\n      ");
            self.log.push(format!("  {path} ({} {:o}) {text}", node.owner, node.mode));
        }

        if !old.is_empty() {
            self.edits.add_changes(old, &new);
        }
        self.site.ok(&update_script(&self.name, old, &new))?;
        self.operator_files = new;
        Ok(())
    }

    /// Saves a version of the project on a host, and runs plain Compose there.
    pub(super) fn compose(&mut self, host: usize, project: &Project, arguments: &str) -> Result<()> {
        let files = project.tree();
        let update = update_script(&hosts::directory(&self.name), &self.host_files[host], &files);
        self.host_files[host] = files;

        let command = format!("{} {arguments}", project.command(COMPOSE));
        self.log.push(format!("web{}$ {command}", host + 1));
        let output = self.site.machine(host)?.run(&format!("{update}\n{command}"))?;
        ensure!(output.code == Some(0), "plain Compose has failed: {}", output.stderr);
        Ok(())
    }

    /// Deletes the project's directory on the reference host, with all that containers have written to it.
    pub(super) fn reset_reference(&mut self) -> Result<()> {
        self.host_files[REFERENCE].clear();
        self.written.clear();
        self.site.on(REFERENCE, &format!("rm -r {}", hosts::directory(&self.name))).map(drop)
    }

    /// Runs a command as the operator, and returns its exit code and output. A refusal must change nothing.
    /// With `kill_after`, the command is killed when it has reported that many steps.
    pub(super) fn run(&mut self, command: &str, kill_after: Option<u32>) -> Result<(i32, String)> {
        let script = match kill_after {
            None => format!("{{ {command}\n}} 2>&1"),
            Some(steps) => format!(
                r#"exec 3< <(exec {command} 2>&1); left={steps}
                while IFS= read -r line <&3; do
                    echo "$line"
                    if [[ $line == '['* ]] && ((--left == 0)); then kill -9 $! || true; fi
                done
                wait $!"#
            ),
        };

        let before = self.observe_cluster()?;
        let output = self.site.run(&format!("cd {}\n{script}", self.name))?;
        let mut code = output.code.with_context(|| output.to_string())?;
        self.log.push(format!("$ {command}\n{}(exit code {code})", output.stdout));

        // A conflict must fail a command that is otherwise complete. The history goes on without the edit.
        let conflicts = named(&output.stdout, ALSO_CHANGED);
        ensure!(code != 0 || conflicts.is_empty(), "the command has succeeded despite a conflict");
        if let Some((_, accepted)) = output.stdout.split_once("so the command fails without ") {
            let mut paths = accepted.split_whitespace().filter(|word| *word != "--accept");
            let is_expected = |name| conflicts.contains(&name) || name == "kept-files";
            ensure!(paths.all(is_expected), "only a conflict or a kept file may need --accept");
            if code == FAILED {
                code = 0;
            }
        }

        if code == REFUSED {
            self.counts.add_refusal(&output.stdout);
            self.expect_unchanged(&before).context("the command has refused")?;
        } else {
            self.edits.add_notes(&output.stdout);
            self.separate_files.extend(named(&output.stdout, SEPARATE_COPY).into_iter().map(str::to_owned));
        }
        Ok((code, output.stdout))
    }

    pub(super) fn observe_cluster(&self) -> Result<Vec<Container>> {
        observe(self.site, &CLUSTER, &self.name)
    }

    pub(super) fn expect_unchanged(&self, before: &[Container]) -> Result<()> {
        let after = self.observe_cluster()?;
        let changed = before
            .iter()
            .chain(&after)
            .filter(|replica| !before.contains(replica) || !after.contains(replica));
        let changed: Vec<String> = changed.map(|replica| format!("{replica:?}")).collect();
        ensure!(changed.is_empty(), "containers or their files have changed:\n{}", changed.join("\n"));
        Ok(())
    }

    /// Refills the reference's new anonymous volumes, for the services that get theirs back according to the
    /// output. Their contents can then be compared like all others.
    pub(super) fn return_volumes(&mut self, output: &str) -> Result<()> {
        let services = named(output, VOLUME_RETURNS);
        if services.is_empty() {
            return Ok(());
        }

        let mut containers = observe(self.site, &[REFERENCE], &self.name)?;
        containers.retain(|container| services.contains(&container.service.as_str()));
        for (key, volume) in anonymous_volumes(&containers) {
            if let Some(former) = self.former_volumes.get(&key).filter(|former| **former != volume) {
                self.site.on(
                    REFERENCE,
                    &format!("cd /var/lib/docker/volumes; cp -aT {former}/_data {volume}/_data"),
                )?;
                self.counts.add(&format!("named difference: {VOLUME_RETURNS}"));
            }
        }
        Ok(())
    }

    /// Empties the reference's anonymous volumes that stay behind in a move, according to the output.
    pub(super) fn empty_volumes(&self, output: &str) -> Result<()> {
        if !output.contains(VOLUME_IS_EMPTY) {
            return Ok(());
        }

        for ((service, target), volume) in anonymous_volumes(&observe(self.site, &[REFERENCE], &self.name)?) {
            if output.contains(&format!("Note: {service} {VOLUME_IS_EMPTY} {target} ")) {
                let data = format!("/var/lib/docker/volumes/{volume}/_data");
                self.site.on(REFERENCE, &format!("find {data} -mindepth 1 -delete; chown 0:0 {data}"))?;
                self.counts.add(&format!("named difference: {VOLUME_IS_EMPTY}"));
            }
        }
        Ok(())
    }

    /// Compares the two sides, writes to both, and then checks that all readers get the writes.
    /// The services in `left` are compared only for their data, and those in `ignored` not at all.
    pub(super) fn compare_and_write(
        &mut self,
        project: &Project,
        left: &[&str],
        ignored: &[&str],
    ) -> Result<()> {
        self.compare(project, left, ignored)?;
        self.write()?;
        self.compare(project, left, ignored).context("after the writes")
    }

    pub(super) fn compare(&mut self, project: &Project, left: &[&str], ignored: &[&str]) -> Result<()> {
        self.reference = observe(self.site, &[REFERENCE], &self.name)?;
        self.actual = self.observe_cluster()?;
        self.former_volumes.extend(anonymous_volumes(&self.reference));
        for side in [&mut self.reference, &mut self.actual] {
            self.anonymous_volumes.extend(anonymous_volumes(side).into_values());
            // Compose does not wait for a job if the service that needs it has no replica.
            side.retain(|container| container.service != JOB);
            side.retain(|container| !ignored.contains(&container.service.as_str()));
        }

        let comparison = Comparison { project, edits: &self.edits, counts: self.counts, left };
        let differences = comparison.differences(&self.reference, &self.actual);
        ensure!(differences.is_empty(), "the containers differ:\n{}", differences.join("\n"));
        Ok(())
    }

    fn write(&mut self) -> Result<()> {
        for actual in self.actual.iter().filter(|container| container.is_running()) {
            let mut running = self.reference.iter().filter(|container| container.is_running());
            let Some(reference) = running.find(|container| container.service == actual.service) else {
                continue;
            };

            let mut commands = Vec::new();
            for write in writes::choose(&mut self.writes, reference, actual) {
                if write.project_path.as_ref().is_some_and(|path| self.separate_files.contains(path)) {
                    self.counts.add(&format!("named difference: {SEPARATE_COPY}"));
                    continue;
                }
                commands.push(write.command);
                self.written.extend(write.project_path);
            }
            if commands.is_empty() {
                continue;
            }

            let commands = commands.join("; ");
            self.log.push(format!("{}$ {commands}", actual.service));
            for container in [reference, actual] {
                self.site
                    .on(container.host, &format!("umask 022; cd /proc/{}/root; {commands}", container.pid))?;
            }
        }
        Ok(())
    }

    pub(super) fn clean(&self) -> Result<()> {
        hosts::clean(self.site, &self.name, &self.anonymous_volumes)
    }
}

/// Returns the names of the containers' anonymous volumes, by service and target.
fn anonymous_volumes(containers: &[Container]) -> BTreeMap<(String, String), String> {
    let mut volumes = BTreeMap::new();
    for container in containers {
        for (target, mount) in &container.mounts {
            if let Some(name) = &mount.anonymous_volume {
                volumes.insert((container.service.clone(), target.clone()), name.clone());
            }
        }
    }
    volumes
}
