//! Describes which memory a data request reads and writes, so that the server can treat all kinds
//! of request alike.

use crate::{BLOCK_SIZE, BatchItems, Ranges, Request, StridedRange};

/// The memory that a request reads and writes. A read-modify-write, such as an atomic operation or
/// an ACCUMULATE, is listed only as a write.
#[derive(Clone, Copy, Debug)]
pub struct Access<'a> {
    /// The ranges that the request only reads.
    pub reads: AccessRanges<'a>,
    /// The ranges that the request can modify.
    pub writes: AccessRanges<'a>,
}

/// The address ranges that a request accesses, in request order.
#[derive(Clone, Copy, Debug)]
pub enum AccessRanges<'a> {
    /// No ranges at all.
    None,
    /// A single range, given by its start address and length.
    One(u64, u64),
    /// The list of ranges in a vectored request.
    Vector(Ranges<'a>),
    /// The list of ranges in a resumable ACCUMULATE, followed by the address of its record.
    Resumable(Ranges<'a>, u64),
    /// The combined ranges of all items in a batch. The function selects either the read or the
    /// write ranges of one item.
    Batch(BatchItems<'a>, fn(&Request<'a>) -> AccessRanges<'a>),
}

impl<'a> Request<'a> {
    /// Returns the memory that the request reads and writes. The server relies on this alone to
    /// check fencing tokens, count bytes and find the blocks that a request touches.
    #[inline]
    pub fn access(&self) -> Access<'a> {
        use AccessRanges::{Batch, None, One, Resumable, Vector};
        let (reads, writes) = match *self {
            Request::Read { addr, len }
            | Request::ReadReplica { addr, len, .. }
            | Request::Checksum { addr, len } => (One(addr, len), None),
            Request::Compare { addr, data } => (One(addr, data.len() as u64), None),
            Request::ReadV(ranges) => (Vector(ranges), None),
            Request::Write { addr, data } => (None, One(addr, data.len() as u64)),
            Request::Fill { addr, len, .. } | Request::WriteStaged { addr, len, .. } => {
                (None, One(addr, len))
            }
            Request::Copy { from, to, len, .. } => (One(from, len), One(to, len)),
            Request::Atomic { addr, .. } => (None, One(addr, 8)),
            Request::Cas16 { addr, .. } => (None, One(addr, 16)),
            Request::WriteV(ranges, _) | Request::Accumulate(_, ranges, _) => {
                (None, Vector(ranges))
            }
            Request::Resumable(resumable) => (
                None,
                Resumable(resumable.ranges(), resumable.resume().record),
            ),
            Request::Batch(batch) => (
                Batch(batch, |item| item.access().reads),
                Batch(batch, |item| item.access().writes),
            ),
        };
        Access { reads, writes }
    }
}

impl<'a> AccessRanges<'a> {
    /// Iterates over the ranges as `(address, length)` pairs. For a strided request or a sorted
    /// list, they include small gaps between the selected bytes, but never a block that the request
    /// doesn't touch. A sorted list only yields a whole block if it selects all of it.
    pub fn iter(self) -> impl Iterator<Item = (u64, u64)> + use<'a> {
        self.iter_with(spans_of)
    }

    /// Like [`AccessRanges::iter`], but yields each range of a sorted list, and none of its gaps.
    pub fn iter_listed(self) -> impl Iterator<Item = (u64, u64)> + use<'a> {
        self.iter_with(|ranges| dense_spans(ranges.decode().iter()))
    }

    fn iter_with(self, spans_of: SpansOf) -> impl Iterator<Item = (u64, u64)> + use<'a> {
        let items = match self {
            AccessRanges::Batch(batch, of_item) => Some(
                batch
                    .requests()
                    .flat_map(move |item| of_item(&item).direct(spans_of)),
            ),
            _ => None,
        };
        self.direct(spans_of).chain(items.into_iter().flatten())
    }

    /// Iterates over the ranges of a request that isn't a batch, and yields nothing for a batch.
    /// Batches can't be nested, so `iter` can call this on each item instead of recursing.
    fn direct(self, spans_of: SpansOf) -> impl Iterator<Item = (u64, u64)> + use<'a> {
        let mut one = None;
        let mut list = Vec::new();
        match self {
            AccessRanges::One(addr, len) => one = Some((addr, len)),
            AccessRanges::Vector(ranges) => list = spans_of(ranges),
            AccessRanges::Resumable(ranges, record) => {
                list = spans_of(ranges);
                list.push((record, 8));
            }
            AccessRanges::None | AccessRanges::Batch(..) => {}
        }
        one.into_iter().chain(list)
    }

    /// Returns the number of bytes that the request accesses, without the gaps of strided ranges
    /// and the record of a resumable ACCUMULATE.
    #[inline]
    pub fn total(self) -> u64 {
        match self {
            AccessRanges::None => 0,
            AccessRanges::One(_, len) => len,
            AccessRanges::Vector(ranges) | AccessRanges::Resumable(ranges, _) => {
                ranges.total() as u64
            }
            AccessRanges::Batch(batch, of_item) => {
                batch.requests().map(|item| of_item(&item).total()).sum()
            }
        }
    }
}

/// A way to turn the list of a vectored request into addresses and lengths.
type SpansOf = fn(Ranges<'_>) -> Vec<(u64, u64)>;

fn dense_spans<'p>(ranges: impl Iterator<Item = StridedRange<'p>>) -> Vec<(u64, u64)> {
    let pieces = ranges.flat_map(StridedRange::dense_pieces);
    pieces.map(|piece| (piece.addr, piece.span())).collect()
}

/// Never inlined, so that the large decoded list stays off the stack frames of small requests.
#[inline(never)]
fn spans_of(ranges: Ranges<'_>) -> Vec<(u64, u64)> {
    let ranges = ranges.decode();
    let mut spans = dense_spans(ranges.unlisted());
    for listed in ranges.listed() {
        let mut hull = listed.hull();
        // A write of a whole block doesn't need its old contents, so gaps must stay visible.
        if hull.len() == BLOCK_SIZE as usize && listed.selected_len() < hull.len() {
            spans.push((listed.addr, 1));
            hull.start = 1;
        }
        spans.push((listed.addr + hull.start as u64, hull.len() as u64));
    }
    spans
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{AccumulateOp, Accumulation, AtomicOp, ElementType, Kind, emit_item};

    /// Address and length of each range.
    type Spans = &'static [(u64, u64)];

    #[test]
    fn each_request_names_the_memory_that_it_accesses() {
        let mut list = Vec::new();
        Ranges::emit(&[(1, 2), (9, 1)], &mut list);
        let ranges = Ranges::parse(&list).unwrap().0;
        let sum = Accumulation {
            op: AccumulateOp::Add,
            element: ElementType::U8,
        };
        let requests: [(Request<'_>, Spans, Spans); 13] = [
            (Request::Read { addr: 1, len: 2 }, &[(1, 2)], &[]),
            (
                Request::ReadReplica {
                    addr: 1,
                    len: 2,
                    bytes: false,
                },
                &[(1, 2)],
                &[],
            ),
            (Request::Checksum { addr: 1, len: 2 }, &[(1, 2)], &[]),
            (
                Request::Compare {
                    addr: 1,
                    data: b"ab",
                },
                &[(1, 2)],
                &[],
            ),
            (Request::ReadV(ranges), &[(1, 2), (9, 1)], &[]),
            (
                Request::Write {
                    addr: 1,
                    data: b"ab",
                },
                &[],
                &[(1, 2)],
            ),
            (
                Request::Fill {
                    addr: 1,
                    len: 2,
                    byte: 3,
                },
                &[],
                &[(1, 2)],
            ),
            (
                Request::WriteStaged {
                    addr: 1,
                    len: 2,
                    at: 3,
                },
                &[],
                &[(1, 2)],
            ),
            (
                Request::Copy {
                    from: 1,
                    to: 5,
                    len: 2,
                    source: None,
                },
                &[(1, 2)],
                &[(5, 2)],
            ),
            (
                Request::Atomic {
                    addr: 8,
                    op: AtomicOp::Add,
                    operand: 1,
                    expected: 0,
                },
                &[],
                &[(8, 8)],
            ),
            (
                Request::Cas16 {
                    addr: 16,
                    expected: 0,
                    new: 1,
                },
                &[],
                &[(16, 16)],
            ),
            (Request::WriteV(ranges, b"abc"), &[], &[(1, 2), (9, 1)]),
            (
                Request::Accumulate(sum, ranges, b"abc"),
                &[],
                &[(1, 2), (9, 1)],
            ),
        ];
        let mut data_kinds = Kind::ALL
            .iter()
            .filter(|kind| kind.is_data() && **kind != Kind::Batch);
        let tested = |kind: &&Kind| {
            requests
                .iter()
                .any(|(request, ..)| request.kind() == **kind)
        };
        assert_eq!(
            data_kinds.find(|kind| !tested(kind)),
            None,
            "add this kind to the list above"
        );
        let mut items = Vec::new();
        let mut reads = Vec::new();
        let mut writes = Vec::new();
        let check = |request: &Request<'_>, reads: &[(u64, u64)], writes: &[(u64, u64)]| {
            let access = request.access();
            for (ranges, expected) in [(access.reads, reads), (access.writes, writes)] {
                assert_eq!(ranges.iter().collect::<Vec<_>>(), expected, "{request:?}");
                assert_eq!(
                    ranges.total(),
                    expected.iter().map(|(_, len)| len).sum::<u64>(),
                    "{request:?}"
                );
            }
            assert_eq!(request.modifies(), !writes.is_empty(), "{request:?}");
        };
        for (request, read, written) in &requests {
            check(request, read, written);
            if !matches!(
                request,
                Request::ReadReplica { .. } | Request::WriteStaged { .. }
            ) {
                emit_item(request, &mut items);
                reads.extend_from_slice(read);
                writes.extend_from_slice(written);
            }
        }
        check(
            &Request::Batch(BatchItems::parse(&items).unwrap()),
            &reads,
            &writes,
        );
    }
}
