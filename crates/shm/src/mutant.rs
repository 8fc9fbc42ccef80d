//! Known bugs (mutants) that tests switch on, to prove that they would detect them.
//!
//! These bugs show up so rarely that an ordinary test passes hundreds of times despite them. For
//! each mutant, at least one test must fail. The feature `mutants` enables the environment
//! variables described below. Without it, [`active`] is the constant [`Mutant::None`].

/// A deliberate bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutant {
    /// No bug.
    None,
    /// Writers don't preserve old contents in shadow pages, and snapshots copy the live blocks.
    NaiveCopy,
    /// The server doesn't hold back its replies while a snapshot is cut. This bug is implemented in
    /// another crate.
    ColourOnly,
    /// Clients read the segment directly even while the server holds back replies for a snapshot.
    HeldRead,
    /// Recovery replays every redo slot, even if its write had completed and the block may have
    /// been overwritten since.
    RedoEven,
    /// Writers don't log their changes in redo slots.
    NoRecord,
    /// Recovery replays part of a resumable request without recording that progress, so the
    /// client's retry applies that part twice.
    NoProgress,
    /// Snapshots copy replicated blocks without first reconciling them with the other replicas.
    /// This bug is implemented in another crate.
    Unsettled,
    /// A zero-copy send doesn't report the blocks that changed while they were being sent.
    Uncorrected,
    /// The server accepts requests for allocations that no longer exist. This bug is implemented in
    /// another crate.
    UncheckedGeneration,
    /// A delayed Paxos coordinator reads replicated blocks that have since been given to a new
    /// owner. This bug is implemented in another crate.
    LateRead,
    /// The server acknowledges a SETTLE request without doing anything, so an abandoned request can
    /// still take effect later. This bug is implemented in another crate.
    IgnoredSettle,
}

/// Returns the bug that `MCOMP_MUTANT` names in kebab case, such as `naive-copy`. The variable is
/// read only once per process.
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
        Ok("ignored-settle") => Mutant::IgnoredSettle,
        _ => Mutant::None,
    })
}

/// Always returns [`Mutant::None`], because the `mutants` feature is disabled.
#[cfg(not(feature = "mutants"))]
pub const fn active() -> Mutant {
    Mutant::None
}

/// Sleeps for `MCOMP_STRETCH_SWITCH_US` microseconds, up to one second. The snapshot coordinator
/// calls this between switching two servers to the new epoch (or releasing them, if blocks are
/// replicated), which widens the window in which a bug produces an inconsistent snapshot.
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

/// Does nothing, because the `mutants` feature is disabled.
#[cfg(not(feature = "mutants"))]
pub const fn stretch_switch() {}

/// Suspends this process with SIGSTOP the first time that it reaches the step named in
/// `MCOMP_FREEZE_AT`. A test can then kill it at exactly that point.
#[cfg(feature = "mutants")]
pub fn freeze_at(step: &str) {
    static FROZEN: std::sync::Once = std::sync::Once::new();
    if std::env::var("MCOMP_FREEZE_AT").is_ok_and(|asked| asked == step) {
        // SAFETY: SIGSTOP can't have a handler, so no code runs in signal context. `raise` targets
        // the calling thread, so this thread can't run ahead before the process stops.
        FROZEN.call_once(|| _ = unsafe { libc::raise(libc::SIGSTOP) });
    }
}

/// Does nothing, because the `mutants` feature is disabled.
#[cfg(not(feature = "mutants"))]
pub const fn freeze_at(_step: &str) {}

/// Pauses in the middle of a copy, so that a server which a test kills under load is likely to die
/// with a half-written block.
///
/// If `MCOMP_STRETCH_COPY_US` is set, this calls `copy_half` with half of `len_bytes` and then
/// sleeps for that many microseconds, up to one second. Returns the number of bytes already copied.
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

/// Copies nothing and returns 0, because the `mutants` feature is disabled.
#[cfg(not(feature = "mutants"))]
#[inline]
pub(crate) fn pause_in_copy(_len_bytes: usize, _copy_half: impl FnOnce(usize)) -> usize {
    0
}
