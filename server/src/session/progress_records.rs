//! Assigns *progress records* to client sessions. A record counts how many parts of the session's
//! last modifying request have been applied, so that a retry applies each part exactly once, even
//! if the server was killed in between.
//!
//! The records are stored in the segment, and therefore outlive the process. This module tracks
//! which session owns which record.
//!
//! - A record is created only in a session's first handshake, so it has seen all of the session's
//!   requests. If a reconnecting client finds its record gone, it knows that the outcome of its
//!   request is unknown.
//! - A session keeps its record until the client sends BYE, or until the record is evicted to make
//!   room for a new session.
//! - One *origin* (an IP address or a local user) can own at most half of the records. At that
//!   limit, its own least recently used record is evicted. Otherwise, if the table is full, we
//!   evict from the origin with the most records. A connected session's record is never evicted;
//!   the new session goes without one instead.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

use mcomp_net::{PeerOrigin, is_local};
use mcomp_shm::{MoveStage, Segment};
use parking_lot::Mutex;
use uuid::Uuid;

/// Tracks which client session owns each of the segment's progress records, which make modifying
/// requests safe to retry.
#[derive(Debug)]
pub(crate) struct ProgressRecords {
    segment: Arc<Segment>,
    /// Who owns which record. This lock also guards the copy of that information in the segment. No
    /// other lock is acquired while this one is held.
    table: Mutex<Table>,
}

/// An in-memory index of the records' owners.
///
/// Invariant: every record is either in `free` or belongs to exactly one entry in `sessions`, and
/// `counts` contains the number of those entries per origin.
#[derive(Debug, Default)]
struct Table {
    sessions: HashMap<Uuid, Entry>,
    counts: HashMap<PeerOrigin, u32>,
    free: Vec<u32>,
    /// A logical clock for LRU eviction, which advances whenever a session disconnects. No
    /// [`Entry::left_at`] is higher.
    clock: u64,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    record: u32,
    origin: PeerOrigin,
    /// The table's logical time when the session disconnected, or `None` while it is connected.
    left_at: Option<u64>,
}

/// The session's progress record is unavailable, because another connection is still using it or a
/// server move is about to overwrite it.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct InUse;

impl ProgressRecords {
    pub(crate) fn load(segment: Arc<Segment>) -> ProgressRecords {
        ProgressRecords {
            table: Mutex::new(Table::read(&segment)),
            segment,
        }
    }

    /// Reloads the records from the segment, after a server move has overwritten them. `source` is
    /// the old server's IP address if it was on another machine. Clients that were local users
    /// there will now connect from that address, so we reassign their records to it.
    pub(crate) fn reload(&self, source: Option<IpAddr>) {
        let mut table = self.table.lock();
        for record in 0..self.segment.progress_records() {
            let origin = self
                .segment
                .progress_owner(record)
                .map(|owner| decode(owner.origin));
            if let (Some(PeerOrigin::User(_)), Some(ip)) = (origin, source) {
                self.segment
                    .set_progress_origin(record, encode(PeerOrigin::address(ip)));
            }
        }
        *table = Table::read(&self.segment);
    }

    /// Whether any open connection is using a progress record.
    pub(crate) fn has_users(&self) -> bool {
        self.table
            .lock()
            .sessions
            .values()
            .any(|entry| entry.left_at.is_none())
    }

    /// Calls `read`, and prevents records from changing owners until it returns.
    pub(crate) fn while_unchanged<T>(&self, read: impl FnOnce() -> T) -> T {
        let _table = self.table.lock();
        read()
    }

    /// Acquires a session's progress record for a new connection, and returns the record's index.
    /// Allocates a record if the session `is_new`. Returns `None` if the session has no record, or
    /// none is available.
    pub(crate) fn take(
        &self,
        session: Uuid,
        origin: PeerOrigin,
        is_new: bool,
    ) -> Result<Option<u32>, InUse> {
        let mut table = self.table.lock();
        if matches!(
            self.segment.move_gate().stage,
            MoveStage::Incoming | MoveStage::Complete
        ) {
            return Err(InUse);
        }
        match table.sessions.get_mut(&session) {
            Some(entry) if is_same_client(entry.origin, origin) => {
                if entry.left_at.is_none() {
                    return Err(InUse);
                }
                entry.left_at = None;
                self.segment.set_progress_left_at(entry.record, 0);
                Ok(Some(entry.record))
            }
            None if is_new => {
                let Some(record) = table.vacate(origin, self.segment.progress_records() / 2) else {
                    return Ok(None);
                };
                self.segment
                    .assign_progress(record, session.as_u128(), encode(origin));
                table.insert(
                    session,
                    Entry {
                        record,
                        origin,
                        left_at: None,
                    },
                );
                Ok(Some(record))
            }
            _ => Ok(None),
        }
    }

    /// Releases a record that was acquired with [`ProgressRecords::take`]. If the client has
    /// `finished` its session, the record is freed. Otherwise we keep it for when the client
    /// reconnects.
    pub(crate) fn release(&self, session: Uuid, finished: bool) {
        let mut table = self.table.lock();
        if finished {
            let record = table.remove(session);
            self.segment.free_progress(record);
            table.free.push(record);
            return;
        }
        let left_at = table.clock.saturating_add(1);
        table.clock = left_at;
        let entry = table
            .sessions
            .get_mut(&session)
            .expect("a record in use is never lost");
        entry.left_at = Some(left_at);
        self.segment.set_progress_left_at(entry.record, left_at);
    }
}

impl Table {
    /// Builds the table from the records in the segment. Sessions that were still connected when
    /// the previous server exited count as the most recently used.
    fn read(segment: &Segment) -> Table {
        let owners: Vec<_> = (0..segment.progress_records())
            .map(|at| (at, segment.progress_owner(at)))
            .collect();
        let last = owners
            .iter()
            .filter_map(|(_, owner)| *owner)
            .map(|owner| owner.left_at)
            .max();
        let mut table = Table {
            clock: last.unwrap_or_default().saturating_add(1),
            ..Table::default()
        };
        for (record, owner) in owners.into_iter().rev() {
            let Some(owner) = owner else {
                table.free.push(record);
                continue;
            };
            let left_at = if owner.left_at == 0 {
                table.clock
            } else {
                owner.left_at
            };
            segment.set_progress_left_at(record, left_at);
            let entry = Entry {
                record,
                origin: decode(owner.origin),
                left_at: Some(left_at),
            };
            table.insert(Uuid::from_u128(owner.session), entry);
        }
        table
    }

    /// Finds a record for a new session from `origin`, evicting a disconnected session if
    /// necessary. `share` is the maximum number of records per origin.
    fn vacate(&mut self, origin: PeerOrigin, share: u32) -> Option<u32> {
        let is_at_limit = self.count(origin) >= share;
        if !is_at_limit && let Some(record) = self.free.pop() {
            return Some(record);
        }
        let unused = self
            .sessions
            .iter()
            .filter(|(_, entry)| entry.left_at.is_some());
        let oldest = if is_at_limit {
            unused
                .filter(|(_, entry)| entry.origin == origin)
                .min_by_key(|(_, entry)| entry.left_at)
        } else {
            unused.min_by_key(|(_, entry)| {
                (std::cmp::Reverse(self.count(entry.origin)), entry.left_at)
            })
        };
        let session = *oldest?.0;
        Some(self.remove(session))
    }

    fn count(&self, origin: PeerOrigin) -> u32 {
        self.counts.get(&origin).copied().unwrap_or_default()
    }

    fn insert(&mut self, session: Uuid, entry: Entry) {
        *self.counts.entry(entry.origin).or_default() += 1;
        self.sessions.insert(session, entry);
    }

    /// Removes a session from the table, and returns the index of its record.
    fn remove(&mut self, session: Uuid) -> u32 {
        let Entry { record, origin, .. } = self
            .sessions
            .remove(&session)
            .expect("a session of the table");
        match self.count(origin) {
            1 => self.counts.remove(&origin),
            count => self.counts.insert(origin, count - 1),
        };
        record
    }
}

/// Whether a connection from origin `new` is allowed to resume a session that was opened from
/// `known`.
///
/// Normally the two must be equal, because a cloned virtual machine has the same session ID and
/// must not get the original's record. The exception is a local client, which falls back from the
/// Unix socket to TCP if it connects just as the server is starting.
fn is_same_client(known: PeerOrigin, new: PeerOrigin) -> bool {
    match (known, new) {
        (PeerOrigin::User(_), PeerOrigin::Address(ip))
        | (PeerOrigin::Address(ip), PeerOrigin::User(_)) => is_local((ip, 0).into()),
        _ => known == new,
    }
}

/// The segment stores a peer's origin as an IPv6 address. A local user is encoded as its user ID
/// under this prefix, which is reserved for multicast and so can't collide with a real peer's
/// address.
const USER_PREFIX: u128 = 0xff << 120;

fn encode(origin: PeerOrigin) -> u128 {
    match origin {
        PeerOrigin::Address(IpAddr::V4(ip)) => ip.to_ipv6_mapped().to_bits(),
        PeerOrigin::Address(IpAddr::V6(ip)) => ip.to_bits(),
        PeerOrigin::User(id) => USER_PREFIX | u128::from(id),
    }
}

fn decode(bits: u128) -> PeerOrigin {
    match u32::try_from(bits ^ USER_PREFIX) {
        Ok(id) => PeerOrigin::User(id),
        Err(_) => PeerOrigin::address(Ipv6Addr::from_bits(bits).into()),
    }
}

#[cfg(test)]
mod tests {
    use mcomp_shm::Progress;

    use super::*;
    use crate::test_support::Scratch;

    const ORIGIN: PeerOrigin = PeerOrigin::User(1);
    const SESSION: Uuid = Uuid::from_u128(1);

    fn address(text: &str) -> PeerOrigin {
        PeerOrigin::address(text.parse().unwrap())
    }

    /// Makes a session that loses its connection, and returns whether it had a record.
    fn leave(records: &ProgressRecords, session: u32, origin: PeerOrigin, is_new: bool) -> bool {
        let session = Uuid::from_u128(session.into());
        let record = records.take(session, origin, is_new).unwrap();
        record
            .inspect(|_| records.release(session, false))
            .is_some()
    }

    #[test]
    fn a_record_outlives_its_server_and_ends_with_a_goodbye() {
        let scratch = Scratch::new();
        for origin in [ORIGIN, address("198.51.100.1"), address("2001:db8::1")] {
            let first = ProgressRecords::load(Arc::clone(&scratch.segment));
            assert_eq!(
                first.take(SESSION, origin, false),
                Ok(None),
                "only a new session gets a record"
            );
            let record = first.take(SESSION, origin, true).unwrap().unwrap();
            assert_eq!(first.take(SESSION, origin, false), Err(InUse));
            let progress = Progress {
                record,
                request: 2,
                follows: None,
            };
            let execution = scratch.segment.begin_execution(progress).unwrap();
            assert!(!execution.is_repeated());
            execution.complete();

            let next = ProgressRecords::load(Arc::clone(&scratch.segment));
            assert_eq!(
                next.take(SESSION, address("192.0.2.1"), true),
                Ok(None),
                "a copy is another client"
            );
            assert_eq!(next.take(SESSION, origin, false), Ok(Some(record)));
            let execution = scratch.segment.begin_execution(progress).unwrap();
            assert!(execution.is_repeated());
            next.release(SESSION, true);
        }
    }

    #[test]
    fn a_local_client_may_change_its_socket() {
        let scratch = Scratch::new();
        let records = ProgressRecords::load(Arc::clone(&scratch.segment));
        assert!(
            leave(&records, 1, ORIGIN, true) && leave(&records, 1, address("127.0.0.1"), false)
        );
        assert!(!leave(&records, 1, PeerOrigin::User(2), false));
    }

    #[test]
    fn an_origin_displaces_its_own_records_first() {
        let scratch = Scratch::new();
        let records = ProgressRecords::load(Arc::clone(&scratch.segment));
        let share = scratch.segment.progress_records() / 2;
        let [second, third] = [2, 3].map(PeerOrigin::User);
        assert!(leave(&records, 1, ORIGIN, true));
        assert!((10_000..=10_000 + share).all(|session| leave(&records, session, second, true)));
        assert!(
            !leave(&records, 10_000, second, false),
            "the origin had half of all records"
        );

        let records = ProgressRecords::load(Arc::clone(&scratch.segment));
        let connect = |session: u32| {
            records
                .take(Uuid::from_u128(session.into()), third, true)
                .unwrap()
        };
        assert!((20_000..20_000 + share).all(|session| connect(session).is_some()));
        assert!(
            !leave(&records, 10_001, second, false),
            "the table was full"
        );
        assert_eq!(
            connect(30_000),
            None,
            "all records of the origin are in use"
        );
        assert!(leave(&records, 10_002, second, false) && leave(&records, 1, ORIGIN, false));
    }
}
