//! The result of asking one server or snapshot process for its status.

use mcomp_client::snapshot::RequestError;
use mcomp_client::{Cause, Error};
use mcomp_snapshot::SnapshotError;
use serde::Serialize;
use serde_json::{Map, Value};

/// The `state` that we report for a process that didn't return its status.
pub const UNREACHABLE: &str = "unreachable";

/// The status of one server or snapshot process, or the reason why we couldn't get it.
#[derive(Clone, Debug, Serialize)]
#[serde(into = "Map<String, Value>", bound(serialize = "S: Clone + Serialize"))]
pub struct ProcessStatus<S> {
    /// The server's ID. A snapshot process has the same ID as the server that it runs next to.
    pub id: u32,
    /// The address that we sent the status request to.
    pub address: String,
    /// The process's reply, or the reason why there was none.
    pub status: Result<S, NoStatus>,
}

/// Why we couldn't get a process's status.
#[derive(Clone, Debug)]
pub struct NoStatus {
    /// A machine-readable error code such as `unavailable`.
    pub kind: &'static str,
    /// The error message for the operator.
    pub error: String,
    /// The specific cause, which we use to choose a remedy.
    pub cause: Cause,
}

impl NoStatus {
    /// The error kind for a request that we couldn't send because our configuration is invalid.
    pub const NOT_SENT: &str = "config";

    /// The error kind for a process that rejected our secret.
    pub const DENIED: &str = "denied";

    /// Creates a `NoStatus` without a specific cause ([`Cause::Other`]).
    pub fn new(kind: &'static str, error: impl Into<String>) -> NoStatus {
        NoStatus {
            kind,
            error: error.into(),
            cause: Cause::Other,
        }
    }

    /// The placeholder that we show until the first status request to a process completes.
    /// `process` names it in the message, as in "server 2".
    pub(crate) fn not_yet(process: &str) -> NoStatus {
        NoStatus::new("timeout", format!("{process} has not replied yet"))
    }
}

impl From<Error> for NoStatus {
    fn from(error: Error) -> NoStatus {
        NoStatus {
            kind: error.kind(),
            error: error.to_string(),
            cause: error.server_cause(),
        }
    }
}

impl From<SnapshotError> for NoStatus {
    fn from(error: SnapshotError) -> NoStatus {
        let cause = match error {
            SnapshotError::Request(RequestError::NotRunning { .. }) => Cause::NoListener,
            SnapshotError::Request(RequestError::Rejected {
                mismatch: Some(mismatch),
                ..
            }) => Cause::Mismatch(mismatch),
            _ => Cause::Other,
        };
        NoStatus {
            kind: error.kind(),
            error: error.to_string(),
            cause,
        }
    }
}

impl<S: Serialize> From<ProcessStatus<S>> for Map<String, Value> {
    fn from(process: ProcessStatus<S>) -> Map<String, Value> {
        let mut map = Map::new();
        map.insert("state".into(), "running".into());
        match process.status.as_ref().map(serde_json::to_value) {
            // A server's status has its own `state` field, which overwrites the default "running".
            Ok(Ok(Value::Object(status))) => map.extend(status),
            Ok(other) => unreachable!("a status is an object, not {other:?}"),
            Err(no_status) => {
                map.insert("state".into(), UNREACHABLE.into());
                map.insert("kind".into(), no_status.kind.into());
                map.insert("error".into(), no_status.error.clone().into());
            }
        }
        map.insert("id".into(), process.id.into());
        map.insert("address".into(), process.address.into());
        map
    }
}

#[cfg(test)]
mod tests {
    use mcomp_client::admin::ServerStatus;
    use mcomp_wire::control::SnapshotterStatus;

    use super::*;

    #[test]
    fn json_has_status_or_error_of_each_process() {
        let server = ServerStatus {
            state: mcomp_client::admin::ServerState::Serving,
            ..ServerStatus::default()
        };
        let address = || "127.0.0.1:1".to_owned();
        let json = serde_json::to_value(ProcessStatus {
            id: 0,
            address: address(),
            status: Ok(server),
        })
        .unwrap();
        assert_eq!(json["state"], "serving");
        assert_eq!(json["address"], "127.0.0.1:1");
        assert_eq!(json["counters"]["bytes"]["read"], 0);

        let no_status = NoStatus::new("unavailable", "connection refused");
        let server: ProcessStatus<ServerStatus> = ProcessStatus {
            id: 1,
            address: address(),
            status: Err(no_status),
        };
        let json = serde_json::to_value(server).unwrap();
        assert_eq!(json["state"], "unreachable");
        assert_eq!(json["kind"], "unavailable");
        assert!(json.get("pid").is_none());

        let master = SnapshotterStatus {
            master: true,
            ..Default::default()
        };
        let json = serde_json::to_value(ProcessStatus {
            id: 0,
            address: address(),
            status: Ok(master),
        })
        .unwrap();
        assert_eq!(json["state"], "running");
        assert_eq!(json["master"], true);
    }
}
