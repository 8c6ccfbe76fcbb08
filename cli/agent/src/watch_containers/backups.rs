//! Follows the state of this host's scheduled backups, which `cli health` reads from the list of containers.

use std::{convert::Infallible, fs, time::Duration};

use cli_protocol::projects::backups::files::{STATUSES, read_public_statuses};
use overlay_api::backups::Statuses;
use tokio::{sync::watch, time::sleep};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(super) async fn follow(sender: watch::Sender<Statuses>) -> Infallible {
    // Each file is replaced by a rename, which changes the directory's time.
    let stamp = || fs::metadata(STATUSES).and_then(|directory| directory.modified()).ok();
    loop {
        // Two changes within one tick of the kernel's clock have the same time, so the files are read twice.
        let before = stamp();
        for _ in 0..2 {
            let statuses = read_public_statuses();
            if *sender.borrow() != statuses {
                sender.send_replace(statuses);
            }
            sleep(POLL_INTERVAL).await;
        }

        while stamp() == before {
            sleep(POLL_INTERVAL).await;
        }
    }
}
