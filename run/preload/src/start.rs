//! Initializes the library before `main`. Until then, all calls are passed through to the C
//! library.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use mcomp_keeper::Request;

use crate::failure::{CallGuard, fail_start};
use crate::filter::raw_calls;
use crate::{children, escapes, filter, fork, link, malloc, reads, real, settings, state, threads};

/// The library's constructor. The dynamic linker runs it before `main`, but after the constructors
/// of most other libraries.
#[used]
// SAFETY: `.init_array` holds pointers to functions of this type.
#[unsafe(link_section = ".init_array")]
static START: extern "C" fn() = start;
/// Whether `start` has been called. Relaxed ordering suffices, because all constructors run on one
/// thread.
static HAS_BEGUN: AtomicBool = AtomicBool::new(false);

/// Initializes the library; later calls do nothing. This runs ahead of our own constructor if
/// another library's constructor opens a shared object.
pub(crate) extern "C" fn start() {
    if HAS_BEGUN.swap(true, Relaxed) {
        return;
    }
    let _guard = CallGuard::begin();
    // Even a process that has been taken out of the run can have inherited seccomp filters, so its
    // reads have to go through us (see `raw_calls`).
    raw_calls::start();
    let intercepts_stdio = reads::intercept_stdio();
    let Some(settings) = settings::load() else {
        return;
    };
    mcomp_pager::hide_from_program();
    // The first `getrandom` call takes the dynamic linker's lock, so we make it now. Later, on one
    // of our own threads, it could deadlock (see build.rs).
    let _ = getrandom::u32();
    state::note_process();
    threads::register_main_thread();
    link::tell(&Request::Hello);
    filter::forbid_pinning_calls();
    if !intercepts_stdio {
        fail_start(format_args!(
            "cannot intercept the reads of stdio in this C library, so they could lose bytes of \
             cluster memory: use another version of glibc"
        ));
    }
    if let Some(library) = real::own_library() {
        children::start(settings, library);
        escapes::start(library);
    }
    fork::register();
    malloc::start(settings.has_heap, fork::allocate_name_service_state);
}
