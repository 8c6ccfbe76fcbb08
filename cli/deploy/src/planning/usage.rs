//! Answers which service uses which data. A Compose file, a container and the ledger each describe a
//! [`Usage`], and every answer follows from how far its mounts [reach](Reach).

use std::collections::{BTreeMap, BTreeSet};

use cli_protocol::projects::{
    Container, ROOT,
    release::{Data, Mount, Service},
};
use overlay_api::services::deployment::{DataKey, DataRecord, is_within};

use super::{World, groups::connected, world::Place};

/// Some of the ledger's records.
pub(super) type Records<'a> = BTreeMap<&'a DataKey, &'a DataRecord>;

/// The data that one service or container mounts.
#[derive(Debug, Clone)]
pub(crate) struct Usage {
    service: String,
    uses: Vec<Use>,
}

#[derive(Debug, Clone)]
struct Use {
    key: DataKey,
    target: String,
    is_writable: bool,
    /// Whether it counts as data. A copy of the operator's files does not, until a container writes to it.
    is_data: bool,
}

/// The way in which a mount shows some data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reach {
    Same,
    /// The mount is a path inside the data.
    Part,
    /// The mount is a project's directory around the data.
    Around,
    /// The mount is a directory of the host around the data. An agent that mounts `/home` on every host is
    /// not interested in one service's directory.
    Incidental,
}

/// Returns the name under which the data of a service's mount is recorded, unless all hosts can reach it.
pub(super) fn key(service: &str, mount: &Mount) -> Option<DataKey> {
    if mount.data == Data::Anonymous {
        return Some(DataKey::Anonymous { service: service.to_owned(), target: mount.target.clone() });
    }
    mount.data.local_name().map(DataKey::from)
}

impl Use {
    fn new(key: DataKey, mount: &Mount, is_data: bool) -> Self {
        Self { key, target: mount.target.clone(), is_writable: mount.is_writable, is_data }
    }

    fn reach(&self, data: &DataKey) -> Option<Reach> {
        if self.key == *data {
            Some(Reach::Same)
        } else if self.key.is_inside(data) {
            Some(Reach::Part)
        } else if !data.is_inside(&self.key) {
            None
        } else if self.key.local_name().is_some_and(|path| is_within(path, ROOT)) {
            Some(Reach::Around)
        } else {
            Some(Reach::Incidental)
        }
    }

    fn is_within(&self, data: &DataKey) -> bool {
        matches!(self.reach(data), Some(Reach::Same | Reach::Part))
    }
}

impl Usage {
    pub(super) fn of_service(name: &str, service: &Service) -> Self {
        let mut uses = Vec::new();
        for (mounts, is_data) in [(&service.mounts, true), (&service.copies, false)] {
            uses.extend(mounts.iter().filter_map(|mount| Some(Use::new(key(name, mount)?, mount, is_data))));
        }
        Self { service: name.to_owned(), uses }
    }

    /// Describes a container, which knows its anonymous volumes by their names on its host.
    pub(crate) fn of_container(container: &Container) -> Self {
        let mut uses = Vec::new();
        for mount in &container.mounts {
            let name = mount.data.local_name().or(container.volume_at(&mount.target));
            uses.extend(name.map(|name| Use::new(name.into(), mount, true)));
        }

        // The container's mounts lack the copies that it has only read.
        for (target, path) in &container.binds {
            let key = DataKey::Path(path.clone());
            uses.push(Use { key, target: target.clone(), is_writable: false, is_data: false });
        }
        Self { service: container.service.clone(), uses }
    }

    /// Describes the data on a host to which a service could write when it last ran.
    pub(super) fn recorded(name: &str, host: &str, world: &World) -> Self {
        let mut uses = Vec::new();
        for (key, record) in world.ledger.data.iter().filter(|(_, record)| record.current.contains_key(host))
        {
            for target in record.writers.get(name).into_iter().flatten() {
                uses.push(Use { key: key.clone(), target: target.clone(), is_writable: true, is_data: true });
            }
        }
        Self { service: name.to_owned(), uses }
    }

    fn data(&self) -> impl Iterator<Item = &Use> {
        self.uses.iter().filter(|own| own.is_data)
    }

    /// Returns the data that is mounted writable, each with its target.
    pub(super) fn written(&self) -> impl Iterator<Item = (&DataKey, &String)> {
        self.data().filter(|own| own.is_writable).map(|own| (&own.key, &own.target))
    }

    /// Returns the mounts of [`Self::written`].
    pub(super) fn written_mounts(&self) -> impl Iterator<Item = Mount> {
        self.written().map(|(key, target)| {
            let data = match key.clone() {
                DataKey::Volume(name) => Data::Volume(name),
                DataKey::Path(path) => Data::Path(path),
                DataKey::Anonymous { .. } => Data::Anonymous,
            };
            Mount { target: target.clone(), data, is_writable: true }
        })
    }

    /// Returns the named volumes, including those that are only read.
    pub(super) fn volumes(&self) -> impl Iterator<Item = &DataKey> {
        self.data().map(|own| &own.key).filter(|key| matches!(key, DataKey::Volume(_)))
    }

    /// Returns whether this data, or a path inside it, is mounted.
    pub(crate) fn mounts(&self, data: &DataKey) -> bool {
        self.uses.iter().any(|own| own.is_within(data))
    }

    /// Returns whether this data, or a path inside it, is mounted writable.
    pub(super) fn writes_to(&self, data: &DataKey) -> bool {
        self.data().any(|own| own.is_writable && own.is_within(data))
    }

    /// Returns whether this service mounts data that `writer` writes to, so that it needs the same host.
    pub(super) fn depends_on(&self, writer: &Self) -> bool {
        let needs = |own: &Use, data| own.reach(data).is_some_and(|reach| reach != Reach::Incidental);
        writer.written().any(|(data, _)| self.data().any(|own| needs(own, data)))
    }

    /// Returns whether either service writes to data that the other mounts.
    pub(super) fn shares_data(&self, other: &Self) -> bool {
        self.depends_on(other) || other.depends_on(self)
    }

    /// Returns a mount that would show what `writer` may write, if they had the same host. Unlike
    /// [`Self::depends_on`], this includes a copied file, and a directory of the host around the writer's.
    pub(super) fn would_see(&self, writer: &Self) -> Option<&DataKey> {
        let writable = || writer.uses.iter().filter(|theirs| theirs.is_writable);
        let mut keys = self.uses.iter().map(|own| &own.key);
        keys.find(|key| writable().any(|theirs| theirs.is_within(key)))
    }

    /// Returns the records of the data that the mounts show.
    pub(super) fn records<'a>(&self, world: &'a World) -> Records<'a> {
        let records = || world.ledger.data.iter();

        let mut seen = Records::new();
        for own in &self.uses {
            let innermost = records().rfind(|(key, _)| own.is_within(key));
            seen.extend(innermost);
            if world.place(&own.key) == Some(Place::Project) {
                seen.extend(records().filter(|(key, _)| own.reach(key) == Some(Reach::Around)));
            }
        }
        seen
    }

    /// Returns the hosts that have each part of the recorded data. They may have left the cluster.
    pub(super) fn homes(&self, world: &World) -> Vec<BTreeSet<String>> {
        let mut records = self.records(world);

        // The service may mount something else in the data's place, or know it by the path of an adopted
        // container.
        let has_successor = |record: &DataRecord| {
            let targets = record.writers.get(&self.service);
            targets.is_some_and(|targets| self.data().any(|own| targets.contains(&own.target)))
        };
        records.extend(world.ledger.data.iter().filter(|(_, record)| has_successor(record)));
        records.into_values().map(|record| record.current.keys().cloned().collect()).collect()
    }
}

/// The usage of each of several services.
pub(super) struct Usages<'a>(BTreeMap<&'a str, Usage>);

impl<'a> Usages<'a> {
    pub(super) fn new(services: impl IntoIterator<Item = (&'a String, &'a Service)>) -> Self {
        let usages = services.into_iter();
        Self(usages.map(|(name, service)| (name.as_str(), Usage::of_service(name, service))).collect())
    }

    pub(super) fn of(&self, name: &str) -> &Usage {
        &self.0[name]
    }

    /// Divides the services into the groups that share data, which stays on one host or moves as a whole.
    pub(super) fn groups(&self) -> Vec<BTreeSet<&'a str>> {
        connected(self.0.keys().copied(), |one, other| self.of(one).depends_on(self.of(other)))
    }
}
