//! The log file for pagers that the client library starts on demand. They can't log to stderr,
//! because that is connected to the program that launched them, which reads it only during startup.
//!
//! All of a user's pagers append to one file in the temporary folder, or in the folder of their
//! scratch (temporary) cluster. The file is created on the first write, so quiet pagers leave
//! nothing behind, and it is truncated when it gets too large. If another user has created a file
//! with that name first, we drop the log lines.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use mcomp_net::own_user;
use rustix::fs::{Mode, OFlags};

/// The log file is truncated when it would grow beyond this size.
const MAX_BYTES: u64 = 1 << 20;

static LOG_FILE: OnceLock<LogFile> = OnceLock::new();

/// A log file that this process writes to instead of stderr.
#[derive(Debug)]
pub(crate) struct LogFile {
    path: PathBuf,
    /// Prepended to each line, to identify this process among the others that share the file.
    prefix: String,
}

impl LogFile {
    /// Redirects all further log events and messages of this process to the current user's log file
    /// in `folder`.
    pub(crate) fn replace_stderr(folder: PathBuf, prefix: String) {
        let folder = if folder.is_absolute() {
            folder
        } else {
            "/tmp".into()
        };
        let path = folder.join(format!("mcomp-pager.{}.log", own_user()));
        LOG_FILE.get_or_init(|| LogFile { path, prefix });
    }

    /// Returns the log file, or `None` if this process still logs to stderr.
    pub(crate) fn current() -> Option<&'static LogFile> {
        LOG_FILE.get()
    }

    /// Appends `line`, which must include its newline. We reopen the file for every line, because
    /// the system may have deleted it as an old temporary file.
    pub(crate) fn append(&self, line: &[u8]) -> io::Result<()> {
        let line = [self.prefix.as_bytes(), line].concat();
        let mut file = open_private(&self.path)?;
        if file.metadata()?.len() + line.len() as u64 > MAX_BYTES {
            file.set_len(0)?;
        }
        file.write_all(&line)
    }
}

/// Opens or creates the log file. Its folder may be shared with other users, so we refuse anything
/// but a regular file that is private to us and has no other hard links.
fn open_private(path: &Path) -> io::Result<File> {
    let hardening = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY;
    let flags = OFlags::WRONLY | OFlags::APPEND | OFlags::CREATE | OFlags::CLOEXEC | hardening;
    let file = File::from(rustix::fs::open(path, flags, Mode::RUSR | Mode::WUSR)?);
    let found = file.metadata()?;
    let is_private = found.uid() == own_user() && found.mode() & 0o077 == 0;
    if !(found.is_file() && is_private && found.nlink() == 1) {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    Ok(file)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    fn log_at(path: PathBuf) -> LogFile {
        LogFile {
            path,
            prefix: "pager: ".to_owned(),
        }
    }

    #[test]
    fn a_full_file_begins_anew() {
        let folder = tempfile::tempdir().unwrap();
        let log = log_at(folder.path().join("log"));
        log.append(&vec![b'x'; MAX_BYTES as usize - 10]).unwrap();
        log.append(b"one\n").unwrap();
        log.append(b"two\n").unwrap();
        assert_eq!(
            fs::read_to_string(&log.path).unwrap(),
            "pager: one\npager: two\n"
        );
    }

    #[test]
    fn links_and_public_files_get_no_line() {
        let folder = tempfile::tempdir().unwrap();
        let [target, soft, hard, public] =
            ["target", "soft", "hard", "public"].map(|name| folder.path().join(name));
        open_private(&target).unwrap();
        symlink(&target, &soft).unwrap();
        assert!(log_at(soft).append(b"line\n").is_err());
        fs::hard_link(&target, &hard).unwrap();
        assert!(log_at(hard).append(b"line\n").is_err());
        open_private(&public)
            .unwrap()
            .set_permissions(fs::Permissions::from_mode(0o644))
            .unwrap();
        assert!(log_at(public).append(b"line\n").is_err());
    }
}
