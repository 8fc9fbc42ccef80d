//! The *agent*: one thread in each program, which speaks to the pagers for all mappings.
//!
//! Callers leave it an [`AgentTask`], and wait at their [`Part`]. It starts with the first order,
//! and ends with its last connection. It never waits for one pager, so a server that is stopped
//! delays no mapping of another one.
//!
//! All its descriptors are in a [`DescriptorTable`], so the mappings continue when the child of a
//! fork closes its own.

use std::io;
use std::ptr;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed};
use std::sync::atomic::{AtomicBool, AtomicPtr};
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, TryLockError};
use std::time::{Duration, Instant};

use mcomp_process::{DescriptorTable, process_number, thread};

use crate::application::part::Part;
use crate::error::MapError;
use crate::event::{self, Waker};
use crate::message::ProgramMessage;

mod link;
mod waits;

use link::Link;
pub use waits::say;

/// Longest sleep of the thread.
const TICK: Duration = Duration::from_secs(1);
/// Time for which the faults of other threads wait at an exit, before they get a SIGBUS.
const EXIT_TIME: Duration = Duration::from_secs(1);

/// The agent of this process, or of one from which it was forked. Agents are never freed.
static AGENT: AtomicPtr<Agent> = AtomicPtr::new(ptr::null_mut());

/// See [`hide_from_program`]. Relaxed: it is set before the first mapping.
static IS_HIDDEN: AtomicBool = AtomicBool::new(false);

/// The C library calls this in exit(3), after the handlers of the program.
#[used]
// SAFETY: the section is a list of pointers to functions of this type.
#[unsafe(link_section = ".fini_array")]
static AT_EXIT: extern "C" fn() = leave;

/// A task for the thread.
pub(crate) enum AgentTask {
    /// Maps and registers the part, and sets its `started`.
    Map(Arc<Part>),
    /// Sends a message to the pager of the part, unless the mapping has ended.
    Send(Arc<Part>, ProgramMessage),
    /// Tells the pager that the pages are gone, and sets `is_released`.
    Unmap(Arc<Part>),
    /// Ends all mappings of caches, and drops the sender when their stores are at the servers.
    /// Until then it gets signs of life.
    Leave(Sender<()>),
    /// Tells all pagers of a fork, and drops the sender.
    NoteFork(Sender<()>),
}

struct Agent {
    process: u32,
    /// `None` while there is no thread. A leaf lock.
    mailbox: Mutex<Option<Mailbox>>,
}

struct Mailbox {
    tasks: Vec<AgentTask>,
    waker: Arc<Waker>,
    table: DescriptorTable,
}

/// State of the thread.
struct AgentThread {
    agent: &'static Agent,
    waker: Arc<Waker>,
    links: Vec<Link>,
    last_link_id: u64,
    /// The thread that exits waits for this.
    leaving: Option<Sender<()>>,
    /// Time at which the exit has taken too long.
    exit_due: Option<Instant>,
}

/// Prepares for a program that knows nothing of its mappings. It may close any descriptor, and use
/// the memory until its last instruction. So the agent gets a table of its own, and takes no part
/// in forks and in the exit.
///
/// Another process must keep the allocations, and wait for the last stores. Call this before the
/// first mapping.
pub fn hide_from_program() {
    IS_HIDDEN.store(true, Relaxed);
}

/// Leaves an order for the thread, and starts that if necessary.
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

/// Waits until the servers have the stores of this process. Its pager may be killed as soon as it
/// has ended, as in a container.
extern "C" fn leave() {
    submit_from_handler(AgentTask::Leave);
}

/// The parent may end right after the fork. Its session must then stay until the child has
/// references of its own.
extern "C" fn note_fork() {
    submit_from_handler(AgentTask::NoteFork);
}

/// Leaves an order for the thread if that runs, and waits for the end of the sender.
fn submit_from_handler(task: fn(Sender<()>) -> AgentTask) {
    let Some(agent) = Agent::of_process() else {
        return;
    };
    if IS_HIDDEN.load(Relaxed) {
        return;
    }
    let deadline = Instant::now() + EXIT_TIME;
    let (sender, left) = channel();
    // This thread has the lock itself if a signal handler has called exit or fork.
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
    // The agent is expired if it waits for another lock of this thread.
    while left.recv_timeout(5 * TICK).is_ok() {}
}

impl Agent {
    fn of_process() -> Option<&'static Agent> {
        // SAFETY: the pointer is null, or leads to an agent that is never freed.
        unsafe { AGENT.load(Acquire).as_ref() }.filter(|agent| agent.process == process_number())
    }

    fn create() -> &'static Agent {
        let new = Box::into_raw(Box::new(Agent {
            process: process_number(),
            mailbox: Mutex::new(None),
        }));
        // An error means that another thread was first. Its agent is used, and this one stays
        // empty.
        let earlier = AGENT.fetch_update(AcqRel, Acquire, |_| {
            Agent::of_process().is_none().then_some(new)
        });
        if earlier.is_ok_and(|earlier| earlier.is_null()) {
            // SAFETY: the handler runs in the parent, which may use all of the library. A child
            // inherits it.
            unsafe { libc::pthread_atfork(None, Some(note_fork), None) };
        }
        // A linker may leave out the destructor of a static library if no code refers to it.
        std::hint::black_box(&AT_EXIT);
        Agent::of_process().expect("this process has an agent")
    }

    /// Ignores poison, because the mailbox is valid after each step.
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
        // If the program has closed it, the thread finds the order at its next tick.
        self.table.run(move || {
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

    /// `None`: the thread ends.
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
        }
    }

    fn link_of(&mut self, part: &Arc<Part>) -> Option<&mut Link> {
        self.links.iter_mut().find(|link| link.has(part))
    }

    /// The link for a new part, with a connection.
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

    /// Lets the exit continue. If the process is still there a second later, one of its last steps
    /// waits for a page.
    fn follow_exit(&mut self) {
        if let Some(sender) = &self.leaving {
            // After an error the exit has gone on.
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

    /// Gives the timers of all caches to all servers of this machine.
    fn share_timers(&mut self) {
        self.links.sort_by_key(Link::is_cached);
        let count = self.links.partition_point(|link| !link.is_cached());
        let (in_place, cached) = self.links.split_at_mut(count);
        for link in in_place {
            link.share_timers(cached);
        }
    }

    /// Waits for an order, a message or a time. Then it takes the messages of each pager.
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
            // The kernel has no memory, or the program has lowered its limit of descriptors.
            std::thread::sleep(timeout.min(Duration::from_millis(10)));
        }
        for link in &mut self.links {
            link.receive();
        }
    }
}
