//! Gives Docker the host's subnet, and its own network back.

use std::{collections::BTreeMap, fmt::Write as _, time::Duration};

use anyhow::{Context as _, Result};

use super::{
    checks::{Seen, is_usual},
    connection::Connection,
    files,
    screen::Screen,
    wire::Docker,
};

pub(super) const DROP_IN: &str = "/etc/systemd/system/docker.service.d/weft.conf";
/// What a restart may take.
const LIMIT: Duration = Duration::from_secs(120);

/// What is left to do for Docker on one host. The default is nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Work {
    /// Its unit is to get the host's subnet.
    pub(super) configure: bool,
    /// It runs and has to be restarted for that.
    pub(super) restart: bool,
    /// The containers that this stops, and whether they come back.
    containers: Vec<(String, bool)>,
}

impl Work {
    pub(super) fn new(seen: &Seen) -> Self {
        let file = |path: &str| seen.facts.weft.files.get(path).map_or("", String::as_str);
        let docker = seen.facts.docker.as_ref().filter(|docker| is_usual(docker));
        let subnet = files::variable(file(files::SUBNET_ENV), "FLANNEL_SUBNET")
            .and_then(|subnet| subnet.split('/').next());
        let has_subnet =
            docker.is_none_or(|docker| docker.bridge.map(|ip| ip.to_string()).as_deref() == subnet);
        let is_running = docker.is_some_and(|docker| docker.is_running);
        // One that waited for the subnet of then is started when that is put aside.
        let restart = is_running && !has_subnet || docker.is_some() && seen.is_former;
        let is_special = seen.facts.docker.is_some() && docker.is_none();
        Self {
            configure: !is_special && file(DROP_IN).is_empty(),
            restart,
            containers: docker
                .filter(|_| restart)
                .map(|docker| docker.containers.clone())
                .unwrap_or_default(),
        }
    }

    pub(super) fn stops_containers(&self) -> bool {
        !self.containers.is_empty()
    }

    /// Its lines in the plan, if it has any.
    pub(super) fn in_words(&self, host: &str) -> String {
        if self.restart {
            format!("  {host}: restart Docker{}\n", stopped(&self.containers))
        } else {
            String::new()
        }
    }

    /// Does the work, if there is any, and tells it. The host must have its subnet.
    pub(super) async fn apply(&self, host: &str, to: &mut Connection, screen: &Screen) -> Result<()> {
        if self.configure || self.restart {
            link(to).await.with_context(|| format!("{host}: Docker"))?;
        }
        if self.restart {
            screen.wait(&format!("{host}: restarting Docker"));
            let script =
                format!("systemctl try-restart docker || {{ {}; exit 1; }}", files::last_words("docker"));
            to.shell(&script, LIMIT).await.with_context(|| format!("{host}: Docker"))?;
            screen.step(&format!("{host}: Docker uses the subnet"));
        }
        Ok(())
    }
}

/// Lets Docker's unit read the host's subnet from its next start on.
pub(super) async fn link(to: &mut Connection) -> Result<()> {
    let script = format!(
        "mkdir -p /etc/systemd/system/docker.service.d && ln -sf {} {DROP_IN} && systemctl daemon-reload",
        files::DOCKER_CONF
    );
    to.shell(&script, LIMIT).await.map(drop)
}

/// Gives Docker its own network back.
pub(super) async fn release(to: &mut Connection) -> Result<()> {
    const SCRIPT: &str = "set -e
    if [ -e /etc/systemd/system/docker.service.d/weft.conf ]; then
        # It may not be installed yet, or wait for a subnet.
        docker=$(systemctl is-active docker || true)
        networks=unknown
        [ $docker != active ] || networks=$(docker network ls --quiet --filter type=custom 2>&1 || true)
        systemctl stop docker 2>/dev/null || true
        ip link delete docker0 2>/dev/null || true
        # Docker gives docker0 the address that it finds here. Networks that somebody has made are here as well.
        [ -n \"$networks\" ] || rm -f /var/lib/docker/network/files/local-kv.db
        rm /etc/systemd/system/docker.service.d/weft.conf
        systemctl daemon-reload
        case $docker in active | activating) systemctl start docker ;; esac
    fi";
    to.shell(SCRIPT, LIMIT).await.map(drop)
}

/// The same as a line of the plan.
pub(super) fn release_in_words(host: &str, docker: &Docker) -> String {
    format!("  {host}: restart Docker with its own network{}\n", stopped(&docker.containers))
}

/// What a restart of Docker does to these containers.
fn stopped(containers: &[(String, bool)]) -> String {
    if containers.is_empty() {
        return String::new();
    }
    let mut by_fate: BTreeMap<bool, Vec<&str>> = BTreeMap::new();
    for (name, comes_back) in containers {
        by_fate.entry(*comes_back).or_default().push(name);
    }
    let mut text = match containers.len() {
        1 => ", which stops a container".to_owned(),
        count => format!(", which stops {count} containers"),
    };
    if let Some(names) = by_fate.get(&true) {
        let _ = write!(text, ". These come back with new addresses: {}", names.join(", "));
    }
    if let Some(names) = by_fate.get(&false) {
        let _ = write!(text, ". Without a restart policy, these stay down: {}", names.join(", "));
    }
    text
}
