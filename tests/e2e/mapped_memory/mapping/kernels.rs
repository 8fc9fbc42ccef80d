//! Kernels on which stores would get lost. A preloaded library makes ours behave like them.

use serde_json::Value;

use super::machines::{Machines, start_pager};
use super::program::{NO_USERFAULT, Program};
use super::{read_word, setup};
use crate::harness::{preloadable, wait_until};

/// Reports pages of 64 KiB, as some AArch64 kernels have them.
const LARGE_PAGES: &str = r"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <unistd.h>
long sysconf(int name) {
    long (*real)(int) = dlsym(RTLD_NEXT, __func__);
    return name == _SC_PAGESIZE ? 65536 : real(name);
}
";

/// Fails every request to write-protect pages with EINVAL.
const NO_WRITE_PROTECTION: &str = r"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <linux/ioctl.h>
#include <linux/userfaultfd.h>
int ioctl(int file, unsigned long request, struct uffdio_writeprotect *argument) {
    int (*real)(int, unsigned long, void *) = dlsym(RTLD_NEXT, __func__);
    if (request == UFFDIO_WRITEPROTECT && argument->mode == UFFDIO_WRITEPROTECT_MODE_WP) {
        errno = EINVAL;
        return -1;
    }
    return real(file, request, argument);
}
";

#[test]
fn pages_of_another_size_are_refused() {
    const PROBLEM: &str = "pages of 65536 bytes";
    let machines = Machines::named(setup().start_servers());
    let cluster = &machines.cluster;
    let library = preloadable(cluster.dir.path(), LARGE_PAGES);
    // The three kinds of mappings: in place, in place without userfaultfd, and through a pager.
    for (machine, is_plain) in [(0, false), (0, true), (1, false)] {
        let mut command = machines.on(machine, Program::command(cluster));
        if is_plain {
            command.env(NO_USERFAULT, "1");
        }
        let mut program = Program::start(command.env("LD_PRELOAD", &library));
        let reply = program.ask("map-all");
        assert!(reply.contains(PROBLEM), "{reply}");
        // Requests don't depend on the page size.
        program.ok("add 0 1 1");
    }

    let output = |args: &[&str]| {
        let mut command = cluster.command(args);
        command.env("LD_PRELOAD", &library);
        command.env("MCOMP_PRELOAD", crate::mapped_memory::run::site::library());
        command.output().expect("mcomp runs")
    };
    let run = output(&["run", "--share", "*", "--", "true"]);
    let message = String::from_utf8_lossy(&run.stderr);
    assert_eq!(run.status.code(), Some(78), "{message}");
    assert!(message.contains(PROBLEM), "{message}");

    let report: Value =
        serde_json::from_slice(&output(&["doctor", "--json"]).stdout).expect("JSON");
    let findings = report["findings"].as_array().expect("findings");
    let finding = findings
        .iter()
        .find(|finding| finding["check"] == "mapping")
        .expect("a finding about mappings");
    assert_eq!(finding["level"], "warn", "{finding}");
    assert!(finding.to_string().contains(PROBLEM), "{finding}");
}

#[test]
fn a_server_revokes_a_mapping_that_it_cannot_protect() {
    let mut cluster = setup().prepare();
    let library = preloadable(cluster.dir.path(), NO_WRITE_PROTECTION);
    let preload = format!("LD_PRELOAD={}", library.display());
    cluster.start_server_with_prefix(&["env", &preload], 0);
    cluster.start_server(1);
    let machines = Machines::bare(cluster);
    let mut program = machines.program(0);
    program.ok("fill 1 7");
    // Unlike a single word, a whole block can only be read while no program can store to it.
    let client = machines.cluster.remote_client();
    let _ = client.read_vec(0, 4096);
    program.dies_of("spin 0", "could not be write-protected");
    wait_until("the block is readable without the program", || {
        client.read_vec(0, 4096).is_ok()
    });
    assert_eq!(read_word(&client, 0).expect("a read"), 7);
}

#[test]
fn a_pager_returns_no_block_that_it_cannot_protect() {
    let machines = Machines::bare(setup().start_servers());
    let library = preloadable(machines.cluster.dir.path(), NO_WRITE_PROTECTION);
    let mut command = machines.on(1, machines.cluster.command(&["pager"]));
    let _pager = start_pager(command.env("LD_PRELOAD", &library));
    let mut program = machines.program(1);
    // The first write-back would mark the page as clean, although the program keeps storing to it.
    program.tell("count 0");
    program.ends_with_sigbus("could not be write-protected");
}
