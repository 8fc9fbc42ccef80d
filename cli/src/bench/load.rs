//! Executes one benchmark run: starts a worker thread per connection, waits for the threads, and
//! merges their measurements.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::thread;
use std::time::{Duration, Instant};

use fastrand::Rng;
use mcomp_client::{Cluster, Options};

use super::measurements::Measurements;
use super::plan::{BenchPlan, RunLength, RunShape};
use super::worker::{Progress, RequestCounter, Task, Worker};
use crate::exit::{CliError, Exit};

/// How often the progress bar is updated.
const TICK: Duration = Duration::from_millis(100);

/// The parameters and results of one benchmark run.
#[derive(Debug)]
pub(super) struct MeasuredRun {
    pub(super) shape: RunShape,
    pub(super) measurements: Measurements,
}

/// Executes one benchmark run. Calls `progress` periodically with the completed fraction, from 0
/// to 1.
pub(super) fn run(
    plan: &BenchPlan,
    shape: RunShape,
    options: &Options,
    random: &mut Rng,
    stop: &AtomicBool,
    mut progress: impl FnMut(f64),
) -> anyhow::Result<MeasuredRun> {
    let done: Vec<RequestCounter> = (0..shape.connections)
        .map(|_| RequestCounter::default())
        .collect();
    let started = Instant::now();
    let mut workers = Vec::new();
    for (index, done) in (0..).zip(&done) {
        let cluster = Cluster::with_options(Options {
            max_connections: 1,
            ..options.clone()
        })?;
        let task = task(plan, shape, index, started)?;
        workers.push(Worker::new(
            task,
            Progress { stop, done },
            cluster,
            random.fork(),
        ));
    }
    let measurements = run_threads(workers, stop, || {
        progress(fraction_done(plan, started, &done))
    })?;
    Ok(MeasuredRun {
        shape,
        measurements,
    })
}

/// Builds the task for worker thread `index`. If the run is limited by a request count, the
/// requests are divided evenly among the threads.
fn task(plan: &BenchPlan, shape: RunShape, index: u64, started: Instant) -> Result<Task, CliError> {
    let threads = u64::from(shape.connections);
    let (time, count) = match plan.length {
        RunLength::Time(time) => (Some(time), u64::MAX),
        RunLength::Count(count) => (None, count / threads + u64::from(index < count % threads)),
    };
    Ok(Task {
        addresses: plan.addresses(&shape)?,
        size_bytes: shape.size_bytes as usize,
        depth: shape.depth,
        reads_percent: plan.reads_percent,
        fence: plan.fence,
        warm_until: started + plan.warm_up,
        time,
        count,
    })
}

fn run_threads(
    workers: Vec<Worker<'_>>,
    stop: &AtomicBool,
    tick: impl FnMut(),
) -> Result<Measurements, CliError> {
    let (sender, results) = channel();
    thread::scope(|scope| {
        for worker in workers {
            let sender = sender.clone();
            // The receiver outlives the threads, so the send can't fail.
            let body = move || drop(sender.send(worker.run()));
            let spawned = thread::Builder::new()
                .name("bench".into())
                .spawn_scoped(scope, body);
            if let Err(error) = spawned {
                stop.store(true, Ordering::Relaxed);
                let text =
                    format!("cannot start another thread: {error}; choose fewer --connections");
                return Err(CliError::new(Exit::TRY_AGAIN, "busy", text));
            }
        }
        drop(sender);
        Ok(collect(&results, tick))
    })
}

/// Merges the measurements of all worker threads as they finish, and calls `tick` periodically
/// while waiting.
fn collect(results: &Receiver<Measurements>, mut tick: impl FnMut()) -> Measurements {
    let mut all = Measurements::default();
    loop {
        match results.recv_timeout(TICK) {
            Ok(measurements) => all.merge(measurements),
            Err(RecvTimeoutError::Timeout) => tick(),
            Err(RecvTimeoutError::Disconnected) => return all,
        }
    }
}

fn fraction_done(plan: &BenchPlan, started: Instant, done: &[RequestCounter]) -> f64 {
    let (now, total) = match plan.length {
        RunLength::Time(time) => (
            started.elapsed().as_secs_f64(),
            (plan.warm_up + time).as_secs_f64(),
        ),
        RunLength::Count(count) => {
            let done: u64 = done.iter().map(|done| done.0.load(Ordering::Relaxed)).sum();
            (done as f64, count as f64)
        }
    };
    (now / total).min(1.0)
}
