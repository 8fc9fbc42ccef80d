//! Reads raw bytes at given offsets from a snapshot file, which can be local, in an object store,
//! or in another snapshot process's folder. Validating the contents is up to the caller.

use std::fs::{File, Metadata};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;

use mcomp_process::Descriptor;
use rustix::fs::{CWD, OFlags};
use rustix::io::Errno;
use uuid::Uuid;

use super::dir::{IS_SOCKET_OR_DEVICE, PeerFolder, not_a_file, parent_of};
use super::error::{FilePart, FormatError, ensure, io_error};
use super::format::bytes::HEADER_BYTES;
use super::format::header::{FileHeader, parse_header};
use super::{Dir, FileError, calls};
use crate::s3::{Location, Object, SnapshotPath, is_in_object_store};

const NOT_REGULAR: &str = "it is not a regular file";

#[derive(Debug)]
enum Contents {
    File(Descriptor<File>),
    Peer(Arc<dyn PeerFolder>, String),
    /// A file in an object store such as S3, and the path of the folder that contains it.
    Object(Box<Object>, SnapshotPath),
}

/// Who could write to a local file at the time it was opened.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ownership {
    pub(crate) owner: u32,
    pub(crate) mode: u32,
}

/// An open snapshot file that we can read raw bytes from, wherever it is stored. `file_bytes` is
/// its size at the time it was opened.
#[derive(Debug)]
pub(super) struct SnapshotSource {
    contents: Contents,
    pub(super) path: PathBuf,
    pub(super) file_bytes: u64,
    pub(super) ownership: Option<Ownership>,
}

impl SnapshotSource {
    pub(super) fn open(path: &SnapshotPath) -> Result<SnapshotSource, FileError> {
        if is_in_object_store(path) {
            let (object, file_bytes) = Location::of(path)
                .and_then(Location::open)
                .map_err(io_error("open", path))?;
            let folder = path.in_same_store(parent_of(path).to_owned());
            return Ok(SnapshotSource {
                contents: Contents::Object(object.into(), folder),
                path: path.to_path_buf(),
                file_bytes,
                ownership: None,
            });
        }
        match calls::open(CWD, &**path, OFlags::RDONLY | OFlags::NONBLOCK) {
            Ok(file) => SnapshotSource::of(File::from(file), path.to_path_buf()),
            Err(Errno::NXIO) => Err(not_a_file(path, IS_SOCKET_OR_DEVICE)),
            Err(errno) => Err(io_error("open", path)(errno)),
        }
    }

    pub(super) fn open_in(dir: &Dir, name: &str) -> Result<SnapshotSource, FileError> {
        if let Some(peer) = dir.peer() {
            return SnapshotSource::at_peer(peer, name, dir.path_of(name));
        }
        if dir.is_remote() {
            return SnapshotSource::open(&dir.locate(name));
        }
        SnapshotSource::of(dir.open_file(name)?, dir.path_of(name))
    }

    fn at_peer(
        peer: &Arc<dyn PeerFolder>,
        name: &str,
        path: PathBuf,
    ) -> Result<SnapshotSource, FileError> {
        let contents = Contents::Peer(Arc::clone(peer), name.to_owned());
        match peer.read(name, &mut [], 0) {
            Ok(file_bytes) => Ok(SnapshotSource {
                contents,
                path,
                file_bytes,
                ownership: None,
            }),
            Err(error) if error.kind() == ErrorKind::InvalidData => {
                Err(not_a_file(&path, NOT_REGULAR))
            }
            Err(error) => Err(io_error("open", &path)(error)),
        }
    }

    pub(super) fn of(file: File, path: PathBuf) -> Result<SnapshotSource, FileError> {
        let metadata = file.metadata().map_err(io_error("stat", &path))?;
        ensure(metadata.is_file(), FilePart::File, || NOT_REGULAR.into())
            .map_err(|f| f.read_from(&path))?;
        Ok(SnapshotSource {
            contents: Contents::File(file.into()),
            path,
            file_bytes: metadata.len(),
            ownership: Some(Ownership {
                owner: metadata.uid(),
                mode: metadata.mode() & 0o7777,
            }),
        })
    }

    pub(super) fn read(
        &self,
        part: FilePart,
        offset: u64,
        buffer: &mut [u8],
    ) -> Result<(), FileError> {
        let read = match &self.contents {
            Contents::File(file) => match file.shared() {
                Some(file) => calls::read_exact_at(file, buffer, offset),
                // Our descriptor is gone, typically because we are in a forked child that closed
                // its descriptors, so reopen the file. If the path now refers to a different file,
                // the caller's checksums will catch that.
                None => {
                    let reopened = SnapshotSource::open(&SnapshotPath::from(&self.path))?;
                    return reopened.read(part, offset, buffer);
                }
            },
            Contents::Peer(peer, name) => peer.read(name, buffer, offset).map(drop),
            Contents::Object(object, _) => object.read(buffer, offset),
        };
        match read {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => {
                let why = format!(
                    "the file is too short to contain {} bytes at offset {offset}",
                    buffer.len()
                );
                Err(FormatError::new(part, why).read_from(&self.path))
            }
            result => result.map_err(io_error("read", &self.path)),
        }
    }

    /// Returns the folder that contains the file. For a file in an object store, the returned path
    /// uses the same endpoint and credentials.
    pub(super) fn folder(&self) -> SnapshotPath {
        match &self.contents {
            Contents::Object(_, folder) => folder.clone(),
            Contents::File(_) | Contents::Peer(..) => parent_of(&self.path).into(),
        }
    }

    /// Returns the attributes of a local file, as of now.
    pub(super) fn metadata(&self) -> Option<Metadata> {
        match &self.contents {
            Contents::File(file) => file.metadata().ok(),
            Contents::Peer(..) | Contents::Object(..) => None,
        }
    }

    /// Whether every read costs a request to an object store or to another snapshot process.
    pub(super) fn is_remote(&self) -> bool {
        !matches!(self.contents, Contents::File(_))
    }

    pub(super) fn read_header_bytes(&self) -> Result<[u8; HEADER_BYTES], FileError> {
        let mut bytes = [0; HEADER_BYTES];
        self.read(FilePart::Header, 0, &mut bytes)?;
        Ok(bytes)
    }

    /// Reads the header, and fails unless it belongs to the snapshot `cut`. Another machine can
    /// have a different file at the same path.
    pub(super) fn header_of(&self, cut: Uuid) -> Result<FileHeader, FileError> {
        match parse_header(&self.read_header_bytes()?) {
            Ok(header) if header.meta.cut == cut => Ok(header),
            _ => Err(not_a_file(&self.path, "it is not the expected snapshot")),
        }
    }

    /// Asks the kernel to evict the file from the page cache, if it is a local file.
    pub(super) fn evict_from_page_cache(&self) {
        if let Contents::File(file) = &self.contents {
            calls::evict_from_page_cache(file);
        }
    }
}
