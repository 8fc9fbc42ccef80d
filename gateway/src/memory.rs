//! Handles `/v1/memory/{place}`: reads and writes of raw bytes, with HTTP ranges and preconditions.
//! A *place* is an address or the name of an allocation, optionally with an offset (`NAME+64`) or a
//! slice (`NAME[0:64]`).
//!
//! - We resolve a name once, after the whole request has arrived. The request then uses that
//!   allocation or fails. We read all bytes before we start the response, so a successful response
//!   is always complete.
//! - A name can be given to a different allocation between two requests. Clients can detect this
//!   with the `Mcomp-Generation` header, which contains the allocation's unique ID.
//! - A response's ETag is a BLAKE3 hash of the bytes that were read or written, so equal ETags mean
//!   equal bytes.
//! - A conditional write that fits into one aligned 16-byte word is a single compare-and-swap, so
//!   the precondition holds at the instant of the write. The response then has the header
//!   `mcomp-if-match: atomic`.
//! - We refuse other writes whose condition depends on the bytes, because another client could
//!   write between our check and our write.
//!
//! Clients have to split transfers that exceed the maximum body size.

use std::time::{Duration, Instant};

use mcomp_client::{Cluster, OpenPlace, Place};
use mcomp_net::http::HttpResponse;

use crate::problem::Problem;
use crate::range::{self, RequestedRange};
use crate::request_head::RequestHead;
use crate::response::OCTETS;

/// Size of the widest compare-and-swap that the cluster supports, in bytes.
const WORD: usize = 16;

/// The request and response header that carries an allocation's generation, a unique ID that is
/// never reused.
const GENERATION: &str = "mcomp-generation";

/// Resolves the address or allocation name from the URL to a range of memory. If the request has an
/// `Mcomp-Generation` header, this fails unless the name still refers to the allocation with that
/// ID.
fn open(cluster: &Cluster, place: &str, head: &RequestHead) -> Result<OpenPlace, Problem> {
    let place = Place::parse(place)?;
    let target = place.open(cluster, None)?;
    let Some(field) = head.field(GENERATION) else {
        return Ok(target);
    };
    let invalid = || {
        Problem::usage(format!(
            "Mcomp-Generation {field:?} is invalid for {place}: send a decimal number, and only \
             for a name"
        ))
    };
    let wanted: u64 = field.parse().map_err(|_| invalid())?;
    let found = generation_of(&target).ok_or_else(invalid)?;
    if wanted != found {
        let detail =
            format!("{place} has generation {found}, not {wanted}: start the transfer again");
        return Err(Problem::new(404, "not_found", detail));
    }
    Ok(target)
}

/// Returns the generation (unique ID) of the target's allocation, or `None` if the target is a
/// plain address.
fn generation_of(target: &OpenPlace) -> Option<u64> {
    target
        .memory
        .allocation()
        .map(|allocation| allocation.generation)
}

/// Adds the `Mcomp-Generation` header to a response, unless the target is a plain address.
fn with_generation(response: HttpResponse, target: &OpenPlace) -> HttpResponse {
    match generation_of(target) {
        Some(generation) => response.with(GENERATION, generation.to_string()),
        None => response,
    }
}

/// Narrows `target` to the `len` bytes that start at offset `first`. Fails if they don't fit inside
/// it.
fn narrow(target: OpenPlace, first: u64, len: u64) -> Result<OpenPlace, Problem> {
    if first.checked_add(len).is_some_and(|end| end <= target.len) {
        return Ok(OpenPlace {
            offset: target.offset + first,
            len,
            ..target
        });
    }
    let detail = format!(
        "{len} bytes from byte {first} do not fit into the {} bytes at this place",
        target.len
    );
    Err(Problem::new(400, "out_of_range", detail))
}

/// Handles GET and HEAD requests for memory. Fails if the response body would exceed `max` bytes.
pub(crate) fn get(
    cluster: &Cluster,
    place: &str,
    head: &RequestHead,
    max: u64,
) -> Result<HttpResponse, Problem> {
    let target = open(cluster, place, head)?;
    // We ignore `Range` in a HEAD request. We also ignore it if there is an `If-Range` header,
    // because we keep no version for the target as a whole that we could compare it with.
    let has_range = head.method == "GET" && head.field("if-range").is_none();
    let field = if has_range { head.field("range") } else { None };
    let (first, len, status) = match range::parse_range(field, target.len) {
        RequestedRange::Part(first, len) => (first, len, 206),
        RequestedRange::Whole if generation_of(&target).is_some() => (0, target.len, 200),
        RequestedRange::Whole => {
            return Err(Problem::usage(
                "an address has no end: send `Range: bytes=0-N`",
            ));
        }
        RequestedRange::Unsatisfiable => {
            let field = field.unwrap_or_default();
            let detail = format!(
                "{field:?} is not a range of the {} bytes at this place",
                target.len
            );
            let problem = Problem::new(416, "out_of_range", detail);
            return Err(problem.with("content-range", format!("bytes */{}", target.len)));
        }
    };
    if len > max {
        let detail =
            format!("a response has at most {max} bytes, not {len}: request smaller ranges");
        return Err(Problem::new(
            if status == 206 { 416 } else { 400 },
            "too_large",
            detail,
        ));
    }
    let bytes = target.memory.read_vec(target.offset + first, len)?;
    let tag = tag_of(&bytes);
    if head
        .field("if-match")
        .is_some_and(|list| !range::has_tag(list, &tag))
    {
        return Err(precondition_failed(&tag));
    }
    if head
        .field("if-none-match")
        .is_some_and(|list| range::has_tag_weakly(list, &tag))
    {
        return Ok(with_generation(HttpResponse::empty(304), &target).with("etag", tag));
    }
    let response = HttpResponse::new(status, OCTETS, bytes)
        .with("accept-ranges", "bytes")
        .with("etag", tag);
    let response = with_generation(response, &target);
    if status == 200 {
        return Ok(response);
    }
    Ok(response.with(
        "content-range",
        format!("bytes {first}-{}/{}", first + len - 1, target.len),
    ))
}

/// Handles PUT: writes the request body at the start of the address or allocation that `place`
/// names.
pub(crate) fn put(
    cluster: &Cluster,
    place: &str,
    head: &RequestHead,
    body: &[u8],
    timeout: Duration,
) -> Result<HttpResponse, Problem> {
    if head.field("content-range").is_some() {
        return Err(Problem::usage(
            "PUT does not support Content-Range: use PATCH",
        ));
    }
    let target = narrow(open(cluster, place, head)?, 0, body.len() as u64)?;
    write(&target, head, body, timeout)
}

/// Handles PATCH: writes the request body at the offset given by `Content-Range`, relative to the
/// address or allocation that `place` names.
pub(crate) fn patch(
    cluster: &Cluster,
    place: &str,
    head: &RequestHead,
    body: &[u8],
    timeout: Duration,
) -> Result<HttpResponse, Problem> {
    let range = head
        .field("content-range")
        .and_then(range::parse_content_range);
    let (first, len) = range.ok_or_else(|| {
        Problem::usage("PATCH needs a valid Content-Range, such as `Content-Range: bytes 0-4/*`")
    })?;
    if len != body.len() as u64 {
        let detail = format!(
            "Content-Range has {len} bytes, but the body has {}",
            body.len()
        );
        return Err(Problem::usage(detail));
    }
    let target = narrow(open(cluster, place, head)?, first, len)?;
    write(&target, head, body, timeout)
}

/// Returns the lists of ETags in the request's `If-Match` and `If-None-Match` headers.
pub(crate) fn conditions(head: &RequestHead) -> impl Iterator<Item = &str> {
    let names = ["if-match", "if-none-match"];
    names.into_iter().filter_map(|name| head.field(name))
}

/// Checks the HTTP preconditions of a write. They refer to the ETag of `bytes`, which would be
/// overwritten.
fn check_conditions(head: &RequestHead, bytes: &[u8]) -> Result<(), Problem> {
    let tag = tag_of(bytes);
    let if_match = head.field("if-match");
    let if_none_match = head.field("if-none-match");
    let matches = if_match.is_none_or(|list| range::has_tag(list, &tag));
    let is_excluded = if_none_match.is_some_and(|list| range::has_tag_weakly(list, &tag));
    if matches && !is_excluded {
        Ok(())
    } else {
        Err(precondition_failed(&tag))
    }
}

fn write(
    target: &OpenPlace,
    head: &RequestHead,
    body: &[u8],
    timeout: Duration,
) -> Result<HttpResponse, Problem> {
    let OpenPlace {
        ref memory,
        offset,
        len,
    } = *target;
    let written = with_generation(HttpResponse::empty(204), target).with("etag", tag_of(body));
    if conditions(head).next().is_none() {
        memory.write_at(offset, body)?;
        return Ok(written);
    }
    let at = (offset % WORD as u64) as usize;
    if !body.is_empty() && at + body.len() <= WORD {
        write_atomically(
            &target.padded_memory()?,
            offset - at as u64,
            at,
            head,
            body,
            timeout,
        )?;
        return Ok(written.with("mcomp-if-match", "atomic"));
    }
    // No concurrent write can change the result of a wildcard, or the ETag of zero bytes.
    if !body.is_empty() && conditions(head).any(|list| list.trim() != "*") {
        return Err(Problem::usage(format!(
            "a conditional write of {len} bytes at offset {offset} cannot be atomic: keep it \
             within {WORD} aligned bytes, or write without the condition under `mcomp lock`"
        )));
    }
    check_conditions(head, &memory.read_vec(offset, len)?)?;
    memory.write_at(offset, body)?;
    Ok(written)
}

/// Atomically checks the condition and writes `body`, which starts `at` bytes into the 16-byte word
/// at `offset`. If another client changes the word concurrently, we check the condition again and
/// retry the compare-and-swap until `timeout` expires.
fn write_atomically(
    memory: &Cluster,
    offset: u64,
    at: usize,
    head: &RequestHead,
    body: &[u8],
    timeout: Duration,
) -> Result<(), Problem> {
    let start = Instant::now();
    let mut current = [0; WORD];
    memory.read_at(offset, &mut current)?;
    loop {
        check_conditions(head, &current[at..at + body.len()])?;
        let mut new = current;
        new[at..at + body.len()].copy_from_slice(body);
        let expected = u128::from_le_bytes(current);
        let new = u128::from_le_bytes(new);
        let exchanged = memory.compare_exchange_16(offset, expected, new)?;
        if exchanged.swapped {
            return Ok(());
        }
        if start.elapsed() >= timeout {
            let detail = "other clients constantly change the bytes around this place: try again";
            return Err(Problem::new(503, "busy", detail));
        }
        current = exchanged.previous.to_le_bytes();
    }
}

/// Builds the 412 error for a failed precondition. `tag` is the ETag of the bytes that are
/// currently in memory.
fn precondition_failed(tag: &str) -> Problem {
    Problem::new(
        412,
        "precondition",
        format!("the bytes at this place have the ETag {tag}"),
    )
    .with("etag", tag)
}

/// Computes a strong ETag for `bytes`: the first 128 bits of their BLAKE3 hash, in hex and in
/// quotes.
fn tag_of(bytes: &[u8]) -> String {
    let hash = blake3::hash(bytes).to_hex();
    format!("\"{}\"", &hash[..32])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn head(fields: &str) -> RequestHead {
        let text = format!("PUT /a HTTP/1.1\r\nHost: a\r\n{fields}\r\n");
        RequestHead::parse(text.as_bytes()).unwrap().unwrap()
    }

    #[test]
    fn tags_are_hashes_of_the_bytes() {
        assert_eq!(tag_of(b"hello"), "\"ea8f163db38682925e4491c5e58d4bb3\"");
        assert_ne!(tag_of(b""), tag_of(b"\0"));
    }

    #[test]
    fn conditions_compare_the_tag_of_the_bytes() {
        let tag = tag_of(b"hello");
        let holds = |fields: &str| check_conditions(&head(fields), b"hello").is_ok();
        assert!(
            holds("") && holds("If-Match: *\r\n") && holds(&format!("If-Match: \"x\", {tag}\r\n"))
        );
        assert!(holds("If-None-Match: \"x\"\r\n"));
        assert!(!holds("If-Match: \"x\"\r\n") && !holds(&format!("If-Match: W/{tag}\r\n")));
        assert!(!holds("If-None-Match: *\r\n") && !holds(&format!("If-None-Match: {tag}\r\n")));
        assert!(!holds(&format!("If-None-Match: W/{tag}\r\n")));
        assert!(!holds(&format!(
            "If-Match: {tag}\r\nIf-None-Match: {tag}\r\n"
        )));
    }

    #[test]
    fn parts_must_lie_inside_the_target() {
        let text = "[cluster]\nname = \"demo\"\nk = \"4KiB\"\nn = 1\n[[server]]\naddress = \
                    \"127.0.0.1:7401\"\n";
        let config =
            mcomp_config::Config::parse(text, "mcomp.cfg".as_ref(), &Default::default()).unwrap();
        let target = OpenPlace {
            memory: Cluster::for_command(&config).unwrap(),
            offset: 100,
            len: 10,
        };
        assert_eq!(narrow(target.clone(), 2, 8).unwrap().offset, 102);
        for (first, len) in [(2, 9), (11, 0), (u64::MAX, 2)] {
            assert_eq!(
                narrow(target.clone(), first, len).unwrap_err().kind,
                "out_of_range"
            );
        }
    }
}
