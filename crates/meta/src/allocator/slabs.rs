//! Slabs, which are pages divided into equal slots of one size class.
//!
//! Slabs are indexed by class and page, so most small allocations never touch the page tree. The
//! tree changes only when a page becomes a slab or stops being one. An empty slab is removed
//! immediately, so the set of slabs depends only on the live allocations. A *closed* slab hands out
//! no more slots.

use std::collections::{BTreeSet, HashMap};
use std::hash::{BuildHasherDefault, Hasher};
use std::ops::Range;

use super::class::Class;

/// The number of 64-bit words in the slot bitmap, for classes with more than 64 slots per page.
const MANY: usize = 4;

/// All slabs, grouped by size class.
#[derive(Clone, Debug)]
pub(super) struct Slabs {
    /// The smallest classes, which have more than 64 slots per page and need a larger bitmap.
    many: Vec<ClassSlabs<MANY>>,
    few: Vec<ClassSlabs<1>>,
}

/// Evaluates an expression on the slabs of one class, whichever bitmap size the class uses.
macro_rules! of {
    ($self:ident, $class:ident, $slabs:ident => $what:expr) => {
        if let Some($slabs) = $self.many.get($class.index()) {
            $what
        } else {
            let $slabs = &$self.few[$class.index() - $self.many.len()];
            $what
        }
    };
    (mut $self:ident, $class:ident, $slabs:ident => $what:expr) => {{
        let many = $self.many.len();
        if let Some($slabs) = $self.many.get_mut($class.index()) {
            $what
        } else {
            let $slabs = &mut $self.few[$class.index() - many];
            $what
        }
    }};
}

impl Slabs {
    pub(super) fn new() -> Slabs {
        let (many, few): (Vec<Class>, Vec<Class>) =
            Class::all().partition(|class| class.slots() > 64);
        Slabs {
            many: many.into_iter().map(ClassSlabs::new).collect(),
            few: few.into_iter().map(ClassSlabs::new).collect(),
        }
    }

    /// Returns whether a slot is in use, or `None` if `page` is not a slab of this class.
    pub(super) fn holds(&self, page: u64, class: Class, slot: u32) -> Option<bool> {
        of!(self, class, slabs => slabs.holds(page, slot))
    }

    /// Returns the lowest page in `within` that is an open slab of `class` with a free slot.
    pub(super) fn first_with_room(&self, class: Class, within: &Range<u64>) -> Option<u64> {
        of!(self, class, slabs => slabs.with_room.range(within.clone()).next().copied())
    }

    /// Returns the lowest page that is an open slab of `class` with a free slot.
    pub(super) fn first(&self, class: Class) -> Option<u64> {
        of!(self, class, slabs => slabs.with_room.first().copied())
    }

    /// Allocates `slot` in `page`, or the lowest free slot if `slot` is `None`. Returns the slot,
    /// and whether the page has just become a slab.
    pub(super) fn take(&mut self, page: u64, class: Class, slot: Option<u32>) -> (u32, bool) {
        of!(mut self, class, slabs => slabs.take(page, slot))
    }

    /// Frees a slot, and returns whether that emptied and removed the slab. Returns `None` if the
    /// slot was not in use.
    pub(super) fn release(&mut self, page: u64, class: Class, slot: u32) -> Option<bool> {
        of!(mut self, class, slabs => slabs.release(page, slot))
    }

    /// Stops allocating from the slab in `page`, if there is one.
    pub(super) fn close(&mut self, page: u64) {
        for slabs in &mut self.many {
            slabs.close(page);
        }
        for slabs in &mut self.few {
            slabs.close(page);
        }
    }

    /// Whether `page` is a slab that is closed to new allocations.
    pub(super) fn is_closed(&self, page: u64) -> bool {
        self.many.iter().any(|slabs| slabs.closed.contains(&page))
            || self.few.iter().any(|slabs| slabs.closed.contains(&page))
    }

    /// Returns the pages of all slabs that are closed to new allocations.
    pub(super) fn closed(&self) -> BTreeSet<u64> {
        let many = self.many.iter().flat_map(|slabs| &slabs.closed);
        many.chain(self.few.iter().flat_map(|slabs| &slabs.closed))
            .copied()
            .collect()
    }
}

/// The slabs of one size class, identified by page number.
///
/// `used` maps each slab to a bitmap of its occupied slots, which is never all zeros. `with_room`
/// contains the slabs that have a free slot and are not in `closed`. `full` is the bitmap of a full
/// slab.
#[derive(Clone, Debug)]
struct ClassSlabs<const WORDS: usize> {
    used: HashMap<u64, [u64; WORDS], BuildHasherDefault<PageHasher>>,
    with_room: BTreeSet<u64>,
    closed: BTreeSet<u64>,
    full: [u64; WORDS],
}

impl<const WORDS: usize> ClassSlabs<WORDS> {
    fn new(class: Class) -> ClassSlabs<WORDS> {
        let mut full = [0; WORDS];
        for slot in 0..class.slots() {
            full[slot as usize / 64] |= 1 << (slot % 64);
        }
        ClassSlabs {
            used: HashMap::default(),
            with_room: BTreeSet::new(),
            closed: BTreeSet::new(),
            full,
        }
    }

    fn holds(&self, page: u64, slot: u32) -> Option<bool> {
        self.used.get(&page).map(|used| is_set(used, slot))
    }

    fn take(&mut self, page: u64, slot: Option<u32>) -> (u32, bool) {
        let used = self.used.entry(page).or_insert([0; WORDS]);
        let is_new = *used == [0; WORDS];
        let slot = slot.unwrap_or_else(|| first_clear(used));
        assert!(
            is_set(&self.full, slot) && !is_set(used, slot),
            "slot {slot} of page {page} is invalid or in use"
        );
        used[slot as usize / 64] |= 1 << (slot % 64);
        let is_full = *used == self.full;
        if is_new && !is_full {
            self.with_room.insert(page);
        } else if is_full && !is_new {
            self.with_room.remove(&page);
        }
        (slot, is_new)
    }

    fn release(&mut self, page: u64, slot: u32) -> Option<bool> {
        let used = self.used.get_mut(&page).filter(|used| is_set(used, slot))?;
        let was_full = *used == self.full;
        used[slot as usize / 64] &= !(1 << (slot % 64));
        let is_empty = *used == [0; WORDS];
        if is_empty {
            self.used.remove(&page);
            self.closed.remove(&page);
        }
        if was_full && !is_empty && !self.closed.contains(&page) {
            self.with_room.insert(page);
        } else if is_empty && !was_full {
            self.with_room.remove(&page);
        }
        Some(is_empty)
    }

    fn close(&mut self, page: u64) {
        if self.used.contains_key(&page) {
            self.with_room.remove(&page);
            self.closed.insert(page);
        }
    }
}

fn is_set<const WORDS: usize>(set: &[u64; WORDS], slot: u32) -> bool {
    (set[slot as usize / 64] >> (slot % 64)) & 1 == 1
}

fn first_clear<const WORDS: usize>(set: &[u64; WORDS]) -> u32 {
    let word = set
        .iter()
        .position(|&word| word != u64::MAX)
        .expect("the slab has a free slot");
    word as u32 * 64 + set[word].trailing_ones()
}

/// A fast hasher for page numbers.
///
/// It needs no secret key against hash flooding, because an attacker cannot choose page numbers
/// freely: finding many collisions would take a much larger address space.
#[derive(Clone, Debug, Default)]
struct PageHasher(u64);

impl Hasher for PageHasher {
    fn write(&mut self, _: &[u8]) {
        unreachable!("pages are hashed as numbers");
    }

    fn write_u64(&mut self, page: u64) {
        // The hash table uses the hash's lowest and highest bits. The upper half of the product is
        // the best mixed, so we rotate it to cover both.
        self.0 = page.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(26);
    }

    fn finish(&self) -> u64 {
        self.0
    }
}
