//! The folder into which a bundle is installed, and the users that may read its keys.
//!
//! | user | folder | keys | snapshots and metadata |
//! |---|---|---|---|
//! | root | /etc/mcomp | root, and the group `mcomp` if the package has made it | /var/lib/mcomp |
//! | any other | ~/.config/mcomp | that user | in the folder |
//! | any, with `--dir` | that folder | that user | in the folder |

use std::fs::{self, DirBuilder};
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt, lchown};
use std::path::{Path, PathBuf};

use mcomp_config::{Draft, SYSTEM_FILE, Search};
use rustix::process::geteuid;

use super::CONFIG_FILE;
use crate::commands::key_folder::{Access, KeyFolder, failed};
use crate::exit::CliError;
use crate::output::shell_quoted;

/// User and group of the units.
const SERVICE_USER: &str = "mcomp";
/// The only folder for data that is not read-only in all units.
const DATA_FOLDER: &str = "/var/lib/mcomp";
/// Keys of the paths that processes write, with their defaults.
const DATA_PATHS: [(&str, Option<&str>); 4] = [
    ("snapshot.dir", Some("snapshots")),
    ("metadata.dir", Some("metadata")),
    ("snapshot.backup", None),
    ("trace.op_log", None),
];

/// Place of the files of a bundle.
pub(super) struct Destination {
    /// Absolute path of the folder.
    path: PathBuf,
    /// Ids of the user and the group of the units, if the folder is theirs.
    service: Option<(u32, u32)>,
}

impl Destination {
    /// The folder `dir`, or else the one in which commands of this user look.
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

    /// Whether the units read this folder.
    pub(super) fn is_system(&self) -> bool {
        self.path.join(CONFIG_FILE) == Path::new(SYSTEM_FILE)
    }

    /// Id of the user that runs the servers, if it is not this one.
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

    /// Makes the relative paths of data begin in the folder for data.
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

    /// Creates the folder for data, which the user of the servers cannot do.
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

    /// The step by which further programs get access, if they need one.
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

/// The ids of a user and of its group in the text of /etc/passwd.
fn ids_of(name: &str, passwd: &str) -> Option<(u32, u32)> {
    let line = passwd
        .lines()
        .find(|line| line.split(':').next() == Some(name))?;
    let mut ids = line.split(':').skip(2).map(str::parse);
    Some((ids.next()?.ok()?, ids.next()?.ok()?))
}
