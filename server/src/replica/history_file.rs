//! Saves the history of recent operations at shutdown, and loads it when a server restarts on the
//! same segment.
//!
//! Without this, restarting all servers would leave none of them able to deduplicate older retries.
//! We don't sync the file, because the memory wouldn't survive a power loss either. A missing or
//! damaged file merely shortens the history. `docs/internals/segment.md` describes the format.

use std::io::{self, BufWriter, Read, Write};
use std::path::Path;
use std::sync::Arc;

use mcomp_net::private::open_own;
use mcomp_quorum::{Ballot, OpId, Proposal, RESULTS};
use mcomp_wire::replica::{BlockStep, OpResult};
use rustix::fs::OFlags;

use super::Replicas;
use super::block_contents::{BlockOpReply, from_step, packed};
use super::history::{MAX_PAGES, PAGE_SIZE, Page};

const MAGIC: &[u8; 8] = b"MCOMPHI2";
/// Encoded size of one history record, excluding its results.
const STEP_LEN: usize = 8 * 8 + 1;
/// Maximum size of the file.
const MAX_BYTES: usize = MAX_PAGES * PAGE_SIZE * (STEP_LEN + OpResult::LEN);

impl Replicas {
    /// Writes the history to its file. Call this only after the server has stopped.
    pub(crate) fn save_history(&self) {
        for shard in &self.shards {
            shard.lock().history.close_page();
        }
        let pages = Vec::from(std::mem::take(&mut *self.full_pages.lock()));
        let path = &self.history_path;
        if !pages.is_empty()
            && let Err(error) = write(path, &self.head_of_history(), &pages)
        {
            tracing::warn!(
                path = %path.display(),
                %error,
                "the results of the last operations were not saved"
            );
        }
    }

    /// Loads the history that was saved at the last shutdown, and deletes the file.
    pub(super) fn load_history(&self) {
        let path = &self.history_path;
        if path.symlink_metadata().is_err() {
            return;
        }
        match read(path) {
            Ok(bytes) => {
                // Ignore a file that was saved for a different segment, since its ballots refer to
                // other values.
                let mut steps = bytes
                    .strip_prefix(&self.head_of_history()[..])
                    .unwrap_or_default();
                while let Some((block, proposal)) = parse_step(&mut steps) {
                    // Skip the blocks of a removed server. If a new server takes over those
                    // addresses, it will reuse the same ballots for different values.
                    if self.home(block).is_some() {
                        self.shard(block).lock().history.record(block, proposal);
                    }
                }
            }
            Err(error) => {
                tracing::warn!(
                    path = %path.display(),
                    %error,
                    "the results of the last operations are lost"
                );
            }
        }
        // Failing to delete the file is harmless, because its records never become wrong.
        let _ = std::fs::remove_file(path);
    }

    fn head_of_history(&self) -> Vec<u8> {
        [&MAGIC[..], &self.segment.segment_id()].concat()
    }
}

fn write(path: &Path, head: &[u8], pages: &[Arc<Page>]) -> io::Result<()> {
    let mut file = BufWriter::new(open_own(path, OFlags::TRUNC)?);
    let mut hasher = crc32fast::Hasher::new();
    let mut bytes = head.to_vec();
    for page in pages {
        for (block, proposal) in page.proposals() {
            emit_step(block, &proposal, &mut bytes);
        }
        hasher.update(&bytes);
        file.write_all(&bytes)?;
        bytes.clear();
    }
    file.write_all(&hasher.finalize().to_le_bytes())?;
    file.flush()
}

/// Reads the file, verifies the trailing checksum, and returns the bytes before it.
fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    open_own(path, OFlags::empty())?
        .take(MAX_BYTES as u64)
        .read_to_end(&mut bytes)?;
    let checked = bytes
        .split_last_chunk()
        .filter(|(rest, crc)| crc32fast::hash(rest).to_le_bytes() == **crc);
    let Some(len) = checked.map(|(rest, _)| rest.len()) else {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "the file has a wrong checksum",
        ));
    };
    bytes.truncate(len);
    Ok(bytes)
}

fn emit_step(block: u64, proposal: &Proposal<&[(OpId, BlockOpReply)]>, out: &mut Vec<u8>) {
    let Proposal {
        ballot,
        origin,
        expired_up_to,
        results,
    } = *proposal;
    for number in [
        block,
        ballot.to_bits(),
        origin.parent.to_bits(),
        expired_up_to,
    ] {
        out.extend_from_slice(&number.to_le_bytes());
    }
    for word in origin.expired_parts.0 {
        out.extend_from_slice(&word.to_le_bytes());
    }
    out.push(origin.added);
    for (id, reply) in results {
        out.extend_from_slice(&packed(*id, *reply));
    }
}

/// Parses one history record and advances `bytes` past it. Returns `None` if there is no valid
/// record.
fn parse_step<'a>(
    bytes: &mut &'a [u8],
) -> Option<(
    u64,
    Proposal<impl ExactSizeIterator<Item = (OpId, BlockOpReply)> + use<'a>>,
)> {
    let (head, rest) = bytes.split_first_chunk::<STEP_LEN>()?;
    let (numbers, _) = head.as_chunks();
    let [block, ballot, parent, floor, expired_parts @ ..]: [u64; 8] =
        std::array::from_fn(|index| u64::from_le_bytes(numbers[index]));
    let added = usize::from(head[STEP_LEN - 1]);
    if added > RESULTS {
        return None;
    }
    let (results, rest) = rest.split_at_checked(added * OpResult::LEN)?;
    *bytes = rest;
    let step = BlockStep {
        parent,
        expired_parts,
        floor,
        results,
    };
    Some((block, from_step(Ballot::from_bits(ballot), &step)))
}
