//! Simulated disk errors, so that tests can cause one at every system call of the snapshot file.
//!
//! `MCOMP_TEST_FAULT` is a list of faults, separated by commas. For example, `write:3:eio` makes
//! the third write of this process fail. The calls are those of [`Call`] in lower case, or `any`.
//! The effects are:
//! - `kill`: the process kills itself before the call;
//! - `eio`, `enospc`: the call fails with this error;
//! - `short`: a write takes only half of the bytes.
//!
//! Each fault is logged when it happens, and at the level `trace` every call. `MCOMP_TEST_SHRINK`
//! divides the sizes of buffers, so that small files use the same code paths as large ones.
//!
//! Without the feature `faults`, these functions are constant, and both variables are ignored.

use rustix::io::Errno;

/// A kind of system call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(
    not(feature = "faults"),
    expect(
        dead_code,
        reason = "writes use `check_write`, which needs no kind then"
    )
)]
pub(super) enum Call {
    Open,
    Mkdir,
    List,
    Read,
    Write,
    Truncate,
    Sync,
    Rename,
    Unlink,
    Lock,
}

#[cfg(not(feature = "faults"))]
pub(super) const fn check(_: Call) -> Result<(), Errno> {
    Ok(())
}

/// Number of `bytes` that a write may take.
#[cfg(not(feature = "faults"))]
pub(super) const fn check_write(bytes: usize) -> Result<usize, Errno> {
    Ok(bytes)
}

/// Size of a buffer.
#[cfg(not(feature = "faults"))]
pub(super) const fn shrunk(bytes: u64) -> u64 {
    bytes
}

#[cfg(feature = "faults")]
pub(super) use enabled::{check, check_write, shrunk};

#[cfg(feature = "faults")]
mod enabled {
    use std::sync::LazyLock;
    use std::sync::atomic::{AtomicU64, Ordering};

    use rustix::process::{Signal, getpid, kill_process};

    use super::*;

    /// Effect on a call.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    enum Effect {
        Kill,
        Fail(Errno),
        Short,
    }

    /// A fault that will happen at a later call.
    #[derive(Debug)]
    struct Fault {
        /// None means any call.
        call: Option<Call>,
        left: AtomicU64,
        effect: Effect,
    }

    static FAULTS: LazyLock<Vec<Fault>> = LazyLock::new(|| {
        let value = std::env::var("MCOMP_TEST_FAULT").unwrap_or_default();
        let faults = value.split(',').filter(|text| !text.is_empty());
        faults
            .map(|text| {
                Fault::parse(text)
                    .unwrap_or_else(|| panic!("MCOMP_TEST_FAULT: invalid fault {text:?}"))
            })
            .collect()
    });

    static SHRINK: LazyLock<u64> = LazyLock::new(|| {
        let value = std::env::var("MCOMP_TEST_SHRINK").ok();
        value.map_or(1, |text| {
            text.parse().expect("MCOMP_TEST_SHRINK is a number")
        })
    });

    /// Succeeds, or fails if a fault is due.
    pub(in crate::file) fn check(call: Call) -> Result<(), Errno> {
        effect(call).map(|_| ())
    }

    /// Number of `bytes` that a write may take.
    pub(in crate::file) fn check_write(bytes: usize) -> Result<usize, Errno> {
        Ok(if effect(Call::Write)?.is_some() {
            bytes.div_ceil(2)
        } else {
            bytes
        })
    }

    /// Size of a buffer.
    pub(in crate::file) fn shrunk(bytes: u64) -> u64 {
        (bytes / *SHRINK).max(1)
    }

    /// Counts the call for every fault of its kind, and returns the effect that is due.
    fn effect(call: Call) -> Result<Option<Effect>, Errno> {
        tracing::trace!(?call, "disk");
        let mut due = None;
        for fault in FAULTS
            .iter()
            .filter(|fault| fault.call.is_none_or(|kind| kind == call))
        {
            // Relaxed: an independent count. It never drops below zero.
            let taken = fault
                .left
                .fetch_update(Ordering::Relaxed, Ordering::Relaxed, |left| {
                    left.checked_sub(1)
                });
            if taken == Ok(1) {
                tracing::warn!(?call, effect = ?fault.effect, "simulated fault");
                due = Some(fault.effect);
            }
        }
        match due {
            Some(Effect::Kill) => die(),
            Some(Effect::Fail(errno)) => Err(errno),
            other => Ok(other),
        }
    }

    fn die() -> ! {
        kill_process(getpid(), Signal::KILL).expect("a process may kill itself");
        // The signal ends the process, but this thread may run for another moment.
        loop {
            std::thread::park();
        }
    }

    impl Fault {
        fn parse(text: &str) -> Option<Fault> {
            let mut parts = text.split(':');
            let call = match parts.next()? {
                "any" => None,
                "open" => Some(Call::Open),
                "mkdir" => Some(Call::Mkdir),
                "list" => Some(Call::List),
                "read" => Some(Call::Read),
                "write" => Some(Call::Write),
                "truncate" => Some(Call::Truncate),
                "sync" => Some(Call::Sync),
                "rename" => Some(Call::Rename),
                "unlink" => Some(Call::Unlink),
                "lock" => Some(Call::Lock),
                _ => return None,
            };
            let left = AtomicU64::new(parts.next()?.parse().ok().filter(|nth| *nth > 0)?);
            let effect = match parts.next()? {
                "kill" => Effect::Kill,
                "eio" => Effect::Fail(Errno::IO),
                "enospc" => Effect::Fail(Errno::NOSPC),
                "short" => Effect::Short,
                _ => return None,
            };
            parts
                .next()
                .is_none()
                .then_some(Fault { call, left, effect })
        }
    }
}
