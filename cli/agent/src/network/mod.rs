//! `cli network`: manages the Docker and podman network named `weft`, through which Compose projects and
//! podman containers join the overlay.
//!
//! | module | purpose | free of I/O |
//! |---|---|---|
//! | [`settings`] | decides which slices of the host's subnet the runtimes get | yes |
//! | [`docker_network`] | computes the desired state of Docker's network | yes |
//! | [`docker_access`] | locks and reads Docker's network, and disconnects its containers | |
//! | [`docker`], [`podman`] | inspect, create and remove a runtime's network | |
//! | [`address_owners`] | chooses the fixed addresses of deployed containers | yes |
//! | [`fixed_addresses`] | assigns those addresses | |
//! | [`resolv_conf`] | writes the file that makes overlayd a container's only DNS server | |
//! | [`internal_marker`] | writes the file without which internal services do not start | |
//! | [`reconciler`] | reapplies the networks and those files after every change | |

mod address_owners;
pub(crate) mod docker;
mod docker_access;
pub(crate) mod docker_network;
pub(crate) mod fixed_addresses;
mod internal_marker;
pub(crate) mod podman;
mod reconciler;
mod resolv_conf;

use std::{
    fs,
    io::{self, Write},
    path::Path,
};

use anyhow::{Context as _, Result, bail, ensure};
use clap::Subcommand;
use cli_common::{
    exit::Exit,
    output::{TextOrJson, print_json, print_stderr, with_causes},
    runtime::with_runtime,
};
use cli_protocol::cluster::{
    settings,
    settings::{Layout, Settings},
};
use nix::unistd::geteuid;
use overlay::exports::host::{Backoff, Netlink};
use overlay_api::{
    containers::{INTERNAL_MARKER, RESOLV_CONF},
    runtimes::slices::Slice,
};
use overlay_types::Subnet;
use serde_json::json;

pub(crate) use self::reconciler::reconcile_while_enabled;
use crate::runtime_api::docker::SOCKET;

/// The network's name in Docker and podman.
pub(crate) const NAME: &str = overlay_api::containers::NETWORK;
/// The troubleshooting hint for errors about a missing or outdated network.
const STATUS_HINT: &str = "see `systemctl status weft-network weft-containers`";
const SUBNET_ENV: &str = "/run/flannel/subnet.env";
const DAEMON_JSON: &str = "/etc/docker/daemon.json";

/// Manage this host's `weft` network for Compose projects and podman containers
#[derive(Debug, Subcommand)]
pub enum NetworkCommand {
    /// Check the network, and show its automatic and fixed address ranges
    #[command(after_help = "\
Examples:
  cli network show

Exit codes: 0 the network is set up correctly; 1 it is not; 2 usage")]
    Show {
        /// Output format
        #[arg(short, long, value_enum, default_value = "text", value_name = "FORMAT")]
        output: TextOrJson,
    },
    /// Generate an override file that connects a Compose project to the overlay
    #[command(after_help = "\
Examples:
  cli network compose --isolate --write
  docker compose up -d --no-deps web

Without --write, it prints the file and changes nothing. It uses Compose if that is installed, and needs \
neither root nor a Docker daemon. The result is the same for all hosts. Run it again after you change the \
project.

Exit codes: 0 generated; 1 the project cannot be read, or cannot join; 2 usage")]
    Compose(cli_compose::ComposeArgs),
    /// Create the network, and recreate it whenever it is missing or outdated
    ///
    /// weft-network.service turns on the same behaviour.
    #[command(after_help = "Examples:\n  cli network keep")]
    Keep,
    /// Remove the network. Docker containers keep running; podman containers stop
    #[command(after_help = "Examples:\n  systemctl disable --now weft-network && cli network remove")]
    Remove,
    /// Print environment variables for Docker's systemd unit
    #[command(hide = true)]
    DockerEnv,
}

pub fn run(command: &NetworkCommand, out: &mut dyn Write) -> Result<Exit> {
    with_runtime(false, run_async(command, out))?
}

async fn run_async(command: &NetworkCommand, out: &mut dyn Write) -> Result<Exit> {
    let is_allowed = geteuid().is_root() || matches!(command, NetworkCommand::Compose(_));
    ensure!(is_allowed, "only root can access the container runtimes' networks: run it with sudo");
    match command {
        NetworkCommand::Show { output } => return show(&read_layout()?, *output, out).await,
        NetworkCommand::Compose(args) => cli_compose::run(args, out)?,
        NetworkCommand::Keep => reconciler::reconcile(&Netlink::open()?, Path::new(SOCKET), || true).await,
        NetworkCommand::Remove => remove(None).await?,
        NetworkCommand::DockerEnv => out.write_all(docker_variables()?.as_bytes())?,
    }
    Ok(Exit::Success)
}

/// Returns whether Docker assigns all addresses of this host's network `weft`.
pub(crate) fn has_wide_range() -> bool {
    let text = weft_common::text::read_lossy(settings::FILE).unwrap_or_default();
    Settings::parse(&text).is_ok_and(|settings| settings.has_wide_range)
}

fn read_layout() -> Result<Layout> {
    let text = match weft_common::text::read_lossy(settings::FILE) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            bail!(
                "this host has no network {NAME}, because there is no {}: run `cli cluster up`, or see `cli \
                 help compose`",
                settings::FILE
            )
        }
        read => read.context(settings::FILE)?,
    };
    Layout::new(Settings::parse(&text)?, &fs::read_to_string(SUBNET_ENV).unwrap_or_default())
}

/// Returns the variables for Docker's unit. They omit options that `daemon.json` has gained since the
/// settings were written, because dockerd does not start with a duplicate.
fn docker_variables() -> Result<String> {
    let mut layout = read_layout()?;
    let daemon_config = weft_common::text::read_lossy(DAEMON_JSON).unwrap_or_default();
    let daemon_config: serde_json::Value = serde_json::from_str(&daemon_config).unwrap_or_default();
    if layout.settings.dns.docker && daemon_config.get("dns").is_some() {
        print_stderr(format_args!(
            "{DAEMON_JSON} has \"dns\", so containers cannot resolve the names of containers on other hosts: \
             see `cli cluster check`"
        ));
        layout.settings.dns.docker = false;
    }
    Ok(layout.docker_variables())
}

/// A runtime's name, with its network's address ranges or the problem that was found.
type CheckResult = (&'static str, Result<Vec<Slice>>);

/// Checks the runtimes' networks. Skips Docker if it is stopped or not installed yet.
pub(crate) async fn check_running() -> Result<Vec<CheckResult>> {
    check(&read_layout()?, docker::dockerd_proc_dir().is_some()).await
}

async fn check(layout: &Layout, include_docker: bool) -> Result<Vec<CheckResult>> {
    let mut results = Vec::new();
    if layout.settings.network.docker && include_docker {
        results.push(("Docker", docker::check(layout).await.map(|desired| desired.slices)));
    }
    if layout.settings.network.podman {
        results.push(("podman", podman::check(layout, &Netlink::open()?).await.map(|()| layout.podman())));
    }
    results.extend(resolv_conf::check(layout.dns()).err().map(|error| ("names", Err(error))));
    Ok(results)
}

async fn show(layout: &Layout, format: TextOrJson, out: &mut dyn Write) -> Result<Exit> {
    let mut lines = Vec::new();
    let mut networks = Vec::new();
    let mut problems = Vec::new();
    for (runtime, result) in check(layout, true).await? {
        match result {
            Ok(slices) => {
                for slice in slices {
                    let subnet = slice.subnet;
                    let automatic = slice.automatic_range();
                    let fixed = slice.fixed_range();
                    networks.push(
                        json!({"runtime": runtime, "subnet": subnet, "automatic": automatic, "fixed": fixed}),
                    );
                    let [first, last] = automatic;
                    let [from, to] = fixed;
                    lines.push(format!(
                        "{runtime}: {NAME} has {subnet}: automatic addresses {first} to {last}, fixed ones \
                         {from} to {to}"
                    ));
                }
            }
            Err(error) => {
                lines.push(format!("{runtime}: {}", with_causes(&error)));
                problems.extend(lines.last().cloned());
            }
        }
    }
    match format {
        TextOrJson::Text => lines.iter().try_for_each(|line| writeln!(out, "{line}"))?,
        TextOrJson::Json => print_json(out, &json!({"networks": networks, "problems": problems}))?,
    }
    Ok(if problems.is_empty() { Exit::Success } else { Exit::Failure })
}

/// Writes the containers' `resolv.conf`, and reconciles Docker's `weft` network if the settings enable it.
pub(crate) async fn apply_to_docker() -> Result<()> {
    let layout = read_layout()?;
    resolv_conf::apply(layout.dns())?;
    internal_marker::create()?;
    if layout.settings.network.docker {
        docker::apply(&layout, Path::new(SOCKET), &mut Backoff::default()).await
    } else {
        Ok(())
    }
}

/// Removes the `weft` networks. The reconciler must be stopped first, or it recreates them. If a `spare`
/// subnet is given, Docker's containers move to a host-local network of the same name, and keep
/// the files that they mount.
pub(crate) async fn remove(spare: Option<Subnet>) -> Result<()> {
    if docker::dockerd_proc_dir().is_some() {
        docker::remove(spare).await.context("Docker")?;
    }
    podman::remove(&Netlink::open()?).await.context("podman")?;

    let mounted = docker::mounted_paths().await;
    let is_kept = |file: &str| spare.is_some() && mounted.contains(Path::new(file));
    if !is_kept(INTERNAL_MARKER) {
        internal_marker::remove()?;
    }
    if is_kept(RESOLV_CONF) { resolv_conf::use_docker_dns() } else { resolv_conf::remove() }
}
