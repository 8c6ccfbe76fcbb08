//! Finds the data that `cli volume prune` may delete. An old copy stays while it may be the only good one.

use cli_protocol::projects::release::Service;
use overlay_api::services::deployment::{DataKey, Deployment};

use super::{World, item::Item, ledger, usage::Usage, volumes, world::Place};

/// Returns whether the store's record has a service that may use the data.
pub(crate) fn is_deployed(key: &DataKey, record: &Deployment) -> bool {
    let mut deployed = record.services.iter().filter(|(_, service)| !service.replicas.is_empty());

    // The ledger does not name the readers of a volume that no service writes to.
    let writers = record.ledger.data.get(key).map(|data| &data.writers).filter(|writers| !writers.is_empty());
    deployed.any(|(name, _)| writers.is_none_or(|writers| writers.contains_key(name)))
}

/// Returns whether a service or a container, on any host, uses the data or a part of it.
fn is_used(item: &Item, world: &World) -> bool {
    let services = world.current.iter().flat_map(|release| &release.services);
    let usages = services.map(|(name, service)| Usage::of_service(name, service));
    let mut usages = usages.chain(world.containers().map(|(_, container)| Usage::of_container(container)));

    let is_mounted = usages.any(|usage| {
        usage.mounts(&item.key)
            || usage.mounts(&item.local_key())
            || usage.records(world).into_keys().any(|key| key.is_within(&item.key))
    });

    // Without a history, only the store knows the services.
    is_mounted || world.current.is_none() && is_deployed(&item.key, &world.record)
}

/// Returns whether a service of some release mounts this copy.
pub(crate) fn needs(name: &str, service: &Service, item: &Item) -> bool {
    service.replicas.contains_key(&item.host) && Usage::of_service(name, service).mounts(&item.key)
}

/// Returns the current copies that no service uses.
pub(crate) fn current(world: &World) -> Vec<Item> {
    let mut items = volumes::items(&world.ledger);
    items.retain(|item| !is_used(item, world));
    items
}

/// Returns the copies that moves have left behind, and that nobody has changed since.
pub(crate) fn outdated(world: &World) -> Vec<Item> {
    let mut items = Vec::new();
    for (key, record) in &world.ledger.data {
        for host in record.outdated.keys().filter(|host| ledger::is_outdated(key, record, host, world)) {
            let mut outer = world.ledger.data.iter().filter(|(outer, _)| key.is_inside(outer));
            if !outer.any(|(_, outer)| outer.outdated.contains_key(host) || outer.current.contains_key(host))
            {
                items.extend(volumes::items_of(key, None, host));
            }
        }
    }
    items
}

/// Returns whether the data under this key is in use, but one of its current copies is not known to be
/// intact.
pub(crate) fn is_in_doubt(key: &DataKey, world: &World) -> bool {
    let mut copies = volumes::items(&world.ledger).into_iter().filter(|item| key.is_within(&item.key));
    copies.any(|item| is_used(&item, world) && volumes::doubt(&item, world).is_some())
}

/// Returns whether the data may belong to more than the project. `owner` is the project that Compose has
/// created a volume for.
pub(crate) fn is_foreign(item: &Item, project: &str, owner: Option<&String>, world: &World) -> bool {
    match world.place(&item.key) {
        Some(Place::Foreign) => true,
        Some(Place::Copy | Place::Project) => {
            let links = world.hosts.get(&item.host).into_iter().flat_map(|host| host.survey.links.keys());
            links.into_iter().any(|link| item.key.is_within(&link.as_str().into()))
        }
        None => !item.key.is_anonymous() && owner.is_none_or(|owner| owner != project),
    }
}
