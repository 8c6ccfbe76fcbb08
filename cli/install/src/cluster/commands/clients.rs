//! Asks the members for their clients before a command changes certificates or members.

use std::collections::BTreeMap;

use cli_ssh::finding::Finding;

use super::session::Session;
use crate::cluster::{
    planning::{
        clients::{CHECK, Clients, Removals},
        layout::Layout,
        recognize::Machine,
    },
    remote::Remote,
};

/// Reads the tables through the first host that can. If none can, the checks say that the clients are
/// unknown.
pub(super) async fn read(remote: &impl Remote, layout: &Layout) -> Clients {
    let is_admin = |machine: &&Machine| machine.credentials.has("admin") && layout.survey.store.is_some();
    for machine in layout.survey.machines.iter().filter(is_admin) {
        let tables = remote.read_clients(&machine.inspected, &machine.endpoints()).await.unwrap_or_default();
        // A host that is to be added may be in another cluster with the same CA.
        if layout.store.members.iter().any(|member| tables.contains_key(&member.id)) {
            return Clients::new(layout, tables);
        }
    }
    Clients::new(layout, BTreeMap::new())
}

/// Checks the revocations and the removals of members in a plan.
pub(super) async fn check_removals<R: Remote>(session: &Session<'_, R>, layout: &Layout) -> Vec<Finding> {
    let removals = Removals::of(layout);
    if removals.is_empty() {
        return Vec::new();
    }
    overridden(session, read(session.remote, layout).await.check_removals(&removals))
}

/// Applies `--ignore clients`. The problems become warnings, because the operator must still repair the
/// clients that they name.
pub(super) fn overridden<R>(session: &Session<'_, R>, mut findings: Vec<Finding>) -> Vec<Finding> {
    if !session.args.ignores(CHECK) {
        return findings;
    }
    for finding in findings.iter_mut().filter(|finding| finding.is_problem) {
        let (_, clients) = finding.text.split_once('\n').unwrap_or_default();
        let text = format!("because of --ignore clients, these clients lose access:\n{clients}");
        *finding = Finding::warning(CHECK, &finding.host, text);
    }
    findings
}
