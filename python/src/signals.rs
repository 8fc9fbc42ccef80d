//! Notices signals while Python can't, because compiled code is running or holds the GIL.
//!
//! Python's C-level signal handler writes each signal's number to the descriptor that was passed to
//! `signal.set_wakeup_fd`. We read those numbers on a thread that never needs the interpreter, and
//! tell the controllers of the program's scratch clusters about SIGTERM, so that they can save.
//!
//! There is only one such descriptor, which asyncio or trio might own, and only the main thread can
//! set it. So our thread also keeps Python's handler for SIGTERM wrapped in one that sets a flag.
//! That can't replace the descriptor, because each `signal.signal` removes the wrapper for a
//! moment, and a missed signal would make an interrupted job count as finished.
//!
//! If the Python handler is mcomp's own, we use a different wrapper, by which `sigterm.rs` can tell
//! without the GIL that the program is meant to die.

use std::ffi::{c_int, c_void};
use std::io::{self, PipeReader, PipeWriter};
use std::os::fd::{AsRawFd, BorrowedFd, RawFd};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::{mem, process, ptr};

use mcomp_process::{Descriptor, thread};
use pyo3::prelude::*;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{Errno, ioctl_fionbio, read};
use rustix::net::{SendFlags, send};

/// See launch/src/scratch/owner.rs.
const SIGTERM_MESSAGE: &[u8] = b"{\"caught\": 15}\n";

/// How often we check [`HAS_SIGTERM`], and whether our handler is still installed.
const CHECK_INTERVAL: Timespec = Timespec {
    tv_sec: 0,
    tv_nsec: 100_000_000,
};

type Handler = extern "C" fn(c_int);

/// Whether a SIGTERM has yet to be reported. Relaxed, because it guards no other data.
static HAS_SIGTERM: AtomicBool = AtomicBool::new(false);

/// Whether SIGTERM has arrived since [`mark_handler_as_ours`]. Relaxed for the same reason.
static HAS_FATAL_SIGTERM: AtomicBool = AtomicBool::new(false);

/// The process in which our Python handler has started, so that a forked child doesn't count itself
/// as dying. Relaxed for the same reason.
static HANDLING_PID: AtomicU32 = AtomicU32::new(0);

/// The C function that `signal.signal` installs, which is the same for all Python handlers.
static PYTHON_HANDLER: OnceLock<Handler> = OnceLock::new();

/// A pipe for `signal.set_wakeup_fd`, and the thread that reads it until this object is dropped. A
/// forked child must call only `fileno`, because that thread might have held the lock.
#[pyclass(frozen, module = "mcomp._core")]
pub(crate) struct SignalPipe {
    writer: Descriptor<PipeWriter>,
    reader: Arc<Reader>,
}

struct Reader {
    pipe: Descriptor<PipeReader>,
    /// Held while we read the pipe, so that a signal is always either in the pipe or counted.
    state: Mutex<State>,
}

struct State {
    /// How often each signal has arrived, by its number.
    counts: [u64; 256],
    controllers: Vec<RawFd>,
}

#[pymethods]
impl SignalPipe {
    #[new]
    fn new() -> io::Result<SignalPipe> {
        // The flag might be left from an earlier cluster, or from the parent of a fork.
        HAS_SIGTERM.store(false, Ordering::Relaxed);
        let (pipe, writer) = io::pipe()?;
        ioctl_fionbio(&pipe, true)?;
        ioctl_fionbio(&writer, true)?;
        let reader = Arc::new(Reader {
            pipe: pipe.into(),
            state: Mutex::new(State {
                counts: [0; 256],
                controllers: Vec::new(),
            }),
        });
        let for_thread = Arc::clone(&reader);
        thread::spawn(c"mcomp-signals", move || for_thread.run())?;
        Ok(SignalPipe {
            writer: writer.into(),
            reader,
        })
    }

    /// Returns the descriptor to which Python should write.
    fn fileno(&self) -> RawFd {
        self.writer.as_raw_fd()
    }

    /// Returns how often `signal` has arrived so far.
    fn count(&self, signal: u8) -> u64 {
        self.reader.drain();
        self.reader.lock().counts[usize::from(signal)]
    }

    /// Reports each later SIGTERM to these sockets, which must stay open until the next call.
    fn report_to(&self, controllers: Vec<RawFd>) {
        self.reader.drain();
        self.reader.lock().controllers = controllers;
    }
}

impl Reader {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn run(&self) {
        while self.pipe.is_own() && self.drain() {
            wrap_sigterm_handler();
            // An error such as EINTR is just a spurious wakeup.
            let _ = poll(
                &mut [PollFd::new(&*self.pipe, PollFlags::IN)],
                Some(&CHECK_INTERVAL),
            );
        }
    }

    /// Handles the signals in the pipe without blocking, and returns whether it is still open.
    fn drain(&self) -> bool {
        let mut state = self.lock();
        let mut signal = [0];
        let mut has_sigterm = false;
        let is_open = loop {
            match read(&*self.pipe, &mut signal) {
                Ok(1) => {
                    state.counts[usize::from(signal[0])] += 1;
                    has_sigterm |= c_int::from(signal[0]) == libc::SIGTERM;
                }
                result => break result == Err(Errno::AGAIN),
            }
        };
        has_sigterm |= HAS_SIGTERM.swap(false, Ordering::Relaxed);
        if has_sigterm {
            state.report_sigterm();
        }
        is_open
    }
}

impl State {
    fn report_sigterm(&self) {
        for controller in &self.controllers {
            // SAFETY: the caller of `report_to` keeps the socket open until its next call, which
            // can't return while we hold the lock.
            let socket = unsafe { BorrowedFd::borrow_raw(*controller) };
            // This only fails if the controller has exited, or has long stopped reading.
            let _ = send(
                socket,
                SIGTERM_MESSAGE,
                SendFlags::DONTWAIT | SendFlags::NOSIGNAL,
            );
        }
    }
}

/// Makes SIGTERM set [`HAS_SIGTERM`], without changing what else it does to the program.
fn wrap_sigterm_handler() {
    let found = swap_sigterm_action(None);
    let mut wrapped = found;
    if is_python_handler(&found) {
        wrapped.sa_sigaction = flag_and_call_python as Handler as usize;
    } else if found.sa_sigaction == libc::SIG_DFL && process::id() == 1 {
        // Any other process would die, which its controllers notice.
        wrapped.sa_sigaction = flag_and_act_by_default as Handler as usize;
        wrapped.sa_flags = libc::SA_RESTART | libc::SA_ONSTACK;
    } else {
        return;
    }
    let replaced = swap_sigterm_action(Some(&wrapped));
    // There is no compare-and-swap, so we undo our change if the program has just made its own.
    if (replaced.sa_sigaction, replaced.sa_flags) != (found.sa_sigaction, found.sa_flags) {
        swap_sigterm_action(Some(&replaced));
    }
}

/// Wraps the current Python handler in [`flag_and_call_ours`]. The next `signal.signal` removes
/// that wrapper, so as long as it is installed, the program has no handler of its own.
pub(crate) fn mark_handler_as_ours() {
    let mut action = swap_sigterm_action(None);
    let is_wrapped = action.sa_sigaction == flag_and_call_python as Handler as usize;
    if is_wrapped || is_python_handler(&action) {
        HAS_FATAL_SIGTERM.store(false, Ordering::Relaxed);
        action.sa_sigaction = flag_and_call_ours as Handler as usize;
        swap_sigterm_action(Some(&action));
    }
}

pub(crate) fn mark_our_handler_as_started() {
    HANDLING_PID.store(process::id(), Ordering::Relaxed);
}

pub(crate) fn has_our_handler_started() -> bool {
    HANDLING_PID.load(Ordering::Relaxed) == process::id()
}

/// Returns whether SIGTERM has arrived for our Python handler, whether or not that has started.
pub(crate) fn is_dying() -> bool {
    let is_pending = HAS_FATAL_SIGTERM.load(Ordering::Relaxed)
        && swap_sigterm_action(None).sa_sigaction == flag_and_call_ours as Handler as usize;
    is_pending || has_our_handler_started()
}

/// Makes a thread that gets SIGBUS wait for as long as the program [`is_dying`].
pub(crate) fn defer_sigbus() {
    extern "C" fn wait_and_die(signal: c_int) {
        // SAFETY: all of these functions are async-signal-safe, and poll(2) gets no descriptors.
        unsafe {
            while is_dying() {
                libc::poll(ptr::null_mut(), 0, 100);
            }
            libc::signal(signal, libc::SIG_DFL);
            libc::raise(signal);
        }
    }
    // SAFETY: the handler is async-signal-safe.
    unsafe { libc::signal(libc::SIGBUS, wait_and_die as Handler as usize) };
}

/// Ends this process as SIGTERM does by default.
pub(crate) fn die_of_sigterm() -> ! {
    // SAFETY: an all-zero signal set is valid, and none of these calls has other requirements.
    unsafe {
        libc::signal(libc::SIGTERM, libc::SIG_DFL);
        // The signal is blocked on our own threads, and on any thread during a fork.
        let mut signals = mem::zeroed();
        libc::sigaddset(&raw mut signals, libc::SIGTERM);
        libc::pthread_sigmask(libc::SIG_UNBLOCK, &raw const signals, ptr::null_mut());
        libc::raise(libc::SIGTERM);
        // We only get here as PID 1 of a container, for which the kernel ignores a SIGTERM that has
        // no handler. Exit with the status that a shell would report for that signal.
        libc::_exit(128 + libc::SIGTERM)
    }
}

/// Returns whether `action` calls [`PYTHON_HANDLER`], which we set when we first see it. We wrap no
/// other handler, because it might call our wrapper as its predecessor, in an endless recursion.
fn is_python_handler(action: &libc::sigaction) -> bool {
    let address = action.sa_sigaction;
    if let Some(known) = PYTHON_HANDLER.get() {
        return address == *known as usize;
    }
    let interpreter = object_containing(pyo3::ffi::PyErr_CheckSignals as *const c_void);
    // The interpreter also has `faulthandler`, which sets SA_NODEFER if it calls a predecessor.
    if action.sa_flags & (libc::SA_SIGINFO | libc::SA_NODEFER) != 0
        || interpreter.is_none()
        || object_containing(address as *const c_void) != interpreter
    {
        return false;
    }
    // SAFETY: an address in the interpreter is neither SIG_DFL nor SIG_IGN, and a handler without
    // SA_SIGINFO has this type.
    let handler = unsafe { mem::transmute::<usize, Handler>(address) };
    *PYTHON_HANDLER.get_or_init(|| handler) as usize == address
}

/// Returns the base address of the executable or shared library that contains `address`.
fn object_containing(address: *const c_void) -> Option<*mut c_void> {
    // SAFETY: `Dl_info` consists of raw pointers, and dladdr(3) doesn't dereference `address`.
    unsafe {
        let mut info: libc::Dl_info = mem::zeroed();
        let is_found = libc::dladdr(address, &raw mut info) != 0;
        is_found.then_some(info.dli_fbase)
    }
}

/// Returns the action for SIGTERM, and replaces it if there is a `new` one.
fn swap_sigterm_action(new: Option<&libc::sigaction>) -> libc::sigaction {
    let new = new.map_or(ptr::null(), ptr::from_ref);
    // SAFETY: an all-zero `sigaction` is valid. We install only the program's own actions, and our
    // handlers, which are async-signal-safe. Python never unloads an extension.
    unsafe {
        let mut old = mem::zeroed();
        libc::sigaction(libc::SIGTERM, new, &raw mut old);
        old
    }
}

extern "C" fn flag_and_call_python(signal: c_int) {
    HAS_SIGTERM.store(true, Ordering::Relaxed);
    if let Some(handler) = PYTHON_HANDLER.get() {
        handler(signal);
    }
}

extern "C" fn flag_and_call_ours(signal: c_int) {
    HAS_FATAL_SIGTERM.store(true, Ordering::Relaxed);
    flag_and_call_python(signal);
}

/// By default, PID 1 of a container ignores SIGTERM, whereas its forked children die of it.
extern "C" fn flag_and_act_by_default(signal: c_int) {
    HAS_SIGTERM.store(true, Ordering::Relaxed);
    if process::id() != 1 {
        // SAFETY: both functions are async-signal-safe.
        unsafe {
            libc::signal(signal, libc::SIG_DFL);
            libc::raise(signal);
        }
    }
}
