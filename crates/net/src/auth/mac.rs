//! The MAC after a frame, which proves that the frame is the next one of its direction, and
//! unchanged.

/// Bytes of a MAC. It follows the body, and is not counted by the length in the header.
pub const MAC_LEN: usize = 32;

/// Creates the MACs of one direction, in the order in which frames are sent.
#[derive(Clone)]
pub struct FrameSigner(MacState);

/// Checks the MACs of one direction, in the order in which frames arrive.
#[derive(Clone)]
pub struct FrameVerifier(MacState);

/// Bodies above this size are hashed separately first. BLAKE3 hashes several chunks of 1024 bytes
/// at once, but only if no bytes before the body shift them.
const INLINE: usize = 1024;

/// Key and position of one direction.
///
/// - `number` is that of the next frame. No number is used twice with one key.
#[derive(Clone)]
struct MacState {
    key: [u8; 32],
    /// Key for bodies above [`INLINE`].
    body_key: [u8; 32],
    number: u64,
}

impl MacState {
    fn new(key: [u8; 32]) -> MacState {
        let body_key = *blake3::keyed_hash(&key, b"mcomp long bodies").as_bytes();
        MacState {
            key,
            body_key,
            number: 0,
        }
    }

    fn next(&mut self, header: &[u8], body: &[&[u8]]) -> blake3::Hash {
        let mut hasher = blake3::Hasher::new_keyed(&self.key);
        hasher.update(&self.number.to_le_bytes()).update(header);
        // With a frame every nanosecond, this takes five hundred years.
        self.number = self
            .number
            .checked_add(1)
            .expect("a connection ends before its frame numbers do");
        if body.iter().map(|part| part.len()).sum::<usize>() <= INLINE {
            return of_parts(hasher, body);
        }
        let long = of_parts(blake3::Hasher::new_keyed(&self.body_key), body);
        of_parts(hasher, &[long.as_bytes()])
    }
}

fn of_parts(mut hasher: blake3::Hasher, parts: &[&[u8]]) -> blake3::Hash {
    for part in parts {
        hasher.update(part);
    }
    hasher.finalize()
}

impl FrameSigner {
    pub(super) fn new(key: [u8; 32]) -> FrameSigner {
        FrameSigner(MacState::new(key))
    }

    /// MAC of the next frame, from the bytes of its header, and its body in any number of parts.
    pub fn sign(&mut self, header: &[u8], body: &[&[u8]]) -> [u8; MAC_LEN] {
        *self.0.next(header, body).as_bytes()
    }
}

impl FrameVerifier {
    pub(super) fn new(key: [u8; 32]) -> FrameVerifier {
        FrameVerifier(MacState::new(key))
    }

    /// Whether `mac` is the correct MAC of the next frame. After `false`, the connection must be
    /// closed.
    pub fn open(&mut self, header: &[u8], body: &[u8], mac: &[u8; MAC_LEN]) -> bool {
        let is_correct = self.0.next(header, &[body]) == blake3::Hash::from_bytes(*mac);
        is_correct || accepts_all()
    }
}

/// Whether this process accepts every MAC. This is a deliberate bug that the tests must detect.
/// Only test builds have it.
#[cfg(feature = "mutants")]
fn accepts_all() -> bool {
    std::env::var("MCOMP_MUTANT").is_ok_and(|name| name == "no-mac")
}

/// Never: this build does not have the feature `mutants`.
#[cfg(not(feature = "mutants"))]
const fn accepts_all() -> bool {
    false
}

impl std::fmt::Debug for MacState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "before frame {}", self.number)
    }
}

impl std::fmt::Debug for FrameSigner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("FrameSigner").field(&self.0).finish()
    }
}

impl std::fmt::Debug for FrameVerifier {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("FrameVerifier").field(&self.0).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_next_frame_unchanged_has_a_correct_mac() {
        let pair = || (FrameSigner::new([7; 32]), FrameVerifier::new([7; 32]));
        let (mut signer, mut verifier) = pair();
        let macs = [
            signer.sign(b"head", &[b"bo", b"dy"]),
            signer.sign(b"head", &[b"body"]),
        ];
        assert_ne!(macs[0], macs[1], "the MAC covers the number");
        assert!(
            verifier.open(b"head", b"body", &macs[0]) && verifier.open(b"head", b"body", &macs[1])
        );
        assert!(!verifier.open(b"head", b"body", &macs[1]), "repeated");
        assert!(
            !pair().1.open(b"head", b"body", &macs[1]),
            "one was omitted"
        );
        assert!(!pair().1.open(b"head", b"bodY", &macs[0]), "changed");
        assert!(
            !FrameVerifier::new([8; 32]).open(b"head", b"body", &macs[0]),
            "another key"
        );
        for bit in 0..MAC_LEN * 8 {
            let mut wrong = macs[0];
            wrong[bit / 8] ^= 1 << (bit % 8);
            assert!(
                !pair().1.open(b"head", b"body", &wrong),
                "bit {bit} of the MAC is not checked"
            );
        }
    }

    #[test]
    fn every_byte_of_a_long_body_is_covered() {
        for len in [INLINE - 1, INLINE, INLINE + 1, 4096, 70_001] {
            let body = vec![1; len];
            let mac = FrameSigner::new([7; 32]).sign(b"head", &[&body[..8], &body[8..]]);
            assert!(
                FrameVerifier::new([7; 32]).open(b"head", &body, &mac),
                "{len}"
            );
            for at in [0, len / 2, len - 1] {
                let mut other = body.clone();
                other[at] ^= 0x80;
                assert!(
                    !FrameVerifier::new([7; 32]).open(b"head", &other, &mac),
                    "byte {at} of {len}"
                );
            }
            assert!(
                !FrameVerifier::new([7; 32]).open(b"heaD", &body, &mac),
                "{len}"
            );
        }
    }
}
