//! The promises about a whole state. Those about a single read are in [`Server`].

use mcomp_coherence::{Blocks, PagerId, PinState};
use mcomp_wire::mapping::Mode;

use super::Checked;
use super::server::{Request, Server};
use super::world::{TAINTED, World};

fn ensure(holds: bool, otherwise: &str) -> Checked {
    if holds { Ok(()) } else { Err(otherwise.into()) }
}

impl World {
    /// Checks what holds after each event, and notes the machines whose programs can load stale
    /// bytes.
    pub(super) fn check(&mut self) -> Checked {
        for home in 0..self.servers.len() {
            check_blocks(&self.servers[home])?;
            self.pagers()
                .try_for_each(|pager| self.check_pages(pager, home))?;
        }
        Ok(())
    }

    /// Checks the reason for which the programs of a pager end.
    pub(super) fn check_end(&self, pager: PagerId) -> Checked {
        ensure(
            self.servers
                .iter()
                .any(|server| (server.deprived >> pager) & 1 == 1),
            "programs end without a reason",
        )
    }

    /// Checks a state in which no event is due.
    pub(super) fn check_rest(&self) -> Checked {
        for (home, server) in self.servers.iter().enumerate() {
            let has_ended = |pager| self.uplink(pager, home).has_ended;
            let is_stranded = |block| {
                self.pagers()
                    .any(|pager| has_ended(pager) && server.segment.is_writer(pager, block))
            };
            ensure(server.cut.is_none(), "a cut waits for ever")?;
            for (_, request, state) in server.requests() {
                let waits_for_dead = matches!(state, PinState::Blocked(pager) if has_ended(pager));
                ensure(
                    waits_for_dead && !matches!(request, Request::Overwrite(_)),
                    "a request waits for ever",
                )?;
            }
            for uplink in self.pagers().map(|pager| self.uplink(pager, home)) {
                let mut needed = self
                    .blocks()
                    .filter(|block| (uplink.wire.needed >> block) & 1 == 1);
                ensure(needed.all(is_stranded), "a fault waits for ever")?;
                ensure(
                    uplink.wire.needed != 0 || !uplink.cache.has_fetches(),
                    "a read-ahead waits for ever",
                )?;
                ensure(
                    uplink.has_ended || uplink.is_live(),
                    "a pager suspends access for ever",
                )?;
            }
            let mut lost = self
                .blocks()
                .filter(|block| server.segment.is_lost(*block) && !is_stranded(*block));
            lost.try_for_each(|block| server.check_loss(block, "a home at rest"))?;
        }
        Ok(())
    }

    fn check_pages(&mut self, pager: PagerId, home: usize) -> Checked {
        let (server, uplink) = (&self.servers[home], self.uplink(pager, home));
        let mut shown = uplink
            .pages
            .0
            .iter()
            .zip(&server.facts)
            .filter(|((_, access), _)| *access != Mode::None);
        if !shown.any(|((value, _), facts)| *value != facts.last || server.is_restored) {
            return Ok(());
        }
        let broken = if server.is_restored {
            "a mapping outlives a restore"
        } else {
            "a program loads stale bytes"
        };
        ensure(uplink.is_overrun, broken)?;
        self.machine(pager).is_tainted = true;
        Ok(())
    }
}

fn check_blocks(server: &Server) -> Checked {
    for (at, (block, facts)) in (0..).zip(server.segment.blocks.iter().zip(&server.facts)) {
        ensure(
            block.value != TAINTED,
            "a home has a store that was computed from stale bytes",
        )?;
        ensure(
            block.is_lost || block.value >= facts.durable,
            "an acknowledged or synced store is gone",
        )?;
        let has_live_writer =
            block.holders.is_exclusive && block.holders.pagers & !server.segment.expired() != 0;
        if !has_live_writer && !block.is_lost {
            server.check_value(at, "a home has")?;
        }
    }
    Ok(())
}
