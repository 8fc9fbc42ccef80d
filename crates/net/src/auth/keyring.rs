//! The cluster's shared secret, which consists of separate keys for each role. Its text format is:
//!
//! ```text
//! # comment
//! client 3f5c…   64 hexadecimal digits
//! node   91aa…
//! admin  0b7e…
//! ```
//!
//! `client` is for programs that use the memory, `node` for servers and snapshot processes, and
//! `admin` for an operator's commands. A machine that only runs client programs needs just the
//! `client` line.
//!
//! A role can have two keys, so that the secret can be rotated one machine at a time. A server
//! accepts both, and a connecting peer uses the first of its keys that the server knows.
//!
//! The `file` module reads and writes the secret file, and `handshake` authenticates with the keys.

use mcomp_wire::Role;
use mcomp_wire::control::KeyId;

/// Length of a key in bytes.
const KEY_BYTES: usize = 32;

/// Maximum number of keys per role. A role has both an old and a new key during a key rotation.
pub const MAX_KEYS: usize = 2;

/// A secret 256-bit key. `Debug` prints just a fingerprint, so that the key stays out of logs.
#[derive(Clone, PartialEq, Eq)]
pub struct Key([u8; KEY_BYTES]);

/// The keys of a cluster's secret, by role. A keyring contains at least one key, and at most
/// [`MAX_KEYS`] per role.
#[derive(Clone, PartialEq, Eq)]
pub struct Keyring {
    keys: Vec<(Role, Key)>,
}

/// An error from parsing the text of a secret file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {what}")]
pub struct BadSecret {
    /// The line number, starting at 1, or 0 if the error concerns the text as a whole.
    pub line: usize,
    /// What is wrong. This never includes key material.
    pub what: SecretProblem,
}

/// What is wrong with the text of a secret. The messages never contain key material.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SecretProblem {
    /// The text contains only comments and blank lines.
    #[error("it has no key: create a secret with `mcomp secret create`")]
    NoKey,
    /// The first word of the line is not a role.
    #[error("a line must begin with client, node or admin")]
    UnknownRole,
    /// The role is not followed by exactly one well-formed key.
    #[error("after {0} there must be one key of 64 hexadecimal digits")]
    MalformedKey(Role),
    /// The key already appears on an earlier line.
    #[error("the key of {0} is in the file twice: each role must have keys of its own")]
    DuplicateKey(Role),
    /// The role has more than [`MAX_KEYS`] keys.
    #[error("{0} has more than {MAX_KEYS} keys: remove the old ones with `mcomp secret retire`")]
    TooManyKeys(Role),
}

impl Key {
    /// Generates a key with the operating system's random number generator.
    pub fn random() -> std::io::Result<Key> {
        let mut bytes = [0; KEY_BYTES];
        getrandom::fill(&mut bytes).map_err(std::io::Error::from)?;
        Ok(Key(bytes))
    }

    /// Returns the key in hexadecimal, as it is stored in the secret file.
    pub fn to_hex(&self) -> String {
        blake3::Hash::from_bytes(self.0).to_hex().to_string()
    }

    /// Returns a short hash of the key, which lets operators compare keys without revealing them.
    pub fn fingerprint(&self) -> String {
        self.hash("mcomp key fingerprint", &[]).to_hex()[..16].to_owned()
    }

    /// Returns the ID that identifies this key during one handshake. It is a keyed hash of the
    /// handshake's nonce, so an eavesdropper without the key learns nothing from it.
    pub(super) fn id(&self, nonce: &[u8]) -> KeyId {
        *self
            .hash("mcomp key id", &[nonce])
            .as_bytes()
            .first_chunk()
            .expect("a hash is longer")
    }

    /// Derives a subkey for `purpose`. The subkey reveals nothing about this key or about subkeys
    /// for other purposes.
    pub fn derive(&self, purpose: &str, context: &[u8]) -> [u8; KEY_BYTES] {
        *self.hash(purpose, &[context]).as_bytes()
    }

    /// Computes a keyed hash of `purpose` followed by `parts`. The purpose is length-prefixed for
    /// domain separation, so that calls with different purposes never hash the same input.
    pub(super) fn hash(&self, purpose: &str, parts: &[&[u8]]) -> blake3::Hash {
        let mut hasher = blake3::Hasher::new_keyed(&self.0);
        hasher
            .update(&(purpose.len() as u64).to_le_bytes())
            .update(purpose.as_bytes());
        for part in parts {
            hasher.update(part);
        }
        hasher.finalize()
    }

    fn parse(text: &str) -> Option<Key> {
        // We borrow BLAKE3's hex parser, which accepts exactly 64 digits in either case.
        blake3::Hash::from_hex(text)
            .ok()
            .map(|hash| Key(*hash.as_bytes()))
    }
}

impl Keyring {
    /// Generates one random key for each role.
    pub fn random() -> std::io::Result<Keyring> {
        let keys = Role::ALL
            .iter()
            .map(|&role| Ok((role, Key::random()?)))
            .collect::<std::io::Result<_>>()?;
        Ok(Keyring { keys })
    }

    /// Parses the contents of a secret file.
    pub fn parse(text: &str) -> Result<Keyring, BadSecret> {
        let mut keyring = Keyring { keys: Vec::new() };
        for (number, line) in text.lines().enumerate() {
            let line = line.split('#').next().unwrap_or_default().trim();
            if !line.is_empty() {
                keyring.parse_line(line).map_err(|what| BadSecret {
                    line: number + 1,
                    what,
                })?;
            }
        }
        if keyring.keys.is_empty() {
            return Err(BadSecret {
                line: 0,
                what: SecretProblem::NoKey,
            });
        }
        Ok(keyring)
    }

    fn parse_line(&mut self, line: &str) -> Result<(), SecretProblem> {
        let mut words = line.split_whitespace();
        let role = words.next().unwrap_or_default();

        let Some(&role) = Role::ALL.iter().find(|known| known.word() == role) else {
            return Err(SecretProblem::UnknownRole);
        };
        let Some(key) = words.next().and_then(Key::parse) else {
            return Err(SecretProblem::MalformedKey(role));
        };
        if words.next().is_some() {
            return Err(SecretProblem::MalformedKey(role));
        }
        // Roles must not share a key, or knowing the key for one role would also grant the other
        // role.
        if self.keys.iter().any(|(_, known)| *known == key) {
            return Err(SecretProblem::DuplicateKey(role));
        }
        if self.of(role).count() == MAX_KEYS {
            return Err(SecretProblem::TooManyKeys(role));
        }
        self.keys.push((role, key));
        Ok(())
    }

    /// Formats the keys as the contents of a secret file.
    pub fn to_text(&self) -> String {
        self.keys
            .iter()
            .map(|(role, key)| format!("{:<6} {}\n", role.word(), key.to_hex()))
            .collect()
    }

    /// Returns the keys for `role`, in the order in which we prefer to authenticate with them.
    pub fn of(&self, role: Role) -> impl Iterator<Item = &Key> {
        self.keys
            .iter()
            .filter(move |(of, _)| *of == role)
            .map(|(_, key)| key)
    }

    /// Whether the two keyrings have a key for `role` in common, so that processes using them can
    /// authenticate each other in that role.
    pub fn shares_key_with(&self, other: &Keyring, role: Role) -> bool {
        self.of(role)
            .any(|own| other.of(role).any(|key| key == own))
    }

    /// Starts a key rotation. In the returned keyring, each of our roles has a new random key,
    /// followed by its current first key. Any older key is dropped.
    pub fn rotated(&self) -> std::io::Result<Keyring> {
        let mut keys = Vec::new();
        for &role in Role::ALL {
            if let Some(old) = self.of(role).next() {
                keys.extend([(role, Key::random()?), (role, old.clone())]);
            }
        }
        Ok(Keyring { keys })
    }

    /// Finishes a key rotation: returns a keyring with only the first, newest key of each role.
    pub fn retired(&self) -> Keyring {
        let first = |&role: &Role| Some((role, self.of(role).next()?.clone()));
        Keyring {
            keys: Role::ALL.iter().filter_map(first).collect(),
        }
    }

    /// Returns a keyring with only the keys for `roles`, or `None` if it would be empty.
    pub fn only(&self, roles: &[Role]) -> Option<Keyring> {
        let keys: Vec<_> = self
            .keys
            .iter()
            .filter(|(role, _)| roles.contains(role))
            .cloned()
            .collect();
        (!keys.is_empty()).then_some(Keyring { keys })
    }
}

impl std::fmt::Debug for Key {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Key({})", self.fingerprint())
    }
}

impl std::fmt::Debug for Keyring {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(&self.keys).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: &str = "1111111111111111111111111111111111111111111111111111111111111111";
    const TWO: &str = "2222222222222222222222222222222222222222222222222222222222222222";

    #[test]
    fn a_secret_can_be_written_and_parsed() {
        let keyring = Keyring::random().unwrap();
        assert_eq!(Keyring::parse(&keyring.to_text()), Ok(keyring.clone()));
        assert!(Role::ALL.iter().all(|&role| keyring.of(role).count() == 1));
        let text = format!("# made today\n\n  client {ONE}   # new\nclient {TWO}\n");
        let keyring = Keyring::parse(&text).unwrap();
        assert_eq!(
            keyring
                .of(Role::Client)
                .map(Key::to_hex)
                .collect::<Vec<_>>(),
            [ONE, TWO]
        );
        assert_eq!(keyring.of(Role::Admin).count(), 0);
    }

    #[test]
    fn an_error_names_the_line_and_shows_no_key() {
        let bad = [
            (String::new(), 0),
            ("# nothing\n".into(), 0),
            (format!("\nclient {ONE}0\n"), 2),
            (format!("client {}\n", &ONE[1..]), 1),
            (format!("client {ONE} {TWO}\n"), 1),
            (format!("root {ONE}\n"), 1),
            (format!("client {ONE}\nclient {ONE}\n"), 2),
            (format!("client {ONE}\nadmin {ONE}\n"), 2),
            (
                format!("node {ONE}\nnode {TWO}\nnode {}\n", ONE.replace('1', "3")),
                3,
            ),
            ("client\n".into(), 1),
            (format!("client {}\n", ONE.replace('1', "g")), 1),
        ];
        for (text, line) in bad {
            let error = Keyring::parse(&text).unwrap_err();
            assert_eq!(error.line, line, "{text:?}: {error}");
            assert!(!error.to_string().contains("1111"), "{error}");
        }
    }

    #[test]
    fn rotate_and_retire_replace_a_key() {
        let old = Keyring::random().unwrap();
        let both = old.rotated().unwrap();
        for &role in Role::ALL {
            assert_eq!(both.of(role).nth(1), old.of(role).next());
            assert_ne!(both.of(role).next(), old.of(role).next());
        }
        assert_eq!(
            both.retired().of(Role::Node).collect::<Vec<_>>(),
            [both.of(Role::Node).next().unwrap()]
        );
        assert_eq!(both.rotated().unwrap().of(Role::Node).count(), MAX_KEYS);
        let client = both.only(&[Role::Client]).unwrap();
        assert_eq!(
            (
                client.of(Role::Client).count(),
                client.of(Role::Admin).count()
            ),
            (2, 0)
        );
        assert_eq!(client.only(&[Role::Admin]), None);
    }

    #[test]
    fn debug_output_shows_no_key() {
        let keyring = Keyring::parse(&format!("client {ONE}")).unwrap();
        assert!(!format!("{keyring:?}").contains("1111"), "{keyring:?}");
    }
}
