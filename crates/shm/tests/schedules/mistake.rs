//! Deliberate mistakes of the machine.
//!
//! A [`Mistake`] makes the machine execute the unchanged protocol wrongly: with a weaker memory
//! order at one line, with a late store, or with an early or missing load.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::panic::Location;
use std::sync::atomic::Ordering;

use crate::explore::point;
use crate::machine::{self, access, me, thread_state};
use crate::{memory, sync};

/// A line of the protocol with a memory order. `what` is the name of the word, the operation and
/// the order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Site {
    pub(crate) file: &'static str,
    pub(crate) line: u32,
    pub(crate) what: String,
}

/// A mistake of the machine.
#[derive(Clone, Debug)]
pub(crate) enum Mistake {
    /// The memory order is `to` at these sites. A relaxed fence has no effect.
    Weaker { sites: Vec<Site>, to: Ordering },
    /// Stores to `what` in `file` happen after the next change of `until`.
    Late {
        file: &'static str,
        what: &'static str,
        until: &'static str,
    },
    /// The load of `what` in `file` happens together with the earlier load of `at`, a word of the
    /// same block.
    Early {
        file: &'static str,
        what: &'static str,
        at: &'static str,
    },
    /// The load of `what` in `file` is skipped, and returns `value`.
    Skipped {
        file: &'static str,
        what: &'static str,
        value: u64,
    },
    /// A lock of a free semaphore does not set the bit for waiting threads.
    NoWaitersBit,
    /// A wake has no effect.
    LostWakes,
}

thread_local! {
    static MISTAKE: RefCell<Option<Mistake>> = const { RefCell::new(None) };
    static SITES: RefCell<Option<BTreeSet<Site>>> = const { RefCell::new(None) };
}

/// Runs `act` on a machine that makes the mistake.
pub(crate) fn mistaken<T>(mistake: Mistake, act: impl FnOnce() -> T) -> T {
    MISTAKE.set(Some(mistake));
    let result = act();
    MISTAKE.set(None);
    result
}

/// Sites with a memory order that `act` executes.
pub(crate) fn sites_of(act: impl FnOnce()) -> BTreeSet<Site> {
    SITES.set(Some(BTreeSet::new()));
    act();
    SITES.take().unwrap_or_default()
}

/// File name of a line in the protocol, `None` for lines of the model.
fn protocol_file(at: &Location<'static>) -> Option<&'static str> {
    at.file()
        .contains("/../../src/")
        .then(|| at.file().rsplit('/').next().unwrap_or_default())
}

/// Memory order to use at a site. It is called at each access, so it compares the line first.
pub(crate) fn order_at(
    at: &'static Location<'static>,
    what: impl Fn() -> String,
    order: Ordering,
) -> Ordering {
    if order == Ordering::Relaxed {
        return order;
    }
    let site = || {
        let (file, line) = (protocol_file(at)?, at.line());
        Some(Site {
            file,
            line,
            what: format!("{} {order:?}", what()),
        })
    };
    SITES.with_borrow_mut(|sites| {
        if let Some(sites) = sites {
            sites.extend(site());
        }
    });
    MISTAKE.with_borrow(|mistake| match mistake {
        Some(Mistake::Weaker { sites, to })
            if sites.iter().any(|weak| weak.line == at.line())
                && site().is_some_and(|site| sites.contains(&site)) =>
        {
            *to
        }
        _ => order,
    })
}

/// Result of `ask` for the current mistake, if there is one and `at` is in the protocol.
fn mistake_at<T>(
    at: &Location<'static>,
    ask: impl FnOnce(&Mistake, &str) -> Option<T>,
) -> Option<T> {
    MISTAKE.with_borrow(|mistake| {
        // Weaker orders are handled in `order_at`. This is the most common case.
        let mistake = mistake
            .as_ref()
            .filter(|mistake| !matches!(mistake, Mistake::Weaker { .. }))?;
        ask(mistake, protocol_file(at)?)
    })
}

/// Result of a load that a mistake replaces. It may also make another load early.
pub(crate) fn mistaken_load(at: &'static Location<'static>, name: &str, of: u64) -> Option<u64> {
    let early = mistake_at(at, |mistake, in_file| match mistake {
        Mistake::Early { file, what, at } if *file == in_file && *at == name => Some(*what),
        _ => None,
    });
    if let Some(early) = early {
        let value = memory::load(me(), machine::word_of(early, of), Ordering::Relaxed);
        thread_state(me(), |state| state.early = Some(value));
        point();
    }
    mistake_at(at, |mistake, in_file| match mistake {
        Mistake::Early { file, what, .. } if *file == in_file && *what == name => {
            thread_state(me(), |state| state.early.take())
        }
        _ => None,
    })
    .or_else(|| skipped_load(at, name))
}

/// Result of a load that a mistake skips.
pub(crate) fn skipped_load(at: &'static Location<'static>, name: &str) -> Option<u64> {
    mistake_at(at, |mistake, in_file| match mistake {
        Mistake::Skipped { file, what, value } if *file == in_file && *what == name => Some(*value),
        _ => None,
    })
}

/// Value that a compare-and-swap of a semaphore stores.
pub(crate) fn mistaken_exchange(from: u64, to: u64) -> u64 {
    let is_forgetful =
        MISTAKE.with_borrow(|mistake| matches!(mistake, Some(Mistake::NoWaitersBit)));
    let thread_id = u64::from(sync::THREAD_ID);
    if is_forgetful && from & thread_id == 0 {
        to & thread_id
    } else {
        to
    }
}

/// Makes a store now, or later if the machine is mistaken about it.
pub(crate) fn store_in_time(
    at: &'static Location<'static>,
    name: &'static str,
    store: impl FnOnce() + 'static,
) {
    let is_late = mistake_at(at, |mistake, in_file| match mistake {
        Mistake::Late { file, what, .. } if *file == in_file && *what == name => Some(()),
        _ => None,
    });
    if is_late.is_some() {
        thread_state(me(), |state| state.late.push(Box::new(store)));
        return;
    }
    store();
    changed(name);
}

/// Executes the stores that a mistake delays until this change of `name`.
pub(crate) fn changed(name: &str) {
    let is_awaited = MISTAKE.with_borrow(
        |mistake| matches!(mistake, Some(Mistake::Late { until, .. }) if *until == name),
    );
    if is_awaited {
        let late = thread_state(me(), |state| std::mem::take(&mut state.late));
        for store in late {
            if access(true) {
                store();
            }
        }
    }
}

/// Whether wakes have no effect.
pub(crate) fn is_wake_lost() -> bool {
    MISTAKE.with_borrow(|mistake| matches!(mistake, Some(Mistake::LostWakes)))
}
