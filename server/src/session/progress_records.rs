//! The progress records of sessions, by which an ACCUMULATE is executed once even if the server is
//! killed.
//!
//! The records are in the segment, so they outlive the process. This table knows which session has
//! which record.
//!
//! - Only the first handshake of a session makes a record. So a record has seen all requests of its
//!   session, and a client that finds none knows that the outcome is unknown.
//! - A session keeps its record until it says goodbye, or until a new session needs the space.
//! - An origin has at most half of the records. At that limit it loses its own record that has been
//!   unused longest. In a full table, the origin with most records loses one. A record in use is
//!   never lost: the new session gets none instead.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

use mcomp_net::{PeerOrigin, is_local};
use mcomp_shm::{MoveStage, Segment};
use parking_lot::Mutex;
use uuid::Uuid;

/// The progress records of a server.
#[derive(Debug)]
pub(crate) struct ProgressRecords {
    segment: Arc<Segment>,
    /// Guards the owners of all records, also in the segment. Taken alone.
    table: Mutex<Table>,
}

/// Invariant: each record is either in `free` or has one session, and `counts` counts the sessions
/// of each origin.
#[derive(Debug, Default)]
struct Table {
    sessions: HashMap<Uuid, Entry>,
    counts: HashMap<PeerOrigin, u32>,
    free: Vec<u32>,
    /// Highest value of [`Entry::left_at`].
    clock: u64,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    record: u32,
    origin: PeerOrigin,
    /// Value of the clock when the connection ended; `None` while there is one.
    left_at: Option<u64>,
}

/// Another connection still uses the record of a session, or a move is replacing it.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct InUse;

impl ProgressRecords {
    pub(crate) fn load(segment: Arc<Segment>) -> ProgressRecords {
        ProgressRecords {
            table: Mutex::new(Table::read(&segment)),
            segment,
        }
    }

    /// Reads the records again, after a move has replaced them. The local users of a `source` on
    /// another machine connect from its address now.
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

    /// Whether a connection has a record.
    pub(crate) fn has_users(&self) -> bool {
        self.table
            .lock()
            .sessions
            .values()
            .any(|entry| entry.left_at.is_none())
    }

    /// Calls `read` while no record changes its owner.
    pub(crate) fn while_unchanged<T>(&self, read: impl FnOnce() -> T) -> T {
        let _table = self.table.lock();
        read()
    }

    /// Takes the record of a session for a connection, and returns its number. Makes one if the
    /// session `is_new`.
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

    /// Returns a record that [`ProgressRecords::take`] has given out. It becomes free if the client
    /// has `finished` its session.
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
    /// Reads the records of earlier servers. The sessions that still had a connection are the last
    /// ones to have left.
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

    /// Finds a record for a new session of `origin`, which may have `share` records.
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

    /// Removes a session, and returns its record.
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

/// Whether a session may move between two origins. A copy of a virtual machine has the same
/// session, and must not get its record. But a client on this machine uses TCP instead of the Unix
/// socket, if it connects just while the server starts.
fn is_same_client(known: PeerOrigin, new: PeerOrigin) -> bool {
    match (known, new) {
        (PeerOrigin::User(_), PeerOrigin::Address(ip))
        | (PeerOrigin::Address(ip), PeerOrigin::User(_)) => is_local((ip, 0).into()),
        _ => known == new,
    }
}

/// An origin as an IPv6 address. A user is its id behind this prefix, which belongs to multicast
/// and so to no peer.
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
            let progress = Progress { record, request: 2 };
            assert_eq!(scratch.segment.finished_parts(progress), Some(0));
            let span = scratch.segment.span(4095, 2).unwrap();
            scratch
                .segment
                .accumulate(&[span], &[0; 2], Some(progress), |_, _| {})
                .unwrap();

            let next = ProgressRecords::load(Arc::clone(&scratch.segment));
            assert_eq!(
                next.take(SESSION, address("192.0.2.1"), true),
                Ok(None),
                "a copy is another client"
            );
            assert_eq!(next.take(SESSION, origin, false), Ok(Some(record)));
            assert_eq!(scratch.segment.finished_parts(progress), Some(2));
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
