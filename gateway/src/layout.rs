//! The byte layout of a register, and the algorithm for writing one. This module does no I/O.
//!
//! A *register* is a linearizable read/write register that holds up to 1268 bytes of text, together
//! with a version number called its *tag*. Register n occupies the 4096-byte block at address
//! 4096·n. The algorithm needs only an atomic read of a block and a 16-byte compare-and-swap (CAS),
//! so any program that follows it can share registers with the gateways.
//!
//! # Layout
//!
//! Numbers are little-endian. An all-zero block is a register that has never been written.
//!
//! | bytes | content |
//! |---|---|
//! | 0..8 | the tag: the number of completed writes |
//! | 8..14 | the turn: a counter that is odd during a write and even otherwise, as in a seqlock |
//! | 14..16 | the letters `RG` |
//! | 16..2048 | slot 0: 127 words of 16 bytes |
//! | 2048..4080 | slot 1: 127 words of 16 bytes |
//! | 4080..4096 | unused |
//!
//! The first 16 bytes are the *head*. The text is double-buffered: the value with tag t is in slot
//! t mod 2. Each word of a slot consists of the turn of the write that stored it (6 bytes) and 10
//! bytes of payload. Concatenated, the payloads contain the length of the text (2 bytes), followed
//! by the text.
//!
//! # Writing
//!
//! 1. Read the whole block atomically. If the turn is odd, another write is in progress, so wait
//!    for it for a limited time.
//! 2. *Claim* the register: CAS the head from (tag t, turn u) to (t, v), where v is the next odd
//!    number after u.
//! 3. *Stage* the text in the inactive slot, (t + 1) mod 2: CAS each word that the text needs from
//!    the value seen in step 1 to (v, payload).
//! 4. *Publish* the text: CAS the head from (t, v) to (t + 1, v + 1).
//!
//! If any CAS fails, the write starts over.
//!
//! # Correctness
//!
//! Only the claim and publish steps change the head, and both increase the turn. If two writers try
//! to claim the same head, only one succeeds, so the turn of a claim uniquely identifies a write.
//!
//! **Tags are unique and have no gaps.** Only the publish step changes the tag, from t to t + 1 in
//! a single CAS. A reader therefore never sees the tag decrease.
//!
//! **A read returns the text that was written with its tag.** Suppose that write V, with turn v,
//! publishes tag t + 1. The head must have stayed (t, v) from V's claim until it published, and in
//! that time V staged all its words in the slot for t + 1. No other write W can change one of these
//! words while the tag is t + 1:
//!
//! - If W read the block before V staged the word, W's CAS expects the old word. Turns only
//!   increase, so the old word never reappears, and the CAS fails.
//! - Otherwise, W claimed a head whose turn was v or later. That head can't be (t, v), because then
//!   either W's claim or V's publish step would have failed. So W claimed (t + 1, v + 1) or a later
//!   head. W stages its text in the slot that is inactive under that head, which can be V's slot
//!   only once tag t + 2 has been published.
//!
//! **Reads and writes are linearizable,** because block reads and CAS are. A read sees the whole
//! block at one instant, and the active slot is complete at every instant. A write takes effect at
//! its publish step.
//!
//! **A writer that crashes** leaves the turn odd, but the published text intact. The next writer
//! waits briefly and then claims the register with a higher turn. Delayed CAS requests from the
//! first writer can't change what readers see, so the length of the wait affects only performance.
//!
//! **Restoring a snapshot** rolls the turn back. The servers reject requests that were sent before
//! the restore, but a write that continues afterwards can end up with the same turn as another
//! write. Both have to CAS the first word of the slot, and only one of them succeeds.
//!
//! # Limitations
//!
//! We can't protect a register from writes that ignore this algorithm. We reject a block that is
//! clearly not a register, but treat any block that starts with 16 zero bytes as a register that
//! has never been written.

/// Size of the memory block that stores one register, in bytes.
pub const BLOCK: usize = 4096;
/// Maximum length of a register's text, in bytes.
pub const TEXT_LEN_MAX: usize = WORDS * CONTENT - 2;
/// Size of a word in bytes. Registers are modified one word at a time, by compare-and-swap.
pub const WORD: usize = 16;

/// Number of words in each of a register's two text slots.
const WORDS: usize = 127;
/// Payload bytes per word. The other 6 bytes identify the write that stored the word.
const CONTENT: usize = 10;
const TURN_BITS: u32 = 48;
const TURN_MASK: u64 = (1 << TURN_BITS) - 1;
/// The letters `RG` in little-endian order. They mark a block as a register.
const MAGIC: u128 = 0x4752;

/// The value of a register: its text and its version number.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TextRegister {
    /// The version number, which counts the completed writes. 0 means that the register has never
    /// been written.
    pub tag: u64,
    /// The text, or `None` if the register has never been written.
    pub text: Option<String>,
}

/// The first word of a register's block. It contains the register's version (`tag`) and a
/// seqlock-style counter (`turn`) that is odd during a write. While this word is unchanged, so is
/// the text that readers see.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BlockHead {
    tag: u64,
    turn: u64,
}

/// The bytes of a register's block, with the head (its first word) already parsed and validated.
#[derive(Debug)]
pub struct Block<'a> {
    bytes: &'a [u8; BLOCK],
    head: BlockHead,
}

/// A compare-and-swap of one 16-byte word in a register's block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CompareAndSwap {
    /// Index of the word in the block.
    pub at: usize,
    /// The swap succeeds only if the word currently has this value.
    pub expected: u128,
    /// The value to store in the word.
    pub new: u128,
}

/// The compare-and-swap operations that make up one register write. Execute `claim` first, then the
/// operations in `stage` (in any order), and `publish` last. Stop at the first failure. A write
/// that fails is invisible to readers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WritePlan {
    /// Marks the register as being written, by making its `turn` counter odd.
    pub claim: CompareAndSwap,
    /// Store the new text in the slot that readers aren't using.
    pub stage: Vec<CompareAndSwap>,
    /// Increments the register's version, which makes the new text visible to readers.
    pub publish: CompareAndSwap,
    /// The register's version after this write.
    pub tag: u64,
}

impl<'a> Block<'a> {
    /// Interprets a block as a register. Returns `None` if its first word is neither zero nor
    /// marked with the letters `RG`.
    pub fn parse(bytes: &'a [u8; BLOCK]) -> Option<Block<'a>> {
        Some(Block {
            bytes,
            head: BlockHead::of(word_at(bytes, 0))?,
        })
    }

    /// Returns the block's first word, which changes whenever a write starts or completes.
    pub fn head(&self) -> BlockHead {
        self.head
    }

    /// Returns the register's current value, or `None` if the block doesn't contain a valid text.
    pub fn register(&self) -> Option<TextRegister> {
        let tag = self.head.tag;
        match tag {
            0 => Some(TextRegister { tag, text: None }),
            _ => Some(TextRegister {
                tag,
                text: Some(self.text(first_word(tag))?),
            }),
        }
    }

    /// Computes the compare-and-swap operations that write `text`, which must be at most
    /// [`TEXT_LEN_MAX`] bytes long. If another write is in progress, the plan preempts it.
    ///
    /// Returns `None` if the register's `tag` or `turn` counter would overflow. A real register
    /// would need 2^47 writes to get there, but unrelated data that happens to look like a register
    /// can contain any values.
    pub fn plan(&self, text: &str) -> Option<WritePlan> {
        let BlockHead { tag, turn } = self.head;
        let claimed = BlockHead {
            tag,
            turn: (turn + 1) | 1,
        };
        let published = BlockHead {
            tag: tag.checked_add(1)?,
            turn: claimed.turn + 1,
        };
        if published.turn > TURN_MASK {
            return None;
        }
        let words = (first_word(published.tag)..).zip(words_of(text, claimed.turn));
        Some(WritePlan {
            claim: CompareAndSwap {
                at: 0,
                expected: word_at(self.bytes, 0),
                new: claimed.word(),
            },
            stage: words
                .map(|(at, new)| CompareAndSwap {
                    at,
                    expected: word_at(self.bytes, at),
                    new,
                })
                .collect(),
            publish: CompareAndSwap {
                at: 0,
                expected: claimed.word(),
                new: published.word(),
            },
            tag: published.tag,
        })
    }

    /// Decodes the text in the slot that starts at word `first`. Returns `None` unless the text is
    /// valid UTF-8 and all its words were stored by a single write, which means that they carry the
    /// same odd `turn` counter.
    fn text(&self, first: usize) -> Option<String> {
        let slot = &self.bytes[first * WORD..][..WORDS * WORD];
        let content: Vec<u8> = slot
            .chunks(WORD)
            .flat_map(|word| &word[WORD - CONTENT..])
            .copied()
            .collect();
        let len = usize::from(u16::from_le_bytes([content[0], content[1]]));
        let text = content.get(2..2 + len)?;
        let mut turns = slot
            .chunks(WORD)
            .take((2 + len).div_ceil(CONTENT))
            .map(|word| &word[..WORD - CONTENT]);
        let turn = turns.next()?;
        let is_valid = turn[0] % 2 == 1 && turns.all(|other| other == turn);
        if !is_valid {
            return None;
        }
        String::from_utf8(text.to_vec()).ok()
    }
}

impl BlockHead {
    /// Whether a write has started but not completed. The writer might have crashed.
    pub fn is_claimed(self) -> bool {
        !self.turn.is_multiple_of(2)
    }

    fn word(self) -> u128 {
        u128::from(self.tag) | (u128::from(self.turn) << 64) | (MAGIC << (64 + TURN_BITS))
    }

    fn of(word: u128) -> Option<BlockHead> {
        let head = BlockHead {
            tag: word as u64,
            turn: (word >> 64) as u64 & TURN_MASK,
        };
        let is_head = word == 0 || word >> (64 + TURN_BITS) == MAGIC;
        is_head.then_some(head)
    }
}

/// Returns the index of the first word of the slot that stores version `tag` of the text. Even and
/// odd versions alternate between the two slots.
fn first_word(tag: u64) -> usize {
    1 + (tag % 2) as usize * WORDS
}

/// Encodes `text`, prefixed with its length, as 16-byte words. Each word is stamped with `turn`,
/// which identifies the write.
fn words_of(text: &str, turn: u64) -> Vec<u128> {
    let len = u16::try_from(text.len())
        .expect("callers check the length")
        .to_le_bytes();
    let content = [&len[..], text.as_bytes()].concat();
    let word = |part: &[u8]| {
        let mut bytes = [0; WORD];
        bytes[..WORD - CONTENT].copy_from_slice(&turn.to_le_bytes()[..WORD - CONTENT]);
        bytes[WORD - CONTENT..][..part.len()].copy_from_slice(part);
        u128::from_le_bytes(bytes)
    };
    content.chunks(CONTENT).map(word).collect()
}

fn word_at(bytes: &[u8; BLOCK], index: usize) -> u128 {
    u128::from_le_bytes(
        bytes[index * WORD..][..WORD]
            .try_into()
            .expect("a block contains whole words"),
    )
}

#[cfg(test)]
mod tests;
