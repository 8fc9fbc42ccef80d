//! The server thread that handles the messages from one local process: creating and removing
//! mappings, pinning pages, and cleaning up when the process disconnects.

use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::thread::Builder;
use std::time::{Duration, Instant};

use mcomp_coherence::{Need, common};
use mcomp_shm::{BlockUse, DataFile, MoveStage};
use mcomp_wire::limits::MAX_MAPPING_SPECS;
use mcomp_wire::mapping::Mode;

use super::Context;
use super::faults::LocalProgram;
use crate::error::Rejection;
use crate::event;
use crate::message::{PagerMessage, PinReply, ProgramMessage, Registration};
use crate::pins::pin_time;
use crate::program::{PageTable, Program};

/// How long a local program waits for us to confirm an unmap. It can be short, because the
/// program's stores are already in the segment.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(100);
/// How often we retry sending messages that other threads had to queue because the program's socket
/// was full.
const FLUSH_INTERVAL: Duration = Duration::from_secs(1);
/// How often a new mapping checks whether a pending move of the server to another machine has
/// completed or been cancelled.
const MOVE_INTERVAL: Duration = Duration::from_millis(5);

impl Context {
    /// Serves a local process until it disconnects, then cleans up after it.
    pub(super) fn serve(&self, stream: UnixStream) -> io::Result<()> {
        let (program, wanted) = Program::greet(stream)?;
        let local = LocalProgram::new(program)?;
        let program = &local.program;
        if wanted.id.segment_id != self.segment.segment_id() {
            program.end("the memory of its server was replaced");
            return Ok(());
        }
        if let Err(rejection) = self.programs.connect(program) {
            program.end(&rejection.to_string());
            return Ok(());
        }
        let served = std::thread::scope(|scope| {
            // Page faults get their own thread, because a fault can wait for the program to unpin a
            // page, and we must be able to receive that message meanwhile. We start the thread
            // before accepting any mapping, so if that fails, the program just reconnects and tries
            // again.
            Builder::new()
                .name("map-faults".to_owned())
                .spawn_scoped(scope, || {
                    if let Err(error) = self.serve_faults(&local) {
                        tracing::debug!(%error, "faults cannot be read");
                        program.channel.close();
                    }
                })?;
            let served = self.handle_messages(&local);
            program.pins.clear();
            local.end_faults();
            served
        });
        let mappings = std::mem::take(&mut *local.mappings.lock());
        // If the server is shutting down, leave the program's pages and sessions alone. It keeps
        // running, just as if the server had been killed.
        let is_stopping = self.programs.is_stopping();
        if !is_stopping {
            for mapping in mappings.iter() {
                self.take_back(mapping);
            }
        }
        self.programs.disconnect(program);
        self.directory.withhold_missing();
        self.timers.forget(program, None);
        program.channel.close();
        let sessions = mappings.sessions();
        if let Some(close) = self.close_session.get()
            && !is_stopping
            && !sessions.is_empty()
            && program.await_exit()
        {
            for session in sessions {
                close(session);
            }
        }
        served
    }

    fn handle_messages(&self, local: &LocalProgram) -> io::Result<()> {
        local.program.notify(&PagerMessage::Welcome {
            flush_timeout: FLUSH_TIMEOUT,
        });
        loop {
            match local.program.receive_message()? {
                Some((message, mut files)) => self.handle_message(local, message, files.pop())?,
                None if self.programs.is_stopping() => return Ok(()),
                None => {
                    event::wait(local.program.events(), Some(FLUSH_INTERVAL))?;
                }
            }
        }
    }

    fn handle_message(
        &self,
        local: &LocalProgram,
        message: ProgramMessage,
        file: Option<OwnedFd>,
    ) -> io::Result<()> {
        let program = &local.program;
        match message {
            ProgramMessage::Open { base, blocks } => {
                if let Err(rejection) = self.send_segment(program, base, &blocks) {
                    program.revoke(base, &rejection.to_string());
                }
            }
            ProgramMessage::Register(registration @ Registration { base, .. }) => {
                if let Err(rejection) = self.register(local, registration) {
                    program.revoke(base, &rejection.to_string());
                }
            }
            ProgramMessage::Pin { base, pin, blocks } => {
                let mapping = local.mappings.lock().get(base).cloned();
                let reply = match mapping {
                    Some(mapping) => self.pin_pages(&mapping, pin, &blocks),
                    None => PinReply::Rejected,
                };
                program.notify(&PagerMessage::Pinned { base, pin, reply });
            }
            ProgramMessage::Unpin(pin) => program.pins.remove(pin),
            ProgramMessage::PauseStores { base, call } => {
                if let Some(mapping) = local.mappings.lock().get(base) {
                    mapping.pause_stores(call);
                }
            }
            ProgramMessage::ResumeStores { base } => {
                if let Some(mapping) = local.mappings.lock().get(base) {
                    mapping.resume_stores();
                }
            }
            ProgramMessage::Unmap { base } => {
                let mapping = local.mappings.lock().remove(base);
                if let Some(mapping) = &mapping {
                    self.unmap(mapping);
                }
                program.notify(&PagerMessage::Unmapped { base });
            }
            ProgramMessage::Watch(timer_id) => {
                let timer = file.ok_or_else(|| io::Error::from_raw_os_error(libc::EMFILE))?;
                self.timers.watch(program, timer_id, timer)?;
            }
            ProgramMessage::Unwatch(timer_id) => self.timers.forget(program, Some(timer_id)),
            ProgramMessage::Forked => *program.forked_at.lock() = Some(Instant::now()),
            ProgramMessage::AskWait => program.notify(&PagerMessage::Waits(local.oldest_wait())),
            ProgramMessage::Pong => self.programs.note_reply(program),
            other => return Err(other.out_of_order()),
        }
        Ok(())
    }

    /// Sends the program a newly opened descriptor for the segment. The descriptor holds file locks
    /// that record the new mapping's ID and block range, so that a restarted server can discover
    /// the mapping.
    fn send_segment(
        &self,
        program: &Program,
        base: u64,
        blocks: &Range<u64>,
    ) -> Result<(), Rejection> {
        if blocks.is_empty() || blocks.end > self.segment.blocks() {
            return Err(Rejection::BlocksOutside(blocks.clone()));
        }
        let DataFile {
            file,
            offset,
            id: mapping_id,
        } = self.segment.open_data(blocks, program.is_plain())?;
        program.channel.send_with(
            &PagerMessage::File {
                base,
                offset,
                mapping_id,
                cache_bytes: None,
            },
            &[file.as_fd()],
        );
        Ok(())
    }

    /// Checks and registers a program's mapping. Even if we reject it, we keep tracking it until
    /// the program unmaps it, because it may still have pages from before a server restart.
    fn register(&self, local: &LocalProgram, registration: Registration) -> Result<(), Rejection> {
        let mapping_id = registration.mapping_id;
        if !self.segment.has_mapping(mapping_id).unwrap_or(false) {
            return Err(Rejection::UnknownMapping(mapping_id));
        }
        let mapping =
            local
                .mappings
                .lock()
                .add(&local.program, registration, self.segment.k_bytes())?;
        // Add the mapping to the list before checking it. A concurrent policy change is then either
        // seen by our check, or finds the mapping in the list and revokes it.
        let specs = self.programs.add(Arc::clone(&mapping));
        if self.timers.has_expired(&local.program) {
            mapping.protect_or_revoke();
        }
        let checked = self
            .check(&mapping, specs)
            .and_then(|()| self.admit_plain(&mapping));
        if let Err(rejection) = checked {
            *mapping.revoked_at.lock() = Some(Instant::now());
            return Err(rejection);
        }
        mapping.admit();
        Ok(())
    }

    /// Checks whether a new local mapping is allowed. If the mapping introduces a new
    /// `MappingSpec`, `specs` is the resulting number of distinct specs, which must stay within a
    /// limit.
    fn check(&self, mapping: &PageTable, specs: Option<usize>) -> Result<(), Rejection> {
        self.await_move()?;
        if self.segment.is_restoring() {
            return Err(Rejection::Restoring);
        }
        if specs.is_some_and(|specs| specs > MAX_MAPPING_SPECS) {
            return Err(Rejection::TooManyRanges);
        }
        self.directory.check(&mapping.registration.spec)
    }

    /// If the segment is closed because the server is being moved to another machine, waits for the
    /// outcome. Succeeds if the segment reopens. No new move can close it after that, because the
    /// mapping already holds its file lock.
    fn await_move(&self) -> Result<(), Rejection> {
        while self.segment.is_closed_by_move() {
            let has_left = matches!(
                self.segment.move_gate().stage,
                MoveStage::Gone | MoveStage::Incoming
            );
            if has_left || self.programs.is_stopping() {
                return Err(Rejection::Moving);
            }
            std::thread::sleep(MOVE_INTERVAL);
        }
        Ok(())
    }

    /// Does the extra setup for a *plain* mapping, whose program has no userfaultfd. We can't
    /// intercept its accesses, so we recall its blocks from remote pagers and keep them on this
    /// machine as long as the mapping exists. Does nothing for other mappings.
    fn admit_plain(&self, mapping: &PageTable) -> Result<(), Rejection> {
        let PageTable {
            program,
            registration,
            blocks,
            ..
        } = mapping;
        if !program.is_plain() {
            return Ok(());
        }
        if registration.spec.fence.is_some() {
            return Err(Rejection::FenceNeedsUserfault);
        }
        if !self.directory.keep_at_home(mapping) {
            return Err(Rejection::SharingNeedsUserfault);
        }
        drop(self.directory.pin(vec![(blocks.clone(), Need::Write)])?);
        if let Some(lost) = blocks.clone().find(|block| self.segment.is_torn(*block)) {
            return Err(Rejection::LostBlock {
                addr: self.addr_of(lost),
            });
        }
        mapping.mark_unseen_stores(&self.segment);
        self.programs.note_plain(blocks);
        for block in blocks.clone() {
            if self.segment.block_use(block) == BlockUse::Freed {
                self.segment.set_block_use(block, BlockUse::Plain);
            }
            self.segment.stop_omitting(block);
        }
        let pid = program.pid;
        let addr = self.addr_of(blocks.start);
        tracing::warn!(
            pid,
            addr,
            "a program maps memory without userfaultfd, so snapshots of that memory are not exact"
        );
        Ok(())
    }

    fn pin_pages(&self, mapping: &PageTable, pin: u64, blocks: &Range<u64>) -> PinReply {
        let mut blocks = common(blocks, &mapping.blocks);
        let pins = &mapping.program.pins;
        // Record the pin before checking that the pages are writable. A thread that is concurrently
        // write-protecting them then either sees the pin and waits, or makes our check fail.
        let time = pin_time(self.directory.lease());
        pins.add(pin, mapping.base(), blocks.clone(), time);
        let is_writable = |block| {
            self.segment
                .stays_exported(block, mapping.registration.mapping_id)
                && self.directory.conflicting_holders(block, Mode::Write) == 0
        };
        let reply = if self.is_cutting.load(SeqCst) {
            self.has_waiting_pin.store(true, Relaxed);
            PinReply::AfterCut
        } else if blocks.all(is_writable) {
            return PinReply::Granted(time);
        } else {
            PinReply::Rejected
        };
        pins.remove(pin);
        reply
    }

    /// Forgets a mapping after the program has unmapped its pages.
    fn unmap(&self, mapping: &Arc<PageTable>) {
        mapping.program.pins.remove_of_mapping(mapping.base());
        // The page fault thread holds this lock while it serves a fault. Setting the flag under the
        // lock guarantees that no fault for this mapping is served afterwards.
        let serving = mapping.program.has_overrun.lock();
        mapping.is_gone.store(true, Relaxed);
        drop(serving);
        self.take_back(mapping);
        self.programs.remove(mapping);
    }

    /// Revokes the programs' write access to the blocks of a mapping that is going away. If its
    /// program had no userfaultfd, we don't know which blocks it wrote, so we mark them all as
    /// modified instead.
    fn take_back(&self, mapping: &PageTable) {
        if mapping.program.is_plain() {
            return mapping.mark_unseen_stores(&self.segment);
        }
        if let Err(error) = self.segment.take_back_range(mapping.blocks.clone()) {
            tracing::warn!(%error, "blocks of a program that has ended are still exported");
        }
    }
}
