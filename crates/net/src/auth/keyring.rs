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
//! `client` line, and a way to recognize the servers. A secret without the node key therefore has a
//! line `server 5d20…` with the servers' public key, which is otherwise derived from the node key.
//!
//! A role can have two keys, so that the secret can be rotated one machine at a time. A server
//! accepts both, and a connecting peer uses the first of its keys that the server knows.
//!
//! The `file` module reads and writes the secret file.

use mcomp_wire::Role;
use ring::hmac;
use ring::signature::{Ed25519KeyPair, KeyPair};

/// Length of a key in bytes.
const KEY_BYTES: usize = 32;

/// The first word of a line that contains a public key of the servers.
const SERVER: &str = "server";

/// Maximum number of keys per role. A role has both an old and a new key during a key rotation.
pub const MAX_KEYS: usize = 2;

/// A secret 256-bit key. `Debug` prints just a fingerprint, so that the key stays out of logs.
#[derive(Clone, PartialEq, Eq)]
pub struct Key([u8; KEY_BYTES]);

/// An Ed25519 public key. `Display` prints it in hexadecimal, as it appears in a secret file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PublicKey(pub(crate) [u8; KEY_BYTES]);

/// The keys of a cluster's secret, by role. A keyring contains at least one key, and at most
/// [`MAX_KEYS`] per role.
#[derive(Clone, PartialEq, Eq)]
pub struct Keyring {
    keys: Vec<(Role, Key)>,
    /// The servers' public keys, newest first. This is empty if and only if we have a node key to
    /// derive them from.
    exported_server_keys: Vec<PublicKey>,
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
    /// The text has neither a node key nor the servers' public key.
    #[error(
        "it lacks the servers' public key: run `mcomp secret export` or `mcomp bundle` again \
         where the whole secret is"
    )]
    NoServerKey,
    /// The first word of the line is neither a role nor `server`.
    #[error("a line must begin with client, node, admin or server")]
    UnknownRole,
    /// The first word is not followed by exactly one well-formed key.
    #[error("after {0} there must be one key of 64 hexadecimal digits")]
    MalformedKey(&'static str),
    /// The key already appears on an earlier line.
    #[error("the key of {0} is in the file twice: each role must have keys of its own")]
    DuplicateKey(Role),
    /// More than [`MAX_KEYS`] lines start with this word.
    #[error("{0} has more than {MAX_KEYS} keys: remove the old ones with `mcomp secret retire`")]
    TooManyKeys(&'static str),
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
        to_hex(self.0)
    }

    /// Returns a short hash of the key, which lets operators compare keys without revealing them.
    pub fn fingerprint(&self) -> String {
        to_hex(self.derive("mcomp key fingerprint", &[]))[..16].to_owned()
    }

    /// Returns the Ed25519 seed with which a client that has this key authenticates in `role`.
    pub(crate) fn client_seed(&self, role: Role) -> [u8; KEY_BYTES] {
        self.tls_seed(role.word())
    }

    /// Returns the Ed25519 seed with which servers authenticate, if this is a node key.
    pub(crate) fn server_seed(&self) -> [u8; KEY_BYTES] {
        self.tls_seed(SERVER)
    }

    /// Unlike [`Key::derive`], this uses HMAC-SHA256, so that clients in other languages need
    /// nothing beyond their standard library to compute it.
    fn tls_seed(&self, purpose: &str) -> [u8; KEY_BYTES] {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &self.0);
        let tag = hmac::sign(&key, format!("mcomp tls {purpose}").as_bytes());
        tag.as_ref().try_into().expect("SHA-256 yields 32 bytes")
    }

    fn server_public_key(&self) -> PublicKey {
        let pair = Ed25519KeyPair::from_seed_unchecked(&self.server_seed())
            .expect("any 32 bytes are an Ed25519 seed");
        let public = pair.public_key().as_ref().try_into();
        PublicKey(public.expect("an Ed25519 key has 32 bytes"))
    }

    /// Derives a subkey for `purpose`. The subkey reveals nothing about this key or about subkeys
    /// for other purposes.
    pub fn derive(&self, purpose: &str, context: &[u8]) -> [u8; KEY_BYTES] {
        // The purpose is length-prefixed, so that different purposes never hash the same input.
        let mut hasher = blake3::Hasher::new_keyed(&self.0);
        hasher.update(&(purpose.len() as u64).to_le_bytes());
        hasher.update(purpose.as_bytes());
        hasher.update(context);
        hasher.finalize().into()
    }
}

// We borrow BLAKE3's conversions between 32 bytes and 64 hexadecimal digits.

fn to_hex(bytes: [u8; KEY_BYTES]) -> String {
    blake3::Hash::from_bytes(bytes).to_hex().to_string()
}

fn from_hex(text: &str) -> Option<[u8; KEY_BYTES]> {
    blake3::Hash::from_hex(text).ok().map(Into::into)
}

impl Keyring {
    /// Generates one random key for each role.
    pub fn random() -> std::io::Result<Keyring> {
        let keys = Role::ALL
            .iter()
            .map(|&role| Ok((role, Key::random()?)))
            .collect::<std::io::Result<_>>()?;
        Ok(Keyring {
            keys,
            exported_server_keys: Vec::new(),
        })
    }

    /// Parses the contents of a secret file.
    pub fn parse(text: &str) -> Result<Keyring, BadSecret> {
        let mut keyring = Keyring {
            keys: Vec::new(),
            exported_server_keys: Vec::new(),
        };
        for (number, line) in text.lines().enumerate() {
            let line = line.split('#').next().unwrap_or_default().trim();
            if !line.is_empty() {
                keyring.parse_line(line).map_err(|what| BadSecret {
                    line: number + 1,
                    what,
                })?;
            }
        }
        let problem = |what| Err(BadSecret { line: 0, what });
        if keyring.keys.is_empty() {
            return problem(SecretProblem::NoKey);
        }
        if keyring.has_node_key() {
            keyring.exported_server_keys.clear();
        } else if keyring.exported_server_keys.is_empty() {
            return problem(SecretProblem::NoServerKey);
        }
        Ok(keyring)
    }

    fn parse_line(&mut self, line: &str) -> Result<(), SecretProblem> {
        let (word, digits) = line.split_once(char::is_whitespace).unwrap_or((line, ""));
        let bytes = from_hex(digits.trim_start());
        if word == SERVER {
            let bytes = bytes.ok_or(SecretProblem::MalformedKey(SERVER))?;
            return self.add_server_key(PublicKey(bytes));
        }
        let Some(&role) = Role::ALL.iter().find(|role| role.word() == word) else {
            return Err(SecretProblem::UnknownRole);
        };
        let bytes = bytes.ok_or(SecretProblem::MalformedKey(role.word()))?;
        self.add_key(role, Key(bytes))
    }

    fn add_server_key(&mut self, key: PublicKey) -> Result<(), SecretProblem> {
        // Concatenating the exports of two roles repeats this line, which is harmless.
        if self.exported_server_keys.contains(&key) {
            return Ok(());
        }
        if self.exported_server_keys.len() == MAX_KEYS {
            return Err(SecretProblem::TooManyKeys(SERVER));
        }
        self.exported_server_keys.push(key);
        Ok(())
    }

    fn add_key(&mut self, role: Role, key: Key) -> Result<(), SecretProblem> {
        // Roles must not share a key, or knowing the key for one role would also grant the other
        // role.
        if self.keys.iter().any(|(_, known)| *known == key) {
            return Err(SecretProblem::DuplicateKey(role));
        }
        if self.of(role).count() == MAX_KEYS {
            return Err(SecretProblem::TooManyKeys(role.word()));
        }
        self.keys.push((role, key));
        Ok(())
    }

    /// Formats the keys as the contents of a secret file.
    pub fn to_text(&self) -> String {
        let mut text = String::new();
        for (role, key) in &self.keys {
            text += &format!("{:<6} {}\n", role.word(), key.to_hex());
        }
        for key in &self.exported_server_keys {
            text += &format!("{SERVER} {key}\n");
        }
        text
    }

    /// Returns the public keys by which we recognize the cluster's servers, newest first.
    pub fn server_keys(&self) -> Vec<PublicKey> {
        let derived = self.of(Role::Node).map(Key::server_public_key);
        derived.chain(self.exported_server_keys.clone()).collect()
    }

    fn has_node_key(&self) -> bool {
        self.of(Role::Node).next().is_some()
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

    /// Whether a rotation is in progress, so that some role has both a new and an old key.
    pub fn has_old_keys(&self) -> bool {
        Role::ALL.iter().any(|&role| self.of(role).count() > 1)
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
        Ok(Keyring {
            keys,
            exported_server_keys: self.exported_server_keys.clone(),
        })
    }

    /// Finishes a key rotation: returns a keyring with only the first, newest key of each role.
    pub fn retired(&self) -> Keyring {
        let first = |&role: &Role| Some((role, self.of(role).next()?.clone()));
        Keyring {
            keys: Role::ALL.iter().filter_map(first).collect(),
            exported_server_keys: self.exported_server_keys.iter().copied().take(1).collect(),
        }
    }

    /// Returns a keyring with only the keys for `roles` and the servers' public keys, or `None` if
    /// we have no key for any of these roles.
    pub fn only(&self, roles: &[Role]) -> Option<Keyring> {
        let keys: Vec<_> = self
            .keys
            .iter()
            .filter(|(role, _)| roles.contains(role))
            .cloned()
            .collect();
        let mut part = Keyring {
            keys,
            exported_server_keys: Vec::new(),
        };
        if !part.has_node_key() {
            part.exported_server_keys = self.server_keys();
        }
        (!part.keys.is_empty()).then_some(part)
    }
}

impl std::fmt::Display for PublicKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&to_hex(self.0))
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
        let text = format!("# made today\n\n  client {ONE}   # new\nclient {TWO}\nserver {ONE}");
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
            (format!("client {ONE}\n"), 0),
            (format!("server {ONE}\n"), 0),
            (format!("client {ONE}\nserver 12\n"), 2),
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
    fn an_export_has_the_public_server_keys_instead_of_the_node_keys() {
        let whole = Keyring::random().unwrap().rotated().unwrap();
        let text = whole.only(&[Role::Client]).unwrap().to_text();
        assert!(
            whole
                .of(Role::Node)
                .all(|key| !text.contains(&key.to_hex()))
        );
        let client = Keyring::parse(&text).unwrap();
        assert_eq!(client.server_keys().len(), 2);
        assert_eq!(client.server_keys(), whole.server_keys());
        assert_eq!(
            client.retired().server_keys(),
            whole.retired().server_keys()
        );
        assert_eq!(client.only(&[Role::Client]), Some(client));
        let admin = whole.only(&[Role::Admin]).unwrap().to_text();
        let both = Keyring::parse(&(text + &admin)).unwrap();
        assert_eq!(both.server_keys(), whole.server_keys());
    }

    #[test]
    fn debug_output_shows_no_key() {
        let keyring = Keyring::parse(&format!("node {ONE}")).unwrap();
        assert!(!format!("{keyring:?}").contains("1111"), "{keyring:?}");
    }
}
