//! Arguments for the commands that read and modify memory.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};

use super::value;

/// Arguments of `mcomp read`.
#[derive(Args, Debug)]
#[command(after_help = "\
Without --format, writes raw bytes to a file or pipe, and a hexdump to a terminal.

Examples:
  mcomp read 0 64
  mcomp read 64MiB 1KiB -o block.bin
  mcomp read 0x1000 5 --format text
  mcomp read results[0:64]
  mcomp read 0 1GiB | sha256sum")]
pub(crate) struct ReadArgs {
    /// Start address
    #[arg(value_name = "ADDR", value_parser = value::place)]
    pub(crate) addr: value::AddressArg,
    /// Number of bytes; optional after a name, where it defaults to the whole allocation
    #[arg(value_name = "LEN", value_parser = value::size)]
    pub(crate) len: Option<u64>,
    /// Write to this file, or to stdout with -; an existing file is replaced only after a complete
    /// read
    #[arg(short, long, value_name = "FILE")]
    pub(crate) output: Option<PathBuf>,
    /// Output format
    #[arg(long, value_enum)]
    pub(crate) format: Option<Format>,
}

/// Arguments of `mcomp watch`.
#[derive(Args, Debug)]
#[command(after_help = "\
Prints `ADDRESS: BEFORE -> NOW` for each change until you press Ctrl-C. Several changes between \
two reads appear as one.

Examples:
  mcomp watch 4096
  mcomp watch results[0:64] --json
  mcomp watch done --count 1 && echo changed")]
pub(crate) struct WatchArgs {
    /// Start address, a multiple of 8
    #[arg(value_name = "ADDR", value_parser = value::place)]
    pub(crate) addr: value::AddressArg,
    /// Number of bytes [default: 8, or the whole allocation after a name]
    #[arg(value_name = "LEN", value_parser = value::size)]
    pub(crate) len: Option<u64>,
    /// Polling interval; a program's notification on the first number also triggers a read
    #[arg(long, value_name = "DURATION", default_value = "100ms", value_parser = value::timeout)]
    pub(crate) interval: Duration,
    /// Exit after this many changes
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) count: Option<u64>,
}

/// How `mcomp read` displays the bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// The bytes as they are.
    Raw,
    /// Hexdump with memory addresses.
    Hex,
    /// UTF-8, with \xNN for control characters and invalid bytes.
    Text,
}

/// Arguments of `mcomp write`. We spell out the usage line because clap would list the required
/// data argument before the address.
#[derive(Args, Debug)]
#[command(override_usage = "mcomp write [OPTIONS] <ADDR> <DATA|--hex <HEX>|--file <FILE>>")]
#[command(after_help = "\
If the length is known in advance and the bytes do not fit, nothing is written.

Examples:
  mcomp write 0x1000 hello
  mcomp write 0 --hex 'de ad be ef'
  mcomp write 64MiB --file image.bin
  tar c folder | mcomp write 0 -
  mcomp write 0 -- --dashes-first")]
pub(crate) struct WriteArgs {
    /// Start address
    #[arg(value_name = "ADDR", value_parser = value::place)]
    pub(crate) addr: value::AddressArg,
    #[command(flatten)]
    pub(crate) source: SourceFlags,
}

/// The arguments that supply the data for a write. clap ensures that exactly one is given.
#[derive(Args, Debug)]
#[group(required = true, multiple = false)]
pub(crate) struct SourceFlags {
    /// Text to write; - reads stdin
    #[arg(value_name = "DATA")]
    typed: Option<OsString>,
    /// Bytes to write, as pairs of hexadecimal digits with optional spaces or colons between them
    #[arg(long, value_name = "HEX", value_parser = value::hex)]
    hex: Option<value::HexBytes>,
    /// Write the contents of this file
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
}

/// Where the data for a write comes from.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum InputSource {
    /// Bytes given directly on the command line.
    Bytes(Vec<u8>),
    /// A file, pipe or device.
    File(PathBuf),
    /// Standard input.
    Stdin,
}

impl SourceFlags {
    pub(crate) fn into_source(self) -> InputSource {
        use std::os::unix::ffi::OsStringExt;
        match (self.typed, self.hex, self.file) {
            (Some(typed), _, _) if typed == "-" => InputSource::Stdin,
            (Some(typed), _, _) => InputSource::Bytes(typed.into_vec()),
            (_, Some(hex), _) => InputSource::Bytes(hex.0),
            (_, _, Some(file)) if file.as_os_str() == "-" => InputSource::Stdin,
            (_, _, Some(file)) => InputSource::File(file),
            (None, None, None) => unreachable!("the group requires one of them"),
        }
    }
}

/// Arguments of `mcomp fill`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  mcomp fill 0 1MiB 0
  mcomp fill 0x1000 4096 0xff")]
pub(crate) struct FillArgs {
    /// Start address
    #[arg(value_name = "ADDR", value_parser = value::place)]
    pub(crate) addr: value::AddressArg,
    /// Number of bytes
    #[arg(value_name = "LEN", value_parser = value::size)]
    pub(crate) len: u64,
    /// Value of each byte, 0 to 255 or 0x00 to 0xff
    #[arg(value_name = "BYTE", value_parser = value::byte)]
    pub(crate) byte: u8,
}

/// Arguments of `mcomp copy`.
#[derive(Args, Debug)]
#[command(after_help = "\
The two ranges may overlap.

Examples:
  mcomp copy 0 64MiB 1MiB")]
pub(crate) struct CopyArgs {
    /// Start address of the source
    #[arg(value_name = "FROM", value_parser = value::place)]
    pub(crate) from: value::AddressArg,
    /// Start address of the destination
    #[arg(value_name = "TO", value_parser = value::place)]
    pub(crate) to: value::AddressArg,
    /// Number of bytes
    #[arg(value_name = "LEN", value_parser = value::size)]
    pub(crate) len: u64,
}

/// Arguments of `mcomp compare`.
#[derive(Args, Debug)]
#[command(after_help = "\
Exits with 0 if the bytes are equal. Otherwise prints the address of the first difference \
(NAME+OFFSET in a split allocation) and exits with 1.

Examples:
  mcomp compare 64MiB image.bin")]
pub(crate) struct CompareArgs {
    /// Start address
    #[arg(value_name = "ADDR", value_parser = value::place)]
    pub(crate) addr: value::AddressArg,
    /// File with the expected bytes; - is stdin
    #[arg(value_name = "FILE")]
    pub(crate) file: PathBuf,
}

/// Arguments of `mcomp cas`.
#[derive(Args, Debug)]
#[command(after_help = "\
If the value is OLD, replaces it with NEW and exits with 0. Otherwise changes nothing and exits \
with 1. Prints the previous value in both cases. Values are unsigned and little-endian.

Examples:
  mcomp cas 64 0 1")]
pub(crate) struct CasArgs {
    /// Address, a multiple of 8
    #[arg(value_name = "ADDR", value_parser = value::place)]
    pub(crate) addr: value::AddressArg,
    /// Expected value
    #[arg(value_name = "OLD", value_parser = value::number, allow_negative_numbers = true)]
    pub(crate) old: u64,
    /// New value
    #[arg(value_name = "NEW", value_parser = value::number, allow_negative_numbers = true)]
    pub(crate) new: u64,
}

/// Arguments of `mcomp add`.
#[derive(Args, Debug)]
#[command(after_help = "\
Prints the previous value. The sum wraps at 2^64.

Examples:
  mcomp add 64 1
  mcomp add 64 -1")]
pub(crate) struct AddArgs {
    /// Address, a multiple of 8
    #[arg(value_name = "ADDR", value_parser = value::place)]
    pub(crate) addr: value::AddressArg,
    /// Number to add; may be negative
    #[arg(value_name = "DELTA", value_parser = value::delta, allow_hyphen_values = true)]
    pub(crate) delta: u64,
}

/// Arguments of `mcomp swap`.
#[derive(Args, Debug)]
#[command(after_help = "\
Prints the previous value.

Examples:
  mcomp swap 64 0xffff")]
pub(crate) struct SwapArgs {
    /// Address, a multiple of 8
    #[arg(value_name = "ADDR", value_parser = value::place)]
    pub(crate) addr: value::AddressArg,
    /// New value
    #[arg(value_name = "NEW", value_parser = value::number, allow_negative_numbers = true)]
    pub(crate) new: u64,
}
