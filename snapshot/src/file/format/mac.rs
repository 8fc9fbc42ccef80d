//! Signs and authenticates snapshot files with a message authentication code (MAC).
//!
//! The MAC is a keyed BLAKE3 hash of the hash in the file's trailer. That hash covers the header,
//! the server records and the tables, and in a signed file, the chunk table contains a BLAKE3 hash
//! of every chunk. The MAC thus protects the whole file, yet we can check it without reading any
//! chunks. The comparison takes constant time.
//!
//! We derive the MAC key from a *node key*, the key in the cluster's secret that servers and
//! snapshot processes use. The header identifies the node key by an ID that is different in every
//! file, and that reveals nothing to someone who doesn't have the key.
//!
//! A MAC doesn't protect against replay: if a file is replaced with an older one, that file's MAC
//! is still valid.

use std::fmt;

use mcomp_net::auth::{Key, Keyring};
use mcomp_wire::Role;

use super::bytes::KEY_ID_BYTES;
use crate::file::Meta;

/// The domain separation string for deriving the MAC key. The cluster name is the other input.
const MAC_PURPOSE: &str = "mcomp snapshot file";
/// The domain separation string for deriving a file's key ID. The snapshot's random cut ID is the
/// other input, so the key ID differs from file to file.
const ID_PURPOSE: &str = "mcomp snapshot key id";

/// Identifies the signing key in a snapshot file's header. The same key has a different ID in each
/// file.
pub(crate) type KeyId = [u8; KEY_ID_BYTES];

/// The keys for signing and authenticating snapshot files. These are the keys for the node role in
/// the cluster's secret, with the current key first, followed by the old one during a key rotation.
///
/// The list is empty if the secret only has keys for other roles. In that case, no file can be
/// authenticated.
#[derive(Clone, Debug)]
pub struct FileKeys(Vec<Key>);

/// The result of checking a snapshot file's MAC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mac {
    /// The file is signed with one of our keys, and its MAC is valid.
    Valid,
    /// The file claims to be signed with one of our keys, but its MAC is invalid.
    Wrong,
    /// The file is signed with a key that we don't have.
    UnknownKey,
    /// The file is signed, but we have no secret to check its MAC with.
    NotChecked,
    /// The file isn't signed.
    None,
}

/// What to do with files that are unsigned or signed with an unknown key. This only matters if we
/// have keys, or if another user can have written the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unsigned {
    /// Reject a file that we can't authenticate.
    Reject,
    /// Accept a file that we can't authenticate, because the user trusts its origin. A file with a
    /// wrong MAC is still rejected.
    Accept,
}

/// The key ID and MAC that are stored in a signed file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Signature {
    pub(crate) key: KeyId,
    pub(crate) mac: blake3::Hash,
}

/// The key ID and MAC key that we derive for one particular snapshot file.
pub(crate) struct Signer {
    id: KeyId,
    mac_key: [u8; 32],
}

impl FileKeys {
    /// Extracts the keys for the node role, which sign snapshots, from the cluster's keyring.
    pub fn of(keyring: &Keyring) -> FileKeys {
        FileKeys(keyring.of(Role::Node).cloned().collect())
    }

    /// Whether there are no keys, in which case no file can be signed or authenticated.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Also accepts files that are signed with one of the keys in `other`.
    pub(crate) fn extend(&mut self, other: FileKeys) {
        self.0.extend(other.0);
    }

    /// Returns only the current key, which signs new files. This drops any old key that is being
    /// rotated out.
    pub(crate) fn current(&self) -> FileKeys {
        FileKeys(self.0.iter().take(1).cloned().collect())
    }

    /// Derives a signer for a new snapshot file from the current key. Returns `None` if there are
    /// no keys.
    pub(crate) fn signer(&self, meta: &Meta) -> Option<Signer> {
        self.0.first().map(|key| Signer::of(key, meta))
    }

    fn named(&self, id: &KeyId, meta: &Meta) -> Option<Signer> {
        self.0
            .iter()
            .map(|key| Signer::of(key, meta))
            .find(|signer| signer.id == *id)
    }
}

impl Mac {
    /// Returns a machine-readable name for this result.
    pub fn name(self) -> &'static str {
        match self {
            Mac::Valid => "fits",
            Mac::Wrong => "wrong",
            Mac::UnknownKey => "unknown_key",
            Mac::NotChecked => "not_checked",
            Mac::None => "none",
        }
    }

    /// Whether the file is signed, regardless of whether its MAC is valid.
    pub fn is_signed(self) -> bool {
        self != Mac::None
    }

    /// Checks a file's signature, if it has one, against `keys`. `hash` is the hash from the file's
    /// trailer, which the MAC signs.
    pub(crate) fn check(
        signature: Option<&Signature>,
        hash: &blake3::Hash,
        meta: &Meta,
        keys: Option<&FileKeys>,
    ) -> Mac {
        let Some(signature) = signature else {
            return Mac::None;
        };
        let Some(keys) = keys else {
            return Mac::NotChecked;
        };
        match keys.named(&signature.key, meta) {
            None => Mac::UnknownKey,
            // `blake3::Hash` compares in constant time.
            Some(signer) if signer.mac(hash) == signature.mac => Mac::Valid,
            Some(_) => Mac::Wrong,
        }
    }
}

impl fmt::Display for Mac {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Mac::Valid => "signed, its MAC is correct",
            Mac::Wrong => "its MAC is wrong: it was changed without the key",
            Mac::UnknownKey => "signed with a key that is not known here",
            Mac::NotChecked => "signed, not checked: no secret here",
            Mac::None => "not signed",
        })
    }
}

impl Signer {
    fn of(key: &Key, meta: &Meta) -> Signer {
        let id = key.derive(ID_PURPOSE, meta.cut.as_bytes());
        Signer {
            id: *id.first_chunk().expect("a hash is longer"),
            mac_key: key.derive(MAC_PURPOSE, meta.cluster.as_bytes()),
        }
    }

    pub(crate) fn id(&self) -> KeyId {
        self.id
    }

    /// Computes a file's MAC from the `hash` in its trailer.
    pub(crate) fn mac(&self, hash: &blake3::Hash) -> blake3::Hash {
        blake3::keyed_hash(&self.mac_key, hash.as_bytes())
    }
}

impl fmt::Debug for Signer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Signer")
    }
}
