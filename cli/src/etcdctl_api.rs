//! Chooses the API for a symlink named `etcdctl` if `ETCDCTL_API` is not set.
//!
//! etcd's own etcdctl defaults to v2 before release 3.4, and to v3 since then, and scripts rely on either. A
//! command line that only one API understands uses that API. For the others, the store's contents decide: see
//! [`v2::detect_api`]. If they point to neither API, the command uses v3, unless it has an option of
//! etcdctl's v2 mode. This module performs no I/O.

use std::ffi::OsString;

use clap::{ArgMatches, Command, CommandFactory as _, error::ErrorKind};
use cli_common::{
    command_line::{command_name, for_clap},
    connect::login::Api,
};
use cli_etcdctl::{v2, v3};

use crate::args::Cli;

/// The options that etcd's etcdctl has only in its v2 mode, although our v3 commands accept them as aliases.
const V2_LONG_OPTIONS: [&str; 7] =
    ["--ca-file", "--cert-file", "--key-file", "--username", "--output", "--timeout", "--total-timeout"];
const V2_SHORT_OPTIONS: [&str; 2] = ["-u", "-o"];

/// The variables of etcdctl's v2 mode, each with its counterpart in the v3 mode.
const V2_VARIABLES: [(&str, &str); 6] = [
    ("ETCDCTL_ENDPOINT", "ETCDCTL_ENDPOINTS"),
    ("ETCDCTL_PEERS", "ETCDCTL_ENDPOINTS"),
    ("ETCDCTL_CA_FILE", "ETCDCTL_CACERT"),
    ("ETCDCTL_CERT_FILE", "ETCDCTL_CERT"),
    ("ETCDCTL_KEY_FILE", "ETCDCTL_KEY"),
    ("ETCDCTL_USERNAME", "ETCDCTL_USER"),
];

/// How a command line is interpreted.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Choice {
    V2,
    V3,
    /// It is valid for both APIs, so the store's contents decide.
    Either {
        /// The API to use if the contents point to neither.
        default: Api,
    },
}

pub(crate) fn choose(argv: &[OsString], env: &dyn Fn(&str) -> Option<String>) -> Choice {
    let mut cli = Cli::command();
    let words = for_clap(argv, &cli);
    let name = command_name(&words).unwrap_or_default();
    let is_users_command = v2::is_users_command(name);
    let is_in_both_apis = is_users_command || ["get", "watch"].contains(&name);
    let default = if has_v2_option(&words) || has_v2_variable(env) { Api::V2 } else { Api::V3 };
    let as_v2 = if is_users_command {
        v2::UsersLine::command().try_get_matches_from(words)
    } else {
        cli.try_get_matches_from_mut(words)
    };

    match as_v2.map_err(|error| error.kind()) {
        Ok(_) if is_in_both_apis && is_valid_for_v3(argv) => Choice::Either { default },
        // The APIs share their members, so the store's contents cannot contradict an option of v2.
        Ok(matches) if default == Api::V3 && is_shared_member_command(&matches) && is_valid_for_v3(argv) => {
            Choice::Either { default }
        }
        Err(ErrorKind::InvalidSubcommand | ErrorKind::UnknownArgument) if is_for_v3(argv, &cli) => Choice::V3,
        // Any other error, such as an invalid value, is a mistake in a v2 command.
        _ => Choice::V2,
    }
}

/// Returns whether `words`, which [`for_clap`] has rewritten, contain an option of etcdctl's v2 mode.
fn has_v2_option(words: &[OsString]) -> bool {
    let mut before_separator = words.iter().filter_map(|word| word.to_str()).take_while(|word| *word != "--");
    before_separator.any(|word| {
        let name = word.split_once('=').map_or(word, |(name, _)| name);
        V2_LONG_OPTIONS.contains(&name) || V2_SHORT_OPTIONS.into_iter().any(|short| word.starts_with(short))
    })
}

/// Returns whether the environment is set up only for etcdctl's v2 mode. Some profiles serve both modes.
fn has_v2_variable(env: &dyn Fn(&str) -> Option<String>) -> bool {
    let is_set = |name: &str| env(name).is_some_and(|value| !value.is_empty());
    V2_VARIABLES.into_iter().any(|(v2_name, v3_name)| is_set(v2_name) && !is_set(v3_name))
}

/// Returns whether this is a `member` command with the same arguments in both APIs. The arguments of the
/// other `member` commands select the API: see [`v2::MemberArgs::is_v3`].
fn is_shared_member_command(matches: &ArgMatches) -> bool {
    let Some(("member", member)) = matches.subcommand() else { return false };
    matches!(member.subcommand_name(), Some("list" | "remove"))
}

/// Returns the v3 syntax without abbreviations. With them, a mistyped `user grant` of v2 would run as
/// `user grant-role`.
fn v3_syntax() -> Command {
    v3::Etcdctl::command().infer_subcommands(false)
}

fn is_valid_for_v3(argv: &[OsString]) -> bool {
    let v3_syntax = v3_syntax();
    let words = for_clap(argv, &v3_syntax);
    v3_syntax.try_get_matches_from(words).is_ok()
}

/// Returns whether the command line is valid for v3, or names a command that `cli` does not have but v3 does.
fn is_for_v3(argv: &[OsString], cli: &Command) -> bool {
    let syntax = v3_syntax();
    let words = for_clap(argv, &syntax);

    match syntax.try_get_matches_from(&words) {
        Ok(_) => true,
        Err(error) if error.kind() == ErrorKind::DisplayHelp => true,
        Err(_) => {
            let matches = v3_syntax().ignore_errors(true).try_get_matches_from(&words).ok();
            let name = matches.as_ref().and_then(ArgMatches::subcommand_name);
            name.is_some_and(|name| cli.find_subcommand(name).is_none())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn choose_for(line: &str) -> Choice {
        choose_with(line, &[])
    }

    /// Chooses the API in an environment in which only `variables` are set.
    fn choose_with(line: &str, variables: &[&str]) -> Choice {
        let argv: Vec<OsString> =
            ["etcdctl"].into_iter().chain(line.split_whitespace()).map(Into::into).collect();
        choose(&argv, &|name| variables.contains(&name).then(|| "value".to_owned()))
    }

    #[test]
    fn v2_commands_and_their_mistakes_keep_their_meaning() {
        for line in [
            "",
            "--help",
            "get --help",
            "get /a --quorum",
            "get /a -o yaml",
            "get /a --quorum --prefix",
            "watch /a --forever",
            "--ca-file=ca.pem --endpoints=https://a:1 cluster-health",
            "set /a 1 --lease=1",
            "--ca-file=ca.pem member list",
            "--no-sync member list",
            "-u root:x member remove 1",
            "member add n2 http://a:1",
            "member update 1 http://a:1",
            "user grant root admin",
            "role revoke admin /a",
            "no-such-command",
        ] {
            assert_eq!(choose_for(line), Choice::V2, "{line}");
        }
    }

    #[test]
    fn commands_and_flags_that_only_v3_has_select_it() {
        for line in [
            "put a 1",
            "--endpoints a:1 put a 1",
            "--endpoints a:1 put a 1 --no-such-flag",
            "put --help",
            "help put",
            "del a",
            "txn",
            "snapshot save a.db",
            "snapshot",
            "version",
            "get a --prefix",
            "get a b",
            "-w json get a",
            "watch a --rev 1",
            "--cacert ca.pem member list",
            "auth status",
            "--user root:x user grant-role a b",
        ] {
            assert_eq!(choose_for(line), Choice::V3, "{line}");
        }
    }

    #[test]
    fn commands_that_both_apis_have_are_left_to_the_store() {
        for line in [
            "get /a",
            "--endpoints http://a:1 get /a",
            "get -- --output",
            "watch /a",
            "user add root",
            "--user root:x auth enable",
            "member list",
            "--endpoints=http://a:1 member remove 1",
        ] {
            assert_eq!(choose_for(line), Choice::Either { default: Api::V3 }, "{line}");
        }
    }

    #[test]
    fn an_option_of_the_v2_mode_makes_v2_the_default() {
        for line in [
            "--ca-file=ca.pem --cert-file=a.pem --key-file=a-key.pem get /a",
            "-ca-file=ca.pem watch /a",
            "--endpoints http://a:1 get /a -o json",
            "-ojson get /a",
            "--total-timeout 5s user add root",
            "-u root:x auth enable",
        ] {
            assert_eq!(choose_for(line), Choice::Either { default: Api::V2 }, "{line}");
        }
    }

    #[test]
    fn a_variable_of_the_v2_mode_counts_only_without_its_v3_counterpart() {
        for (v2_name, v3_name) in V2_VARIABLES {
            assert_eq!(choose_with("get /a", &[v2_name]), Choice::Either { default: Api::V2 }, "{v2_name}");
            assert_eq!(choose_with("member list", &[v2_name]), Choice::V2, "{v2_name}");
            assert_eq!(choose_with("put a 1", &[v2_name]), Choice::V3, "{v2_name}");

            let with_both = choose_with("get /a", &[v2_name, v3_name]);
            assert_eq!(with_both, Choice::Either { default: Api::V3 }, "{v2_name}");
        }
    }
}
