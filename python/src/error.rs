//! Converts errors to Python exceptions, and runs blocking calls so that Ctrl-C can interrupt them.
//!
//! A call releases the GIL. While it waits, the client library polls [`cancellation`], which
//! briefly takes the GIL to run Python's signal handlers. If a handler raises an exception, we
//! cancel the call and raise that exception in place of its result.

use std::cell::Cell;
use std::time::Duration;

use mcomp_client::{Cancellation, Error, Outcome, Status};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

/// Whether the current thread is executing a call from Python, and whether that call has been
/// interrupted.
#[derive(Default)]
enum CallState {
    /// The thread isn't executing a call from Python. The client library's own threads always stay
    /// in this state, so checking for cancellation never makes them take the GIL.
    #[default]
    None,
    Running,
    /// A signal handler or a progress callback has raised this exception during the call.
    Interrupted(PyErr),
}

thread_local! {
    static CALL: Cell<CallState> = const { Cell::new(CallState::None) };
}

/// Returns a token that cancels a call as soon as a Python signal handler raises an exception, such
/// as `KeyboardInterrupt` after Ctrl-C.
pub(crate) fn cancellation() -> Cancellation {
    Cancellation::when(|| run_in_call(|py| py.check_signals()))
}

/// Calls `run` with the GIL released, and converts its error to a Python exception.
pub(crate) fn call<T: Send>(
    py: Python<'_>,
    run: impl FnOnce() -> Result<T, Error> + Send,
) -> PyResult<T> {
    call_with(py, run, exception_of)
}

/// Like [`call`], but for any error type. `exception_of` converts the error to an exception.
pub(crate) fn call_with<T: Send, E: Send>(
    py: Python<'_>,
    run: impl FnOnce() -> Result<T, E> + Send,
    exception_of: fn(Python<'_>, &E) -> PyErr,
) -> PyResult<T> {
    let outer = CALL.replace(CallState::Running);
    let result = py.detach(run);
    match CALL.replace(outer) {
        // The signal handler has already run and won't run again, so we must raise its exception
        // even if the call has succeeded or failed for another reason.
        CallState::Interrupted(exception) => Err(exception),
        _ => result.map_err(|error| exception_of(py, &error)),
    }
}

/// Calls the Python function `progress` with `done` and `total`. If it raises an exception, we
/// cancel the running call, because the exception might be a `KeyboardInterrupt` from Ctrl-C.
pub(crate) fn report(progress: &Py<PyAny>, done: u64, total: u64) {
    run_in_call(|py| progress.call1(py, (done, total)).map(drop));
}

/// Runs Python code in the middle of a call that has released the GIL. An exception from that code
/// interrupts the call. Does nothing outside a call, or if the call is already interrupted. Returns
/// whether the call is now interrupted.
fn run_in_call(run: impl FnOnce(Python<'_>) -> PyResult<()>) -> bool {
    // The Python code might call into this extension again, so we move the state out of the
    // thread-local instead of borrowing it.
    let state = match CALL.take() {
        CallState::Running => match Python::try_attach(run).unwrap_or(Ok(())) {
            Ok(()) => CallState::Running,
            Err(exception) => CallState::Interrupted(exception),
        },
        state => state,
    };
    let is_interrupted = matches!(state, CallState::Interrupted(_));
    CALL.set(state);
    is_interrupted
}

/// Converts an error of the client library to a Python exception.
pub(crate) fn exception_of(py: Python<'_>, error: &Error) -> PyErr {
    let exception = exception(py, kind_of(error), error.outcome(), &error.to_string());
    if let Error::KeyReused { is_complete, .. } = error
        && let Err(failure) = exception.value(py).setattr("is_complete", is_complete)
    {
        return failure;
    }
    exception
}

/// Like [`Error::kind`], but singles out an allocation that exceeds the whole cluster, because
/// Python's usual advice for the kind "full" can't help there.
pub(crate) fn kind_of(error: &Error) -> &'static str {
    match error {
        Error::Metadata {
            status: status @ Status::ExceedsCluster,
            ..
        } => status.word(),
        _ => error.kind(),
    }
}

/// Builds the Python exception for an error of this `kind`. The module `mcomp._errors` chooses the
/// exception's class.
pub(crate) fn exception(py: Python<'_>, kind: &str, outcome: Outcome, message: &str) -> PyErr {
    let is_unknown = outcome == Outcome::Unknown;
    let made = py
        .import("mcomp._errors")
        .and_then(|errors| errors.call_method1("of_library", (kind, message, is_unknown)));
    match made {
        Ok(exception) => PyErr::from_value(exception),
        Err(error) => error,
    }
}

/// Converts a time in seconds, as Python callers pass it, to a `Duration`. Raises `ValueError` if
/// it is negative or NaN.
pub(crate) fn duration(seconds: f64) -> PyResult<Duration> {
    // Infinity is a valid timeout, so we clamp large values instead of rejecting them.
    let longest = Duration::from_secs(u64::from(u32::MAX));
    Duration::try_from_secs_f64(seconds.clamp(f64::MIN, longest.as_secs_f64())).map_err(|_| {
        PyValueError::new_err(format!("{seconds} is not a time: pass at least 0 seconds"))
    })
}

/// Like [`duration`], but `None` means no time limit.
pub(crate) fn time_limit(seconds: Option<f64>) -> PyResult<Duration> {
    seconds.map_or(Ok(Duration::MAX), duration)
}
