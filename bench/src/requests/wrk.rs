//! Runs the load generator wrk, and reads its results.

use anyhow::{Context as _, Result, ensure};
use serde::Serialize;
use weft_tests::fabric::HOSTS;
use weft_tests::ns::Namespace;

#[derive(Debug, PartialEq, Serialize)]
pub(super) struct Measurement {
    pub requests_per_s: f64,
    pub p99_ms: f64,
}

/// Requests `path` from the first host for one second.
pub(super) fn run(client: &Namespace, path: &str, connections: u16) -> Result<Measurement> {
    let output =
        client.run("wrk", &format!("--latency -t 1 -d 1 -c {connections} http://{}{path}", HOSTS[0]))?;
    parse(output.ok()?).with_context(|| output.to_string())
}

fn parse(output: &str) -> Result<Measurement> {
    ensure!(!output.contains("Non-2xx") && !output.contains("Socket errors"), "some requests failed");
    let field = |label: &'static str| {
        output.lines().find_map(|line| line.trim().strip_prefix(label)).map(str::trim).context(label)
    };

    let latency = field("99%")?;
    let units = [("us", 0.001), ("ms", 1.0), ("s", 1000.0)];
    let p99_ms = units
        .into_iter()
        .find_map(|(unit, factor)| Some(latency.strip_suffix(unit)?.parse::<f64>().ok()? * factor));
    Ok(Measurement {
        requests_per_s: field("Requests/sec:")?.parse()?,
        p99_ms: p99_ms.context("the latency has no known unit")?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_count_only_if_every_request_succeeded() {
        let output = "     90%  310.00us\n     99%  500.00us\nRequests/sec:   9120.50\n";
        assert_eq!(parse(output).ok(), Some(Measurement { requests_per_s: 9120.5, p99_ms: 0.5 }));
        assert!(parse(&format!("{output}  Non-2xx or 3xx responses: 3\n")).is_err());
    }
}
