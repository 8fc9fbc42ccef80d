//! The native extension of the Python package, `mcomp._core`. It exposes a cluster's memory,
//! atomics, allocations, array layouts, locks and snapshots.
//!
//! Programs use the Python module `mcomp` in `python/mcomp`, which is built on this one. This crate
//! only converts arguments, releases the global interpreter lock (GIL) during each blocking call,
//! and turns errors into exceptions.
//!
//! `buffer.rs` and `subclass.rs` contain `unsafe` code because they use Python's C API for buffers
//! and classes, and `signals.rs` because it borrows Python's sockets and wraps its signal handler.

mod array;
#[expect(
    unsafe_code,
    reason = "the memory of buffers belongs to the interpreter"
)]
mod buffer;
mod cluster;
mod dataset;
mod error;
mod local_memory;
mod resident;
mod sealing;
#[expect(unsafe_code, reason = "the interpreter's sockets and signal handler")]
mod signals;
#[expect(unsafe_code, reason = "the interpreter's sockets")]
mod sigterm;
mod strided;
#[expect(unsafe_code, reason = "a class with a slot in C")]
mod subclass;

use std::ffi::OsString;

use mcomp_client::Outcome;
use pyo3::prelude::*;
use pyo3::types::PyString;

/// The extension module.
// Importing it makes a free-threaded interpreter enable the GIL. Our `unsafe` blocks only need an
// attached thread, but the package fails some of its tests on such an interpreter, so we don't
// claim to support it.
#[pymodule(gil_used = true)]
mod _core {
    #[pymodule_export]
    use super::array::{Append, Layout};
    #[pymodule_export]
    use super::buffer::{MappedCopy, Mapping, Pinned, Unbuffered, address_of};
    #[pymodule_export]
    use super::cluster::lists::read_lists;
    #[pymodule_export]
    use super::cluster::{Allocation, AppendKey, Cluster, Group, Key, Keys, Lock, SoftReference};
    #[pymodule_export]
    use super::dataset::{Created, Dataset, create_snapshot, snapshot_age};
    #[pymodule_export]
    use super::local_memory::check_copy;
    #[pymodule_export]
    use super::sealing::{Recipient, seal};
    #[pymodule_export]
    use super::signals::SignalPipe;
    #[pymodule_export]
    use super::sigterm::{ControllerConnection, SigtermFallback};
    #[pymodule_export]
    use super::subclass::plain_copies;
    #[pymodule_export]
    use super::{find_named, find_rank, is_scratch_name, main, parse_size, printable};

    /// The size from which `check_copy` checks. Hot paths compare with it to save the call.
    #[pymodule_export]
    const LARGE_COPY_BYTES: u64 = mcomp_client::LARGE_COPY_BYTES;
}

/// Runs the `mcomp` command and returns its exit code. As in `sys.argv`, the first of the
/// `arguments` is the script's path.
#[pyfunction]
fn main(py: Python<'_>, arguments: Vec<OsString>) -> u8 {
    py.detach(|| mcomp_cli::exit_code_of(arguments))
}

/// Returns the JSON that `mcomp scratch --name` would print for a running cluster, without starting
/// that command. Returns `None` if the command would have to wait, start the cluster, or fail.
#[pyfunction]
fn find_named(py: Python<'_>, name: &str) -> Option<String> {
    let name = name.parse().ok()?;
    let entry = py.detach(|| mcomp_launch::scratch::named::find_running(&name))?;
    serde_json::to_string(&entry).ok()
}

/// If a launcher has started this process as one of several ranks, describes that, and returns
/// whether some of the others are known to be on other machines.
#[pyfunction]
fn find_rank() -> Option<(String, bool)> {
    let rank = mcomp_launch::scratch::ranks::Rank::of_this_process()?;
    Some((rank.to_string(), rank.spans_machines()))
}

/// Returns whether a cluster with this name is a scratch cluster, even if it has ended.
#[pyfunction]
fn is_scratch_name(name: &str) -> bool {
    mcomp_config::is_scratch_name(name)
}

/// Parses a size such as "40GiB", as in mcomp.cfg.
#[pyfunction]
fn parse_size(py: Python<'_>, text: &str) -> PyResult<u64> {
    mcomp_config::parse_size(text)
        .map_err(|invalid| error::exception(py, "usage", Outcome::Fail, &invalid.to_string()))
}

/// Returns `text` as a single line that is safe to print. Characters that could control the
/// terminal or reverse the text's direction are escaped.
#[pyfunction]
fn printable(text: &Bound<'_, PyString>) -> String {
    mcomp_client::printable::line(&text.to_string_lossy())
}
