//! Chooses the API for a symlink named `etcdctl` if `ETCDCTL_API` is not set.
//!
//! etcd's own etcdctl defaults to v2 before release 3.4, and to v3 since then, and scripts rely on either. A
//! command line that only one API understands uses that API. For the others, the store's contents decide: see
//! [`v2::detect_api`]. This module performs no I/O.

use std::ffi::OsString;

use clap::{Command, CommandFactory as _, error::ErrorKind};
use cli_common::command_line::{command_name, for_clap};
use cli_etcdctl::{v2, v3};

use crate::args::Cli;

/// How a command line is interpreted.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Choice {
    V2,
    V3,
    /// It is valid for both APIs, but would use different keys or users in each.
    Either,
}

pub(crate) fn choose(argv: &[OsString]) -> Choice {
    let mut cli = Cli::command();
    let words = for_clap(argv, &cli);
    let name = command_name(&words).unwrap_or_default();
    let is_users_command = v2::is_users_command(name);
    // Both APIs also have `member`, but they share their members.
    let is_in_both_apis = is_users_command || ["get", "watch"].contains(&name);
    let as_v2 = if is_users_command {
        v2::UsersLine::command().try_get_matches_from(words)
    } else {
        cli.try_get_matches_from_mut(words)
    };

    match as_v2.map_err(|error| error.kind()) {
        Ok(_) if is_in_both_apis && is_valid_for_v3(argv) => Choice::Either,
        Err(ErrorKind::InvalidSubcommand | ErrorKind::UnknownArgument) if is_for_v3(argv, &cli) => Choice::V3,
        // Any other error, such as an invalid value, is a mistake in a v2 command.
        _ => Choice::V2,
    }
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
            let name = matches.as_ref().and_then(clap::ArgMatches::subcommand_name);
            name.is_some_and(|name| cli.find_subcommand(name).is_none())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn choose_for(line: &str) -> Choice {
        let argv: Vec<OsString> =
            ["etcdctl"].into_iter().chain(line.split_whitespace()).map(Into::into).collect();
        choose(&argv)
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
            "member list",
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
        for line in
            ["get /a", "--endpoints http://a:1 get /a -o json", "watch /a", "user add root", "auth enable"]
        {
            assert_eq!(choose_for(line), Choice::Either, "{line}");
        }
    }
}
