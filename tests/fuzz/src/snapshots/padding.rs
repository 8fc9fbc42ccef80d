//! Represents a striped snapshot file in a few bytes. Real padding has up to 64 MiB, so an input
//! has a marker in its place, which becomes a hole in the file.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use mcomp_snapshot::file::STRIPE_BYTES;

/// Stands for zeros up to the start of the next stripe.
pub(super) const MARKER: &[u8] = b"<padding>";

/// Further markers are ordinary bytes, because verifying a hole takes milliseconds.
const MAX_STRIPES: usize = 3;

/// Translates between *offsets* in a file and *positions* in its bytes without the padding.
pub(super) struct Padding {
    /// The position at which each stripe starts.
    starts: Vec<usize>,
}

impl Padding {
    /// Removes the markers from `bytes`, and remembers where they were.
    pub(super) fn take_from(bytes: &mut Vec<u8>) -> Padding {
        let mut starts = vec![0];
        let mut start = 0;
        while starts.len() < MAX_STRIPES
            && let Some(len) = bytes[start..]
                .windows(MARKER.len())
                .position(|found| found == MARKER)
        {
            start += len;
            bytes.drain(start..start + MARKER.len());
            starts.push(start);
        }
        Padding { starts }
    }

    pub(super) fn position_of(&self, offset: u64) -> Option<usize> {
        let start = self.starts.get((offset / STRIPE_BYTES) as usize)?;
        Some(start + (offset % STRIPE_BYTES) as usize)
    }

    pub(super) fn offset_of(&self, position: usize) -> u64 {
        let stripe = self.starts.partition_point(|start| *start <= position) - 1;
        stripe as u64 * STRIPE_BYTES + (position - self.starts[stripe]) as u64
    }

    /// Writes `bytes` to a sparse file.
    pub(super) fn write(&self, path: &Path, mut bytes: &[u8]) {
        let file = File::create(path).expect("a scratch file");
        for (stripe, start) in self.starts.iter().enumerate().rev() {
            file.write_all_at(&bytes[*start..], stripe as u64 * STRIPE_BYTES)
                .expect("room");
            bytes = &bytes[..*start];
        }
    }
}
