//! `docs/reference/store.md` has every working flag, with the default that the table has. Those without effect stand in `--help` only.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::collections::{BTreeMap, BTreeSet};

use super::{FLAGS, FlagRow, Support, WITHOUT_EFFECT};
use crate::config::{Config, Invocation, Url};

const MANUAL: &str = include_str!("../../../docs/reference/store.md");

/// Defaults that are made of other settings. The table has none for them.
const MADE: [(&str, &str); 3] =
    [("data-dir", "`NAME.etcd`"), ("wal-dir", "`DATA_DIR/member/log`"), ("initial-cluster", "`NAME=URL`")];

/// The flags in the manual's tables, with their defaults. A row can have several flags: "| `--a`, `--b` | `1`, `2` | meaning |". If it has
/// fewer defaults, the last one is that of all remaining flags.
fn documented() -> Vec<(String, String)> {
    let mut documented = Vec::new();
    for row in MANUAL.lines().filter(|line| line.starts_with("| `--")) {
        let cells: Vec<&str> = row.trim_start_matches("| ").split(" | ").collect();
        let defaults: Vec<&str> = cells[1].split(", ").collect();
        for (at, flag) in cells[0].split(", ").enumerate() {
            let default = defaults[at.min(defaults.len() - 1)];
            documented.push((flag.to_owned(), default.to_owned()));
        }
    }
    documented
}

/// The flags that do something, with their defaults as the manual writes them.
fn wanted() -> BTreeSet<(String, String)> {
    let working =
        FLAGS.iter().filter(|(_, _, _, support, _)| matches!(support, Support::Full | Support::Unless(_)));
    let written = |&(name, _, default, _, _): &FlagRow| {
        let made = MADE.iter().find(|(made, _)| *made == name).map(|(_, shown)| (*shown).to_owned());
        let default = match default {
            "" => made.unwrap_or_else(|| "none".to_owned()),
            default => format!("`{default}`"),
        };
        (format!("`--{name}`"), default)
    };
    working.map(written).collect()
}

#[test]
fn the_manual_has_every_flag_with_its_default() {
    let (documented, wanted) = (documented(), wanted());
    let once: BTreeSet<(String, String)> = documented.iter().cloned().collect();
    let missing: Vec<_> = wanted.difference(&once).collect();
    let wrong: Vec<_> = once.difference(&wanted).collect();
    assert!(
        missing.is_empty() && wrong.is_empty(),
        "the tables in docs/reference/store.md differ from store/src/config/table.rs. Add {missing:?}, and remove {wrong:?}"
    );
    assert_eq!(documented.len(), once.len(), "docs/reference/store.md has a flag twice");
}

#[test]
fn the_help_names_every_flag_also_those_that_do_nothing() {
    let help = crate::config::usage();
    let words: BTreeSet<&str> =
        help.split([' ', ',', '\n']).map(|word| word.trim_start_matches("--")).collect();
    let all = FLAGS.iter().map(|(name, ..)| *name).chain(WITHOUT_EFFECT.iter().map(|(name, _)| *name));
    let missing: Vec<&str> = all.filter(|name| !words.contains(name)).collect();
    assert!(missing.is_empty(), "store --help does not name {missing:?}");
}

#[test]
fn defaults_are_made_of_other_settings_as_the_manual_says() {
    let args = ["--name=n1".to_owned(), "--initial-advertise-peer-urls=http://h:1".to_owned()];
    let Invocation::Run(config) = Config::read(&args, &BTreeMap::new()).unwrap() else { panic!("{args:?}") };
    assert_eq!(config.data_dir.to_str(), Some("n1.etcd"));
    assert_eq!(
        config.initial_cluster,
        BTreeMap::from([("n1".to_owned(), vec![Url::parse("http://h:1").unwrap()])])
    );
}
