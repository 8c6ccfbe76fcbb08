//! `cli overlay datapath --pause`: temporarily disables the eBPF fast path, so that all packets take the
//! kernel's normal path, where all rules and devices count them.

use std::io::Write;
use std::time::Duration;

use anyhow::{Context as _, Result};
use cli_common::{
    exit::Exit,
    output::{TextOrJson, print_json},
};
use overlay_status::{Client, MAX_PAUSE};
use serde_json::json;

use super::number::format_duration;

/// Parses the value of `--pause`: either a number of seconds, as in the command's other options, or a
/// duration with units.
pub(super) fn parse_duration(text: &str) -> Result<Duration> {
    let time = text.parse().map(Duration::from_secs).or_else(|_| pki::duration::parse(text));
    let time = time.ok().filter(|time| *time <= MAX_PAUSE);
    time.with_context(|| format!("must be a duration such as 30s or 5m, at most {} s", MAX_PAUSE.as_secs()))
}

/// Requests the pause from overlayd and prints a confirmation. A duration of zero resumes the fast path.
pub(super) async fn request(
    client: &Client,
    duration: Duration,
    format: TextOrJson,
    out: &mut dyn Write,
) -> Result<Exit> {
    client.pause_fast_path(duration).await?;
    match format {
        TextOrJson::Json => print_json(out, &json!({"paused_ms": duration.as_millis()}))?,
        TextOrJson::Text if duration.as_millis() == 0 => writeln!(out, "the fast path is no longer paused")?,
        TextOrJson::Text => {
            let duration = format_duration(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX));
            writeln!(out, "the fast path is paused for {duration}; --pause 0 resumes it sooner")?;
        }
    }
    Ok(Exit::Success)
}
