//! Size classes for small allocations.
//!
//! A page consists of 256 *grains* of 16 bytes. A class with `slots` slots per page makes them as
//! large as possible: `256 / slots` grains, rounded down. This wastes little at the end of the
//! page, and means that `g` grains are a class if and only if `256 / (256 / g) == g`.
//!
//! There are 30 classes: every multiple of 16 bytes up to 288, four to eight steps per doubling up
//! to 1,024, and then 1,360 and 2,048. Larger sizes use whole pages.

/// The page size, which is also the smallest block of the buddy system.
pub(super) const PAGE_BYTES: u64 = 4096;

/// The size of a grain, which is the smallest capacity and the alignment of every allocation.
const GRAIN_BYTES: u64 = 16;

/// The number of grains in a page.
const GRAINS: u32 = 256;

/// Maps a size in 16-byte grains to the index of the smallest class that fits it. Entry 0 is
/// unused.
static OF_GRAINS: [u8; GRAINS as usize / 2 + 1] = {
    let mut table = [0; GRAINS as usize / 2 + 1];
    let mut grains = 1;
    while grains <= GRAINS / 2 {
        let rounded = GRAINS / (GRAINS / grains);
        table[grains as usize] = if rounded <= 16 {
            rounded - 1
        } else {
            31 - GRAINS / rounded
        } as u8;
        grains += 1;
    }
    table
};

/// A size class, identified by its index. Index 0 is the smallest class.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Class(u8);

impl Class {
    /// Number of classes.
    const COUNT: u8 = 30;

    /// All classes, the smallest first.
    pub(super) fn all() -> impl Iterator<Item = Class> {
        (0..Class::COUNT).map(Class)
    }

    /// Returns the smallest class that fits `size` bytes, or `None` if `size` is 0 or needs whole
    /// pages.
    pub(super) fn of_size(size: u64) -> Option<Class> {
        let grains = size.div_ceil(GRAIN_BYTES);
        (1..=u64::from(GRAINS / 2))
            .contains(&grains)
            .then(|| Class(OF_GRAINS[grains as usize]))
    }

    /// Returns the class with exactly this capacity, if there is one.
    pub(super) fn of_capacity(capacity: u64) -> Option<Class> {
        Class::of_size(capacity).filter(|class| class.capacity() == capacity)
    }

    /// Position of the class in [`Class::all`].
    pub(super) fn index(self) -> usize {
        usize::from(self.0)
    }

    /// Returns the size of this class's slots in bytes.
    pub(super) fn capacity(self) -> u64 {
        let index = u32::from(self.0);
        let grains = if index < 16 {
            index + 1
        } else {
            GRAINS / (31 - index)
        };
        u64::from(grains) * GRAIN_BYTES
    }

    /// Returns the number of slots per page.
    pub(super) fn slots(self) -> u32 {
        let index = u32::from(self.0);
        if index < 16 {
            GRAINS / (index + 1)
        } else {
            31 - index
        }
    }
}

/// Rounds `size` up to its size class, or to whole pages.
pub(super) fn capacity_for(size: u64) -> u64 {
    match Class::of_size(size) {
        Some(class) => class.capacity(),
        None => size.div_ceil(PAGE_BYTES) * PAGE_BYTES,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_capacity_has_one_class() {
        let capacities: Vec<u64> = Class::all().map(Class::capacity).collect();
        assert!(capacities.is_sorted_by(|a, b| a < b), "{capacities:?}");
        for (number, &capacity) in capacities.iter().enumerate() {
            assert_eq!(Class::of_capacity(capacity), Some(Class(number as u8)));
            assert_eq!(
                u64::from(Class(number as u8).slots()),
                PAGE_BYTES / capacity,
                "slots of {capacity}"
            );
        }
        assert_eq!(
            (capacities[0], capacities[28], capacities[29]),
            (16, 1360, 2048)
        );
    }

    #[test]
    fn other_capacities_have_no_class() {
        for capacity in
            (0..=2 * PAGE_BYTES).filter(|c| !(1..=2048).contains(c) || capacity_for(*c) != *c)
        {
            assert_eq!(Class::of_capacity(capacity), None, "{capacity}");
        }
    }

    #[test]
    fn waste_is_bounded() {
        for size in 1..=5 * PAGE_BYTES {
            let capacity = capacity_for(size);
            let waste = capacity_for(size) - size;
            let bound = match size {
                1..=288 => 15,
                289..=1024 => capacity * 21 / 100,
                1025..=2048 => capacity * 34 / 100,
                _ => PAGE_BYTES - 1,
            };
            assert!(
                waste <= bound,
                "{size} bytes get {capacity}, which wastes {waste} instead of at most {bound}"
            );
            assert!(
                size < 9 || capacity < 2 * size,
                "{size} bytes get {capacity}"
            );
        }
    }
}
