//! How much of each server an allocation may take, if its creator has left that choice to us. The
//! allocator and the resume of a job both follow these rules.
//!
//! An array's idempotency keys need memory on each of the array's own servers. Filling one server
//! would therefore make keyed calls fail, even if the rest of the cluster were empty. So we leave
//! some *headroom* on every server that we use, and rather divide an allocation than take that.

use crate::{BLOCK_SIZE, Space};

/// Enough for tens of thousands of keys.
const MAX_HEADROOM: u64 = 4 << 20;

/// Returns how many bytes should stay free on each server, if `spare` bytes will stay free in the
/// whole cluster.
///
/// The headroom shrinks as the cluster fills up, so that all memory remains usable. It is at most
/// half of a server's average, so that a slight imbalance is no reason to divide an allocation.
pub fn headroom(space: Space, spare: u64) -> u64 {
    let average = spare / u64::from(space.n());
    let bytes = MAX_HEADROOM.min(space.k() / 16).min(average / 2);
    bytes - bytes % BLOCK_SIZE
}

/// Divides `size` bytes among the servers as evenly as their `free` bytes and the [`headroom`]
/// allow (max-min fairness). Returns each server's share in bytes, rounded up to whole blocks, or
/// `None` if too little is free. `free` has a multiple of the block size for each server.
pub fn divide(space: Space, size: u64, free: &[u64]) -> Option<Vec<u64>> {
    let mut left = size.next_multiple_of(BLOCK_SIZE);
    let headroom = headroom(space, free.iter().sum::<u64>().checked_sub(left)?);
    // We start with the fullest server, so that the others can make up for any shortfall.
    let mut servers: Vec<usize> = (0..free.len()).collect();
    servers.sort_by_key(|server| free[*server]);
    let mut shares = vec![0; free.len()];
    for (done, server) in servers.into_iter().enumerate() {
        let even = left
            .div_ceil((free.len() - done) as u64)
            .next_multiple_of(BLOCK_SIZE);
        shares[server] = even.min(free[server].saturating_sub(headroom));
        left -= shares[server];
    }
    Some(shares)
}

/// Like [`divide`], but returns the [parts](crate::meta::AllocationSpec::parts) of an allocation.
pub fn even_parts(space: Space, size: u64, free: &[u64]) -> Option<Vec<(u32, u64)>> {
    let mut parts = Vec::new();
    let mut left = size;
    for (server, share) in (0..).zip(divide(space, size, free)?) {
        let bytes = share.min(left);
        if bytes > 0 {
            parts.push((server, bytes));
            left -= bytes;
        }
    }
    Some(parts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_are_even_and_leave_headroom_until_the_cluster_is_full() {
        let space = Space::new(256 * BLOCK_SIZE, 3).unwrap();
        let in_bytes = |blocks: [u64; 3]| blocks.map(|count| count * BLOCK_SIZE).to_vec();
        for (blocks, free, expected) in [
            (301, [256, 256, 256], Some([101, 100, 100])),
            (300, [256, 20, 256], Some([148, 4, 148])),
            (300, [256, 256, 10], Some([150, 150, 0])),
            (520, [256, 20, 256], Some([251, 18, 251])),
            (532, [256, 20, 256], Some([256, 20, 256])),
            (533, [256, 20, 256], None),
        ] {
            let shares = divide(space, blocks * BLOCK_SIZE - 1, &in_bytes(free));
            assert_eq!(shares, expected.map(in_bytes), "{blocks} of {free:?}");
        }
    }
}
