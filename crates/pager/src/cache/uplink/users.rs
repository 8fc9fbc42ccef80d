//! The programs of an uplink: their messages, their claims and their faults.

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

/// Longest time for which a block stays while a fault waits for the next one.
const BELOW_STAY_MAX: Duration = Duration::from_millis(100);

/// A process that uses the cache.
pub(super) struct CacheUser {
    pub(super) program: Arc<Program>,
    pub(super) mappings: Mappings,
    /// Time of its last message.
    pub(super) used_at: Instant,
    /// Number of [`PagerMessage::Hide`] without a reply.
    pub(super) owed_hides: u64,
}

/// A thread that waits for a block.
pub(super) struct WaitingFault {
    pub(super) mapping: Arc<PageTable>,
    pub(super) block: u64,
    pub(super) fault: Fault,
    since: Instant,
}

impl CacheUser {
    pub(super) const EVENTS: usize = 3;

    /// The event of faults, and those of messages.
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
    /// The block below, if the instruction may need that too, and the time until which it stays.
    /// All machines take the lower block first, so they cannot wait for each other.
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

    /// Takes the events of the user at this place, in the order of [`CacheUser::events`].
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
            // A thread repeats its fault after each signal.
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
            // A mapping that was revoked gets no reply, because its stores may be gone.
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

    /// Adds a mapping, or returns the reason against it. Only the first one of a claim needs a
    /// message to the home.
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
        // A chain of pins must not keep recalls waiting.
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

    /// Address of a block in the cluster.
    pub(super) fn addr_of(&self, block: u64) -> u64 {
        u64::from(self.id.server) * self.shared.settings.k_bytes + block * BLOCK_SIZE
    }

    /// Ends all mappings of a process. If it has announced its exit, its connection ends when the
    /// server has its stores.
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

    /// Ends a mapping at the pager's own decision, and tells its program.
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

    /// Stops the stores of a mapping that its user no longer lists, and begins to give them to the
    /// server.
    pub(super) fn end_mapping(&mut self, mapping: &Arc<PageTable>, waiter: Option<&Arc<Program>>) {
        mapping.protect(&mapping.blocks);
        mapping.program.pins.remove_of_mapping(mapping.base());
        self.faults
            .retain(|waiting| !Arc::ptr_eq(&waiting.mapping, mapping));
        // Its blocks may get another owner, whose stores must stay.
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

    /// Continues the threads whose blocks are in the cache.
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
                // Linux before 6.4 shows no protected pages, so a load needs the right to store.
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

    /// Shows the page of a fault, and its neighbours with the same access.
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
        // Those below come first, because the thread continues with its own page.
        mapping.allow(&(range.start..block), access, fault.is_protected)?;
        mapping.allow(&(block..range.end), access, fault.is_protected)
    }
}
