//! Faults: paused workers, and frozen and killed servers. The test calls `tick` of each in a loop.

use std::process::Stdio;
use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant};

use fastrand::Rng;
use rustix::process::Signal;

use super::tally::{Event, Tally, parse_report};
use super::{SERVERS, worker};
use crate::harness::{Cluster, Process, lines_of, send_signal};

/// A worker that alternates between some operations and a pause.
///
/// A pause follows a number of operations and not a time, so that a worker also advances on a
/// loaded machine. The signal arrives up to a tick later, at any point of a later operation.
pub(super) struct WorkerProcess {
    process: Process,
    lines: Receiver<String>,
    state: WorkerState,
    max_pause: Duration,
    random: Rng,
}

#[derive(Clone, Copy)]
enum WorkerState {
    Running { reports_left: u64 },
    Paused { until: Instant },
}

impl WorkerProcess {
    pub(super) fn start(
        cluster: &Cluster,
        number: u64,
        max_pause: Duration,
        mut random: Rng,
    ) -> WorkerProcess {
        let mut command = worker::command(cluster, number, random.u64(..));
        let mut child = command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .expect("a worker");
        let lines = lines_of(child.stdout.take().expect("a pipe"));
        let state = WorkerState::Running { reports_left: 1 };
        WorkerProcess {
            process: Process(child),
            lines,
            state,
            max_pause,
            random,
        }
    }

    /// Counts the new reports, and begins or ends a pause.
    pub(super) fn tick(&mut self, tally: &Tally) {
        assert_eq!(
            self.process.0.try_wait().expect("a child"),
            None,
            "a worker has ended"
        );
        let reports = self.lines.try_iter().filter_map(|line| parse_report(&line));
        let count = reports.map(|report| tally.add(report)).count() as u64;
        self.state = match self.state {
            WorkerState::Running { reports_left } if count < reports_left => WorkerState::Running {
                reports_left: reports_left - count,
            },
            WorkerState::Running { .. } => self.pause(tally),
            WorkerState::Paused { until } if Instant::now() < until => self.state,
            WorkerState::Paused { .. } => self.resume(),
        };
    }

    fn pause(&mut self, tally: &Tally) -> WorkerState {
        send_signal(self.process.0.id(), Signal::STOP);
        tally.add(Ok(Event::WorkerPaused));
        WorkerState::Paused {
            until: Instant::now() + mostly_short(self.max_pause, &mut self.random),
        }
    }

    fn resume(&mut self) -> WorkerState {
        send_signal(self.process.0.id(), Signal::CONT);
        // Longer pauses come with more operations between them, so that workers still run side by
        // side.
        let max_reports = 50 * self.max_pause.as_secs();
        WorkerState::Running {
            reports_left: self.random.u64(1..=max_reports),
        }
    }
}

/// Freezes and kills random servers in turn, one at a time.
pub(super) struct ServerFaults {
    fault: Option<Fault>,
    /// Time at which the fault ends, or the next one begins.
    next_change: Instant,
    max_pause: Duration,
    random: Rng,
}

enum Fault {
    Frozen(u32),
    Killed(u32),
}

impl ServerFaults {
    pub(super) fn new(max_pause: Duration, random: Rng) -> ServerFaults {
        ServerFaults {
            fault: None,
            next_change: Instant::now() + max_pause,
            max_pause,
            random,
        }
    }

    /// Begins or ends a fault, if its time has come.
    pub(super) fn tick(&mut self, cluster: &mut Cluster, tally: &Tally) {
        if Instant::now() < self.next_change {
            return;
        }
        if self.fault.is_some() {
            self.end_fault(cluster);
            self.next_change = Instant::now() + self.max_pause.mul_f64(self.random.f64());
        } else if has_advanced(tally) {
            self.begin_fault(cluster, tally);
            self.next_change = Instant::now() + self.max_pause.mul_f64(self.random.f64().powi(2));
        }
    }

    fn begin_fault(&mut self, cluster: &mut Cluster, tally: &Tally) {
        let server = self.random.u32(..SERVERS);
        if tally.count(Event::ServerKilled) < tally.count(Event::ServerFrozen) {
            cluster.kill_server(server);
            tally.add(Ok(Event::ServerKilled));
            self.fault = Some(Fault::Killed(server));
        } else {
            cluster.freeze_server(server);
            tally.add(Ok(Event::ServerFrozen));
            self.fault = Some(Fault::Frozen(server));
        }
    }

    pub(super) fn end_fault(&mut self, cluster: &mut Cluster) {
        match self.fault.take() {
            Some(Fault::Frozen(server)) => cluster.signal_server(server, Signal::CONT),
            Some(Fault::Killed(server)) => cluster.start_server(server),
            None => {}
        }
    }
}

/// Whether the workers have done enough for another fault. Otherwise a slow cluster would never
/// have a leader.
fn has_advanced(tally: &Tally) -> bool {
    let faults = tally.count(Event::ServerFrozen) + tally.count(Event::ServerKilled);
    tally.count(Event::Removed) > 10 * faults
}

/// A random time up to `max`. Half of the times are below a thirtieth of it.
fn mostly_short(max: Duration, random: &mut Rng) -> Duration {
    max.mul_f64(random.f64().powi(5))
}
