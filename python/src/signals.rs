//! Notices signals while Python can't, because compiled code is running or holds the GIL.
//!
//! Python's C-level signal handler writes each signal's number to the descriptor that was passed to
//! `signal.set_wakeup_fd`. We read those numbers on a thread that never needs the interpreter, and
//! tell the controllers of the program's scratch clusters about SIGTERM, so that they can save.

use std::io::{self, PipeReader, PipeWriter};
use std::os::fd::{AsRawFd, BorrowedFd, RawFd};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use mcomp_process::{Descriptor, thread};
use pyo3::prelude::*;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::{Errno, ioctl_fionbio, read};
use rustix::net::{SendFlags, send};
use rustix::process::Signal;

/// See launch/src/scratch/owner.rs.
const SIGTERM_MESSAGE: &[u8] = b"{\"caught\": 15}\n";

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
            // An error such as EINTR is just a spurious wakeup.
            let _ = poll(&mut [PollFd::new(&*self.pipe, PollFlags::IN)], None);
        }
    }

    /// Handles the signals in the pipe without blocking, and returns whether it is still open.
    fn drain(&self) -> bool {
        let mut state = self.lock();
        let mut signal = [0];
        loop {
            match read(&*self.pipe, &mut signal) {
                Ok(1) => state.record(signal[0]),
                result => return result == Err(Errno::AGAIN),
            }
        }
    }
}

impl State {
    fn record(&mut self, signal: u8) {
        self.counts[usize::from(signal)] += 1;
        if i32::from(signal) != Signal::TERM.as_raw() {
            return;
        }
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
