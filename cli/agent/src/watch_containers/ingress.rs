//! Follows the routes and certificates of an entry host, which `cli health` reads from the list of
//! containers.

use std::{convert::Infallible, time::Duration};

use overlay_api::domains::Report;
use time::OffsetDateTime;
use tokio::{
    sync::watch,
    task::spawn_blocking,
    time::{sleep, timeout},
};

use crate::ingress::Files;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How often the certificates are read while no command changes anything.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

pub(super) async fn follow(sender: watch::Sender<Option<Report>>) -> Infallible {
    let files = Files::of_host();
    loop {
        let stamp = files.stamp();
        let mut report = None;
        if stamp.is_some() {
            // Many certificates must not delay the list, on which DNS depends.
            report = spawn_blocking(|| Files::of_host().report(OffsetDateTime::now_utc()))
                .await
                .unwrap_or_default();
        }
        if *sender.borrow() != report {
            sender.send_replace(report);
        }

        let changed = async {
            while files.stamp() == stamp {
                sleep(POLL_INTERVAL).await;
            }
        };
        let _ = timeout(CHECK_INTERVAL, changed).await;
    }
}
