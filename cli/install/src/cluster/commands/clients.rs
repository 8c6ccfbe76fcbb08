//! Asks the members for their clients before a command changes certificates or members.

use std::collections::BTreeMap;

use cli_protocol::cluster::requests;
use cli_ssh::finding::Finding;

use crate::cluster::{
    planning::{
        clients::{CHECK, Clients, NEEDS_RESTART, Removals, new_servers},
        layout::Layout,
        moves::Move,
        recognize::Machine,
        step::Plan,
    },
    remote::Remote,
    session::Session,
};

/// Reads the tables through the first host that can. If none can, the checks say that the clients are
/// unknown.
pub(super) async fn read(remote: &impl Remote, layout: &Layout) -> Clients {
    let is_admin = |machine: &&Machine| machine.credentials.has("admin") && layout.survey.store.is_some();
    for machine in layout.survey.machines.iter().filter(is_admin) {
        let request = requests::ReadClients { endpoints: machine.endpoints() };
        let tables = remote.request(&machine.inspected, request).await.unwrap_or_default();
        // A host that is to be added may be in another cluster with the same CA.
        if layout.store.members.iter().any(|member| tables.contains_key(&member.id)) {
            return Clients::new(layout, tables);
        }
    }
    Clients::new(layout, BTreeMap::new())
}

/// Checks the revocations, the removals of members and the members' new certificates in a plan.
pub(super) async fn check_plan<R: Remote>(
    session: &Session<'_, R>,
    layout: &Layout,
    plan: &Plan,
) -> Vec<Finding> {
    let removals = Removals::of(layout, plan);
    let certified =
        layout.targets.iter().filter_map(|target| Some((target, &plan.certificates(target.id)?.names)));
    let servers = new_servers(layout, certified);
    if removals.is_empty() && servers.is_empty() {
        return Vec::new();
    }

    let clients = read(session.remote, layout).await;
    let mut findings = clients.check_new_servers(layout.trusted().first(), &servers);
    findings.extend(clients.check_removals(&removals));
    overridden(session, findings)
}

/// Checks the certificates that members get for their new addresses.
pub(super) async fn check_moves<R: Remote>(
    session: &Session<'_, R>,
    layout: &Layout,
    moves: &[Move],
) -> Vec<Finding> {
    let servers = new_servers(layout, moves.iter().map(|host| (&host.target, &host.certificates)));
    if servers.is_empty() {
        return Vec::new();
    }

    let clients = read(session.remote, layout).await;
    let mut findings = clients.check_new_servers(layout.trusted().first(), &servers);
    findings.extend(clients.doubts("lose access"));
    overridden(session, findings)
}

/// Applies `--ignore clients`. The problems become warnings, because the operator must still repair the
/// clients that they name.
pub(super) fn overridden<R>(session: &Session<'_, R>, mut findings: Vec<Finding>) -> Vec<Finding> {
    if !session.args.ignores(CHECK) {
        return findings;
    }
    for finding in findings.iter_mut().filter(|finding| finding.is_problem) {
        let (_, clients) = finding.text.split_once('\n').unwrap_or_default();
        let unless = if finding.text.starts_with(NEEDS_RESTART) { " unless they were restarted" } else { "" };
        let text = format!("because of --ignore clients, these clients lose access{unless}:\n{clients}");
        *finding = Finding::warning(CHECK, &finding.host, text);
    }
    findings
}
