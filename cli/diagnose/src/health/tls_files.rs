//! Reports the TLS files that a member cannot load again, such as a renewed key that it may not read. The
//! member keeps using their previous contents, so nothing else fails until the old certificate expires.

use std::io::{self, Write};

use cli_common::output::quoted;
use serde::{Deserialize, Serialize};
use store_client::Client;

use super::member::MemberCheck;
use crate::problem::{Code, Problems};

/// The part of `/v2/stats/self` that is read. etcd and release 0.7.0 do not report it.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct SelfStats {
    tls_errors: Vec<String>,
}

/// Returns the errors with which the member at `url` fails to load its files.
pub(super) async fn errors(client: &Client, url: &str) -> Vec<String> {
    let response = client.raw_get(&format!("{}/v2/stats/self", url.trim_end_matches('/'))).await;
    let (_, body) = response.unwrap_or_default();
    serde_json::from_slice::<SelfStats>(&body).unwrap_or_default().tls_errors
}

/// This section is reported only if it has a problem.
#[derive(Debug, Serialize)]
pub(super) struct TlsFiles {
    /// The problems found, each with its fix.
    pub(super) problems: Problems,
}

pub(super) fn evaluate(checks: &[MemberCheck]) -> Option<TlsFiles> {
    let mut problems = Problems::default();
    problems.add_each(checks.iter().flat_map(|check| {
        check.tls_errors.iter().map(|error| {
            let text = format!(
                "a TLS file cannot be loaded, so its previous contents are still in use: {}; correct the \
                 file, or let the member's user read it",
                quoted(error)
            );
            (check.name(), Code::Certificate, text)
        })
    }));
    (!problems.is_empty()).then_some(TlsFiles { problems })
}

pub(super) fn print_text(out: &mut dyn Write, section: &TlsFiles) -> io::Result<()> {
    section.problems.print_section(out, "TLS files of the members: unusable")
}
