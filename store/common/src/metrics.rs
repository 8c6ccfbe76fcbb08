//! Renders values that are read at scrape time in the Prometheus text format (version 0.0.4).

use std::fmt::{Display, Write as _};

/// A response to `GET /metrics`. A metric whose name ends in `_total` is a counter, and any other a gauge.
#[derive(Debug, Default)]
pub struct Page {
    pub text: String,
    /// The prefix of the names that are added.
    pub prefix: &'static str,
    /// The metrics that are gauges in spite of their names.
    pub gauges: &'static [&'static str],
}

impl Page {
    /// Appends a metric. Each sample consists of its labels, in braces, and a value.
    pub fn add(
        &mut self,
        name: &str,
        help: &str,
        samples: impl IntoIterator<Item = (impl Display, impl Display)>,
    ) {
        let Self { text, prefix, gauges } = self;
        let kind = if name.ends_with("_total") && !gauges.contains(&name) { "counter" } else { "gauge" };

        // Writing to a string cannot fail.
        let _ = writeln!(text, "# HELP {prefix}{name} {help}\n# TYPE {prefix}{name} {kind}");
        for (labels, value) in samples {
            let _ = writeln!(text, "{prefix}{name}{labels} {value}");
        }
    }

    /// Appends a metric without labels.
    pub fn value(&mut self, name: &str, help: &str, value: impl Display) {
        self.add(name, help, [("", value)]);
    }
}
