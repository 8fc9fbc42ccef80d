//! A computation on several machines runs through random outages, and then through the death of a
//! machine. Its result equals that of a serial run bit for bit, and only the death needs an
//! operator.
//!
//! Each fault occurs once alone, and then in rounds with all others. At `MCOMP_TEST_SCALE=15`, the
//! lease is the default one, an outage lasts a minute, and the test takes ten minutes.

mod grid;

use std::time::{Duration, Instant};

use fastrand::Rng;
use jiff::Timestamp;
use rustix::process::Signal;
use serde_json::Value;

use super::machines::{Machines, start_pager};
use super::program::Program;
use crate::harness::{Process, Setup, freeze, scaled, seed_or, send_signal, wait_until};
pub(super) use grid::{disturb, work};

/// The machine of each worker. The first one maps in place.
const PLACEMENT: [usize; grid::WORKERS] = [0, 1, 2, 2];
/// Steps which show that the stencil continues.
const PROGRESS_STEPS: u64 = 10;

#[test]
fn a_stencil_outlasts_outages_and_a_dead_machine() {
    let mut run = Run::start(Rng::with_seed(seed_or(1)));
    for fault in run.draw_faults() {
        run.suffer_alone(fault);
    }
    for _ in 0..scaled(1).div_ceil(5) {
        run.suffer_all();
    }
    run.finish();

    run.clear_other_jobs();
    for (program, worker) in run.workers.iter_mut().zip(0..) {
        program.tell(&format!("stencil {worker}"));
    }
    run.await_progress();
    run.await_unpoisoned_snapshot();
    let dead = run.rng.usize(1..=2);
    run.lose_machine(dead);
    run.restore_without(dead);
    run.finish();
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    StoppedServer(u32),
    KilledServer(u32),
    /// The link of this machine.
    CutLink(usize),
    StoppedWorker(usize),
    /// A job on this machine, which is killed at the end of the fault.
    OtherJob(usize),
}

/// A job that is killed as a whole when it is dropped. The pager goes first, so it saves nothing.
struct OtherJob {
    _pager: Process,
    program: Program,
}

/// The stencil and its surroundings.
struct Run {
    workers: Vec<Program>,
    other_job: Option<OtherJob>,
    started_jobs: u32,
    machines: Machines,
    lease: Duration,
    outage: Duration,
    rng: Rng,
    began: Instant,
}

/// A file in the folder of the snapshots.
#[derive(Debug)]
struct Snapshot {
    path: String,
    cut_at: Timestamp,
    poisoned_blocks: u64,
}

/// The stencil.
impl Run {
    fn start(rng: Rng) -> Run {
        // A pager that is cut off has a fifth of the lease to suspend access, or its programs
        // rightly end. So all processes of this test take precedence over other tests. Only root
        // may do that, and only root can cut a link.
        let _ = rustix::process::nice(-15);
        let (lease, outage) = (
            Duration::from_secs(scaled(2).clamp(2, 5)),
            Duration::from_secs(scaled(4).clamp(4, 60)),
        );
        let snapshots = "[snapshot]\nevery = \"1s\"\nhold_max = \"500ms\"";
        let setup = Setup::new(2, "1MiB")
            .with(snapshots)
            .with(&format!("[mapping]\nlease = \"{lease:?}\""))
            .without_disk();
        // The log then lists each snapshot.
        let setup = setup.env("MCOMP_LOG", "mcomp_snapshot::master=info,warn");
        let mut machines = Machines::in_namespaces(setup.clone())
            .unwrap_or_else(|| Machines::named(setup.start_servers()));
        for id in 0..2 {
            machines.cluster.start_snapshotter(id);
        }
        grid::create(&machines.cluster.client());
        let (workers, began) = (Vec::new(), Instant::now());
        let mut run = Run {
            workers,
            other_job: None,
            started_jobs: 0,
            machines,
            lease,
            outage,
            rng,
            began,
        };
        run.start_workers(PLACEMENT);
        run
    }

    fn start_workers(&mut self, placement: [usize; grid::WORKERS]) {
        self.workers = placement
            .map(|machine| self.machines.client(machine))
            .into();
        for (worker, program) in self.workers.iter_mut().enumerate() {
            program.ok(&format!("map {}", grid::NAME));
            program.tell(&format!("stencil {worker}"));
        }
        self.await_progress();
    }

    fn await_progress(&mut self) {
        let (client, mut first) = (self.machines.cluster.client(), None);
        wait_until("the stencil continues", || {
            for worker in self.workers.iter_mut() {
                Program::assert_alive(worker);
            }
            grid::steps(&client)
                .is_ok_and(|steps| steps >= *first.get_or_insert(steps) + PROGRESS_STEPS)
        });
    }

    /// Brings all workers to the same step, and checks the result.
    fn finish(&mut self) {
        let reached = self
            .workers
            .iter_mut()
            .map(|program| program.ask("stop").parse::<u64>().expect("a count"));
        let steps = reached.max().expect("workers");
        for (program, worker) in self.workers.iter_mut().zip(0..) {
            program.tell(&format!("stencil {worker} {steps}"));
        }
        for program in self.workers.iter_mut() {
            assert_eq!(program.reply(), steps.to_string());
        }
        grid::check(&self.machines.cluster.client(), steps);
        let log = self.machines.cluster.log("snapshotter", 0);
        let (made, aborted) = (
            log.matches("hold_us").count(),
            log.matches("snapshot aborted").count(),
        );
        self.note(format_args!(
            "exact after {steps} steps, {made} snapshots and {aborted} aborted ones"
        ));
    }

    fn note(&self, event: std::fmt::Arguments<'_>) {
        println!("{:6.1} s  {event}", self.began.elapsed().as_secs_f64());
    }
}

/// Outages.
impl Run {
    /// One fault of each kind that is possible here, in a random order.
    fn draw_faults(&mut self) -> Vec<Fault> {
        let (rng, server) = (&mut self.rng.fork(), self.rng.u32(0..2));
        let mut faults = vec![
            Fault::StoppedServer(server),
            Fault::KilledServer(1 - server),
            Fault::CutLink(rng.usize(1..=2)),
            Fault::StoppedWorker(rng.usize(..grid::WORKERS)),
            Fault::OtherJob(rng.usize(1..=2)),
        ];
        rng.shuffle(&mut faults);
        faults.retain(|fault| self.machines.has_links() || !matches!(fault, Fault::CutLink(_)));
        faults
    }

    fn draw_duration(&mut self, fault: Fault) -> Duration {
        match fault {
            Fault::StoppedServer(_) | Fault::CutLink(_) => self.outage,
            Fault::StoppedWorker(_) => self.outage / 2,
            Fault::KilledServer(_) | Fault::OtherJob(_) => {
                (self.outage / 2).mul_f64(self.rng.f64())
            }
        }
    }

    fn suffer_alone(&mut self, fault: Fault) {
        self.begin(fault);
        if let Some(job) = &mut self.other_job {
            assert_eq!(job.program.reply(), "running");
        }
        std::thread::sleep(self.draw_duration(fault));
        self.end(fault);
        self.await_progress();
    }

    /// Lets one fault of each kind begin within the time of one outage.
    fn suffer_all(&mut self) {
        let (now, mut events) = (Instant::now(), Vec::new());
        for fault in self.draw_faults() {
            let begin = now + self.outage.mul_f64(self.rng.f64());
            events.push((begin, fault, Run::begin as fn(&mut Run, Fault)));
            events.push((begin + self.draw_duration(fault), fault, Run::end));
        }
        events.sort_by_key(|(time, ..)| *time);
        for (time, fault, event) in events {
            std::thread::sleep(time.saturating_duration_since(Instant::now()));
            event(self, fault);
        }
        self.await_progress();
        self.await_snapshot(Timestamp::now());
    }

    fn begin(&mut self, fault: Fault) {
        self.note(format_args!("{fault:?} begins"));
        for worker in self.workers.iter_mut() {
            Program::assert_alive(worker);
        }
        match fault {
            Fault::StoppedServer(id) => self.machines.cluster.freeze_server(id),
            Fault::KilledServer(id) => self.machines.cluster.kill_server(id),
            Fault::CutLink(machine) => self.machines.cut_off(machine),
            Fault::StoppedWorker(worker) => freeze(self.workers[worker].pid()),
            Fault::OtherJob(machine) => self.other_job = Some(self.start_other_job(machine)),
        }
    }

    fn end(&mut self, fault: Fault) {
        self.note(format_args!("{fault:?} ends"));
        match fault {
            Fault::StoppedServer(id) => self.machines.cluster.signal_server(id, Signal::CONT),
            Fault::KilledServer(id) => self.machines.cluster.start_server(id),
            Fault::CutLink(machine) => self.machines.reconnect(machine),
            Fault::StoppedWorker(worker) => send_signal(self.workers[worker].pid(), Signal::CONT),
            Fault::OtherJob(_) => self.other_job = None,
        }
    }

    /// The name of its pager separates the job from the stencil, as a control group would.
    fn start_other_job(&mut self, machine: usize) -> OtherJob {
        self.started_jobs += 1;
        let (machines, name) = (&self.machines, format!("job-{}", self.started_jobs));
        let pager = start_pager(
            machines
                .on(machine, machines.cluster.command(&["pager"]))
                .env("MCOMP_PAGER", &name),
        );
        let mut program = Program::start(
            machines
                .on(machine, Program::command(&machines.cluster))
                .env("MCOMP_PAGER", &name),
        );
        program.tell(&format!("disturb {name}"));
        OtherJob {
            _pager: pager,
            program,
        }
    }
}

/// The death of a machine.
impl Run {
    /// Overwrites the memory of the killed jobs. Otherwise each snapshot would have their poisoned
    /// blocks.
    fn clear_other_jobs(&self) {
        let client = self.machines.cluster.client();
        for allocation in client.allocations_with_prefix("job-").expect("a list") {
            wait_until("the memory is cleared", || {
                client.fill(allocation.addr, allocation.size, 0).is_ok()
            });
        }
    }

    fn await_unpoisoned_snapshot(&self) {
        let snapshot = self.await_snapshot(Timestamp::now());
        assert_eq!(snapshot.poisoned_blocks, 0, "{snapshot:?}");
    }

    fn lose_machine(&mut self, dead: usize) {
        if self.machines.has_links() {
            self.machines.cut_off(dead);
        }
        self.machines.kill_pager(dead);
        let victims = self
            .workers
            .iter()
            .zip(PLACEMENT)
            .filter(|(_, machine)| *machine == dead);
        for (program, _) in victims {
            send_signal(program.pid(), Signal::KILL);
        }
        let died_at = Timestamp::now();
        self.note(format_args!("machine {dead} dies"));
        // A snapshot that was in progress does not count.
        let Snapshot {
            cut_at,
            poisoned_blocks,
            ..
        } = self.await_snapshot(died_at + self.lease / 2);
        let delay = cut_at.duration_since(died_at).unsigned_abs();
        self.note(format_args!(
            "a snapshot with {poisoned_blocks} poisoned blocks after {delay:.1?}"
        ));
        assert!(
            delay <= 2 * self.lease,
            "snapshots have paused for {delay:?}"
        );
    }

    /// Restores the last snapshot without poisoned blocks, and starts all workers on the remaining
    /// machines.
    fn restore_without(&mut self, dead: usize) {
        let unpoisoned = self
            .snapshots()
            .into_iter()
            .rfind(|snapshot| snapshot.poisoned_blocks == 0);
        self.machines.cluster.ok(&[
            "restore",
            &unpoisoned.expect("a snapshot without poisoned blocks").path,
        ]);
        let steps = grid::steps(&self.machines.cluster.client()).expect("no lost block");
        self.note(format_args!("restored to step {steps}"));
        self.start_workers(
            PLACEMENT.map(|machine| if machine == dead { 3 - dead } else { machine }),
        );
    }

    /// Returns the first snapshot whose cut is after `time`.
    fn await_snapshot(&self, time: Timestamp) -> Snapshot {
        let mut found = None;
        wait_until("the schedule makes a snapshot", || {
            // Each look starts a process.
            std::thread::sleep(Duration::from_millis(200));
            found = self
                .snapshots()
                .into_iter()
                .find(|snapshot| snapshot.cut_at > time);
            found.is_some()
        });
        found.expect("a snapshot")
    }

    /// The oldest one comes first. A file that is pruned meanwhile is left out.
    fn snapshots(&self) -> Vec<Snapshot> {
        let list: Value =
            serde_json::from_slice(&self.machines.cluster.ok(&["snapshot", "ls", "--json"]))
                .expect("JSON");
        let parse = |entry: &Value| {
            let (path, poisoned_blocks) = (
                entry["path"].as_str()?.to_owned(),
                entry["poisoned_blocks"].as_u64()?,
            );
            Some(Snapshot {
                path,
                cut_at: entry["created"].as_str()?.parse().ok()?,
                poisoned_blocks,
            })
        };
        list["snapshots"]
            .as_array()
            .expect("a list")
            .iter()
            .filter_map(parse)
            .collect()
    }
}
