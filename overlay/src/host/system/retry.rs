//! Waits for another process to release a device, a port or a name.

use std::time::Duration;

use tokio::time::{Instant, sleep};

/// How long to wait for a device or port that is in use. A forked child such as `iptables` holds copies of
/// our file descriptors until its `exec`, and a stopped overlayd may need a moment to exit.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(500);

const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// Opens a device or port; retries for a moment while another process has it.
pub(crate) async fn retry_while_taken<T, E>(
    open: impl Fn() -> Result<T, E>,
    is_taken: impl Fn(&E) -> bool,
) -> Result<T, E> {
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    loop {
        match open() {
            Err(error) if is_taken(&error) && Instant::now() < deadline => sleep(RETRY_INTERVAL).await,
            outcome => return outcome,
        }
    }
}
