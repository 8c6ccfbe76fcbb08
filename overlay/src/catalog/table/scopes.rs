//! Resolves a name in the overlay: first in the client's Compose project, then in its logical networks, and
//! then in the whole cluster. This module performs no I/O.
//!
//! A name that the client's project has never falls back to a wider scope, even while it has no address.
//! Otherwise the client could log in to another application's database.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use overlay_api::containers::{Name, NameKind, allow};
use overlay_api::dns::known::project_of;

use super::{Claim, LocalClient, PUBLIC_DOMAINS, Precedence, Resolution, Table, Target};

/// The prefix of the name that resolves to a service's replicas, as in Docker Swarm.
pub(crate) const TASKS: &str = "tasks.";

impl Table {
    pub fn lookup(&self, name: &str, client: IpAddr) -> Option<Resolution> {
        self.find_service_in_project(name, client)
            .or_else(|| self.find_container_in_project(name, client))
            .or_else(|| self.find_tasks(name, client))
            .or_else(|| self.find_in_shared_networks(name, client))
            .or_else(|| self.find(name, client))
    }

    /// Appends the client's project to `name`.
    pub(super) fn qualified(&self, name: &str, client: IpAddr) -> Option<String> {
        Some(format!("{name}.{}", self.client(client)?.project()?).to_ascii_lowercase())
    }

    /// Returns whether `name` is a service that runs, has run, or has a stable address.
    fn is_service(&self, name: &str) -> bool {
        self.known.has(name)
            || self.service_addresses(name).is_some()
            || self.targets(name).any(|target| target.is_replica)
    }

    /// Like [`Self::is_service`], but includes the services that containers merely depend on.
    fn is_declared(&self, name: &str) -> bool {
        self.is_service(name) || self.local_services.contains(name) || self.remote_services.has(name)
    }

    fn find_service_in_project(&self, name: &str, client: IpAddr) -> Option<Resolution> {
        let service = self.qualified(name, client)?;
        let found = self
            .find(&service, client)
            .filter(|found| found.precedence == Precedence::Service || !name.contains('.'));
        found.or_else(|| self.is_declared(&service).then_some(Resolution::DOWN))
    }

    /// Resolves an alias or a container name that is used in the client's project.
    fn find_container_in_project(&self, name: &str, client: IpAddr) -> Option<Resolution> {
        let project = self.client(client)?.project()?;
        let targets: Vec<&Target> =
            self.targets(name).filter(|target| target.project() == Some(project)).collect();
        if targets.iter().any(|target| target.is_service) {
            return self.find(name, client);
        }
        let is_in_project =
            |service: &Name| project_of(service.as_str()).eq_ignore_ascii_case(project.as_str());
        let owners: Vec<_> = self.known.owners(name).filter(|(service, _)| is_in_project(service)).collect();
        let is_stable = targets.iter().any(|target| self.stable_addresses_of(target, client).is_some());
        (!targets.is_empty() || !owners.is_empty()).then(|| Resolution {
            addresses: self.addresses_or_owners(&targets, owners, client),
            precedence: if is_stable { Precedence::Service } else { Precedence::Neighbour },
        })
    }

    fn find_tasks(&self, name: &str, client: IpAddr) -> Option<Resolution> {
        // A project may have a service that is itself called `tasks`.
        let service = name.strip_prefix(TASKS).filter(|_| !self.is_service(name))?;
        let (addresses, precedence) =
            match self.qualified(service, client).filter(|qualified| self.is_declared(qualified)) {
                Some(own) => (self.task_addresses(&own, client), Precedence::Service),
                None if self.is_service(service) => {
                    (self.task_addresses(service, client), precedence_of(service))
                }
                None => return None,
            };
        Some(Resolution { addresses, precedence })
    }

    fn find_in_shared_networks(&self, name: &str, client: IpAddr) -> Option<Resolution> {
        let targets = self.in_shared_networks(name, client);
        // A service's qualified name means the same to all clients.
        (!targets.is_empty() && !self.is_service(name)).then(|| Resolution {
            addresses: self.addresses_for(&targets, client),
            precedence: Precedence::Neighbour,
        })
    }

    /// Returns the containers that share a logical network with the client, and have this name or unqualified
    /// service name.
    fn in_shared_networks(&self, name: &str, client: IpAddr) -> Vec<&Target> {
        let own = self.local_container(client).map_or_default(|target| allow::networks(&target.container));
        if own.is_empty() {
            return Vec::new();
        }
        let [local, remote] =
            [&self.local, &self.remote].map(|index| index.network_members.get(name).into_iter().flatten());
        let all = local.chain(remote.filter(|member| self.is_peer(member))).chain(self.targets(name));
        all.filter(|member| allow::networks(&member.container).iter().any(|network| own.contains(network)))
            .collect()
    }

    /// Resolves a name in the whole cluster, without regard to the client's project or networks.
    pub(super) fn find(&self, name: &str, client: IpAddr) -> Option<Resolution> {
        if let Some(addresses) = self.stable_addresses(name, NameKind::Shared, client) {
            return Some(Resolution { addresses, precedence: precedence_of(name) });
        }
        let mut targets: Vec<&Target> = self.targets(name).filter(|target| self.is_present(target)).collect();
        let service = targets.iter().copied().find(|target| target.is_service);
        if let Some(service) = service {
            // Another project cannot join a service by using its name as an alias.
            targets.retain(|target| target.project().is_none() || target.project() == service.project());
        } else if self.known.has(name) && precedence_of(name) == Precedence::Service {
            return Some(Resolution::DOWN);
        }
        let addresses = self.addresses_or_owners(&targets, self.known.owners(name), client);
        let exists = !targets.is_empty() || !addresses.is_empty() || self.known.has_short_name(name);
        // A stopped local container keeps shadowing the external name, as it did for its neighbours while it
        // ran.
        let is_stopped = targets.is_empty() && self.stopped.contains(name) && !name.contains('.');
        let precedence =
            if service.is_some() || is_stopped { Precedence::Service } else { Precedence::Fallback };
        exists.then_some(Resolution { addresses, precedence })
    }

    /// Returns the addresses of a name's targets, or else the stable addresses of the services that own it.
    fn addresses_or_owners<'a>(
        &self,
        targets: &[&Target],
        owners: impl IntoIterator<Item = &'a (Name, NameKind)>,
        client: IpAddr,
    ) -> Vec<IpAddr> {
        let addresses = self.addresses_for(targets, client);
        if !addresses.is_empty() {
            return addresses;
        }
        let stable = owners
            .into_iter()
            .filter_map(|(service, kind)| self.stable_addresses(service.as_str(), *kind, client));
        Vec::from_iter(stable.flatten().collect::<BTreeSet<_>>())
    }

    /// Returns the containers to which `name` may resolve for `client`, whether or not they are alive.
    pub(super) fn candidates(&self, name: &str, client: IpAddr) -> Vec<&Target> {
        let mut targets: Vec<&Target> =
            self.qualified(name, client).iter().flat_map(|qualified| self.targets(qualified)).collect();
        if !targets.iter().any(|target| target.is_service && self.is_present(target)) {
            let with_hostname = |requester: &LocalClient| self.with_hostname(name, requester);
            targets.extend(self.targets(name).chain(self.client(client).into_iter().flat_map(with_hostname)));
            targets.extend(self.in_shared_networks(name, client));
        }
        targets
    }

    /// Returns the claims of the remote containers to which `name` may resolve for `client`.
    pub(crate) fn claims(&self, name: &str, client: IpAddr) -> Vec<&Arc<Claim>> {
        let names = [name].into_iter().chain(name.strip_prefix(TASKS));
        let targets = names.flat_map(|name| self.candidates(name, client));
        targets.filter(|target| !self.is_own(target.address)).map(|target| &target.claim).collect()
    }

    /// Returns an unambiguous name for a reverse lookup: that of the service or container, or the container's
    /// ID if its name can resolve to another address.
    pub fn name_of(&self, address: IpAddr) -> Option<&Name> {
        let local = self.local.reverse.get(&address).into_iter().flatten();
        let remote = self.remote.reverse.get(&address).into_iter().flatten();
        let all = local.chain(remote.filter(|(target, _)| self.is_peer(target) && self.is_usable(target)));
        let Some((own, [name, id])) = all.min_by_key(|(_, names)| names) else {
            return self.service_at(address);
        };
        let is_single = own.service.as_ref().is_some_and(|service| self.is_single(service.as_str()));
        let is_shared =
            self.targets(name.as_str()).any(|target| target.claim != own.claim && self.is_present(target));
        Some(if is_single || is_shared { id } else { name })
    }

    /// Returns whether any subdomain of `name` exists.
    pub(crate) fn has_subdomains(&self, name: &str) -> bool {
        self.local.parents.has(name)
            || self.remote.parents.has(name)
            || self.known.has_project(name)
            || self.registry().assigned().any(|(service, _)| project_of(service.as_str()) == name)
    }
}

fn precedence_of(service: &str) -> Precedence {
    if PUBLIC_DOMAINS.contains(&project_of(service)) { Precedence::Fallback } else { Precedence::Service }
}
