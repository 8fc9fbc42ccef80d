//! Model checking of the protocol of blocks, cuts and semaphores.
//!
//! The files of `src` with the protocol are compiled a second time, unchanged, on a model of the
//! machine. A test decides when each thread continues. Loads return every value that the C++ memory
//! model allows. Threads can die at any access, and the machine can make mistakes on purpose.
//!
//! Small models run under all schedules with a few preemptions, larger ones under random schedules.
//! Random tests print the seed that repeats a failure. `MCOMP_TEST_SCALE=100` runs a hundred times
//! as many random schedules.
//!
//! Leaves out:
//! - compiler fences, because the machine executes instructions in program order;
//! - copies with inline assembly, because the model copies words;
//! - the kernel's part (`pread`, holes, futexes), whose assumed behaviour is in `sync` and
//!   `shadow`;
//! - the limits of the memory model in `memory`.
#![allow(unsafe_code, dead_code, unreachable_pub)]
// UNSAFETY: the protocol copies through raw pointers. Here they are addresses in an array of this
// process, which `map` creates and only `copy` accesses.

use mcomp_mutant::mutant;

// The protocol.
#[path = "../../src/accumulate.rs"]
mod accumulate;
#[path = "../../src/applied_index.rs"]
mod applied_index;
#[path = "../../src/block.rs"]
mod block;
#[path = "../../src/change.rs"]
mod change;
#[path = "../../src/client_read.rs"]
mod client_read;
#[path = "../../src/cut.rs"]
mod cut;
#[path = "../../src/cut_read.rs"]
mod cut_read;
#[path = "../../src/error.rs"]
mod error;
#[path = "../../src/export.rs"]
mod export;
#[path = "../../src/gate.rs"]
mod gate;
#[path = "../../src/mutant.rs"]
mod mutant;
#[path = "../../src/recovery.rs"]
mod recovery;
#[path = "../../src/release.rs"]
mod release;
#[path = "../../src/resume.rs"]
mod resume;
#[path = "../../src/semaphore.rs"]
mod semaphore;
#[path = "../../src/slot.rs"]
mod slot;
#[path = "../../src/span.rs"]
mod span;
#[path = "../../src/stream.rs"]
mod stream;
#[path = "../../src/strided.rs"]
mod strided;

// Replacements for other files of `src`, with the same names.
mod areas; // one area, which can be released and reserved
mod copy; // copies words of the model's memory
mod layout; // the words of the tables, without their positions
mod map; // blocks of two words in an array
mod reader; // the read-only side, without a file
mod register; // no registers, because the blocks are not replicated
mod segment; // the server's side, without a file
mod shadow; // whether the shadow area is allocated
mod sync; // atomics, futexes and threads of the model

// The model of the machine.
mod explore; // runs a model under many schedules
mod machine; // threads that start, sleep and die
mod memory; // values that a load may return
mod mistake; // deliberate mistakes of the machine

// The tests.
mod proof_blocks; // reads are never mixed, and no update is lost
mod proof_cut; // cuts are exact, and shadow pages are freed after their last use
mod proof_death; // recovery repairs the writes of a server that died at any access
mod proof_export; // stores of programs are neither lost nor mixed, and cuts of them are exact
mod proof_memory; // the memory allows exactly what the C++ memory model allows
mod proof_orders; // the models find each weakened memory order and each known mistake
mod proof_owners; // a client never accepts bytes of the next owner of its memory
mod proof_release; // returning memory neither loses a write nor mixes a read
mod proof_resume; // a resent request takes effect once, wherever its servers die
mod proof_semaphore; // a semaphore has one owner, and no wake is lost
mod proof_stream; // a stream record counts the applied bytes, for every attempt, cut and recovery
