//! Runs the asynchronous part of a `cli` command on a single-threaded tokio runtime, and sets up debug
//! logging.

use std::io;

use futures_util::future::LocalBoxFuture;
use store_client::Printable;
use tracing::Level;
use tracing_subscriber::{filter::Targets, layer::SubscriberExt as _, util::SubscriberInitExt as _};

/// Runs `work` to completion on this thread. With `debug`, the store's client logs its requests.
pub fn with_runtime<T>(debug: bool, work: impl Future<Output = T>) -> io::Result<T> {
    let mut output = None;
    block_on(debug, Box::pin(async { output = Some(work.await) }))?;
    Ok(output.expect("the future has completed"))
}

/// Sets up logging and runs `work`. This function is not generic, so that tokio's scheduler and the logger
/// are compiled once for all commands.
fn block_on(debug: bool, work: LocalBoxFuture<'_, ()>) -> io::Result<()> {
    if debug {
        // The store's client logs its requests as curl commands, and nothing else is wanted here.
        let targets = Targets::new().with_targets([("store", Level::DEBUG), ("cli", Level::DEBUG)]);
        let output = tracing_subscriber::fmt::layer()
            .with_writer(|| Printable::lines(io::stderr()))
            .with_ansi(false)
            .with_ansi_sanitization(false)
            .with_target(false)
            .with_level(false)
            .without_time();
        tracing_subscriber::registry().with(output).with(targets).init();
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(work);
    // Do not wait for blocking tasks, because an abandoned DNS lookup may still be running.
    runtime.shutdown_background();
    Ok(())
}
