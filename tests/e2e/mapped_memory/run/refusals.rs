//! A program that cannot work gets one message, and no wrong byte.

use std::fs;
use std::os::unix::fs::{PermissionsExt, chown};

use rustix::process::geteuid;

use super::SHARE;
use super::programs::{PYTHON, c_program, c_program_with, source};
use super::site::{Run, Site};
use crate::harness::{Setup, copy_program, has_or_skip, with_prefix};

/// Arguments with which `launch.c` shows that it has started.
const ECHO: [&str; 3] = ["plainly", "echo", "started"];

fn check_refusal_of_start(run: Run, word: &str) {
    let run = run.exits(78);
    run.says(word);
    assert_eq!(run.stdout(), "");
}

/// Runs cases of `refusals.c`. Each one comes with a word of its message.
fn check_refusals_of_calls(flags: &[&str], cases: &[(&str, &str)]) {
    let (site, program) = (Site::new(), c_program("refusals"));
    for (case, word) in cases {
        let run = site.start(1, flags, &[&program, case]).exits(0);
        assert!(run.says(word).starts_with("mcomp run: "));
    }
}

#[test]
fn static_setuid_and_go_programs_do_not_start() {
    let site = Site::new();
    let privileged = site.folder().join("privileged");
    copy_program(c_program("launch").as_ref(), &privileged);
    if geteuid().is_root() {
        chown(&privileged, Some(65534), None).expect("another owner");
    }
    fs::set_permissions(&privileged, fs::Permissions::from_mode(0o4755)).expect("a mode");
    let programs = [
        (c_program_with("launch", &["-static"]), "static"),
        (c_program_with("launch", &["-DLIKE_GO"]), "Go"),
        ("./privileged".to_owned(), "setuid"),
    ];
    for (program, word) in programs {
        check_refusal_of_start(
            site.start(1, SHARE, &[&[program.as_str()][..], &ECHO].concat()),
            word,
        );
    }
}

#[test]
fn no_program_starts_with_replicas() {
    let site = Site::with(Setup::new(3, "1MiB").replicated(3));
    check_refusal_of_start(site.start(1, SHARE, &ECHO[1..]), "replicas");
}

#[test]
fn no_program_starts_without_userfaultfd() {
    let (site, launch) = (Site::new(), c_program("launch"));
    let command = with_prefix(
        &[&launch, "without-userfaultfd"],
        site.command(1, SHARE, &ECHO[1..]),
    );
    check_refusal_of_start(site.spawn(command), "userfaultfd");
}

#[test]
fn objects_and_mappings_keep_their_shape() {
    let cases = [
        ("grow", "size"),
        ("shrink", "size"),
        ("truncate_at_open", "size"),
        ("remap", "mremap"),
        ("unmap_a_part", "part"),
        ("map_privately", "MAP_PRIVATE"),
    ];
    check_refusals_of_calls(SHARE, &cases);
}

#[test]
fn an_object_is_no_file() {
    let cases = [
        ("read_descriptor", "descriptor"),
        ("read_descriptor_into_mapping", "descriptor"),
        ("write_descriptor", "descriptor"),
        ("lock_with_flock", "descriptor"),
        ("lock_with_fcntl", "descriptor"),
        ("open_the_path", "/dev/shm"),
        ("open_a_relative_path", "/dev/shm"),
        ("open_a_semaphore_file", "/dev/shm"),
        ("open_in_the_folder", "/dev/shm"),
        ("rename_to_the_path", "/dev/shm"),
    ];
    check_refusals_of_calls(SHARE, &cases);
}

#[test]
fn locks_that_need_one_kernel_are_refused() {
    check_refusals_of_calls(
        SHARE,
        &[("requeue", "futex"), ("inherit_priority", "priority")],
    );
}

#[test]
fn transfers_that_bypass_page_faults_are_refused() {
    let cases = [
        ("set_up_a_ring", "io_uring"),
        ("use_a_device", "GPU"),
        ("open_for_direct_reads", "O_DIRECT"),
        ("switch_to_direct_reads", "O_DIRECT"),
        ("write_to_a_process", "process_vm_writev"),
    ];
    check_refusals_of_calls(SHARE, &cases);
    Site::new()
        .start(
            1,
            SHARE,
            &[&c_program("refusals"), "pin_pages_without_libc"],
        )
        .succeeds();
}

#[test]
fn a_file_that_was_opened_for_direct_reads_outside_the_run_is_disabled() {
    if !has_or_skip(&["python3"]) {
        return;
    }
    let site = Site::new();
    let program = c_program("refusals");
    let script = source("pass_direct_file.py");
    for case in ["read_an_inherited_file", "read_a_received_file"] {
        let command = site.command(1, SHARE, &[&program, case]);
        site.spawn(with_prefix(&[PYTHON, &script], command))
            .exits(0)
            .says("O_DIRECT");
    }
}

#[test]
fn the_child_of_clone_has_no_memory() {
    check_refusals_of_calls(
        SHARE,
        &[
            ("load_after_clone", "clone"),
            ("load_after_raw_clone", "clone"),
        ],
    );
}

#[test]
fn a_full_cluster_fails_the_call() {
    check_refusals_of_calls(SHARE, &[("exceed_the_cluster", "")]);
}
