//! Makes the named networks again whenever something that they depend on has changed.

use std::{
    convert::Infallible,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::Result;
use cli_common::output::{say, with_causes};
use cli_install::cluster::protocol::settings::Layout;
use overlay::exports::host::Netlink;
use overlay_api::runtimes::slices::{DNS_BRIDGE, DOCKER_BRIDGE, NAMED_BRIDGE, PODMAN_BRIDGE};

use super::{docker, podman, read_layout, resolv_conf};

/// `weft-network.service` has this file while it is active.
const SWITCH: &str = "/run/weft-network.on";
/// How often the host is looked at, which starts no program.
const INTERVAL: Duration = Duration::from_millis(250);
/// After so many looks a failure is tried again, and the packet filter is checked.
const RETRY: u32 = 40;

/// What shows cheaply that a network may have to be made again.
#[derive(Debug, PartialEq, Eq)]
struct ChangeMarkers {
    layout: Layout,
    process: Option<PathBuf>,
    /// The index of each bridge that is there.
    bridges: Vec<Option<u32>>,
    file: Option<Vec<u8>>,
}

impl ChangeMarkers {
    fn new(layout: &Layout, bridges: &[&str]) -> Self {
        let bridges = bridges.iter().map(|name| nix::net::if_::if_nametoindex(*name).ok()).collect();
        Self { layout: *layout, process: None, bridges, file: None }
    }
}

/// One runtime's network, or a file for both.
#[derive(Debug, Default)]
struct Kept {
    /// At the last attempt.
    markers: Option<ChangeMarkers>,
    failure: Option<String>,
}

impl Kept {
    fn is_due(&mut self, markers: ChangeMarkers, retries: bool) -> bool {
        let has_changed = self.markers.as_ref() != Some(&markers);
        self.markers = Some(markers);
        has_changed || retries && self.failure.is_some()
    }

    /// Logs a failure once.
    fn note<T>(&mut self, subject: &str, outcome: Result<T>) -> Option<T> {
        let failure = outcome.as_ref().err().map(with_causes);
        if let Some(text) = failure.as_ref().filter(|_| failure != self.failure) {
            say(format_args!("{subject}: {text}"));
        }
        self.failure = failure;
        outcome.ok()
    }
}

/// Keeps the networks whenever `weft-network.service` is active. `socket` is Docker's.
pub(crate) async fn keep_while_on(socket: &Path) -> Infallible {
    let (is_on, mut kernel) = (|| Path::new(SWITCH).exists(), Kept::default());
    loop {
        if is_on()
            && let Some(netlink) = kernel.note("the network", Netlink::open().map_err(Into::into))
        {
            keep(&netlink, socket, is_on).await;
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Runs for as long as it `is_on`.
pub(super) async fn keep(netlink: &Netlink, socket: &Path, is_on: impl Fn() -> bool) {
    let [mut settings, mut of_names, mut of_docker, mut of_podman] = std::array::from_fn(|_| Kept::default());
    let mut dockerd: Option<PathBuf> = None;
    for round in (0..RETRY).cycle().take_while(|_| is_on()) {
        let retries = round == 0;
        if let Some(layout) = settings.note("waiting", read_layout()) {
            of_names.note("names", resolv_conf::apply(layout.dns()));
            let markers = ChangeMarkers::new(&layout, &[DOCKER_BRIDGE, NAMED_BRIDGE]);
            if layout.settings.network.docker && markers.bridges[0].is_some() {
                // Going through all processes is not cheap.
                let search = || (round % 4 == 0).then(docker::process).flatten();
                dockerd = dockerd.filter(|process| docker::is_dockerd(process)).or_else(search);
                if dockerd.is_some()
                    && of_docker.is_due(ChangeMarkers { process: dockerd.clone(), ..markers }, retries)
                {
                    match docker::apply(&layout, socket).await {
                        // It is still starting.
                        Err(error) if docker::is_stopped(&error) => of_docker.markers = None,
                        outcome => drop(of_docker.note("Docker", outcome)),
                    }
                }
            }
            if layout.settings.network.podman {
                let markers = ChangeMarkers {
                    file: fs::read(podman::FILE).ok(),
                    ..ChangeMarkers::new(&layout, &[PODMAN_BRIDGE, DNS_BRIDGE])
                };
                if of_podman.is_due(markers, retries) || retries && podman::lacks_rules().await {
                    of_podman.note("podman", podman::apply(&layout, netlink).await);
                }
            }
        }
        tokio::time::sleep(INTERVAL).await;
    }
}
