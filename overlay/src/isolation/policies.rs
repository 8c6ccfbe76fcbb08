//! Compiles the NetworkPolicies that select this host's pods into isolation [`Rules`]. This module performs
//! no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use overlay_api::containers::allow::Ports;
use overlay_api::wire::cni::NewPod;
use overlay_api::wire::mesh::reach::Side;
use overlay_types::{Subnet, number};

use super::announcements::{self, Announcements, Local, Outbox};
use super::objects::{Block, Key, Labels, NumberOrName, Peer, Pod, PolicyPort, PolicySpec, Rule};
use super::rules::{Peers, Policy, Rules, id};

/// All objects of one kind, or `None` until they have been listed.
pub(super) type Listed<T> = Option<BTreeMap<Key, T>>;

/// The cached Kubernetes objects from which the rules are compiled.
#[derive(Debug, Default)]
pub(super) struct Cluster {
    pub policies: Listed<PolicySpec>,
    pub pods: Listed<Pod>,
    pub namespaces: Listed<Labels>,
    pub announcements: Announcements,
}

/// The pods and their addresses, grouped by namespace.
type PodsByNamespace<'a> = BTreeMap<&'a str, Vec<(IpAddr, &'a Pod)>>;

impl Cluster {
    /// Returns whether any NetworkPolicy exists, or `None` until they have been listed.
    pub(super) fn has_policies(&self) -> Option<bool> {
        self.policies.as_ref().map(|policies| !policies.is_empty())
    }

    pub(super) fn is_complete(&self) -> bool {
        self.policies.is_some() && self.pods.is_some() && self.namespaces.is_some()
    }

    /// Returns whether enough is known to compile the rules of a new pod.
    pub(super) fn can_admit(&self, new: &NewPod) -> bool {
        let is_known = self.has_namespace(&new.namespace)
            && self.pods.as_ref().is_some_and(|pods| announcements::find(pods, new).is_some());
        self.has_policies() == Some(false) || self.is_complete() && (is_known || !self.may_select(new))
    }

    /// Returns whether a policy may select a pod whose labels are unknown.
    fn may_select(&self, new: &NewPod) -> bool {
        // In a namespace that is not known either, a policy may have been missed as well.
        let start = (new.namespace.clone(), String::new());
        !self.has_namespace(&new.namespace)
            || self
                .policies
                .iter()
                .any(|all| all.range(&start..).next().is_some_and(|(key, _)| key.0 == start.0))
    }

    fn has_namespace(&self, name: &str) -> bool {
        self.namespaces.as_ref().is_some_and(|all| all.contains_key(&(name.to_owned(), String::new())))
    }

    pub(super) fn outbox(&self) -> Outbox {
        self.pods.as_ref().map_or_default(|pods| self.announcements.outbox(pods))
    }

    fn pods_by_namespace(&self) -> PodsByNamespace<'_> {
        let mut addressed = PodsByNamespace::new();
        for (address, (key, pod)) in self.pods.iter().flat_map(|pods| self.announcements.owners(pods)) {
            addressed.entry(&key.0).or_default().push((address, pod));
        }
        addressed
    }

    /// Adds the policies to `rules`, which must already hold this host's subnets.
    pub(super) fn compile(&self, mut rules: Rules) -> Rules {
        let all = self.pods_by_namespace();
        rules.holders =
            all.values().flatten().map(|(address, pod)| (*address, id(&pod.runtime_uid()))).collect();
        // The API server may report a pod late or never, for example a static pod while it is unreachable.
        let attached = self.announcements.local.iter().filter(|local| local.endpoint.is_some());
        for Local { pod, .. } in attached.filter(|local| !self.may_select(&local.pod)) {
            for address in &pod.addresses {
                rules.holders.entry(*address).or_insert_with(|| id(&pod.uid));
            }
        }
        let mut local = all.clone();
        for pods in local.values_mut() {
            pods.retain(|(address, _)| rules.is_own(*address));
        }
        let mut compiler = Compiler { rules, namespaces: self.namespaces.as_ref(), all: &all, local: &local };
        for ((namespace, name), spec) in self.policies.iter().flatten() {
            let local_pods = local.get(namespace.as_str()).into_iter().flatten();
            let selected: Vec<IpAddr> = local_pods
                .filter(|entry| spec.pod_selector.matches(&entry.1.labels))
                .map(|entry| entry.0)
                .collect();
            for &side in spec.policy_types.iter().filter(|_| !selected.is_empty()) {
                let side_rules = if side == Side::Ingress { &spec.ingress } else { &spec.egress };
                let allows =
                    side_rules.iter().flat_map(|rule| compiler.allows(rule, namespace, side)).collect();
                let Rules { guards, policies, .. } = &mut compiler.rules;
                for address in &selected {
                    guards.entry((side, *address)).or_default().push(policies.len());
                }
                policies.push(Policy { name: format!("the NetworkPolicy {namespace}/{name}"), allows });
            }
        }
        compiler.rules
    }
}

struct Compiler<'a> {
    rules: Rules,
    namespaces: Option<&'a BTreeMap<Key, Labels>>,
    all: &'a PodsByNamespace<'a>,
    local: &'a PodsByNamespace<'a>,
}

impl Compiler<'_> {
    /// Returns the combinations of peers and ports that a rule allows. An empty list in the rule matches
    /// everything.
    fn allows(&mut self, rule: &Rule, namespace: &str, side: Side) -> Vec<(Peers, Ports)> {
        let mut peers: Vec<Peers> = rule.peers.iter().flat_map(|peer| self.peers(peer, namespace)).collect();
        peers.extend(rule.peers.is_empty().then_some(Peers::All));
        let mut ports: Vec<Ports> = rule.ports.iter().map(|port| self.ports(port, side)).collect();
        ports.extend(rule.ports.is_empty().then_some(Ports::All));
        peers.into_iter().flat_map(|peers| ports.iter().map(move |ports| (peers, *ports))).collect()
    }

    fn peers(
        &mut self,
        Peer { pod_selector, namespace_selector, ip_block }: &Peer,
        policy_namespace: &str,
    ) -> Vec<Peers> {
        // An unknown kind of peer, from a later Kubernetes version, matches nothing.
        if pod_selector.is_none() && namespace_selector.is_none() {
            return ip_block.as_ref().and_then(ranges).unwrap_or_default();
        }
        let group = id(&(pod_selector, namespace_selector.as_ref().ok_or(policy_namespace)));
        self.rules.groups.entry(group).or_insert_with(|| {
            let namespaces: Vec<&str> =
                namespace_selector.as_ref().map_or(vec![policy_namespace], |selector| {
                    let all = self.namespaces.into_iter().flatten();
                    all.filter(|(_, labels)| selector.matches(labels))
                        .map(|(key, _)| key.0.as_str())
                        .collect()
                });
            let pods = namespaces.into_iter().filter_map(|namespace| self.all.get(namespace)).flatten();
            let chosen = pods.filter(|(_, pod)| {
                pod_selector.as_ref().is_none_or(|selector| selector.matches(&pod.labels))
            });
            chosen.map(|entry| entry.0).collect()
        });
        vec![Peers::Group(group)]
    }

    fn ports(&mut self, &PolicyPort { protocol, ref port, end_port }: &PolicyPort, side: Side) -> Ports {
        let name = match port {
            None => return Ports::Range(protocol, 0, u16::MAX),
            Some(NumberOrName::Number(first)) => {
                return Ports::Range(protocol, *first, end_port.unwrap_or(*first));
            }
            Some(NumberOrName::Name(name)) => name,
        };
        // A named port can have a different number in each pod.
        let servers = if side == Side::Ingress { self.local } else { self.all };
        let group = id(&(name, protocol, side));
        self.rules.named_ports.entry(group).or_insert_with(|| {
            let mut found = BTreeSet::new();
            for (address, pod) in servers.values().flatten() {
                let matching = pod
                    .named_ports
                    .iter()
                    .filter(|(port_name, port)| port_name == name && port.protocol == protocol);
                found.extend(matching.map(|(_, port)| (*address, *port)));
            }
            found
        });
        Ports::Named(group)
    }
}

/// Returns the address ranges of an `ipBlock` minus its exceptions. The exceptions apply only to this block,
/// so they cannot become deny rules.
fn ranges(block: &Block) -> Option<Vec<Peers>> {
    let cidr = subnet(&block.cidr)?;
    let mut exceptions: Vec<Subnet> = block.except.iter().map(|text| subnet(text)).collect::<Option<_>>()?;
    exceptions.retain(|exception| exception.overlaps(cidr));
    exceptions.sort_by_key(|exception| exception.base());
    let address = |number| cidr.family().address(number);
    let mut ranges = Vec::new();
    let mut next = Some(number(cidr.base()));
    for exception in exceptions {
        let before = next.filter(|next| *next < number(exception.base()));
        ranges
            .extend(before.map(|first| Peers::Block(address(first), address(number(exception.base()) - 1))));
        next = next.zip(number(exception.last()).checked_add(1)).map(|(next, after)| next.max(after));
    }
    ranges.extend(
        next.filter(|next| *next <= number(cidr.last()))
            .map(|first| Peers::Block(address(first), cidr.last())),
    );
    Some(ranges)
}

/// Parses a CIDR as the API server does: host bits are allowed, and octets with leading zeros are decimal.
fn subnet(text: &str) -> Option<Subnet> {
    let (address, len) = text.split_once('/')?;
    let with_zeros = || {
        let octets: Vec<u8> = address.split('.').map(|part| part.parse().ok()).collect::<Option<_>>()?;
        <[u8; 4]>::try_from(octets).ok().map(IpAddr::from)
    };
    Subnet::containing(address.parse().ok().or_else(with_zeros)?, len.parse().ok()?)
}
