//! Disk faults during the commands that work on snapshot files: export, prune, restore, and those
//! that only read.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::process::Output;

use super::folder::{FaultyCluster, FolderState, files_in};
use super::{FAULTS, MAX_CALLS};
use crate::harness::has_mutants_or_skip;

/// Runs a command with each fault that it can meet, after `before`. Calls `check` with each result,
/// and returns the number of faults.
fn test_every_fault(
    cluster: &mut FaultyCluster,
    args: &[&str],
    mut before: impl FnMut(&FaultyCluster),
    mut check: impl FnMut(&mut FaultyCluster, &Output, &str),
) -> u32 {
    let mut faults = 0;
    for (kind, effect) in FAULTS
        .iter()
        .flat_map(|(kind, effects)| effects.iter().map(move |effect| (kind, effect)))
    {
        for nth in 1.. {
            assert!(nth < MAX_CALLS, "a fault at every {kind} is always met");
            let fault = format!("{args:?} {kind}:{nth}:{effect}");
            cluster.reset(FolderState::Full);
            before(cluster);
            let output = cluster.command(args, &format!("{kind}:{nth}:{effect}"));
            if !met_fault(&output) {
                assert_eq!(output.status.code(), Some(0), "{fault}: {output:?}");
                break;
            }
            check_exit_code(&output, &fault, effect);
            check(cluster, &output, &fault);
            faults += 1;
        }
    }
    eprintln!("{faults} faults met by {args:?}");
    faults
}

fn met_fault(output: &Output) -> bool {
    String::from_utf8_lossy(&output.stderr).contains("simulated fault")
}

/// Checks the exit code: SIGKILL for a killed command, otherwise 74 with the reason, or success in
/// spite of the fault.
fn check_exit_code(output: &Output, fault: &str, effect: &str) {
    let message = String::from_utf8_lossy(&output.stderr);
    match effect {
        "kill" => assert_eq!(output.status.signal(), Some(9), "{fault}: {output:?}"),
        "short" => assert_eq!(output.status.code(), Some(0), "{fault}: {output:?}"),
        _ if output.status.success() => {}
        _ => {
            let reason = if effect == "eio" {
                "Input/output error"
            } else {
                "No space left on device"
            };
            assert_eq!(output.status.code(), Some(74), "{fault}: {output:?}");
            assert!(
                message.contains("cannot ") && message.contains(reason),
                "{fault}: {message}"
            );
        }
    }
}

#[test]
fn an_export_survives_a_fault_at_every_call() {
    if !has_mutants_or_skip() {
        return;
    }
    let mut cluster = FaultyCluster::start();
    let newest = cluster.newest_original();
    let image = cluster.image(&newest).to_vec();
    let folder = cluster.scratch().join("images");
    let out = folder.join("image.bin");
    let args = [
        "snapshot",
        "export",
        &newest,
        "-o",
        out.to_str().expect("a plain path"),
    ];
    let [fresh, old] = [None, Some(vec![7; 3])].map(|old: Option<Vec<u8>>| {
        let reset = |_: &FaultyCluster| {
            let _ = fs::remove_dir_all(&folder);
            fs::create_dir(&folder).expect("a folder for images");
            for old in old.iter() {
                fs::write(&out, old).expect("an old image");
            }
        };
        test_every_fault(&mut cluster, &args, reset, |cluster, output, fault| {
            let found = fs::read(&out).ok();
            let is_new = found.as_ref() == Some(&image);
            assert!(
                is_new || found == old && !output.status.success(),
                "{fault}: neither the old image nor the new"
            );
            let leftovers = files_in(&folder).len() - usize::from(out.exists());
            let excused = output.status.signal().is_some() || fault.contains("unlink");
            assert!(
                leftovers == 0 || excused,
                "{fault}: {:?} are left",
                files_in(&folder)
            );
            assert!(
                cluster.command(&args, "").status.success(),
                "{fault}: the next export fails"
            );
            assert!(
                fs::read(&out).expect("the image") == image,
                "{fault}: the next export is wrong"
            );
            assert_eq!(
                files_in(&folder),
                ["image.bin"],
                "{fault}: the next export clears away what was left"
            );
        })
    });
    assert!(fresh > 20 && old > 20, "few calls of an export were met");
}

#[test]
fn a_prune_survives_a_fault_at_every_call() {
    if !has_mutants_or_skip() {
        return;
    }
    let mut cluster = FaultyCluster::start();
    let args = ["snapshot", "prune", "--keep", "1"];
    let faults = test_every_fault(
        &mut cluster,
        &args,
        |_| (),
        |cluster, output, fault| {
            // The remaining files are whole chains with the right contents, and include the newest
            // one.
            cluster.check(fault);
            let named = String::from_utf8_lossy(&output.stdout)
                .lines()
                .filter(|name| name.ends_with(".mcs"))
                .count();
            let removed = 4 - cluster.names().len();
            assert!(
                named == removed || !output.status.success(),
                "{fault}: {removed} are gone: {output:?}"
            );
            assert!(
                cluster.command(&args, "").status.success(),
                "{fault}: the next prune fails"
            );
            cluster.check(fault);
            assert_eq!(
                (cluster.names().len(), cluster.leftovers().len()),
                (2, 0),
                "{fault}: the next prune is done"
            );
        },
    );
    assert!(faults > 20, "few calls of a prune were met");
}

#[test]
fn commands_that_read_report_faults_and_change_nothing() {
    if !has_mutants_or_skip() {
        return;
    }
    let mut cluster = FaultyCluster::start();
    let newest = cluster.newest_original();
    let reading: [&[&str]; 4] = [
        &["snapshot", "ls"],
        &["snapshot", "show", &newest],
        &["snapshot", "verify", &newest],
        &["restore", &newest, "--dry-run"],
    ];
    for args in reading {
        let faults = test_every_fault(
            &mut cluster,
            args,
            |_| (),
            |cluster, _, fault| {
                assert!(cluster.equals_originals(), "{fault}: a file was changed");
                cluster.check(fault);
            },
        );
        assert!(faults > 5, "few calls of {args:?} were met");
    }
}

/// Until a restore has read its file completely, memory is unchanged. Later faults leave the memory
/// closed.
#[test]
fn a_failed_restore_leaves_no_mixed_memory() {
    if !has_mutants_or_skip() {
        return;
    }
    let mut cluster = FaultyCluster::start();
    let newest = cluster.newest_original();
    let args = ["restore", &newest];
    let mut codes = BTreeMap::new();
    for (kind, effect) in [("open", "eio"), ("read", "eio"), ("read", "kill")] {
        for nth in 1.. {
            let fault = format!("{kind}:{nth}:{effect}");
            cluster.reset(FolderState::Full);
            cluster.reconnect();
            cluster.change();
            let output = cluster.command(&args, &fault);
            let code = output.status.code().unwrap_or(-1);
            *codes.entry(code).or_insert(0) += 1;
            let read = cluster.command(&["read", "0", "128KiB", "-o", "/dev/null"], "");
            match code {
                // The command did not need the file that could not be read.
                0 => {}
                74 => cluster.check(&fault),
                // The restore has begun, but nothing was sent yet.
                2 | -1 if read.status.success() => cluster.check(&fault),
                2 | -1 => assert_eq!(
                    read.status.code(),
                    Some(75),
                    "{fault}: a mixture is read: {read:?}"
                ),
                _ => panic!("{fault}: {output:?}"),
            }
            assert!(cluster.equals_originals(), "{fault}: a file was changed");
            cluster.check_restore();
            if !met_fault(&output) {
                assert_eq!(code, 0, "{fault}: {output:?}");
                break;
            }
        }
    }
    eprintln!("restores with a fault by exit code: {codes:?}");
    assert!(
        [2, 74, -1].iter().all(|code| codes.contains_key(code)),
        "{codes:?}"
    );
}
