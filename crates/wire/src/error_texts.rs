//! Error messages that the receiving program has to parse.
//!
//! Normally, the body of an error reply is only shown to the user, and programs act on the status
//! code. For the handshake errors in this module, the status isn't specific enough. We format and
//! parse each message in this one place, so that both sides stay in sync.

use std::fmt::{self, Display};
use std::str::FromStr;

/// The message of the DENIED reply that a process with a secret sends to a client that doesn't
/// start with a TLS handshake. The client shows it to the user, so "it" is the server.
pub const SECRET_REQUIRED: &str = "it requires a secret, and this side has none or runs an older \
                                   version: set security.secret_file to the cluster's secret";

/// The message of a WRONG_CLUSTER reply to HELLO. It says which setting differs between the client
/// and the process that rejected it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Mismatch {
    /// A server and its client disagree on the cluster's name.
    Cluster(Sides<String>),
    /// The client expected a server with a different ID at this address.
    Server(Sides<u32>),
    /// The two sides disagree on the number of replicas per block.
    Replicas(Sides<u32>),
    /// The two sides disagree on the bytes of memory per server.
    Size(Sides<u64>),
    /// A snapshot process rejected the client. It reports all three settings that it compares, at
    /// least one of which differs.
    Snapshotter {
        /// The ID of the snapshot process, which is also its server's ID.
        id: Sides<u32>,
        /// The cluster's name.
        cluster: Sides<String>,
        /// The bytes of memory per server.
        k: Sides<u64>,
    },
}

/// The value of one setting on each side of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sides<T> {
    /// The value at the server or snapshot process that received the HELLO.
    pub process: T,
    /// The value that the client sent in its HELLO.
    pub client: T,
}

impl<T: PartialEq> Sides<T> {
    /// Whether the two values differ.
    pub fn differ(&self) -> bool {
        self.process != self.client
    }
}

// Templates for both formatting and parsing the messages. Each `{}` stands for a value, and must be
// followed by literal text so that the parser can find where the value ends.
const CLUSTER: &str = "the cluster's name is \"{}\" here and \"{}\" in the mcomp.cfg of the client";
const SERVER: &str = "the server's id is {} here and {} in the mcomp.cfg of the client";
const REPLICAS: &str = "the number of replicas is {} here and {} in the mcomp.cfg of the client";
const SIZE: &str = "each server has {} bytes here and {} bytes in the mcomp.cfg of the client";
const SNAPSHOTTER: &str = "this is snapshot process {} of cluster \"{}\" with {} bytes on each \
                           server, but the client expects snapshot process {} of cluster \"{}\" \
                           with {} bytes on each server: use the same mcomp.cfg on both sides";

impl Mismatch {
    /// Searches `text` for a mismatch message and parses it. Special characters in a cluster name
    /// are not unescaped.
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
        // Escape the cluster name that the client sent. It can be any string, and control
        // characters in it could manipulate the terminal that displays this message.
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

/// Writes `template`, replacing each `{}` with the next of `values`.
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

/// Finds a match for `template` in `text`, and returns the substring that matched each `{}`.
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
}
