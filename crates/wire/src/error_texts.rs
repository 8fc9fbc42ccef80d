//! Sentences of rejections that the receiving program reads as well.
//!
//! The body of a rejection is a sentence for the user, and programs decide by the status. For the
//! rejections here, the status is not precise enough. So each sentence is written and read in this
//! file only.

use std::fmt::{self, Display};
use std::str::FromStr;

/// Sentence of DENIED for a HELLO without a nonce, from a process that has a secret.
pub const SECRET_REQUIRED: &str = "this server requires authentication: set security.secret_file";

/// Whether `message` is [`SECRET_REQUIRED`] or its beginning. The sender cuts it to the bytes that
/// it has received.
pub fn is_secret_required(message: &str) -> bool {
    SECRET_REQUIRED.starts_with(message)
}

/// Sentence of WRONG_CLUSTER: the difference between a HELLO and the mcomp.cfg of the process that
/// rejects it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Mismatch {
    /// Name of the cluster, at a server.
    Cluster(Sides<String>),
    /// Id of the server.
    Server(Sides<u32>),
    /// Number of replicas.
    Replicas(Sides<u32>),
    /// Bytes of each server.
    Size(Sides<u64>),
    /// Any of the values that a snapshot process compares.
    Snapshotter {
        /// Id of its server.
        id: Sides<u32>,
        /// Name of the cluster.
        cluster: Sides<String>,
        /// Bytes of each server.
        k: Sides<u64>,
    },
}

/// A value on both sides of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sides<T> {
    /// Value of the process that has received the HELLO.
    pub process: T,
    /// Value in the HELLO.
    pub client: T,
}

impl<T: PartialEq> Sides<T> {
    /// Whether the two values differ.
    pub fn differ(&self) -> bool {
        self.process != self.client
    }
}

// Templates of the sentences. Each `{}` is a value, and text follows it.
const CLUSTER: &str = "the cluster's name is \"{}\" here and \"{}\" in the mcomp.cfg of the client";
const SERVER: &str = "the server's id is {} here and {} in the mcomp.cfg of the client";
const REPLICAS: &str = "the number of replicas is {} here and {} in the mcomp.cfg of the client";
const SIZE: &str = "each server has {} bytes here and {} bytes in the mcomp.cfg of the client";
const SNAPSHOTTER: &str = "this is snapshot process {} of cluster \"{}\" with {} bytes on each \
                           server, but the client expects snapshot process {} of cluster \"{}\" \
                           with {} bytes on each server: use the same mcomp.cfg on both sides";

impl Mismatch {
    /// Reads the sentence, which may be a part of a longer `text`. Special characters in names stay
    /// escaped.
    pub fn find(text: &str) -> Option<Mismatch> {
        if let Some([process, client]) = scan(CLUSTER, text) {
            return Some(Mismatch::Cluster(parse(process, client)?));
        }
        if let Some([process, client]) = scan(SERVER, text) {
            return Some(Mismatch::Server(parse(process, client)?));
        }
        if let Some([process, client]) = scan(REPLICAS, text) {
            return Some(Mismatch::Replicas(parse(process, client)?));
        }
        if let Some([process, client]) = scan(SIZE, text) {
            return Some(Mismatch::Size(parse(process, client)?));
        }
        let [id, cluster, k, client_id, client_cluster, client_k] = scan(SNAPSHOTTER, text)?;
        Some(Mismatch::Snapshotter {
            id: parse(id, client_id)?,
            cluster: parse(cluster, client_cluster)?,
            k: parse(k, client_k)?,
        })
    }
}

impl Display for Mismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The client chooses its name freely, and control characters could change the user's
        // terminal.
        match self {
            Mismatch::Cluster(name) => {
                fill(f, CLUSTER, &[&name.process, &name.client.escape_debug()])
            }
            Mismatch::Server(id) => fill(f, SERVER, &[&id.process, &id.client]),
            Mismatch::Replicas(count) => fill(f, REPLICAS, &[&count.process, &count.client]),
            Mismatch::Size(k) => fill(f, SIZE, &[&k.process, &k.client]),
            Mismatch::Snapshotter { id, cluster, k } => {
                let name = cluster.client.escape_debug();
                fill(
                    f,
                    SNAPSHOTTER,
                    &[
                        &id.process,
                        &cluster.process,
                        &k.process,
                        &id.client,
                        &name,
                        &k.client,
                    ],
                )
            }
        }
    }
}

/// Writes `template` with `values` in the places of its `{}`.
fn fill(f: &mut fmt::Formatter<'_>, template: &str, values: &[&dyn Display]) -> fmt::Result {
    let mut parts = template.split("{}");
    for (value, before) in values.iter().zip(&mut parts) {
        write!(f, "{before}{value}")?;
    }
    for end in parts {
        f.write_str(end)?;
    }
    Ok(())
}

/// Finds `template` in `text`, and returns the values in the places of its `{}`.
fn scan<'t, const N: usize>(template: &str, text: &'t str) -> Option<[&'t str; N]> {
    let mut parts = template.split("{}");
    let (_, mut rest) = text.split_once(parts.next()?)?;
    let mut values = [""; N];
    for value in &mut values {
        (*value, rest) = rest.split_once(parts.next()?)?;
    }
    Some(values)
}

fn parse<T: FromStr>(process: &str, client: &str) -> Option<Sides<T>> {
    Some(Sides {
        process: process.parse().ok()?,
        client: client.parse().ok()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sides<T>(process: T, client: T) -> Sides<T> {
        Sides { process, client }
    }

    #[test]
    fn mismatches_are_read_as_they_were_written() {
        let names = || sides("demo".to_owned(), "other".to_owned());
        for mismatch in [
            Mismatch::Cluster(names()),
            Mismatch::Server(sides(1, 0)),
            Mismatch::Replicas(sides(3, 1)),
            Mismatch::Size(sides(4096, 8192)),
            Mismatch::Snapshotter {
                id: sides(0, 1),
                cluster: names(),
                k: sides(4096, 8192),
            },
        ] {
            assert_eq!(
                Mismatch::find(&format!("server 0 refused: {mismatch}; see above")),
                Some(mismatch)
            );
        }
        assert_eq!(Mismatch::find("it belongs to another cluster"), None);
    }

    #[test]
    fn a_missing_secret_is_recognized_at_any_length() {
        for len in 0..=SECRET_REQUIRED.len() {
            assert!(is_secret_required(&SECRET_REQUIRED[..len]), "{len} bytes");
        }
        assert!(!is_secret_required("this server has no secret"));
    }
}
