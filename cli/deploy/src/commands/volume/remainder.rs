//! Names what a project needs beside its data after a restore in a new cluster. This module performs no I/O.

use std::collections::BTreeSet;

use cli_common::section::english_list;
use cli_protocol::projects::release::Release;

use super::Manifest;

/// What the cluster has of the project before the restore.
pub(super) struct Present<'a> {
    pub(super) is_deployed: bool,
    pub(super) is_scheduled: bool,
    pub(super) has_ingress: bool,
    pub(super) hosts: BTreeSet<&'a String>,
}

pub(super) fn notes(manifest: &Manifest, present: &Present<'_>) -> Vec<String> {
    let mut notes = Vec::new();
    if !present.is_deployed {
        notes.push(
            "the backup has only data. `cli deploy` needs the project's files, with the same .env and \
             secrets as before, because the data may be encrypted with them"
                .to_owned(),
        );
        notes.extend(manifest.release.iter().flat_map(|release| of_release(release, present)));
        if !manifest.left_out().is_empty() {
            notes.push(format!("the backup has left out {}", english_list(manifest.left_out())));
        }
    }

    // A copy for a trial must not add snapshots to those of the real project, nor delete any.
    if let Some(policy) = &manifest.policy
        && !present.is_scheduled
    {
        notes.push(format!(
            "no backups are made in this cluster. Unless this is only a trial, deploy the project, and run \
             `cli volume schedule {} --restic-env FILE`, which continues with {}",
            manifest.project,
            policy.options(&manifest.excluded)
        ));
    }
    notes
}

fn of_release(release: &Release, present: &Present<'_>) -> Vec<String> {
    let services = || release.services.values();
    let mut notes = Vec::new();

    let images: BTreeSet<&String> =
        services().map(|service| service.image.digest.as_ref().unwrap_or(&service.image.name)).collect();
    notes.push(format!(
        "the data is from {}, which you must be able to pull or build, with any login that a registry needs",
        english_list(images)
    ));

    let hosts = services().flat_map(|service| service.replicas.keys());
    let absent: BTreeSet<&String> = hosts.filter(|host| !present.hosts.contains(host)).collect();
    if !absent.is_empty() {
        notes.push(format!("this cluster lacks {}, where services ran: check x-hosts", english_list(absent)));
    }

    let domains: BTreeSet<String> =
        services().flat_map(|service| service.domains.keys()).map(ToString::to_string).collect();
    if !domains.is_empty() {
        let proxy = if present.has_ingress { "" } else { "run `cli ingress up`, and " };
        notes.push(format!("for {}, {proxy}point the DNS records at this cluster", english_list(domains)));
    }
    notes
}

#[cfg(test)]
mod tests {
    use anyhow::Result;
    use cli_protocol::projects::backups::Retention;
    use serde_json::json;

    use super::{super::Policy, *};

    #[test]
    fn only_what_the_cluster_lacks_is_named() -> Result<()> {
        let web = json!({
            "image": {"name": "shop:2", "tag": "t", "was_copied": false},
            "replicas": {"web1": 1, "web2": 1},
            "domains": {"shop.example.com": 80},
        });
        let mut manifest: Manifest = serde_json::from_value(json!({
            "format": 1, "project": "shop", "time": "", "items": [], "ledger": {"version": 1, "data": {}},
            "release": {"services": {"web": web}}, "excluded": ["my cache"],
        }))?;
        let retention = Some(Retention { daily: 30, ..Retention::default() });
        manifest.policy = Some(Policy { times: ["2:30".parse()?].into(), retention });

        let web1 = "web1".to_owned();
        let hosts = BTreeSet::from([&web1]);
        let empty = Present { is_deployed: false, is_scheduled: false, has_ingress: false, hosts };
        let text = notes(&manifest, &empty).join("\n");
        for part in [
            ".env",
            "from shop:2,",
            "lacks web2,",
            "for shop.example.com, run `cli ingress up`",
            "left out my cache",
            "--at 02:30 --keep-daily 30 --keep-weekly 4 --keep-monthly 6 --exclude 'my cache'",
        ] {
            assert!(text.contains(part), "{part}: {text}");
        }

        assert!(notes(&manifest, &Present { is_deployed: true, is_scheduled: true, ..empty }).is_empty());
        Ok(())
    }
}
