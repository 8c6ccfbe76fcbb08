//! Asks the members for their clients before a command changes certificates or members, and adds the steps
//! that depend on those clients.

use std::collections::BTreeMap;

use cli_common::known_clients::MemberTable;
use cli_protocol::cluster::requests;
use cli_ssh::finding::Finding;
use pki::identity::Revocation;

use crate::cluster::{
    planning::{
        clients::{Clients, Removals, exposures, new_servers},
        journal::{self, Journal},
        layout::Layout,
        moves::Move,
        plan::OptionalFeatures,
        recognize::Machine,
        registered::{self, CHECK, NewClient},
        step::{Plan, Step},
        target::PerHost,
    },
    remote::Remote,
    session::Session,
};

pub(super) async fn read<R: Remote>(session: &Session<'_, R>, layout: &Layout) -> Clients {
    let mut clients = Clients::new(layout, read_tables(session.remote, layout).await);
    clients.is_overridden = session.args.ignores(CHECK);
    clients
}

/// Reads the tables through the first host that can. If none can, the checks say that the clients are
/// unknown.
async fn read_tables(remote: &impl Remote, layout: &Layout) -> BTreeMap<u64, MemberTable> {
    let is_admin = |machine: &&Machine| machine.credentials.has("admin") && layout.survey.store.is_some();
    for machine in layout.survey.machines.iter().filter(is_admin) {
        let request = requests::ReadClients { endpoints: machine.endpoints() };
        let tables = remote.request(&machine.inspected, request).await.unwrap_or_default();
        // A host that is to be added may be in another cluster with the same CA.
        if layout.store.members.iter().any(|member| tables.contains_key(&member.id)) {
            return tables;
        }
    }
    BTreeMap::new()
}

/// Checks the revocations, the removals of members and the members' new certificates in a plan. Adds the
/// steps that close an adopted cluster's unused ports and keys.
pub(super) async fn complete_plan<R: Remote>(
    session: &Session<'_, R>,
    layout: &Layout,
    plan: &mut Plan,
    features: OptionalFeatures<'_>,
) -> Vec<Finding> {
    let removals = Removals::of(layout, plan);
    let certified =
        layout.targets.iter().filter_map(|target| Some((target, &plan.certificates(target.id)?.names)));
    let servers = new_servers(layout, certified);
    let is_risky = !removals.is_empty() || !servers.is_empty();
    let may_close =
        features.restrict_workers && features.include_existing_hosts && exposures::may_close(layout, plan);
    if !is_risky && !may_close {
        return Vec::new();
    }

    let clients = read(session, layout).await;
    if may_close {
        plan.steps.extend(clients.close_unused(layout));
    }
    let mut findings = clients.check_new_servers(layout.trusted().first(), &servers);
    if is_risky {
        findings.extend(clients.check_removals(&removals));
    }
    findings
}

/// Checks the members' new addresses and certificates. The clients of an old address cannot stop the move,
/// because that address is gone already.
pub(super) async fn check_moves<R: Remote>(
    session: &Session<'_, R>,
    layout: &Layout,
    moves: &[Move],
) -> Vec<Finding> {
    let servers = new_servers(layout, moves.iter().map(|host| (&host.target, &host.certificates)));
    let members: Vec<&Move> =
        moves.iter().filter(|host| host.old.is_store && host.has_new_address()).collect();
    if servers.is_empty() && members.is_empty() {
        return Vec::new();
    }

    let clients = read(session, layout).await;
    let mut findings = clients.check_new_servers(layout.trusted().first(), &servers);
    findings
        .extend(members.iter().filter_map(|member| clients.check_move(&member.old.name, member.addresses())));
    findings.extend(clients.doubts(if servers.is_empty() {
        "still use an old address"
    } else {
        "lose access"
    }));
    findings
}

/// Checks a restore, which removes the lost store hosts, and adds the revocations `in_backup`.
pub(super) async fn check_restore<R: Remote>(
    session: &Session<'_, R>,
    layout: &Layout,
    in_backup: &[Revocation],
) -> Vec<Finding> {
    let removals = Removals::of_restore(layout, &journal::lost_members(layout), in_backup);
    if removals.is_empty() {
        return Vec::new();
    }

    // In this roster the lost hosts are leaving, so the programs that ran on them do not count.
    let restored = Layout { roster: Journal::new(layout).roster, ..layout.clone() };
    read(session, &restored).await.check_removals(&removals)
}

/// Returns the API servers that an adoption registers, and warnings about those that it cannot.
fn api_servers<R>(session: &Session<'_, R>, layout: &Layout) -> (PerHost<Vec<NewClient>>, Vec<Finding>) {
    let mut findings = Vec::new();
    if session.args.ignores(CHECK) {
        return (PerHost::new(), findings);
    }

    let found = layout.per_host(|target| {
        Some(registered::api_servers(layout, target, &mut findings)).filter(|found| !found.is_empty())
    });
    (found, findings)
}

/// Returns the lines for an adoption's first plan that announce [`register_api_servers`].
pub(super) fn announce_api_servers<R>(session: &Session<'_, R>, layout: &Layout) -> String {
    let (found, _) = api_servers(session, layout);
    if found.is_empty() {
        return String::new();
    }
    Plan { steps: vec![Step::RegisterClients(found)], ..Plan::default() }.describe(layout)
}

pub(super) fn register_api_servers<R>(session: &Session<'_, R>, layout: &Layout, plan: &mut Plan) {
    let (found, findings) = api_servers(session, layout);
    session.screen.print_findings(&findings);
    if !found.is_empty() {
        plan.steps.push(Step::RegisterClients(found));
    }
}
