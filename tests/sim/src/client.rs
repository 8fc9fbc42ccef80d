//! A client with one session. It sends one command at a time, and repeats it until it has a reply.

use fastrand::Rng;
use mcomp_meta::{CommandError, CommandKey};
use mcomp_wire::Status;
use mcomp_wire::meta::{
    Allocation, AllocationSpec, Command, CommandReply, CommandRequest, CommandResult, FIRST_WAIT,
    Owner,
};
use uuid::Uuid;

use crate::oracle::Oracle;

/// Time to live of a session without heartbeats.
const TTL_MS: u64 = 3000;
/// Number of pages for restored allocations: those of one server.
const PAGES: u64 = 16;
const PAGE_BYTES: u64 = 4096;

/// One client.
#[derive(Debug)]
pub(crate) struct Client {
    session: Option<Uuid>,
    number: u64,
    /// The command without a reply, and the time when it was first sent.
    pub(crate) pending: Option<(CommandRequest, u64)>,
    /// Addresses of its allocations, and their leases.
    held: Vec<(u64, Option<Uuid>)>,
    /// Number of the command that took the lock.
    lock: Option<u64>,
    /// Whether it sometimes restores an allocation table.
    restores: bool,
    /// The allocation table that it is restoring: the next part, and the parts that were sent.
    coming: Option<(u32, Vec<Allocation>)>,
    pub(crate) replied: u64,
    /// Whether it only frees its allocations from now on.
    pub(crate) leaves: bool,
}

impl Client {
    pub(crate) fn new(restores: bool) -> Client {
        Client {
            session: None,
            number: 0,
            pending: None,
            held: Vec::new(),
            lock: None,
            restores,
            coming: None,
            replied: 0,
            leaves: false,
        }
    }

    pub(crate) fn ticket(&self) -> Option<CommandKey> {
        self.pending.as_ref().map(|(ask, _)| CommandKey::of(ask))
    }

    /// Whether it has no allocations left.
    pub(crate) fn is_done(&self) -> bool {
        self.leaves && self.pending.is_none() && self.held.is_empty() && self.lock.is_none()
    }

    /// Returns the next command, or repeats the present one.
    pub(crate) fn ask(
        &mut self,
        now_ms: u64,
        rng: &mut Rng,
        oracle: &mut Oracle,
    ) -> Option<CommandRequest> {
        if self.pending.is_none() {
            let command = self.next(rng)?;
            match command {
                Command::Release { lease } => oracle.may_end(lease),
                Command::Renew { lease, lease_ms } => oracle.may_become(lease, lease_ms, now_ms),
                _ => {}
            }
            let (session, number) = match command {
                Command::OpenSession { .. } => (Uuid::nil(), 0),
                Command::KeepAlive => (self.session.expect("it has opened one"), 0),
                _ => {
                    self.number += 1;
                    let first = if command.may_wait() { FIRST_WAIT } else { 0 };
                    (
                        self.session.expect("it has opened one"),
                        first + self.number,
                    )
                }
            };
            let ask = CommandRequest {
                session,
                number,
                acked_up_to: self.number.saturating_sub(1),
                command,
                nonce: number,
            };
            if let Command::ReplaceAllocations { last: true, .. } = ask.command {
                let (_, allocations) = self.coming.take().expect("it has brought all of it");
                oracle.may_reset(CommandKey::of(&ask), allocations);
            }
            self.pending = Some((ask, now_ms));
        }
        self.pending.as_ref().map(|(ask, _)| ask.clone())
    }

    fn next(&mut self, rng: &mut Rng) -> Option<Command> {
        if self.session.is_none() {
            let token = Uuid::from_u128(rng.u128(1..));
            return if self.is_done() {
                None
            } else {
                Some(Command::OpenSession {
                    token,
                    ttl_ms: TTL_MS,
                })
            };
        }
        let held = (!self.held.is_empty()).then(|| self.held[rng.usize(..self.held.len())]);
        if self.leaves {
            return match held {
                Some((_, Some(lease))) => Some(Command::Release { lease }),
                Some((addr, None)) => Some(Command::Free {
                    addr,
                    generation: None,
                }),
                None => self.lock.map(unlock),
            };
        }
        if self.restores
            && let Some(command) = self.restore(rng)
        {
            return Some(command);
        }
        let lock = || Command::Acquire {
            name: "lock".into(),
            permits: 1,
            wait_ms: 400,
        };
        Some(match (rng.u32(..10), held) {
            (0 | 1, Some((addr, None))) => Command::Free {
                addr,
                generation: None,
            },
            (0, Some((_, Some(lease)))) => Command::Release { lease },
            (1..=3, Some((_, Some(lease)))) => Command::Renew {
                lease,
                lease_ms: lease_ms_of(rng),
            },
            (4 | 5, _) => self.lock.map_or_else(lock, unlock),
            (6, _) => Command::KeepAlive,
            (7, _) => Command::Allocate(unleased(rng.u64(1..20_000))),
            _ => {
                let lease_ms = Some(lease_ms_of(rng));
                Command::Allocate(AllocationSpec {
                    size: rng.u64(1..9000),
                    lease_ms,
                    ..AllocationSpec::default()
                })
            }
        })
    }

    /// Next part of an allocation table, if it restores one. Sometimes it begins again, or sends
    /// another command in between.
    fn restore(&mut self, rng: &mut Rng) -> Option<Command> {
        if rng.u32(..20) == 0 {
            self.coming = Some((0, Vec::new()));
        }
        let (part, sent) = self.coming.as_mut()?;
        if rng.u32(..4) == 0 {
            return None;
        }
        let last = *part > 0 && rng.bool();
        let mut pages: Vec<u64> = (0..PAGES)
            .filter(|page| sent.iter().all(|r| r.addr != page * PAGE_BYTES))
            .collect();
        rng.shuffle(&mut pages);
        let allocations: Vec<Allocation> = pages
            .into_iter()
            .take(rng.usize(..3))
            .map(|page| restored(page, rng))
            .collect();
        let command = Command::ReplaceAllocations {
            part: *part,
            last,
            above: rng.u64(..1000),
            allocations: allocations.clone(),
        };
        *part += 1;
        sent.extend(allocations);
        Some(command)
    }

    /// Handles a reply.
    pub(crate) fn told(
        &mut self,
        told: &Result<CommandReply, CommandError>,
        oracle: &mut Oracle,
    ) -> Result<(), String> {
        let (ask, asked_ms) = self.pending.take().expect("a reply has a command");
        self.replied += 1;
        match told {
            Ok(told) => {
                oracle.acknowledged(told);
                self.succeeded(&ask, told, asked_ms, oracle);
                Ok(())
            }
            Err(rejection) => {
                self.failed(&ask.command, rejection);
                match (rejection.status, &ask.command) {
                    // A restore is in progress, or another client has started one.
                    (Status::Restoring, Command::Allocate(_))
                    | (Status::Invalid, Command::ReplaceAllocations { .. })
                        if self.restores =>
                    {
                        Ok(())
                    }
                    _ => oracle.rejected(rejection),
                }
            }
        }
    }

    fn succeeded(
        &mut self,
        ask: &CommandRequest,
        told: &CommandReply,
        asked_ms: u64,
        oracle: &mut Oracle,
    ) {
        let index = told.index;
        match (&ask.command, &told.result) {
            (Command::OpenSession { .. }, CommandResult::Session { id, .. }) => {
                (self.session, self.number) = (Some(*id), 0)
            }
            (Command::Allocate(wish), CommandResult::Allocation(allocation)) => {
                self.held.push((
                    allocation.addr,
                    allocation.lease.as_ref().map(|lease| lease.id),
                ));
                if let (Some(lease), Some(lease_ms)) = (&allocation.lease, wish.lease_ms) {
                    oracle.leased(allocation.addr, lease, lease_ms, index, asked_ms);
                }
            }
            (Command::Free { addr, .. }, _) => self.held.retain(|(held, _)| held != addr),
            (Command::Release { lease }, _) => self.held.retain(|(_, held)| *held != Some(*lease)),
            (Command::Renew { lease_ms, .. }, CommandResult::Lease(lease)) => {
                let addr = self
                    .held
                    .iter()
                    .find(|(_, held)| *held == Some(lease.id))
                    .map(|(addr, _)| *addr);
                oracle.leased(
                    addr.expect("it renews what it has"),
                    lease,
                    *lease_ms,
                    index,
                    asked_ms,
                );
            }
            (Command::Acquire { .. }, _) => self.lock = Some(ask.number),
            (Command::Unlock { .. }, _) => self.lock = None,
            // It ends all sessions, including this one.
            (Command::ReplaceAllocations { last: true, .. }, _) => self.forget(),
            _ => {}
        }
    }

    /// Its session has ended, so it has nothing left.
    fn forget(&mut self) {
        self.session = None;
        self.held.clear();
        self.lock = None;
        self.coming = None;
    }

    fn failed(&mut self, command: &Command, rejection: &CommandError) {
        match (rejection.status, command) {
            // Allocations without a lease remain, and leases expire.
            (Status::NoSession, _) => self.forget(),
            // Another client has started a restore.
            (_, Command::ReplaceAllocations { .. }) => self.coming = None,
            (_, Command::Renew { lease, .. } | Command::Release { lease }) => {
                self.held.retain(|(_, held)| *held != Some(*lease));
            }
            (_, Command::Free { addr, .. }) => self.held.retain(|(held, _)| held != addr),
            (_, Command::Unlock { .. }) => self.lock = None,
            _ => {}
        }
    }
}

/// An allocation of an old allocation table.
fn restored(page: u64, rng: &mut Rng) -> Allocation {
    Allocation {
        addr: page * PAGE_BYTES,
        size: rng.u64(1..=PAGE_BYTES),
        capacity: PAGE_BYTES,
        generation: rng.u64(..),
        name: rng.bool().then(|| format!("page-{page}")),
        owner: Owner::Session(Uuid::from_u128(rng.u128(..))),
        lease: None,
        labels: Vec::new(),
        created_ms: rng.u64(..),
        ready_at: 0,
        extents: Vec::new(),
    }
}

/// An allocation without a lease. Each second one that is larger than a page is split. Every
/// cluster has server 0.
fn unleased(size: u64) -> AllocationSpec {
    let is_split = size > PAGE_BYTES && size.is_multiple_of(2);
    let parts = if is_split {
        vec![(0, PAGE_BYTES), (0, size - PAGE_BYTES)]
    } else {
        Vec::new()
    };
    AllocationSpec {
        size,
        parts,
        ..AllocationSpec::default()
    }
}

fn unlock(taken_by: u64) -> Command {
    Command::Unlock {
        name: "lock".into(),
        taken_by,
    }
}

fn lease_ms_of(rng: &mut Rng) -> u64 {
    rng.u64(50..2000)
}
