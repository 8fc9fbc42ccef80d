//! Stored replies of a client's session, so that a repeated request is executed once.
//!
//! A client names its session in the handshake, and numbers its requests upward. The connection of
//! a session stores the replies to its last modifying requests. If the connection breaks, the table
//! keeps them until the client connects again with the same session. A request with a number up to
//! the highest received one gets its stored reply, unless it was rejected before it was executed.
//! Then it is executed now.
//!
//! A session belongs to one origin. A copy of the client's virtual machine has the same session and
//! the same numbers for other requests, and must not get these replies.
//!
//! The sessions without a connection are limited. The origin that has most of them loses its oldest
//! one first, so a client cannot displace the replies of others.
//!
//! Leaves out sessions that outlive the server, and clients without a session. After a restart the
//! server knows no sessions, and says so in the handshake. Only their [progress
//! records](crate::session::progress_records) remain.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use mcomp_net::{PeerOrigin, Stream};
use mcomp_wire::{Status, limits};
use parking_lot::{Condvar, Mutex};
use uuid::Uuid;

/// Maximum number of sessions without a connection.
const MAX_WAITING: usize = 1024;

/// Time that a client waits at its return for the thread of its broken connection.
const TAKE_TIMEOUT: Duration = Duration::from_secs(2);

/// Replies of one session.
///
/// Invariants:
/// - The ids in `kept` rise, and none is above `highest`.
/// - `kept` has at most [`limits::MAX_IN_FLIGHT`] entries.
/// - Their large bodies have `large_bytes` in total, at most [`limits::MAX_REMEMBERED_BYTES`].
#[derive(Debug, Default)]
pub(crate) struct ReplyCache {
    highest: u64,
    /// Replies by request id; `None` for a request that was rejected and had no effect.
    kept: VecDeque<(u64, Option<CachedReply>)>,
    large_bytes: usize,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CachedReply {
    pub(crate) status: Status,
    pub(crate) body: CachedBody,
}

/// Body of a stored reply. Small ones need no allocation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum CachedBody {
    Small([u8; SMALL], u8),
    Large(Box<[u8]>),
    /// Too large to keep.
    Dropped,
}

/// Longest reply to a single modifying request: that of a 16-byte compare-and-swap.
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
    /// Returns `None` if request `id` is new. Otherwise it was executed before, and the inner
    /// option has its reply if that is still stored.
    pub(crate) fn find(&self, id: u64) -> Option<Option<&CachedReply>> {
        if id > self.highest {
            return None;
        }
        match self.position(id) {
            Some(at) => Some(Some(self.kept[at].1.as_ref()?)),
            None => Some(None),
        }
    }

    fn position(&self, id: u64) -> Option<usize> {
        self.kept.binary_search_by_key(&id, |(kept, _)| *kept).ok()
    }

    /// Stores the reply to a modifying request that was just executed.
    pub(crate) fn remember(&mut self, id: u64, status: Status, body: &[u8]) {
        self.add(id);
        let body = CachedBody::new(body);
        if body.large_len() > 0 {
            self.make_room(body.large_len());
        }
        self.large_bytes += body.large_len();
        // `add` has put most requests at the end.
        let at = if id == self.highest {
            Some(self.kept.len() - 1)
        } else {
            self.position(id)
        };
        self.kept[at.expect("added above")].1 = Some(CachedReply { status, body });
    }

    /// Notes that a modifying request was rejected and had no effect. The client may send it again.
    pub(crate) fn remember_rejection(&mut self, id: u64) {
        self.add(id);
    }

    /// Adds a request without a reply, unless it was rejected before.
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
        self.kept.push_back((id, None));
    }

    /// Drops the oldest large bodies until `bytes` more fit.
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

/// Sessions of a server.
#[derive(Debug)]
pub(crate) struct ReplyCaches {
    /// Time for which a session is kept without a connection.
    keep: Duration,
    /// Guards all slots. Taken alone. The only IO under it is a `shutdown`, which does not block.
    table: Mutex<HashMap<(PeerOrigin, Uuid), SessionSlot>>,
    /// Signalled when a connection returns its session.
    returned: Condvar,
}

#[derive(Debug)]
enum SessionSlot {
    /// In use by a connection. It is shut down if the client connects again.
    Served(Stream),
    /// Without a connection.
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

    /// Takes session `id` for the connection `stream`. The second value is true if the session was
    /// known. Returns `None` if another connection does not return the session in time.
    pub(crate) fn take(
        &self,
        id: Uuid,
        origin: PeerOrigin,
        stream: Stream,
    ) -> Option<(ReplyCache, bool)> {
        let deadline = Instant::now() + TAKE_TIMEOUT;
        let mut table = self.table.lock();
        self.sweep(&mut table);
        while let Some(SessionSlot::Served(old)) = table.get(&(origin, id)) {
            old.shutdown();
            if self.returned.wait_until(&mut table, deadline).timed_out() {
                return None;
            }
        }
        match table.insert((origin, id), SessionSlot::Served(stream)) {
            Some(SessionSlot::Waiting { replies, .. }) => Some((replies, true)),
            _ => Some((ReplyCache::default(), false)),
        }
    }

    /// Returns a session. It is dropped if the client has `finished` it with a goodbye.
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

    /// Drops sessions that have waited too long. If there are too many, also drops the oldest one
    /// of the origin that has most.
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

    use super::*;

    const ORIGIN: PeerOrigin = PeerOrigin::User(1);

    fn stream() -> Stream {
        UnixStream::pair().unwrap().0.into()
    }

    #[test]
    fn a_repeated_request_finds_its_first_reply() {
        let mut replies = ReplyCache::default();
        replies.remember(3, Status::Ok, b"first");
        replies.remember(9, Status::Torn, &[0; 100]);
        replies.remember(10, Status::Ok, &[0; limits::MAX_REMEMBERED_BYTES + 1]);
        assert_eq!(replies.find(11), None);
        assert_eq!(
            replies.find(3).unwrap().unwrap().body.bytes(),
            Some(&b"first"[..])
        );
        assert_eq!(replies.find(9).unwrap().unwrap().status, Status::Torn);
        assert_eq!(replies.find(10).unwrap().unwrap().body.bytes(), None);
        assert_eq!(
            replies.find(4),
            Some(None),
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
        assert_eq!(replies.find(1), Some(None));
        assert!((2..=window + 1).all(|id| replies.find(id).unwrap().is_some()));
    }

    #[test]
    fn large_replies_share_one_limit() {
        let mut replies = ReplyCache::default();
        let half = vec![7; limits::MAX_REMEMBERED_BYTES / 2];
        for id in 1..=3 {
            replies.remember(id, Status::Ok, &half);
        }
        let bytes = |id| replies.find(id).unwrap().unwrap().body.bytes();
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
        let reply_caches = ReplyCaches::new(Duration::from_secs(60));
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
        assert!(resumed && replies.find(1).is_some());
        reply_caches.release(id, replies, ORIGIN, true);
        assert!(!reply_caches.take(id, ORIGIN, stream()).unwrap().1);
    }

    #[test]
    fn an_old_session_is_dropped() {
        let reply_caches = ReplyCaches::new(Duration::ZERO);
        let (mut replies, _) = reply_caches
            .take(Uuid::from_u128(1), ORIGIN, stream())
            .unwrap();
        replies.remember(1, Status::Ok, b"x");
        reply_caches.release(Uuid::from_u128(1), replies, ORIGIN, false);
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
        assert_eq!(replies.find(3), None, "it had no effect");
        replies.remember(3, Status::Ok, b"now");
        let body = |id| replies.find(id).unwrap().unwrap().body.bytes();
        assert_eq!((body(3), body(4)), (Some(&b"now"[..]), Some(&b"later"[..])));
    }

    #[test]
    fn an_origin_displaces_its_own_sessions_first() {
        let reply_caches = ReplyCaches::new(Duration::from_secs(60));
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
