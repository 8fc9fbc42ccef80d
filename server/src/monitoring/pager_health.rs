//! Health problems that concern unreadable blocks, and the pagers that cache this server's blocks
//! on other machines.
//!
//! When a pager's lease expires, the blocks that it may have modified are *poisoned*: they are
//! unreadable until it returns them. The segment counts them together with torn (half-written)
//! blocks, but we report them under their pager instead. The remedy for torn blocks accepts their
//! old contents, which would discard stores that the pager can still deliver. An expired pager
//! without poisoned blocks isn't reported.

use std::cmp::Reverse;

use mcomp_wire::mapping::PagerReport;
use mcomp_wire::{Problem, ProblemKind, Remedy};

use crate::context::ServerContext;

/// We report slow write-back once a pager has kept a dirty block for this long. This is ten times
/// the longest write-back interval.
const STORE_AGE_MAX_MS: u64 = 300_000;
/// The maximum number of expired pagers that are reported individually. Any others are summarized
/// in one problem, to keep the status reply small.
const NAMED_PAGERS_MAX: usize = 8;

/// A consistent view of a server's remote pagers and unreadable blocks.
pub(crate) struct PagerHealth {
    pub(crate) pagers: Vec<PagerReport>,
    /// The number of half-written or permanently lost blocks. This excludes blocks that an expired
    /// pager can still return.
    pub(crate) torn_blocks: u64,
}

impl ServerContext {
    pub(crate) fn pager_health(&self) -> PagerHealth {
        let (pagers, torn_blocks) = match &self.pager {
            Some(pager) => pager.report_pagers(),
            None => (Vec::new(), self.segment.torn_blocks()),
        };
        PagerHealth {
            pagers,
            torn_blocks,
        }
    }
}

impl PagerHealth {
    pub(crate) fn problems(&self) -> Vec<Problem> {
        let mut problems = self.expired_writers();
        problems.extend(self.torn());
        problems.extend(self.slow_write_back());
        problems
    }

    fn torn(&self) -> Option<Problem> {
        let count = self.torn_blocks;
        let text =
            format!("blocks are half written, or were lost with a pager; {count} cannot be read");
        (count > 0).then(|| Problem::new(ProblemKind::TornBlocks, text, Remedy::AcceptLostBlocks))
    }

    fn expired_writers(&self) -> Vec<Problem> {
        let mut writers: Vec<_> = self
            .pagers
            .iter()
            .filter(|pager| pager.poisoned_blocks > 0)
            .collect();
        writers.sort_by_key(|pager| Reverse(pager.quiet_ms));
        let (named, others) = writers.split_at(writers.len().min(NAMED_PAGERS_MAX));
        let mut problems: Vec<_> = named.iter().map(|pager| expired_writer(pager)).collect();
        if !others.is_empty() {
            let poisoned = others.iter().map(|pager| pager.poisoned_blocks).sum();
            let text = format!("further expired pagers have {}", poisoned_blocks(poisoned));
            problems.push(Problem::new(
                ProblemKind::ExpiredPager,
                text,
                Remedy::ListMappings,
            ));
        }
        problems
    }

    fn slow_write_back(&self) -> Option<Problem> {
        let live = self.pagers.iter().filter(|pager| !pager.is_expired);
        let (age_ms, machine) = live
            .filter_map(|pager| Some((pager.oldest_store_ms?, &pager.machine)))
            .max()?;
        let text = format!(
            "the pager of machine {machine:?} has not written back a store made {} s ago",
            age_ms / 1000
        );
        let remedy = Remedy::plain(
            "check the network of that machine, or let its programs store less or call sync",
        );
        (age_ms > STORE_AGE_MAX_MS).then(|| Problem::new(ProblemKind::SlowWriteBack, text, remedy))
    }
}

fn expired_writer(pager: &PagerReport) -> Problem {
    let machine = &pager.machine;
    let held = poisoned_blocks(pager.poisoned_blocks);
    let quiet_s = pager.quiet_ms / 1000;
    let left_s = pager.expel_in_ms.div_ceil(1000);
    let text = format!(
        "the pager of machine {machine:?} has been expired for {quiet_s} s with {held}, and will \
         be expelled in {left_s} s"
    );
    Problem::new(ProblemKind::ExpiredPager, text, Remedy::ExpelPagers)
}

fn poisoned_blocks(count: u64) -> String {
    if count == 1 {
        "1 poisoned block".to_owned()
    } else {
        format!("{count} poisoned blocks")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pager(is_expired: bool, poisoned_blocks: u64, oldest_store_ms: Option<u64>) -> PagerReport {
        PagerReport {
            machine: "left".into(),
            is_expired,
            poisoned_blocks,
            oldest_store_ms,
            ..PagerReport::default()
        }
    }

    fn kinds(pagers: Vec<PagerReport>) -> Vec<ProblemKind> {
        PagerHealth {
            pagers,
            torn_blocks: 0,
        }
        .problems()
        .iter()
        .map(|problem| problem.kind)
        .collect()
    }

    #[test]
    fn an_old_store_is_a_problem_only_far_beyond_write_back() {
        let late = Some(STORE_AGE_MAX_MS + 1);
        assert_eq!(
            kinds(vec![pager(false, 0, Some(60_000)), pager(true, 0, None)]),
            []
        );
        assert_eq!(
            kinds(vec![pager(false, 0, Some(1)), pager(false, 0, late)]),
            [ProblemKind::SlowWriteBack]
        );
        assert_eq!(
            kinds(vec![pager(true, 1, late)]),
            [ProblemKind::ExpiredPager]
        );
    }

    #[test]
    fn many_expired_pagers_share_a_problem() {
        let problems = PagerHealth {
            pagers: vec![pager(true, 2, None); 128],
            torn_blocks: 0,
        }
        .problems();
        assert_eq!(problems.len(), NAMED_PAGERS_MAX + 1);
        assert_eq!(
            problems[NAMED_PAGERS_MAX].text,
            "further expired pagers have 240 poisoned blocks"
        );
    }
}
