//! Runs a model under many schedules: all with a limited number of preemptions, or random ones.
//!
//! shuttle provides the threads, the random schedulers, and the printed schedule of a failure. This
//! test adds [`Exhaustive`], which also tries each value that a load may return, and threads that
//! can die.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::Ordering::SeqCst;

use mcomp_test_support::scale::scaled;
use shuttle::rand::RngCore;
use shuttle::scheduler::{PctScheduler, RandomScheduler, Schedule, Scheduler, Task, TaskId};
use shuttle::{Config, FailurePersistence, MaxSteps, Runner};

use crate::{copy, machine, memory, shadow};

thread_local! {
    /// Number of options of the current choice.
    static WAYS: Cell<usize> = const { Cell::new(0) };
    /// shuttle may switch to another thread at each access to this atomic.
    static POINT: shuttle::sync::atomic::AtomicBool =
        const { shuttle::sync::atomic::AtomicBool::new(false) };
}

/// Chooses one of so many options.
pub(crate) fn choose(ways: usize) -> usize {
    if ways == 1 {
        return 0;
    }
    WAYS.set(ways);
    (shuttle::rand::thread_rng().next_u64() % ways as u64) as usize
}

/// Switches to another thread, if the schedule says so.
pub(crate) fn point() {
    POINT.with(|point| point.load(SeqCst));
}

/// Tries all schedules with a limited number of preemptions, and in each all values of each load.
///
/// This is a depth-first search. Each execution repeats the choices of the previous one up to the
/// last choice with an untried option, and takes that option.
struct Exhaustive {
    choices: Vec<Choice>,
    /// Index of the next choice in this execution.
    at: usize,
    preemptions_max: usize,
    preemptions: usize,
    executions_left: usize,
    has_begun: bool,
}

struct Choice {
    way: usize,
    ways: usize,
}

impl Exhaustive {
    fn new(preemptions_max: usize, executions_max: usize) -> Exhaustive {
        Exhaustive {
            choices: Vec::new(),
            at: 0,
            preemptions_max,
            preemptions: 0,
            executions_left: executions_max,
            has_begun: false,
        }
    }

    fn choose(&mut self, ways: usize) -> usize {
        if ways == 1 {
            return 0;
        }
        if self.at == self.choices.len() {
            self.choices.push(Choice { way: 0, ways });
        }
        let choice = &self.choices[self.at];
        assert_eq!(choice.ways, ways, "the model is not deterministic");
        self.at += 1;
        choice.way
    }
}

impl Scheduler for Exhaustive {
    fn new_execution(&mut self) -> Option<Schedule> {
        if self.has_begun {
            while self
                .choices
                .last()
                .is_some_and(|choice| choice.way + 1 == choice.ways)
            {
                self.choices.pop();
            }
            self.choices.last_mut()?.way += 1;
        }
        self.executions_left = self.executions_left.checked_sub(1)?;
        (self.has_begun, self.at, self.preemptions) = (true, 0, 0);
        Some(Schedule::new(0))
    }

    fn next_task(
        &mut self,
        runnable: &[&Task],
        current: Option<TaskId>,
        is_yielding: bool,
    ) -> Option<TaskId> {
        // shuttle also offers sleeping threads, as spurious wakes.
        let awake: Vec<TaskId> = runnable
            .iter()
            .map(|task| task.id())
            .filter(|task| !machine::is_asleep(usize::from(*task)))
            .collect();
        let current = current.filter(|current| awake.contains(current));
        let others = awake.iter().copied().filter(|task| Some(*task) != current);
        let ways: Vec<TaskId> = match current {
            // The same thread comes first. Any other thread is a preemption.
            Some(current) if !is_yielding && self.preemptions < self.preemptions_max => {
                std::iter::once(current).chain(others).collect()
            }
            Some(current) if !is_yielding => vec![current],
            Some(current) if awake.len() == 1 => vec![current],
            _ => others.collect(),
        };
        let way = self.choose(ways.len());
        self.preemptions += usize::from(current.is_some() && !is_yielding && way > 0);
        Some(ways[way])
    }

    fn next_u64(&mut self) -> u64 {
        self.choose(WAYS.get()) as u64
    }
}

fn config(persistence: FailurePersistence) -> Config {
    let mut config = Config::new();
    config.failure_persistence = persistence;
    config.max_steps = MaxSteps::FailAfter(20_000);
    config.silence_warnings = true;
    config
}

/// A model: one execution, which panics if a promise is broken.
pub(crate) trait Model: Fn() + Send + Sync + Clone + 'static {}

impl<T: Fn() + Send + Sync + Clone + 'static> Model for T {}

fn run(
    scheduler: impl Scheduler + 'static,
    persistence: FailurePersistence,
    model: impl Model,
) -> usize {
    Runner::new(scheduler, config(persistence)).run(move || {
        memory::clear();
        machine::clear();
        copy::clear();
        shadow::clear();
        model();
    })
}

/// Runs the model under all schedules with at most so many preemptions. A failure occurs in each
/// run of the test.
pub(crate) fn all(preemptions_max: usize, model: impl Model) {
    let executions = run(
        Exhaustive::new(preemptions_max, usize::MAX),
        FailurePersistence::None,
        model,
    );
    eprintln!("{executions} executions: all with at most {preemptions_max} preemptions");
}

/// Runs the model under so many random schedules. Half of them are of the kind that finds rare
/// orders (PCT).
pub(crate) fn random(executions: usize, model: impl Model) {
    let seed = std::env::var("MCOMP_TEST_SEED")
        .map_or_else(|_| new_seed(), |text| text.parse().expect("a number"));
    eprintln!("repeat with MCOMP_TEST_SEED={seed}");
    let half = scaled(executions as u64 / 2) as usize;
    run(
        RandomScheduler::new_from_seed(seed, half),
        FailurePersistence::Print,
        model.clone(),
    );
    run(
        PctScheduler::new_from_seed(seed, 4, half),
        FailurePersistence::Print,
        model,
    );
}

/// Runs the model under so many schedules, the same ones each time, to find the places that it
/// reaches.
pub(crate) fn sample(executions: usize, model: impl Model) {
    run(
        RandomScheduler::new_from_seed(1, executions),
        FailurePersistence::Print,
        model,
    );
}

fn new_seed() -> u64 {
    std::time::UNIX_EPOCH
        .elapsed()
        .map_or(0, |now| now.as_micros() as u64)
}

/// Whether the model fails in one of so many executions, half of them random and half systematic.
pub(crate) fn fails(executions: usize, model: impl Model) -> bool {
    // A scale below 1 would let mistakes pass.
    let half = executions.max(scaled(executions as u64) as usize) / 2;
    let fails_with = |scheduler: Box<dyn Scheduler + Send>| {
        catch_unwind(AssertUnwindSafe(|| {
            run(scheduler, FailurePersistence::None, model.clone())
        }))
        .is_err()
    };
    fails_with(Box::new(RandomScheduler::new_from_seed(1, half)))
        || fails_with(Box::new(Exhaustive::new(2, half)))
}
