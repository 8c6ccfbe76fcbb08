//! `store cutover`: the steps with which `cli cluster adopt` converts the data of a stopped cluster, from
//! etcd to the store or back. Each step prints its result as JSON.

use std::collections::BTreeMap;
use std::fs;
use std::io::Write;
use std::path::Path;

use anyhow::{Context as _, Result, bail};
use serde_json::{Value, json};

use crate::config::{Config, Invocation};
use crate::data_dir::cutover;
use crate::etcd_files::etcd_dir;

const HELP: &str = "\
Convert the data of a stopped member from or to etcd's format, for `cli cluster adopt`

Usage:
  store cutover position DIR              Print the end of the Raft log
  store cutover is-unused DIR             Print whether the member has logged nothing yet
  store cutover tail DIR INDEX TAIL       Save the entries of etcd's log after INDEX as the file TAIL
  store cutover export DIR BACKUP         Save the member's data as a backup
  store cutover to-store BACKUP FLAGS     Create a member of the store from a backup
  store cutover to-store DIR TAIL FLAGS   Create one from etcd's directory and the newest entries
  store cutover to-etcd BACKUP FLAGS      Create a member of etcd from a backup of the store

FLAGS are the member flags of `store restore`. These steps may change with each release.
";

fn member(flags: &[String]) -> Result<Config> {
    let Invocation::Run(config) = Config::read(flags, &BTreeMap::new())? else { bail!("{HELP}") };
    Ok(*config)
}

pub(super) fn run(args: &[String], out: &mut impl Write) -> Result<()> {
    let (words, flags) = args.split_at(args.iter().take_while(|arg| !arg.starts_with('-')).count());
    let words: Vec<&str> = words.iter().map(String::as_str).collect();

    let result = match words[..] {
        [] => return Ok(write!(out, "{HELP}")?),
        ["position", dir] => json!(cutover::position(Path::new(dir))?),
        ["is-unused", dir] => json!(cutover::is_unused(Path::new(dir))?),
        ["tail", dir, index, file] => {
            let tail = etcd_dir::tail_after(Path::new(dir), index.parse().context("INDEX")?)?;
            if let Some(tail) = &tail {
                fs::write(file, tail).context(file.to_owned())?;
            }
            json!(tail.is_some())
        }
        ["export", dir, file] => {
            cutover::export(Path::new(dir), Path::new(file))?;
            Value::Null
        }
        ["to-store", file] => json!(cutover::to_store(&member(flags)?, Path::new(file), &[])?),
        ["to-store", dir, tail] => {
            let tail = fs::read(tail).context(tail.to_owned())?;
            json!(cutover::to_store(&member(flags)?, Path::new(dir), &tail)?)
        }
        ["to-etcd", file] => json!(cutover::to_etcd(&member(flags)?, Path::new(file))?),
        _ => bail!("these are not the arguments of a step: see `store cutover --help`"),
    };
    Ok(writeln!(out, "{result}")?)
}
