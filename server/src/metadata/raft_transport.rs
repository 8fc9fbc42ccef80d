//! Sends Raft messages to other servers. Each peer that the Raft node wants to talk to gets its own
//! sender thread and connection.
//!
//! Messages are addressed to a disk ID (the identity of a peer's log file) rather than to an
//! address. A peer states its disk ID when we connect, and we use the connection only for messages
//! to that disk.
//!
//! Delivery is best effort, since Raft resends whatever it needs. We drop a message if there is no
//! connection or the queue is full, and tell the node if it was a Raft snapshot. When a connection
//! breaks, we drop its queued messages and reconnect.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::mpsc::SyncSender;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use mcomp_consensus::{Links, PeerMessage, RaftPeer};
use mcomp_net::{Backoff, CallError, Connection, begin_frame};
use mcomp_wire::meta::{MembersReport, PeerFragment};
use mcomp_wire::{Kind, limits};
use parking_lot::{Condvar, Mutex};

use super::DriverEvent;
use super::peers::PeerStates;
use crate::peers::peer_connect::{PeerConnector, PeerError};
use crate::threads::SpawnThread;

/// Maximum number of queued messages per peer.
const QUEUE: usize = 1024;
/// We coalesce queued messages into writes of about this many bytes.
const GROUP_BYTES: usize = 64 << 10;
/// The longest delay between connection attempts, and the delay after a connection has broken.
const MAX_RETRY_DELAY: Duration = Duration::from_millis(200);
/// The first delays are short, because servers are often started at nearly the same time.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), MAX_RETRY_DELAY);
/// Timeout for connecting, and for sending to a peer that has stopped reading.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The set of senders for all Raft peers that we currently talk to.
#[derive(Clone, Debug)]
pub(super) struct RaftTransport {
    context: Arc<TransportContext>,
    state: Arc<Mutex<PeerSenders>>,
    spawn: SpawnThread,
}

/// State shared by all senders.
#[derive(Debug)]
struct TransportContext {
    own: u32,
    connector: PeerConnector,
    driver: SyncSender<DriverEvent>,
    states: Arc<PeerStates>,
}

/// The running senders. Lock order: the mutex around this struct comes before any sender's `queue`.
#[derive(Debug, Default)]
struct PeerSenders {
    senders: Vec<(Arc<PeerSender>, JoinHandle<()>)>,
    /// Senders that we have told to stop, but whose threads might still be running. We start no new
    /// sender for the same address until then, so that the Raft node sees connects and disconnects
    /// in order.
    ending: Vec<(Arc<PeerSender>, JoinHandle<()>)>,
    links: Links,
    /// Whether the running senders match `links` and the newest server list exactly.
    is_complete: bool,
    is_stopped: bool,
}

/// Sends Raft messages to the process at one address.
#[derive(Debug)]
struct PeerSender {
    server: u32,
    address: String,
    context: Arc<TransportContext>,
    /// Lock order: acquired after the mutex around [`PeerSenders`].
    queue: Mutex<PeerQueue>,
    /// Signalled when there is something to send, or when the sender is stopped.
    changed: Condvar,
}

#[derive(Debug, Default)]
struct PeerQueue {
    messages: VecDeque<PeerMessage>,
    /// The disk ID of the connected peer. `None` while we are disconnected, in which case
    /// `messages` is empty.
    disk: Option<u64>,
    /// Whether a Raft snapshot is queued or being written. The node resends one after a fixed time,
    /// but on a slow link, the copies would only delay the messages behind them.
    is_sending_snapshot: bool,
    /// Whether to send a health report right away instead of at the next interval.
    has_news: bool,
    is_stopped: bool,
}

impl RaftTransport {
    pub(super) fn new(
        own: u32,
        driver: SyncSender<DriverEvent>,
        connector: PeerConnector,
        states: Arc<PeerStates>,
        spawn: SpawnThread,
    ) -> RaftTransport {
        let context = Arc::new(TransportContext {
            own,
            connector,
            driver,
            states,
        });
        RaftTransport {
            context,
            state: Arc::default(),
            spawn,
        }
    }

    /// Adopts a server list if it is newer than the one we have, and reconnects to any peers whose
    /// addresses have changed.
    pub(super) fn adopt_list(&self, list: &MembersReport) {
        let mut state = self.state.lock();
        if self.context.connector.book.learn(list) {
            self.renew_senders(&mut state);
        }
    }

    /// Starts senders for the peers in `links`, and stops all others.
    pub(super) fn link(&self, links: &Links) {
        let mut state = self.state.lock();
        if state.links != *links {
            state.is_complete &= state.links.servers == links.servers;
            state.links.clone_from(links);
            self.context.states.set_links(links);
        }
        if !state.is_complete {
            self.renew_senders(&mut state);
        }
    }

    fn renew_senders(&self, state: &mut PeerSenders) {
        if state.is_stopped {
            return;
        }
        let connector = &self.context.connector;
        let mut wanted = connector.book.processes(connector.disk());
        wanted.retain(|(server, _)| state.links.servers.contains(server));
        let is_wanted = |sender: &PeerSender| {
            wanted
                .iter()
                .any(|(server, address)| sender.leads_to(*server, address))
        };
        state.ending.retain(|(_, thread)| !thread.is_finished());
        for (sender, thread) in state
            .senders
            .extract_if(.., |(sender, _)| !is_wanted(sender))
        {
            sender.stop();
            state.ending.push((sender, thread));
        }
        for (server, address) in &wanted {
            let mut existing = state.senders.iter().chain(&state.ending);
            if !existing.any(|(sender, _)| sender.leads_to(*server, address)) {
                self.start_sender(state, *server, address);
            }
        }
        state.is_complete = state.senders.len() == wanted.len() && state.ending.is_empty();
    }

    fn start_sender(&self, state: &mut PeerSenders, server: u32, address: &str) {
        let context = Arc::clone(&self.context);
        let sender = Arc::new(PeerSender {
            server,
            address: address.to_owned(),
            context,
            queue: Mutex::default(),
            changed: Condvar::new(),
        });
        let run = Arc::clone(&sender);
        match (self.spawn)(&format!("raft-send-{server}"), Box::new(move || run.run())) {
            Ok(thread) => state.senders.push((sender, thread)),
            // We'll try again on the driver's next iteration.
            Err(error) => {
                tracing::error!(%error, peer = server, "cannot start a Raft sender thread")
            }
        }
    }

    /// Sends this server's health report to all connected peers immediately.
    pub(super) fn report_health(&self) {
        for (sender, _) in &self.state.lock().senders {
            let mut queue = sender.queue.lock();
            if queue.disk.is_some() {
                queue.has_news = true;
                sender.changed.notify_one();
            }
        }
    }

    /// Queues messages for sending without blocking. Messages that can't be queued are dropped.
    pub(super) fn send(&self, messages: Vec<(RaftPeer, PeerMessage)>) {
        let state = self.state.lock();
        let mut recipients = Vec::new();
        for (to, message) in messages {
            let has_snapshot = message.has_snapshot();
            if let Some(sender) = state.sender_to(to)
                && sender.push(to.disk, message)
            {
                if !recipients.iter().any(|known| Arc::ptr_eq(known, sender)) {
                    recipients.push(Arc::clone(sender));
                }
            } else if has_snapshot {
                // If the driver's queue is full too, the node resends the snapshot after a timeout.
                let _ = self.context.driver.try_send(DriverEvent::Unreachable(to));
            }
        }
        drop(state);
        // We wake each thread only once, because it can preempt us. On a busy machine we would wait
        // for the scheduler after every message, and each batch would be longer than the last.
        for sender in recipients {
            sender.changed.notify_one();
        }
    }

    /// Returns whether `peer` is the process that currently acts as its server. During a move, the
    /// incoming or the outgoing process has the same server ID but doesn't count.
    pub(super) fn is_current(&self, peer: RaftPeer) -> bool {
        let book = &self.context.connector.book;
        book.has_disk(peer.server, peer.disk)
            || self
                .state
                .lock()
                .sender_to(peer)
                .is_some_and(|sender| book.is_current(peer.server, &sender.address))
    }

    pub(super) fn states(&self) -> &PeerStates {
        &self.context.states
    }

    pub(super) fn connector(&self) -> &PeerConnector {
        &self.context.connector
    }

    /// Stops all senders and joins their threads.
    pub(super) fn stop(&self) {
        let mut state = self.state.lock();
        state.is_stopped = true;
        let mut all = std::mem::take(&mut state.senders);
        all.append(&mut state.ending);
        drop(state);
        for (sender, _) in &all {
            sender.stop();
        }
        for (_, thread) in all {
            // If the thread panicked, it has already printed the reason.
            let _ = thread.join();
        }
    }
}

impl PeerSenders {
    fn sender_to(&self, peer: RaftPeer) -> Option<&Arc<PeerSender>> {
        let mut senders = self.senders.iter().map(|(sender, _)| sender);
        senders.find(|sender| {
            sender.server == peer.server && sender.queue.lock().disk == Some(peer.disk)
        })
    }
}

impl PeerSender {
    fn leads_to(&self, server: u32, address: &str) -> bool {
        self.server == server && self.address == address
    }

    fn stop(&self) {
        self.queue.lock().is_stopped = true;
        self.changed.notify_all();
    }

    /// Queues a message for the peer with this disk ID. Returns false and drops the message if we
    /// aren't connected to that peer or the queue is full. A snapshot that we drop because another
    /// one is still on its way counts as queued.
    fn push(&self, disk: u64, message: PeerMessage) -> bool {
        let mut queue = self.queue.lock();
        if queue.disk != Some(disk) || queue.messages.len() >= QUEUE {
            return false;
        }
        if message.has_snapshot() {
            if queue.is_sending_snapshot {
                return true;
            }
            queue.is_sending_snapshot = true;
        }
        queue.messages.push_back(message);
        true
    }

    fn run(&self) {
        let mut backoff = BACKOFF;
        let TransportContext {
            connector, states, ..
        } = &*self.context;
        let mut was_denied = false;
        while !self.queue.lock().is_stopped {
            let own_disk = connector.disk();
            let opened = connector.open_for_messages(&self.address, self.server, TIMEOUT);
            let is_denied = opened.as_ref().is_err_and(PeerError::is_denied);
            states.set_denied(self.server, is_denied);
            if is_denied && !was_denied {
                tracing::warn!(
                    "server {} at {} has another secret than this server: compare `mcomp secret \
                     show` on both machines, correct the wrong file, and reload",
                    self.server,
                    self.address
                );
            }
            was_denied = is_denied;
            match opened {
                Ok((connection, disk)) => {
                    self.serve(
                        connection,
                        own_disk,
                        RaftPeer {
                            server: self.server,
                            disk,
                        },
                    );
                    backoff = Backoff::new(MAX_RETRY_DELAY, MAX_RETRY_DELAY);
                }
                Err(error) => {
                    tracing::debug!(peer = self.server, %error, "cannot connect for the metadata");
                    let _ = self
                        .context
                        .driver
                        .try_send(DriverEvent::Refused(self.server));
                }
            }
            self.wait(backoff.next_delay());
        }
        states.set_denied(self.server, false);
    }

    /// Sends messages until the connection breaks, the sender is stopped, or our disk ID changes
    /// from `own_disk`, which we announced on this connection.
    fn serve(&self, mut connection: Connection, own_disk: u64, peer: RaftPeer) {
        if !peer.is_valid() {
            return;
        }
        self.queue.lock().disk = Some(peer.disk);
        // Unlike messages, connection events must not be dropped, so we block if the driver's queue
        // is full. Sending fails only if the driver has exited.
        let _ = self
            .context
            .driver
            .send(DriverEvent::Connected(self.address.clone(), peer));
        let mut frames = Vec::new();
        let mut next_alive = Instant::now();
        while let Some(messages) = self.next(&mut next_alive)
            && self.context.connector.disk() == own_disk
        {
            if let Err(error) = self.send(&mut connection, &mut frames, messages) {
                tracing::debug!(?peer, %error, "connection for the metadata lost");
                break;
            }
        }
        let mut queue = self.queue.lock();
        queue.disk = None;
        queue.messages.clear();
        queue.is_sending_snapshot = false;
        drop(queue);
        let _ = self
            .context
            .driver
            .send(DriverEvent::Disconnected(self.address.clone(), peer));
    }

    /// Waits for messages and dequeues all of them, adding a health report if one is due. Returns
    /// `None` once the sender is stopped.
    fn next(&self, next_alive: &mut Instant) -> Option<VecDeque<PeerMessage>> {
        let mut queue = self.queue.lock();
        while queue.messages.is_empty() && !queue.has_news && !queue.is_stopped {
            if self.changed.wait_until(&mut queue, *next_alive).timed_out() {
                break;
            }
        }
        if queue.is_stopped {
            return None;
        }
        let mut messages = std::mem::take(&mut queue.messages);
        let has_news = std::mem::take(&mut queue.has_news);
        drop(queue);
        if has_news || Instant::now() >= *next_alive {
            *next_alive = Instant::now() + self.context.states.interval(self.server);
            messages.extend(self.context.states.report());
        }
        Some(messages)
    }

    /// Splits messages into frames and sends them, with one system call per [`GROUP_BYTES`].
    fn send(
        &self,
        connection: &mut Connection,
        frames: &mut Vec<u8>,
        messages: VecDeque<PeerMessage>,
    ) -> Result<(), CallError> {
        for message in messages {
            let bytes = message.encode();
            let mut parts = bytes.chunks(limits::MAX_PEER_PART).peekable();
            while let Some(part) = parts.next() {
                let at = begin_frame(frames);
                let more = parts.peek().is_some();
                PeerFragment {
                    from: self.context.own,
                    more,
                    bytes: part,
                }
                .emit(frames);
                // These frames get no reply, so they need no request ID.
                let header = connection.header(Kind::Peer, 0);
                connection.finish_frame(frames, at, header);
                if frames.len() >= GROUP_BYTES {
                    connection.send_frames(frames)?;
                    frames.clear();
                }
            }
            if message.has_snapshot() {
                self.queue.lock().is_sending_snapshot = false;
            }
        }
        connection.send_frames(frames)?;
        frames.clear();
        frames.shrink_to(GROUP_BYTES);
        Ok(())
    }

    fn wait(&self, delay: Duration) {
        let mut queue = self.queue.lock();
        if !queue.is_stopped {
            self.changed.wait_for(&mut queue, delay);
        }
    }
}
