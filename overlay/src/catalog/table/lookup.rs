//! Resolves a DNS name from the point of view of the querying container. The result depends on the
//! container's Compose project, networks and links. This module performs no I/O.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::Bound;

use overlay_api::containers::health_check::OwnName;
use overlay_api::containers::{Name, Text};
use overlay_api::dns::known::project_of;
use overlay_api::dns::{ZONE, strip_domain};
use overlay_api::runtimes::slices::named_range;

use super::scopes::TASKS;
use super::{LocalClient, Table, Target};
use crate::catalog::private::NetworkId;

/// The addresses of a name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Resolution {
    /// The addresses in sorted order. The list is empty if the name's containers are down.
    pub addresses: Vec<IpAddr>,
    pub(super) precedence: Precedence,
}

/// How a name in the overlay ranks against the same name elsewhere.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Precedence {
    /// External DNS comes first.
    Fallback,
    /// The name comes before external DNS, but after hostnames and the client's private networks.
    Neighbour,
    /// Only the client's links come first.
    Service,
}

impl Resolution {
    pub(crate) fn shadows_external(&self) -> bool {
        self.precedence != Precedence::Fallback
    }

    fn is_running_service(&self) -> bool {
        self.precedence == Precedence::Service && !self.addresses.is_empty()
    }

    /// A service that exists, and has no address now.
    pub(super) const DOWN: Self = Self { addresses: Vec::new(), precedence: Precedence::Service };

    /// Returns a result that takes precedence over external DNS, or `None` if there are no addresses.
    fn shadowing(addresses: impl IntoIterator<Item = IpAddr>) -> Option<Self> {
        let addresses = Vec::from_iter(BTreeSet::from_iter(addresses));
        if addresses.is_empty() {
            return None;
        }
        Some(Self { addresses, precedence: Precedence::Service })
    }
}

impl Table {
    /// Resolves a container's name as `client` would see it. Returns `None` for an external name.
    pub(crate) fn resolve_for(&self, name: &str, client: IpAddr) -> Option<Vec<IpAddr>> {
        let found = match strip_domain(name, ZONE) {
            Some(name) => self.lookup(name, client),
            None => self.lookup_short(name, client),
        };
        Some(found?.addresses)
    }

    /// Returns whether the client is this host, or a container with an address in the overlay.
    fn is_in_overlay(&self, client: IpAddr) -> bool {
        self.is_own(client) || self.client(client).is_some_and(|client| !client.joined.is_empty())
    }

    pub(super) fn client(&self, address: IpAddr) -> Option<&LocalClient> {
        self.clients.get(self.ids.get(&address)?)
    }

    /// Returns the local overlay container that has this address in any of its networks.
    pub(super) fn local_container(&self, address: IpAddr) -> Option<&Target> {
        self.local.container(*self.own_subnets.first()?, self.ids.get(&address)?.as_str())
    }

    /// Returns how `name` must resolve for the client's health check to test the client itself, and the
    /// client's overlay addresses.
    pub(crate) fn own_name(&self, name: &str, client: IpAddr) -> Option<(OwnName, Vec<IpAddr>)> {
        let container = &self.local_container(client)?.container;
        Some((*container.local.checked_names.get(name)?, container.addresses().collect()))
    }

    fn find_private(&self, name: &str, networks: &BTreeSet<NetworkId>, client: IpAddr) -> Option<Resolution> {
        let addresses = self.private.find(name, networks).into_iter();
        Resolution::shadowing(addresses.flat_map(|address| self.in_place_of_local(name, address, client)))
    }

    /// Resolves a name that lacks the zone suffix. The services of the client's project come first, then the
    /// containers in its private networks, and then other containers in the overlay.
    pub fn lookup_short(&self, name: &str, client: IpAddr) -> Option<Resolution> {
        match self.client(client).filter(|requester| requester.asks_overlayd) {
            Some(requester) => self.lookup_for_runtime(name, client, requester),
            None => self.lookup_in_client_networks(name, client),
        }
    }

    fn lookup_in_client_networks(&self, name: &str, client: IpAddr) -> Option<Resolution> {
        // dockerd forwards queries from all its networks. For clients outside the overlay, a short name such
        // as `db` must not resolve to an overlay container.
        let is_in_overlay = self.is_in_overlay(client);
        let found = if is_in_overlay { self.lookup(name, client) } else { None };

        // A service that runs only in a private network can have a stable address too.
        if found.as_ref().is_some_and(Resolution::is_running_service) && !self.is_only_private(name, client) {
            return found;
        }

        let Some(requester) = self.client(client) else { return found };
        if !is_in_overlay && !requester.asks_overlayd {
            return found;
        }
        self.find_private(name, &requester.private, client).or(found)
    }

    /// Returns whether `name` exists in a private network, while in the overlay it names neither a service
    /// nor a container of the client's project.
    fn is_only_private(&self, name: &str, client: IpAddr) -> bool {
        if !self.private.has(name) {
            return false;
        }

        let project = self.client(client).and_then(LocalClient::project);
        self.candidates(name, client).iter().all(|target| target.project() != project && !target.is_service)
    }

    /// Resolves a short name for a container that queries overlayd directly, bypassing its runtime's DNS
    /// server.
    ///
    /// This also covers the names that the runtime would have resolved: link aliases, host names in the
    /// project, and `NAME.NETWORK`. As with the runtime, a local container in one of the client's networks
    /// shadows an external name.
    fn lookup_for_runtime(&self, name: &str, client: IpAddr, requester: &LocalClient) -> Option<Resolution> {
        let neighbour =
            |address| self.client(address).filter(|other| !other.joined.is_disjoint(&requester.joined));
        let linked = |name: &str| {
            let links = requester.links.iter().filter(|(alias, _)| alias.as_str() == name);
            let found =
                links.filter_map(|(_, container)| self.lookup_in_client_networks(container.as_str(), client));
            Resolution::shadowing(found.flat_map(|found| found.addresses))
        };

        let by_hostname = |name: &str| {
            let all = self.hostnames.get(name).into_iter().flatten().copied();
            let local_addresses = all
                .filter(|address| {
                    neighbour(*address).is_some_and(|other| other.project() == requester.project())
                })
                .flat_map(|address| self.in_place_of_local(name, address, client));
            let remote_targets: Vec<&Target> =
                self.with_hostname(name, requester).filter(|target| self.is_present(target)).collect();
            let found =
                Resolution::shadowing(local_addresses.chain(self.addresses_for(&remote_targets, client)));
            if found.is_some() {
                return found;
            }

            let is_known = !requester.joined.is_empty()
                && requester.project().is_some_and(|project| self.known.has_hostname(name, project));
            if is_known || !remote_targets.is_empty() { Some(Resolution::DOWN) } else { None }
        };

        let in_network = |network: &NetworkId| {
            let name = strip_domain(name, &network.1.as_str().to_ascii_lowercase())?;
            let found = if requester.joined.contains(network) {
                by_hostname(name).or_else(|| Resolution::shadowing(self.lookup(name, client)?.addresses))
            } else {
                self.find_private(name, &BTreeSet::from([network.clone()]), client)
            };
            linked(name).or(found)
        };

        let mut other = self.lookup_in_client_networks(name, client);
        let service = other.take_if(|found| found.is_running_service());

        // A project's alias such as `example.com` must not shadow that domain for other projects.
        let shadows = |address: &IpAddr| {
            neighbour(*address).is_some_and(|owner| owner.project().is_none() || !name.contains('.'))
        };
        if let Some(found) = other.as_mut().filter(|found| found.addresses.iter().any(shadows)) {
            found.precedence = Precedence::Neighbour;
        }

        linked(name)
            .or(service)
            .or_else(|| by_hostname(name))
            .or(other)
            .or_else(|| requester.joined.iter().chain(&requester.private).find_map(in_network))
    }

    /// Returns the containers on other hosts that have this host name in the project of `requester`.
    pub(super) fn with_hostname(
        &self,
        name: &str,
        requester: &LocalClient,
    ) -> impl Iterator<Item = &Target> + use<'_> {
        let is_in_overlay = !requester.joined.is_empty();
        let key = if is_in_overlay { requester.project().cloned().zip(name.parse().ok()) } else { None };
        let targets = key.and_then(|key| self.remote.hostnames.get(&key));
        targets.into_iter().flatten().filter(|target| self.is_peer(target))
    }

    /// Returns whether the client is neither this host nor a listed local container.
    pub fn is_unknown(&self, client: IpAddr) -> bool {
        let is_host =
            self.own_subnets.iter().any(|subnet| [subnet.base(), subnet.first_host()].contains(&client));
        !is_host && !self.ids.contains_key(&client)
    }

    /// Returns whether `name` is `NAME.NETWORK` for a network of this host's containers.
    pub fn is_in_network(&self, name: &str) -> bool {
        name.rsplit_once('.').is_some_and(|(_, network)| self.networks.contains(network))
    }

    /// Returns whether `client` may be a new container that is not listed yet, and whose entry would affect
    /// how `name` resolves. The entry could reveal its project, or an overlay address besides the query's
    /// source address.
    pub fn depends_on_unknown_client(&self, name: &str, client: IpAddr) -> bool {
        if !self.is_unknown(client) {
            return false;
        }

        let needs_entry = !self.is_own(client) || self.may_be_in_project(name, client);
        if needs_entry && self.find(name, client).is_some() {
            return true;
        }
        if self.private.has(name) || self.belongs_to_a_project(name) {
            return true;
        }

        self.projects_that_qualify(name.strip_prefix(TASKS).unwrap_or(name)).next().is_some()
    }

    /// Returns whether an unlisted client probably has a project, whose equally unlisted containers may use
    /// `name`.
    fn may_be_in_project(&self, name: &str, client: IpAddr) -> bool {
        let mut ranges = self.own_subnets.iter().filter_map(|subnet| named_range(*subnet));
        self.has_named_network && !name.contains('.') && ranges.any(|range| range.contains(&client))
    }

    /// Returns whether `name` has addresses for an unlisted container in the overlay, although they could
    /// belong to another project than its own. That is the case if the container is in the network for
    /// Compose projects, or if a second project, or a container without one, uses the name.
    pub fn is_ambiguous(&self, name: &str, client: IpAddr) -> bool {
        if !self.is_own(client) || !self.is_unknown(client) {
            return false;
        }
        if self.lookup(name, client).is_none_or(|found| found.addresses.is_empty()) {
            return false;
        }
        if self.may_be_in_project(name, client) {
            return true;
        }

        let of_aliases = self.known.owners(name).map(|(service, _)| project_of(service.as_str()));
        let hostnames = self.local.hostnames.keys().chain(self.remote.hostnames.keys());
        let of_hostnames =
            hostnames.filter(|(_, hostname)| hostname.as_str() == name).map(|(project, _)| project.as_str());
        let named = self.projects_that_qualify(name).chain(of_aliases).chain(of_hostnames).map(Some);
        let of_containers = self.targets(name).map(|target| target.project().map(Text::as_str));

        let projects = named.chain(of_containers).map(|project| project.map(str::to_ascii_lowercase));
        projects.collect::<BTreeSet<_>>().len() > 1
    }

    /// Returns the projects for which `NAME.PROJECT` is a service or a recorded host name, whether it runs or
    /// not.
    fn projects_that_qualify(&self, name: &str) -> impl Iterator<Item = &str> + use<'_> {
        // `/` follows `.` in ASCII, so this range covers all names that start with `name.`.
        let from = format!("{name}.");
        let to = format!("{name}/");
        let range = (Bound::Included(from.as_str()), Bound::Excluded(to.as_str()));

        let longer = self.local.names.range::<str, _>(range).chain(self.remote.names.range::<str, _>(range));
        let running = longer.filter(|(_, targets)| targets.iter().any(|target| target.is_service));
        let qualified = running
            .map(|(name, _)| name.as_str())
            .chain(self.known.qualified_names_in(range))
            .chain(self.local_services.range::<str, _>(range).map(Name::as_str))
            .chain(self.remote_services.range(range))
            .chain(self.service_names(range).map(Name::as_str));

        // A project's name has no dot, so `db.x.shop` is the service `db.x`, and not `db`.
        let prefix_len = from.len();
        qualified.map(move |qualified| &qualified[prefix_len..]).filter(|project| !project.contains('.'))
    }

    /// Returns whether the containers of some project or service get another answer for `name` than other
    /// clients do.
    fn belongs_to_a_project(&self, name: &str) -> bool {
        self.service_addresses(name).is_some()
            || name.strip_prefix(TASKS).is_some_and(|service| self.is_single(service))
            || self.known.owners(name).next().is_some()
            || self
                .targets(name)
                .any(|target| target.service.is_some() && target.kind.is_some() && !target.is_service)
            || self.hostnames.contains_key(name)
            || self.remote.hostnames.keys().any(|(_, hostname)| hostname.as_str() == name)
    }
}
