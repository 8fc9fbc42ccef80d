//! Handshake between two processes that share a key.
//!
//! | frame | sender | content |
//! |---|---|---|
//! | HELLO | client | its role, the cluster and server that it expects, and a nonce |
//! | CHALLENGE | server | a nonce, and the ids of the keys that it accepts for that role |
//! | PROVE | client | the id of a key, and a hash of both earlier frames with that key |
//! | reply to PROVE | server | its reply to HELLO, with a MAC that only a process with the same key can make |
//!
//! The hash covers every byte of both frames, headers included. So it covers the version, cluster,
//! server, role, session, epoch and both nonces. All MAC keys of the connection are derived from
//! that hash, one for each direction. So a frame of another connection, or of the other direction,
//! never has a correct MAC.

use std::io;

use mcomp_wire::control::{Challenge, Hello, KeyId, NONCE_LEN, Prove};
use mcomp_wire::{Header, Role};

use super::keyring::{Key, Keyring};
use super::mac::{FrameSigner, FrameVerifier};

/// Hash of the two frames before the proof.
struct Transcript(blake3::Hasher);

impl Transcript {
    fn new() -> Transcript {
        let mut hasher = blake3::Hasher::new();
        hasher.update(b"mcomp handshake 1");
        Transcript(hasher)
    }

    /// The header contains the length of the body, so different frames never give the same bytes.
    fn add(&mut self, header: &Header, body: &[u8]) {
        self.0.update(&header.emit()).update(body);
    }

    /// Derives the proof and both MAC keys from `key`.
    fn finish(&self, key: &Key) -> DerivedKeys {
        let all = self.0.finalize();
        let part = |purpose: &str| key.derive(purpose, all.as_bytes());
        DerivedKeys {
            proof: part("mcomp client's proof"),
            to_server: part("mcomp client to server"),
            to_client: part("mcomp server to client"),
        }
    }
}

struct DerivedKeys {
    proof: [u8; 32],
    to_server: [u8; 32],
    to_client: [u8; 32],
}

/// Random bytes of the operating system.
fn nonce() -> io::Result<[u8; NONCE_LEN]> {
    let mut nonce = [0; NONCE_LEN];
    getrandom::fill(&mut nonce).map_err(io::Error::from)?;
    Ok(nonce)
}

/// Client's side of the handshake.
pub struct ClientProof<'k> {
    keyring: &'k Keyring,
    role: Role,
    nonce: [u8; NONCE_LEN],
    transcript: Transcript,
}

impl<'k> ClientProof<'k> {
    /// Writes a new nonce into `hello`.
    pub fn new(keyring: &'k Keyring, hello: &mut Hello) -> io::Result<ClientProof<'k>> {
        ClientProof::with_prefix(keyring, hello, &[])
    }

    /// Like [`ClientProof::new`], with a nonce that begins with the few bytes of `prefix`.
    pub(crate) fn with_prefix(
        keyring: &'k Keyring,
        hello: &mut Hello,
        prefix: &[u8],
    ) -> io::Result<ClientProof<'k>> {
        let mut nonce = nonce()?;
        nonce[..prefix.len()].copy_from_slice(prefix);
        hello.auth = nonce.to_vec();
        Ok(ClientProof {
            keyring,
            role: hello.role,
            nonce,
            transcript: Transcript::new(),
        })
    }

    /// Adds the HELLO frame, as sent, to the transcript.
    pub fn sent(&mut self, header: &Header, body: &[u8]) {
        self.transcript.add(header, body);
    }

    /// Returns the proof, and the signer and verifier of all later frames. None if the server
    /// accepts no key of this side.
    pub fn prove(
        mut self,
        header: &Header,
        body: &[u8],
        challenge: &Challenge,
    ) -> Option<(Prove, FrameSigner, FrameVerifier)> {
        self.transcript.add(header, body);
        let known = |key: &&Key| challenge.keys.contains(&key.id(&self.nonce));
        let key = self.keyring.of(self.role).find(known)?;
        let derived = self.transcript.finish(key);
        let prove = Prove {
            key: key.id(&self.nonce),
            proof: derived.proof,
        };
        Some((
            prove,
            FrameSigner::new(derived.to_server),
            FrameVerifier::new(derived.to_client),
        ))
    }
}

/// Server's side of the handshake, after a HELLO with a nonce.
pub(crate) struct ServerProof<'k> {
    keys: Vec<(KeyId, &'k Key)>,
    transcript: Transcript,
}

impl<'k> ServerProof<'k> {
    /// Returns the challenge for the sender of `hello`. None if `hello` contains no nonce.
    pub(crate) fn new(
        keyring: &'k Keyring,
        header: &Header,
        body: &[u8],
        hello: &Hello,
    ) -> io::Result<Option<(ServerProof<'k>, Challenge)>> {
        if hello.auth.len() != NONCE_LEN {
            return Ok(None);
        }
        let mut transcript = Transcript::new();
        transcript.add(header, body);
        let keys: Vec<_> = keyring
            .of(hello.role)
            .map(|key| (key.id(&hello.auth), key))
            .collect();
        let challenge = Challenge {
            nonce: nonce()?,
            keys: keys.iter().map(|(id, _)| *id).collect(),
        };
        Ok(Some((ServerProof { keys, transcript }, challenge)))
    }

    /// Adds the CHALLENGE frame, as sent, to the transcript.
    pub(crate) fn sent(&mut self, header: &Header, body: &[u8]) {
        self.transcript.add(header, body);
    }

    /// Returns the verifier and signer of all later frames, if the proof is correct.
    pub(crate) fn check(self, prove: &Prove) -> Option<(FrameVerifier, FrameSigner)> {
        let (_, key) = self.keys.iter().find(|(id, _)| *id == prove.key)?;
        let derived = self.transcript.finish(key);
        // `blake3::Hash` compares in constant time.
        let proved =
            blake3::Hash::from_bytes(derived.proof) == blake3::Hash::from_bytes(prove.proof);
        proved.then(|| {
            (
                FrameVerifier::new(derived.to_server),
                FrameSigner::new(derived.to_client),
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mcomp_wire::Kind;
    use mcomp_wire::control::{decode, encode};

    fn hello(role: Role) -> Hello {
        let session = uuid::Uuid::nil();
        Hello {
            cluster: "demo".into(),
            role,
            server: 1,
            k: 4096,
            n: 3,
            session,
            features: 0,
            auth: Vec::new(),
        }
    }

    fn header(kind: Kind, body: &[u8]) -> Header {
        Header {
            kind: kind as u8,
            request_id: 1,
            ..Header::default()
        }
        .for_body(body, false)
    }

    /// Runs a whole handshake, in which `spoil` may change each message on the way. Returns whether
    /// both sides accept the frames of the other.
    fn shake(
        client: &Keyring,
        server: &Keyring,
        role: Role,
        spoil: impl Fn(usize, &mut Vec<u8>),
    ) -> bool {
        let mut hello = hello(role);
        let mut client_proof = ClientProof::new(client, &mut hello).unwrap();
        let mut body = encode(&hello);
        client_proof.sent(&header(Kind::Hello, &body), &body);

        spoil(0, &mut body);
        let Ok(hello) = decode::<Hello>(&body) else {
            return false;
        };
        let head = header(Kind::Hello, &body);
        let Some((mut server_proof, challenge)) =
            ServerProof::new(server, &head, &body, &hello).unwrap()
        else {
            return false;
        };
        let mut body = encode(&challenge);
        server_proof.sent(&header(Kind::Challenge, &body), &body);
        spoil(1, &mut body);
        let Ok(challenge) = decode::<Challenge>(&body) else {
            return false;
        };
        let proved = client_proof.prove(&header(Kind::Challenge, &body), &body, &challenge);
        let Some((prove, mut signer, mut verifier)) = proved else {
            return false;
        };

        let mut body = encode(&prove);
        spoil(2, &mut body);
        let Ok(prove) = decode::<Prove>(&body) else {
            return false;
        };
        let Some((mut server_verifier, mut server_signer)) = server_proof.check(&prove) else {
            return false;
        };
        let to_server = signer.sign(b"h", &[b"a"]);
        let to_client = server_signer.sign(b"h", &[b"b"]);
        assert_ne!(to_server, signer.sign(b"h", &[b"a"]));
        server_verifier.open(b"h", b"a", &to_server) && verifier.open(b"h", b"b", &to_client)
    }

    #[test]
    fn peers_with_a_common_key_accept_each_other() {
        let keyring = Keyring::random().unwrap();
        for &role in Role::ALL {
            assert!(shake(&keyring, &keyring, role, |_, _| {}));
        }
        // While the secret is changed, either side may have the new one first.
        let both = keyring.rotated().unwrap();
        for (client, server) in [
            (&keyring, &both),
            (&both, &keyring),
            (&both, &both.retired()),
            (&both, &both),
        ] {
            assert!(shake(client, server, Role::Client, |_, _| {}));
        }
        assert!(
            !shake(&keyring, &both.retired(), Role::Client, |_, _| {}),
            "the old key was retired"
        );
    }

    #[test]
    fn peers_without_a_common_key_reject_each_other() {
        let ours = Keyring::random().unwrap();
        let theirs = Keyring::random().unwrap();
        for &role in Role::ALL {
            assert!(!shake(&ours, &theirs, role, |_, _| {}));
        }
        let client = ours.only(&[Role::Client]).unwrap();
        assert!(shake(&client, &ours, Role::Client, |_, _| {}));
        assert!(
            !shake(&client, &ours, Role::Node, |_, _| {}),
            "a client's key does not prove the role node"
        );
        assert!(!shake(&client, &ours, Role::Admin, |_, _| {}));
        // The key of the role client, listed as one of the role admin.
        let forged = Keyring::parse(&client.to_text().replace("client", "admin")).unwrap();
        assert!(!shake(&forged, &ours, Role::Admin, |_, _| {}));
    }

    /// The formulas of docs/protocol.md without the functions of this crate, for a handshake with
    /// fixed nonces.
    #[test]
    fn the_hashes_match_the_documentation() {
        let keyring = Keyring::parse(&format!("client {}", "07".repeat(32))).unwrap();
        let h = |key: &[u8; 32], purpose: &str, rest: &[u8]| {
            let input = [
                &(purpose.len() as u64).to_le_bytes(),
                purpose.as_bytes(),
                rest,
            ]
            .concat();
            *blake3::keyed_hash(key, &input).as_bytes()
        };
        let key = [7; 32];
        let hello = Hello {
            auth: vec![0xc1; 32],
            ..hello(Role::Client)
        };
        let hello_body = encode(&hello);
        let nonce = [0xc1; 32];
        let challenge = Challenge {
            nonce: [0x5e; 32],
            keys: vec![h(&key, "mcomp key id", &nonce)[..8].try_into().unwrap()],
        };
        let challenge_body = encode(&challenge);
        let hello_head = header(Kind::Hello, &hello_body);
        let challenge_head = header(Kind::Challenge, &challenge_body);
        let prefix = &b"mcomp handshake 1"[..];
        let frames = [
            prefix,
            &hello_head.emit(),
            &hello_body,
            &challenge_head.emit(),
            &challenge_body,
        ]
        .concat();
        let transcript = *blake3::hash(&frames).as_bytes();

        let mut client_proof = ClientProof {
            keyring: &keyring,
            role: Role::Client,
            nonce,
            transcript: Transcript::new(),
        };
        client_proof.sent(&hello_head, &hello_body);
        let (prove, mut signer, _) = client_proof
            .prove(&challenge_head, &challenge_body, &challenge)
            .unwrap();
        assert_eq!(
            prove,
            Prove {
                key: challenge.keys[0],
                proof: h(&key, "mcomp client's proof", &transcript)
            }
        );

        let mac_key = h(&key, "mcomp client to server", &transcript);
        let mac = |number: u64, rest: &[u8]| {
            *blake3::keyed_hash(
                &mac_key,
                &[&number.to_le_bytes(), &[3; 48][..], rest].concat(),
            )
            .as_bytes()
        };
        assert_eq!(signer.sign(&[3; 48], &[&[9; 1024]]), mac(0, &[9; 1024]));
        let long_key = blake3::keyed_hash(&mac_key, b"mcomp long bodies");
        let long = blake3::keyed_hash(long_key.as_bytes(), &[9; 1025]);
        assert_eq!(
            signer.sign(&[3; 48], &[&[9; 1000], &[9; 25]]),
            mac(1, long.as_bytes())
        );
    }

    /// Flips each bit of each message, one at a time.
    #[test]
    fn a_flipped_bit_fails_the_handshake() {
        let keyring = Keyring::random().unwrap();
        for step in 0..3 {
            for bit in 0.. {
                let is_there = std::cell::Cell::new(false);
                let is_accepted = shake(&keyring, &keyring, Role::Client, |at, bytes| {
                    if at == step && bit < bytes.len() * 8 {
                        is_there.set(true);
                        bytes[bit / 8] ^= 1 << (bit % 8);
                    }
                });
                if !is_there.get() {
                    break;
                }
                assert!(!is_accepted, "bit {bit} of message {step} is not checked");
            }
        }
    }

    #[test]
    fn a_hello_without_a_nonce_gets_no_challenge() {
        let keyring = Keyring::random().unwrap();
        for len in [0, 1, NONCE_LEN - 1, NONCE_LEN + 1, 300] {
            let hello = Hello {
                auth: vec![1; len],
                ..hello(Role::Client)
            };
            let body = encode(&hello);
            let challenge =
                ServerProof::new(&keyring, &header(Kind::Hello, &body), &body, &hello).unwrap();
            assert!(challenge.is_none(), "{len} bytes");
        }
    }
}
