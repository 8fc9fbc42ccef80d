//! Remote access to another snapshot process's folder, so that a snapshot can be restored from any
//! machine.
//!
//! The peer sends only file names and raw bytes. We verify them like any local file, so with a
//! secret, the only thing we have to trust is that its listing is complete.

use std::io::{self, ErrorKind};
use std::sync::Arc;

use mcomp_client::snapshot::connect::{retry_while_busy, try_connect};
use mcomp_config::Config;
use mcomp_net::{CallError, Cancellation, Connection, Rejection};
use mcomp_wire::control::{self, SnapshotRead};
use mcomp_wire::{Kind, Role, Status, limits};
use parking_lot::Mutex;

use crate::file::{Dir, FileError, Folder, PeerFolder};
use crate::trust::other_writer;

/// Returns a handle to the folder of server `id`'s snapshot process. It connects only when first
/// used.
pub(crate) fn folder_of_peer(config: &Config, id: u32) -> Folder {
    let peer = Peer {
        config: config.clone(),
        id,
        idle: Mutex::default(),
    };
    Folder::of(Dir::of_peer(
        Arc::new(peer),
        format!("snapshotter-{id}:").into(),
    ))
}

/// Opens the local snapshot folder. Returns `None` if it doesn't exist, which is normal before the
/// first snapshot.
pub(crate) fn local_folder(config: &Config) -> Result<Option<Folder>, FileError> {
    match Folder::open(&config.snapshot().dir) {
        Err(FileError::Io { source, .. }) if source.kind() == ErrorKind::NotFound => Ok(None),
        opened => opened.map(Some),
    }
}

/// Handles a SNAPSHOT_NAMES request by encoding the names of the local snapshot files.
pub(crate) fn names_reply(config: &Config) -> Result<Vec<u8>, Rejection> {
    let names = local_folder(config)
        .and_then(|folder| folder.as_ref().map_or(Ok(Vec::new()), Folder::names));
    let body = control::encode(&names.map_err(rejection)?);
    if body.len() > limits::MAX_PAYLOAD {
        return Err(Rejection::new(
            Status::Full,
            "the folder has too many snapshots to list them: remove some",
        ));
    }
    Ok(body)
}

/// Handles a SNAPSHOT_READ request. The reply body is the file's size followed by the requested
/// bytes. The peer can't see who owns the file, so we check that if no signature can vouch for it.
pub(crate) fn read_reply(config: &Config, request: &SnapshotRead) -> Result<Vec<u8>, Rejection> {
    let SnapshotRead { name, offset, len } = request;
    if *len as usize > limits::MAX_PAYLOAD {
        let message = format!(
            "{len} bytes are more than the maximum of {}",
            limits::MAX_PAYLOAD
        );
        return Err(Rejection::new(Status::Malformed, message));
    }
    let read = Folder::open(&config.snapshot().dir)
        .and_then(|folder| folder.read(name, *offset, *len as usize));
    let (file_bytes, ownership, bytes) = read.map_err(rejection)?;
    let path = config.snapshot().dir.join(name);
    let is_unsigned = config.secret_file().is_none() && config.snapshot().key_file.is_none();
    if is_unsigned
        && let Some(ownership) = ownership
        && let Some(writer) = other_writer(Some(config), &path, ownership)
    {
        let message = format!(
            "{} might be forged, because {writer}: move it out of the folder, or give it to the \
             folder's owner if you trust it",
            path.display()
        );
        return Err(Rejection::new(Status::Denied, message));
    }
    Ok([&file_bytes.to_le_bytes()[..], &bytes].concat())
}

fn rejection(error: FileError) -> Rejection {
    let status = match &error {
        FileError::Io { source, .. } if source.kind() != ErrorKind::NotFound => Status::LocalIo,
        FileError::Bad { .. } => Status::BadData,
        _ => Status::NotFound,
    };
    Rejection::new(status, error.to_string())
}

#[derive(Debug)]
struct Peer {
    config: Config,
    id: u32,
    /// Idle connections for reuse. The lock is held only to push or pop one.
    idle: Mutex<Vec<Connection>>,
}

impl PeerFolder for Peer {
    fn names(&self) -> io::Result<Vec<String>> {
        control::decode(&self.call(Kind::SnapshotNames, &[])?).map_err(io::Error::other)
    }

    fn read(&self, name: &str, buffer: &mut [u8], offset: u64) -> io::Result<u64> {
        let (part, rest) = buffer.split_at_mut(buffer.len().min(limits::MAX_PAYLOAD));
        let request = SnapshotRead {
            name: name.to_owned(),
            offset,
            len: part.len() as u32,
        };
        let reply = self.call(Kind::SnapshotRead, &control::encode(&request))?;
        let (size, bytes) = reply
            .split_first_chunk()
            .ok_or_else(|| io::Error::other("the reply has no size"))?;
        part.copy_from_slice(bytes.get(..part.len()).ok_or(ErrorKind::UnexpectedEof)?);
        if rest.is_empty() {
            return Ok(u64::from_le_bytes(*size));
        }
        self.read(name, rest, offset.saturating_add(part.len() as u64))
    }
}

impl Peer {
    /// Sends a request and returns the reply body. The peer closes idle connections, so if the
    /// request fails on a pooled connection, we retry it on another.
    fn call(&self, kind: Kind, body: &[u8]) -> io::Result<Vec<u8>> {
        loop {
            let (mut connection, is_used) = self.take_connection()?;
            match connection
                .call_raw(kind, body)
                .map(|(_, reply)| reply.to_vec())
            {
                Ok(reply) => {
                    self.idle.lock().push(connection);
                    return Ok(reply);
                }
                Err(_) if is_used => {}
                Err(error) => return Err(io::Error::new(kind_of(&error), error)),
            }
        }
    }

    /// Returns a connection, and whether it comes from the pool. While the peer refuses new ones,
    /// another thread can return one of ours, so each attempt looks there first.
    fn take_connection(&self) -> io::Result<(Connection, bool)> {
        let attempt = || {
            if let Some(connection) = self.idle.lock().pop() {
                return Ok((connection, true));
            }
            let cancellation = Cancellation::default();
            let (_, connection) = try_connect(&self.config, self.id, Role::Admin, &cancellation)?;
            Ok((connection, false))
        };
        retry_while_busy(&self.config, attempt).map_err(io::Error::other)
    }
}

fn kind_of(error: &CallError) -> ErrorKind {
    match error {
        CallError::Rejected {
            status: Status::NotFound,
            ..
        } => ErrorKind::NotFound,
        CallError::Rejected {
            status: Status::BadData,
            ..
        } => ErrorKind::InvalidData,
        _ => ErrorKind::Other,
    }
}
