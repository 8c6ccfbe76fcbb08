//! Lists the steps of an adoption. [`super::describe`] formats that list, and `apply::adoption` runs it.

use cli_protocol::cluster::wire::Service;

use super::{AdoptedHost, Adoption, Candidate, PlannedSwitch};
use crate::cluster::planning::{access, docker, layout::Layout, recognize::member_on, target::Target};

/// An idempotent part of an adoption. The first one that fails on any host ends the command.
#[derive(Debug)]
pub(crate) enum Step<'a> {
    /// Saves a backup through this host's member.
    BackUp(&'a Candidate),
    /// Gives these hosts the binaries, and records how their adoption is undone.
    Prepare(&'a [AdoptedHost]),
    /// Moves a daemon to its packaged unit. With `restricts`, the host gets a worker certificate.
    Switch { host: &'a AdoptedHost, switch: &'a PlannedSwitch, restricts: bool },
    /// Replaces all members of etcd at once.
    Cutover(Vec<(&'a AdoptedHost, &'a PlannedSwitch)>),
    /// Records the hosts in the store, and then marks these as managed.
    Record(&'a [AdoptedHost]),
    /// Hands over to `cli cluster up`, which restarts Docker on these hosts to connect it to the overlay.
    PlanRemainingWork(Vec<(&'a str, docker::Work)>),
}

impl Step<'_> {
    pub(crate) fn stops_containers(&self) -> bool {
        let Self::PlanRemainingWork(joining) = self else { return false };
        joining.iter().any(|(_, docker)| docker.stops_containers())
    }
}

impl Adoption {
    /// Returns the steps. The store is backed up on the host `through`.
    pub(crate) fn steps<'a>(
        &'a self,
        layout: &Layout,
        through: &'a Candidate,
        restrict_workers: bool,
    ) -> Vec<Step<'a>> {
        // Switch the leader last, so that leadership changes only once.
        let mut order: Vec<&Target> = layout.targets.iter().collect();
        order.sort_by_key(|Target { machine, host, .. }| {
            member_on(machine, Some(host), &layout.store).is_some_and(|member| member.is_leader)
        });

        let members = self.hosts.iter().filter_map(|host| Some((host, host.switch(Service::Store)?)));
        let etcd: Vec<_> = members.filter(|(_, switch)| switch.daemon.is_foreign).collect();
        // etcd's data stays as it is, so it needs no backup.
        let (mut steps, one_by_one) = if etcd.is_empty() {
            (vec![Step::BackUp(through), Step::Prepare(&self.hosts)], vec![Service::Store, Service::Overlayd])
        } else {
            (vec![Step::Prepare(&self.hosts), Step::Cutover(etcd)], vec![Service::Overlayd])
        };
        for service in one_by_one {
            for target in &order {
                let Some(host) = self.hosts.iter().find(|host| host.id == target.id) else { continue };
                let restricts = restrict_workers && access::is_overprivileged(layout, target);
                steps.extend(host.switch(service).map(|switch| Step::Switch { host, switch, restricts }));
            }
        }

        let candidates = self.hosts.iter().map(|host| &host.candidate);
        let joining = candidates.filter(|candidate| candidate.daemon(Service::Overlayd).is_none());
        let restarts =
            joining.map(|candidate| (candidate.name(), docker::Work::new(&candidate.machine, None)));
        steps.extend([Step::Record(&self.hosts), Step::PlanRemainingWork(restarts.collect())]);
        steps
    }
}
