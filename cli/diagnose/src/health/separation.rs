//! Finds, for `cli health`, the hosts that do not enforce the network isolation that the cluster requires.
//!
//! A host that attempts enforcement and fails reports that itself. This module performs no I/O.

use cli_common::section::count;
use overlay_api::wire::mesh::node_report::Separating;

use crate::problem::Code;

/// The kind of network isolation that the cluster requires.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Asked {
    /// Only containers with a `weft.allow` label are protected.
    #[default]
    Labels,
    /// The network config sets `Isolate`.
    Isolation,
    /// The Kubernetes cluster has this number of NetworkPolicies.
    Policies(usize),
}

/// Returns `(host, code, message)` for each host that does not enforce `mode`. `hosts` contains the name and
/// isolation state of each host that has reported; the state is `None` if the host enforces nothing.
pub(super) fn judge(asked: Asked, hosts: &[(String, Option<Separating>)]) -> Vec<(String, Code, String)> {
    const CANNOT: &str = "its overlayd runs without -dns, or is an older release";
    let (is_any_able, has_guards) =
        (hosts.iter().any(|it| it.1.is_some()), hosts.iter().filter_map(|it| it.1).any(|it| it.guarded > 0));
    let fault = |state: Option<Separating>| {
        match (asked, state) {
        (Asked::Isolation, None) => Some((Code::Separation, format!("its containers are open although the network has Isolate: {CANNOT}"))),
        (Asked::Labels, None) if has_guards => {
            Some((Code::PoliciesNotEnforced, format!("the label weft.allow has no effect there, and cannot admit its containers: {CANNOT}")))
        }
        (Asked::Policies(1..), None) if is_any_able => Some((
            Code::Separation,
            "NetworkPolicies do not protect its pods, because its overlayd runs without -network-policy, unlike others".to_owned(),
        )),
        (Asked::Policies(number @ 1..), None) => Some((
            Code::PoliciesNotEnforced,
            format!(
                "the cluster has {}, and overlayd enforces none: unless another program does, run `cli kube install` with --network-policy",
                count(number, "NetworkPolicy object")
            ),
        )),
        _ => None,
    }
    };
    hosts
        .iter()
        .filter_map(|(name, state)| fault(*state).map(|(code, text)| (name.clone(), code, text)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_host_that_falls_short_of_what_is_asked_is_named() {
        let able = |guarded| Some(Separating { guarded });
        for (asked, states, codes) in [
            (Asked::Labels, [able(0), None], &[][..]),
            (Asked::Labels, [able(1), None], &[Code::PoliciesNotEnforced]),
            (Asked::Isolation, [able(0), None], &[Code::Separation]),
            (Asked::Policies(0), [able(0), None], &[]),
            (Asked::Policies(2), [able(0), None], &[Code::Separation]),
            (Asked::Policies(2), [None, None], &[Code::PoliciesNotEnforced; 2]),
        ] {
            let found = judge(asked, &states.map(|state| (String::new(), state)));
            assert_eq!(found.iter().map(|it| it.1).collect::<Vec<_>>(), codes, "{asked:?} {states:?}");
        }
    }
}
