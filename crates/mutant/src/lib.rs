//! Injects known bugs (mutants), so that a test can prove that it would detect them.
//!
//! A simulation that always passes might simply be unable to fail. So each algorithm lists its
//! plausible bugs in an enum `mutant::Mutant`, and its tests run once with each of them and expect
//! a failure. We switch mutants at run time because a build per bug would be too slow for CI.
//!
//! The switch exists only with the calling crate's `mutants` feature, which no release enables.
//! Without it, `mutant::active()` is a constant and the compiler removes the injected code.

/// Injects a known bug. Deleting every `mutant!` statement leaves the correct algorithm.
///
/// - `mutant!(Name, variable = wrong)` shadows a local variable with a wrong value.
/// - `mutant!(Name, action)` runs an extra action, such as an early `return`.
///
/// The bug takes effect if `mutant::active()` returns `mutant::Mutant::Name`, so the caller must
/// have its `mutant` module in scope. Code that stores the active mutant in a field instead writes
/// `mutant!(Name in self.mutant, ...)`.
///
/// ```
/// use mcomp_mutant::mutant;
///
/// mod mutant {
///     #[derive(PartialEq)]
///     pub enum Mutant {
///         HalfIsEnough,
///     }
///
///     pub fn active() -> Mutant {
///         Mutant::HalfIsEnough
///     }
/// }
///
/// let quorum = 4 / 2 + 1;
/// mutant!(HalfIsEnough, quorum = 4 / 2);
/// assert_eq!(quorum, 2);
/// ```
#[macro_export]
macro_rules! mutant {
    ($name:ident in $active:expr, $variable:ident = $wrong:expr) => {
        let $variable = if $active == mutant::Mutant::$name {
            $wrong
        } else {
            $variable
        };
    };
    ($name:ident in $active:expr, $action:expr) => {
        if $active == mutant::Mutant::$name {
            $action;
        }
    };
    ($name:ident, $($effect:tt)+) => {
        $crate::mutant!($name in mutant::active(), $($effect)+);
    };
}

/// Defines `active` and `set` for the enum `Mutant` of the calling module. Each thread has its own
/// active mutant, so tests with different mutants can run concurrently.
#[macro_export]
macro_rules! per_thread_switch {
    () => {
        #[cfg(feature = "mutants")]
        thread_local! {
            static ACTIVE: std::cell::Cell<Mutant> = const { std::cell::Cell::new(Mutant::None) };
        }

        /// Activates a bug on the calling thread.
        #[cfg(feature = "mutants")]
        pub fn set(mutant: Mutant) {
            ACTIVE.set(mutant);
        }

        /// Returns the bug that is active on the calling thread.
        #[cfg(feature = "mutants")]
        pub fn active() -> Mutant {
            ACTIVE.get()
        }

        /// Always returns [`Mutant::None`], because the `mutants` feature is disabled.
        #[cfg(not(feature = "mutants"))]
        pub const fn active() -> Mutant {
            Mutant::None
        }
    };
}
