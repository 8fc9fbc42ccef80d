//! Locates the shared library that `mcomp run` preloads into programs.

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use mcomp_launch::arguments;

use super::setup_error;
use crate::exit::CliError;
use crate::output::shell_quoted;

const FILE: &str = "libmcomp_preload.so";
const VARIABLE: &str = "MCOMP_PRELOAD";

/// Returns the path of the library to preload. Uses `$MCOMP_PRELOAD` if it is set. Otherwise looks
/// next to our executable, and then in `../lib/mcomp` relative to it.
pub(super) fn find() -> Result<PathBuf, CliError> {
    let found = match std::env::var_os(VARIABLE).filter(|path| !path.is_empty()) {
        Some(path) => Path::new(&path).canonicalize().map_err(|error| {
            setup_error(format!(
                "cannot find {} ({error}): set {VARIABLE} to the path of {FILE}",
                path.display()
            ))
        })?,
        None => beside(
            &arguments::executable().map_err(|error| CliError::io("find this command", &error))?,
        )?,
    };
    // `$LD_PRELOAD` can't express a path with these characters. The dynamic linker would only print
    // a warning, and run the program without our library.
    if found
        .as_os_str()
        .as_bytes()
        .iter()
        .any(|byte| b": $".contains(byte))
    {
        let message = format!(
            "{} cannot be preloaded: copy it to a path without spaces, colons and dollar signs, \
             and set {VARIABLE}",
            found.display()
        );
        return Err(setup_error(message));
    }
    super::program::check_library(&found)?;
    Ok(found)
}

fn beside(command: &Path) -> Result<PathBuf, CliError> {
    let folder = command.parent().unwrap_or(command);
    let installed = folder
        .parent()
        .unwrap_or(folder)
        .join("lib/mcomp")
        .join(FILE);
    if let Some(found) = [folder.join(FILE), installed.clone()]
        .into_iter()
        .find(|path| path.is_file())
    {
        return Ok(found);
    }
    let source = Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .expect("the workspace");
    let target = source.join("target");
    let manifest = shell_quoted(&source.join("Cargo.toml"));
    let built = shell_quoted(&target.join("release").join(FILE));
    let target = shell_quoted(&target);
    let installed = shell_quoted(&installed);
    Err(setup_error(format!(
        "{FILE} is not installed: run `cargo build --release --locked -p mcomp-preload \
         --manifest-path {manifest} --target-dir {target} && install -D {built} {installed}`"
    )))
}
