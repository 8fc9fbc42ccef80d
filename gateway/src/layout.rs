//! Byte layout of a register, and the steps of a write, without any IO.
//!
//! A register holds text of up to 1268 bytes and a tag. Register n is the block of 4096 bytes at
//! address 4096·n. Any program that knows this layout can read and write registers, with or without
//! a gateway.
//!
//! # Layout
//!
//! Numbers are little-endian. A block of zeros is a register that was never written.
//!
//! | bytes | content |
//! |---|---|
//! | 0..8 | the tag: the number of writes so far |
//! | 8..14 | the turn: odd during a write, otherwise even |
//! | 14..16 | the letters `RG` |
//! | 16..2048 | slot 0: 127 words of 16 bytes |
//! | 2048..4080 | slot 1: the same |
//! | 4080..4096 | unused |
//!
//! The value of tag t is in slot t mod 2. A word consists of the turn of the write that stored it
//! (6 bytes) and 10 bytes of content. The content of a slot is the length of the text (2 bytes),
//! then the text.
//!
//! # A write
//!
//! 1. Read the block, which is atomic. If its turn is odd, another write is in progress: wait, but
//!    not forever.
//! 2. *Claim*: exchange the head (tag t, turn u) for (t, v), where v is the next odd number after
//!    u.
//! 3. *Stage*: exchange the words of slot (t + 1) mod 2 that the text needs, from their values in
//!    step 1 to (v, content).
//! 4. *Publish*: exchange the head (t, v) for (t + 1, v + 1).
//!
//! Each exchange is a compare-and-swap of 16 bytes. If an exchange finds an unexpected value, the
//! write starts again.
//!
//! # Correctness
//!
//! Only claims and publications change the head. Turns only rise, and each claim has a turn of its
//! own: of two claims from one head, only one succeeds.
//!
//! **Tags are unique and have no gaps.** Only a publication changes the tag, from t to t + 1, in a
//! single exchange. So a reader never sees a lower tag than before.
//!
//! **A read returns the value that was written with the tag.** Let the write with turn v publish
//! tag t + 1. The head was (t, v) from its claim to its publication. In between, v exchanged all
//! its words in the slot of t + 1, each for the word that it had read there. Suppose that another
//! write w changes one of these words while t + 1 is the tag:
//! - If w read the block before v staged the word, w expects the old word. That word never returns,
//!   because turns only rise. The exchange of w fails.
//! - Otherwise w read the block after that, and claimed from a head with turn v or later. The head
//!   (t, v) is impossible, because then either the claim of w or the publication of v would have
//!   failed. So w claimed from (t + 1, v + 1) or later. It stages the slot that readers do not use,
//!   and this slot only after tag t + 2 is published.
//!
//! **Reads and writes are linearizable**, because the read of a block and a compare-and-swap are. A
//! read takes the whole block at one instant, at which the published slot is complete. A write
//! takes effect at its publication.
//!
//! **A writer that dies** leaves an odd turn and the published value intact. The next writer waits
//! a moment and claims the block with a higher turn. Late exchanges of the dead writer do not
//! change what is read. The waiting time affects only the speed.
//!
//! **A restore** resets turns. The servers reject requests that were sent before it. A write that
//! continues after the restore may share its turn with another write. Both need the first word of
//! the slot, and only one gets it.
//!
//! Leaves out writes to the block that ignore this layout. A block that cannot be a register is
//! rejected. A block that merely begins with 16 zeros is taken for a register that was never
//! written.

/// Length of a register's block in bytes.
pub const BLOCK: usize = 4096;
/// Maximum length of a text in bytes.
pub const TEXT_LEN_MAX: usize = WORDS * CONTENT - 2;
/// Length of a word in bytes: the unit of exchanges.
pub const WORD: usize = 16;

/// Number of words in a slot.
const WORDS: usize = 127;
/// Bytes of content in a word.
const CONTENT: usize = 10;
const TURN_BITS: u32 = 48;
const TURN_MASK: u64 = (1 << TURN_BITS) - 1;
/// The letters `RG` at the end of a head.
const MAGIC: u128 = 0x4752;

/// Contents of a register. Tag 0 means that it was never written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TextRegister {
    /// Number of writes so far.
    pub tag: u64,
    /// The text; `None` with tag 0.
    pub text: Option<String>,
}

/// First word of a block. Two blocks with the same head differ at most in the slot that is being
/// written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BlockHead {
    tag: u64,
    turn: u64,
}

/// A block whose head is valid.
#[derive(Debug)]
pub struct Block<'a> {
    bytes: &'a [u8; BLOCK],
    head: BlockHead,
}

/// Compare-and-swap of one word.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Exchange {
    /// Index of the word in the block.
    pub at: usize,
    /// Value that the word must have.
    pub expected: u128,
    /// New value of the word.
    pub new: u128,
}

/// The exchanges of one write: `claim`, then `stage` in any order, then `publish`. If one of them
/// fails, readers see nothing of the write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WritePlan {
    /// Marks the block as being written.
    pub claim: Exchange,
    /// Fill the unused slot.
    pub stage: Vec<Exchange>,
    /// Makes the text visible.
    pub publish: Exchange,
    /// Tag of the text after the write.
    pub tag: u64,
}

impl<'a> Block<'a> {
    /// Returns the block if its head is that of a register.
    pub fn parse(bytes: &'a [u8; BLOCK]) -> Option<Block<'a>> {
        Some(Block {
            bytes,
            head: BlockHead::of(word_at(bytes, 0))?,
        })
    }

    /// The head of the block.
    pub fn head(&self) -> BlockHead {
        self.head
    }

    /// The published contents, or `None` if the slot does not contain a valid text.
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

    /// Plans a write of `text`, which has at most [`TEXT_LEN_MAX`] bytes. The write takes over from
    /// a writer that has claimed the block.
    ///
    /// Returns `None` if the tag or the turn has reached its maximum. Real registers never get
    /// there, because that takes 2^47 writes, but foreign bytes that look like a register may have
    /// any numbers.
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
            claim: Exchange {
                at: 0,
                expected: word_at(self.bytes, 0),
                new: claimed.word(),
            },
            stage: words
                .map(|(at, new)| Exchange {
                    at,
                    expected: word_at(self.bytes, at),
                    new,
                })
                .collect(),
            publish: Exchange {
                at: 0,
                expected: claimed.word(),
                new: published.word(),
            },
            tag: published.tag,
        })
    }

    /// The text of the slot that begins at word `first`. It is valid if all its words have the same
    /// odd turn.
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
    /// Whether a write is in progress, or its writer has died.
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

/// Index of the first word in the slot of a tag.
fn first_word(tag: u64) -> usize {
    1 + (tag % 2) as usize * WORDS
}

/// The words of a slot that hold `text`.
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
