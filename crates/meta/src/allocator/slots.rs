//! Allocates and frees slab slots, turning pages into slabs and back as needed.

use super::class::Class;
use super::{Allocator, FitPolicy, Run};

impl Allocator {
    pub(super) fn allocate_slot(&mut self, class: Class, policy: FitPolicy) -> Option<Run> {
        let page = self.find_slab(class, policy)?;
        let slot = self.take_slot(page, class, None);
        Some(Run::of_slot(page, class, slot))
    }

    /// Finds a slab with a free slot, or else a free page that can become a slab.
    fn find_slab(&self, class: Class, policy: FitPolicy) -> Option<u64> {
        let on_server = self.preferred(policy).and_then(|within| {
            self.slabs
                .first_with_room(class, &within)
                .or_else(|| self.pages.first_run_in(1, &within))
        });
        if let FitPolicy::On(_) = policy {
            return on_server;
        }
        on_server
            .or_else(|| self.slabs.first(class))
            .or_else(|| self.pages.best_buddy(1))
    }

    /// Allocates `slot` in `page`, or the lowest free slot if `slot` is `None`. If the page is
    /// free, it becomes a slab.
    pub(super) fn take_slot(&mut self, page: u64, class: Class, slot: Option<u32>) -> u32 {
        let (slot, is_new) = self.slabs.take(page, class, slot);
        if is_new {
            let free_neighbours = self.pages.take_slab(page);
            self.count_taken(free_neighbours);
        }
        self.hand_out(page..page + 1, class.capacity());
        slot
    }

    /// Whether a slot can be allocated, either because it is unused in a slab of this class, or
    /// because its whole page is free.
    pub(super) fn is_vacant(&self, page: u64, class: Class, slot: u32) -> bool {
        match self.slabs.holds(page, class, slot) {
            Some(is_used) => !is_used,
            None => self.pages.is_free(page),
        }
    }

    /// Frees a slot, and returns whether it was in use.
    pub(super) fn free_slot(&mut self, page: u64, class: Class, slot: u32) -> bool {
        let Some(was_last) = self.slabs.release(page, class, slot) else {
            return false;
        };
        if was_last {
            let free_neighbours = self.pages.free(page..page + 1);
            self.count_freed(free_neighbours);
        }
        self.take_back(page..page + 1, class.capacity());
        true
    }
}
