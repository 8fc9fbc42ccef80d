//! Real programs give their usual output under a memory limit of half their heap.
//!
//! Each program keeps its standard input in memory. So the test controls their progress, and an
//! outage is sure to hit them.

use std::io::Write;
use std::ops::Range;
use std::process::{ChildStdin, Command};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use rustix::process::Signal;

use super::programs::{PYTHON, source};
use super::site::{RUN_TIMEOUT, Run, Site};
use crate::harness::{Job, Setup, has_or_skip, wait_at_most};

/// Half of the memory that each program needs.
const LIMIT_BYTES: u64 = 52 << 20;
/// The lines are long, so that `sort` reads few pages out of order.
const LINE_BYTES: usize = 64 << 10;
/// Longer than a lease, a session and the timeout of a client.
const OUTAGE: Duration = Duration::from_secs(30);
/// Exit code of a shell whose child has been killed.
const KILLED: i32 = 128 + 9;

struct Load {
    name: &'static str,
    script: &'static str,
    input_mib: usize,
    heap: &'static str,
}

/// The dictionary needs more memory than its input, and `xz` five times as much.
const LOADS: [Load; 4] = [
    Load {
        name: "numpy",
        script: r#""$PYTHON" "$LARGE" array"#,
        input_mib: 104,
        heap: "128MiB",
    },
    Load {
        name: "dict",
        script: r#""$PYTHON" "$LARGE" dict"#,
        input_mib: 80,
        heap: "256MiB",
    },
    Load {
        name: "sort",
        script: "sort -S 120M --parallel=1",
        input_mib: 104,
        heap: "128MiB",
    },
    Load {
        name: "xz",
        script: "xz -T1 --lzma2=preset=0,dict=24MiB",
        input_mib: 21,
        heap: "256MiB",
    },
];

impl Load {
    /// Starts the program, with or without mcomp and a limit.
    fn start(&self, site: &Site, has_heap: bool, job: Option<&Job>) -> Run {
        let script = format!("{} | cksum", self.script);
        let words = ["bash", "-o", "pipefail", "-c", &script];
        let mut command = if has_heap {
            site.command(1, &["--heap", self.heap], &words)
        } else {
            Command::new("env")
        };
        if !has_heap {
            command.args(words);
        }
        command
            .env("PYTHON", PYTHON)
            .env("LARGE", source("large.py"));
        command.env("OPENBLAS_NUM_THREADS", "1").env("LC_ALL", "C");
        site.spawn(match job {
            Some(job) => job.around(command),
            None => command,
        })
    }

    /// Writes a range of the input in another thread. The range is in percent.
    fn feed(&self, mut stdin: ChildStdin, percent: Range<usize>) -> Feeder {
        let lines = (self.input_mib << 20) / LINE_BYTES;
        Feeder(thread::spawn(move || {
            for number in lines * percent.start / 100..lines * percent.end / 100 {
                let mut line = format!("{:07} ", number * 7919 % lines)
                    .repeat(LINE_BYTES / 8)
                    .into_bytes();
                line[LINE_BYTES - 1] = b'\n';
                // The exit code shows the reason.
                if stdin.write_all(&line).is_err() {
                    break;
                }
            }
            stdin
        }))
    }

    /// Runs the program on all of its input. It must end with this exit code. Returns its output.
    fn output(&self, mut run: Run, code: i32) -> String {
        drop(self.feed(run.take_stdin(), 0..100).finish());
        run.exits(code).stdout()
    }
}

struct Feeder(JoinHandle<ChildStdin>);

impl Feeder {
    fn finish(self) -> ChildStdin {
        wait_at_most(RUN_TIMEOUT, "the program has read its input", || {
            self.0.is_finished()
        });
        self.0.join().expect("no panic")
    }
}

#[test]
fn programs_outgrow_their_limit_through_two_outages() {
    if !has_or_skip(&["numpy", "xz"]) {
        return;
    }
    let mut site = Site::with(Setup::new(1, "768MiB"));
    let jobs = LOADS
        .iter()
        .map(|load| Job::new(site.cluster(), load.name, LIMIT_BYTES));
    let Some(jobs) = jobs.collect::<Option<Vec<_>>>() else {
        return;
    };
    // These runs also load the files of the programs, which then do not count against a limit.
    let expected = LOADS
        .each_ref()
        .map(|load| load.output(load.start(&site, false, None), 0));
    for (load, job) in LOADS.iter().zip(&jobs) {
        drop(load.output(load.start(&site, false, Some(job)), KILLED));
    }

    let mut runs: Vec<Run> = LOADS
        .iter()
        .zip(&jobs)
        .map(|(load, job)| load.start(&site, true, Some(job)))
        .collect();
    let mut inputs: Vec<ChildStdin> = runs.iter_mut().map(Run::take_stdin).collect();
    let mut feed_during = |percent: Range<usize>, event: &mut dyn FnMut()| {
        let feeders = LOADS
            .iter()
            .zip(inputs.drain(..))
            .map(|(load, stdin)| load.feed(stdin, percent.clone()));
        let feeders: Vec<Feeder> = feeders.collect();
        event();
        inputs.extend(feeders.into_iter().map(Feeder::finish));
    };
    feed_during(0..50, &mut || {});
    site.cluster().freeze_server(0);
    feed_during(50..75, &mut || {
        thread::sleep(OUTAGE);
        site.cluster().signal_server(0, Signal::CONT);
    });
    site.machines.cluster.kill_server(0);
    feed_during(75..100, &mut || site.machines.cluster.start_server(0));
    drop(inputs);
    for (run, expected) in runs.into_iter().zip(expected) {
        let run = run.exits(0);
        assert_eq!(run.stdout(), expected);
    }
    site.await_empty();
}
