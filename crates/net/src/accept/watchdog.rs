//! A connection thread that waits for its peer stores one word: the event it waits for, and a
//! number that changes with every wait. The thread of the watchdog reads all words several times
//! per deadline. If a word stays the same for longer than its limit, the peer is too slow. The
//! watchdog then shuts the socket down, which wakes the connection thread.
//!
//! So a request needs no clock and no socket option. In return, a connection may be cut off late:
//! by up to a quarter of the limit, and at most by a second.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use crate::{PeerOrigin, Stream};

/// The event that a connection thread waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u64)]
pub enum Phase {
    /// The next request, without a limit.
    Idle = 0,
    /// The handshake.
    Handshake = 1,
    /// The rest of a frame.
    Frame = 2,
    /// The peer, which has to read its replies.
    Write = 3,
    /// The next request, with a limit.
    Request = 4,
}

impl Phase {
    const ALL: [Phase; 5] = [
        Phase::Idle,
        Phase::Handshake,
        Phase::Frame,
        Phase::Write,
        Phase::Request,
    ];

    fn of(word: u64) -> Phase {
        Phase::ALL[(word & PHASE_MASK) as usize % Phase::ALL.len()]
    }
}

/// The lowest bits of a connection's word are the phase. The others are the number of the wait.
const PHASE_BITS: u32 = 3;
const PHASE_MASK: u64 = (1 << PHASE_BITS) - 1;

/// Time limit of each phase.
#[derive(Clone, Copy, Debug)]
pub struct WatchdogLimits {
    /// From accept to the end of the handshake.
    pub handshake: Duration,
    /// From the first byte of a frame to its last.
    pub frame: Duration,
    /// One write of replies.
    pub write: Duration,
    /// From a reply to the next request, for connections that enter [`Phase::Request`].
    pub request: Duration,
}

/// Watchdog of a process: one thread for all its connections.
#[derive(Debug)]
pub struct Watchdog {
    shared: Arc<WatchdogState>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Debug)]
struct WatchdogState {
    limits: WatchdogLimits,
    /// Guards the watched connections. Taken last. The only socket call under it is `shutdown`,
    /// which does not block.
    watched: Mutex<HashMap<u64, Watched>>,
    next: AtomicU64,
    /// Set once, under `watched`, to end the thread.
    stop: AtomicBool,
    wake: Condvar,
}

#[derive(Debug)]
struct Watched {
    word: Arc<Word>,
    stream: Stream,
    origin: PeerOrigin,
    /// Whether [`Watchdog::make_room`] has shut it down.
    is_evicted: bool,
    seen: u64,
    since: Instant,
}

#[derive(Debug, Default)]
struct Word {
    /// The number of the wait, and its phase. Relaxed: it orders nothing, and the watchdog reads it
    /// again soon.
    value: AtomicU64,
    /// The overdue phase plus one, or zero. Relaxed: it is read after `shutdown` has woken the
    /// connection thread.
    overdue: AtomicU64,
}

/// Handle of a watched connection, which tells the watchdog what the thread waits for. Dropping it
/// ends the watch.
#[derive(Debug)]
pub struct Watch {
    word: Arc<Word>,
    count: u64,
    id: u64,
    shared: Arc<WatchdogState>,
}

impl Watchdog {
    /// Starts the thread of the watchdog.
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
            .spawn(move || state.run())?;
        Ok(Watchdog {
            shared,
            thread: Some(thread),
        })
    }

    /// Watches a connection from `origin` that begins in `phase`.
    pub fn watch(&self, stream: &Stream, origin: PeerOrigin, phase: Phase) -> Watch {
        // Relaxed: the number only has to be unique.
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
            since: Instant::now(),
        };
        self.shared.watched.lock().insert(id, watched);
        watch
    }

    /// Shuts down the oldest connection in `phase` of the origin that has most of them. Returns
    /// false if `newcomer` would have as many then.
    pub fn make_room(&self, phase: Phase, newcomer: PeerOrigin) -> bool {
        let mut watched = self.shared.watched.lock();
        // The count and the oldest connection of each origin.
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

    /// Whether a connection is in this phase.
    pub fn has_any_in(&self, phase: Phase) -> bool {
        self.shared
            .watched
            .lock()
            .values()
            .any(|one| one.word.phase() == phase)
    }

    /// Ends reading on all watched connections. Their threads wake up, and can still send their
    /// replies.
    pub fn finish_reading_all(&self) {
        for watched in self.shared.watched.lock().values() {
            watched.stream.finish_reading();
        }
    }

    /// Shuts down all watched connections. Their threads wake up and end.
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
    /// Declares what this thread waits for from now on.
    #[inline]
    pub fn enter(&mut self, phase: Phase) {
        self.count += 1;
        self.word
            .value
            .store((self.count << PHASE_BITS) | phase as u64, Ordering::Relaxed);
    }

    /// The phase that took too long, if the watchdog has cut off this connection.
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

    fn of(&self, word: u64) -> Option<Duration> {
        match Phase::of(word) {
            Phase::Idle => None,
            Phase::Handshake => Some(self.handshake),
            Phase::Frame => Some(self.frame),
            Phase::Write => Some(self.write),
            Phase::Request => Some(self.request),
        }
    }
}

impl Watched {
    fn check(&mut self, now: Instant, limits: &WatchdogLimits) {
        let word = self.word.value.load(Ordering::Relaxed);
        if word != self.seen {
            self.seen = word;
            self.since = now;
            return;
        }
        if limits
            .of(word)
            .is_some_and(|limit| now - self.since >= limit)
        {
            self.word
                .overdue
                .store((word & PHASE_MASK) + 1, Ordering::Relaxed);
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
        for phase in Phase::ALL.into_iter().filter(|&phase| phase != Phase::Idle) {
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
