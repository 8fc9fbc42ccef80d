//! Known mistakes in the protocol. Tests switch them on to prove that they find them.
//!
//! These mistakes are rare: a test without this purpose passes hundreds of times. At least one test
//! fails with each of them. The feature `mutants` enables the environment variables below. Without
//! it, [`active`] is the constant [`Mutant::None`].

/// A known mistake in the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutant {
    /// No mistake.
    None,
    /// Writers save no shadow pages, and readers of a cut copy the current blocks.
    NaiveCopy,
    /// The server does not withhold replies during a cut. It has no effect in this crate.
    ColourOnly,
    /// Clients read the segment directly also while replies are withheld.
    HeldRead,
    /// Recovery repeats the writes of all redo slots, also if the `seq` of the block is even.
    RedoEven,
    /// Writers do not record their changes in redo slots.
    NoRecord,
    /// Recovery completes a part of an accumulation, and does not count it in the progress record.
    NoProgress,
    /// Snapshots copy replicated blocks without a comparison with the other replicas. It has no
    /// effect in this crate.
    Unsettled,
    /// A zero-copy send does not report the blocks that changed meanwhile.
    Uncorrected,
    /// The server accepts requests for allocations that have ended. It has no effect in this crate.
    UncheckedGeneration,
    /// A late coordinator reads replicated blocks that have a newer owner. It has no effect in this
    /// crate.
    LateRead,
}

/// The mistake in `MCOMP_MUTANT` (its name in lower case, with hyphens). It is read once in each
/// process.
#[cfg(feature = "mutants")]
pub fn active() -> Mutant {
    static ACTIVE: std::sync::OnceLock<Mutant> = std::sync::OnceLock::new();
    *ACTIVE.get_or_init(|| match std::env::var("MCOMP_MUTANT").as_deref() {
        Ok("naive-copy") => Mutant::NaiveCopy,
        Ok("colour-only") => Mutant::ColourOnly,
        Ok("held-read") => Mutant::HeldRead,
        Ok("redo-even") => Mutant::RedoEven,
        Ok("no-record") => Mutant::NoRecord,
        Ok("no-progress") => Mutant::NoProgress,
        Ok("unsettled") => Mutant::Unsettled,
        Ok("uncorrected") => Mutant::Uncorrected,
        Ok("unchecked-generation") => Mutant::UncheckedGeneration,
        Ok("late-read") => Mutant::LateRead,
        _ => Mutant::None,
    })
}

/// Always [`Mutant::None`], because this build does not have the feature `mutants`.
#[cfg(not(feature = "mutants"))]
pub const fn active() -> Mutant {
    Mutant::None
}

/// Waits between the switches of two servers, or their releases with replicated blocks, where a
/// wrong cut becomes visible. `MCOMP_STRETCH_SWITCH_US` is the time in microseconds, at most a
/// second.
#[cfg(feature = "mutants")]
pub fn stretch_switch() {
    let asked = std::env::var("MCOMP_STRETCH_SWITCH_US")
        .ok()
        .and_then(|text| text.parse().ok());
    if let Some(micros) = asked {
        std::thread::sleep(std::time::Duration::from_micros(u64::min(
            micros, 1_000_000,
        )));
    }
}

/// Does nothing, because this build does not have the feature `mutants`.
#[cfg(not(feature = "mutants"))]
pub const fn stretch_switch() {}

/// Stops this process with SIGSTOP, when it first reaches the step in `MCOMP_FREEZE_AT`. A test can
/// then kill it there.
#[cfg(feature = "mutants")]
pub fn freeze_at(step: &str) {
    static FROZEN: std::sync::Once = std::sync::Once::new();
    if std::env::var("MCOMP_FREEZE_AT").is_ok_and(|asked| asked == step) {
        // SAFETY: SIGSTOP has no handler. It is sent to this thread, so the thread does not
        // continue meanwhile.
        FROZEN.call_once(|| _ = unsafe { libc::raise(libc::SIGSTOP) });
    }
}

/// Does nothing, because this build does not have the feature `mutants`.
#[cfg(not(feature = "mutants"))]
pub const fn freeze_at(_step: &str) {}

/// Interrupts a copy, so that a server that is killed under load dies in the middle of one. It
/// calls `copy_half` with half of the bytes, waits for `MCOMP_STRETCH_COPY_US` microseconds, at
/// most a second, and returns how many bytes were copied.
#[cfg(feature = "mutants")]
#[inline]
pub(crate) fn pause_in_copy(len_bytes: usize, copy_half: impl FnOnce(usize)) -> usize {
    static PAUSE: std::sync::OnceLock<Option<std::time::Duration>> = std::sync::OnceLock::new();
    let asked = || {
        std::env::var("MCOMP_STRETCH_COPY_US")
            .ok()
            .and_then(|text| text.parse().ok())
    };
    let pause = PAUSE
        .get_or_init(|| asked().map(|us: u64| std::time::Duration::from_micros(us.min(1_000_000))));
    let Some(pause) = pause else { return 0 };
    copy_half(len_bytes / 2);
    std::thread::sleep(*pause);
    len_bytes / 2
}

/// Does nothing, because this build does not have the feature `mutants`.
#[cfg(not(feature = "mutants"))]
#[inline]
pub(crate) fn pause_in_copy(_len_bytes: usize, _copy_half: impl FnOnce(usize)) -> usize {
    0
}
