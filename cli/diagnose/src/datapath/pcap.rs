//! `cli overlay datapath --pcap`: saves a capture to a file, or writes it to standard output while it runs.
//!
//! Only complete pcapng blocks are written, so the file can be read at any time, even after an interruption.

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind, IsTerminal as _, Write};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use anyhow::{Result, anyhow};
use cli_common::{
    exit::Exit,
    output::{TextOrJson, print_json, print_stderr, wrong_usage},
    replace::create_private,
    section::plural,
};
use overlay_datapath::{pcapng::Scanner, recording::Limits};
use overlay_status::{CaptureStream, Client};
use serde::Serialize;
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::number::bytes;

/// The mode of a new file: readable by its owner alone, because it holds the traffic of every container.
const MODE: u32 = 0o600;

const FILE_EXISTS_MESSAGE: &str = "the file exists: choose another name, or replace it with --force";

/// The destination and limits of a capture.
pub(super) struct CaptureOptions<'a> {
    /// The file; `-` is stdout.
    pub(super) file: &'a Path,
    /// The limits at which the capture stops.
    pub(super) limits: Limits,
    /// Whether to replace a file that exists.
    pub(super) force: bool,
}

impl CaptureOptions<'_> {
    fn is_stdout(&self) -> bool {
        self.file.as_os_str() == "-"
    }
}

/// How a capture ended.
#[derive(Debug, PartialEq, Eq)]
enum CaptureEnd {
    /// The capture reached one of its limits.
    Limit,
    /// The user interrupted it.
    Interrupted,
    /// The capture failed with this error message.
    Failed(String),
}

/// The summary of a capture for `-o json`.
#[derive(Debug, Serialize)]
struct CaptureSummary {
    file: String,
    packets: u64,
    bytes: u64,
    /// Frames that did not fit into overlayd's queue.
    missing: u64,
    /// Whether the capture ended at one of its limits.
    complete: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

/// Saves a capture and prints a summary. The summary goes to stderr, or to stdout if the format is JSON and
/// the capture goes to a file.
pub(super) async fn save(
    client: &Client,
    options: &CaptureOptions<'_>,
    format: TextOrJson,
    out: &mut dyn Write,
) -> Result<Exit> {
    if options.is_stdout() && io::stdout().is_terminal() {
        return Ok(wrong_usage(
            "--pcap -: standard output is a terminal; add `| tcpdump -n -r -`, or specify a file",
        ));
    }
    let file = options.file.display().to_string();
    let file_error = |error: io::Error| match error.kind() {
        ErrorKind::AlreadyExists => anyhow!("--pcap {file}: {FILE_EXISTS_MESSAGE}"),
        _ => anyhow!("--pcap {file}: {error}"),
    };
    if !options.force && !options.is_stdout() && options.file.symlink_metadata().is_ok() {
        return Err(file_error(ErrorKind::AlreadyExists.into()));
    }
    let mut interrupted = signal(SignalKind::interrupt())?;
    // Create the file only after overlayd has accepted the capture.
    let mut stream = client.capture(options.limits).await?;
    let (scanner, bytes, end) = if options.is_stdout() {
        match copy(&mut stream, &mut interrupted, out).await {
            // The reader has closed the pipe because it needs no more packets, so this is not an error.
            (.., Err(error)) if error.kind() == ErrorKind::BrokenPipe => return Ok(Exit::Success),
            (scanner, bytes, end) => (scanner, bytes, end?),
        }
    } else {
        let mut file = create(options).map_err(file_error)?;
        let (scanner, bytes, end) = copy(&mut stream, &mut interrupted, &mut file).await;
        (scanner, bytes, end.unwrap_or_else(|error| CaptureEnd::Failed(file_error(error).to_string())))
    };
    let Scanner { packets, missing, .. } = scanner;
    let complete = end == CaptureEnd::Limit;
    let name = if options.is_stdout() { "standard output" } else { &file };
    let summary = summary(name, packets, bytes, missing, &end);
    let error = if let CaptureEnd::Failed(error) = end { Some(error) } else { None };
    let exit = if error.is_some() { Exit::Failure } else { Exit::Success };
    if format == TextOrJson::Json && !options.is_stdout() {
        print_json(out, &CaptureSummary { file, packets, bytes, missing, complete, error })?;
    } else {
        print_stderr(summary);
    }
    Ok(exit)
}

fn create(options: &CaptureOptions<'_>) -> io::Result<File> {
    if options.force {
        return create_private(options.file);
    }
    OpenOptions::new().write(true).create_new(true).mode(MODE).open(options.file)
}

/// Copies the capture to `out` until it ends. Returns the scanner, the number of bytes, and how the capture
/// ended. An I/O error always comes from writing to `out`.
async fn copy(
    stream: &mut CaptureStream,
    interrupted: &mut Signal,
    out: &mut dyn Write,
) -> (Scanner, u64, io::Result<CaptureEnd>) {
    let mut scanner = Scanner::default();
    let mut bytes = 0;
    let mut blocks = Vec::new();
    let end = loop {
        let chunk = tokio::select! {
            chunk = stream.next() => chunk,
            _ = interrupted.recv() => break Ok(CaptureEnd::Interrupted),
        };
        let outcome = match chunk {
            None if scanner.complete => break Ok(CaptureEnd::Limit),
            None => {
                break Ok(CaptureEnd::Failed(
                    "overlayd ended the capture early: `journalctl -u overlayd -u flanneld` shows the cause"
                        .to_owned(),
                ));
            }
            Some(Err(error)) => {
                let why = "overlayd has stopped, or this reader was too slow for it";
                break Ok(CaptureEnd::Failed(format!("the capture was interrupted: {error} ({why})")));
            }
            Some(Ok(chunk)) => scanner.feed(&chunk, &mut blocks),
        };
        bytes += blocks.len() as u64;
        if let Err(error) = out.write_all(&blocks).and_then(|()| out.flush()) {
            break Err(error);
        }
        blocks.clear();
        if let Err(error) = outcome {
            break Ok(CaptureEnd::Failed(error.to_string()));
        }
    };
    (scanner, bytes, end)
}

fn summary(name: &str, packets: u64, size: u64, missing: u64, end: &CaptureEnd) -> String {
    let lost = match missing {
        0 => String::new(),
        1 => "; 1 more was lost, because overlayd's queue was full".to_owned(),
        n => format!("; {n} more were lost, because overlayd's queue was full"),
    };
    let saved = format!("{name}: {}, {}{lost}", plural(packets, "packet"), bytes(size));
    match end {
        CaptureEnd::Limit => saved,
        CaptureEnd::Interrupted => format!("{saved}; interrupted"),
        CaptureEnd::Failed(why) => format!("{saved}\nError:  {why}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_reports_lost_packets_and_end_reason() {
        assert_eq!(summary("a.pcapng", 1, 300, 0, &CaptureEnd::Limit), "a.pcapng: 1 packet, 300 B");
        assert_eq!(
            summary("a.pcapng", 1000, 1_234_567, 3, &CaptureEnd::Interrupted),
            "a.pcapng: 1000 packets, 1.23 MB; 3 more were lost, because overlayd's queue was full; \
             interrupted"
        );
        assert_eq!(
            summary("a.pcapng", 0, 0, 1, &CaptureEnd::Failed("it broke".into())),
            "a.pcapng: 0 packets, 0 B; 1 more was lost, because overlayd's queue was full\nError:  it broke"
        );
    }
}
