//! Backward-compatibility tests. They check that the flags, subcommands and problem codes of the previous
//! release still exist. If a test fails, restore the old name. A renamed one can keep it as a hidden alias.
//!
//! | list | contents | how to update it for a new release |
//! |---|---|---|
//! | `cli.txt` | the arguments of `cli` and of its symlinks | when the tests have passed, copy `target/tmp/released-cli.txt` over it |
//! | `daemons.txt` | the arguments of `store` and `overlayd` | add the new rows of their tables of flags |
//! | `problem-codes.txt` | the codes that `cli health`, `cli ping-mesh` and the metrics report | add the new codes |
//!
//! In the two lists of arguments, each paragraph lists commands, then a colon, and then the arguments that
//! all of those commands accept. `--flag=` denotes a flag with a value.
#![allow(clippy::unwrap_used, reason = "a test")]

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use overlay_api::config::UsageError;
use overlay_api::wire::problem::Code;
use weft_test_support::{command, programs::ours};

/// The flags, fixed values and subcommands that each command accepts.
type AcceptedArgs = BTreeMap<String, BTreeSet<String>>;

fn read_list(text: &str) -> AcceptedArgs {
    let mut list = AcceptedArgs::new();
    for paragraph in text.split("\n\n") {
        let (commands, args) = paragraph.split_once(':').unwrap();
        for command in commands.split(',') {
            let known = list.entry(command.trim().to_owned()).or_default();
            known.extend(args.split_whitespace().map(str::to_owned));
        }
    }
    list
}

/// Formats the list. Arguments that the same set of commands accepts share a paragraph, because the store
/// options would otherwise be repeated for every command.
fn write_list(list: &AcceptedArgs) -> String {
    let mut commands_of: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (command, args) in list {
        for word in args {
            commands_of.entry(word).or_default().push(command);
        }
    }
    let mut args_by_commands: BTreeMap<Vec<&str>, Vec<&str>> = BTreeMap::new();
    for (word, commands) in commands_of {
        args_by_commands.entry(commands).or_default().push(word);
    }
    let paragraphs = args_by_commands.iter().map(|(commands, args)| (commands.join(", "), args.join(" ")));
    paragraphs.map(|(commands, args)| commands + ":\n  " + &args + "\n").collect::<Vec<_>>().join("\n")
}

/// Adds the flags, fixed values and subcommands of a command in all spellings, and those of its subcommands.
fn collect(path: &str, command: &clap::Command, list: &mut AcceptedArgs) {
    let mut accepted = BTreeSet::new();
    for arg in command.get_arguments() {
        let longs = arg.get_long().into_iter().chain(arg.get_all_aliases().unwrap_or_default());
        let shorts = arg.get_short().into_iter().chain(arg.get_all_short_aliases().unwrap_or_default());
        let names = longs.map(|long| format!("--{long}")).chain(shorts.map(|short| format!("-{short}")));
        let values = arg.get_possible_values();
        let values = || values.iter().flat_map(clap::builder::PossibleValue::get_name_and_aliases);
        if arg.is_positional() {
            accepted.extend(values().map(str::to_owned));
        }
        for name in names {
            // A switch takes `=true` and `=false` too, so a flag whose value is optional is the same to a
            // user.
            if arg.get_num_args().unwrap().min_values() == 0 {
                accepted.insert(name);
            } else {
                accepted.extend(values().chain([""]).map(|value| format!("{name}={value}")));
            }
        }
    }
    for inner in command.get_subcommands() {
        for name in inner.get_all_aliases().chain([inner.get_name()]) {
            accepted.insert(name.to_owned());
            // clap repeats all commands below `help`.
            if name != "help" {
                collect(&format!("{path} {name}"), inner, list);
            }
        }
    }
    list.insert(path.to_owned(), accepted);
}

/// Inspects the clap definitions, because running `cli` for each of several thousand arguments would take
/// minutes.
#[test]
fn cli_has_every_released_subcommand_and_flag() {
    let mut offered = AcceptedArgs::new();
    for (name, mut command) in cli::definitions() {
        command.build();
        collect(name, &command, &mut offered);
    }
    let mut missing = read_list(include_str!("cli.txt"));
    for (command, args) in &mut missing {
        args.retain(|word| !offered.get(command).is_some_and(|now| now.contains(word)));
    }
    assert!(
        missing.values().all(BTreeSet::is_empty),
        "released earlier but now missing:\n\n{}",
        write_list(&missing)
    );
    let for_next_release = Path::new(env!("CARGO_TARGET_TMPDIR")).join("released-cli.txt");
    // Ignore errors, because the user who runs the test may lack write permission.
    std::fs::write(for_next_release, write_list(&offered)).ok();
}

#[test]
fn binaries_work_under_all_released_names() {
    for (program, api, line, expected) in [
        ("cli", "", "cli --help", "ping-mesh"),
        ("cli", "", "cli env-file --help", "UTF-8"),
        ("cli", "", "cli give-keys --help", "private keys"),
        ("cli", "", "cli cni-list --help", "CNI configuration"),
        ("cli", "", "etcdctl --help", "mkdir"),
        ("cli", "", "etcdctl role grant --help", "--readwrite"),
        ("cli", "2", "cli role grant --help", "--readwrite"),
        ("cli", "3", "etcdctl put --help", "--lease"),
        ("cli", "", "etcdutl snapshot --help", "restore"),
        ("cli", "", "cfssl gencert -h", "--initca"),
        ("cli", "", "cfssljson -h", "--bare"),
        ("cli", "", "cfssl-certinfo -h", "--cert"),
        ("cli", "", "mk-docker-opts.sh -h", "docker-opts"),
        ("cli", "", "flannel", "supportedVersions"),
        ("cli", "", "weft", "supportedVersions"),
        ("store", "", "store -h", "--data-dir"),
        ("store", "", "store --help", "--data-dir"),
        ("overlayd", "", "overlayd -h", "--iface"),
        ("overlayd", "", "overlayd --help", "--iface"),
    ] {
        let mut argv = line.split(' ');
        let mut program = Command::new(ours(program).unwrap());
        program.arg0(argv.next().unwrap()).args(argv);
        let out = command::run(program.env_clear().env("ETCDCTL_API", api).env("CNI_COMMAND", "VERSION"));
        let out = out.unwrap();
        let has_answered = out.stdout.contains(expected) || out.stderr.contains(expected);
        assert!(out.code == Some(0) && has_answered, "`{line}` does not print {expected}: {out}");
    }
}

/// The daemons report the first unknown flag and exit without starting. If they report the unknown flag that
/// is appended last, they have accepted all flags before it. Each boolean flag is tested separately: if it
/// now required a value, it would consume `--first-unknown`.
#[test]
fn store_and_overlayd_take_every_released_subcommand_and_flag() {
    for (line, flags) in read_list(include_str!("daemons.txt")) {
        let (with_value, switches): (Vec<_>, Vec<_>) = flags.iter().partition(|flag| flag.ends_with('='));
        let all_with_value = with_value.iter().flat_map(|flag| [flag.trim_end_matches('='), "1"]).collect();
        for flags in switches.iter().map(|switch| vec![switch.as_str()]).chain([all_with_value]) {
            let mut argv = line.split(' ');
            let mut program = Command::new(ours(argv.next().unwrap()).unwrap());
            program.env_clear().args(argv).args(flags).args(["--first-unknown", "--second-unknown"]);
            let out = command::run(&mut program).unwrap();
            assert!(out.stderr.contains("-first-unknown"), "released earlier but now missing: {out}");
        }
    }
}

/// overlayd recognizes some flanneld flags only in order to reject them. No released flag may be among those.
#[test]
fn overlayd_refuses_no_released_flag() {
    for flag in &read_list(include_str!("daemons.txt"))["overlayd"] {
        let word = format!("{}=1", flag.trim_end_matches('='));
        let parsed = overlay_api::config::parse(&[word], &|_| None);
        assert!(
            !matches!(parsed, Err(UsageError::Refused { .. })),
            "released earlier but now rejected: {flag}"
        );
    }
}

/// A code is derived from the name of its variant, so renaming the variant would change it.
#[test]
fn every_released_problem_code_exists() {
    let codes: Vec<String> = Code::ALL.iter().map(Code::to_string).collect();
    for released in include_str!("problem-codes.txt").split_whitespace() {
        assert!(codes.iter().any(|code| code == released), "released earlier but now missing: {released}");
    }
}

/// These are also written back unchanged, so that no field is lost.
#[test]
fn roster_and_protections_of_release_0_4_0_load_completely() {
    let text = include_str!("../../../tests/formats/0.4.0/ingress/hosts.json");
    let roster = cli_common::hosts::Roster::parse(text).unwrap();
    assert_eq!(roster.to_json(), text.trim_end());

    let text = include_str!("../../../tests/formats/0.4.0/ingress/overlayd.protection.json");
    let record: overlay_api::protection::Record = serde_json::from_str(text).unwrap();
    assert_eq!(serde_json::to_string(&record).unwrap(), text);
}

#[test]
fn cluster_that_release_0_5_0_has_remembered_is_still_selected() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/formats/0.5.0");
    let known = cli_common::hosts::KnownClusters::new(Some(&directory));
    assert_eq!(known.selected().as_deref(), Some("web1"));

    let inventory = std::fs::read_to_string(known.inventory("web1").unwrap()).unwrap();
    assert_eq!(cli_common::hosts::parse(&inventory).unwrap().len(), 3);
}
