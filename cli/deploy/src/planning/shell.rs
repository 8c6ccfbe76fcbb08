//! Writes the commands that a refusal asks the operator to run.

use cli_common::output::shell_word;
use cli_protocol::projects::Container;

use super::HostState;

/// Formats commands as a block between two sentences of a refusal.
pub(super) fn script(steps: &[String]) -> String {
    format!("\n      set -o pipefail\n      {}\n    ", steps.join(" &&\n      "))
}

pub(super) fn stop<'a>(host: &HostState, containers: impl Iterator<Item = &'a Container>) -> Vec<String> {
    let names: Vec<&str> = containers.map(|container| container.name.as_str()).collect();
    if names.is_empty() {
        return Vec::new();
    }

    // Without the first command, a reboot would start the old container again.
    vec![
        remote(host, ["docker", "update", "--restart=no"].into_iter().chain(names.clone())),
        remote(host, ["docker", "stop"].into_iter().chain(names)),
    ]
}

/// Formats a command that the operator can paste in order to run `words` as root on a host.
pub(super) fn remote<'a>(host: &HostState, words: impl IntoIterator<Item = &'a str>) -> String {
    let mut line = format!("ssh {}", shell_word(&host.ssh));
    if host.uses_sudo {
        line += " sudo";
    }

    // Both the local and the remote shell remove one level of quotes.
    for word in words {
        line += " ";
        line += &shell_word(&shell_word(word));
    }
    line
}
