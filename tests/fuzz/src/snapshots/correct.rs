//! Corrects the checksums of a mutated snapshot file, so that the mutation reaches the later
//! checks.
//!
//! Written from `docs/internals/snapshot-format.md`, independently of the code under test. Parts
//! outside the file are ignored.

use super::padding::Padding;

const HEADER: usize = 512;
const SERVER: usize = 32;
const ENTRY: usize = 32;
/// Length of the hash after each entry of a signed file.
const DIGEST: usize = 32;
const TOTALS: usize = 56;
const TRAILER: usize = 56;

/// Corrects the checksums if bit 0 of `how` is set. Before that, bit 1 corrects the offset of the
/// footer and the sums of the table.
pub(super) fn correct(file: &mut [u8], how: u8, padding: &Padding) {
    if how & 1 == 0 || file.len() < HEADER {
        return;
    }
    let crc = crc32fast::hash(&file[..HEADER - 4]);
    put(file, HEADER - 4, &crc.to_le_bytes());
    let head_end = correct_servers(file).and_then(|end| correct_pages(file, end));
    let (Some(head_end), Some(tail)) = (head_end, file.len().checked_sub(TOTALS + TRAILER)) else {
        return;
    };
    let count = u64_at(file, tail) as usize;
    let entry_bytes = if u32_at(file, 20) & 1 == 1 {
        ENTRY + DIGEST
    } else {
        ENTRY
    };
    let Some(table_bytes) = count.checked_mul(entry_bytes) else {
        return;
    };
    // The poisoned ranges have the rest of the footer, unless its size is corrected.
    let footer_bytes = if how & 2 == 0 {
        u64_at(file, tail + TOTALS + 16) as usize
    } else {
        0
    };
    let Some(table) = tail.checked_sub(table_bytes.max(footer_bytes.saturating_sub(TOTALS))) else {
        return;
    };
    if table < head_end {
        return;
    }
    for entry in (table..table + table_bytes).step_by(entry_bytes) {
        if let Some(position) = padding.position_of(u64_at(file, entry + 16)) {
            correct_chunk(file, position, entry, entry_bytes, head_end..table);
        }
    }
    if how & 2 != 0 {
        correct_sums(file, table, tail, entry_bytes);
        put(
            file,
            tail + TOTALS + 8,
            &padding.offset_of(table).to_le_bytes(),
        );
    }
    let mut hasher = blake3::Hasher::new();
    hasher
        .update(&file[..head_end])
        .update(&file[table..tail + 24]);
    put(file, tail + TOTALS + 24, hasher.finalize().as_bytes());
}

/// Corrects the CRC of the server section. Returns its end, if it is within the file.
fn correct_servers(file: &mut [u8]) -> Option<usize> {
    let records = (u32_at(file, 32) as usize).checked_mul(SERVER)?;
    let end = HEADER.checked_add(records)?;
    let crc = crc32fast::hash(file.get(HEADER..end)?);
    file.get_mut(end..end + 4)?
        .copy_from_slice(&crc.to_le_bytes());
    Some(end + 4)
}

/// Corrects the CRC of the allocation table at `from`, if there is one. Returns its end, if it is
/// within the file.
fn correct_pages(file: &mut [u8], from: usize) -> Option<usize> {
    if u32_at(file, 20) & 2 == 0 {
        return Some(from);
    }
    let end = usize::try_from(u64_at(file, 169))
        .ok()
        .and_then(|bytes| from.checked_add(bytes))?;
    let (at, crc_at) = (file.get(from..end)?, end.checked_sub(4)?);
    let crc = crc32fast::hash(at.get(..crc_at.checked_sub(from)?)?);
    put(file, crc_at, &crc.to_le_bytes());
    Some(end)
}

/// Corrects the CRC of a chunk in its table entry and its header, the other fields of the header,
/// and the hash if the file is signed. The MAC needs a key, and remains wrong.
fn correct_chunk(
    file: &mut [u8],
    position: usize,
    entry: usize,
    entry_bytes: usize,
    chunks: std::ops::Range<usize>,
) {
    let stored = u32_at(file, entry + 12) as usize;
    let Some(from) = position
        .checked_add(28)
        .filter(|_| position >= chunks.start)
    else {
        return;
    };
    let Some(end) = from.checked_add(stored).filter(|end| *end <= chunks.end) else {
        return;
    };
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&file[40..56]);
    hasher.update(&file[entry..entry + 12]);
    hasher.update(&file[entry + 24..entry + 25]);
    hasher.update(&file[from..end]);
    let crc = hasher.finalize().to_le_bytes();
    put(file, entry + 28, &crc);
    put(file, position, b"CHNK");
    put(file, position + 4, &[file[entry + 24], 0, 0, 0]);
    file.copy_within(entry..entry + 16, position + 8);
    put(file, position + 24, &crc);
    let is_signed = entry_bytes > ENTRY;
    let mut hashed = Some(from..end);
    if file[entry + 25] == 1 {
        hashed = correct_index(&mut file[..chunks.end], position, end, is_signed);
    }
    if is_signed && let Some(hashed) = hashed {
        let digest = blake3::hash(&[&file[position..from], &file[hashed]].concat());
        put(file, entry + ENTRY, digest.as_bytes());
    }
}

/// Corrects the checksums in the piece index at `index`, which belongs to the chunk whose header is
/// at `chunk`. Returns the range of the index, if it and its pieces are within the file.
fn correct_index(
    file: &mut [u8],
    chunk: usize,
    index: usize,
    is_signed: bool,
) -> Option<std::ops::Range<usize>> {
    let piece_bytes = if file[chunk + 4] == 0 { 8192 } else { 32768 };
    let record_bytes = 4 + if is_signed { DIGEST } else { 4 };
    let mut record = index;
    let mut start = chunk + 28;
    for piece in 0..u32_at(file, chunk + 16).div_ceil(piece_bytes) {
        let end = chunk + 28 + u32_at(file.get(record..record + record_bytes)?, 0) as usize;
        let stored = file.get(start..end)?;
        if is_signed {
            let hash = blake3::hash(stored);
            put(file, record + 4, hash.as_bytes());
        } else {
            let covered = [&file[chunk + 24..chunk + 28], &piece.to_le_bytes(), stored].concat();
            put(file, record + 4, &crc32fast::hash(&covered).to_le_bytes());
        }
        start = end;
        record += record_bytes;
    }
    Some(index..record)
}

fn correct_sums(file: &mut [u8], table: usize, tail: usize, entry_bytes: usize) {
    let entries = || (table..tail).step_by(entry_bytes);
    let length: u64 = entries().map(|at| u64::from(u32_at(file, at + 8))).sum();
    let stored: u64 = entries().map(|at| u64::from(u32_at(file, at + 12))).sum();
    put(file, tail + 8, &length.to_le_bytes());
    put(file, tail + 16, &stored.to_le_bytes());
    put(
        file,
        tail + TOTALS + 16,
        &((tail + TOTALS - table) as u64).to_le_bytes(),
    );
}

fn put(file: &mut [u8], at: usize, bytes: &[u8]) {
    file[at..at + bytes.len()].copy_from_slice(bytes);
}

fn u32_at(file: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(std::array::from_fn(|i| file[at + i]))
}

fn u64_at(file: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(std::array::from_fn(|i| file[at + i]))
}
