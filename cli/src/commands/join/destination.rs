//! Decides where `mcomp join` installs a bundle, and who can read its keys.
//!
//! | run by | folder | keys are readable by | snapshots and metadata go to |
//! |---|---|---|---|
//! | root | /etc/mcomp | root, and the group `mcomp` if the package created it | /var/lib/mcomp |
//! | another user | ~/.config/mcomp | that user | the same folder |
//! | anyone, with `--dir` | the given folder | that user | the same folder |

use std::fs::{self, DirBuilder};
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt, lchown};
use std::path::{Path, PathBuf};

use mcomp_config::{DATA_FOLDER, Draft, SYSTEM_FILE, Search};
use rustix::process::geteuid;

use super::CONFIG_FILE;
use crate::commands::key_folder::{Access, KeyFolder, failed};
use crate::exit::CliError;
use crate::output::shell_quoted;

/// The user and group that our systemd units run as.
const SERVICE_USER: &str = "mcomp";
/// The keys of mcomp.cfg that name a path that our processes write to, each with its default value.
const DATA_PATHS: [(&str, Option<&str>); 4] = [
    ("snapshot.dir", Some("snapshots")),
    ("metadata.dir", Some("metadata")),
    ("snapshot.backup", None),
    ("trace.op_log", None),
];

/// The folder into which `mcomp join` installs a bundle.
pub(super) struct Destination {
    /// The folder's absolute path.
    path: PathBuf,
    /// The user ID and group ID that the systemd units run as. `None` unless this is the
    /// system-wide folder and that user exists.
    service: Option<(u32, u32)>,
}

impl Destination {
    /// Chooses `dir` if it is given. Otherwise chooses the folder in which the current user's
    /// `mcomp` commands look for their configuration.
    pub(super) fn choose(dir: Option<&Path>) -> Result<Destination, CliError> {
        let file = match dir {
            Some(dir) => std::path::absolute(dir)
                .map_err(failed("use", dir))?
                .join(CONFIG_FILE),
            None if geteuid().is_root() => SYSTEM_FILE.into(),
            None => Search::user_file()
                .ok_or_else(|| CliError::usage("$HOME is not set: name a folder with --dir"))?,
        };
        let path = file.parent().expect("the file is in a folder").to_owned();
        let passwd = if file == Path::new(SYSTEM_FILE) {
            fs::read_to_string("/etc/passwd").ok()
        } else {
            None
        };
        Ok(Destination {
            path,
            service: passwd.and_then(|passwd| ids_of(SERVICE_USER, &passwd)),
        })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Whether this is the system-wide folder, /etc/mcomp, from which the systemd units read their
    /// configuration.
    pub(super) fn is_system(&self) -> bool {
        self.path.join(CONFIG_FILE) == Path::new(SYSTEM_FILE)
    }

    /// Returns the ID of the dedicated user that runs the servers, or `None` if they run as the
    /// current user.
    pub(super) fn service_user(&self) -> Option<u32> {
        self.service.map(|(user, _)| user)
    }

    pub(super) fn key_access(&self) -> Access {
        self.service
            .map_or(Access::PRIVATE, |(_, group)| Access::of_group(group))
    }

    pub(super) fn open(&self) -> Result<KeyFolder, CliError> {
        KeyFolder::open_locked(&self.path, if self.is_system() { 0o755 } else { 0o700 })
    }

    /// In a system-wide installation, moves relative data paths (snapshots, metadata and so on)
    /// into [`DATA_FOLDER`]. They would otherwise be resolved below /etc.
    pub(super) fn adapt(&self, draft: &mut Draft) {
        if !self.is_system() {
            return;
        }
        for (key, default) in DATA_PATHS {
            let is_relative = |path: &&str| Path::new(path).is_relative() && !path.contains("://");
            if let Some(path) = draft.text(key).or(default).filter(is_relative) {
                draft.set_text(key, format!("{DATA_FOLDER}/{path}"));
            }
        }
    }

    /// Creates [`DATA_FOLDER`] and hands it to the service user, who lacks the permission to create
    /// it.
    pub(super) fn create_data_folder(&self) -> Result<(), CliError> {
        let Some((user, group)) = self.service else {
            return Ok(());
        };
        let created = match DirBuilder::new().mode(0o750).create(DATA_FOLDER) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
            created => created.and_then(|()| lchown(DATA_FOLDER, Some(user), Some(group))),
        };
        created.map_err(failed("create", DATA_FOLDER.as_ref()))
    }

    /// Returns a hint on how other programs can get access to the cluster, unless they will find
    /// this folder on their own.
    pub(super) fn advice(&self) -> Option<String> {
        let file = self.path.join(CONFIG_FILE);
        if self.is_system() {
            let users = if self.service.is_some() {
                "root and the group mcomp have"
            } else {
                "only root has"
            };
            return Some(format!(
                "{users} access; other users run `mcomp join` with the client bundle"
            ));
        }
        let is_found = Search::user_file().is_some_and(|found| found == file);
        (!is_found).then(|| {
            format!(
                "programs find the cluster with MCOMP_CONFIG={}",
                shell_quoted(&file)
            )
        })
    }
}

/// Looks up a user in the contents of /etc/passwd, and returns the user ID and primary group ID.
fn ids_of(name: &str, passwd: &str) -> Option<(u32, u32)> {
    let line = passwd
        .lines()
        .find(|line| line.split(':').next() == Some(name))?;
    let mut ids = line.split(':').skip(2).map(str::parse);
    Some((ids.next()?.ok()?, ids.next()?.ok()?))
}
