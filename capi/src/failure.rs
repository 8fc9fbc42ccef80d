//! Converts errors and panics to C return codes, and keeps each thread's last error for
//! `mcomp_error`. `mcomp_cancel` makes blocked calls fail.

use std::cell::RefCell;
use std::ffi::{CString, c_char, c_int};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};

use mcomp_client::{Cancellation, Cluster, Error, printable};

use crate::arguments::{Text, required};
use crate::client::Client;

/// Set by `mcomp_cancel` to cancel all blocked calls in the process. Relaxed, because it guards no
/// other data.
static IS_CANCELLED: AtomicBool = AtomicBool::new(false);

/// The only code that is not an exit code of the `mcomp` command, which has no keyed calls.
const KEY_REUSED: c_int = 79;

/// A failed call. `code` is the exit code that the `mcomp` command uses for the same error.
#[derive(Default)]
pub(crate) struct Failure {
    code: u8,
    kind: CString,
    message: CString,
}

thread_local! {
    static LAST: RefCell<Failure> = RefCell::default();
}

impl Failure {
    fn new(code: u8, kind: &str, message: &str) -> Failure {
        let text = |text: &str| CString::new(printable::line(text)).unwrap_or_default();
        Failure {
            code,
            kind: text(kind),
            message: text(message),
        }
    }

    pub(crate) fn timeout(message: &str) -> Failure {
        Failure::new(124, "timeout", message)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        let code = match error {
            Error::KeyReused { .. } => KEY_REUSED as u8,
            _ => error.exit_code(),
        };
        Failure::new(code, error.kind(), &error.to_string())
    }
}

pub(crate) fn cancellation() -> Cancellation {
    Cancellation::when(|| IS_CANCELLED.load(Ordering::Relaxed))
}

#[unsafe(no_mangle)]
extern "C" fn mcomp_cancel(is_cancelled: c_int) {
    IS_CANCELLED.store(is_cancelled != 0, Ordering::Relaxed);
}

/// Runs the body of an exported function and returns its C return code. Catches panics, and saves
/// any error as the thread's last error.
pub(crate) fn code_of(call: impl FnOnce() -> Result<(), Failure>) -> c_int {
    let failure = match catch_unwind(AssertUnwindSafe(call)) {
        Ok(Ok(())) => return 0,
        Ok(Err(failure)) => failure,
        Err(_) => Failure::new(
            70,
            "bug",
            "a bug in mcomp: please report it, with the message on stderr",
        ),
    };
    let code = failure.code.into();
    // The thread-local might already be destroyed if we are called from an `atexit` handler.
    let _ = LAST.try_with(|last| last.replace(failure));
    code
}

/// Like [`code_of`], but also checks that the function's `cluster` argument isn't NULL.
pub(crate) fn with(
    cluster: Option<&Client>,
    call: impl FnOnce(&Cluster) -> Result<(), Error>,
) -> c_int {
    code_of(|| Ok(call(&required(cluster, "cluster")?.cluster)?))
}

#[unsafe(no_mangle)]
extern "C" fn mcomp_error() -> *const c_char {
    LAST.try_with(|last| last.borrow().message.as_ptr())
        .unwrap_or(c"".as_ptr())
}

#[unsafe(no_mangle)]
extern "C" fn mcomp_error_kind() -> *const c_char {
    LAST.try_with(|last| last.borrow().kind.as_ptr())
        .unwrap_or(c"".as_ptr())
}

#[unsafe(no_mangle)]
extern "C" fn mcomp_usage_error(message: Text) -> c_int {
    code_of(|| Err(Error::Usage(message.required("message")?.to_owned()).into()))
}
