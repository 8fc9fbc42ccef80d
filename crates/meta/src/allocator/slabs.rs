//! Slabs: pages that are cut into slots of one size class.
//!
//! The allocator finds a slab by class and page, without the tree of pages. It updates that tree
//! when a page becomes a slab or stops being one. An empty slab is removed at once, so the slabs
//! depend only on the live runs. A *closed* slab hands out no more slots.

use std::collections::{BTreeSet, HashMap};
use std::hash::{BuildHasherDefault, Hasher};
use std::ops::Range;

use super::class::Class;

/// Words of the bitmap for classes with more than 64 slots in a page.
const MANY: usize = 4;

/// All slabs, by class.
#[derive(Clone, Debug)]
pub(super) struct Slabs {
    /// The classes with more than 64 slots in a page, which are the first ones.
    many: Vec<ClassSlabs<MANY>>,
    few: Vec<ClassSlabs<1>>,
}

/// Applies an expression to the slabs of a class, whichever bitmap they have.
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

    /// Whether a slot is in use; `None` if the page is not a slab of the class.
    pub(super) fn holds(&self, page: u64, class: Class, slot: u32) -> Option<bool> {
        of!(self, class, slabs => slabs.holds(page, slot))
    }

    /// The lowest slab of the class with a free slot, among these pages.
    pub(super) fn first_with_room(&self, class: Class, within: &Range<u64>) -> Option<u64> {
        of!(self, class, slabs => slabs.with_room.range(within.clone()).next().copied())
    }

    /// The lowest slab of the class with a free slot.
    pub(super) fn first(&self, class: Class) -> Option<u64> {
        of!(self, class, slabs => slabs.with_room.first().copied())
    }

    /// Allocates a slot of a page, the lowest free one if none is given. Returns the slot, and
    /// whether the page has become a slab.
    pub(super) fn take(&mut self, page: u64, class: Class, slot: Option<u32>) -> (u32, bool) {
        of!(mut self, class, slabs => slabs.take(page, slot))
    }

    /// Frees a slot, and returns whether the page stops being a slab. `None` if the slot was not in
    /// use.
    pub(super) fn release(&mut self, page: u64, class: Class, slot: u32) -> Option<bool> {
        of!(mut self, class, slabs => slabs.release(page, slot))
    }

    /// Closes the slab in a page, if there is one.
    pub(super) fn close(&mut self, page: u64) {
        for slabs in &mut self.many {
            slabs.close(page);
        }
        for slabs in &mut self.few {
            slabs.close(page);
        }
    }

    /// Whether a page is a closed slab.
    pub(super) fn is_closed(&self, page: u64) -> bool {
        self.many.iter().any(|slabs| slabs.closed.contains(&page))
            || self.few.iter().any(|slabs| slabs.closed.contains(&page))
    }

    /// Pages of the closed slabs.
    pub(super) fn closed(&self) -> BTreeSet<u64> {
        let many = self.many.iter().flat_map(|slabs| &slabs.closed);
        many.chain(self.few.iter().flat_map(|slabs| &slabs.closed))
            .copied()
            .collect()
    }
}

/// The slabs of one class.
///
/// Invariants: `used` contains the bitmap of the used slots of each slab, with at least one bit
/// set. `with_room` contains the slabs with a free slot that are not `closed`.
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

/// Hasher for page numbers.
///
/// A secret is not needed, because an attacker cannot choose pages freely: finding many collisions
/// needs a much larger address space.
#[derive(Clone, Debug, Default)]
struct PageHasher(u64);

impl Hasher for PageHasher {
    fn write(&mut self, _: &[u8]) {
        unreachable!("pages are hashed as numbers");
    }

    fn write_u64(&mut self, page: u64) {
        // The hash table uses the lowest and the highest bits. The upper half of the product is
        // mixed best.
        self.0 = page.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(26);
    }

    fn finish(&self) -> u64 {
        self.0
    }
}
