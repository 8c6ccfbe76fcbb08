//! Who may connect to whom, as sets of addresses and ports. Labels and NetworkPolicies both become this. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::net::IpAddr;

use overlay_api::containers::allow::Ports;
use overlay_api::wire::mesh::reach::{Decision, Flow, Port, Side};
use overlay_types::Subnet;

/// Stands for a group, or for a container. Equal things have the same one.
pub(super) type Id = u64;

pub(super) fn id(of: &impl Hash) -> Id {
    let mut hasher = DefaultHasher::new();
    of.hash(&mut hasher);
    hasher.finish()
}

/// The other end of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Peers {
    All,
    /// One of [`Rules::groups`].
    Group(Id),
    /// The first and the last address.
    Block(IpAddr, IpAddr),
}

/// A label, or one side of a NetworkPolicy.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Policy {
    /// As messages call it.
    pub name: String,
    pub allows: Vec<(Peers, Ports)>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Kind {
    /// Only servers have rules, and published ports get in. A host also checks its clients against other hosts' labels, because it alone
    /// knows for certain who they are.
    #[default]
    Containers,
    Pods,
}

impl Kind {
    pub(super) fn sides(self) -> &'static [Side] {
        if self == Self::Pods { &[Side::Ingress, Side::Egress] } else { &[Side::Ingress] }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Rules {
    pub kind: Kind,
    /// This host's subnets.
    pub own: Vec<Subnet>,
    /// The addresses of all hosts' containers, each with its holder.
    pub holders: BTreeMap<IpAddr, Id>,
    /// The addresses that this host's containers have in other networks, each with the one in the overlay.
    pub aliases: BTreeMap<IpAddr, IpAddr>,
    /// Whether this host's other addresses are closed.
    pub closes_unknown: bool,
    /// Those that stay open all the same.
    pub spared: BTreeSet<IpAddr>,
    /// Those that are closed in any case, because they may have changed hands.
    pub doubted: BTreeSet<IpAddr>,
    /// An address with a guard has only the connections that one of these policies allows. They are places in `policies`.
    pub guards: BTreeMap<(Side, IpAddr), Vec<usize>>,
    pub policies: Vec<Policy>,
    pub groups: BTreeMap<Id, BTreeSet<IpAddr>>,
    pub named_ports: BTreeMap<Id, BTreeSet<(IpAddr, Port)>>,
}

impl Rules {
    pub(super) fn is_own(&self, address: IpAddr) -> bool {
        self.own.iter().any(|subnet| subnet.contains(address))
    }

    /// The addresses of this host's containers.
    pub(super) fn local(&self) -> impl Iterator<Item = IpAddr> {
        self.own.iter().flat_map(|own| self.holders.range(own.base()..=own.last())).map(|it| *it.0)
    }

    /// Those of the holders `before` that no longer have their address.
    pub(super) fn given_up_since(&self, before: &BTreeMap<IpAddr, Id>) -> impl Iterator<Item = (IpAddr, Id)> {
        before.iter().map(|(address, id)| (*address, *id)).filter(|it| self.holders.get(&it.0) != Some(&it.1))
    }

    /// What this host does with a connection that it forwards. [`super::tables`] says the same to the kernel.
    pub(super) fn judge(&self, flow: Flow) -> Vec<Decision> {
        self.kind.sides().iter().filter_map(|side| self.judge_side(*side, flow)).collect()
    }

    pub(super) fn allows(&self, flow: Flow) -> bool {
        self.judge(flow).iter().all(|decision| decision.is_allowed)
    }

    fn judge_side(&self, side: Side, Flow { client, server, port }: Flow) -> Option<Decision> {
        let (subject, peer) = if side == Side::Ingress { (server, client) } else { (client, server) };
        let Some(guard) = self.guards.get(&(side, subject)) else {
            let is_known = self.holders.contains_key(&subject) || self.spared.contains(&subject);
            let is_closed = self.closes_unknown && self.is_own(subject) && !is_known;
            return (is_closed || self.doubted.contains(&subject)).then(|| Decision {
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
            let has_port = match *ports {
                Ports::All => true,
                Ports::Range(protocol, first, last) => {
                    protocol == port.protocol && (first..=last).contains(&port.number)
                }
                Ports::Named(id) => self.named_ports[&id].contains(&(server, port)),
            };
            has_peer && has_port
        };
        let all = || guard.iter().map(|place| &self.policies[*place]);
        let is_allowed = all().any(|policy| policy.allows.iter().any(allows));
        let by = all().filter(|policy| !is_allowed || policy.allows.iter().any(allows));
        (client != server).then(|| Decision { side, is_allowed, by: by.map(|it| it.name.clone()).collect() })
    }
}
