//! Reads and writes of many ranges or of strided ranges, packed into as few frames per server as
//! possible.
//!
//! We check the bounds of all ranges first, and then send the frames to all servers concurrently.
//!
//! If two writes overlap, the later one must win. A single server guarantees this by executing its
//! frames in order. With replication that isn't enough, because an earlier frame might be retried
//! on another replica after a later frame has been executed. So we send overlapping frames in
//! *rounds*, and wait for each round before we start the next.
//!
//! With replication, we also use rounds for long lists of ranges, to limit the load on the replicas
//! (see [`crate::transport::scattered`]). The ranges are then sorted by block, so that each round
//! touches few blocks. Accesses to the same block keep their order.

use std::ops::Range;

use mcomp_pager::{is_mapped_read_only, mapped_address};
use mcomp_wire::{Kind, Pattern, Source};

use crate::cluster::zeros;
use crate::ops::plan::{Action, Frame, Part, Share, TransferPlan};
use crate::transport::request::{MAX_COPIED_REPLY, ReplySink};
use crate::transport::scattered::ScatteredCall;
use crate::{Cluster, Error};

impl Cluster {
    /// Reads `len` bytes from each of the `offsets`, and stores these ranges back to back in
    /// `into`.
    ///
    /// The part of a range that lies within one block is read atomically. `into` can lie in a
    /// [`Mapping`](crate::Mapping), even one of the memory that is being read.
    ///
    /// The call takes one round trip. With replication, a round trip is limited to 4,096 ranges, 1
    /// MiB and 1,024 blocks per server, and concurrent calls in this process share that budget of
    /// blocks.
    ///
    /// ```no_run
    /// # fn f(table: &mcomp_client::Cluster) -> Result<(), mcomp_client::Error> {
    /// let mut rows = [0; 3 * 256];
    /// table.gather(&[7 * 256, 0, 900 * 256], 256, &mut rows)?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`Error::Usage`] if the length of `into` is not `offsets.len() * len`.
    pub fn gather(&self, offsets: &[u64], len: usize, into: &mut [u8]) -> Result<(), Error> {
        self.read_equal_ranges(offsets, &Pattern::CONTIGUOUS, len as u64, into)
    }

    /// Writes `len` bytes to each of the `offsets`. `data` holds the bytes of all ranges back to
    /// back.
    ///
    /// If ranges overlap, the last one wins. Atomicity, errors and the limits per round trip are
    /// the same as for [`Cluster::gather`].
    pub fn scatter(&self, offsets: &[u64], len: usize, data: &[u8]) -> Result<(), Error> {
        self.write_equal_ranges(offsets, &Pattern::CONTIGUOUS, len as u64, data.into())
    }

    /// Reads the bytes that `pattern` selects at each of the `starts`, and stores them back to back
    /// in `into`. The servers expand the pattern, so only the selected bytes cross the network.
    ///
    /// With one start, the call takes one round trip, even with replication. Otherwise it behaves
    /// like [`Cluster::gather`].
    ///
    /// ```no_run
    /// # fn f(matrix: &mcomp_client::Cluster) -> Result<(), mcomp_client::Error> {
    /// // Column 7 of a matrix of 100 x 100 float64.
    /// let column = mcomp_client::Pattern::new(8, &[(100, 800)])?;
    /// let mut values = [0; 100 * 8];
    /// matrix.read_strided(&[7 * 8], &column, &mut values)?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`Error::Usage`] if the pattern's runs overlap or aren't ascending, or if `into`
    /// doesn't have exactly the length of the selected bytes.
    pub fn read_strided(
        &self,
        starts: &[u64],
        pattern: &Pattern,
        into: &mut [u8],
    ) -> Result<(), Error> {
        self.read_equal_ranges(starts, pattern, pattern.selected_len(), into)
    }

    /// Writes `data` to the bytes that `pattern` selects at each of the `starts`, and leaves the
    /// gaps untouched. This is the reverse of [`Cluster::read_strided`].
    ///
    /// ```no_run
    /// # use mcomp_client::{Pattern, Source};
    /// # fn f(matrix: &mcomp_client::Cluster) -> Result<(), mcomp_client::Error> {
    /// // Set the diagonal of a matrix of 100 x 100 float64 to 1, by sending that number once.
    /// let diagonal = Pattern::new(8, &[(100, 808)])?;
    /// let repeated = Pattern::new(8, &[(100, 0)])?;
    /// let one = 1f64.to_le_bytes();
    /// matrix.write_strided(&[0], &diagonal, Source::broadcast(&one, &repeated).unwrap())?;
    /// # Ok(()) }
    /// ```
    pub fn write_strided(
        &self,
        starts: &[u64],
        pattern: &Pattern,
        data: Source<'_>,
    ) -> Result<(), Error> {
        self.write_equal_ranges(starts, pattern, pattern.selected_len(), data)
    }

    /// Like [`Cluster::write_at`], but only writes the given `ranges` of `data`, each at its offset
    /// from `addr`.
    pub(crate) fn write_ranges(
        &self,
        addr: u64,
        data: &[u8],
        ranges: &[Range<usize>],
    ) -> Result<(), Error> {
        self.reconnect_epoch()?;
        let mut plan = self.new_plan(Action::Write(data.into()), &Pattern::CONTIGUOUS);
        for range in ranges {
            let at = range.start as u64;
            plan.add(self, addr + at, range.len() as u64, at)?;
        }
        self.write_planned(plan)
    }

    /// Creates an empty plan whose requests are sized for this cluster.
    pub(crate) fn new_plan<'a>(
        &self,
        action: Action<'a>,
        pattern: &'a Pattern,
    ) -> TransferPlan<'a> {
        let max_blocks = (self.replicas() > 1).then(|| self.scattered_calls().pipelined_blocks());
        TransferPlan::new(action, pattern, max_blocks)
    }

    fn read_equal_ranges(
        &self,
        starts: &[u64],
        pattern: &Pattern,
        len: u64,
        into: &mut [u8],
    ) -> Result<(), Error> {
        let mut plan = self.new_plan(Action::Read, pattern);
        plan.add_equal_ranges(self, starts, len, into.len() as u64)?;
        if into.is_empty() || mapped_address(into.as_ptr()).is_none() {
            return self.read_planned(plan, into);
        }
        if is_mapped_read_only(into.as_ptr()) {
            return Err(Error::read_only_buffer());
        }
        let mut copy = zeros(into.len() as u64)?;
        self.read_planned(plan, &mut copy)?;
        into.copy_from_slice(&copy);
        Ok(())
    }

    fn write_equal_ranges(
        &self,
        starts: &[u64],
        pattern: &Pattern,
        len: u64,
        data: Source<'_>,
    ) -> Result<(), Error> {
        let mut copy = Vec::new();
        let source = unmapped(data, &mut copy);
        let mut plan = self.new_plan(Action::Write(source), pattern);
        plan.add_equal_ranges(self, starts, len, data.len())?;
        self.write_planned(plan)
    }

    fn read_planned(&self, mut plan: TransferPlan<'_>, into: &mut [u8]) -> Result<(), Error> {
        let reconnect_epoch = self.reconnect_epoch()?;
        let read = self
            .read_from_segments(&mut plan, into)
            .and_then(|()| self.send_planned(plan, |shares| self.read_frames(shares, into)))
            .and_then(|()| self.check_epoch(reconnect_epoch));
        if read.is_err() {
            self.discard_read(into);
        }
        read
    }

    /// Reads as many parts as possible directly from the shared memory of servers on this machine,
    /// and removes them from the plan.
    fn read_from_segments(
        &self,
        plan: &mut TransferPlan<'_>,
        into: &mut [u8],
    ) -> Result<(), Error> {
        for index in 0..plan.parts.len() {
            let server = index as u32;
            if plan.parts[index].is_empty() || !self.pool(server).is_local() {
                continue;
            }
            for part in std::mem::take(&mut plan.parts[index]) {
                let target = &mut into[part.bytes()];
                if !self.read_segment(server, plan.range_of(&part), target)? {
                    plan.parts[index].push(part);
                }
            }
        }
        Ok(())
    }

    fn read_frames(&self, shares: &[Share<'_>], into: &mut [u8]) -> Result<(), Error> {
        let requests = shares.iter().zip(0..).map(|((server, frames), share)| {
            let tags = (0..).map(move |index| FrameReader::tag(share, index));
            let requests = frames
                .iter()
                .zip(tags)
                .map(|(frame, tag)| frame.request(tag));
            (*server, requests)
        });
        self.call_many(requests, &mut FrameReader { shares, into })
    }

    fn write_planned(&self, plan: TransferPlan<'_>) -> Result<(), Error> {
        self.check_mutable()?;
        if self.replicas() == 1 {
            return self.send_changes(&plan.shares());
        }
        let pinned = self.pin_epoch()?;
        pinned.send_planned(plan, |shares| pinned.send_changes(shares))
    }

    /// Sends the frames of a write or an accumulation.
    pub(crate) fn send_changes(&self, shares: &[Share<'_>]) -> Result<(), Error> {
        // We build each request body lazily, just before it is sent. That way, we only hold copies
        // of the data that is in flight.
        let requests = shares
            .iter()
            .map(|(server, frames)| (*server, frames.iter().map(|frame| frame.request(0))));
        self.call_many(requests, &mut |_, _, _: &[u8]| Ok(()))
    }

    /// Passes all frames of a plan to `send`, normally at once. With replication, long lists and
    /// overlapping writes go in rounds of one frame per server instead (see the module docs). The
    /// next round only starts after `send` has succeeded.
    pub(crate) fn send_planned(
        &self,
        mut plan: TransferPlan<'_>,
        mut send: impl FnMut(&[Share<'_>]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        if self.replicas() == 1 {
            return send(&plan.shares());
        }
        let call = self.scattered_calls().begin();
        if !plan.is_long_list() {
            let shares = plan.shares();
            let has_many_frames = shares.iter().any(|(_, frames)| frames.len() > 1);
            let modifies = plan.action.kind() != Kind::ReadV;
            if !(modifies && has_many_frames && plan.has_overlap()) {
                return send(&shares);
            }
        }
        plan.sort_by_block();
        self.in_rounds(&plan, &call, send)
    }

    fn in_rounds(
        &self,
        plan: &TransferPlan<'_>,
        call: &ScatteredCall<'_>,
        mut send: impl FnMut(&[Share<'_>]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut rest: Vec<&[Part]> = plan.parts.iter().map(Vec::as_slice).collect();
        let mut is_partly_done = false;
        loop {
            let max_blocks = Some(call.max_blocks() as u64);
            let unfinished = (0..).zip(&mut rest).filter(|(_, parts)| !parts.is_empty());
            let round: Vec<Share<'_>> = unfinished
                .map(|(server, parts)| (server, vec![plan.next_frame(parts, max_blocks)]))
                .collect();
            let Some((first, _)) = round.first() else {
                return Ok(());
            };
            match send(&round) {
                Ok(()) => is_partly_done = plan.action.kind() != Kind::ReadV,
                Err(error) if is_partly_done => {
                    return Err(self.pool(*first).label().partly_done(error));
                }
                Err(error) => return Err(error),
            }
        }
    }
}

/// Returns `source`, or a copy (stored in `copy`) if its buffer lies in a
/// [`Mapping`](crate::Mapping). Our own requests could overwrite a mapped buffer before we have
/// finished sending it.
pub(crate) fn unmapped<'a>(source: Source<'a>, copy: &'a mut Vec<u8>) -> Source<'a> {
    if mapped_address(source.buffer().as_ptr()).is_none() {
        return source;
    }
    copy.extend_from_slice(source.buffer());
    source.with_buffer(copy)
}

/// Stores the replies to a read's frames in the caller's buffer.
struct FrameReader<'r, 'p> {
    shares: &'r [Share<'p>],
    into: &'r mut [u8],
}

impl<'p> FrameReader<'_, 'p> {
    /// Returns the request tag that identifies frame number `index` of `shares[share]`.
    fn tag(share: u32, index: u32) -> u64 {
        (u64::from(share) << 32) | u64::from(index)
    }

    fn frame(&self, tag: u64) -> Frame<'p> {
        self.shares[(tag >> 32) as usize].1[tag as u32 as usize]
    }
}

impl ReplySink for FrameReader<'_, '_> {
    fn buffer_for(&mut self, tag: u64, len: usize) -> Option<&mut [u8]> {
        match self.frame(tag).parts {
            [part] if len > MAX_COPIED_REPLY => Some(&mut self.into[part.bytes()]),
            _ => None,
        }
    }

    fn deliver(&mut self, _: usize, tag: u64, mut body: &[u8]) -> Result<(), Error> {
        for part in self.frame(tag).parts {
            let (bytes, rest) = body.split_at(part.bytes().len());
            self.into[part.bytes()].copy_from_slice(bytes);
            body = rest;
        }
        Ok(())
    }
}
