//! Limits the number of threads that serve peers who haven't authenticated yet.
//!
//! Anyone can start a handshake and never finish it. Its thread costs far more memory than its
//! socket, so a stranger could otherwise push a job over its memory limit. A handshake therefore
//! needs one of [`SLOTS`] *slots*, and waits without a thread until it gets one.
//!
//! An origin gets another slot only while it holds fewer than are free. One origin can thus hold
//! half of them, and the last one is kept for an origin that has none. It takes at least nine
//! origins to occupy all slots, and [`HandshakeSlots::evict`] then makes room for others.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::{PeerOrigin, Stream};

/// Maximum number of unfinished handshakes that have a thread.
const SLOTS: usize = 256;

/// The slots of one process, which all its accept loops share.
#[derive(Clone, Debug, Default)]
pub struct HandshakeSlots {
    /// No other lock is acquired while this one is held, and the socket call made under it doesn't
    /// block.
    holders: Arc<Mutex<Holders>>,
}

#[derive(Debug, Default)]
struct Holders {
    /// Each origin's slot IDs and connections, oldest first. No list is empty.
    by_origin: HashMap<PeerOrigin, VecDeque<(u64, Stream)>>,
    /// The total length of the lists in `by_origin`.
    count: usize,
    last_id: u64,
}

/// Allows one unfinished handshake to have a thread. Drop it once the peer has authenticated, or
/// else when the connection ends.
#[derive(Debug)]
pub struct HandshakeSlot {
    id: u64,
    origin: PeerOrigin,
    slots: HandshakeSlots,
}

impl HandshakeSlots {
    /// Takes a slot for the handshake on `stream`, unless `origin` already has its share.
    pub fn take(&self, origin: PeerOrigin, stream: &Stream) -> Option<HandshakeSlot> {
        let mut holders = self.holders.lock();
        let held = holders.by_origin.get(&origin).map_or(0, VecDeque::len);
        if held >= SLOTS - holders.count {
            return None;
        }
        holders.count += 1;
        holders.last_id += 1;
        let id = holders.last_id;
        let of_origin = holders.by_origin.entry(origin).or_default();
        of_origin.push_back((id, stream.handle()));
        Some(HandshakeSlot {
            id,
            origin,
            slots: self.clone(),
        })
    }

    /// Whether `origin` holds at least one slot.
    pub(crate) fn is_held_by(&self, origin: PeerOrigin) -> bool {
        self.holders.lock().by_origin.contains_key(&origin)
    }

    /// If no slot is free, shuts down the oldest handshake of the origin that holds the most,
    /// unless that is its only one. Until the victim's thread has released its slot, further calls
    /// choose the same victim.
    pub(crate) fn evict(&self) {
        let holders = self.holders.lock();
        if holders.count == SLOTS
            && let Some(most) = holders.by_origin.values().max_by_key(|held| held.len())
            && most.len() > 1
            && let Some((_, oldest)) = most.front()
        {
            oldest.shutdown();
        }
    }
}

impl Drop for HandshakeSlot {
    fn drop(&mut self) {
        let mut holders = self.slots.holders.lock();
        holders.count -= 1;
        if let Some(of_origin) = holders.by_origin.get_mut(&self.origin) {
            of_origin.retain(|(id, _)| *id != self.id);
            if of_origin.is_empty() {
                holders.by_origin.remove(&self.origin);
            }
        }
    }
}
