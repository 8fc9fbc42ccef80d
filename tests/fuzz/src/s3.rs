//! Target for the replies of an object store. Their parsers are private to `mcomp-snapshot`, so we
//! compile them here from the same sources. HTTP itself is left to ureq.

#![allow(dead_code, reason = "we use only the parsers of these modules")]

#[path = "../../../snapshot/src/s3/reply.rs"]
mod reply;
#[path = "../../../snapshot/src/s3/variables.rs"]
#[allow(unreachable_pub, reason = "its own crate exports these items")]
mod variables;
#[path = "../../../snapshot/src/s3/xml.rs"]
mod xml;

use std::ops::Range;

use ureq::http::Response;

use crate::Seed;
use reply::{Cause, ListPage, MAX_TOKEN_BYTES, ObjectPart, Reply};

/// The continuation token that we pretend to have sent.
const SENT_TOKEN: &str = "old";

/// A status code, headers, an empty line and a body, as the reply to each kind of request. An error
/// is short and printable, and only status 404 can mean that an object is missing.
pub fn s3_reply(data: &[u8]) {
    let Some(reply) = reply_in(data) else {
        return;
    };
    for has_range in [false, true] {
        match reply::reject_error(&reply, has_range) {
            Ok(()) => assert!(reply.status().is_success() || (has_range && reply.status() == 416)),
            Err(error) => {
                assert!(error.text.len() < 512 && !error.text.contains(char::is_control));
                assert!(error.cause != Cause::Missing || reply.status() == 404);
            }
        }
    }
    // We send these back to the store, and keep upload IDs in a file of lines.
    for token in [reply::upload_id(&reply), reply::etag(&reply)]
        .iter()
        .flatten()
    {
        assert!(token.len() <= MAX_TOKEN_BYTES && !token.contains(['\n', '\r']));
    }
    check_part(&reply, 0..4, None);
    check_part(&reply, 2..5, Some(6));
    check_listing(reply);
}

fn reply_in(data: &[u8]) -> Option<Reply> {
    let head_len = data.windows(2).position(|pair| pair == b"\n\n")?;
    let mut lines = str::from_utf8(&data[..head_len]).ok()?.lines();
    let mut head = Response::builder().status(lines.next()?);
    for (name, value) in lines.filter_map(|line| line.split_once(": ")) {
        head = head.header(name, value);
    }
    head.body(data[head_len + 2..].to_vec()).ok()
}

/// A read is short only at the end of the object, whose size must not change.
fn check_part(reply: &Reply, range: Range<u64>, size: Option<u64>) {
    let Ok(part) = ObjectPart::parse(reply.clone(), &range, size) else {
        return;
    };
    assert!(size.is_none_or(|size| size == part.object_bytes));
    let end = range.end.min(part.object_bytes);
    assert_eq!(part.bytes.len() as u64, end - range.start);
    if reply.status() == 200 {
        assert_eq!(part.bytes, reply.body()[range.start as usize..end as usize]);
    }
}

/// A listing makes progress, and a truncated reply never passes for a shorter listing.
fn check_listing(mut reply: Reply) {
    let Ok(page) = ListPage::parse(&reply, Some(SENT_TOKEN)) else {
        return;
    };
    assert!(page.keys.iter().map(String::len).sum::<usize>() < page.bytes);
    if let Some(token) = &page.next_token {
        assert!(token != SENT_TOKEN && token.len() <= MAX_TOKEN_BYTES);
    }
    for eighths in (1..8).rev() {
        reply.body_mut().truncate(page.bytes * eighths / 8);
        if let Ok(shorter) = ListPage::parse(&reply, Some(SENT_TOKEN)) {
            assert_eq!(shorter.keys, page.keys);
            assert_eq!(shorter.next_token, page.next_token);
        }
    }
}

/// The seeds of [`s3_reply`].
pub fn s3_reply_seeds() -> Vec<Seed> {
    let listing = "200\n\n <?xml version='1.0' encoding='UTF-8'?><ListBucketResult xmlns='s3'>\
                   <Contents><Key>a&amp;&#34;&#x41;</Key><Size>6</Size></Contents><!-- c -->\
                   <Contents><Key><![CDATA[<]]></Key></Contents><IsTruncated>true</IsTruncated>\
                   <NextContinuationToken>new</NextContinuationToken></ListBucketResult>";
    let upload = "200\n\n<InitiateMultipartUploadResult><UploadId>2~kJ9x</UploadId>\
                  </InitiateMultipartUploadResult>";
    let texts = [
        ("listing", listing),
        ("empty_listing", "200\n\n<ListBucketResult/>"),
        ("upload", upload),
        ("part", "206\ncontent-range: bytes 2-4/6\n\ncde"),
        ("whole", "200\ncontent-length: 6\netag: \"e\"\n\nabcdef"),
        ("empty_object", "416\n\n"),
        ("missing", "404\n\n<Error><Code>NoSuchKey</Code></Error>"),
        ("late_error", "200\n\n<Error><Code>SlowDown</Code></Error>"),
        ("entity", "403\n\n<!DOCTYPE a [<!ENTITY e 'x'>]><a>&e;</a>"),
    ];
    texts.map(|(name, text)| (name, text.into())).to_vec()
}
