//! Arguments for the allocation, lease and lock commands.

use std::ffi::OsString;
use std::time::Duration;

use clap::{Args, Subcommand};
use mcomp_client::meta::Fence;
use uuid::Uuid;

use super::{SourceFlags, value};

/// Arguments of `mcomp alloc`.
#[derive(Args, Debug)]
#[command(after_help = "\
Prints the address. The memory is zeroed, and stays allocated until a program frees it or its \
lease expires. Exits with 73 if there is not enough space.

All commands accept NAME, NAME+64 and NAME[0:64] in place of an address. There, a name needs \
double quotes if it starts with a digit or contains characters other than letters, digits and _ - \
. /, as in '\"2024\"'.

--split divides the memory evenly among servers, in 4 KiB blocks. A split allocation cannot be \
resized and has no single address, so the command prints its name instead, or ADDR:SIZE for each \
extent if it has no name.

Examples:
  mcomp alloc 1MiB
  mcomp alloc 1MiB --server 0
  mcomp alloc 1MiB --name grid --split
  mcomp alloc 64KiB --name results --label owner=alice
  mcomp alloc 4096 --lease 5s --json")]
pub(crate) struct AllocArgs {
    /// Number of bytes
    #[arg(value_name = "SIZE", value_parser = value::size)]
    pub(crate) size: u64,
    /// Name of the allocation
    #[arg(long, value_name = "NAME", value_parser = value::name)]
    pub(crate) name: Option<String>,
    /// Free the allocation after this time unless the lease is renewed; at most 30 days
    #[arg(long, value_name = "DURATION", value_parser = value::lease)]
    pub(crate) lease: Option<Duration>,
    /// Allow writes without the lease ID
    #[arg(long, requires = "lease")]
    pub(crate) shared: bool,
    /// Attach a label; may be repeated
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = label)]
    pub(crate) labels: Vec<(String, String)>,
    /// Place the memory on this server, or fail
    #[arg(long, value_name = "ID")]
    pub(crate) server: Option<u32>,
    /// Split the memory across all servers, or across the listed ones, such as --split=0,2
    #[arg(long, value_name = "LIST", num_args = 0..=1, require_equals = true)]
    #[arg(value_delimiter = ',', conflicts_with_all = ["server", "lease"])]
    pub(crate) split: Option<Vec<u32>>,
}

/// Arguments of `mcomp free`.
#[derive(Args, Debug)]
#[command(after_help = "\
Can free any program's allocation, unless it is leased. Exits with 1 if nothing is allocated \
there.

Examples:
  mcomp free 0x10000
  mcomp free results")]
pub(crate) struct FreeArgs {
    /// Start address or name of the allocation
    #[arg(value_name = "ADDR|NAME", value_parser = value::place)]
    pub(crate) place: value::AddressArg,
    /// Free the allocation only if it has this generation, as shown by alloc and ls
    #[arg(long, value_name = "NUMBER", value_parser = value::number)]
    pub(crate) generation: Option<u64>,
}

/// Arguments of `mcomp realloc`.
#[derive(Args, Debug)]
#[command(after_help = "\
Prints the address. If there is no room to grow in place, the allocation moves to a new address \
and keeps its contents, name and lease. Split allocations cannot be resized.

Examples:
  mcomp realloc results 1MiB
  mcomp realloc 0x10000 100")]
pub(crate) struct ReallocArgs {
    /// Start address or name of the allocation
    #[arg(value_name = "ADDR|NAME", value_parser = value::place)]
    pub(crate) place: value::AddressArg,
    /// New size in bytes
    #[arg(value_name = "SIZE", value_parser = value::size)]
    pub(crate) size: u64,
}

/// Arguments of `mcomp ls`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  mcomp ls
  mcomp ls ocean/
  mcomp ls --json | jq '.allocations[] | select(.lease)'")]
pub(crate) struct ListArgs {
    /// List only the names that start with this text
    #[arg(value_name = "PREFIX")]
    pub(crate) prefix: Option<String>,
}

/// Arguments of `mcomp stat`.
#[derive(Args, Debug)]
#[command(after_help = "\
Without an argument, shows overall memory usage: requested and allocated bytes, and the largest \
free range on each server. Exits with 1 if nothing is allocated at the given address.

Examples:
  mcomp stat
  mcomp stat results
  mcomp stat 0x10010")]
pub(crate) struct StatArgs {
    /// Any address inside the allocation, or its name
    #[arg(value_name = "ADDR|NAME", value_parser = value::place)]
    pub(crate) place: Option<value::AddressArg>,
}

/// Arguments of `mcomp gc`.
#[derive(Args, Debug)]
#[command(after_help = "\
Frees orphans: allocations whose program died, and allocations that were leased when the memory \
was restored. Allocations made by programs that exited normally are kept.

Examples:
  mcomp gc --dry-run
  mcomp gc --yes")]
#[group(required = true, multiple = false)]
pub(crate) struct GcArgs {
    /// List the orphans without freeing them
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Free the orphans
    #[arg(long)]
    pub(crate) yes: bool,
}

/// Arguments of `mcomp lease`.
#[derive(Args, Debug)]
#[command(after_help = "\
Prints the lease ID. Any program that knows the ID can read and write the memory, and renew or \
release the lease.

Examples:
  mcomp lease 4096 5s    # prints the ID
  mcomp lease set ID hello
  mcomp lease get ID
  mcomp lease renew ID 10s
  mcomp lease release ID
  mcomp lease ls")]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub(crate) struct LeaseArgs {
    #[command(subcommand)]
    pub(crate) command: Option<LeaseCommand>,
    /// Number of bytes
    #[arg(value_name = "SIZE", required = true, value_parser = value::size)]
    pub(crate) size: Option<u64>,
    /// Time until the memory is freed; at most 30 days
    #[arg(value_name = "DURATION", required = true, value_parser = value::lease)]
    pub(crate) ttl: Option<Duration>,
}

/// Subcommands of `mcomp lease`.
#[derive(Debug, Subcommand)]
pub(crate) enum LeaseCommand {
    /// Print the contents of the leased memory
    #[command(
        after_help = "Exits with 75 if the lease has expired.\n\nExamples:\n  mcomp lease get ID \
                      | hexdump -C"
    )]
    Get {
        /// Lease ID
        id: Uuid,
    },
    /// Write bytes to the start of the leased memory
    #[command(override_usage = "mcomp lease set [OPTIONS] <ID> <DATA|--hex <HEX>|--file <PATH>>")]
    #[command(after_help = "\
Exits with 64 if the bytes do not fit, and with 75 if the lease has expired. Nothing is written \
in either case.

Examples:
  mcomp lease set ID hello
  date | mcomp lease set ID -")]
    Set {
        /// Lease ID
        id: Uuid,
        #[command(flatten)]
        source: SourceFlags,
    },
    /// Extend the lease
    #[command(after_help = "Examples:\n  mcomp lease renew ID 10s")]
    Renew {
        /// Lease ID
        id: Uuid,
        /// Time from now until the memory is freed
        #[arg(value_name = "DURATION", value_parser = value::lease)]
        ttl: Duration,
    },
    /// Free the memory now
    #[command(after_help = "Examples:\n  mcomp lease release ID")]
    Release {
        /// Lease ID
        id: Uuid,
    },
    /// List all leases
    #[command(after_help = "Examples:\n  mcomp lease ls --json")]
    Ls,
}

/// Arguments of `mcomp lock`.
#[derive(Args, Debug)]
#[command(after_help = "\
Waits for the lock, runs COMMAND, and exits with its exit code. Waits indefinitely unless \
--timeout is given. Exits with 1 if the wait times out, with 126 if COMMAND cannot be run, and \
with 127 if it does not exist.

COMMAND receives the lock's fencing token in $MCOMP_FENCE. mcomp commands that write send this \
token, and exit with 75 if the lock has been lost. `mcomp lock` then exits with 75 too, unless \
COMMAND failed. Fencing works per block: a former holder can still write to a block until the \
next holder has used that block.

Examples:
  mcomp lock nightly -- ./nightly.sh
  mcomp lock queue --timeout 10s -- sh -c 'mcomp add 64 1'
  mcomp lock pool --permits 4 -- ./worker")]
pub(crate) struct LockArgs {
    /// Name of the lock
    #[arg(value_name = "NAME", value_parser = value::name)]
    pub(crate) name: String,
    /// Maximum number of simultaneous holders
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    pub(crate) permits: u32,
    /// Command to run, with its arguments
    #[arg(value_name = "COMMAND", required = true, last = true)]
    pub(crate) command: Vec<OsString>,
}

// A `String` error is enough here, because it is only ever shown as a usage message.
// ast-grep-ignore: string-error
fn label(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err(format!("{text:?} is not a label: write KEY=VALUE")),
    }
}

/// Parses a fencing token written as `ID:NUMBER`, the format of `--fence` and `$MCOMP_FENCE`.
// A `String` error is enough here, because it is only ever shown as a usage message.
// ast-grep-ignore: string-error
pub(crate) fn fence(text: &str) -> Result<Fence, String> {
    let parsed = text
        .split_once(':')
        .and_then(|(id, number)| Some((id.parse().ok()?, number.parse().ok()?)));
    let (id, number) =
        parsed.ok_or_else(|| format!("{text:?} is not a fencing token: write ID:NUMBER"))?;
    Ok(Fence { id, number })
}
