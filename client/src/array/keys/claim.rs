//! Keys, the digests of calls, and the 16 bytes in which a table stores both.
//!
//! All of this is part of the format, because a call can be repeated in another language, or by a
//! later release after a restore. `docs/internals/arrays.md` specifies it.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use mcomp_wire::{ElementType, Pattern, Source};
use twox_hash::{XxHash3_64, XxHash3_128};
use zerocopy::IntoBytes;

const HASH_BITS: u32 = 88;
const HALF_DIGEST_BITS: u32 = 19;
const DIGEST_BITS: u32 = 2 * HALF_DIGEST_BITS;
const STATE_BITS: u32 = 2;

/// We hash a call's values in chunks of this many bytes, so that a broadcast is never expanded as a
/// whole, and a broadcast number is only hashed once.
const CHUNK: u64 = 64 << 10;

/// An idempotency key, which identifies one call on one array.
///
/// Make it from an integer, a string or a path. Integers are equal whatever their type is, and a
/// path equals its string, but `1`, `"1"` and `b"1"` are three keys. They are the same keys as in
/// Python. We keep only 88 bits of a hash, so a collision among a billion keys has a probability
/// of 2 in a billion.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Key(pub(super) u128);

impl Key {
    /// Returns the key for a byte string.
    pub fn bytes(bytes: &[u8]) -> Key {
        Key::of(b'b', bytes)
    }

    /// Returns the key for a sequence of keys, like a tuple in Python.
    pub fn tuple(parts: &[Key]) -> Key {
        let hashes: Vec<u128> = parts.iter().map(|part| part.0).collect();
        Key::of(b't', hashes.as_bytes())
    }

    /// Returns the key for an integer of any size, given in its shortest decimal form.
    #[doc(hidden)]
    pub fn decimal(digits: &str) -> Key {
        Key::of(b'i', digits.as_bytes())
    }

    /// Returns the key that owns the slot `index` of a [private
    /// table](super::Keys::create_private).
    #[doc(hidden)]
    pub fn of_slot(index: u64) -> Key {
        Key(index.into())
    }

    fn of(kind: u8, bytes: &[u8]) -> Key {
        Key(XxHash3_128::oneshot_with_seed(kind.into(), bytes) >> (128 - HASH_BITS))
    }
}

impl From<&str> for Key {
    fn from(text: &str) -> Key {
        Key::of(b's', text.as_bytes())
    }
}

impl From<&String> for Key {
    fn from(text: &String) -> Key {
        text.as_str().into()
    }
}

impl From<String> for Key {
    fn from(text: String) -> Key {
        text.as_str().into()
    }
}

impl From<&Path> for Key {
    fn from(path: &Path) -> Key {
        Key::of(b's', path.as_os_str().as_bytes())
    }
}

macro_rules! key_from_integers {
    ($($integer:ty),*) => {$(
        impl From<$integer> for Key {
            fn from(number: $integer) -> Key {
                Key::decimal(&number.to_string())
            }
        }
    )*};
}

key_from_integers!(i32, u32, i64, u64, usize);

/// A short hash of a call's arguments, by which we notice that a key is used for another call.
///
/// The upper half covers only the positions, so that an attempt can choose to ignore the values.
/// The lower half covers both, so that a full comparison checks the positions with all bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Digest(u64);

impl Digest {
    /// The digest in a reservation, which doesn't commit its key to any arguments.
    pub(super) const NONE: Digest = Digest(0);

    /// Covers everything that determines the elements of an addition, and their order.
    pub(super) fn of_addition(
        element: ElementType,
        starts: &[u64],
        pattern: &Pattern,
        operands: Source<'_>,
    ) -> Digest {
        let mut words = vec![element as u64, XxHash3_64::oneshot(starts.as_bytes())];
        if !starts.is_empty() {
            words.extend([pattern.run(), pattern.axes().len() as u64]);
            words.extend(pattern.axes().flat_map(<[u64; 2]>::from));
        }
        Digest::of(b'+', words, operands)
    }

    pub(super) fn of_append(count: u64, rows: &[u8]) -> Digest {
        Digest::of(b'a', vec![count], rows.into())
    }

    pub(super) fn of_group(description: &[u8]) -> Digest {
        Digest::of(b'g', vec![XxHash3_64::oneshot(description)], b""[..].into())
    }

    /// `words` describes the positions.
    fn of(kind: u8, mut words: Vec<u64>, mut values: Source<'_>) -> Digest {
        let half = |words: &[u64]| {
            XxHash3_64::oneshot_with_seed(kind.into(), words.as_bytes()) >> (64 - HALF_DIGEST_BITS)
        };
        let positions = half(&words);
        let mut scratch = Vec::new();
        if values.as_slice().is_none() {
            scratch.resize(values.len().min(CHUNK) as usize, 0);
        }
        let are_chunks_equal = values.as_slice().is_none() && values.repeats_every(CHUNK);
        let mut previous = None;
        while !values.is_empty() {
            let chunk = values.split_off(values.len().min(CHUNK));
            let hash = match previous {
                Some(hash) if are_chunks_equal && chunk.len() == CHUNK => hash,
                _ => XxHash3_64::oneshot(chunk.expand(&mut scratch)),
            };
            words.push(hash);
            previous = Some(hash);
        }
        Digest((positions << HALF_DIGEST_BITS) | half(&words))
    }
}

/// What has become of the call that owns a claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// An addition has begun. It might be running, or have been interrupted.
    Begun = 1,
    /// An append has taken the slot, and might or might not have committed.
    Reserved = 2,
    Finished = 3,
}

/// A key's entry in a table. Its slot is zero until one compare-and-swap stores the claim. After
/// that, the only change is to [`State::Finished`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Claim {
    pub(super) key: Key,
    pub(super) digest: Digest,
    pub(super) state: State,
}

impl Claim {
    pub(super) const LEN: usize = 16;

    pub(super) fn to_bits(self) -> u128 {
        (self.key.0 << (DIGEST_BITS + STATE_BITS))
            | (u128::from(self.digest.0) << STATE_BITS)
            | self.state as u128
    }

    /// Decodes the claim at the start of `bytes`. Returns `None` for a free slot.
    pub(super) fn parse(bytes: &[u8]) -> Option<Claim> {
        let bits = u128::from_le_bytes(*bytes.first_chunk()?);
        let state = match bits & ((1 << STATE_BITS) - 1) {
            0 => return None,
            1 => State::Begun,
            2 => State::Reserved,
            _ => State::Finished,
        };
        Some(Claim {
            key: Key(bits >> (DIGEST_BITS + STATE_BITS)),
            digest: Digest((bits >> STATE_BITS) as u64 & ((1 << DIGEST_BITS) - 1)),
            state,
        })
    }

    /// Whether `slot` looks free, but isn't zero. A stray write can cause that, and the
    /// compare-and-swap that takes the slot would then fail forever.
    pub(super) fn is_damaged(slot: &[u8]) -> bool {
        Claim::parse(slot).is_none() && !slot.starts_with(&[0; Claim::LEN])
    }

    /// Whether a call with `digest` is a further attempt at the call that owns this claim.
    pub(super) fn matches(self, digest: Digest, check_values: bool) -> bool {
        let ignored_bits = if check_values { 0 } else { HALF_DIGEST_BITS };
        self.state != State::Reserved && self.digest.0 >> ignored_bits == digest.0 >> ignored_bits
    }

    pub(super) fn finished(self) -> Claim {
        Claim {
            state: State::Finished,
            ..self
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Snapshots contain claims, so a change here makes a resumed job add everything again.
    #[test]
    fn a_claim_has_the_documented_bits() {
        let key = Key::tuple(&[7.into(), "a".into(), Key::bytes(b"a")]);
        let pattern = Pattern::new(8, &[(2, 24)]).unwrap();
        let digest = Digest::of_addition(ElementType::I64, &[16], &pattern, [1; 16][..].into());
        let state = State::Begun;
        let claim = Claim { key, digest, state };
        assert_eq!(claim.to_bits(), 0x45a7_3aeb_e03f_78b4_2ac9_ba44_7c82_e669);
        assert_eq!(Claim::parse(&claim.to_bits().to_le_bytes()), Some(claim));
    }

    #[test]
    fn a_broadcast_has_the_digest_of_its_expansion() {
        for row in [&[1u8, 2][..], &[1, 2, 3]] {
            let layout = Pattern::new(row.len() as u64, &[(100_000, 0)]).unwrap();
            let broadcast = Source::broadcast(row, &layout).unwrap();
            assert_eq!(
                Digest::of(0, Vec::new(), broadcast),
                Digest::of(0, Vec::new(), row.repeat(100_000)[..].into())
            );
        }
    }
}
