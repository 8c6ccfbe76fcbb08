//! Helpers that create Prometheus metrics and add them to the member's registry.

use prometheus::{
    Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts, Registry,
};

const VALID_METRIC: &str = "metric names and labels are valid constants";

/// Exponential histogram buckets: the first upper bound and the number of buckets. Each bound is twice the
/// previous one, as in etcd.
pub(super) type Buckets = (f64, usize);

/// A registry with methods that create and register metrics.
#[derive(Debug, Default)]
pub(super) struct MetricFactory(pub(super) Registry);

impl MetricFactory {
    pub(super) fn counter(&self, name: &str, help: &str) -> IntCounter {
        let counter = IntCounter::new(name, help).expect(VALID_METRIC);
        self.0.register(Box::new(counter.clone())).expect(VALID_METRIC);
        counter
    }

    pub(super) fn counters(&self, name: &str, help: &str, labels: &[&str]) -> IntCounterVec {
        let counters = IntCounterVec::new(Opts::new(name, help), labels).expect(VALID_METRIC);
        self.0.register(Box::new(counters.clone())).expect(VALID_METRIC);
        counters
    }

    pub(super) fn gauge(&self, name: &str, help: &str) -> IntGauge {
        self.gauges(name, help, &[]).with_label_values(&[])
    }

    pub(super) fn gauges(&self, name: &str, help: &str, labels: &[&str]) -> IntGaugeVec {
        let gauges = IntGaugeVec::new(Opts::new(name, help), labels).expect(VALID_METRIC);
        self.0.register(Box::new(gauges.clone())).expect(VALID_METRIC);
        gauges
    }

    pub(super) fn histogram(&self, name: &str, help: &str, buckets: Buckets) -> Histogram {
        self.histograms(name, help, &[], Some(buckets)).with_label_values(&[])
    }

    /// Creates a labelled histogram. Without `buckets`, it uses Prometheus's default buckets.
    pub(super) fn histograms(
        &self,
        name: &str,
        help: &str,
        labels: &[&str],
        buckets: Option<Buckets>,
    ) -> HistogramVec {
        let mut options = HistogramOpts::new(name, help);
        if let Some((start, count)) = buckets {
            options =
                options.buckets(prometheus::exponential_buckets(start, 2.0, count).expect(VALID_METRIC));
        }
        let histograms = HistogramVec::new(options, labels).expect(VALID_METRIC);
        self.0.register(Box::new(histograms.clone())).expect(VALID_METRIC);
        histograms
    }
}
