//! Errors as exceptions, and calls that Ctrl-C can end.

use std::cell::Cell;
use std::time::Duration;

use mcomp_client::{Cancellation, Error, Outcome};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

/// State of a thread in the extension.
#[derive(Default)]
enum CallState {
    /// No call of Python. Threads of the client library stay in this state, and never ask the
    /// interpreter.
    #[default]
    None,
    Running,
    /// The handler of a signal has raised an exception during the call.
    Interrupted(PyErr),
}

thread_local! {
    static CALL: Cell<CallState> = const { Cell::new(CallState::None) };
}

/// Cancels a call when the handler of a signal raises an exception, as that of Ctrl-C does.
pub(crate) fn cancellation() -> Cancellation {
    Cancellation::when(|| run_in_call(|py| py.check_signals()))
}

/// Runs a call without the global interpreter lock.
pub(crate) fn call<T: Send>(
    py: Python<'_>,
    run: impl FnOnce() -> Result<T, Error> + Send,
) -> PyResult<T> {
    call_with(py, run, exception_of)
}

/// Like [`call`], for another type of error.
pub(crate) fn call_with<T: Send, E: Send>(
    py: Python<'_>,
    run: impl FnOnce() -> Result<T, E> + Send,
    exception_of: fn(Python<'_>, &E) -> PyErr,
) -> PyResult<T> {
    let outer = CALL.replace(CallState::Running);
    let result = py.detach(run);
    match CALL.replace(outer) {
        // The handler has run, so its exception is raised even if the call has ended in another
        // way.
        CallState::Interrupted(exception) => Err(exception),
        _ => result.map_err(|error| exception_of(py, &error)),
    }
}

/// Passes the progress of a call to a function of Python. Its exception cancels the call, because
/// it may be that of Ctrl-C.
pub(crate) fn report(progress: &Py<PyAny>, done: u64, total: u64) {
    run_in_call(|py| progress.call1(py, (done, total)).map(drop));
}

/// Runs code of the interpreter during a call, unless the call is interrupted. Returns whether it
/// is interrupted afterwards.
fn run_in_call(run: impl FnOnce(Python<'_>) -> PyResult<()>) -> bool {
    // The code may make calls itself. So the state is not borrowed while it runs.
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

/// The exception for an error of the client library.
pub(crate) fn exception_of(py: Python<'_>, error: &Error) -> PyErr {
    exception(py, error.kind(), error.outcome(), &error.to_string())
}

/// The exception for an error of this kind. `mcomp._errors` has the classes.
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

/// A time in seconds, as the functions of Python take it.
pub(crate) fn duration(seconds: f64) -> PyResult<Duration> {
    // Infinity is a valid time to wait.
    let longest = Duration::from_secs(u64::from(u32::MAX));
    Duration::try_from_secs_f64(seconds.clamp(f64::MIN, longest.as_secs_f64())).map_err(|_| {
        PyValueError::new_err(format!("{seconds} is not a time: pass at least 0 seconds"))
    })
}

/// Like [`duration`]. `None` is no limit.
pub(crate) fn time_limit(seconds: Option<f64>) -> PyResult<Duration> {
    seconds.map_or(Ok(Duration::MAX), duration)
}
