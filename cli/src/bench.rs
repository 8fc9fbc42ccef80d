//! `mcomp bench`: measures a running cluster's throughput and latency, as seen from this machine.
//!
//! A benchmark consists of one *run* for each combination of request size, batch depth and number
//! of connections. `plan` derives the runs from the flags, `load` executes each run on `worker`
//! threads, and `report` prints the results.
//!
//! - The benchmark writes only inside the range given by `--at` and `--len`.
//! - Ctrl-C or SIGTERM stops it early and prints the results so far. A second signal terminates the
//!   process immediately.
//! - Failed requests are counted by kind of error. If no request succeeds, the first error
//!   determines the exit code.
//!
//! Comparisons with other systems are the job of the separate `mcomp-bench` program.

mod conditions;
mod load;
mod measurements;
mod plan;
mod report;
mod worker;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use fastrand::Rng;
use mcomp_client::meta::{AllocationSpec, EPHEMERAL};
use mcomp_client::{Cluster, Options, Session};
use mcomp_config::format_size;
use mcomp_launch::interrupt::{self, Response};
use signal_hook::consts::{SIGINT, SIGTERM};

use self::load::MeasuredRun;
use self::plan::{BenchPlan, RunShape, check_flags};
use self::report::BenchReport;
use crate::exit::{CliError, ErrorReport, Exit};
use crate::flags::BenchArgs;
use crate::globals::Globals;
use crate::output::{self, progress};
use crate::report::message;

/// After a stop signal, how long we wait for outstanding requests so that we can still print the
/// results so far. When this expires, the process is terminated.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// How much memory we read by default in a cluster that takes its memory on demand.
const OWN_RANGE_BYTES: u64 = 64 << 20;

pub(crate) fn run(globals: &Globals, args: &BenchArgs) -> anyhow::Result<Exit> {
    check_flags(args)?;
    let config = globals.config()?;
    let cluster = globals.cluster_of(&config)?;
    cluster.present_space()?;
    let options = Options::for_command(&cluster.admin().config_with_servers(&config));
    let mut plan = BenchPlan::new(args, globals.fence, options.space)?;
    let _session = if config.is_on_demand() && args.at.is_none() && args.len.is_none() {
        Some(allocate_range(&cluster, &mut plan)?)
    } else {
        None
    };
    let paths = conditions::paths(&config, &options, &plan)?;
    if args.local {
        conditions::check_local(&config, &options, &paths)?;
    }
    let stop = Arc::new(AtomicBool::new(false));
    let stopping = Arc::clone(&stop);
    let _guard = interrupt::catch(&[SIGINT, SIGTERM], move |_| {
        stopping.store(true, Ordering::Relaxed);
        Response::Deferred(STOP_TIMEOUT)
    })
    .map_err(|error| CliError::io("catch signals", &error))?;
    let runs = measure(globals, &plan, &options, &stop)?;
    let interrupted = stop.load(Ordering::Relaxed);
    finish(
        globals,
        &BenchReport {
            config: &config,
            plan: &plan,
            paths,
            runs,
            interrupted,
        },
    )
}

/// Points `plan` at a new allocation, which lasts as long as the returned session. Nearly all
/// addresses of an on-demand cluster have no memory, and reading those is unrealistically fast.
fn allocate_range(cluster: &Cluster, plan: &mut BenchPlan) -> anyhow::Result<Session> {
    // Twice a request's size always contains an aligned range.
    let needed = plan.shapes.iter().map(|shape| 2 * shape.size_bytes);
    plan.len = needed.fold(OWN_RANGE_BYTES, u64::max);
    let session = cluster.session()?;
    let spec = AllocationSpec {
        size: plan.len,
        labels: vec![(EPHEMERAL.0.to_owned(), EPHEMERAL.1.to_owned())],
        ..AllocationSpec::default()
    };
    plan.addr = session.allocate(spec)?.addr;
    Ok(session)
}

/// Executes the planned runs in order. If `stop` is set, returns the results measured so far.
fn measure(
    globals: &Globals,
    plan: &BenchPlan,
    options: &Options,
    stop: &AtomicBool,
) -> anyhow::Result<Vec<MeasuredRun>> {
    let mut bar = progress::fraction_bar(globals);
    let mut random = Rng::with_seed(plan.seed);
    let total = plan.shapes.len();
    let mut runs = Vec::new();
    for (index, &shape) in plan.shapes.iter().enumerate() {
        let label = label(index, total, shape);
        let run = load::run(plan, shape, options, &mut random, stop, |part| {
            bar(&label, (index as f64 + part) / total as f64);
        })?;
        let is_stopped = stop.load(Ordering::Relaxed);
        // A run that was interrupted during its warm-up has no results to report.
        if !is_stopped || run.measurements.span.is_some() {
            runs.push(run);
        }
        if is_stopped {
            break;
        }
    }
    Ok(runs)
}

fn label(index: usize, total: usize, shape: RunShape) -> String {
    let RunShape {
        size_bytes,
        depth,
        connections,
    } = shape;
    let size = format_size(size_bytes);
    format!(
        "run {} of {total}: {size}, depth {depth}, connections {connections}",
        index + 1
    )
}

/// Prints the benchmark results and returns the exit code.
fn finish(globals: &Globals, report: &BenchReport<'_>) -> anyhow::Result<Exit> {
    let failure = failure(&report.runs);
    if globals.json {
        output::json(&report.json(failure.as_ref()))?;
    } else {
        output::line(report.text())?;
    }
    if report.interrupted {
        let measured = report.runs.len();
        let all = report.plan.shapes.len();
        globals.note(format_args!(
            "interrupted: {measured} of {all} runs were measured, the last one only up to the \
             signal"
        ));
    }
    let Some(error) = failure else {
        return Ok(Exit::DONE);
    };
    message(&error.message);
    Ok(error.exit)
}

/// Decides whether the benchmark as a whole has failed. Returns the first error if not a single
/// request succeeded.
fn failure(runs: &[MeasuredRun]) -> Option<ErrorReport> {
    let (_, error) = runs
        .iter()
        .find_map(|run| run.measurements.first_error.as_ref())?;
    let succeeded = runs.iter().any(|run| run.measurements.operations() > 0);
    if succeeded {
        return None;
    }
    Some(ErrorReport::of(&error.clone().into()))
}
