//! `cli exec`: runs a command in a replica, with this process's input and output.

use std::{env, process::ExitCode};

use anyhow::{Result, bail};
use cli_common::output::{print_stderr, shell_word};
use cli_protocol::projects::{PROTOCOL, Secret, requests};
use cli_ssh::ssh::Ssh;

use super::replicas;
use crate::{
    args::{ExecArgs, ProcessArgs},
    cluster::{Cluster, Host},
};

pub(super) async fn run(ssh: &Ssh, args: &ExecArgs) -> Result<ExitCode> {
    let process = &args.process;
    let cluster = Cluster::connect(ssh, &process.cluster, None, &[]).await?;
    let name = replicas::resolve(&cluster, &args.name).await?;
    let (host, container, candidates) = replicas::choose(&cluster, &name, process.host.as_deref()).await?;

    let mut words = vec!["docker", "exec", "--interactive"];
    if process.has_terminal() {
        words.push("--tty");
        if candidates > 1 {
            print_stderr(format_args!("using {} on {}", container.name, host.name()));
        }
    }
    attach(ssh, host, process, &words, &container.id, &args.command).await
}

/// Runs `docker exec` or `compose run` as root on a host, with the options that both have.
pub(super) async fn attach(
    ssh: &Ssh,
    host: &Host,
    args: &ProcessArgs,
    program: &[&str],
    target: &str,
    command: &[String],
) -> Result<ExitCode> {
    // A name without a value means the operator's variable, and not the host's.
    let with_value = |entry: &String| {
        if entry.contains('=') {
            Some(entry.clone())
        } else {
            Some(format!("{entry}={}", env::var(entry).ok()?))
        }
    };
    let variables: Vec<String> = args.env.iter().filter_map(with_value).collect();

    let mut words = program.to_vec();
    words.extend(args.user.iter().flat_map(|user| ["--user", user]));
    words.extend(args.workdir.iter().flat_map(|directory| ["--workdir", directory]));
    words.extend(variables.iter().flat_map(|variable| ["--env", variable]));
    words.extend(["--", target]);
    words.extend(command.iter().map(String::as_str));

    // sudo logs its command line, and the variables may be secrets.
    let script;
    if !variables.is_empty() && host.facts.protocol >= PROTOCOL {
        let quoted: Vec<_> = words.iter().map(|word| shell_word(word)).collect();
        script = host.request(requests::SaveScript(Secret(format!("exec {}", quoted.join(" "))))).await?;
        words = vec!["sh", &script];
    } else if !variables.is_empty() && host.uses_sudo {
        bail!("sudo on {} would log the values of --env: run `cli cluster upgrade`", host.name());
    }
    if host.uses_sudo {
        words.insert(0, "sudo");
    }

    let status = ssh.attach(&host.listed.ssh, &words, args.has_terminal()).await?;
    Ok(status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(u8::MAX).into())
}
