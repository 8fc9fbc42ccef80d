//! The Python class [`Cluster`], which wraps the Rust client's reads, writes, atomics, allocations
//! and locks.

use std::borrow::Cow;
use std::ffi::{CString, OsString};
use std::path::PathBuf;
use std::sync::Arc;

use mcomp_client::meta::{self, AllocationSpec, Fence, Publication, Replaces};
use mcomp_client::{
    AccumulateOp, Cluster as Client, ElementType, Error, Options, Outcome, RenewedSession, Session,
    Signal, Status, UserfaultLevel, ask_seeds,
};
use mcomp_config::{Config, ConfigError, HostPort, RunningScratch, Search, parse_seeds};
use pyo3::exceptions::{PyRuntimeWarning, PyValueError};
use pyo3::prelude::*;
use pyo3::types::PyBytes;

use crate::buffer::{Buffer, MappedCopy, Mapping, Offsets};
use crate::error::{call, cancellation, duration, exception, time_limit};
use crate::local_memory::{check_copy, retry_without_garbage};
use crate::resident::refresh_limit;
use crate::strided::{Data, Selection};

mod batch;
mod held_locks;
mod keys;
pub(crate) mod lists;
mod lock;
mod soft_reference;

use held_locks::HeldLock;
pub(crate) use keys::{AppendKey, Group, Key, Keys};
pub(crate) use lock::Lock;
pub(crate) use soft_reference::SoftReference;

/// A client for a whole cluster, or a *handle* whose addresses are offsets into one allocation.
/// Addresses and lengths are in bytes.
#[derive(Clone)]
#[pyclass(frozen, weakref, module = "mcomp._core")]
pub(crate) struct Cluster {
    pub(crate) client: Client,
    /// The client's configuration, from mcomp.cfg or from the seed servers.
    pub(crate) settings: Arc<Config>,
    /// The cluster's name.
    #[pyo3(get)]
    name: String,
    /// Where the configuration came from: either the absolute path of mcomp.cfg, or `seeds:`
    /// followed by the addresses of the seed servers.
    #[pyo3(get)]
    config: OsString,
    /// The number of the fencing token that our requests carry, if any.
    #[pyo3(get)]
    fence: Option<u64>,
    /// The session for metadata commands. It is shared with all allocations that were opened
    /// through this client.
    pub(crate) session: Arc<RenewedSession>,
}

/// The location of a 64-bit counter: a cluster or open allocation, and an address within it.
type Counter<'py> = (Bound<'py, Cluster>, u64);

/// A piece of allocated cluster memory, as returned by `mcomp.raw.alloc`.
///
/// Pass it as the place to the calls of `mcomp.raw`. Once the memory has been freed, those calls
/// raise `FileNotFoundError`, even if its address has been reused. The attributes describe the
/// allocation when it was returned, and are never updated.
///
/// Examples
/// --------
/// >>> allocation = mcomp.raw.alloc(16, "buffer")
/// >>> assert (allocation.name, allocation.size) == ("buffer", 16)
/// >>> mcomp.raw.write((allocation, 8), b"hi")
/// >>> mcomp.raw.free(allocation)
#[pyclass(frozen, module = "mcomp._core")]
pub(crate) struct Allocation(pub(crate) meta::Allocation);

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
            "<mcomp.raw.Allocation of {} bytes at {}>",
            self.0.size, self.0.addr
        )
    }
}

impl Cluster {
    /// Returns a clone whose requests carry `fence`, the fencing token of a lock or a lease.
    pub(crate) fn fenced(&self, fence: Fence) -> Cluster {
        Cluster {
            client: self.client.fenced(fence),
            fence: Some(fence.number),
            ..self.clone()
        }
    }

    /// Runs a memory operation without the GIL. If it fails because the allocation no longer
    /// exists, the exception names the allocation.
    pub(crate) fn access<T: Send>(
        &self,
        py: Python<'_>,
        run: impl FnOnce(&Client) -> Result<T, Error> + Send,
    ) -> PyResult<T> {
        call(py, || {
            run(&self.client).map_err(|error| self.with_name(error))
        })
    }

    /// Like [`Cluster::access`], for an operation that changes memory.
    pub(crate) fn modify<T: Send>(
        &self,
        py: Python<'_>,
        run: impl FnOnce(&Client) -> Result<T, Error> + Send,
    ) -> PyResult<T> {
        self.access(py, |_| run(&*self.writer()?))
    }

    /// Returns the client for a write, which [this thread's locks](held_locks) fence.
    pub(crate) fn writer(&self) -> Result<Cow<'_, Client>, Error> {
        Ok(match self.thread_fence()? {
            Some(fence) => Cow::Owned(self.client.fenced(fence)),
            None => Cow::Borrowed(&self.client),
        })
    }

    /// If `error` says that our allocation no longer exists, replaces its message with one that
    /// names the allocation. Other errors are returned unchanged.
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

    /// Runs `write`, which writes data and then signals its arrival by incrementing the 64-bit
    /// counter at `addr` in `counters`.
    fn signal(
        &self,
        py: Python<'_>,
        (counters, addr): (&Cluster, u64),
        write: impl FnOnce(&Client, Signal<'_>) -> Result<(), Error> + Send,
    ) -> PyResult<()> {
        // A "not found" error doesn't say whether the data's or the counter's allocation is gone.
        // We read the counter to find out, so that the message names the right one.
        let with_name = |error| match counters.client.read_vec(addr, 8) {
            Err(ended) if ended.is_metadata(Status::NotFound) => counters.with_name(ended),
            _ => self.with_name(error),
        };
        let signaled = || {
            let counters = &*counters.writer()?;
            write(&*self.writer()?, Signal { counters, addr })
        };
        call(py, || match signaled() {
            Err(error) if error.is_metadata(Status::NotFound) => Err(with_name(error)),
            result => result,
        })
    }

    /// Runs a metadata command in this process's session, without the GIL.
    fn command<T: Send>(
        &self,
        py: Python<'_>,
        run: impl Fn(&Arc<Session>) -> Result<T, Error> + Sync,
    ) -> PyResult<T> {
        call(py, || self.session.run(&run))
    }

    /// Like [`Cluster::command`], but fails if this thread has lost a lock.
    fn command_under_locks<T: Send>(
        &self,
        py: Python<'_>,
        run: impl Fn(&Arc<Session>) -> Result<T, Error> + Sync,
    ) -> PyResult<T> {
        self.command(py, |session| {
            self.check_thread_locks()?;
            run(session)
        })
    }

    /// Returns the session in which to publish our drafts, unless this thread has lost a lock.
    fn publisher(&self) -> Result<Arc<Session>, Error> {
        let session = self.session.current()?;
        self.check_thread_locks()?;
        Ok(session)
    }
}

/// `has_path` says whether the caller has named a file, instead of using the default one.
fn config_exception(py: Python<'_>, error: &ConfigError, has_path: bool) -> PyErr {
    let remedy = match error {
        // A new cluster wouldn't have the user's arrays.
        ConfigError::NotFound { running, .. } if !running.is_empty() => {
            "set $MCOMP_CONFIG to the mcomp.cfg of your cluster"
        }
        _ => {
            "call mcomp.scratch() to start a temporary cluster, or name the mcomp.cfg of a running \
             one in $MCOMP_CONFIG or connect()"
        }
    };
    let line: fn(&RunningScratch) -> String = if has_path {
        |running| match &running.name {
            Some(name) => format!("cluster = mcomp.connect(name={name:?})"),
            None => format!("cluster = mcomp.connect({:?})", running.config),
        }
    } else {
        // Unlike `connect`, these also apply to a module-level call that has just failed.
        |running| match &running.name {
            Some(name) => format!("mcomp.scratch(name={name:?})"),
            None => format!(
                "import os; os.environ[\"MCOMP_CONFIG\"] = {:?}",
                running.config
            ),
        }
    };
    let message = error.to_string_with(remedy, line);
    exception(py, "config", Outcome::Fail, &message)
}

/// Returns the element of `all` whose string form is `name`, or raises a `ValueError` that lists
/// the valid names.
fn named<T: Copy + ToString>(all: &[T], name: &str) -> PyResult<T> {
    let names = || all.iter().map(T::to_string).collect::<Vec<_>>().join(", ");
    let found = all.iter().find(|value| value.to_string() == name);
    found.copied().ok_or_else(|| {
        PyValueError::new_err(format!("{name:?} is unknown: use one of {}", names()))
    })
}

#[pymethods]
impl Cluster {
    /// Creates a client, either from mcomp.cfg or by asking `seeds`, a comma-separated list of
    /// server addresses. Connections for reads and writes are opened lazily, by the first call that
    /// needs each server.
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
        let has_path = config.is_some();
        let config = py
            .detach(|| Config::of_client(seeds.unwrap_or_default(), &Search::of_process(config)))
            .map_err(|error| config_exception(py, &error, has_path))?;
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
            options.default_timeout = None;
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
            config: path.into_os_string(),
            fence: None,
            session,
        })
    }

    /// Returns a *handle*: a `Cluster` whose addresses are offsets into `allocation`. Its calls
    /// fail once the allocation no longer exists.
    fn open(&self, py: Python<'_>, allocation: &Allocation) -> PyResult<Cluster> {
        let client = call(py, || self.client.open_allocation(&allocation.0))?;
        Ok(Cluster {
            client,
            ..self.clone()
        })
    }

    /// The current size of the address space in bytes or, if this is a handle for one allocation,
    /// the size of that allocation.
    #[getter]
    fn size(&self, py: Python<'_>) -> PyResult<u64> {
        if self.client.allocation().is_some() {
            Ok(self.client.size())
        } else {
            call(py, || self.client.present_size())
        }
    }

    /// Divides `size` bytes evenly among `servers`, or among all servers if that list is empty.
    /// Returns each part's server and size in bytes.
    fn split_bytes(
        &self,
        py: Python<'_>,
        size: u64,
        servers: Vec<u32>,
    ) -> PyResult<Vec<(u32, u64)>> {
        call(py, || self.client.split_rows(size, 1, &servers))
    }

    /// The number of servers that store each block.
    #[getter]
    fn replicas(&self) -> u32 {
        self.client.replicas()
    }

    /// Whether the cluster saves snapshots by itself, on a schedule or when it ends.
    #[getter]
    fn saves(&self) -> bool {
        self.settings.snapshot().every.is_some() || self.settings.job_folder().is_some()
    }

    /// Returns a clone whose requests carry a fencing token, which [`Lock`] has encoded.
    fn with_token(&self, token: [u8; Fence::LEN]) -> Cluster {
        let (fence, _) = Fence::parse(&token).expect("the token has the right length");
        self.fenced(fence)
    }

    /// Returns the allocation's last child. The children of an array are its key tables.
    fn last_child(&self, py: Python<'_>) -> PyResult<Option<Allocation>> {
        let child = self.access(py, Client::last_child)?;
        Ok(child.map(Allocation))
    }

    /// Returns whether each allocation has children, waiting for at most `timeout` seconds.
    fn have_children(
        &self,
        py: Python<'_>,
        allocations: Vec<PyRef<'_, Allocation>>,
        timeout: f64,
    ) -> PyResult<Vec<bool>> {
        let timeout = duration(timeout)?;
        let mut parents = Vec::new();
        for allocation in allocations {
            parents.push(meta::ParentId {
                addr: allocation.0.addr,
                generation: allocation.0.generation,
            });
        }
        self.access(py, |client| client.have_children(&parents, timeout))
    }

    /// Returns the servers that store the allocation, in the order of its contents.
    fn servers(&self) -> Vec<u32> {
        let shards = self.client.shards().into_iter();
        shards.map(|shard| shard.server).collect()
    }

    /// Returns the server addresses that this client has learned at run time, beyond those it was
    /// configured with.
    fn learned_addresses(&self) -> Vec<String> {
        self.client.admin().learned_addresses()
    }

    /// Stores fallback addresses, from which we request the server list if no known server replies.
    fn suggest_addresses(&self, addresses: Vec<String>) {
        self.client.admin().suggest_addresses(addresses);
    }

    /// Returns the IP address of a server's machine.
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
        refresh_limit(py)?;
        // Check the bounds first, so that an invalid length doesn't make us allocate a huge `bytes`
        // object.
        call(py, || self.client.range(addr, length as u64))?;
        check_copy(py, length as u64, "use raw.read() on smaller parts")?;
        PyBytes::new_with(py, length, |bytes| {
            self.access(py, |client| client.read_at(addr, bytes))
        })
    }

    /// Fills the buffer `into` with the bytes starting at `addr`. The buffer can be mapped cluster
    /// memory, even if it overlaps those bytes.
    fn read_into(&self, py: Python<'_>, addr: u64, into: &Bound<'_, PyAny>) -> PyResult<()> {
        let mut buffer = Buffer::writable(into)?;
        let bytes = buffer.bytes_mut();
        refresh_limit(py)?;
        self.access(py, |client| client.read_at(addr, bytes))
    }

    /// Writes `data` to `addr`. `data` can be mapped cluster memory, even if it overlaps the
    /// destination.
    fn write(&self, py: Python<'_>, addr: u64, data: &Bound<'_, PyAny>) -> PyResult<()> {
        let buffer = Buffer::readable(data)?;
        let bytes = buffer.bytes();
        self.modify(py, |client| client.write_at(addr, bytes))
    }

    /// Whether `buffer` lies in mapped cluster memory. Such a buffer might overlap the memory that
    /// a read or write accesses, so the caller must transfer it in a single call rather than in
    /// pieces.
    #[staticmethod]
    fn is_mapped(buffer: &Bound<'_, PyAny>) -> PyResult<bool> {
        Ok(mcomp_client::mapped_address(Buffer::readable(buffer)?.bytes().as_ptr()).is_some())
    }

    /// Reads the selected bytes, and stores them back to back in `into`.
    fn read_strided(
        &self,
        py: Python<'_>,
        selection: Selection,
        into: &Bound<'_, PyAny>,
    ) -> PyResult<()> {
        let Selection(starts, layout) = &selection;
        let starts = &starts[..];
        let mut buffer = Buffer::writable(into)?;
        let bytes = buffer.bytes_mut();
        refresh_limit(py)?;
        self.access(py, |client| client.read_strided(starts, &layout.0, bytes))
    }

    /// Reads ranges of different lengths, and stores them back to back in `into`.
    fn read_ranges(
        &self,
        py: Python<'_>,
        starts: Offsets,
        lengths: Offsets,
        into: &Bound<'_, PyAny>,
    ) -> PyResult<()> {
        let starts = &starts[..];
        let lengths = &lengths[..];
        let mut buffer = Buffer::writable(into)?;
        let bytes = buffer.bytes_mut();
        refresh_limit(py)?;
        self.access(py, |client| client.gather_ranges(starts, lengths, bytes))
    }

    /// Writes `data` to the selected bytes. Afterwards, increments the 64-bit counter at `signal`
    /// if that is given: a cluster or open allocation, and an address within it.
    #[pyo3(signature = (selection, data, signal = None))]
    fn write_strided(
        &self,
        py: Python<'_>,
        selection: Selection,
        data: Data,
        signal: Option<Counter<'_>>,
    ) -> PyResult<()> {
        let Selection(starts, layout) = &selection;
        let starts = &starts[..];
        let source = data.source()?;
        let Some((counters, addr)) = signal else {
            return self.modify(py, |client| client.write_strided(starts, &layout.0, source));
        };
        self.signal(py, (counters.get(), addr), |client, signal| {
            client.write_strided_and_signal(starts, &layout.0, source, signal)
        })
    }

    /// Like `write_strided`, but instead of overwriting each element, the servers combine it with
    /// the corresponding element of `data`. `op` is "add", "min" or "max", and `dtype` is a NumPy
    /// type code such as "f4".
    fn accumulate(
        &self,
        py: Python<'_>,
        op: &str,
        dtype: &str,
        selection: Selection,
        data: Data,
    ) -> PyResult<()> {
        let op = named(AccumulateOp::ALL, op)?;
        let element = named(ElementType::ALL, dtype)?;
        let Selection(starts, layout) = &selection;
        let starts = &starts[..];
        let operands = data.source()?;
        self.modify(py, |client| {
            client.accumulate_strided(op, element, starts, &layout.0, operands)
        })
    }

    /// Maps the `length` bytes starting at `addr` into this process. By default, this maps the
    /// whole allocation that was opened.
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
        // Wrap the mapping before we warn. The warning can raise an exception, which drops the
        // mapping, and only the wrapper releases the GIL while that drop waits for the servers.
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

    /// Fetches a private copy of the `length` bytes starting at `addr`. Changes to the copy reach
    /// the servers only when its `release` method is called.
    fn map_copy(&self, py: Python<'_>, addr: u64, length: u64) -> PyResult<MappedCopy> {
        let fetch = || self.modify(py, |client| client.map_copy_range(addr, length));
        retry_without_garbage(py, fetch).map(MappedCopy)
    }

    /// Returns the CRC-32 of the `length` bytes starting at `addr`. The servers compute the
    /// checksum.
    fn checksum(&self, py: Python<'_>, addr: u64, length: u64) -> PyResult<u32> {
        self.access(py, |client| client.checksum(addr, length))
    }

    fn fill(&self, py: Python<'_>, addr: u64, length: u64, byte: u8) -> PyResult<()> {
        self.modify(py, |client| client.fill(addr, length, byte))
    }

    /// Atomically adds `delta` to the 64-bit word at `addr`, wrapping around on overflow. Returns
    /// the previous value.
    fn add(&self, py: Python<'_>, addr: u64, delta: u64) -> PyResult<u64> {
        self.modify(py, |client| client.fetch_add(addr, delta))
    }

    /// Atomically stores `new` in the 64-bit word at `addr` if the word equals `expected`. Returns
    /// whether it did so, and the previous value.
    fn compare_exchange(
        &self,
        py: Python<'_>,
        addr: u64,
        expected: u64,
        new: u64,
    ) -> PyResult<(bool, u64)> {
        self.modify(py, |client| client.compare_exchange(addr, expected, new))
            .map(|done| (done.swapped, done.previous))
    }

    /// Waits until the 64-bit word at `addr` differs from `seen`, and returns its new value.
    /// Returns `None` if `timeout` seconds pass first.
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

    /// Waits for at most `timeout` seconds until `parties` callers have arrived at the barrier in
    /// the 64-bit word at `addr`. Returns the number of the barrier's round.
    fn barrier_at(
        &self,
        py: Python<'_>,
        addr: u64,
        parties: u32,
        timeout: Option<f64>,
    ) -> PyResult<u64> {
        let timeout = time_limit(timeout)?;
        self.modify(py, |client| client.barrier(addr, parties)?.wait(timeout))
    }

    /// Like `write`, but afterwards increments a 64-bit counter. `signal` is the counter's
    /// location: a cluster or open allocation, and an address within it.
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

    /// Sends several requests together, and returns one result per request. If a request fails, its
    /// result is the exception, which is returned rather than raised.
    fn batch(&self, py: Python<'_>, items: Vec<batch::BatchItem<'_>>) -> PyResult<Vec<Py<PyAny>>> {
        refresh_limit(py)?;
        batch::run(py, self, &items)
    }

    /// Allocates `size` bytes of zeroed memory. An ephemeral allocation is freed when this
    /// process's session closes or expires, unless it has been published by then.
    ///
    /// `parts` lists the server and size of each part. The default is one contiguous range on any
    /// servers. With `flexible`, any other free memory is used if that placement has no room.
    #[pyo3(signature = (size, name, labels, is_ephemeral, parts = Vec::new(), flexible = false))]
    fn allocate(
        slf: &Bound<'_, Self>,
        size: u64,
        name: Option<String>,
        mut labels: Vec<(String, String)>,
        is_ephemeral: bool,
        parts: Vec<(u32, u64)>,
        flexible: bool,
    ) -> PyResult<Allocation> {
        let py = slf.py();
        let cluster = slf.get();
        if is_ephemeral {
            labels.push((meta::EPHEMERAL.0.to_owned(), meta::EPHEMERAL.1.to_owned()));
        }
        let spec = AllocationSpec {
            size,
            name,
            labels,
            parts,
            flexible,
            ..AllocationSpec::default()
        };
        let allocate = || cluster.command(py, |session| session.allocate(spec.clone()));
        let allocation = retry_without_garbage(py, allocate)?;
        // If a signal such as Ctrl-C is pending, Python would raise its exception before the caller
        // can store our result, and the allocation would leak. So we run the signal handlers here,
        // and free the allocation if one of them raises.
        if let Err(exception) = py.check_signals() {
            drop(cluster.free(py, allocation.addr, allocation.generation));
            return Err(exception);
        }
        Ok(Allocation(allocation))
    }

    /// Attaches a name and labels to an unnamed allocation. If the name is taken, `replace` decides
    /// whether its current allocation is freed in the same atomic step: `True` replaces any
    /// allocation, an `Allocation` only that one, and `False` none.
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
            self.publisher()?
                .publish(&allocation.0, name, labels, replaces)
        })
        .map(Allocation)
    }

    /// Like `publish`, but for several allocations in one atomic step.
    fn publish_all(&self, py: Python<'_>, drafts: Vec<Draft>, replace: bool) -> PyResult<()> {
        let publications = publications(drafts, replace);
        call(py, || self.publisher()?.publish_all(publications))
    }

    /// Raises if the names and labels are too long for a single call of `publish_all`.
    #[staticmethod]
    fn check_publications(py: Python<'_>, drafts: Vec<Draft>, replace: bool) -> PyResult<()> {
        let publications = publications(drafts, replace);
        call(py, || Session::check_publications(&publications))
    }

    /// Frees this process's unnamed allocations that carry `label`. If the servers don't reply
    /// promptly, we keep retrying in the background.
    fn discard(&self, py: Python<'_>, label: (String, String)) {
        py.detach(|| self.session.discard(label));
    }

    /// Renames the allocation `source` to `target`. If another allocation is already named
    /// `target`, it is freed.
    fn rename(&self, py: Python<'_>, source: &str, target: &str) -> PyResult<()> {
        self.command_under_locks(py, |session| session.rename(source, target))
            .map(drop)
    }

    /// Frees the allocation with this name.
    fn free_named(&self, py: Python<'_>, name: &str) -> PyResult<()> {
        self.command_under_locks(py, |session| session.free_named(name))
            .map(drop)
    }

    /// Frees the allocation at `addr`, but only if its generation (its unique ID) matches. This
    /// protects a newer allocation that has reused the address.
    fn free(&self, py: Python<'_>, addr: u64, generation: u64) -> PyResult<()> {
        self.command(py, |session| session.free(addr, Some(generation)))
            .map(drop)
    }

    /// Returns the allocation with this name, if there is one.
    fn find(&self, py: Python<'_>, name: &str) -> PyResult<Option<Allocation>> {
        Ok(call(py, || self.client.allocation_named(name))?.map(Allocation))
    }

    /// Like `find`, but keeps the allocation readable even if it is replaced or removed.
    fn retain_softly(&self, py: Python<'_>, name: &str) -> PyResult<Option<SoftReference>> {
        let found = self.command(py, |session| session.retain_softly(name))?;
        Ok(found.map(|reference| SoftReference::new(reference, self.clone())))
    }

    /// Returns the allocation that contains `addr`, if there is one.
    fn find_at(&self, py: Python<'_>, addr: u64) -> PyResult<Option<Allocation>> {
        Ok(call(py, || self.client.allocation_at(addr))?.map(Allocation))
    }

    /// Returns the dataset of `mcomp.xarray` that a variable belongs to.
    fn dataset_of(&self, py: Python<'_>, variable: &Allocation) -> PyResult<Allocation> {
        let find = |name: &str| self.client.allocation_named(name);
        call(py, || mcomp_client::array::dataset_of(&variable.0, find)).map(Allocation)
    }

    /// Returns the allocations whose names start with `prefix`, sorted by name.
    fn with_prefix(&self, py: Python<'_>, prefix: &str) -> PyResult<Vec<Allocation>> {
        let found = call(py, || self.client.allocations_with_prefix(prefix))?;
        Ok(found.into_iter().map(Allocation).collect())
    }

    /// Acquires the lock `name`, waiting for at most `wait` seconds.
    fn lock(slf: &Bound<'_, Self>, name: &str, wait: f64) -> PyResult<Lock> {
        let cluster = slf.get();
        let wait = duration(wait)?;
        let lock = cluster.command(slf.py(), |session| session.lock(name, wait))?;
        Ok(Lock::new(lock, None, slf.clone().unbind()))
    }

    /// Like `lock`, and fences this thread's writes to the cluster until the lock is released.
    fn lock_for_thread(slf: &Bound<'_, Self>, name: &str, wait: f64) -> PyResult<Lock> {
        let cluster = slf.get();
        let wait = duration(wait)?;
        let (lock, held) = cluster.command(slf.py(), |session| {
            let lock = session.lock(name, wait)?;
            let held = HeldLock::register(name, lock.fence(), cluster, session);
            Ok((lock, held))
        })?;
        Ok(Lock::new(lock, Some(held), slf.clone().unbind()))
    }

    /// Raises if this thread has lost a lock from `lock_for_thread`.
    fn check_locks(&self, py: Python<'_>) -> PyResult<()> {
        self.access(py, |_| self.check_thread_locks())
    }

    /// Waits for our turn to create a value of `size` bytes named `name`. See
    /// [`Session::lock_creation`].
    fn lock_creation(
        slf: &Bound<'_, Self>,
        name: &str,
        size: Option<u64>,
        may_wait: bool,
    ) -> PyResult<Option<Lock>> {
        let cluster = slf.get();
        let lock = cluster.command(slf.py(), |session| {
            session.lock_creation(name, size, may_wait)
        })?;
        Ok(lock.map(|lock| Lock::new(lock, None, slf.clone().unbind())))
    }

    /// Waits for at most `wait` seconds until `parties` callers have arrived at the barrier `name`.
    /// Returns the ID of the round, which increases each time the barrier opens.
    fn barrier(&self, py: Python<'_>, name: &str, parties: u32, wait: f64) -> PyResult<u64> {
        let wait = duration(wait)?;
        self.command(py, |session| session.barrier(name, parties, wait))
    }

    /// Accepts the cluster's current memory after it was restored from a snapshot, so that calls
    /// work again.
    fn reconnect(&self, py: Python<'_>) {
        py.detach(|| self.client.reconnect());
    }

    /// Whether this is a scratch cluster that is known to have lost memory for good.
    fn has_lost_memory(&self) -> bool {
        self.client.admin().check_not_lost().is_err()
    }

    /// Makes later calls fail at once if a server is down, because the cluster has been stopped.
    fn stop_waiting(&self) {
        self.client.admin().stop_waiting();
    }

    /// Lets the pages that this process maps in place outlive the cluster, which is about to stop.
    fn keep_mappings(&self, py: Python<'_>) -> PyResult<()> {
        call(py, || self.client.admin().keep_mappings())
    }

    /// Makes the pages of `keep_mappings` private memory now, if the cluster has ended.
    fn settle_mappings(&self, py: Python<'_>) {
        py.detach(|| self.client.admin().settle_mappings());
    }

    /// Returns the ID of this process's session, or `None` if it has none or has lost it.
    fn session_id(&self, py: Python<'_>) -> Option<u128> {
        py.detach(|| self.session.live_id()).map(|id| id.as_u128())
    }

    /// Returns one pair per server: `(True, status as JSON)`, or `(False, error message)` if we
    /// couldn't get its status.
    fn status(&self, py: Python<'_>) -> PyResult<Vec<(bool, String)>> {
        let statuses = call(py, || Ok(self.client.admin().statuses()))?;
        let text = |status| {
            serde_json::to_string(status).map_err(|error| PyValueError::new_err(error.to_string()))
        };
        let each = statuses.iter().map(|status| match status {
            Ok(status) => Ok((true, text(status)?)),
            Err(error) => Ok((false, error.to_string())),
        });
        each.collect()
    }

    /// Returns the allocated and the total bytes, waiting for at most `timeout` seconds.
    fn usage(&self, py: Python<'_>, timeout: f64) -> PyResult<(u64, u64)> {
        let timeout = duration(timeout)?;
        let report = call(py, || self.client.space_report_within(timeout))?;
        Ok((report.allocated, report.size))
    }

    /// Closes this process's session, which releases its locks.
    fn close(&self, py: Python<'_>) -> PyResult<()> {
        // We can ignore an error, because the session then simply expires.
        call(py, || self.session.close().or(Ok(())))
    }
}

/// An unnamed allocation, with the name and labels that it is to be published with.
type Draft = (Py<Allocation>, String, Vec<(String, String)>);

fn publications(drafts: Vec<Draft>, replace: bool) -> Vec<Publication> {
    let replaces = if replace {
        Replaces::Anything
    } else {
        Replaces::Nothing
    };
    let publication = |(allocation, name, labels): Draft| Publication {
        addr: allocation.get().0.addr,
        generation: allocation.get().0.generation,
        name,
        labels,
        replaces,
    };
    drafts.into_iter().map(publication).collect()
}
