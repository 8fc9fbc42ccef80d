//! Named clusters: scratch clusters on one machine that stay until they are stopped.
//!
//! Their controller has no job, and is detached from the program that started it (`service.rs`).
//! It listens on a Unix socket in the cluster's private folder, whose file name contains the
//! cluster's name. There is no well-known path for a name, which another user could occupy, so
//! programs search all of their user's folders (`lookup.rs`).
//!
//! A new controller claims its name by listening first, and searching afterwards. Of two that do so
//! concurrently, at least one finds the other and withdraws. If both do, their starters try again
//! after a random delay (`commands.rs`). The name stays taken for as long as the cluster's node
//! daemon runs, even if the controller is killed, because that daemon then saves the memory.
//!
//! The controller sends each connection a `Report::Description`. If the peer answers with any
//! byte, the cluster stops, and further reports follow until the controller has exited.

mod commands;
mod lookup;
mod service;
mod settings;

use std::fmt;
use std::io::{self, BufRead};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::str::FromStr;

use rustix::fs::{FsWord, statfs};
use serde::{Deserialize, Serialize};

use crate::Error;

pub use commands::{Observer, join, start_or_join, stop};
pub use lookup::{Entry, find_running, list};
pub use service::serve;
pub use settings::Settings;

/// The longest name that fits into the address of a Unix socket.
const NAME_BYTES_MAX: usize = 64;

/// A valid name for a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Name(String);

/// A text that can't be the name of a cluster.
#[derive(Debug, thiserror::Error)]
#[error(
    "{0:?} cannot name a cluster: use 1 to {NAME_BYTES_MAX} ASCII letters, digits, dots, \
     underscores and hyphens, and don't start with a hyphen"
)]
pub struct InvalidName(String);

impl FromStr for Name {
    type Err = InvalidName;

    fn from_str(text: &str) -> Result<Name, InvalidName> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        let has_valid_length = (1..=NAME_BYTES_MAX).contains(&text.len());
        if !has_valid_length || text.starts_with('-') || !text.bytes().all(is_allowed) {
            return Err(InvalidName(text.to_owned()));
        }
        Ok(Name(text.to_owned()))
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// What a named cluster is doing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// Its servers are starting, or loading a snapshot.
    #[default]
    Starting,
    /// Programs can use it.
    Running,
    /// It is saving its memory or cleaning up.
    Stopping,
    /// Its controller hasn't replied in time, as when that process is paused.
    Unresponsive,
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            State::Starting => "starting",
            State::Running => "running",
            State::Stopping => "stopping",
            State::Unresponsive => "unresponsive",
        })
    }
}

/// What a named cluster's controller says about itself.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Description {
    /// What the cluster is doing.
    pub state: State,
    /// The controller's process ID. `None` if it was killed or is unresponsive.
    pub pid: Option<u32>,
    /// The options in effect. They are empty until the cluster is running.
    pub settings: Settings,
    /// The snapshot file that the cluster has loaded.
    pub resumed: Option<PathBuf>,
    /// The latest problem since the last successful snapshot, such as a full disk.
    pub warning: Option<String>,
    /// The inode number of the network namespace in which its servers listen, if that is known.
    pub network_namespace: Option<u64>,
}

impl Description {
    /// Whether we know that the servers' addresses mean something else to us. A container that
    /// shares only /dev/shm with the cluster finds its name, but can't reach its servers.
    fn is_in_other_network(&self) -> bool {
        match (self.network_namespace, own_network_namespace()) {
            (Some(theirs), Some(ours)) => theirs != ours,
            _ => false,
        }
    }
}

fn own_network_namespace() -> Option<u64> {
    const PATH: &str = "/proc/thread-self/ns/net";
    const NSFS_MAGIC: FsWord = 0x6e73_6673;
    // Older versions of gVisor only imitate this file, with another inode for each process.
    if statfs(PATH).ok()?.f_type != NSFS_MAGIC {
        return None;
    }
    Some(std::fs::metadata(PATH).ok()?.ino())
}

/// A line of JSON from the controller.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Report {
    Description(Description),
    /// The name, the finished bytes and the total bytes of the current step, if there is one.
    Progress(Option<(String, u64, u64)>),
    Note(String),
    Warning(String),
    /// The controller has withdrawn, because another one has claimed the name.
    Taken,
    /// The start or the stop has succeeded.
    Done,
    Failed {
        exit_code: u8,
        kind: String,
        text: String,
    },
}

impl Report {
    fn of_error(error: &Error) -> Report {
        let (exit_code, kind) = error.exit_code_and_kind();
        Report::Failed {
            exit_code,
            kind: kind.to_owned(),
            text: error.to_string(),
        }
    }

    /// Reads the next report, or returns `None` at the end of the stream. A controller's stderr
    /// goes to its starter too, so any other line becomes a note.
    fn read(reader: &mut impl BufRead) -> io::Result<Option<Report>> {
        let mut line = Vec::new();
        if reader.read_until(b'\n', &mut line)? == 0 {
            return Ok(None);
        }
        let as_note = |_| Report::Note(String::from_utf8_lossy(&line).trim().to_owned());
        Ok(Some(serde_json::from_slice(&line).unwrap_or_else(as_note)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_neither_a_path_nor_a_flag() {
        let longest = "x".repeat(NAME_BYTES_MAX);
        for name in ["corpus", "run_2.b-7", "..", &longest] {
            assert!(name.parse::<Name>().is_ok(), "{name}");
        }
        for name in ["", "a/b", "a b", "-a", "größe", &format!("{longest}x")] {
            assert!(name.parse::<Name>().is_err(), "{name}");
        }
    }
}
