//! Central signal handling for the `mcomp` command. It ensures that Ctrl-C and SIGTERM stop the
//! process even while a subcommand is blocked.
//!
//! A signal handler can't be uninstalled once `signal_hook` has installed it. If each subcommand
//! installed its own, the process would therefore ignore the signal after that subcommand had
//! stopped listening. Instead, one thread receives all signals for the rest of the process's life,
//! and passes each one to the most recently created [`Guard`] that is interested in it:
//!
//! - Without a guard, the signal terminates the process, as it would without a handler.
//! - [`on_termination`] adds cleanup that runs first, for at most `CLEANUP_TIMEOUT`.
//! - [`catch`] lets a command react in its own way. If it leaves that to its main thread, and the
//!   main thread doesn't [`acknowledge`] the signal in time, we terminate the process anyway.
//! - A daemon marks its guard with [`Guard::until_exit`], so that a signal between the end of its
//!   shutdown and its exit doesn't turn a clean stop into a death by signal.
//!
//! Repeating a signal during the cleanup, or before it is acknowledged, shortens the remaining time
//! to `REPEAT_TIMEOUT`. We terminate by re-raising the signal instead of exiting, because a shell
//! aborts a script only if the command was really killed by the signal.

use std::fs;
use std::io::{self, Write};
use std::os::unix::net::UnixStream;
use std::sync::mpsc::channel;
use std::thread;
use std::time::{Duration, Instant};

use mcomp_process::spawn_thread;
use parking_lot::{Mutex, MutexGuard};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM};
use signal_hook::iterator::Handle;
use signal_hook::iterator::backend::SignalDelivery;
use signal_hook::iterator::exfiltrator::WithRawSiginfo;
use signal_hook::low_level::{emulate_default_handler, exit, signal_name};

/// How long all cleanup functions together can take.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the process has left to clean up after a repeated signal. It isn't zero, because
/// programs such as timeout(1) send each signal twice: to their child, and to its process group.
const REPEAT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a daemon that has already shut down has to exit after a signal. It can still get stuck,
/// for example while it prints an error to a full pipe.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long we wait for stderr to accept our last message.
const PRINT_TIMEOUT: Duration = Duration::from_secs(1);
/// The `si_code` of a signal sent by the kernel rather than by a process; see sigaction(2).
const SI_KERNEL: i32 = 0x80;

static STATE: Mutex<State> = Mutex::new(State {
    delivery: None,
    listeners: Vec::new(),
    last_id: 0,
    deadline: None,
    last_signal: 0,
    is_terminating: false,
});

struct State {
    /// The handle for subscribing the signal thread to more signals. `None` until that thread has
    /// started.
    delivery: Option<Handle>,
    /// The ID and the callback of each live [`Guard`], in order of registration.
    listeners: Vec<(u64, Listener)>,
    last_id: u64,
    /// When the process will be terminated, and by which signal.
    deadline: Option<(Instant, i32)>,
    /// The latest signal that asked for a deadline.
    last_signal: i32,
    /// Whether the cleanup has started, after which nothing can prevent the termination.
    is_terminating: bool,
}

enum Listener {
    Cleanup(Box<dyn FnOnce(i32) + Send>),
    Handler(Vec<i32>, Box<dyn FnMut(Caught) -> Response + Send>),
}

/// A signal that this process has caught.
#[derive(Clone, Copy, Debug)]
pub struct Caught {
    /// The signal's number.
    pub signal: i32,
    /// Whether the terminal generated the signal, as for Ctrl-C. In that case, our whole process
    /// group has received it.
    pub is_from_terminal: bool,
}

/// What a handler has done about a signal.
#[derive(Clone, Copy, Debug)]
pub enum Response {
    /// The handler has dealt with the signal, for example by forwarding it to a child.
    Handled,
    /// The handler has notified the main thread, which must exit or call [`acknowledge`] within
    /// this time. Otherwise we terminate the process.
    Deferred(Duration),
    /// The process must clean up and terminate.
    Terminate,
}

/// Keeps a handler or a cleanup function registered until it is dropped.
#[derive(Debug)]
#[must_use]
pub struct Guard {
    id: u64,
    lasts_until_exit: bool,
}

/// Runs `cleanup` on another thread if a signal terminates the process while the guard exists.
/// Cleanup functions get the signal's number, and run in reverse order of registration.
pub fn on_termination(cleanup: impl FnOnce(i32) + Send + 'static) -> io::Result<Guard> {
    let signals = unless_ignored(&[SIGHUP, SIGINT, SIGTERM]);
    register(&signals, Listener::Cleanup(Box::new(cleanup)))
}

/// Calls `handler` for each of `signals` while the guard exists. It runs on the signal thread, so
/// it must not block or call into this module.
pub fn catch(
    signals: &[i32],
    handler: impl FnMut(Caught) -> Response + Send + 'static,
) -> io::Result<Guard> {
    let listener = Listener::Handler(signals.to_vec(), Box::new(handler));
    register(signals, listener)
}

/// Cancels the timeout that a handler started by returning `Response::Deferred`. The main thread
/// calls this to confirm that it has seen the signal and is acting on it.
pub fn acknowledge() {
    lock_unless_terminating().deadline = None;
}

/// Blocks forever if a signal is terminating the process. The main thread keeps running during the
/// cleanup, so it must call this before a step that the user would expect the signal to prevent.
pub fn halt_if_terminating() {
    drop(lock_unless_terminating());
}

/// Filters out the signals that are set to `SIG_IGN` in this process, such as SIGHUP under `nohup`.
/// We must not install handlers for those, because our child processes would then start with the
/// default action instead of inheriting `SIG_IGN`.
pub fn unless_ignored(signals: &[i32]) -> Vec<i32> {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    let is_ignored = |signal: i32| mask.is_some_and(|mask| (mask >> (signal - 1)) & 1 == 1);
    let signals = signals.iter().copied();
    signals.filter(|signal| !is_ignored(*signal)).collect()
}

/// Whether we are PID 1, as in a container. The kernel discards signals for which PID 1 has no
/// handler, instead of terminating the process.
pub fn is_init() -> bool {
    std::process::id() == 1
}

/// Terminates the process by re-raising `signal`. If that isn't possible, as for PID 1, exits with
/// 128 plus the signal's number, which is what a shell would report.
pub fn die_of(signal: i32) -> ! {
    if !is_init() {
        // This returns only for signals that `signal_hook` doesn't know.
        let _ = emulate_default_handler(signal);
    }
    exit(128 + signal)
}

impl Guard {
    /// Declares that the process is about to exit when this guard from [`catch`] is dropped. Its
    /// signals then stay caught, and terminate the process only if it fails to exit in time.
    pub fn until_exit(mut self) -> Guard {
        self.lasts_until_exit = true;
        self
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        let mut state = lock_unless_terminating();
        if self.lasts_until_exit {
            state.prepare_for_exit(self.id);
        } else {
            state.listeners.retain(|(id, _)| *id != self.id);
        }
    }
}

/// Locks the state, or blocks forever if the cleanup has started. Cleanup can make the command's
/// own work fail, and the command must not report that failure or begin its next step.
fn lock_unless_terminating() -> MutexGuard<'static, State> {
    let state = STATE.lock();
    if state.is_terminating {
        drop(state);
        loop {
            thread::park();
        }
    }
    state
}

fn register(signals: &[i32], listener: Listener) -> io::Result<Guard> {
    let mut state = lock_unless_terminating();
    let delivery = match &state.delivery {
        Some(delivery) => delivery.clone(),
        None => start_thread()?,
    };
    state.delivery = Some(delivery.clone());
    for signal in signals {
        delivery.add_signal(*signal)?;
    }
    state.last_id += 1;
    let id = state.last_id;
    state.listeners.push((id, listener));
    Ok(Guard {
        id,
        lasts_until_exit: false,
    })
}

/// Starts the thread that receives signals. We subscribe it to signals only afterwards, so that a
/// failure to start it doesn't leave a handler installed that nobody serves.
fn start_thread() -> io::Result<Handle> {
    let (read, write) = UnixStream::pair()?;
    let delivery = SignalDelivery::with_pipe(read, write, WithRawSiginfo, [0; 0])?;
    let handle = delivery.handle();
    spawn_thread("signals", move || receive(delivery))?;
    Ok(handle)
}

fn receive(mut delivery: SignalDelivery<UnixStream, WithRawSiginfo>) {
    loop {
        let mut state = STATE.lock();
        for info in delivery.pending() {
            let signal = info.si_signo;
            state.dispatch(Caught {
                signal,
                is_from_terminal: info.si_code == SI_KERNEL && [SIGINT, SIGQUIT].contains(&signal),
            });
        }
        let mut timeout = None;
        if let Some((deadline, signal)) = state.deadline {
            let Some(left) = deadline.checked_duration_since(Instant::now()) else {
                die_at_deadline(signal);
            };
            timeout = Timespec::try_from(left).ok();
        }
        drop(state);
        // An error such as EINTR is just a spurious wakeup.
        let _ = poll(
            &mut [PollFd::new(delivery.get_read(), PollFlags::IN)],
            timeout.as_ref(),
        );
    }
}

/// Prints that the process has not stopped in time, and terminates it. We print from another
/// thread, because a blocked write to stderr may be the very reason why the process is stuck.
fn die_at_deadline(signal: i32) -> ! {
    let name = signal_name(signal).unwrap_or("a signal");
    let line = format!("mcomp: did not stop in time after {name}: terminating now\n");
    let (sender, printed) = channel();
    let print = move || sender.send(io::stderr().write_all(line.as_bytes()));
    if thread::Builder::new().spawn(print).is_ok() {
        let _ = printed.recv_timeout(PRINT_TIMEOUT);
    }
    die_of(signal)
}

impl State {
    fn dispatch(&mut self, caught: Caught) {
        match self.respond(caught) {
            Response::Handled => {}
            Response::Deferred(timeout) => self.set_deadline(caught.signal, timeout),
            Response::Terminate => {
                self.set_deadline(caught.signal, CLEANUP_TIMEOUT);
                if !self.is_terminating {
                    self.start_cleanup(caught.signal);
                }
            }
        }
    }

    /// Replaces a guard's handler by one that gives the process `EXIT_TIMEOUT` to exit, however
    /// many signals arrive. That time starts with the first signal, or now if a deadline is set.
    fn prepare_for_exit(&mut self, guard: u64) {
        let mut next_response = Response::Deferred(EXIT_TIMEOUT);
        if let Some((deadline, _)) = &mut self.deadline {
            *deadline = Instant::now() + EXIT_TIMEOUT;
            next_response = Response::Handled;
        }
        let entry = self.listeners.iter_mut().find(|(id, _)| *id == guard);
        if let Some((_, Listener::Handler(_, handler))) = entry {
            *handler = Box::new(move |_| std::mem::replace(&mut next_response, Response::Handled));
        }
    }

    fn respond(&mut self, caught: Caught) -> Response {
        for (_, listener) in self.listeners.iter_mut().rev() {
            match listener {
                Listener::Cleanup(_) => break,
                Listener::Handler(signals, handler) if signals.contains(&caught.signal) => {
                    return handler(caught);
                }
                Listener::Handler(..) => {}
            }
        }
        Response::Terminate
    }

    /// Schedules the termination of the process after `timeout`, but never postpones it. If the
    /// same signal arrives twice in a row, the user insists, so we use `REPEAT_TIMEOUT` instead.
    /// Different signals usually have different senders, such as a terminal and a supervisor.
    fn set_deadline(&mut self, signal: i32, mut timeout: Duration) {
        if self.deadline.is_some() && signal == self.last_signal {
            timeout = REPEAT_TIMEOUT;
        }
        self.last_signal = signal;
        let deadline = Instant::now() + timeout;
        if self.deadline.is_none_or(|(earlier, _)| deadline < earlier) {
            self.deadline = Some((deadline, signal));
        }
    }

    /// Runs the cleanup functions and then terminates the process. The functions run on a new
    /// thread, so that the signal thread can still enforce the deadline if they block.
    fn start_cleanup(&mut self, signal: i32) {
        self.is_terminating = true;
        let listeners = std::mem::take(&mut self.listeners);
        let clean_up = move || {
            for (_, listener) in listeners.into_iter().rev() {
                if let Listener::Cleanup(cleanup) = listener {
                    cleanup(signal);
                }
            }
            die_of(signal)
        };
        let builder = thread::Builder::new().name("cleanup".into());
        if builder.spawn(clean_up).is_err() {
            die_of(signal);
        }
    }
}
