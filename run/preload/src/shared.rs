//! The mappings of shared objects in this process.

use std::collections::BTreeMap;
use std::ffi::c_int;
use std::ops::Range;

use mcomp_keeper::{KeeperError, MemoryId, Request};
use mcomp_pager::MappedMemory;
use rustix::io::Errno;
use rustix::mm::MapFlags;

use crate::failure::say;
use crate::link::Link;
use crate::pages::{self, PAGE, Target};
use crate::views::{self, VIEWS_MAX, View};

/// Bits of a tag. A thread id has 22, and one bit is left for a flag.
pub(crate) const TAG_BITS: u32 = 41;

/// Mappings by their first address.
pub(crate) struct Shared(BTreeMap<usize, Mapped>);

struct Mapped {
    view: View,
    memory: MappedMemory,
    /// Calls of sem_open(3) that have returned this mapping, and were not closed.
    semaphore_count: usize,
}

/// The arguments of mmap(2) for an object.
pub(crate) struct Placement {
    pub(crate) object: u64,
    pub(crate) offset: u64,
    pub(crate) pages: Range<usize>,
    pub(crate) protection: c_int,
    /// `MAP_FIXED`, `MAP_FIXED_NOREPLACE`, or neither.
    pub(crate) flags: MapFlags,
}

impl Shared {
    pub(crate) const fn new() -> Shared {
        Shared(BTreeMap::new())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn pages(&self) -> impl Iterator<Item = &Range<usize>> {
        self.0.values().map(|mapped| &mapped.view.pages)
    }

    /// Maps an object, and returns the address.
    ///
    /// # Safety
    /// With `MAP_FIXED`, the program has given up the pages, and they contain no cluster memory.
    pub(crate) unsafe fn map(
        &mut self,
        link: &Link,
        placement: &Placement,
    ) -> Result<usize, KeeperError> {
        // SAFETY: the caller's promise.
        unsafe { self.try_map(link, placement) }
            .inspect_err(|_| self.release_unless_mapped(link, placement.object))
    }

    unsafe fn try_map(&mut self, link: &Link, placement: &Placement) -> Result<usize, KeeperError> {
        let Placement {
            object,
            offset,
            ref pages,
            protection,
            flags,
        } = *placement;
        if self.0.len() == VIEWS_MAX {
            return Err(KeeperError::new(
                Errno::NOMEM,
                format!("this process has {VIEWS_MAX} shared mappings: unmap some"),
            ));
        }
        let view = View {
            pages: pages.clone(),
            object,
            offset,
            tag: self.tag_for(object)?,
        };
        target_of(&view).measure(link)?;
        // SAFETY: the caller's promise.
        let pages = unsafe { pages::reserve(pages.start, pages.len(), flags) }?;
        let view = View { pages, ..view };
        // SAFETY: the pages were just reserved for it.
        let memory = unsafe { target_of(&view).map(link, &view.pages) };
        let memory =
            memory.and_then(|memory| Ok(pages::protect(&view.pages, protection).map(|()| memory)?));
        // SAFETY: the program has not got the pages.
        let memory = memory.inspect_err(|_| unsafe { pages::release(&view.pages) })?;
        let start = view.pages.start;
        self.insert(Mapped {
            view,
            memory,
            semaphore_count: 0,
        });
        Ok(start)
    }

    /// Ends the mappings in these pages, and leaves the pages reserved. It waits until the servers
    /// have their stores.
    pub(crate) fn remove(&mut self, link: &Link, pages: &Range<usize>) -> Result<(), KeeperError> {
        let is_cut = |border: usize| {
            views::at(pages::pointer(border)).is_some_and(|view| view.pages.start < border)
        };
        if is_cut(pages.start) || is_cut(pages.end) {
            return Err(KeeperError::new(
                Errno::INVAL,
                "a part of a shared mapping cannot be unmapped: unmap all of it",
            ));
        }
        let removed: Vec<_> = self.0.extract_if(pages.clone(), |_, _| true).collect();
        self.publish();
        if !removed.is_empty() {
            views::await_visitors();
        }
        for (_, Mapped { view, memory, .. }) in removed {
            drop(memory);
            self.release_unless_mapped(link, view.object);
        }
        Ok(())
    }

    /// Maps a semaphore, unless this process has it already. POSIX demands the same address then.
    pub(crate) fn open_semaphore(
        &mut self,
        link: &Link,
        object: u64,
    ) -> Result<usize, KeeperError> {
        let known = self
            .0
            .values()
            .find(|mapped| mapped.view.object == object)
            .map(|mapped| mapped.view.pages.start);
        let anywhere = Placement {
            object,
            offset: 0,
            pages: 0..PAGE,
            protection: pages::READ_WRITE,
            flags: MapFlags::empty(),
        };
        let start = match known {
            Some(start) => start,
            // SAFETY: there is no `MAP_FIXED`.
            None => unsafe { self.map(link, &anywhere) }?,
        };
        if let Some(mapped) = self.0.get_mut(&start) {
            mapped.semaphore_count += 1;
        }
        Ok(start)
    }

    pub(crate) fn close_semaphore(&mut self, link: &Link, start: usize) -> Result<(), KeeperError> {
        let mapped = self.0.get_mut(&start).ok_or(Errno::INVAL)?;
        if mapped.semaphore_count == 0 {
            return Err(Errno::INVAL.into());
        }
        mapped.semaphore_count -= 1;
        if mapped.semaphore_count == 0 {
            self.remove(link, &(start..start + PAGE))?;
            // SAFETY: the program has closed the semaphore.
            unsafe { pages::release(&(start..start + PAGE)) };
        }
        Ok(())
    }

    /// Maps everything again in the child of a fork, with new tags. Pages that fail stay
    /// inaccessible.
    ///
    /// # Safety
    /// The pages of all mappings are reserved.
    pub(crate) unsafe fn renew(&mut self, link: Result<&Link, &KeeperError>) {
        let inherited = std::mem::take(&mut self.0);
        self.publish();
        for Mapped {
            view,
            semaphore_count,
            ..
        } in inherited.into_values()
        {
            let renewed = link.map_err(KeeperError::clone).and_then(|link| {
                let view = View {
                    tag: self.tag_for(view.object)?,
                    ..view
                };
                // SAFETY: the caller's promise.
                let memory = unsafe { target_of(&view).map(link, &view.pages) }?;
                Ok(Mapped {
                    memory,
                    view,
                    semaphore_count,
                })
            });
            match renewed {
                Ok(mapped) => self.insert(mapped),
                Err(error) => say(format_args!(
                    "the child of a fork lacks a shared object: {error}"
                )),
            }
        }
    }

    fn insert(&mut self, mapped: Mapped) {
        self.0.insert(mapped.view.pages.start, mapped);
        self.publish();
    }

    fn publish(&self) {
        views::publish(self.0.values().map(|mapped| &mapped.view));
    }

    /// All mappings of an object have one tag, so a lock may be taken through one and released
    /// through another. A tag that has ended never returns, so an owner that is dead stays dead.
    fn tag_for(&self, object: u64) -> Result<u64, KeeperError> {
        if let Some(mapped) = self.0.values().find(|mapped| mapped.view.object == object) {
            return Ok(mapped.view.tag);
        }
        let random = getrandom::u64().map_err(std::io::Error::from)?;
        Ok((random >> (u64::BITS - TAG_BITS)).max(1))
    }

    fn release_unless_mapped(&self, link: &Link, object: u64) {
        if self.0.values().all(|mapped| mapped.view.object != object) {
            // Without the keeper, nothing is held.
            let _ = link.call::<()>(Request::Release(object));
        }
    }
}

fn target_of(view: &View) -> Target {
    let View {
        pages,
        object,
        offset,
        tag,
    } = view;
    Target {
        id: MemoryId::Object(*object),
        bytes: Some(*offset..offset.saturating_add(pages.len() as u64)),
        tag: *tag,
    }
}
