//! Defines the metrics and routes of the `datapath` benchmark, and summarizes their samples over all rounds.
//! This module performs no I/O.

use anyhow::{Result, anyhow};
use clap::ValueEnum;
use serde::Serialize;

use crate::report::median;

/// A measured quantity. The variant names are the values of `--only`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(super) enum Metric {
    /// Redis GET, 1 client.
    Redis1,
    /// Redis GET, 50 clients.
    Redis50,
    /// One TCP stream.
    Tcp1,
    /// Four TCP streams.
    Tcp4,
    /// CPU time of a TCP round trip.
    Pingpong,
    /// CPU time of a 64-byte UDP datagram.
    Udp64,
    /// CPU time of 60 KiB of TCP.
    Bulk,
    /// CPU time of a short connection.
    Connect,
    /// CPU time of a short connection with a response of 1,000 bytes.
    Connect1000,
    /// CPU time of a 64-byte UDP datagram with 1,000 concurrent flows.
    Flows,
    /// Sixteen TCP streams. This metric and the following ones are not measured by default.
    Tcp16,
    /// CPU time of a 1400-byte UDP datagram.
    Udp1400,
    /// nginx, 16 clients with a connection for each request.
    Nginx,
    /// Flood ping.
    Ping,
    /// One TCP stream over an underlay with an MTU of 9000.
    Jumbo1,
    /// Four TCP streams over an underlay with an MTU of 9000.
    Jumbo4,
}

/// The unit of the metrics for which lower is better.
const TIME: &str = "us";

impl Metric {
    /// Returns the metric's display name and unit.
    pub(super) fn title_and_unit(self) -> (&'static str, &'static str) {
        match self {
            Self::Redis1 => ("Redis GET, 1 client", "k/s"),
            Self::Redis50 => ("Redis GET, 50 clients", "k/s"),
            Self::Tcp1 => ("TCP, 1 stream", "Gbit/s"),
            Self::Tcp4 => ("TCP, 4 streams", "Gbit/s"),
            Self::Pingpong => ("cost of a TCP round trip", TIME),
            Self::Udp64 => ("cost of UDP, 64 bytes", TIME),
            Self::Bulk => ("cost of 60 KiB of TCP", TIME),
            Self::Connect => ("cost of a short connection", TIME),
            Self::Connect1000 => ("cost of a short connection, 1,000-byte response", TIME),
            Self::Flows => ("cost of UDP, 64 bytes, 1,000 flows", TIME),
            Self::Tcp16 => ("TCP, 16 streams", "Gbit/s"),
            Self::Udp1400 => ("cost of UDP, 1400 bytes", TIME),
            Self::Nginx => ("nginx without keep-alive", "k/s"),
            Self::Ping => ("flood ping, average", TIME),
            Self::Jumbo1 => ("TCP, 1 stream, underlay MTU 9000", "Gbit/s"),
            Self::Jumbo4 => ("TCP, 4 streams, underlay MTU 9000", "Gbit/s"),
        }
    }

    /// Returns the underlay MTU with which the metric is measured.
    fn mtu(self) -> u32 {
        if matches!(self, Self::Jumbo1 | Self::Jumbo4) { 9000 } else { 1500 }
    }
}

/// The source and destination of the traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Route {
    /// From a container to a container on the other host.
    Direct,
    /// From a container to a container on the other host, through a DNAT rule.
    Service,
    /// Between two containers on the same host.
    Local,
    /// Between two containers on the same host, through a DNAT rule.
    LocalService,
    /// From a host to a published port of the other.
    Published,
    /// From a container to the other host's own address, masqueraded.
    Outside,
}

/// A row of the table, written `METRIC` or `METRIC@ROUTE`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub(super) struct Row {
    pub(super) metric: Metric,
    pub(super) route: Route,
}

impl Row {
    pub(super) fn parse(text: &str) -> Result<Self> {
        fn one_of<T: ValueEnum>(word: &str) -> Result<T> {
            let names: Vec<_> = T::value_variants().iter().map(name).collect();
            T::from_str(word, false).map_err(|_| anyhow!("{word} is not one of {}", names.join(", ")))
        }
        let (metric, route) = text.split_once('@').unwrap_or((text, "direct"));
        Ok(Self { metric: one_of(metric)?, route: one_of(route)? })
    }

    /// Returns the rows for `--routes`: Redis and nginx, followed by three CPU cost metrics on every route.
    pub(super) fn for_all_routes() -> Vec<Self> {
        let applications = [
            (Metric::Redis50, Route::Service),
            (Metric::Nginx, Route::Direct),
            (Metric::Nginx, Route::Service),
        ];
        let costs =
            |&route: &Route| [Metric::Pingpong, Metric::Bulk, Metric::Connect].map(|metric| (metric, route));
        let all = applications.into_iter().chain(Route::value_variants().iter().flat_map(costs));
        all.map(|(metric, route)| Self { metric, route }).collect()
    }

    pub(super) fn title(self) -> String {
        let title = self.metric.title_and_unit().0;
        if self.route == Route::Direct { title.to_owned() } else { format!("{}: {title}", name(&self.route)) }
    }

    /// Returns the underlay MTU that this row needs.
    pub(super) fn mtu(self) -> u32 {
        self.metric.mtu()
    }
}

fn name(value: &impl ValueEnum) -> String {
    value.to_possible_value().map_or_default(|possible| possible.get_name().to_owned())
}

/// The results of one row in one round, in the metric's unit.
#[derive(Debug, Clone, Copy, Serialize)]
pub(super) struct Sample {
    /// The 1-based round number.
    pub(super) round: u32,
    #[serde(flatten)]
    pub(super) row: Row,
    /// The result between containers with flannel's set-up.
    pub(super) flannel: f64,
    /// The result between containers with overlayd.
    pub(super) rust: f64,
    /// The result directly between the flannel hosts, which is the best that an overlay can reach.
    pub(super) hosts: f64,
    /// The fraction of overlayd's packets that took the fast path, or `None` if overlayd counted no packets.
    pub(super) share: Option<f64>,
}

/// The speedup over flannel's set-up: the median and the range of the per-round ratios.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub(super) struct Ratio {
    pub(super) median: f64,
    pub(super) lowest: f64,
    pub(super) highest: f64,
}

impl Ratio {
    /// Summarizes the ratios of all rounds.
    pub(super) fn of(ratios: &[f64]) -> Self {
        Self {
            median: median(ratios.iter().copied()),
            lowest: ratios.iter().copied().fold(f64::INFINITY, f64::min),
            highest: ratios.iter().copied().fold(0.0, f64::max),
        }
    }
}

impl std::fmt::Display for Ratio {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:.2} ({:.2}..{:.2})", self.median, self.lowest, self.highest)
    }
}

/// The summary of one row over all rounds.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub(super) struct Summary {
    #[serde(flatten)]
    pub(super) row: Row,
    /// The median of flannel's results, in the metric's unit.
    pub(super) flannel: f64,
    pub(super) rust: Ratio,
    pub(super) hosts: Ratio,
    /// The median fraction of packets that took the fast path.
    pub(super) share: Option<f64>,
}

impl Summary {
    pub(super) fn new(row: Row, samples: &[Sample]) -> Self {
        let row_samples = || samples.iter().filter(|s| s.row == row);
        let less_is_better = row.metric.title_and_unit().1 == TIME;
        let ratio = |value: fn(&Sample) -> f64| {
            let speedup =
                |s: &Sample| if less_is_better { s.flannel / value(s) } else { value(s) / s.flannel };
            Ratio::of(&row_samples().map(speedup).collect::<Vec<_>>())
        };
        let shares = || row_samples().filter_map(|s| s.share);
        Self {
            row,
            flannel: median(row_samples().map(|s| s.flannel)),
            rust: ratio(|s| s.rust),
            hosts: ratio(|s| s.hosts),
            share: shares().next().map(|_| median(shares())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(metric: Metric, flannel: f64, rust: f64, share: Option<f64>) -> Sample {
        Sample { round: 1, row: Row { metric, route: Route::Direct }, flannel, rust, hosts: flannel, share }
    }

    #[test]
    fn ratios_are_taken_within_a_round_before_the_median() {
        // The machine is three times as fast in round 2; the ratio of the medians would be 0.8.
        let all = [(10.0, 8.0), (30.0, 15.0), (10.0, 6.0)].map(|(a, b)| sample(Metric::Tcp1, a, b, None));
        let out = Summary::new(all[0].row, &all);
        assert_eq!((out.rust, out.share), (Ratio { median: 0.6, lowest: 0.5, highest: 0.8 }, None));
    }

    #[test]
    fn ratio_is_inverted_for_time_metrics() {
        let all = [sample(Metric::Udp64, 10.0, 5.0, Some(0.9)), sample(Metric::Tcp1, 1.0, 9.0, Some(1.0))];
        let out = Summary::new(all[0].row, &all);
        assert_eq!((out.rust.to_string().as_str(), out.share), ("2.00 (2.00..2.00)", Some(0.9)));
    }
}
