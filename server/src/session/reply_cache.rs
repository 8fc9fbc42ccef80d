//! Caches the replies of each client session, so that a resent request is not executed twice.
//!
//! A client names its session in the handshake, and gives its requests increasing IDs. The
//! session's connection caches the replies to its most recent modifying requests. If the connection
//! breaks, a server-wide table keeps them until the client reconnects. A request whose ID isn't
//! above the highest one seen is a duplicate, and is answered from the cache. The exception is a
//! request that was rejected without being executed, which we execute now.
//!
//! A session is tied to one *origin*: an IP address or a local user. A clone of the client's
//! virtual machine would use the same session and request IDs for different requests, and must not
//! receive these replies.
//!
//! The number of disconnected sessions is limited. We evict the oldest session of the origin that
//! has the most, so that one client can't displace the replies of others.
//!
//! The cache is lost when the server restarts, which the handshake tells the client. Only the
//! sessions' [progress records](crate::session::progress_records) survive. Clients without a
//! session get no deduplication.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use mcomp_net::{PeerOrigin, Stream};
use mcomp_wire::timeouts::Timeout;
use mcomp_wire::{Status, limits};
use parking_lot::{Condvar, Mutex};
use uuid::Uuid;

/// The maximum number of disconnected sessions that we keep.
const MAX_WAITING: usize = 1024;

/// How long a reconnecting client waits for its old connection's thread to release the session.
const RELEASE_TIMEOUT: Timeout = Timeout::from_secs(2);

/// The cached replies of one client session.
///
/// Invariants:
/// - The request IDs in `kept` are increasing, and none is above `highest`.
/// - `kept` has at most [`limits::MAX_IN_FLIGHT`] entries.
/// - `large_bytes` is the total size of the heap-allocated bodies in `kept`, and is at most
///   [`limits::MAX_REMEMBERED_BYTES`].
#[derive(Debug, Default)]
pub(crate) struct ReplyCache {
    highest: u64,
    /// Request IDs and their replies. `None` marks a request that was rejected without being
    /// executed.
    kept: VecDeque<(u64, Option<CachedReply>)>,
    large_bytes: usize,
    /// Whether the session's earlier replies are lost, and its client might not have heard that
    /// yet, because our handshake reply can be lost too. A modifying request shows that it has.
    has_unreported_loss: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CachedReply {
    pub(crate) status: Status,
    pub(crate) body: CachedBody,
}

/// What a session's cache knows about a request ID.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Lookup<'a> {
    /// The request is new, or was rejected without being executed.
    NotExecuted,
    /// The request is a duplicate, and this was its reply.
    Cached(&'a CachedReply),
    /// The request is too old to be in the cache. It might have been executed.
    Evicted,
}

/// The body of a cached reply. Small bodies are stored inline, to avoid an allocation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum CachedBody {
    Small([u8; SMALL], u8),
    Large(Box<[u8]>),
    /// The body was too large to cache, or was evicted to make room for newer ones.
    Dropped,
}

/// The largest body that is stored inline. It fits the reply to a 16-byte compare-and-swap, which
/// is the longest successful reply to any modifying request except a batch.
const SMALL: usize = 24;

impl CachedBody {
    fn new(bytes: &[u8]) -> CachedBody {
        match bytes.len() {
            0..=SMALL => {
                let mut small = [0; SMALL];
                small[..bytes.len()].copy_from_slice(bytes);
                CachedBody::Small(small, bytes.len() as u8)
            }
            len if len <= limits::MAX_REMEMBERED_BYTES => CachedBody::Large(bytes.into()),
            _ => CachedBody::Dropped,
        }
    }

    fn large_len(&self) -> usize {
        match self {
            CachedBody::Large(bytes) => bytes.len(),
            CachedBody::Small(..) | CachedBody::Dropped => 0,
        }
    }

    pub(crate) fn bytes(&self) -> Option<&[u8]> {
        match self {
            CachedBody::Small(bytes, len) => Some(&bytes[..usize::from(*len)]),
            CachedBody::Large(bytes) => Some(bytes),
            CachedBody::Dropped => None,
        }
    }
}

impl ReplyCache {
    /// Records that a client has asked to resume a session that we didn't know.
    pub(crate) fn note_loss(&mut self) {
        self.has_unreported_loss = true;
    }

    /// Looks up whether request `id` has already been executed.
    pub(crate) fn find(&self, id: u64) -> Lookup<'_> {
        if id > self.highest {
            return Lookup::NotExecuted;
        }
        let Some(at) = self.position(id) else {
            return Lookup::Evicted;
        };
        match &self.kept[at].1 {
            Some(reply) => Lookup::Cached(reply),
            None => Lookup::NotExecuted,
        }
    }

    fn position(&self, id: u64) -> Option<usize> {
        self.kept.binary_search_by_key(&id, |(kept, _)| *kept).ok()
    }

    /// Caches the reply to a modifying request that was just executed.
    pub(crate) fn remember(&mut self, id: u64, status: Status, body: &[u8]) {
        self.add(id);
        let body = CachedBody::new(body);
        if body.large_len() > 0 {
            self.make_room(body.large_len());
        }
        self.large_bytes += body.large_len();
        // Avoid the search in the common case, where `add` has just appended the entry.
        let at = if id == self.highest {
            Some(self.kept.len() - 1)
        } else {
            self.position(id)
        };
        self.kept[at.expect("added above")].1 = Some(CachedReply { status, body });
    }

    /// Records that a modifying request was rejected without being executed, so that we execute it
    /// if the client resends it.
    pub(crate) fn remember_rejection(&mut self, id: u64) {
        self.add(id);
    }

    /// Appends an entry without a reply, evicting the oldest one if the cache is full. Does nothing
    /// for a resent request, which already has an entry from when it was rejected.
    fn add(&mut self, id: u64) {
        if id <= self.highest {
            return;
        }
        if self.kept.len() == limits::MAX_IN_FLIGHT
            && let Some((_, Some(oldest))) = self.kept.pop_front()
        {
            self.large_bytes -= oldest.body.large_len();
        }
        self.highest = id;
        self.has_unreported_loss = false;
        self.kept.push_back((id, None));
    }

    /// Evicts the oldest large bodies until there is room for another `bytes`.
    #[cold]
    fn make_room(&mut self, bytes: usize) {
        for reply in self.kept.iter_mut().filter_map(|(_, reply)| reply.as_mut()) {
            if self.large_bytes + bytes <= limits::MAX_REMEMBERED_BYTES {
                return;
            }
            let len = reply.body.large_len();
            if len > 0 {
                reply.body = CachedBody::Dropped;
                self.large_bytes -= len;
            }
        }
    }
}

/// The server-wide table of client sessions. It holds a session's cached replies while the session
/// is disconnected.
#[derive(Debug)]
pub(crate) struct ReplyCaches {
    /// How long we keep a disconnected session.
    keep: Duration,
    /// All sessions, by the client's origin and session ID. No other lock is acquired while this
    /// one is held. The only IO under it is a socket `shutdown`, which doesn't block.
    table: Mutex<HashMap<(PeerOrigin, Uuid), SessionSlot>>,
    /// Signalled when a connection releases its session.
    returned: Condvar,
}

#[derive(Debug)]
enum SessionSlot {
    /// A connection is using the session. We keep a handle to its socket, so that we can shut it
    /// down if the client reconnects.
    Served(Stream),
    /// The session is disconnected, and waits for its client to reconnect.
    Waiting { replies: ReplyCache, since: Instant },
}

impl ReplyCaches {
    pub(crate) fn new(keep: Duration) -> ReplyCaches {
        ReplyCaches {
            keep,
            table: Mutex::default(),
            returned: Condvar::new(),
        }
    }

    /// Acquires session `id` for the connection `stream`, shutting down any older connection that
    /// still uses it. Returns the cached replies, and whether they cover the whole session. Returns
    /// `None` if the older connection doesn't release the session in time.
    pub(crate) fn take(
        &self,
        id: Uuid,
        origin: PeerOrigin,
        stream: Stream,
    ) -> Option<(ReplyCache, bool)> {
        let deadline = Instant::now() + RELEASE_TIMEOUT.get();
        let mut table = self.table.lock();
        self.sweep(&mut table);
        while let Some(SessionSlot::Served(old)) = table.get(&(origin, id)) {
            old.shutdown();
            if self.returned.wait_until(&mut table, deadline).timed_out() {
                return None;
            }
        }
        match table.insert((origin, id), SessionSlot::Served(stream)) {
            Some(SessionSlot::Waiting { replies, .. }) => {
                let is_resumed = !replies.has_unreported_loss;
                Some((replies, is_resumed))
            }
            _ => Some((ReplyCache::default(), false)),
        }
    }

    /// Shuts down the connections that use one of these sessions, and waits until their threads
    /// have finished, so that none of their requests can be executed afterwards. Returns `false` if
    /// that takes too long.
    ///
    /// We ignore the sessions' origins, because the client's address might have changed during the
    /// outage. Only the client itself can know the ID of its session.
    pub(crate) fn disconnect(&self, ids: &[Uuid]) -> bool {
        let deadline = Instant::now() + RELEASE_TIMEOUT.get();
        let mut table = self.table.lock();
        loop {
            let mut is_served = false;
            for ((_, id), slot) in table.iter() {
                if let SessionSlot::Served(stream) = slot
                    && ids.contains(id)
                {
                    stream.shutdown();
                    is_served = true;
                }
            }
            if !is_served {
                return true;
            }
            if self.returned.wait_until(&mut table, deadline).timed_out() {
                return false;
            }
        }
    }

    /// Releases a session when its connection closes. We keep the replies for a reconnect, unless
    /// the client has `finished` the session by sending BYE.
    pub(crate) fn release(
        &self,
        id: Uuid,
        replies: ReplyCache,
        origin: PeerOrigin,
        finished: bool,
    ) {
        let mut table = self.table.lock();
        if finished {
            table.remove(&(origin, id));
        } else {
            table.insert(
                (origin, id),
                SessionSlot::Waiting {
                    replies,
                    since: Instant::now(),
                },
            );
        }
        drop(table);
        self.returned.notify_all();
    }

    /// Drops the sessions that have been disconnected for too long. If too many remain, also evicts
    /// the oldest one of the IP address or local user that has the most.
    fn sweep(&self, table: &mut HashMap<(PeerOrigin, Uuid), SessionSlot>) {
        let now = Instant::now();
        let keep = self.keep;
        table.retain(
            |_, slot| !matches!(slot, SessionSlot::Waiting { since, .. } if now - *since > keep),
        );
        let waiting = |((origin, id), slot): (&(PeerOrigin, Uuid), &SessionSlot)| match slot {
            SessionSlot::Waiting { since, .. } => Some((*origin, *since, *id)),
            SessionSlot::Served(_) => None,
        };
        let mut by_origin: HashMap<PeerOrigin, usize> = HashMap::new();
        for (origin, ..) in table.iter().filter_map(waiting) {
            *by_origin.entry(origin).or_default() += 1;
        }
        if by_origin.values().sum::<usize>() < MAX_WAITING {
            return;
        }
        let largest = by_origin
            .into_iter()
            .max_by_key(|(_, count)| *count)
            .map(|(origin, _)| origin);
        let of_largest = table
            .iter()
            .filter_map(waiting)
            .filter(|(origin, ..)| Some(*origin) == largest);
        if let Some((origin, _, id)) = of_largest.min_by_key(|(_, since, id)| (*since, *id)) {
            table.remove(&(origin, id));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use mcomp_test_support::wait::wait_until;

    use super::*;

    const ORIGIN: PeerOrigin = PeerOrigin::User(1);

    fn cached(replies: &ReplyCache, id: u64) -> &CachedReply {
        match replies.find(id) {
            Lookup::Cached(reply) => reply,
            other => panic!("request {id}: {other:?}"),
        }
    }

    fn stream() -> Stream {
        UnixStream::pair().unwrap().0.into()
    }

    #[test]
    fn a_repeated_request_finds_its_first_reply() {
        let mut replies = ReplyCache::default();
        replies.remember(3, Status::Ok, b"first");
        replies.remember(9, Status::Torn, &[0; 100]);
        replies.remember(10, Status::Ok, &[0; limits::MAX_REMEMBERED_BYTES + 1]);
        assert_eq!(replies.find(11), Lookup::NotExecuted);
        assert_eq!(cached(&replies, 3).body.bytes(), Some(&b"first"[..]));
        assert_eq!(cached(&replies, 9).status, Status::Torn);
        assert_eq!(cached(&replies, 10).body.bytes(), None);
        assert_eq!(
            replies.find(4),
            Lookup::Evicted,
            "never received, but below the highest: it must not be executed now"
        );
    }

    #[test]
    fn a_full_window_is_stored() {
        let mut replies = ReplyCache::default();
        let window = limits::MAX_IN_FLIGHT as u64;
        for id in 1..=window + 1 {
            replies.remember(id, Status::Ok, &id.to_le_bytes());
        }
        assert_eq!(replies.find(1), Lookup::Evicted);
        assert!((2..=window + 1).all(|id| matches!(replies.find(id), Lookup::Cached(_))));
    }

    #[test]
    fn large_replies_share_one_limit() {
        let mut replies = ReplyCache::default();
        let half = vec![7; limits::MAX_REMEMBERED_BYTES / 2];
        for id in 1..=3 {
            replies.remember(id, Status::Ok, &half);
        }
        let bytes = |id| cached(&replies, id).body.bytes();
        assert_eq!(
            (bytes(1), bytes(2), bytes(3)),
            (None, Some(&half[..]), Some(&half[..]))
        );
        for id in 4..=200 {
            replies.remember(id, Status::Ok, b"");
        }
        assert_eq!(replies.large_bytes, 0, "they left with the window");
    }

    #[test]
    fn a_session_survives_a_broken_connection() {
        let reply_caches = ReplyCaches::new(Duration::MAX);
        let id = Uuid::from_u128(1);
        let (mut replies, resumed) = reply_caches.take(id, ORIGIN, stream()).unwrap();
        assert!(!resumed);
        replies.remember(1, Status::Ok, b"x");
        reply_caches.release(id, replies, ORIGIN, false);
        assert!(
            !reply_caches
                .take(id, PeerOrigin::User(2), stream())
                .unwrap()
                .1,
            "a copy of the client is another one"
        );
        let (replies, resumed) = reply_caches.take(id, ORIGIN, stream()).unwrap();
        assert!(resumed && replies.find(1) != Lookup::NotExecuted);
        reply_caches.release(id, replies, ORIGIN, true);
        assert!(!reply_caches.take(id, ORIGIN, stream()).unwrap().1);
    }

    #[test]
    fn a_handshake_alone_does_not_make_a_forgotten_session_known() {
        let reply_caches = ReplyCaches::new(Duration::MAX);
        let id = Uuid::from_u128(1);
        let (mut replies, _) = reply_caches.take(id, ORIGIN, stream()).unwrap();
        replies.note_loss();
        reply_caches.release(id, replies, ORIGIN, false);
        let (mut replies, resumed) = reply_caches.take(id, ORIGIN, stream()).unwrap();
        assert!(!resumed);
        replies.remember(5, Status::Ok, &[]);
        reply_caches.release(id, replies, ORIGIN, false);
        assert!(reply_caches.take(id, ORIGIN, stream()).unwrap().1);
    }

    #[test]
    fn an_old_session_is_dropped() {
        let reply_caches = ReplyCaches::new(Duration::ZERO);
        let (mut replies, _) = reply_caches
            .take(Uuid::from_u128(1), ORIGIN, stream())
            .unwrap();
        replies.remember(1, Status::Ok, b"x");
        reply_caches.release(Uuid::from_u128(1), replies, ORIGIN, false);
        let released = Instant::now();
        wait_until("the clock has advanced", || Instant::now() > released);
        assert!(
            !reply_caches
                .take(Uuid::from_u128(1), ORIGIN, stream())
                .unwrap()
                .1
        );
    }

    #[test]
    fn a_rejected_request_is_executed_when_it_is_repeated() {
        let mut replies = ReplyCache::default();
        replies.remember_rejection(3);
        replies.remember(4, Status::Ok, b"later");
        assert_eq!(replies.find(3), Lookup::NotExecuted, "it had no effect");
        replies.remember(3, Status::Ok, b"now");
        let body = |id| cached(&replies, id).body.bytes();
        assert_eq!((body(3), body(4)), (Some(&b"now"[..]), Some(&b"later"[..])));
    }

    #[test]
    fn an_origin_displaces_its_own_sessions_first() {
        let reply_caches = ReplyCaches::new(Duration::MAX);
        let leave = |id: usize, origin| {
            let (replies, was_known) = reply_caches
                .take(Uuid::from_u128(id as u128), origin, stream())
                .unwrap();
            reply_caches.release(Uuid::from_u128(id as u128), replies, origin, false);
            was_known
        };
        leave(1, ORIGIN);
        for id in 2..2 * MAX_WAITING {
            leave(id, PeerOrigin::User(2));
        }
        assert!(leave(1, ORIGIN));
        assert!(!leave(2, PeerOrigin::User(2)));
        assert!(reply_caches.table.lock().len() <= MAX_WAITING);
    }
}
