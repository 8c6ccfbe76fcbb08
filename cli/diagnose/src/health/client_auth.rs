//! The client authentication section of `cli health`: reports store members that have a client CA, but admit
//! clients without a certificate.

use std::io::{self, Write};

use cli_common::{
    exposure::{Usage, Users},
    section::english_list,
};
use serde::Serialize;

use super::member::MemberCheck;
use crate::problem::{Code, Problems};

/// This section is reported only if it has a problem.
#[derive(Debug, Serialize)]
pub(super) struct ClientAuth {
    /// The problems found, each with its fix.
    pub(super) problems: Problems,
}

/// Reports the members that ignore their client CA, or returns `None` if there are none.
pub(super) fn evaluate(checks: &[MemberCheck], users: &Users) -> Option<ClientAuth> {
    let users = match users.of_anonymous_tls() {
        Usage::Used(users) => format!(". It is missing from {}", english_list(&users)),
        Usage::Unknown(_) | Usage::Unused => String::new(),
    };

    let mut problems = Problems::default();
    for check in checks.iter().filter(|check| check.ignores_client_ca) {
        let name = check.name();
        let line = format!(
            "{name} admits clients without a certificate, although it has --trusted-ca-file: give every \
             client a certificate, and then restart the member with --client-cert-auth{users}"
        );
        problems.add(Code::ClientAuth, [&name], line);
    }
    (!problems.is_empty()).then_some(ClientAuth { problems })
}

pub(super) fn print_text(out: &mut dyn Write, section: &ClientAuth) -> io::Result<()> {
    section.problems.print_section(out, "client certificates: not required")
}
