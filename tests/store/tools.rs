//! `etcdctl` and `cli` as these tests call them: they wait for a store that stalls.

use std::process::Command;

use anyhow::Result;
use weft_tests::cluster::Member;
use weft_tests::command::{self, Output};
use weft_tests::ns::Namespace;
use weft_tests::programs;
use weft_tests::wait::{PATIENT_CLI, patient_etcdctl};

/// `etcdctl` for the API `2` or `3`, in a namespace or in the test's own.
pub(crate) fn etcdctl_command(ns: Option<&Namespace>, api: &str) -> Result<Command> {
    let program = programs::tool("etcdctl")?;
    let mut command = match ns {
        Some(ns) => ns.command(program)?,
        None => Command::new(program),
    };
    command.env("ETCDCTL_API", api).args(patient_etcdctl(api));
    Ok(command)
}

/// What `etcdctl` prints for a command of the v3 API, which must succeed. The commands for files need no member.
pub(crate) fn etcdctl(member: Option<&Member<'_>>, args: &[&str]) -> Result<String> {
    let endpoint = member.map(|member| format!("--endpoints=http://{}", member.endpoint().address));
    Ok(command::run(etcdctl_command(None, "3")?.args(args).args(endpoint))?.ok()?.to_owned())
}

/// What a member has in its v3 keyspace: each key with its revisions, version, lease and value, and the store's revision.
pub(crate) fn v3(member: &Member<'_>) -> Result<Vec<String>> {
    let keys = etcdctl(Some(member), &["get", "", "--prefix", "-w", "fields"])?;
    let header = ["\"ClusterID\"", "\"MemberID\"", "\"RaftTerm\""];
    let lines = keys.lines().filter(|line| !header.iter().any(|name| line.starts_with(name)));
    Ok(lines.map(str::to_owned).collect())
}

/// Runs `cli`, which may fail.
pub(crate) fn run_cli(args: &[&str]) -> Result<Output> {
    let mut cli = Command::new(programs::ours("cli")?);
    cli.args(args);
    // The commands for files have no such options.
    if args.contains(&"--endpoints") {
        cli.args(PATIENT_CLI);
    }
    command::run(&mut cli)
}

/// What `cli` prints for a command that must succeed.
pub(crate) fn cli(args: &[&str]) -> Result<String> {
    Ok(run_cli(args)?.ok()?.to_owned())
}
