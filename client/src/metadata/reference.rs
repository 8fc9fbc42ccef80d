//! References, which keep an allocation's memory from being reused while this program maps it.
//!
//! A reference is recorded in the cluster's metadata and belongs to a session. All references of
//! one [`Cluster`] share a session, which is closed when the last of them is dropped. If the
//! program is paused or disconnected for too long, the session expires, and a background thread
//! reacquires the references in a new session.
//!
//! The session holds nothing but references. This allows a pager to close it after the process has
//! exited, and means that dropping a reference doesn't have to wait for servers that are down.

use std::any::Any;
use std::sync::{Arc, Weak};
use std::time::Duration;

use mcomp_net::HelperThreads;
use mcomp_process::{process_identity, thread};
use mcomp_wire::meta::Command;
use uuid::Uuid;

use super::Session;
use super::session::DEFAULT_TTL;
use crate::lock::Mutex;
use crate::{Cluster, Error, Status};

/// Delay between attempts to reacquire a mapping's reference to its allocation, after the session
/// that held the reference has expired.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Identifies the allocation that a mapping refers to, and says how many of its leading bytes must
/// continue to exist.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Referent {
    pub(crate) addr: u64,
    pub(crate) generation: u64,
    pub(crate) size: u64,
}

/// A counted reference to a mapped allocation, which the servers record in the metadata. While it
/// exists, the allocation can't move, and its memory isn't given to a new owner.
#[derive(Debug)]
pub(crate) struct Reference {
    referent: Referent,
    /// The process that acquired the reference. A forked child must not lock `held`, because the
    /// lock might be held by a thread that doesn't exist in the child.
    process: u32,
    /// The reference as registered with the servers, or `None` if its session expired and the
    /// allocation changed before we could reacquire it. This is a leaf lock.
    held: Mutex<Option<HeldReference>>,
}

/// A reference to a mapped allocation, as registered with the servers in a particular session.
/// Dropping this value releases the reference.
#[derive(Debug)]
struct HeldReference {
    /// `None` only while this value is being dropped.
    session: Option<Arc<ReferenceSession>>,
    number: u64,
}

#[derive(Debug)]
struct ReferenceSession {
    session: Session,
    /// The references to mapped allocations that we must reacquire if the session expires. This is
    /// a leaf lock.
    references: Arc<Mutex<Vec<Weak<Reference>>>>,
}

impl Cluster {
    /// Acquires a reference that keeps an allocation's memory from being reused.
    pub(crate) fn retain(&self, referent: Referent) -> Result<Arc<Reference>, Error> {
        let reference = Arc::new(Reference {
            referent,
            process: process_identity(),
            held: Mutex::new(None),
        });
        match self.acquire_reference(&reference) {
            Err(error) if is_gone(&error) => Err(referent.gone_error()),
            taken => taken.map(|()| reference),
        }
    }

    /// Checks that the allocation still exists and is still large enough. Unlike
    /// [`Cluster::retain`], this doesn't keep its memory from being reused.
    pub(crate) fn check_referent(&self, referent: Referent) -> Result<(), Error> {
        let Referent {
            addr,
            generation,
            size,
        } = referent;
        match self.allocation_at(addr)? {
            Some(current)
                if (current.addr, current.generation) == (addr, generation)
                    && current.size >= size =>
            {
                Ok(())
            }
            _ => Err(referent.gone_error()),
        }
    }

    fn acquire_reference(&self, reference: &Arc<Reference>) -> Result<(), Error> {
        let known = self
            .metadata_pool()
            .reference_session
            .lock()
            .as_ref()
            .and_then(upgrade);
        if let Some(session) = known {
            match reference.acquire_in(session) {
                Err(error) if error.is_metadata(Status::NoSession) => {}
                taken => return taken,
            }
        }
        let opened = Arc::new(self.open_reference_session()?);
        reference.acquire_in(self.share(opened))
    }

    fn open_reference_session(&self) -> Result<ReferenceSession, Error> {
        let references = Arc::<Mutex<Vec<Weak<Reference>>>>::default();
        let cluster = self.clone();
        let lost = Arc::clone(&references);
        // If the session expires, the servers release its references to mapped allocations, so we
        // reacquire them on a new thread. We can't use the session's heartbeat thread, which calls
        // this closure, because dropping the expired session waits for that thread.
        let on_lost = move || {
            drop(thread::spawn(c"mcomp-reference", move || {
                cluster.reacquire_all(&lost)
            }))
        };
        Ok(ReferenceSession {
            session: self.open_session(DEFAULT_TTL, on_lost)?,
            references,
        })
    }

    /// All of this client's mappings hold their references in one shared session. This offers
    /// `opened` as that session, and returns the session to use. If several threads have opened a
    /// session concurrently, the first one wins.
    fn share(&self, opened: Arc<ReferenceSession>) -> Arc<ReferenceSession> {
        let mut shared = self.metadata_pool().reference_session.lock();
        let first = shared.as_ref().and_then(upgrade);
        let chosen = match &first {
            Some(first) if !first.session.is_lost() => Arc::clone(first),
            _ => Arc::clone(&opened),
        };
        *shared = Some(Arc::downgrade(&chosen) as _);
        // Unlock before an unused session is dropped, because closing a session waits for the
        // servers.
        drop(shared);
        chosen
    }

    /// Reacquires the references to mapped allocations that an expired session held. We retry each
    /// reference until we get it, its allocation turns out to be gone, or its mapping is dropped.
    fn reacquire_all(&self, references: &Mutex<Vec<Weak<Reference>>>) {
        // This doesn't wait for anything. It gives this thread a cancellation flag of its own, so
        // that we keep retrying even if the program cancels its calls.
        HelperThreads::new(self.cancellation()).register_current_thread();
        let mut references = std::mem::take(&mut *references.lock());
        while let Some(weak) = references.pop() {
            let Some(reference) = weak.upgrade() else {
                continue;
            };
            match self.acquire_reference(&reference) {
                Ok(()) => {}
                Err(error) if is_gone(&error) => reference.replace(None),
                Err(_) => {
                    references.push(weak);
                    std::thread::sleep(RETRY_DELAY);
                }
            }
        }
    }
}

fn upgrade(session: &Weak<dyn Any + Send + Sync>) -> Option<Arc<ReferenceSession>> {
    session.upgrade()?.downcast().ok()
}

/// Whether the servers refused to give us a reference to an allocation because it was freed or
/// resized.
fn is_gone(error: &Error) -> bool {
    let gone = [
        Status::NotFound,
        Status::Invalid,
        Status::Fenced,
        Status::OutOfRange,
    ];
    matches!(error, Error::Metadata { status, .. } if gone.contains(status))
}

impl Referent {
    fn gone_error(self) -> Error {
        let message = format!(
            "the allocation at {} was freed or resized, or its lease has ended",
            self.addr
        );
        Error::not_found(message)
    }
}

impl Reference {
    /// Returns the ID of the session that currently holds this reference to the allocation.
    pub(crate) fn session(&self) -> Option<Uuid> {
        Some(self.held.lock().as_ref()?.session.as_ref()?.session.id())
    }

    /// Whether the allocation was freed, moved or shrunk after the reference's session had expired,
    /// so that we couldn't reacquire the reference.
    pub(crate) fn is_lost(&self) -> bool {
        self.process == process_identity() && self.held.lock().is_none()
    }

    /// Whether the session that holds this reference might have expired, so that we don't know yet
    /// whether the mapped allocation still exists.
    pub(crate) fn is_unconfirmed(&self) -> bool {
        if self.process != process_identity() {
            return false;
        }
        let taken = self.held.lock();
        let shared = taken.as_ref().and_then(|taken| taken.session.as_ref());
        shared.is_some_and(|shared| !shared.session.is_confirmed())
    }

    fn acquire_in(self: &Arc<Reference>, session: Arc<ReferenceSession>) -> Result<(), Error> {
        let Referent {
            addr,
            generation,
            size,
        } = self.referent;
        // Add the reference to the session's list before sending the command. The session could
        // expire right after the command, and only listed references are reacquired.
        session.list(self);
        let number = session.session.numbered_command(Command::Retain {
            addr,
            generation,
            size,
        })?;
        self.replace(Some(HeldReference {
            session: Some(session),
            number,
        }));
        Ok(())
    }

    fn replace(&self, taken: Option<HeldReference>) {
        let earlier = std::mem::replace(&mut *self.held.lock(), taken);
        // Drop the old reference only after unlocking, because releasing it waits for the servers.
        drop(earlier);
    }
}

impl Drop for HeldReference {
    fn drop(&mut self) {
        // If no other mapping uses the session, dropping it closes the session, which also releases
        // our reference to the allocation. Otherwise we have to release the reference explicitly.
        if let Some(session) = self.session.take()
            && let Err(shared) = Arc::try_unwrap(session)
        {
            shared.session.unretain(self.number);
        }
    }
}

impl ReferenceSession {
    fn list(&self, reference: &Arc<Reference>) {
        let mut references = self.references.lock();
        // Purge dropped references only when the vector is full, and leave at least half of it free
        // afterwards. This keeps the amortized cost of a call constant.
        if references.len() == references.capacity() {
            references.retain(|reference| reference.strong_count() > 0);
            let live = references.len();
            references.reserve(live);
        }
        references.push(Arc::downgrade(reference));
    }
}

impl Drop for ReferenceSession {
    fn drop(&mut self) {
        self.session.leave();
    }
}
