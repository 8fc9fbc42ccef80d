//! The format of the write-ahead log (WAL): one record for each [`PersistBatch`].
//!
//! A record contains the length and the CRC-32 of its body, then the body in postcard. It is padded
//! to whole pages. The server fills the file from the start, and begins a new *lap* with a new
//! number when the database has taken over the records. Data after the last record of a lap is
//! older or incomplete.
//!
//! Leaves out: the file, and the end of a lap (`server/src/metadata/wal.rs`).

use mcomp_wire::control;

use crate::persist::PersistBatch;

/// Records begin at multiples of this, so a write never touches a page with an earlier record.
const PAGE_BYTES: usize = 4096;
const HEAD_LEN: usize = 8;

/// Encodes the record with this number in a lap, padded to whole pages.
pub fn encode_record(lap: u64, number: u64, batch: &PersistBatch) -> Vec<u8> {
    let body = control::encode(&(lap, number, batch));
    let length = u32::try_from(body.len()).expect("a batch is smaller than 4 GiB");
    let head = [length, crc32fast::hash(&body)]
        .map(u32::to_le_bytes)
        .concat();
    let mut bytes = [head, body].concat();
    bytes.resize(bytes.len().next_multiple_of(PAGE_BYTES), 0);
    bytes
}

/// Decodes the records of a lap, in order.
pub fn decode_records(mut wal: &[u8], lap: u64) -> impl Iterator<Item = PersistBatch> {
    (0..).map_while(move |number| {
        let (place, batch, rest) = decode_record(wal)?;
        wal = rest;
        (place == (lap, number)).then_some(batch)
    })
}

/// Decodes the first record: its lap and number, the batch, and the bytes after the record.
fn decode_record(bytes: &[u8]) -> Option<((u64, u64), PersistBatch, &[u8])> {
    let (head, rest) = bytes.split_first_chunk::<HEAD_LEN>()?;
    let [length, checksum] =
        [0, 4].map(|at| u32::from_le_bytes([head[at], head[at + 1], head[at + 2], head[at + 3]]));
    let body = rest
        .get(..length as usize)
        .filter(|body| crc32fast::hash(body) == checksum)?;
    let (lap, number, batch) = control::decode(body).ok()?;
    let end = (HEAD_LEN + body.len()).next_multiple_of(PAGE_BYTES);
    Some(((lap, number), batch, bytes.get(end..).unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::persist::LogEntry;

    fn batch(index: u64, length: usize) -> PersistBatch {
        let entry = LogEntry {
            index,
            term: 1,
            data: vec![index as u8; length],
            change: None,
        };
        PersistBatch {
            entries: vec![entry],
            ..PersistBatch::default()
        }
    }

    #[test]
    fn only_complete_records_of_the_lap_are_found() {
        let lap: Vec<PersistBatch> = (1..4).map(|index| batch(index, 5000)).collect();
        let bytes: Vec<u8> = (0..)
            .zip(&lap)
            .flat_map(|(number, batch)| encode_record(5, number, batch))
            .collect();
        let count = |bytes: &[u8], lap| decode_records(bytes, lap).count();
        assert_eq!(decode_records(&bytes, 5).collect::<Vec<_>>(), lap);
        assert_eq!(count(&bytes, 6), 0, "another lap");
        let first = encode_record(6, 0, &batch(4, 5000));
        assert_eq!(
            count(&[&first, &bytes[first.len()..]].concat(), 6),
            1,
            "the next records belong to the previous lap"
        );
        let shorter = encode_record(6, 0, &batch(4, 1));
        assert_eq!(
            count(&[&shorter, &bytes[shorter.len()..]].concat(), 6),
            1,
            "the next page is in the middle of an old record"
        );
        let mut torn = bytes.clone();
        torn[first.len() + 100] ^= 1;
        assert_eq!(count(&torn, 5), 1);
        assert_eq!(
            count(&bytes[first.len()..], 5),
            0,
            "the first record of the lap is missing"
        );
        assert_eq!(count(&[0; 3 * PAGE_BYTES], 0), 0);
    }
}
