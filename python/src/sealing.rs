//! Encrypts one message for a temporary key of its recipient, so that it can cross a channel that
//! strangers can read. The ranks of a job send their launch spec that way.
//!
//! Both sides make an X25519 key for this message alone. HKDF-SHA256 derives a key for AES-256-GCM
//! from their shared secret and both public keys. A sealed message consists of the sender's public
//! key, the ciphertext and its tag.
//!
//! Neither side is authenticated, so whoever can write to the channel can pose as either.

use pyo3::exceptions::{PyOSError, PyValueError};
use pyo3::prelude::*;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce};
use ring::agreement::{self, EphemeralPrivateKey, UnparsedPublicKey, X25519};
use ring::error::Unspecified;
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::rand::SystemRandom;

const PUBLIC_KEY_BYTES: usize = 32;

/// A temporary key pair, which can open one message.
#[pyclass(module = "mcomp._core")]
pub(crate) struct Recipient {
    /// The key to pass to `seal`.
    #[pyo3(get)]
    public_key: Vec<u8>,
    private_key: Option<EphemeralPrivateKey>,
}

#[pymethods]
impl Recipient {
    #[new]
    fn new() -> PyResult<Recipient> {
        let (private_key, public_key) = generate_key_pair()?;
        Ok(Recipient {
            public_key,
            private_key: Some(private_key),
        })
    }

    /// Decrypts a message from `seal`, and forgets the private key. Raises `ValueError` if the
    /// message was changed, or sealed for another key.
    fn open(&mut self, sealed: &[u8]) -> PyResult<Vec<u8>> {
        self.decrypt(sealed).map_err(|Unspecified| {
            PyValueError::new_err("it was changed, or encrypted for another key")
        })
    }
}

impl Recipient {
    fn decrypt(&mut self, sealed: &[u8]) -> Result<Vec<u8>, Unspecified> {
        let private_key = self.private_key.take().ok_or(Unspecified)?;
        let (sender, ciphertext) = sealed
            .split_at_checked(PUBLIC_KEY_BYTES)
            .ok_or(Unspecified)?;
        let (key, nonce) = agree(private_key, sender, [sender, &self.public_key])?;
        let mut buffer = ciphertext.to_vec();
        let message = key.open_in_place(nonce, Aad::empty(), &mut buffer)?;
        Ok(message.to_vec())
    }
}

/// Encrypts `message` for the `Recipient` with this public key. Raises `ValueError` if the key is
/// invalid.
#[pyfunction]
pub(crate) fn seal(public_key: &[u8], message: &[u8]) -> PyResult<Vec<u8>> {
    let (private_key, sender) = generate_key_pair()?;
    let (key, nonce) = agree(private_key, public_key, [&sender, public_key])
        .map_err(|Unspecified| PyValueError::new_err("it is no valid X25519 key"))?;
    let mut ciphertext = message.to_vec();
    key.seal_in_place_append_tag(nonce, Aad::empty(), &mut ciphertext)
        .map_err(|Unspecified| PyValueError::new_err("the message is too long"))?;
    Ok([sender, ciphertext].concat())
}

fn generate_key_pair() -> PyResult<(EphemeralPrivateKey, Vec<u8>)> {
    let failed = |Unspecified| PyOSError::new_err("cannot get random bytes for a key");
    let private_key =
        EphemeralPrivateKey::generate(&X25519, &SystemRandom::new()).map_err(failed)?;
    let public_key = private_key.compute_public_key().map_err(failed)?;
    Ok((private_key, public_key.as_ref().to_vec()))
}

/// Derives the message's key and nonce. `public_keys` are the sender's and then the recipient's.
fn agree(
    own: EphemeralPrivateKey,
    peer: &[u8],
    public_keys: [&[u8]; 2],
) -> Result<(LessSafeKey, Nonce), Unspecified> {
    let salt = Salt::new(HKDF_SHA256, b"mcomp sealed message");
    let peer = UnparsedPublicKey::new(&X25519, peer);
    let secret = agreement::agree_ephemeral(own, &peer, |shared| salt.extract(shared))?;
    let key = LessSafeKey::new(secret.expand(&public_keys, &AES_256_GCM)?.into());
    // Each key encrypts only one message, so a constant nonce is safe.
    Ok((key, Nonce::assume_unique_for_key([0; NONCE_LEN])))
}
