//! Ends a program's scratch clusters, and then the program, if our SIGTERM handler can't.
//!
//! That handler (`_save_and_die` in `_jobs/_controller.py`) stands in for the signal's default
//! action, so the program must die even if its main thread, or any thread with the GIL, is stuck in
//! a page fault or in compiled code. If the program is still alive after [`HANDLER_TIMEOUT`], a
//! thread that never needs the GIL takes the same steps: it tells each controller to end its
//! cluster, waits for them, prints their notes and errors, and raises the signal again. It does no
//! harm if a controller is told twice.
//!
//! The handler goes first, because it does things that we can't. It stops the main thread at a safe
//! point, so that the exit snapshot doesn't catch it in the middle of a call, and it shows the
//! notes through `logging`. Once it has started, we print nothing unless it fails to finish. We may
//! then repeat a note, because we can't tell which ones it has logged.

use std::os::fd::{BorrowedFd, RawFd};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};
use std::{io, thread};

use pyo3::prelude::*;
use pyo3::types::PyBytes;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{Errno, ioctl_fionread};
use rustix::net::{RecvFlags, SendFlags, recv, send};
use serde_json::Value;

use crate::signals;

const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// How long we leave SIGTERM to Python, so that a call that is storing to mapped memory can return.
/// In case SIGKILL comes sooner, the controller takes a snapshot of its own after 2 seconds.
const HANDLER_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a handler that has started gets to finish after we have seen all clusters end.
const FINISH_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a rank's connection to the proxy can stay broken before we stop waiting for the
/// cluster's end. Only a Python thread can replace it; see `hurry` in `_jobs/_proxy_link.py`.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The thread described above, which runs until this object is dropped. A forked child must only
/// drop it, because the thread might have held a lock.
#[pyclass(frozen, module = "mcomp._core")]
pub(crate) struct SigtermFallback {
    connections: Arc<Connections>,
}

type Connections = Mutex<Vec<Arc<Mutex<Connection>>>>;

#[pymethods]
impl SigtermFallback {
    #[new]
    fn new() -> io::Result<SigtermFallback> {
        let connections = Arc::default();
        let for_thread = Arc::downgrade(&connections);
        mcomp_process::thread::spawn(c"mcomp-sigterm", move || run(&for_thread))?;
        Ok(SigtermFallback { connections })
    }

    /// Adds a controller whose cluster must end before the program does.
    fn watch(&self, connection: &ControllerConnection) {
        let mut connections = lock(&self.connections);
        connections.retain(|earlier| !lock(earlier).is_closed);
        connections.push(Arc::clone(&connection.0));
    }

    /// Declares that the current Python handler for SIGTERM is ours. Only the main thread may call
    /// this, because it could otherwise race with `signal.signal`.
    #[staticmethod]
    fn adopt_handler() {
        signals::mark_handler_as_ours();
    }

    /// Declares that our handler has started, which it must do before it replaces itself.
    #[staticmethod]
    fn begin_to_die() {
        signals::mark_our_handler_as_started();
    }

    /// Ends this process as SIGTERM does by default.
    #[staticmethod]
    fn die() {
        signals::die_of_sigterm();
    }
}

/// A connection to a controller, which speaks the protocol in launch/src/scratch/owner.rs. Python
/// reads it through this object, so that we have the lines that it never gets to show.
#[pyclass(frozen, module = "mcomp._core")]
pub(crate) struct ControllerConnection(Arc<Mutex<Connection>>);

struct Connection {
    /// The socket with the controller's output.
    output: RawFd,
    /// The socket that leads to the controller. It only differs from `output` for a rank, whose
    /// `ProxyLink` relays the output, and puts each new TCP connection behind this descriptor.
    input: RawFd,
    /// The lines that tell the controller that we are dying of SIGTERM.
    farewell: Vec<u8>,
    /// The inode of the socket to which we have sent `farewell`.
    notified_inode: Option<u64>,
    broken_since: Option<Instant>,
    /// All output so far. A running cluster prints only a few lines.
    received: Vec<u8>,
    /// How many bytes of `received` Python has taken.
    taken: usize,
    /// How many bytes of `received` have been through `print_messages`.
    printed: usize,
    has_reported_end: bool,
    has_output_ended: bool,
    /// Whether Python is done with the controller, so that the descriptors are no longer valid.
    is_closed: bool,
}

#[pymethods]
impl ControllerConnection {
    /// Both sockets must stay open until `close`. `received` is output that was read in advance.
    #[new]
    fn new(output: RawFd, input: RawFd, farewell: &[u8], received: &[u8]) -> ControllerConnection {
        ControllerConnection(Arc::new(Mutex::new(Connection {
            output,
            input,
            farewell: farewell.to_vec(),
            notified_inode: None,
            broken_since: None,
            received: received.to_vec(),
            taken: 0,
            printed: 0,
            has_reported_end: false,
            has_output_ended: false,
            is_closed: false,
        })))
    }

    /// Returns the new output, if any, without blocking, or `None` if no more will come.
    fn receive<'py>(&self, py: Python<'py>) -> Option<Bound<'py, PyBytes>> {
        let mut connection = lock(&self.0);
        connection.read_output();
        let new = PyBytes::new(py, &connection.received[connection.taken..]);
        let is_over = connection.has_output_ended && connection.taken == connection.received.len();
        connection.taken = connection.received.len();
        (!is_over).then_some(new)
    }

    /// Stops using the sockets.
    fn close(&self) {
        let mut connection = lock(&self.0);
        connection.has_output_ended = true;
        connection.is_closed = true;
    }
}

impl Connection {
    fn read_output(&mut self) {
        let mut part = [0; 4096];
        while !self.has_output_ended {
            // SAFETY: the socket is open until `close`, which sets `has_output_ended`.
            let output = unsafe { BorrowedFd::borrow_raw(self.output) };
            match recv(output, &mut part, RecvFlags::DONTWAIT) {
                Err(Errno::AGAIN) => return,
                Ok((0, _)) | Err(_) => self.has_output_ended = true,
                Ok((length, _)) => self.received.extend_from_slice(&part[..length]),
            }
        }
    }

    /// Asks the controller to end its cluster, and returns whether our wait for that is over.
    fn poll_end(&mut self) -> bool {
        if self.is_closed {
            return true;
        }
        self.read_output();
        if !signals::has_our_handler_started() {
            self.print_messages();
        }
        if self.has_output_ended {
            return true;
        }
        // SAFETY: the socket is open until `close`.
        let input = unsafe { BorrowedFd::borrow_raw(self.input) };
        // If a rank has reconnected, its earlier connection might have lost our lines.
        let inode = rustix::fs::fstat(input).ok().map(|status| status.st_ino);
        let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
        if inode != self.notified_inode && send(input, &self.farewell, flags).is_ok() {
            self.notified_inode = inode;
        }
        let mut hangup = [PollFd::new(&input, PollFlags::RDHUP)];
        if poll(&mut hangup, Some(&Timespec::default())) != Ok(1) {
            self.broken_since = None;
            return false;
        }
        // A rank's relay needs the GIL, so the last lines might never reach `output`. We only peek,
        // because after a mere outage, the relay has to count the lines that it has received.
        let unrelayed = peek(input);
        let mut lines = unrelayed.split_inclusive(|byte| *byte == b'\n');
        if lines.any(|line| line.ends_with(b"\n") && is_last(&parse(line))) {
            self.received.extend(unrelayed);
            self.has_output_ended = true;
            return true;
        }
        has_lasted(&mut self.broken_since, RECONNECT_TIMEOUT)
    }

    /// Prints what `Controller.close` would log or raise for the lines that are new to us.
    fn print_messages(&mut self) {
        let lines = self.received[self.printed..].split_inclusive(|byte| *byte == b'\n');
        for line in lines.take_while(|line| line.ends_with(b"\n")) {
            self.printed += line.len();
            let message = parse(line);
            // Python shows warnings as soon as it takes them.
            let warning = message.get("warning").filter(|_| self.printed > self.taken);
            let error = message.get("error");
            if let Some(Value::String(text)) = message.get("note").or(warning).or(error) {
                print(text);
            }
            self.has_reported_end |= is_last(&message);
        }
    }
}

fn parse(line: &[u8]) -> Value {
    serde_json::from_slice(line).unwrap_or_default()
}

fn is_last(message: &Value) -> bool {
    message.get("ended").is_some() || message.get("error").is_some()
}

/// Returns the bytes that are waiting in `socket`, and leaves them there.
fn peek(socket: BorrowedFd<'_>) -> Vec<u8> {
    let mut bytes = vec![0; ioctl_fionread(socket).unwrap_or(0) as usize];
    let result = recv(
        socket,
        &mut bytes[..],
        RecvFlags::PEEK | RecvFlags::DONTWAIT,
    );
    bytes.truncate(result.map_or(0, |(length, _)| length));
    bytes
}

fn run(connections: &Weak<Connections>) {
    let mut dying_since = None;
    let mut ended_since = None;
    while let Some(connections) = connections.upgrade() {
        if signals::is_dying() {
            // The program is still running, and mapped memory vanishes before the controller exits.
            // An access to it must not kill the program before we have seen the outcome.
            signals::defer_sigbus();
            let connections = lock(&connections);
            if has_lasted(&mut dying_since, HANDLER_TIMEOUT) && poll_ends(&connections) {
                let is_up_to_us = !signals::has_our_handler_started();
                if is_up_to_us || has_lasted(&mut ended_since, FINISH_TIMEOUT) {
                    report_and_die(&connections);
                }
            }
        } else {
            dying_since = None;
        }
        thread::sleep(CHECK_INTERVAL);
    }
}

/// Starts a timer unless it is running, and returns whether it has run for `duration`.
fn has_lasted(since: &mut Option<Instant>, duration: Duration) -> bool {
    since.get_or_insert_with(Instant::now).elapsed() >= duration
}

fn poll_ends(connections: &[Arc<Mutex<Connection>>]) -> bool {
    // We ask all of them, because a cluster that waits for its disk must not hold up the others.
    let mut have_all_ended = true;
    for connection in connections {
        have_all_ended &= lock(connection).poll_end();
    }
    have_all_ended
}

fn report_and_die(connections: &[Arc<Mutex<Connection>>]) -> ! {
    for connection in connections {
        let mut connection = lock(connection);
        if connection.is_closed {
            continue;
        }
        connection.print_messages();
        if !connection.has_reported_end {
            print("this process cannot tell whether `mcomp scratch` has saved the last changes");
        }
    }
    signals::die_of_sigterm()
}

/// Writes a line to stderr without Rust's lock for it, which a stuck thread might hold.
fn print(text: &str) {
    let line = format!("mcomp: {text}\n");
    let _ = rustix::io::write(io::stderr(), line.as_bytes());
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
