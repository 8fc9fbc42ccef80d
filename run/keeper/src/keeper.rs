//! The keeper's request loop, with one thread per connection, and the logic that decides when the
//! keeper exits.
//!
//! The keeper exits one second after the last process that was started under its `mcomp run`. The
//! delay is for a process started with posix_spawn(3) whose parent exits immediately, and which
//! needs a moment to connect and send `Hello`.

use std::collections::HashMap;
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use mcomp_client::{Cluster, Error, Options};
use mcomp_net::{PeerProcess, socket_name};
use mcomp_pager::Source;
use mcomp_process::spawn_thread;
use mcomp_wire::limits::SESSION_TTL_MS;
use parking_lot::{Condvar, Mutex};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{Errno, retry_on_intr};
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use serde::Serialize;

use crate::channel::Channel;
use crate::descriptors::Descriptors;
use crate::heap::{Heap, HeapConfig};
use crate::memory::{Memory, MemoryRegistry};
use crate::message::{KeeperError, MemoryId, OpenArgs, Request};
use crate::objects::{Object, Objects};
use crate::report::Report;

/// The keeper exits after this much time without any connected process.
const IDLE_TIME: Duration = Duration::from_secs(1);
/// After the main program exits, how long we wait for its remaining processes to exit too, such as
/// Python's resource tracker.
const STRAGGLER_TIME: Duration = Duration::from_millis(300);
/// How long we wait for a process to exit after its connection has closed, since its other threads
/// might still be running. The wait needs a limit because execve(2) also closes the connection, and
/// the process then lives on.
const EXIT_TIME: Duration = Duration::from_millis(100);
/// Timeout for zeroing heap pages, so long that we practically never abandon a request. See
/// [`HeapConfig::fill_client`].
const FILL_TIMEOUT: Duration = Duration::from_secs(86_400);
/// Delay before we retry a failed `accept`.
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// Options for [`Keeper::new`].
#[derive(Clone, Debug)]
pub struct KeeperOptions {
    /// How to connect to the cluster.
    pub client: Options,
    /// Size of the cluster heap (`--heap`), a multiple of 4096, or `None` for no heap.
    pub heap_bytes: Option<u64>,
    /// How long the servers wait before they free the heap of a keeper that was killed or
    /// disconnected. Capped at one hour.
    pub give_up: Duration,
    /// Whether to count the bytes transferred, for the report of `mcomp run -v`.
    pub is_verbose: bool,
}

/// The keeper's state: it holds the shared objects and the heap of one `mcomp run`, on behalf of
/// the programs.
#[derive(Debug)]
pub struct Keeper {
    registry: Arc<MemoryRegistry>,
    objects: Objects,
    /// Created only when the first object is opened, because Linux allows each user just 128
    /// inotify(7) instances by default.
    descriptors: OnceLock<Descriptors>,
    heap_config: Option<HeapConfig>,
    /// The cluster heap, once it has been allocated. We hold this lock during the allocation
    /// request, which has a timeout.
    heap: Mutex<Option<Arc<Heap>>>,
    /// No other lock is acquired while this one is held.
    processes: Mutex<Processes>,
    /// Notified whenever [`Processes::connections`] changes.
    changed: Condvar,
}

#[derive(Debug, Default)]
struct Processes {
    by_id: HashMap<u64, Weak<ProcessRecord>>,
    last_id: u64,
    /// Number of open connections. A connection that sent `Hello` stays counted after it closes,
    /// until its process exits, so that the keeper outlives the process.
    connections: usize,
}

/// The cluster memory that one process is using: its mapped objects and its heap pages. They are
/// released when the last connection that refers to this record closes.
#[derive(Debug, Default)]
struct ProcessRecord {
    id: u64,
    /// The objects that the process has mapped, by ID. No other lock is acquired while this one is
    /// held.
    objects: Mutex<HashMap<u64, Arc<Object>>>,
    heap: OnceLock<Arc<Heap>>,
}

impl Drop for ProcessRecord {
    fn drop(&mut self) {
        if let Some(heap) = self.heap.get() {
            heap.free_all(self.id);
        }
    }
}

impl Keeper {
    /// Connects to the cluster, and checks that it has room for the heap.
    ///
    /// # Errors
    /// Fails if the cluster is unreachable or the heap doesn't fit.
    pub fn new(options: KeeperOptions) -> Result<Arc<Keeper>, Error> {
        let registry = MemoryRegistry::new(
            Cluster::with_options(options.client.clone())?,
            options.is_verbose,
        );
        let fill_client = Cluster::with_options(Options {
            timeout: FILL_TIMEOUT,
            ..options.client
        })?;
        let ttl = options
            .give_up
            .clamp(IDLE_TIME, Duration::from_millis(*SESSION_TTL_MS.end()));
        let heap_config = options.heap_bytes.map(|size| HeapConfig {
            registry: Arc::clone(&registry),
            fill_client,
            size,
            ttl,
        });
        // Zeroing the heap takes time, so we normally put off allocating it until a program asks
        // for its first large block. If the heap doesn't seem to fit, we try right away, so that
        // `mcomp run` fails at startup with the cluster's own error.
        let largest_free = registry.cluster.space_report()?.largest_free;
        let heap = match &heap_config {
            Some(config) if config.size > largest_free => Some(Arc::new(Heap::new(config)?)),
            _ => None,
        };
        Ok(Arc::new(Keeper {
            objects: Objects::new(&registry),
            registry,
            descriptors: OnceLock::new(),
            heap_config,
            heap: Mutex::new(heap),
            processes: Mutex::default(),
            changed: Condvar::new(),
        }))
    }

    /// Listens on the socket `name`, and serves its connections on background threads.
    ///
    /// # Errors
    /// Fails if the name is already in use or a thread can't be started.
    pub fn listen(self: &Arc<Self>, name: &str) -> io::Result<()> {
        let keeper = Arc::clone(self);
        let listener = socket_name::listen(name)?;
        spawn_thread("accept", move || keeper.accept(&listener)).map(drop)
    }

    /// Blocks until all processes under this `mcomp run` have exited, and then releases their
    /// memory.
    pub fn wait_for_processes(&self) {
        let mut processes = self.processes.lock();
        while processes.connections > 0
            || !self.changed.wait_for(&mut processes, IDLE_TIME).timed_out()
        {
            self.changed
                .wait_while(&mut processes, |processes| processes.connections > 0);
        }
        drop(processes);
        self.release_all();
        // Another thread might still be dropping a mapping. `sync` waits for it to finish.
        let _ = self.registry.sync();
    }

    fn accept(self: Arc<Self>, listener: &UnixListener) {
        loop {
            let Ok((socket, _)) = listener.accept() else {
                std::thread::sleep(RETRY_DELAY);
                continue;
            };
            let Some(peer) = PeerProcess::of_socket(&socket)
                .ok()
                .filter(PeerProcess::is_own_user)
            else {
                continue;
            };
            // We use a pidfd to wait for the peer's exit later. Opening it fails if the peer is
            // already gone.
            let pid = Pid::from_raw(peer.pid.cast_signed());
            let pidfd = pid.and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok());
            let connection = Connection::new(&self, Channel(socket), pidfd);
            // If the thread can't be started, the connection is dropped and thereby closed.
            let _ = spawn_thread("connection", move || connection.serve());
        }
    }

    fn record(&self, id: u64) -> Result<Arc<ProcessRecord>, KeeperError> {
        Ok(self
            .processes
            .lock()
            .by_id
            .get(&id)
            .and_then(Weak::upgrade)
            .ok_or(Errno::SRCH)?)
    }

    fn heap_config(&self) -> Result<&HeapConfig, KeeperError> {
        Ok(self.heap_config.as_ref().ok_or(Errno::INVAL)?)
    }

    /// Returns the cluster heap, allocating it on the first call.
    fn heap(&self) -> Result<Arc<Heap>, KeeperError> {
        let mut slot = self.heap.lock();
        if let Some(heap) = &*slot {
            return Ok(Arc::clone(heap));
        }
        let heap = Arc::new(Heap::new(self.heap_config()?)?);
        *slot = Some(Arc::clone(&heap));
        Ok(heap)
    }

    fn open(self: &Arc<Self>, args: &OpenArgs) -> Result<(u64, OwnedFd), KeeperError> {
        if self.descriptors.get().is_none() && self.descriptors.set(Descriptors::new()?).is_ok() {
            let keeper = Arc::clone(self);
            // If watching for closed descriptors fails, their objects simply stay alive until the
            // keeper shuts down.
            spawn_thread("descriptors", move || {
                drop(keeper.descriptors.wait().watch_for_closes())
            })?;
        }
        let object = self.objects.open(args)?;
        Ok((
            object.id,
            self.descriptors.wait().open(object, args.is_writable)?,
        ))
    }

    /// Handles the exit of the main program. Releases all memory unless other processes are
    /// still running, and waits until the servers have received all stores.
    fn finish(&self) -> Result<Report, KeeperError> {
        // One of the connections belongs to `mcomp run` itself, so we wait for the count to drop
        // to 1.
        let mut processes = self.processes.lock();
        self.changed.wait_while_for(
            &mut processes,
            |processes| processes.connections > 1,
            STRAGGLER_TIME,
        );
        let is_alone = processes.connections == 1;
        drop(processes);
        if is_alone {
            self.release_all();
        }
        self.registry.sync()
    }

    /// Releases the resources that don't belong to any single process: open objects, the heap, and
    /// the metadata session.
    fn release_all(&self) {
        if let Some(descriptors) = self.descriptors.get() {
            descriptors.clear();
        }
        let heap = self.heap.lock().take();
        drop(heap);
        self.objects.close();
    }
}

/// The state of the thread that serves one connection.
struct Connection {
    channel: Channel,
    /// A pidfd for the peer process, unless that process was already gone when we accepted the
    /// connection.
    pidfd: Option<OwnedFd>,
    record: Arc<ProcessRecord>,
    keeper: Arc<Keeper>,
}

impl Connection {
    fn new(keeper: &Arc<Keeper>, channel: Channel, pidfd: Option<OwnedFd>) -> Connection {
        let mut processes = keeper.processes.lock();
        processes.connections += 1;
        processes.last_id += 1;
        let record = Arc::new(ProcessRecord {
            id: processes.last_id,
            objects: Mutex::default(),
            heap: OnceLock::new(),
        });
        keeper.changed.notify_all();
        Connection {
            channel,
            pidfd,
            record,
            keeper: Arc::clone(keeper),
        }
    }

    fn serve(mut self) {
        let mut outlasts_process = false;
        while let Ok((request, _)) = self.channel.receive() {
            outlasts_process |= matches!(request, Request::Hello);
            self.handle_request(request);
        }
        if outlasts_process {
            self.wait_for_process(None);
        }
        // Dropping the last reference to `record` frees its heap pages for other processes. First
        // wait for the process to exit, so that none of its threads can still store to them.
        if self.record.heap.get().is_some() && Arc::strong_count(&self.record) == 1 {
            self.wait_for_process(Some(EXIT_TIME));
        }
    }

    fn wait_for_process(&self, timeout: Option<Duration>) {
        let timeout = timeout.and_then(|timeout| Timespec::try_from(timeout).ok());
        if let Some(pidfd) = &self.pidfd {
            // A pidfd becomes readable when its process exits. `poll` fails only if the kernel is
            // out of memory.
            let _ =
                retry_on_intr(|| poll(&mut [PollFd::new(pidfd, PollFlags::IN)], timeout.as_ref()));
        }
    }

    fn handle_request(&mut self, request: Request) {
        let Keeper {
            objects, registry, ..
        } = &*self.keeper;
        let owner = self.record.id;
        match request {
            Request::Hello => {}
            Request::NoteLocal(name) => registry.report.lock().note_local(name),
            Request::Attach(id) => {
                let id = self.attach(id);
                self.reply(id);
            }
            Request::InheritObjects(parent) => self.reply(self.inherit_objects(parent)),
            Request::InheritHeap(parent) => self.reply(self.inherit_heap(parent)),
            Request::Open(args) => match self.keeper.open(&args) {
                Ok((id, file)) => {
                    let _ = self
                        .channel
                        .send(&Ok::<_, KeeperError>(id), Some(file.as_fd()));
                }
                Err(error) => self.reply::<u64>(Err(error)),
            },
            Request::Unlink(name) => self.reply(objects.unlink(&name)),
            Request::Size(id) => {
                let contents = objects.get(id).and_then(|object| objects.contents(&object));
                self.reply(contents.map(|contents| contents.map_or(0, |(size, _)| size)));
            }
            Request::Resize {
                object,
                size,
                is_minimum,
            } => {
                self.reply(
                    objects
                        .get(object)
                        .and_then(|object| objects.resize(&object, size, is_minimum)),
                );
            }
            Request::Map(id, bytes) => self.reply(self.map(id, bytes)),
            Request::Confirm(id) => {
                self.reply(self.memory(id).and_then(|memory| Ok(memory.confirm()?)))
            }
            Request::Release(id) => {
                let object = self.record.objects.lock().remove(&id);
                drop(object);
                self.reply(Ok(()));
            }
            Request::IsMapped {
                object,
                offset,
                tag,
            } => self.reply(self.is_mapped(object, offset, tag)),
            Request::Allocate {
                len,
                at,
                is_last_attempt,
            } => {
                self.reply(
                    self.heap()
                        .and_then(|heap| heap.allocate(owner, len, at, is_last_attempt)),
                );
            }
            Request::Free(bytes) => {
                self.reply(self.heap().and_then(|heap| heap.free(owner, bytes)))
            }
            Request::Zero(bytes) => {
                self.reply(self.heap().and_then(|heap| heap.zero(owner, bytes)))
            }
            Request::MakeRoom(untouched_bytes) => {
                registry.make_room(untouched_bytes);
                self.reply(Ok(()));
            }
            Request::Finish => self.reply(self.keeper.finish()),
        }
    }

    fn reply<T: Serialize>(&self, reply: Result<T, KeeperError>) {
        // If the connection is broken, the next `receive` fails too and ends the request loop.
        let _ = self.channel.send(&reply, None);
    }

    fn attach(&mut self, id: Option<u64>) -> Result<u64, KeeperError> {
        if let Some(id) = id {
            self.record = self.keeper.record(id)?;
        }
        let by_id = &mut self.keeper.processes.lock().by_id;
        by_id.retain(|_, record| record.strong_count() > 0);
        by_id.insert(self.record.id, Arc::downgrade(&self.record));
        Ok(self.record.id)
    }

    fn inherit_objects(&self, parent: u64) -> Result<(), KeeperError> {
        let objects = self.keeper.record(parent)?.objects.lock().clone();
        self.record.objects.lock().extend(objects);
        Ok(())
    }

    fn inherit_heap(&self, parent: u64) -> Result<(), KeeperError> {
        let parent = self.keeper.record(parent)?;
        let config = self.keeper.heap_config()?;
        let parent_heap = parent.heap.get().ok_or(Errno::INVAL)?;
        let copy = parent_heap.copy(config, parent.id, self.record.id)?;
        if self.record.heap.set(Arc::new(copy)).is_err() {
            return Err(Errno::INVAL.into());
        }
        Ok(())
    }

    fn heap(&self) -> Result<&Heap, KeeperError> {
        if self.record.heap.get().is_none() {
            let _ = self.record.heap.set(self.keeper.heap()?);
        }
        Ok(self.record.heap.wait())
    }

    /// Looks up the heap or a shared object, and keeps it alive on behalf of this connection's
    /// process.
    fn memory(&self, id: MemoryId) -> Result<Arc<Memory>, KeeperError> {
        let MemoryId::Object(id) = id else {
            return Ok(Arc::clone(&self.heap()?.memory));
        };
        let object = self.keeper.objects.get(id)?;
        let Some((_, memory)) = self.keeper.objects.contents(&object)? else {
            let message = format!("{} has size 0: set its size before mapping it", object.name);
            return Err(KeeperError::new(Errno::NXIO, message));
        };
        self.record.objects.lock().insert(id, object);
        Ok(memory)
    }

    fn map(&self, id: MemoryId, bytes: Option<Range<u64>>) -> Result<Vec<Source>, KeeperError> {
        let mapping = &self.memory(id)?.mapping;
        mapping.check()?;
        let size = mapping.len() as u64;
        let bytes = bytes.unwrap_or(0..size);
        if bytes.end > size {
            let message = format!(
                "the mapping would end at byte {}, but the size of its object allows only {size}: \
                 map fewer bytes",
                bytes.end
            );
            return Err(KeeperError::new(Errno::NXIO, message));
        }
        Ok(mapping.sources(bytes))
    }

    fn is_mapped(&self, object: u64, offset: u64, tag: u64) -> Result<bool, KeeperError> {
        let memory = self.memory(MemoryId::Object(object))?;
        if offset >= memory.mapping.len() as u64 {
            return Err(Errno::INVAL.into());
        }
        // We ask by raw cluster address. A request through the allocation's handle would be
        // rejected once the object has been unlinked.
        Ok(self
            .keeper
            .registry
            .cluster
            .admin()
            .is_mapped(memory.handle.address_of(offset), tag)?)
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        // Release the process's memory before we decrement the count, because shutdown proceeds as
        // soon as the count drops.
        self.record = Arc::default();
        self.keeper.processes.lock().connections -= 1;
        self.keeper.changed.notify_all();
    }
}
