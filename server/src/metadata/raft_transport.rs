//! Sends Raft messages to the other servers. Each has a thread and a connection of its own; a server that moves has
//! two.
//!
//! A message that cannot be sent soon is dropped, and the node is told, because Raft repeats what it needs. After a
//! broken connection the thread connects again. Messages for the old connection are dropped with it.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::mpsc::SyncSender;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use mcomp_config::Config;
use mcomp_consensus::{PeerMessage, RaftPeer};
use mcomp_net::{CallError, Connection, begin_frame};
use mcomp_wire::meta::{MembersReport, PeerFragment};
use mcomp_wire::{Kind, limits};
use parking_lot::{Condvar, Mutex};

use super::DriverEvent;
use super::peers::PeerStates;
use crate::peer_connect::{PeerConnector, PeerError};
use crate::threads::SpawnThread;

/// Maximum number of messages that wait for one server.
const QUEUE: usize = 1024;
/// Waiting messages are sent together, in about this many bytes.
const GROUP_BYTES: usize = 64 << 10;
/// First and longest delay before the next attempt to connect. It doubles each time, because servers are often started
/// together.
const RETRY_DELAYS: [Duration; 2] = [Duration::from_millis(10), Duration::from_millis(200)];
/// Timeout for a connection, and for a peer that does not accept bytes.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Senders to all other servers, one for each present or future address version.
#[derive(Clone, Debug)]
pub(super) struct RaftTransport {
    context: Arc<TransportContext>,
    state: Arc<Mutex<PeerSenders>>,
    spawn: SpawnThread,
}

/// Values that all senders use.
#[derive(Debug)]
struct TransportContext {
    own: u32,
    connector: PeerConnector,
    /// Addresses in mcomp.cfg.
    addresses: Vec<String>,
    driver: SyncSender<DriverEvent>,
    states: Arc<PeerStates>,
    /// Address version of this server as of its last message. Relaxed: receivers drop messages of an older one.
    address_version: AtomicU16,
}

/// Running senders. The lock is taken before that of a queue.
#[derive(Debug, Default)]
struct PeerSenders {
    senders: Vec<Arc<PeerSender>>,
    threads: Vec<JoinHandle<()>>,
    /// Members for which all senders run. `None` if a thread could not be started.
    followed: Option<MembersReport>,
    is_stopped: bool,
}

/// Sends messages to one address version of a server.
#[derive(Debug)]
struct PeerSender {
    peer: RaftPeer,
    address: String,
    context: Arc<TransportContext>,
    /// Taken after the lock of [`PeerSenders`].
    queue: Mutex<PeerQueue>,
    /// Signalled for a new message and at the stop.
    changed: Condvar,
}

#[derive(Debug, Default)]
struct PeerQueue {
    /// Each with the address version that this server had then.
    messages: VecDeque<(u16, PeerMessage)>,
    /// Without a connection, no message waits.
    is_connected: bool,
    is_stopped: bool,
}

impl RaftTransport {
    pub(super) fn new(
        config: &Config,
        own: u32,
        driver: SyncSender<DriverEvent>,
        connector: PeerConnector,
        states: Arc<PeerStates>,
        spawn: SpawnThread,
    ) -> RaftTransport {
        let addresses = config.servers().iter().map(|server| server.address.to_string()).collect();
        let address_version = AtomicU16::new(0);
        let context = Arc::new(TransportContext { own, connector, addresses, driver, states, address_version });
        RaftTransport { context, state: Arc::default(), spawn }
    }

    /// Starts senders for all present and future addresses of the other servers, and stops all others.
    pub(super) fn follow(&self, members: &MembersReport) {
        if self.state.lock().followed.as_ref() == Some(members) {
            return;
        }
        let mut wanted: Vec<(RaftPeer, &str)> = Vec::new();
        for (server, listed) in (0..).zip(&self.context.addresses).filter(|(server, _)| *server != self.context.own) {
            let address_version = members.address_version(server);
            let address = members.present_address(server, listed, self.context.connector.listed_servers());
            wanted.push((RaftPeer { server, address_version }, address));
            let next = members.next(server);
            wanted.extend(next.map(|(address_version, address)| (RaftPeer { server, address_version }, address)));
        }
        let mut state = self.state.lock();
        if state.is_stopped {
            return;
        }
        state.senders.retain(|sender| {
            let stays = wanted.contains(&(sender.peer, &sender.address));
            if !stays {
                sender.stop();
            }
            stays
        });
        state.threads.retain(|thread| !thread.is_finished());
        for (peer, address) in &wanted {
            if state.senders.iter().all(|sender| sender.peer != *peer) {
                self.start_sender(&mut state, *peer, address);
            }
        }
        state.followed = (state.senders.len() == wanted.len()).then(|| members.clone());
    }

    fn start_sender(&self, state: &mut PeerSenders, peer: RaftPeer, address: &str) {
        let (queue, changed) = (Mutex::default(), Condvar::new());
        let context = Arc::clone(&self.context);
        let sender = Arc::new(PeerSender { peer, address: address.to_owned(), context, queue, changed });
        let run = Arc::clone(&sender);
        match (self.spawn)(&format!("raft-send-{}", peer.server), Box::new(move || run.run())) {
            Ok(thread) => {
                state.threads.push(thread);
                state.senders.push(sender);
            }
            // The next entry of the log causes another attempt.
            Err(error) => tracing::error!(%error, peer = peer.server, "cannot start a thread that sends to a server"),
        }
    }

    /// Queues messages. `own` is this server with its present address version.
    pub(super) fn send(&self, own: RaftPeer, messages: Vec<(RaftPeer, PeerMessage)>) {
        self.context.address_version.store(own.address_version, Ordering::Relaxed);
        let state = self.state.lock();
        for (to, message) in messages {
            let exact = state.senders.iter().find(|sender| sender.peer == to);
            // A server that has just joined may not know yet that the receiver has moved.
            let any =
                || state.senders.iter().find(|sender| sender.peer.server == to.server && !message.is_from_leader());
            if let Some(sender) = exact.or_else(any) {
                sender.push(own.address_version, message);
            }
        }
    }

    /// Present and future addresses of a server. The newest is first.
    pub(super) fn addresses(&self, server: u32) -> Vec<String> {
        let state = self.state.lock();
        let mut senders: Vec<_> = state.senders.iter().filter(|sender| sender.peer.server == server).collect();
        senders.sort_by_key(|sender| std::cmp::Reverse(sender.peer));
        senders.into_iter().map(|sender| sender.address.clone()).collect()
    }

    /// Stops all senders and waits for their threads.
    pub(super) fn stop(&self) {
        let threads = {
            let mut state = self.state.lock();
            state.is_stopped = true;
            state.senders.drain(..).for_each(|sender| sender.stop());
            std::mem::take(&mut state.threads)
        };
        for thread in threads {
            // A thread that panicked has printed the reason.
            let _ = thread.join();
        }
    }
}

impl PeerSender {
    fn stop(&self) {
        self.queue.lock().is_stopped = true;
        self.changed.notify_all();
    }

    fn push(&self, address_version: u16, message: PeerMessage) {
        let mut queue = self.queue.lock();
        if queue.is_connected && queue.messages.len() < QUEUE {
            queue.messages.push_back((address_version, message));
            self.changed.notify_one();
        } else if message.has_snapshot() {
            drop(queue);
            self.report_unreachable();
        }
    }

    fn run(&self) {
        let [mut delay, longest] = RETRY_DELAYS;
        while !self.queue.lock().is_stopped {
            let opened = self.context.connector.open_for_messages(&self.address, self.peer.server, TIMEOUT);
            self.context.states.set_denied(self.peer.server, opened.as_ref().is_err_and(PeerError::is_denied));
            match opened {
                Ok(connection) => {
                    self.serve(connection);
                    delay = longest;
                }
                Err(error) => {
                    tracing::debug!(peer = ?self.peer, %error, "cannot connect for the metadata");
                    self.report_unreachable();
                }
            }
            self.wait(delay);
            delay = longest.min(2 * delay);
        }
    }

    /// Sends messages until the connection breaks or the sender is stopped.
    fn serve(&self, mut connection: Connection) {
        self.queue.lock().is_connected = true;
        let _ = self.context.driver.try_send(DriverEvent::Connected(self.peer));
        let (mut frames, mut next_alive) = (Vec::new(), Instant::now());
        while let Some(messages) = self.next(&mut next_alive) {
            if let Err(error) = self.send(&mut connection, &mut frames, messages) {
                tracing::debug!(peer = ?self.peer, %error, "connection for the metadata lost");
                break;
            }
        }
        let mut queue = self.queue.lock();
        queue.is_connected = false;
        queue.messages.clear();
        drop(queue);
        self.report_unreachable();
    }

    /// Waits for messages and takes all of them. Adds the state of this server when it is due.
    fn next(&self, next_alive: &mut Instant) -> Option<VecDeque<(u16, PeerMessage)>> {
        let mut queue = self.queue.lock();
        while queue.messages.is_empty() && !queue.is_stopped {
            if self.changed.wait_until(&mut queue, *next_alive).timed_out() {
                break;
            }
        }
        if queue.is_stopped {
            return None;
        }
        let mut messages = std::mem::take(&mut queue.messages);
        drop(queue);
        if Instant::now() >= *next_alive {
            *next_alive = Instant::now() + self.context.states.interval();
            let TransportContext { own, states, address_version, .. } = &*self.context;
            let state = states.last(*own).map(PeerMessage::Alive);
            messages.extend(state.map(|state| (address_version.load(Ordering::Relaxed), state)));
        }
        Some(messages)
    }

    /// Sends messages, with one system call for each [`GROUP_BYTES`].
    fn send(
        &self,
        connection: &mut Connection,
        frames: &mut Vec<u8>,
        messages: VecDeque<(u16, PeerMessage)>,
    ) -> Result<(), CallError> {
        for (address_version, message) in messages {
            let bytes = message.encode();
            let mut parts = bytes.chunks(limits::MAX_PEER_PART).peekable();
            while let Some(part) = parts.next() {
                let at = begin_frame(frames);
                let more = parts.peek().is_some();
                PeerFragment { from: self.context.own, address_version, more, bytes: part }.emit(frames);
                // The request id is 0, because there are no replies.
                let header = connection.header(Kind::Peer, 0);
                connection.finish_frame(frames, at, header);
                if frames.len() >= GROUP_BYTES {
                    connection.send_frames(frames)?;
                    frames.clear();
                }
            }
        }
        connection.send_frames(frames)?;
        frames.clear();
        frames.shrink_to(GROUP_BYTES);
        Ok(())
    }

    fn report_unreachable(&self) {
        // A driver with a full queue learns this from missing replies.
        let _ = self.context.driver.try_send(DriverEvent::Unreachable(self.peer));
    }

    fn wait(&self, delay: Duration) {
        let mut queue = self.queue.lock();
        if !queue.is_stopped {
            self.changed.wait_for(&mut queue, delay);
        }
    }
}
