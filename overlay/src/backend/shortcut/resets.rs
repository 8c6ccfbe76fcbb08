//! Tells connection tracking of the resets that the programs have seen. It believes one only if it has seen the packets
//! before, and would keep the entry for days, and for the next connection with the same ports.

use std::sync::Arc;
use std::time::Duration;

use overlay_datapath::kernel::shortcut::Programs;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::host::kernel::conntrack;
use crate::problem::log_warn;

/// The pause after resets were found: a client that resets all its connections soon needs their ports again.
const SHORTEST_PAUSE: Duration = Duration::from_millis(5);
/// A client sends its SYN again after a second.
const LONGEST_PAUSE: Duration = Duration::from_millis(250);

pub(super) async fn pass_on(programs: Arc<Programs>) {
    let mut pause = LONGEST_PAUSE;
    loop {
        sleep(pause).await;
        let programs = Arc::clone(&programs);
        let told = spawn_blocking(move || programs.pass_on_resets(conntrack::close)).await.ok().flatten();
        pause = if told.is_some() { SHORTEST_PAUSE } else { LONGEST_PAUSE.min(pause * 2) };
        if let Some(Err(error)) = told {
            log_warn(&format!(
                "connection tracking cannot be told of connections that were reset, and keeps them for days: {error}"
            ));
        }
    }
}
