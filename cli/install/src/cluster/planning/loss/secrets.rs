//! Names the secrets that stay on a host which leaves, and how to replace them.

use std::fmt::Write as _;

use cli_common::{section::english_list, shortfall::Shortfall};
use overlay_api::{containers::Name, services::domains::domains_of};

use super::{Backups, Kind, Loss};

impl Loss {
    /// Returns the projects whose schedule the host may have, but whose backups do not matter otherwise. A
    /// store host has all schedules.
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
        let deployed = shares.iter().filter(|share| !share.services.is_empty());
        let deployed = english_list(deployed.map(|share| share.project));

        if let Kind::Running { .. } = self.kind {
            if deployed.is_empty() {
                return String::new();
            }
            return format!(
                "The containers of {deployed} stay on {host}, with their variables and secret files. Erase \
                 its disk before you hand it on.\n"
            );
        }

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

    /// Returns the shortfall of removing a host whose secrets cannot be deleted.
    pub(crate) fn kept_secrets(&self) -> Option<Shortfall> {
        if self.kind != Kind::Dead || self.describe_secrets().is_empty() {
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
