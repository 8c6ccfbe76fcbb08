//! The reconciliation loop for the `weft` networks of Docker and podman, and for the containers'
//! `resolv.conf`. It polls cheap indicators, such as the settings and the bridges, and reapplies a network
//! when they change. `cli watch-containers` and `cli network keep` run it.

use std::{
    convert::Infallible,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::Result;
use cli_common::output::{print_stderr, with_causes};
use cli_protocol::cluster::settings::Layout;
use overlay::exports::host::{Backoff, Netlink};
use overlay_api::runtimes::slices::{DNS_BRIDGE, DOCKER_BRIDGE, NAMED_BRIDGE, PODMAN_BRIDGE};

use super::{docker, internal_marker, podman, read_layout, resolv_conf};

/// This file exists while `weft-network.service` is active.
const ENABLED_FILE: &str = "/run/weft-network.on";
/// The polling interval. A poll spawns no process.
const INTERVAL: Duration = Duration::from_millis(250);
/// The number of polls after which failures are retried and the nftables rules are checked.
const POLLS_PER_RETRY: u32 = 40;

/// Values that are cheap to read, and whose change means that a network may need to be reapplied.
#[derive(Debug, PartialEq, Eq)]
struct ChangeMarkers {
    layout: Layout,
    /// The /proc directory of dockerd, which changes when Docker restarts.
    process: Option<PathBuf>,
    /// The interface index of each bridge, or `None` if it does not exist.
    bridges: Vec<Option<u32>>,
    /// The contents of podman's network definition.
    file: Option<Vec<u8>>,
}

impl ChangeMarkers {
    fn new(layout: &Layout, bridges: &[&str]) -> Self {
        let bridges = bridges.iter().map(|name| nix::net::if_::if_nametoindex(*name).ok()).collect();
        Self { layout: *layout, process: None, bridges, file: None }
    }
}

/// The reconciliation state of one resource, such as a runtime's network or `resolv.conf`.
#[derive(Debug, Default)]
struct ResourceState {
    /// The markers at the last attempt.
    markers: Option<ChangeMarkers>,
    failure: Option<String>,
}

impl ResourceState {
    fn is_due(&mut self, markers: ChangeMarkers, is_retry_round: bool) -> bool {
        let has_changed = self.markers.as_ref() != Some(&markers);
        self.markers = Some(markers);
        has_changed || is_retry_round && self.failure.is_some()
    }

    /// Records the outcome of an attempt, and logs a failure unless it repeats the previous one.
    fn record<T>(&mut self, subject: &str, outcome: Result<T>) -> Option<T> {
        let failure = outcome.as_ref().err().map(with_causes);
        if let Some(text) = failure.as_ref().filter(|_| failure != self.failure) {
            print_stderr(format_args!("{subject}: {text}"));
        }
        self.failure = failure;
        outcome.ok()
    }
}

/// Reconciles the networks whenever `weft-network.service` is active. `socket` is Docker's API socket.
pub(crate) async fn reconcile_while_enabled(socket: &Path) -> Infallible {
    let is_on = || Path::new(ENABLED_FILE).exists();
    let mut netlink_state = ResourceState::default();
    loop {
        if is_on()
            && let Some(netlink) = netlink_state.record("the network", Netlink::open().map_err(Into::into))
        {
            reconcile(&netlink, socket, is_on).await;
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Reconciles the networks until `is_on` returns false.
pub(super) async fn reconcile(netlink: &Netlink, socket: &Path, is_on: impl Fn() -> bool) {
    let [mut settings, mut dns_state, mut docker_state, mut podman_state] =
        std::array::from_fn(|_| ResourceState::default());
    let mut dockerd: Option<PathBuf> = None;
    let mut backoff = Backoff::default();
    for round in (0..POLLS_PER_RETRY).cycle().take_while(|_| is_on()) {
        let is_retry_round = round == 0;
        if let Some(layout) = settings.record("waiting", read_layout()) {
            dns_state
                .record("DNS", resolv_conf::apply(layout.dns()).and_then(|()| internal_marker::create()));
            let markers = ChangeMarkers::new(&layout, &[DOCKER_BRIDGE, NAMED_BRIDGE]);
            if layout.settings.network.docker && markers.bridges[0].is_some() {
                // Scanning /proc is expensive, so do it only on every fourth poll.
                let search = || (round % 4 == 0).then(docker::dockerd_proc_dir).flatten();
                if dockerd.as_ref().is_none_or(|process| !docker::is_dockerd(process)) {
                    // The next dockerd may have other settings.
                    backoff.reset();
                    dockerd = search();
                }
                if dockerd.is_some()
                    && docker_state
                        .is_due(ChangeMarkers { process: dockerd.clone(), ..markers }, is_retry_round)
                {
                    match docker::apply(&layout, socket, &mut backoff).await {
                        // Docker is still starting, so try again on the next poll.
                        Err(error) if docker::is_stopped(&error) => docker_state.markers = None,
                        // The last failure names the cause, and triggers the retries.
                        Err(error) if error.is::<docker::Postponed>() && docker_state.failure.is_some() => {}
                        outcome => drop(docker_state.record("Docker", outcome)),
                    }
                }
            }
            if layout.settings.network.podman {
                let markers = ChangeMarkers {
                    file: fs::read(podman::FILE).ok(),
                    ..ChangeMarkers::new(&layout, &[PODMAN_BRIDGE, DNS_BRIDGE])
                };
                if podman_state.is_due(markers, is_retry_round)
                    || is_retry_round && podman::lacks_rules().await
                {
                    podman_state.record("podman", podman::apply(&layout, netlink).await);
                }
            }
        }
        tokio::time::sleep(INTERVAL).await;
    }
}
