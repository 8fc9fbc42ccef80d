//! Arguments of `mcomp secret`.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};

/// `mcomp secret`.
#[derive(Args, Debug)]
#[command(after_help = "\
A secret is a file with keys for three roles: client (uses the memory), node (servers and snapshot \
                        processes) and admin (takes snapshots and restores them). Set \
                        secret_file in [security] of mcomp.cfg, and copy the file to every \
                        machine of the cluster.

FILE defaults to secret_file of mcomp.cfg, or else to mcomp.secret in the folder of mcomp.cfg.

Examples:
  mcomp secret create
  mcomp secret export --role client -o client.secret
  mcomp secret rotate")]
pub(crate) struct SecretArgs {
    #[command(subcommand)]
    pub(crate) command: SecretCommand,
}

/// Subcommands of `mcomp secret`.
#[derive(Debug, Subcommand)]
pub(crate) enum SecretCommand {
    /// Create a file with new keys
    #[command(
        after_help = "Examples:\n  mcomp secret create\n  mcomp secret create \
                      /etc/mcomp/mcomp.secret"
    )]
    Create(SecretFile),
    /// Add new keys, and still accept the old ones
    #[command(after_help = "\
Copy the file to every machine, and send SIGHUP to servers and snapshot processes. Clients with \
                            the old file keep working until `mcomp secret retire`.

Examples:
  mcomp secret rotate
  mcomp secret rotate --json")]
    Rotate(SecretFile),
    /// Remove the keys from before the last rotation
    #[command(after_help = "\
Run this command when all machines have the rotated file. After the next SIGHUP or restart, \
                            servers reject the old keys.

Examples:
  mcomp secret retire")]
    Retire(SecretFile),
    /// Copy the keys of some roles to another file
    #[command(after_help = "\
Examples:
  mcomp secret export --role client -o client.secret
  mcomp secret export --role client --role admin -o operator.secret")]
    Export(SecretExport),
    /// Show the fingerprints of the keys of each role
    #[command(
        after_help = "Examples:\n  mcomp secret show\n  mcomp secret show client.secret --json"
    )]
    Show(SecretFile),
}

/// A secret.
#[derive(Args, Debug)]
pub(crate) struct SecretFile {
    /// File with the keys
    pub(crate) file: Option<PathBuf>,
}

/// `mcomp secret export`.
#[derive(Args, Debug)]
pub(crate) struct SecretExport {
    /// Role whose keys are copied; may be repeated
    #[arg(long = "role", value_name = "ROLE", value_enum, required = true)]
    pub(crate) roles: Vec<SecretRole>,
    /// New file for the copy
    #[arg(short, long, value_name = "FILE")]
    pub(crate) output: PathBuf,
    /// Replace an earlier copy, and keep its owner and mode
    #[arg(long)]
    pub(crate) replace: bool,
    /// File with the keys
    pub(crate) file: Option<PathBuf>,
}

/// Role with a key of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum SecretRole {
    /// Programs that use the memory.
    Client,
    /// Servers and snapshot processes.
    Node,
    /// Commands that take and restore snapshots.
    Admin,
}
