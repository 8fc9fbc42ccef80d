//! A vector of values addressed by 32-bit indices, which reuses the indices of removed values.
//!
//! Indices depend on the order of past operations, so they must never influence the allocator's
//! results. The vector never shrinks.

use std::ops::{Index, IndexMut};

/// A vector of values, with a free list of unused indices.
#[derive(Clone, Debug)]
pub(super) struct Arena<T> {
    values: Vec<T>,
    unused: Vec<u32>,
}

impl<T> Default for Arena<T> {
    fn default() -> Arena<T> {
        Arena {
            values: Vec::new(),
            unused: Vec::new(),
        }
    }
}

impl<T> Arena<T> {
    /// Indices from here up are never handed out, so callers can use them as sentinels.
    pub(super) const RESERVED: u32 = u32::MAX - 8;

    /// Stores a value and returns its index.
    pub(super) fn insert(&mut self, value: T) -> u32 {
        if let Some(number) = self.unused.pop() {
            self.values[number as usize] = value;
            return number;
        }
        let number = u32::try_from(self.values.len()).unwrap_or(u32::MAX);
        assert!(
            number < Self::RESERVED,
            "the allocator has {number} nodes of one kind, which is the maximum"
        );
        self.values.push(value);
        number
    }

    /// Marks an index as unused. The value is not dropped until the index is reused.
    pub(super) fn release(&mut self, number: u32) {
        self.unused.push(number);
    }

    /// Number of values in use.
    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.values.len() - self.unused.len()
    }
}

impl<T> Index<u32> for Arena<T> {
    type Output = T;
    fn index(&self, number: u32) -> &T {
        &self.values[number as usize]
    }
}

impl<T> IndexMut<u32> for Arena<T> {
    fn index_mut(&mut self, number: u32) -> &mut T {
        &mut self.values[number as usize]
    }
}
