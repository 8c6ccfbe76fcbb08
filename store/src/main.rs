//! The entry point of the `store` binary. It runs a subcommand, or loads the configuration, sets up logging
//! and runs a member, and then maps the outcome to an exit code.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::{self, Write as _};
use std::process::ExitCode;

use store::config::{self, Config, Invocation, LogFormat};
use store::logging::outputs::LogOutputs;
use store::os::private;
use store::server::start::run::{ShutdownReason, run};
use store::tools::ToolCommand;
use store_client::Printable;
use tokio::runtime::{Builder, Runtime};
use tracing_subscriber::EnvFilter;

/// The number of threads for peer connections. While one handles a large message, the other handles
/// heartbeats.
const PEER_THREADS: usize = 2;

fn main() -> ExitCode {
    let args: Vec<String> = match std::env::args_os().skip(1).map(OsString::into_string).collect() {
        Ok(args) => args,
        Err(wrong) => {
            let _ = writeln!(
                io::stderr(),
                "store: the argument {} is not UTF-8: rename the file, or link to it",
                wrong.to_string_lossy().escape_debug()
            );
            return ExitCode::from(2);
        }
    };
    let env: BTreeMap<String, String> = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect();
    if let Some(tool) = ToolCommand::from_args(&args) {
        private::make_new_files_private();
        return match tool.run(&args, &env, &mut io::stdout()) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => {
                let _ = writeln!(Printable::text(io::stderr()), "store {}: {error:#}", args[0]);
                ExitCode::FAILURE
            }
        };
    }
    let config = match config::file::load(&args, &env) {
        Ok(Invocation::Run(config)) => *config,
        Ok(Invocation::Version(etcd)) => return print(&store::version_text(etcd, env!("WEFT_VERSION"))),
        Ok(Invocation::Help) => return print(&config::usage()),
        Err(error) => {
            let mut out = Printable::text(io::stderr());
            let _ = writeln!(out, "store: error verifying flags, {error}. See 'store --help'.");
            return ExitCode::from(error.exit_code());
        }
    };
    if let Err(error) = start_log(&config) {
        let _ = writeln!(std::io::stderr(), "store: {error}");
        return ExitCode::FAILURE;
    }
    // Restrict the umask only after the log files are open, because other users may need to read them.
    private::make_new_files_private();
    let (peers, clients) = match runtimes() {
        Ok(runtimes) => runtimes,
        Err(error) => {
            tracing::error!(%error, "cannot start the runtime threads");
            return ExitCode::FAILURE;
        }
    };
    let ended = peers.block_on(run(config, clients.handle().clone()));
    clients.shutdown_background();
    peers.shutdown_background();
    match ended {
        // As in etcd, exit with 128 plus the signal number, unless this process or its parent is PID 1, where
        // a signal is a clean stop.
        Ok(ShutdownReason::Signal(number))
            if std::process::id() != 1 && std::os::unix::process::parent_id() != 1 =>
        {
            ExitCode::from(u8::try_from(128 + number).unwrap_or(1))
        }
        // As in etcd, report success so that a service manager does not restart the member.
        Ok(ShutdownReason::Signal(_) | ShutdownReason::Removed) => ExitCode::SUCCESS,
        Err(error) => {
            tracing::error!("{error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Builds one runtime for peer connections, and one for clients with a thread per CPU. Separate runtimes keep
/// client load from delaying heartbeats.
fn runtimes() -> io::Result<(Runtime, Runtime)> {
    let peers =
        Builder::new_multi_thread().worker_threads(PEER_THREADS).thread_name("peers").enable_all().build()?;
    Ok((peers, Builder::new_multi_thread().thread_name("clients").enable_all().build()?))
}

/// Prints to standard output, and ignores write errors such as a closed pipe.
fn print(text: &str) -> ExitCode {
    let _ = std::io::stdout().write_all(text.as_bytes());
    ExitCode::SUCCESS
}

fn start_log(config: &Config) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let parse = |level: &str| anyhow::Ok(EnvFilter::builder().parse(store::logging::level::filter(level)?)?);
    let level = store::logging::level::filter(&config.log_level).unwrap_or_else(|why| {
        // Early builds of 0.1.0 accepted any value, so an invalid level must not prevent a member from
        // starting.
        let _ = writeln!(Printable::text(io::stderr()), "store: --log-level: {why}; the level is info now");
        "info"
    });
    let filter = parse(level).map_err(|why| format!("--log-level: {why}"))?;
    let outputs = LogOutputs::open(&config.log_outputs);
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(move || Printable::lines(outputs.clone()))
        .with_ansi(false)
        // The built-in sanitization misses newlines. `Printable` escapes all control characters instead.
        .with_ansi_sanitization(false);
    // This is a macro because the text and JSON builders have different types.
    macro_rules! start {
        ($builder:expr) => {{
            let builder = $builder.with_filter_reloading();
            let filter = builder.reload_handle();
            let change = move |level: &str| Ok(filter.reload(parse(level)?)?);
            store::logging::level::install(change);
            builder.try_init()
        }};
    }
    match config.log_format {
        LogFormat::Text => start!(builder),
        LogFormat::Json => start!(builder.json()),
    }
}
