//! Random histories of power losses, absent masters, outages and lies of the store, lost disks and
//! wrong clocks.
//!
//! The choice, its confirmation, the records and the retention are the product code. Files are
//! entries in lists. The oracle knows the true order of all snapshots, and checks after each step:
//! - the memory comes back from the newest complete snapshot that exists anywhere, and that no
//!   restore has discarded;
//! - it stays closed only with a reason, and no longer than the faults and the confirmation last;
//! - pruning never takes that snapshot, and removes only true ancestors of a valid file in the same
//!   place.

use std::io;

use fastrand::Rng;
use mcomp_test_support::scale::scaled;
use mcomp_wire::lineage::{CompletedSnapshot, SnapshotEvent};

use super::*;
use crate::file::{
    FilePart, Lineage, Parent, PruneScope, Retention, ServerRecord, SnapshotKind, SnapshotState,
    Timing, sort_and_inherit,
};

const HISTORIES: u64 = 1000;
const STEPS: usize = 24;
const CLUSTER_ID: u64 = 7;
/// Places 0 to 2 are the folders of the snapshot processes.
const STORE: usize = 3;
/// Time between two attempts of a recovery. A lie is shorter than [`CONFIRMATION_TIME`], and an
/// outage may be longer.
const POLL: Duration = Duration::from_secs(15);
const MAX_LIE_POLLS: u32 = 4;
const MAX_OUTAGE_POLLS: u32 = 8;
/// Attempts of a recovery during which new faults begin.
const FAULTY_POLLS: u32 = 6;
const YEAR_US: i64 = 365 * 24 * 3600 * 1_000_000;

/// A wrong version of the product. Each one changes what the rules are told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mutant {
    NoReplyMeansEmpty,
    OrderByClock,
    NoRecordOfTheNewest,
    StoreNeverLies,
    NoTimelines,
    PruneWithoutVerifying,
    NoRecordOfTheRestore,
    LateCopyPrunes,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Unresponsive,
    /// The store leaves out the files whose bit is set, by their serial number.
    Omits(u64),
    /// The store sends wrong bytes for the chunks of these files.
    Garbles(u64),
    /// The store sends wrong bytes for their headers too.
    GarblesHeaders(u64),
}

#[derive(Clone, Debug)]
struct File {
    /// Position in the true order.
    serial: usize,
    is_damaged: bool,
}

/// The truth about a snapshot.
struct Snapshot {
    entry: SnapshotEntry,
    meta: Meta,
    parent: Option<usize>,
    /// The last snapshot that was made of its memory, or restored into it.
    previous: Option<usize>,
    /// The snapshots that no restore had discarded at its time, oldest first, ending with itself.
    history: Vec<usize>,
}

#[derive(Debug, Default)]
struct Tally {
    restores: u64,
    waits: u64,
    uncertain_choices: u64,
    removals: u64,
}

struct World<'a> {
    random: Rng,
    mutant: Option<Mutant>,
    tally: &'a mut Tally,
    keep: usize,
    snapshots: Vec<Snapshot>,
    places: [Vec<File>; 4],
    /// The fault of each place, and the number of polls or steps that it still lasts.
    faults: [Option<(Fault, u32)>; 4],
    clock_errors_us: [i64; 3],
    records: SnapshotRecords,
    log_index: u64,
    segment: Uuid,
    cut_epoch: u64,
    restore_epoch: u64,
    previous: Option<usize>,
    /// The snapshots that no restore has discarded, oldest first.
    history: Vec<usize>,
    /// The restored snapshot, until another one is made.
    just_restored: Option<usize>,
}

// The oracle is an invariant check, whose message only a failing test prints.
// ast-grep-ignore: string-error
type Verdict = Result<(), String>;

fn run(seed: u64, mutant: Option<Mutant>, tally: &mut Tally) -> Verdict {
    let mut random = Rng::with_seed(seed);
    let mut world = World {
        keep: random.usize(1..=2),
        random,
        mutant,
        tally,
        snapshots: Vec::new(),
        places: Default::default(),
        faults: [None; 4],
        clock_errors_us: [0; 3],
        records: SnapshotRecords::default(),
        log_index: 1,
        segment: Uuid::from_u128(1),
        cut_epoch: 1,
        restore_epoch: 1,
        previous: None,
        history: Vec::new(),
        just_restored: None,
    };
    (0..STEPS).try_for_each(|_| world.step())?;
    world.lose_power()
}

/// The events.
impl World<'_> {
    fn step(&mut self) -> Verdict {
        self.change_faults(true);
        let process = self.random.usize(0..STORE);
        match self.random.u32(0..20) {
            0..=10 => return self.make_snapshot(),
            11 | 12 => return self.lose_power(),
            13 => return self.make_up_copy(process),
            14 => self.roll_back_by_hand(),
            15 => self.places[process].clear(),
            16 | 17 => self.damage_a_file(),
            _ => self.clock_errors_us[process] = self.random.i64(-10 * YEAR_US..10 * YEAR_US),
        }
        Ok(())
    }

    /// A fault is followed by at least one poll without it, so no lie lasts for
    /// [`CONFIRMATION_TIME`].
    fn change_faults(&mut self, may_begin: bool) {
        for place in 0..=STORE {
            let files = if self.random.bool() {
                u64::MAX
            } else {
                self.random.u64(..)
            };
            let of_store = [
                Fault::Unresponsive,
                Fault::Omits(files),
                Fault::Garbles(files),
                Fault::GarblesHeaders(files),
            ];
            let new = if place == STORE {
                of_store[self.random.usize(0..4)]
            } else {
                Fault::Unresponsive
            };
            let begins = may_begin && self.random.u32(0..if place == STORE { 3 } else { 10 }) == 0;
            let max_polls = if new == Fault::Unresponsive {
                MAX_OUTAGE_POLLS
            } else {
                MAX_LIE_POLLS
            };
            self.faults[place] = match self.faults[place] {
                Some((fault, left)) => (left > 1).then(|| (fault, left - 1)),
                None => begins.then(|| (new, self.random.u32(1..=max_polls))),
            };
        }
    }

    fn make_snapshot(&mut self) -> Verdict {
        let Some(process) = (0..STORE).find(|process| self.faults[*process].is_none()) else {
            return Ok(());
        };
        let serial = self.snapshots.len();
        self.history.push(serial);
        self.just_restored = None;
        let snapshot = self.cut(process);
        let made = CompletedSnapshot {
            name: snapshot.entry.name.clone(),
            position: snapshot.meta.position(),
        };
        self.record(SnapshotEvent::Made(made));
        self.snapshots.push(snapshot);
        self.previous = Some(serial);
        self.places[process].push(File {
            serial,
            is_damaged: false,
        });
        self.prune(process, None)?;
        self.copy(process, serial)
    }

    fn cut(&mut self, process: usize) -> Snapshot {
        let serial = self.snapshots.len();
        // As in the master, a chain continues only if no other process has made a snapshot since.
        let is_parent = |last: &usize| {
            last + 1 == serial && self.snapshots[*last].meta.servers[0].segment == self.segment
        };
        let parent = self.places[process]
            .last()
            .map(|file| file.serial)
            .filter(is_parent);
        let parent = parent.filter(|_| self.random.bool());
        let parent_meta = parent.map(|parent| &self.snapshots[parent].meta);
        self.cut_epoch += 1;
        let created_us = 50 * YEAR_US + serial as i64 * 1_000_000 + self.clock_errors_us[process];
        let SnapshotRecords {
            timeline,
            ancestors,
            ..
        } = self.records.clone();
        let lineage = match self.mutant {
            Some(Mutant::OrderByClock) => Lineage {
                log_index: created_us as u64,
                timeline,
                ancestors,
            },
            Some(Mutant::NoTimelines) => Lineage {
                log_index: self.log_index,
                ..Lineage::default()
            },
            _ => Lineage {
                log_index: self.log_index,
                timeline,
                ancestors,
            },
        };
        let change_from_epoch = parent_meta.map_or(0, |parent| parent.cut_epoch);
        let meta = Meta {
            cluster: "demo".to_owned(),
            cluster_id: CLUSTER_ID,
            k_bytes: 4096,
            is_on_demand: false,
            is_handle_only: false,
            servers: vec![ServerRecord {
                segment: self.segment,
                change_from_epoch,
                cut_epoch: self.cut_epoch,
            }],
            cut: Uuid::from_u128((serial as u128 + 1) << 96),
            parent: parent_meta.map(|parent| Parent {
                cut: parent.cut,
                epoch: parent.cut_epoch,
            }),
            cut_epoch: self.cut_epoch,
            restore_epoch: self.restore_epoch,
            created_us,
            number: serial as u64,
            kind: SnapshotKind::Scheduled,
            timing: Timing::InTime,
            keep: None,
            work: Default::default(),
            lineage,
        };
        let entry = SnapshotEntry {
            name: meta.name().to_string(),
            path: Default::default(),
            meta: Some(meta.clone()),
            size_bytes: 0,
            state: SnapshotState::Complete,
            allocations: Some(0),
            has_memory: true,
            poisoned_blocks: Some(u64::from(self.random.u32(0..5) == 0)),
        };
        Snapshot {
            entry,
            meta,
            parent,
            previous: self.previous,
            history: self.history.clone(),
        }
    }

    fn make_up_copy(&mut self, process: usize) -> Verdict {
        let newest = self.places[process].last().map(|file| file.serial);
        newest.map_or(Ok(()), |serial| self.copy(process, serial))
    }

    /// Copies a chain, unless the store is down or a file is damaged.
    fn copy(&mut self, process: usize, newest: usize) -> Verdict {
        let chain: Vec<usize> = self.chain(newest).collect();
        if self.fault(STORE) == Some(Fault::Unresponsive)
            || !chain.iter().all(|serial| self.has_valid(process, *serial))
        {
            return Ok(());
        }
        for serial in chain {
            if self.places[STORE].iter().all(|file| file.serial != serial) {
                self.places[STORE].push(File {
                    serial,
                    is_damaged: false,
                });
            }
        }
        let meta = &self.snapshots[newest].meta;
        if meta.restore_epoch != self.restore_epoch && self.mutant != Some(Mutant::LateCopyPrunes) {
            return Ok(());
        }
        self.prune(STORE, Some(meta.cut))
    }

    fn prune(&mut self, place: usize, head: Option<Uuid>) -> Verdict {
        let keep = self.keep;
        let scope = PruneScope::Scheduled;
        let rules = Retention {
            keep,
            scope,
            owner: head.map(|_| CLUSTER_ID),
            head,
            verifies_all: false,
            recovery_point: None,
        };
        let verify = |name: &str| match self.mutant {
            Some(Mutant::PruneWithoutVerifying) => Ok(()),
            _ => self.verify(place, name).map(drop),
        };
        let spent = rules
            .choose_obsolete(&mut self.list(place), verify)
            .unwrap_or_default();
        let spent: Vec<usize> = spent
            .iter()
            .map(|entry| self.serial_of(&entry.name))
            .collect();
        let newest = self.newest_complete();
        let complete: Vec<usize> = spent
            .iter()
            .copied()
            .filter(|serial| self.is_complete(*serial))
            .collect();
        self.places[place].retain(|file| !spent.contains(&file.serial));
        self.tally.removals += spent.len() as u64;
        if self.newest_complete() != newest {
            return Err(format!(
                "pruning place {place} has taken the newest snapshot, {newest:?}"
            ));
        }
        match complete
            .iter()
            .find(|serial| !self.is_replaced(place, **serial))
        {
            Some(serial) => Err(format!(
                "place {place} has nothing that replaces the removed snapshot {serial}"
            )),
            None => Ok(()),
        }
    }

    fn damage_a_file(&mut self) {
        let files = &mut self.places[self.random.usize(0..=STORE)];
        let age = self.random.usize(0..2);
        if let Some(file) = files.iter_mut().rev().nth(age) {
            file.is_damaged = true;
        }
    }

    fn roll_back_by_hand(&mut self) {
        let complete: Vec<usize> = (0..self.snapshots.len())
            .filter(|serial| self.is_complete(*serial))
            .collect();
        if let Some(serial) = self.random.choice(complete) {
            self.restore(serial);
        }
    }

    fn lose_power(&mut self) -> Verdict {
        self.log_index += 1;
        self.segment = Uuid::from_u128(self.log_index.into());
        self.cut_epoch = 1;
        self.restore_epoch = 1;
        self.previous = None;
        let newest = self.newest_complete();
        let mut confirmation = ConfirmationTimer::default();
        let confirmation_polls = CONFIRMATION_TIME.div_duration_f64(POLL) as u32;
        for poll in 0..=FAULTY_POLLS + MAX_OUTAGE_POLLS + confirmation_polls {
            self.change_faults(poll < FAULTY_POLLS);
            let chosen = self
                .survey()
                .choose(|place, entry| self.verify(place, &entry.name));
            let is_accepted = confirmation.accepts(&chosen, POLL * poll);
            let is_quiet = self.faults.iter().all(Option::is_none);
            match chosen {
                Ok(choice) if is_accepted && Some(choice.files[0]) == newest => {
                    self.tally.restores += 1;
                    self.restore(choice.files[0]);
                    return Ok(());
                }
                Ok(choice) if is_accepted => {
                    return Err(format!("{} is restored, not {newest:?}", choice.files[0]));
                }
                Ok(Choice {
                    uncertainty: Some(_),
                    ..
                }) => self.tally.uncertain_choices += 1,
                // The operator names another file if one is left, or else accepts the loss.
                Err(NoChoice::Nothing) if newest.is_none() => {
                    self.roll_back_by_hand();
                    return Ok(());
                }
                Err(_) if !is_quiet => self.tally.waits += 1,
                other => {
                    return Err(format!(
                        "the memory stays closed without a reason: {other:?}"
                    ));
                }
            }
        }
        Err("the memory stays closed although all places reply".to_owned())
    }

    fn restore(&mut self, serial: usize) {
        let ancestors: Vec<Position> = self.snapshots[serial].meta.ancestors_after_restore();
        self.log_index += 1;
        self.record(SnapshotEvent::Restored {
            timeline: self.log_index,
            ancestors,
            rollback: None,
        });
        self.restore_epoch = self.log_index;
        self.history = self.snapshots[serial].history.clone();
        self.just_restored = Some(serial);
        self.previous = Some(serial);
    }

    fn record(&mut self, event: SnapshotEvent) {
        self.log_index += 1;
        self.records.apply(event);
    }
}

/// The places as the product sees them.
impl World<'_> {
    fn survey(&self) -> Survey {
        let place = |place| {
            let is_unresponsive = self.fault(place) == Some(Fault::Unresponsive);
            Place {
                name: format!("place {place}"),
                listing: if is_unresponsive {
                    Vec::new()
                } else {
                    self.list(place)
                },
                listing_error: (is_unresponsive && self.mutant != Some(Mutant::NoReplyMeansEmpty))
                    .then(|| "down".to_owned()),
                may_omit: place == STORE,
                may_hide_good_copy: place == STORE && self.mutant != Some(Mutant::StoreNeverLies),
            }
        };
        let mut records = self.records.clone();
        match self.mutant {
            Some(Mutant::NoRecordOfTheNewest) => records.newest = None,
            Some(Mutant::NoRecordOfTheRestore) => records.timeline = 0,
            _ => {}
        }
        let places = (0..=STORE).map(place).collect();
        Survey {
            cluster_id: CLUSTER_ID,
            records,
            has_allocations: false,
            places,
            trigger: RestoreTrigger::Automatic,
        }
    }

    fn list(&self, place: usize) -> Vec<SnapshotEntry> {
        let entry = |file: &File| {
            let entry = self.snapshots[file.serial].entry.clone();
            match self.fault(place) {
                Some(Fault::Omits(files)) if (files >> file.serial) & 1 == 1 => None,
                Some(Fault::GarblesHeaders(files)) if (files >> file.serial) & 1 == 1 => {
                    Some(SnapshotEntry {
                        meta: None,
                        state: SnapshotState::Broken(String::new()),
                        ..entry
                    })
                }
                _ => Some(entry),
            }
        };
        let mut entries: Vec<SnapshotEntry> = self.places[place].iter().filter_map(entry).collect();
        sort_and_inherit(&mut entries, place == STORE);
        entries
    }

    fn verify(&self, place: usize, name: &str) -> Result<usize, FileError> {
        let serial = self.serial_of(name);
        let bad = || FileError::Bad {
            path: name.into(),
            part: FilePart::Chunk(0),
            why: String::new(),
        };
        match self.fault(place) {
            Some(Fault::Unresponsive) if place == STORE => Err(FileError::Io {
                doing: "read",
                path: name.into(),
                source: io::ErrorKind::TimedOut.into(),
            }),
            Some(Fault::Garbles(files)) if (files >> serial) & 1 == 1 => Err(bad()),
            _ => self
                .has_valid(place, serial)
                .then_some(serial)
                .ok_or_else(bad),
        }
    }

    fn fault(&self, place: usize) -> Option<Fault> {
        self.faults[place].map(|(fault, _)| fault)
    }
}

/// The oracle.
impl World<'_> {
    fn newest_complete(&self) -> Option<usize> {
        let is_complete = |serial: &usize| self.is_complete(*serial);
        match self.just_restored {
            Some(restored) => Some(restored).filter(is_complete),
            None => self.history.iter().copied().rfind(is_complete),
        }
    }

    fn is_complete(&self, serial: usize) -> bool {
        self.chain(serial)
            .all(|serial| (0..=STORE).any(|place| self.has_valid(place, serial)))
    }

    /// Whether the place has a valid chain whose memory went through this snapshot.
    fn is_replaced(&self, place: usize, older: usize) -> bool {
        let descent = |serial| {
            std::iter::successors(Some(serial), |serial: &usize| {
                self.snapshots[*serial].previous
            })
        };
        let is_valid = |serial| {
            self.chain(serial)
                .all(|serial| self.has_valid(place, serial))
        };
        self.places[place]
            .iter()
            .any(|file| is_valid(file.serial) && descent(file.serial).any(|serial| serial == older))
    }

    fn has_valid(&self, place: usize, serial: usize) -> bool {
        self.places[place]
            .iter()
            .any(|file| file.serial == serial && !file.is_damaged)
    }

    fn chain(&self, serial: usize) -> impl Iterator<Item = usize> {
        std::iter::successors(Some(serial), |serial| self.snapshots[*serial].parent)
    }

    fn serial_of(&self, name: &str) -> usize {
        self.snapshots
            .iter()
            .position(|snapshot| snapshot.entry.name == name)
            .expect("a listed name")
    }
}

fn first_seed() -> u64 {
    std::env::var("MCOMP_TEST_SEED").map_or(0, |seed| seed.parse().expect("a number"))
}

#[test]
fn the_memory_comes_back_from_the_newest_snapshot() {
    let mut tally = Tally::default();
    let histories = scaled(HISTORIES).max(100);
    for seed in (first_seed()..).take(histories as usize) {
        if let Err(violation) = run(seed, None, &mut tally) {
            panic!("{violation}; repeat with MCOMP_TEST_SEED={seed}");
        }
    }
    let Tally {
        restores,
        waits,
        uncertain_choices,
        removals,
    } = tally;
    assert!(
        [restores, waits, uncertain_choices, removals]
            .iter()
            .all(|count| *count > histories / 20),
        "{tally:?}"
    );
}

#[test]
fn wrong_versions_are_detected() {
    use Mutant::*;
    for mutant in [
        NoReplyMeansEmpty,
        OrderByClock,
        NoRecordOfTheNewest,
        StoreNeverLies,
        NoTimelines,
        PruneWithoutVerifying,
        NoRecordOfTheRestore,
        LateCopyPrunes,
    ] {
        let is_detected =
            (0..HISTORIES).any(|seed| run(seed, Some(mutant), &mut Tally::default()).is_err());
        assert!(is_detected, "{mutant:?}");
    }
}
