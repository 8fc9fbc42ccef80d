//! References to mapped allocations. Those of one [`Cluster`] share a session, which ends with the
//! last of them.
//!
//! The session expires if the program is stopped or cut off for long. A thread then takes its
//! references again.
//!
//! The session holds nothing but references. So a pager may close it when the process has ended,
//! and a drop need not wait for servers that are down.

use std::any::Any;
use std::sync::{Arc, Weak};
use std::time::Duration;

use mcomp_net::HelperThreads;
use mcomp_process::{process_number, thread};
use mcomp_wire::meta::Command;
use uuid::Uuid;

use super::Session;
use super::session::DEFAULT_TTL;
use crate::lock::Mutex;
use crate::{Cluster, Error, Status};

/// Delay between attempts to take a reference again.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// An allocation, and the number of its first bytes that are needed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Referent {
    pub(crate) addr: u64,
    pub(crate) generation: u64,
    pub(crate) size: u64,
}

/// Keeps an allocation at its address, and its memory from other owners.
#[derive(Debug)]
pub(crate) struct Reference {
    referent: Referent,
    /// Process that has taken it. After a fork, the lock below may belong to a thread that does not
    /// exist.
    process: u32,
    /// `None` if the allocation has changed while the reference had no session. A leaf lock.
    taken: Mutex<Option<TakenReference>>,
}

/// A reference as the servers know it. Dropping it ends it.
#[derive(Debug)]
struct TakenReference {
    /// `None` only during the drop.
    session: Option<Arc<ReferenceSession>>,
    number: u64,
}

#[derive(Debug)]
struct ReferenceSession {
    session: Session,
    /// The references to take again if the session is lost. A leaf lock.
    references: Arc<Mutex<Vec<Weak<Reference>>>>,
}

impl Cluster {
    /// Takes a reference to an allocation.
    pub(crate) fn retain(&self, referent: Referent) -> Result<Arc<Reference>, Error> {
        let reference = Arc::new(Reference {
            referent,
            process: process_number(),
            taken: Mutex::new(None),
        });
        match self.take_reference(&reference) {
            Err(error) if has_ended(&error) => Err(referent.ended()),
            taken => taken.map(|()| reference),
        }
    }

    /// Checks that an allocation is still the same, without a reference to it.
    pub(crate) fn check_referent(&self, referent: Referent) -> Result<(), Error> {
        let Referent {
            addr,
            generation,
            size,
        } = referent;
        match self.allocation_at(addr)? {
            Some(present)
                if (present.addr, present.generation) == (addr, generation)
                    && present.size >= size =>
            {
                Ok(())
            }
            _ => Err(referent.ended()),
        }
    }

    fn take_reference(&self, reference: &Arc<Reference>) -> Result<(), Error> {
        let known = self
            .metadata_pool()
            .reference_session
            .lock()
            .as_ref()
            .and_then(upgrade);
        if let Some(session) = known {
            match reference.take_in(session) {
                Err(Error::Metadata {
                    status: Status::NoSession,
                    ..
                }) => {}
                taken => return taken,
            }
        }
        let opened = Arc::new(self.open_reference_session()?);
        reference.take_in(self.share(opened))
    }

    fn open_reference_session(&self) -> Result<ReferenceSession, Error> {
        let references = Arc::<Mutex<Vec<Weak<Reference>>>>::default();
        let cluster = self.clone();
        let lost = Arc::clone(&references);
        // This needs a thread of its own, because the drop of the lost session waits for the thread
        // of that session.
        let renew = move || {
            drop(thread::spawn(c"mcomp-reference", move || {
                cluster.take_again(&lost)
            }))
        };
        Ok(ReferenceSession {
            session: self.open_session(DEFAULT_TTL, renew)?,
            references,
        })
    }

    /// Returns the session for all further references. If several threads have opened one, all use
    /// the first.
    fn share(&self, opened: Arc<ReferenceSession>) -> Arc<ReferenceSession> {
        let mut shared = self.metadata_pool().reference_session.lock();
        let first = shared.as_ref().and_then(upgrade);
        let chosen = match &first {
            Some(first) if !first.session.is_lost() => Arc::clone(first),
            _ => Arc::clone(&opened),
        };
        *shared = Some(Arc::downgrade(&chosen) as _);
        // The drop of a session is a command.
        drop(shared);
        chosen
    }

    fn take_again(&self, references: &Mutex<Vec<Weak<Reference>>>) {
        HelperThreads::new(self.cancellation()).join();
        let mut references = std::mem::take(&mut *references.lock());
        while let Some(weak) = references.pop() {
            let Some(reference) = weak.upgrade() else {
                continue;
            };
            match self.take_reference(&reference) {
                Ok(()) => {}
                Err(error) if has_ended(&error) => reference.replace(None),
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

/// Whether the servers have rejected a reference because its allocation has ended.
fn has_ended(error: &Error) -> bool {
    let ended = [
        Status::NotFound,
        Status::Invalid,
        Status::Fenced,
        Status::OutOfRange,
    ];
    matches!(error, Error::Metadata { status, .. } if ended.contains(status))
}

impl Referent {
    fn ended(self) -> Error {
        let message = format!(
            "the allocation at {} was freed or resized, or its lease has ended",
            self.addr
        );
        Error::Metadata {
            status: Status::NotFound,
            message,
        }
    }
}

impl Reference {
    /// Id of the session that holds the reference now.
    pub(crate) fn session(&self) -> Option<Uuid> {
        Some(self.taken.lock().as_ref()?.session.as_ref()?.session.id())
    }

    /// Whether the allocation was freed, moved or shrunk while the reference had no session.
    pub(crate) fn is_lost(&self) -> bool {
        self.process == process_number() && self.taken.lock().is_none()
    }

    /// Whether the session may have expired, and the servers have not yet said what became of the
    /// allocation.
    pub(crate) fn is_unconfirmed(&self) -> bool {
        if self.process != process_number() {
            return false;
        }
        let taken = self.taken.lock();
        let shared = taken.as_ref().and_then(|taken| taken.session.as_ref());
        shared.is_some_and(|shared| !shared.session.is_confirmed())
    }

    fn take_in(self: &Arc<Reference>, session: Arc<ReferenceSession>) -> Result<(), Error> {
        let Referent {
            addr,
            generation,
            size,
        } = self.referent;
        // Listed first, because the session may be lost right after the command.
        session.list(self);
        let number = session.session.numbered_command(Command::Retain {
            addr,
            generation,
            size,
        })?;
        self.replace(Some(TakenReference {
            session: Some(session),
            number,
        }));
        Ok(())
    }

    fn replace(&self, taken: Option<TakenReference>) {
        let earlier = std::mem::replace(&mut *self.taken.lock(), taken);
        // Its drop is a command, so the lock is free by then.
        drop(earlier);
    }
}

impl Drop for TakenReference {
    fn drop(&mut self) {
        // The last reference ends with the session.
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
        // Only a full list is searched for ended references, and half of it is free afterwards. So
        // the cost of a call is constant.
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
