//! Errors from operations on snapshot files, classified by what the user should do next.
//!
//! - [`FileError::Io`]: check the disk.
//! - [`FileError::Bad`] and [`FileError::Chain`]: use another snapshot.
//! - [`FileError::Unauthenticated`]: decide whether to trust the file.
//! - [`FileError::Key`]: repair the key file.
//! - [`FileError::Poisoned`]: use another snapshot, or accept stale bytes.
//! - [`FileError::NotFound`] and [`FileError::Rejected`]: correct the request.
//!
//! Wherever possible, the message includes the path and the offending value.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

use thiserror::Error;

/// An error from an operation on snapshot files.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum FileError {
    /// An I/O operation failed. This says nothing about whether the file itself is valid.
    #[error("cannot {doing} {path}: {source}")]
    Io {
        /// The failed operation, as a verb such as "open" or "sync".
        doing: &'static str,
        /// The file or folder that we were accessing.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The file is truncated, corrupt, or not a snapshot at all.
    #[error("{path} is not a valid snapshot and cannot be restored: {part}: {why}")]
    Bad {
        /// Path of the invalid file.
        path: PathBuf,
        /// The section of the file that is invalid.
        part: FilePart,
        /// What is wrong, including the offending values.
        why: String,
    },
    /// The file is a valid incremental snapshot, but a file that it builds on is missing, is
    /// damaged, or doesn't match it.
    #[error("{path} cannot be restored: {why}")]
    Chain {
        /// Path of the snapshot whose parent is unusable.
        path: PathBuf,
        /// What is wrong with the parent, and how to fix it if we know.
        why: String,
    },
    /// The file needs a valid signature, but is unsigned or signed with an unknown key. It might
    /// still be genuine.
    #[error(
        "{path} is not accepted: {why}; it might be forged, so use --unsigned only if you trust \
         everyone who can have written or replaced it"
    )]
    Unauthenticated {
        /// Path of the file that we couldn't authenticate.
        path: PathBuf,
        /// Why we couldn't authenticate the file.
        why: String,
    },
    /// The key that signs snapshots is missing or invalid, or another user could control it.
    #[error("cannot use the snapshot key {path}: {why}")]
    Key {
        /// Path of the key file.
        path: PathBuf,
        /// What is wrong with the file, and how to fix it.
        why: String,
    },
    /// The snapshot contains poisoned blocks, whose saved bytes might be stale, and the destination
    /// has no way to flag them as such. Nothing was written.
    #[error(
        "{path} has poisoned blocks, which were torn or lost ({blocks}, the first at {first:#x}), \
         and {target} cannot mark them as poisoned: use a snapshot without poisoned blocks \
         (`mcomp snapshot ls`), or accept their older bytes with --accept-loss"
    )]
    Poisoned {
        /// Path of the snapshot file.
        path: PathBuf,
        /// Number of poisoned blocks.
        blocks: u64,
        /// Address of the first poisoned block.
        first: u64,
        /// A description of the destination, such as "an image".
        target: &'static str,
    },
    /// No snapshot with this name exists.
    #[error(
        "there is no snapshot {name} in {folder}; `mcomp snapshot ls` lists the snapshot folder, \
         and `mcomp snapshot ls --backup` the backup"
    )]
    NotFound {
        /// The name that the caller asked for.
        name: String,
        /// The folder that we searched.
        folder: PathBuf,
    },
    /// The caller passed a name or data that isn't valid for a snapshot. No file was written.
    #[error("invalid {part}: {why}")]
    Rejected {
        /// The section of a snapshot file that the invalid input was meant for.
        part: FilePart,
        /// What is wrong, including the offending values.
        why: String,
    },
}

impl FileError {
    /// Whether this is a "permission denied" error from the file system or the object store.
    pub(crate) fn is_denied(&self) -> bool {
        matches!(
            self,
            FileError::Io { source, .. } if source.kind() == io::ErrorKind::PermissionDenied
        )
    }
}

/// Identifies a section of a snapshot file in error messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum FilePart {
    /// The file as a whole, for example its type or size.
    File,
    /// The fixed-size header.
    Header,
    /// The per-server records that follow the header.
    Servers,
    /// The allocation table.
    Allocations,
    /// The chunk whose memory starts at this address.
    Chunk(u64),
    /// The chunk table, which is the index of the file's chunks.
    Table,
    /// The list of poisoned blocks.
    PoisonedBlocks,
    /// The fixed-size end of the file: the totals, the MAC and the trailer.
    Footer,
    /// The file's name.
    Name,
}

impl fmt::Display for FilePart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FilePart::File => f.write_str("file"),
            FilePart::Header => f.write_str("header"),
            FilePart::Servers => f.write_str("server section"),
            FilePart::Allocations => f.write_str("allocation table"),
            FilePart::Chunk(address) => write!(f, "chunk at address {address:#x}"),
            FilePart::Table => f.write_str("chunk table"),
            FilePart::PoisonedBlocks => f.write_str("list of poisoned blocks"),
            FilePart::Footer => f.write_str("footer"),
            FilePart::Name => f.write_str("name"),
        }
    }
}

/// A violation of the file format that we haven't attributed to a source yet. Callers convert it to
/// a [`FileError`] with `read_from` if the data came from a file, or with `into_rejection` if it
/// was passed in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FormatError {
    pub(super) part: FilePart,
    pub(super) why: String,
}

impl FormatError {
    pub(super) fn new(part: FilePart, why: impl Into<String>) -> FormatError {
        FormatError {
            part,
            why: why.into(),
        }
    }

    /// Blames the error on the file at `path`, by converting it to [`FileError::Bad`].
    pub(super) fn read_from(self, path: &Path) -> FileError {
        FileError::Bad {
            path: path.to_owned(),
            part: self.part,
            why: self.why,
        }
    }

    /// Blames the error on the caller's input, by converting it to [`FileError::Rejected`].
    pub(super) fn into_rejection(self) -> FileError {
        FileError::Rejected {
            part: self.part,
            why: self.why,
        }
    }
}

/// Returns a closure for `map_err` that adds the operation and the path to an I/O error.
pub(crate) fn io_error<E: Into<io::Error>>(
    doing: &'static str,
    path: &Path,
) -> impl FnOnce(E) -> FileError {
    let path = path.to_owned();
    move |source| FileError::Io {
        doing,
        path,
        source: source.into(),
    }
}

/// Returns a format error unless `condition` holds. The message is only built on failure.
pub(super) fn ensure(
    condition: bool,
    part: FilePart,
    why: impl FnOnce() -> String,
) -> Result<(), FormatError> {
    if condition {
        Ok(())
    } else {
        Err(FormatError::new(part, why()))
    }
}
