//! `cli exec`: runs a command in a replica, with this process's input and output.

use std::{
    io::{self, IsTerminal as _},
    process::ExitCode,
};

use anyhow::{Result, bail};
use cli_common::{output::print_stderr, section::english_list};
use cli_ssh::ssh::Ssh;

use super::replicas;
use crate::{args::ExecArgs, cluster::Cluster};

pub(super) async fn run(ssh: &Ssh, args: &ExecArgs) -> Result<ExitCode> {
    let name = &args.name;
    let cluster = Cluster::connect(ssh, &args.cluster, None, &[]).await?;
    let wanted_host = args.host.as_deref().map(|host| cluster.resolve(host)).transpose()?;
    let mut found = replicas::find(&cluster, Some(name)).await;

    let services: std::collections::BTreeSet<String> = found
        .replicas
        .iter()
        .map(|(_, container)| format!("{}.{}", container.service, container.project))
        .collect();
    if services.len() > 1 {
        bail!("{name} has several services: name one of {}", english_list(services));
    }

    found.replicas.retain(|(host, container)| {
        container.is_running() && wanted_host.as_ref().is_none_or(|wanted| wanted == host.name())
    });
    // A copy of a database beside the active instance has other data.
    let service = cluster
        .registry
        .iter()
        .find_map(|registry| registry.get(services.first()?.to_ascii_lowercase().as_str()));
    let active = service.and_then(|service| service.single.as_ref()?.active.as_ref());
    if let Some(active) = active.filter(|_| wanted_host.is_none()) {
        found.replicas.retain(|(host, _)| host.facts.hostname == active.hostname.as_str());
    }

    let Some((host, container)) = found.replicas.iter().min_by_key(|(_, container)| !container.is_ready())
    else {
        found.warn_of_down_hosts();
        if services.is_empty() {
            bail!(replicas::unknown(name));
        }
        bail!("no such replica of {name} is running: see `cli ps {name}`");
    };

    let has_terminal = io::stdin().is_terminal() && io::stdout().is_terminal();
    if has_terminal && found.replicas.len() > 1 {
        print_stderr(format_args!("using {} on {}", container.name, host.name()));
    }

    let mut words = Vec::new();
    if host.uses_sudo {
        words.push("sudo");
    }
    words.extend(["docker", "exec", "--interactive"]);
    if has_terminal {
        words.push("--tty");
    }
    words.extend(args.user.iter().flat_map(|user| ["--user", user]));
    words.extend(["--", &container.id]);
    words.extend(args.command.iter().map(String::as_str));

    let status = ssh.attach(&host.listed.ssh, &words, has_terminal).await?;
    Ok(status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(u8::MAX).into())
}
