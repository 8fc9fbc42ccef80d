//! The messages that keep mapped memory coherent between machines, and the reports that show
//! mappings to an operator.
//!
//! A *pager* caches blocks for the programs on its machine. It connects to each block's *home* (the
//! server that stores the block) and sends an [`Attach`]. After that, it sends batches of
//! [`ToHome`] messages in PAGER_EXCHANGE frames, one at a time. The home sends [`ToPager`] messages
//! in its replies, or in a PAGER_PUSH between two exchanges. The `coherence` crate implements the
//! protocol and explains its rules.
//!
//! In these messages, block indices and byte offsets are relative to the start of the home's
//! memory. Only the reports use cluster-wide addresses.

use std::ops::Range;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::meta::Fence;
use crate::{BLOCK_SIZE, Malformed, limits};

/// The access that a pager has to a block, ordered from weakest to strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Mode {
    /// No access.
    None,
    /// Read-only access. Other machines can cache the block too.
    Read,
    /// Exclusive read and write access. No other machine can use the block.
    Write,
}

/// How much of userfaultfd(2) the operating system lets a program use, which determines what its
/// mappings can do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UserfaultLevel {
    /// All page faults can be handled, so the mapping behaves like ordinary memory.
    Full,
    /// Only page faults in user code can be handled. Loads and stores work, but a system call such
    /// as `read(2)` fails with `EFAULT` if it touches a page that would fault. That is the case on
    /// first access, and again after each snapshot, write-back or recall of the page. To lift this
    /// restriction, run `sudo setfacl -m u:$USER:rw /dev/userfaultfd`.
    UserCode,
    /// The system forbids userfaultfd(2), so the program uses a plain shared mapping of the
    /// server's segment. The server can't pause its stores. As a result, snapshots and long
    /// requests can see these blocks in an inconsistent state, and other machines can't map them.
    Plain,
}

impl UserfaultLevel {
    /// Returns the name used in JSON and in command output.
    pub fn name(self) -> &'static str {
        match self {
            UserfaultLevel::Full => "full",
            UserfaultLevel::UserCode => "user_code",
            UserfaultLevel::Plain => "plain",
        }
    }

    /// Describes for the user what doesn't work at this level, or returns `None` if everything
    /// works.
    pub fn limit(self) -> Option<&'static str> {
        match self {
            UserfaultLevel::Full => None,
            UserfaultLevel::UserCode => Some("system calls on mapped memory may fail with EFAULT"),
            UserfaultLevel::Plain => {
                Some("snapshots of mapped memory are not exact, and other machines cannot map it")
            }
        }
    }
}

/// The range of a server's memory that a program maps, and the conditions under which the mapping
/// is valid.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct MappingSpec {
    /// The mapped byte range, relative to the start of the server's memory.
    pub bytes: Range<u64>,
    /// The lease's fencing token, if the memory is leased.
    pub fence: Option<Fence>,
    /// Whether the program mapped an allocation, as opposed to plain addresses. If so, the mapping
    /// is revoked when the memory is reused for another allocation.
    pub is_allocation: bool,
    /// An ID chosen by the program, or 0 for none. Other processes can send it in an IS_MAPPED
    /// request to find out whether the mapping still exists.
    pub tag: u64,
}

impl MappingSpec {
    /// Whether the mapping overlaps this byte range.
    pub fn overlaps(&self, bytes: &Range<u64>) -> bool {
        self.bytes.start < bytes.end && bytes.start < self.bytes.end
    }

    /// Returns the range of blocks that the mapping touches.
    pub fn blocks(&self) -> Range<u64> {
        self.bytes.start / BLOCK_SIZE..self.bytes.end.div_ceil(BLOCK_SIZE)
    }
}

/// A mapping, together with details about the program that made it.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct MappingInfo {
    /// The program's process ID on its own machine. If several programs share this mapping through
    /// one pager, it is the ID of any one of them.
    pub pid: u32,
    /// How much of userfaultfd the program is allowed to use.
    pub userfault_level: UserfaultLevel,
    /// What the program maps.
    pub spec: MappingSpec,
}

/// The body of PAGER_ATTACH, with which a pager registers at a server or reconnects to it. The
/// connection replaces any earlier one from the same pager. The reply is [`Attached`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attach {
    /// A random number by which the server recognizes the pager when it reconnects. It must not be
    /// 0 or `u64::MAX`.
    pub token: u64,
    /// Whether the pager is reconnecting, as opposed to attaching for the first time. The server
    /// rejects a reconnect if it has expelled the pager in the meantime.
    pub resumes: bool,
    /// The name of the pager's machine, which is only used in reports.
    pub machine: String,
}

/// The server's reply to PAGER_ATTACH, which tells the pager its timeouts and its current state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attached {
    /// The duration of the pager's lease in milliseconds. Each PAGER_EXCHANGE request renews it.
    pub lease_ms: u64,
    /// How many milliseconds the pager can go without a PAGER_EXCHANGE before the server expels it
    /// and stops waiting for its dirty blocks.
    pub expel_after_ms: u64,
    /// The state of the pager's lease. Unless it is live, the pager can't fetch blocks until it has
    /// returned its dirty ones and sent [`ToHome::Rejoin`].
    pub pager_state: PagerState,
}

/// The state of a pager's lease at one server. A pager that the server has expelled has no state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum PagerState {
    /// The pager's lease is valid.
    #[default]
    Live,
    /// The lease has expired, but the server hasn't taken any block away from the pager.
    Expired,
    /// The lease has expired, and the server has since reassigned at least one of the pager's
    /// blocks to a writer. The pager's cached copies may be stale.
    LeaseBroken,
}

/// A pager's request for access to a range of blocks, usually caused by a page fault.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Fetch {
    /// The requested blocks. All except `needed` are read-ahead, which the server can decline.
    pub blocks: Range<u64>,
    /// The access that the pager is asking for.
    pub mode: Mode,
    /// Whether the pager already caches all these blocks and only wants write access, so that the
    /// server can omit their contents.
    pub has_copy: bool,
    /// The offset of the faulting byte within the `needed` block. It is only used in reports.
    pub offset: u16,
    /// The block that a program is waiting for. `None` makes the fetch pure read-ahead, for which
    /// the server neither waits nor recalls blocks from other pagers.
    pub needed: Option<u64>,
}

/// A transfer of blocks between a server and a pager: either a grant to the pager, or a return to
/// the server.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Transfer {
    /// The blocks being granted or returned.
    pub blocks: Range<u64>,
    /// The access that the pager has to the blocks after the transfer.
    pub mode: Mode,
    /// Whether the blocks' contents are included, at the end of the frame.
    pub has_bytes: bool,
}

/// A server's request that a pager invalidate its cached blocks or downgrade them to read-only.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Recall {
    /// The blocks being recalled.
    pub blocks: Range<u64>,
    /// The access that the pager is allowed to keep.
    pub keeps: Mode,
}

/// A message from a pager to the home server of its blocks.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ToHome {
    /// Requests blocks. The server answers with [`ToPager::Grant`], [`ToPager::Zeros`],
    /// [`ToPager::Lost`] or [`ToPager::Skipped`].
    Fetch(Fetch),
    /// Gives up access to blocks, writes back their contents, or both. The pager resends this after
    /// a reconnect until the server has replied to the frame that carried it.
    Return(Transfer),
    /// Acknowledges the oldest outstanding recall. The pager must already have returned the
    /// recalled blocks that were dirty.
    RecallAck,
    /// Registers a mapping under an ID that the pager chooses. The server answers with
    /// [`ToPager::Mapped`] or [`ToPager::Revoke`]. If the ID is already registered, this updates
    /// the mapping's process ID.
    Map(u32, MappingInfo),
    /// Unregisters the mapping with this ID, once no program can store through it any more.
    Unmap(u32),
    /// The final message of a pager that is shutting down cleanly, after it has returned all dirty
    /// blocks.
    Detach,
    /// Tells the server that the pager has registered all its mappings on this connection, so the
    /// server can forget any others from earlier connections.
    Announced,
    /// Makes a pager live again after its lease expired. The pager must have returned all dirty
    /// blocks and dropped all others.
    Rejoin,
    /// The final message of a pager whose dirty blocks must not be used, because its programs may
    /// have computed them from stale data. The server expels the pager.
    Abandon,
    /// Reports the age in milliseconds of the oldest store that the pager hasn't written back yet,
    /// or `None` if there is none. The server uses this only for monitoring.
    OldestStore(Option<u64>),
}

/// A message from a home server to a pager that caches its blocks.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ToPager {
    /// Answers a fetch by granting some or all of its blocks, including the one that a program is
    /// waiting for.
    Grant(Transfer),
    /// Fails a fetch, because the block that a program is waiting for is unreadable: its latest
    /// contents were lost, or a crash left it half-written.
    Lost(u64),
    /// Asks the pager to invalidate or downgrade blocks. The pager returns them, and then sends
    /// [`ToHome::RecallAck`].
    Recall(Recall),
    /// Accepts the mapping with this ID, so that the pager can fetch its blocks.
    Mapped(u32),
    /// Rejects or revokes the mapping with this ID, for the given reason. The pager answers with
    /// [`ToHome::Unmap`].
    Revoke(u32, String),
    /// Declines a read-ahead fetch that no program is waiting for. The value is the first block of
    /// that fetch.
    Skipped(u64),
    /// Like [`ToPager::Grant`], for blocks that contain only zeros. Their contents are not sent.
    Zeros(Range<u64>, Mode),
}

/// A message between a pager and a server, in either direction. Some of these messages come with
/// block contents, which are appended to the frame.
pub trait Message: Serialize + DeserializeOwned {
    /// Returns the number of blocks whose contents accompany this message.
    fn carried_blocks(&self) -> u64;
}

impl Transfer {
    fn carried_blocks(&self) -> u64 {
        if self.has_bytes {
            self.blocks.end.saturating_sub(self.blocks.start)
        } else {
            0
        }
    }
}

impl Message for ToHome {
    fn carried_blocks(&self) -> u64 {
        if let ToHome::Return(returned) = self {
            returned.carried_blocks()
        } else {
            0
        }
    }
}

impl Message for ToPager {
    fn carried_blocks(&self) -> u64 {
        if let ToPager::Grant(grant) = self {
            grant.carried_blocks()
        } else {
            0
        }
    }
}

/// Parses the body of a PAGER_EXCHANGE or PAGER_PUSH frame, which is a list of messages followed by
/// the contents of the blocks that they carry. Returns each message paired with its block contents.
pub fn parse<M: Message>(body: &[u8]) -> Result<Vec<(M, &[u8])>, Malformed> {
    let (count, _) = postcard::take_from_bytes::<usize>(body).map_err(|_| Malformed::Short)?;
    if count > limits::MAX_PAGER_MESSAGES {
        return Err(Malformed::TooMany {
            count,
            max: limits::MAX_PAGER_MESSAGES,
        });
    }
    let (messages, mut rest) =
        postcard::take_from_bytes::<Vec<M>>(body).map_err(|_| Malformed::Short)?;
    let mut parsed = Vec::with_capacity(messages.len());
    for message in messages {
        let len = message.carried_blocks().saturating_mul(BLOCK_SIZE) as usize;
        let bytes = rest.split_off(..len).ok_or(Malformed::Short)?;
        parsed.push((message, bytes));
    }
    if rest.is_empty() {
        Ok(parsed)
    } else {
        Err(Malformed::Trailing(rest.len()))
    }
}

/// A server's reply to MAPPINGS, which shows an operator who maps its memory. All addresses in the
/// report are cluster-wide.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MappingsReport {
    /// The mappings of this server's memory. If there are more than
    /// [`limits::MAX_REPORTED_MAPPINGS`], only those with the most page faults are listed.
    pub mappings: Vec<MappingReport>,
    /// The blocks that have bounced between machines in the last few seconds, busiest first.
    pub busy_blocks: Vec<BusyBlock>,
    /// The number of page faults that the server has served since it started.
    pub faults: u64,
    /// The pagers attached to this server, including those whose lease has expired.
    pub pagers: Vec<PagerReport>,
}

/// What one server knows about a pager, for status reports.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PagerReport {
    /// The name of the pager's machine, or `unknown` if the pager hasn't reconnected since the
    /// server restarted.
    pub machine: String,
    /// Whether the pager's lease has expired.
    pub is_expired: bool,
    /// Milliseconds since the pager last contacted the server, or since the server started if it
    /// hasn't yet.
    pub quiet_ms: u64,
    /// Milliseconds until the server expels the pager, unless it hears from it first.
    pub expel_in_ms: u64,
    /// The age in milliseconds of the oldest store that the pager has yet to write back, if there
    /// is one.
    pub oldest_store_ms: Option<u64>,
    /// The number of blocks that are unreadable because this pager's lease expired while it could
    /// write to them. Their latest contents are lost if the pager is expelled.
    pub poisoned_blocks: u64,
}

/// One program's mapping in a status report, limited to the part that lies on the reporting server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MappingReport {
    /// The name of the machine that runs the program.
    pub machine: String,
    /// The program's process ID on its own machine.
    pub pid: u32,
    /// How much of userfaultfd the program is allowed to use.
    pub userfault: UserfaultLevel,
    /// Whether the program maps the server's segment directly, as opposed to a pager's cache.
    pub is_in_place: bool,
    /// The start address of the mapped range.
    pub addr: u64,
    /// The length of the mapped range in bytes.
    pub len: u64,
    /// The number of page faults that the server has served for this mapping.
    pub faults: u64,
}

/// A contended block that keeps bouncing between machines.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BusyBlock {
    /// How often the block changes hands, on average.
    pub moves_per_second: u64,
    /// The last two machines that requested the block, each with the address that it accessed.
    pub accesses: [(String, u64); 2],
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::encode;

    #[test]
    fn golden_map() {
        let spec = MappingSpec {
            bytes: 3..4,
            fence: None,
            is_allocation: true,
            tag: 300,
        };
        let map = ToHome::Map(
            7,
            MappingInfo {
                pid: 9,
                userfault_level: UserfaultLevel::Full,
                spec,
            },
        );
        assert_eq!(encode(&map), [3, 7, 9, 0, 3, 4, 0, 1, 0xac, 2]);
    }

    #[test]
    fn a_grant_of_zeros_has_no_bytes() {
        assert_eq!(
            parse(&[1, 6, 5, 9, 2]),
            Ok(vec![(ToPager::Zeros(5..9, Mode::Write), &[][..])])
        );
    }

    #[test]
    fn a_body_has_exactly_the_bytes_of_its_messages() {
        let give = |blocks| {
            ToHome::Return(Transfer {
                blocks,
                mode: Mode::Read,
                has_bytes: true,
            })
        };
        let mut body = encode(&vec![give(5..6), ToHome::RecallAck]);
        assert_eq!(body, [2, 1, 5, 6, 1, 1, 2]);
        assert_eq!(parse::<ToHome>(&body), Err(Malformed::Short));
        body.extend([7; 4096]);
        assert_eq!(
            parse(&body),
            Ok(vec![
                (give(5..6), &[7; 4096][..]),
                (ToHome::RecallAck, &[][..])
            ])
        );
        body.push(0);
        assert_eq!(parse::<ToHome>(&body), Err(Malformed::Trailing(1)));
        assert_eq!(
            parse::<ToHome>(&encode(&vec![give(0..u64::MAX)])),
            Err(Malformed::Short)
        );
        assert!(
            parse::<ToHome>(&encode(&vec![
                ToHome::RecallAck;
                limits::MAX_PAGER_MESSAGES + 1
            ]))
            .is_err()
        );
    }
}
