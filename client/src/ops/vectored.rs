//! Reads and writes of many ranges or of strided ranges, packed into as few frames per server as
//! possible.
//!
//! We check the bounds of all ranges first. Then we send one [piece](super::list) of the list after
//! another, each to all its servers concurrently. While they work on it, we sort the next piece.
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
use mcomp_wire::{BLOCK_SIZE, Kind, Pattern, Source, StridedRange};

use crate::local_memory::{with_capacity, zeros};
use crate::ops::list::{Action, List, Piece};
use crate::ops::plan::{Frame, Part, Share, TransferPlan};
use crate::ops::resumable::Progress;
use crate::transport::request::{MAX_COPIED_REPLY, ReplySink};
use crate::transport::scattered::ScatteredCall;
use crate::transport::segment::UnsortedElements;
use crate::{Cluster, Error};

/// The number of blocks of a sorted list that we copy from a local server's memory at a time.
const LOCAL_BLOCKS: u64 = 128;

/// The fewest elements that we try to read without sorting them.
const MIN_UNSORTED: usize = 512;

/// The largest mean distance between elements that we read without sorting them. Beyond it,
/// checking the blocks in between would cost more than the sort.
const MAX_UNSORTED_GAP: u64 = 2 * BLOCK_SIZE;

/// The number of ranges that [`Cluster::gather_ranges`] plans at a time, which bounds its memory.
const PLANNED_RANGES: usize = 1 << 18;

impl Cluster {
    /// Reads `len` bytes from each of the `offsets`, and stores these ranges back to back in
    /// `into`.
    ///
    /// The part of a range that lies within one block is read atomically. `into` can lie in a
    /// [`Mapping`](crate::Mapping), even one of the memory that is being read.
    ///
    /// The call takes one round trip for each *piece* of up to 262,144 ranges and 64 MiB. A range
    /// that a piece names several times is fetched once. With replication, a round trip is also
    /// limited to 1 MiB and 1,024 blocks per server, and concurrent calls in this process share
    /// that budget of blocks.
    ///
    /// ```
    /// # use mcomp_client::{Array, ArraySpec, Cluster};
    /// # let cluster = Cluster::from_env()?;
    /// # let array = Array::<u8>::create(&cluster, "gather", &ArraySpec::new(&[256_000]))?;
    /// # let table = array.handle();
    /// let mut rows = [0; 3 * 256];
    /// table.gather(&[7 * 256, 0, 900 * 256], 256, &mut rows)?;
    /// # Ok::<(), mcomp_client::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`Error::Usage`] if the length of `into` is not `offsets.len() * len`.
    pub fn gather(&self, offsets: &[u64], len: usize, into: &mut [u8]) -> Result<(), Error> {
        self.read_list(List::of_ranges(Action::Read, offsets, len as u64), into)
    }

    /// Like [`Cluster::gather`], but each range has its own length in bytes, and a repeated range
    /// is fetched again.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Usage`] unless there is a length for each offset, and their sum is the
    /// length of `into`.
    pub fn gather_ranges(
        &self,
        offsets: &[u64],
        lengths: &[u64],
        into: &mut [u8],
    ) -> Result<(), Error> {
        let total: u128 = lengths.iter().copied().map(u128::from).sum();
        if offsets.len() != lengths.len() || total != into.len() as u128 {
            return Err(Error::Usage(format!(
                "{} lengths of {total} bytes in all don't fit {} offsets and a buffer of {} bytes",
                lengths.len(),
                offsets.len(),
                into.len()
            )));
        }
        self.read_with(into, |into, reconnect_epoch| {
            let mut at = 0;
            let pieces = offsets
                .chunks(PLANNED_RANGES)
                .zip(lengths.chunks(PLANNED_RANGES));
            for (offsets, lengths) in pieces {
                let mut plan = self.new_plan(Action::Read, &Pattern::CONTIGUOUS);
                for (&offset, &len) in offsets.iter().zip(lengths) {
                    plan.add(self, offset, len, at)?;
                    at += len;
                }
                if self.read_from_segments(&mut plan, into)? {
                    self.send_plan(&mut plan, into, &mut || ())?;
                }
                self.check_epoch(reconnect_epoch)?;
            }
            Ok(())
        })
    }

    /// Writes `len` bytes to each of the `offsets`. `data` holds the bytes of all ranges back to
    /// back.
    ///
    /// If ranges overlap, the last one wins. Atomicity, errors and the limits per round trip are
    /// the same as for [`Cluster::gather`].
    pub fn scatter(&self, offsets: &[u64], len: usize, data: &[u8]) -> Result<(), Error> {
        self.change_list(List::of_ranges(
            Action::Write(data.into()),
            offsets,
            len as u64,
        ))
    }

    /// Reads the bytes that `pattern` selects at each of the `starts`, and stores them back to back
    /// in `into`. The servers expand the pattern, so only the selected bytes cross the network.
    ///
    /// With one start, the call takes one round trip, even with replication. Otherwise it behaves
    /// like [`Cluster::gather`].
    ///
    /// ```
    /// # use mcomp_client::{Array, ArraySpec, Cluster};
    /// # let cluster = Cluster::from_env()?;
    /// # let array = Array::<u8>::create(&cluster, "column", &ArraySpec::new(&[80_000]))?;
    /// # let matrix = array.handle();
    /// // Column 7 of a matrix of 100 x 100 float64.
    /// let column = mcomp_client::Pattern::new(8, &[(100, 800)])?;
    /// let mut values = [0; 100 * 8];
    /// matrix.read_strided(&[7 * 8], &column, &mut values)?;
    /// # Ok::<(), mcomp_client::Error>(())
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
        self.read_list(List::new(Action::Read, starts, pattern), into)
    }

    /// Writes `data` to the bytes that `pattern` selects at each of the `starts`, and leaves the
    /// gaps untouched. This is the reverse of [`Cluster::read_strided`].
    ///
    /// ```
    /// # use mcomp_client::{Array, ArraySpec, Cluster};
    /// # let cluster = Cluster::from_env()?;
    /// # let array = Array::<u8>::create(&cluster, "diagonal", &ArraySpec::new(&[80_000]))?;
    /// # let matrix = array.handle();
    /// # use mcomp_client::{Pattern, Source};
    /// // Set the diagonal of a matrix of 100 x 100 float64 to 1, by sending that number once.
    /// let diagonal = Pattern::new(8, &[(100, 808)])?;
    /// let repeated = Pattern::new(8, &[(100, 0)])?;
    /// let one = 1f64.to_le_bytes();
    /// matrix.write_strided(&[0], &diagonal, Source::broadcast(&one, &repeated).unwrap())?;
    /// # Ok::<(), mcomp_client::Error>(())
    /// ```
    pub fn write_strided(
        &self,
        starts: &[u64],
        pattern: &Pattern,
        data: Source<'_>,
    ) -> Result<(), Error> {
        self.change_list(List::new(Action::Write(data), starts, pattern))
    }

    /// Like [`Cluster::write_at`], but only writes the given `ranges` of `data`, each at its offset
    /// from `addr`.
    pub(crate) fn write_ranges(
        &self,
        addr: u64,
        data: &[u8],
        ranges: &[Range<usize>],
    ) -> Result<(), Error> {
        self.check_mutable()?;
        let pinned = self.pin_epoch()?;
        let mut plan = pinned.new_plan(Action::Write(data.into()), &Pattern::CONTIGUOUS);
        for range in ranges {
            let at = range.start as u64;
            plan.add(&pinned, addr + at, range.len() as u64, at)?;
        }
        pinned.send_plan(&mut plan, &mut [], &mut || ())
    }

    /// Creates an empty plan whose requests are sized for this cluster.
    pub(super) fn new_plan<'a>(
        &self,
        action: Action<'a>,
        pattern: &'a Pattern,
    ) -> TransferPlan<'a> {
        let max_blocks = (self.replicas() > 1).then(|| self.scattered_calls().pipelined_blocks());
        TransferPlan::new(action, pattern, max_blocks)
    }

    /// Divides one piece of a list among the servers.
    pub(super) fn plan_piece<'a>(
        &self,
        list: &List<'a>,
        piece: Piece,
        progress: &mut Progress,
    ) -> Result<TransferPlan<'a>, Error> {
        let mut plan = self.new_plan(list.action, list.pattern);
        plan.add_piece(self, list, piece, progress)?;
        Ok(plan)
    }

    fn read_list(&self, list: List<'_>, into: &mut [u8]) -> Result<(), Error> {
        list.check(self, into.len() as u64)?;
        self.read_with(into, |into, reconnect_epoch| {
            if self.read_unsorted(list, into)? {
                return self.check_epoch(reconnect_epoch);
            }
            for_each_piece(list, |piece, meanwhile| {
                let mut plan = self.plan_piece(&list, piece, &mut Progress::default())?;
                if self.read_from_segments(&mut plan, into)? {
                    self.send_plan(&mut plan, into, meanwhile)?;
                }
                plan.piece.repeats.fill_in(into);
                self.check_epoch(reconnect_epoch)
            })
        })
    }

    /// Tries to read a long list of single elements directly from one server on this machine,
    /// without sorting it. Returns whether that has succeeded.
    fn read_unsorted(&self, list: List<'_>, into: &mut [u8]) -> Result<bool, Error> {
        let starts = list.starts;
        let has_elements = list.pattern.is_contiguous() && matches!(list.row_len, 1 | 2 | 4 | 8);
        if !has_elements || starts.len() < MIN_UNSORTED {
            return Ok(false);
        }
        let server = self.home_server(starts[0]);
        if !self.pool(server).is_local() {
            return Ok(false);
        }
        let mut origin = u64::MAX;
        let mut last = 0;
        for &start in starts {
            origin = origin.min(start);
            last = last.max(start);
        }
        let len = last - origin + list.row_len;
        let is_dense = len / starts.len() as u64 <= MAX_UNSORTED_GAP;
        if !is_dense || self.home_server(origin) != self.home_server(last) {
            return Ok(false);
        }
        let Some(hull) = self.locate(origin, len)?.single_piece(self.k()) else {
            return Ok(false);
        };
        let elements = UnsortedElements {
            hull,
            origin,
            starts,
        };
        self.read_segment(server, elements, into)
    }

    /// Fills `into` with `read`, which also gets the current reconnect epoch. If `into` lies in a
    /// mapping, it might be the memory that we read, so `read` fills a temporary copy.
    fn read_with(
        &self,
        into: &mut [u8],
        read: impl FnOnce(&mut [u8], u32) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let reconnect_epoch = self.reconnect_epoch()?;
        if into.is_empty() || mapped_address(into.as_ptr()).is_none() {
            let result = read(into, reconnect_epoch);
            if result.is_err() {
                self.discard_read(into);
            }
            return result;
        }
        if is_mapped_read_only(into.as_ptr()) {
            return Err(Error::read_only_buffer());
        }
        let mut copy = zeros(into.len() as u64)?;
        read(&mut copy, reconnect_epoch)?;
        into.copy_from_slice(&copy);
        Ok(())
    }

    /// Executes a write or an accumulation.
    pub(super) fn change_list(&self, list: List<'_>) -> Result<(), Error> {
        self.change_list_from(list, &mut Progress::default())
    }

    /// Like [`Cluster::change_list`], for an accumulation that earlier attempts might have begun.
    pub(crate) fn change_list_from(
        &self,
        list: List<'_>,
        progress: &mut Progress,
    ) -> Result<(), Error> {
        self.check_mutable()?;
        let pinned = self.pin_epoch()?;
        // Our own requests could overwrite arguments that lie in a mapping before we have used
        // them.
        let mut data;
        let mut starts;
        let mut list = list;
        if let Action::Write(source) | Action::Accumulate(_, source) = &mut list.action
            && mapped_address(source.buffer().as_ptr()).is_some()
        {
            data = with_capacity(source.buffer().len() as u64)?;
            data.extend_from_slice(source.buffer());
            *source = source.with_buffer(&data);
        }
        if list.piece_count() > 1 && mapped_address(list.starts.as_ptr().cast()).is_some() {
            starts = with_capacity(list.starts.len() as u64)?;
            starts.extend_from_slice(list.starts);
            list.starts = &starts;
        }
        list.check(&pinned, list.action.source().map_or(0, Source::len))?;
        let mut changed_server = None;
        let result = for_each_piece(list, |piece, meanwhile| {
            let mut plan = pinned.plan_piece(&list, piece, progress)?;
            pinned.send_plan(&mut plan, &mut [], meanwhile)?;
            if let Some(last) = plan.parts.len().checked_sub(1) {
                changed_server = Some(last as u32);
            }
            Ok(())
        });
        result.map_err(|error| match changed_server {
            Some(server) => pinned.pool(server).label().partly_done(error),
            None => error,
        })
    }

    /// Reads parts directly from the shared memory of servers on this machine where that pays,
    /// and removes them from the plan. Returns whether any parts remain.
    pub(super) fn read_from_segments(
        &self,
        plan: &mut TransferPlan<'_>,
        into: &mut [u8],
    ) -> Result<bool, Error> {
        for server in 0..plan.parts.len() as u32 {
            if plan.involves(server) && self.admits_direct_read(server, plan.footprint(server)) {
                self.read_from_segment(server, plan, into)?;
            }
        }
        Ok(plan.has_parts())
    }

    /// Decides whether we read `ranges` directly instead of sending one request to `server`.
    pub(super) fn admits_direct_read<'p>(
        &self,
        server: u32,
        ranges: impl Iterator<Item = StridedRange<'p>> + Clone,
    ) -> bool {
        !self.has_fence() && self.pool(server).admit_local(ranges)
    }

    /// Reads a plan's parts for one server directly. Those for which that fails stay in the plan.
    pub(super) fn read_from_segment(
        &self,
        server: u32,
        plan: &mut TransferPlan<'_>,
        into: &mut [u8],
    ) -> Result<(), Error> {
        let index = server as usize;
        let parts = std::mem::take(&mut plan.parts[index]);
        if plan.piece.is_listed {
            plan.parts[index] = self.read_listed_from_segment(server, plan, &parts, into)?;
            return Ok(());
        }
        for part in parts {
            let target = &mut into[part.bytes()];
            if !self.read_segment(server, plan.range_of(&part), target)? {
                plan.parts[index].push(part);
            }
        }
        Ok(())
    }

    /// Reads one server's parts of a sorted list directly, and returns those for which that failed.
    fn read_listed_from_segment<'p>(
        &self,
        server: u32,
        plan: &'p TransferPlan<'p>,
        mut parts: &'p [Part],
        into: &mut [u8],
    ) -> Result<Vec<Part>, Error> {
        let mut failed = Vec::new();
        let mut packed = Vec::new();
        while !parts.is_empty() {
            let frame = plan.next_frame(&mut parts, Some(LOCAL_BLOCKS));
            packed.resize(frame.total(), 0);
            if self.read_segment(server, &frame.listed_blocks()[..], &mut packed)? {
                frame.store(&packed, into);
            } else {
                failed.extend_from_slice(frame.parts);
            }
        }
        Ok(failed)
    }

    /// Executes a plan. A read stores its bytes in `into`. We might call `meanwhile` when there is
    /// nothing left to do but to wait for the servers.
    pub(super) fn send_plan(
        &self,
        plan: &mut TransferPlan<'_>,
        into: &mut [u8],
        meanwhile: &mut dyn FnMut(),
    ) -> Result<(), Error> {
        self.send_planned(plan, |shares| {
            // We build each request body lazily, just before it is sent. That way, we only hold
            // copies of the data that is in flight.
            let requests = shares.iter().zip(0..).map(|((server, frames), share)| {
                let tags = (0..).map(move |index| FrameSink::tag(share, index));
                let requests = frames
                    .iter()
                    .zip(tags)
                    .map(|(frame, tag)| frame.request(tag));
                (*server, requests)
            });
            let mut sink = FrameSink {
                shares,
                into,
                meanwhile,
            };
            self.call_many(requests, &mut sink)
        })
    }

    /// Passes all frames of a plan to `send`, normally at once. With replication, long lists and
    /// overlapping writes go in rounds of one frame per server instead (see the module docs). The
    /// next round only starts after `send` has succeeded.
    fn send_planned(
        &self,
        plan: &mut TransferPlan<'_>,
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
        self.in_rounds(plan, &call, send)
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

/// Calls `transfer` with each piece of a list, and with a function that prepares the next piece
/// ahead of time.
fn for_each_piece(
    list: List<'_>,
    mut transfer: impl FnMut(Piece, &mut dyn FnMut()) -> Result<(), Error>,
) -> Result<(), Error> {
    let count = list.piece_count();
    let mut prepared = None;
    for index in 0..count {
        let piece = prepared.take().unwrap_or_else(|| list.piece(index));
        transfer(piece, &mut || {
            if index + 1 < count {
                prepared.get_or_insert_with(|| list.piece(index + 1));
            }
        })?;
    }
    Ok(())
}

/// Stores the replies to a plan's frames in the caller's buffer. Only those of a read have a body.
struct FrameSink<'r, 'p> {
    shares: &'r [Share<'p>],
    into: &'r mut [u8],
    meanwhile: &'r mut dyn FnMut(),
}

impl<'p> FrameSink<'_, 'p> {
    /// Returns the request tag that identifies frame number `index` of `shares[share]`.
    fn tag(share: u32, index: u32) -> u64 {
        (u64::from(share) << 32) | u64::from(index)
    }

    fn frame(&self, tag: u64) -> Frame<'p> {
        self.shares[(tag >> 32) as usize].1[tag as u32 as usize]
    }
}

impl ReplySink for FrameSink<'_, '_> {
    fn buffer_for(&mut self, tag: u64, len: usize) -> Option<&mut [u8]> {
        if len <= MAX_COPIED_REPLY {
            return None;
        }
        let bytes = self.frame(tag).contiguous_bytes()?;
        self.into.get_mut(bytes)
    }

    fn deliver(&mut self, _: usize, tag: u64, body: &[u8]) -> Result<(), Error> {
        if !body.is_empty() {
            self.frame(tag).store(body, self.into);
        }
        Ok(())
    }

    fn note_all_sent(&mut self) {
        (self.meanwhile)();
    }
}
