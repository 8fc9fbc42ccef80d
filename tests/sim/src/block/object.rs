//! Value of the block: four fields, with their operations.

use mcomp_quorum::{Object, RecentResults};

/// Number of fields.
pub(super) const FIELDS: usize = 4;

/// The contents of the block.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
pub(super) struct Fields(pub(super) [u32; FIELDS]);

/// An operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Wish {
    Read,
    /// Sets a field.
    Patch(usize, u32),
    /// Adds one to a field.
    Add(usize),
    /// Compares a field with the first number, and sets the second one.
    Swap(usize, u32, u32),
}

/// Result of an operation.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Told {
    Holds(Fields),
    Done,
    /// Previous value of the field.
    Was(u32),
}

impl Object for Fields {
    type Op = Wish;
    type Output = Told;
    /// Few results, so that retries need the history.
    type ResultWindow = RecentResults<Told, 3>;
    /// The fields that have changed, with their new values.
    type Diff = Vec<(usize, u32)>;

    /// Values that differ in several fields are sent whole, so that histories mix both forms.
    fn diff(&self, parent: &Fields) -> Option<Self::Diff> {
        let changed = (0..FIELDS).filter(|at| self.0[*at] != parent.0[*at]);
        let diff: Self::Diff = changed.map(|at| (at, self.0[at])).collect();
        (diff.len() <= 1).then_some(diff)
    }

    fn patch(&mut self, diff: &Self::Diff) {
        for &(field, value) in diff {
            self.0[field] = value;
        }
    }

    fn apply(&mut self, wish: &Wish) -> Told {
        match *wish {
            Wish::Read => Told::Holds(self.clone()),
            Wish::Patch(field, value) => {
                self.0[field] = value;
                Told::Done
            }
            Wish::Add(field) => {
                self.0[field] += 1;
                Told::Was(self.0[field] - 1)
            }
            Wish::Swap(field, old, new) => {
                let was = self.0[field];
                if was == old {
                    self.0[field] = new;
                }
                Told::Was(was)
            }
        }
    }
}
