//! Each program is compiled once for each version of its source, also if several tests need it at
//! once.

use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::Path;
use std::process::Command;

use crate::harness::has_or_skip;

/// The interpreter of the system, for which Debian has NumPy and the tests of CPython.
pub(super) const PYTHON: &str = "/usr/bin/python3";

/// Path of a file in the folder `programs`.
pub(super) fn source(file: &str) -> String {
    format!(
        "{}/../tests/e2e/mapped_memory/run/programs/{file}",
        env!("CARGO_MANIFEST_DIR")
    )
}

/// Path of the program from `NAME.c`.
pub(super) fn c_program(name: &str) -> String {
    c_program_with(name, &[])
}

/// Like [`c_program`], with more flags for the compiler.
pub(super) fn c_program_with(name: &str, flags: &[&str]) -> String {
    // With its built-in functions, the compiler would remove calls of malloc and stores before
    // free.
    compile(
        "cc",
        &format!("{name}.c"),
        &[&["-O1", "-fno-builtin"], flags].concat(),
    )
}

/// Path of the program with Boost. Skips the test if Boost is missing.
pub(super) fn boost_program() -> Option<String> {
    has_or_skip(&["boost"]).then(|| compile("c++", "boost.cpp", &["-O0"]))
}

fn compile(compiler: &str, file: &str, flags: &[&str]) -> String {
    let mut hasher = DefaultHasher::new();
    (
        [file, "common.h"].map(|file| fs::read(source(file)).expect("a source")),
        flags,
    )
        .hash(&mut hasher);
    // A refusal may repeat the path, so the name contains none of the flags.
    let folder = format!("{}/run-programs", env!("CARGO_TARGET_TMPDIR"));
    let program = format!("{folder}/{:016x}", hasher.finish());
    fs::create_dir_all(folder).expect("a folder");
    let turn = File::create(format!("{program}.lock")).expect("a file");
    turn.lock().expect("a lock");
    if !Path::new(&program).exists() {
        let draft = format!("{program}.{}", std::process::id());
        let output = Command::new(compiler)
            .args(flags)
            .args(["-pthread", "-o", &draft, &source(file)])
            .output();
        let output = output.expect("a compiler");
        assert!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
        fs::rename(draft, &program).expect("a new name");
    }
    program
}
