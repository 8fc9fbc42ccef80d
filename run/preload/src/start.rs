//! The start of this library. Until then, nothing is caught.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use mcomp_keeper::Request;

use crate::failure::OwnCall;
use crate::{children, escapes, filter, fork, link, malloc, real, settings, state, threads};

/// The dynamic linker calls this before `main`, but after the constructors of most other libraries.
#[used]
// SAFETY: the section is a list of pointers to functions of this type.
#[unsafe(link_section = ".init_array")]
static START: extern "C" fn() = start;
/// Relaxed: the constructors run in one thread.
static HAS_BEGUN: AtomicBool = AtomicBool::new(false);

/// Only the first call has an effect. A constructor that opens an object makes it early.
pub(crate) extern "C" fn start() {
    if HAS_BEGUN.swap(true, Relaxed) {
        return;
    }
    let _call = OwnCall::begin();
    let Some(settings) = settings::load() else {
        return;
    };
    mcomp_pager::hide_from_program();
    // Its first call needs the lock of the dynamic linker, see build.rs.
    let _ = getrandom::u32();
    state::note_process();
    threads::note_first();
    link::tell(&Request::Hello);
    filter::forbid_pinning_calls();
    if let Some(library) = real::own_library() {
        children::start(settings, library);
        escapes::start(library);
    }
    fork::register();
    malloc::start(settings.has_heap);
}
