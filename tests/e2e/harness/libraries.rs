//! The shared libraries that tests load into other programs.
//!
//! `cargo test` doesn't tell a test where a `cdylib` is (rust-lang/cargo#8193). Only `cargo build`
//! puts one in a documented place, so we run that, unless scripts/test has done so.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::Value;

use super::MCOMP;

/// Returns the path of an up-to-date build of `file`, which is a library of `package`.
pub(crate) fn shared_library(package: &str, file: &str) -> PathBuf {
    if std::env::var_os("MCOMP_TEST_BUILT").is_some_and(|value| value == "1") {
        return Path::new(MCOMP).with_file_name(file);
    }
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["build", "--locked", "--message-format=json"]);
    // Cargo sets these for a test. The build script of ring watches them, and would run again.
    for (name, _) in std::env::vars() {
        if name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_") {
            cargo.env_remove(name);
        }
    }
    let output = cargo
        .args(["--package", package])
        .stderr(Stdio::inherit())
        .output()
        .expect("Cargo runs");
    assert!(output.status.success(), "cannot build {package}");

    serde_json::Deserializer::from_slice(&output.stdout)
        .into_iter::<Value>()
        .filter_map(|message| message.expect("JSON")["filenames"].as_array().cloned())
        .flatten()
        .filter_map(|name| name.as_str().map(PathBuf::from))
        .find(|path| path.ends_with(file))
        .expect("Cargo has reported the library")
}
