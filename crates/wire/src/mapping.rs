//! Messages about mapped memory: between the pager of a machine and the home server of blocks, and
//! reports for people.
//!
//! Blocks and bytes are counted from the start of the server's memory. Crate `coherence` has the
//! rules.

use std::ops::Range;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::meta::Fence;
use crate::{BLOCK_SIZE, Malformed, limits};

/// Right to a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Mode {
    /// No access.
    None,
    /// Loads. Other machines may have copies too.
    Read,
    /// Loads and stores. No other machine has access.
    Write,
}

/// Userfault level of access that the system allows to a mapping.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UserfaultLevel {
    /// The memory can be used like any other.
    Full,
    /// System calls such as `read(2)` fail with `EFAULT` if a page needs a fault: at its first
    /// access, and again after each snapshot, write-back or recall. Loads and stores work. The
    /// remedy is `sudo setfacl -m u:$USER:rw /dev/userfaultfd`.
    UserCode,
    /// A plain shared mapping of the segment, because the system forbids userfaultfd(2). The server
    /// cannot stop its stores. So snapshots and long requests are not exact in these blocks, and
    /// other machines cannot map them.
    Plain,
}

impl UserfaultLevel {
    /// The name in JSON and in tables.
    pub fn name(self) -> &'static str {
        match self {
            UserfaultLevel::Full => "full",
            UserfaultLevel::UserCode => "user_code",
            UserfaultLevel::Plain => "plain",
        }
    }

    /// The difference to the full userfault level, as a sentence.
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

/// Bytes that a program maps, and its right to them.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct MappingSpec {
    /// Mapped bytes.
    pub bytes: Range<u64>,
    /// Fencing token, for leased memory.
    pub fence: Option<Fence>,
    /// Whether the bytes are an allocation. The mapping then ends when they get another owner.
    pub is_allocation: bool,
    /// Number of the program's choice, by which IS_MAPPED finds the mapping; 0 for none.
    pub tag: u64,
}

impl MappingSpec {
    /// Whether the mapping contains any of these bytes.
    pub fn overlaps(&self, bytes: &Range<u64>) -> bool {
        self.bytes.start < bytes.end && bytes.start < self.bytes.end
    }

    /// Blocks that contain the mapped bytes.
    pub fn blocks(&self) -> Range<u64> {
        self.bytes.start / BLOCK_SIZE..self.bytes.end.div_ceil(BLOCK_SIZE)
    }
}

/// A mapping as its program describes it.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct MappingInfo {
    /// Process id on the program's machine. If several programs of a pager have this claim, that of
    /// one of them.
    pub pid: u32,
    /// Userfault level of access.
    pub userfault_level: UserfaultLevel,
    /// Mapped bytes.
    pub spec: MappingSpec,
}

/// PAGER_ATTACH: makes this connection the link of a pager. The reply is [`Attached`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attach {
    /// Random number other than 0, by which the server recognizes the pager on a new connection.
    pub token: u64,
    /// Whether the pager was attached before. It is rejected then if the server has given it up.
    pub resumes: bool,
    /// Name of the pager's machine, for reports.
    pub machine: String,
}

/// Reply to PAGER_ATTACH.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attached {
    /// Time without an exchange after which the pager is expired, in milliseconds.
    pub lease_ms: u64,
    /// Time without an exchange after which the server gives the pager up, in milliseconds.
    pub expel_after_ms: u64,
    /// State of the pager. If it is not live, it may only give blocks until [`ToHome::Rejoin`].
    pub pager_state: PagerState,
}

/// State of a pager at a home that has not given it up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum PagerState {
    /// It has a lease.
    #[default]
    Live,
    /// Its lease has ended, and it still holds all its blocks.
    Expired,
    /// It is expired, and the home has taken a block from it.
    LeaseBroken,
}

/// Request for blocks.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Fetch {
    /// The blocks. All but the needed one are read ahead.
    pub blocks: Range<u64>,
    /// Right that the pager wants.
    pub mode: Mode,
    /// Whether the pager has copies of all of them.
    pub has_copy: bool,
    /// Accessed byte of the needed block, for reports.
    pub offset: u16,
    /// Block for which a program waits. Without one, the fetch neither waits nor recalls.
    pub needed: Option<u64>,
}

/// Change of a pager's right to blocks.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Transfer {
    /// The blocks.
    pub blocks: Range<u64>,
    /// Right of the pager afterwards.
    pub mode: Mode,
    /// Whether the frame carries the contents of the blocks.
    pub has_bytes: bool,
}

/// Demand to return blocks.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Recall {
    /// The blocks.
    pub blocks: Range<u64>,
    /// Right that the pager may keep.
    pub keeps: Mode,
}

/// Message of a pager.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ToHome {
    /// Asks for blocks. The reply is a grant, [`ToPager::Lost`] or [`ToPager::Skipped`].
    Fetch(Fetch),
    /// Returns blocks, or only their bytes. The reply to the frame confirms that.
    Return(Transfer),
    /// Replies to the oldest recall. Changed blocks were given before this message.
    RecallAck,
    /// Announces a claim under a number of the pager's choice, or changes its process id.
    Map(u32, MappingInfo),
    /// The mappings with this number cannot store any more.
    Unmap(u32),
    /// Last message of a pager that has given all changed blocks.
    Detach,
    /// Says that this connection has announced all claims.
    Announced,
    /// Says that the pager has given all changed blocks, and holds none. It is live again.
    Rejoin,
    /// Last message of a pager whose changed blocks must not be used. The home gives it up.
    Abandon,
    /// Reports the age of the oldest store that the home lacks, in milliseconds.
    OldestStore(Option<u64>),
}

/// Message of a home server.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ToPager {
    /// Grants blocks of a fetch, with the needed one.
    Grant(Transfer),
    /// This needed block of a fetch is lost or torn.
    Lost(u64),
    /// Demands blocks back.
    Recall(Recall),
    /// Allows the claim with this number.
    Mapped(u32),
    /// Rejects or ends the claim with this number, for this reason.
    Revoke(u32, String),
    /// Grants nothing of the fetch that begins at this block, and has no needed one.
    Skipped(u64),
    /// Grants blocks that contain only zeros, in place of a [`ToPager::Grant`] with their bytes.
    Zeros(Range<u64>, Mode),
}

/// A message that may carry the contents of blocks.
pub trait Message: Serialize + DeserializeOwned {
    /// Number of blocks whose contents it carries.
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

/// Parses a body of PAGER_EXCHANGE or PAGER_PUSH: a list of messages, and then the contents of the
/// blocks that they carry. Returns each message with its bytes.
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

/// Reply to MAPPINGS: the use of one server's memory through pointers. Addresses are those of the
/// cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MappingsReport {
    /// The mappings; those with the most faults if there are more than
    /// [`limits::MAX_REPORTED_MAPPINGS`].
    pub mappings: Vec<MappingReport>,
    /// Blocks that moved between machines in the last seconds, the busiest first.
    pub busy_blocks: Vec<BusyBlock>,
    /// Faults that the server has served since its start.
    pub faults: u64,
    /// The pagers that the server has not given up.
    pub pagers: Vec<PagerReport>,
}

/// A pager as one server sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PagerReport {
    /// Name of its machine; `unknown` if it has not connected since the start of the server.
    pub machine: String,
    /// Whether its lease has ended.
    pub is_expired: bool,
    /// Time since its last exchange, or since the start of the server, in milliseconds.
    pub quiet_ms: u64,
    /// Time until it is given up if it makes no exchange, in milliseconds.
    pub expel_in_ms: u64,
    /// Age of its oldest store that the server lacks, in milliseconds.
    pub oldest_store_ms: Option<u64>,
    /// Blocks that an expired pager may have changed. They are lost if it is given up.
    pub poisoned_blocks: u64,
}

/// The part of a mapping that belongs to one server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MappingReport {
    /// Name of the program's machine.
    pub machine: String,
    /// Process id on that machine.
    pub pid: u32,
    /// Userfault level of access.
    pub userfault: UserfaultLevel,
    /// Whether the program maps the segment itself. Otherwise it maps the cache of a pager.
    pub is_in_place: bool,
    /// First address.
    pub addr: u64,
    /// Length in bytes.
    pub len: u64,
    /// Faults that the server has served for it.
    pub faults: u64,
}

/// A block that moves between machines.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BusyBlock {
    /// Mean rate of its moves.
    pub moves_per_second: u64,
    /// The last two machines that asked for it, each with the accessed address.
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
