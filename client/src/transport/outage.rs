//! The one rule for a server that is away: a call retries until [`Options::timeout`], and says what
//! it is waiting for once that takes more than two seconds.
//!
//! A call that hasn't sent anything yet fails at once instead if the client has never reached any
//! server, because the configuration is then probably wrong, or as [`Options::fail_fast`]
//! describes.
//!
//! A job's configuration comes from its scratch cluster, so even its first call waits. Its default
//! timeout is minutes long, and only evidence ends the wait sooner: the cluster has ended, or has
//! [lost](LostServers) the server.
//!
//! A server that has paused writes for a snapshot is not away. It ends the pause itself if the
//! snapshot stops advancing, so only a timeout that the program has set applies.

use std::cell::Cell;
use std::fmt::Display;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant};

use mcomp_config::{is_scratch_file, is_scratch_name};
use mcomp_net::{Cancellation, Cancelled, LostServers};

use crate::health::now_ms;
use crate::{Error, Options};

/// How long a call waits in silence.
pub(crate) const NOTICE_AFTER: Duration = Duration::from_secs(2);

/// The bounds of the delay before we ask again whether a snapshot still pauses our writes.
const MIN_RESUME_DELAY: Duration = Duration::from_millis(5);
const MAX_RESUME_DELAY: Duration = Duration::from_millis(500);

thread_local! {
    /// While this thread has a [`SharedTimeout`], whether one of its waits has timed out.
    static HAS_TIMED_OUT: Cell<Option<bool>> = const { Cell::new(None) };
}

/// Limits a call that waits for several servers, one after another, to a single timeout. Once one
/// of this thread's waits has timed out, the later ones give up after their first attempt, until
/// this guard is dropped.
pub(crate) struct SharedTimeout {
    is_outermost: bool,
}

impl SharedTimeout {
    #[inline]
    pub(crate) fn begin() -> SharedTimeout {
        let is_outermost = HAS_TIMED_OUT.get().is_none();
        if is_outermost {
            HAS_TIMED_OUT.set(Some(false));
        }
        SharedTimeout { is_outermost }
    }
}

impl Drop for SharedTimeout {
    #[inline]
    fn drop(&mut self) {
        if self.is_outermost {
            HAS_TIMED_OUT.set(None);
        }
    }
}

/// Decides whether a client's calls wait for a server, and paces their attempts. A forked child
/// shares it with the state that it has inherited.
///
/// All accesses are relaxed, because the fields guard no other data.
#[derive(Debug)]
pub(crate) struct OutagePolicy {
    timeout: Duration,
    has_default_timeout: bool,
    cancellation: Cancellation,
    fails_fast: bool,
    lost_servers: LostServers,
    /// Whether the program has told us that the servers won't return.
    has_cluster_ended: AtomicBool,
    /// Whether we have concluded that ourselves, and no handshake has disproved it since.
    looks_ended: AtomicBool,
    /// Whether this is a job's client, which waits for its servers from the start.
    is_for_job: bool,
    /// Whether any server has completed a handshake with this client.
    has_reached_server: AtomicBool,
    /// When a thread last reported a wait, in milliseconds since boot.
    reported_at_ms: AtomicU64,
    /// When a call last waited for a snapshot without a timeout, on the same clock.
    paused_at_ms: AtomicU64,
}

impl OutagePolicy {
    pub(crate) fn new(options: &Options) -> OutagePolicy {
        let lost_servers = match &options.config_file {
            Some(path) if is_scratch_name(&options.cluster) => LostServers::beside(path),
            _ => LostServers::default(),
        };
        let has_scratch_config = options.config_file.as_deref().is_some_and(is_scratch_file);
        OutagePolicy {
            lost_servers,
            is_for_job: has_scratch_config && !options.fail_fast,
            timeout: options.timeout,
            has_default_timeout: options.default_timeout == Some(options.timeout),
            paused_at_ms: AtomicU64::new(0),
            cancellation: options.cancellation.clone(),
            fails_fast: options.fail_fast,
            has_cluster_ended: AtomicBool::new(false),
            looks_ended: AtomicBool::new(false),
            has_reached_server: AtomicBool::new(false),
            reported_at_ms: AtomicU64::new(0),
        }
    }

    pub(crate) fn lost_servers(&self) -> &LostServers {
        &self.lost_servers
    }

    /// Whether it is pointless to go on waiting for a reply from `server`.
    pub(crate) fn has_given_up_on(&self, server: u32) -> bool {
        self.has_cluster_ended() || self.lost_servers.contains(server)
    }

    pub(crate) fn record_handshake(&self) {
        self.has_reached_server.store(true, Relaxed);
        self.looks_ended.store(false, Relaxed);
    }

    pub(crate) fn is_for_job(&self) -> bool {
        self.is_for_job
    }

    /// Whether we know that the configuration is right, so that a server's silence is an outage.
    pub(crate) fn trusts_config(&self) -> bool {
        self.is_for_job || self.has_reached_server.load(Relaxed)
    }

    pub(crate) fn has_cluster_ended(&self) -> bool {
        self.has_cluster_ended.load(Relaxed) || self.looks_ended.load(Relaxed)
    }

    pub(crate) fn record_end(&self) {
        self.looks_ended.store(true, Relaxed);
    }

    pub(crate) fn stop_waiting(&self) {
        self.has_cluster_ended.store(true, Relaxed);
    }

    /// Whether calls wait for a server that is away.
    pub(crate) fn waits(&self) -> bool {
        !self.fails_fast && !self.has_cluster_ended() && self.trusts_config()
    }

    /// Whether a call should wait and try again after `error`. A busy server is evidently running,
    /// so even a new client waits for it.
    pub(crate) fn waits_after(&self, error: &Error) -> bool {
        match error {
            Error::Busy(_) => !self.fails_fast,
            error => error.is_transient() && self.waits(),
        }
    }

    /// Retries `step` until the timeout, as long as it fails without any effect and
    /// [`OutagePolicy::waits_after`] the error.
    #[inline]
    pub(crate) fn retry<T>(&self, step: impl FnMut() -> Result<T, Error>) -> Result<T, Error> {
        self.retry_while(|error| self.waits_after(error), step)
    }

    /// Retries `step` until the timeout, as long as `is_outage` accepts its error.
    #[inline]
    pub(crate) fn retry_while<T, E: Display + From<Error>>(
        &self,
        is_outage: impl Fn(&E) -> bool,
        mut step: impl FnMut() -> Result<T, E>,
    ) -> Result<T, E> {
        // Every call passes through here, so we read the cheaper coarse clock.
        let began_ms = now_ms();
        match step() {
            Ok(value) => Ok(value),
            Err(error) => self.keep_retrying(began_ms, error, is_outage, step),
        }
    }

    /// The rest of [`OutagePolicy::retry_while`], after its first attempt has failed with `error`.
    #[cold]
    #[inline(never)]
    fn keep_retrying<T, E: Display + From<Error>>(
        &self,
        began_ms: u64,
        mut error: E,
        is_outage: impl Fn(&E) -> bool,
        mut step: impl FnMut() -> Result<T, E>,
    ) -> Result<T, E> {
        let began = Instant::now() - Duration::from_millis(now_ms() - began_ms);
        while is_outage(&error) && self.pause(began, &error).map_err(Error::from)? {
            error = match step() {
                Ok(value) => return Ok(value),
                Err(error) => error,
            };
        }
        Err(error)
    }

    /// Pauses before the next attempt of a call that has been failing since `began`, most recently
    /// for `reason`. Returns `false` without pausing if the timeout would pass.
    ///
    /// The pause is a random 10 to 100 ms, so that many clients don't all reconnect at the same
    /// instant.
    #[cold]
    pub(crate) fn pause(&self, began: Instant, reason: &dyn Display) -> Result<bool, Cancelled> {
        let pause = Duration::from_millis(fastrand::u64(10..=100));
        self.pause_for(pause, began, reason)
    }

    /// Like [`OutagePolicy::pause`], with a backoff of the caller's choice.
    pub(crate) fn pause_for(
        &self,
        pause: Duration,
        began: Instant,
        reason: &dyn Display,
    ) -> Result<bool, Cancelled> {
        if began.elapsed() + pause >= self.timeout {
            HAS_TIMED_OUT.set(HAS_TIMED_OUT.get().map(|_| true));
            return Ok(false);
        }
        if HAS_TIMED_OUT.get() == Some(true) || self.has_cluster_ended() {
            return Ok(false);
        }
        self.report(began.elapsed(), reason);
        self.cancellation.sleep(pause)?;
        Ok(true)
    }

    /// Sleeps until it is time to ask again whether writes that were paused at `began` can resume.
    /// Returns `false` without sleeping if the program's own timeout would pass.
    ///
    /// The delay grows with the wait, so that thousands of workers don't slow a long save down. We
    /// print nothing in a job, which hears about its pauses once, from the snapshot's result.
    #[cold]
    pub(crate) fn wait_for_snapshot(&self, began: Instant) -> Result<bool, Cancelled> {
        let delay = (began.elapsed() / 16).clamp(MIN_RESUME_DELAY, MAX_RESUME_DELAY);
        if self.has_default_timeout {
            self.paused_at_ms.store(now_ms(), Relaxed);
        } else if began.elapsed() + delay >= self.timeout {
            return Ok(false);
        }
        if !self.is_for_job && self.claim_notice(began.elapsed()) {
            warn("waiting, because the cluster has paused writes: `mcomp health` says why");
        }
        self.cancellation.sleep(delay)?;
        Ok(true)
    }

    /// Returns the time since `began`, or since any of this client's calls last
    /// [waited for a snapshot](OutagePolicy::wait_for_snapshot), whichever is later.
    pub(crate) fn waited_since_pause(&self, began: Instant) -> Duration {
        let since_pause_ms = now_ms().saturating_sub(self.paused_at_ms.load(Relaxed));
        began.elapsed().min(Duration::from_millis(since_pause_ms))
    }

    /// Says why a call has been waiting for this long, unless that is still normal.
    pub(crate) fn report(&self, waited: Duration, reason: &dyn Display) {
        if !self.fails_fast && self.claim_notice(waited) {
            warn(&format!(
                "waiting for up to {:?}, because {reason}",
                self.timeout
            ));
        }
    }

    /// Whether the caller should explain a wait of this length. We skip the message if any thread
    /// has printed one during this wait, so that each outage takes few lines.
    fn claim_notice(&self, waited: Duration) -> bool {
        if waited < NOTICE_AFTER {
            return false;
        }
        let now = now_ms();
        let began_ms = now.saturating_sub(waited.as_millis() as u64);
        self.reported_at_ms
            .try_update(Relaxed, Relaxed, |at| (at < began_ms).then_some(now))
            .is_ok()
    }
}

/// Logs a warning, or prints it to stderr if the program has no subscriber that wants it.
pub(crate) fn warn(message: &str) {
    if tracing::enabled!(tracing::Level::WARN) {
        tracing::warn!("{message}");
    } else {
        mcomp_pager::say(message);
    }
}
