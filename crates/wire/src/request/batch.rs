//! Batches, which pack several data requests into one frame and their replies into another.
//!
//! Each item has an 8-byte header (kind, flags, status and length), followed by the same body that
//! it would have in a frame of its own. Batches can't be nested. By default, the items are
//! independent: one that fails gets an error status in the reply, and the rest are still executed.
//!
//! An item with the `OWNED` flag carries an allocation's generation between its header and its
//! body. This lets one batch access several allocations, and have each of them checked.
//!
//! If any item has the `STOPS` flag, the whole batch stops at its first failure, and the failed
//! item is the last one in the reply. Servers with replicated memory reject this flag.

use crate::{Generation, Kind, Malformed, Request, Status, limits};

/// The length of a batch item's header in bytes.
pub const ITEM_HEADER: usize = 8;

/// An item flag: the item's header is followed by an allocation's generation, which isn't counted
/// in the item's length.
const OWNED: u8 = 1;
/// An item flag that applies to the whole batch: once an item fails, the remaining items are not
/// executed.
const STOPS: u8 = 2;

/// The items of a batch or of its reply, borrowed from the frame.
///
/// Invariant: there are at most [`limits::MAX_BATCH`] items, and in a request each of them is a
/// valid data request.
///
/// We keep the fields small so that [`Request`], which embeds this type, has room for a separate
/// discriminant. Otherwise the compiler would pack the discriminant into a field, which slows down
/// every `match` on a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchItems<'a> {
    bytes: &'a [u8],
    count: u32,
    /// The length of the reply's body if all requests succeed. It is needed several times, so we
    /// compute it once while validating the items.
    reply_len: u32,
    modifies: bool,
    stops: bool,
    newest_generation: Option<Generation>,
}

/// One request in a batch, or one reply in the reply to a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchItem<'a> {
    /// The item's [`Kind`] as a raw number.
    pub kind: u8,
    /// In a reply, the item's [`Status`] as a raw number. Must be 0 in a request.
    pub status: u16,
    /// The generation (unique ID) of the allocation that this request accesses, if the item carries
    /// one.
    pub generation: Option<Generation>,
    /// Whether this item has the flag that stops the whole batch at its first failure.
    pub stops: bool,
    /// The item's body, in the same format as in a frame of its own.
    pub body: &'a [u8],
}

impl<'a> BatchItem<'a> {
    /// Returns the item as a parsed request.
    ///
    /// # Panics
    /// If the item doesn't come from [`BatchItems::parse`].
    #[inline(always)]
    pub fn request(&self) -> Request<'a> {
        Request::parse_single(self.kind, self.body).expect("checked when the batch was parsed")
    }
}

impl<'a> BatchItems<'a> {
    /// Parses a batch of requests and validates every item, so that a malformed batch is rejected
    /// before any of it is executed.
    pub fn parse(body: &'a [u8]) -> Result<BatchItems<'a>, Malformed> {
        let mut reply_bytes = 0u64;
        let mut touched_bytes = 0u64;
        let mut modifies = false;
        let mut newest_generation = None;
        let mut stops = false;
        let count = for_each_item(body, |item| {
            // Only the items of a reply can have a status.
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
                    newest_generation = newest_generation.max(request.newest_generation());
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

    /// Parses the reply to a batch. This validates the item headers, but not the bodies.
    pub fn parse_reply(body: &'a [u8]) -> Result<BatchItems<'a>, Malformed> {
        // Only the items of a request can have flags.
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

    /// Returns the items in their encoded form.
    pub(crate) fn bytes(&self) -> &'a [u8] {
        self.bytes
    }

    /// Returns the highest allocation generation that any item carries or contains.
    #[inline]
    pub(crate) fn newest_generation(&self) -> Option<Generation> {
        self.newest_generation
    }

    /// Returns the length of the reply's body in bytes if all requests succeed.
    pub(crate) fn reply_len(&self) -> u64 {
        self.reply_len.into()
    }

    /// Whether any request in the batch can change memory.
    pub(crate) fn modifies(&self) -> bool {
        self.modifies
    }

    /// Whether the batch stops at the first item that fails.
    pub fn stops(&self) -> bool {
        self.stops
    }

    /// Returns the number of items.
    pub fn len(&self) -> usize {
        self.count as usize
    }

    /// Whether the batch is empty.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Iterates over the items.
    #[inline]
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

    /// Iterates over the items as parsed requests. This must not be called on a reply.
    pub fn requests(&self) -> impl Iterator<Item = Request<'a>> + use<'a> {
        self.items().map(|item| item.request())
    }
}

/// Appends `request` as an item to the encoded batch in `out`.
#[inline(always)]
pub fn emit_item(request: &Request<'_>, out: &mut Vec<u8>) {
    match *request {
        // Most items are reads or writes, so we encode those directly.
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

/// Appends the header and address of a write item to the encoded batch in `out`. The caller must
/// then append the `len` bytes of data.
#[inline]
pub fn emit_write_head(addr: u64, len: usize, out: &mut Vec<u8>) {
    let head = item_head(Kind::Write, Status::Ok, size_of::<u64>() + len);
    out.extend_from_slice([head, addr.to_le_bytes()].as_flattened());
}

/// Adds an allocation's generation to the last item of the encoded batch in `out`, inserting it
/// between the item's header and body. `at` is the offset at which that item starts.
pub fn emit_item_generation(generation: Generation, at: usize, out: &mut Vec<u8>) {
    out[at + 1] |= OWNED;
    out.extend_from_slice(&generation.emit());
    out[at + ITEM_HEADER..].rotate_right(Generation::LEN);
}

/// Flags an encoded batch so that it stops at the first item that fails. `items` must contain at
/// least one item.
pub fn set_batch_stops(items: &mut [u8]) {
    items[1] |= STOPS;
}

/// Appends an item to the encoded batch reply in `out`. `write` must append the item's body and
/// return its status.
#[inline]
pub fn emit_reply_item(kind: Kind, out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>) -> Status) {
    let at = out.len();
    out.extend_from_slice(&[0; ITEM_HEADER]);
    let status = write(out);
    let written = &mut out[at..];
    let head = item_head(kind, status, written.len() - ITEM_HEADER);
    written[..ITEM_HEADER].copy_from_slice(&head);
}

/// Encodes the header of a batch item, with no flags set.
#[inline]
fn item_head(kind: Kind, status: Status, length: usize) -> [u8; ITEM_HEADER] {
    (kind as u64 | ((status as u64) << 16) | ((length as u64) << 32)).to_le_bytes()
}

/// Calls `visit` on each item in `body`, and returns the number of items.
fn for_each_item<'a>(
    body: &'a [u8],
    mut visit: impl FnMut(BatchItem<'a>) -> Result<(), Malformed>,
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
        visit(item)?;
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
