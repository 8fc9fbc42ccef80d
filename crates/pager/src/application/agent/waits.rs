//! Faults that wait long, as the agent sees them.
//!
//! The kernel tells only whether some thread waits. The agent then asks the pager for the oldest
//! fault. If the pager does not reply, the fault is as old as the question. So the user also learns
//! of a pager that is stopped, or of a server that is gone.

use std::io;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use mcomp_process::copy_stderr;
use mcomp_wire::printable;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::message::Wait;

/// Time after which a line on stderr explains a wait.
const WARNING_TIME: Duration = Duration::from_secs(5);
/// Bounds of the interval between two looks.
const INTERVAL_MIN: Duration = Duration::from_millis(20);
const INTERVAL_MAX: Duration = Duration::from_millis(500);
/// Delay of a look which shows that the process was stopped. That time is no wait.
const PAUSE_THRESHOLD: Duration = Duration::from_secs(1);

/// The oldest fault of one link.
pub(super) struct Waits {
    interval: Duration,
    due: Instant,
    /// Time of the question without a reply.
    asked_at: Option<Instant>,
    /// The last reply, and its time.
    reply: Option<(Wait, Instant)>,
    /// Time since which the fault has waited.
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

    /// Looks often enough for a mapping with this limit.
    pub(super) fn observe_within(&mut self, wait_max: Option<Duration>) {
        if let Some(max) = wait_max {
            self.interval = (max / 4).clamp(INTERVAL_MIN, self.interval);
        }
        self.due = self.due.min(Instant::now() + self.interval);
    }

    /// Time of the next look.
    pub(super) fn due(&self) -> Instant {
        self.due
    }

    /// Notes whether a thread waits. Returns whether to ask the pager.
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

    /// Asks again at the next look, because there is a new connection.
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
            // A pager that waits for its server reads the fault late.
            self.since =
                read_at.map(|read_at| asked_at.map_or(read_at, |asked_at| asked_at.min(read_at)));
            if self.reply.is_some() || wait.is_none() {
                self.has_warned = false;
            }
        }
        self.reply = wait.map(|wait| (wait, now));
    }

    /// Returns the base of the fault's mapping if the pager has named it, its time and its cause.
    /// Warns once of a long wait. `no_reply_cause` is the cause if the pager has not replied.
    pub(super) fn longest(
        &mut self,
        no_reply_cause: String,
    ) -> Option<(Option<u64>, Duration, String)> {
        let asked_at = self.asked_at?;
        // The fault of the last reply may have ended since, so an expired pager is the cause for
        // all mappings.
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

/// Writes a line to stderr if it has room. It takes no lock, because a thread that waits for a page
/// may hold it.
pub fn say(text: &str) {
    let own = io::stderr();
    let is_open = rustix::io::fcntl_getfd(&own).is_ok();
    let copy = if is_open { None } else { copy_stderr().ok() };
    let stderr = copy.as_ref().map_or(own.as_fd(), AsFd::as_fd);
    let mut writable = [PollFd::new(&stderr, PollFlags::OUT)];
    if poll(&mut writable, Some(&Timespec::default())) == Ok(1) {
        let _ = rustix::io::write(
            stderr,
            format!("mcomp: {}\n", printable::line(text)).as_bytes(),
        );
    }
}
