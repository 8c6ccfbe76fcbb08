//! Decides which data a deployment copies to another host. Data moves if its services give up exactly one
//! host for exactly one other, and both respond.

use std::{collections::BTreeSet, slice};

use cli_common::section::english_list;
use cli_protocol::projects::release::Release;
use overlay_api::services::deployment::DataKey;

use super::{
    Plan, Problems, World,
    homes::homes,
    item::Item,
    stage::Stage,
    steps,
    usage::{Usage, Usages},
    volumes,
    world::Place,
};

/// The move of the data that a group of services shares.
#[derive(Debug, Clone)]
pub(crate) struct Move {
    pub(crate) services: BTreeSet<String>,
    pub(crate) source: String,
    pub(crate) target: String,
    /// The data on the source.
    pub(crate) items: Vec<Item>,
}

pub(super) fn find(names: &[&str], release: &Release, usages: &Usages<'_>, world: &World) -> Option<Move> {
    let mut routes = BTreeSet::new();
    let mut keys: BTreeSet<DataKey> = BTreeSet::new();
    for name in names {
        let (service, usage) = (&release.services[*name], usages.of(name));
        // A volume that is only read is not in the ledger before its first deployment.
        keys.extend(usage.written().map(|(key, _)| key).chain(usage.volumes()).cloned());
        keys.extend(usage.records(world).into_keys().cloned());

        let wanted: BTreeSet<String> = service.replicas.keys().cloned().collect();
        for homes in homes(name, service, usage, world).iter().filter(|homes| !wanted.is_subset(homes)) {
            routes.insert((only(homes - &wanted)?, only(&wanted - homes)?));
        }
    }

    let (source, target) = only(routes)?;
    let (state, _) = (world.hosts.get(&source)?, world.hosts.get(&target)?);
    let links = state.links.keys().cloned().map(DataKey::Path);
    let links: Vec<DataKey> = links.filter(|link| keys.iter().any(|key| key.is_within(link))).collect();
    keys.extend(links);

    let mut items = Vec::new();
    for key in keys.iter().filter(|key| !keys.iter().any(|outer| key.is_inside(outer))) {
        let record = world.ledger.data.get(key);
        let is_needed = match record {
            Some(record) => !record.current.contains_key(&target),
            None => state.has(key),
        };
        if is_needed {
            items.extend(volumes::items_of(key, record, &source));
        }
    }
    Some(Move { services: names.iter().map(|name| (*name).to_owned()).collect(), source, target, items })
}

/// Returns the services to claim before these start: they themselves, and those whose data moves with them.
/// Shared data is copied as a whole, so the start of any of its users makes all of it current on the new
/// host.
pub(crate) fn claimed_with<'a>(
    names: &BTreeSet<&str>,
    release: &'a Release,
    world: &World,
) -> Vec<&'a String> {
    let services = &release.services;
    let usages = Usages::new(services.iter().filter(|(other, _)| !world.disabled.contains(*other)));
    let related: BTreeSet<&str> =
        usages.groups().into_iter().filter(|group| !group.is_disjoint(names)).flatten().collect();

    let moves = |other: &str| {
        let mut homes =
            usages.of(other).records(world).into_values().flat_map(|record| record.current.keys());
        homes.any(|home| !services[other].replicas.contains_key(home))
    };
    let is_claimed = |name: &str| names.contains(name) || related.contains(name) && moves(name);
    services.keys().filter(|name| is_claimed(name)).collect()
}

/// Refuses a plan in which a service moves away from a writable system directory, unless `accepted` has that
/// path or the service.
pub(super) fn check_uncopied(plan: &Plan, world: &World, accepted: &BTreeSet<String>) -> Problems {
    let mut leaving = Vec::new();
    for (name, service) in &plan.release.services {
        let is_new_host = |host: &String| world.replicas(name).all(|(own, _)| own != host);
        if !service.is_job && service.replicas.keys().any(is_new_host) {
            leaving.extend(world.replicas(name).filter(|(host, _)| !service.replicas.contains_key(*host)));
        }
    }
    // A service may get another name while it moves.
    leaving.extend(plan.moves.iter().flat_map(|moving| volumes::users(&moving.items, world, false)));
    leaving.retain(|(_, container)| !accepted.contains(&container.service));

    let paths = volumes::uncopied(leaving, |path| accepted.contains(path));
    let problem =
        |(path, why)| format!("{why}. Copy it yourself if it has data, and add --accept-data {path}");
    paths.into_iter().map(problem).collect()
}

fn only<T: Ord>(mut set: BTreeSet<T>) -> Option<T> {
    if set.len() == 1 { set.pop_first() } else { None }
}

impl Move {
    /// Returns why the move could lose data.
    pub(super) fn problem(&self, world: &World, flag: &str) -> Option<String> {
        let Self { source, target, .. } = self;
        for item in &self.items {
            let shown = volumes::shown(&item.key, &world.ledger, &world.project_dir);
            if world.hosts.get(&item.host).is_some_and(|state| state.survey.dumps.contains_key(&item.name)) {
                return Some(format!(
                    "{shown} cannot move, because its restored dump on {source} is not loaded yet. Deploy \
                     the service on {source} first, and change its x-hosts afterwards"
                ));
            }

            let is_recorded = world.ledger.data.contains_key(&item.key);
            if let Some(doubt) = volumes::doubt(item, world).filter(|_| is_recorded) {
                return Some(format!(
                    "{shown} cannot move, because it {doubt}. Run `{}`, or add {flag} to start without it, \
                     and move nothing",
                    world.restore_command()
                ));
            }

            if self.would_replace_data(item, world) {
                return Some(format!(
                    "its data is on {source}, but {target} has its own {shown}, which a move would replace. \
                     Move that away, or add {flag} to start with the data that {target} has"
                ));
            }
        }
        None
    }

    /// Returns whether the target has data of its own in an item's place, and not just an outdated copy.
    fn would_replace_data(&self, item: &Item, world: &World) -> bool {
        let mut inner = world.ledger.data.iter().filter(|(key, _)| key.is_within(&item.key));
        if inner.any(|(_, record)| record.current.contains_key(&self.target)) {
            return true;
        }

        let target = &world.hosts[&self.target];
        let mut by_hand = target.survey.containers.iter().filter(|container| container.is_adopted());
        by_hand.any(|container| Usage::of_container(container).writes_to(&item.local_key()))
            || world.place(&item.key) == Some(Place::Foreign) && target.has_contents(&item.name)
    }

    /// Names what keeps the services down for longer than the copy takes.
    pub(super) fn notes(&self, stages: &[Stage], world: &World) -> Vec<String> {
        let mut notes = Vec::new();
        let writers = volumes::users(&self.items, world, false);
        if !writers.iter().any(|(_, container)| container.is_running()) {
            return notes;
        }

        let is_own = |name: &str| self.services.contains(name);
        let starts_own =
            |stage: &Stage| steps::starts(slice::from_ref(stage)).iter().any(|(name, _)| is_own(name));
        let earlier = steps::starts(&stages[..stages.iter().rposition(starts_own).unwrap_or(0)]);
        let others: BTreeSet<&str> =
            earlier.into_iter().map(|(name, _)| name).filter(|name| !is_own(name)).collect();
        if !others.is_empty() {
            notes.push(format!(
                "the outage of {} also includes the deployment of {}. To shorten it, change x-hosts in a \
                 deployment of its own",
                english_list(&self.services),
                english_list(others)
            ));
        }
        notes
    }

    /// Returns whether the move brings this volume or path, or data around it, to a host.
    pub(super) fn brings(&self, key: &DataKey, host: &str) -> bool {
        self.target == host && self.items.iter().any(|item| key.is_within(&item.key))
    }
}
