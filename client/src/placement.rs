//! Placement: the rule that divides rows among servers, the shards of an allocation, and the
//! machines of servers.
//!
//! Example: 3,000 rows of 400 bytes go to three servers. Equal shares would end at rows 1,000 and
//! 2,000. Each 256th row begins a block, so the cuts move to rows 1,024 and 2,048, and no row spans
//! two servers. With 300 rows, no such row is near the cuts. They then fall on the nearest blocks,
//! inside of rows.
//!
//! Shards are computed from addresses, so they are right after a restore onto other servers too.

use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::time::Instant;

use mcomp_wire::{BLOCK_SIZE, Space};

use crate::{Cluster, Error};

/// A cut moves by at most one of this many parts of a share, to reach a row that begins a block.
const TOLERANCE: u128 = 8;

/// Consecutive bytes of a handle that have one home server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shard {
    /// Id of the home server.
    pub server: u32,
    /// The bytes, as addresses of the handle.
    pub bytes: Range<u64>,
}

/// Divides `rows` rows of `row_bytes` bytes equally among `servers`, or among all servers if that
/// is empty.
///
/// The result is a value for [`AllocationSpec::parts`](crate::meta::AllocationSpec::parts). Each
/// part except the last one is whole blocks. A cut falls on a row that begins a block, if one is
/// within an eighth of a share. Otherwise a row spans two servers. With fewer rows or blocks than
/// servers, only the first servers get a part. An empty array gets one byte.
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
/// [`Error::Usage`]: a server does not exist or is listed twice, or the size exceeds 64 bits.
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
            // Each share keeps at least one block.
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

/// Number of the block that follows the first `share` of `shares` shares.
fn cut_block(rows: u64, row_bytes: u64, share: u64, shares: u64) -> u64 {
    let [rows, row_bytes, share, shares, block] =
        [rows, row_bytes, share, shares, BLOCK_SIZE].map(u128::from);
    let rounded = |dividend: u128, divisor: u128| (dividend + divisor / 2) / divisor;
    // Each row whose number is a multiple of this one begins a block.
    let period = block >> row_bytes.trailing_zeros().min(block.trailing_zeros());
    let aligned_row = rounded(rows * share, shares * period) * period;
    let cut = if (aligned_row * shares).abs_diff(rows * share) * TOLERANCE <= rows {
        aligned_row * row_bytes / block
    } else if row_bytes < block {
        rounded(rows * share * row_bytes, shares * block)
    } else {
        // A row belongs to the server of its first byte. So the cut precedes that byte.
        rounded(rows * share, shares) * row_bytes / block
    };
    cut as u64
}

impl Cluster {
    /// Like [`split_rows`] for this cluster. It asks for the present servers, unless `servers`
    /// names known ones.
    pub fn split_rows(
        &self,
        rows: u64,
        row_bytes: u64,
        servers: &[u32],
    ) -> Result<Vec<(u32, u64)>, Error> {
        let known = self.space();
        let are_known = servers.iter().max().is_some_and(|last| *last < known.n());
        let space = if are_known {
            known
        } else {
            self.present_space()?
        };
        split_rows(space, rows, row_bytes, servers)
    }

    /// The bytes of a handle by home server, in their order. It sends no message.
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

    /// IP address of the machine of a server. A host name is looked up, and IPv4 is preferred.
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

    /// Whether a server has an address of this machine. The server need not run.
    pub fn is_on_this_machine(&self, server: u32) -> Result<bool, Error> {
        let is_known = self.listed_pool(server)?.has_local_address();
        Ok(is_known || self.look_up(server)?.into_iter().any(mcomp_net::is_local))
    }

    /// The first server on this machine, if there is one.
    ///
    /// # Errors
    ///
    /// [`Error::Unavailable`]: none was found, and the host name of a server could not be looked up.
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
            self.cancellation().check_again()?;
        }
        found.map_err(|error| {
            pool.label()
                .unavailable(format!("its host name cannot be looked up: {error}"))
        })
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
