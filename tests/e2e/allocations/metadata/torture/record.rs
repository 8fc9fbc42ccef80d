//! Record of what the clients own, and during which time that is certain.
//!
//! Operations of unknown outcome are not recorded.

use std::collections::BTreeMap;
use std::time::Instant;

use serde_json::Value;

/// Time in which something certainly belonged to a client.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ownership {
    pub(super) since: Instant,
    /// `None` until the client does something that may end the ownership.
    pub(super) until: Option<Instant>,
}

impl Ownership {
    fn overlaps(&self, later: &Ownership) -> bool {
        // The later owner got it at some moment before `since`; by then the earlier ownership must
        // have ended.
        self.until.is_none_or(|until| later.since < until)
    }
}

/// Everything that clients own or owned.
#[derive(Debug, Default)]
pub(super) struct Record {
    /// By generation: start address, end address, and time.
    pub(super) allocations: BTreeMap<u64, (u64, u64, Ownership)>,
    /// By fence: the number of the lock, and the time in which it was held.
    pub(super) locks: BTreeMap<u64, (u64, Ownership)>,
    /// All generations and fences, with the reply that contained them.
    numbers: BTreeMap<u64, String>,
}

impl Record {
    pub(super) fn add_number(&mut self, number: u64, of: &Value) {
        let before = self.numbers.insert(number, of.to_string());
        assert_eq!(before, None, "{number} was given out twice, now for {of}");
    }

    /// Checks that no client was given what certainly belonged to another.
    pub(super) fn check(&self) {
        let allocations: Vec<_> = self.allocations.iter().collect();
        for (at, (generation, (addr, end, ownership))) in allocations.iter().enumerate() {
            for (other, (other_addr, other_end, later)) in &allocations[at + 1..] {
                let overlap = addr < other_end && other_addr < end;
                assert!(
                    !(overlap && ownership.overlaps(later)),
                    "generation {generation} had {addr}..{end}, {ownership:?}, and {other} \
                     {other_addr}..{other_end}, {later:?}"
                );
            }
        }
        for (fence, (name, ownership)) in &self.locks {
            for (other, (_, later)) in self
                .locks
                .range(fence + 1..)
                .filter(|(_, (other, _))| other == name)
            {
                assert!(
                    !ownership.overlaps(later),
                    "lock {name} had two holders: {fence}, {ownership:?}, and {other}, {later:?}"
                );
            }
        }
    }
}

/// A record of two overlapping allocations, one after the other or both at the same time.
fn record_of_two_owners(at_the_same_time: bool) -> Record {
    let since = Instant::now();
    let until = (!at_the_same_time).then_some(since);
    let (first, second) = (Ownership { since, until }, Ownership { since, until: None });
    Record {
        allocations: [(1, (0, 10, first)), (2, (9, 12, second))].into(),
        ..Record::default()
    }
}

#[test]
fn consecutive_owners_are_accepted() {
    record_of_two_owners(false).check();
}

#[test]
#[should_panic(expected = "generation 1 had 0..10")]
fn simultaneous_owners_are_detected() {
    record_of_two_owners(true).check();
}
