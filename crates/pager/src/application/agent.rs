//! The *agent* is a background thread in the user's program. It does all communication with pagers,
//! for all of the process's mappings.
//!
//! Other threads submit an [`AgentTask`] and then wait on the affected [`Part`] for the result. The
//! thread starts with the first task and exits when its last connection closes. It never blocks on
//! any single pager, so an unresponsive server doesn't delay mappings of other servers.
//!
//! The agent keeps its file descriptors in a [`DescriptorTable`], so that mappings keep working in
//! a forked child that closes all its descriptors, as daemons do.

use std::io;
use std::ops::Range;
use std::ptr;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed};
use std::sync::atomic::{AtomicBool, AtomicPtr};
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, TryLockError};
use std::time::{Duration, Instant};

use mcomp_process::{DescriptorTable, process_identity, thread};

use crate::application::part::Part;
use crate::error::MapError;
use crate::event::{self, Waker};
use crate::message::ProgramMessage;

mod link;
mod waits;

use link::Link;
pub use waits::say;

/// The agent thread wakes up at least this often, even without events.
const TICK: Duration = Duration::from_secs(1);
/// How long other threads can stay blocked in page faults while the process exits, before they get
/// SIGBUS. This also bounds the wait for the mailbox lock in the exit and fork handlers.
const EXIT_TIME: Duration = Duration::from_secs(1);

/// The current process's agent. After a fork, this points to the parent's agent until the child
/// creates its own. Agents are never freed.
static AGENT: AtomicPtr<Agent> = AtomicPtr::new(ptr::null_mut());

/// Set by [`hide_from_program`]. Relaxed ordering is enough, because it is set before the first
/// mapping is created.
static IS_HIDDEN: AtomicBool = AtomicBool::new(false);

/// Registers [`leave`] as a destructor, which exit(3) runs after the program's own exit handlers.
#[used]
// SAFETY: `.fini_array` is an array of function pointers of exactly this type.
#[unsafe(link_section = ".fini_array")]
static AT_EXIT: extern "C" fn() = leave;

/// Work that another thread submits to the agent thread.
pub(crate) enum AgentTask {
    /// Maps the part, registers it with its pager, and stores the outcome in the part's `started`
    /// field.
    Map(Arc<Part>),
    /// Sends a message to the part's pager. Does nothing if the mapping is already gone.
    Send(Arc<Part>, ProgramMessage),
    /// Tells the pager that the part's pages have been unmapped. Sets the part's `is_released` flag
    /// once the pager confirms, or when we stop waiting for it.
    Unmap(Arc<Part>),
    /// The process is exiting. Closes all cached mappings, and drops the sender once their dirty
    /// pages have reached the servers. Until then, the agent sends heartbeats through the sender.
    Leave(Sender<()>),
    /// Tells all pagers that the process has forked, then drops the sender to signal completion.
    NoteFork(Sender<()>),
    /// Implements [`keep_mappings`] for the cluster with this name, and sends its result.
    Keep(String, Sender<(u32, Range<u64>)>),
    /// Implements [`settle_mappings`], then drops the sender to signal completion.
    Settle(Sender<()>),
}

struct Agent {
    process: u32,
    /// `None` while the agent thread isn't running. This is a leaf lock.
    mailbox: Mutex<Option<Mailbox>>,
}

struct Mailbox {
    tasks: Vec<AgentTask>,
    waker: Arc<Waker>,
    table: DescriptorTable,
}

/// State that only the agent thread accesses.
struct AgentThread {
    agent: &'static Agent,
    waker: Arc<Waker>,
    links: Vec<Link>,
    last_link_id: u64,
    /// Set while the process is exiting. The thread that called exit(3) blocks until we drop this
    /// sender.
    leaving: Option<Sender<()>>,
    /// If the process is still alive at this time, we assume that its exit is stuck in a page
    /// fault.
    exit_due: Option<Instant>,
}

/// Configures this crate for an unmodified program that doesn't know about its mappings, as under
/// `mcomp run`.
///
/// Such a program might close any file descriptor, and might use the memory until its very last
/// instruction. The background thread therefore gets a private descriptor table, and does nothing
/// on fork or exit. Another process must keep the allocations alive and wait for the last stores to
/// reach the servers.
///
/// Call this before creating the first mapping.
pub fn hide_from_program() {
    IS_HIDDEN.store(true, Relaxed);
}

/// Announces that `cluster` is about to be stopped. When its servers have ended, the pages that
/// this process maps in place become private memory, instead of being revoked.
///
/// Returns the runs of those blocks that another machine might have changed, each with its
/// server's ID. The caller should have them recalled, because such blocks are revoked after all.
pub fn keep_mappings(cluster: &str) -> Vec<(u32, Range<u64>)> {
    ask(|sender| AgentTask::Keep(cluster.to_owned(), sender))
}

/// Makes the mappings of [`keep_mappings`] private now if their servers have ended. The agent would
/// otherwise notice that a moment later.
pub fn settle_mappings() {
    ask(AgentTask::Settle);
}

/// Submits a task if this process has ever mapped memory, and collects the agent's replies.
fn ask<T>(task: impl FnOnce(Sender<T>) -> AgentTask) -> Vec<T> {
    let (sender, replies) = channel();
    // If we can't start the agent thread, it wasn't running, so nothing is mapped.
    if Agent::of_process().is_none() || submit(task(sender)).is_err() {
        return Vec::new();
    }
    replies.iter().collect()
}

/// Queues a task for the agent thread, starting the thread if it isn't running.
pub(crate) fn submit(task: AgentTask) -> io::Result<()> {
    let agent = Agent::of_process().unwrap_or_else(Agent::create);
    let mut mailbox = agent.lock();
    let mailbox = match &mut *mailbox {
        Some(mailbox) => mailbox,
        None => mailbox.insert(agent.start()?),
    };
    mailbox.post(task);
    Ok(())
}

/// Exit handler that waits until this process's stores have reached the servers. We can't leave
/// that to the pager, because it might be killed as soon as we exit, for example in a container.
extern "C" fn leave() {
    submit_from_handler(AgentTask::Leave);
}

/// Fork handler that runs in the parent. A pager normally closes a process's session when the
/// process exits. We tell it about the fork so that, if the parent exits right away, the session
/// keeps the allocations alive until the child has taken its own references to them.
extern "C" fn note_fork() {
    submit_from_handler(AgentTask::NoteFork);
}

/// Submits a task from an exit or fork handler, and waits until the agent drops the task's sender.
/// Does nothing if the agent thread isn't running.
fn submit_from_handler(task: fn(Sender<()>) -> AgentTask) {
    let Some(agent) = Agent::of_process() else {
        return;
    };
    if IS_HIDDEN.load(Relaxed) {
        return;
    }
    let deadline = Instant::now() + EXIT_TIME;
    let (sender, left) = channel();
    // Don't block on the lock: if exit or fork was called from a signal handler, this very thread
    // might be holding it.
    let mut mailbox = loop {
        match agent.mailbox.try_lock() {
            Ok(mailbox) => break mailbox,
            Err(TryLockError::WouldBlock) if Instant::now() < deadline => std::thread::yield_now(),
            Err(_) => return,
        }
    };
    let Some(posted) = mailbox.as_mut() else {
        return;
    };
    posted.post(task(sender));
    drop(mailbox);
    // Stop waiting if the agent's heartbeats cease. It could be blocked on another lock that this
    // thread holds.
    while left.recv_timeout(5 * TICK).is_ok() {}
}

impl Agent {
    fn of_process() -> Option<&'static Agent> {
        // SAFETY: the pointer is either null or points to an agent, and agents are never freed.
        unsafe { AGENT.load(Acquire).as_ref() }.filter(|agent| agent.process == process_identity())
    }

    fn create() -> &'static Agent {
        let new = Box::into_raw(Box::new(Agent {
            process: process_identity(),
            mailbox: Mutex::new(None),
        }));
        // The update fails if another thread of this process installed an agent first. We then use
        // that agent, and leak ours.
        let earlier = AGENT.try_update(AcqRel, Acquire, |_| {
            Agent::of_process().is_none().then_some(new)
        });
        if earlier.is_ok_and(|earlier| earlier.is_null()) {
            // SAFETY: the handler runs in the parent after a fork, so it isn't restricted to
            // async-signal-safe calls. Children inherit the registration, so only the first agent
            // makes it.
            unsafe { libc::pthread_atfork(None, Some(note_fork), None) };
        }
        // When we are linked statically, the linker could drop the exit handler unless some code
        // refers to it.
        std::hint::black_box(&AT_EXIT);
        Agent::of_process().expect("this process has an agent")
    }

    /// Locks the mailbox. We ignore lock poisoning, because a panic can't leave the mailbox
    /// inconsistent.
    fn lock(&self) -> MutexGuard<'_, Option<Mailbox>> {
        self.mailbox.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn start(&'static self) -> io::Result<Mailbox> {
        let table = if IS_HIDDEN.load(Relaxed) {
            DescriptorTable::private()
        } else {
            DescriptorTable::new()
        }?;
        let waker = table.run(move || {
            let waker = Arc::new(Waker::new()?);
            let main = AgentThread {
                agent: self,
                waker: Arc::clone(&waker),
                links: Vec::new(),
                last_link_id: 0,
                leaving: None,
                exit_due: None,
            };
            thread::spawn(c"mcomp-map", move || main.run()).map(|_| waker)
        })?;
        Ok(Mailbox {
            tasks: Vec::new(),
            waker,
            table,
        })
    }
}

impl Mailbox {
    fn post(&mut self, task: AgentTask) {
        self.tasks.push(task);
        let waker = Arc::clone(&self.waker);
        // If the program has closed our eventfd, we can't wake the agent thread. It then finds the
        // task when its poll times out.
        self.table.start(move || {
            if waker.is_own() {
                waker.wake();
            }
        });
    }
}

impl AgentThread {
    fn run(mut self) {
        while let Some(tasks) = self.take_tasks() {
            for task in tasks {
                self.handle(task);
            }
            for link in &mut self.links {
                link.handle_deadlines();
            }
            self.follow_exit();
            if self.links.iter().any(Link::is_stale) {
                let reason = "this machine did not run until its pager's lease had expired, and \
                              other machines have since taken over its blocks";
                for link in &mut self.links {
                    link.end(reason);
                }
            }
            self.links.retain(Link::is_needed);
            self.share_timers();
            if !self.links.is_empty() {
                self.wait();
            }
        }
    }

    /// Takes the queued tasks from the mailbox. Returns `None` if there are neither tasks nor links
    /// left, in which case the thread must exit.
    fn take_tasks(&mut self) -> Option<Vec<AgentTask>> {
        let mut mailbox = self.agent.lock();
        let open = mailbox.as_mut()?;
        if open.tasks.is_empty() && self.links.is_empty() {
            *mailbox = None;
            return None;
        }
        if self.waker.is_own() {
            self.waker.reset();
        } else if let Ok(waker) = Waker::new().map(Arc::new) {
            open.waker = Arc::clone(&waker);
            self.waker = waker;
        }
        Some(std::mem::take(&mut open.tasks))
    }

    fn handle(&mut self, task: AgentTask) {
        match task {
            AgentTask::Map(part) => match self.link_for(&part) {
                Ok(link) => link.map(part),
                Err(error) => part.finish_start(Err(error)),
            },
            AgentTask::Send(part, message) => {
                if let Some(link) = self.link_of(&part) {
                    link.send(&part, &message);
                }
            }
            AgentTask::Unmap(part) => match self.link_of(&part) {
                Some(link) => link.unmap(&part),
                None => part.release(),
            },
            AgentTask::Leave(sender) => {
                for link in &mut self.links {
                    link.leave();
                }
                self.leaving = Some(sender);
            }
            AgentTask::NoteFork(_sender) => {
                for link in &self.links {
                    link.tell(&ProgramMessage::Forked);
                }
            }
            AgentTask::Keep(cluster, sender) => {
                for blocks in self.links.iter_mut().flat_map(|link| link.keep(&cluster)) {
                    // This can't fail, because the caller waits until we drop the sender.
                    let _ = sender.send(blocks);
                }
            }
            AgentTask::Settle(_sender) => {
                for link in &mut self.links {
                    link.settle();
                }
            }
        }
    }

    fn link_of(&mut self, part: &Arc<Part>) -> Option<&mut Link> {
        self.links.iter_mut().find(|link| link.has(part))
    }

    /// Finds or creates the link to the pager that will serve a new part, and makes sure that it is
    /// connected.
    fn link_for(&mut self, part: &Part) -> Result<&mut Link, MapError> {
        let backing = &part.source.backing;
        if !self.links.iter().any(|link| link.serves(backing)) {
            self.last_link_id += 1;
            self.links.push(Link::new(self.last_link_id, backing)?);
        }
        let link = self
            .links
            .iter_mut()
            .find(|link| link.serves(backing))
            .expect("found or added");
        link.connect()?;
        Ok(link)
    }

    /// Unblocks the exiting thread once no pager is still flushing our stores. If the process is
    /// still alive a second later, its exit must be stuck in a page fault, so we revoke the cached
    /// mappings to make that access fail.
    fn follow_exit(&mut self) {
        if let Some(sender) = &self.leaving {
            // Send a heartbeat to the exiting thread. This fails only if it has already stopped
            // waiting.
            let _ = sender.send(());
            if !self.links.iter().any(Link::delays_exit) {
                self.leaving = None;
                self.exit_due = Some(Instant::now() + EXIT_TIME);
            }
        }
        if self.exit_due.is_some_and(|due| Instant::now() >= due) {
            self.exit_due = None;
            for link in self.links.iter_mut().filter(|link| link.is_leaving()) {
                link.end("the process is exiting");
            }
        }
    }

    /// Passes the lease timers of our cached mappings to every local server whose memory we map in
    /// place. This lets those servers stop our stores if a lease is overrun (see `home::timers`).
    fn share_timers(&mut self) {
        self.links.sort_by_key(Link::is_cached);
        let count = self.links.partition_point(|link| !link.is_cached());
        let (in_place, cached) = self.links.split_at_mut(count);
        for link in in_place {
            link.share_timers(cached);
        }
    }

    /// Sleeps until a task or a message arrives or a deadline passes, then handles the messages
    /// from each pager.
    fn wait(&mut self) {
        let due = self
            .links
            .iter()
            .filter_map(Link::due)
            .chain(self.exit_due)
            .min();
        let timeout = due.map_or(TICK, |due| {
            due.saturating_duration_since(Instant::now()).min(TICK)
        });
        let waker = self.waker.is_own().then(|| event::readable(&*self.waker));
        let events = self.links.iter().flat_map(Link::events).chain(waker);
        if event::wait(events, Some(timeout)).is_err() {
            // poll(2) fails if the kernel is out of memory or the program has lowered its file
            // descriptor limit. Sleep briefly so that we don't spin.
            std::thread::sleep(timeout.min(Duration::from_millis(10)));
        }
        for link in &mut self.links {
            link.receive();
        }
    }
}
