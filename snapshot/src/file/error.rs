//! Errors of snapshot files, sorted by what the caller does next.
//!
//! - [`FileError::Io`]: check the disk.
//! - [`FileError::Bad`] and [`FileError::Chain`]: use another snapshot.
//! - [`FileError::Unproved`]: decide whether to trust the file.
//! - [`FileError::Poisoned`]: use another snapshot, or accept older bytes.
//! - [`FileError::NotFound`] and [`FileError::Rejected`]: correct the request.
//!
//! Each error names the path and the value.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

use thiserror::Error;

/// Error of an operation on snapshot files.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum FileError {
    /// The operating system has returned an error. The content of the file is unknown.
    #[error("cannot {doing} {path}: {source}")]
    Io {
        /// The operation as a verb: "open", "sync".
        doing: &'static str,
        /// The file or folder.
        path: PathBuf,
        /// Error of the operating system.
        source: io::Error,
    },
    /// The file is not a complete, undamaged snapshot.
    #[error("{path} is not a valid snapshot and cannot be restored: {part}: {why}")]
    Bad {
        /// The file.
        path: PathBuf,
        /// The invalid part.
        part: FilePart,
        /// Description of the error, with the values.
        why: String,
    },
    /// The file is valid, but a file on which it builds is missing or does not fit.
    #[error("{path} cannot be restored: {why}")]
    Chain {
        /// The file whose parent is wrong.
        path: PathBuf,
        /// Description of the error, with the values and the solution.
        why: String,
    },
    /// The cluster has a secret, but the file is not signed with it. The file may still be valid.
    #[error("{path} is not accepted: {why}; use --unsigned if you trust its origin")]
    Unproved {
        /// The file.
        path: PathBuf,
        /// Description of what is missing.
        why: String,
    },
    /// The snapshot has poisoned blocks, and the target cannot show that their bytes are stale.
    /// Nothing was written.
    #[error(
        "{path} has poisoned blocks, which were torn or lost ({blocks}, the first at {first:#x}), \
         and {target} cannot mark them as poisoned: use a snapshot without poisoned blocks \
         (`mcomp snapshot ls`), or accept their older bytes with --accept-loss"
    )]
    Poisoned {
        /// The file.
        path: PathBuf,
        /// Number of poisoned blocks.
        blocks: u64,
        /// Address of the first one.
        first: u64,
        /// Description of the target: "an image".
        target: &'static str,
    },
    /// There is no file with this name.
    #[error("there is no snapshot {name} in {folder}; `mcomp snapshot ls` lists the existing ones")]
    NotFound {
        /// The name as it was given.
        name: String,
        /// The searched folder.
        folder: PathBuf,
    },
    /// A name or data from the caller cannot belong to a snapshot. No file was written.
    #[error("invalid {part}: {why}")]
    Rejected {
        /// The part of a snapshot to which it would belong.
        part: FilePart,
        /// Description of the error, with the values.
        why: String,
    },
}

impl FileError {
    /// Whether the user or the credentials lack a permission.
    pub(crate) fn is_denied(&self) -> bool {
        matches!(
            self,
            FileError::Io { source, .. } if source.kind() == io::ErrorKind::PermissionDenied
        )
    }
}

/// Part of a snapshot file, for errors.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum FilePart {
    /// The whole file: its kind or its size.
    File,
    /// The fixed header.
    Header,
    /// The server section.
    Servers,
    /// The allocation table.
    Allocations,
    /// The chunk that starts at this address.
    Chunk(u64),
    /// The chunk table.
    Table,
    /// The list of poisoned blocks.
    PoisonedBlocks,
    /// The totals, the MAC or the trailer.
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

/// An error in bytes, without their path.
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

    /// Adds the path from which the bytes were read.
    pub(super) fn read_from(self, path: &Path) -> FileError {
        FileError::Bad {
            path: path.to_owned(),
            part: self.part,
            why: self.why,
        }
    }

    /// Declares that the bytes, or their source data, came from the caller.
    pub(super) fn into_rejection(self) -> FileError {
        FileError::Rejected {
            part: self.part,
            why: self.why,
        }
    }
}

/// Converts the error of a system call into one that names its path.
pub(super) fn io_error<E: Into<io::Error>>(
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

/// `Ok` if `condition` holds. Otherwise the error, whose text is only built then.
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
