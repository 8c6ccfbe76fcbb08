//! Decides which hosts run each service. Nothing moves unless the Compose file says so.
//!
//! The first rule that applies decides for a whole group of services that must stay together:
//!
//! 1. `x-hosts` names the hosts.
//! 2. The services stay where they run, or where their data is.
//! 3. They run beside a service that may write to a file or directory which they mount.
//! 4. `--host` names the hosts.
//! 5. A job runs beside a service that waits for it.
//! 6. The project or the cluster has only one host.

use std::collections::{BTreeMap, BTreeSet};

use cli_common::{section::english_list, shortfall::Shortfall};

use super::{Options, Plan, Problems, World, groups, homes::homes, usage::Usages};
use crate::project::{Draft, Hosts, Project};

type HostSet = BTreeSet<String>;
type Group<'a> = BTreeSet<&'a str>;

/// Returns the hosts of every service. The `plan` learns which services do not follow `--host`.
pub(super) fn place(
    project: &Project,
    world: &World,
    options: &Options,
    plan: &mut Plan,
) -> Result<BTreeMap<String, HostSet>, Problems> {
    let usages = Usages::new(project.services.iter().map(|(name, draft)| (name, &draft.service)));
    let placer = Placer { project, usages, world };
    let names = project.services.keys().map(String::as_str);
    let mut placed = BTreeMap::new();
    let mut unplaced = Vec::new();
    let mut unmoved = Vec::new();
    let mut problems = Problems::new();

    for group in groups::connected(names, |one, other| placer.must_stay_together(one, other)) {
        match placer.place_group(&group, options, &mut unmoved) {
            Ok(hosts) if hosts.is_empty() => unplaced.push(group),
            Ok(hosts) => placer.assign(&group, &hosts, &mut placed),
            Err(why) => problems.push(why),
        }
    }
    if !problems.is_empty() {
        return Err(problems);
    }

    unplaced.retain(|group| {
        let hosts = placer.writers_host(group, &placed).unwrap_or_else(|| options.hosts.clone());
        if !hosts.is_empty() {
            placer.assign(group, &hosts, &mut placed);
        }
        hosts.is_empty()
    });

    let mut homeless = Vec::new();
    for group in unplaced {
        match placer.obvious_host(&group, &placed) {
            Some(host) => placer.assign(&group, &[host].into(), &mut placed),
            None => homeless.extend(group),
        }
    }
    if !homeless.is_empty() {
        return Err(vec![format!(
            "no host is chosen for {}: pass --host with one of {}, or set x-hosts in the Compose file",
            english_list(homeless),
            english_list(world.hosts.keys())
        )]);
    }

    // The option may be meant only for a new service, also in a command that is repeated.
    let is_used = |host: &String| placed.values().any(|hosts| hosts.contains(host));
    if options.hosts.iter().all(is_used) {
        plan.notes.extend(unmoved);
    } else {
        plan.shortfalls.extend(unmoved.into_iter().map(|text| Shortfall::new("unmoved-services", text)));
    }
    Ok(placed)
}

struct Placer<'a> {
    project: &'a Project,
    usages: Usages<'a>,
    world: &'a World,
}

impl Placer<'_> {
    fn draft(&self, name: &str) -> &Draft {
        &self.project.services[name]
    }

    fn must_stay_together(&self, one: &str, other: &str) -> bool {
        let (first, second) = (self.draft(one), self.draft(other));
        first.service.joins.contains(other)
            || self.usages.of(one).depends_on(self.usages.of(other))
            || !first.wishes.local_networks.is_disjoint(&second.wishes.local_networks)
    }

    /// Applies the first two rules. Returns no host if none of them applies.
    fn place_group(
        &self,
        group: &Group<'_>,
        options: &Options,
        unmoved: &mut Vec<String>,
    ) -> Result<HostSet, String> {
        if let Some(hosts) = self.named_hosts(group)? {
            return Ok(hosts);
        }

        let hosts = self.location(group)?;
        if hosts.is_empty() {
            return Ok(hosts);
        }
        if !options.hosts.is_empty() && hosts != options.hosts {
            unmoved.push(format!(
                "--host places only new services, and does not move {} from {}. To do that, set x-hosts",
                english_list(group),
                english_list(&hosts)
            ));
        }
        Ok(hosts)
    }

    /// Returns the hosts that the group's `x-hosts` name, if any service has that key.
    fn named_hosts(&self, group: &Group<'_>) -> Result<Option<HostSet>, String> {
        let mut choices = BTreeSet::new();
        for name in group {
            match &self.draft(name).wishes.hosts {
                None => {}
                Some(Hosts::All) => {
                    choices.insert(self.all_hosts(name));
                }
                Some(Hosts::Named(hosts)) => {
                    if let Some(unknown) = hosts.iter().find(|host| !self.world.has_host(host)) {
                        return Err(format!(
                            "{name}: its x-hosts names {unknown}, but the cluster's hosts with Docker are {}",
                            english_list(self.world.hosts.keys().chain(&self.world.skipped))
                        ));
                    }
                    choices.insert(hosts.iter().cloned().collect());
                }
            }
        }

        if choices.len() > 1 {
            return Err(format!(
                "{} share a volume, a namespace or a local network, so they must have the same x-hosts",
                english_list(group)
            ));
        }
        Ok(choices.pop_first())
    }

    /// A skipped host may have no Docker, so it counts only if the service runs there already.
    fn all_hosts(&self, service: &str) -> HostSet {
        let recorded = self.recorded_hosts(service);
        self.world.hosts.keys().cloned().chain(recorded).collect()
    }

    fn recorded_hosts(&self, service: &str) -> HostSet {
        let recorded =
            self.world.record.services.get(service).into_iter().flat_map(|entry| entry.replicas.keys());
        recorded.filter(|host| self.world.has_host(host)).cloned().collect()
    }

    /// Returns the hosts on which the group runs now. The services that have data decide.
    fn location(&self, group: &Group<'_>) -> Result<HostSet, String> {
        let mut with_data = BTreeSet::new();
        let mut others = HostSet::new();
        let is_new = group.iter().all(|name| self.recorded_hosts(name).is_empty());
        for name in group {
            let recorded = self.recorded_hosts(name);
            let homes = homes(name, &self.draft(name).service, self.usages.of(name), self.world);
            let mut homes = homes.into_iter().min_by_key(BTreeSet::len).unwrap_or_default();
            homes.retain(|host| self.world.has_host(host));

            if homes.len() > 1 && is_new {
                return Err(format!(
                    "{name}: it has data on {}. Set its x-hosts to the host whose data is current, or to all \
                     that should run it",
                    english_list(&homes)
                ));
            }
            if !homes.is_empty() {
                with_data.insert(if recorded.is_disjoint(&homes) { homes } else { recorded });
            } else if recorded.is_empty() {
                others.extend(self.world.hosts_with_containers(name));
            } else {
                others.extend(recorded);
            }
        }

        if with_data.len() > 1 {
            return Err(format!(
                "{} must run together, but have their data on different hosts: choose their hosts with \
                 x-hosts",
                english_list(group)
            ));
        }
        Ok(with_data.pop_first().unwrap_or(others))
    }

    /// Applies the third rule.
    fn writers_host(&self, group: &Group<'_>, placed: &BTreeMap<String, HostSet>) -> Option<HostSet> {
        let writes_to =
            |writer: &str, reader: &str| self.usages.of(reader).would_see(self.usages.of(writer)).is_some();
        let is_related =
            |other: &str| group.iter().any(|name| writes_to(other, name) || writes_to(name, other));
        placed
            .iter()
            .find(|(other, hosts)| hosts.len() == 1 && is_related(other))
            .map(|(_, hosts)| hosts.clone())
    }

    /// Applies the last two rules.
    fn obvious_host(&self, group: &Group<'_>, placed: &BTreeMap<String, HostSet>) -> Option<String> {
        let used: BTreeSet<&String> = placed.values().flatten().collect();
        if group.iter().all(|name| self.draft(name).service.is_job) {
            let waits =
                |name: &str| group.iter().any(|job| self.draft(name).service.depends_on.contains_key(*job));
            let beside = placed.iter().filter(|(name, _)| waits(name)).flat_map(|(_, hosts)| hosts);
            if let Some(host) =
                beside.chain(used.iter().copied()).find(|host| self.world.hosts.contains_key(*host))
            {
                return Some(host.clone());
            }
        }

        let candidates =
            if used.is_empty() { self.world.hosts.keys().chain(&self.world.skipped).collect() } else { used };
        if candidates.len() > 1 {
            return None;
        }
        candidates.first().copied().cloned()
    }

    fn assign(&self, group: &Group<'_>, hosts: &HostSet, placed: &mut BTreeMap<String, HostSet>) {
        for name in group {
            let mut hosts = hosts.clone();

            // A migration runs once, even if it has inherited the application's x-hosts. A job that prepares
            // a volume or a namespace of other services must run on each of their hosts.
            let service = &self.draft(name).service;
            if service.is_job && group.len() == 1 && !service.has_local_data() {
                let recorded = self.recorded_hosts(name);
                let preference =
                    |host: &&String| (self.world.skipped.contains(*host), !recorded.contains(*host));
                hosts = hosts.iter().min_by_key(preference).cloned().into_iter().collect();
            }
            placed.insert((*name).to_owned(), hosts);
        }
    }
}
