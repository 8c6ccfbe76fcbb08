//! Checks that `store --help` lists every flag, and that defaults derived from other settings match their
//! descriptions.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::collections::{BTreeMap, BTreeSet};

use super::{FLAGS, WITHOUT_EFFECT};
use crate::config::{Config, Invocation, Url};

#[test]
fn help_lists_every_flag_including_those_without_effect() {
    let help = crate::config::usage();
    let words: BTreeSet<&str> =
        help.split([' ', ',', '\n']).map(|word| word.trim_start_matches("--")).collect();
    let all = FLAGS.iter().map(|(name, ..)| *name).chain(WITHOUT_EFFECT.iter().map(|(name, _)| *name));
    let missing: Vec<&str> = all.filter(|name| !words.contains(name)).collect();
    assert!(missing.is_empty(), "store --help does not name {missing:?}");
}

#[test]
fn derived_defaults_match_the_help() {
    let args = ["--name=n1".to_owned(), "--initial-advertise-peer-urls=http://h:1".to_owned()];
    let Invocation::Run(config) = Config::read(&args, &BTreeMap::new()).unwrap() else { panic!("{args:?}") };
    assert_eq!(config.data_dir.to_str(), Some("n1.etcd"));
    assert_eq!(
        config.initial_cluster,
        BTreeMap::from([("n1".to_owned(), vec![Url::parse("http://h:1").unwrap()])])
    );
}
