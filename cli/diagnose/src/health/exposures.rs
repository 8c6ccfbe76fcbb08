//! The section of `cli health` that reports the plaintext ports and the shared keys of an adopted cluster,
//! and who still uses them. This module performs no I/O.

use std::io::{self, Write};

use cli_common::{
    exposure::Users,
    hosts::{Entry, Roster},
    output::to_line,
};
use serde::Serialize;

use super::member::MemberCheck;
use crate::problem::{Code, Problems};

/// This section is reported only if it has a problem.
#[derive(Debug, Serialize)]
pub(super) struct Exposures {
    /// The problems found, each with its fix.
    pub(super) problems: Problems,
}

pub(super) fn evaluate(checks: &[MemberCheck], users: &Users, roster: &Roster) -> Option<Exposures> {
    // Only an administrator can read the tables, and can act on them.
    checks.iter().find_map(|check| check.clients.contents())?;

    let open_port = |check: &MemberCheck| {
        let urls = to_line(&check.clients.contents()?.plaintext_urls.join(" and "));
        // On any other host, the operator has added the port on purpose.
        let is_inherited = |entry: &Entry| entry.is_adopted && check.is_at(entry.host.reached_at().into());
        if urls.is_empty() || !roster.hosts.iter().any(is_inherited) {
            return None;
        }
        let fix = users.of_plaintext(&check.name()).obstacle().map_or_else(
            || "Nobody uses it: `cli cluster up` closes it".to_owned(),
            |why| format!("`cli cluster up` will close it once nobody uses it; {why}"),
        );
        Some((check.name(), Code::PlaintextPort, format!("{urls} needs no certificate. {fix}")))
    };
    let mut problems = Problems::default();
    problems.add_each(checks.iter().filter_map(open_port));

    problems.add_each(roster.shared_keys.iter().map(|key| {
        let fix = users.of_key(*key).obstacle().map_or_else(
            || "Nobody uses it: `cli cluster up` revokes it".to_owned(),
            |why| format!("`cli cluster up` will revoke it once nobody uses it; {why}"),
        );
        let text = format!("the hosts shared it before the adoption, and it is still valid. {fix}");
        (format!("key {:.8}", key.to_string()), Code::SharedKey, text)
    }));
    (!problems.is_empty()).then_some(Exposures { problems })
}

pub(super) fn print_text(out: &mut dyn Write, section: &Exposures) -> io::Result<()> {
    section.problems.print_section(out, "access to the store: wider than in a new cluster")
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use cli_common::known_clients::{
        ClientRecord, ClientTable, MemberTable,
        samples::{NOW_MS, record},
    };

    use super::*;
    use crate::health::client_tables;

    fn lines(clients: Vec<ClientRecord>) -> Vec<String> {
        let plaintext_urls = vec!["http://127.0.0.1:2379".to_owned()];
        let table = ClientTable { now_ms: NOW_MS, plaintext_urls, clients, ..ClientTable::default() };
        let mut check = MemberCheck { clients: MemberTable::Read(Box::new(table)), ..MemberCheck::default() };
        check.member.client_urls.push("https://10.0.0.1:2379".to_owned());

        let host = cli_common::hosts::Host::new("web1", [10, 0, 0, 1].into());
        let mut roster = Roster::default();
        roster.hosts.push(Entry { is_adopted: true, ..Entry::founding(host) });
        roster.shared_keys.insert("ab".repeat(32).parse().unwrap());
        let checks = [check];
        evaluate(&checks, &client_tables::users(&checks), &roster).unwrap().problems.lines()
    }

    #[test]
    fn warnings_name_the_users_or_say_that_there_are_none() {
        let unused = lines(Vec::new());
        assert!(unused[0].ends_with("`cli cluster up` closes it"), "{unused:?}");
        assert!(unused[1].ends_with("`cli cluster up` revokes it"), "{unused:?}");

        let mut script = record("curl", "", [127, 0, 0, 1], NOW_MS);
        script.id.certificate = None;
        script.id.listener.is_tls = false;
        let mut api_server = record("grpc-go", "etcd", [10, 0, 0, 9], NOW_MS);
        api_server.id.certificate.as_mut().unwrap().revoked_by.push(format!("key-{}", "ab".repeat(32)));
        let used = lines(vec![script, api_server]);
        assert!(used[0].contains("it is used by curl without a certificate on the host of"), "{used:?}");
        assert!(used[1].contains("it is used by grpc-go with CN=etcd at 10.0.0.9"), "{used:?}");
    }
}
