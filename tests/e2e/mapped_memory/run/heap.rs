//! A heap gives the bytes that private memory would give, or a message. It ends with its run.

use std::time::Duration;

use rustix::process::Signal;

use super::programs::{PYTHON, c_program, c_program_with, source};
use super::site::{Run, Site, allows_heap_or_skip};
use super::{HEAP, SHARE_AND_HEAP};
use crate::harness::{
    Job, Setup, freeze, has_or_skip, is_root_or_skip, send_signal, skip, wait_at_most,
};

const COPY: &[&str] = &["--heap-fork", "copy"];
const SMALL_CACHE: &str =
    "[mapping]\ncache = \"4MiB\"\nlease = \"2min\"\n[client]\ntimeout = \"30s\"";
/// Time within which only the keeper can have freed a heap. A session expires later.
const BEFORE_EXPIRY: Duration = Duration::from_secs(6);

fn site() -> Option<Site> {
    allows_heap_or_skip().then(Site::new)
}

/// Starts a case of `heap.c`.
fn start(site: &Site, machine: usize, flags: &[&str], case: &str) -> Run {
    site.start(
        machine,
        &[HEAP, flags].concat(),
        &[&c_program("heap"), case],
    )
}

#[test]
fn a_heap_behaves_like_private_memory_and_is_freed() {
    let Some(site) = site() else { return };
    for machine in [0, 1] {
        assert!(
            start(&site, machine, &[], "all")
                .succeeds()
                .ends_with("flushed at the exit\n")
        );
        assert!(site.is_empty());
    }
}

#[test]
fn a_full_heap_fails_the_call_in_any_process() {
    let Some(site) = site() else { return };
    for case in ["exceed_the_heap", "processes_share_the_size"] {
        assert!(
            start(&site, 1, &[], case)
                .exits(0)
                .says("heap")
                .starts_with("mcomp run: ")
        );
    }
}

#[test]
fn a_heap_that_exceeds_the_cluster_is_refused() {
    let Some(site) = site() else { return };
    assert_eq!(
        site.start(1, &["--heap", "1GiB"], &["echo", "started"])
            .exits(73)
            .stdout(),
        ""
    );
    assert!(site.is_empty());
}

#[test]
fn the_child_of_a_fork_gets_an_exact_copy_or_a_message() {
    let Some(site) = site() else { return };
    start(&site, 1, &[], "an_orphan_sees_no_zeros").exits(0);
    start(&site, 1, COPY, "fork_beside_a_stack_in_the_heap")
        .exits(0)
        .says("MAP_STACK");
    for machine in [0, 1] {
        start(&site, machine, COPY, "fork_with_a_copy").succeeds();
        site.await_empty();
        start(&site, machine, &[], "fork_in_many_threads").succeeds();
        site.await_empty();
        for flags in [&[], COPY] {
            start(&site, machine, flags, "fork_beside_a_storing_thread").succeeds();
            site.await_empty();
        }
    }
}

#[test]
fn python_starts_programs_where_it_forks() {
    if !has_or_skip(&["python3"]) {
        return;
    }
    let Some(site) = site() else { return };
    let script = source("forks.py");
    assert_eq!(
        site.start(1, &["--heap", "48MiB"], &[PYTHON, &script])
            .succeeds(),
        "user\ngroup\npreexec_fn\nfork\n[0, 1, 4]\n"
    );
}

/// Runs a case of `heap.c` whose memory exceeds the limit of its control group.
fn run_under_a_limit(site: &Site, case: &str) -> Option<Run> {
    let job = Job::new(site.cluster(), case, 96 << 20)?;
    let command = site.command(1, &["--heap", "60MiB"], &[&c_program("heap"), case]);
    let run = site.spawn(job.around(command)).exits(0);
    site.await_end_of_processes();
    Some(run)
}

#[test]
fn a_child_can_exec_although_the_heap_exceeds_the_machine() {
    let Some(site) = site() else { return };
    if let Some(run) = run_under_a_limit(&site, "fork_without_room_for_a_copy") {
        run.says("--heap-fork");
    }
}

#[test]
fn the_cache_yields_to_small_blocks() {
    let Some(site) = site() else { return };
    for case in [
        "touch_each_small_block_at_once",
        "touch_all_small_blocks_later",
    ] {
        run_under_a_limit(&site, case);
    }
}

#[test]
fn a_killed_program_leaves_no_memory() {
    let Some(site) = site() else { return };
    let mut run = start(&site, 1, &[], "hold_twelve_mib");
    send_signal(run.await_ready(), Signal::KILL);
    run.await_end();
    assert!(site.is_empty());

    let mut run = start(&site, 1, &[], "hold_twelve_mib");
    let program = run.await_ready();
    assert!(!site.is_empty());
    // The frozen command cannot react to the end of the program.
    freeze(run.pid());
    for pid in [program, run.pid()] {
        send_signal(pid, Signal::KILL);
    }
    wait_at_most(BEFORE_EXPIRY, "the keeper has freed the heap", || {
        site.is_empty()
    });
    site.await_end_of_processes();
}

#[test]
fn the_report_has_the_peak_of_the_heap() {
    let Some(site) = site() else { return };
    let run = start(&site, 1, &["-v"], "hold_twelve_mib").exits(0);
    assert!(run.stderr().contains("heap: at most 12 MiB of 16 MiB"));
}

#[test]
fn a_subshell_has_the_values_of_its_shell() {
    let Some(site) = site() else { return };
    let script = r#"x=$(seq 100000); echo "$x" | wc -l"#;
    for flags in [&[], COPY] {
        let run = site.start(1, &[HEAP, flags].concat(), &["bash", "-c", script]);
        assert_eq!(run.succeeds(), "100000\n");
    }
}

/// Returns the path of jemalloc, or skips the test if it is missing.
fn jemalloc() -> Option<String> {
    let library = format!(
        "/usr/lib/{}-linux-gnu/libjemalloc.so.2",
        std::env::consts::ARCH
    );
    has_or_skip(&["jemalloc"]).then_some(library)
}

#[test]
fn a_fork_survives_the_blocks_of_glibc_in_the_heap_or_explains() {
    let Some(site) = site() else { return };
    let Some(library) = jemalloc() else { return };
    let start = |case| {
        let mut command = site.command(1, &["--heap", "48MiB"], &[&c_program("heap"), case]);
        command.env("LD_PRELOAD", &library);
        site.spawn(command)
    };
    start("fork_after_a_lookup").succeeds();
    start("fork_beside_a_stream_in_the_heap")
        .exits(0)
        .says("stdio");
}

#[test]
fn a_fork_returns_although_a_debugger_holds_the_child() {
    let Some(site) = site() else { return };
    if is_root_or_skip("only root can trace a process that has a heap") {
        start(&site, 1, &[], "fork_beside_a_debugger").exits(0);
    }
}

#[test]
fn a_file_system_that_pins_pages_loses_no_bytes() {
    if !is_root_or_skip("only root can mount FUSE") {
        return;
    }
    if std::fs::File::open("/dev/fuse").is_err() {
        return skip("this machine has no FUSE");
    }
    let site = Site::with(Setup::new(1, "64MiB").with(SMALL_CACHE));
    let program = c_program("fuse");
    let run = site.start(1, SHARE_AND_HEAP, &[&program]).exits(0);
    assert_eq!(run.stderr().matches("POSIX AIO").count(), 2);

    let Some(library) = jemalloc() else { return };
    site.await_empty();
    let mut command = site.command(1, &["--share", "t-*", "--heap", "48MiB"], &[&program]);
    command.env("LD_PRELOAD", library);
    site.spawn(command).exits(0);
}

#[test]
fn raw_system_calls_fail_on_cluster_memory_and_spare_the_c_library() {
    let Some(site) = site() else { return };
    let program = c_program("raw");
    for case in [
        "heap",
        "shared_object",
        "addresses_of_the_program",
        "calls_inside_libc",
        "many_threads",
    ] {
        site.start(1, SHARE_AND_HEAP, &[&program, case]).succeeds();
        site.await_empty();
    }
    for (case, message) in [
        ("sandboxed_thread", "a thread has a filter of its own"),
        ("after_exec", "an ancestor of this program had its heap"),
    ] {
        let run = site.start(1, SHARE_AND_HEAP, &[&program, case]).exits(0);
        run.says(message);
        site.await_empty();
    }
}

#[test]
fn a_read_fails_rather_than_skip_the_wrapper_of_another_library() {
    let Some(site) = site() else { return };
    let library = c_program_with("wrapper", &["-shared", "-fPIC"]);
    let mut command = site.command(1, SHARE_AND_HEAP, &[&c_program("raw"), "wrapped_reads"]);
    command.env("LD_PRELOAD", &library);
    let run = site.spawn(command).exits(0);
    assert_eq!(run.stderr().matches(&library).count(), 2);
}

#[test]
fn the_areas_of_jemalloc_lie_in_the_heap() {
    if !has_or_skip(&["python3"]) {
        return;
    }
    let Some(site) = site() else { return };
    let Some(library) = jemalloc() else { return };
    let script = "blocks = [bytes([n % 256]) * 4000 for n in range(1000)]; print(sum(block[-1] \
                  for block in blocks))";
    let mut command = site.command(1, &["-v", "--heap", "32MiB"], &[PYTHON, "-c", script]);
    command
        .env("LD_PRELOAD", &library)
        .env("PYTHONMALLOC", "malloc");
    let run = site.spawn(command).exits(0);
    assert_eq!(
        run.stdout(),
        format!("{}\n", (0..1000).map(|n| n % 256).sum::<u32>())
    );
    assert!(
        run.stderr().contains("heap: at most") && !run.stderr().contains("at most 0"),
        "{}",
        run.stderr()
    );

    // The allocator's own state lies in the heap, and is locked during a fork.
    let mut command = site.command(1, &["--heap", "48MiB"], &[PYTHON, &source("forks.py")]);
    command.env("LD_PRELOAD", library);
    site.spawn(command).succeeds();
}

#[test]
fn a_process_ends_with_its_last_thread() {
    let Some(site) = site() else { return };
    assert!(
        start(&site, 1, &[], "the_last_thread_ends_the_process")
            .succeeds()
            .ends_with("the last thread")
    );
    start(
        &site,
        1,
        &["--share", "t-*"],
        "a_child_ends_with_the_thread_that_has_forked",
    )
    .succeeds();
}

#[test]
fn a_fork_passes_a_stream_that_allocates() {
    let Some(site) = site() else { return };
    start(&site, 1, &[], "fork_beside_streams").succeeds();
}

#[test]
fn a_killed_process_changes_no_page_of_the_next_one() {
    let Some(site) = site() else { return };
    for machine in [0, 1] {
        start(&site, machine, &[], "a_killed_process_stores_no_more").exits(0);
    }
}

#[test]
fn a_robust_mutex_in_the_heap_is_refused() {
    let Some(site) = site() else { return };
    start(&site, 1, &[], "a_robust_mutex_is_refused")
        .exits(0)
        .says("robust");
}

#[test]
fn constructors_and_fork_handlers_of_libraries_have_the_memory() {
    let Some(site) = site() else { return };
    let script = format!(
        "LD_PRELOAD=$LD_PRELOAD:{} exec sh -c '(exit 0); (exit 0); exit $?'",
        c_program_with("early", &["-shared", "-fPIC"])
    );
    site.start(1, SHARE_AND_HEAP, &["sh", "-c", &script])
        .succeeds();
    assert_eq!(
        site.cluster()
            .client()
            .open("shm/t-early")
            .expect("an object")
            .read_vec(0, 1)
            .expect("a read"),
        [2]
    );
}
