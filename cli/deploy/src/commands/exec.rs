//! `cli exec`: runs a command in a replica, with this process's input and output.

use std::{
    env::{self, VarError},
    process::ExitCode,
};

use anyhow::{Result, bail};
use cli_common::output::{print_stderr, shell_word};
use cli_protocol::projects::{Secret, requests};
use cli_ssh::ssh::Ssh;

use super::replicas::{self, Chosen};
use crate::{
    args::{ExecArgs, ProcessArgs},
    cluster::{Cluster, Host},
};

pub(super) async fn run(ssh: &Ssh, args: &ExecArgs) -> Result<ExitCode> {
    let process = &args.process;
    let mut cluster = Cluster::connect_briefly(ssh, &process.cluster, &[]).await?;
    let chosen = match replicas::reach(ssh, &mut cluster, &args.name, process.host.as_deref()).await {
        Ok(chosen) => chosen,
        Err(error) => choose_one_off(&cluster, args).await.ok_or(error)?,
    };
    let Chosen { container, candidates, .. } = chosen;
    let host = cluster.host(&chosen.host)?;

    let mut words = vec!["docker", "exec", "--interactive"];
    if process.has_terminal() {
        words.push("--tty");
        if candidates > 1 {
            print_stderr(format_args!("using {} on {}", container.name, host.name()));
        }
    }
    attach(ssh, host, process, &words, &container.id, &args.command).await
}

/// Returns a one-off container of a service of which no replica runs, which Compose would use too.
async fn choose_one_off(cluster: &Cluster, args: &ExecArgs) -> Option<Chosen> {
    let name = replicas::resolve(cluster, &args.name).await.ok()?;
    let wanted = args.process.host.as_deref().map(|host| cluster.resolve(host)).transpose().ok()?;
    // A replica may run on a host that does not respond.
    if name.labels().count() == 1 || replicas::may_be_on_any(cluster, &name, cluster.down.keys()) {
        return None;
    }

    let found = replicas::find_one_offs(cluster, Some(&name)).await;
    let (host, container) = found.replicas.into_iter().find(|(host, container)| {
        container.is_running() && wanted.as_ref().is_none_or(|wanted| wanted == host.name())
    })?;
    let host = host.name().to_owned();
    print_stderr(format_args!(
        "no replica is running: using the one-off container {} on {host}",
        container.name
    ));
    Some(Chosen { name, host, container, candidates: 1 })
}

/// Returns the values of `--env`. A name without a value means the operator's variable, and not the host's.
fn variables(args: &ProcessArgs) -> Result<Vec<String>> {
    let mut variables = Vec::new();
    for entry in &args.env {
        if entry.contains('=') {
            variables.push(entry.clone());
            continue;
        }

        match env::var(entry) {
            Ok(value) => variables.push(format!("{entry}={value}")),
            Err(VarError::NotPresent) => {}
            Err(VarError::NotUnicode(_)) => {
                bail!(
                    "the value of {entry} is not UTF-8, so Docker would change it: encode it, as with base64"
                )
            }
        }
    }
    Ok(variables)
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
    let variables = variables(args)?;

    let mut words = program.to_vec();
    words.extend(args.user.iter().flat_map(|user| ["--user", user]));
    words.extend(args.workdir.iter().flat_map(|directory| ["--workdir", directory]));
    words.extend(variables.iter().flat_map(|variable| ["--env", variable]));
    words.extend(["--", target]);
    words.extend(command.iter().map(String::as_str));

    // sudo logs its command line, and the variables may be secrets.
    let script;
    if !variables.is_empty() {
        let quoted: Vec<_> = words.iter().map(|word| shell_word(word)).collect();
        script = host.request(requests::SaveScript(Secret(format!("exec {}", quoted.join(" "))))).await?;
        words = vec!["sh", &script];
    }
    if host.uses_sudo {
        words.insert(0, "sudo");
    }

    let status = ssh.attach(&host.listed.ssh, &words, args.has_terminal()).await?;
    Ok(status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(u8::MAX).into())
}
