//! Lets `tests/fuzz` reach the decoders of a node daemon's lines, whose types stay private.

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::channel::{ControllerMessage, DaemonMessage, read_message};
use super::launch_spec::{LaunchSpec, announce, announced};

/// Decodes one kind of line, and encodes it again. Returns `None` if the line is invalid.
pub type Reencode = fn(&[u8]) -> Option<String>;

/// A function for each kind of line that a node daemon reads or writes.
pub const LINES: [Reencode; 4] = [
    launch_spec,
    announcement,
    message::<ControllerMessage>,
    message::<DaemonMessage>,
];

fn launch_spec(line: &[u8]) -> Option<String> {
    let (spec, _) = LaunchSpec::decode(str::from_utf8(line).ok()?).ok()?;
    Some(spec.encode())
}

fn announcement(line: &[u8]) -> Option<String> {
    Some(announce(&announced(&String::from_utf8_lossy(line))?))
}

fn message<T: Serialize + DeserializeOwned>(line: &[u8]) -> Option<String> {
    let message: T = read_message(line).ok()?;
    Some(serde_json::to_string(&message).expect("a message is valid JSON") + "\n")
}
