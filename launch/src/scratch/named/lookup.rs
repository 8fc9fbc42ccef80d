//! Finds this user's named clusters, and asks their controllers what they are doing.

use std::ffi::OsString;
use std::io::{self, BufReader, ErrorKind};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mcomp_config::{RunningScratch, ScratchName};
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, connect, socket_with};
use serde::Serialize;

use super::{Description, Name, Report, State};
use crate::Error;
use crate::scratch::job;
use crate::scratch_folder::ScratchFolder;

/// How long a controller has for its description before it counts as unresponsive.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// One of this user's named clusters on this machine.
#[derive(Debug, Serialize)]
pub struct Entry {
    /// The name that the user has chosen.
    pub name: String,
    /// The random name in its mcomp.cfg, which tells it from earlier clusters with that name.
    pub cluster: String,
    /// The path of its mcomp.cfg.
    pub config: PathBuf,
    /// What it is doing.
    #[serde(flatten)]
    pub description: Description,
    /// Our connection to its controller, if that has replied.
    #[serde(skip)]
    pub(super) connection: Option<BufReader<UnixStream>>,
}

impl Entry {
    /// Replaces this process with the program and arguments in `words`, which then use this cluster
    /// by default. Only returns if that fails.
    pub fn exec(&self, words: &[OsString]) -> Error {
        match job::command_of(words, &self.config, self.description.resumed.as_deref()) {
            Ok(mut command) => Error::CannotRun {
                source: command.exec(),
                program: words[0].clone(),
            },
            Err(error) => error,
        }
    }
}

/// Returns all of this user's named clusters on this machine, sorted by name.
pub fn list() -> Result<Vec<Entry>, Error> {
    let mut entries = search(|_| true)?;
    entries.sort_by(|first, second| first.name.cmp(&second.name));
    Ok(entries)
}

/// Returns the cluster with this name, unless a program would have to wait or fail to join it.
pub fn find_running(name: &Name) -> Option<Entry> {
    let [entry] = <[Entry; 1]>::try_from(find(name, None).ok()?).ok()?;
    let description = &entry.description;
    let is_usable = description.state == State::Running && !description.is_in_other_network();
    is_usable.then_some(entry)
}

/// Returns the clusters that hold or claim this name, apart from the one in the folder `own`.
pub(super) fn find(name: &Name, own: Option<&ScratchFolder>) -> Result<Vec<Entry>, Error> {
    let own = own.map(ScratchFolder::cluster);
    search(|found| found.name == name.0 && Some(found.cluster.as_str()) != own)
}

fn search(is_wanted: impl Fn(&ScratchName) -> bool) -> Result<Vec<Entry>, Error> {
    let failure = |error| Error::system("search /dev/shm for named clusters", error);
    let mut entries = Vec::new();
    for found in ScratchName::all().map_err(failure)? {
        if is_wanted(&found) {
            entries.extend(inspect(found)?);
        }
    }
    Ok(entries)
}

/// Returns `None` if the cluster is dead.
fn inspect(found: ScratchName) -> Result<Option<Entry>, Error> {
    let without_controller = |state| Description {
        state,
        ..Description::default()
    };
    let (description, connection) = match describe(&found.socket()) {
        Ok((description, connection)) => (description, Some(connection)),
        Err(error) if error.kind() == ErrorKind::WouldBlock => {
            (without_controller(State::Unresponsive), None)
        }
        Err(error) if !has_exited(&error) => {
            let action = format!("reach the cluster {:?}", found.name);
            return Err(Error::system(action, error));
        }
        Err(_) if RunningScratch::named(&found.cluster).is_some() => {
            (without_controller(State::Stopping), None)
        }
        Err(_) => return Ok(None),
    };
    Ok(Some(Entry {
        config: ScratchFolder::named(&found.cluster)?.config(),
        name: found.name,
        cluster: found.cluster,
        description,
        connection,
    }))
}

fn has_exited(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::NotFound
            | ErrorKind::ConnectionRefused
            | ErrorKind::ConnectionReset
            | ErrorKind::UnexpectedEof
    )
}

/// Connects to a controller, and reads its description. Fails with `WouldBlock` after a timeout.
fn describe(path: &Path) -> io::Result<(Description, BufReader<UnixStream>)> {
    // A blocking connect would hang once a paused controller's backlog is full.
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
    connect(&socket, &SocketAddrUnix::new(path)?)?;
    let stream = UnixStream::from(socket);
    stream.set_nonblocking(false)?;
    stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
    let mut connection = BufReader::new(stream);
    match Report::read(&mut connection)? {
        Some(Report::Description(description)) => Ok((description, connection)),
        Some(_) => Err(io::Error::other(
            "it runs another version of mcomp: use that version, or end it with SIGTERM",
        )),
        None => Err(ErrorKind::UnexpectedEof.into()),
    }
}
