//! Connects to the agent of this host alone, without SSH, for a command that a timer runs.

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs,
    net::Ipv4Addr,
    process::Stdio,
};

use anyhow::{Context as _, Result, bail};
use cli_common::hosts::{self, Fingerprints, locate::Inventory};
use cli_protocol::{
    cluster::files::SAVED_SERVICES,
    projects::{AGENT, requests},
};
use cli_ssh::{connection::Connection, ssh::Login};
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    process::Command,
    sync::Mutex,
};

use super::{Cluster, Host};

impl Cluster {
    /// Returns a cluster that has only this host, which the real one calls `name`. While the store does not
    /// respond, its registry is the copy that overlayd has saved.
    pub(crate) async fn of_this_host(name: &str) -> Result<Self> {
        let mut connection = start_agent().await.context("cannot start the agent")?;
        let facts = connection.request(requests::Describe).await?;
        if let Some(Err(why)) = &facts.docker {
            bail!("Docker does not respond: {why}");
        }

        // A worker host may read the store too.
        let listed = hosts::Host { is_store: true, ..hosts::Host::new(name, Ipv4Addr::LOCALHOST) };
        let login =
            Login { connection, uses_sudo: false, time_to_root: <_>::default(), client_address: None };
        let saved = fs::read(SAVED_SERVICES).ok().and_then(|json| serde_json::from_slice(&json).ok());
        Ok(Self {
            hosts: vec![Host { listed: listed.clone(), facts, uses_sudo: false, login: Mutex::new(login) }],
            down: BTreeMap::new(),
            postponed: BTreeSet::new(),
            skipped: Vec::new(),
            listed: vec![listed],
            registry: Err("it has not been read".to_owned()),
            saved_registry: Some(saved.unwrap_or_default()),
            inventory: Inventory::explicit(hosts::FILE),
            fingerprints: Fingerprints::default(),
        })
    }
}

/// The agent is not killed with this process, because it must start the containers that it has stopped.
async fn start_agent() -> Result<Connection> {
    let mut command = Command::new(env::current_exe()?);
    let mut agent = command.args(["host", AGENT]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    let (input, output) = agent.stdin.take().zip(agent.stdout.take()).context("it has no pipes")?;

    let (mut output, mut greeting) = (BufReader::new(output), String::new());
    output.read_line(&mut greeting).await?;
    Ok(Connection::from_ssh(agent, input, output))
}
