//! Lets `tests/fuzz` reach the decoders of a node daemon's lines, whose types stay private.

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::channel::{ControllerMessage, DaemonMessage, Numbered, encode, read_line};
use super::launch_spec::{LaunchSpec, announce, announced};
use super::status::Status;

/// Decodes one kind of line, and encodes it again. Returns `None` if the line is invalid.
pub type Reencode = fn(&[u8]) -> Option<String>;

/// A function for each kind of line that a node daemon reads or writes.
pub const LINES: [Reencode; 5] = [
    launch_spec,
    announcement,
    message::<Numbered<ControllerMessage>>,
    message::<Numbered<DaemonMessage>>,
    message::<Status>,
];

fn launch_spec(line: &[u8]) -> Option<String> {
    let (spec, _) = LaunchSpec::decode(str::from_utf8(line).ok()?).ok()?;
    Some(spec.encode())
}

fn announcement(line: &[u8]) -> Option<String> {
    Some(announce(&announced(&String::from_utf8_lossy(line))?))
}

fn message<T: Serialize + DeserializeOwned>(line: &[u8]) -> Option<String> {
    let message: T = serde_json::from_str(&read_line(line).ok()??).ok()?;
    Some(encode(&message))
}
