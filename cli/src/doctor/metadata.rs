//! Checks the files that a server needs in order to start: its metadata (the Raft log), and its
//! operation log if one is configured.
//!
//! A server that can't open its metadata doesn't start. A server that has lost it rejoins as a new
//! Raft member with an empty log. If a majority has lost it, the cluster can't continue without
//! `mcomp member recover`.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use indicatif::BinaryBytes;
use mcomp_net::private::check_own;
use mcomp_server::{
    MetadataError, check_log_of, check_log_opens, check_noted_version, noted_version,
};
use mcomp_shm::{SegmentReader, anonymous};
use mcomp_wire::versions::VersionRange;
use rustix::fs::Access;
use rustix::io::Errno;
use rustix::process::geteuid;

use super::environment::Environment;
use super::findings::{Finding, NO_LOCAL_SERVER};
use super::folders::{
    Disk, OTHERS_WRITE, check_access, check_writable, create_command, existing_parent,
    make_private, repair_command,
};
use crate::output::shell_quoted;

const METADATA: &str = "metadata";
const OP_LOG: &str = "op_log";

/// The disk space that a typical cluster's metadata needs.
const SPACE_BYTES: u64 = 64 << 20;

/// The mode bits that give other users access to a file. The metadata must be private because it
/// contains lease IDs, and anyone who knows one can write to the leased memory.
const OTHERS_READ: u32 = 0o077;

pub(super) fn check(environment: &Environment) -> Vec<Finding> {
    let dir = &environment.config.metadata().dir;
    if environment.locals.is_empty() {
        return vec![Finding::skipped(METADATA, dir.display(), NO_LOCAL_SERVER)];
    }
    let other_disk = format!(
        "dir = \"...\" in [metadata] of {}, on another disk",
        shell_quoted(environment.config.path())
    );
    let mut findings = vec![match dir.symlink_metadata() {
        Ok(_) => existing(dir, &other_disk, &environment.flags),
        Err(_) => missing(dir, &other_disk),
    }];
    for local in &environment.locals {
        let path = environment.config.metadata_file(local.id);
        // We check only stopped servers' files for damage, because a running server could be
        // modifying them as we read.
        let is_used = local.server_pid.is_some() || local.holder.is_some();
        findings.extend(permissions(&path));
        if !is_used {
            let files = [path.clone(), path.with_extension("journal")];
            findings.extend(
                files
                    .iter()
                    .filter(|file| !anonymous::is_link(file))
                    .filter_map(|file| untrusted(METADATA, file))
                    .chain(damage(&path)),
            );
        }
        findings.extend(wrong_folder(environment, local.id, &path));
        findings.extend(version(&path));
    }
    findings
}

/// Checks a metadata folder that doesn't exist yet, and that the first server will have to create.
fn missing(dir: &Path, other_disk: &str) -> Finding {
    let parent = existing_parent(dir);
    match check_writable(parent) {
        Ok(()) => disk(
            dir,
            parent,
            "it does not exist, and the first server creates it",
            other_disk,
        ),
        Err(error) => {
            let what = format!(
                "it cannot be created in {}, so servers do not start: {error}",
                parent.display()
            );
            Finding::fail(METADATA, dir.display(), what, create_command(dir))
        }
    }
}

fn existing(dir: &Path, other_disk: &str, flags: &str) -> Finding {
    let stat = match check_writable(dir).and_then(|()| rustix::fs::stat(dir)) {
        Ok(stat) => stat,
        Err(error) => {
            let what = format!("the metadata cannot be written, so servers do not start: {error}");
            return Finding::fail(
                METADATA,
                dir.display(),
                what,
                repair_command(dir, error, flags),
            );
        }
    };
    let mode = stat.st_mode & 0o7777;
    let owner = stat.st_uid;
    let user = geteuid().as_raw();
    if owner != user && owner != 0 {
        let what = format!(
            "it belongs to user {owner}, and servers run as user {user}: processes of user \
             {owner} can delete the metadata"
        );
        return Finding::warn(
            METADATA,
            dir.display(),
            what,
            repair_command(dir, Errno::ACCESS, flags),
        );
    }
    if mode & OTHERS_WRITE != 0 {
        let what = format!("its mode is {mode:04o}: any user can delete the metadata");
        return Finding::warn(
            METADATA,
            dir.display(),
            what,
            format!("chmod 700 {}", shell_quoted(dir)),
        );
    }
    disk(
        dir,
        dir,
        &format!("it can be written; mode {mode:04o}"),
        other_disk,
    )
}

/// Checks that the metadata folder `dir` is on a persistent file system with enough free space. We
/// examine `folder`, which is `dir` itself or its closest existing ancestor. `state` is the text to
/// report if all is well.
fn disk(dir: &Path, folder: &Path, state: &str, other_disk: &str) -> Finding {
    let Disk {
        free_bytes,
        is_memory,
    } = match Disk::of(folder) {
        Ok(disk) => disk,
        Err(error) => {
            return Finding::fail(METADATA, dir.display(), error, create_command(dir));
        }
    };
    let free = format!("{} free", BinaryBytes(free_bytes));
    if free_bytes == 0 {
        Finding::fail(METADATA, dir.display(), "the disk is full", other_disk)
    } else if free_bytes < SPACE_BYTES {
        let what = format!(
            "{free}, but the metadata may need {}",
            BinaryBytes(SPACE_BYTES)
        );
        Finding::warn(METADATA, dir.display(), what, other_disk)
    } else if is_memory {
        let what = format!("it is on a tmpfs, in memory: a reboot deletes the metadata; {free}");
        Finding::warn(METADATA, dir.display(), what, other_disk)
    } else {
        Finding::ok(METADATA, dir.display(), format!("{state}; {free}"))
    }
}

/// Checks that an existing metadata file is writable by us and private.
fn permissions(path: &Path) -> Option<Finding> {
    let stat = anonymous::metadata(path).ok()?;
    if let Err(error) = check_access(path, Access::READ_OK | Access::WRITE_OK) {
        let what = format!("it cannot be written, so its server does not start: {error}");
        return Some(Finding::fail(
            METADATA,
            path.display(),
            what,
            format!("ls -l {}", shell_quoted(path)),
        ));
    }
    let mode = stat.mode() & 0o7777;
    (mode & OTHERS_READ != 0).then(|| {
        let what =
            format!("its mode is {mode:04o}: other users can read lease IDs, and write with them");
        Finding::warn(METADATA, path.display(), what, make_private(path))
    })
}

/// Reports a file that a server would refuse to open because another user might have planted it,
/// such as a symlink or a file with another owner.
fn untrusted(check: &'static str, path: &Path) -> Option<Finding> {
    let error = check_own(&path.symlink_metadata().ok()?).err()?;
    let what = format!(
        "a server of user {} does not start with it: {error}",
        geteuid().as_raw()
    );
    Some(Finding::fail(
        check,
        path.display(),
        what,
        format!("ls -l {}", shell_quoted(path)),
    ))
}

/// Detects that `metadata.dir` has changed: the metadata file is missing at `path`, but still
/// exists at the location that is recorded in the server's segment.
fn wrong_folder(environment: &Environment, id: u32, path: &Path) -> Option<Finding> {
    let memory = SegmentReader::open(environment.config.name(), id).ok()?;
    let error = check_log_of(path, memory.log_path()).err()?;
    let folder = memory.log_path()?.parent()?.to_owned();
    let fix = format!(
        "dir = \"{}\" in [metadata] of {}",
        folder.display(),
        shell_quoted(environment.config.path())
    );
    Some(Finding::fail(METADATA, path.display(), error, fix))
}

/// Checks that this release of mcomp supports the cluster version that is recorded in a server's
/// metadata.
fn version(path: &Path) -> Option<Finding> {
    let active = noted_version(path)?;
    let own = VersionRange::OWN;
    Some(match check_noted_version(path, own) {
        Ok(()) => Finding::ok(
            METADATA,
            path.display(),
            format!("it has version {active}, and this release runs {own}"),
        ),
        Err(error) => Finding::fail(
            METADATA,
            path.display(),
            error,
            "compare `mcomp --version` with the other machines",
        ),
    })
}

/// Reports a metadata file that is corrupt.
fn damage(path: &Path) -> Option<Finding> {
    let error = check_log_opens(path)
        .err()
        .filter(|error| matches!(error, MetadataError::Damaged { .. }))?;
    let file = shell_quoted(path);
    Some(Finding::fail(
        METADATA,
        path.display(),
        error,
        format!("mv {file} {file}.damaged"),
    ))
}

/// Checks that this machine's servers can write their operation logs, if any are configured.
pub(super) fn check_op_log(environment: &Environment) -> Vec<Finding> {
    let logs = environment
        .locals
        .iter()
        .filter_map(|local| environment.config.op_log(local.id));
    logs.map(|path| op_log(&path)).collect()
}

fn op_log(path: &Path) -> Finding {
    if let Some(finding) = untrusted(OP_LOG, path) {
        return finding;
    }
    let folder = path.parent().unwrap_or(Path::new("/"));
    let result = match path.metadata() {
        Ok(_) => check_access(path, Access::WRITE_OK),
        Err(_) => check_access(folder, Access::WRITE_OK | Access::EXEC_OK),
    };
    match result {
        Ok(()) => Finding::ok(OP_LOG, path.display(), "it can be written"),
        Err(Errno::NOENT) => {
            let what = "its folder does not exist, so the server does not start";
            Finding::fail(
                OP_LOG,
                path.display(),
                what,
                format!("mkdir -p {}", shell_quoted(folder)),
            )
        }
        Err(error) => {
            let what = format!("it cannot be written, so the server does not start: {error}");
            let fix = format!("ls -ld {} {}", shell_quoted(folder), shell_quoted(path));
            Finding::fail(OP_LOG, path.display(), what, fix)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{Permissions, create_dir, set_permissions, write};
    use std::os::unix::fs::PermissionsExt;

    use super::super::findings::Level;
    use super::*;

    #[test]
    fn folder_must_be_writable_and_private() {
        let folder = tempfile::tempdir().unwrap();
        let dir = folder.path().join("deep/metadata");
        assert_ne!(missing(&dir, "elsewhere").level, Level::Fail);
        assert!(
            !dir.exists() && !folder.path().join("deep").exists(),
            "the check creates nothing"
        );
        write(folder.path().join("file"), "").unwrap();
        assert_eq!(
            existing(&folder.path().join("file"), "elsewhere", "").level,
            Level::Fail
        );
        let below = missing(&folder.path().join("file/metadata"), "elsewhere");
        assert_eq!(below.level, Level::Fail, "{below:?}");
        create_dir(folder.path().join("deep")).unwrap();
        set_permissions(folder.path().join("deep"), Permissions::from_mode(0o777)).unwrap();
        let open = existing(&folder.path().join("deep"), "elsewhere", "");
        assert_eq!(open.level, Level::Warn);
        assert!(
            open.fix.as_deref().unwrap().starts_with("chmod 700 "),
            "{open:?}"
        );
    }

    #[test]
    fn file_must_be_private() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("demo.0.redb");
        assert_eq!(permissions(&path), None);
        write(&path, "").unwrap();
        set_permissions(&path, Permissions::from_mode(0o600)).unwrap();
        assert_eq!(permissions(&path), None);
        assert_eq!(untrusted(METADATA, &path), None);
        set_permissions(&path, Permissions::from_mode(0o644)).unwrap();
        assert_eq!(permissions(&path).unwrap().level, Level::Warn);
        std::fs::hard_link(&path, folder.path().join("other")).unwrap();
        assert_eq!(untrusted(METADATA, &path).unwrap().level, Level::Fail);
    }

    #[test]
    fn metadata_in_memory_is_a_problem() {
        let finding = disk(
            Path::new("/x"),
            Path::new("/dev/shm"),
            "it exists",
            "elsewhere",
        );
        // If /dev/shm is full or small, the finding is about that.
        assert_ne!(finding.level, Level::Ok, "{finding:?}");
    }

    #[test]
    fn operation_log_needs_its_folder() {
        let folder = tempfile::tempdir().unwrap();
        assert_eq!(op_log(&folder.path().join("ops.log.0")).level, Level::Ok);
        assert!(
            !folder.path().join("ops.log.0").exists(),
            "the check creates nothing"
        );
        let finding = op_log(&folder.path().join("none/ops.log.0"));
        assert_eq!(finding.level, Level::Fail);
        assert_eq!(
            finding.fix,
            Some(format!(
                "mkdir -p {}",
                shell_quoted(&folder.path().join("none"))
            ))
        );
        assert_eq!(op_log(folder.path()).level, Level::Fail);
    }
}
