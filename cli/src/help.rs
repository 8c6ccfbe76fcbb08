//! Builds the top-level help pages. `cli --help` describes the commands that a user needs first, and
//! `cli help all` describes every command. clap would list them in one block, so this module supplies
//! templates that group them.

use std::{ffi::OsString, fmt::Write as _};

use clap::Command;

/// A subject with its commands.
type Group = (&'static str, &'static [&'static str]);

const FIRST_GROUPS: [Group; 2] = [
    ("clusters", &["cluster", "health", "ping-mesh", "demo"]),
    ("applications", &["deploy", "ingress", "ps", "logs", "exec", "volume", "undeploy"]),
];

const OTHER_GROUPS: [Group; 9] = [
    ("services", &["run", "stop", "start", "restart", "port-forward"]),
    ("containers", &["containers", "flows", "reach", "service", "drain"]),
    ("Kubernetes", &["kube"]),
    ("the network", &["overlay", "network", "docker-opts"]),
    (
        "the store",
        &["member", "move-leader", "endpoint", "alarm", "defrag", "check", "backup", "store", "migrate"],
    ),
    ("v3 keys", &["kv", "lease", "lock", "elect", "compact"]),
    (
        "v2 keys",
        &["get", "set", "mk", "update", "rm", "ls", "mkdir", "setdir", "updatedir", "rmdir", "watch"],
    ),
    ("credentials", &["user", "role", "auth", "pki"]),
    ("the shell", &["completions"]),
];

/// Makes `root` print the page of `--help`.
pub(crate) fn brief(root: Command) -> Command {
    let name = root.get_name();
    let mut body = describe(&root, &FIRST_GROUPS);

    body += &heading(&root, &format!("More commands, which `{name} help all` describes"));
    for (subject, commands) in OTHER_GROUPS {
        // Writing to a string cannot fail.
        let _ = writeln!(body, "  for {:<12} {}", format!("{subject}:"), commands.join(", "));
    }

    let ending = format!(
        "`{name} COMMAND --help` explains a command, and `{name} help application` prints a tutorial."
    );
    with_page(root, &body, &ending)
}

/// Makes `root` print the page of `help all`.
pub(crate) fn complete(root: Command) -> Command {
    let name = root.get_name();
    let mut body = describe(&root, &FIRST_GROUPS) + &describe(&root, &OTHER_GROUPS);

    body += &heading(&root, &format!("Pages of the manual ({name} help TOPIC)"));
    let _ = writeln!(body, "  {}", crate::manual::topics());

    let ending = format!(
        "`weft` and `cli` are two names for this program.\n\
         Options can come before or after the command. `{name} COMMAND --help` explains a command, and\n\
         `{name} get --help` lists the store connection options (--endpoints, --ca-file, --output, ...)."
    );
    with_page(root, &body, &ending)
}

/// Returns advice for a command that other tools have, and that has a different name here.
pub(crate) fn suggestion(name: &str, argv: &[OsString]) -> Option<String> {
    let words: Vec<&str> = argv.iter().skip(1).filter_map(|word| word.to_str()).collect();
    Some(match words[..] {
        ["status" | "info" | "nodes", ..] | ["cluster", "status" | "health", ..] => {
            format!(
                "`{name} health` shows the state of the cluster, and `{name} ps` that of its applications"
            )
        }
        ["up", ..] => {
            format!("`{name} cluster up` creates a cluster, and `{name} deploy` starts an application")
        }
        ["down", ..] => {
            format!("`{name} undeploy` stops an application, and `{name} cluster down` removes the cluster")
        }
        ["context" | "use", ..] => {
            format!("`{name} cluster list` shows your clusters, and `{name} cluster use` selects one")
        }
        _ => return None,
    })
}

fn heading(root: &Command, text: &str) -> String {
    let style = root.get_styles().get_header();
    format!("\n{style}{text}:{style:#}\n")
}

/// Lists commands with their descriptions. `packaging/documents` finds them below headings that begin with
/// "Commands".
fn describe(root: &Command, groups: &[Group]) -> String {
    let literal = root.get_styles().get_literal();
    let mut text = String::new();
    for (subject, names) in groups {
        text += &heading(root, &format!("Commands for {subject}"));
        for command in names.iter().filter_map(|name| root.find_subcommand(name)) {
            let about = command.get_about().map_or_default(ToString::to_string);
            let _ = write!(text, "  {literal}{:<12}{literal:#}  {about}", command.get_name());
            for alias in command.get_visible_aliases() {
                let _ = write!(text, " [alias: {alias}]");
            }
            text.push('\n');
        }
    }
    text
}

fn with_page(root: Command, body: &str, ending: &str) -> Command {
    let name = root.get_name();
    let after_options = format!(
        "{ending}\n\nExamples:\n  \
         {name} cluster up root@192.168.31.63 root@192.168.31.65 root@192.168.31.66\n  \
         {name} deploy shop --host web1\n  \
         {name} health"
    );

    let options = heading(&root, "Options");
    let template = format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n{body}{options}{{options}}{{after-help}}"
    );
    root.help_template(template).after_help(after_options)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::args::Cli;

    #[test]
    fn every_visible_command_is_in_one_group() {
        let root = Cli::command();
        let visible = root.get_subcommands().filter(|command| !command.is_hide_set());
        let mut visible: Vec<&str> = visible.map(Command::get_name).collect();
        let mut listed: Vec<&str> =
            FIRST_GROUPS.iter().chain(&OTHER_GROUPS).flat_map(|(_, names)| *names).copied().collect();
        visible.sort_unstable();
        listed.sort_unstable();
        assert_eq!(listed, visible, "add a new command to a group, or hide it");
    }

    #[test]
    fn both_pages_begin_with_the_cluster_and_fit_100_columns() {
        for build in [brief, complete] {
            let page = build(Cli::command()).render_help().to_string();
            let commands = page.lines().filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
            assert_eq!(commands.take(3).collect::<Vec<_>>(), ["cluster", "health", "ping-mesh"]);
            assert!(page.lines().all(|line| line.len() <= 100), "{page}");
            assert!(page.contains("--version"), "{page}");
            assert!(!page.contains("give-keys"), "{page}");
        }
    }
}
