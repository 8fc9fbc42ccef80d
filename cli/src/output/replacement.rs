//! Replaces an output file atomically.
//!
//! After an error or a signal, the file is either the old or the complete new one, and no temporary
//! file remains.
//! The new file inherits the old one's owner, group and mode. Devices and pipes, such as
//! `/dev/null`, are written directly.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use mcomp_launch::interrupt::{self, Guard};
use mcomp_net::AtomicFile;
use mcomp_net::private::{check_not_planted, inherit_access};

/// A file that is being written, and that replaces its target when [`Replacement::finish`] is
/// called.
#[derive(Debug)]
pub(crate) enum Replacement {
    /// The target is a device or a pipe.
    Direct(File),
    /// The guard deletes the temporary file if a signal terminates the process.
    Atomic { new: AtomicFile, _signals: Guard },
}

impl Replacement {
    /// Creates the temporary file that will replace `target`. If `target` is a symlink, the file
    /// that it points to is replaced.
    pub(crate) fn create(target: &Path) -> io::Result<Replacement> {
        check_not_planted(target)?;
        let target = fs::canonicalize(target).unwrap_or_else(|_| target.to_owned());
        let old = fs::metadata(&target).ok();
        if old.as_ref().is_some_and(|old| !old.is_file()) {
            return File::options()
                .write(true)
                .open(&target)
                .map(Replacement::Direct);
        }
        // When replacing a file, start out private. Other users must not be able to open the new
        // file before it has inherited the old one's permissions.
        let new = AtomicFile::create(&target, if old.is_some() { 0o600 } else { 0o666 })?;
        let temporary = target.with_file_name(new.temporary_name());
        let _signals = interrupt::on_termination(move |_| {
            let _ = fs::remove_file(temporary);
        })?;
        inherit_access(new.file(), &target)?;
        Ok(Replacement::Atomic { new, _signals })
    }

    /// Returns the file to write to.
    pub(crate) fn file(&self) -> &File {
        match self {
            Replacement::Direct(file) => file,
            Replacement::Atomic { new, .. } => new.file(),
        }
    }

    /// Renames the temporary file to the target.
    pub(crate) fn finish(self) -> io::Result<()> {
        match self {
            Replacement::Direct(_) => Ok(()),
            Replacement::Atomic { new, _signals } => new.commit(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn links_are_followed_and_devices_written() {
        let folder = tempfile::tempdir().unwrap();
        let target = folder.path().join("out");
        let link = folder.path().join("link");
        fs::write(&target, "old").unwrap();
        std::os::unix::fs::symlink(&target, &link).unwrap();
        let replacement = Replacement::create(&link).unwrap();
        replacement.file().write_all(b"new").unwrap();
        replacement.finish().unwrap();
        assert!(fs::symlink_metadata(&link).unwrap().is_symlink());
        assert_eq!(fs::read(&target).unwrap(), b"new");

        let null = Replacement::create(Path::new("/dev/null")).unwrap();
        null.file().write_all(b"gone").unwrap();
        null.finish().unwrap();
        assert!(!fs::metadata("/dev/null").unwrap().is_file());
    }
}
