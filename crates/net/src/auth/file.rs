//! Reads and writes the file that stores the cluster's secret keys. We refuse to read a file that
//! other users can access, and create new files with mode 0600.

use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};

use super::keyring::{BadSecret, Keyring, SecretProblem};
use crate::AtomicFile;
use crate::bundle::{self, Part};
use crate::private::{self, UnsafeFile};

/// Maximum size of a secret file. A bundle, which also contains the configuration,
/// can serve as the secret file, so the bundle limit applies.
const MAX_BYTES: u64 = bundle::MAX_BYTES;

/// Why a secret file couldn't be read or written.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SecretError {
    /// The file cannot be read or written.
    #[error("the secret {path} cannot be {done}: {source}{}", advice(.done, .source))]
    Io {
        /// Path of the secret file.
        path: PathBuf,
        /// The operation that failed, as it appears in the message: `read` or `written`.
        done: &'static str,
        /// The underlying IO error.
        source: io::Error,
    },
    /// The file's permissions give other users access to the secret.
    #[error(
        "the secret {path} has mode {mode:04o}, so other users have access: create a new one with \
         `mcomp secret create`, or run `chmod 600 {path}` if no other user can have read or \
         changed it"
    )]
    Exposed {
        /// Path of the secret file.
        path: PathBuf,
        /// The file's permission bits.
        mode: u32,
    },
    /// The secret is stored in a bundle whose permissions give other users access.
    #[error(
        "the bundle {path} has mode {mode:04o}, so other users have access: run `chmod 600 \
         {path}` if no other user can have read or changed it, and otherwise get a new bundle \
         after rotating and retiring the cluster's keys"
    )]
    ExposedBundle {
        /// Path of the bundle.
        path: PathBuf,
        /// The bundle's permission bits.
        mode: u32,
    },
    /// The file belongs to another user.
    #[error(
        "the secret {path} belongs to user {owner}, but this process runs as user {ours}: run it \
         as that user, or give it a copy of its own if you trust that user"
    )]
    Foreign {
        /// Path of the secret file.
        path: PathBuf,
        /// User ID of the file's owner.
        owner: u32,
        /// User ID that this process runs as.
        ours: u32,
    },
    /// The file is an export from before exports contained the servers' public key.
    #[error("the secret {path} is not valid: {}", SecretProblem::NoServerKey)]
    OutdatedExport {
        /// Path of the secret file.
        path: PathBuf,
    },
    /// The path isn't a regular file, or the file's contents aren't a valid secret.
    #[error("the secret {path} is not valid: {what}")]
    Bad {
        /// Path of the secret file.
        path: PathBuf,
        /// What is wrong with the file.
        what: String,
    },
}

impl SecretError {
    /// Whether this is an IO error, as opposed to a problem with the file's contents, owner or
    /// permissions.
    pub fn is_io(&self) -> bool {
        matches!(self, SecretError::Io { .. })
    }
}

fn advice(done: &str, error: &io::Error) -> &'static str {
    match (done, error.kind()) {
        ("read", io::ErrorKind::NotFound) => {
            "; copy the cluster's secret there, or run `mcomp secret create` if there is none yet"
        }
        _ => "",
    }
}

impl Keyring {
    /// Loads the keys from a secret file or a bundle, following symlinks. It must be a regular file
    /// that belongs to this user or root and that other users can't access.
    pub fn load(path: &Path) -> Result<Keyring, SecretError> {
        Keyring::of_file(path, private::read(path, MAX_BYTES))
    }

    /// Like [`Keyring::load`], but root can also load a file that belongs to another user, such as
    /// a service account. This is meant for commands that maintain the file, for example to rotate
    /// keys, and that don't trust the keys themselves.
    pub fn load_for_owner(path: &Path) -> Result<Keyring, SecretError> {
        if !rustix::process::geteuid().is_root() {
            return Keyring::load(path);
        }
        let Ok(file) = path.metadata() else {
            return Keyring::load(path);
        };
        let checked = private::check_not_planted(path).map_err(UnsafeFile::Io);
        Keyring::of_file(
            path,
            checked.and_then(|()| private::read_as(file.uid(), path, MAX_BYTES)),
        )
    }

    fn of_file(path: &Path, read: Result<Vec<u8>, UnsafeFile>) -> Result<Keyring, SecretError> {
        let bad = |what: String| SecretError::Bad {
            path: path.into(),
            what,
        };
        let bytes = read.map_err(|error| secret_error(path, error))?;
        let text = String::from_utf8(Part::Secret.or_whole(bytes))
            .map_err(|_| bad("it is not text".into()))?;
        Keyring::parse(&text).map_err(|BadSecret { line, what }| match line {
            0 if what == SecretProblem::NoServerKey => {
                SecretError::OutdatedExport { path: path.into() }
            }
            0 => bad(what.to_string()),
            line => bad(format!("line {line}: {what}")),
        })
    }

    /// Atomically writes the keys to a secret file, preceded by `head` as a comment. A new file
    /// gets mode 0600.
    ///
    /// An existing file is an error unless `replace` is set. The replacement keeps the old file's
    /// owner, group and mode. If `path` is a symlink, its target is replaced. We refuse to replace
    /// a bundle, because it also holds the configuration.
    pub fn store(&self, path: &Path, head: &str, replace: bool) -> Result<(), SecretError> {
        let unwritable = |source: io::Error| SecretError::Io {
            path: path.into(),
            done: "written",
            source,
        };
        if !replace && path.symlink_metadata().is_ok() {
            return Err(unwritable(io::ErrorKind::AlreadyExists.into()));
        }
        if begins_as_bundle(path) {
            let reason = "it is a bundle: change the secret from which it was made, and make new \
                          bundles there";
            return Err(unwritable(io::Error::other(reason)));
        }
        let target = path.canonicalize().unwrap_or_else(|_| path.to_owned());
        let head: String = head.lines().map(|line| format!("# {line}\n")).collect();
        let write = || {
            let new = AtomicFile::create(&target, 0o600)?;
            if replace {
                private::inherit_access(new.file(), path)?;
            }
            new.file().write_all((head + &self.to_text()).as_bytes())?;
            if replace {
                new.commit()
            } else {
                new.commit_new()
            }
        };
        write().map_err(unwritable)
    }
}

fn secret_error(path: &Path, error: UnsafeFile) -> SecretError {
    let path = path.to_owned();
    match error {
        UnsafeFile::Io(source) => SecretError::Io {
            path,
            done: "read",
            source,
        },
        UnsafeFile::NotAFile | UnsafeFile::Linked { .. } => SecretError::Bad {
            path,
            what: error.to_string(),
        },
        UnsafeFile::Foreign { owner, ours } => SecretError::Foreign { path, owner, ours },
        UnsafeFile::Exposed { mode } if begins_as_bundle(&path) => {
            SecretError::ExposedBundle { path, mode }
        }
        UnsafeFile::Exposed { mode } => SecretError::Exposed { path, mode },
        UnsafeFile::TooLong => SecretError::Bad {
            path,
            what: format!("it has more than {MAX_BYTES} bytes"),
        },
    }
}

fn begins_as_bundle(path: &Path) -> bool {
    let mut head = [0; 64];
    let file = rustix::fs::open(path, OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty());
    file.and_then(|file| rustix::io::read(file, &mut head))
        .is_ok()
        && bundle::is_bundle(&head)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};

    fn folder() -> tempfile::TempDir {
        tempfile::tempdir().unwrap()
    }

    #[test]
    fn a_stored_secret_is_private_and_can_be_loaded() {
        let folder = folder();
        let path = folder.path().join("mcomp.secret");
        let keyring = Keyring::random().unwrap();
        keyring
            .store(&path, "of the cluster demo\nkeep it", false)
            .unwrap();
        assert_eq!(path.metadata().unwrap().mode() & 0o7777, 0o600);
        assert_eq!(Keyring::load(&path).unwrap(), keyring);
        let again = keyring.store(&path, "", false).unwrap_err();
        assert!(matches!(
            again,
            SecretError::Io { ref source, .. } if source.kind() == io::ErrorKind::AlreadyExists
        ));
        let other = keyring.rotated().unwrap();
        other.store(&path, "", true).unwrap();
        assert_eq!(Keyring::load(&path).unwrap(), other);
        assert_eq!(
            std::fs::read_dir(folder.path()).unwrap().count(),
            1,
            "no temporary file is left"
        );
    }

    /// Root can rotate the keys in a file that fails the checks of [`Keyring::load`].
    #[test]
    fn a_bundle_is_not_replaced_even_if_we_would_not_load_it() {
        let folder = folder();
        let path = folder.path().join("client.bundle");
        let bundle = "# mcomp bundle 2: client\n";
        std::fs::write(&path, bundle).unwrap();
        rustix::fs::chmod(&path, Mode::from_raw_mode(0o644)).unwrap();
        let error = Keyring::random()
            .unwrap()
            .store(&path, "", true)
            .unwrap_err();
        assert!(error.to_string().contains("it is a bundle"), "{error}");
        assert_eq!(std::fs::read_to_string(&path).unwrap(), bundle);
    }

    #[test]
    fn a_file_with_access_for_others_is_rejected() {
        let folder = folder();
        let path = folder.path().join("secret");
        Keyring::random().unwrap().store(&path, "", false).unwrap();
        for mode in [0o640, 0o604, 0o620, 0o777] {
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
            assert!(matches!(
                Keyring::load(&path),
                Err(SecretError::Exposed { mode: found, .. }) if found == mode
            ));
        }
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o400)).unwrap();
        Keyring::load(&path).unwrap();
        let link = folder.path().join("link");
        symlink(&path, &link).unwrap();
        Keyring::load(&link).unwrap();
        assert!(matches!(
            Keyring::load(folder.path()),
            Err(SecretError::Bad { .. })
        ));
        assert!(matches!(
            Keyring::load(&folder.path().join("none")),
            Err(SecretError::Io { .. })
        ));
    }

    #[test]
    fn a_file_that_is_no_secret_is_rejected() {
        let folder = folder();
        let path = folder.path().join("secret");
        for text in [
            &b""[..],
            b"client 12",
            &[0xff; 10],
            &vec![b'#'; MAX_BYTES as usize + 1],
        ] {
            std::fs::write(&path, text).unwrap();
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
            assert!(Keyring::load(&path).is_err());
        }
    }
}
