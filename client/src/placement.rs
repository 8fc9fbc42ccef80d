//! Data placement: how an array's rows are divided among servers, which server stores which bytes
//! of an allocation, and which machine each server runs on.
//!
//! A boundary between two servers must fall on a 4 KiB block boundary, and should also fall between
//! two rows. For example, take 3,000 rows of 400 bytes on three servers. Equal shares would end at
//! rows 1,000 and 2,000. Every 256th row starts a block, so we move the boundaries to rows 1,024
//! and 2,048, and no row spans two servers. With only 300 rows, no such row is close enough. The
//! boundaries then fall on the nearest blocks, in the middle of a row.
//!
//! We compute shards from addresses instead of storing them, so they remain correct after a restore
//! onto different servers.

use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::time::Instant;

use mcomp_wire::{BLOCK_SIZE, Space};

use crate::{Cluster, Error};

/// We move the boundary between two servers by at most 1/`TOLERANCE` of a server's share to make it
/// fall on a row that starts a block.
const TOLERANCE: u128 = 8;

/// A contiguous part of an allocation that is stored on one server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shard {
    /// The ID of the server that stores the bytes, or their first replica.
    pub server: u32,
    /// The range, as offsets into the allocation.
    pub bytes: Range<u64>,
}

/// Divides `rows` rows of `row_bytes` bytes evenly among `servers`, or among all servers if that
/// list is empty.
///
/// Returns each part's server and size in bytes, for use as
/// [`AllocationSpec::parts`](crate::AllocationSpec::parts). Every part except the last is a
/// whole number of 4 KiB blocks. We put each boundary on a row that starts a block, if there is one
/// within an eighth of a server's share. Otherwise one row spans two servers. If there are fewer
/// rows or blocks than servers, only the first servers get a part. An empty array gets one byte.
///
/// ```
/// use mcomp_client::{Space, split_rows};
/// let space = Space::new(64 << 20, 3).unwrap();
/// assert_eq!(split_rows(space, 1000, 4096, &[2, 0])?, [(2, 500 * 4096), (0, 500 * 4096)]);
/// # Ok::<(), mcomp_client::Error>(())
/// ```
///
/// # Errors
///
/// [`Error::Usage`] if a server doesn't exist or is listed twice, or if the total size overflows 64
/// bits.
pub fn split_rows(
    space: Space,
    rows: u64,
    row_bytes: u64,
    servers: &[u32],
) -> Result<Vec<(u32, u64)>, Error> {
    check_servers(space, servers)?;
    let too_large = || {
        Error::Usage(format!(
            "{rows} rows of {row_bytes} bytes exceed 64 bits: use fewer rows"
        ))
    };
    let size = rows.checked_mul(row_bytes).ok_or_else(too_large)?.max(1);
    let servers = if servers.is_empty() {
        (0..space.n()).collect()
    } else {
        servers.to_vec()
    };
    let blocks = size.div_ceil(BLOCK_SIZE);
    let shares = blocks.min(rows.max(1)).min(servers.len() as u64);
    let mut parts = Vec::new();
    let mut start = 0;
    for (share, server) in (1..=shares).zip(servers) {
        let mut end = size;
        if share < shares {
            // Clamp the boundary so that this server and each later one get at least one block.
            let possible = start / BLOCK_SIZE + 1..=blocks - (shares - share);
            end = cut_block(rows, row_bytes, share, shares)
                .clamp(*possible.start(), *possible.end())
                * BLOCK_SIZE;
        }
        parts.push((server, end - start));
        start = end;
    }
    Ok(parts)
}

fn check_servers(space: Space, servers: &[u32]) -> Result<(), Error> {
    for (index, server) in servers.iter().enumerate() {
        if *server >= space.n() {
            let last = space.n() - 1;
            return Err(Error::Usage(format!(
                "there is no server {server}: this cluster has servers 0 to {last}"
            )));
        }
        if servers[..index].contains(server) {
            return Err(Error::Usage(format!(
                "server {server} is listed twice: list each server once"
            )));
        }
    }
    Ok(())
}

/// Chooses the boundary after the first `share` of `shares` equal shares of the rows, and returns
/// it as a block index.
fn cut_block(rows: u64, row_bytes: u64, share: u64, shares: u64) -> u64 {
    let [rows, row_bytes, share, shares, block] =
        [rows, row_bytes, share, shares, BLOCK_SIZE].map(u128::from);
    let rounded = |dividend: u128, divisor: u128| (dividend + divisor / 2) / divisor;
    // Every `period`-th row starts exactly at a block boundary.
    let period = block >> row_bytes.trailing_zeros().min(block.trailing_zeros());
    let aligned_row = rounded(rows * share, shares * period) * period;
    let cut = if (aligned_row * shares).abs_diff(rows * share) * TOLERANCE <= rows {
        aligned_row * row_bytes / block
    } else if row_bytes < block {
        rounded(rows * share * row_bytes, shares * block)
    } else {
        // Rows are at least a block long here. A row counts as belonging to the server that stores
        // its first byte, so we round down: that puts the start of the next server's first row on
        // that server.
        rounded(rows * share, shares) * row_bytes / block
    };
    cut as u64
}

impl Cluster {
    /// Like [`split_rows`], for this cluster. This refreshes the server list first if `servers` is
    /// empty or contains an unknown server.
    pub fn split_rows(
        &self,
        rows: u64,
        row_bytes: u64,
        servers: &[u32],
    ) -> Result<Vec<(u32, u64)>, Error> {
        split_rows(self.space_with(servers)?, rows, row_bytes, servers)
    }

    /// Returns the address space. We ask the servers for it, unless we know all that are listed.
    pub(crate) fn space_with(&self, servers: &[u32]) -> Result<Space, Error> {
        let known = self.space();
        if servers.iter().max().is_some_and(|last| *last < known.n()) {
            return Ok(known);
        }
        self.present_space()
    }

    /// Returns which server stores which bytes of this [handle](Cluster::open)'s allocation, in the
    /// order of their offsets. This sends no message.
    pub fn shards(&self) -> Vec<Shard> {
        let all = self
            .layout()
            .locate(0, self.size())
            .expect("the size of the layout");
        let mut shards: Vec<Shard> = Vec::new();
        for (at, piece) in all.placed_pieces(self.k()) {
            match shards.last_mut() {
                Some(last) if last.server == piece.server => last.bytes.end += piece.len,
                _ => shards.push(Shard {
                    server: piece.server,
                    bytes: at..at + piece.len,
                }),
            }
        }
        shards
    }

    /// Returns the IP address of a server's machine. A host name is resolved, and IPv4 addresses
    /// are preferred.
    pub fn host(&self, server: u32) -> Result<IpAddr, Error> {
        let first = self
            .look_up(server)?
            .into_iter()
            .map(|address| address.ip())
            .min_by_key(IpAddr::is_ipv6);
        first.ok_or_else(|| {
            self.pool(server)
                .label()
                .unavailable("its host name has no address")
        })
    }

    /// Whether a server's address belongs to this machine. The server doesn't have to be running.
    pub fn is_on_this_machine(&self, server: u32) -> Result<bool, Error> {
        let is_known = self.listed_pool(server)?.has_local_address();
        Ok(is_known || self.look_up(server)?.into_iter().any(mcomp_net::is_local))
    }

    /// Returns the first server on this machine, if there is one.
    ///
    /// # Errors
    ///
    /// [`Error::Unavailable`] if no local server was found and some server's host name couldn't be
    /// resolved.
    pub fn local_server(&self) -> Result<Option<u32>, Error> {
        let mut result = Ok(None);
        for server in 0..self.present_space()?.n() {
            match self.is_on_this_machine(server) {
                Ok(true) => return Ok(Some(server)),
                Ok(false) => {}
                Err(error) => result = Err(error),
            }
        }
        result
    }

    fn look_up(&self, server: u32) -> Result<Vec<SocketAddr>, Error> {
        let pool = self.listed_pool(server)?;
        let found = mcomp_net::resolve(
            &pool.label().address(),
            Instant::now() + pool.timeout(),
            self.cancellation(),
        );
        if found.is_err() {
            self.cancellation().check_if_already_cancelled()?;
        }
        found.map_err(|error| pool.label().unavailable(error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sizes(rows: u64, row_bytes: u64, n: u32) -> Vec<u64> {
        let parts = split_rows(Space::new(BLOCK_SIZE, n).unwrap(), rows, row_bytes, &[]).unwrap();
        assert!(
            parts
                .iter()
                .map(|(server, _)| *server)
                .eq(0..parts.len() as u32)
        );
        parts.into_iter().map(|(_, bytes)| bytes).collect()
    }

    #[test]
    fn cuts_prefer_rows_that_begin_a_block() {
        assert_eq!(sizes(3000, 400, 3), [1024 * 400, 1024 * 400, 952 * 400]);
        assert_eq!(
            sizes(300, 400, 3),
            [10 * 4096, 10 * 4096, 300 * 400 - 20 * 4096]
        );
        assert_eq!(sizes(2, 10_000, 3), [8192, 11_808]);
        assert_eq!(sizes(1, 1 << 30, 3), [1 << 30]);
        assert_eq!(sizes(u64::MAX, 1, 2), [1 << 63, (1 << 63) - 1]);
        assert_eq!(
            [sizes(10, 8, 3), sizes(0, 8, 3), sizes(8, 0, 3)],
            [[80], [1], [1]]
        );
    }

    #[test]
    fn parts_are_whole_blocks_and_nearly_equal() {
        let mut random = fastrand::Rng::with_seed(1);
        let mut number = |bits: u32| 1 + (random.u64(..1 << bits) >> random.u32(..bits));
        for _ in 0..20_000 {
            let rows = number(16);
            let row_bytes = number(16);
            let n = number(4) as u32;
            let sizes = sizes(rows, row_bytes, n);
            let share = rows * row_bytes / sizes.len() as u64;
            let case = format!("{rows} rows of {row_bytes} bytes: {sizes:?}");
            assert_eq!(sizes.iter().sum::<u64>(), rows * row_bytes, "{case}");
            assert!(
                sizes
                    .iter()
                    .rev()
                    .skip(1)
                    .all(|size| size.is_multiple_of(BLOCK_SIZE)),
                "{case}"
            );
            let is_near = |size: &u64| {
                *size > 0 && size.abs_diff(share) <= share / 4 + row_bytes + 2 * BLOCK_SIZE
            };
            assert!(sizes.iter().all(is_near), "{case}");
        }
    }

    #[test]
    fn unused_servers_are_checked_too() {
        let space = Space::new(BLOCK_SIZE, 3).unwrap();
        let text = |rows, servers| split_rows(space, rows, 2, servers).unwrap_err().to_string();
        assert!(text(1, &[0, 3]).contains("no server 3"));
        assert!(text(1, &[1, 0, 1]).contains("server 1 is listed twice"));
        assert!(text(u64::MAX, &[]).contains("64 bits"));
    }
}
