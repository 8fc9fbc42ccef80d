//! Copies from one range of the cluster's memory to another, within or between allocations.
//!
//! We first split a copy into *stretches* that are contiguous on both sides, and then into *steps*
//! that have a single source server and a single target server. As in memmove(3), we work backwards
//! if the target starts inside the source.

use mcomp_wire::Request;

use crate::local_memory::zeros;
use crate::transport::request::OutgoingRequest;
use crate::{Cluster, Error};

/// The maximum number of bytes that this process buffers at a time while it copies between two
/// servers.
const MAX_BUFFERED: u64 = 4 << 20;

impl Cluster {
    /// Copies `len` bytes from the address `from` to the address `to`. The ranges can overlap, as
    /// with memmove(3).
    ///
    /// If both ranges lie on the same server, that server copies the bytes itself. A copy between
    /// two servers passes through this process, at most 4 MiB at a time. So does a copy between
    /// overlapping ranges of replicated memory that start less than 1 MiB apart.
    ///
    /// The copy is not atomic, so it might or might not include concurrent writes to the source.
    pub fn copy(&self, from: u64, to: u64, len: u64) -> Result<(), Error> {
        self.copy_into(from, self, to, len)
    }

    /// Like [`Cluster::copy`], but `from` is an address in `self` and `to` is an address in
    /// `target`. Each of them can be a handle for an allocation, or the whole cluster. The servers
    /// check that both allocations still exist, and check the fencing token of `target`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Usage`] in these cases:
    /// - `self` and `target` don't originate from the same call to [`Cluster::from_env`].
    /// - One side is an allocation that is split into several ranges, the other side is the whole
    ///   cluster, and the two ranges overlap.
    pub fn copy_into(&self, from: u64, target: &Cluster, to: u64, len: u64) -> Result<(), Error> {
        self.check_same_client(target)?;
        target.check_mutable()?;
        let source = self.pin_epoch()?;
        let target = target.pin_epoch()?;
        let mut is_partly_done = false;
        for Stretch { at, addresses } in source.stretches(from, &target, to, len)? {
            // Copying a range onto itself needs no requests. But if a handle is involved, its
            // allocation might have been freed and the memory reused, and then the copy must fail.
            if addresses.from == addresses.to
                && (source.handle().is_some() || target.handle().is_some())
            {
                let server = source.home_server(from + at);
                source.check_allocation(server, addresses.from)?;
                target.check_allocation(server, addresses.to)?;
            }
            for step in copy_steps(self.k(), self.max_change_len(), addresses) {
                let at = at + (step.from - addresses.from);
                match source.copy_step(from + at, &target, to + at, step) {
                    Ok(()) => is_partly_done = true,
                    Err(error) if is_partly_done => {
                        return Err(target.partly_done_at(to + at, error));
                    }
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(())
    }

    /// Validates a copy, and splits it into stretches whose source and target are both contiguous
    /// in the cluster's address space. The stretches are ordered so that none overwrites the source
    /// of a later one.
    fn stretches(
        &self,
        from: u64,
        target: &Cluster,
        to: u64,
        len: u64,
    ) -> Result<Vec<Stretch>, Error> {
        let read = self.check_range(from, len)?;
        let written = target.check_range(to, len)?;
        // We choose the direction of the copy by comparing ranks (see `Layout::rank_of`). The ranks
        // of a non-contiguous allocation can't be compared with plain cluster addresses, so we
        // reject such a copy if it overlaps.
        let is_mixed = self.layout().is_split() != target.layout().is_split();
        let has_plain_addresses = self.handle().is_none() || target.handle().is_none();
        if is_mixed
            && has_plain_addresses
            && read
                .ranges()
                .any(|range| written.overlaps(range.addr(), range.len()))
        {
            let message = "the addresses overlap the bytes of a split allocation: use its handle \
                           for both sides";
            return Err(Error::Usage(message.to_owned()));
        }
        let mut stretches = Vec::new();
        let mut at = 0;
        for source in read.ranges().filter(|range| !range.is_empty()) {
            let mut addr = source.addr();
            for range in target.locate(to + at, source.len())?.ranges() {
                stretches.push(Stretch {
                    at,
                    addresses: CopyStep {
                        from: addr,
                        to: range.addr(),
                        len: range.len(),
                    },
                });
                addr += range.len();
                at += range.len();
            }
        }
        let from = self.layout().rank_of(from);
        let to = target.layout().rank_of(to);
        if to > from && to - from < len {
            stretches.reverse();
        }
        Ok(stretches)
    }

    /// Executes one step of a copy, on the server if possible, and otherwise through a local
    /// buffer. `step` holds cluster-wide addresses; `from_offset` and `to_offset` are the same
    /// positions relative to `self` and `target`.
    fn copy_step(
        &self,
        from_offset: u64,
        target: &Cluster,
        to_offset: u64,
        step: CopyStep,
    ) -> Result<(), Error> {
        let CopyStep { from, to, len } = step;
        let server = self.home_server(from_offset);
        // An overlapping copy is not idempotent. If we failed over to a second replica, it would
        // read source bytes that the first replica had already overwritten.
        let is_unsafe_to_repeat = self.replicas() > 1 && from.abs_diff(to) < len;
        if server == target.home_server(to_offset) && !is_unsafe_to_repeat {
            let copy = Request::Copy {
                from,
                to,
                len,
                source: self.generation(),
            };
            return target.call(server, OutgoingRequest::new(0, copy), |_| Ok(()));
        }
        let mut buffer = zeros(len)?;
        self.read_at(from_offset, &mut buffer)?;
        target.write_at(to_offset, &buffer)
    }
}

/// A part of a copy whose source and target are both contiguous.
#[derive(Clone, Copy, Debug)]
struct Stretch {
    /// The number of bytes from the start of the whole copy to the start of this stretch.
    at: u64,
    addresses: CopyStep,
}

/// A copy of `len` contiguous bytes between two cluster-wide addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct CopyStep {
    from: u64,
    to: u64,
    len: u64,
}

/// Splits a contiguous copy into steps that each have a single source server and a single target
/// server. The steps are ordered so that none overwrites the source of a later one.
///
/// `k` is the number of bytes per server. A step within one server is at most `max_len` bytes long,
/// and a step between servers at most [`MAX_BUFFERED`].
fn copy_steps(
    k: u64,
    max_len: u64,
    CopyStep { from, to, len }: CopyStep,
) -> impl Iterator<Item = CopyStep> {
    // If the target starts inside the source, we must copy from the end backwards, as memmove does.
    let backward = to > from && to - from < len;
    let mut left = if from == to { 0 } else { len };
    std::iter::from_fn(move || {
        if left == 0 {
            return None;
        }
        let done = len - left;
        let to_server_end = |addr: u64| {
            if backward {
                (addr + left - 1) % k + 1
            } else {
                k - (addr + done) % k
            }
        };

        let available = left.min(to_server_end(from)).min(to_server_end(to));
        let offset_of = |step: u64| if backward { left - step } else { done };
        let offset = offset_of(available);
        let is_on_one_server = (from + offset) / k == (to + offset) / k;
        let max_step = if is_on_one_server {
            max_len
        } else {
            MAX_BUFFERED
        };
        let step = available.min(max_step);
        let offset = offset_of(step);
        left -= step;
        Some(CopyStep {
            from: from + offset,
            to: to + offset,
            len: step,
        })
    })
}

#[cfg(test)]
mod tests {
    use mcomp_wire::limits;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn steps_move_like_memmove(
            k in 1u64..40,
            from in 0u64..200,
            to in 0u64..200,
            len in 0u64..200,
        ) {
            let mut memory: Vec<u16> = (0..400).collect();
            let mut expected = memory.clone();
            expected.copy_within(from as usize..(from + len) as usize, to as usize);
            let whole = CopyStep { from, to, len };
            for CopyStep { from, to, len } in copy_steps(k, limits::MAX_SPAN, whole) {
                prop_assert!(len > 0);
                prop_assert_eq!(from / k, (from + len - 1) / k);
                prop_assert_eq!(to / k, (to + len - 1) / k);
                memory.copy_within(from as usize..(from + len) as usize, to as usize);
            }
            prop_assert_eq!(memory, expected);
        }
    }
}
