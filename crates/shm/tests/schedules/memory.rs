//! A memory whose loads may return old values: the part of the C++20 memory model that the protocol
//! needs.
//!
//! Each word keeps all its values in the order of the stores. Each thread has a *view*: for each
//! word, the oldest value that the thread may still see. A load returns any value from there on,
//! and the explorer tries them all. A view grows with the thread's own accesses, acquire loads of
//! release stores, fences, and the order of all SeqCst operations. This is the operational form of
//! RC11 by Kang and others ("promising semantics", here without promises), without the subtleties
//! of psc. `proof_memory` compares it with the known litmus tests.
//!
//! Leaves out:
//! - Load buffering: a load never returns a value that is stored later. A store would have to
//!   overtake an earlier load. Readers of the protocol do not store, and its writers end with
//!   release stores.
//! - Other orders of the stores to one word than that of their execution. No word of the protocol
//!   has two writers at the same time, except for read-modify-writes.
//! - Old values in a compare-and-swap that fails: it sees the newest value.

use std::cell::RefCell;
use std::sync::atomic::Ordering::{self, AcqRel, Acquire, Relaxed, Release, SeqCst};

use crate::explore::choose;

/// Maximum number of words in a model.
const WORDS_MAX: usize = 48;

/// For each word, the number of values that are too old to be seen.
#[derive(Clone, Copy)]
pub(crate) struct View([u16; WORDS_MAX]);

impl Default for View {
    fn default() -> View {
        View([0; WORDS_MAX])
    }
}

impl View {
    fn join(&mut self, other: &View) {
        for (mine, theirs) in self.0.iter_mut().zip(other.0) {
            *mine = theirs.max(*mine);
        }
    }
}

/// A stored value, and the view that an acquire load of it adds.
struct Message {
    value: u64,
    view: View,
}

/// Views of a thread.
#[derive(Clone, Copy, Default)]
struct Thread {
    /// Current view.
    now: View,
    /// View that an acquire fence adds: the views of all loaded values.
    acquirable: View,
    /// View that a relaxed store passes on: that of the last release fence.
    released: View,
    /// Whether the next load returns the newest value. True after a wait, because no store stays
    /// invisible for ever.
    is_fresh: bool,
}

#[derive(Default)]
struct Memory {
    words: Vec<Vec<Message>>,
    threads: Vec<Thread>,
    /// View of all SeqCst operations so far.
    consistent: View,
}

thread_local!(static MEMORY: RefCell<Memory> = RefCell::default());

/// Index of a word.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Word(u16);

fn with<T>(act: impl FnOnce(&mut Memory) -> T) -> T {
    MEMORY.with_borrow_mut(act)
}

/// Resets the memory for a new execution.
pub(crate) fn clear() {
    with(|memory| {
        *memory = Memory {
            threads: vec![Thread::default()],
            ..Memory::default()
        }
    });
}

/// Creates a word. All threads see its first value.
pub(crate) fn word(value: u64) -> Word {
    with(|memory| {
        assert!(
            memory.words.len() < WORDS_MAX,
            "more than {WORDS_MAX} words"
        );
        memory.words.push(vec![Message {
            value,
            view: View::default(),
        }]);
        Word((memory.words.len() - 1) as u16)
    })
}

fn acquires(order: Ordering) -> bool {
    matches!(order, Acquire | AcqRel | SeqCst)
}

fn releases(order: Ordering) -> bool {
    matches!(order, Release | AcqRel | SeqCst)
}

impl Memory {
    fn thread(&mut self, thread: usize) -> &mut Thread {
        let count = self.threads.len().max(thread + 1);
        self.threads.resize_with(count, Thread::default);
        &mut self.threads[thread]
    }

    fn newest(&self, word: Word) -> u16 {
        (self.words[usize::from(word.0)].len() - 1) as u16
    }

    /// Oldest value that a load may return.
    fn oldest(&self, thread: usize, word: Word, order: Ordering) -> u16 {
        let at = usize::from(word.0);
        let seen = self.threads[thread].now.0[at];
        match order {
            _ if self.threads[thread].is_fresh => self.newest(word),
            SeqCst => seen.max(self.consistent.0[at]),
            _ => seen,
        }
    }

    /// Loads the value number `time`, and extends the views of the thread.
    fn see(&mut self, thread: usize, word: Word, time: u16, order: Ordering) -> u64 {
        let at = usize::from(word.0);
        let message = &self.words[at][usize::from(time)];
        let mine = &mut self.threads[thread];
        mine.now.0[at] = mine.now.0[at].max(time);
        mine.acquirable.join(&message.view);
        if acquires(order) {
            mine.now.join(&message.view);
        }
        if order == SeqCst {
            self.consistent.0[at] = self.consistent.0[at].max(time);
        }
        message.value
    }

    /// Appends a value. A read-modify-write also passes on the view of the value that it replaces,
    /// `passed_on`.
    fn append(&mut self, thread: usize, word: Word, value: u64, order: Ordering, passed_on: View) {
        let (at, time) = (usize::from(word.0), self.newest(word) + 1);
        let mine = &mut self.threads[thread];
        mine.now.0[at] = time;
        let mut view = if releases(order) {
            mine.now
        } else {
            mine.released
        };
        view.join(&passed_on);
        view.0[at] = time;
        mine.acquirable.join(&view);
        self.words[at].push(Message { value, view });
        if order == SeqCst {
            self.consistent.0[at] = time;
        }
    }
}

/// Loads a word in a thread. The explorer chooses the value.
pub(crate) fn load(thread: usize, word: Word, order: Ordering) -> u64 {
    let (oldest, newest) = with(|memory| {
        let range = (memory.oldest(thread, word, order), memory.newest(word));
        memory.threads[thread].is_fresh = false;
        range
    });
    // The newest value comes first, because it is the most common result.
    let age = choose(usize::from(newest - oldest) + 1) as u16;
    with(|memory| memory.see(thread, word, newest - age, order))
}

/// Stores to a word in a thread.
pub(crate) fn store(thread: usize, word: Word, value: u64, order: Ordering) {
    with(|memory| memory.append(thread, word, value, order, View::default()));
}

/// Replaces the newest value with the result of `change`, if there is one. Returns the old value.
pub(crate) fn modify(
    thread: usize,
    word: Word,
    order: Ordering,
    change: impl FnOnce(u64) -> Option<u64>,
) -> u64 {
    with(|memory| {
        let newest = memory.newest(word);
        let old = memory.words[usize::from(word.0)][usize::from(newest)].value;
        let new = change(old);
        memory.see(
            thread,
            word,
            newest,
            if new.is_some() { order } else { Relaxed },
        );
        if let Some(new) = new {
            let passed_on = memory.words[usize::from(word.0)][usize::from(newest)].view;
            memory.append(thread, word, new, order, passed_on);
        }
        old
    })
}

/// A fence in a thread.
pub(crate) fn fence(thread: usize, order: Ordering) {
    with(|memory| {
        let Memory {
            threads,
            consistent,
            ..
        } = memory;
        let mine = &mut threads[thread];
        if acquires(order) {
            let acquirable = mine.acquirable;
            mine.now.join(&acquirable);
        }
        if order == SeqCst {
            mine.now.join(consistent);
            consistent.join(&mine.now);
        }
        if releases(order) {
            mine.released = mine.now;
        }
    });
}

/// The thread has waited, so that its next load returns the newest value.
pub(crate) fn wait(thread: usize) {
    with(|memory| memory.thread(thread).is_fresh = true);
}

/// Current view of a thread. The threads that it starts and the thread that joins it inherit this
/// view.
pub(crate) fn view(thread: usize) -> View {
    with(|memory| memory.thread(thread).now)
}

/// Extends the view of a thread.
pub(crate) fn extend_view(thread: usize, other: &View) {
    with(|memory| memory.thread(thread).now.join(other));
}

/// Newest value of a word.
pub(crate) fn newest(word: Word) -> u64 {
    with(|memory| {
        memory.words[usize::from(word.0)]
            .last()
            .expect("a word has a value")
            .value
    })
}

/// Lets a thread see the newest value of every word.
pub(crate) fn see_all(thread: usize) {
    with(|memory| {
        let newest: Vec<u16> = (0..memory.words.len())
            .map(|at| (memory.words[at].len() - 1) as u16)
            .collect();
        memory.thread(thread).now.0[..newest.len()].copy_from_slice(&newest);
    });
}
