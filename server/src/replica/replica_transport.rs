//! Sends messages to other replicas. Each *neighbour* (a server that shares blocks with us) gets
//! one connection, and a thread that maintains it.
//!
//! Delivery is best effort, since coordinators resend messages that get no reply. So callers never
//! block on a slow server; we queue at most [`QUEUE_BYTES`] for it and drop the rest. Heartbeats
//! tell us which servers are alive (see `liveness`), so that coordinators can prefer those.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use mcomp_config::Config;
use mcomp_net::{CallError, ConnectError, Connection, WriteProgress};
use mcomp_wire::control::{ServerState, ServerStatus};
use mcomp_wire::meta::MembersReport;
use mcomp_wire::{Kind, Problem};
use parking_lot::{Condvar, Mutex, MutexGuard};

use super::backlog::LinkProbes;
use super::frame::{OutgoingFrame, with_slices};
use super::liveness::Liveness;
use super::{FRAME_BYTES, FRAME_OVERHEAD};
use crate::peers::peer_connect::PeerConnector;

/// Maximum total size of the frames queued for one server.
const QUEUE_BYTES: usize = 8 << 20;
/// We coalesce small queued frames into writes of at most this many bytes.
const GROUP_BYTES: usize = 16 << 10;
/// Delay between attempts to connect.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Timeout for connecting, and for sending to a peer that has stopped reading.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for asking another server for its status.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a non-urgent (lazy) frame can wait to be sent together with others.
const LAZY_DELAY: Duration = Duration::from_millis(1);

/// Whether a restore has closed a server's memory, ordered from best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RestoreState {
    Idle,
    Running,
    Interrupted,
}

/// A sender for every other server. Only the senders for servers that share blocks with us have a
/// thread and a connection.
#[derive(Debug)]
pub(super) struct ReplicaTransport {
    /// Indexed by server ID, with `None` for this server.
    senders: Vec<Option<Arc<ReplicaSender>>>,
    neighbours: BTreeSet<u32>,
}

/// Sends frames to one other server.
///
/// To avoid a thread switch, the calling thread normally sends by itself. It takes the connection
/// out of `queue`, writes without holding the lock, also sends any frames that were queued in the
/// meantime, and puts the connection back. If the socket fills up, the sender's own thread takes
/// over.
#[derive(Debug)]
struct ReplicaSender {
    peer: u32,
    /// The server's address according to mcomp.cfg.
    configured_address: String,
    connector: PeerConnector,
    liveness: Liveness,
    /// Leaf lock.
    probes: Mutex<LinkProbes>,
    /// Leaf lock. It also holds the connection while no thread is sending.
    queue: Mutex<FrameQueue>,
    /// Wakes the sender's thread.
    changed: Condvar,
}

/// The queued frames and the connection state for one server.
///
/// Invariants:
/// - `is_connected` is true from a successful connect until the connection fails or the server's
///   address changes.
/// - `generation` increases with each disconnect. The current generation's connection is in `idle`,
///   in `blocked`, or held by a thread that is sending. A thread that finds itself holding an older
///   connection drops it.
#[derive(Debug, Default)]
struct FrameQueue {
    frames: VecDeque<OutgoingFrame>,
    /// Non-urgent frames, which wait up to [`LAZY_DELAY`] to be sent together with others.
    lazy: Vec<OutgoingFrame>,
    /// Whether the sender's thread is set to wake up in time to send `lazy`. Always true while
    /// `lazy` is not empty.
    lazy_is_timed: bool,
    /// Total size of `frames` and `lazy`.
    bytes: usize,
    is_connected: bool,
    /// Whether the connection uses a Unix socket.
    is_near: bool,
    generation: u64,
    /// The connection, while it is unused and ready for more frames.
    idle: Option<Box<SendState>>,
    /// The connection, while its socket is full and the sender's thread has to finish a write.
    blocked: Option<Box<SendState>>,
    /// The server's current address from the metadata log, if it has ever differed from mcomp.cfg.
    moved_to: Option<String>,
    is_stopped: bool,
}

/// A connection, and the frames that are currently being written to it.
#[derive(Debug)]
struct SendState {
    connection: Connection,
    frames: Vec<OutgoingFrame>,
    /// How many bytes of `frames` the connection has accepted so far.
    sent: usize,
    /// The sequence number of the last frame.
    number: u64,
    generation: u64,
}

impl ReplicaTransport {
    pub(super) fn new(
        config: &Config,
        own: u32,
        neighbours: BTreeSet<u32>,
        connector: &PeerConnector,
    ) -> ReplicaTransport {
        let sender = |peer: u32| {
            let configured_address = config.servers()[peer as usize].address.to_string();
            let liveness = Liveness::new(Instant::now());
            Arc::new(ReplicaSender {
                peer,
                configured_address,
                connector: connector.clone(),
                liveness,
                probes: Mutex::default(),
                queue: Mutex::default(),
                changed: Condvar::new(),
            })
        };
        let senders = (0..config.n())
            .map(|peer| (peer != own).then(|| sender(peer)))
            .collect();
        ReplicaTransport {
            senders,
            neighbours,
        }
    }

    /// Returns the name and main function of each sender thread, for the caller to spawn.
    /// `heartbeat` builds a heartbeat frame for the given server.
    pub(super) fn sender_threads(
        &self,
        heartbeat: impl Fn(u32) -> OutgoingFrame + Clone + Send + 'static,
    ) -> Vec<(String, Box<dyn FnOnce() + Send>)> {
        let run = |sender: &Arc<ReplicaSender>| {
            let sender = Arc::clone(sender);
            let heartbeat = heartbeat.clone();
            let run: Box<dyn FnOnce() + Send> = Box::new(move || sender.run(&heartbeat));
            run
        };
        self.running()
            .map(|sender| (format!("replica-send-{}", sender.peer), run(sender)))
            .collect()
    }

    /// Updates the servers' addresses from `members`, and reconnects where they have changed.
    pub(super) fn update_addresses(&self, members: &MembersReport) {
        for sender in self.senders.iter().flatten() {
            sender.set_address(
                members
                    .address(sender.peer)
                    .unwrap_or(&sender.configured_address),
            );
        }
    }

    /// Asks other servers for the cluster's restore epoch, which increases with each restore from a
    /// snapshot. Returns the highest epoch reported, and the worst restore state among those
    /// servers.
    ///
    /// We ask all servers that share blocks with us, and then the others until one knows the epoch.
    /// If nobody knows it, the result is epoch 0 provided that all servers replied, and otherwise
    /// `None`.
    pub(super) fn restore_epoch(
        &self,
        is_stopping: impl Fn() -> bool,
    ) -> Option<(u64, RestoreState)> {
        let others = self
            .senders
            .iter()
            .flatten()
            .filter(|sender| !self.is_neighbour(sender.peer));
        let mut newest = 0;
        let mut restore = RestoreState::Idle;
        let mut has_all = true;
        for sender in self.running().chain(others) {
            if is_stopping() {
                return None;
            }
            if newest > 0 && !self.is_neighbour(sender.peer) {
                break;
            }
            let Some((epoch, status)) = sender.ask_status() else {
                has_all = false;
                continue;
            };
            newest = newest.max(epoch);
            if status.problems.iter().any(Problem::is_interrupted_restore) {
                restore = RestoreState::Interrupted;
            } else if status.state == ServerState::Restoring {
                restore = restore.max(RestoreState::Running);
            }
        }
        (newest > 0 || has_all).then_some((newest, restore))
    }

    /// Returns whether all `servers` are reachable and report that they are serving with complete
    /// memory.
    pub(super) fn all_serve(
        &self,
        servers: &BTreeSet<u32>,
        is_stopping: impl Fn() -> bool,
    ) -> bool {
        servers.iter().all(|server| {
            if is_stopping() {
                return false;
            }
            let reply = self.sender(*server).and_then(ReplicaSender::ask_status);
            use ServerState::{Paused, PausedForReboot, Serving};
            reply.is_some_and(|(_, status)| {
                matches!(status.state, Serving | Paused | PausedForReboot)
            })
        })
    }

    /// Returns whether `server` stores replicas of some of the same blocks as we do.
    pub(super) fn is_neighbour(&self, server: u32) -> bool {
        self.neighbours.contains(&server)
    }

    /// Returns the number of servers that share blocks with us but are currently disconnected.
    pub(super) fn disconnected(&self) -> usize {
        self.running()
            .filter(|sender| !sender.queue.lock().is_connected)
            .count()
    }

    /// Returns whether we are connected to `server` through a Unix socket.
    pub(super) fn is_near(&self, server: u32) -> bool {
        self.sender(server)
            .is_some_and(|sender| sender.queue.lock().is_near)
    }

    /// Sends a frame without blocking. The frame is dropped if we are disconnected or the queue is
    /// full.
    pub(super) fn send(&self, to: u32, frame: OutgoingFrame) {
        if let Some(sender) = self.sender(to) {
            sender.push(frame);
        }
    }

    /// Like [`ReplicaTransport::send`], but leaves the system call to the sender's thread. This is
    /// for callers that hold a shard lock.
    pub(super) fn send_by_thread(&self, to: u32, frame: OutgoingFrame) {
        if let Some(sender) = self.sender(to) {
            sender.push_for_thread(frame);
        }
    }

    /// Like [`ReplicaTransport::send`], but holds the frame back until the next urgent frame, for
    /// at most [`LAZY_DELAY`].
    pub(super) fn send_soon(&self, to: u32, frame: OutgoingFrame) {
        if let Some(sender) = self.sender(to) {
            sender.push_lazy(frame);
        }
    }

    fn sender(&self, server: u32) -> Option<&ReplicaSender> {
        self.senders.get(server as usize).and_then(Option::as_deref)
    }

    /// Returns the senders that have a thread, namely those for servers that share blocks with us.
    fn running(&self) -> impl Iterator<Item = &Arc<ReplicaSender>> {
        self.neighbours
            .iter()
            .filter_map(|server| self.senders.get(*server as usize)?.as_ref())
    }

    /// Tells the failure detector that a frame has arrived from `server`.
    pub(super) fn heard_from(&self, server: u32) {
        if let Some(sender) = self.sender(server) {
            sender.liveness.heard(Instant::now());
        }
    }

    /// Records whether `server` says that our frames reach it.
    pub(super) fn set_hears_us(&self, server: u32, hears_us: bool) {
        if let Some(sender) = self.sender(server) {
            sender.liveness.set_hears_us(hears_us);
        }
    }

    pub(super) fn has_heard_lately(&self, server: u32) -> bool {
        self.sender(server)
            .is_some_and(|sender| sender.liveness.has_heard_lately(Instant::now()))
    }

    /// Returns whether frames move both to and from `server`.
    pub(super) fn is_in_contact(&self, server: u32, now: Instant) -> bool {
        self.sender(server)
            .is_some_and(|sender| sender.liveness.is_in_contact(now))
    }

    /// Returns the probes of the link to `server`, or `None` for this server.
    pub(super) fn link_probes(&self, server: u32) -> Option<&Mutex<LinkProbes>> {
        Some(&self.sender(server)?.probes)
    }

    /// Returns whether `server` seems to be down.
    pub(super) fn suspects(&self, server: u32, now: Instant) -> bool {
        self.sender(server)
            .is_some_and(|sender| sender.liveness.is_suspected(now))
    }

    pub(super) fn stop(&self) {
        for sender in self.running() {
            sender.queue.lock().is_stopped = true;
            sender.changed.notify_all();
        }
    }
}

impl ReplicaSender {
    /// Switches to `address`, dropping the current connection if the address has changed.
    fn set_address(&self, address: &str) {
        let mut queue = self.queue.lock();
        if queue
            .moved_to
            .as_deref()
            .unwrap_or(&self.configured_address)
            != address
        {
            queue.moved_to = Some(address.to_owned());
            let closed_without_the_lock = queue.disconnect();
            drop(queue);
            drop(closed_without_the_lock);
            self.changed.notify_one();
        }
    }

    fn push(&self, frame: OutgoingFrame) {
        if let Some(queue) = self.enqueue(frame) {
            self.note_message();
            self.begin_send(queue);
        }
    }

    /// Tells the failure detector that we are sending a message. If that ends an idle period, the
    /// next heartbeat is due sooner, so we wake the sender's thread.
    fn note_message(&self) {
        if self.liveness.sent_message(Instant::now) {
            self.changed.notify_one();
        }
    }

    fn push_for_thread(&self, frame: OutgoingFrame) {
        if self.enqueue(frame).is_some() {
            self.note_message();
            self.changed.notify_one();
        }
    }

    /// Queues a frame and returns the still locked queue. Drops the frame and returns `None` if we
    /// are disconnected or the queue is full.
    fn enqueue(&self, frame: OutgoingFrame) -> Option<MutexGuard<'_, FrameQueue>> {
        let mut queue = self.queue.lock();
        if !queue.is_connected || queue.bytes + frame.len() > QUEUE_BYTES {
            return None;
        }
        queue.bytes += frame.len();
        queue.take_lazy();
        queue.frames.push_back(frame);
        Some(queue)
    }

    fn push_lazy(&self, frame: OutgoingFrame) {
        let mut queue = self.queue.lock();
        if !queue.is_connected || queue.bytes + frame.len() > QUEUE_BYTES {
            return;
        }
        queue.bytes += frame.len();
        queue.lazy.push(frame);
        self.note_message();
        if !queue.lazy_is_timed {
            queue.lazy_is_timed = true;
            drop(queue);
            self.changed.notify_one();
        }
    }

    /// Sends the queued frames on the calling thread, unless another thread is already sending or
    /// the socket is full.
    fn begin_send(&self, mut queue: MutexGuard<'_, FrameQueue>) {
        if let Some(state) = queue.idle.take() {
            drop(queue);
            self.send(state);
        }
    }

    /// Sends frames until the queue is empty or the socket is full.
    fn send(&self, mut state: Box<SendState>) {
        loop {
            {
                let mut queue = self.queue.lock();
                if state.generation != queue.generation {
                    drop(queue);
                    return;
                }
                if queue.frames.is_empty() {
                    queue.idle = Some(state);
                    return;
                }
                queue.take_into(&mut state.frames);
            }
            state.finish_frames();
            let SendState {
                connection, frames, ..
            } = &mut *state;
            match with_slices(frames, |slices| connection.send_now(slices)) {
                Ok(WriteProgress::Done) => state.frames.clear(),
                Ok(WriteProgress::Blocked { taken }) => {
                    state.sent = taken;
                    let mut queue = self.queue.lock();
                    if state.generation == queue.generation {
                        queue.blocked = Some(state);
                        drop(queue);
                        self.changed.notify_one();
                    }
                    return;
                }
                Err(error) => return self.fail(state.generation, &error),
            }
        }
    }

    fn fail(&self, generation: u64, error: &CallError) {
        tracing::debug!(peer = self.peer, %error, "connection for blocks lost");
        let mut queue = self.queue.lock();
        let closed_without_the_lock = (generation == queue.generation).then(|| queue.disconnect());
        drop(queue);
        drop(closed_without_the_lock);
        self.changed.notify_one();
    }

    /// The sender thread's main loop, which keeps reconnecting until it is stopped.
    fn run(&self, heartbeat: &impl Fn(u32) -> OutgoingFrame) {
        while !self.queue.lock().is_stopped {
            let generation = self.queue.lock().generation;
            match self
                .connector
                .open_for_messages(&self.address(), self.peer, TIMEOUT)
            {
                Ok((connection, _)) => {
                    let is_near = connection.stream().is_unix();
                    // Try to fit two full frames into the socket buffer. If the system grants less,
                    // large frames just take a little longer.
                    let _ = connection
                        .stream()
                        .set_unix_send_buffer(2 * (FRAME_BYTES + FRAME_OVERHEAD));
                    {
                        let mut queue = self.queue.lock();
                        if queue.generation != generation {
                            // The server's address changed while we were connecting.
                            continue;
                        }
                        let state = SendState {
                            connection,
                            frames: Vec::new(),
                            sent: 0,
                            number: 0,
                            generation,
                        };
                        queue.idle = Some(Box::new(state));
                        queue.is_connected = true;
                        queue.is_near = is_near;
                    }
                    self.serve(heartbeat);
                    self.liveness.lost();
                    let _closed_without_the_lock = self.queue.lock().disconnect();
                }
                Err(error) => {
                    tracing::debug!(peer = self.peer, %error, "cannot connect for blocks")
                }
            }
            self.wait_for_retry();
        }
    }

    fn connect(&self, timeout: Duration) -> Result<Connection, ConnectError> {
        self.connector.open(&self.address(), self.peer, timeout)
    }

    /// Asks the server for its restore epoch and status over a separate connection.
    fn ask_status(&self) -> Option<(u64, ServerStatus)> {
        let mut connection = self.connect(REQUEST_TIMEOUT).ok()?;
        let epoch = connection.handshake().welcome.restore_epoch;
        Some((epoch, connection.call(Kind::Status, &()).ok()?))
    }

    fn address(&self) -> String {
        self.queue
            .lock()
            .moved_to
            .clone()
            .unwrap_or_else(|| self.configured_address.clone())
    }

    /// Sends heartbeats, delayed frames, and whatever other threads couldn't send because the
    /// socket was full. Returns when the connection breaks or the sender is stopped.
    fn serve(&self, heartbeat: &impl Fn(u32) -> OutgoingFrame) {
        let mut last_heartbeat = self.send_heartbeat(heartbeat);
        loop {
            let mut queue = self.queue.lock();
            let next_heartbeat = last_heartbeat + self.liveness.heartbeat_interval();
            let has_work =
                queue.blocked.is_some() || (queue.idle.is_some() && !queue.frames.is_empty());
            if queue.is_connected && !has_work && !queue.is_stopped {
                let lazy_until = Instant::now() + LAZY_DELAY;
                let wake_at = if queue.lazy_is_timed {
                    next_heartbeat.min(lazy_until)
                } else {
                    next_heartbeat
                };
                self.changed.wait_until(&mut queue, wake_at);
            }
            if queue.is_stopped || !queue.is_connected {
                return;
            }
            if let Some(mut state) = queue.blocked.take() {
                drop(queue);
                let SendState {
                    connection,
                    frames,
                    sent,
                    ..
                } = &mut *state;
                match with_slices(frames, |slices| connection.send_rest(slices, *sent)) {
                    Ok(()) => {
                        state.frames.clear();
                        self.send(state);
                    }
                    Err(error) => return self.fail(state.generation, &error),
                }
                continue;
            }
            queue.lazy_is_timed = !queue.lazy.is_empty();
            queue.take_lazy();
            self.begin_send(queue);
            if Instant::now() >= next_heartbeat {
                last_heartbeat = self.send_heartbeat(heartbeat);
            }
        }
    }

    /// Sends a heartbeat and returns the current time.
    fn send_heartbeat(&self, heartbeat: &impl Fn(u32) -> OutgoingFrame) -> Instant {
        self.liveness.sent_heartbeat();
        if let Some(queue) = self.enqueue(heartbeat(self.peer)) {
            self.begin_send(queue);
        }
        Instant::now()
    }

    fn wait_for_retry(&self) {
        let mut queue = self.queue.lock();
        if !queue.is_stopped {
            self.changed.wait_for(&mut queue, RETRY_DELAY);
        }
    }
}

impl SendState {
    /// Fills in the header of each frame.
    fn finish_frames(&mut self) {
        for frame in &mut self.frames {
            self.number += 1;
            frame.finish(&self.connection, self.number);
        }
    }
}

impl FrameQueue {
    /// Moves the delayed (lazy) frames to the end of the main queue.
    fn take_lazy(&mut self) {
        self.frames.extend(self.lazy.drain(..));
    }

    /// Dequeues the next frame into `frames`, plus following ones as long as they fit into
    /// [`GROUP_BYTES`] together.
    fn take_into(&mut self, frames: &mut Vec<OutgoingFrame>) {
        let mut taken = 0;
        while let Some(frame) = self
            .frames
            .pop_front_if(|frame| taken == 0 || taken + frame.len() <= GROUP_BYTES)
        {
            taken += frame.len();
            self.bytes -= frame.len();
            frames.push(frame);
        }
    }

    /// Marks the queue as disconnected and drops all queued frames. Returns the connection, so that
    /// the caller can close it after releasing the lock.
    #[must_use]
    fn disconnect(&mut self) -> [Option<Box<SendState>>; 2] {
        self.is_connected = false;
        self.generation += 1;
        self.frames.clear();
        self.lazy.clear();
        self.bytes = 0;
        [self.idle.take(), self.blocked.take()]
    }
}

#[cfg(test)]
mod tests {
    use mcomp_wire::Role;
    use mcomp_wire::replica::Envelope;
    use uuid::Uuid;

    use super::*;
    use crate::test_support::Running;

    #[test]
    fn lazy_frames_are_sent_with_the_next_one() {
        let running = Running::start();
        let connection = running.connect_as(Role::Node, Uuid::nil()).unwrap();
        let state = SendState {
            connection,
            frames: Vec::new(),
            sent: 0,
            number: 0,
            generation: 0,
        };
        let queue = FrameQueue {
            is_connected: true,
            idle: Some(Box::new(state)),
            ..FrameQueue::default()
        };
        let connector = PeerConnector::new(
            &running.config,
            1,
            None,
            Arc::clone(&running.server.context.segment),
        );
        let queue = Mutex::new(queue);
        let changed = Condvar::new();
        let liveness = Liveness::new(Instant::now());
        let sender = ReplicaSender {
            peer: 0,
            configured_address: String::new(),
            connector,
            liveness,
            probes: Mutex::default(),
            queue,
            changed,
        };
        let envelope = Envelope {
            from: 1,
            epoch: 0,
            restore_epoch: 0,
            cut_epoch: 0,
            is_paused: false,
            can_read_segment: false,
            hears_receiver: false,
        };
        let frame = || OutgoingFrame::new(&envelope, 0);
        let sent = || sender.queue.lock().idle.as_ref().map(|state| state.number);
        for _ in 0..3 {
            sender.push_lazy(frame());
        }
        assert_eq!(sent(), Some(0));
        sender.push(frame());
        assert_eq!(sent(), Some(4));
        sender.push_lazy(frame());
        sender.queue.lock().take_lazy();
        sender.begin_send(sender.queue.lock());
        assert_eq!((sent(), sender.queue.lock().bytes), (Some(5), 0));
        sender.push_for_thread(frame());
        assert_eq!(
            (sent(), sender.queue.lock().frames.len()),
            (Some(5), 1),
            "the sender's thread sends it"
        );
    }
}
