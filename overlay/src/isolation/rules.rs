//! The model of the isolation rules: which connections are allowed, as sets of addresses and ports. Both
//! container labels and NetworkPolicies are compiled into it. This module performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::net::IpAddr;
use std::ops::RangeInclusive;

use overlay_api::containers::INTERNAL;
use overlay_api::containers::allow::Ports;
use overlay_api::wire::mesh::reach::{Decision, Flow, Port, Side};
use overlay_types::Subnet;

/// A hash that identifies a group or a container. Equal values have the same ID.
pub(super) type Id = u64;

pub(super) fn id(value: &impl Hash) -> Id {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// The other end of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Peers {
    All,
    /// One of [`Rules::groups`].
    Group(Id),
    /// An inclusive range of addresses.
    Block(IpAddr, IpAddr),
}

/// A `weft.allow` label, or one direction of a NetworkPolicy.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Policy {
    /// The policy's name in messages.
    pub name: String,
    pub allows: Vec<(Peers, Ports)>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Kind {
    /// Rules from container labels. Their policies cover ingress, and exempt published ports. A host also
    /// checks its own clients against remote labels, because only it knows for certain who those clients are.
    #[default]
    Containers,
    /// Rules from NetworkPolicies, for ingress and egress.
    Pods,
}

impl Kind {
    pub(super) fn sides(self) -> &'static [Side] {
        if self == Self::Pods { &[Side::Ingress, Side::Egress] } else { &[Side::Ingress] }
    }
}

/// Whether a rule may rewrite a packet's header. Newer kernels forbid that in a user namespace.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Rewriting {
    #[default]
    Allowed,
    Forbidden,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Rules {
    pub kind: Kind,
    pub rewriting: Rewriting,
    /// This host's subnets.
    pub own: Vec<Subnet>,
    /// The overlay network of each subnet in `own`.
    pub networks: Vec<Subnet>,
    /// The addresses of this host itself.
    pub host_addresses: BTreeSet<IpAddr>,
    /// The addresses of the containers on all hosts, each with its owner's ID.
    pub holders: BTreeMap<IpAddr, Id>,
    /// The remote addresses in `holders` that their host no longer lists. They may have a new owner.
    pub unlisted: BTreeSet<IpAddr>,
    /// Maps a local container's addresses in other networks to its overlay address.
    pub aliases: BTreeMap<IpAddr, IpAddr>,
    /// Whether addresses in this host's subnets are blocked if they belong to no known container.
    pub denies_unknown: bool,
    /// The addresses at which a protected container may start. Each accepts no connection while it belongs to
    /// no known container.
    pub reserved: Vec<RangeInclusive<IpAddr>>,
    /// The addresses that are exempt from `denies_unknown` and `reserved`.
    pub exempt: BTreeSet<IpAddr>,
    /// The addresses that the probe endpoints of `cli ping-mesh` may use. Runtimes assign them to containers
    /// too, so only the endpoints themselves are exempt from `denies_unknown`.
    pub probe_addresses: BTreeSet<IpAddr>,
    /// The addresses that are always blocked, because their owner may have changed.
    pub quarantined: BTreeSet<IpAddr>,
    /// The policies that guard each address in each direction, as indexes into `policies`. A connection of a
    /// guarded address must be allowed by at least one of them.
    pub guards: BTreeMap<(Side, IpAddr), Vec<usize>>,
    /// The restrictions of `weft.internal`, if a container on this host has that label.
    pub egress: Option<Egress>,
    pub policies: Vec<Policy>,
    pub groups: BTreeMap<Id, BTreeSet<IpAddr>>,
    pub named_ports: BTreeMap<Id, BTreeSet<(IpAddr, Port)>>,
}

impl Rules {
    fn sides(&self) -> &'static [Side] {
        if self.egress.is_some() { &[Side::Ingress, Side::Egress] } else { self.kind.sides() }
    }

    pub(super) fn is_own(&self, address: IpAddr) -> bool {
        self.own.iter().any(|subnet| subnet.contains(address))
    }

    /// Returns whether a policy or the label `weft.internal` restricts this side of an address.
    pub(super) fn is_guarded(&self, side: Side, address: IpAddr) -> bool {
        let is_confined = self.egress.as_ref().is_some_and(|egress| egress.confines(address));
        self.guards.contains_key(&(side, address)) || side == Side::Egress && is_confined
    }

    /// Returns whether the rules restrict a container that runs on this host, or any that may start here.
    pub(super) fn has_local_restrictions(&self) -> bool {
        let is_guarded =
            |address| self.is_guarded(Side::Ingress, address) || self.is_guarded(Side::Egress, address);
        self.denies_unknown || self.local().any(is_guarded)
    }

    /// Returns whether a translated connection to `address` uses a service address, and not a published port.
    /// The answer does not depend on the services, so it is right from the moment that one is added.
    pub(super) fn is_service_address(&self, address: IpAddr) -> bool {
        self.networks.iter().any(|network| network.contains(address))
            && !self.is_own(address)
            && !self.host_addresses.contains(&address)
    }

    /// Returns whether a translated connection to `address` is exempt from the rules, as a published port.
    pub(super) fn is_published(&self, address: IpAddr) -> bool {
        self.kind == Kind::Containers && !self.is_service_address(address)
    }

    /// Sets the aliases, and admits each wherever its container is admitted. A container reaches service
    /// addresses through its default route, so even a replica on its own bridge may see an alias.
    pub(super) fn set_aliases(&mut self, aliases: BTreeMap<IpAddr, IpAddr>) {
        for group in self.groups.values_mut() {
            for (alias, address) in &aliases {
                group.extend(group.contains(address).then_some(alias));
            }
        }
        self.aliases = aliases;
    }

    /// Returns the addresses of this host's containers.
    pub(super) fn local(&self) -> impl Iterator<Item = IpAddr> {
        self.own.iter().flat_map(|own| self.holders.range(own.base()..=own.last())).map(|holder| *holder.0)
    }

    pub(super) fn certain_owner(&self, address: IpAddr) -> Option<Id> {
        self.holders.get(&address).copied().filter(|_| !self.unlisted.contains(&address))
    }

    /// Returns the entries of `before` whose owner no longer has the address.
    pub(super) fn released_since(&self, before: &BTreeMap<IpAddr, Id>) -> impl Iterator<Item = (IpAddr, Id)> {
        before
            .iter()
            .map(|(address, id)| (*address, *id))
            .filter(|holder| self.holders.get(&holder.0) != Some(&holder.1))
    }

    /// Returns this host's decisions for a forwarded connection. [`super::tables`] implements the same logic
    /// in nftables.
    pub(super) fn evaluate(&self, Flow { client, server, port }: Flow) -> Vec<Decision> {
        self.sides().iter().filter_map(|side| self.evaluate_side(*side, client, server, Some(port))).collect()
    }

    pub(super) fn allows(&self, flow: Flow) -> bool {
        self.denying_side(flow.client, flow.server, Some(flow.port)).is_none()
    }

    /// Returns the first side whose rules deny a connection. `port` is `None` for a protocol such as ICMP.
    pub(super) fn denying_side(&self, client: IpAddr, server: IpAddr, port: Option<Port>) -> Option<Side> {
        let denies = |side: &Side| {
            self.evaluate_side(*side, client, server, port).is_some_and(|decision| !decision.is_allowed)
        };
        self.sides().iter().copied().find(denies)
    }

    fn evaluate_side(
        &self,
        side: Side,
        client: IpAddr,
        server: IpAddr,
        port: Option<Port>,
    ) -> Option<Decision> {
        if let (Side::Egress, Some(egress)) = (side, &self.egress) {
            return egress.evaluate(self, client, server);
        }
        let (subject, peer) = if side == Side::Ingress { (server, client) } else { (client, server) };
        let Some(guard) = self.guards.get(&(side, subject)) else {
            let is_known = self.holders.contains_key(&subject) || self.exempt.contains(&subject);
            let is_reserved = self.reserved.iter().any(|range| range.contains(&subject));
            let is_closed = (self.denies_unknown && self.is_own(subject) || is_reserved) && !is_known;
            return (is_closed || self.quarantined.contains(&subject)).then(|| Decision {
                side,
                is_allowed: false,
                by: Vec::new(),
            });
        };
        let allows = |(peers, ports): &(Peers, Ports)| {
            let has_peer = match *peers {
                Peers::All => true,
                Peers::Group(id) => self.groups[&id].contains(&peer),
                Peers::Block(first, last) => (first..=last).contains(&peer),
            };
            let has_port = match (*ports, port) {
                (Ports::All, _) => true,
                (_, None) => false,
                (Ports::Range(protocol, first, last), Some(port)) => {
                    protocol == port.protocol && (first..=last).contains(&port.number)
                }
                (Ports::Named(id), Some(port)) => self.named_ports[&id].contains(&(server, port)),
            };
            has_peer && has_port
        };
        let all = || guard.iter().map(|index| &self.policies[*index]);
        let is_allowed = all().any(|policy| policy.allows.iter().any(allows));
        let by = all().filter(|policy| !is_allowed || policy.allows.iter().any(allows));
        (client != server).then(|| Decision {
            side,
            is_allowed,
            by: by.map(|policy| policy.name.clone()).collect(),
        })
    }
}

/// The egress restrictions of this host's containers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Egress {
    /// The overlay networks, one for each of this host's subnets.
    pub networks: Vec<Subnet>,
    /// The addresses of this host's internal containers.
    pub internal: BTreeSet<IpAddr>,
    /// The addresses of the containers on all hosts that accept only the clients that they list.
    pub protected: BTreeSet<IpAddr>,
}

impl Egress {
    pub(super) fn confines(&self, address: IpAddr) -> bool {
        self.internal.contains(&address)
    }

    /// Returns the refusal of a forwarded connection, if there is one. [`super::tables`] implements the
    /// same logic in nftables.
    fn evaluate(&self, rules: &Rules, client: IpAddr, server: IpAddr) -> Option<Decision> {
        let refusal = |by| Decision { side: Side::Egress, is_allowed: false, by };
        if self.confines(client) {
            let is_allowed = self.protected.contains(&server) || client == server;
            return (!is_allowed).then(|| refusal(vec![format!("the label {INTERNAL}")]));
        }
        let is_known = rules.holders.contains_key(&client) || rules.exempt.contains(&client);
        let leaves = !self.networks.iter().any(|network| network.contains(server));
        (rules.is_own(client) && !is_known && leaves).then(|| refusal(Vec::new()))
    }
}
