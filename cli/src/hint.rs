//! Hints that we print on a second line after certain errors. A hint names the command that fixes
//! the problem on this machine, such as the one that starts a missing server.

use std::error::Error;
use std::io;
use std::net::ToSocketAddrs;

use mcomp_client::snapshot::RequestError;
use mcomp_client::{Cause, Error as ClientError};
use mcomp_config::Config;
use mcomp_monitor::Installation;
use mcomp_snapshot::SnapshotError;
use mcomp_wire::{ClusterProcess, Remedy};

/// Returns a hint for `error`, if we have one.
pub(crate) fn about(error: &anyhow::Error, config: &Config) -> Option<String> {
    error.chain().find_map(|cause| about_cause(cause, config))
}

/// Returns a hint for a server that is unavailable because of `cause`.
pub(crate) fn about_server(
    config: &Config,
    server: u32,
    address: &str,
    cause: Cause,
) -> Option<String> {
    match cause {
        Cause::NoListener => about_absent(config, ClusterProcess::Server(server), address),
        // The server has lost its memory, but we can't tell from its reply whether other replicas
        // still hold the data, so we point to `mcomp health`.
        Cause::NewMemory => Some(Installation::new(config, &[]).advice(&Remedy::Health, server)),
        _ => None,
    }
}

fn about_cause(cause: &(dyn Error + 'static), config: &Config) -> Option<String> {
    let in_io_error = cause
        .downcast_ref::<io::Error>()
        .and_then(io::Error::get_ref);
    let client_error = cause
        .downcast_ref()
        .or_else(|| in_io_error.and_then(|inner| inner.downcast_ref()));
    match (client_error, cause.downcast_ref()) {
        (Some(ClientError::Unavailable(error)), _)
        | (_, Some(SnapshotError::Cluster(ClientError::Unavailable(error)))) => {
            about_server(config, error.server, &error.address, error.cause)
        }
        (_, Some(SnapshotError::Request(RequestError::NotRunning { id, address, .. }))) => {
            about_absent(config, ClusterProcess::Snapshotter(*id), address)
        }
        _ => None,
    }
}

/// Returns a hint on how to start a process that is not running, provided that its address belongs
/// to this machine.
fn about_absent(config: &Config, process: ClusterProcess, address: &str) -> Option<String> {
    address
        .to_socket_addrs()
        .ok()?
        .find(|address| mcomp_net::is_local(*address))?;
    let installation = Installation::new(config, &[]);
    let advice = installation.advice(&installation.remedy_for_absence(process), process.id());
    Some(format!("it is not running: {advice}"))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use mcomp_config::Overrides;

    use super::*;

    fn hint(error: impl Into<anyhow::Error>) -> Option<String> {
        let text = "cluster = { name = 'hint-test', k = 4096, n = 1 }\n[[server]]\naddress = \
                    '127.0.0.1:1'\nsnapshot = '127.0.0.1:2'";
        about(
            &error.into(),
            &Config::parse(text, Path::new("/a.cfg"), &Overrides::default()).unwrap(),
        )
    }

    fn unavailable(address: &str, cause: Cause) -> ClientError {
        let error = mcomp_client::ServerError {
            server: 0,
            address: address.into(),
            message: String::new(),
            cause,
        };
        ClientError::Unavailable(error.into())
    }

    #[test]
    fn only_missing_local_processes_have_a_hint() {
        let here = unavailable("127.0.0.1:1", Cause::NoListener);
        for found in [
            hint(here.clone()),
            hint(io::Error::from(here.clone())),
            hint(SnapshotError::Cluster(here)),
        ] {
            let found = found.expect("a hint");
            for command in [
                "`mcomp up --config /a.cfg`",
                "`mcomp server --id 0 --config /a.cfg`",
            ] {
                assert!(found.contains(command), "{found}");
            }
        }
        assert_eq!(hint(unavailable("192.0.2.1:1", Cause::NoListener)), None);
        assert_eq!(hint(unavailable("127.0.0.1:1", Cause::Other)), None);
        let found = hint(SnapshotError::Request(RequestError::NotRunning {
            id: 0,
            address: "127.0.0.1:2".into(),
            reason: String::new(),
        }));
        assert!(
            found.is_some_and(|found| found.contains("`mcomp snapshotter --id 0 --config /a.cfg`"))
        );
    }

    #[test]
    fn new_memory_is_no_reason_for_a_restore() {
        let found = hint(unavailable("192.0.2.1:1", Cause::NewMemory)).expect("a hint");
        assert!(
            found.contains("`mcomp health --config /a.cfg`") && !found.contains("restore"),
            "{found}"
        );
    }
}
