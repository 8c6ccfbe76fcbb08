//! Names the secrets that stay on a host which leaves, and how to replace them.

use std::fmt::Write as _;

use cli_common::{section::english_list, shortfall::Shortfall};
use cli_protocol::projects::{FILES, project_dir};
use overlay_api::{containers::Name, domains::domains_of, services::deployment::DataRecord};

use super::{Backups, Kind, Loss, Share};

impl Loss {
    /// Returns the projects whose credentials the host may have, but whose backups do not matter otherwise.
    /// Release 0.8.0 has given all credentials to each store host.
    pub(crate) fn other_scheduled_projects(&self) -> Vec<Name> {
        if !self.was_store || self.kind != Kind::Dead {
            return Vec::new();
        }
        let shares = self.shares().into_iter();
        let others = shares.filter(|share| share.data.is_empty() && !share.deployment.ledger.data.is_empty());
        others.map(|share| share.project.clone()).collect()
    }

    /// Returns a paragraph, which is empty if the host keeps no secret.
    pub(super) fn describe_secrets(&self) -> String {
        let host = &self.host;
        let shares = self.shares();
        if let Kind::Running { .. } = self.kind {
            return self.describe_leftovers(&shares);
        }

        let (deployed, others): (Vec<_>, Vec<_>) =
            shares.iter().partition(|share| !share.services.is_empty());
        let deployed = english_list(deployed.iter().map(|share| share.project));
        let mut secrets = Vec::new();
        if !deployed.is_empty() {
            secrets.push(format!("the passwords and keys in the variables and files of {deployed}"));
        }
        for share in shares.iter().filter(|share| self.was_store || !share.data.is_empty()) {
            let project = share.project;
            if self.scheduled.contains(project) || !matches!(share.backups, Backups::Unscheduled) {
                secrets.push(format!(
                    "the password and the storage keys of the backups of {project}. Pass the new ones to cli \
                     volume schedule {project} --restic-env"
                ));
            }
        }
        if self.is_entry_host() {
            secrets.extend(self.entry_host_secrets());
        }

        // A host keeps a project's files for a rollback, and its certificates for its return. No record
        // tells which hosts those are.
        let others = english_list(others.iter().map(|share| share.project));
        if !others.is_empty() {
            secrets.push(format!("if it has ever run replicas of {others}, their passwords and keys"));
        }
        if !self.is_entry_host() && self.registry.entry_hosts().next().is_some() {
            secrets.push("if it has ever been an entry host, the certificates that it has served".to_owned());
        }
        if secrets.is_empty() {
            return String::new();
        }

        let mut text =
            format!("The secrets on {host} cannot be deleted. If somebody may read its disk, replace\n");
        for secret in secrets {
            let _ = writeln!(text, "  {secret}");
        }
        text
    }

    /// Returns the services whose containers stay on a running host, because they have data there.
    fn staying_services<'a>(&self, share: &Share<'a>) -> Vec<&'a str> {
        let has_data = |name: &&str| {
            let mut records = share.deployment.ledger.data.values();
            records.any(|record| self.has_copy(record) && record.writers.contains_key(*name))
                || share.deployment.services[*name].data_hosts.contains(&self.host)
        };
        share.services.iter().copied().filter(has_data).collect()
    }

    fn has_copy(&self, record: &DataRecord) -> bool {
        record.current.contains_key(&self.host) || record.outdated.contains_key(&self.host)
    }

    /// Names the containers that a running host deletes, and the containers and the data that stay.
    fn describe_leftovers(&self, shares: &[Share<'_>]) -> String {
        let host = &self.host;
        let (mut deletions, mut text, mut former) = (String::new(), String::new(), Vec::new());
        for share in shares {
            let (project, staying) = (share.project, self.staying_services(share));
            let deleted = english_list(share.services.iter().filter(|name| !staying.contains(name)));
            if !deleted.is_empty() {
                let _ = writeln!(
                    deletions,
                    "The containers of {deleted} in {project} have no data on {host}, so they are deleted \
                     with their secrets."
                );
            }

            if staying.is_empty() {
                if share.deployment.ledger.data.values().any(|record| self.has_copy(record)) {
                    former.push(project);
                }
                continue;
            }
            if text.is_empty() {
                let _ = writeln!(text, "Containers with data stay on {host} with these secrets:");
            }
            let directory = project_dir(project);
            let _ = writeln!(
                text,
                "  {project}: the variables in the containers of {} and in {directory}/revisions, and the \
                 secret files in {directory}/{FILES} and in its data",
                english_list(staying)
            );
        }

        let former = english_list(former);
        if !former.is_empty() {
            let _ = write!(text, "The data of {former} stays on {host}, with any secret files in it. ");
        }
        if !text.is_empty() {
            text += "Erase its disk before you hand it on.\n";
        }
        deletions + &text
    }

    /// Returns the shortfall of removing a host whose secrets cannot be deleted. A container's variables go
    /// only with the container.
    pub(crate) fn kept_secrets(&self) -> Option<Shortfall> {
        let keeps_secrets = match self.kind {
            Kind::Running { .. } => {
                self.shares().iter().any(|share| !self.staying_services(share).is_empty())
            }
            // The secrets of a lost host are a fact that the command reports, and no result of it.
            Kind::Dead | Kind::Store { .. } => false,
        };
        if !keeps_secrets {
            return None;
        }

        let text = format!("{} keeps the secrets that are listed above, and they stay valid", self.host);
        Some(Shortfall::new("kept-secrets", text))
    }

    fn entry_host_secrets(&self) -> Vec<String> {
        let mut secrets = Vec::new();
        if !self.other_entry_hosts().is_empty() {
            secrets
                .push("the key of the ACME account or internal CA, with cli ingress up --new-key".to_owned());
        }
        let domains = english_list(domains_of(&self.registry.routes()));
        if !domains.is_empty() {
            secrets.push(format!("its certificates for {domains}. Have their CA revoke them"));
        }
        secrets
    }
}
