//! Arguments of `mcomp bench`.

use std::time::Duration;

use clap::Args;

use super::value;

const WARM_UP: value::DurationRange = Duration::ZERO..=Duration::from_secs(3600);

/// Arguments of `mcomp bench`.
#[derive(Args, Debug)]
#[command(after_help = "\
Runs every combination of --size, --depth and --connections in turn, and prints throughput and \
latencies. Requests go to random addresses that are multiples of the size. Every request in a \
batch is recorded with the latency of the whole batch. Latencies include the cost of reading the \
clock once, which is printed too.

By default the benchmark only reads. With --reads below 100, it overwrites the range given by \
--at and --len with random bytes.

At depth 1, reads from servers on this machine access their memory directly. Writes and batches \
always go through the servers.

Ctrl-C stops early and prints the results so far.

Examples:
  mcomp bench
  mcomp bench --size 8,4KiB,64KiB --depth 1 --connections 1,8,64 --time 10s
  mcomp bench --reads 70 --at 64MiB --len 1MiB
  mcomp bench --local --size 8,4KiB,1MiB
  mcomp bench --count 100000 --random-seed 7 --json")]
pub(crate) struct BenchArgs {
    /// Bytes per request; a comma-separated list
    #[arg(long, value_name = "SIZES", value_delimiter = ',', value_parser = value::size)]
    #[arg(default_value = "8,4KiB")]
    pub(crate) size: Vec<u64>,
    /// Requests per batch; a comma-separated list [default: 1,64, or 1 with --local]
    #[arg(long, value_name = "DEPTHS", value_delimiter = ',')]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub(crate) depth: Vec<u32>,
    /// Number of threads, each with its own connections; a comma-separated list
    #[arg(long, value_name = "COUNTS", value_delimiter = ',')]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=1024))]
    #[arg(default_value = "1,8")]
    pub(crate) connections: Vec<u32>,
    /// Percentage of reads; the rest are writes, which require --at and --len
    #[arg(long, value_name = "PERCENT", default_value_t = 100)]
    #[arg(value_parser = clap::value_parser!(u8).range(0..=100))]
    pub(crate) reads: u8,
    /// Start address of the range [default: 0]
    #[arg(long, value_name = "ADDR", value_parser = value::address)]
    pub(crate) at: Option<u64>,
    /// Length of the range [default: up to the end of the memory; without --at in a scratch
    /// cluster that has no size, a temporary allocation of 64MiB on one server]
    #[arg(long, value_name = "LEN", value_parser = value::size)]
    pub(crate) len: Option<u64>,
    /// Read directly from this machine's segments, and fail if that is impossible
    #[arg(long)]
    pub(crate) local: bool,
    /// Duration of each run [default: 3s]
    #[arg(long, value_name = "DURATION", conflicts_with = "count", value_parser = value::timeout)]
    pub(crate) time: Option<Duration>,
    /// Number of requests per run, instead of --time
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) count: Option<u64>,
    /// Length of the unmeasured warm-up before each run
    #[arg(long, value_name = "DURATION", default_value = "500ms", value_parser = warm_up)]
    pub(crate) warm_up: Duration,
    /// Seed for the random addresses, to reproduce a run [default: random]
    #[arg(long, value_name = "N", value_parser = value::number)]
    pub(crate) random_seed: Option<u64>,
}

// A `String` error is enough here, because it is only ever shown as a usage message.
// ast-grep-ignore: string-error
fn warm_up(text: &str) -> Result<Duration, String> {
    value::duration_within(WARM_UP, text)
}

#[cfg(test)]
mod tests {
    use super::super::{Cli, Command};
    use super::*;
    use clap::Parser;

    fn parse(line: &str) -> Result<BenchArgs, clap::Error> {
        let cli = Cli::try_parse_from(
            ["mcomp", "bench"]
                .into_iter()
                .chain(line.split_whitespace()),
        )?;
        match cli.command {
            Command::Bench(args) => Ok(args),
            other => panic!("{other:?} is no bench"),
        }
    }

    #[test]
    fn lists_have_commas_and_defaults() {
        let args = parse("").unwrap();
        assert_eq!(
            (args.size, args.depth, args.connections),
            (vec![8, 4096], vec![], vec![1, 8])
        );
        assert_eq!(
            (args.reads, args.warm_up),
            (100, Duration::from_millis(500))
        );
        let args = parse("--size 1,2KiB,0x10 --depth 7 --connections 64,1 --warm-up 0s --count 9")
            .unwrap();
        assert_eq!(
            (args.size, args.depth, args.connections),
            (vec![1, 2048, 16], vec![7], vec![64, 1])
        );
        assert_eq!((args.warm_up, args.count), (Duration::ZERO, Some(9)));
    }

    #[test]
    fn wrong_values_are_rejected() {
        for line in [
            "--size 8,x",
            "--size 8,",
            "--depth 0",
            "--depth -1",
            "--depth 65537",
            "--connections 0",
            "--connections 1025",
            "--reads 101",
            "--reads -1",
            "--count 0",
            "--count 1 --time 1s",
            "--time 0s",
            "--warm-up 2h",
            "--warm-up 3601",
            "--random-seed -1",
            "5",
        ] {
            assert!(parse(line).is_err(), "{line}");
        }
    }
}
