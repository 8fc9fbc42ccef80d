//! The MAC of a snapshot file, which proves its origin, and the keys that create and check it.
//!
//! The MAC is a keyed BLAKE3 hash of the hash in the trailer. That hash covers the header, the
//! server section and the tables. In a signed file, the chunk table contains a BLAKE3 hash of every
//! chunk. So the MAC covers every byte, and can be checked without reading a chunk.
//!
//! Its key is derived from a node key of the secret. The header names that key by an id that
//! differs in every file and reveals nothing to a reader without the key. Hashes are compared in
//! constant time.
//!
//! Leaves out: which of several signed files is the newest. An old file that replaces a newer one
//! still has a correct MAC.

use std::fmt;

use mcomp_net::auth::{Key, Keyring};
use mcomp_wire::Role;

use super::bytes::KEY_ID_BYTES;
use crate::file::Meta;

/// Purpose for which the key of the MAC is derived, with the name of the cluster.
const MAC_PURPOSE: &str = "mcomp snapshot file";
/// Purpose for which the id of the key is derived, with the id of the cut.
const ID_PURPOSE: &str = "mcomp snapshot key id";

/// Id of a key in the header of one file.
pub(crate) type KeyId = [u8; KEY_ID_BYTES];

/// The keys that sign and check snapshot files: the node keys of a secret, with the current one
/// first.
///
/// There are none if the secret contains only keys of other roles. Then no file can be checked.
#[derive(Clone, Debug)]
pub struct FileKeys(Vec<Key>);

/// Result of the check of a file's MAC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mac {
    /// The MAC was made with a key that is known here, and is correct.
    Fits,
    /// The MAC names a key that is known here, but is wrong.
    Wrong,
    /// The MAC was made with a key that is not known here.
    UnknownKey,
    /// There is a MAC, but no secret here to check it.
    NotChecked,
    /// There is no MAC.
    None,
}

/// Treatment of files that no known key has signed, if there is a secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unsigned {
    /// Reject them.
    Reject,
    /// Accept them, because the caller knows their origin.
    Accept,
}

/// Key id and MAC of a signed file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Signature {
    pub(crate) key: KeyId,
    pub(crate) mac: blake3::Hash,
}

/// The keys for one file.
pub(crate) struct Signer {
    id: KeyId,
    mac_key: [u8; 32],
}

impl FileKeys {
    /// Takes the node keys of a secret.
    pub fn of(keyring: &Keyring) -> FileKeys {
        FileKeys(keyring.of(Role::Node).cloned().collect())
    }

    /// Whether there are no keys, so that no file can be checked.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Only the key that signs new files.
    pub(crate) fn current(&self) -> FileKeys {
        FileKeys(self.0.iter().take(1).cloned().collect())
    }

    /// The keys for a new file.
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
    /// Stable word for programs.
    pub fn word(self) -> &'static str {
        match self {
            Mac::Fits => "fits",
            Mac::Wrong => "wrong",
            Mac::UnknownKey => "unknown_key",
            Mac::NotChecked => "not_checked",
            Mac::None => "none",
        }
    }

    /// Whether the file has a MAC.
    pub fn is_signed(self) -> bool {
        self != Mac::None
    }

    /// Checks the signature of a file, if there is one. `hash` is the one in its trailer.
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
            Some(signer) if signer.mac(hash) == signature.mac => Mac::Fits,
            Some(_) => Mac::Wrong,
        }
    }
}

impl fmt::Display for Mac {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Mac::Fits => "signed, its MAC is correct",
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

    /// The MAC of a file with this hash in its trailer.
    pub(crate) fn mac(&self, hash: &blake3::Hash) -> blake3::Hash {
        blake3::keyed_hash(&self.mac_key, hash.as_bytes())
    }
}

impl fmt::Debug for Signer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Signer")
    }
}
