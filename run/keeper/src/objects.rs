//! Implements the shared objects of shm_open(3) and sem_open(3) as named cluster allocations.
//!
//! A new object has size 0, but an allocation can't be empty. So we first reserve the name with a
//! one-byte *placeholder* allocation. ftruncate(2) then allocates the real pages, and a single
//! metadata command replaces the placeholder with them. If several processes race to set the size,
//! only one of them wins.
//!
//! An allocation's generation (its unique ID) changes in this step, so labels carry the object's
//! size and its stable ID:
//!
//! | allocation | label `size` | the object's ID |
//! |---|---|---|
//! | placeholder | 0 | the allocation's generation |
//! | real pages | the size in bytes | label `id`, which holds the placeholder's generation |
//! | created by `mcomp alloc` | none | the allocation's generation |
//!
//! An object that is unlinked while still empty leaves no trace in the cluster. Only the keeper
//! that freed the placeholder can be sure that no other keeper has allocated pages for the object,
//! so only that keeper can still set its size.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use mcomp_client::meta::{Allocation, AllocationSpec, Replaces};
use mcomp_client::{Error, RenewedSession, Status};
use mcomp_wire::BLOCK_SIZE;
use parking_lot::Mutex;
use rustix::io::Errno;

use crate::memory::{Memory, MemoryRegistry, ephemeral};
use crate::message::{CreateArgs, KeeperError, OpenArgs};

const SIZE_LABEL: &str = "size";
const ID_LABEL: &str = "id";

/// The shared objects that this keeper's programs have opened or mapped.
#[derive(Debug)]
pub(crate) struct Objects {
    registry: Arc<MemoryRegistry>,
    session: RenewedSession,
    /// The live objects, by ID. No other lock is acquired while this one is held.
    by_id: Mutex<HashMap<u64, Weak<Object>>>,
}

#[derive(Debug)]
pub(crate) struct Object {
    pub(crate) id: u64,
    pub(crate) name: String,
    /// We hold this lock across requests about the object. They all have timeouts, except that a
    /// write can wait for a job's snapshot.
    state: Mutex<ObjectState>,
}

#[derive(Clone, Debug)]
enum ObjectState {
    /// When we last checked, the object was still empty, and a placeholder allocation reserved its
    /// name.
    Named,
    /// The object is empty and has no name any more: this keeper freed its placeholder allocation.
    Unlinked,
    /// The object has its final size in bytes, and we have mapped its pages.
    Sized(u64, Arc<Memory>),
}

impl Objects {
    pub(crate) fn new(registry: &Arc<MemoryRegistry>) -> Objects {
        let session = RenewedSession::new(registry.cluster.clone());
        Objects {
            registry: Arc::clone(registry),
            session,
            by_id: Mutex::default(),
        }
    }

    pub(crate) fn get(&self, id: u64) -> Result<Arc<Object>, KeeperError> {
        let unknown = || {
            KeeperError::new(
                Errno::BADF,
                "the descriptor is from another `mcomp run`: open the object by its name",
            )
        };
        self.by_id
            .lock()
            .get(&id)
            .and_then(Weak::upgrade)
            .ok_or_else(unknown)
    }

    pub(crate) fn open(&self, args: &OpenArgs) -> Result<Arc<Object>, KeeperError> {
        loop {
            let allocation = self.find_or_create(args)?;
            let object = self.object_of(&allocation, &args.name);
            match self.adopt(&object, &mut object.state.lock(), &allocation) {
                // The allocation was freed or replaced since we looked up the name, so look it up
                // again.
                Err(error) if is_stale_lookup(&error) => continue,
                adopted => adopted?,
            }
            let size = size_of(&allocation);
            self.registry.report.lock().note_shared(&object.name, size);
            return if args.truncates && size > 0 {
                Err(fixed_size(&object, size, 0))
            } else {
                Ok(object)
            };
        }
    }

    pub(crate) fn unlink(&self, name: &str) -> Result<(), KeeperError> {
        loop {
            let allocation = self
                .registry
                .cluster
                .allocation_named(name)?
                .ok_or(Errno::NOENT)?;
            let object = self.get(id_of(&allocation)).ok();
            let mut state = object.as_ref().map(|object| object.state.lock());
            // If one of our programs has the object open, map its pages before we free them, even
            // if another keeper allocated them. Open descriptors must keep working after the
            // unlink.
            let adopted = match (&object, &mut state) {
                (Some(object), Some(state)) => self.adopt(object, state, &allocation),
                _ => Ok(()),
            };
            let freed = adopted.and_then(|()| {
                self.session
                    .current()?
                    .free(allocation.addr, Some(allocation.generation))
            });
            match freed {
                Err(error) if is_stale_lookup(&error) => continue,
                freed => freed?,
            };
            if let Some(state @ ObjectState::Named) = state.as_deref_mut() {
                *state = ObjectState::Unlinked;
            }
            return Ok(());
        }
    }

    /// Returns the object's size and memory, or `None` if its size is still 0.
    pub(crate) fn contents(
        &self,
        object: &Object,
    ) -> Result<Option<(u64, Arc<Memory>)>, KeeperError> {
        let mut state = object.state.lock();
        self.refresh(object, &mut state)?;
        Ok(if let ObjectState::Sized(size, memory) = state.clone() {
            Some((size, memory))
        } else {
            None
        })
    }

    pub(crate) fn resize(
        &self,
        object: &Object,
        wanted: u64,
        is_minimum: bool,
    ) -> Result<(), KeeperError> {
        let mut state = object.state.lock();
        loop {
            let placeholder = self.refresh(object, &mut state)?;
            match *state {
                ObjectState::Sized(size, _) if size == wanted || (is_minimum && size > wanted) => {
                    return Ok(());
                }
                ObjectState::Sized(size, _) => return Err(fixed_size(object, size, wanted)),
                _ if wanted == 0 => return Ok(()),
                _ => {}
            }
            match self.allocate_pages(object, placeholder, wanted) {
                Ok(memory) => *state = ObjectState::Sized(wanted, memory),
                Err(error) if is_stale_lookup(&error) || is_name_taken(&error) => {}
                Err(error) => {
                    return Err(
                        KeeperError::from(error).during(format!("set the size of {}", object.name))
                    );
                }
            }
            self.registry
                .report
                .lock()
                .note_shared(&object.name, wanted);
        }
    }

    /// Closes our metadata session. The placeholder allocations of empty objects then belong to the
    /// cluster. If we let the session expire instead, they would count as orphans, which `mcomp gc`
    /// frees.
    pub(crate) fn close(&self) {
        // If closing fails, the session eventually expires.
        let _ = self.session.close();
    }

    fn find_or_create(
        &self,
        OpenArgs { name, create, .. }: &OpenArgs,
    ) -> Result<Allocation, KeeperError> {
        loop {
            let created = match (self.registry.cluster.allocation_named(name)?, create) {
                (
                    Some(_),
                    Some(CreateArgs {
                        is_exclusive: true, ..
                    }),
                ) => return Err(Errno::EXIST.into()),
                (Some(found), _)
                    if size_of(&found) == 0 || found.size.is_multiple_of(BLOCK_SIZE) =>
                {
                    return Ok(found);
                }
                (Some(_), _) => {
                    let message = format!(
                        "the allocation {name} ends inside a page: give it a multiple of \
                         {BLOCK_SIZE} bytes"
                    );
                    return Err(KeeperError::new(Errno::INVAL, message));
                }
                (None, None) => return Err(Errno::NOENT.into()),
                (None, Some(create)) => self.create(name, &create.contents),
            };
            match created {
                Err(error) if is_name_taken(&error) => {}
                created => {
                    return created.map_err(|error| {
                        KeeperError::from(error).during(format!("create {name}"))
                    });
                }
            }
        }
    }

    /// Creates a named allocation with the given contents, or a one-byte placeholder if they are
    /// empty.
    fn create(&self, name: &str, contents: &[u8]) -> Result<Allocation, Error> {
        let session = self.session.current()?;
        let labels = vec![label(SIZE_LABEL, contents.len() as u64)];
        if contents.is_empty() {
            let name = Some(name.to_owned());
            return session.allocate(AllocationSpec {
                size: 1,
                name,
                labels,
                ..AllocationSpec::default()
            });
        }
        self.with_draft(contents.len() as u64, |draft| {
            self.registry
                .cluster
                .open_allocation(draft)?
                .write_at(0, contents)?;
            session.publish(draft, name, labels, Replaces::Nothing)
        })
    }

    /// Allocates and maps the pages for an empty object, and atomically replaces its placeholder
    /// allocation, whose generation is `placeholder`.
    ///
    /// `None` means that the object was already unlinked. We then free the new allocation at once,
    /// and only our mapping keeps the memory alive.
    fn allocate_pages(
        &self,
        object: &Object,
        placeholder: Option<u64>,
        size: u64,
    ) -> Result<Arc<Memory>, Error> {
        self.with_draft(size, |draft| {
            let memory = self.registry.map(draft)?;
            let session = self.session.current()?;
            let labels = vec![label(SIZE_LABEL, size), label(ID_LABEL, object.id)];
            if let Some(generation) = placeholder {
                session.publish(
                    draft,
                    &object.name,
                    labels,
                    Replaces::Generation(generation),
                )?;
            } else {
                session.free(draft.addr, Some(draft.generation))?;
            }
            Ok(memory)
        })
    }

    /// Creates an unnamed, temporary allocation and passes it to `finish`, which must publish or
    /// free it. On any error, the allocation is discarded.
    fn with_draft<T>(
        &self,
        size: u64,
        finish: impl FnOnce(&Allocation) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let pages = size.checked_next_multiple_of(BLOCK_SIZE).unwrap_or(size);
        let spec = ephemeral(
            pages,
            &format!("draft of {:?}", std::thread::current().id()),
        );
        let purpose = spec.labels[1].clone();
        let draft = self.session.current()?.allocate(spec);
        draft
            .and_then(|draft| finish(&draft))
            .inspect_err(|_| self.session.discard(purpose))
    }

    fn object_of(&self, allocation: &Allocation, name: &str) -> Arc<Object> {
        let id = id_of(allocation);
        let mut by_id = self.by_id.lock();
        if let Some(object) = by_id.get(&id).and_then(Weak::upgrade) {
            return object;
        }
        let object = Arc::new(Object {
            id,
            name: name.to_owned(),
            state: Mutex::new(ObjectState::Named),
        });
        by_id.retain(|_, object| object.strong_count() > 0);
        by_id.insert(id, Arc::downgrade(&object));
        object
    }

    /// Updates `state` if another keeper has set the object's size in the meantime. If the object's
    /// name still refers to its empty placeholder allocation, returns that allocation's generation.
    fn refresh(
        &self,
        object: &Object,
        state: &mut ObjectState,
    ) -> Result<Option<u64>, KeeperError> {
        while let ObjectState::Named = state {
            let found = self.registry.cluster.allocation_named(&object.name)?;
            let Some(allocation) = found.filter(|found| id_of(found) == object.id) else {
                let message = format!(
                    "{} was unlinked before this run learned its size: unlink it later",
                    object.name
                );
                return Err(KeeperError::new(Errno::STALE, message));
            };
            if size_of(&allocation) == 0 {
                return Ok(Some(allocation.generation));
            }
            match self.adopt(object, state, &allocation) {
                Err(error) if is_stale_lookup(&error) => {}
                adopted => adopted?,
            }
        }
        Ok(None)
    }

    /// If `allocation` holds the object's real pages and we still considered the object empty, maps
    /// the pages and updates `state`.
    fn adopt(
        &self,
        object: &Object,
        state: &mut ObjectState,
        allocation: &Allocation,
    ) -> Result<(), Error> {
        let size = size_of(allocation);
        if size > 0 && matches!(state, ObjectState::Named) {
            *state = ObjectState::Sized(size, self.registry.map(allocation)?);
            self.registry.report.lock().note_shared(&object.name, size);
        }
        Ok(())
    }
}

fn label(key: &str, number: u64) -> (String, String) {
    (key.to_owned(), number.to_string())
}

fn numeric_label(allocation: &Allocation, key: &str) -> Option<u64> {
    let (_, value) = allocation.labels.iter().find(|(name, _)| name == key)?;
    value.parse().ok()
}

fn size_of(allocation: &Allocation) -> u64 {
    numeric_label(allocation, SIZE_LABEL).map_or(allocation.size, |size| size.min(allocation.size))
}

fn id_of(allocation: &Allocation) -> u64 {
    numeric_label(allocation, ID_LABEL).unwrap_or(allocation.generation)
}

fn fixed_size(Object { name, .. }: &Object, size: u64, wanted: u64) -> KeeperError {
    let message = format!(
        "{name} cannot change its size from {size} to {wanted} bytes: if it is from an earlier \
         run, remove it with `mcomp free {name}`"
    );
    KeeperError::new(Errno::INVAL, message)
}

/// Whether a request failed because the allocation was freed or replaced after we looked it up.
fn is_stale_lookup(error: &Error) -> bool {
    error.is_metadata(Status::NotFound) || error.is_metadata(Status::Fenced)
}

fn is_name_taken(error: &Error) -> bool {
    error.is_metadata(Status::Exists)
}
