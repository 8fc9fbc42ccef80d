//! Hints: a second line after some errors, with the command that solves the problem on this machine.

use std::error::Error;
use std::io;
use std::net::ToSocketAddrs;

use mcomp_client::{Cause, Error as ClientError};
use mcomp_snapshot::SnapshotError;
use mcomp_wire::Problem;

/// The hint for an error, if there is one.
pub(crate) fn about(error: &anyhow::Error) -> Option<String> {
    error.chain().find_map(about_cause)
}

/// The hint for a server that is unavailable because of `cause`.
pub(crate) fn about_server(server: u32, address: &str, cause: Cause) -> Option<String> {
    match cause {
        Cause::NoListener => start_command(address, &server.to_string(), &format!("server --id {server}")),
        Cause::NewMemory => {
            Some(format!("if this does not end, {}: {}", Problem::LOST_REPLICAS, Problem::RECOVERY_STEPS))
        }
        _ => None,
    }
}

fn about_cause(cause: &(dyn Error + 'static)) -> Option<String> {
    let in_io_error = cause.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
    let client_error = cause.downcast_ref().or_else(|| in_io_error.and_then(|inner| inner.downcast_ref()));
    match (client_error, cause.downcast_ref()) {
        (Some(ClientError::Unavailable(error)), _)
        | (_, Some(SnapshotError::Cluster(ClientError::Unavailable(error)))) => {
            about_server(error.server, &error.address, error.cause)
        }
        (_, Some(SnapshotError::NotRunning { id, address, .. })) => {
            start_command(address, &format!("{id} --snapshotter"), &format!("snapshotter --id {id}"))
        }
        _ => None,
    }
}

/// The hint for a process that is not running, if it belongs to this machine. `process` names it for `mcomp start`;
/// `subcommand` runs it alone.
fn start_command(address: &str, process: &str, subcommand: &str) -> Option<String> {
    let is_local = address.to_socket_addrs().is_ok_and(|mut all| all.any(mcomp_net::is_local));
    is_local.then(|| {
        format!(
            "it is not running: start it with `mcomp {subcommand}`, or all processes with `mcomp up`. If `mcomp up` runs, use \
             `mcomp start {process}`"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unavailable(address: &str, cause: Cause) -> ClientError {
        let error = mcomp_client::ServerError { server: 0, address: address.into(), message: String::new(), cause };
        ClientError::Unavailable(error.into())
    }

    #[test]
    fn only_missing_local_processes_have_a_hint() {
        let here = unavailable("127.0.0.1:7401", Cause::NoListener);
        let by_io = io::Error::from(here.clone());
        let by_snapshot = SnapshotError::Cluster(here.clone());
        for error in [anyhow::Error::from(here), by_io.into(), by_snapshot.into()] {
            let hint = about(&error).expect("a hint");
            for command in ["`mcomp up`", "`mcomp start 0`", "`mcomp server --id 0`"] {
                assert!(hint.contains(command), "{hint}");
            }
        }
        for error in [unavailable("192.0.2.1:7401", Cause::NoListener), unavailable("127.0.0.1:7401", Cause::Other)] {
            assert_eq!(about(&error.into()), None);
        }
        let error = SnapshotError::NotRunning { id: 0, address: "127.0.0.1:7501".into(), reason: String::new() };
        let hint = about(&error.into()).expect("a hint");
        for command in ["`mcomp start 0 --snapshotter`", "`mcomp snapshotter --id 0`"] {
            assert!(hint.contains(command), "{hint}");
        }
    }

    #[test]
    fn new_memory_has_the_steps_of_a_recovery() {
        let hint = about(&unavailable("192.0.2.1:7401", Cause::NewMemory).into()).expect("a hint");
        assert!(hint.ends_with(Problem::RECOVERY_STEPS), "{hint}");
    }
}
