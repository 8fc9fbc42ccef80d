//! The demo's mapping step, in which two programs share an array through ordinary pointers. Each
//! program has its own pager, as if they ran on different machines.
//!
//! Each program fills one half of the array with squares, waits for the other program at a barrier,
//! and then sums the other half. The programs are child processes that run `mcomp demo --program`.
//! Their pagers are threads in the demo process, so they can't outlive it.

use std::ops::Range;
use std::thread;
use std::time::Duration;

use mcomp_client::admin::MachinePager;
use mcomp_client::meta::AllocationSpec;
use mcomp_client::{Cluster, MapError, Options, available_userfault};
use mcomp_config::Config;

use super::child::DemoChild;
use super::report::check_failed;
use crate::exit::{CliError, Exit};
use crate::output;

/// The number of child programs that share the array.
pub(super) const PROGRAMS: usize = 2;
/// How many numbers each program stores in its half of the array.
const NUMBERS_EACH: usize = 32 << 10;
/// The array index of the first number. The first 4 KiB block is reserved for the barrier.
const FIRST: usize = 512;
const NAME: &str = "squares";
/// Timeout for each wait in a child program, such as the one at the barrier.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the reason why this machine can't map memory at all, if there is one.
pub(super) fn blocker() -> Option<String> {
    if let Err(MapError::PageSize { bytes }) = available_userfault() {
        let kib = bytes >> 10;
        return Some(format!(
            "this machine has pages of {kib} KiB, and mappings need 4 KiB"
        ));
    }
    if !mcomp_shm::has_mapping_locks() {
        return Some("this system lacks the file locks that mappings need".to_owned());
    }
    None
}

/// Whether the child programs can use pagers, which requires userfaultfd. If not, they map the
/// servers' segments directly.
pub(super) fn can_use_pagers() -> bool {
    available_userfault().is_ok()
}

/// Runs the child programs, checks the sums that they print, and returns those sums. Must be called
/// from the main thread, because a child dies with the thread that started it.
pub(super) fn run_all(config: &Config, cluster: &Cluster) -> anyhow::Result<Vec<u64>> {
    let size = 8 * (FIRST + PROGRAMS * NUMBERS_EACH) as u64;
    let name = Some(NAME.to_owned());
    cluster.session()?.allocate(AllocationSpec {
        size,
        name,
        ..AllocationSpec::default()
    })?;
    let pagers = (0..PROGRAMS)
        .map(|program| bind_pager(config, program))
        .collect::<anyhow::Result<Vec<_>>>()?;
    let sums = thread::scope(|scope| {
        let _stop = StopPagers(&pagers);
        for pager in &pagers {
            let started = thread::Builder::new()
                .name("pager".to_owned())
                .spawn_scoped(scope, || pager.run(None));
            started.map_err(|error| CliError::io("start a pager", &error))?;
        }
        collect_sums(config)
    })?;
    let expected: Vec<u64> = (0..PROGRAMS)
        .map(|program| half(program + 1).map(square).sum())
        .collect();
    if sums != expected {
        return Err(check_failed(format!(
            "the sums of the programs are {sums:?}, not {expected:?}"
        ))
        .into());
    }
    Ok(sums)
}

/// The main function of a child program: fills its half of the shared array, waits for the other
/// program, and prints the sum of the other half.
pub(super) fn run_one(config: &Config, program: usize) -> anyhow::Result<Exit> {
    let array = client(config, program)?.open(NAME)?;
    let mapping = array.map_range(0, array.size())?;
    let numbers = mapping.view::<u64>().map_err(mcomp_client::Error::from)?;
    for index in half(program) {
        numbers.set(index, square(index));
    }
    array.barrier(0, PROGRAMS as u32)?.wait(TIMEOUT)?;
    output::line(
        half(program + 1)
            .map(|index| numbers.get(index))
            .sum::<u64>(),
    )?;
    Ok(Exit::DONE)
}

/// Returns the array indices that a program fills. `program` wraps around, so `program + 1` always
/// gives the other program's half.
fn half(program: usize) -> Range<usize> {
    let start = FIRST + program % PROGRAMS * NUMBERS_EACH;
    start..start + NUMBERS_EACH
}

fn square(index: usize) -> u64 {
    ((index - FIRST) as u64).pow(2)
}

fn pager_name(program: usize) -> String {
    format!("machine-{program}")
}

fn client(config: &Config, program: usize) -> Result<Cluster, mcomp_client::Error> {
    let pager = can_use_pagers().then(|| pager_name(program));
    Cluster::with_options(Options {
        pager,
        wait_max: Some(TIMEOUT),
        ..Options::for_command(config)
    })
}

fn bind_pager(config: &Config, program: usize) -> anyhow::Result<MachinePager> {
    let options = Options {
        pager: Some(pager_name(program)),
        ..Options::for_command(config)
    };
    Ok(Cluster::with_options(options)?
        .admin()
        .pager()
        .map_err(|error| CliError::io("listen for programs", &error))?)
}

/// Starts the child programs, and returns the sum that each has printed before it exited.
fn collect_sums(config: &Config) -> Result<Vec<u64>, CliError> {
    let mut children = Vec::new();
    for program in 0..PROGRAMS {
        let flags = ["--program", &program.to_string()];
        children.push(DemoChild::spawn(config, &flags)?);
    }
    let mut sums = Vec::new();
    for mut child in children {
        sums.push(child.receive()?);
        child.finish()?;
    }
    Ok(sums)
}

/// A guard that stops the pager threads when it is dropped.
struct StopPagers<'a>(&'a [MachinePager]);

impl Drop for StopPagers<'_> {
    fn drop(&mut self) {
        for pager in self.0 {
            pager.stop();
        }
    }
}
