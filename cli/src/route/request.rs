//! Classifies a command line: whether it operates a cluster, and whether it can run on one of the cluster's
//! hosts. This module performs no I/O.

use clap::ArgMatches;
use cli_common::hosts::locate::Scope;

/// Weft's commands for a running cluster. Like those below, they read neither files nor standard input,
/// and end by themselves or when their output is closed.
const CLUSTER_COMMANDS: [&str; 9] =
    ["health", "ping-mesh", "flows", "containers", "reach", "service", "drain", "overlay", "store"];
/// etcdctl's commands that maintain a store. They keep their default endpoint, whichever cluster is selected.
const ETCDCTL_COMMANDS: [&str; 8] =
    ["cluster-health", "member", "endpoint", "alarm", "defrag", "move-leader", "compact", "compaction"];

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Request {
    pub(super) scope: Scope,
    /// Whether an option names a user, or any of the TLS files.
    pub(super) has_credentials: bool,
    /// Whether options name both the CA and a certificate.
    pub(super) has_files: bool,
    /// Whether the command judges every member by connecting to it.
    pub(super) needs_all_members: bool,
}

impl Request {
    /// Returns `None` if the command must run locally, as it is. `command` is its name as it was typed.
    pub(super) fn new(command: &str, mut matches: &ArgMatches) -> Option<Self> {
        let scope = if CLUSTER_COMMANDS.contains(&command) {
            Scope::Everywhere
        } else if ETCDCTL_COMMANDS.contains(&command) {
            Scope::WorkingDir
        } else {
            return None;
        };

        // The connection options are global, so the innermost subcommand has all of them.
        while let Some((name, inner)) = matches.subcommand() {
            // `cli overlay datapath` and `cli store dump` inspect the machine on which they are typed.
            if name == "datapath" || name == "dump" {
                return None;
            }
            matches = inner;
        }

        let has_any = |options: &[&str]| matches.ids().any(|id| options.contains(&id.as_str()));
        if has_any(&["endpoints", "discovery_srv", "kubernetes"]) {
            return None;
        }

        let has_ca = has_any(&["ca_file", "cacert"]);
        let has_certificate = has_any(&["cert_file", "cert"]);
        Some(Self {
            scope,
            has_credentials: has_ca
                || has_certificate
                || has_any(&["key_file", "username", "user", "auth_jwt_token"]),
            has_files: has_ca && has_certificate,
            needs_all_members: ["health", "cluster-health", "store"].contains(&command),
        })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::args::Cli;

    fn classify(line: &str) -> Option<Request> {
        let matches = Cli::command().no_binary_name(true).try_get_matches_from(line.split(' ')).unwrap();
        Request::new(line.split(' ').next().unwrap(), &matches)
    }

    #[test]
    fn only_commands_for_a_cluster_use_the_selected_one() {
        for (line, scope) in [
            ("health --strict", Some(Scope::Everywhere)),
            ("service add shop", Some(Scope::Everywhere)),
            ("overlay config", Some(Scope::Everywhere)),
            ("cluster-health", Some(Scope::WorkingDir)),
            ("alarm disarm", Some(Scope::WorkingDir)),
            ("health --kube", None),
            ("ping-mesh --context production", None),
            ("service --endpoints http://a:1 list", None),
            ("endpoint status --endpoints a:1", None),
            ("overlay datapath", None),
            ("store clients --watch", Some(Scope::Everywhere)),
            ("store usage /registry/", Some(Scope::Everywhere)),
            ("store dump dir", None),
            ("kv get a", None),
            ("backup save file", None),
        ] {
            assert_eq!(classify(line).map(|request| request.scope), scope, "{line}");
        }
    }

    #[test]
    fn credentials_of_both_apis_are_recognized() {
        for command in ["service list", "alarm list"] {
            assert!(!classify(command).unwrap().has_credentials, "{command}");
            for option in ["--ca-file", "--cert-file", "--key-file", "--user"] {
                let request = classify(&format!("{command} {option} x")).unwrap();
                assert!(request.has_credentials, "{command} {option}");
                assert!(!request.has_files, "{command} {option}");
            }
            assert!(
                classify(&format!("{command} --ca-file x --cert-file y")).unwrap().has_files,
                "{command}"
            );
        }
    }
}
