//! Results that a block has dropped while one coordinator led it.
//!
//! A value keeps the last few results alone. On a busy block, an operation that is a moment late would therefore count as
//! expired. While no other coordinator changes the block, the leading one knows everything that was done, and can tell a
//! late operation from a repeated one.

use crate::OpId;

/// Results in each of the two lists.
const MAX: usize = 512;

/// Knowledge of a leading coordinator beyond the results in the value.
///
/// Every operation with a number above `unknown_up_to` whose result was dropped is in `older` or `newer`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct DroppedResults<A> {
    unknown_up_to: u64,
    /// The highest number in `older`, or `unknown_up_to`.
    older_up_to: u64,
    older: ResultList<A>,
    newer: ResultList<A>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct ResultList<A> {
    results: Vec<(OpId, A)>,
    /// Numbers of `results`, which alone are searched quickly.
    numbers: Vec<u64>,
}

impl<A> Default for ResultList<A> {
    fn default() -> ResultList<A> {
        ResultList { results: Vec::new(), numbers: Vec::new() }
    }
}

impl<A> Default for DroppedResults<A> {
    /// Knows nothing.
    fn default() -> DroppedResults<A> {
        let (older, newer) = (ResultList::default(), ResultList::default());
        DroppedResults { unknown_up_to: u64::MAX, older_up_to: u64::MAX, older, newer }
    }
}

impl<A: Clone> ResultList<A> {
    fn clear(&mut self) {
        self.results.clear();
        self.numbers.clear();
    }

    fn find(&self, id: OpId) -> Option<A> {
        if !self.numbers.contains(&id.number) {
            return None;
        }
        self.results.iter().find(|(of, _)| *of == id).map(|(_, reply)| reply.clone())
    }
}

impl<A: Clone> DroppedResults<A> {
    /// Whether this knows no more than the value itself.
    pub fn is_empty(&self) -> bool {
        self.older.numbers.is_empty() && self.newer.numbers.is_empty()
    }

    /// Whether it is known if an operation was done, and will be while the next `MAX` are.
    pub fn covers(&self, id: OpId) -> bool {
        id.number > self.older_up_to
    }

    /// Forgets everything after a lost round: another coordinator may have changed the block, and the results of that
    /// round may belong to a value that is never chosen.
    pub(crate) fn clear(&mut self) {
        self.restart(u64::MAX);
    }

    /// Begins with a value that has dropped results up to this number, unless there is an earlier beginning.
    pub(crate) fn begin(&mut self, expired_up_to: u64) {
        if self.unknown_up_to == u64::MAX {
            self.restart(expired_up_to);
        }
    }

    /// Begins anew: everything up to this number may have been done.
    pub(crate) fn restart(&mut self, expired_up_to: u64) {
        (self.unknown_up_to, self.older_up_to) = (expired_up_to, expired_up_to);
        self.older.clear();
        self.newer.clear();
    }

    /// Whether an operation was done of which the value has no result, and with which reply. `None` if that is unknown.
    pub(crate) fn find(&self, id: OpId) -> Option<Option<A>> {
        let found = self.newer.find(id).or_else(|| self.older.find(id));
        (found.is_some() || id.number > self.unknown_up_to).then_some(found)
    }

    /// Adds a result that the value drops.
    pub(crate) fn add(&mut self, id: OpId, reply: A) {
        if self.newer.numbers.len() == MAX {
            self.unknown_up_to = self.older_up_to;
            std::mem::swap(&mut self.older, &mut self.newer);
            self.newer.clear();
            self.older_up_to = self.older.numbers.iter().copied().fold(self.unknown_up_to, u64::max);
        }
        self.newer.results.push((id, reply));
        self.newer.numbers.push(id.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_are_known_until_two_lists_are_full() {
        let mut dropped = DroppedResults::default();
        let id = |number| OpId { session: 1, number };
        assert_eq!((dropped.find(id(9)), dropped.covers(id(9))), (None, false), "before the beginning");
        dropped.begin(5);
        assert_eq!([dropped.find(id(5)), dropped.find(id(6))], [None, Some(None)]);
        // Even numbers only.
        let max = MAX as u64;
        (0..2 * max).for_each(|count| dropped.add(id(10 + 2 * count), count));
        assert_eq!(
            [dropped.find(id(10)), dropped.find(id(11)), dropped.find(id(5))],
            [Some(Some(0)), Some(None), None]
        );
        assert_eq!([10, 9 + 2 * max].map(|number| dropped.covers(id(number))), [false, true]);
        dropped.add(id(10 + 4 * max), 0);
        assert_eq!([dropped.find(id(10)), dropped.find(id(11))], [None, None]);
        assert_eq!(dropped.find(id(11 + 2 * max)), Some(None));
        dropped.clear();
        assert!(dropped.is_empty());
        assert_eq!([dropped.find(id(11 + 2 * max)), dropped.find(id(10 + 4 * max))], [None, None]);
    }
}
