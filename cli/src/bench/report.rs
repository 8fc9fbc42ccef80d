//! Formats the results of `mcomp bench` as text or JSON.

use std::collections::BTreeMap;
use std::time::Duration;

use hdrhistogram::Histogram;
use indicatif::{BinaryBytes, HumanCount};
use mcomp_config::{Config, format_duration, format_size};
use serde::Serialize;
use serde_json::{Value, json};

use super::conditions::{ServerRoute, clock, cores, paths_text, ranges};
use super::load::MeasuredRun;
use super::measurements::{ErrorCount, Measurements};
use super::plan::{BenchPlan, RunLength, RunShape};
use crate::exit::ErrorReport;
use crate::output;

const HEADERS: [&str; 12] = [
    "SIZE",
    "DEPTH",
    "CONNECTIONS",
    "READS",
    "OPS/S",
    "BYTES/S",
    "P50 us",
    "P90 us",
    "P99 us",
    "P99.9 us",
    "MAX us",
    "ERRORS",
];

/// The results of all benchmark runs, and the conditions under which they were measured.
#[derive(Debug)]
pub(super) struct BenchReport<'a> {
    pub(super) config: &'a Config,
    pub(super) plan: &'a BenchPlan,
    pub(super) paths: Vec<ServerRoute>,
    pub(super) runs: Vec<MeasuredRun>,
    /// Whether a signal stopped the measurement early.
    pub(super) interrupted: bool,
}

impl BenchReport<'_> {
    /// Formats the report as a line about the conditions, a table with one row per run, and a list
    /// of errors.
    pub(super) fn text(&self) -> String {
        let reads_percent = self.plan.reads_percent;
        let rows = self.runs.iter().map(|run| row(run, reads_percent));
        let mut text = format!("{}\n\n{}", self.conditions(), output::table(&HEADERS, rows));
        for (at, (kind, ErrorCount { count, first })) in self.errors().iter().enumerate() {
            text += if at == 0 { "\n\n" } else { "\n" };
            text += &format!("{count} x {kind}: {first}");
        }
        text
    }

    /// Formats the report as JSON. If no request succeeded, the caller passes the first error as
    /// `failure`, which becomes the reported outcome.
    pub(super) fn json(&self, failure: Option<&ErrorReport>) -> Value {
        let BenchReport {
            config,
            plan,
            paths,
            runs,
            interrupted,
        } = self;
        let (time, count) = match plan.length {
            RunLength::Time(time) => (Some(us(time)), None),
            RunLength::Count(count) => (None, Some(count)),
        };
        let mut reply = json!({
            "outcome": "ok",
            "cluster": config.name(),
            "k": config.k(),
            "n": config.n(),
            "addr": plan.addr,
            "len": plan.len,
            "paths": paths,
            "cores": cores(),
            "clock_us": us(clock()),
            "warm_up_us": us(plan.warm_up),
            "time_us": time,
            "count": count,
            "seed": plan.seed,
            "interrupted": interrupted,
            "runs": runs.iter().map(|run| figures(run, plan.reads_percent)).collect::<Vec<_>>(),
        });
        if let Some(error) = failure {
            reply["outcome"] = error.outcome().into();
            reply["kind"] = error.kind.into();
            reply["error"] = error.message.clone().into();
        }
        reply
    }

    /// Formats the line above the table, which describes the cluster, transports, CPU cores and
    /// timing.
    fn conditions(&self) -> String {
        let BenchReport {
            config,
            plan,
            paths,
            ..
        } = self;
        let length = match plan.length {
            RunLength::Time(time) => format_duration(time),
            RunLength::Count(count) => format!("{} operations", HumanCount(count)),
        };
        let memory = if config.is_on_demand() {
            "memory on demand".to_owned()
        } else {
            format_size(config.k())
        };
        format!(
            "cluster {}, {} x {}; path: {}; cores: {}; clock: {:.3} us; warm-up {}, then {length} \
             a run",
            config.name(),
            config.n(),
            memory,
            paths_text(paths, plan),
            ranges(&cores()),
            us(clock()),
            format_duration(plan.warm_up),
        )
    }

    /// Adds up the errors of all runs, by kind.
    fn errors(&self) -> BTreeMap<&'static str, ErrorCount> {
        let mut all: BTreeMap<&'static str, ErrorCount> = BTreeMap::new();
        for run in &self.runs {
            for (kind, ErrorCount { count, first }) in &run.measurements.errors {
                let of_kind = all.entry(kind).or_insert_with(|| ErrorCount {
                    count: 0,
                    first: first.clone(),
                });
                of_kind.count += count;
            }
        }
        all
    }
}

fn row(run: &MeasuredRun, reads_percent: u8) -> Vec<String> {
    let MeasuredRun {
        shape:
            RunShape {
                size_bytes,
                depth,
                connections,
            },
        measurements,
    } = run;
    let latencies = Latencies::of(&measurements.latencies_ns);
    let latency = |figure: fn(&Latencies) -> f64| {
        latencies
            .as_ref()
            .map_or_else(|| "-".to_owned(), |l| short(figure(l)))
    };
    let operations_per_s = per_second(measurements.operations(), measurements);
    vec![
        format_size(*size_bytes),
        depth.to_string(),
        connections.to_string(),
        format!("{reads_percent} %"),
        HumanCount(operations_per_s.round() as u64).to_string(),
        BinaryBytes((operations_per_s * *size_bytes as f64) as u64).to_string(),
        latency(|l| l.p50_us),
        latency(|l| l.p90_us),
        latency(|l| l.p99_us),
        latency(|l| l.p99_9_us),
        latency(|l| l.max_us),
        measurements.errors().to_string(),
    ]
}

/// The JSON report of one benchmark run. Scripts rely on the field names, so they must not change.
#[derive(Debug, Serialize)]
struct Figures {
    #[serde(flatten)]
    shape: RunShape,
    reads_percent: u8,
    complete: bool,
    elapsed_us: f64,
    operations: u64,
    reads: u64,
    writes: u64,
    warm_up_operations: u64,
    operations_per_s: f64,
    bytes_per_s: f64,
    /// Null if no request succeeded.
    latency: Option<Latencies>,
    errors: u64,
    errors_by_kind: Vec<Value>,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
struct Latencies {
    min_us: f64,
    mean_us: f64,
    p50_us: f64,
    p90_us: f64,
    p99_us: f64,
    p99_9_us: f64,
    max_us: f64,
}

fn figures(run: &MeasuredRun, reads_percent: u8) -> Figures {
    let MeasuredRun {
        shape,
        measurements,
    } = run;
    let operations_per_s = per_second(measurements.operations(), measurements);
    let mut errors_by_kind = Vec::new();
    for (kind, ErrorCount { count, first }) in &measurements.errors {
        errors_by_kind.push(json!({"kind": kind, "count": count, "first": first}));
    }
    Figures {
        shape: *shape,
        reads_percent,
        complete: measurements.is_complete,
        elapsed_us: us(measurements.elapsed()),
        operations: measurements.operations(),
        reads: measurements.reads,
        writes: measurements.writes,
        warm_up_operations: measurements.warm_up_operations,
        operations_per_s,
        bytes_per_s: operations_per_s * shape.size_bytes as f64,
        latency: Latencies::of(&measurements.latencies_ns),
        errors: measurements.errors(),
        errors_by_kind,
    }
}

impl Latencies {
    fn of(latencies_ns: &Histogram<u64>) -> Option<Latencies> {
        let us = |ns: u64| ns as f64 / 1e3;
        let quantile = |quantile: f64| us(latencies_ns.value_at_quantile(quantile));
        (!latencies_ns.is_empty()).then(|| Latencies {
            min_us: us(latencies_ns.min()),
            mean_us: latencies_ns.mean() / 1e3,
            p50_us: quantile(0.5),
            p90_us: quantile(0.9),
            p99_us: quantile(0.99),
            p99_9_us: quantile(0.999),
            max_us: us(latencies_ns.max()),
        })
    }
}

fn per_second(count: u64, measurements: &Measurements) -> f64 {
    let s = measurements.elapsed().as_secs_f64();
    if s > 0.0 { count as f64 / s } else { 0.0 }
}

fn us(duration: Duration) -> f64 {
    duration.as_nanos() as f64 / 1e3
}

/// Formats a latency in microseconds, with fewer decimal places the larger it is: 1.23, 12.3
/// or 123.
fn short(us: f64) -> String {
    match us {
        ..10.0 => format!("{us:.2}"),
        ..100.0 => format!("{us:.1}"),
        _ => HumanCount(us.round() as u64).to_string(),
    }
}
