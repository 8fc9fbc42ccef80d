//! A call through a handle, and the promises to its client. Both models share them.

use super::log::{CELLS, Handle, Index, Log};

/// A broken promise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Violation {
    /// A write changes memory that was zeroed for another allocation.
    ForeignWrite,
    /// A read returns bytes that were not zeroed for its allocation.
    ForeignRead,
    /// A call succeeds that began after its server had applied the end of the allocation.
    SuccessAfterEnd,
    /// A call is rejected, although its allocation exists.
    LiveAllocationRejected,
}

/// For each cell, the allocation for which it was zeroed last. `None` stands for bytes from before
/// the log.
pub(super) type Memory = [Option<char>; CELLS];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Kind {
    Write,
    Read,
    /// The kernel sends the bytes straight from the segment, outside of the request's activity.
    ZeroCopyRead,
    /// The client copies the bytes from the segment.
    LocalRead,
}

/// The end of a call that has kept all promises.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Outcome {
    Succeeded(Kind),
    Rejected(Kind),
}

/// A call that accesses all cells of its handle, one at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Call {
    pub(super) kind: Kind,
    pub(super) handle: Handle,
    next_cell: u8,
    has_foreign_bytes: bool,
    began_after_end: bool,
}

impl Call {
    pub(super) fn begin(kind: Kind, handle: Handle, began_after_end: bool) -> Call {
        Call {
            kind,
            handle,
            next_cell: handle.first_cell,
            has_foreign_bytes: false,
            began_after_end,
        }
    }

    /// The cell to access next, or `None` after the last one.
    pub(super) fn next_cell(self) -> Option<u8> {
        (self.next_cell < self.handle.end_cell).then_some(self.next_cell)
    }

    /// Reads or writes the next cell.
    pub(super) fn access(mut self, memory: &Memory) -> Result<Call, Violation> {
        let owner = memory[usize::from(self.next_cell)];
        let is_own = owner == Some(self.handle.name);
        match self.kind {
            Kind::Write if owner.is_some() && !is_own => return Err(Violation::ForeignWrite),
            Kind::Write => {}
            _ => self.has_foreign_bytes |= !is_own,
        }
        self.next_cell += 1;
        Ok(self)
    }

    pub(super) fn succeed(self) -> Result<Outcome, Violation> {
        if self.has_foreign_bytes {
            Err(Violation::ForeignRead)
        } else if self.began_after_end {
            Err(Violation::SuccessAfterEnd)
        } else {
            Ok(Outcome::Succeeded(self.kind))
        }
    }

    /// Ends the call with NOT_FOUND, when the log is committed up to `commit`.
    pub(super) fn reject(self, log: &Log, commit: Index) -> Result<Outcome, Violation> {
        if log.is_live(self.handle, commit) {
            return Err(Violation::LiveAllocationRejected);
        }
        Ok(Outcome::Rejected(self.kind))
    }
}
