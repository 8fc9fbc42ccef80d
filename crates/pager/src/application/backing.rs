//! Describes which file backs a part of a mapping, and how to reach the pager for that file.

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use mcomp_net::socket_name;
use mcomp_shm::FileId;
use mcomp_wire::mapping::MappingSpec;
use serde::{Deserialize, Serialize};

use crate::channel::Channel;
use crate::error::MapError;
use crate::message::{self, CacheId, WantedServer};

/// Describes the portion of a mapping that is stored on one server.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Source {
    /// The file that the program maps.
    pub backing: Backing,
    /// The byte range within the server's memory, and the conditions under which the mapping is
    /// valid.
    pub spec: MappingSpec,
}

/// The file behind mapped memory: either a local server's segment, or a pager's cache of a remote
/// server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Backing {
    /// The shared memory segment of a server on this machine, which the program maps directly.
    Segment {
        /// The server's ID and the segment's ID.
        id: CacheId,
        /// Device and inode of the file that was at `path` when the mapping was created.
        #[serde(with = "FileIdFields")]
        file: FileId,
        /// The user ID under which the server runs.
        owner: u32,
        /// Path of the segment file. We check it to find out whether the segment was removed or
        /// replaced.
        path: PathBuf,
    },
    /// A cache file that belongs to a [`MachinePager`](crate::MachinePager).
    Cache {
        /// The server's ID and the segment's ID.
        id: CacheId,
        /// We try these pager names in order, and use the first pager that is running.
        pagers: Vec<String>,
        /// The `host:port` at which the program has reached the server. We pass it on to the pager,
        /// whose own configuration might be outdated.
        address: String,
    },
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "FileId")]
struct FileIdFields {
    device: u64,
    inode: u64,
}

impl Backing {
    pub(crate) fn cache(&self) -> Option<CacheId> {
        if let Backing::Cache { id, .. } = self {
            Some(*id)
        } else {
            None
        }
    }

    /// Identifies the server and the shared memory segment that are mapped.
    pub fn id(&self) -> CacheId {
        let (Backing::Segment { id, .. } | Backing::Cache { id, .. }) = self;
        *id
    }

    /// Describes the server to the pager, in our first message.
    pub(crate) fn wanted(&self) -> WantedServer {
        let address = match self {
            Backing::Segment { .. } => None,
            Backing::Cache { address, .. } => Some(address.clone()),
        };
        WantedServer {
            id: self.id(),
            address,
        }
    }

    /// Connects to the pager that serves this file, without blocking.
    pub(crate) fn connect(&self) -> Result<Channel, MapError> {
        match self {
            Backing::Segment { file, owner, .. } => {
                connect_to_user(&message::server_socket(*file), *owner)
            }
            Backing::Cache { pagers, .. } => {
                let mut connected = Err(MapError::NoPager(ErrorKind::NotFound.into()));
                for name in pagers {
                    connected =
                        connect_to_user(&message::pager_socket(name), mcomp_net::own_user());
                    if connected.is_ok() {
                        break;
                    }
                }
                connected
            }
        }
    }

    /// Whether the segment file with this inode was deleted or replaced, so that no restarted
    /// server can ever serve it again.
    pub(crate) fn is_replaced(&self, inode: u64) -> bool {
        let Backing::Segment { path, .. } = self else {
            return false;
        };
        match path.metadata() {
            Ok(file) => file.ino() != inode,
            Err(error) => error.kind() == ErrorKind::NotFound,
        }
    }
}

fn connect_to_user(name: &str, user: u32) -> Result<Channel, MapError> {
    match socket_name::try_connect(name, |found| found == user) {
        Ok(stream) => Ok(Channel::new(stream)),
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::ConnectionRefused | ErrorKind::WouldBlock
            ) =>
        {
            Err(MapError::NoPager(error))
        }
        Err(error) => Err(MapError::io("connect to the pager")(error)),
    }
}
