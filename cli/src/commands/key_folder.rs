//! Safe access to the folder in which `mcomp init`, `bundle` and `join` write keys and
//! configuration files.
//!
//! - Files appear atomically, with their final owner and mode, even across a power failure.
//! - We never follow a symlink inside the folder. All operations are relative to the open folder,
//!   so renaming or replacing its path can't redirect them.

use std::fs::{DirBuilder, File, Permissions, TryLockError};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use mcomp_net::bundle::MAX_BYTES;
use mcomp_net::{AtomicFile, own_user};
use rustix::fs::{Mode, OFlags, openat};
use rustix::io::Errno;

use crate::exit::{CliError, Exit};

/// How long we wait for another command to unlock a folder. Hosts that share a home folder often
/// run `mcomp join` at the same time, through a parallel shell or a batch job.
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// An open folder that contains keys and configuration files.
pub(super) struct KeyFolder {
    path: PathBuf,
    folder: File,
}

/// The permissions and group to give to a new file. Its owner is always the current user.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Access {
    mode: u32,
    /// The group ID, or `None` to keep the file's default group.
    group: Option<u32>,
}

/// The contents and metadata of an existing file.
pub(super) struct FoundFile {
    pub(super) text: String,
    metadata: std::fs::Metadata,
}

impl Access {
    /// Only the owner can read or write the file.
    pub(super) const PRIVATE: Access = Access {
        mode: 0o600,
        group: None,
    };
    /// Everyone can read the file, and only the owner can write it.
    pub(super) const PUBLIC: Access = Access {
        mode: 0o644,
        group: None,
    };

    /// Only the owner (root) and members of `group` can read the file. Servers consider this
    /// private enough for a key file.
    pub(super) fn of_group(group: u32) -> Access {
        Access {
            mode: 0o440,
            group: Some(group),
        }
    }
}

impl FoundFile {
    /// Whether the file already has these contents and permissions, so that [`KeyFolder::write`]
    /// would change nothing.
    pub(super) fn matches(&self, text: &str, access: Access) -> bool {
        let has_group = access
            .group
            .is_none_or(|group| group == self.metadata.gid());
        let has_access =
            self.metadata.uid() == own_user() && self.metadata.mode() & 0o7777 == access.mode;
        self.text == text && has_group && has_access
    }
}

impl KeyFolder {
    /// Opens a folder that the user chose. If it doesn't exist, it is created with access for the
    /// current user only.
    pub(super) fn open(path: &Path) -> Result<KeyFolder, CliError> {
        KeyFolder::open_with(path, 0o700, OFlags::empty()).map_err(failed("open the folder", path))
    }

    /// Opens an installation folder and locks it against concurrent `mcomp` commands. If it doesn't
    /// exist, it is created with `mode`. Fails if it is a symlink, or if another user could change
    /// its files.
    pub(super) fn open_locked(path: &Path, mode: u32) -> Result<KeyFolder, CliError> {
        let unsafe_folder = |why: &str| {
            let text = format!("the folder {} {why}", path.display());
            CliError::new(Exit::NOT_PERMITTED, "denied", text)
        };
        let opened = match KeyFolder::open_with(path, mode, OFlags::NOFOLLOW) {
            Err(_) if path.is_symlink() => {
                return Err(unsafe_folder(
                    "is a link: if you trust its target, name that with --dir",
                ));
            }
            opened => opened.map_err(failed("open the folder", path))?,
        };
        let metadata = opened
            .folder
            .metadata()
            .map_err(failed("open the folder", path))?;
        if metadata.uid() != own_user() {
            return Err(unsafe_folder(&format!(
                "belongs to user {}: run this command as that user if they should get the keys",
                metadata.uid()
            )));
        }
        if metadata.mode() & 0o022 != 0 {
            return Err(unsafe_folder(
                "can be changed by other users: run `chmod go-w` on it, and remove any files that \
                 you have not put there",
            ));
        }
        let deadline = Instant::now() + LOCK_TIMEOUT;
        while matches!(opened.folder.try_lock(), Err(TryLockError::WouldBlock)) {
            if Instant::now() >= deadline {
                let text = format!(
                    "another command is writing to {}: try again",
                    path.display()
                );
                return Err(CliError::new(Exit::TRY_AGAIN, "busy", text));
            }
            std::thread::sleep(LOCK_POLL_INTERVAL);
        }
        Ok(opened)
    }

    fn open_with(path: &Path, mode: u32, flags: OFlags) -> io::Result<KeyFolder> {
        let is_new = path.symlink_metadata().is_err();
        if is_new {
            DirBuilder::new().recursive(true).mode(mode).create(path)?;
        }
        let flags = flags | OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let folder = File::from(rustix::fs::open(path, flags, Mode::empty())?);
        if is_new {
            // Set the mode again, because the umask may have removed permissions that the service
            // user needs.
            folder.set_permissions(Permissions::from_mode(mode))?;
        }
        Ok(KeyFolder {
            path: path.to_owned(),
            folder,
        })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Reads a file in this folder, or returns `None` if it doesn't exist. Fails if it is a symlink
    /// or any other non-regular file.
    pub(super) fn read(&self, name: &str) -> Result<Option<FoundFile>, CliError> {
        let not_a_file = || io::Error::other("it is a link, or not a regular file: move it away");
        let read = || {
            let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
            let file = match openat(&self.folder, name, flags, Mode::empty()) {
                Err(Errno::NOENT) => return Ok(None),
                Err(Errno::LOOP) => return Err(not_a_file()),
                opened => File::from(opened?),
            };
            let metadata = file.metadata()?;
            if !metadata.is_file() {
                return Err(not_a_file());
            }
            Ok(Some(FoundFile {
                text: io::read_to_string(file.take(MAX_BYTES))?,
                metadata,
            }))
        };
        read().map_err(failed("read", &self.path.join(name)))
    }

    /// Atomically and durably writes a file in this folder, replacing any existing file or symlink
    /// of that name. Returns the file's path.
    pub(super) fn write(
        &self,
        name: &str,
        text: &str,
        access: Access,
    ) -> Result<PathBuf, CliError> {
        let write = || {
            let new = AtomicFile::create_in(&self.folder, name.as_ref(), 0o600)?;
            let mut file = new.file();
            file.write_all(text.as_bytes())?;
            fchown(file, None, access.group)?;
            file.set_permissions(Permissions::from_mode(access.mode))?;
            new.commit()
        };
        let path = self.path.join(name);
        write().map_err(failed("write", &path))?;
        Ok(path)
    }
}

/// Returns a function for `map_err` that turns an I/O error into a message of the form "cannot
/// `verb` `path`".
pub(super) fn failed(verb: &str, path: &Path) -> impl FnOnce(io::Error) -> CliError {
    move |error| CliError::io(format_args!("{verb} {}", path.display()), &error)
}
