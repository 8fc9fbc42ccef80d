//! A bounded queue in mapped memory. It has no lock, so every program may be killed or stopped at every instruction.
//!
//! Items have growing positions. Position `p` uses slot `p % capacity` in lap `p / capacity + 1`.
//!
//! - A producer claims the position at the tail, writes the slot, and marks it as ready.
//! - A consumer copies the ready slot at the head, and then advances the head. If another one was faster, it drops the copy.
//! - A consumer marks a claimed slot as skipped if it is not ready in time. Its producer then claims another position.
//!
//! A skipped producer may continue much later, when its slot has another item. So each word of a slot has the lap in its upper
//! bits, and is written with `fetch_max`: a late store has no effect.

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::{Duration, Instant};

use mcomp_wire::meta::AllocationSpec;

use crate::{Cluster, Error, Mapping, Outcome, Place, Session, Status};

/// Key of the label with the capacity and the maximum length of an item.
const LABEL: &str = "queue";
/// Time that a producer has between its claim and its mark.
const WRITE_TIME: Duration = Duration::from_secs(1);
/// An item of this length is written well within [`WRITE_TIME`].
const MAX_ITEM_LEN: u32 = 1 << 20;
/// Bytes of an item in one word. The other 40 bits have the lap.
const WORD_BYTES: usize = 3;
const LAP_SHIFT: usize = 8 * WORD_BYTES;

// Words before the slots. The last two save the notifications for which no thread waits.
/// Position of the next item to take.
const HEAD: u64 = 0;
/// Next position to claim.
const TAIL: u64 = 1;
/// Consumers have only waited for positions below this one.
const ITEM_AWAITED: u64 = 2;
/// Producers have only waited for the release of positions below this one.
const ROOM_AWAITED: u64 = 3;
const FIRST_SLOT: u64 = 4;

/// A bounded queue of byte strings for programs on many machines; opened by [`Cluster::queue`].
///
/// Each item goes to one consumer, and the items of one producer keep their order. A producer that dies in the middle of
/// [`Queue::put`] delays consumers for a second. A consumer that dies loses only an item that it has taken. The queue contains a
/// [`Mapping`], so the child of a fork opens it again. Like all mapped memory, it is lost with a machine that has the only copy of
/// one of its pages.
#[derive(Debug)]
pub struct Queue {
    cluster: Cluster,
    mapping: Mapping,
    addr: u64,
    shape: Shape,
}

#[derive(Clone, Copy, Debug)]
struct Shape {
    capacity: u32,
    max_item_len: u32,
}

/// Place of one position. Its words are the mark, the length of the item, and its bytes.
#[derive(Clone, Copy)]
struct Slot {
    mark: u64,
    lap: u64,
}

impl Shape {
    fn new(capacity: u32, max_item_len: u32) -> Option<Shape> {
        (capacity > 0 && max_item_len <= MAX_ITEM_LEN).then_some(Shape { capacity, max_item_len })
    }

    fn parse(label: &str) -> Option<Shape> {
        let (capacity, max_item_len) = label.split_once('x')?;
        Shape::new(capacity.parse().ok()?, max_item_len.parse().ok()?)
    }

    fn slot_words(self) -> u64 {
        2 + u64::from(self.max_item_len).div_ceil(WORD_BYTES as u64)
    }

    fn bytes(self) -> u64 {
        8 * (FIRST_SLOT + u64::from(self.capacity) * self.slot_words())
    }

    fn slot(self, position: u64) -> Slot {
        let capacity = u64::from(self.capacity);
        Slot { mark: FIRST_SLOT + position % capacity * self.slot_words(), lap: position / capacity + 1 }
    }
}

impl Slot {
    fn ready(self) -> u64 {
        2 * self.lap
    }

    fn skipped(self) -> u64 {
        2 * self.lap + 1
    }
}

impl Session {
    /// Creates an empty [`Queue`] for `capacity` items of up to `max_item_len` bytes. It takes 8 bytes for 3 bytes of an item, and
    /// stays until its allocation is freed.
    pub fn create_queue(&self, name: &str, capacity: u32, max_item_len: u32) -> Result<(), Error> {
        let shape = Shape::new(capacity, max_item_len).ok_or_else(|| {
            Error::Usage(format!(
                "a queue cannot have {capacity} items of {max_item_len} bytes: use at least 1 item of at most {MAX_ITEM_LEN} bytes"
            ))
        })?;
        if self.cluster().allocation_named(name)?.is_some() {
            let message = format!("{name:?} exists: open it, or free it first");
            return Err(Error::Metadata { status: Status::Exists, message });
        }
        let memory = self.allocate(AllocationSpec { size: shape.bytes(), ..AllocationSpec::default() })?;
        let labels = vec![(LABEL.to_owned(), format!("{capacity}x{max_item_len}"))];
        let published = self.publish(memory.addr, name, labels, false);
        if published.as_ref().is_err_and(|error| error.outcome() == Outcome::Fail) {
            self.free(memory.addr, Some(memory.generation))?;
        }
        published.map(drop)
    }
}

impl Cluster {
    /// Opens a queue of [`Session::create_queue`]. Needs what [`Cluster::map`] needs.
    pub fn queue(&self, name: &str) -> Result<Queue, Error> {
        let place = format!("\"{name}\"");
        let allocation = Place::parse(&place)?.allocation(self)?;
        let mapping = self.map(&place)?;
        let label = allocation.labels.iter().find(|(key, _)| key == LABEL);
        let shape =
            label.and_then(|(_, value)| Shape::parse(value)).filter(|shape| shape.bytes() == mapping.len() as u64);
        let shape = shape.ok_or_else(|| Error::Usage(format!("{name:?} is not a queue: use another name")))?;
        Ok(Queue { cluster: self.clone(), mapping, addr: allocation.addr, shape })
    }
}

impl Queue {
    /// Maximum number of items.
    pub fn capacity(&self) -> u32 {
        self.shape.capacity
    }

    /// Maximum length of an item in bytes.
    pub fn max_item_len(&self) -> u32 {
        self.shape.max_item_len
    }

    /// Number of items, including those that are being written.
    pub fn count(&self) -> Result<u64, Error> {
        self.ends().map(|(head, tail)| tail.saturating_sub(head))
    }

    /// Appends an item. Returns false if the queue is still full after `timeout`.
    pub fn put(&self, item: &[u8], timeout: Duration) -> Result<bool, Error> {
        let (len, max) = (item.len(), self.max_item_len());
        if len > max as usize {
            return Err(Error::Usage(format!(
                "an item has {len} bytes, and this queue allows {max}: create one for larger items"
            )));
        }
        let began = Instant::now();
        loop {
            let (head, tail) = self.ends()?;
            if tail.saturating_sub(head) >= self.capacity().into() {
                let Some(left) = timeout.checked_sub(began.elapsed()) else { return Ok(false) };
                self.word(ROOM_AWAITED).fetch_max(head + 1, SeqCst);
                self.wait(HEAD, head, left)?;
            } else if self.advance(TAIL, tail) {
                let slot = self.shape.slot(tail);
                self.write(slot, item);
                if self.mark(slot, slot.ready()) {
                    self.notify(slot.mark, ITEM_AWAITED, tail);
                    return Ok(true);
                }
            }
        }
    }

    /// Removes the oldest item. Returns `None` if the queue is still empty after `timeout`. An item that is being written is
    /// awaited for up to a second in any case.
    pub fn get(&self, timeout: Duration) -> Result<Option<Vec<u8>>, Error> {
        let began = Instant::now();
        loop {
            let (head, tail) = self.ends()?;
            let slot = self.shape.slot(head);
            let mark = self.word(slot.mark).load(SeqCst);
            if mark >= slot.ready() {
                let item = (mark == slot.ready()).then(|| self.read(slot));
                if self.advance(HEAD, head) {
                    self.notify(HEAD, ROOM_AWAITED, head);
                    if item.is_some() {
                        return Ok(item);
                    }
                }
                continue;
            }
            let is_claimed = tail > head;
            let left = if is_claimed { Some(WRITE_TIME) } else { timeout.checked_sub(began.elapsed()) };
            let Some(left) = left else { return Ok(None) };
            self.word(ITEM_AWAITED).fetch_max(head + 1, SeqCst);
            self.wait(slot.mark, mark, left)?;
            if is_claimed && self.mark(slot, slot.skipped()) {
                self.notify(slot.mark, ITEM_AWAITED, head);
            }
        }
    }

    fn word(&self, index: u64) -> &AtomicU64 {
        self.mapping.atomic_u64(8 * index as usize).expect("the mapping has the size of the shape")
    }

    /// Head and tail. The tail is read first, so the queue never seems fuller than it is.
    fn ends(&self) -> Result<(u64, u64), Error> {
        self.mapping.check()?;
        let tail = self.word(TAIL).load(SeqCst);
        Ok((self.word(HEAD).load(SeqCst), tail))
    }

    /// Moves the head or the tail past `position`. Returns false if another thread was faster.
    fn advance(&self, end: u64, position: u64) -> bool {
        self.word(end).compare_exchange(position, position + 1, SeqCst, SeqCst).is_ok()
    }

    /// Marks a slot as ready or skipped. Returns false if it already has a mark of this lap or of a later one.
    fn mark(&self, slot: Slot, mark: u64) -> bool {
        self.word(slot.mark).fetch_update(SeqCst, SeqCst, |old| (old < slot.ready()).then_some(mark)).is_ok()
    }

    fn write(&self, slot: Slot, item: &[u8]) {
        let value = |bytes: &[u8]| bytes.iter().rfold(0, |value, byte| value << 8 | u64::from(*byte));
        let values = std::iter::once(item.len() as u64).chain(item.chunks(WORD_BYTES).map(value));
        for (index, value) in (slot.mark + 1..).zip(values) {
            self.word(index).fetch_max(slot.lap << LAP_SHIFT | value, SeqCst);
        }
    }

    /// Copies an item. The copy is valid if the head is still at the slot afterwards.
    fn read(&self, slot: Slot) -> Vec<u8> {
        let len = (self.word(slot.mark + 1).load(SeqCst) % (1 << LAP_SHIFT)).min(self.max_item_len().into());
        let mut item = vec![0; len as usize];
        for (index, bytes) in (slot.mark + 2..).zip(item.chunks_mut(WORD_BYTES)) {
            bytes.copy_from_slice(&self.word(index).load(SeqCst).to_le_bytes()[..bytes.len()]);
        }
        item
    }

    /// Waits for the change of a word, at most for [`WRITE_TIME`], because a producer may claim a slot and die meanwhile.
    fn wait(&self, index: u64, seen: u64, left: Duration) -> Result<(), Error> {
        self.cluster.wait(self.addr + 8 * index, seen, left.min(WRITE_TIME))?;
        Ok(self.mapping.check()?)
    }

    /// Notifies a word if the word `awaited` says that a thread may wait for `position`.
    fn notify(&self, index: u64, awaited: u64, position: u64) {
        if self.word(awaited).load(SeqCst) > position {
            // The operation is done. Without the notification, the thread finds that a little later.
            let _ = self.cluster.notify(self.addr + 8 * index);
        }
    }
}
