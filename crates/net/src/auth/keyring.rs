//! The secret of a cluster: keys for each role.
//!
//! This is its file:
//!
//! ```text
//! # comment
//! client 3f5c…   64 hexadecimal digits
//! node   91aa…
//! admin  0b7e…
//! ```
//!
//! Each role has keys of its own. So a machine that only uses the memory gets a file with the first
//! line only. A process proves the first key of a role, and accepts a second one. So a secret can
//! be changed machine by machine.
//!
//! Leaves out: reading files (`file`), and the proof (`handshake`).

use mcomp_wire::Role;
use mcomp_wire::control::KeyId;

/// Bytes of a key.
const KEY_BYTES: usize = 32;

/// Maximum number of keys of one role: the current key, and the previous or next one.
pub const MAX_KEYS: usize = 2;

/// A key. No output ever shows it, except for the file of the secret.
#[derive(Clone, PartialEq, Eq)]
pub struct Key([u8; KEY_BYTES]);

/// Keys by role.
///
/// - There are at most [`MAX_KEYS`] of each role, and at least one in all.
#[derive(Clone, PartialEq, Eq)]
pub struct Keyring {
    keys: Vec<(Role, Key)>,
}

/// Error in the text of a secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {what}")]
pub struct BadSecret {
    /// Line, counted from 1. It is 0 if the error concerns the whole text.
    pub line: usize,
    /// Description of the error, without any part of a key.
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
    /// Creates a key from random bytes of the operating system.
    pub fn random() -> std::io::Result<Key> {
        let mut bytes = [0; KEY_BYTES];
        getrandom::fill(&mut bytes).map_err(std::io::Error::from)?;
        Ok(Key(bytes))
    }

    /// The key as hexadecimal digits, as in the file.
    pub fn to_hex(&self) -> String {
        blake3::Hash::from_bytes(self.0).to_hex().to_string()
    }

    /// Short hash of the key, by which people can compare keys without seeing them.
    pub fn fingerprint(&self) -> String {
        self.hash("mcomp key fingerprint", &[]).to_hex()[..16].to_owned()
    }

    /// Id of the key in one handshake. It reveals nothing to a reader without the key.
    pub(super) fn id(&self, nonce: &[u8]) -> KeyId {
        *self
            .hash("mcomp key id", &[nonce])
            .as_bytes()
            .first_chunk()
            .expect("a hash is longer")
    }

    /// Derives a key for `purpose`. It reveals nothing about this key or keys for other purposes.
    pub fn derive(&self, purpose: &str, context: &[u8]) -> [u8; KEY_BYTES] {
        *self.hash(purpose, &[context]).as_bytes()
    }

    /// Hash of `parts` with this key. The length of the purpose comes first, so different inputs
    /// never give the same bytes.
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
        // This also accepts capital letters, and rejects everything but 64 digits.
        blake3::Hash::from_hex(text)
            .ok()
            .map(|hash| Key(*hash.as_bytes()))
    }
}

impl Keyring {
    /// Creates keys for all roles.
    pub fn random() -> std::io::Result<Keyring> {
        let keys = Role::ALL
            .iter()
            .map(|&role| Ok((role, Key::random()?)))
            .collect::<std::io::Result<_>>()?;
        Ok(Keyring { keys })
    }

    /// Parses the text of a secret.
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
        // A process that knows the key of one role must not know that of another.
        if self.keys.iter().any(|(_, known)| *known == key) {
            return Err(SecretProblem::DuplicateKey(role));
        }
        if self.of(role).count() == MAX_KEYS {
            return Err(SecretProblem::TooManyKeys(role));
        }
        self.keys.push((role, key));
        Ok(())
    }

    /// Formats the secret as text.
    pub fn to_text(&self) -> String {
        self.keys
            .iter()
            .map(|(role, key)| format!("{:<6} {}\n", role.word(), key.to_hex()))
            .collect()
    }

    /// Keys of `role`. The first one is the one that this side proves.
    pub fn of(&self, role: Role) -> impl Iterator<Item = &Key> {
        self.keys
            .iter()
            .filter(move |(of, _)| *of == role)
            .map(|(_, key)| key)
    }

    /// Whether processes with these two secrets accept each other in `role`.
    pub fn shares_key_with(&self, other: &Keyring, role: Role) -> bool {
        self.of(role)
            .any(|own| other.of(role).any(|key| key == own))
    }

    /// Adds a new key before the current one of each role, and removes older ones.
    pub fn rotated(&self) -> std::io::Result<Keyring> {
        let mut keys = Vec::new();
        for &role in Role::ALL {
            if let Some(old) = self.of(role).next() {
                keys.extend([(role, Key::random()?), (role, old.clone())]);
            }
        }
        Ok(Keyring { keys })
    }

    /// Keeps only the first key of each role.
    pub fn retired(&self) -> Keyring {
        let first = |&role: &Role| Some((role, self.of(role).next()?.clone()));
        Keyring {
            keys: Role::ALL.iter().filter_map(first).collect(),
        }
    }

    /// Keeps only the keys of `roles`. None if there are none.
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
