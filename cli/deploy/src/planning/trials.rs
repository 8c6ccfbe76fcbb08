//! Decides which temporary containers load the dumps of a backup. Such a *trial* precedes the swap of a
//! restore, and is a part of `cli volume verify` and of the first backup with a new image or command.

use std::{collections::BTreeMap, time::Duration};

use cli_protocol::projects::{
    CopyMode, Load, Loader, Secret, hash,
    release::{BackupMethod, History, Release},
};
use overlay_api::containers::Name;
use serde_json::json;

use super::{
    World,
    backups::{Dump, dump_of},
    item::Item,
    restored::has_same_images,
};

/// The default of `--port-timeout`, for the commands that do not have that option.
pub(crate) const PORT_TIMEOUT: Duration = Duration::from_mins(2);

/// One container, which loads all dumps of one replica.
pub(crate) struct Trial {
    pub(crate) host: String,
    pub(crate) loader: Loader,
    /// The hash of the service's image and commands.
    pub(crate) hash: String,
}

impl Trial {
    pub(crate) fn loads(&self, item: &Item) -> bool {
        let prefix = item.parcel().prefix;
        self.loader.loads.iter().any(|load| load.parcel.prefix == prefix)
    }
}

/// Returns the trials of those dumps among the `items` that the release can load apart from its replicas.
pub(crate) fn plan(project: &Name, items: &[Item], release: &Release, port_timeout: Duration) -> Vec<Trial> {
    let mut by_replica: BTreeMap<(&String, &String), Vec<Load>> = BTreeMap::new();
    for item in items.iter().filter(|item| item.mode == CopyMode::Dump) {
        let Some(Dump { service, target, commands }) = dump_of(&item.key, release) else { continue };
        if !commands.in_place {
            let command = Secret(commands.restore.clone());
            let load = Load { parcel: item.parcel(), target: target.clone(), command };
            by_replica.entry((service, &item.host)).or_default().push(load);
        }
    }

    let mut trials = Vec::new();
    for ((name, origin), loads) in by_replica {
        // Only the service's hosts have its image and its definition, and it may have moved since the backup.
        let service = &release.services[name];
        let hosts = service.replicas.iter().filter(|(_, count)| **count > 0).map(|(host, _)| host);
        let host = hosts.min_by_key(|host| *host != origin).unwrap_or(origin).clone();

        let (project, revision) = (project.clone(), service.revision.clone());
        let loader =
            Loader { project, service: name.clone(), revision, port_timeout, loads, keeps_dumps: false };
        let hash = hash::of_json(&json!([name, service.image.tag, service.backup]));
        trials.push(Trial { host, loader, hash });
    }
    trials
}

/// Returns the trials of a restore that leaves the dumps to the next deployment. That may bring another
/// image, so the results are deleted. A host that has never run the service cannot make one.
pub(crate) fn plan_checks(
    project: &Name,
    items: &[Item],
    release: &Release,
    port_timeout: Duration,
    world: &World,
) -> Vec<Trial> {
    let mut trials = plan(project, items, release, port_timeout);
    trials.retain(|trial| {
        let definition = (trial.loader.service.clone(), trial.loader.revision.clone());
        let state = world.hosts.get(&trial.host);
        state.is_some_and(|state| state.survey.revisions.contains(&definition))
            && items.iter().any(|item| item.host == trial.host && trial.loads(item))
    });
    for trial in &mut trials {
        trial.loader.keeps_dumps = true;
    }
    trials
}

/// Returns the release with which a restore would load the dumps that the `saved` one has made.
pub(crate) fn loading_release(history: &History, saved: Option<&Release>) -> Option<Release> {
    let current = history.current.as_ref()?;
    let mut known = [current].into_iter().chain(&history.previous);
    let same = known.find(|release| saved.is_some_and(|saved| has_same_images(saved, release)));
    Some(with_present_commands(same.unwrap_or(current), current))
}

/// Returns an `earlier` release with the present commands of its dumps, which the operator may have corrected
/// for this very restore. A service whose image has changed keeps its own.
pub(crate) fn with_present_commands(earlier: &Release, current: &Release) -> Release {
    let mut release = earlier.clone();
    for (name, service) in &mut release.services {
        let Some(present) = current.services.get(name) else { continue };
        for (target, method) in &mut service.backup {
            if let Some(corrected @ BackupMethod::Dump(_)) = present.backup.get(target)
                && matches!(method, BackupMethod::Dump(_))
                && present.image.tag == service.image.tag
            {
                method.clone_from(corrected);
            }
        }
    }
    release
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use serde_json::{Value, from_value};

    use super::*;

    fn release(images: [&str; 2], commands: &Value) -> Release {
        let mount = |name: &str| json!({"target": name, "data": {"volume": name}, "is_writable": true});
        let db = json!({
            "image": {"tag": images[0]}, "replicas": {"web2": 1, "web3": 1},
            "mounts": [mount("a"), mount("b")],
            "backup": {"a": {"dump": commands}, "b": {"dump": commands}},
        });
        let web = json!({"image": {"tag": images[1]}, "replicas": {"web1": 1}});
        from_value(json!({"services": {"db": db, "web": web}})).unwrap()
    }

    fn commands(restore: &str) -> Value {
        json!({"dump": "dump", "restore": restore})
    }

    fn items(dumps: &[(&str, &str)]) -> Vec<Item> {
        let item = |(host, name): &(&str, &str)| {
            let item = json!({
                "host": host, "key": name, "name": name, "bytes": 1, "labels": {}, "received": {},
                "mode": "dump",
            });
            from_value(item).unwrap()
        };
        dumps.iter().map(item).collect()
    }

    fn trials(release: &Release, dumps: &[(&str, &str)]) -> Vec<Trial> {
        plan(&"shop".parse().unwrap(), &items(dumps), release, PORT_TIMEOUT)
    }

    #[test]
    fn each_replica_has_one_trial_on_a_host_of_its_service() {
        let release = release(["db", "web"], &commands("restore"));
        let found = trials(&release, &[("gone", "a"), ("web3", "a"), ("web3", "b"), ("web3", "unknown")]);
        let found: Vec<_> = found.iter().map(|trial| (&trial.host[..], trial.loader.loads.len())).collect();
        assert_eq!(found, [("web2", 1), ("web3", 2)]);
    }

    #[test]
    fn dump_that_is_loaded_in_place_has_no_trial() {
        let release = release(["db", "web"], &json!({"dump": "a", "restore": "b", "in_place": true}));
        assert!(trials(&release, &[("web2", "a")]).is_empty());
    }

    #[test]
    fn dump_of_a_stopped_project_is_tried_only_where_its_service_is_defined_and_is_kept() {
        let release = release(["db", "web"], &commands("restore"));
        let mut world = World::default();
        let definition = ("db".to_owned(), release.services["db"].revision.clone());
        world.hosts.entry("web2".to_owned()).or_default().survey.revisions.insert(definition);
        world.hosts.entry("web3".to_owned()).or_default();

        let items = items(&[("web2", "a"), ("web3", "a"), ("web4", "a")]);
        let found = plan_checks(&"shop".parse().unwrap(), &items, &release, PORT_TIMEOUT, &world);
        let found: Vec<_> = found.iter().map(|trial| (&trial.host[..], trial.loader.keeps_dumps)).collect();
        assert_eq!(found, [("web2", true)]);
    }

    #[test]
    fn only_the_services_own_image_and_commands_need_another_trial() {
        let hash =
            |images, restore| trials(&release(images, &commands(restore)), &[("web2", "a")]).remove(0).hash;
        assert_eq!(hash(["db", "web"], "one"), hash(["db", "newer"], "one"));
        assert_ne!(hash(["db", "web"], "one"), hash(["newer", "web"], "one"));
        assert_ne!(hash(["db", "web"], "one"), hash(["db", "web"], "two"));
    }

    #[test]
    fn backups_images_load_it_with_the_corrected_command() {
        let saved = release(["db", "web"], &commands("wrong"));
        for (images, restore) in [(["db", "newer"], "corrected"), (["newer", "web"], "wrong")] {
            let current = Some(release(images, &commands("corrected")));
            let history = History { current, previous: Some(saved.clone()), ..History::default() };
            let expected = release(["db", "web"], &commands(restore));
            assert_eq!(loading_release(&history, Some(&saved)), Some(expected));
        }
    }
}
