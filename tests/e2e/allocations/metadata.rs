//! End-to-end tests of the metadata: allocations, names, leases and locks, on real processes that
//! are killed, frozen and disconnected from each other.
//!
//! Leaves out clocks that run too fast or too slow, and disks that lose data: the simulator covers
//! them (crate `sim`).

/// An appender that loses its lock while a server lags behind.
mod appends;

/// A clock that jumps on one server.
mod clocks;

/// Sessions of a process that was copied with its virtual machine.
mod copies;

/// What remains of programs that die, and of programs that end normally.
mod deaths;

/// Lost disks, new addresses, and `mcomp member recover`.
mod disks;

/// Leader election: one leader at a time, and the same allocation table after each change of it.
mod leader;

/// Leases end on time, and late writes under them are rejected.
mod lease;

/// Locks, semaphores and barriers.
mod locks;

/// The tests that every malloc should pass.
mod malloc;

/// Network partitions, in both directions and in one.
mod partitions;

/// Clients and servers that are killed and frozen at random.
mod torture;

use serde_json::Value;

use crate::harness::{Cluster, TIMEOUT, wait_until};

/// Opens a session with a client whose timeout is shorter than a slow disk may need.
fn session_of(client: &mcomp_client::Cluster) -> mcomp_client::Session {
    let mut session = None;
    wait_until("a session begins", || {
        session = client.session_with_ttl(4 * TIMEOUT).ok();
        session.is_some()
    });
    session.expect("it has begun")
}

/// Runs a command with `--json` that must exit with `code`, and returns its output.
fn json_of(cluster: &Cluster, code: i32, args: &[&str]) -> Value {
    let output = cluster.exits(code, &[args, &["--json"]].concat());
    serde_json::from_slice(&output.stdout)
        .unwrap_or_else(|error| panic!("mcomp {args:?}: {error}: {output:?}"))
}

/// Runs a command that must fail with this exit code and kind, and returns the error message.
fn rejection(cluster: &Cluster, code: i32, kind: &str, args: &[&str]) -> String {
    let reply = json_of(cluster, code, args);
    assert_eq!(
        (&reply["outcome"], &reply["kind"]),
        (&"fail".into(), &kind.into()),
        "mcomp {args:?}: {reply}"
    );
    reply["error"]
        .as_str()
        .expect("an error message")
        .to_owned()
}

/// The allocation table as `mcomp ls` prints it, without the remaining time of leases, which
/// changes constantly.
fn allocation_table(cluster: &Cluster) -> Vec<Value> {
    let mut reply = json_of(cluster, 0, &["ls"]);
    let mut allocations = std::mem::take(reply["allocations"].as_array_mut().expect("a list"));
    for allocation in &mut allocations {
        allocation
            .as_object_mut()
            .expect("an object")
            .remove("remaining_ms");
    }
    allocations
}

/// A number in a JSON reply.
fn number(reply: &Value, field: &str) -> u64 {
    reply[field]
        .as_u64()
        .unwrap_or_else(|| panic!("{field} is no number: {reply}"))
}

/// A string in a JSON reply.
fn text<'a>(reply: &'a Value, field: &str) -> &'a str {
    reply[field]
        .as_str()
        .unwrap_or_else(|| panic!("{field} is no text: {reply}"))
}
