//! Makes metrics, and registers them.

use prometheus::{
    Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts, Registry,
};

const FITS: &str = "names and labels are constants that fit together";

/// The least of the upper limits of a histogram and the number of them, each twice the one before, as etcd has them.
pub(super) type Buckets = (f64, usize);

/// Makes metrics for a registry.
#[derive(Debug, Default)]
pub(super) struct Maker(pub(super) Registry);

impl Maker {
    pub(super) fn counter(&self, name: &str, help: &str) -> IntCounter {
        let counter = IntCounter::new(name, help).expect(FITS);
        self.0.register(Box::new(counter.clone())).expect(FITS);
        counter
    }

    pub(super) fn counters(&self, name: &str, help: &str, labels: &[&str]) -> IntCounterVec {
        let counters = IntCounterVec::new(Opts::new(name, help), labels).expect(FITS);
        self.0.register(Box::new(counters.clone())).expect(FITS);
        counters
    }

    pub(super) fn gauge(&self, name: &str, help: &str) -> IntGauge {
        self.gauges(name, help, &[]).with_label_values(&[])
    }

    pub(super) fn gauges(&self, name: &str, help: &str, labels: &[&str]) -> IntGaugeVec {
        let gauges = IntGaugeVec::new(Opts::new(name, help), labels).expect(FITS);
        self.0.register(Box::new(gauges.clone())).expect(FITS);
        gauges
    }

    pub(super) fn histogram(&self, name: &str, help: &str, buckets: Buckets) -> Histogram {
        self.histograms(name, help, &[], Some(buckets)).with_label_values(&[])
    }

    /// Without `buckets`, Prometheus's default buckets are used.
    pub(super) fn histograms(
        &self,
        name: &str,
        help: &str,
        labels: &[&str],
        buckets: Option<Buckets>,
    ) -> HistogramVec {
        let mut options = HistogramOpts::new(name, help);
        if let Some((start, count)) = buckets {
            options = options.buckets(prometheus::exponential_buckets(start, 2.0, count).expect(FITS));
        }
        let histograms = HistogramVec::new(options, labels).expect(FITS);
        self.0.register(Box::new(histograms.clone())).expect(FITS);
        histograms
    }
}
