//! Kernels on which stores would get lost. A preloaded library makes ours behave like them.

use serde_json::Value;

use super::machines::Machines;
use super::program::{NO_USERFAULT, Program};
use super::setup;
use crate::harness::preloadable;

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
        command.env("MCOMP_PRELOAD", crate::run::site::library());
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
