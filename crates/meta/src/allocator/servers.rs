//! Counts the allocated bytes on each server, and tracks which server has the most free memory.
//!
//! We use a tournament tree, in which each inner node holds the winner of its two children. Finding
//! the emptiest server takes constant time, and an update is logarithmic in the number of servers.

use std::ops::Range;

/// The number of allocated bytes on each server.
#[derive(Clone, Debug)]
pub(super) struct Servers {
    pages_each: u64,
    taken_bytes: Vec<u64>,
    /// The tournament tree's inner nodes in binary-heap order, with the root at index 1. The leaves
    /// are implicit. Empty if there is only one server.
    winners: Vec<u32>,
}

impl Servers {
    /// Creates counters for `n` empty servers with `pages_each` pages each.
    pub(super) fn new(pages_each: u64, n: u32) -> Servers {
        // All servers are empty and ties go to the lower ID, so each node's winner is the leftmost
        // leaf below it.
        let leaves = n.next_power_of_two();
        let first = |node: u32| (node << (leaves.ilog2() - node.ilog2())) & (leaves - 1);
        let winners = if n > 1 {
            (0..leaves).map(|node| first(node.max(1))).collect()
        } else {
            Vec::new()
        };
        Servers {
            pages_each,
            taken_bytes: vec![0; n as usize],
            winners,
        }
    }

    pub(super) fn count(&self) -> usize {
        self.taken_bytes.len()
    }

    /// Returns the range of pages that belongs to `server`.
    pub(super) fn pages_of(&self, server: usize) -> Range<u64> {
        let first = server as u64 * self.pages_each;
        first..first + self.pages_each
    }

    pub(super) fn taken_bytes(&self, server: usize) -> u64 {
        self.taken_bytes[server]
    }

    /// Returns the server with the most free bytes. Ties go to the lowest ID.
    pub(super) fn freest(&self) -> usize {
        self.winners.get(1).map_or(0, |&server| server as usize)
    }

    /// Counts `page_bytes` bytes in each of `pages` as allocated.
    pub(super) fn hand_out(&mut self, pages: Range<u64>, page_bytes: u64) {
        if let [taken_bytes] = &mut self.taken_bytes[..] {
            *taken_bytes += (pages.end - pages.start) * page_bytes;
            return;
        }
        for (server, count) in split(self.pages_each, pages) {
            self.taken_bytes[server] += count * page_bytes;
            self.update(server);
        }
    }

    /// Counts `page_bytes` bytes in each of `pages` as free again.
    pub(super) fn take_back(&mut self, pages: Range<u64>, page_bytes: u64) {
        if let [taken_bytes] = &mut self.taken_bytes[..] {
            *taken_bytes -= (pages.end - pages.start) * page_bytes;
            return;
        }
        for (server, count) in split(self.pages_each, pages) {
            self.taken_bytes[server] -= count * page_bytes;
            self.update(server);
        }
    }

    /// Recomputes the winners on the path from `server` to the root.
    fn update(&mut self, server: usize) {
        let leaves = self.winners.len();
        let mut node = (leaves + server) / 2;
        while node >= 1 && leaves > 0 {
            let left = self.winner_of(2 * node);
            let right = self.winner_of(2 * node + 1);
            self.winners[node] = if self.has_more_free(right, left) {
                right
            } else {
                left
            };
            node /= 2;
        }
    }

    fn winner_of(&self, node: usize) -> u32 {
        let leaves = self.winners.len();
        if node < leaves {
            self.winners[node]
        } else {
            (node - leaves) as u32
        }
    }

    /// Whether server `right` has more free bytes than server `left`. Padding leaves beyond the
    /// last server never win.
    fn has_more_free(&self, right: u32, left: u32) -> bool {
        self.taken_bytes
            .get(right as usize)
            .is_some_and(|&taken| taken < self.taken_bytes[left as usize])
    }
}

/// Splits `pages` at server boundaries, yielding each server with its number of pages.
fn split(pages_each: u64, pages: Range<u64>) -> impl Iterator<Item = (usize, u64)> {
    let mut next = (pages.start / pages_each, pages.start);
    std::iter::from_fn(move || {
        let (server, from) = next;
        let to = pages.end.min((server + 1) * pages_each);
        next = (server + 1, to);
        (from < to).then(|| (server as usize, to - from))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_freest_server_equals_that_of_a_scan() {
        for n in 1..=9 {
            let mut servers = Servers::new(8, n);
            let mut random = fastrand::Rng::with_seed(u64::from(n));
            for _ in 0..200 {
                let scan =
                    (0..n as usize).min_by_key(|&server| (servers.taken_bytes(server), server));
                assert_eq!(Some(servers.freest()), scan, "{servers:?}");
                let page = random.u64(0..8 * u64::from(n));
                servers.hand_out(page..page + 1, random.u64(1..=4096));
            }
        }
    }

    #[test]
    fn a_run_counts_on_each_of_its_servers() {
        let mut servers = Servers::new(10, 4);
        servers.hand_out(5..31, 2);
        assert_eq!(
            (0..4)
                .map(|server| servers.taken_bytes(server))
                .collect::<Vec<_>>(),
            [10, 20, 20, 2]
        );
        servers.take_back(5..31, 2);
        assert!(
            (0..4).all(|server| servers.taken_bytes(server) == 0),
            "{servers:?}"
        );
    }
}
