//! Commands that replace a file keep its owner, group and mode. A file that another user controls
//! is neither obeyed nor written.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, lchown, symlink};
use std::path::Path;

use mcomp_config::{Config, Overrides, Search, SkipReason};
use mcomp_net::auth::Keyring;
use mcomp_test_support::stranger;

use crate::harness::{Setup, is_root_or_skip, mcomp};

const STRANGER: u32 = 54321;

fn chmod(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).expect("a mode");
}

fn access(path: &Path) -> (u32, u32, u32) {
    let file = path.metadata().expect("a file");
    (file.uid(), file.gid(), file.mode() & 0o7777)
}

#[test]
fn replaced_files_keep_owner_and_mode_behind_a_link() {
    let cluster = Setup::new(1, "64KiB")
        .secret(&Keyring::random().expect("random numbers"))
        .start();
    let is_root = is_root_or_skip("only root can give a file to another user");
    let snapshot = String::from_utf8(cluster.ok(&["snapshot", "create", "-q"])).expect("a path");
    cluster.ok(&["secret", "create", "other.secret"]);
    let check = |name: &str, command: &[&str]| {
        let (link, file) = (
            cluster.dir.path().join(name),
            cluster.dir.path().join(name).with_extension("target"),
        );
        if !link.is_symlink() {
            fs::rename(&link, &file)
                .or_else(|_| fs::write(&file, "old"))
                .expect("a file");
            symlink(&file, &link).expect("a link");
        }
        chmod(&file, 0o400);
        if is_root {
            chown(&file, Some(STRANGER), Some(STRANGER + 1)).expect("an owner");
        }
        let (before, contents) = (access(&file), fs::read(&file).expect("a file"));
        cluster.ok(command);
        assert!(
            link.is_symlink() && fs::read(&file).expect("a file") != contents,
            "{command:?}"
        );
        assert_eq!(access(&file), before, "{command:?}");
    };
    check("other.secret", &["secret", "rotate", "other.secret"]);
    check("other.secret", &["secret", "retire", "other.secret"]);
    check(
        "client",
        &[
            "secret",
            "export",
            "--role",
            "client",
            "--replace",
            "-o",
            "client",
        ],
    );
    check("bytes", &["read", "0", "8", "-o", "bytes"]);
    check(
        "image",
        &["snapshot", "export", snapshot.trim(), "-o", "image"],
    );
    cluster.exits(
        64,
        &[
            "secret",
            "export",
            "--role",
            "client",
            "--replace",
            "-o",
            "mcomp.secret",
        ],
    );
}

#[test]
fn an_owner_outside_of_the_group_replaces_its_private_secret() {
    if !is_root_or_skip("only root can act as another user") {
        return;
    }
    let folder = tempfile::tempdir().expect("a folder");
    let (path, keyring) = (
        folder.path().join("mcomp.secret"),
        Keyring::random().expect("random numbers"),
    );
    keyring.store(&path, "", false).expect("a secret");
    chown(folder.path(), Some(stranger::STRANGER), None).expect("an owner");
    for (mode, is_replaced) in [(0o600, true), (0o640, false)] {
        chown(&path, Some(stranger::STRANGER), Some(STRANGER)).expect("an owner");
        chmod(&path, mode);
        assert_eq!(
            stranger::as_stranger(|| keyring.store(&path, "", true)).is_ok(),
            is_replaced,
            "{mode:o}"
        );
    }
}

#[test]
fn a_replaced_file_keeps_its_access_control_list() {
    const ACL: &str = "system.posix_acl_access";
    // Tag, rights and id of the owner, a named user, the group, the mask and all others: see
    // linux/posix_acl_xattr.h.
    let entries = [
        (1u16, 6u16, !0),
        (2, 4, STRANGER),
        (4, 0, !0),
        (16, 4, !0),
        (32, 0, !0),
    ];
    let mut acl = 2u32.to_le_bytes().to_vec();
    for (tag, rights, id) in entries {
        acl.extend(
            [
                &tag.to_le_bytes()[..],
                &rights.to_le_bytes(),
                &id.to_le_bytes(),
            ]
            .concat(),
        );
    }
    let file = tempfile::NamedTempFile::new().expect("a file");
    rustix::fs::setxattr(file.path(), ACL, &acl, rustix::fs::XattrFlags::empty())
        .expect("a file system with lists");
    Keyring::random()
        .expect("random numbers")
        .store(file.path(), "", true)
        .expect("a secret");
    let mut kept = [0; 64];
    let len = rustix::fs::getxattr(file.path(), ACL, &mut kept[..]).expect("a list");
    assert_eq!(kept[..len], acl);
}

#[test]
fn files_that_a_stranger_has_planted_are_not_used() {
    if !is_root_or_skip("only root can give a file to another user") {
        return;
    }
    let cluster = Setup::new(1, "64KiB").start_servers();
    let shared = cluster.dir.path().join("tmp");
    fs::create_dir(&shared).expect("a folder");
    chmod(&shared, 0o1777);
    fs::write(shared.join("out"), "").expect("a file");
    Keyring::random()
        .expect("keys")
        .store(&shared.join("mcomp.secret"), "", false)
        .expect("a file");
    for name in ["out", "mcomp.secret"] {
        chown(shared.join(name), Some(STRANGER), None).expect("an owner");
    }
    cluster.exits(74, &["read", "0", "8", "-o", "tmp/out"]);
    cluster.exits(74, &["secret", "rotate", "tmp/mcomp.secret"]);
    let init = mcomp(&["config", "init"])
        .current_dir(&shared)
        .output()
        .expect("mcomp runs");
    assert!(
        init.status.code() == Some(78) && !shared.join("mcomp.cfg").exists(),
        "{init:?}"
    );
}

#[test]
fn the_search_passes_over_files_that_others_control() {
    let cluster = Setup::new(1, "64KiB").prepare();
    let shared = cluster.dir.path().join("tmp");
    fs::create_dir(&shared).expect("a folder");
    chmod(&shared, 0o1777);
    chmod(cluster.config_path(), 0o644);
    let path = shared.join("mcomp.cfg");
    let take_reason = || {
        let places = vec![path.clone(), cluster.config_path().to_owned()];
        let config = Config::load(&Search {
            explicit: None,
            places,
            overrides: Overrides::default(),
        });
        let config = config.expect("the second file is valid");
        let reason = config.distrusted().next().map(|file| file.reason);
        assert_eq!(config.path() == path, reason.is_none());
        fs::remove_file(&path).expect("a file");
        reason
    };
    let copy = |mode| {
        fs::copy(cluster.config_path(), &path).expect("a copy");
        chmod(&path, mode);
    };
    copy(0o664);
    assert_eq!(take_reason(), None, "the group is that of this user");
    copy(0o666);
    assert_eq!(take_reason(), Some(SkipReason::Writable(0o666)));
    fs::hard_link(cluster.config_path(), &path).expect("a link");
    assert_eq!(take_reason(), Some(SkipReason::Linked));
    symlink(cluster.config_path(), &path).expect("a link");
    assert_eq!(take_reason(), None);
    if !is_root_or_skip("only root can give a file to another user") {
        return;
    }
    copy(0o664);
    chown(&path, None, Some(STRANGER)).expect("a group");
    assert_eq!(take_reason(), Some(SkipReason::Writable(0o664)));
    symlink(cluster.config_path(), &path).expect("a link");
    lchown(&path, Some(STRANGER), None).expect("an owner");
    assert_eq!(take_reason(), Some(SkipReason::Foreign(STRANGER)));
    copy(0o644);
    chown(&path, Some(STRANGER), None).expect("an owner");
    let named = mcomp(&["config", "show", "--config", "mcomp.cfg"])
        .current_dir(&shared)
        .output()
        .expect("mcomp runs");
    assert!(named.status.success(), "{named:?}");
    for (caller, is_used) in [(STRANGER, true), (STRANGER + 1, false)] {
        let shown = mcomp(&["config", "show"])
            .env("SUDO_UID", caller.to_string())
            .current_dir(&shared)
            .output();
        assert_eq!(
            String::from_utf8_lossy(&shown.expect("mcomp runs").stdout).contains(&cluster.name),
            is_used
        );
    }
    assert_eq!(take_reason(), Some(SkipReason::Foreign(STRANGER)));
}

#[test]
fn the_search_passes_a_closed_folder() {
    if !is_root_or_skip("only root can run a command as another user") {
        return;
    }
    let folder = tempfile::tempdir().expect("a folder");
    chmod(folder.path(), 0o700);
    let search = || {
        let user = rustix::process::Uid::from_raw(STRANGER);
        rustix::thread::set_thread_res_uid(user, user, user).expect("root can change its user");
        let places = vec![folder.path().join("mcomp.cfg"), "/no/mcomp.cfg".into()];
        Config::load(&Search {
            explicit: None,
            places,
            overrides: Overrides::default(),
        })
    };
    let error = std::thread::scope(|scope| scope.spawn(search).join())
        .expect("a result")
        .expect_err("no file");
    assert!(
        matches!(error, mcomp_config::ConfigError::NotFound { .. }),
        "{error}"
    );
    assert!(error.to_string().contains("may not enter"), "{error}");
}
