//! The library without a keeper.

use std::process::{Command, Output};

use super::site::library;

fn sort(variables: &[(&str, &str)]) -> Output {
    let mut command = Command::new("sh");
    command
        .args(["-c", "seq 3 | sort -r -S 8M"])
        .env("LD_PRELOAD", library())
        .envs(variables.iter().copied());
    let output = command.output().unwrap();
    assert_eq!(
        String::from_utf8_lossy(&output.stdout),
        "3\n2\n1\n",
        "{output:?}"
    );
    output
}

#[test]
fn without_settings_nothing_changes() {
    assert_eq!(String::from_utf8_lossy(&sort(&[]).stderr), "");
}

#[test]
fn without_a_keeper_the_heap_stays_local_with_a_sentence() {
    let output = sort(&[(mcomp_keeper::Settings::VARIABLE, "mcomp.run.none/h")]);
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(
        said.starts_with("mcomp run: ") && said.contains("keeper") && said.lines().count() == 1,
        "{said}"
    );
}

/// Each block is a mapping then, so a use after a free is a SIGSEGV.
#[test]
fn the_start_uses_no_freed_memory() {
    let tunables =
        "glibc.malloc.mmap_threshold=0:glibc.malloc.tcache_count=0:glibc.malloc.top_pad=0";
    sort(&[("GLIBC_TUNABLES", tunables)]);
}
