//! Fault injection, which lets tests simulate a disk error or crash at any system call on a
//! snapshot file.
//!
//! The environment variable `MCOMP_TEST_FAULT` contains a comma-separated list of faults of the
//! form `CALL:N:EFFECT`. For example, `write:3:eio` makes the third write in this process fail.
//! `CALL` is a variant of [`Call`] in lowercase, or `any`. `EFFECT` is one of:
//!
//! - `kill`: the process kills itself just before the call;
//! - `eio` or `enospc`: the call fails with that error;
//! - `short`: a write transfers only half of its bytes.
//!
//! We log each injected fault, and at `trace` level also every call. A second variable,
//! `MCOMP_TEST_SHRINK`, is a divisor for buffer sizes, so that small test files exercise the same
//! code paths as large ones.
//!
//! Without the `faults` feature, these functions are no-ops and both variables are ignored.

use rustix::io::Errno;

/// The kinds of system call into which we can inject a fault.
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

/// Returns how many of `bytes` the next write is allowed to transfer. Without fault injection, that
/// is all of them.
#[cfg(not(feature = "faults"))]
pub(super) const fn check_write(bytes: usize) -> Result<usize, Errno> {
    Ok(bytes)
}

/// Returns the buffer size `bytes` unchanged. Only builds with fault injection can shrink buffers.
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

    /// What an injected fault does to a system call.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    enum Effect {
        Kill,
        Fail(Errno),
        Short,
    }

    /// A fault that is waiting to be injected. `left` counts down with each matching system call,
    /// and the call that brings it to zero suffers the `effect`.
    #[derive(Debug)]
    struct Fault {
        /// The kind of system call to count, or `None` to count all of them.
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

    /// Call this before a system call. If an injected fault is due, it returns the simulated error
    /// or kills the process.
    pub(in crate::file) fn check(call: Call) -> Result<(), Errno> {
        effect(call).map(|_| ())
    }

    /// Call this before a write. Returns how many of `bytes` the write is allowed to transfer,
    /// which is only half if a short write is being injected. Other injected faults work as in
    /// `check`.
    pub(in crate::file) fn check_write(bytes: usize) -> Result<usize, Errno> {
        Ok(if effect(Call::Write)?.is_some() {
            bytes.div_ceil(2)
        } else {
            bytes
        })
    }

    /// Scales down a buffer size by the factor in `MCOMP_TEST_SHRINK`.
    pub(in crate::file) fn shrunk(bytes: u64) -> u64 {
        (bytes / *SHRINK).max(1)
    }

    /// Counts down every pending fault that matches this system call, and triggers the one that is
    /// due, if any. A kill or an error takes effect here, while a short write is returned for the
    /// caller to apply.
    fn effect(call: Call) -> Result<Option<Effect>, Errno> {
        tracing::trace!(?call, "disk");
        let mut due = None;
        for fault in FAULTS
            .iter()
            .filter(|fault| fault.call.is_none_or(|kind| kind == call))
        {
            // Relaxed ordering is enough, because the counter guards no other data. It stops at
            // zero, so each fault fires only once.
            let taken = fault
                .left
                .try_update(Ordering::Relaxed, Ordering::Relaxed, |left| {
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
        // This thread might keep running briefly until SIGKILL takes effect, so park it.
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
