//! Replaces a file atomically.
//!
//! We write to a temporary file in the same folder, and rename it over the target at the end. After
//! an error or a signal, the temporary file is deleted and any existing file is left unchanged. The
//! new file inherits the old one's owner, group and mode. Devices and pipes, such as `/dev/null`,
//! are written directly.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use mcomp_launch::interrupt::{self, Guard};
use mcomp_net::private::{check_not_planted, inherit_access};

/// How many random names we try for the temporary file before giving up.
const NAMES_MAX: usize = 100;

/// A file that is being written, and that replaces its target when [`Replacement::finish`] is
/// called.
#[derive(Debug)]
pub(crate) struct Replacement {
    file: File,
    /// `None` if the target is a device or pipe, which we write directly.
    temporary: Option<Temporary>,
}

#[derive(Debug)]
struct Temporary {
    path: PathBuf,
    target: PathBuf,
    _signals: Guard,
}

impl Replacement {
    /// Creates the temporary file that will replace `target`. If `target` is a symlink, the file
    /// that it points to is replaced.
    pub(crate) fn create(target: &Path) -> io::Result<Replacement> {
        check_not_planted(target)?;
        let target = fs::canonicalize(target).unwrap_or_else(|_| target.to_owned());
        let old = fs::metadata(&target).ok();
        if old.as_ref().is_some_and(|old| !old.is_file()) {
            let file = File::options().write(true).open(&target)?;
            return Ok(Replacement {
                file,
                temporary: None,
            });
        }
        // When replacing a file, start out private. Other users must not be able to open the new
        // file before it has inherited the old one's permissions.
        let (file, path) = create_new_beside(&target, if old.is_some() { 0o600 } else { 0o666 })?;
        let unfinished = path.clone();
        let _signals = match interrupt::on_termination(move |_| remove(&unfinished)) {
            Ok(signals) => signals,
            Err(error) => {
                remove(&path);
                return Err(error);
            }
        };
        let temporary = Temporary {
            path,
            target,
            _signals,
        };
        inherit_access(&file, &temporary.target)?;
        Ok(Replacement {
            file,
            temporary: Some(temporary),
        })
    }

    /// Renames the temporary file to the target.
    pub(crate) fn finish(mut self) -> io::Result<()> {
        self.file.flush()?;
        match &self.temporary {
            Some(temporary) => fs::rename(&temporary.path, &temporary.target),
            None => Ok(()),
        }
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        // If `finish` has already renamed the file, this does nothing.
        remove(&self.path);
    }
}

impl Write for Replacement {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

fn create_new_beside(target: &Path, mode: u32) -> io::Result<(File, PathBuf)> {
    let name = target
        .file_name()
        .ok_or(io::ErrorKind::IsADirectory)?
        .to_string_lossy()
        .into_owned();
    let mut tries = 0;
    loop {
        let path = target.with_file_name(format!(".{name}.{:08x}.part", fastrand::u32(..)));
        match File::options()
            .write(true)
            .create_new(true)
            .mode(mode)
            .open(&path)
        {
            Ok(file) => return Ok((file, path)),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists && tries < NAMES_MAX => {
                tries += 1
            }
            Err(error) => return Err(error),
        }
    }
}

/// Deletes a file, ignoring errors because it may already be gone.
fn remove(path: &Path) {
    let _ = fs::remove_file(path);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(folder: &Path) -> Vec<String> {
        let entries = fs::read_dir(folder).unwrap();
        entries
            .map(|entry| entry.unwrap().file_name().to_string_lossy().into_owned())
            .collect()
    }

    #[test]
    fn old_content_stays_until_finish() {
        let folder = tempfile::tempdir().unwrap();
        let target = folder.path().join("out");
        fs::write(&target, "old").unwrap();
        let mut replacement = Replacement::create(&target).unwrap();
        replacement.write_all(b"new").unwrap();
        assert_eq!(fs::read(&target).unwrap(), b"old");
        replacement.finish().unwrap();
        assert_eq!(fs::read(&target).unwrap(), b"new");
        assert_eq!(names(folder.path()), ["out"]);
    }

    #[test]
    fn unfinished_file_is_deleted() {
        let folder = tempfile::tempdir().unwrap();
        let mut replacement = Replacement::create(&folder.path().join("out")).unwrap();
        replacement.write_all(b"half").unwrap();
        drop(replacement);
        assert!(names(folder.path()).is_empty());
    }

    #[test]
    fn links_are_followed_and_devices_written() {
        let folder = tempfile::tempdir().unwrap();
        let target = folder.path().join("out");
        let link = folder.path().join("link");
        fs::write(&target, "old").unwrap();
        std::os::unix::fs::symlink(&target, &link).unwrap();
        let mut replacement = Replacement::create(&link).unwrap();
        replacement.write_all(b"new").unwrap();
        replacement.finish().unwrap();
        assert!(fs::symlink_metadata(&link).unwrap().is_symlink());
        assert_eq!(fs::read(&target).unwrap(), b"new");

        let mut null = Replacement::create(Path::new("/dev/null")).unwrap();
        null.write_all(b"gone").unwrap();
        null.finish().unwrap();
        assert!(!fs::metadata("/dev/null").unwrap().is_file());
    }
}
