//! Cleanup before a signal ends the process, for example of unfinished files.

use std::io;
use std::thread;

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::{Handle, Signals};
use signal_hook::low_level::emulate_default_handler;

/// Runs a cleanup if a signal ends the process while this value exists.
#[derive(Debug)]
pub(crate) struct SignalCleanup(Handle);

impl SignalCleanup {
    /// `cleanup` runs in a thread of its own. The signal then ends the process as usual.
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
