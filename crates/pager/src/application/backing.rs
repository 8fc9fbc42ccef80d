//! The file behind a part of a mapping, and how a program finds its pager.

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use mcomp_net::socket_name;
use mcomp_shm::FileId;
use mcomp_wire::mapping::MappingSpec;
use serde::{Deserialize, Serialize};

use crate::channel::Channel;
use crate::error::MapError;
use crate::message::{self, CacheId};

/// Bytes of one server that a mapping contains.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Source {
    /// The file that the program maps.
    pub backing: Backing,
    /// The bytes, and the right to them.
    pub spec: MappingSpec,
}

/// File behind mapped memory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Backing {
    /// The segment of a server on this machine.
    Segment {
        /// Its server and its id.
        id: CacheId,
        /// The file at `path` when the mapping began.
        #[serde(with = "FileIdFields")]
        file: FileId,
        /// Id of the server's user.
        owner: u32,
        /// Its file, which tells whether the segment was replaced.
        path: PathBuf,
    },
    /// A cache of the first [`MachinePager`](crate::MachinePager) with one of these names that
    /// runs.
    Cache(Vec<String>, CacheId),
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "FileId")]
struct FileIdFields {
    device: u64,
    inode: u64,
}

impl Backing {
    pub(crate) fn cache(&self) -> Option<CacheId> {
        if let Backing::Cache(_, id) = self {
            Some(*id)
        } else {
            None
        }
    }

    pub(crate) fn id(&self) -> CacheId {
        let (Backing::Segment { id, .. } | Backing::Cache(_, id)) = self;
        *id
    }

    /// Connects without a wait.
    pub(crate) fn connect(&self) -> Result<Channel, MapError> {
        match self {
            Backing::Segment { file, owner, .. } => {
                connect_to_user(&message::server_socket(*file), *owner)
            }
            Backing::Cache(names, _) => {
                let mut connected = Err(MapError::NoPager(ErrorKind::NotFound.into()));
                for name in names {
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

    /// Whether no server can open the segment with this inode again.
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
