//! Batches: several data requests in one frame, with their replies in one frame.
//!
//! Each item has a header of 8 bytes (kind, flags, status, length), and the body that the request
//! has in a frame of its own. If an item fails, its reply has the status, and the next items are
//! executed nevertheless. A batch cannot contain a batch.
//!
//! An item with the flag `OWNED` has a generation between its header and its body. So one batch can
//! use several allocations.
//!
//! The flag `STOPS` on an item makes the whole batch end at its first failure. The reply then ends
//! with the failed item.

use crate::{Generation, Kind, Malformed, Request, Status, limits};

/// Length of an item header in bytes.
pub const ITEM_HEADER: usize = 8;

/// Flag of an item: a generation follows the header. The length does not include it.
const OWNED: u8 = 1;
/// Flag of an item: no item of the batch is executed after one that has failed.
const STOPS: u8 = 2;

/// Items of a batch, read in place from the frame.
///
/// Invariant: each item of a request has a known data kind and a valid body, and there are at most
/// [`limits::MAX_BATCH`].
///
/// The fields are small, so that [`Request`] has room for a plain tag. Otherwise each `match` on a
/// request costs more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchItems<'a> {
    bytes: &'a [u8],
    count: u32,
    /// Total length of the replies to requests. Computed while they are checked, because it is
    /// needed several times.
    reply_len: u32,
    modifies: bool,
    stops: bool,
    newest_generation: Option<Generation>,
}

/// Item of a batch, or of the reply to one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchItem<'a> {
    /// Number of the kind.
    pub kind: u8,
    /// Number of the status; 0 in a request.
    pub status: u16,
    /// Generation of the allocation to which a request belongs, if it has one of its own.
    pub generation: Option<Generation>,
    /// Whether the request makes its batch end at the first failure.
    pub stops: bool,
    /// Body of the item.
    pub body: &'a [u8],
}

impl<'a> BatchItems<'a> {
    /// Parses a batch of requests and checks every item.
    pub fn parse(body: &'a [u8]) -> Result<BatchItems<'a>, Malformed> {
        let mut reply_bytes = 0u64;
        let mut touched_bytes = 0u64;
        let mut modifies = false;
        let mut newest_generation = None;
        let mut stops = false;
        let count = for_each_item(body, |item| {
            // Only replies have a status.
            if item.status != 0 {
                return Err(Malformed::Reserved);
            }
            if item.generation.is_some() {
                newest_generation = newest_generation.max(item.generation);
            }
            stops |= item.stops;
            match Request::parse_single(item.kind, item.body)? {
                Request::Read { len, .. } => reply_bytes += len,
                Request::Write { .. } => modifies = true,
                request => {
                    reply_bytes += request.reply_len();
                    touched_bytes += request.touched_len();
                    modifies |= request.modifies();
                }
            }
            Ok(())
        })?;
        let maxima = [
            (reply_bytes, limits::MAX_PAYLOAD as u64),
            (touched_bytes, limits::MAX_SPAN),
        ];
        for (length, max) in maxima {
            if length > max {
                return Err(Malformed::TooLarge { length, max });
            }
        }
        let reply_len = reply_bytes + (count * ITEM_HEADER) as u64;
        Ok(BatchItems {
            bytes: body,
            count: count as u32,
            reply_len: reply_len as u32,
            modifies,
            stops,
            newest_generation,
        })
    }

    /// Parses the reply to a batch. It checks only the item headers.
    pub fn parse_reply(body: &'a [u8]) -> Result<BatchItems<'a>, Malformed> {
        // Only requests have flags.
        let has_flags = |item: BatchItem<'_>| item.generation.is_some() || item.stops;
        let count = for_each_item(body, |item| {
            if has_flags(item) {
                Err(Malformed::Reserved)
            } else {
                Ok(())
            }
        })?;
        Ok(BatchItems {
            bytes: body,
            count: count as u32,
            reply_len: 0,
            modifies: false,
            stops: false,
            newest_generation: None,
        })
    }

    /// The encoded items.
    pub(crate) fn bytes(&self) -> &'a [u8] {
        self.bytes
    }

    /// Highest generation of an item.
    #[inline]
    pub(crate) fn newest_generation(&self) -> Option<Generation> {
        self.newest_generation
    }

    /// Length of the reply's body if all requests succeed.
    pub(crate) fn reply_len(&self) -> u64 {
        self.reply_len.into()
    }

    /// Whether a request of the batch may change memory.
    pub(crate) fn modifies(&self) -> bool {
        self.modifies
    }

    /// Whether the batch ends at its first failure.
    pub fn stops(&self) -> bool {
        self.stops
    }

    /// Number of items.
    pub fn len(&self) -> usize {
        self.count as usize
    }

    /// Whether the batch is empty.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Iterates over the items.
    pub fn items(&self) -> impl Iterator<Item = BatchItem<'a>> + use<'a> {
        let mut rest = self.bytes;
        std::iter::from_fn(move || {
            if rest.is_empty() {
                return None;
            }
            let (item, after) = split_item(rest).expect("checked when the batch was parsed");
            rest = after;
            Some(item)
        })
    }

    /// Iterates over the requests.
    pub fn requests(&self) -> impl Iterator<Item = Request<'a>> + use<'a> {
        self.owned_requests().map(|(_, request)| request)
    }

    /// Iterates over the requests, each with its own generation if it has one.
    pub fn owned_requests(
        &self,
    ) -> impl Iterator<Item = (Option<Generation>, Request<'a>)> + use<'a> {
        self.items().map(|item| {
            (
                item.generation,
                Request::parse_single(item.kind, item.body)
                    .expect("checked when the batch was parsed"),
            )
        })
    }
}

/// Appends a request to a batch.
#[inline(always)]
pub fn emit_item(request: &Request<'_>, out: &mut Vec<u8>) {
    match *request {
        // Most items are reads or writes, so these have a fast path.
        Request::Read { addr, len } => {
            out.extend_from_slice(
                [
                    item_head(Kind::Read, Status::Ok, 16),
                    addr.to_le_bytes(),
                    len.to_le_bytes(),
                ]
                .as_flattened(),
            );
        }
        Request::Write { addr, data } => {
            emit_write_head(addr, data.len(), out);
            out.extend_from_slice(data);
        }
        _ => emit_reply_item(request.kind(), out, |out| {
            request.emit(out);
            Status::Ok
        }),
    }
}

/// Appends the start of a write of `len` bytes at `addr` to a batch. The caller appends the bytes.
#[inline]
pub fn emit_write_head(addr: u64, len: usize, out: &mut Vec<u8>) {
    let head = item_head(Kind::Write, Status::Ok, size_of::<u64>() + len);
    out.extend_from_slice([head, addr.to_le_bytes()].as_flattened());
}

/// Gives a generation to the last item of a batch, which begins at `at`.
pub fn emit_item_generation(generation: Generation, at: usize, out: &mut Vec<u8>) {
    out[at + 1] |= OWNED;
    out.extend_from_slice(&generation.emit());
    out[at + ITEM_HEADER..].rotate_right(Generation::LEN);
}

/// Makes a batch end at its first failure. `items` has at least one item.
pub fn set_batch_stops(items: &mut [u8]) {
    items[1] |= STOPS;
}

/// Appends an item of a reply. `write` appends its body and returns its status.
#[inline]
pub fn emit_reply_item(kind: Kind, out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>) -> Status) {
    let at = out.len();
    out.extend_from_slice(&[0; ITEM_HEADER]);
    let status = write(out);
    let written = &mut out[at..];
    let head = item_head(kind, status, written.len() - ITEM_HEADER);
    written[..ITEM_HEADER].copy_from_slice(&head);
}

/// Encodes an item header.
#[inline]
fn item_head(kind: Kind, status: Status, length: usize) -> [u8; ITEM_HEADER] {
    (kind as u64 | ((status as u64) << 16) | ((length as u64) << 32)).to_le_bytes()
}

/// Calls `see` for each item, and returns their number.
fn for_each_item<'a>(
    body: &'a [u8],
    mut see: impl FnMut(BatchItem<'a>) -> Result<(), Malformed>,
) -> Result<usize, Malformed> {
    let mut count = 0;
    let mut rest = body;
    while !rest.is_empty() {
        let (item, after) = split_item(rest)?;
        count += 1;
        rest = after;
        if count > limits::MAX_BATCH {
            return Err(Malformed::TooMany {
                count,
                max: limits::MAX_BATCH,
            });
        }
        see(item)?;
    }
    Ok(count)
}

#[inline]
fn split_item(bytes: &[u8]) -> Result<(BatchItem<'_>, &[u8]), Malformed> {
    let (head, rest) = bytes
        .split_first_chunk::<ITEM_HEADER>()
        .ok_or(Malformed::Short)?;
    let head = u64::from_le_bytes(*head);
    let [kind, flags, ..] = head.to_le_bytes();
    let (generation, rest) = if flags == 0 {
        (None, rest)
    } else {
        split_generation(flags, rest)?
    };
    let (body, rest) = rest
        .split_at_checked((head >> 32) as usize)
        .ok_or(Malformed::Short)?;
    Ok((
        BatchItem {
            kind,
            status: (head >> 16) as u16,
            generation,
            stops: flags & STOPS != 0,
            body,
        },
        rest,
    ))
}

#[cold]
fn split_generation(flags: u8, bytes: &[u8]) -> Result<(Option<Generation>, &[u8]), Malformed> {
    match flags & !STOPS {
        0 => Ok((None, bytes)),
        OWNED => Generation::parse(bytes).map(|(generation, rest)| (Some(generation), rest)),
        _ => Err(Malformed::Reserved),
    }
}
