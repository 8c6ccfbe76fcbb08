//! Detects whether connecting to Docker's socket would start Docker through systemd's socket activation.
//!
//! After `systemctl stop docker`, systemd still listens on the socket and starts Docker for the next
//! connection. This includes a connection made while Docker is stopping, which is likely, because the
//! containers' exit events trigger requests. The API client therefore checks the units' states before it
//! connects.

use std::cell::Cell;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;
use tokio::time::{Instant, timeout};

use super::docker::SOCKET;

/// dockerd's default PID file, which exists while it runs.
const PID_FILE: &str = "/run/docker.pid";
/// The minimum interval between queries to systemd while Docker is stopped and [`PID_FILE`] is missing.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);
const TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Activation {
    stopped_at: Cell<Option<Instant>>,
}

impl Activation {
    pub(super) async fn would_start_docker(&self, socket: &Path) -> bool {
        let is_docker_socket = socket.canonicalize().is_ok_and(|path| path == Path::new(SOCKET));
        if !is_docker_socket || !Path::new("/run/systemd/system").exists() {
            return false;
        }
        let has_pid = Path::new(PID_FILE).exists();
        if !has_pid && self.stopped_at.get().is_some_and(|then| then.elapsed() < RECHECK_INTERVAL) {
            return true;
        }
        let is_stopped = states().await.as_deref().and_then(would_activate).unwrap_or(!has_pid);
        self.stopped_at.set(is_stopped.then(Instant::now));
        is_stopped
    }
}

async fn states() -> Option<String> {
    let mut systemctl = Command::new("systemctl");
    systemctl.args(["is-active", "docker.socket", "docker.service"]).stdin(Stdio::null()).kill_on_drop(true);
    String::from_utf8(timeout(TIMEOUT, systemctl.output()).await.ok()?.ok()?.stdout).ok()
}

/// Returns whether a connection would activate the service, given the `systemctl is-active` output for the
/// socket and the service.
fn would_activate(states: &str) -> Option<bool> {
    let mut states = states.lines();
    let socket = states.next()?;
    let service = states.next()?;
    Some(socket == "active" && !matches!(service, "active" | "reloading" | "refreshing"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_activates_only_if_socket_is_active_and_service_is_not() {
        for service in ["inactive", "deactivating", "activating", "failed"] {
            assert_eq!(would_activate(&format!("active\n{service}\n")), Some(true));
            assert_eq!(would_activate(&format!("inactive\n{service}\n")), Some(false));
        }
        assert_eq!(would_activate("active\nactive\n"), Some(false));
        assert_eq!(would_activate(""), None);
    }
}
