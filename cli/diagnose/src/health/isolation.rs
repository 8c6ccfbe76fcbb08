//! Finds, for `cli health`, the hosts that do not enforce the network isolation that the cluster requires.
//!
//! A host that attempts enforcement and fails reports that itself. This module performs no I/O.

use cli_common::section::count;
use overlay_api::runtimes::Runtime;
use overlay_api::wire::mesh::node_report::{IsolationStatus, NodeReport};

use crate::problem::Code;

/// The kind of network isolation that the cluster requires.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum IsolationMode {
    /// Only containers with a `weft.allow` label are protected.
    #[default]
    Labels,
    /// The network config sets `Isolate`.
    Isolation,
    /// The Kubernetes cluster has this number of NetworkPolicies.
    Policies(usize),
}

/// The facts in a host's report that concern isolation.
#[derive(Debug, Clone, Copy)]
pub(super) struct HostState {
    /// `None` if the host enforces nothing.
    isolation: Option<IsolationStatus>,
    /// Whether containers are attached to a CNI bridge, as pods are.
    has_cni_containers: bool,
}

impl HostState {
    pub(super) fn from_report(report: &NodeReport) -> Self {
        let has_cni_containers = report.docker0.as_ref().is_some_and(|bridge| {
            let runtime = bridge.name.as_deref().map(Runtime::from_bridge);
            runtime == Some(Runtime::Cni) && bridge.containers_mtu.is_some()
        });
        Self { isolation: report.isolation, has_cni_containers }
    }

    fn enforces_policies(self) -> bool {
        self.isolation.is_some_and(|isolation| isolation.enforces_policies)
    }
}

/// Returns `(host, code, message)` for each host that does not enforce `mode`. `hosts` contains the name and
/// state of each host that has reported.
pub(super) fn evaluate(mode: IsolationMode, hosts: &[(String, HostState)]) -> Vec<(String, Code, String)> {
    const CAUSE: &str = "its overlayd runs without -dns";
    let statuses = || hosts.iter().filter_map(|host| host.1.isolation);
    let is_any_enforcing = statuses().next().is_some();
    let has_protected = statuses().any(|status| status.protected > 0 && !status.enforces_policies);
    // With subnets from the store, only the hosts' flags show that the cluster uses NetworkPolicies.
    let expects_policies =
        !matches!(mode, IsolationMode::Policies(_)) && statuses().any(|status| status.enforces_policies);
    let fault = |state: HostState| match (mode, state.isolation) {
        (IsolationMode::Isolation, Some(_)) if state.enforces_policies() => Some((
            Code::Isolation,
            "its containers are unprotected although the network config sets Isolate: with -network-policy, \
             its overlayd enforces only NetworkPolicies"
                .to_owned(),
        )),
        (IsolationMode::Isolation, None) => Some((
            Code::Isolation,
            format!("its containers are unprotected although the network config sets Isolate: {CAUSE}"),
        )),
        (IsolationMode::Labels, None) if has_protected => Some((
            Code::PoliciesNotEnforced,
            format!(
                "the weft.allow label has no effect there, and labels on other hosts cannot allow its \
                 containers: {CAUSE}"
            ),
        )),
        (IsolationMode::Policies(1..), None) if is_any_enforcing => Some((
            Code::Isolation,
            "NetworkPolicies do not protect its pods, because its overlayd runs without -network-policy, \
             unlike on other Nodes"
                .to_owned(),
        )),
        (IsolationMode::Policies(number @ 1..), None) => Some((
            Code::PoliciesNotEnforced,
            format!(
                "the cluster has {}, and overlayd enforces none: unless another program does, run `cli \
                 kube install` with --network-policy",
                count(number, "NetworkPolicy object")
            ),
        )),
        _ if expects_policies && state.has_cni_containers && !state.enforces_policies() => Some((
            Code::PoliciesNotEnforced,
            "NetworkPolicies do not protect its pods, because its overlayd runs without -network-policy, \
             unlike on other hosts"
                .to_owned(),
        )),
        _ => None,
    };
    hosts
        .iter()
        .filter_map(|(name, state)| fault(*state).map(|(code, text)| (name.clone(), code, text)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(isolation: Option<IsolationStatus>, has_cni_containers: bool) -> (String, HostState) {
        (String::new(), HostState { isolation, has_cni_containers })
    }

    #[test]
    fn host_with_pods_must_enforce_policies_if_another_host_does() {
        let policies = Some(IsolationStatus { protected: 0, enforces_policies: true });
        let codes = |hosts: &[_]| {
            evaluate(IsolationMode::Labels, hosts).iter().map(|finding| finding.1).collect::<Vec<_>>()
        };
        assert_eq!(codes(&[host(policies, true), host(None, true)]), [Code::PoliciesNotEnforced]);
        assert_eq!(codes(&[host(policies, true), host(policies, true)]), []);
        assert_eq!(codes(&[host(None, true), host(None, true)]), []);
    }

    #[test]
    fn only_hosts_that_lack_required_enforcement_are_reported() {
        let enforcing = |protected| Some(IsolationStatus { protected, enforces_policies: false });
        let policies = Some(IsolationStatus { protected: 1, enforces_policies: true });
        for (mode, states, codes) in [
            (IsolationMode::Labels, [enforcing(0), None], &[][..]),
            (IsolationMode::Labels, [enforcing(1), None], &[Code::PoliciesNotEnforced]),
            (IsolationMode::Isolation, [enforcing(0), None], &[Code::Isolation]),
            (IsolationMode::Labels, [policies, None], &[]),
            (IsolationMode::Isolation, [enforcing(0), policies], &[Code::Isolation]),
            (IsolationMode::Policies(0), [enforcing(0), None], &[]),
            (IsolationMode::Policies(2), [enforcing(0), None], &[Code::Isolation]),
            (IsolationMode::Policies(2), [None, None], &[Code::PoliciesNotEnforced; 2]),
        ] {
            let found = evaluate(mode, &states.map(|isolation| host(isolation, false)));
            assert_eq!(
                found.iter().map(|finding| finding.1).collect::<Vec<_>>(),
                codes,
                "{mode:?} {states:?}"
            );
        }
    }
}
