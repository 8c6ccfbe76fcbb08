//! Runs the asynchronous part of a command.

use std::io;

use futures_util::future::LocalBoxFuture;
use store_client::Printable;

/// Runs `work` to its end on this thread. With `debug`, the store's client logs its requests.
pub fn with_runtime<T>(debug: bool, work: impl Future<Output = T>) -> io::Result<T> {
    let mut output = None;
    block_on(debug, Box::pin(async { output = Some(work.await) }))?;
    Ok(output.expect("the future has completed"))
}

/// This function is not generic, so that tokio's scheduler and the logger are compiled once for all commands.
fn block_on(debug: bool, work: LocalBoxFuture<'_, ()>) -> io::Result<()> {
    if debug {
        // The store's client logs its requests as curl commands, and nothing else is wanted here.
        tracing_subscriber::fmt()
            .with_env_filter("store=debug,cli=debug")
            .with_writer(|| Printable::lines(io::stderr()))
            .with_ansi(false)
            .with_ansi_sanitization(false)
            .with_target(false)
            .with_level(false)
            .without_time()
            .init();
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(work);
    // The system may still look for a name that nobody waits for any more.
    runtime.shutdown_background();
    Ok(())
}
