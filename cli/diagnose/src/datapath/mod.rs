//! `cli overlay datapath`: shows the traffic and drop counters of this host's data path, captures packets, or
//! pauses the eBPF fast path.
//!
//! The command queries overlayd over its Unix socket ([`overlay_datapath::status`]) and does not need the
//! store.

mod number;
mod pause;
mod pcap;
mod show;
mod watch;

use std::io::Write;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use cli_common::{
    exit::Exit,
    output::{TextOrJson, print_json},
    runtime::with_runtime,
};
use overlay_datapath::{
    recording::{LimitError, Limits},
    status::DEFAULT_SOCKET,
};
use overlay_status::Client;
use store_client::Printable;

/// Show this host's data path counters, or capture its packets
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  cli overlay datapath
  cli overlay datapath -o json | jq .engine.total.drops
  cli overlay datapath --watch 2
  cli overlay datapath --pcap flannel.pcapng --packets 5000 --seconds 60
  cli overlay datapath --pcap - | tcpdump -n -r -
  cli overlay datapath --pause 5m && iptables -nvL FORWARD

Packets on the eBPF fast path bypass the container bridge, netfilter and flannel.1. \
--pcap still captures them; --pause makes them visible to other tools.

A capture holds frames as overlayd's data path sees them: TCP and UDP in GSO/GRO super-frames of up to 64 \
KB, with checksums that are not filled in yet. It ends at the first limit that is reached.

Exit codes: 0 success; 1 overlayd does not answer, its data path has stopped, the capture is not \
complete, or there is no fast path to pause; 2 usage")]
pub struct DatapathArgs {
    /// overlayd's status socket (its -status-socket)
    #[arg(long, value_name = "PATH", default_value = DEFAULT_SOCKET, value_hint = clap::ValueHint::FilePath)]
    socket: PathBuf,
    /// Print a line with rates every SECONDS seconds, until interrupted
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, default_missing_value = "1")]
    #[arg(conflicts_with = "pcap")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=3600))]
    watch: Option<u64>,
    /// Save a capture as pcapng; - for stdout
    #[arg(long, value_name = "FILE", value_hint = clap::ValueHint::FilePath)]
    pcap: Option<PathBuf>,
    /// Pause the eBPF fast path for this long, such as 30s or 5m, at most 1h; 0 resumes it
    #[arg(long, value_name = "TIME", value_parser = pause::parse_duration)]
    #[arg(conflicts_with_all = ["pcap", "watch"])]
    pause: Option<Duration>,
    /// Replace FILE if it exists
    #[arg(long, requires = "pcap")]
    force: bool,
    #[command(flatten)]
    limits: LimitArgs,
}

/// The limits of a capture, with overlayd's defaults and bounds.
#[derive(Debug, Args)]
#[command(next_help_heading = "Limits of --pcap")]
struct LimitArgs {
    /// Number of frames [default: 1000]
    #[arg(long, value_name = "N", requires = "pcap", value_parser = limit("packets"))]
    packets: Option<u64>,
    /// Size of the file in bytes [default: 16777216]
    #[arg(long, value_name = "N", requires = "pcap", value_parser = limit("bytes"))]
    bytes: Option<u64>,
    /// Duration in seconds [default: 10]
    #[arg(long, value_name = "N", requires = "pcap", value_parser = limit("seconds"))]
    seconds: Option<u64>,
    /// Bytes to keep of each frame [default: all]
    #[arg(long, value_name = "N", requires = "pcap", value_parser = limit("snaplen"))]
    snaplen: Option<u64>,
}

fn limit(name: &'static str) -> impl Fn(&str) -> Result<u64, LimitError> + Clone {
    move |text| Limits::value(name, text)
}

impl LimitArgs {
    fn limits(&self) -> Limits {
        let default = Limits::default();
        Limits {
            packets: self.packets.unwrap_or(default.packets),
            bytes: self.bytes.unwrap_or(default.bytes),
            seconds: self.seconds.unwrap_or(default.seconds),
            snaplen: self.snaplen.unwrap_or(default.snaplen),
        }
    }
}

/// Runs `cli overlay datapath`.
pub fn run(datapath: &DatapathArgs, format: TextOrJson, out: &mut dyn Write) -> Result<Exit> {
    with_runtime(false, run_async(datapath, format, out))?
}

async fn run_async(datapath: &DatapathArgs, format: TextOrJson, out: &mut dyn Write) -> Result<Exit> {
    let client = Client::new(&datapath.socket);
    if let Some(file) = &datapath.pcap {
        let options = pcap::CaptureOptions { file, limits: datapath.limits.limits(), force: datapath.force };
        return pcap::save(&client, &options, format, out).await;
    }
    let out = &mut Printable::lines(out);
    if let Some(time) = datapath.pause {
        return pause::request(&client, time, format, out).await;
    }
    if let Some(seconds) = datapath.watch {
        return tokio::select! {
            ended = watch::follow(&client, Duration::from_secs(seconds), format, out) => ended,
            _ = tokio::signal::ctrl_c() => Ok(Exit::Success),
        };
    }
    let report = client.report().await?;
    match format {
        TextOrJson::Json => print_json(out, &report)?,
        TextOrJson::Text => show::print_text(out, &report)?,
    }
    // overlayd either restarts a stopped data path or exits. The exit code lets scripts detect the stopped
    // state.
    let is_running = report.engine.as_ref().is_none_or(|engine| engine.running);
    Ok(if is_running { Exit::Success } else { Exit::Failure })
}
