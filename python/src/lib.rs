//! Native part of the Python package: memory, atomics, allocations and locks of a cluster.
//!
//! The module `mcomp` in `python/mcomp` has the interface for programs. This part only converts
//! arguments, releases the global interpreter lock during each call, and turns errors into
//! exceptions.
//!
//! `unsafe` code is in `buffer.rs` and `subclass.rs` only: Python's buffers and classes belong to
//! the interpreter.

#[expect(
    unsafe_code,
    reason = "the memory of buffers belongs to the interpreter"
)]
mod buffer;
mod cluster;
mod dataset;
mod error;
#[expect(unsafe_code, reason = "a class with a slot in C")]
mod subclass;

use std::ffi::OsString;

use pyo3::prelude::*;
use pyo3::types::PyString;

/// The extension module.
#[pymodule]
mod _core {
    #[pymodule_export]
    use super::buffer::{Mapping, Pinned, ReleaseMapping, Unbuffered, address_of};
    #[pymodule_export]
    use super::cluster::{Allocation, Cluster, Lock};
    #[pymodule_export]
    use super::dataset::{Created, Dataset, create_snapshot};
    #[pymodule_export]
    use super::subclass::plain_copies;
    #[pymodule_export]
    use super::{main, printable};
}

/// Runs the command `mcomp`, and returns its exit code. `arguments` begin with the path of the
/// script.
#[pyfunction]
fn main(py: Python<'_>, arguments: Vec<OsString>) -> u8 {
    py.detach(|| mcomp_cli::exit_code_of(arguments))
}

/// The text as one line, with escapes for the characters that could drive a terminal or reverse the
/// line.
#[pyfunction]
fn printable(text: &Bound<'_, PyString>) -> String {
    mcomp_client::printable::line(&text.to_string_lossy())
}
