//! A process that creates, checks, rewrites, resizes, replaces and removes arrays at random. It is
//! this test binary again.
//!
//! All workers share a few names. A worker makes space by freeing any allocation, also one that
//! another worker still fills. It keeps its handles without regard to that.

use std::ops::Range;
use std::process::Command;
use std::time::Duration;

use fastrand::Rng;
use mcomp_client::meta::{Allocation, AllocationSpec, Replaces};
use mcomp_client::{Cluster as Client, Error, Options, RenewedSession, Status};
use mcomp_wire::BLOCK_SIZE;
use rustix::process::{Signal, set_parent_process_death_signal};

use super::K;
use super::contents::Contents;
use super::tally::{Event, Violation, print_report};
use crate::harness::{Cluster, config_at, scale_timeouts_of};

/// Variable that turns the test `ENTRY` into a worker: its number, its seed and the path of
/// mcomp.cfg.
const ARGUMENTS: &str = "MCOMP_TEST_WORKER";
const ENTRY: &str = "allocations::reused_memory::arrays_keep_their_bytes_without_replicas";
const NAMES: u32 = 32;
/// Handles that a worker keeps.
const HANDLES: usize = 8;
/// Pause after an interrupted operation, because a dead server rejects connections at once.
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// The command that starts a worker.
pub(super) fn command(cluster: &Cluster, number: u64, seed: u64) -> Command {
    let mut command = Command::new(std::env::current_exe().expect("the test binary"));
    scale_timeouts_of(&mut command);
    command.args(["--exact", ENTRY, "--nocapture"]);
    command.env(
        ARGUMENTS,
        format!("{number} {seed} {}", cluster.config_path().display()),
    );
    command
}

/// Runs operations until it is killed, if this process is a worker.
pub(super) fn run_if_worker() {
    let Ok(arguments) = std::env::var(ARGUMENTS) else {
        return;
    };
    // A paused worker cannot notice the end of the test.
    set_parent_process_death_signal(Some(Signal::KILL)).expect("a process may ask for a signal");
    let [number, seed, path] = arguments.splitn(3, ' ').collect::<Vec<_>>()[..] else {
        panic!("{arguments}")
    };
    let client = connect(path, number.parse().expect("a number"));
    let session = RenewedSession::new(client.clone());
    let random = Rng::with_seed(seed.parse().expect("a number"));
    let mut worker = Worker {
        client,
        session,
        arrays: Vec::new(),
        random,
    };
    loop {
        let report = worker.run_operation().or_else(Failure::into_report);
        print_report(&report);
        if report == Ok(Event::Interrupted) {
            std::thread::sleep(RETRY_DELAY);
        }
    }
}

/// A client that reads from the segments, through Unix sockets or through TCP, depending on the
/// number.
fn connect(config_path: &str, number: u64) -> Client {
    let mut options = Options::from_config(&config_at(config_path.as_ref()));
    (options.segment, options.unix) =
        [(true, true), (false, false), (false, true)][number as usize % 3];
    Client::with_options(options).expect("a client")
}

struct Worker {
    client: Client,
    session: RenewedSession,
    /// Open arrays, the newest last. Most of the others have ended.
    arrays: Vec<Array>,
    random: Rng,
}

#[derive(Clone)]
struct Array {
    handle: Client,
    contents: Contents,
}

/// Reason for which an operation ends early.
enum Failure {
    Call(Error),
    Violation(Violation),
}

/// Operations on allocations.
impl Worker {
    fn run_operation(&mut self) -> Result<Event, Failure> {
        if self.arrays.is_empty() {
            return self.create();
        }
        match self.random.u32(..100) {
            0..8 => self.create(),
            8..10 => self.duplicate(),
            10..12 => self.remove(),
            12..16 => self.resize(),
            16..26 => self.open_by_name(),
            26..30 => self.open_from_listing(),
            30..55 => self.write(),
            _ => self.read(),
        }
    }

    /// Fills an allocation without a name, and publishes it.
    fn create(&mut self) -> Result<Event, Failure> {
        let size = match self.random.u32(..10) {
            0..5 => self.random.u64(1..BLOCK_SIZE / 8),
            5..8 => self.random.u64(1..K / 8),
            _ => self.random.u64(K / 8..K * 3 / 2),
        };
        let min_size = if self.random.bool() {
            size
        } else {
            size.div_ceil(2)
        };
        let contents = Contents {
            seed: self.random.u64(..),
            min_size,
        };
        let handle = self.allocate(size)?;
        handle.write_at(0, &contents.bytes(&(0..size)))?;
        self.publish(Array { handle, contents })
    }

    /// Lets the servers copy an open array, and publishes the copy.
    fn duplicate(&mut self) -> Result<Event, Failure> {
        let source = self.choose_array();
        let handle = self.allocate(source.handle.size())?;
        source.handle.copy_into(0, &handle, 0, handle.size())?;
        self.publish(Array { handle, ..source })
    }

    /// Allocates memory and opens it. Frees other allocations until there is space.
    fn allocate(&mut self, size: u64) -> Result<Client, Error> {
        loop {
            match self.session.current()?.allocate(AllocationSpec {
                size,
                ..AllocationSpec::default()
            }) {
                Err(Error::Metadata {
                    status: Status::Full,
                    ..
                }) => self.make_space(size)?,
                allocated => return self.client.open_allocation(&allocated?),
            }
        }
    }

    /// Frees the allocations in a random range of `size` bytes.
    fn make_space(&mut self, size: u64) -> Result<(), Error> {
        print_report(&Ok(Event::ClusterFull));
        let start = self.random.u64(..=self.client.size() - size);
        let overlaps =
            |other: &&Allocation| other.addr < start + size && start < other.addr + other.capacity;
        for allocation in self.client.allocations()?.iter().filter(overlaps) {
            print_report(&Ok(self.free(allocation)?));
        }
        Ok(())
    }

    fn publish(&mut self, array: Array) -> Result<Event, Failure> {
        let Allocation { addr, size, .. } = *array.allocation();
        let name = self.choose_name();
        self.session.current()?.publish(
            array.allocation(),
            &name,
            array.contents.labels(),
            Replaces::Anything,
        )?;
        self.keep(array);
        if size < BLOCK_SIZE / 2 {
            Ok(Event::CreatedInOneBlock)
        } else if addr / K == (addr + size - 1) / K {
            Ok(Event::CreatedOnOneServer)
        } else {
            Ok(Event::CreatedAcrossServers)
        }
    }

    fn remove(&mut self) -> Result<Event, Failure> {
        let array = self.choose_array();
        Ok(self.free(array.allocation())?)
    }

    fn free(&self, allocation: &Allocation) -> Result<Event, Error> {
        self.session
            .current()?
            .free(allocation.addr, Some(allocation.generation))?;
        Ok(Event::Removed)
    }

    /// Shrinks, grows or moves an array.
    fn resize(&mut self) -> Result<Event, Failure> {
        let array = self.choose_array();
        let Allocation {
            addr, generation, ..
        } = *array.allocation();
        let min_size = array.contents.min_size;
        let size = self.random.u64(min_size..=(2 * min_size).min(2 * K));
        let resized = self
            .session
            .current()?
            .resize(addr, size, Some(generation))?;
        self.keep(Array {
            handle: self.client.open_allocation(&resized)?,
            ..array
        });
        Ok(Event::Resized)
    }

    fn open_by_name(&mut self) -> Result<Event, Failure> {
        let name = self.choose_name();
        self.keep(Array::from_handle(self.client.open(&name)?));
        Ok(Event::Opened)
    }

    fn open_from_listing(&mut self) -> Result<Event, Failure> {
        let mut named = self.client.allocations()?;
        named.retain(|allocation| allocation.name.is_some());
        let Some(allocation) = self.random.choice(named) else {
            return Ok(Event::LeaseBroken);
        };
        self.keep(Array::from_handle(
            self.client.open_allocation(&allocation)?,
        ));
        Ok(Event::Opened)
    }
}

/// Operations on bytes.
impl Worker {
    /// Writes the bytes of an array again.
    fn write(&mut self) -> Result<Event, Failure> {
        let array = self.choose_array();
        let range = self.choose_range(&array);
        let bytes = array.contents.bytes(&range);
        let written = match self.random.u32(..3) {
            0 => array.handle.write_at(range.start, &bytes),
            1 => array
                .handle
                .scatter(&[range.start; 2], bytes.len(), &bytes.repeat(2)),
            _ => {
                let mut batch = self.client.batch();
                batch.on(&array.handle).write(range.start, &bytes);
                batch.run().remove(0).map(drop)
            }
        };
        match written {
            Ok(()) => Ok(Event::Written),
            Err(error) => self
                .check_rejection(&array, error)
                .map(|()| Event::WriteRejected),
        }
    }

    /// Reads a part of an array, and compares it.
    fn read(&mut self) -> Result<Event, Failure> {
        let array = self.choose_array();
        let range = self.choose_range(&array);
        let mut buffer = vec![0; (range.end - range.start) as usize];
        let (method, read) = match self.random.u32(..3) {
            0 => ("plain", array.handle.read_at(range.start, &mut buffer)),
            1 => (
                "vectored",
                array
                    .handle
                    .gather(&[range.start], buffer.len(), &mut buffer),
            ),
            _ => (
                "batch",
                self.read_in_batch(&array, range.start, &mut buffer),
            ),
        };
        // A failed read may leave zeros anywhere in the buffer, but no byte of another array.
        let contents = if read.is_ok() {
            array.contents
        } else {
            Contents {
                min_size: 0,
                ..array.contents
            }
        };
        let source = || {
            format!(
                "a {method} read of {range:?} with the result {read:?}: {:?}",
                array.allocation()
            )
        };
        contents.check(range.start, &buffer, source)?;
        match read {
            Ok(()) => Ok(Event::Read),
            Err(error) => self
                .check_rejection(&array, error)
                .map(|()| Event::ReadRejected),
        }
    }

    /// Reads in a batch that also has an item for another handle, which may have ended or not.
    fn read_in_batch(
        &mut self,
        array: &Array,
        offset: u64,
        buffer: &mut [u8],
    ) -> Result<(), Error> {
        let other = self.choose_array();
        let mut batch = self.client.batch();
        batch.on(&other.handle).read(0, 1);
        batch.on(&array.handle).read_into(offset, buffer);
        batch.run().remove(1).map(drop)
    }

    /// Succeeds if the error is a rejection, and the array has ended indeed.
    fn check_rejection(&self, array: &Array, error: Error) -> Result<(), Failure> {
        if !matches!(
            error,
            Error::Metadata {
                status: Status::NotFound,
                ..
            }
        ) {
            return Err(error.into());
        }
        let opened = array.allocation();
        match self.client.admin().peek_allocation_at(opened.addr)? {
            Some(present) if present.generation == opened.generation => Err(Violation::WrongError(
                format!("{present:?} exists, and is rejected: {error}"),
            )
            .into()),
            _ => Ok(()),
        }
    }
}

/// Random choices.
impl Worker {
    /// Keeps a handle in place of a random one. So a few handles get very old.
    fn keep(&mut self, array: Array) {
        if self.arrays.len() == HANDLES {
            self.arrays.remove(self.random.usize(..HANDLES));
        }
        self.arrays.push(array);
    }

    /// The newest array, or any one.
    fn choose_array(&mut self) -> Array {
        let count = self.arrays.len();
        let at = if self.random.bool() {
            count - 1
        } else {
            self.random.usize(..count)
        };
        self.arrays[at].clone()
    }

    /// All offsets of an array, or some.
    fn choose_range(&mut self, array: &Array) -> Range<u64> {
        let size = array.handle.size();
        let start = self.random.u64(..size);
        match self.random.u32(..3) {
            0 => 0..size,
            1 => start..self.random.u64(start + 1..=size),
            _ => start..size.min(start + 8),
        }
    }

    fn choose_name(&mut self) -> String {
        format!("array-{}", self.random.u32(..NAMES))
    }
}

impl Array {
    fn from_handle(handle: Client) -> Array {
        let contents = Contents::from_labels(&handle.allocation().expect("a handle").labels);
        Array { handle, contents }
    }

    fn allocation(&self) -> &Allocation {
        self.handle.allocation().expect("a handle")
    }
}

impl Failure {
    /// An event if a fault or another worker explains the failure, and a violation otherwise.
    fn into_report(self) -> Result<Event, Violation> {
        match self {
            Failure::Call(Error::Metadata { .. }) => Ok(Event::LeaseBroken),
            Failure::Call(
                Error::Unavailable(_) | Error::Timeout(_) | Error::Busy(_) | Error::Unknown(_),
            ) => Ok(Event::Interrupted),
            Failure::Call(error) => Err(Violation::WrongError(format!("{error:?}"))),
            Failure::Violation(violation) => Err(violation),
        }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure::Call(error)
    }
}

impl From<Violation> for Failure {
    fn from(violation: Violation) -> Failure {
        Failure::Violation(violation)
    }
}
