//! Writes the steps that bring the applications back, or that move them off a host. The commands for the
//! operator's machine are between backticks. `tests/machines/deploy/losses.rs` runs them.

use std::{collections::BTreeSet, fmt::Write as _};

use cli_common::{output::shell_word, section::english_list};
use cli_protocol::projects::backups::{Retention, Schedule};
use overlay_api::domains::domains_of;

use super::{Backups, Data, Kind, Loss, Share};

const PLACEHOLDERS: [(&str, &str); 3] = [
    (" DIR", "DIR is the project's directory. Add the options that you usually deploy it with."),
    ("--restic-env FILE", "The FILE of --restic-env has the repository's settings."),
    (
        "--ca CA",
        "CA is the one that you have used: letsencrypt, internal, or a URL. Add your other former options \
         too. The clients of an internal CA need its new root certificate.",
    ),
];

fn numbered(heading: &str, steps: &[String]) -> String {
    if steps.is_empty() {
        return String::new();
    }

    let mut text = format!("{heading}\n");
    for (number, step) in (1..).zip(steps) {
        let _ = writeln!(text, "  {number}. {step}");
    }
    for (placeholder, meaning) in PLACEHOLDERS {
        if steps.iter().any(|step| step.contains(placeholder)) {
            let _ = writeln!(text, "{meaning}");
        }
    }
    text + "`cli help lost-host` explains these steps."
}

fn options<'a>(flag: &str, values: impl IntoIterator<Item = &'a str>) -> String {
    values.into_iter().flat_map(|value| [" ", flag, " ", &shell_word(value)].map(str::to_owned)).collect()
}

fn writers<'a, 'b: 'a>(data: impl Iterator<Item = &'a Data<'b>>) -> BTreeSet<&'b str> {
    data.flat_map(|data| data.writers.iter().copied()).collect()
}

fn ingress_up(hosts: &BTreeSet<&str>) -> String {
    format!("cli ingress up {}", hosts.iter().copied().collect::<Vec<_>>().join(" "))
}

/// Returns the options that create the same schedule again. With the default retention, the next backup would
/// delete snapshots that the operator has meant to keep.
fn schedule_options(schedule: &Schedule) -> String {
    let times: Vec<String> = schedule.times.iter().map(ToString::to_string).collect();
    let retention = match schedule.retention {
        None => " --keep-all".to_owned(),
        Some(retention) if retention == Retention::default() => String::new(),
        Some(Retention { daily, weekly, monthly }) => {
            format!(" --keep-daily {daily} --keep-weekly {weekly} --keep-monthly {monthly}")
        }
    };
    let excluded = options("--exclude", schedule.excluded.iter().map(String::as_str));
    format!(" --at {}{retention}{excluded}", times.join(","))
}

impl Loss {
    fn has_lost_store(&self) -> bool {
        matches!(self.kind, Kind::Store { .. })
    }

    fn keeps_name(&self) -> bool {
        self.successor.name == self.host
    }

    pub(super) fn way_back(&self) -> String {
        let host = &self.host;
        let shares = self.shares();
        let mut steps = self.install_steps(&shares);

        // A deployment fails if no entry host serves its domains, so Caddy comes first.
        steps.extend(self.cluster_steps(&shares));
        steps.extend(self.ingress_steps());
        for share in &shares {
            steps.extend(self.restore_step(share));
            steps.extend(self.deploy_steps(share));
            steps.extend(self.schedule_step(share));
        }
        if self.has_lost_store() && self.registry.deployments.is_empty() {
            steps.extend(self.steps_for_unknown_projects());
        }

        let mut heading = if self.has_lost_store() {
            format!(
                "If {host} is permanently lost, so is the store. To bring the applications back in a new \
                 cluster, which keeps the data on the other hosts, follow these steps."
            )
        } else {
            format!("To bring the applications back when {host} has left, follow these steps.")
        };
        if !self.successor.is_new {
            let _ = write!(heading, " In place of {}, you can choose another host.", self.successor.name);
        }
        numbered(&heading, &steps)
    }

    /// Returns the steps that empty a host which still works. Services with replicas elsewhere need none.
    pub(super) fn way_to_move(&self) -> String {
        let (host, successor) = (&self.host, &self.successor.name);
        let mut moves = self.entry_move_steps();
        for share in self.shares() {
            let project = share.project;
            let is_alone = |name: &&str| {
                !share.deployment.services[*name].replicas.keys().any(|other| self.survivors.contains(other))
            };
            let services: Vec<&str> = share.services.iter().copied().filter(is_alone).collect();
            if !services.is_empty() {
                let services = services.join(", ");
                moves.push(format!(
                    "In the Compose file of {project}, set x-hosts to {successor} for: {services}"
                ));
                moves.push(format!("Deploy {project}, which moves their data too: `cli deploy DIR`"));
            }
            if share.data.iter().any(|data| data.writers.is_empty() && !data.is_replicated) {
                moves.push(format!(
                    "If you need the data that no service of {project} writes to, save it: `cli volume \
                     backup {project} {project}.tar`"
                ));
            }
        }
        if moves.is_empty() {
            return self.way_back();
        }

        let mut steps = self.install_steps(&self.shares());
        if self.successor.is_new || self.successor.docker_fix.is_some() {
            steps.push(format!("Set {successor} up: `cli cluster up {}`", shell_word(&self.successor.ssh)));
        }
        steps.extend(moves);
        steps.push(format!("Remove the host: `cli cluster remove {host}`"));

        let heading = format!(
            "This command moves nothing. To keep the applications running with their current data, do not \
             continue, but follow these steps. In place of {successor}, you can choose another host."
        );
        numbered(&heading, &steps)
    }

    fn needs_docker(&self, shares: &[Share<'_>]) -> bool {
        self.is_entry_host()
            || shares.iter().any(|share| !share.services.is_empty() || !share.data.is_empty())
    }

    fn install_steps(&self, shares: &[Share<'_>]) -> Vec<String> {
        let successor = &self.successor;
        let needs_restic = shares.iter().any(|share| {
            !share.data.is_empty()
                && (self.has_lost_store() || matches!(share.backups, Backups::Scheduled(..)))
        });

        let mut steps = Vec::new();
        for (software, fix, is_needed) in [
            ("Docker and Compose", &successor.docker_fix, self.needs_docker(shares)),
            ("Compose", &successor.compose_fix, self.needs_docker(shares)),
            ("restic", &successor.restic_fix, needs_restic),
        ] {
            if let Some(fix) = fix
                && is_needed
            {
                steps.push(format!("Install {software} on {}. Run there as root: {fix}", successor.name));
            }
        }
        steps
    }

    fn cluster_steps(&self, shares: &[Share<'_>]) -> Vec<String> {
        let host = &self.host;
        match &self.kind {
            Kind::Store { up } => vec![
                format!(
                    "Tear down the rest of the cluster, which keeps all containers and volumes: `cli cluster \
                     down --lost {host}`"
                ),
                format!("Create a new cluster, and add any other options that the old one had: `{up}`"),
            ],
            _ if self.successor.docker_fix.is_some() && self.needs_docker(shares) => {
                vec!["Connect that Docker to the cluster: `cli cluster up`".to_owned()]
            }
            _ => Vec::new(),
        }
    }

    fn ingress_steps(&self) -> Vec<String> {
        let mut hosts = self.other_entry_hosts();
        if !self.is_entry_host() {
            // The new store does not know the entry hosts.
            if self.has_lost_store() && !hosts.is_empty() {
                return vec![format!("Record the entry hosts again: `{}`", ingress_up(&hosts))];
            }
            return Vec::new();
        }

        // Only the entry hosts know the CA.
        let ca = if hosts.is_empty() { " --ca CA" } else { "" };
        if hosts.is_empty() || self.successor.is_new {
            hosts.insert(&self.successor.name);
        }

        let mut steps = Vec::from_iter(self.dns_step(&hosts));
        steps.push(format!("Serve the domains from {}: `{}{ca}`", english_list(&hosts), ingress_up(&hosts)));
        steps
    }

    fn entry_move_steps(&self) -> Vec<String> {
        if !self.is_entry_host() {
            return Vec::new();
        }

        let mut steps = Vec::new();
        let mut hosts = self.other_entry_hosts();
        if hosts.is_empty() {
            hosts.insert(&self.successor.name);
            steps.push(format!("Add a second entry host: `{} {}`", ingress_up(&hosts), self.host));
        }
        steps.extend(self.dns_step(&hosts));
        steps.push(format!("Stop serving the domains from {}: `{}`", self.host, ingress_up(&hosts)));
        steps
    }

    fn dns_step(&self, hosts: &BTreeSet<&str>) -> Option<String> {
        let domains = english_list(domains_of(&self.registry.routes()));
        if domains.is_empty() {
            return None;
        }

        let new = if self.keeps_name() { "the new " } else { "" };
        Some(format!(
            "Point the DNS records of {domains}, or your load balancer, to {new}{} only",
            english_list(hosts)
        ))
    }

    /// Returns whether `cli volume restore --missing` takes this data. It cannot add a copy beside that of
    /// another replica, unless the copy's host keeps its name.
    fn is_restorable(&self, data: &Data<'_>) -> bool {
        !data.is_excluded && (!data.is_replicated || self.keeps_name())
    }

    /// Returns whether the repository should have the host's data. Otherwise, only the operator knows whether
    /// there is a backup.
    fn expects_backup(&self, share: &Share<'_>) -> bool {
        match share.backups {
            Backups::Scheduled(_, Ok(snapshots)) => self.newest_snapshot(snapshots).is_some(),
            Backups::Scheduled(_, Err(_)) => true,
            Backups::Unscheduled | Backups::Unknown(_) => false,
        }
    }

    fn restore_step(&self, share: &Share<'_>) -> Option<String> {
        if !share.data.iter().any(|data| self.is_restorable(data)) {
            return None;
        }

        let project = share.project;
        let left_out = share.data.iter().filter(|data| !self.is_restorable(data) && !data.is_excluded);
        let excluded = options("--exclude", left_out.map(|data| data.shown.as_str()));
        let restore = |source: &str| {
            format!(
                "`cli volume restore {project}{source} --missing --host {}{excluded}`",
                self.successor.name
            )
        };

        // The hosts lose their schedules with their cluster, and only those with data have the credentials.
        let lacks_credentials = match share.backups {
            Backups::Scheduled(schedule, _) => !schedule.repository.has_credentials(),
            Backups::Unscheduled | Backups::Unknown(_) => false,
        };
        let repository = if self.has_lost_store() || lacks_credentials { " --restic-env FILE" } else { "" };
        let has_snapshots = matches!(share.backups, Backups::Scheduled(_, Ok(all)) if !all.is_empty());
        Some(if self.expects_backup(share) {
            format!("Restore the lost data of {project}: {}", restore(repository))
        } else if has_snapshots {
            format!(
                "If an earlier host has saved that data of {project}, restore it: {}",
                restore(repository)
            )
        } else if self.has_lost_store() {
            format!(
                "If {project} has a backup, restore it: {}. To restore an archive, name it in place of \
                 --restic-env",
                restore(repository)
            )
        } else {
            format!(
                "If you have an archive of {project}, restore it: {}. For a restic repository, write \
                 --restic-env FILE in place of the archive",
                restore(" ARCHIVE")
            )
        })
    }

    fn deploy_steps(&self, share: &Share<'_>) -> Vec<String> {
        let (project, host, successor) = (share.project, &self.host, &self.successor.name);
        if share.services.is_empty() {
            let is_deployed = share.deployment.services.values().any(|service| !service.replicas.is_empty());
            if self.has_lost_store() && is_deployed {
                return vec![format!("Deploy {project}, so that the new store knows it: `cli deploy DIR`")];
            }
            return Vec::new();
        }

        let mut steps = Vec::new();
        let edit = format!("If an x-hosts in the Compose file of {project} names {host}");
        if !self.successor.is_new {
            steps.push(format!("{edit}, delete that name, or write {successor} where it is the only one"));
        } else if !self.keeps_name() {
            steps.push(format!("{edit}, write {successor} instead"));
        }

        // Without a new host, the other replicas simply go on alone.
        let (restorable, others): (Vec<_>, Vec<_>) =
            share.data.iter().partition(|data| self.is_restorable(data));
        let empty: Vec<&Data<'_>> =
            others.into_iter().filter(|data| !data.is_replicated || self.successor.is_new).collect();

        let accepted = options("--accept-data", writers(empty.iter().copied()));
        let mut step = format!("Deploy {project}: `cli deploy DIR --host {successor}{accepted}`");
        if !accepted.is_empty() {
            let names = english_list(empty.iter().map(|data| &data.shown));
            let _ = write!(step, ". On {successor}, this starts without the contents of {names}");
        }

        let optional = options("--accept-data", writers(restorable.into_iter()));
        if !self.expects_backup(share) && !optional.is_empty() {
            let _ = write!(step, ". To start with empty data because there is no backup, add{optional}");
        }
        steps.push(step);
        steps
    }

    fn schedule_step(&self, share: &Share<'_>) -> Option<String> {
        let project = share.project;
        let command = format!("cli volume schedule {project}");
        match (self.has_lost_store(), share.backups) {
            (true, Backups::Scheduled(schedule, _)) => Some(format!(
                "Schedule the backups of {project} again: `{command} --restic-env FILE{}`",
                schedule_options(schedule)
            )),
            (true, _) if !share.deployment.ledger.data.is_empty() => Some(format!(
                "If {project} had scheduled backups, schedule them again with their former options: \
                 `{command} --restic-env FILE`"
            )),
            (false, Backups::Scheduled(..)) if share.data.iter().any(|data| self.is_restorable(data)) => {
                Some(format!("When {project} works, back it up from {}: `{command}`", self.successor.name))
            }
            _ => None,
        }
    }

    /// No host that responds has a copy of the registry.
    fn steps_for_unknown_projects(&self) -> [String; 4] {
        let successor = &self.successor.name;
        [
            format!(
                "If you had domains, point them to {successor}, and run `cli ingress up {successor} --ca CA`"
            ),
            format!(
                "Install restic on {successor}, and restore each project that has a backup: `cli volume \
                 restore PROJECT --restic-env FILE --missing --host {successor}`. To restore an archive, \
                 name it in place of --restic-env"
            ),
            format!(
                "Correct the x-hosts of each project, and deploy it: `cli deploy DIR --host {successor}`"
            ),
            "Schedule its backups again, with their former options: `cli volume schedule PROJECT \
             --restic-env FILE`"
                .to_owned(),
        ]
    }
}
