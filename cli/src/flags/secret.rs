//! Arguments of `mcomp secret`.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};

/// Arguments of `mcomp secret`.
#[derive(Args, Debug)]
#[command(after_help = "\
A secret is a file with keys for three roles: client (uses the memory), node (servers and \
snapshot processes) and admin (takes and restores snapshots). Set secret_file in [security] of \
mcomp.cfg, and copy the file to every machine in the cluster.

FILE defaults to secret_file in mcomp.cfg, or else to mcomp.secret next to mcomp.cfg.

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
    /// Add new keys while still accepting the old ones
    #[command(after_help = "\
Afterwards, copy the file to every machine, and send SIGHUP to servers and snapshot processes. \
Clients with the old file keep working until `mcomp secret retire`, which must also come before \
the next rotation.

Examples:
  mcomp secret rotate
  mcomp secret rotate --json")]
    Rotate(SecretFile),
    /// Remove the keys that the last rotation replaced
    #[command(after_help = "\
Run this command once all machines have the rotated file. Servers reject the old keys after their \
next SIGHUP or restart. Give the clients new bundles or exports too, because they accept a server \
with the old keys for as long as their own file lists them.

Examples:
  mcomp secret retire")]
    Retire(SecretFile),
    /// Copy the keys of some roles to another file
    #[command(after_help = "\
Unless it has the role node, the copy also gets the servers' public key. That lets its users \
recognize the servers, but not pose as one. Export again after each rotation.

Examples:
  mcomp secret export --role client -o client.secret
  mcomp secret export --role client --role admin -o operator.secret")]
    Export(SecretExport),
    /// Show the key fingerprints for each role, and for the servers' public key
    #[command(
        after_help = "Examples:\n  mcomp secret show\n  mcomp secret show client.secret --json"
    )]
    Show(SecretFile),
}

/// The optional argument that names the secret file to work on.
#[derive(Args, Debug)]
pub(crate) struct SecretFile {
    /// File with the keys
    pub(crate) file: Option<PathBuf>,
}

/// Arguments of `mcomp secret export`.
#[derive(Args, Debug)]
pub(crate) struct SecretExport {
    /// Role whose keys are copied; may be repeated
    #[arg(long = "role", value_name = "ROLE", value_enum, required = true)]
    pub(crate) roles: Vec<SecretRole>,
    /// New file for the copy
    #[arg(short, long, value_name = "FILE")]
    pub(crate) output: PathBuf,
    /// Overwrite an existing copy, keeping its owner and mode
    #[arg(long)]
    pub(crate) replace: bool,
    /// File with the keys
    pub(crate) file: Option<PathBuf>,
}

/// The roles that have their own key in a secret file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum SecretRole {
    /// Programs that use the memory.
    Client,
    /// Servers and snapshot processes.
    Node,
    /// Commands that take and restore snapshots.
    Admin,
}
