//! Exported blocks: programs store to them without the server. No store is lost, requests and
//! snapshots see the block as it was at one instant, and a server may die at any access.
//!
//! A program executes one instruction at a time. Its page table decides whether a store succeeds or
//! causes a fault, which the thread of the program then serves itself, as the server would.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex};

use crate::explore::{self, choose};
use crate::export::{EXPORTED, MissingProgram, PageTables, is_exported};
use crate::machine::{self, start, start_mortal};
use crate::memory;
use crate::proof_cut::{CUT, Log};
use crate::recovery::{end_old_cut, recover_blocks};
use crate::segment::{Segment, full_of, words_of};
use crate::sync::atomic::Ordering::{Acquire, Relaxed, Release};

/// Page tables of all programs.
#[derive(Default)]
struct Tables {
    /// Pages in the table of a program, by program and block, with whether the program may store to
    /// them.
    pages: Mutex<BTreeMap<(u32, u64), bool>>,
    /// Threads of programs.
    threads: Mutex<Vec<usize>>,
    /// Number of blocks, all of which are mapped.
    blocks: u64,
}

impl PageTables for Tables {
    fn protect(&self, mapping: Option<u32>, blocks: Range<u64>) -> Result<(), MissingProgram> {
        if machine::access(true) {
            let mut pages = self.pages.lock().expect("not poisoned");
            let of_mapping = |program: u32| mapping.is_none_or(|mapping| mapping == program);
            let protected = pages
                .iter_mut()
                .filter(|((program, block), _)| of_mapping(*program) && blocks.contains(block));
            for (_, may_store) in protected {
                *may_store = false;
            }
            // The kernel interrupts the cores of the program, so their stores are visible.
            for thread in &*self.threads.lock().expect("not poisoned") {
                memory::extend_view(machine::me(), &memory::view(*thread));
            }
        }
        Ok(())
    }

    fn mapped(&self) -> Result<Vec<Range<u64>>, MissingProgram> {
        Ok(std::iter::once(0..self.blocks).collect())
    }

    fn is_mapped(&self, _block: u64) -> bool {
        true
    }
}

/// A program that maps a segment. Its instructions are those of x86: stores release, and loads
/// acquire.
#[derive(Clone)]
struct Program {
    segment: Arc<Segment>,
    tables: Arc<Tables>,
    number: u32,
}

impl Program {
    /// Gives the segment page tables, and makes so many programs.
    fn of<const COUNT: usize>(segment: &Arc<Segment>) -> [Program; COUNT] {
        let tables = Arc::new(Tables {
            blocks: segment.blocks(),
            ..Tables::default()
        });
        segment.set_page_tables(Arc::clone(&tables) as _);
        std::array::from_fn(|number| Program {
            segment: Arc::clone(segment),
            tables: Arc::clone(&tables),
            number: number as u32,
        })
    }

    fn may(&self, block: u64, stores: bool) -> bool {
        let pages = self.tables.pages.lock().expect("not poisoned");
        pages
            .get(&(self.number, block))
            .is_some_and(|may_store| *may_store || !stores)
    }

    /// Executes an access at an instant when the page table allows it.
    fn access<T>(&self, block: u64, stores: bool, access: impl Fn() -> T) -> T {
        let mut threads = self.tables.threads.lock().expect("not poisoned");
        if !threads.contains(&machine::me()) {
            threads.push(machine::me());
        }
        drop(threads);
        loop {
            machine::access(true);
            if self.may(block, stores) {
                return access();
            }
            self.segment
                .serve_fault(self.number, block..block + 1, stores, |blocks| {
                    if machine::access(true) {
                        let mut pages = self.tables.pages.lock().expect("not poisoned");
                        for block in blocks {
                            *pages.entry((self.number, block)).or_default() |= stores;
                        }
                    }
                });
        }
    }

    /// Stores to the first word of a block.
    fn store(&self, block: u64, value: u64) {
        let word = self.segment.map.word(block, 0).named().word;
        self.access(block, true, || {
            memory::store(machine::me(), word, value, Release)
        });
    }

    /// Loads the first word of a block.
    fn load(&self, block: u64) -> u64 {
        let word = self.segment.map.word(block, 0).named().word;
        self.access(block, false, || memory::load(machine::me(), word, Acquire))
    }
}

/// Asserts that a block is possible while a program stores 1 and 2 to its low word, and a request
/// writes 9 to both words.
fn assert_possible([low, high]: [u64; 2]) {
    assert!(
        if high == 9 {
            low != 0
        } else {
            high == 0 && low < 3
        },
        "a block that never was: {low} and {high}"
    );
}

/// A program stores while requests read and write the block.
pub(crate) fn program_stores_beside_requests() {
    let segment = Segment::with_conflicts(1, 2);
    let [program] = Program::of(&segment);
    let stores = start(move || {
        program.store(0, 1);
        program.store(0, 2);
    });
    let mut bytes = [0; 16];
    if segment
        .reader()
        .read_into(segment.block(0), &mut bytes)
        .is_ok()
    {
        assert_possible(words_of(&bytes));
    }
    segment
        .write(segment.block(0), &full_of(9))
        .expect("not torn");
    segment
        .read_into(segment.block(0), &mut bytes)
        .expect("not torn");
    assert_possible(words_of(&bytes));
    stores.join();
    segment
        .read_into(segment.block(0), &mut bytes)
        .expect("not torn");
    assert!(
        [[2, 9], [9, 9]].contains(&words_of(&bytes)),
        "a store or a write is lost: {:?}",
        words_of(&bytes)
    );
}

/// A request writes a block that was exported earlier, while a reader checks the block's state. If
/// the reader took the write for another export, it could return a half-written word. This machine
/// copies whole words, so we check the state itself.
pub(crate) fn formerly_exported_block_is_read() {
    let segment = Segment::without_conflicts(1);
    // The end of an export leaves this value behind.
    segment.map.entry(0).writer.store(EXPORTED, Relaxed);
    let writes = Arc::clone(&segment);
    let writer = start(move || {
        writes
            .write(writes.block(0), &full_of(9))
            .expect("not torn")
    });
    assert!(
        !is_exported(segment.map.entry(0)),
        "a write was taken for an export"
    );
    writer.join();
}

/// Two programs and a request add to one word.
pub(crate) fn programs_and_requests_add() {
    let segment = Segment::with_conflicts(1, 2);
    let programs: [Program; 2] = Program::of(&segment);
    let added = programs.map(|program| {
        start(move || {
            let word = program.segment.map.word(0, 0).named().word;
            program.access(0, true, || {
                memory::modify(machine::me(), word, Acquire, |old| Some(old + 1))
            });
        })
    });
    segment
        .writer()
        .update8(segment.word8(0), |old| Some(old + 1))
        .expect("not torn");
    for adder in added {
        adder.join();
    }
    assert_eq!(
        segment.writer().update8(segment.word8(0), |_| None),
        Ok(3),
        "an add was lost"
    );
}

/// A program stores to two blocks in sequence during a cut.
pub(crate) fn program_is_cut() {
    let (segment, log) = (Segment::with_conflicts(2, 1), Log::default());
    let [program] = Program::of(&segment);
    let logged = log.clone();
    let stores = start(move || {
        logged.record(0, 1, || program.store(0, 1));
        logged.record(1, 2, || program.store(1, 2));
    });
    let began = machine::now();
    segment.switch(CUT).expect("newer");
    let ended = machine::now();
    segment.release(CUT);
    let early = [0, 1].map(|block| first_word_of_cut(&segment, block));
    stores.join();
    let late = [0, 1]
        .map(|block| first_word_of_cut(&segment, block).expect("no thread changes the block"));
    log.check(
        &std::array::from_fn::<_, 2, _>(|block| early[block].unwrap_or(late[block])),
        began,
        ended,
    );
    segment.end_cut().expect("the machine has holes");
}

/// Reads a block of the cut. `None` if a thread changes the block.
fn first_word_of_cut(segment: &Segment, block: u64) -> Option<u64> {
    let mut bytes = [0; 16];
    let found = segment
        .reader()
        .cut_attempt(block, CUT, Some(&mut bytes))
        .expect("the cut is active");
    found.map(|_| words_of(&bytes)[0])
}

/// A request writes on one server. A program loads the value and stores it on another server,
/// during a cut of both.
pub(crate) fn program_copies_between_servers() {
    let servers = [0, 1].map(|_| Segment::with_conflicts(1, 1));
    let [from, to] = servers.each_ref().map(|segment| {
        let [program] = Program::of(segment);
        program
    });
    let written = Arc::clone(&servers[0]);
    let request = start(move || {
        written
            .write(written.block(0), &full_of(1))
            .expect("not torn")
    });
    let copies = start(move || to.store(0, from.load(0)));
    for segment in &servers {
        segment.switch(CUT).expect("newer");
    }
    for segment in &servers {
        assert!(segment.release(CUT));
    }
    request.join();
    copies.join();
    let [original, copy] = servers
        .each_ref()
        .map(|segment| first_word_of_cut(segment, 0));
    assert!(
        copy <= original,
        "the snapshot has the copy and not the original"
    );
}

/// A server dies while it writes to a block that a program has stored to. The program goes on.
pub(crate) fn server_dies_beside_a_program() {
    let segment = Segment::without_conflicts(1);
    let [program] = Program::of(&segment);
    program.store(0, 1);
    let victim = Arc::clone(&segment);
    let accesses = choose(24) as u64;
    start_mortal(Some(accesses), move || {
        victim
            .write(victim.block(0), &full_of(9))
            .expect("not torn")
    })
    .join();
    let mut last = 1;
    let mut store_if_possible = |value| {
        if program.may(0, true) {
            assert!(
                is_exported(segment.map.entry(0)),
                "a page is writable, and its block is not exported"
            );
            program.store(0, value);
            last = value;
        }
    };
    store_if_possible(2);
    let report = recover_blocks(&segment.map, end_old_cut(segment.header()));
    assert_eq!(
        (report.torn, report.newly_torn),
        (0, 0),
        "a record was incomplete"
    );
    store_if_possible(3);
    let next = Segment::over(Arc::clone(&segment.map));
    next.set_page_tables(Arc::clone(&program.tables) as _);
    let mut bytes = [0; 16];
    next.read_into(next.block(0), &mut bytes).expect("not torn");
    let is_written = last == 1 && words_of(&bytes) == [9, 9];
    assert!(
        is_written || words_of(&bytes) == [last, 0],
        "{:?} after a store of {last}",
        words_of(&bytes)
    );
}

#[test]
fn stores_beside_requests_are_never_lost() {
    explore::all(2, program_stores_beside_requests);
    explore::random(10_000, program_stores_beside_requests);
}

#[test]
fn a_write_is_not_mistaken_for_an_export() {
    explore::all(2, formerly_exported_block_is_read);
}

#[test]
fn adds_of_programs_and_requests_are_never_lost() {
    explore::all(2, programs_and_requests_add);
}

#[test]
fn cuts_of_programs_are_exact() {
    explore::all(1, program_is_cut);
    explore::random(20_000, program_is_cut);
}

#[test]
fn cuts_of_two_servers_contain_no_copy_alone() {
    explore::random(20_000, program_copies_between_servers);
}

#[test]
fn programs_continue_after_a_killed_server() {
    explore::all(2, server_dies_beside_a_program);
}
