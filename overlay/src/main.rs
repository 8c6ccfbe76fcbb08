//! The `overlayd` binary: reads flags and environment variables, then runs the daemon.
//!
//! Exit codes: 0 after SIGTERM or SIGINT, 1 when something failed or the lease was lost, 2 when a flag or
//! variable is invalid.

use std::ffi::OsString;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use overlay::exports::daemon::{self, Log};
use overlay::exports::leftovers::{Devices, clean_up};
use overlay_api::config::{self, Command, Config};
use weft_common::allocator;
use weft_common::local_settings::{Daemon, LocalSettings};

/// How long the exit waits for blocking work. A DNS lookup may block for much longer.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

fn main() -> ExitCode {
    if let Some(code) = daemon::run_wireguard_if_requested() {
        return code;
    }
    if daemon::is_support_query() {
        return ExitCode::SUCCESS;
    }

    let code = dispatch();
    if code != ExitCode::SUCCESS {
        overlay::exports::daemon::free_port();
    }
    code
}

/// Parses the flags and environment variables, and runs the mode that they select.
fn dispatch() -> ExitCode {
    let args: Vec<String> = match std::env::args_os().skip(1).map(OsString::into_string).collect() {
        Ok(args) => args,
        Err(invalid) => {
            eprintln!(
                "overlayd: the argument {} is not UTF-8: rename the file, or link to it",
                invalid.to_string_lossy().escape_debug()
            );
            return ExitCode::from(2);
        }
    };
    let (config, is_dns_only) = match config::parse(&args, &|name| std::env::var(name).ok()) {
        Ok(Command::Run(config)) => (*config, false),
        Ok(Command::DnsOnly(config)) => (*config, true),
        Ok(Command::FirewallOnly(config)) => {
            return run_once(async { anyhow::Ok(daemon::set_saved_filter(&config).await?) });
        }
        Ok(Command::CleanUp(config)) => return run_once(clean_up(&config.subnet_file, Devices::Keep)),
        Ok(Command::Version) => {
            eprintln!("v{}", env!("WEFT_VERSION"));
            return ExitCode::SUCCESS;
        }
        Ok(Command::Help) => {
            eprint!("{}", config::usage());
            return ExitCode::SUCCESS;
        }
        Err(error) => {
            eprintln!("overlayd: {error}\nSee `overlayd -help` for all flags.");
            return ExitCode::from(2);
        }
    };
    let log = Log::start(&config);
    match run(config, is_dns_only) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            log.end(&error);
            ExitCode::FAILURE
        }
    }
}

/// Runs a mode that changes the kernel's state once, and prints its error.
fn run_once(work: impl Future<Output = anyhow::Result<()>>) -> ExitCode {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let outcome = runtime.map_err(anyhow::Error::from).and_then(|runtime| runtime.block_on(work));
    let Err(error) = outcome else { return ExitCode::SUCCESS };
    // The text of each error includes its cause.
    eprintln!("overlayd: {error}");
    ExitCode::FAILURE
}

fn run(config: Config, is_dns_only: bool) -> anyhow::Result<()> {
    allocator::use_one_heap();
    allocator::set_for_serving(2 << 20).context("cannot start the trim thread")?;
    daemon::supervise()?;

    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    if daemon::is_handover_process() {
        let outcome = runtime.block_on(daemon::run_handover(&config));
        runtime.shutdown_background();
        return Ok(outcome?);
    }

    let outcome = if is_dns_only {
        runtime.block_on(daemon::run_fallback_dns(&config))
    } else {
        publish_settings(&config);
        runtime.block_on(daemon::run(config))
    };
    // A check of the isolation rules may still be running. It gives up the ownership of the tables when it
    // ends.
    runtime.shutdown_timeout(EXIT_TIMEOUT);
    Ok(outcome?)
}

/// Tells `cli` on this host how to reach the store, and where the network's keys are. A failure does not stop
/// the daemon, because `cli` also has options.
fn publish_settings(config: &Config) {
    if config.kube.is_some() {
        return;
    }
    let tls = config.tls.clone();
    let settings = LocalSettings {
        endpoints: config.endpoints.clone(),
        ca: tls.ca,
        cert: tls.cert,
        key: tls.key,
        prefix: Some(config.prefix.clone()),
        ..LocalSettings::default()
    };
    if let Err(error) = settings.publish(Daemon::Overlayd) {
        eprintln!("overlayd: `cli` needs --endpoints on this host, because it cannot ask overlayd: {error}");
    }
}
