//! What signals mean to a node daemon that has servers.
//!
//! - SIGTERM and SIGINT are warnings, after which the job still needs its memory.
//! - SIGHUP stops the daemon, which discards the memory.
//! - When systemd ends a login session, as at every reboot, it sends both SIGTERM and SIGHUP to
//!   each process. Such a pair counts as SIGTERM alone, so that the job can save.

use std::io;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use mcomp_process::spawn_thread;
use parking_lot::Mutex;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

use crate::interrupt::{self, Response};
use crate::up::{Events, ProcessEvent, RECEIVE_TIMEOUT};

/// How close to a SIGHUP a SIGTERM must be to form a pair with it. Pending signals have no order,
/// so we also wait this long for a later one.
const PAIR_WINDOW: Duration = Duration::from_millis(500);

/// Catches the signals. Calls `on_sigterm` for each SIGTERM, and turns a lone SIGHUP into an event.
pub(super) fn listen_for_signals(on_sigterm: impl Fn() + Send + 'static) -> io::Result<Events> {
    let last_sigterm = Arc::new(Mutex::new(None));
    let warnings = interrupt::catch(&[SIGINT, SIGTERM], {
        let last_sigterm = Arc::clone(&last_sigterm);
        move |caught| {
            if caught.signal == SIGTERM {
                *last_sigterm.lock() = Some(Instant::now());
                on_sigterm();
            }
            Response::Handled
        }
    })?;
    std::mem::forget(warnings);
    let hangup = interrupt::unless_ignored(&[SIGHUP]);
    Events::with_handler(&hangup, move |signal, events| {
        let arrived = Instant::now();
        let last_sigterm = Arc::clone(&last_sigterm);
        let events = events.clone();
        let stop_unless_paired = move || {
            thread::sleep(PAIR_WINDOW);
            let last_sigterm = *last_sigterm.lock();
            if last_sigterm.is_some_and(|sigterm| sigterm + PAIR_WINDOW >= arrived) {
                interrupt::acknowledge();
            } else {
                // This fails only if the daemon is already stopping.
                let _ = events.send(ProcessEvent::Signal { signal });
            }
        };
        // Without that thread, the timeout ends the daemon.
        let _ = spawn_thread("hangup", stop_unless_paired);
        Response::Deferred(RECEIVE_TIMEOUT)
    })
}
