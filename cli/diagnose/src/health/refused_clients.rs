//! The clients section of `cli health`: reports the clients that the store has admitted before, but whose
//! latest attempt to connect has failed. This module performs no I/O.

use std::{
    io::{self, Write},
    time::Duration,
};

use cli_common::{
    known_clients::{
        COMPLETE_AFTER, KnownClient, KnownRefusal, RefusalReason, current_clients, rough, seen_clients,
    },
    output::quoted,
};
use serde::Serialize;

use super::member::MemberCheck;
use crate::problem::{Code, Problems};

/// A client that is locked out tries again within this time. gRPC waits for at most two minutes.
const RETRY_INTERVAL: Duration = Duration::from_mins(5);
/// The number of rejected handshakes that a mistake in a single command does not explain.
const MIN_REJECTIONS: u64 = 5;

/// This section is reported only if it has a problem.
#[derive(Debug, Serialize)]
pub(super) struct RefusedClients {
    /// The problems found, each with its fix.
    pub(super) problems: Problems,
}

pub(super) fn evaluate(checks: &[MemberCheck]) -> Option<RefusedClients> {
    let names: Vec<String> = checks.iter().map(MemberCheck::name).collect();
    let seen = seen_clients(names.iter().zip(checks).map(|(name, check)| (name.as_str(), &check.clients)));

    let mut problems = Problems::default();
    for client in current_clients(&seen) {
        let Some(refusal) = &client.refusal else { continue };
        let Some(code) = code(client, refusal) else { continue };

        let KnownRefusal { member, age, reason, message, .. } = refusal;
        let age = rough(*age);
        let line = if *reason == RefusalReason::RejectsMember {
            format!(
                "{client} is probably the client that rejected the certificate of {member} {age} ago: give \
                 it the store's current CA file, and restart it"
            )
        } else {
            format!("{client} was refused by {member} {age} ago ({reason}): {}", quoted(message))
        };
        problems.add(code, [client.name()], line);
    }
    (!problems.is_empty()).then_some(RefusedClients { problems })
}

/// Returns the code of a refusal, or `None` if it is not worth reporting.
fn code(client: &KnownClient, refusal: &KnownRefusal) -> Option<Code> {
    // The reports of the hosts cover these, and a host that was removed is meant to be refused.
    let is_own = client.is_weft() && client.host().is_some();
    let is_guess =
        refusal.reason == RefusalReason::RejectsMember && (is_own || refusal.count < MIN_REJECTIONS);
    if is_guess || refusal.age > COMPLETE_AFTER {
        return None;
    }

    // The store works as intended if it refuses a revoked key or a wrong password.
    let is_intended = matches!(refusal.reason, RefusalReason::Revoked | RefusalReason::WrongPassword);
    if is_own || is_intended || refusal.age > RETRY_INTERVAL {
        return Some(Code::ClientWasRefused);
    }
    Some(Code::ClientLockedOut)
}

pub(super) fn print_text(out: &mut dyn Write, section: &RefusedClients) -> io::Result<()> {
    section.problems.print_section(out, "clients of the store: refused")
}

#[cfg(test)]
mod tests {
    use cli_common::known_clients::{
        ClientRecord, Refusal,
        samples::{DAY_MS, NOW_MS, record, table},
    };

    use super::*;

    fn api_server(seen_ms: u64) -> ClientRecord {
        record("grpc-go", "etcd", [10, 0, 0, 9], seen_ms)
    }

    fn refused(reason: RefusalReason, at_ms: u64) -> ClientRecord {
        let last_refusal = Some(Refusal { at_ms, reason, message: String::new() });
        ClientRecord { last_refusal, refusals: MIN_REJECTIONS, ..api_server(NOW_MS - 20 * DAY_MS) }
    }

    fn codes(records: &[ClientRecord]) -> Vec<Code> {
        let section = evaluate(&[MemberCheck { clients: table(records), ..MemberCheck::default() }]);
        section.iter().flat_map(|section| section.problems.causes()).map(|(code, _)| code).collect()
    }

    #[test]
    fn only_a_current_and_unintended_refusal_is_an_error() {
        assert_eq!(codes(&[refused(RefusalReason::Expired, NOW_MS)]), [Code::ClientLockedOut]);
        assert_eq!(codes(&[refused(RefusalReason::Expired, NOW_MS - DAY_MS)]), [Code::ClientWasRefused]);
        assert_eq!(codes(&[refused(RefusalReason::Revoked, NOW_MS)]), [Code::ClientWasRefused]);
        assert_eq!(codes(&[refused(RefusalReason::Expired, NOW_MS - 9 * DAY_MS)]), []);
    }

    #[test]
    fn strangers_and_clients_that_have_recovered_are_not_reported() {
        let refused = refused(RefusalReason::UnknownCa, NOW_MS - 1);
        assert_eq!(codes(&[ClientRecord { last_seen_ms: None, ..refused.clone() }]), []);
        assert_eq!(codes(&[ClientRecord { last_admitted_ms: Some(NOW_MS), ..refused.clone() }]), []);
        assert_eq!(codes(&[refused, api_server(NOW_MS)]), []);
    }

    #[test]
    fn repeated_rejections_of_a_member_are_matched_to_the_disconnected_client_at_that_address() {
        let mut rejection = refused(RefusalReason::RejectsMember, NOW_MS);
        rejection.last_seen_ms = None;
        rejection.id.certificate = None;
        let idle = api_server(NOW_MS - 1);

        assert_eq!(codes(&[rejection.clone(), idle.clone()]), [Code::ClientLockedOut]);
        assert_eq!(codes(&[rejection.clone(), ClientRecord { connections: 1, ..idle.clone() }]), []);
        let recovered = record("grpc-go", "other", [10, 0, 0, 9], NOW_MS);
        assert_eq!(codes(&[rejection.clone(), idle.clone(), recovered]), []);
        assert_eq!(codes(&[ClientRecord { refusals: 1, ..rejection }, idle]), []);
    }
}
