//! The connections of the keeper, each with a thread.
//!
//! The keeper ends a second after the last process of its run. A process that has begun with
//! posix_spawn(3) needs that time for its `Hello`, if its parent ends at once.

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
use mcomp_wire::limits::SESSION_TTL_MS;
use parking_lot::{Condvar, Mutex};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{Errno, retry_on_intr};
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use serde::Serialize;

use crate::channel::Channel;
use crate::descriptors::Descriptors;
use crate::heap::{Heap, HeapConfig};
use crate::memory::{Memories, Memory};
use crate::message::{KeeperError, MemoryId, Opening, Request};
use crate::objects::{Object, Objects};
use crate::report::Report;

/// Time without a process after which the keeper ends.
const IDLE_TIME: Duration = Duration::from_secs(1);
/// Time for which the end of a run waits for further processes, such as the resource tracker of
/// Python.
const STRAGGLER_TIME: Duration = Duration::from_millis(300);
/// Time in which all threads of a process end after the first one. After execve(2), the process
/// itself continues.
const EXIT_TIME: Duration = Duration::from_millis(100);
/// See [`HeapConfig::fill_client`].
const FILL_TIMEOUT: Duration = Duration::from_secs(86_400);
/// Delay after a failure to accept a connection.
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// Settings of a keeper.
#[derive(Clone, Debug)]
pub struct KeeperOptions {
    /// The cluster.
    pub client: Options,
    /// Bytes of the heap, a multiple of 4096.
    pub heap_bytes: Option<u64>,
    /// Time after which the servers free the heap of a keeper that was killed or cut off. At most
    /// an hour is used.
    pub give_up: Duration,
    /// Whether the report counts the moved bytes.
    pub is_verbose: bool,
}

/// State of the keeper.
#[derive(Debug)]
pub struct Keeper {
    memories: Arc<Memories>,
    objects: Objects,
    /// Made for the first object, because a user has only 128 instances of inotify(7).
    descriptors: OnceLock<Descriptors>,
    heap_config: Option<HeapConfig>,
    /// The heap of the run while it has one. Held while a heap is allocated, which has a timeout.
    heap: Mutex<Option<Arc<Heap>>>,
    /// A leaf lock.
    users: Mutex<Users>,
    /// Signalled after each change of [`Users::connections`].
    changed: Condvar,
}

#[derive(Debug, Default)]
struct Users {
    by_id: HashMap<u64, Weak<User>>,
    last_id: u64,
    /// That of a `Hello` counts until its process has ended.
    connections: usize,
}

/// The memory of one process.
#[derive(Debug, Default)]
struct User {
    id: u64,
    /// A leaf lock.
    objects: Mutex<HashMap<u64, Arc<Object>>>,
    heap: OnceLock<Arc<Heap>>,
}

impl Drop for User {
    fn drop(&mut self) {
        if let Some(heap) = self.heap.get() {
            heap.free_all(self.id);
        }
    }
}

impl Keeper {
    /// Checks that the cluster replies, and has room for the heap.
    ///
    /// # Errors
    /// Those of the cluster.
    pub fn new(options: KeeperOptions) -> Result<Arc<Keeper>, Error> {
        let memories = Memories::new(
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
            memories: Arc::clone(&memories),
            fill_client,
            size,
            ttl,
        });
        // The first large block allocates the heap, because zeroing it takes time. Without room,
        // the attempt has the reason.
        let largest_free = memories.cluster.space_report()?.largest_free;
        let heap = match &heap_config {
            Some(config) if config.size > largest_free => Some(Arc::new(Heap::new(config)?)),
            _ => None,
        };
        Ok(Arc::new(Keeper {
            objects: Objects::new(&memories),
            memories,
            descriptors: OnceLock::new(),
            heap_config,
            heap: Mutex::new(heap),
            users: Mutex::default(),
            changed: Condvar::new(),
        }))
    }

    /// Serves the socket with this name in the background.
    ///
    /// # Errors
    /// The name is taken, or there is no thread.
    pub fn listen(self: &Arc<Self>, name: &str) -> io::Result<()> {
        let keeper = Arc::clone(self);
        let listener = socket_name::listen(name)?;
        spawn("accept", move || keeper.accept(&listener))
    }

    /// Waits until no process is left, and frees their memory.
    pub fn wait_for_end(&self) {
        let mut users = self.users.lock();
        while users.connections > 0 || !self.changed.wait_for(&mut users, IDLE_TIME).timed_out() {
            self.changed
                .wait_while(&mut users, |users| users.connections > 0);
        }
        drop(users);
        self.release_all();
        // A drop may be in progress.
        let _ = self.memories.sync();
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
            // A process that has ended has no descriptor.
            let pid = Pid::from_raw(peer.pid.cast_signed());
            let process = pid.and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok());
            let connection = Connection::new(&self, Channel(socket), process);
            // Without a thread, the connection ends.
            let _ = spawn("connection", move || connection.serve());
        }
    }

    fn user(&self, id: u64) -> Result<Arc<User>, KeeperError> {
        Ok(self
            .users
            .lock()
            .by_id
            .get(&id)
            .and_then(Weak::upgrade)
            .ok_or(Errno::SRCH)?)
    }

    fn heap_config(&self) -> Result<&HeapConfig, KeeperError> {
        Ok(self.heap_config.as_ref().ok_or(Errno::INVAL)?)
    }

    /// The heap of the run, which the first call allocates.
    fn heap(&self) -> Result<Arc<Heap>, KeeperError> {
        let mut slot = self.heap.lock();
        if let Some(heap) = &*slot {
            return Ok(Arc::clone(heap));
        }
        let heap = Arc::new(Heap::new(self.heap_config()?)?);
        *slot = Some(Arc::clone(&heap));
        Ok(heap)
    }

    fn open(self: &Arc<Self>, opening: &Opening) -> Result<(u64, OwnedFd), KeeperError> {
        if self.descriptors.get().is_none() && self.descriptors.set(Descriptors::new()?).is_ok() {
            let keeper = Arc::clone(self);
            // After an error, closed objects stay until the end of the run.
            spawn("descriptors", move || {
                drop(keeper.descriptors.wait().follow())
            })?;
        }
        let object = self.objects.open(opening)?;
        Ok((
            object.id,
            self.descriptors.wait().open(object, opening.is_writable)?,
        ))
    }

    fn finish(&self) -> Result<Report, KeeperError> {
        // `mcomp run` itself has one connection.
        let mut users = self.users.lock();
        self.changed
            .wait_while_for(&mut users, |users| users.connections > 1, STRAGGLER_TIME);
        let is_alone = users.connections == 1;
        drop(users);
        if is_alone {
            self.release_all();
        }
        self.memories.sync()
    }

    /// Drops all that is held for the run as a whole.
    fn release_all(&self) {
        if let Some(descriptors) = self.descriptors.get() {
            descriptors.clear();
        }
        let heap = self.heap.lock().take();
        drop(heap);
        self.objects.close();
    }
}

/// The thread of a connection.
struct Connection {
    channel: Channel,
    process: Option<OwnedFd>,
    user: Arc<User>,
    keeper: Arc<Keeper>,
}

impl Connection {
    fn new(keeper: &Arc<Keeper>, channel: Channel, process: Option<OwnedFd>) -> Connection {
        let mut users = keeper.users.lock();
        users.connections += 1;
        users.last_id += 1;
        let user = Arc::new(User {
            id: users.last_id,
            objects: Mutex::default(),
            heap: OnceLock::new(),
        });
        keeper.changed.notify_all();
        Connection {
            channel,
            process,
            user,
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
        // Another process gets the pages of the heap next, so no thread of this one may store to
        // them any more.
        if self.user.heap.get().is_some() && Arc::strong_count(&self.user) == 1 {
            self.wait_for_process(Some(EXIT_TIME));
        }
    }

    fn wait_for_process(&self, timeout: Option<Duration>) {
        let timeout = timeout.and_then(|timeout| Timespec::try_from(timeout).ok());
        if let Some(process) = &self.process {
            // It fails only without memory.
            let _ = retry_on_intr(|| {
                poll(&mut [PollFd::new(process, PollFlags::IN)], timeout.as_ref())
            });
        }
    }

    fn handle_request(&mut self, request: Request) {
        let Keeper {
            objects, memories, ..
        } = &*self.keeper;
        let user = self.user.id;
        match request {
            Request::Hello => {}
            Request::NoteLocal(name) => memories.report.lock().note_local(name),
            Request::User(id) => {
                let id = self.switch_user(id);
                self.reply(id);
            }
            Request::InheritObjects(parent) => self.reply(self.inherit_objects(parent)),
            Request::InheritHeap(parent) => self.reply(self.inherit_heap(parent)),
            Request::Open(opening) => match self.keeper.open(&opening) {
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
                let object = self.user.objects.lock().remove(&id);
                drop(object);
                self.reply(Ok(()));
            }
            Request::IsMapped {
                object,
                offset,
                tag,
            } => self.reply(self.is_mapped(object, offset, tag)),
            Request::Take {
                len,
                at,
                is_last_attempt,
            } => {
                self.reply(
                    self.heap()
                        .and_then(|heap| heap.take(user, len, at, is_last_attempt)),
                );
            }
            Request::Return(bytes) => {
                self.reply(self.heap().and_then(|heap| heap.free(user, bytes)))
            }
            Request::Zero(bytes) => self.reply(self.heap().and_then(|heap| heap.zero(user, bytes))),
            Request::Finish => self.reply(self.keeper.finish()),
        }
    }

    fn reply<T: Serialize>(&self, reply: Result<T, KeeperError>) {
        // The next receive fails too.
        let _ = self.channel.send(&reply, None);
    }

    fn switch_user(&mut self, id: Option<u64>) -> Result<u64, KeeperError> {
        if let Some(id) = id {
            self.user = self.keeper.user(id)?;
        }
        let by_id = &mut self.keeper.users.lock().by_id;
        by_id.retain(|_, user| user.strong_count() > 0);
        by_id.insert(self.user.id, Arc::downgrade(&self.user));
        Ok(self.user.id)
    }

    fn inherit_objects(&self, parent: u64) -> Result<(), KeeperError> {
        let objects = self.keeper.user(parent)?.objects.lock().clone();
        self.user.objects.lock().extend(objects);
        Ok(())
    }

    fn inherit_heap(&self, parent: u64) -> Result<(), KeeperError> {
        let parent = self.keeper.user(parent)?;
        let config = self.keeper.heap_config()?;
        let parent_heap = parent.heap.get().ok_or(Errno::INVAL)?;
        let copy = parent_heap.copy(config, parent.id, self.user.id)?;
        if self.user.heap.set(Arc::new(copy)).is_err() {
            return Err(Errno::INVAL.into());
        }
        Ok(())
    }

    fn heap(&self) -> Result<&Heap, KeeperError> {
        if self.user.heap.get().is_none() {
            let _ = self.user.heap.set(self.keeper.heap()?);
        }
        Ok(self.user.heap.wait())
    }

    /// Memory that the user holds from now on.
    fn memory(&self, id: MemoryId) -> Result<Arc<Memory>, KeeperError> {
        let MemoryId::Object(id) = id else {
            return Ok(Arc::clone(&self.heap()?.memory));
        };
        let object = self.keeper.objects.get(id)?;
        let Some((_, memory)) = self.keeper.objects.contents(&object)? else {
            let message = format!(
                "{} has the size 0: set its size before mapping it",
                object.name
            );
            return Err(KeeperError::new(Errno::NXIO, message));
        };
        self.user.objects.lock().insert(id, object);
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
        // The handle would be rejected after the name was removed.
        Ok(self
            .keeper
            .memories
            .cluster
            .is_mapped(memory.handle.address_of(offset), tag)?)
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        // The memory goes first, because the end of the run waits for the count.
        self.user = Arc::default();
        self.keeper.users.lock().connections -= 1;
        self.keeper.changed.notify_all();
    }
}

fn spawn(name: &str, main: impl FnOnce() + Send + 'static) -> io::Result<()> {
    std::thread::Builder::new()
        .name(name.to_owned())
        .spawn(main)
        .map(drop)
}
