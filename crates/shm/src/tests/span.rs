//! Checked addresses, and the blocks of a span.

use crate::span::{BlockSpan, Span, Word8, Word16};

#[test]
fn spans_outside_the_segment_are_rejected() {
    let k = 8192;
    assert!(Span::new(0, 8192, k).is_some());
    assert!(Span::new(8192, 0, k).is_some());
    assert!(Span::new(8192, 1, k).is_none());
    assert!(Span::new(8193, 0, k).is_none());
    assert!(Span::new(1, u64::MAX, k).is_none());
    assert!(Span::new(u64::MAX, 1, k).is_none());
}

#[test]
fn block_spans_cover_a_span_exactly() {
    let parts: Vec<BlockSpan> = Span::new(4000, 4300, 16384)
        .unwrap()
        .block_spans()
        .collect();
    let part = |block, within, len_bytes, skip_bytes| BlockSpan {
        block,
        within,
        len_bytes,
        skip_bytes,
    };
    assert_eq!(
        parts,
        [
            part(0, 4000, 96, 0),
            part(1, 0, 4096, 96),
            part(2, 0, 108, 4192)
        ]
    );
    let mut backwards: Vec<BlockSpan> = Span::new(4000, 4300, 16384)
        .unwrap()
        .block_spans()
        .rev()
        .collect();
    backwards.reverse();
    assert_eq!(backwards, parts);
    assert_eq!(Span::new(4096, 0, 16384).unwrap().block_spans().count(), 0);
}

#[test]
fn unaligned_words_are_rejected() {
    assert!(Word8::new(8, 4096).is_some());
    assert!(Word8::new(4, 4096).is_none());
    assert!(Word8::new(4096, 4096).is_none());
    assert!(Word16::new(4080, 4096).is_some());
    assert!(Word16::new(4088, 8192).is_none());
}
