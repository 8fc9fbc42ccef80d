//! Target for random reads of a snapshot, which decode single pieces of an unverified file.

use std::ops::Range;

use mcomp_snapshot::Dataset;
use mcomp_snapshot::file::{Chain, Decoded, FileError};

use super::{
    facts, family, noise, opened, pair, scratch, store_pair, striped, written, written_with,
    written_with_poison,
};
use crate::Seed;

const READS: usize = 3;
/// The initial contents of a buffer, which show if a read skips some bytes.
const STALE: u8 = 0xee;

/// Three reads, each with a start and a length in two bytes, and then the two files of
/// [`snapshot_chain`](super::snapshot_chain). We read the second file by address and by name. If
/// the chunks that a read touches are intact, it returns the same bytes as decoding them whole.
pub fn snapshot_read(data: &[u8]) {
    let Some((numbers, files)) = data.split_at_checked(4 * READS) else {
        return;
    };
    let mut reads = Vec::new();
    for &[a, b, c, d] in numbers.as_chunks().0 {
        let start = u64::from(u16::from_le_bytes([a, b]));
        reads.push(start..start + u64::from(u16::from_le_bytes([c, d])));
    }
    let folder = scratch();
    let Some(path) = store_pair(folder.path(), files).pop() else {
        return;
    };
    let Ok(chain) = opened(Chain::open(path)) else {
        return;
    };
    for read in &reads {
        check_address(&chain, read);
    }
    let Ok(dataset) = Dataset::of(chain) else {
        return;
    };
    for name in dataset.names("") {
        for read in &reads {
            check_name(&dataset, name, read);
        }
    }
}

fn check_address(chain: &Chain, read: &Range<u64>) {
    let mut found = vec![STALE; (read.end - read.start) as usize];
    let result = chain.read_at(read.start, &mut found);
    let poisoned = chain.newest().poisoned_blocks().ranges();
    if read.end > chain.meta().space_bytes() {
        assert!(matches!(result, Err(FileError::Rejected { .. })));
    } else if poisoned
        .iter()
        .any(|range| !overlap(range, read).is_empty())
    {
        assert!(matches!(result, Err(FileError::Poisoned { .. })));
    } else if !read.is_empty()
        && let Ok(expected) = opened(from_whole_chunks(chain, read))
    {
        result.expect("the chunks are intact");
        assert!(found == expected, "{read:?} differs from the chunks");
    }
}

fn from_whole_chunks(chain: &Chain, read: &Range<u64>) -> Result<Vec<u8>, FileError> {
    let mut memory = vec![0; (read.end - read.start) as usize];
    let mut decoded = Decoded::default();
    for file in chain.files().iter().rev() {
        for (index, entry) in file.chunks().iter().enumerate() {
            let both = overlap(&(entry.address..entry.end()), read);
            if !both.is_empty() {
                file.read_chunk(index, &mut decoded)?;
                memory[relative(&both, read.start)]
                    .copy_from_slice(&decoded.memory()[relative(&both, entry.address)]);
            }
        }
    }
    Ok(memory)
}

/// Reads by name share a cache, which must not matter even after one of them has failed.
fn check_name(dataset: &Dataset, name: &str, read: &Range<u64>) {
    let allocation = dataset.find(name).expect("a listed name");
    for child in dataset.children(allocation) {
        assert_eq!(child.parent(), Some(allocation.addr));
    }
    let mut found = vec![STALE; (read.end - read.start) as usize];
    if dataset.read_at(name, read.start, &mut found).is_err() {
        return;
    }
    assert!(read.end <= allocation.size);
    let mut offset = 0;
    for (addr, size) in allocation.ranges() {
        let both = overlap(&(offset..offset + size), read);
        if !both.is_empty() {
            let addresses = addr + (both.start - offset)..addr + (both.end - offset);
            if let Ok(expected) = from_whole_chunks(dataset.chain(), &addresses) {
                assert!(
                    found[relative(&both, read.start)] == expected,
                    "{both:?} differs"
                );
            }
        }
        offset += size;
    }
}

fn overlap(left: &Range<u64>, right: &Range<u64>) -> Range<u64> {
    left.start.max(right.start)..left.end.min(right.end)
}

fn relative(range: &Range<u64>, base: u64) -> Range<usize> {
    (range.start - base) as usize..(range.end - base) as usize
}

/// The seeds of [`snapshot_read`].
pub fn snapshot_read_seeds() -> Vec<Seed> {
    let (full, incremental) = facts();
    let reads: [u16; 2 * READS] = [8000, 400, 32700, 200, 100, 40000];
    let seed = |how, first: &[u8], second: &[u8]| {
        [
            reads.map(u16::to_le_bytes).concat(),
            pair(how, first, second),
        ]
        .concat()
    };
    // This compresses into two pieces. Its period is prime, so that misplaced bytes differ.
    let pattern = &noise(31).repeat(2000)[..49152];
    let table = family();
    let compressed = written_with(&full, &[(0, pattern)], false, Some(&table));
    let signed = written_with(&full, &[(0, pattern)], true, Some(&table));
    let raw = written(&full, &[(0, &noise(12288))], false);
    let changes: [(u64, &[u8]); 2] = [(8192, &[6; 4096]), (36864, &[0; 4096])];
    let changed = written_with(&incremental, &changes, false, Some(&table));
    vec![
        ("uncorrected", seed(0, &[], &compressed)),
        ("compressed", seed(3, &[], &compressed)),
        ("signed", seed(3, &[], &signed)),
        ("raw", seed(3, &[], &raw)),
        ("chain", seed(3, &compressed, &changed)),
        (
            "stripes",
            seed(3, &striped(&compressed), &striped(&changed)),
        ),
        ("poisoned", seed(1, &[], &written_with_poison(&full))),
    ]
}
