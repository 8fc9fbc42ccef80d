//! Turns the flags of `mcomp bench` into a list of runs and the address range that they access.
//! Nothing here contacts the servers.

use std::ops::RangeInclusive;
use std::time::Duration;

use fastrand::Rng;
use mcomp_client::meta::Fence;
use mcomp_client::{Error, Space};
use mcomp_config::format_size;
use serde::Serialize;

use crate::exit::{CliError, Exit};
use crate::flags::BenchArgs;

const TIME: Duration = Duration::from_secs(3);

/// Limit on the memory that one run needs for request buffers, across all its connections.
const BUFFER_BYTES_MAX: u64 = 1 << 30;

/// The runs of a benchmark, and the settings that they share.
#[derive(Clone, Debug)]
pub(super) struct BenchPlan {
    /// The parameters of each run, in execution order. Never empty.
    pub(super) shapes: Vec<RunShape>,
    pub(super) length: RunLength,
    pub(super) warm_up: Duration,
    /// Percentage of the requests that are reads. The rest are writes.
    pub(super) reads_percent: u8,
    /// The fencing token to send with writes. Always `None` in a read-only benchmark.
    pub(super) fence: Option<Fence>,
    /// Start of the address range that the requests access.
    pub(super) addr: u64,
    pub(super) len: u64,
    pub(super) seed: u64,
}

/// The parameters that vary between benchmark runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(super) struct RunShape {
    pub(super) size_bytes: u64,
    /// Number of requests per batch. At depth 1, requests are sent individually.
    pub(super) depth: u32,
    pub(super) connections: u32,
}

/// How long each benchmark run lasts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RunLength {
    Time(Duration),
    /// The total number of requests, across all threads.
    Count(u64),
}

/// The aligned addresses from which a run picks one at random for each request.
///
/// These are `first + i * size_bytes` for every `i` below `count`. `count` is never zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct AlignedAddresses {
    first: u64,
    count: u64,
    size_bytes: u64,
}

impl BenchPlan {
    /// Validates the arguments and builds the plan, without contacting the servers.
    pub(super) fn new(
        args: &BenchArgs,
        fence: Option<Fence>,
        space: Space,
    ) -> anyhow::Result<BenchPlan> {
        let addr = args.at.unwrap_or(0);
        let len = args.len.unwrap_or(space.size().saturating_sub(addr));
        space.check(addr, len).map_err(Error::from)?;
        let plan = BenchPlan {
            shapes: shapes(args),
            length: args
                .count
                .map_or(RunLength::Time(args.time.unwrap_or(TIME)), RunLength::Count),
            warm_up: args.warm_up,
            reads_percent: args.reads,
            fence: if args.reads < 100 { fence } else { None },
            addr,
            len,
            // The default seed has only 32 bits, because it appears in the JSON report, and some
            // parsers round larger integers to floating point.
            seed: args
                .random_seed
                .unwrap_or_else(|| u64::from(fastrand::u32(..))),
        };
        for shape in &plan.shapes {
            plan.addresses(shape)?;
            shape.check_buffer_size()?;
        }
        Ok(plan)
    }

    /// Returns the addresses that a run's requests can use. Fails if the benchmarked range is too
    /// small for one aligned request.
    pub(super) fn addresses(&self, shape: &RunShape) -> Result<AlignedAddresses, CliError> {
        let BenchPlan { addr, len, .. } = *self;
        AlignedAddresses::new(addr, len, shape.size_bytes).ok_or_else(|| {
            let size = format_size(shape.size_bytes);
            CliError::usage(format!(
                "the {len} bytes from address {addr} contain no aligned range of {size}: choose a \
                 smaller --size, at least 1, or a larger --len"
            ))
        })
    }

    /// Returns the IDs of the servers that store part of the benchmarked address range.
    pub(super) fn servers(&self, space: Space) -> RangeInclusive<u32> {
        let last = self.addr + self.len - 1;
        // The range lies inside the address space, so both quotients are server IDs and fit into 32
        // bits.
        (self.addr / space.k()) as u32..=(last / space.k()) as u32
    }
}

/// Rejects unsafe or contradictory flags. A benchmark that writes needs an explicit range to
/// overwrite. `--local` rules out writes and batches, because those go through the servers.
pub(super) fn check_flags(args: &BenchArgs) -> Result<(), CliError> {
    let reads = args.reads;
    if reads < 100 && (args.at.is_none() || args.len.is_none()) {
        let text = format!(
            "--reads {reads} overwrites memory: set a range for that with --at ADDR and --len LEN"
        );
        return Err(CliError::usage(text));
    }
    if !args.local {
        return Ok(());
    }
    if reads < 100 {
        let text =
            format!("--reads {reads} writes, and writes go through the servers: remove --local");
        return Err(CliError::usage(text));
    }
    if let Some(depth) = args.depth.iter().find(|depth| **depth > 1) {
        let text =
            format!("--depth {depth} needs batches, which go through the servers: remove --local");
        return Err(CliError::usage(text));
    }
    Ok(())
}

fn shapes(args: &BenchArgs) -> Vec<RunShape> {
    let depths = match &args.depth[..] {
        [] if args.local => &[1][..],
        [] => &[1, 64],
        typed => typed,
    };
    let mut shapes = Vec::new();
    for &size_bytes in &args.size {
        for &depth in depths {
            for &connections in &args.connections {
                shapes.push(RunShape {
                    size_bytes,
                    depth,
                    connections,
                });
            }
        }
    }
    shapes
}

impl RunShape {
    fn check_buffer_size(self) -> Result<(), CliError> {
        let RunShape {
            size_bytes,
            depth,
            connections,
        } = self;
        let each = size_bytes.saturating_mul(depth.into());
        if each.saturating_mul(connections.into()) <= BUFFER_BYTES_MAX {
            return Ok(());
        }
        let text = format!(
            "{connections} connections with {depth} requests of {} each need more than {} of \
             buffers: choose a smaller --size, --depth or --connections",
            format_size(size_bytes),
            format_size(BUFFER_BYTES_MAX)
        );
        Err(CliError::new(Exit::USAGE, "too_large", text))
    }
}

impl AlignedAddresses {
    /// Finds the slots of `size_bytes` that are aligned to their size and lie entirely inside the
    /// range. Returns `None` if there is no such slot.
    fn new(addr: u64, len: u64, size_bytes: u64) -> Option<AlignedAddresses> {
        let first = addr.checked_next_multiple_of(size_bytes)?;
        let count = (addr + len).saturating_sub(first) / size_bytes;
        (count > 0).then_some(AlignedAddresses {
            first,
            count,
            size_bytes,
        })
    }

    /// Picks one of the addresses uniformly at random.
    pub(super) fn draw(&self, random: &mut Rng) -> u64 {
        self.first + random.u64(..self.count) * self.size_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flags::{Cli, Command};
    use clap::Parser;

    fn args(line: &str) -> BenchArgs {
        let cli = Cli::try_parse_from(
            ["mcomp", "bench"]
                .into_iter()
                .chain(line.split_whitespace()),
        )
        .unwrap();
        let Command::Bench(args) = cli.command else {
            unreachable!("it is a bench")
        };
        args
    }

    fn plan(line: &str) -> anyhow::Result<BenchPlan> {
        BenchPlan::new(&args(line), None, Space::new(1 << 20, 3).unwrap())
    }

    #[test]
    fn each_combination_is_a_run() {
        let plan = plan("--size 8,16 --depth 1,2 --connections 3 --count 5").unwrap();
        let shapes: Vec<_> = plan
            .shapes
            .iter()
            .map(|s| (s.size_bytes, s.depth, s.connections))
            .collect();
        assert_eq!(shapes, [(8, 1, 3), (8, 2, 3), (16, 1, 3), (16, 2, 3)]);
        assert_eq!(
            (plan.length, plan.addr, plan.len),
            (RunLength::Count(5), 0, 3 << 20)
        );
        let depths = |line| {
            super::shapes(&args(line))
                .iter()
                .map(|shape| shape.depth)
                .collect::<Vec<_>>()
        };
        assert_eq!(depths("--size 1 --connections 1"), [1, 64]);
        assert_eq!(depths("--size 1 --connections 1 --local"), [1]);
    }

    #[test]
    fn writes_need_a_range_and_servers() {
        for line in ["--reads 99", "--reads 0 --at 0", "--reads 0 --len 8"] {
            let message = check_flags(&args(line)).unwrap_err().to_string();
            assert!(
                message.contains("--at") && message.contains("--len"),
                "{line}: {message}"
            );
        }
        for line in [
            "",
            "--at 8",
            "--reads 100 --local",
            "--reads 0 --at 0 --len 8",
            "--local --depth 1",
        ] {
            assert!(check_flags(&args(line)).is_ok(), "{line}");
        }
        for (line, part) in [
            ("--reads 0 --at 0 --len 8 --local", "--reads 0"),
            ("--local --depth 1,9", "--depth 9"),
        ] {
            let message = check_flags(&args(line)).unwrap_err().to_string();
            assert!(
                message.starts_with(part) && message.contains("--local"),
                "{line}: {message}"
            );
        }
    }

    #[test]
    fn range_must_be_in_memory_and_have_space() {
        for line in [
            "--size 0",
            "--size 4MiB",
            "--at 3MiB",
            "--at 1 --len 15 --size 8,16",
            "--len 0",
            "--size 3",
        ] {
            let fits = plan(line).is_ok();
            assert_eq!(fits, line == "--size 3", "{line}");
        }
        for line in [
            "--at 4MiB",
            "--at 1 --len 3MiB",
            "--at 0xffffffffffffffff --len 2",
        ] {
            let error = plan(line).unwrap_err();
            assert!(
                matches!(error.downcast_ref(), Some(Error::OutOfRange { .. })),
                "{line}: {error}"
            );
        }
        let error = plan("--size 1MiB --depth 256 --connections 8")
            .unwrap_err()
            .to_string();
        assert!(error.contains("1 MiB each need more than 1 GiB"), "{error}");
    }

    #[test]
    fn servers_of_a_range_are_found() {
        let space = Space::new(1 << 20, 3).unwrap();
        for (line, servers) in [
            ("", 0..=2),
            ("--len 1MiB", 0..=0),
            ("--at 1MiB --len 1MiB", 1..=1),
            ("--at 2MiB", 2..=2),
        ] {
            assert_eq!(plan(line).unwrap().servers(space), servers, "{line}");
        }
    }

    #[test]
    fn addresses_are_aligned_and_inside_the_range() {
        let mut random = Rng::with_seed(1);
        for (addr, len, size) in [
            (0, 8, 8),
            (1, 15, 8),
            (4095, 8194, 4096),
            (7, 100, 3),
            (5, 1, 1),
        ] {
            let addresses = AlignedAddresses::new(addr, len, size).unwrap();
            for _ in 0..100 {
                let at = addresses.draw(&mut random);
                assert!(
                    at.is_multiple_of(size) && at >= addr && at + size <= addr + len,
                    "{at} in {addr} + {len}"
                );
            }
        }
        for (addr, len, size) in [
            (1, 14, 8),
            (0, 0, 1),
            (0, 7, 8),
            (0, 8, 0),
            (u64::MAX - 1, 1, 4096),
        ] {
            assert_eq!(
                AlignedAddresses::new(addr, len, size),
                None,
                "{addr} + {len} of {size}"
            );
        }
    }
}
