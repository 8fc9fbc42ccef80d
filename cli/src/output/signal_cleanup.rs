//! Runs cleanup code, such as deleting a partial file, before a signal terminates the process.

use std::io;
use std::thread;

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::{Handle, Signals};
use signal_hook::low_level::emulate_default_handler;

/// A guard that runs a cleanup function if SIGHUP, SIGINT or SIGTERM arrives while it exists.
#[derive(Debug)]
pub(crate) struct SignalCleanup(Handle);

impl SignalCleanup {
    /// Installs the signal handler. When a signal arrives, `cleanup` runs on a separate thread, and
    /// the signal then terminates the process as usual.
    pub(crate) fn new(cleanup: impl Fn() + Send + 'static) -> io::Result<SignalCleanup> {
        let mut signals = Signals::new([SIGHUP, SIGINT, SIGTERM])?;
        let handle = signals.handle();
        thread::Builder::new()
            .name("signals".into())
            .spawn(move || {
                for signal in signals.forever() {
                    cleanup();
                    let _ = emulate_default_handler(signal);
                }
            })?;
        Ok(SignalCleanup(handle))
    }
}

impl Drop for SignalCleanup {
    fn drop(&mut self) {
        self.0.close();
    }
}
