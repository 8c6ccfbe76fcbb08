//! Compiles the NetworkPolicies that select this host's pods into isolation [`Rules`]. This module performs
//! no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use overlay_api::containers::allow::Ports;
use overlay_api::wire::cni::NewPod;
use overlay_api::wire::mesh::reach::Side;
use overlay_types::{Subnet, number};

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
    /// The UIDs and addresses that the CNI plugin has reported for local pods. They take precedence over the
    /// addresses from the API server.
    announced: BTreeMap<Key, (String, Vec<IpAddr>)>,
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

    /// Records the addresses that the CNI plugin reports for a new pod, and returns the pod's UID. Returns
    /// `None` while the pod or its namespace is unknown.
    pub(super) fn announce(&mut self, new: &NewPod) -> Option<String> {
        let key = (new.namespace.clone(), new.name.clone());
        self.namespaces.as_ref()?.get(&(new.namespace.clone(), String::new()))?;
        let pods = self.pods.as_ref()?;
        let has_uid = |pod: &Pod| pod.uid == new.uid || pod.static_uid.as_ref() == Some(&new.uid);
        let pod = pods.get(&key).filter(|pod| new.uid.is_empty() || has_uid(pod))?;
        self.announced.retain(|key, (uid, addresses)| {
            pods.get(key).is_some_and(|pod| pod.uid == *uid)
                && !addresses.iter().any(|it| new.addresses.contains(it))
        });
        self.announced.insert(key, (pod.uid.clone(), new.addresses.clone()));
        Some(pod.uid.clone())
    }

    /// Assigns each address to one pod. If several pods claim it, the one reported by the CNI plugin wins, or
    /// else the newest.
    fn pods_by_namespace(&self) -> PodsByNamespace<'_> {
        // Each value is `(whether the CNI plugin reported the address, namespace, pod)`.
        let mut holders: BTreeMap<IpAddr, (bool, &str, &Pod)> = BTreeMap::new();
        for (key, pod) in self.pods.iter().flatten() {
            let announced = self.announced.get(key).filter(|(uid, _)| *uid == pod.uid).map(|it| &it.1);
            for address in announced.unwrap_or(&pod.addresses) {
                let rank = (announced.is_some(), &pod.created);
                if holders
                    .get(address)
                    .is_none_or(|(is_announced, _, other)| (*is_announced, &other.created) < rank)
                {
                    holders.insert(*address, (rank.0, &key.0, pod));
                }
            }
        }
        let mut addressed = PodsByNamespace::new();
        for (address, (_, namespace, pod)) in holders {
            addressed.entry(namespace).or_default().push((address, pod));
        }
        addressed
    }

    /// Adds the policies to `rules`, which must already hold this host's subnets.
    pub(super) fn compile(&self, mut rules: Rules) -> Rules {
        let all = self.pods_by_namespace();
        rules.holders = all.values().flatten().map(|(address, pod)| (*address, id(&pod.uid))).collect();
        let mut local = all.clone();
        for pods in local.values_mut() {
            pods.retain(|(address, _)| rules.is_own(*address));
        }
        let mut compiler = Compiler { rules, namespaces: self.namespaces.as_ref(), all: &all, local: &local };
        for ((namespace, name), spec) in self.policies.iter().flatten() {
            let local_pods = local.get(namespace.as_str()).into_iter().flatten();
            let selected: Vec<IpAddr> =
                local_pods.filter(|it| spec.pod_selector.matches(&it.1.labels)).map(|it| it.0).collect();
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
            let chosen =
                pods.filter(|(_, pod)| pod_selector.as_ref().is_none_or(|it| it.matches(&pod.labels)));
            chosen.map(|it| it.0).collect()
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
        next.filter(|next| *next <= number(cidr.last())).map(|it| Peers::Block(address(it), cidr.last())),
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
