//! Detects slow page faults from inside the program, so that we can tell the user why it hangs.
//!
//! The kernel only tells us whether some thread is blocked in a fault. If so, we ask the pager for
//! the age and cause of the oldest fault. If the pager doesn't reply, we count the wait from the
//! moment we asked. That way the user also hears about a frozen pager or a dead server.

use std::io;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use mcomp_process::copy_stderr;
use mcomp_wire::printable;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::message::Wait;

/// How long a page fault can block before we explain it on stderr.
const WARNING_TIME: Duration = Duration::from_secs(5);
/// Bounds of the interval at which we check for blocked page faults.
const INTERVAL_MIN: Duration = Duration::from_millis(20);
const INTERVAL_MAX: Duration = Duration::from_millis(500);
/// If our periodic check runs this much later than scheduled, the whole process must have been
/// stopped, for example by Ctrl-Z. That time doesn't count as waiting for a page.
const PAUSE_THRESHOLD: Duration = Duration::from_secs(1);

/// Tracks how long the oldest blocked page fault on one pager connection has been waiting, and why.
pub(super) struct Waits {
    interval: Duration,
    due: Instant,
    /// When we asked the pager for its oldest fault, if it hasn't replied yet.
    asked_at: Option<Instant>,
    /// The fault that the pager last reported, and when that report arrived.
    reply: Option<(Wait, Instant)>,
    /// Our estimate of when that page fault began.
    since: Option<Instant>,
    has_warned: bool,
}

impl Waits {
    pub(super) fn new() -> Waits {
        let due = Instant::now() + INTERVAL_MAX;
        Waits {
            interval: INTERVAL_MAX,
            due,
            asked_at: None,
            reply: None,
            since: None,
            has_warned: false,
        }
    }

    /// Shortens the check interval if necessary, so that we can enforce a mapping's `wait_max`
    /// timeout promptly.
    pub(super) fn observe_within(&mut self, wait_max: Option<Duration>) {
        if let Some(max) = wait_max {
            self.interval = (max / 4).clamp(INTERVAL_MIN, self.interval);
        }
        self.due = self.due.min(Instant::now() + self.interval);
    }

    /// Returns the time of the next periodic check.
    pub(super) fn due(&self) -> Instant {
        self.due
    }

    /// Records the result of a periodic check for blocked threads. Returns whether the caller
    /// should ask the pager for its oldest fault.
    pub(super) fn tick(&mut self, has_faults: bool) -> bool {
        let now = Instant::now();
        if !has_faults || now > self.due + PAUSE_THRESHOLD {
            self.asked_at = None;
            self.take_reply(None);
        }
        self.due = now + self.interval;
        let asks = has_faults && self.asked_at.is_none();
        if asks {
            self.asked_at = Some(now);
        }
        asks
    }

    /// Forgets the outstanding query after a reconnect, so that the next check asks the new pager.
    pub(super) fn forget_question(&mut self) {
        self.asked_at = None;
    }

    pub(super) fn take_reply(&mut self, wait: Option<Wait>) {
        let now = Instant::now();
        let asked_at = self.asked_at.take();
        let read_at = wait.as_ref().and_then(|wait| now.checked_sub(wait.time));
        let is_same_fault = match (&self.reply, read_at) {
            (Some((_, replied_at)), Some(read_at)) => read_at <= *replied_at,
            _ => false,
        };
        if !is_same_fault {
            // The pager reads faults late while it is blocked on its server. If we asked before it
            // read this fault, our own time is the better estimate.
            self.since =
                read_at.map(|read_at| asked_at.map_or(read_at, |asked_at| asked_at.min(read_at)));
            if self.reply.is_some() || wait.is_none() {
                self.has_warned = false;
            }
        }
        self.reply = wait.map(|wait| (wait, now));
    }

    /// Describes the oldest blocked page fault: the start address of its mapping (if the pager
    /// reported one), how long it has waited, and why. If the pager hasn't replied, the cause is
    /// `no_reply_cause`. Also prints a warning, once per long wait.
    pub(super) fn longest(
        &mut self,
        no_reply_cause: String,
    ) -> Option<(Option<u64>, Duration, String)> {
        let asked_at = self.asked_at?;
        // If the pager has ignored our query for a whole interval, the fault that it last reported
        // may be long resolved. We then blame the unresponsive pager, for all mappings.
        let (base, until, cause) = match &self.reply {
            Some((wait, replied_at)) if asked_at.elapsed() < self.interval => {
                (Some(wait.base), *replied_at, wait.cause.clone())
            }
            _ => (None, Instant::now(), no_reply_cause),
        };
        let time = until.saturating_duration_since(self.since.unwrap_or(asked_at));
        if time >= WARNING_TIME && !self.has_warned {
            self.has_warned = true;
            say(&format!(
                "this program waits for mapped memory, because {cause}. It will continue once \
                 that is resolved; see `mcomp health` for details. If Ctrl-C does not stop it, use \
                 Ctrl-\\ or `kill -9 {}`.",
                std::process::id()
            ));
        }
        Some((base, time, cause))
    }
}

/// Writes a line to stderr, or drops it if the write would block. This bypasses the standard
/// library's stderr lock, because a thread that is blocked in a page fault might be holding it.
pub fn say(text: &str) {
    let own = io::stderr();
    let is_open = rustix::io::fcntl_getfd(&own).is_ok();
    let copy = if is_open { None } else { copy_stderr().ok() };
    let stderr = copy.as_ref().map_or(own.as_fd(), AsFd::as_fd);
    let mut writable = [PollFd::new(&stderr, PollFlags::OUT)];
    // A pipe without a reader also reports an error, and writing to it would raise SIGPIPE.
    let is_ready = poll(&mut writable, Some(&Timespec::default())) == Ok(1);
    if is_ready && writable[0].revents() == PollFlags::OUT {
        let _ = rustix::io::write(
            stderr,
            format!("mcomp: {}\n", printable::line(text)).as_bytes(),
        );
    }
}
