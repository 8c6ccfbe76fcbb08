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

/// Returns the commands that copy a volume or path to another host.
pub(super) fn copy(name: &str, source: &HostState, target: &HostState) -> Vec<String> {
    let mut steps = Vec::new();
    let is_volume = !name.starts_with('/');
    let path = |host: &HostState| {
        if is_volume { format!("{}/volumes/{name}/_data", host.data_root) } else { name.to_owned() }
    };
    let (from, to) = (path(source), path(target));
    let (from_dir, from_name) = from.rsplit_once('/').unwrap_or_default();
    let to_dir = to.rsplit_once('/').unwrap_or_default().0;

    if let Some(old) = source.links.get(name) {
        steps.push(remote(source, ["mkdir", "-p", from_dir]));
        steps.push(remote(source, ["ln", "-sT", old, name]));
    }
    steps.push(remote(
        target,
        if is_volume {
            ["docker", "volume", "create", name].to_vec()
        } else {
            ["mkdir", "-p", to_dir].to_vec()
        },
    ));
    if target.survey.data.contains(name) && !target.links.contains_key(name)
        || target.survey.parents.contains(name)
    {
        // Files of an outdated copy must not mix with the current ones.
        steps.push(remote(target, ["mv", "--backup=numbered", "-T", &to, &format!("{to}.old")]));
    }

    // The trailing dot makes tar follow the link to an adopted directory, and `-h` that to a file.
    let member = if is_volume || !source.survey.files.contains(name) {
        format!("{from_name}/.")
    } else {
        from_name.to_owned()
    };
    let create = if source.survey.files.contains(name) { "-chf" } else { "-cf" };
    let pack = remote(source, ["tar", "-C", from_dir, "--numeric-owner", create, "-", &member]);
    let unpack = remote(target, ["tar", "-C", to_dir, "--numeric-owner", "-xpf", "-"]);
    steps.push(format!("{pack} | {unpack}"));
    steps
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
