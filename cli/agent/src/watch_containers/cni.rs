//! The CNI source of `cli watch-containers`. It tracks the containers that Weft's CNI plugin has connected by
//! polling the plugin's state files.

use std::convert::Infallible;
use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime};

use cli_common::output::print_stderr;
use tokio::time::sleep;

use super::RuntimeState;
use crate::flannel_plugin::containers;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The number of polls after which the files are reread even if no directory has changed, because a container
/// can exit without a call to the plugin.
const POLLS_BETWEEN_READS: u32 = 10;

pub(super) async fn follow(data_dir: &Path, report: &dyn Fn(RuntimeState)) -> Infallible {
    let mut has_failed = false;
    loop {
        let read_at = changed_at(data_dir);
        let read = containers::connected(data_dir);
        if let (Err(error), false) = (&read, has_failed) {
            print_stderr(format_args!("the CNI plugin's containers cannot be read: {error}"));
        }
        has_failed = read.is_err();
        report(RuntimeState {
            containers: read.unwrap_or_default(),
            is_unreachable: has_failed,
            ..RuntimeState::default()
        });
        for _ in 0..POLLS_BETWEEN_READS {
            sleep(POLL_INTERVAL).await;
            if changed_at(data_dir) != read_at {
                break;
            }
        }
    }
}

/// Returns when a state file was last created, replaced or removed.
fn changed_at(data_dir: &Path) -> Option<SystemTime> {
    let networks = fs::read_dir(containers::networks_dir(data_dir)).ok()?;
    networks.filter_map(|network| network.ok()?.metadata().ok()?.modified().ok()).max()
}
