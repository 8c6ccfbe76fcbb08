//! Looks at Docker's network `weft`, makes it, replaces it and removes it, by the program `docker`.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};

use super::{
    NAME,
    docker_network::{DesiredNetwork, MEMBER_FORMAT, Member, Network},
    settings::Layout,
};
use crate::common::{
    output::{name, say, with_causes},
    replace::replace,
    run::stdout,
};

/// The containers that are taken out of the network while it is replaced. Whoever is interrupted meanwhile finds them here.
const MOVING: &str = "/var/lib/weft/network/moving.json";
/// dockerd answers when it has started all containers.
const LIMIT: Duration = Duration::from_secs(120);

/// The directory in /proc of the dockerd that runs in the host's own network, unlike one in a container or of a user. Asking its socket
/// would start one that has been stopped.
pub(crate) fn process() -> Option<PathBuf> {
    let network = fs::read_link("/proc/self/ns/net").ok()?;
    let mut processes = fs::read_dir("/proc").ok()?.flatten().map(|entry| entry.path());
    processes.find(|process| {
        is_dockerd(process) && fs::read_link(process.join("ns/net")).is_ok_and(|its| its == network)
    })
}

pub(super) fn is_dockerd(process: &Path) -> bool {
    fs::read_to_string(process.join("comm")).is_ok_and(|name| name == "dockerd\n")
}

async fn docker(arguments: &[impl AsRef<str>]) -> Result<String> {
    let command: Vec<&str> = ["docker"].into_iter().chain(arguments.iter().map(AsRef::as_ref)).collect();
    stdout(&command, LIMIT).await.with_context(|| command[..command.len().min(3)].join(" "))
}

/// The network of this name, with its ID.
async fn network(name: &str) -> Result<Option<(String, Network)>> {
    let all = docker(&["network", "ls", "--no-trunc", "--format={{.ID}} {{.Name}}"]).await?;
    let Some((id, _)) = all.lines().filter_map(|line| line.split_once(' ')).find(|(_, its)| *its == name)
    else {
        return Ok(None);
    };
    let printed = docker(&["network", "inspect", "--format={{json .}}", id]).await?;
    Ok(Some((id.to_owned(), serde_json::from_str(&printed).context("docker network inspect")?)))
}

/// What is wanted, and what there is.
async fn compare(layout: &Layout) -> Result<(DesiredNetwork, Option<(String, Network)>)> {
    let (_, default) =
        network("bridge").await?.context("Docker has no default network: remove its setting \"bridge\"")?;
    let found = network(NAME).await?;
    ensure!(
        found.as_ref().is_none_or(|(_, found)| found.is_ours()),
        "somebody else has made a network {NAME}, which is outside the overlay: remove it with `docker network rm {NAME}`"
    );
    Ok((DesiredNetwork::new(layout, &default)?, found))
}

/// The network, if it is as it should be.
pub(super) async fn check(layout: &Layout) -> Result<DesiredNetwork> {
    ensure!(process().is_some(), "it does not run: see `systemctl status docker`");
    match compare(layout).await? {
        (wanted, Some((_, found))) if wanted.is(&found) => {
            ensure!(
                wanted.mtu <= layout.mtu,
                "it has an MTU of {} and the overlay has {}: restart Docker, without an \"mtu\" of its own",
                wanted.mtu,
                layout.mtu
            );
            Ok(wanted)
        }
        (_, Some(_)) => bail!("the network {NAME} is out of date: see `systemctl status weft-network`"),
        (_, None) => bail!("there is no network {NAME}: see `systemctl status weft-network`"),
    }
}

async fn members() -> Result<Vec<Member>> {
    let filter = format!("--filter=network={NAME}");
    let mut members = Vec::new();
    for id in docker(&["ps", "--all", "--quiet", filter.as_str()]).await?.split_whitespace() {
        // It may be gone by now.
        let printed = docker(&["container", "inspect", MEMBER_FORMAT, id]).await.unwrap_or_default();
        members.extend(serde_json::from_str::<Member>(&printed).ok());
    }
    Ok(members)
}

async fn disconnect(member: &Member) -> Result<()> {
    docker(&["network", "disconnect", "--force", NAME, member.id.as_str()]).await.map(drop)
}

/// Makes the network, or replaces it and takes its containers along. Stopped ones, too: Docker knows their network by its ID.
pub(super) async fn apply(layout: &Layout) -> Result<()> {
    let (wanted, found) = compare(layout).await?;
    let saved = fs::read(MOVING).ok().and_then(|json| serde_json::from_slice::<Vec<Member>>(&json).ok());
    let mut moving = saved.unwrap_or_default();
    let right = found.as_ref().filter(|(_, found)| wanted.is(found)).map(|(id, _)| id.as_str());
    let mut leaving = members().await?;
    leaving.retain(|member| right.is_none_or(|id| member.is_left_behind(id)));
    if !leaving.is_empty() {
        moving.retain(|earlier| !leaving.iter().any(|member| member.id == earlier.id));
        moving.extend(leaving.iter().cloned());
        fs::create_dir_all(Path::new(MOVING).with_file_name(""))?;
        replace(Path::new(MOVING), &serde_json::to_string(&moving)?).context(MOVING)?;
    }
    if right.is_none() {
        if found.is_some() {
            for member in leaving.drain(..) {
                // If it is still there, the next command says so.
                let _ = disconnect(&member).await;
            }
            docker(&["network", "rm", NAME]).await?;
        }
        docker(&wanted.create()).await?;
        let subnets: Vec<String> = wanted.slices.iter().map(|slice| slice.subnet.to_string()).collect();
        say(format_args!(
            "Docker: made the network {NAME} with {}, MTU {}",
            subnets.join(" and "),
            wanted.mtu
        ));
    }
    for member in &leaving {
        let _ = disconnect(member).await;
    }
    for member in &moving {
        let container = name(member.name.trim_start_matches('/'));
        match docker(&member.connect(&wanted)).await {
            Ok(_) => say(format_args!("Docker: moved {container} to the new network {NAME}")),
            Err(error) if process().is_none() => return Err(error),
            Err(error) => say(format_args!(
                "Docker: {container} was not moved to the new network {NAME}, so recreate it: {}",
                with_causes(&error)
            )),
        }
    }
    if !moving.is_empty() {
        fs::remove_file(MOVING).context(MOVING)?;
    }
    Ok(())
}

/// Removes the network, if it is ours. Its containers stay, without it.
pub(super) async fn remove() -> Result<()> {
    if network(NAME).await?.is_some_and(|(_, found)| found.is_ours()) {
        for member in members().await? {
            let _ = disconnect(&member).await;
        }
        docker(&["network", "rm", NAME]).await?;
    }
    Ok(())
}
