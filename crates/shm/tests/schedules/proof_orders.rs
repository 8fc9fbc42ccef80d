//! Test of the models: each memory order of the protocol is weakened in turn, and each known
//! mistake is made. A model must fail.
//!
//! The sites are found by running the models, so a new memory order in the protocol is tested
//! without a change here. Sites whose order no model needs are in a list with the reason. If such a
//! site disappears, this test fails.

use std::collections::BTreeMap;
use std::num::NonZero;
use std::sync::Mutex;
use std::sync::atomic::Ordering::{self, AcqRel, Acquire, Relaxed, Release};

use crate::explore::fails;
use crate::mistake::{Mistake, Site, mistaken, sites_of};
use crate::{
    explore, proof_blocks, proof_cut, proof_death, proof_export, proof_owners, proof_semaphore,
};

/// Executions of each model in which a mistake must cause a failure. All models are tried with the
/// first number, then all with the next one.
const EXECUTIONS: [usize; 3] = [300, 3_000, 30_000];

/// All models. Those that find most mistakes come first.
const MODELS: [fn(); 18] = [
    proof_cut::one_block_is_cut,
    proof_blocks::mapped_block_is_read,
    proof_semaphore::two_threads_compete,
    proof_cut::two_blocks_are_cut,
    proof_cut::cut_ends_during_a_write,
    proof_cut::cut_ends_during_a_read,
    proof_cut::client_reads_during_a_restore,
    proof_owners::client_reads_during_a_free,
    proof_death::block_is_read_during_recovery,
    proof_cut::cut_ends_early,
    proof_export::formerly_exported_block_is_read,
    proof_cut::client_reads_during_a_hold,
    proof_blocks::adders_compete,
    proof_blocks::block_is_read_by_the_server,
    proof_semaphore::three_threads_compete,
    proof_blocks::writers_compete,
    proof_death::cut_is_read_during_recovery,
    proof_death::server_dies,
];

/// Sites whose order no model needs: file, operation, its number among equal ones in the file (from
/// 1), and the reason.
const NOT_NEEDED: [(&str, &str, usize, &str); 17] = [
    (
        "client_read.rs",
        "fence Acquire",
        1,
        "a client reads nothing after the state that depends on it; for a cut, see `EITHER`",
    ),
    (
        "client_read.rs",
        "fence Acquire",
        3,
        "the hold must be read after the bytes, but not after the epoch",
    ),
    (
        "client_read.rs",
        "fence Acquire",
        5,
        "`ended` must be read after the bytes, but not after the hold",
    ),
    (
        "cut.rs",
        "hold.store SeqCst",
        1,
        "a thread that sees the new epoch sees the cut word, which is stored after the hold",
    ),
    (
        "cut.rs",
        "hold.exchange SeqCst",
        1,
        "a client that misses the release asks the server",
    ),
    (
        "cut.rs",
        "cut.load SeqCst",
        1,
        "`switch` only compares the epoch; other uses are in the server",
    ),
    (
        "cut.rs",
        "seq.load Acquire",
        1,
        "the system call that frees the pages follows, and is a fence",
    ),
    (
        "cut_read.rs",
        "fence Acquire",
        1,
        "a SeqCst fence follows before the next read",
    ),
    ("cut_read.rs", "fence Acquire", 3, "see `EITHER`"),
    (
        "cut_read.rs",
        "fence Acquire",
        5,
        "a SeqCst fence follows, or no read",
    ),
    (
        "gate.rs",
        "restore_epoch.update SeqCst",
        1,
        "the gate opens later, and is read earlier",
    ),
    (
        "gate.rs",
        "gate.update SeqCst",
        1,
        "threads of the server that register operations need SeqCst; the models find Relaxed",
    ),
    ("semaphore.rs", "slot_sem.exchange Acquire", 1, SLOT),
    ("semaphore.rs", "slot_sem.exchange Acquire", 2, SLOT),
    ("semaphore.rs", "slot_sem.swap Release", 1, SLOT),
    (
        "recovery.rs",
        "hold.store SeqCst",
        1,
        "a client that misses it asks the server, which no longer withholds replies",
    ),
    (
        "recovery.rs",
        "cut.store SeqCst",
        1,
        "a reader of a repaired block has acquired it with `seq`, and no writer runs",
    ),
];

/// The page of a slot is read only after its server has died, and the machine makes stores in
/// program order. In C++, two owners would race for the page. The thread sanitizer finds that.
const SLOT: &str = "the page of a slot is not in the model's memory";

/// Sites of which either suffices, so that models fail only if both are weaker.
const EITHER: [[(&str, &str, usize); 2]; 1] = [[
    ("cut_read.rs", "fence Acquire", 3),
    ("client_read.rs", "fence Acquire", 1),
]];

/// Known mistakes, each with a model that fails.
fn mistakes() -> Vec<(&'static str, Mistake, fn())> {
    let late = |file, what, until| Mistake::Late { file, what, until };
    let skipped = |file, what, value| Mistake::Skipped { file, what, value };
    vec![
        (
            "seq becomes even before the bytes are written",
            late("change.rs", "data", "seq"),
            proof_blocks::mapped_block_is_read,
        ),
        (
            "the shadow epoch is stored before the shadow page",
            late("change.rs", "shadow", "shadow_epoch"),
            proof_cut::one_block_is_cut,
        ),
        (
            "the shadow page is saved after the change",
            late("change.rs", "shadow", "data"),
            proof_cut::one_block_is_cut,
        ),
        (
            "the shadow epoch is stored after the change",
            late("change.rs", "shadow_epoch", "seq"),
            proof_cut::one_block_is_cut,
        ),
        (
            "a writer reads the cut word before seq is odd",
            Mistake::Early {
                file: "change.rs",
                what: "cut",
                at: "seq",
            },
            proof_cut::one_block_is_cut,
        ),
        (
            "a reader reads the shadow epoch before seq",
            Mistake::Early {
                file: "cut_read.rs",
                what: "shadow_epoch",
                at: "seq",
            },
            proof_cut::one_block_is_cut,
        ),
        (
            "a reader ignores shadow pages",
            skipped("cut_read.rs", "shadow_epoch", 0),
            proof_cut::one_block_is_cut,
        ),
        (
            "a reader does not check that the cut is active",
            skipped("cut_read.rs", "cut", (proof_cut::CUT << 1) | 1),
            proof_cut::cut_ends_during_a_read,
        ),
        (
            "the end of a cut does not wait for writers",
            skipped("cut.rs", "seq", 0),
            proof_cut::cut_ends_during_a_write,
        ),
        (
            "the hold begins after the switch",
            late("cut.rs", "hold", "cut"),
            proof_cut::client_reads_during_a_hold,
        ),
        (
            "a client ignores the hold",
            skipped("client_read.rs", "hold", 0),
            proof_cut::client_reads_during_a_hold,
        ),
        (
            "a client ignores the restore epoch",
            skipped("client_read.rs", "restore_epoch", 1),
            proof_cut::client_reads_during_a_restore,
        ),
        (
            "a client ignores the end of allocations",
            skipped("client_read.rs", "ended", 0),
            proof_owners::client_reads_during_a_free,
        ),
        (
            "the record is written after the block is odd",
            late("slot.rs", "record", "seq"),
            proof_death::server_dies,
        ),
        (
            "the slot is named after the block is odd",
            late("change.rs", "writer", "seq"),
            proof_death::server_dies,
        ),
        (
            "recovery makes a block even before it is repaired",
            late("slot.rs", "data", "seq"),
            proof_death::server_dies,
        ),
        (
            "a woken thread does not set the bit for other waiters",
            Mistake::NoWaitersBit,
            proof_semaphore::three_threads_compete,
        ),
        (
            "a wake has no effect",
            Mistake::LostWakes,
            proof_semaphore::two_threads_compete,
        ),
    ]
}

/// Weaker orders for a site, from its description.
fn weaker(what: &str) -> Vec<Ordering> {
    let (operation, order) = what.split_once(' ').expect("an operation and its order");
    match (order, operation) {
        ("SeqCst", load) if load.ends_with(".load") => vec![Acquire, Relaxed],
        ("SeqCst", store) if store.ends_with(".store") => vec![Release, Relaxed],
        ("SeqCst", _) => vec![AcqRel, Relaxed],
        _ => vec![Relaxed],
    }
}

/// All sites with a memory order, by file, operation, and number among equal ones.
fn numbered_sites() -> BTreeMap<(&'static str, String, usize), Site> {
    let mut sites = BTreeMap::new();
    let sample_models = || {
        for model in &MODELS {
            explore::sample(400, model);
        }
    };
    for site in sites_of(sample_models) {
        let number =
            (1..).find(|number| !sites.contains_key(&(site.file, site.what.clone(), *number)));
        sites.insert(
            (site.file, site.what.clone(), number.expect("a free number")),
            site,
        );
    }
    sites
}

fn is_found(mistake: &Mistake, executions: &[usize]) -> bool {
    let by_any = |number| {
        MODELS
            .iter()
            .any(|model| mistaken(mistake.clone(), || fails(number, model)))
    };
    executions.iter().any(|number| by_any(*number))
}

/// Next item of an iterator that several threads share.
fn next<T>(of: &Mutex<impl Iterator<Item = T>>) -> Option<T> {
    of.lock().expect("an iterator does not panic").next()
}

#[test]
fn models_find_every_weaker_memory_order() {
    let sites = numbered_sites();
    let weakened = sites
        .iter()
        .flat_map(|(key, site)| weaker(&key.1).into_iter().map(move |to| (key, site, to)));
    let weakened = Mutex::new(weakened);
    let try_some = || {
        while let Some(((file, what, number), site, to)) = next(&weakened) {
            let is_listed = NOT_NEEDED
                .iter()
                .any(|listed| (listed.0, listed.1, listed.2) == (*file, what, *number));
            let mistake = Mistake::Weaker {
                sites: vec![site.clone()],
                to,
            };
            // A listed site gets few executions, because no number of them proves that no model
            // fails.
            let executions = if is_listed {
                &EXECUTIONS[..1]
            } else {
                &EXECUTIONS
            };
            let is_found = is_found(&mistake, executions);
            eprintln!(
                "{file}:{} {what} -> {to:?}: {}",
                site.line,
                if is_found { "found" } else { "not found" }
            );
            assert!(
                is_found || is_listed,
                "{what}, number {number} in {file}: no model fails with {to:?}"
            );
        }
    };
    // Each thread has a machine of its own.
    std::thread::scope(|scope| {
        let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
        for _ in 0..cores {
            scope.spawn(try_some);
        }
    });
    for (file, what, number, _) in NOT_NEEDED {
        assert!(
            sites.contains_key(&(file, what.into(), number)),
            "{what}, number {number} in {file}, no longer exists"
        );
    }
    for pair in EITHER {
        let sites = pair
            .map(|(file, what, number)| sites[&(file, what.into(), number)].clone())
            .to_vec();
        assert!(
            is_found(&Mistake::Weaker { sites, to: Relaxed }, &EXECUTIONS),
            "no model fails without both of {pair:?}"
        );
    }
}

#[test]
fn models_find_every_known_mistake() {
    for (what, mistake, model) in mistakes() {
        let is_found = EXECUTIONS
            .iter()
            .any(|number| mistaken(mistake.clone(), || fails(*number, model)));
        assert!(is_found, "the model did not fail: {what}");
    }
}
