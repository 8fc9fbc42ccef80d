//! Writes metrics in the Prometheus text format, version 0.0.4. We use this format because all
//! monitoring systems understand it, and it is the only one that `promtool check metrics` accepts.

use std::fmt::Display;

use mcomp_wire::printable;

use super::HttpResponse;

/// Builds the response to a `/metrics` request. Every metric name is prefixed with `mcomp_`.
#[derive(Debug, Default)]
pub struct MetricsPage(String);

/// Writes the samples of one metric to a [`MetricsPage`].
#[derive(Debug)]
pub struct Metric<'a> {
    text: &'a mut String,
    name: &'a str,
}

impl MetricsPage {
    /// Starts a gauge metric.
    pub fn gauge<'a>(&'a mut self, name: &'a str, help: &str) -> Metric<'a> {
        self.begin(name, "gauge", help)
    }

    /// Starts a counter metric. By Prometheus convention, `name` must end in `_total`.
    pub fn counter<'a>(&'a mut self, name: &'a str, help: &str) -> Metric<'a> {
        self.begin(name, "counter", help)
    }

    /// Starts a histogram metric.
    pub fn histogram<'a>(&'a mut self, name: &'a str, help: &str) -> Metric<'a> {
        self.begin(name, "histogram", help)
    }

    fn begin<'a>(&'a mut self, name: &'a str, kind: &str, help: &str) -> Metric<'a> {
        self.0 += &format!("# HELP mcomp_{name} {help}\n# TYPE mcomp_{name} {kind}\n");
        Metric {
            text: &mut self.0,
            name,
        }
    }
}

impl Metric<'_> {
    /// Writes the metric as a single sample without labels.
    pub fn value(mut self, value: impl Display) {
        self.sample("", &[], value);
    }

    /// Writes one sample for each value of the label `label`.
    pub fn by<'l>(mut self, label: &str, samples: impl IntoIterator<Item = (&'l str, u64)>) {
        for (word, value) in samples {
            self.sample("", &[(label, word)], value);
        }
    }

    /// Writes a Prometheus info metric: a single sample with value 1, whose labels carry the
    /// information.
    pub fn info(mut self, labels: &[(&str, &str)]) {
        self.sample("", labels, 1);
    }

    /// Writes one histogram. Each of `buckets` is an upper bound and the count for that bucket
    /// alone, which we convert to the cumulative counts that Prometheus expects.
    pub fn buckets(&mut self, labels: &[(&str, &str)], buckets: &[(f64, u64)], sum: f64) {
        let mut total = 0;
        for (bound, count) in buckets {
            total += count;
            let bound = if bound.is_finite() {
                bound.to_string()
            } else {
                "+Inf".to_owned()
            };
            self.sample(
                "_bucket",
                &[&[("le", bound.as_str())], labels].concat(),
                total,
            );
        }
        self.sample("_sum", labels, sum);
        self.sample("_count", labels, total);
    }

    fn sample(&mut self, suffix: &str, labels: &[(&str, &str)], value: impl Display) {
        let escaped = |text: &str| {
            printable::line(text)
                .replace('\\', r"\\")
                .replace('"', "\\\"")
        };
        let labels: Vec<String> = labels
            .iter()
            .map(|(name, text)| format!("{name}=\"{}\"", escaped(text)))
            .collect();
        let labels = if labels.is_empty() {
            String::new()
        } else {
            format!("{{{}}}", labels.join(","))
        };
        *self.text += &format!("mcomp_{}{suffix}{labels} {value}\n", self.name);
    }
}

impl From<MetricsPage> for HttpResponse {
    fn from(page: MetricsPage) -> HttpResponse {
        HttpResponse::new(
            200,
            "text/plain; version=0.0.4; charset=utf-8",
            page.0.into_bytes(),
        )
    }
}
