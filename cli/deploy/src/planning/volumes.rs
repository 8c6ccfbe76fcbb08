//! Finds a project's data for a backup, the places for its restore, and the containers that must stop
//! meanwhile.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    slice,
};

use anyhow::{Context as _, Result, bail, ensure};
use cli_common::section::english_list;
pub(crate) use cli_protocol::projects::data_names::{operators_path, shown};
use cli_protocol::projects::{Container, CopyMode, Measurement, paths::normalize};
use overlay_api::services::deployment::{CopyIdentity, DataKey, DataRecord, Ledger, is_within};

use super::{
    HostState, World,
    item::Item,
    ledger::{self, Presence},
    usage::Usage,
    world::Place,
};

/// Returns the current copies in a ledger, except for those inside others.
pub(crate) fn items(ledger: &Ledger) -> Vec<Item> {
    let mut items = Vec::new();
    for (key, record) in ledger.data.iter().filter(|(_, record)| !record.is_replaced) {
        for host in record.current.keys() {
            let mut on_host = ledger.data.iter().filter(|(_, record)| record.current.contains_key(host));
            if !on_host.any(|(outer, _)| key.is_inside(outer)) {
                items.extend(items_of(key, Some(record), host));
            }
        }
    }
    items
}

pub(super) fn items_of(key: &DataKey, record: Option<&DataRecord>, host: &str) -> Vec<Item> {
    let item = |name: &str| Item {
        host: host.to_owned(),
        key: key.clone(),
        name: name.to_owned(),
        measurement: Measurement::default(),
        received: BTreeMap::new(),
        mode: CopyMode::Offline,
    };
    if let Some(name) = key.local_name() {
        return vec![item(name)];
    }

    let identity = record.and_then(|record| record.current.get(host));
    identity.into_iter().flat_map(CopyIdentity::volumes).map(|name| item(name)).collect()
}

/// The directories in which a host has nothing that outlives a reboot.
const VOLATILE: [&str; 5] = ["/dev", "/proc", "/run", "/sys", "/var/run"];

/// Returns the paths at which these containers may keep data that no backup or move can copy, each with a
/// sentence that says so. The `accepted` paths are left out.
pub(crate) fn uncopied<'a>(
    containers: impl IntoIterator<Item = (&'a String, &'a Container)>,
    accepted: impl Fn(&String) -> bool,
) -> BTreeMap<&'a String, String> {
    let mut found = BTreeMap::new();
    for (host, container) in containers {
        let is_volatile = |path: &str| VOLATILE.iter().any(|directory| is_within(path, directory));
        for path in container.system_directories.iter().filter(|path| !is_volatile(path) && !accepted(path)) {
            let service = &container.service;
            let why = format!(
                "{service} can write to {path} on {host}, a system directory that Weft does not copy"
            );
            found.insert(path, why);
        }
    }
    found
}

/// Fails if the ledger may not know all of the project's data.
pub(crate) fn require_adopted(world: &World) -> Result<()> {
    let mut by_hand = world.containers().filter(|(_, container)| container.is_adopted());
    if let Some((host, container)) = by_hand.find(|(_, container)| container.has_opened_data()) {
        bail!(
            "{} on {host} was started by hand, so its data is not recorded: run `cli deploy` first",
            container.name
        );
    }
    Ok(())
}

/// Returns why an item is not known to be the project's current data.
pub(crate) fn doubt(item: &Item, world: &World) -> Option<String> {
    let Item { host, key, .. } = item;
    let Some(state) = world.hosts.get(host) else {
        return Some(format!("is on {host}, which is skipped or has left the cluster"));
    };
    if state.survey.dumps.contains_key(&item.name) {
        return Some(format!("has a restored dump on {host} that is not loaded yet"));
    }

    let identity = world.ledger.data.get(key).and_then(|record| record.current.get(host));
    match ledger::presence(key, identity.unwrap_or(&CopyIdentity::Pending), state, &world.ledger) {
        Presence::Intact => None,
        Presence::Missing => Some(format!("no longer exists on {host}")),
        Presence::Recreated => {
            Some(format!("has been created anew on {host}, so it may be empty or outdated"))
        }
    }
}

/// Returns the containers that must stop while these items are copied or, with `includes_readers`, replaced.
pub(crate) fn users<'a>(
    items: &[Item],
    world: &'a World,
    includes_readers: bool,
) -> Vec<(&'a String, &'a Container)> {
    let is_direct = |host: &String, state: &HostState, container: &Container| {
        let usage = Usage::of_container(container);
        let uses =
            |data: DataKey| if includes_readers { usage.mounts(&data) } else { usage.writes_to(&data) };

        // An adopted container knows the data by the target of its link.
        let links = state.links.iter().chain(&state.survey.links);
        items.iter().filter(|item| item.host == *host).any(|item| {
            let targets = links.clone().filter(|(link, _)| **link == item.name).map(|(_, target)| target);
            targets.chain([&item.name]).any(|name| uses(name.as_str().into()))
        })
    };

    let mut users = Vec::new();
    for (host, state) in &world.hosts {
        let (direct, others): (Vec<_>, Vec<_>) =
            state.survey.containers.iter().partition(|container| is_direct(host, state, container));

        // A namespace ends when its owner stops.
        let follows = |container: &&Container| {
            let joined = world.current_service(&container.service).map(|service| &service.joins);
            direct.iter().any(|owner| {
                container.borrows_data
                    || container.joins.contains(&owner.id)
                    || joined.is_some_and(|joined| joined.contains(&owner.service))
            })
        };
        users.extend(
            direct
                .iter()
                .copied()
                .chain(others.into_iter().filter(follows))
                .map(|container| (host, container)),
        );
    }
    users
}

/// Returns where each item of a backup goes. `hosts` maps the backup's hosts to new ones, and `None` means
/// all others.
pub(crate) fn destinations(
    saved: &[Item],
    hosts: &BTreeMap<Option<String>, String>,
    world: &World,
) -> Result<Vec<Item>> {
    let mut placed: Vec<Item> = Vec::new();
    let mut origins = BTreeMap::new();
    for item in saved {
        let shown = shown(&item.key, &world.ledger, &world.project_dir);
        let host = destination(item, hosts, world).with_context(|| shown.clone())?;
        ensure!(
            *origins.entry((host.clone(), &item.key)).or_insert(&item.host) == &item.host,
            "{shown}: the backup has a copy of it from several hosts, which cannot all go to {host}: pass \
             --host OLD=NEW for each"
        );

        // A container keeps its anonymous volume, which gets the contents of the saved one.
        let number = placed.iter().filter(|other| other.host == host && other.key == item.key).count();
        let existing = items_of(&item.key, world.ledger.data.get(&item.key), &host).into_iter().nth(number);
        let name = existing.map_or(item.name.clone(), |existing| existing.name);

        let item = Item { host, name, ..item.clone() };
        let overlaps =
            |other: &Item| is_within(&item.name, &other.name) || is_within(&other.name, &item.name);
        ensure!(
            !placed.iter().any(|other| other.host == item.host && overlaps(other)),
            "{shown} overlaps with other data of the backup"
        );
        check_ownership(&item, world).context(shown)?;
        placed.push(item);
    }

    // An operator who only wants to try the backup on another host must not lose the present data.
    for (old, new) in hosts {
        let is_used = origins
            .iter()
            .any(|((host, _), origin)| host == new && old.as_ref().is_none_or(|old| old == *origin));
        ensure!(
            is_used,
            "--host brings nothing to {new}. The backup is from {}, and data that the project still has is \
             replaced where it is",
            english_list(origins.values().collect::<BTreeSet<_>>())
        );
    }
    Ok(placed)
}

fn destination(item: &Item, hosts: &BTreeMap<Option<String>, String>, world: &World) -> Result<String> {
    let recorded = world.ledger.data.get(&item.key).into_iter().flat_map(|record| record.current.keys());
    let mut homes: BTreeSet<&String> = recorded.filter(|host| world.hosts.contains_key(*host)).collect();
    if homes.is_empty() {
        // A file is not in the ledger before a container has written to it.
        let users = world.containers().filter(|(_, container)| container.binds_path(&item.name));
        homes.extend(users.map(|(host, _)| host));
    }

    let chosen = hosts.get(&Some(item.host.clone()));
    if homes.is_empty() {
        let host = chosen.or(hosts.get(&None)).unwrap_or(&item.host);
        ensure!(
            world.hosts.contains_key(host),
            "{host} is not available: choose its host with --host. To leave the data on the other hosts as \
             it is, add --missing too"
        );
        return Ok(host.clone());
    }

    let only = homes.first().filter(|_| homes.len() == 1 && chosen.is_none());
    let Some(host) = only.or(homes.get(chosen.unwrap_or(&item.host))) else {
        bail!(
            "the project has it on {}: pass --host {}=HOST with such a host",
            english_list(homes),
            item.host
        );
    };
    Ok((*host).clone())
}

/// Keeps an archive from replacing anything that is not the project's.
fn check_ownership(item: &Item, world: &World) -> Result<()> {
    let Item { host, name, .. } = item;
    let own: Vec<Item> = items(&world.ledger);
    if let Some(outer) = own.iter().find(|outer| outer.name != *name && is_within(name, &outer.name)) {
        bail!("it is now inside {}: leave it out with --exclude, and extract it with tar", outer.name);
    }
    if own.iter().any(|own| own.name == *name) {
        return Ok(());
    }

    // The name comes from the archive, and may differ from the key.
    let key = item.local_key();
    let is_plain = normalize(Path::new(name)).as_os_str() == name.as_str();
    let is_free = match world.place(&key) {
        None => true,
        Some(Place::Copy) => is_plain && name.starts_with(&world.project_dir),
        Some(Place::Project) => is_plain && operators_path(&key, &world.project_dir).is_some(),
        Some(Place::Foreign) => false,
    };
    let is_mounted = world.containers().any(|(_, container)| container.binds_path(name));
    ensure!(
        is_free && (is_mounted || !world.hosts[host].has_contents(name)),
        "{name} on {host} is not known to be this project's: deploy the project first, or leave it out with \
         --exclude"
    );
    Ok(())
}

/// Returns the data on the responding hosts that a restore of `items` leaves as it is.
pub(crate) fn untouched(items: &[Item], world: &World) -> Vec<Item> {
    let is_restored =
        |own: &Item| items.iter().any(|item| item.host == own.host && is_within(&own.name, &item.name));
    let mut own = self::items(&world.ledger);
    own.retain(|own| world.hosts.contains_key(&own.host) && !is_restored(own));
    own
}

/// Records that restored items are the current data. The next survey adds their identities.
pub(crate) fn record_restore(items: &[Item], saved: &Ledger, world: &World) -> Ledger {
    let mut ledger = world.ledger.clone();
    for item in items {
        let mut keys: BTreeSet<&DataKey> = saved.data.keys().chain(world.ledger.data.keys()).collect();
        keys.retain(|key| key.is_within(&item.key));

        for key in keys {
            let record = ledger.data.entry(key.clone()).or_insert_with(|| DataRecord {
                current: BTreeMap::new(),
                outdated: BTreeMap::new(),
                ..saved.data[key].clone()
            });
            if !record.current.contains_key(&item.host) {
                record.current.retain(|host, _| world.hosts.contains_key(host));
            }
            record.outdated.remove(&item.host);

            let identity = record.current.entry(item.host.clone()).or_default();
            if !item.key.is_anonymous() {
                *identity = CopyIdentity::Pending;
            } else if !identity.volumes().contains(&item.name) {
                *identity = CopyIdentity::Volumes([identity.volumes(), slice::from_ref(&item.name)].concat());
            }
        }
    }
    ledger
}
