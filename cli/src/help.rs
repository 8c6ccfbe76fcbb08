//! Builds the top-level `cli --help` page. clap would list all commands in one block, so this module supplies
//! a template that groups them by purpose.

use std::fmt::Write as _;

use clap::Command;

/// Each heading with its commands. `packaging/documents` finds the commands below headings that begin with "Commands".
const GROUPS: [(&str, &[&str]); 8] = [
    (
        "Commands to set up and check a cluster",
        &["cluster", "health", "ping-mesh", "containers", "reach", "service", "drain", "kube", "demo"],
    ),
    ("Commands for applications", &["deploy", "ps", "logs", "exec", "undeploy"]),
    ("Commands for v3 keys", &["kv", "lease", "lock", "elect", "compact"]),
    (
        "Commands for v2 keys",
        &["get", "set", "mk", "update", "rm", "ls", "mkdir", "setdir", "updatedir", "rmdir", "watch"],
    ),
    (
        "Commands to maintain the store",
        &["member", "move-leader", "endpoint", "alarm", "defrag", "check", "backup", "store", "migrate"],
    ),
    ("Commands for users and certificates", &["user", "role", "auth", "pki"]),
    ("Commands for the network", &["overlay", "network", "docker-opts"]),
    ("Commands for the shell", &["completions"]),
];

const AFTER_OPTIONS: &str = "\
Options can come before or after the command. `cli COMMAND --help` explains a command, and
`cli get --help` lists the store connection options (--endpoints, --ca-file, --output, ...).

Examples:
  cli cluster up root@192.168.31.63 root@192.168.31.65 root@192.168.31.66
  cli deploy shop --host web1
  cli health
  cli ping-mesh
  cli kv put /greeting hello
  cli --endpoints https://192.168.31.63:2379 --ca-file ca.pem member list
  cli demo";

/// Makes the help of `root` list its commands in groups.
pub(crate) fn grouped(root: Command) -> Command {
    let header = *root.get_styles().get_header();
    let literal = *root.get_styles().get_literal();
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    // Writing to a string cannot fail.
    for (heading, names) in GROUPS {
        let _ = writeln!(template, "\n{header}{heading}:{header:#}");
        for command in names.iter().filter_map(|name| root.find_subcommand(name)) {
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            let _ = write!(template, "  {literal}{:<11}{literal:#}  {about}", command.get_name());
            for alias in command.get_visible_aliases() {
                let _ = write!(template, " [alias: {alias}]");
            }
            template.push('\n');
        }
    }
    let _ = writeln!(
        template,
        "\n{header}Pages of the manual (cli help TOPIC):{header:#}\n  {}",
        crate::manual::topics()
    );
    let _ = write!(template, "\n{header}Options:{header:#}\n{{options}}{{after-help}}");
    root.help_template(template).after_help(AFTER_OPTIONS)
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
        let mut listed = GROUPS.map(|(_, names)| names).concat();
        visible.sort_unstable();
        listed.sort_unstable();
        assert_eq!(listed, visible, "add a new command to GROUPS, or hide it");
    }

    #[test]
    fn the_page_begins_with_the_cluster_and_fits_100_columns() {
        let page = grouped(Cli::command()).render_help().to_string();
        let commands = page.lines().filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
        assert_eq!(commands.take(3).collect::<Vec<_>>(), ["cluster", "health", "ping-mesh"]);
        assert!(page.lines().all(|line| line.len() <= 100), "{page}");
        assert!(page.contains("--version") && !page.contains("give-keys"), "{page}");
    }
}
