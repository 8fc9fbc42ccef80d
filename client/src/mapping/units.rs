//! Divides an allocation into the *units* that a mapped copy sends or keeps as a whole: an array's
//! elements, or the fields of its records.
//!
//! A smaller unit would let two writers of one element leave a value that neither has stored. A
//! larger one would let a writer undo a store to the neighboring element.

use std::ops::Range;

/// Where the units of an allocation begin. They repeat with each element, and elements with each
/// row.
#[derive(Debug)]
pub(crate) struct Units {
    /// The distance between rows, which includes any padding after their elements.
    row_bytes: u64,
    element_bytes: u64,
    /// The offsets within an element at which another unit begins, in ascending order.
    cuts: Vec<u64>,
}

impl Units {
    /// Makes each element one unit. Neither size may be zero.
    pub(crate) fn new(row_bytes: u64, element_bytes: u64) -> Units {
        Units {
            row_bytes,
            element_bytes,
            cuts: Vec::new(),
        }
    }

    /// Divides each element at these offsets.
    pub(crate) fn cut_at(&mut self, mut offsets: Vec<u64>) {
        offsets.retain(|offset| *offset < self.element_bytes);
        offsets.sort_unstable();
        self.cuts = offsets;
    }

    /// Returns the unit that contains the byte at `offset`.
    pub(crate) fn around(&self, offset: u64) -> Range<u64> {
        let in_row = offset % self.row_bytes;
        let in_element = in_row % self.element_bytes;
        let next = self.cuts.partition_point(|cut| *cut <= in_element);
        let start = self.cuts[..next].last().unwrap_or(&0);
        let end = self.cuts.get(next).unwrap_or(&self.element_bytes);
        let element = offset - in_element;
        let row_end = offset - in_row + self.row_bytes;
        element + start..row_end.min(element + end)
    }
}
