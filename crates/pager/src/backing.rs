//! The file behind a part of a mapping, and how a program gets it from its pager.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::Duration;

use mcomp_process::Descriptor;
use mcomp_shm::DataFile;
use mcomp_wire::mapping::{Claim, Grade};

use crate::error::MapError;
use crate::message::{self, CacheId, Demand, Notice};

/// Time for each reply of a pager until the mapping is registered.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// Bytes of one server that a mapping contains.
#[derive(Clone, Debug)]
pub struct Source {
    /// The file that the program maps.
    pub backing: Backing,
    /// The bytes, and the right to them.
    pub claim: Claim,
}

/// File behind mapped memory.
#[derive(Clone, Debug)]
pub enum Backing {
    /// The segment of a server on this machine.
    Segment {
        /// Its id.
        segment_id: [u8; 16],
        /// Id of the server's user.
        owner: u32,
        /// Its file, which tells whether the segment was replaced.
        path: PathBuf,
    },
    /// A cache of the [`MachinePager`](crate::MachinePager) with this name.
    Cache(String, CacheId),
}

impl Backing {
    pub(crate) fn connect(&self) -> Result<Descriptor<UnixStream>, MapError> {
        let (address, user) = match self {
            Backing::Segment { segment_id, owner, .. } => (message::server_address(*segment_id), *owner),
            Backing::Cache(pager, _) => (message::pager_address(pager), mcomp_net::own_user()),
        };
        let address = address.map_err(MapError::NoPager)?;
        let stream = Descriptor::from(UnixStream::connect_addr(&address).map_err(MapError::NoPager)?);
        if message::peer_user(&stream) != Some(user) {
            return Err(MapError::Rejected(format!("a process of another user has the socket {address:?}: end it")));
        }
        stream.set_read_timeout(Some(REPLY_TIMEOUT)).map_err(MapError::NoPager)?;
        Ok(stream)
    }

    /// Whether no server can open the segment with this inode again.
    pub(crate) fn is_replaced(&self, inode: u64) -> bool {
        let Backing::Segment { path, .. } = self else { return false };
        path.metadata().map_or_else(|error| error.kind() == io::ErrorKind::NotFound, |file| file.ino() != inode)
    }

    /// Returns the file, and for a cache the timer of its lease.
    pub(crate) fn open(
        &self,
        stream: &UnixStream,
        claim: &Claim,
        grade: Grade,
    ) -> Result<(DataFile, Option<Descriptor<OwnedFd>>), MapError> {
        let (demand, count) = match self {
            Backing::Segment { .. } => (Demand::Segment(claim.blocks(), grade), 1),
            Backing::Cache(_, id) => (Demand::Cache(*id), 2),
        };
        match reply(stream, demand.send(stream))? {
            (Notice::File { offset, number }, mut files) if files.len() == count => {
                Ok((DataFile { file: files.remove(0).into(), offset, number }, files.pop().map(Descriptor::from)))
            }
            // The kernel drops descriptors for which the process has no room.
            _ => Err(MapError::io("receive the memory")(io::Error::from_raw_os_error(libc::EMFILE))),
        }
    }
}

/// Waits for the pager's consent, and returns it with its descriptors.
pub(crate) fn reply(stream: &UnixStream, sent: io::Result<()>) -> Result<(Notice, Vec<OwnedFd>), MapError> {
    // A server that rejects the user closes the connection after its reply, without a look at the demand.
    sent.or_else(|error| if error.kind() == io::ErrorKind::BrokenPipe { Ok(()) } else { Err(error) })
        .map_err(MapError::NoPager)?;
    loop {
        match message::receive(stream).map_err(MapError::NoPager)? {
            (Notice::Revoked(reason), _) => return Err(MapError::Rejected(reason)),
            // The server knows the mapping, and has not decided yet.
            (Notice::Ping, _) => Demand::Pong.send(stream).map_err(MapError::NoPager)?,
            consent => return Ok(consent),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ping_is_no_consent() {
        let (program, pager) = UnixStream::pair().unwrap();
        [Notice::Ping, Notice::Revoked("no".to_owned())].iter().for_each(|notice| notice.send(&pager).unwrap());
        assert!(matches!(reply(&program, Ok(())), Err(MapError::Rejected(_))));
        assert_eq!(message::receive::<Demand>(&pager).unwrap().0, Demand::Pong);
    }
}
