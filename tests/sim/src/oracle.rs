//! Invariants of all servers and clients.

use std::collections::{BTreeMap, HashMap, HashSet};

use mcomp_consensus::{Node, RaftPeer};
use mcomp_meta::{CommandError, CommandKey, MemoryEffect};
use mcomp_wire::Status;
use mcomp_wire::meta::{Allocation, CommandReply, CommandResult, Lease, Owner, Query, QueryResult};
use uuid::Uuid;

/// Maximum error of the speed of a clock.
pub(crate) const CLOCK_ERROR: f64 = 0.1;

/// All replies and states that were observed.
#[derive(Debug, Default)]
pub(crate) struct Oracle {
    /// Digest of the state at each index of each log, which must be the same on all servers.
    digests: BTreeMap<(u64, u64), [u64; 7]>,
    /// The leader of each term, by the id and the number of its log.
    leaders: HashMap<(u64, u64, u64), RaftPeer>,
    /// Whether a recovery has given allocations to the cluster.
    has_recovered: bool,
    /// Reply to each command.
    told: HashMap<CommandKey, CommandReply>,
    fences: HashSet<u64>,
    /// Highest index in a reply to a client.
    pub(crate) acknowledged: u64,
    /// Leases by address: the lease, the entry that granted it, and its earliest end in true time.
    leases: BTreeMap<u64, (Uuid, u64, f64)>,
    /// Restored allocation tables, by the command that installs them.
    tables: HashMap<CommandKey, Vec<Allocation>>,
    /// The installed table, and the index of its entry.
    restored: (u64, Vec<Allocation>),
    pub(crate) resets: u64,
}

impl Oracle {
    /// Checks a server after it has applied an entry.
    pub(crate) fn look_at(&mut self, node: &Node) -> Result<(), String> {
        let state = node.state();
        let QueryResult::Space(space) = state.query(&Query::Space) else {
            unreachable!("the space was asked for")
        };
        let QueryResult::Consensus(report) = node.query(&Query::Consensus) else {
            unreachable!("as asked")
        };
        let (position, own) = (state.members().position, node.peer());
        if node.leader() == Some(own) {
            let first = *self
                .leaders
                .entry((state.log_id(), position.log_number, report.term))
                .or_insert(own);
            ensure(first == own, || {
                format!("{first:?} and {own:?} lead in term {}", report.term)
            })?;
        }
        // A bootstrapping server may lose its disk before the first commit.
        let log_id = if state.index() > 1 { state.log_id() } else { 0 };
        let digest = [
            log_id,
            position.index,
            state.serial(),
            state.now_ms(),
            space.requested,
            space.sessions,
            space.leases,
        ];
        let known = *self
            .digests
            .entry((position.log_number, state.index()))
            .or_insert(digest);
        ensure(known == digest, || {
            format!(
                "at {} one server has {known:?}, another {digest:?}",
                state.index()
            )
        })
    }

    /// Checks the reply to a command.
    pub(crate) fn told(
        &mut self,
        ticket: CommandKey,
        told: &Result<CommandReply, CommandError>,
    ) -> Result<(), String> {
        let Ok(told) = told else { return Ok(()) };
        if ticket.number == 0 {
            // A repeated request opens another session, and heartbeats are independent of each
            // other.
            return Ok(());
        }
        if let Some(first) = self.told.get(&ticket) {
            // The command has ended its session with the stored replies. A repetition only learns
            // that it was executed.
            if self.tables.contains_key(&ticket) {
                return ensure(told.index >= first.index, || {
                    format!("{ticket:?} was done at {first:?} and {told:?}")
                });
            }
            return ensure(first == told, || {
                format!("{ticket:?} was told {first:?}, and then {told:?}")
            });
        }
        if let CommandResult::Locked { fence, .. } = told.result {
            ensure(self.fences.insert(fence), || {
                format!("the fence {fence} was given out twice")
            })?;
        }
        if let Some(allocations) = self.tables.get(&ticket) {
            self.resets += 1;
            self.restored = (told.index.max(self.restored.0), allocations.clone());
            // It ends all leases.
            self.leases.clear();
        }
        self.told.insert(ticket, told.clone());
        Ok(())
    }

    /// Records a recovery, which ends all leases. The new log begins above `index`.
    pub(crate) fn recovered(&mut self, index: u64) {
        (self.has_recovered, self.restored.0) = (true, index);
        self.leases.clear();
    }

    /// Index up to which an up-to-date server must have applied entries.
    pub(crate) fn certain(&self) -> u64 {
        self.acknowledged.max(self.restored.0)
    }

    /// Records the allocation table that a client is about to install.
    pub(crate) fn may_reset(&mut self, ticket: CommandKey, allocations: Vec<Allocation>) {
        self.tables.insert(ticket, allocations);
    }

    /// Whether the allocations without a session are those of the last restore. The clients leave
    /// no others.
    pub(crate) fn found<'a>(
        &self,
        allocations: impl Iterator<Item = &'a Allocation>,
    ) -> Result<(), String> {
        type Part<'a> = (u64, u64, &'a Option<String>);
        let part = |allocation: &'a Allocation| -> Part<'a> {
            (allocation.addr, allocation.size, &allocation.name)
        };
        let mut found: Vec<Part<'_>> = allocations
            .filter(|allocation| allocation.owner == Owner::Cluster)
            .map(part)
            .collect();
        let (index, restored) = &self.restored;
        let mut wanted: Vec<Part<'_>> =
            restored.iter().map(|r| (r.addr, r.size, &r.name)).collect();
        found.sort_unstable();
        wanted.sort_unstable();
        ensure(found == wanted || self.has_recovered, || {
            format!("restored at {index} was {wanted:?}, and there is {found:?}")
        })
    }

    /// Records a reply to a client.
    pub(crate) fn acknowledged(&mut self, told: &CommandReply) {
        self.acknowledged = self.acknowledged.max(told.index);
    }

    /// Records a lease that was granted or renewed by the entry at `index`, and requested at
    /// `asked_ms`.
    pub(crate) fn leased(
        &mut self,
        addr: u64,
        lease: &Lease,
        lease_ms: u64,
        index: u64,
        asked_ms: u64,
    ) {
        let ends_ms = asked_ms as f64 + lease_ms as f64 / (1.0 + CLOCK_ERROR);
        // The reply may be late: the memory may have another holder, or may have been restored.
        let is_known = self
            .leases
            .get(&addr)
            .is_some_and(|(_, known, _)| *known >= index);
        if !is_known && index > self.restored.0 {
            self.leases.insert(addr, (lease.id, index, ends_ms));
        }
    }

    /// Records that a renewal was sent, which may also shorten the lease.
    pub(crate) fn may_become(&mut self, lease: Uuid, lease_ms: u64, asked_ms: u64) {
        let sooner_ms = asked_ms as f64 + lease_ms as f64 / (1.0 + CLOCK_ERROR);
        for (_, _, ends_ms) in self.leases.values_mut().filter(|(id, ..)| *id == lease) {
            *ends_ms = ends_ms.min(sooner_ms);
        }
    }

    /// Records that a release was sent, so the lease may end.
    pub(crate) fn may_end(&mut self, lease: Uuid) {
        self.leases.retain(|_, (id, ..)| *id != lease);
    }

    /// Checks an effect of the entry at `index` on a server.
    pub(crate) fn effect(
        &mut self,
        index: u64,
        effect: &MemoryEffect,
        now_ms: u64,
    ) -> Result<(), String> {
        let MemoryEffect::Unguard { addr } = effect else {
            return Ok(());
        };
        match self.leases.get(addr) {
            Some((id, granted, ends_ms)) if index > *granted => {
                ensure(now_ms as f64 >= ends_ms - 1.0, || {
                    format!("lease {id} ended at {now_ms}, and not at {ends_ms}")
                })
            }
            _ => Ok(()),
        }
    }

    /// Checks the rejection of a command.
    pub(crate) fn rejected(&self, rejection: &CommandError) -> Result<(), String> {
        let weather = [
            Status::Busy,
            Status::NoSession,
            Status::Full,
            Status::ExceedsCluster,
            Status::Locked,
            Status::ResultLost,
        ];
        let late = [
            Status::NoLease,
            Status::NotFound,
            Status::Fenced,
            Status::Exists,
        ];
        let is_expected = weather.contains(&rejection.status) || late.contains(&rejection.status);
        ensure(is_expected, || {
            format!("a client was told {:?}: {rejection}", rejection.status)
        })
    }
}

pub(crate) fn ensure(holds: bool, otherwise: impl FnOnce() -> String) -> Result<(), String> {
    if holds { Ok(()) } else { Err(otherwise()) }
}
