//! Arrays that grow along their first dimension, and the protocol for appending to them.
//!
//! The allocation has room for `maxshape` from the start. After those rows comes one more block,
//! whose first 8 bytes hold the current length as a little-endian integer. Unlike a label, this
//! word is ordinary memory, so a snapshot captures it at the same instant as the rows.
//!
//! An appender acquires a lock, reads the length, writes its rows beyond that length, and commits
//! the rows by increasing the length. Readers take no lock. They never look beyond the length, so
//! they see neither the rows of an append in progress nor the bytes that a failed append left
//! behind.
//!
//! An appender can be stopped at any point, lose the lock, and continue much later. All its
//! requests carry the lock's fencing token, but a server might not know yet that the lock has a new
//! holder. The guarantee is only that a block rejects the old token once a request with a newer
//! token has reached it. Two rules make that sufficient, whichever servers hold the rows and the
//! length:
//!
//! - We read the length by adding 0 to it. That request makes the length's block start rejecting
//!   older tokens. The previous lock holder has then either committed already, in which case we see
//!   its length, or can never commit.
//! - We write every row that we commit, even if it is all zeros. A late write by the previous
//!   holder then either comes first and is overwritten, or is rejected, or lands beyond the length.
//!
//! Neither rule needs the rows and the length to be in one allocation. So a
//! [dataset](super::dataset_of) grows in the same way: we treat its own allocation as an array
//! whose rows are empty, and write the rows of all its variables with that append's fencing token.

use std::ops::Range;
use std::time::Duration;

use mcomp_wire::meta::Fence;

use super::{AppendKey, Layout, UntypedSelection, allocation_of, name_of};
use crate::{Cluster, Error, Lock, Session, Status};

/// The longest wait of a single request for the lock. We then ask again.
const LOCK_WAIT: Duration = Duration::from_secs(600);

/// How many rows an array is to have after an append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Growth {
    /// This many more than it has.
    By(u64),
    /// This many in total.
    To(u64),
}

/// An append in progress, which holds the array's lock. Dropping it leaves the array as it was.
///
/// Most programs call [`Array::append`](super::Array::append), which takes all the steps.
#[derive(Debug)]
pub struct Append {
    lock: Lock,
    /// The array's handle, with the lock's fencing token.
    handle: Cluster,
    layout: Layout,
    length_offset: u64,
    rows: Range<u64>,
    commit: Commit,
}

/// How an append makes its rows visible.
#[derive(Debug)]
enum Commit {
    /// It only increases the length.
    Length,
    /// It records its key along with the length.
    WithKey(Box<AppendKey>),
    /// An earlier attempt with the same key has already done so.
    Repeated,
}

impl Append {
    /// Waits for the array's lock, and reserves rows at its end. The caller must write all of them
    /// before it commits. `layout` must describe the allocation of `handle`.
    ///
    /// If `handle` carries the fencing token of another lock, `session` must hold that lock.
    ///
    /// # Errors
    ///
    /// [`Error::Usage`] if the array has a fixed size, is a variable of a dataset, would exceed its
    /// `maxshape`, or would shrink. No error has an unknown outcome.
    pub fn begin(
        handle: &Cluster,
        layout: &Layout,
        session: &Session,
        growth: Growth,
    ) -> Result<Append, Error> {
        // `reserve` only locks and reads the length, so a failure never changes the array.
        Append::reserve(handle, layout, session, growth, None).map_err(Error::of_unsent_request)
    }

    /// Like [`Append::begin`], for rows with an idempotency key. The caller must not write them if
    /// the append [is repeated](Append::is_repeated).
    ///
    /// # Errors
    ///
    /// Also [`Error::KeyReused`], if the key belongs to another call.
    pub fn begin_once(
        handle: &Cluster,
        layout: &Layout,
        session: &Session,
        key: &AppendKey,
    ) -> Result<Append, Error> {
        Append::reserve(handle, layout, session, Growth::By(key.count()), Some(key))
            .map_err(Error::of_unsent_request)
    }

    fn reserve(
        handle: &Cluster,
        layout: &Layout,
        session: &Session,
        growth: Growth,
        key: Option<&AppendKey>,
    ) -> Result<Append, Error> {
        let name = name_of(handle);
        if layout.has_shared_length() {
            return Err(Error::Usage(format!(
                "{name:?} shares its length with the other variables of a dataset: grow all of \
                 them at once, with mcomp.xarray.append() in Python"
            )));
        }
        let Some(length_offset) = layout.length_offset() else {
            return Err(Error::Usage(format!(
                "{name:?} has a fixed size: create it with a maxshape"
            )));
        };
        let allocation = allocation_of(handle)?;
        // Unlike the array's name, its generation survives a rename and is never reused.
        let lock = wait_for_lock(session, &format!("mcomp.append/{}", allocation.generation))?;
        let fenced = handle.fenced(lock.fence());
        let length = match fenced.fetch_add(length_offset, 0) {
            Ok(length) => length,
            // If the request was resent, its error doesn't tell whether we have lost the lock.
            Err(error @ Error::Unknown(_)) => {
                let is_lost = lock.revoke(&[]).is_err_and(|error| is_lock_lost(&error));
                return Err(if is_lost { lost_turn(name) } else { error });
            }
            Err(error) => return Err(error),
        };
        let start = layout.length_from(length.to_le_bytes(), name)?;
        if handle.fence().is_some() {
            // Two locks are involved: the caller's own lock, under which the array was opened, and
            // the one that we just acquired. A request can carry only one fencing token, so we
            // check the caller's token once, with this read. After that, our token is enough,
            // because both locks belong to one session and expire together.
            handle.read_at(length_offset, &mut [0; 8])?;
        }
        let mut append = Append {
            lock,
            handle: fenced,
            layout: layout.clone(),
            length_offset,
            rows: start..start,
            commit: Commit::Length,
        };
        if let Some(key) = key {
            if let Some(rows) = key.earlier_rows()? {
                append.rows = rows;
                append.commit = Commit::Repeated;
                return Ok(append);
            }
            if key.count() > 0 {
                append.commit = Commit::WithKey(Box::new(key.clone()));
            }
        }
        let end = match growth {
            Growth::By(count) => start.saturating_add(count),
            Growth::To(length) => length,
        };
        if end < start {
            return Err(Error::Usage(format!(
                "{name:?} has {start} rows, and cannot shrink to {end}"
            )));
        }
        let limit = layout.maxshape()[0];
        if end > limit {
            return Err(Error::Usage(format!(
                "{end} rows would exceed the maxshape of {name:?}, which allows {limit}: make a \
                 copy with a larger maxshape. A copy has no idempotency keys, so first ask which \
                 keys are pending, and append only those"
            )));
        }
        append.rows.end = end;
        Ok(append)
    }

    /// Whether an earlier call with the same key has already added [the rows](Append::rows).
    pub fn is_repeated(&self) -> bool {
        matches!(self.commit, Commit::Repeated)
    }

    /// Returns the positions of the new rows.
    pub fn rows(&self) -> Range<u64> {
        self.rows.clone()
    }

    /// Returns the fencing token that each write to the new rows must carry.
    pub fn fence(&self) -> Fence {
        self.lock.fence()
    }

    /// Selects the new rows, with the fencing token.
    pub fn selection(&self) -> Result<UntypedSelection<'_>, Error> {
        let mut count = self.layout.maxshape().to_vec();
        count[0] = self.rows.end - self.rows.start;
        let mut start = vec![0; count.len()];
        start[0] = self.rows.start;
        UntypedSelection::patch(&self.handle, &self.layout, None, &start, &count)
    }

    /// Makes the new rows visible, releases the lock, and returns their positions.
    ///
    /// # Errors
    ///
    /// Unless the error's [outcome](Error::outcome) is unknown, no rows were added.
    pub fn commit(self) -> Result<Range<u64>, Error> {
        match &self.commit {
            Commit::Length => self.commit_length()?,
            Commit::WithKey(key) => self.commit_with(key)?,
            Commit::Repeated => {}
        }
        // The commit alone decides the outcome. If we reported that the lock was lost after the
        // commit, the caller would retry and append the same rows again.
        let _ = self.lock.unlock();
        Ok(self.rows)
    }

    /// Gives up after a failed write of the rows. Returns whether we had lost the lock, which
    /// explains the failure: this process was paused, and can simply try again.
    pub fn abort(self) -> bool {
        self.lock
            .revoke(&[])
            .is_err_and(|error| is_lock_lost(&error))
    }

    fn commit_length(&self) -> Result<(), Error> {
        let Range { start, end } = self.rows;
        let remedy = "check what these rows contain before you repeat the call";
        let exchanged = self.handle.compare_exchange(self.length_offset, start, end);
        let exchanged = exchanged.map_err(|error| self.explain(error, remedy))?;
        if !exchanged.swapped {
            return Err(Error::Usage(format!(
                "the length of {:?} changed from {start} to {} during an append: don't write to \
                 its raw bytes",
                name_of(&self.handle),
                exchanged.previous
            )));
        }
        Ok(())
    }

    fn commit_with(&self, key: &AppendKey) -> Result<(), Error> {
        let bytes = key.prepare_commit(self.rows.end);
        let bytes = bytes.map_err(Error::of_unsent_request)?;
        let written = self.handle.write_at(self.length_offset, &bytes);
        written.map_err(|error| self.explain(error, "repeat the call with the same key"))
    }

    /// Says what an unknown outcome of the commit means for the caller.
    fn explain(&self, error: Error, remedy: &str) -> Error {
        let Error::Unknown(mut error) = error else {
            return error;
        };
        let Range { start, end } = self.rows;
        error.message = format!(
            "the rows {start}:{end} may or may not have been added to {:?} ({}): {remedy}",
            name_of(&self.handle),
            error.message
        );
        Error::Unknown(error)
    }
}

/// Whether a request was rejected because our session, and with it the lock, has expired.
pub(super) fn is_lock_lost(error: &Error) -> bool {
    matches!(error.kind(), "fenced" | "no_session")
}

pub(super) fn lost_turn(name: &str) -> Error {
    Error::Metadata {
        status: Status::Fenced,
        message: format!("lost the turn to append to {name:?}: try again"),
    }
}

fn wait_for_lock(session: &Session, name: &str) -> Result<Lock, Error> {
    loop {
        match session.lock(name, LOCK_WAIT) {
            Err(error) if error.is_metadata(Status::Locked) => {}
            result => return result,
        }
    }
}

impl Layout {
    /// Stores the length of a new array that no other process can see yet. This does nothing if
    /// the array has no length of its own.
    pub fn set_initial_length(&self, handle: &Cluster, length: u64) -> Result<(), Error> {
        match self.length_offset() {
            Some(offset) => handle.write_at(offset, &length.to_le_bytes()),
            None => Ok(()),
        }
    }

    /// Decodes the word at [`Layout::length_offset`], which any client could have overwritten.
    ///
    /// # Errors
    ///
    /// [`Error::Usage`] if the length exceeds `maxshape`. The message calls the array `name`.
    pub fn length_from(&self, word: [u8; 8], name: &str) -> Result<u64, Error> {
        let length = u64::from_le_bytes(word);
        if length <= self.rows().0 {
            return Ok(length);
        }
        Err(Error::Usage(format!(
            "{name:?} is damaged, because its length {length} exceeds its maxshape {:?}: restore \
             it from a snapshot",
            self.maxshape()
        )))
    }
}
