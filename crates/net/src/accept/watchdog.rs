//! Enforces the timeouts of all accepted connections from a single thread.
//!
//! Before a connection's thread waits for its peer, it stores one atomic word: what it is waiting
//! for (the [`Phase`]), and a sequence number that changes with every wait. The watchdog thread
//! samples all these words several times per timeout. If a word stays unchanged for longer than its
//! phase's timeout, the watchdog shuts the socket down, which wakes the connection's thread. The
//! phases that transfer frames last longer while their bytes move (see [`TransferDeadline`]).
//!
//! A request therefore never has to read the clock or set a socket option. The price is that a
//! timeout can fire late, by up to a quarter of its length but no more than a second.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use crate::{PeerOrigin, Stream, TransferDeadline};

mcomp_wire::numbered! {
    /// What a connection's thread is waiting for. This determines which timeout the watchdog
    /// applies.
    Phase {
        /// No timeout applies: the thread is handling a request, or is allowed to wait indefinitely
        /// for the next one.
        Idle = 0 "idle",
        /// Waiting for the peer to complete the handshake.
        Handshake = 1 "handshake",
        /// Waiting for the rest of a partially received frame.
        Frame = 2 "frame",
        /// Waiting for the peer to read our replies.
        Write = 3 "write",
        /// Waiting for the next request, on a connection that is closed if it stays idle for too
        /// long.
        Request = 4 "request",
    }
}

impl Phase {
    fn of(word: u64) -> Phase {
        Phase::ALL[(word & PHASE_MASK) as usize % Phase::ALL.len()]
    }
}

/// Number of low bits that encode the [`Phase`] in a connection's state word. The remaining bits
/// are a sequence number that is incremented for each wait.
const PHASE_BITS: u32 = 3;
const PHASE_MASK: u64 = (1 << PHASE_BITS) - 1;

/// The timeouts that the watchdog enforces, one for each [`Phase`] except `Idle`.
#[derive(Clone, Copy, Debug)]
pub struct WatchdogLimits {
    /// Maximum time from accepting a connection to completing its handshake.
    pub handshake: Duration,
    /// How long a partially received frame can stall.
    pub frame: Duration,
    /// How long a write of replies can stall.
    pub write: Duration,
    /// Maximum time from a reply to the next request. It applies only to connections that enter
    /// [`Phase::Request`].
    pub request: Duration,
}

/// A background thread that shuts down connections whose peers are too slow. One watchdog monitors
/// all connections of a process.
#[derive(Debug)]
pub struct Watchdog {
    shared: Arc<WatchdogState>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Debug)]
struct WatchdogState {
    limits: WatchdogLimits,
    /// The monitored connections, by ID. No other lock is acquired while this one is held, and the
    /// socket calls made under it don't block.
    watched: Mutex<HashMap<u64, Watched>>,
    next: AtomicU64,
    /// Tells the watchdog thread to exit. It is set while holding the `watched` lock, so that the
    /// thread can't miss the wakeup.
    stop: AtomicBool,
    wake: Condvar,
}

#[derive(Debug)]
struct Watched {
    word: Arc<Word>,
    stream: Stream,
    origin: PeerOrigin,
    /// Whether [`Watchdog::make_room`] has already shut this connection down.
    is_evicted: bool,
    /// The connection's state word when we last sampled it.
    seen: u64,
    /// The deadline of that wait, counted from when we first saw it. `None` if it has no timeout.
    deadline: Option<TransferDeadline>,
}

/// The state that a connection's thread shares with the watchdog thread.
#[derive(Debug, Default)]
struct Word {
    /// The current wait's sequence number and [`Phase`]. Relaxed ordering suffices: the value
    /// synchronizes nothing, and the watchdog samples it again soon.
    value: AtomicU64,
    /// Zero normally. After a timeout, the number of the phase that timed out plus one. Relaxed
    /// ordering suffices, because the connection's thread reads this after the socket's `shutdown`
    /// has woken it.
    overdue: AtomicU64,
}

/// A connection's registration with the [`Watchdog`]. The connection's thread uses it to announce
/// what it is waiting for. Dropping it unregisters the connection.
#[derive(Debug)]
pub struct Watch {
    word: Arc<Word>,
    count: u64,
    id: u64,
    shared: Arc<WatchdogState>,
}

impl Watchdog {
    /// Starts the watchdog thread.
    pub fn start(limits: WatchdogLimits) -> std::io::Result<Watchdog> {
        let shared = Arc::new(WatchdogState {
            limits,
            watched: Mutex::default(),
            next: AtomicU64::new(0),
            stop: AtomicBool::new(false),
            wake: Condvar::new(),
        });
        let state = Arc::clone(&shared);
        let thread = std::thread::Builder::new()
            .name("watchdog".into())
            .stack_size(128 << 10)
            .spawn(move || state.run())
            .map_err(mcomp_process::name_limit)?;
        Ok(Watchdog {
            shared,
            thread: Some(thread),
        })
    }

    /// Starts monitoring a connection from `origin`, which is initially in `phase`.
    pub fn watch(&self, stream: &Stream, origin: PeerOrigin, phase: Phase) -> Watch {
        // Relaxed ordering suffices, because the ID only has to be unique.
        let id = self.shared.next.fetch_add(1, Ordering::Relaxed);
        let word = Arc::new(Word::default());
        let watch = Watch {
            word: Arc::clone(&word),
            count: 0,
            id,
            shared: Arc::clone(&self.shared),
        };
        word.value.store(phase as u64, Ordering::Relaxed);
        let watched = Watched {
            word,
            stream: stream.handle(),
            origin,
            is_evicted: false,
            seen: phase as u64,
            deadline: self.shared.limits.deadline(phase, Instant::now()),
        };
        self.shared.watched.lock().insert(id, watched);
        watch
    }

    /// Evicts a connection to make room for a new one from `newcomer`, and returns whether it did.
    ///
    /// We find the origin with the most connections in `phase`, and shut down its oldest one.
    /// Nothing is evicted if `newcomer`, counting its new connection, has at least as many in that
    /// phase.
    pub fn make_room(&self, phase: Phase, newcomer: PeerOrigin) -> bool {
        let mut watched = self.shared.watched.lock();
        // For each origin: its number of connections in this phase, and the ID of the oldest.
        let mut origins: HashMap<PeerOrigin, (usize, u64)> = HashMap::new();
        for (id, one) in &*watched {
            if !one.is_evicted && one.word.phase() == phase {
                let (count, oldest) = origins.entry(one.origin).or_insert((0, *id));
                *count += 1;
                *oldest = *id.min(oldest);
            }
        }
        let newcomer_count = 1 + origins.get(&newcomer).map_or(0, |(count, _)| *count);
        let Some((count, oldest)) = origins.into_values().max_by_key(|(count, _)| *count) else {
            return false;
        };
        if count <= newcomer_count {
            return false;
        }
        let Some(victim) = watched.get_mut(&oldest) else {
            return false;
        };
        victim.is_evicted = true;
        victim.stream.shutdown();
        true
    }

    /// Whether any monitored connection is currently in `phase`.
    pub fn has_any_in(&self, phase: Phase) -> bool {
        self.shared
            .watched
            .lock()
            .values()
            .any(|one| one.word.phase() == phase)
    }

    /// Shuts down the receiving side of all monitored connections. Threads that are blocked in a
    /// read wake up, and can still send their remaining replies.
    pub fn finish_reading_all(&self) {
        for watched in self.shared.watched.lock().values() {
            watched.stream.finish_reading();
        }
    }

    /// Shuts down all monitored connections in both directions, so that their threads wake up and
    /// exit.
    pub fn shutdown_all(&self) {
        for watched in self.shared.watched.lock().values() {
            watched.stream.shutdown();
        }
    }
}

impl Word {
    fn phase(&self) -> Phase {
        Phase::of(self.value.load(Ordering::Relaxed))
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        let guard = self.shared.watched.lock();
        self.shared.stop.store(true, Ordering::Relaxed);
        drop(guard);
        self.shared.wake.notify_all();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

impl Watch {
    /// Announces what this connection's thread is about to wait for, and restarts the timeout.
    #[inline]
    pub fn enter(&mut self, phase: Phase) {
        self.count += 1;
        self.word
            .value
            .store((self.count << PHASE_BITS) | phase as u64, Ordering::Relaxed);
    }

    /// Returns the phase that timed out, if the watchdog has shut this connection down for that
    /// reason.
    pub fn overdue(&self) -> Option<Phase> {
        let overdue = self.word.overdue.load(Ordering::Relaxed);
        overdue.checked_sub(1).map(Phase::of)
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.shared.watched.lock().remove(&self.id);
    }
}

impl WatchdogState {
    fn run(&self) {
        let mut watched = self.watched.lock();
        while !self.stop.load(Ordering::Relaxed) {
            let now = Instant::now();
            for one in watched.values_mut() {
                one.check(now, &self.limits);
            }
            self.wake.wait_for(&mut watched, self.limits.interval());
        }
    }
}

impl WatchdogLimits {
    fn interval(&self) -> Duration {
        let shortest = self
            .handshake
            .min(self.frame)
            .min(self.write)
            .min(self.request);
        (shortest / 8).clamp(Duration::from_millis(5), Duration::from_millis(500))
    }

    fn deadline(&self, phase: Phase, began: Instant) -> Option<TransferDeadline> {
        match phase {
            Phase::Idle => None,
            Phase::Handshake => began.checked_add(self.handshake).map(Into::into),
            Phase::Frame => Some(TransferDeadline::since(began, self.frame)),
            Phase::Write => Some(TransferDeadline::since(began, self.write)),
            Phase::Request => began.checked_add(self.request).map(Into::into),
        }
    }
}

impl Watched {
    fn check(&mut self, now: Instant, limits: &WatchdogLimits) {
        let word = self.word.value.load(Ordering::Relaxed);
        if word != self.seen {
            self.seen = word;
            self.deadline = limits.deadline(Phase::of(word), now);
            return;
        }
        if let Some(deadline) = &mut self.deadline
            && deadline.has_passed(&self.stream)
        {
            self.word
                .overdue
                .store((word & PHASE_MASK) + 1, Ordering::Relaxed);
            if Phase::of(word) == Phase::Write {
                // An orderly close would wait behind the stalled bytes. If TCP's backoff has
                // starved them, only a reset tells the peer to retry on a new connection.
                self.stream.discard_on_close();
            }
            self.stream.shutdown();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::os::unix::net::UnixStream;

    use super::*;

    const ORIGIN: PeerOrigin = PeerOrigin::User(1);

    #[test]
    fn only_overdue_connections_are_cut_off() {
        let limit = Duration::from_millis(40);
        let limits = WatchdogLimits {
            handshake: limit,
            frame: limit,
            write: limit,
            request: limit,
        };
        let watchdog = Watchdog::start(limits).unwrap();
        let (_keep, idle) = UnixStream::pair().unwrap();
        let mut idle = Stream::from(idle);
        let idle_watch = watchdog.watch(&idle, ORIGIN, Phase::Idle);
        for phase in Phase::ALL
            .iter()
            .copied()
            .filter(|&phase| phase != Phase::Idle)
        {
            let (_keep, slow) = UnixStream::pair().unwrap();
            let mut slow = Stream::from(slow);
            let mut watch = watchdog.watch(&slow, ORIGIN, Phase::Idle);
            watch.enter(phase);
            assert_eq!(
                slow.read(&mut [0]).unwrap(),
                0,
                "the blocked read sees the end of the stream"
            );
            assert_eq!(watch.overdue(), Some(phase));
        }
        assert_eq!(idle_watch.overdue(), None);
        watchdog.shutdown_all();
        assert_eq!(idle.read(&mut [0]).unwrap(), 0);
    }

    #[test]
    fn the_origin_with_most_connections_makes_room() {
        let limit = Duration::from_secs(60);
        let limits = WatchdogLimits {
            handshake: limit,
            frame: limit,
            write: limit,
            request: limit,
        };
        let watchdog = Watchdog::start(limits).unwrap();
        let pairs: Vec<(UnixStream, UnixStream)> =
            (0..4).map(|_| UnixStream::pair().unwrap()).collect();
        let mut streams: Vec<Stream> = pairs.into_iter().map(|(_, stream)| stream.into()).collect();
        let _watches: Vec<Watch> = streams
            .iter()
            .map(|stream| watchdog.watch(stream, ORIGIN, Phase::Handshake))
            .collect();
        let other = PeerOrigin::User(2);
        assert!(
            !watchdog.make_room(Phase::Handshake, ORIGIN),
            "the newcomer itself has most"
        );
        assert!(
            !watchdog.make_room(Phase::Request, other),
            "none is in this phase"
        );
        for stream in &mut streams[..3] {
            assert!(watchdog.make_room(Phase::Handshake, other));
            assert_eq!(stream.read(&mut [0]).unwrap(), 0, "the oldest ends first");
        }
        assert!(
            !watchdog.make_room(Phase::Handshake, other),
            "both would have one"
        );
    }
}
