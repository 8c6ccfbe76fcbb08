//! `cli overlay datapath --watch`: polls overlayd's counters, and prints one line of rates for each interval.

use std::io::Write;
use std::time::Duration;

use anyhow::{Result, ensure};
use cli_common::{
    exit::Exit,
    output::{TextOrJson, print_json},
};
use overlay_datapath::status::{Engine, FastPathReport, PathCounts, Report};
use overlay_status::Client;
use tokio::time::{Instant, MissedTickBehavior, interval};

use super::number::{bit_rate, per_second, percent, ratio, share};

/// The number of lines after which the column titles are repeated.
const LINES_PER_HEADER: u64 = 20;

/// Prints a line at every interval until overlayd stops responding.
pub(super) async fn follow(
    client: &Client,
    period: Duration,
    format: TextOrJson,
    out: &mut dyn Write,
) -> Result<Exit> {
    let mut ticks = interval(period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut before: Option<(Report, Instant)> = None;
    let mut lines = 0;
    loop {
        ticks.tick().await;
        let report = client.report().await?;
        if format == TextOrJson::Json {
            print_json(out, &report)?;
            out.flush()?;
            continue;
        }
        ensure!(
            report.engine.is_some() || report.fast_path.is_some(),
            "the kernel carries the packets: watch them with `ip -s link show {}`",
            report.device
        );
        let now = Instant::now();
        if let Some((before, then)) = &before {
            if lines % LINES_PER_HEADER == 0 {
                writeln!(out, "{}", titles(&report))?;
            }
            lines += 1;
            match rates(before, &report, now - *then) {
                Some(line) => writeln!(out, "{line}")?,
                None => writeln!(out, "overlayd was restarted")?,
            }
            out.flush()?;
        }
        before = Some((report, now));
    }
}

/// Returns the titles of the columns that [`rates`] fills.
fn titles(report: &Report) -> String {
    let packets = if report.engine.is_some() { engine_titles() } else { pair("sent/s", "received/s") };
    if report.fast_path.is_none() {
        return packets;
    }
    format!("{packets} {}", pair("fast path out", "fast path in"))
}

/// Formats the rates for the `time` between two reports. Returns `None` if overlayd was restarted. If the
/// reports have no [`Engine`], the packet counts come from the fast path's eBPF programs.
fn rates(before: &Report, after: &Report, time: Duration) -> Option<String> {
    let engines = before.engine.as_ref().zip(after.engine.as_ref());
    let Some(fast_path) = &after.fast_path else {
        return engines.and_then(|(old, new)| engine_rates(old, new));
    };
    let [sent, received] = since(before.fast_path.as_ref()?, fast_path)?;
    let packets = if let Some((old, new)) = engines {
        engine_rates(old, new)?
    } else {
        let ms = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let rate = |packets: PathCounts| {
            per_second(packets.fast_path.saturating_add(packets.slow_path), ms).to_string()
        };
        pair(&rate(sent), &rate(received))
    };
    let [sent, received] = [sent, received]
        .map(|packets| if fast_path.on || packets.fast_path > 0 { share(packets) } else { "off".to_owned() });
    Some(format!("{packets} {}", pair(&sent, &received)))
}

/// Returns the packets sent and received between two reports, or `None` if a counter has decreased.
fn since(before: &FastPathReport, after: &FastPathReport) -> Option<[PathCounts; 2]> {
    let delta = |old: PathCounts, new: PathCounts| {
        let fast_path = new.fast_path.checked_sub(old.fast_path)?;
        Some(PathCounts { fast_path, slow_path: new.slow_path.checked_sub(old.slow_path)? })
    };
    Some([delta(before.sent, after.sent)?, delta(before.received, after.received)?])
}

fn pair(left: &str, right: &str) -> String {
    format!("{left:>13} {right:>12}")
}

/// The widths of the columns in [`engine_titles`] and [`engine_rates`].
const WIDTHS: [usize; 8] = [11, 13, 11, 13, 9, 10, 7, 9];

fn engine_titles() -> String {
    row(["sent/s", "", "received/s", "", "dropped/s", "calls/pkt", "spin", "sleeps/s"].map(str::to_owned))
}

/// Formats the engine's rates between two reports. Returns `None` if a restart of overlayd has reset the
/// counters.
fn engine_rates(before: &Engine, after: &Engine) -> Option<String> {
    let ms = after.uptime_ms.checked_sub(before.uptime_ms)?;
    let old = &before.total;
    let new = &after.total;
    let sent = new.encap.frames.checked_sub(old.encap.frames)?;
    let received = new.decap.frames.checked_sub(old.decap.frames)?;
    let calls = new.system_calls().checked_sub(old.system_calls())?;
    let spinning = new.spin_ns.checked_sub(old.spin_ns)?;
    let time = ms.saturating_mul(1_000_000).saturating_mul((after.workers.len() as u64).max(1));
    Some(row([
        per_second(sent, ms).to_string(),
        bit_rate(new.encap.bytes.checked_sub(old.encap.bytes)?, ms),
        per_second(received, ms).to_string(),
        bit_rate(new.decap.bytes.checked_sub(old.decap.bytes)?, ms),
        per_second(new.dropped_total().checked_sub(old.dropped_total())?, ms).to_string(),
        ratio(calls, sent.saturating_add(received)),
        percent(spinning, time),
        per_second(new.polls.checked_sub(old.polls)?, ms).to_string(),
    ]))
}

fn row(cells: [String; WIDTHS.len()]) -> String {
    let aligned = cells.into_iter().zip(WIDTHS).map(|(cell, width)| format!("{cell:>width$}"));
    aligned.collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::datapath::show::tests::{engine, kernel};

    #[test]
    fn rates_are_computed_from_counter_deltas() {
        let before = engine();
        let mut after = before.clone();
        after.uptime_ms += 2000;
        after.total.encap.frames += 200_000;
        after.total.encap.bytes += 250_000_000;
        after.total.decap.frames += 10;
        after.total.decap.bytes += 1000;
        after.total.sends += 20_001;
        after.total.polls += 3;
        after.total.spin_ns += 500_000_000;
        *after.total.drops.entry("flood".into()).or_default() += 9;
        assert_eq!(
            [engine_titles(), engine_rates(&before, &after).unwrap_or_default()],
            [
                "     sent/s                received/s               dropped/s  calls/pkt    spin  sleeps/s",
                "     100000   1.00 Gbit/s           5   4.00 kbit/s         5       0.10   25.0%         2",
            ]
        );
    }

    #[test]
    fn fast_path_share_covers_only_the_interval() {
        let report = |on, fast_path, slow_path| {
            let sent = PathCounts { fast_path, slow_path };
            Report { fast_path: Some(FastPathReport { on, sent, ..FastPathReport::default() }), ..kernel() }
        };
        let before = report(true, 0, 5000);
        let after = report(true, 198, 5002);
        let time = Duration::from_secs(2);
        let paused = report(false, 198, 5102);
        assert_eq!(
            [Some(titles(&after)), rates(&before, &after, time), rates(&after, &paused, time)]
                .map(Option::unwrap_or_default),
            [
                "       sent/s   received/s fast path out fast path in",
                "          100            0         99.0%            -",
                "           50            0           off          off",
            ]
        );
        assert_eq!(rates(&after, &before, time), None, "decreasing counters must be treated as a restart");
        let [before, after] = [before, after].map(|report| Report { engine: Some(engine()), ..report });
        let line = rates(&before, &after, time).unwrap_or_default();
        assert!(line.len() == titles(&after).len() && line.ends_with("99.0%            -"), "{line}");
    }

    #[test]
    fn counter_reset_is_detected() {
        let before = engine();
        assert_eq!(engine_rates(&before, &Engine::default()), None);
        let mut longer = Engine { uptime_ms: before.uptime_ms + 1, ..Engine::default() };
        assert_eq!(engine_rates(&before, &longer), None);
        longer = before.clone();
        assert!(
            engine_rates(&before, &longer).is_some(),
            "an interval of zero must not be treated as a restart"
        );
    }
}
