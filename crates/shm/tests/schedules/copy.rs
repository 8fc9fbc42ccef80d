//! Replacement for `src/copy.rs`: it copies words of the model's memory, each in a step of the
//! schedule.

use std::cell::RefCell;
use std::collections::HashMap;
use std::panic::Location;
use std::sync::atomic::Ordering::Relaxed;

use crate::machine::{self, Named};
use crate::span::Shape;
use crate::{memory, mistake, shadow};

thread_local!(static WORDS: RefCell<HashMap<usize, Named>> = RefCell::default());

/// Forgets all addresses, for a new execution.
pub(crate) fn clear() {
    WORDS.take();
}

/// Registers the address of a word.
pub(crate) fn register(address: usize, word: Named) {
    WORDS.with_borrow_mut(|words| words.insert(address, word));
}

/// Word at an address, `None` in the pages of redo slots.
fn at(address: *const u8) -> Option<Named> {
    WORDS.with_borrow(|words| words.get(&address.addr()).copied())
}

fn steps(len_bytes: usize) -> impl Iterator<Item = usize> {
    assert!(
        len_bytes.is_multiple_of(8),
        "{len_bytes} bytes are not whole words"
    );
    (0..len_bytes).step_by(8)
}

fn load(word: Named) -> u64 {
    if machine::access(true) {
        memory::load(machine::me(), word.word, Relaxed)
    } else {
        0
    }
}

fn store(word: Named, value: u64) {
    if word.name == "shadow" {
        shadow::assert_allocated();
    }
    memory::store(machine::me(), word.word, value, Relaxed);
}

/// # Safety
/// As in `src/copy.rs`.
pub(crate) unsafe fn from_shared(shared: *const u8, private: *mut u8, len_bytes: usize) {
    for step in steps(len_bytes) {
        // SAFETY: the caller's promise.
        let (from, to) = unsafe { (shared.add(step), private.add(step).cast::<u64>()) };
        // SAFETY: a slot's page is in the array of a `Map` and aligned, and one thread runs at a
        // time.
        let value = at(from).map_or_else(|| unsafe { from.cast::<u64>().read() }, load);
        // SAFETY: as for `from`.
        unsafe { to.write_unaligned(value) };
    }
}

/// # Safety
/// As in `src/copy.rs`.
#[track_caller]
pub(crate) unsafe fn to_shared(private: *const u8, shared: *mut u8, len_bytes: usize) {
    let caller = Location::caller();
    for step in steps(len_bytes) {
        // SAFETY: the caller's promise.
        let (value, to) = unsafe {
            (
                private.add(step).cast::<u64>().read_unaligned(),
                shared.add(step),
            )
        };
        let to = at(to).expect("a word of a block");
        if machine::access(true) {
            mistake::store_in_time(caller, to.name, move || store(to, value));
        }
    }
}

/// # Safety
/// As in `src/copy.rs`.
#[track_caller]
pub(crate) unsafe fn between_shared(from: *const u8, to: *mut u8, len_bytes: usize) {
    let caller = Location::caller();
    for step in steps(len_bytes) {
        // SAFETY: the caller's promise.
        let (from, to) = unsafe { (from.add(step), to.add(step)) };
        let (from, to) = (at(from).expect("a block"), at(to).expect("a shadow page"));
        if machine::access(true) {
            mistake::store_in_time(caller, to.name, move || store(to, load(from)));
        }
    }
}

/// The offset from the base of each selected word, and its offset among the packed bytes.
fn selected_words(shape: Shape<'_>) -> impl Iterator<Item = (usize, usize)> {
    let offsets: Vec<usize> = match shape {
        Shape::Strided(range) => range.per_block(8).map(|word| word.addr as usize).collect(),
        Shape::Listed(listed) => listed.ranges().flat_map(|range| range.step_by(8)).collect(),
    };
    let packed = steps(8 * offsets.len());
    offsets.into_iter().zip(packed)
}

/// The model has no caches.
pub(crate) fn prefetch(_address: *const u8) {}

/// # Safety
/// As in `src/copy.rs`.
pub(crate) unsafe fn gather(base: *const u8, shape: Shape<'_>, private: *mut u8) {
    for (offset, packed) in selected_words(shape) {
        // SAFETY: the caller's promise.
        unsafe { from_shared(base.add(offset), private.add(packed), 8) };
    }
}

/// # Safety
/// As in `src/copy.rs`.
#[track_caller]
pub(crate) unsafe fn scatter(private: *const u8, base: *mut u8, shape: Shape<'_>) {
    for (offset, packed) in selected_words(shape) {
        // SAFETY: the caller's promise.
        unsafe { to_shared(private.add(packed), base.add(offset), 8) };
    }
}
