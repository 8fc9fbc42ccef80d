//! [`Cluster`]: memory, atomics, allocations and locks.

use std::ffi::CString;
use std::path::PathBuf;
use std::sync::Arc;

use mcomp_client::meta::{self, AllocationSpec, Fence, Replaces};
use mcomp_client::{
    AccumulateOp, AtomicOp, BatchOutcome, Cluster as Client, ElementType, Error, Options, Outcome,
    RenewedSession, Session, Signal, Status, UserfaultLevel, ask_seeds,
};
use mcomp_config::{Config, HostPort, Search, parse_seeds};
use pyo3::IntoPyObjectExt;
use pyo3::exceptions::{PyRuntimeWarning, PyValueError};
use pyo3::prelude::*;
use pyo3::types::PyBytes;

use crate::buffer::{Buffer, Mapping, Offsets, ReleaseMapping};
use crate::error::{call, cancellation, duration, exception, exception_of, time_limit};

mod lock;

pub(crate) use lock::Lock;

/// A client of one cluster, or a handle of one allocation. Addresses and lengths are in bytes.
#[derive(Clone)]
#[pyclass(frozen, weakref, module = "mcomp._core")]
pub(crate) struct Cluster {
    pub(crate) client: Client,
    /// Contents of its mcomp.cfg.
    pub(crate) settings: Arc<Config>,
    /// Name of the cluster.
    #[pyo3(get)]
    name: String,
    /// Absolute path of its mcomp.cfg, or `seeds:` and its seeds.
    #[pyo3(get)]
    config: PathBuf,
    /// Number of the fencing token that requests carry, if any.
    #[pyo3(get)]
    fence: Option<u64>,
    /// Shared with all handles.
    pub(crate) session: Arc<RenewedSession>,
}

/// An operation, the client or handle of its address, the address, and an operand.
type BatchItem<'py> = (String, Bound<'py, Cluster>, u64, Bound<'py, PyAny>);

/// A handle, and the address of a word in it.
type Counter<'py> = (Bound<'py, Cluster>, u64);

/// A piece of allocated cluster memory, as returned by `mcomp.alloc`.
///
/// Pass it as the place to `mcomp.read`, `mcomp.write` and similar calls, or to `mcomp.free`. Once
/// the memory has been freed, those calls raise `FileNotFoundError`, even if its address has been
/// reused. The attributes describe the allocation when it was returned, and are never updated.
///
/// Examples
/// --------
/// >>> allocation = mcomp.alloc(16, "buffer")
/// >>> assert (allocation.name, allocation.size) == ("buffer", 16)
/// >>> mcomp.write((allocation, 8), b"hi")
/// >>> mcomp.free(allocation)
#[pyclass(frozen, module = "mcomp._core")]
pub(crate) struct Allocation(meta::Allocation);

#[pymethods]
impl Allocation {
    /// The address of the first byte in the cluster's address space. See also `is_split`.
    #[getter]
    fn addr(&self) -> u64 {
        self.0.addr
    }

    /// The size in bytes.
    #[getter]
    fn size(&self) -> u64 {
        self.0.size
    }

    /// An ID that the cluster never reuses. It distinguishes allocations with the same address.
    #[getter]
    fn generation(&self) -> u64 {
        self.0.generation
    }

    /// The name, or None for an unnamed allocation.
    #[getter]
    fn name(&self) -> Option<&str> {
        self.0.name.as_deref()
    }

    /// The allocation's metadata, as a list of (key, value) pairs of strings.
    #[getter]
    fn labels(&self) -> Vec<(String, String)> {
        self.0.labels.clone()
    }

    /// Whether the allocation consists of separate extents on several servers.
    ///
    /// If so, its addresses are not contiguous, and `addr` only serves to identify it.
    #[getter]
    fn is_split(&self) -> bool {
        self.0.is_split()
    }

    fn __repr__(&self) -> String {
        format!(
            "<mcomp.Allocation of {} bytes at {}>",
            self.0.size, self.0.addr
        )
    }
}

impl From<meta::Allocation> for Allocation {
    fn from(allocation: meta::Allocation) -> Allocation {
        Allocation(allocation)
    }
}

impl Cluster {
    /// A handle for the owner of a lock or a lease.
    pub(crate) fn fenced(&self, fence: Fence) -> Cluster {
        Cluster {
            client: self.client.fenced(fence),
            fence: Some(fence.number),
            ..self.clone()
        }
    }

    /// Runs a call for memory.
    fn access<T: Send>(
        &self,
        py: Python<'_>,
        run: impl FnOnce(&Client) -> Result<T, Error> + Send,
    ) -> PyResult<T> {
        call(py, || {
            run(&self.client).map_err(|error| self.with_name(error))
        })
    }

    /// Puts the name of a handle's allocation into the error that reports its end.
    fn with_name(&self, error: Error) -> Error {
        let name = self
            .client
            .allocation()
            .and_then(|allocation| allocation.name.as_ref());
        match (error, name) {
            (
                Error::Metadata {
                    status: status @ Status::NotFound,
                    ..
                },
                Some(name),
            ) => {
                let message = format!(
                    "{name:?} was removed or replaced after it was opened: attach it again"
                );
                Error::Metadata { status, message }
            }
            (error, _) => error,
        }
    }

    /// Runs a write that increments the word at `addr` of `counters`.
    fn signal(
        &self,
        py: Python<'_>,
        (counters, addr): (&Cluster, u64),
        write: impl FnOnce(&Client, Signal<'_>) -> Result<(), Error> + Send,
    ) -> PyResult<()> {
        // The error of an allocation that has ended does not say which one it was.
        let with_name = |error| match counters.client.read_vec(addr, 8) {
            Err(
                ended @ Error::Metadata {
                    status: Status::NotFound,
                    ..
                },
            ) => counters.with_name(ended),
            _ => self.with_name(error),
        };
        call(py, || {
            let signal = Signal {
                counters: &counters.client,
                addr,
            };
            match write(&self.client, signal) {
                Err(
                    error @ Error::Metadata {
                        status: Status::NotFound,
                        ..
                    },
                ) => Err(with_name(error)),
                result => result,
            }
        })
    }

    /// Runs a command. If the session turns out to have ended, for example with a restore, a new
    /// one runs it.
    fn command<T: Send>(
        &self,
        py: Python<'_>,
        run: impl Fn(&Session) -> Result<T, Error> + Sync,
    ) -> PyResult<T> {
        call(py, || match run(&*self.session.current()?) {
            Err(Error::Metadata {
                status: Status::NoSession,
                ..
            }) => run(&*self.session.current()?),
            result => result,
        })
    }
}

/// Finds the value that has this name.
fn named<T: Copy + ToString>(all: &[T], name: &str) -> PyResult<T> {
    let names = || all.iter().map(T::to_string).collect::<Vec<_>>().join(", ");
    let found = all.iter().find(|value| value.to_string() == name);
    found.copied().ok_or_else(|| {
        PyValueError::new_err(format!("{name:?} is unknown: use one of {}", names()))
    })
}

#[pymethods]
impl Cluster {
    /// Reads mcomp.cfg, or asks the seeds, which are separated by commas. The first call that needs
    /// a server connects to it.
    #[new]
    fn new(
        py: Python<'_>,
        config: Option<PathBuf>,
        seeds: Option<&str>,
        timeout: Option<f64>,
        pager_program: PathBuf,
    ) -> PyResult<Cluster> {
        let seeds = seeds
            .map(parse_seeds)
            .transpose()
            .map_err(|error| PyValueError::new_err(error.to_string()))?;
        let config = py
            .detach(|| Config::of_client(seeds.unwrap_or_default(), &Search::of_process(config)))
            .map_err(|error| exception(py, "config", Outcome::Fail, &error.to_string()))?;
        for file in config.distrusted() {
            PyErr::warn(
                py,
                &py.get_type::<PyRuntimeWarning>(),
                &CString::new(file.to_string())?,
                1,
            )?;
        }
        let config = call(py, || ask_seeds(config, &cancellation()))?;
        let mut options = Options::from_config(&config);
        options.cancellation = cancellation();
        options.pager_program = pager_program;
        if let Some(timeout) = timeout {
            options.timeout = duration(timeout)?;
        }
        let client = call(py, || Client::with_options(options))?;
        let seeds: Vec<&str> = config.seeds().iter().map(HostPort::as_str).collect();
        let path = if seeds.is_empty() {
            std::path::absolute(config.path())?
        } else {
            format!("seeds:{}", seeds.join(",")).into()
        };
        let session = Arc::new(RenewedSession::new(client.clone()));
        let name = config.name().to_owned();
        Ok(Cluster {
            client,
            settings: Arc::new(config),
            name,
            config: path,
            fence: None,
            session,
        })
    }

    /// A handle whose addresses are offsets in the allocation. Its calls fail after the allocation
    /// has ended.
    fn open(&self, py: Python<'_>, allocation: &Allocation) -> PyResult<Cluster> {
        let client = call(py, || self.client.open_allocation(&allocation.0))?;
        Ok(Cluster {
            client,
            ..self.clone()
        })
    }

    /// Present size of the address space, or size of the allocation of a handle.
    #[getter]
    fn size(&self, py: Python<'_>) -> PyResult<u64> {
        if self.client.allocation().is_some() {
            Ok(self.client.size())
        } else {
            call(py, || self.client.present_size())
        }
    }

    /// The server and the bytes of each part, for rows that are divided among `servers`; none
    /// stands for all.
    fn split_rows(
        &self,
        py: Python<'_>,
        rows: u64,
        row_bytes: u64,
        servers: Vec<u32>,
    ) -> PyResult<Vec<(u32, u64)>> {
        call(py, || self.client.split_rows(rows, row_bytes, &servers))
    }

    /// The home server of each shard, and the offset at which it ends.
    fn shard_ends(&self) -> Vec<(u32, u64)> {
        self.client
            .shards()
            .into_iter()
            .map(|shard| (shard.server, shard.bytes.end))
            .collect()
    }

    /// IP address of a server.
    fn host(&self, py: Python<'_>, server: u32) -> PyResult<String> {
        call(py, || self.client.host(server)).map(|address| address.to_string())
    }

    fn is_on_this_machine(&self, py: Python<'_>, server: u32) -> PyResult<bool> {
        call(py, || self.client.is_on_this_machine(server))
    }

    fn local_server(&self, py: Python<'_>) -> PyResult<Option<u32>> {
        call(py, || self.client.local_server())
    }

    fn read<'py>(
        &self,
        py: Python<'py>,
        addr: u64,
        length: usize,
    ) -> PyResult<Bound<'py, PyBytes>> {
        // Before memory is allocated for a length that cannot be right.
        call(py, || self.client.range(addr, length as u64))?;
        PyBytes::new_with(py, length, |bytes| {
            self.access(py, |client| client.read_at(addr, bytes))
        })
    }

    /// Reads as many bytes as `into` has. It may be a mapping of the same bytes.
    fn read_into(&self, py: Python<'_>, addr: u64, into: &Bound<'_, PyAny>) -> PyResult<()> {
        let mut buffer = Buffer::writable(into)?;
        let bytes = buffer.bytes_mut();
        self.access(py, |client| client.read_at(addr, bytes))
    }

    /// Writes `data`. It may be a mapping of the same bytes.
    fn write(&self, py: Python<'_>, addr: u64, data: &Bound<'_, PyAny>) -> PyResult<()> {
        let buffer = Buffer::readable(data)?;
        let bytes = buffer.bytes();
        self.access(py, |client| client.write_at(addr, bytes))
    }

    /// Whether `buffer` lies in a mapping. It may then overlap the memory, and must be copied in
    /// one call.
    #[staticmethod]
    fn is_mapped(buffer: &Bound<'_, PyAny>) -> PyResult<bool> {
        Ok(mcomp_client::mapped_address(Buffer::readable(buffer)?.bytes().as_ptr()).is_some())
    }

    /// Reads `length` bytes from each offset into `into`, one run after the other. `offsets` is a
    /// buffer of uint64.
    fn gather(
        &self,
        py: Python<'_>,
        offsets: Offsets,
        length: usize,
        into: &Bound<'_, PyAny>,
    ) -> PyResult<()> {
        let mut buffer = Buffer::writable(into)?;
        let bytes = buffer.bytes_mut();
        self.access(py, |client| client.gather(&offsets.0, length, bytes))
    }

    /// Writes `length` bytes of `data` to each offset, one run after the other. `offsets` is a
    /// buffer of uint64.
    fn scatter(
        &self,
        py: Python<'_>,
        offsets: Offsets,
        length: usize,
        data: &Bound<'_, PyAny>,
    ) -> PyResult<()> {
        let buffer = Buffer::readable(data)?;
        let bytes = buffer.bytes();
        self.access(py, |client| client.scatter(&offsets.0, length, bytes))
    }

    /// Like `scatter`, but the servers combine each element with that of `data`. `op` is "add",
    /// "min" or "max", and `dtype` a code of NumPy such as "f4".
    fn accumulate(
        &self,
        py: Python<'_>,
        op: &str,
        dtype: &str,
        offsets: Offsets,
        length: usize,
        data: &Bound<'_, PyAny>,
    ) -> PyResult<()> {
        let op = named(AccumulateOp::ALL, op)?;
        let element = named(ElementType::ALL, dtype)?;
        let buffer = Buffer::readable(data)?;
        let bytes = buffer.bytes();
        self.access(py, |client| {
            client.accumulate_runs(op, element, &offsets.0, length, bytes)
        })
    }

    /// Maps the allocation of a handle into the process, or `length` bytes of it.
    #[pyo3(signature = (is_read_only, addr=0, length=None))]
    fn map(
        &self,
        py: Python<'_>,
        is_read_only: bool,
        addr: u64,
        length: Option<u64>,
    ) -> PyResult<Mapping> {
        let map_range = if is_read_only {
            Client::map_range_read_only
        } else {
            Client::map_range
        };
        let mapping = self.access(py, |client| {
            let length = match length {
                Some(length) => length,
                None => client.present_size()?,
            };
            map_range(client, addr, length)
        })?;
        // The warning may raise, and the drop must release the interpreter lock then.
        let userfault = mapping.userfault_level();
        let mapping = Mapping::new(mapping);
        if userfault == UserfaultLevel::Plain
            && let Some(limit) = userfault.limit()
        {
            let text = CString::new(format!("without userfaultfd, {limit}: see `mcomp doctor`"))?;
            PyErr::warn(py, &py.get_type::<PyRuntimeWarning>(), &text, 1)?;
        }
        Ok(mapping)
    }

    /// Fetches bytes in release mode.
    fn map_release(&self, py: Python<'_>, addr: u64, length: u64) -> PyResult<ReleaseMapping> {
        self.access(py, |client| client.map_release_range(addr, length))
            .map(ReleaseMapping)
    }

    /// CRC-32 of the bytes. The servers compute it.
    fn checksum(&self, py: Python<'_>, addr: u64, length: u64) -> PyResult<u32> {
        self.access(py, |client| client.checksum(addr, length))
    }

    fn fill(&self, py: Python<'_>, addr: u64, length: u64, byte: u8) -> PyResult<()> {
        self.access(py, |client| client.fill(addr, length, byte))
    }

    /// Adds to 8 bytes, modulo 2^64, and returns the value before.
    fn add(&self, py: Python<'_>, addr: u64, delta: u64) -> PyResult<u64> {
        self.access(py, |client| client.fetch_add(addr, delta))
    }

    /// Stores `new` in 8 bytes if they contain `expected`. Returns whether they did, and the value
    /// before.
    fn compare_exchange(
        &self,
        py: Python<'_>,
        addr: u64,
        expected: u64,
        new: u64,
    ) -> PyResult<(bool, u64)> {
        self.access(py, |client| client.compare_exchange(addr, expected, new))
            .map(|done| (done.swapped, done.previous))
    }

    /// Waits until 8 bytes differ from `seen`, and returns them; `None` after `timeout` seconds.
    fn wait(
        &self,
        py: Python<'_>,
        addr: u64,
        seen: u64,
        timeout: Option<f64>,
    ) -> PyResult<Option<u64>> {
        let timeout = time_limit(timeout)?;
        self.access(py, |client| client.wait(addr, seen, timeout))
    }

    fn notify(&self, py: Python<'_>, addr: u64) -> PyResult<bool> {
        self.access(py, |client| client.notify(addr))
    }

    /// Waits until `parties` callers have arrived at 8 bytes, at most for `timeout` seconds.
    /// Returns the number of the round.
    fn barrier_at(
        &self,
        py: Python<'_>,
        addr: u64,
        parties: u32,
        timeout: Option<f64>,
    ) -> PyResult<u64> {
        let timeout = time_limit(timeout)?;
        self.access(py, |client| client.barrier(addr, parties)?.wait(timeout))
    }

    /// Like `write`, and then adds 1 to the 8 bytes of `signal`, a handle and an address.
    fn write_and_signal(
        &self,
        py: Python<'_>,
        addr: u64,
        data: &Bound<'_, PyAny>,
        signal: Counter<'_>,
    ) -> PyResult<()> {
        let buffer = Buffer::readable(data)?;
        let bytes = buffer.bytes();
        self.signal(py, (signal.0.get(), signal.1), |client, signal| {
            client.write_and_signal(addr, bytes, signal)
        })
    }

    /// Like `scatter`, with the signal of `write_and_signal`.
    fn scatter_and_signal(
        &self,
        py: Python<'_>,
        offsets: Offsets,
        length: usize,
        data: &Bound<'_, PyAny>,
        signal: Counter<'_>,
    ) -> PyResult<()> {
        let buffer = Buffer::readable(data)?;
        let bytes = buffer.bytes();
        let counter = (signal.0.get(), signal.1);
        self.signal(py, counter, |client, signal| {
            client.scatter_and_signal(&offsets.0, length, bytes, signal)
        })
    }

    /// Sends items together. Returns the value or the exception of each.
    fn batch(&self, py: Python<'_>, items: Vec<BatchItem<'_>>) -> PyResult<Vec<Py<PyAny>>> {
        let mut batch = self.client.batch();
        for (operation, handle, addr, operand) in &items {
            batch.on(&handle.get().client);
            match operation.as_str() {
                "read" => batch.read(*addr, operand.extract()?),
                "write" => batch.write(*addr, operand.extract::<&[u8]>()?),
                "add" => batch.atomic(*addr, AtomicOp::Add, operand.extract()?),
                _ => {
                    return Err(PyValueError::new_err(format!(
                        "a batch has no operation {operation:?}"
                    )));
                }
            };
        }
        let to_python = |(result, (_, handle, ..)): (_, &BatchItem<'_>)| match result {
            Ok(BatchOutcome::Bytes(bytes)) => bytes.into_py_any(py),
            Ok(BatchOutcome::Previous(value)) => value.into_py_any(py),
            Ok(_) => Ok(py.None()),
            Err(error) => exception_of(py, &handle.get().with_name(error)).into_py_any(py),
        };
        call(py, || Ok(batch.run()))?
            .into_iter()
            .zip(&items)
            .map(to_python)
            .collect()
    }

    /// Allocates zeros. An ephemeral allocation ends with the session of this process, unless it is
    /// published.
    #[pyo3(signature = (size, name, labels, is_ephemeral, parts = Vec::new()))]
    fn allocate(
        &self,
        py: Python<'_>,
        size: u64,
        name: Option<String>,
        mut labels: Vec<(String, String)>,
        is_ephemeral: bool,
        parts: Vec<(u32, u64)>,
    ) -> PyResult<Allocation> {
        if is_ephemeral {
            labels.push((meta::EPHEMERAL.0.to_owned(), meta::EPHEMERAL.1.to_owned()));
        }
        let spec = AllocationSpec {
            size,
            name,
            labels,
            parts,
            ..AllocationSpec::default()
        };
        let allocation = self.command(py, |session| session.allocate(spec.clone()))?;
        // The interpreter would run a pending handler before the caller has the result.
        if let Err(exception) = py.check_signals() {
            drop(self.free(py, allocation.addr, allocation.generation));
            return Err(exception);
        }
        Ok(Allocation(allocation))
    }

    /// Gives a name and labels to an allocation. An allocation that `replace` allows loses the name
    /// at the same instant.
    fn publish(
        &self,
        py: Python<'_>,
        allocation: &Allocation,
        name: &str,
        labels: Vec<(String, String)>,
        replace: &Bound<'_, PyAny>,
    ) -> PyResult<Allocation> {
        let replaces = match replace.cast::<Allocation>() {
            Ok(old) => Replaces::Generation(old.get().0.generation),
            Err(_) if replace.is_truthy()? => Replaces::Anything,
            Err(_) => Replaces::Nothing,
        };
        call(py, || {
            self.session
                .current()?
                .publish(&allocation.0, name, labels, replaces)
        })
        .map(Allocation::from)
    }

    /// Frees the unpublished allocations of this process that have the label, now or as soon as the
    /// servers reply.
    fn discard(&self, py: Python<'_>, label: (String, String)) {
        py.detach(|| self.session.discard(label));
    }

    /// Moves an allocation to the name `target`, and frees the one that had this name.
    fn rename(&self, py: Python<'_>, source: &str, target: &str) -> PyResult<()> {
        self.command(py, |session| session.rename(source, target))
            .map(drop)
    }

    /// Frees the allocation that has the name.
    fn free_named(&self, py: Python<'_>, name: &str) -> PyResult<()> {
        self.command(py, |session| session.free_named(name))
            .map(drop)
    }

    /// Frees an allocation if it still has this generation.
    fn free(&self, py: Python<'_>, addr: u64, generation: u64) -> PyResult<()> {
        self.command(py, |session| session.free(addr, Some(generation)))
            .map(drop)
    }

    /// The allocation that has the name, if any.
    fn find(&self, py: Python<'_>, name: &str) -> PyResult<Option<Allocation>> {
        Ok(call(py, || self.client.allocation_named(name))?.map(Allocation::from))
    }

    /// The allocation that contains the address, if any.
    fn find_at(&self, py: Python<'_>, addr: u64) -> PyResult<Option<Allocation>> {
        Ok(call(py, || self.client.allocation_at(addr))?.map(Allocation::from))
    }

    /// The allocations whose names begin with `prefix`, by name.
    fn with_prefix(&self, py: Python<'_>, prefix: &str) -> PyResult<Vec<Allocation>> {
        let found = call(py, || self.client.allocations_with_prefix(prefix))?;
        Ok(found.into_iter().map(Allocation::from).collect())
    }

    /// Takes a lock, and waits for it at most for `wait` seconds.
    fn lock(slf: &Bound<'_, Self>, name: &str, wait: f64) -> PyResult<Lock> {
        let cluster = slf.get();
        let wait = duration(wait)?;
        let lock = cluster.command(slf.py(), |session| session.lock(name, wait))?;
        Ok(Lock::new(lock, slf.clone().unbind()))
    }

    /// Waits until `parties` callers have arrived, at most for `wait` seconds. Returns the id of
    /// the round.
    fn barrier(&self, py: Python<'_>, name: &str, parties: u32, wait: f64) -> PyResult<u64> {
        let wait = duration(wait)?;
        self.command(py, |session| session.barrier(name, parties, wait))
    }

    /// Accepts the present memory after a restore.
    fn reconnect(&self, py: Python<'_>) {
        py.detach(|| self.client.reconnect());
    }

    /// The status of each server as JSON, or its error.
    fn status(&self, py: Python<'_>) -> PyResult<Vec<(bool, String)>> {
        let statuses = call(py, || Ok(self.client.statuses()))?;
        let text = |status| {
            serde_json::to_string(status).map_err(|error| PyValueError::new_err(error.to_string()))
        };
        let each = statuses.iter().map(|status| match status {
            Ok(status) => Ok((true, text(status)?)),
            Err(error) => Ok((false, error.to_string())),
        });
        each.collect()
    }

    /// Ends the session of this process, which releases its locks.
    fn close(&self, py: Python<'_>) {
        // If this fails, the session expires.
        py.detach(|| drop(self.session.close()));
    }
}
