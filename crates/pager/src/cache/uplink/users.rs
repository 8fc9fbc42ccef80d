//! The program-facing side of an uplink thread: it handles the messages, mappings and page faults
//! of the programs that use its cache.

use std::io;
use std::ops::Range;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use mcomp_coherence::{LeaseOverrun, common, overlap, range_around};
use mcomp_wire::BLOCK_SIZE;
use mcomp_wire::limits::MAX_MAPPING_SPECS;
use mcomp_wire::mapping::{Mode, ToHome};
use rustix::event::PollFd;

use super::{Departure, Discard, Flush, Uplink};
use crate::areas::AREA_BLOCKS;
use crate::cache::cache_file::CachedMapping;
use crate::cache::lease::time_to_suspend;
use crate::cache::remains::Remains;
use crate::error::Rejection;
use crate::event;
use crate::message::{PagerMessage, PinReply, ProgramMessage, Registration, Wait};
use crate::pins::pin_time;
use crate::program::{
    ACCESS_BYTES_MAX, Mappings, PROGRAMS_MAX, PageTable, Program, failure_reason,
};
use crate::userfault::{Fault, Userfault};

/// How long we hold on to a block for an instruction that might also need the following block,
/// while we wait for that one to arrive.
const BELOW_STAY_MAX: Duration = Duration::from_millis(100);

/// A process that is connected to this cache.
pub(super) struct CacheUser {
    pub(super) program: Arc<Program>,
    pub(super) mappings: Mappings,
    /// When the process last sent us a message.
    pub(super) used_at: Instant,
    /// How many [`PagerMessage::Hide`] requests the process has yet to acknowledge.
    pub(super) owed_hides: u64,
}

/// A page fault that we haven't resolved yet. The faulting thread is blocked until we do.
pub(super) struct WaitingFault {
    pub(super) mapping: Arc<PageTable>,
    pub(super) block: u64,
    pub(super) fault: Fault,
    since: Instant,
}

impl CacheUser {
    pub(super) const EVENTS: usize = 3;

    /// Returns the poll events for this process: a page fault, socket activity, and process exit,
    /// in that order.
    pub(super) fn events(&self) -> [PollFd<'_>; CacheUser::EVENTS] {
        let [message, end] = self.program.events();
        [event::readable(self.userfault()), message, end]
    }

    fn userfault(&self) -> &Userfault {
        self.program
            .userfault
            .as_ref()
            .expect("a cache has no plain mappings")
    }
}

impl WaitingFault {
    /// If the fault is near the start of its page, the instruction might also need the preceding
    /// block. Returns that block, and the time until which we should hold on to it. This can't
    /// deadlock, because every machine holds only the lower block while it waits for the higher
    /// one.
    pub(super) fn block_below(&self) -> Option<(u64, Instant)> {
        let is_at_border = u64::from(self.fault.offset()) < ACCESS_BYTES_MAX
            && self.block > self.mapping.blocks.start;
        is_at_border.then(|| (self.block - 1, self.since + BELOW_STAY_MAX))
    }
}

impl Uplink {
    pub(super) fn admit_programs(&mut self) {
        let programs = self
            .uplink_handle
            .programs
            .lock()
            .as_mut()
            .map(std::mem::take);
        for program in programs.into_iter().flatten() {
            if self.users.len() >= PROGRAMS_MAX {
                program.end(&Rejection::TooManyPrograms { max: PROGRAMS_MAX }.to_string());
                continue;
            }
            let welcome = PagerMessage::Welcome {
                flush_timeout: time_to_suspend(self.lease_time),
            };
            program
                .channel
                .send_with(&welcome, &[self.shared.leases.timer.as_fd()]);
            self.users.push(CacheUser {
                program: Arc::new(program),
                mappings: Mappings::default(),
                used_at: Instant::now(),
                owed_hides: 0,
            });
        }
    }

    /// Handles the poll results for the process `self.users[at]`. `ready` is in the order of
    /// [`CacheUser::events`].
    pub(super) fn read_user(&mut self, at: usize, ready: &[bool]) {
        match self.next_message(at, ready) {
            Ok(None) => {}
            Ok(Some(ProgramMessage::Leave)) => self.remove_user(at, true),
            Ok(Some(message)) => {
                if self.receive_message(at, message).is_err() {
                    self.remove_user(at, false);
                }
            }
            Err(_) => self.remove_user(at, false),
        }
    }

    /// Queues the new page faults of the process `self.users[at]`, then reads its next message.
    fn next_message(&mut self, at: usize, ready: &[bool]) -> io::Result<Option<ProgramMessage>> {
        if ready[0] {
            self.read_faults(at)?;
        }
        if !ready[1] && !ready[2] {
            return Ok(None);
        }
        let received = self.users[at].program.receive_message()?;
        Ok(received.map(|(message, _files)| message))
    }

    fn read_faults(&mut self, at: usize) -> io::Result<()> {
        let user = &self.users[at];
        for fault in user.userfault().faults()? {
            let Some((mapping, block)) = user.mappings.find(fault) else {
                continue;
            };
            // A thread that is interrupted by a signal faults again afterwards, so we can see the
            // same fault more than once.
            let is_duplicate = self
                .faults
                .iter()
                .any(|known| known.fault == fault && Arc::ptr_eq(&known.mapping, &mapping));
            if !is_duplicate {
                self.faults.push(WaitingFault {
                    mapping,
                    block,
                    fault,
                    since: Instant::now(),
                });
            }
        }
        Ok(())
    }

    fn receive_message(&mut self, at: usize, message: ProgramMessage) -> io::Result<()> {
        let CacheUser {
            program,
            mappings,
            used_at,
            owed_hides,
        } = &mut self.users[at];
        let program = Arc::clone(program);
        *used_at = Instant::now();
        let blocks_of = |base| {
            mappings
                .get(base)
                .map_or(0..0, |mapping| mapping.blocks.clone())
        };
        match message {
            ProgramMessage::Open { base, .. } => {
                let file = PagerMessage::File {
                    base,
                    offset: 0,
                    mapping_id: 0,
                    cache_bytes: Some(self.shared.sizes.max_bytes()),
                };
                program.channel.send_with(&file, &[self.pages.file.as_fd()]);
            }
            ProgramMessage::Register(registration @ Registration { base, .. }) => {
                if let Err(rejection) = self.register(at, registration) {
                    program.revoke(base, &rejection.to_string());
                }
            }
            // Don't acknowledge a sync of a revoked mapping, because its stores may have been lost.
            ProgramMessage::Sync { base } if mappings.get(base).is_none() => {}
            ProgramMessage::Sync { base } => {
                self.flushes.push_back(Flush {
                    blocks: blocks_of(base),
                    program: Some(program),
                    done: Some(PagerMessage::Synced { base }),
                });
            }
            ProgramMessage::Discard { base, call, blocks } => {
                if let Some(mapping) = mappings.get(base) {
                    let mapped = common(&blocks, &mapping.blocks);
                    let blocks = if mapped.is_empty() { 0..0 } else { mapped };
                    self.discards.push_back(Discard {
                        blocks,
                        mapping: Arc::clone(mapping),
                        call,
                    });
                }
            }
            ProgramMessage::AskTraffic { base, call } => {
                if let Some(mapping) = mappings.get(base) {
                    mapping.reply(call);
                }
            }
            ProgramMessage::MakeRoom {
                base,
                call,
                untouched_bytes,
            } => {
                if let Some(mapping) = mappings.get(base) {
                    self.shared.sizes.expect_growth(untouched_bytes);
                    self.room_calls.push((Arc::clone(mapping), call));
                }
            }
            ProgramMessage::PauseStores { base, call } => {
                if let Some(mapping) = mappings.get(base) {
                    mapping.pause_stores(call);
                }
            }
            ProgramMessage::ResumeStores { base } => {
                if let Some(mapping) = mappings.get(base) {
                    mapping.resume_stores();
                }
            }
            ProgramMessage::Pin { base, pin, blocks } => {
                let blocks = common(&blocks, &blocks_of(base));
                program.notify(&PagerMessage::Pinned {
                    base,
                    pin,
                    reply: self.pin(&program, pin, base, blocks),
                });
            }
            ProgramMessage::Unpin(pin) => program.pins.remove(pin),
            ProgramMessage::Unmap { base } => {
                if let Some(mapping) = mappings.remove(base) {
                    mapping.is_gone.store(true, Relaxed);
                    self.end_mapping(&mapping, Some(&program));
                }
                self.flushes.push_back(Flush {
                    blocks: 0..0,
                    program: Some(program),
                    done: Some(PagerMessage::Unmapped { base }),
                });
            }
            ProgramMessage::Hidden => *owed_hides = owed_hides.saturating_sub(1),
            ProgramMessage::Forked => *program.forked_at.lock() = Some(Instant::now()),
            ProgramMessage::AskWait => {
                program.notify(&PagerMessage::Waits(self.oldest_wait(&program)))
            }
            other => return Err(other.out_of_order()),
        }
        Ok(())
    }

    /// Registers a program's new mapping. We have to ask the server only if no other local mapping
    /// has an identical `MappingSpec`.
    fn register(&mut self, at: usize, registration: Registration) -> Result<(), Rejection> {
        if self.spec_ids.len() >= MAX_MAPPING_SPECS
            && !self.spec_ids.contains_key(&registration.spec)
        {
            return Err(Rejection::TooManyRanges);
        }
        let CacheUser {
            program, mappings, ..
        } = &mut self.users[at];
        let mapping = mappings.add(program, registration, self.shared.settings.k_bytes)?;
        let spec_id = *self
            .spec_ids
            .entry(mapping.registration.spec.clone())
            .or_insert_with(|| {
                self.last_spec_id = self.last_spec_id.wrapping_add(1);
                self.announcements
                    .push_back(ToHome::Map(self.last_spec_id, mapping.info()));
                self.last_spec_id
            });
        let new = || CachedMapping {
            info: mapping.info(),
            mappings: Vec::new(),
            is_allowed: false,
        };
        let spec = self.pages.specs.entry(spec_id).or_insert_with(new);
        if spec.is_allowed {
            mapping.admit();
        }
        spec.mappings.push(mapping);
        Ok(())
    }

    fn pin(&self, program: &Program, pin: u64, base: u64, blocks: Range<u64>) -> PinReply {
        let time = pin_time(self.lease_time);
        // Reject the pin if a recall or an overlapping flush is waiting. Otherwise a series of
        // overlapping pins could starve it.
        let is_wanted = self.cache.has_recalls()
            || self
                .flushes
                .iter()
                .any(|flush| overlap(&flush.blocks, &blocks));
        let is_writable = !blocks.is_empty()
            && blocks
                .clone()
                .all(|block| self.cache.access(block) == Mode::Write);
        let lease_covers_pin =
            self.hiding_until.is_none() && self.lease.is_some_and(|lease| lease.left() > time);
        if is_wanted || !is_writable || !lease_covers_pin {
            return PinReply::Rejected;
        }
        program.pins.add(pin, base, blocks, time);
        PinReply::Granted(time)
    }

    fn oldest_wait(&self, program: &Arc<Program>) -> Option<Wait> {
        let waiting = self
            .faults
            .iter()
            .find(|waiting| Arc::ptr_eq(&waiting.mapping.program, program))?;
        let server = self.id.server;
        let addr = self.addr_of(waiting.block);
        let cause = if !self.shared.leases.overrun(LeaseOverrun::may_exchange) {
            "this machine was suspended, and not all of its servers have replied since".to_owned()
        } else if self.lease.is_none() || self.connection.is_none() {
            format!("server {server} does not reply")
        } else {
            format!(
                "another pager has not returned the block at {addr}, or server {server} keeps it \
                 for a snapshot"
            )
        };
        Some(Wait {
            base: waiting.mapping.base(),
            time: waiting.since.elapsed(),
            cause,
        })
    }

    /// Converts one of this server's block numbers to a cluster address.
    pub(super) fn addr_of(&self, block: u64) -> u64 {
        u64::from(self.id.server) * self.shared.settings.k_bytes + block * BLOCK_SIZE
    }

    /// Removes a process and starts flushing all its mappings. If it announced its exit, we keep
    /// its connection open until the server has its stores, because the process waits for that.
    fn remove_user(&mut self, at: usize, is_announced: bool) {
        let CacheUser {
            program, mappings, ..
        } = self.users.swap_remove(at);
        if !is_announced {
            program.channel.close();
        }
        for mapping in mappings.iter() {
            self.end_mapping(mapping, Some(&program));
        }
        self.last_programs.push(Arc::clone(&program));
        let has_mappings = mappings.iter().next().is_some();
        let remains = if has_mappings {
            Remains::of(&program, is_announced)
        } else {
            None
        };
        self.departures.push(Departure {
            program,
            sessions: mappings.sessions(),
            remains,
            is_announced,
        });
    }

    /// Revokes a mapping on the pager's initiative, and tells the program why.
    pub(super) fn revoke(&mut self, mapping: &Arc<PageTable>, reason: &str) {
        let user = self
            .users
            .iter_mut()
            .find(|user| Arc::ptr_eq(&user.program, &mapping.program));
        if let Some(user) = user
            && user.mappings.remove(mapping.base()).is_some()
        {
            self.end_mapping(mapping, None);
            mapping.program.revoke(mapping.base(), reason);
        }
    }

    /// Write-protects a mapping that was just removed from its process's list, and starts flushing
    /// its dirty blocks. The connection to `waiter` stays open until that flush is complete.
    pub(super) fn end_mapping(&mut self, mapping: &Arc<PageTable>, waiter: Option<&Arc<Program>>) {
        mapping.protect_or_revoke();
        mapping.program.pins.remove_of_mapping(mapping.base());
        self.faults
            .retain(|waiting| !Arc::ptr_eq(&waiting.mapping, mapping));
        // Cancel the mapping's pending discards. Its memory could be reallocated, and we must not
        // drop the new owner's stores.
        self.discards
            .retain(|discard| !Arc::ptr_eq(&discard.mapping, mapping));
        self.flushes.push_back(Flush {
            blocks: mapping.blocks.clone(),
            program: waiter.cloned(),
            done: None,
        });
        let spec_id = self.spec_ids[&mapping.registration.spec];
        let spec = self
            .pages
            .specs
            .get_mut(&spec_id)
            .expect("every spec ID has an entry in the cache file");
        spec.mappings.retain(|other| !Arc::ptr_eq(other, mapping));
        match spec.mappings.first() {
            None => {
                self.spec_ids.remove(&spec.info.spec);
                self.pages.specs.remove(&spec_id);
                self.announcements.push_back(ToHome::Unmap(spec_id));
            }
            Some(first) if first.program.pid != spec.info.pid => {
                spec.info = first.info();
                self.announcements
                    .push_back(ToHome::Map(spec_id, first.info()));
            }
            Some(_) => {}
        }
    }

    /// Resolves every waiting page fault whose block is now cached with sufficient access.
    pub(super) fn show_pages(&mut self) {
        let mut at = 0;
        while let Some(WaitingFault { block, fault, .. }) = self.faults.get(at) {
            if self.cache.mode(*block) < fault.mode() {
                at += 1;
                continue;
            }
            if self.hiding_until.is_some() || self.lease.is_none_or(|lease| lease.left().is_zero())
            {
                return;
            }
            let mut waiting = self.faults.remove(at);
            match self.show(&waiting) {
                Ok(()) => {}
                // Before Linux 6.4, userfaultfd can't install a page write-protected. Treat the
                // read fault as a write fault instead.
                Err(error)
                    if error.kind() == io::ErrorKind::InvalidInput && !waiting.fault.stores =>
                {
                    waiting.fault = waiting.fault.with_mode(Mode::Write);
                    self.faults.insert(at, waiting);
                }
                Err(error) => {
                    self.revoke(&waiting.mapping, &failure_reason(&error));
                    at = 0;
                }
            }
        }
    }

    /// Resolves a page fault by installing its page in the program's page table. To avoid further
    /// faults, we also install the adjacent cached pages that allow the same access.
    fn show(
        &mut self,
        &WaitingFault {
            ref mapping,
            block,
            fault,
            ..
        }: &WaitingFault,
    ) -> io::Result<()> {
        if self.cache.access(block) < fault.mode() {
            self.write_back.note_stores(
                &self.cache.allow_stores(block, &mapping.blocks),
                Instant::now(),
            );
        }
        let access = self.cache.access(block);
        let near = common(
            &(block.saturating_sub(AREA_BLOCKS - 1)..block + AREA_BLOCKS),
            &mapping.blocks,
        );
        let range = range_around(block, &near, |block| self.cache.access(block) == access);
        // Install the preceding pages first. Installing the faulting page wakes the thread, which
        // might access them immediately.
        mapping.allow(&(range.start..block), access, fault.is_protected)?;
        mapping.allow(&(block..range.end), access, fault.is_protected)
    }
}
