//! The record format of the write-ahead log (WAL), with one record per [`PersistBatch`].
//!
//! A record consists of the length and CRC-32 of its body, followed by the body in postcard
//! encoding, and is padded to whole pages. The server fills the WAL file from the start. After
//! checkpointing the records into its database, it starts over at the beginning of the file; each
//! such pass is a *lap*. Every record carries its lap number and sequence number, so that a reader
//! can recognize leftovers from earlier laps. The checksum reveals a torn last record.
//!
//! The file IO and the checkpoints are in `server/src/metadata/wal.rs`.

use mcomp_wire::control;

use crate::persist::PersistBatch;

/// Records are aligned to this size, so that a torn write cannot damage an earlier record in the
/// same page.
const PAGE_BYTES: usize = 4096;
const HEAD_LEN: usize = 8;

/// Encodes `batch` as a record, padded to whole pages. `lap` counts how often the file has been
/// reused from the start, and `number` is the record's position within that pass.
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

/// Decodes the records written in pass `lap` over the file, in order. Stops at the first record
/// that is torn or left over from an earlier pass.
pub fn decode_records(mut wal: &[u8], lap: u64) -> impl Iterator<Item = PersistBatch> {
    (0..).map_while(move |number| {
        let (place, batch, rest) = decode_record(wal)?;
        wal = rest;
        (place == (lap, number)).then_some(batch)
    })
}

/// Decodes the record at the start of `bytes`. Returns its `(lap, number)`, its batch, and the
/// bytes that follow it.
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
