//! Checks the invariants of [`MetadataState`], both in tests and whenever a Raft snapshot is
//! decoded.

use std::collections::BTreeMap;

use mcomp_wire::limits;
use mcomp_wire::meta::{Owner, are_extents, is_name};

use crate::allocator::Run;
use crate::entry::CommandId;
use crate::records::{AllocationEntry, SoftReference};
use crate::state::{Expiry, InvariantResult};
use crate::{MetadataState, size};

impl MetadataState {
    /// Panics if an invariant does not hold.
    pub fn assert_invariants(&self) {
        if let Err(problem) = self.check_invariants() {
            panic!(
                "after entry {}, at {} ms: {problem}",
                self.index, self.now_ms
            );
        }
    }

    pub(crate) fn check_invariants(&self) -> InvariantResult {
        ensure(self.space.n() == self.members.shape.n, || {
            format!("{:?} of {:?}", self.space, self.members.shape)
        })?;
        self.check_table()?;
        self.check_children()?;
        self.check_leases()?;
        self.check_sessions()?;
        self.check_references()?;
        self.check_locks()?;
        self.check_incoming()?;
        self.check_expiries()
    }

    fn check_incoming(&self) -> InvariantResult {
        let Some(incoming) = &self.incoming else {
            return Ok(());
        };
        ensure(self.sessions.contains_key(&incoming.session), || {
            "the incoming allocation table has no session".to_owned()
        })?;
        ensure(incoming.parts > 0, || {
            "the incoming allocation table has no parts".to_owned()
        })?;
        let is_owned = |a: &AllocationEntry| matches!(a.owner, Owner::Session(_));
        let is_plain = |a: &AllocationEntry| !is_owned(a) && a.lease.is_none() && a.generation == 0;
        ensure(
            incoming
                .table
                .allocations
                .values()
                .all(|allocation| is_plain(allocation)),
            || "the incoming allocation table has owners, leases or generations".to_owned(),
        )?;
        incoming.table.check_table()
    }

    fn check_table(&self) -> InvariantResult {
        let mut runs: Vec<(u64, u64)> = self
            .taken_runs()
            .iter()
            .map(|run| (run.addr, run.capacity))
            .collect();
        runs.sort_unstable();
        let overlap = runs.windows(2).find(|pair| {
            pair[0]
                .0
                .checked_add(pair[0].1)
                .is_none_or(|end| end > pair[1].0)
        });
        if let Some(pair) = overlap {
            return Err(format!("{:?} and {:?} overlap", pair[0], pair[1]));
        }
        let allocated: u64 = runs.iter().map(|(_, capacity)| capacity).sum();
        let free =
            self.allocator.stats().free_bytes + self.closed_run().map_or(0, |run| run.capacity);
        ensure(allocated + free == self.space.size(), || {
            format!("{allocated} bytes are allocated and {free} are free")
        })?;
        let requested: u64 = self.allocations.values().map(|a| a.size).sum();
        ensure(requested == self.requested_bytes, || {
            format!(
                "the sizes add up to {requested} bytes, not {}",
                self.requested_bytes
            )
        })?;
        for (addr, allocation) in self.allocations.iter() {
            let fits = (1..=allocation.capacity).contains(&allocation.size);
            ensure(fits, || {
                format!(
                    "{addr} has {} bytes of {}",
                    allocation.size, allocation.capacity
                )
            })?;
            ensure(allocation.generation <= self.serial, || {
                format!("{addr} has a generation above the serial number")
            })?;
            let named = allocation
                .name
                .as_ref()
                .is_none_or(|name| is_name(name) && self.names.get(name) == Some(addr));
            ensure(named, || {
                format!("{addr} has an invalid name, or that of another allocation")
            })?;
            let first = allocation.zeroed.first().map(|(from, _)| *from);
            let ascending = allocation
                .zeroed
                .windows(2)
                .all(|pair| pair[0].0 < pair[1].0);
            let inside = allocation
                .zeroed
                .last()
                .is_some_and(|(from, _)| *from < addr + allocation.capacity);
            ensure(first == Some(*addr) && ascending && inside, || {
                format!("the zeroed ranges of {addr} are out of order")
            })?;
        }
        let names = self
            .allocations
            .values()
            .filter(|a| a.name.is_some())
            .count();
        ensure(names == self.names.len(), || {
            format!("{} names for {names} allocations", self.names.len())
        })?;
        self.check_extents()
    }

    fn check_extents(&self) -> InvariantResult {
        let mut extents = BTreeMap::new();
        for (&addr, allocation) in self
            .allocations
            .iter()
            .filter(|(_, allocation)| !allocation.extents.is_empty())
        {
            ensure(
                are_extents(
                    &allocation.extents,
                    addr,
                    allocation.size,
                    allocation.capacity,
                ),
                || format!("{addr} has invalid extents"),
            )?;
            ensure(
                allocation.lease.is_none() && allocation.zeroed.len() == 1,
                || format!("{addr} is split, but has a lease or was resized"),
            )?;
            extents.extend(allocation.extents.iter().map(|extent| (extent.addr, addr)));
        }
        ensure(extents == self.extents, || {
            format!("the extents are {extents:?}, not {:?}", self.extents)
        })
    }

    pub(crate) fn check_children(&self) -> InvariantResult {
        let mut count = 0;
        for (addr, child) in self.allocations.iter() {
            let Owner::Parent {
                addr: parent,
                position,
            } = child.owner
            else {
                continue;
            };
            count += 1;
            ensure(child.name.is_none() && child.lease.is_none(), || {
                format!("the child at {addr} has a name or a lease")
            })?;
            let has_parent = self
                .allocations
                .get(&parent)
                .is_some_and(|parent| !matches!(parent.owner, Owner::Parent { .. }));
            ensure(has_parent, || {
                format!("the parent of the child at {addr} is missing, or is a child itself")
            })?;
            let is_in_order = position < limits::MAX_CHILDREN
                && self.children.get(&(parent, position)) == Some(addr)
                && (position == 0 || self.children.contains_key(&(parent, position - 1)));
            ensure(is_in_order, || {
                format!("the child at {addr} cannot have position {position}")
            })?;
        }
        ensure(count == self.children.len(), || {
            format!("the index has {} of {count} children", self.children.len())
        })
    }

    fn check_leases(&self) -> InvariantResult {
        for (id, lease) in &self.leases {
            let is_linked = self
                .allocations
                .get(&lease.addr)
                .is_some_and(|a| a.lease == Some(*id));
            ensure(is_linked, || {
                format!(
                    "the allocation at {} does not refer to lease {id}",
                    lease.addr
                )
            })?;
            ensure(lease.fence <= self.serial, || {
                format!("lease {id} has a fence above the serial number")
            })?;
        }
        let leased = self
            .allocations
            .values()
            .filter(|a| a.lease.is_some())
            .count();
        ensure(leased == self.leases.len(), || {
            format!("{} leases of {leased} allocations", self.leases.len())
        })
    }

    fn check_sessions(&self) -> InvariantResult {
        for (id, session) in &self.sessions {
            for addr in &session.owned {
                let owner = self.allocations.get(addr).map(|a| a.owner);
                ensure(owner == Some(Owner::Session(*id)), || {
                    format!("{addr} is not owned by {id}")
                })?;
            }
        }
        let reply_bytes: usize = self
            .sessions
            .values()
            .map(|session| session.reply_bytes())
            .sum();
        let links: usize = self
            .sessions
            .values()
            .map(|session| session.locks.len())
            .sum();
        let texts = self
            .allocations
            .values()
            .map(|a| size::of_texts(a.name.as_ref(), &a.labels))
            .sum::<usize>();
        let counted = (self.reply_bytes, self.lock_links, self.text_bytes);
        let found = (reply_bytes, links, texts);
        ensure(counted == found, || {
            format!("the sizes are {found:?}, not {counted:?}")
        })?;
        let origins = self.count_origins();
        ensure(origins == self.origins, || {
            format!("the origins have {origins:?}, not {:?}", self.origins)
        })?;
        let owned: usize = self
            .sessions
            .values()
            .map(|session| session.owned.len())
            .sum();
        let owners = self
            .allocations
            .values()
            .filter(|a| matches!(a.owner, Owner::Session(_)))
            .count();
        ensure(owned == owners, || {
            format!("{owned} allocations are owned, and {owners} have owners")
        })
    }

    fn check_references(&self) -> InvariantResult {
        let mut counts = BTreeMap::<u64, u64>::new();
        for addr in self
            .sessions
            .values()
            .flat_map(|session| session.references.values())
        {
            *counts.entry(*addr).or_default() += 1;
        }
        let stored = self
            .retained
            .iter()
            .map(|(addr, retained)| (addr, &retained.count));
        ensure(stored.eq(&counts), || {
            format!("the references are {counts:?}, not {:?}", self.retained)
        })?;
        for (addr, retained) in &self.retained {
            let live = self
                .allocations
                .get(addr)
                .map(|allocation| allocation.generation);
            ensure(
                live == retained.freed.is_none().then_some(retained.generation),
                || format!("the references to {addr} belong to another allocation"),
            )?;
            let begins_here = |runs: &Vec<Run>| runs.first().is_some_and(|run| run.addr == *addr);
            ensure(retained.freed.as_ref().is_none_or(begins_here), || {
                format!("{addr} withholds other memory")
            })?;
        }
        for (id, SoftReference { addr, entry }) in &self.soft_references {
            let session = self.sessions.get(&id.session);
            let held = session.and_then(|session| session.references.get(&id.number));
            ensure(held == Some(addr), || {
                format!("no session holds the soft reference to {addr}")
            })?;
            let retained = &self.retained[addr];
            let runs = match &retained.freed {
                Some(runs) => runs.clone(),
                None => self.allocations[addr].runs(*addr).collect(),
            };
            let is_copy = entry.runs(*addr).eq(runs)
                && entry.lease.is_none()
                && entry.zeroed.first().is_some_and(|(from, _)| from == addr)
                && entry.zeroed.is_sorted()
                && entry
                    .zeroed
                    .iter()
                    .all(|(from, _)| from - addr < entry.capacity)
                && retained.generation < entry.generation
                && entry.generation <= self.serial;
            ensure(is_copy, || {
                format!("the soft reference to {addr} describes another allocation")
            })?;
        }
        Ok(())
    }

    fn check_locks(&self) -> InvariantResult {
        for (name, lock) in &self.locks {
            let held = lock.holders.len();
            let permits = lock.permits as usize;
            ensure((1..=permits).contains(&held), || {
                format!("{name:?} has {held} holders for {permits} permits")
            })?;
            ensure(lock.waiting.is_empty() || held == permits, || {
                format!("commands wait for {name:?}, although a permit is free")
            })?;
            ensure(
                lock.holders.values().all(|fence| *fence <= self.serial),
                || format!("{name:?} has a fence above the serial number"),
            )?;
            ensure(!self.barriers.contains_key(name), || {
                format!("{name:?} is a lock and a barrier")
            })?;
        }
        for (name, barrier) in &self.barriers {
            let arrived = barrier.arrived.len();
            let parties = barrier.parties as usize;
            ensure((1..parties).contains(&arrived), || {
                format!("{arrived} of {parties} wait at {name:?}")
            })?;
        }
        for (id, session) in &self.sessions {
            let are_linked = session.locks.iter().all(|(name, number)| {
                let key = CommandId {
                    session: *id,
                    number: *number,
                };
                let is_at_lock = self.locks.get(name).is_some_and(|lock| {
                    lock.holders.contains_key(&key)
                        || lock.waiting.iter().any(|waiter| waiter.id() == key)
                });
                let is_at_barrier = self
                    .barriers
                    .get(name)
                    .is_some_and(|barrier| barrier.arrived.iter().any(|waiter| waiter.id() == key));
                is_at_lock || is_at_barrier
            });
            ensure(are_linked, || {
                format!(
                    "session {id} refers to locks that do not refer to it: {:?}",
                    session.locks
                )
            })?;
        }
        Ok(())
    }

    fn check_expiries(&self) -> InvariantResult {
        let waiting: usize = self.locks.values().map(|lock| lock.waiting.len()).sum();
        let arrived: usize = self
            .barriers
            .values()
            .map(|barrier| barrier.arrived.len())
            .sum();
        let deadlines = self.sessions.len() + self.leases.len() + waiting + arrived;
        ensure(deadlines == self.expiries.len(), || {
            format!("{} expiries for {deadlines} deadlines", self.expiries.len())
        })?;
        for (due_ms, expiry) in &self.expiries {
            let deadline = match expiry {
                Expiry::Session(id) => self.sessions.get(id).map(|session| session.deadline_ms),
                Expiry::Lease(id) => self.leases.get(id).map(|lease| lease.deadline_ms),
                Expiry::LockWaiter(name, key) => self.locks.get(name).and_then(|lock| {
                    lock.waiting
                        .iter()
                        .find(|waiter| waiter.id() == *key)
                        .map(|waiter| waiter.deadline_ms)
                }),
                Expiry::BarrierWaiter(name, key) => self.barriers.get(name).and_then(|barrier| {
                    barrier
                        .arrived
                        .iter()
                        .find(|waiter| waiter.id() == *key)
                        .map(|waiter| waiter.deadline_ms)
                }),
            };
            ensure(deadline == Some(*due_ms), || {
                format!("{expiry:?} ends at {due_ms}, but its deadline is {deadline:?}")
            })?;
        }
        Ok(())
    }
}

fn ensure(holds: bool, message: impl FnOnce() -> String) -> InvariantResult {
    if holds { Ok(()) } else { Err(message()) }
}
