//! Threads of a model: start, sleep and death.
//!
//! A killed thread has executed its instructions up to some point and none after it. Here every
//! access to shared memory is such a point. A thread dies by unwinding, and its destructors have no
//! effect on the shared memory.

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::Ordering;

use crate::explore::point;
use crate::memory::{self, Word};
use crate::mistake;

/// A word of the memory with its name, and the block or slot to which it belongs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Named {
    pub(crate) name: &'static str,
    pub(crate) of: u64,
    pub(crate) word: Word,
}

#[derive(Default)]
struct Machine {
    words: Vec<Named>,
    threads: Vec<ThreadState>,
    /// Clock of the model: accesses of all threads so far.
    now: u64,
    /// Time at which all threads except the first die.
    end: Option<u64>,
    /// Sleeping threads, each with its futex word.
    sleepers: Vec<(usize, Named)>,
}

#[derive(Default)]
pub(crate) struct ThreadState {
    /// Accesses until the thread dies.
    left: Option<u64>,
    /// Stores that a mistake delays, and the value of a load that a mistake made too early.
    pub(crate) late: Vec<Box<dyn FnOnce()>>,
    pub(crate) early: Option<u64>,
    handle: Option<shuttle::thread::Thread>,
}

thread_local!(static MACHINE: RefCell<Machine> = RefCell::default());

/// Payload with which a dying thread unwinds.
struct Death;

fn with<T>(act: impl FnOnce(&mut Machine) -> T) -> T {
    MACHINE.with_borrow_mut(act)
}

/// Resets the machine for a new execution.
pub(crate) fn clear() {
    // Dropped outside of the borrow, because the destructors may use the machine.
    let old = with(std::mem::take);
    drop(old);
}

/// Creates a word with a name.
pub(crate) fn named(name: &'static str, of: u64, value: u64) -> Named {
    let named = Named {
        name,
        of,
        word: memory::word(value),
    };
    with(|machine| machine.words.push(named));
    named
}

/// The word `name` of a block or slot.
pub(crate) fn word_of(name: &str, of: u64) -> Word {
    let word = with(|machine| {
        machine
            .words
            .iter()
            .find(|word| word.name == name && word.of == of)
            .copied()
    });
    word.expect("a word of the model").word
}

/// Number of the calling thread.
pub(crate) fn me() -> usize {
    usize::from(shuttle::current::me())
}

/// Time of the model. An operation that ends before another one begins has the lower time.
pub(crate) fn now() -> u64 {
    with(|machine| machine.now)
}

pub(crate) fn thread_state<T>(thread: usize, act: impl FnOnce(&mut ThreadState) -> T) -> T {
    with(|machine| {
        let count = machine.threads.len().max(thread + 1);
        machine.threads.resize_with(count, ThreadState::default);
        act(&mut machine.threads[thread])
    })
}

/// A started thread.
pub(crate) struct Running {
    handle: shuttle::thread::JoinHandle<usize>,
}

/// Starts a thread that sees all that the calling thread has seen.
pub(crate) fn start(body: impl FnOnce() + Send + 'static) -> Running {
    start_mortal(None, body)
}

/// Starts a thread that dies after so many accesses, if it makes more.
pub(crate) fn start_mortal(accesses: Option<u64>, body: impl FnOnce() + Send + 'static) -> Running {
    let seen = memory::view(me());
    let handle = shuttle::thread::spawn(move || {
        memory::extend_view(me(), &seen);
        thread_state(me(), |state| state.left = accesses);
        match catch_unwind(AssertUnwindSafe(body)) {
            Err(reason) if !reason.is::<Death>() => resume_unwind(reason),
            _ => me(),
        }
    });
    Running { handle }
}

impl Running {
    /// Waits until the thread has ended or died, and sees all that it has seen.
    pub(crate) fn join(self) {
        let thread = self.handle.join().expect("a panic has ended the execution");
        memory::extend_view(me(), &memory::view(thread));
    }
}

/// Lets all threads except the first die at time `at`.
pub(crate) fn end_at(at: u64) {
    with(|machine| machine.end = Some(at));
}

/// The calling thread continues as the next server, and sees all stores.
pub(crate) fn survive() {
    with(|machine| machine.end = None);
    memory::see_all(me());
}

/// Called before each access to shared memory. Returns `false` if the thread is dying, and the
/// access has no effect.
pub(crate) fn access(is_point: bool) -> bool {
    if std::thread::panicking() {
        return false;
    }
    if is_point {
        point();
    }
    let me = me();
    let dies = with(|machine| {
        machine.now += 1;
        machine.end.is_some_and(|end| machine.now > end) && me != 0
    });
    let dies = dies
        || thread_state(me, |state| {
            state
                .left
                .as_mut()
                .is_some_and(|left| left.checked_sub(1).map(|less| *left = less).is_none())
        });
    if dies {
        die();
    }
    true
}

fn die() -> ! {
    // Wakes all sleepers. If the whole server dies, they die as well. Otherwise they continue to
    // sleep.
    let handles: Vec<_> = with(|machine| {
        machine
            .threads
            .iter()
            .filter_map(|state| state.handle.clone())
            .collect()
    });
    for handle in &handles {
        handle.unpark();
    }
    resume_unwind(Box::new(Death))
}

/// Sleeps until a wake, if the newest value of the word is `seen`.
pub(crate) fn sleep(word: Named, seen: u64) {
    if !access(true) {
        return;
    }
    let me = me();
    // The kernel reads the word for the thread. So the thread cannot miss that value afterwards.
    if memory::modify(me, word.word, Ordering::Relaxed, |_| None) != seen {
        return;
    }
    thread_state(me, |state| state.handle = Some(shuttle::thread::current()));
    with(|machine| machine.sleepers.push((me, word)));
    while is_asleep(me) {
        shuttle::thread::park();
        access(false);
    }
}

/// Whether a thread sleeps until a wake.
pub(crate) fn is_asleep(thread: usize) -> bool {
    with(|machine| {
        machine
            .sleepers
            .iter()
            .any(|(sleeper, _)| *sleeper == thread)
    })
}

/// Wakes all threads that sleep on the word.
pub(crate) fn wake_all(word: Named) {
    while with(|machine| machine.sleepers.iter().any(|(_, on)| *on == word))
        && !mistake::is_wake_lost()
    {
        wake(word);
    }
}

/// Wakes one thread that sleeps on the word.
pub(crate) fn wake(word: Named) {
    if !access(true) || mistake::is_wake_lost() {
        return;
    }
    let woken = with(|machine| {
        let at = machine.sleepers.iter().position(|(_, on)| *on == word)?;
        let (sleeper, _) = machine.sleepers.remove(at);
        machine.threads[sleeper].handle.clone()
    });
    if let Some(woken) = woken {
        woken.unpark();
    }
}
