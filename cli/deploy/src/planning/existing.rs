//! Tells the project's loader what the hosts have of the project.

use std::{collections::BTreeSet, path::Path};

use cli_protocol::projects::release::Data;

use super::{World, adoption::started_by_hand, volumes::operators_path, world::Place};
use crate::project::{
    Existing,
    paths::{from_data_path, relative},
};

impl World {
    pub(crate) fn existing(&self) -> Existing {
        let mut existing = Existing::default();
        for (key, record) in &self.ledger.data {
            if record.is_replaced {
                existing.replaced.insert(key.to_string());
            } else if self.place(key) == Some(Place::Copy) {
                existing.written.insert(key.to_string(), record.source.clone());
            } else {
                existing.data.extend(operators_path(key, &self.project_dir));
            }
        }

        for state in self.hosts.values() {
            let survey = &state.survey;
            existing.files.extend(survey.files.iter().cloned());
            existing
                .copies
                .extend(survey.copies.iter().map(|(path, copy)| (path.clone(), copy.attributes.clone())));

            let links = survey.links.keys().filter_map(|link| link.strip_prefix(&self.project_dir));
            existing.data.extend(links.filter_map(from_data_path));

            for container in started_by_hand(state) {
                for mount in &container.mounts {
                    let Data::Path(source) = &mount.data else { continue };
                    let path = relative(Path::new(&container.directory), Path::new(source));
                    if mount.is_writable && !survey.files.contains(source) {
                        existing.data.insert(path.clone());
                    }
                    existing.adopted.insert(path);
                }
            }
        }

        // After an interrupted adoption, the old container's mounts must not be hidden by its successor's.
        let mut containers: Vec<_> = self.containers().collect();
        containers.sort_by_key(|(_, container)| container.is_adopted());
        for (host, container) in containers {
            let service = existing.services.entry(container.service.clone()).or_default();
            service.hosts.insert(host.clone());
            service.binds.extend(container.binds.clone());
        }
        for (name, current) in self.current.iter().flat_map(|release| &release.services) {
            let service = existing.services.entry(name.clone()).or_default();
            service.hosts = current.replicas.keys().cloned().collect();
            service.image.clone_from(&current.image.name);
            service.domains.extend(current.former_domains.clone().into_iter().chain(current.domains.clone()));

            for mount in &current.copies {
                service
                    .copies
                    .extend(mount.data.local_name().map(|path| (mount.target.clone(), path.to_owned())));
            }

            let unhashed = current.followed.iter().filter(|followed| !followed.is_hashed);
            service.unhashed.extend(unhashed.map(|followed| followed.copy.clone()));
        }
        self.add_deployed_copies(&mut existing);
        existing
    }

    fn add_deployed_copies(&self, existing: &mut Existing) {
        let services = existing.services.values();
        let mounted: BTreeSet<&String> =
            services.flat_map(|service| service.binds.values().chain(service.copies.values())).collect();

        for (path, copy) in self.hosts.values().flat_map(|state| &state.survey.copies) {
            if copy.has_contents {
                existing.copies_with_contents.insert(path.clone());
            }
            // A host records the sources only of files.
            if mounted.contains(path) {
                existing.deployed_files.extend(copy.source.clone());
            }
        }
    }
}
