//! The thread of the server for the messages of one process.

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
use crate::event;
use crate::message::{PagerMessage, PinReply, ProgramMessage, Registration};
use crate::pins::pin_time;
use crate::program::{PageTable, Program, lost_reason};

/// Time for which the drop of a mapping waits for the server. That has all stores already.
const PATIENCE: Duration = Duration::from_millis(100);
/// Interval in which the thread looks for notices of other threads that found no room.
const FLUSH_INTERVAL: Duration = Duration::from_secs(1);
/// Interval in which a new mapping looks whether a move is decided.
const MOVE_INTERVAL: Duration = Duration::from_millis(5);

impl Context {
    /// Serves a process until its connection ends.
    pub(super) fn serve(&self, stream: UnixStream) -> io::Result<()> {
        let (program, wanted) = Program::greet(stream)?;
        let local = LocalProgram::new(program)?;
        let program = &local.program;
        if wanted.is_some_and(|wanted| wanted.segment_id != self.segment.segment_id()) {
            program.end("the memory of its server was replaced");
            return Ok(());
        }
        if let Err(reason) = self.programs.connect(program) {
            program.end(&reason);
            return Ok(());
        }
        let served = std::thread::scope(|scope| {
            // Faults have another thread, because one may wait for the end of a pin. It starts
            // before a mapping is known: without threads, the program waits and tries again.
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
        // The program of a server that stops goes on, as after a kill.
        let is_stopping = self.programs.is_stopping();
        mappings
            .iter()
            .filter(|_| !is_stopping)
            .for_each(|mapping| self.take_back(mapping));
        self.programs.disconnect(program);
        self.directory.withhold_missing();
        self.timers.forget(program, None);
        program.channel.close();
        let sessions = mappings.sessions();
        if let Some(close) = self
            .close_session
            .get()
            .filter(|_| !is_stopping && !sessions.is_empty())
            && program.await_exit()
        {
            sessions.into_iter().for_each(close);
        }
        served
    }

    fn handle_messages(&self, local: &LocalProgram) -> io::Result<()> {
        local
            .program
            .notify(&PagerMessage::Welcome { patience: PATIENCE });
        loop {
            match local.program.receive_message()? {
                Some((message, mut files)) => self.handle_message(local, message, files.pop())?,
                None if self.programs.is_stopping() => return Ok(()),
                None => _ = event::wait(local.program.events(), Some(FLUSH_INTERVAL))?,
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
                self.send_segment(program, base, &blocks)
                    .unwrap_or_else(|reason| program.revoke(base, &reason));
            }
            ProgramMessage::Register(registration @ Registration { base, .. }) => {
                self.register(local, registration)
                    .unwrap_or_else(|reason| program.revoke(base, &reason));
            }
            ProgramMessage::Pin { base, pin, blocks } => {
                let mapping = local.mappings.lock().get(base).cloned();
                let reply = mapping.map_or(PinReply::Rejected, |mapping| {
                    self.pin_pages(&mapping, pin, &blocks)
                });
                program.notify(&PagerMessage::Pinned { base, pin, reply });
            }
            ProgramMessage::Unpin(pin) => program.pins.remove(pin),
            ProgramMessage::Unmap { base } => {
                let mapping = local.mappings.lock().remove(base);
                mapping.iter().for_each(|mapping| self.unmap(mapping));
                program.notify(&PagerMessage::Unmapped { base });
            }
            ProgramMessage::Watch(number) => {
                let timer = file.ok_or_else(|| io::Error::from_raw_os_error(libc::EMFILE))?;
                self.timers.watch(program, number, timer)?;
            }
            ProgramMessage::Unwatch(number) => self.timers.forget(program, Some(number)),
            ProgramMessage::Forked => *program.forked_at.lock() = Some(Instant::now()),
            ProgramMessage::AskWait => program.notify(&PagerMessage::Waits(local.oldest_wait())),
            ProgramMessage::Pong => self.programs.note_reply(program),
            other => return Err(other.out_of_order()),
        }
        Ok(())
    }

    /// Gives a program the file of the segment, with the locks of a new mapping.
    fn send_segment(
        &self,
        program: &Program,
        base: u64,
        blocks: &Range<u64>,
    ) -> Result<(), String> {
        if blocks.is_empty() || blocks.end > self.segment.blocks() {
            return Err(format!(
                "blocks {blocks:?} are outside of the server's memory"
            ));
        }
        let opened = self.segment.open_data(blocks, program.is_plain());
        let DataFile {
            file,
            offset,
            number,
        } = opened.map_err(|error| error.to_string())?;
        program.channel.send_with(
            &PagerMessage::File {
                base,
                offset,
                number,
                cache_bytes: None,
            },
            &[file.as_fd()],
        );
        Ok(())
    }

    /// Admits a mapping, or returns the reason against it. One that has pages stays known until its
    /// program has removed them.
    fn register(&self, local: &LocalProgram, registration: Registration) -> Result<(), String> {
        if !self
            .segment
            .has_mapping(registration.number)
            .unwrap_or(false)
        {
            return Err(format!(
                "the segment has no mapping {}",
                registration.number
            ));
        }
        let mapping =
            local
                .mappings
                .lock()
                .add(&local.program, registration, self.segment.k_bytes())?;
        // Known first: a change of the rules is then seen here, or revokes this mapping.
        let specs = self.programs.add(Arc::clone(&mapping));
        if self.timers.has_expired(&local.program) {
            mapping.protect(&mapping.blocks);
        }
        let checked = self
            .check(&mapping, specs)
            .and_then(|()| self.admit_plain(&mapping));
        checked.inspect_err(|_| *mapping.revoked_at.lock() = Some(Instant::now()))?;
        mapping.admit();
        Ok(())
    }

    /// Returns the reason if a mapping is not possible. `specs` is their number if the mapping has
    /// added one.
    fn check(&self, mapping: &PageTable, specs: Option<usize>) -> Result<(), String> {
        self.await_move()?;
        if self.segment.is_restoring() {
            return Err("a restore has begun and not ended".to_owned());
        }
        if specs.is_some_and(|specs| specs > MAX_MAPPING_SPECS) {
            return Err(format!(
                "programs map {MAX_MAPPING_SPECS} different ranges of the server already: end some"
            ));
        }
        self.directory.check(&mapping.registration.spec)
    }

    /// Waits until an undecided move lets the memory open. The mapping has its file lock, so no
    /// move closes it afterwards.
    fn await_move(&self) -> Result<(), String> {
        while self.segment.is_closed_by_move() {
            let has_left = matches!(
                self.segment.move_gate().stage,
                MoveStage::Gone | MoveStage::Incoming
            );
            if has_left || self.programs.is_stopping() {
                return Err("its server moves to another machine".to_owned());
            }
            std::thread::sleep(MOVE_INTERVAL);
        }
        Ok(())
    }

    /// Brings the blocks of a plain mapping home for good, or returns the reason against the
    /// mapping.
    fn admit_plain(&self, mapping: &PageTable) -> Result<(), String> {
        let PageTable {
            program,
            registration,
            blocks,
            ..
        } = mapping;
        if !program.is_plain() {
            return Ok(());
        }
        let needs_userfault =
            |what| format!("{what}, and this program has no userfaultfd: see `mcomp doctor`");
        if registration.spec.fence.is_some() {
            return Err(needs_userfault("the memory is mapped with a fence"));
        }
        if !self.directory.keep_at_home(mapping) {
            return Err(needs_userfault("another machine or user maps the memory"));
        }
        drop(
            self.directory
                .pin(vec![(blocks.clone(), Need::Write)])
                .map_err(|error| error.to_string())?,
        );
        if let Some(lost) = blocks.clone().find(|block| self.segment.is_torn(*block)) {
            return Err(lost_reason(self.addr_of(lost)));
        }
        self.segment.mark_changed(blocks.clone());
        self.programs.note_plain(blocks);
        let freed = blocks
            .clone()
            .filter(|block| self.segment.block_use(*block) == BlockUse::Freed);
        freed.for_each(|block| self.segment.set_block_use(block, BlockUse::Plain));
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
        // Added first: a thread that takes a block back either waits for the pin, or makes the
        // check fail.
        let time = pin_time(self.directory.lease());
        pins.add(pin, mapping.base(), blocks.clone(), time);
        let is_granted = |block| self.directory.conflicting_holders(block, Mode::Write) != 0;
        let reply = if self.is_cutting.load(SeqCst) {
            self.has_waiting_pin.store(true, Relaxed);
            PinReply::AfterCut
        } else if blocks.all(|block| {
            self.segment
                .stays_exported(block, mapping.registration.number)
                && !is_granted(block)
        }) {
            return PinReply::Granted(time);
        } else {
            PinReply::Rejected
        };
        pins.remove(pin);
        reply
    }

    /// Forgets a mapping whose pages are gone.
    fn unmap(&self, mapping: &Arc<PageTable>) {
        mapping.program.pins.remove_of_mapping(mapping.base());
        // No fault is served afterwards.
        let serving = mapping.program.has_overrun.lock();
        mapping.is_gone.store(true, Relaxed);
        drop(serving);
        self.take_back(mapping);
        self.programs.remove(mapping);
    }

    /// Takes back what a mapping that has ended has exported.
    fn take_back(&self, mapping: &PageTable) {
        if mapping.program.is_plain() {
            return self.segment.mark_changed(mapping.blocks.clone());
        }
        if let Err(error) = self.segment.take_back_range(mapping.blocks.clone()) {
            tracing::warn!(%error, "blocks of a program that has ended are still exported");
        }
    }
}
