//! Refuses a release in which a service would start without its data.
//!
//! | The release | Example |
//! |---|---|
//! | Runs the service on a host that does not have its current data | A changed `x-hosts`, or a replaced host |
//! | Needs data that has vanished from its host | `docker volume prune` |
//! | Mounts something new in place of existing data | A renamed volume, or a renamed service with an anonymous one |
//! | No longer mounts existing data | A deleted line, or a new copy of a file that the service has written to |
//!
//! `--accept-data` overrides each of them.

use std::collections::{BTreeMap, BTreeSet};

use cli_common::{output::shell_word, section::english_list};

use super::{HostState, Problems, World, groups};
use crate::{
    protocol::Container,
    release::{ADOPTED, Data, Mount, Release, Service},
};

/// Returns the hosts that have the service's current data. They may have left the cluster.
pub(super) fn homes(name: &str, service: &Service, world: &World) -> BTreeSet<String> {
    if let Some(recorded) = world.record.services.get(name).filter(|recorded| !recorded.data_hosts.is_empty())
    {
        // After `cli undeploy`, the operator may have deleted the volumes in order to start afresh.
        let has_data = |host: &String| {
            world.hosts.get(host).is_none_or(|state| !state.survey.data.is_disjoint(&recorded.data))
        };
        if !recorded.replicas.is_empty() || recorded.data_hosts.iter().any(has_data) {
            return recorded.data_hosts.clone();
        }
    }

    let writes = |container: &Container| container.mounts.iter().any(|mount| mount.is_writable);
    if !service.is_job && world.replicas(name).any(|(_, container)| writes(container)) {
        return world.hosts_with_containers(name);
    }

    // A path outside the project's directory may exist on any host, for other reasons.
    let is_projects = |data: &&str| !data.starts_with('/') || data.starts_with(&world.project_dir);
    let names: Vec<&str> = service.written_data().filter_map(Data::local_name).filter(is_projects).collect();
    let with_data =
        world.hosts.iter().filter(|(_, host)| names.iter().any(|name| host.survey.data.contains(*name)));
    with_data.map(|(host, _)| host.clone()).collect()
}

/// Returns the directories of containers that were started by hand, by the paths at which the service expects them on
/// this host. The host links the latter to the former.
pub(crate) fn adopted_paths(
    name: &str,
    service: &Service,
    host: &HostState,
    world: &World,
) -> BTreeMap<String, String> {
    let mut links = BTreeMap::new();
    for mount in &service.mounts {
        let Data::Path(path) = &mount.data else { continue };
        if !path.starts_with(&world.project_dir) || host.survey.data.contains(path) {
            continue;
        }

        let adopted = host.replicas(name).filter(|container| container.revision == ADOPTED);
        let old = adopted.flat_map(|container| &container.mounts).find(|old| old.target == mount.target);
        if let Some(Mount { data: Data::Path(source), .. }) = old {
            links.insert(path.clone(), source.clone());
        }
    }
    links
}

pub(super) fn check(release: &Release, world: &World, accepted: &BTreeSet<String>) -> Problems {
    let services = &release.services;
    let are_related = |one: &str, other: &str| groups::shares_data(&services[one], &services[other]);

    let mut problems = Problems::new();
    for group in groups::connected(services.keys().map(String::as_str), are_related) {
        if group.iter().any(|name| accepted.contains(*name)) {
            continue;
        }

        let mut checks =
            group.iter().map(|name| Check { name, service: &services[*name], group: &group, release, world });
        let problem = checks.find_map(|check| {
            let why = check.new_host().or_else(|| check.lost_data());
            let why = why.or_else(|| check.replaced_mount()).or_else(|| check.dropped_mount())?;
            Some(format!("{}: {why}", check.name))
        });
        problems.extend(problem);
    }
    problems
}

struct Check<'a> {
    name: &'a str,
    service: &'a Service,
    /// The services that share data with this one, including itself.
    group: &'a BTreeSet<&'a str>,
    release: &'a Release,
    world: &'a World,
}

impl Check<'_> {
    fn flag(&self) -> String {
        format!("--accept-data {}", self.name)
    }

    /// Returns the reachable hosts on which the service is to run.
    fn wanted_hosts(&self) -> impl Iterator<Item = (&String, &HostState)> {
        self.world.hosts.iter().filter(|(host, _)| self.service.replicas.contains_key(*host))
    }

    fn new_host(&self) -> Option<String> {
        if !self.service.has_local_data() {
            return None;
        }

        let homes = homes(self.name, self.service, self.world);
        let (target, state) = self.wanted_hosts().find(|(host, _)| !homes.contains(*host))?;
        let abandoned: Vec<&String> =
            homes.iter().filter(|home| !self.service.replicas.contains_key(*home)).collect();

        // An interrupted first deployment has created the data on only some of its hosts.
        let is_established = self.world.record.services.contains_key(self.name)
            || self.world.replicas(self.name).any(|(_, container)| container.revision == ADOPTED);
        if homes.is_empty() || abandoned.is_empty() && !is_established {
            return None;
        }

        let (homes, flag) = (english_list(&homes), self.flag());
        let Some(source) = abandoned.first() else {
            return Some(format!(
                "its data is on {homes}, and a replica on {target} would not have it. Weft does not replicate volumes. \
                 If the service does that itself, or needs no data, add {flag}"
            ));
        };
        let Some(source_state) = self.world.hosts.get(*source) else {
            let state =
                if self.world.skipped.contains(*source) { "is skipped" } else { "has left the cluster" };
            return Some(format!(
                "its data is on {source}, which {state}. Restore the data on {target} from a backup, and add {flag}"
            ));
        };

        if self.service.written_data().all(|data| data.local_name().is_none()) {
            return Some(format!(
                "its data is in an anonymous volume on {source}, which cannot move. Add {flag} to start without it on \
                 {target}, and give the service a named volume"
            ));
        }

        let steps = self.moving_steps(source_state, state).join(" &&\n      ");
        Some(format!(
            "its data is on {source}, so it cannot simply start on {target}. To move the data, run this in bash:\n      \
             set -o pipefail\n      {steps}\n    Then repeat this command with {flag}. The old copy stays on {source}"
        ))
    }

    /// Returns the commands that stop the group on `source`, and copy its data to `target`.
    fn moving_steps(&self, source: &HostState, target: &HostState) -> Vec<String> {
        // The data's present users may have other names than the services of the release.
        let uses_data = |container: &&Container| {
            let mut services = self.group.iter().map(|name| &self.release.services[*name]);
            self.group.contains(container.service.as_str())
                || services.any(|service| groups::uses_data_of(container, service))
        };
        let containers: Vec<&Container> = source.survey.containers.iter().filter(uses_data).collect();

        let mut steps = Vec::new();
        if !containers.is_empty() {
            let names = containers.iter().map(|container| container.name.as_str());
            // Without the first command, a reboot would start the old container again.
            steps.push(remote(source, ["docker", "update", "--restart=no"].into_iter().chain(names.clone())));
            steps.push(remote(source, ["docker", "stop"].into_iter().chain(names)));
        }

        let written: BTreeSet<&Data> =
            self.group.iter().flat_map(|name| self.release.services[*name].written_data()).collect();
        for data in written {
            let Some(name) = data.local_name().filter(|name| source.survey.data.contains(*name)) else {
                continue;
            };
            let is_volume = matches!(data, Data::Volume(_));
            let path = |host: &HostState| {
                if is_volume { format!("{}/volumes/{name}/_data", host.data_root) } else { name.to_owned() }
            };
            let (from, to) = (path(source), path(target));
            let (from_dir, from_name) = from.rsplit_once('/').unwrap_or_default();
            let to_dir = to.rsplit_once('/').unwrap_or_default().0;

            steps.push(remote(
                target,
                if is_volume {
                    ["docker", "volume", "create", name].to_vec()
                } else {
                    ["mkdir", "-p", to_dir].to_vec()
                },
            ));
            if target.survey.data.contains(name) {
                // Files of an outdated copy must not mix with the current ones.
                steps.push(remote(target, ["mv", "--backup=numbered", "-T", &to, &format!("{to}.old")]));
            }

            // The trailing dot makes tar follow the link to an adopted directory.
            let member = if is_volume || !self.is_file(data) {
                format!("{from_name}/.")
            } else {
                from_name.to_owned()
            };
            let pack = remote(source, ["tar", "-C", from_dir, "--numeric-owner", "-cf", "-", &member]);
            let unpack = remote(target, ["tar", "-C", to_dir, "--numeric-owner", "-xpf", "-"]);
            steps.push(format!("{pack} | {unpack}"));
        }
        steps
    }

    fn is_file(&self, data: &Data) -> bool {
        data.local_name()
            .is_some_and(|name| self.world.hosts.values().any(|host| host.survey.files.contains(name)))
    }

    fn lost_data(&self) -> Option<String> {
        let recorded = self.world.record.services.get(self.name)?;
        for (host, state) in self.wanted_hosts() {
            if !recorded.data_hosts.contains(host)
                || recorded.replicas.get(host).is_none_or(|count| *count == 0)
            {
                continue;
            }

            for data in self.service.written_data() {
                let lost = match data.local_name() {
                    Some(name) if recorded.data.contains(name) && !state.survey.data.contains(name) => name,
                    None if *data == Data::Anonymous
                        && recorded.data.is_empty()
                        && state.replicas(self.name).next().is_none() =>
                    {
                        "its container and anonymous volume"
                    }
                    _ => continue,
                };
                return Some(format!(
                    "{host} no longer has {lost}. Restore the data from a backup, or add {} to start without it",
                    self.flag()
                ));
            }
        }
        None
    }

    /// Returns the mounts with data that the service takes over on a host. A new service may be a renamed one.
    fn old_mounts<'h>(&self, host: &'h HostState) -> Vec<&'h Mount> {
        let is_new = self.world.replicas(self.name).next().is_none();
        let is_predecessor = |container: &&Container| {
            container.service == self.name
                || is_new && !self.release.services.contains_key(&container.service)
        };
        let mounts =
            host.survey.containers.iter().filter(is_predecessor).flat_map(|container| &container.mounts);
        mounts.filter(|mount| mount.is_writable).collect()
    }

    fn replaced_mount(&self) -> Option<String> {
        if self.service.is_job {
            return None;
        }

        for (host, state) in &self.world.hosts {
            let adopted = adopted_paths(self.name, self.service, state, self.world);
            let is_recreated =
                self.service.replicas.contains_key(host) && state.replicas(self.name).next().is_some();

            for old in self.old_mounts(state) {
                let Some(new) = self.service.mounts.iter().find(|new| new.target == old.target) else {
                    continue;
                };
                let is_kept = match new.data.local_name() {
                    Some(name) => state.survey.data.contains(name) || adopted.contains_key(name),
                    None => new.data != Data::Anonymous || old.data == Data::Anonymous && is_recreated,
                };
                // Removing one of several replicas with their own data is what the operator has asked for.
                let is_scaled_in =
                    state.replicas(self.name).next().is_some() && !self.service.replicas.contains_key(host);

                if !is_kept && !is_scaled_in {
                    return Some(format!(
                        "{} would be the empty {} instead of {} on {host}, which has its data. Copy the data, or undo \
                         the change, or add {} to start without it",
                        new.target,
                        new.data.local_name().unwrap_or("anonymous volume of a new container"),
                        old.data.local_name().unwrap_or("an anonymous volume"),
                        self.flag()
                    ));
                }
            }
        }
        None
    }

    fn dropped_mount(&self) -> Option<String> {
        if self.service.is_job {
            return None;
        }

        let is_dropped =
            |old: &&Mount| old.is_writable && self.service.mounts.iter().all(|new| new.target != old.target);
        let mut replicas = self.world.replicas(self.name);
        let (host, old) =
            replicas.find_map(|(host, container)| Some((host, container.mounts.iter().find(is_dropped)?)))?;
        Some(format!(
            "{} would no longer be {} on {host}, which has its data. Mount that again, or add {} to start without it",
            old.target,
            old.data.local_name().unwrap_or("the anonymous volume"),
            self.flag()
        ))
    }
}

/// Formats a command that the operator can paste in order to run `words` as root on a host.
fn remote<'a>(host: &HostState, words: impl IntoIterator<Item = &'a str>) -> String {
    let mut line = format!("ssh {}", shell_word(&host.ssh));
    if host.uses_sudo {
        line += " sudo";
    }

    // Both the local and the remote shell remove one level of quotes.
    for word in words {
        line += " ";
        line += &shell_word(&shell_word(word));
    }
    line
}
