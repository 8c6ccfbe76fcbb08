//! Tests what a new user sees first: the name `weft`, the help, and the advice for a guessed command.

use std::{os::unix::process::CommandExt as _, process::Command};

use weft_test_support::{command, programs};

#[test]
fn weft_is_a_name_for_cli_and_points_to_the_right_command() {
    for (line, code, expected) in [
        ("", 2, "Usage: weft <COMMAND>"),
        ("--version", 0, "the command line of Weft"),
        ("--help", 0, "`weft help all`"),
        ("help all", 0, "Transfer leadership"),
        ("completions zsh", 0, "#compdef weft"),
        ("status", 2, "`weft health` shows"),
        ("cluster status", 2, "`weft health` shows"),
    ] {
        let mut weft = Command::new(programs::ours("cli").unwrap());
        let out = command::run(weft.arg0("weft").args(line.split_whitespace())).unwrap();
        assert_eq!(out.code, Some(code), "{out}");
        assert!(out.to_string().contains(expected), "{out}");
    }
}
