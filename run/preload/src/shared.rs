//! Creates and removes this process's mappings of shared objects. Every change is also published to
//! `views`, where other threads can look it up without a lock.

use std::collections::BTreeMap;
use std::ffi::c_int;
use std::ops::Range;

use mcomp_keeper::{KeeperError, MemoryId, Request};
use mcomp_pager::MappedMemory;
use rustix::io::Errno;
use rustix::mm::MapFlags;

use crate::failure::warn;
use crate::filter::raw_calls;
use crate::link::Link;
use crate::pages::{self, MemoryRange, PAGE};
use crate::views::{self, VIEWS_MAX, View};

/// The width of a mapping's tag, the random ID that identifies this process as a lock owner. A
/// 64-bit lock word holds the tag, a 22-bit thread ID and one flag bit.
pub(crate) const TAG_BITS: u32 = 41;

/// This process's mappings of shared objects, by start address.
pub(crate) struct Shared(BTreeMap<usize, Mapped>);

struct Mapped {
    view: View,
    memory: MappedMemory,
    /// The number of sem_open(3) calls that returned this mapping and haven't been matched by a
    /// sem_close(3) yet.
    semaphore_count: usize,
}

/// The arguments of an mmap(2) call on a shared object.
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

    /// Maps a shared object and returns the mapping's address.
    ///
    /// # Safety
    /// With `MAP_FIXED`, the program must no longer be using the pages, and they must not contain
    /// cluster memory.
    pub(crate) unsafe fn map(
        &mut self,
        link: &Link,
        placement: &Placement,
    ) -> Result<usize, KeeperError> {
        // SAFETY: our caller guarantees that `MAP_FIXED` replaces only unused pages.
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
        range_of(&view).measure(link)?;
        // SAFETY: our caller guarantees that `MAP_FIXED` replaces only unused pages.
        let pages = unsafe { raw_calls::reserve_filtered(pages.start, pages.len(), flags) }?;
        let view = View { pages, ..view };
        // SAFETY: we just reserved these pages for this mapping.
        let memory = unsafe { range_of(&view).map(link, &view.pages) };
        let memory =
            memory.and_then(|memory| Ok(pages::protect(&view.pages, protection).map(|()| memory)?));
        // SAFETY: we haven't returned the address to the program, so the pages are unused.
        let memory = memory.inspect_err(|_| unsafe { pages::release(&view.pages) })?;
        let start = view.pages.start;
        self.insert(Mapped {
            view,
            memory,
            semaphore_count: 0,
        });
        Ok(start)
    }

    /// Removes all shared mappings within `pages`, and waits for their stores to reach the servers,
    /// unless the write-back stalls (see [`MappedMemory`]). The address range stays reserved. Fails
    /// if `pages` covers only part of a mapping.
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
            views::wait_for_readers();
        }
        for (_, Mapped { view, memory, .. }) in removed {
            drop(memory);
            self.release_unless_mapped(link, view.object);
        }
        Ok(())
    }

    /// Maps a named semaphore and returns its address. If this process already has it mapped, we
    /// return the same address again, as POSIX requires.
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
            // SAFETY: without `MAP_FIXED`, no existing mapping is replaced.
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
            // SAFETY: the program has closed its last reference to the semaphore.
            unsafe { pages::release(&(start..start + PAGE)) };
        }
        Ok(())
    }

    /// In a forked child, maps all inherited objects again at the same addresses. They get new
    /// tags, so that the child is a different lock owner than its parent. If a mapping fails, its
    /// pages stay inaccessible.
    ///
    /// # Safety
    /// The address ranges of all mappings must be reserved.
    pub(crate) unsafe fn remap_after_fork(&mut self, link: Result<&Link, &KeeperError>) {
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
                // SAFETY: the caller guarantees that the mapping's address range is reserved.
                let memory = unsafe { range_of(&view).map(link, &view.pages) }?;
                Ok(Mapped {
                    memory,
                    view,
                    semaphore_count,
                })
            });
            match renewed {
                Ok(mapped) => self.insert(mapped),
                Err(error) => warn(format_args!(
                    "cannot map a shared object in the child of a fork: {error}"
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

    /// Returns the tag for a new mapping of `object`. The tag is a random ID that identifies this
    /// process as the owner of locks in the object.
    ///
    /// All our current mappings of an object share one tag, so a lock can be acquired through one
    /// mapping and released through another. Once the last of them is gone, we draw a new tag, so
    /// an owner that was declared dead never comes back.
    fn tag_for(&self, object: u64) -> Result<u64, KeeperError> {
        if let Some(mapped) = self.0.values().find(|mapped| mapped.view.object == object) {
            return Ok(mapped.view.tag);
        }
        let random = getrandom::u64().map_err(std::io::Error::from)?;
        Ok((random >> (u64::BITS - TAG_BITS)).max(1))
    }

    fn release_unless_mapped(&self, link: &Link, object: u64) {
        if self.0.values().all(|mapped| mapped.view.object != object) {
            // If this fails, the keeper is gone and holds nothing for us anyway.
            let _ = link.call::<()>(Request::Release(object));
        }
    }
}

fn range_of(view: &View) -> MemoryRange {
    let View {
        pages,
        object,
        offset,
        tag,
    } = view;
    MemoryRange {
        id: MemoryId::Object(*object),
        bytes: Some(*offset..offset.saturating_add(pages.len() as u64)),
        tag: *tag,
    }
}
