//! Arguments of `mcomp snapshot` and `mcomp restore`.

use std::num::NonZeroU32;
use std::path::PathBuf;

use clap::{Args, Subcommand};

/// Arguments of `mcomp snapshot`.
#[derive(Args, Debug)]
#[command(after_help = "\
FILE is a path, s3://BUCKET/KEY, or the name of a file in the snapshot folder.

Examples:
  mcomp snapshot create
  mcomp snapshot ls
  mcomp snapshot ls --backup
  mcomp snapshot verify snapshots/FILE
  mcomp snapshot export FILE -o memory.img")]
pub(crate) struct SnapshotArgs {
    #[command(subcommand)]
    pub(crate) command: SnapshotCommand,
    #[command(flatten)]
    pub(crate) folder: FolderFlag,
}

/// Arguments of `mcomp snapshot ls`.
#[derive(Args, Debug)]
pub(crate) struct LsArgs {
    /// List this folder instead, such as that of a finished job. Needs no configuration
    #[arg(value_name = "FOLDER", conflicts_with = "backup")]
    pub(crate) other: Option<PathBuf>,
}

/// The `--backup` flag, which selects the backup instead of the regular snapshot folder.
#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct FolderFlag {
    /// Use the backup (snapshot.backup in the configuration) as the snapshot folder
    #[arg(long, global = true)]
    pub(crate) backup: bool,
}

/// Subcommands of `mcomp snapshot`.
#[derive(Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Take a snapshot now and print its path
    #[command(after_help = "\
Without --keep, the file stays until you delete it or run `mcomp snapshot prune --all`. If \
mcomp.cfg sets snapshot.backup, the command also waits for a verified backup copy, retrying for 3 \
minutes during an outage. If that fails, it exits with 69, and the copy is made later. If blocks \
are torn or lost, or the names are unavailable, it saves the rest and exits with 65.

Examples:
  mcomp snapshot create
  mcomp snapshot create --incremental --json")]
    Create(CreateArgs),
    /// List the files in the snapshot folder
    #[command(after_help = "\
Files that cannot be restored are listed with the reason.

Examples:
  mcomp snapshot ls
  mcomp snapshot ls ./saved --json")]
    Ls(LsArgs),
    /// Show a snapshot's details and the names that it contains
    #[command(after_help = "\
Does not read the saved memory; use verify to check it.

Examples:
  mcomp snapshot show FILE")]
    Show(FileArgs),
    /// Check every byte of a file and of the files that it builds on
    #[command(after_help = "\
Exits with 65 if a file is damaged or its MAC is wrong. If mcomp.cfg has a secret, exits with 77 \
if a file is not signed with one of its keys.

Examples:
  mcomp snapshot verify FILE")]
    Verify(VerifyArgs),
    /// Delete old snapshots; the last restorable one is always kept
    #[command(after_help = "\
Prints the names of the deleted files. It first verifies every byte of the files to keep. Damaged \
files are reported and left in place, but do not count towards --keep. Unfinished files left by \
killed processes are deleted.

These are also kept: files that a kept snapshot builds on, the last snapshot of memory that has \
since been lost (for a week, or until a restore), the last snapshot without poisoned blocks, \
snapshots that a rollback skipped, and snapshots of other clusters. If the cluster is running, so \
is the file that it was just restored from.

In a job's FOLDER, verifies the snapshot that a resume would choose, and deletes the older files \
that would otherwise stay forever: checkpoints without a limit, and the results of all other \
work, such as the other tasks of a job array.

Examples:
  mcomp snapshot prune
  mcomp snapshot prune --all --unreplaced ./saved
  mcomp snapshot prune --all --keep 3")]
    Prune(PruneArgs),
    /// Write the saved memory to one flat image
    #[command(after_help = "\
An existing file is replaced only once the image is complete. Exits with 65 if the snapshot has \
poisoned blocks. The image of a scratch cluster without a size ends with the last byte in use.

Examples:
  mcomp snapshot export FILE -o memory.img
  mcomp snapshot export FILE -o - | sha256sum")]
    Export(ExportArgs),
}

/// Arguments of `mcomp snapshot create`.
#[derive(Args, Debug)]
pub(crate) struct CreateArgs {
    /// Save only the changes since the newest snapshot, or everything if there is none
    #[arg(long)]
    pub(crate) incremental: bool,
    /// Delete this snapshot once N later ones have been taken with --keep
    #[arg(long, value_name = "N")]
    pub(crate) keep: Option<NonZeroU32>,
    /// Accept that a scratch cluster without a snapshot folder deletes the file when it ends
    #[arg(long)]
    pub(crate) temporary: bool,
}

/// The argument that names the snapshot file to read.
#[derive(Args, Debug)]
pub(crate) struct FileArgs {
    /// Path, or name in the snapshot folder
    #[arg(value_name = "FILE")]
    pub(crate) file: PathBuf,
}

/// Arguments of `mcomp snapshot verify`.
#[derive(Args, Debug)]
pub(crate) struct VerifyArgs {
    /// Path, name in the snapshot folder, or `latest` for the newest file there
    #[arg(value_name = "FILE")]
    pub(crate) file: PathBuf,
    #[command(flatten)]
    pub(crate) unsigned: UnsignedFlag,
}

/// The `--unsigned` flag, which accepts snapshot files whose origin cannot be verified.
#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct UnsignedFlag {
    /// Accept files that none of your keys signed, even other users'; never those with a wrong MAC
    #[arg(long)]
    pub(crate) unsigned: bool,
}

/// The `--accept-loss` flag, which treats a snapshot's poisoned (torn or stale) blocks as ordinary
/// data.
#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct AcceptLossFlag {
    /// Use the saved contents of poisoned blocks, even though they are stale or half written
    #[arg(long)]
    pub(crate) accept_loss: bool,
}

/// Arguments of `mcomp snapshot prune`.
#[derive(Args, Debug)]
pub(crate) struct PruneArgs {
    /// Number of snapshots to keep [default: snapshot.keep in the configuration]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) keep: Option<u32>,
    /// Also delete snapshots made with `mcomp snapshot create`
    #[arg(long)]
    pub(crate) all: bool,
    /// Also delete snapshots that a rollback skipped, and snapshots of other clusters with the same
    /// name
    #[arg(long, requires = "all")]
    pub(crate) unreplaced: bool,
    /// Prune this folder of a job instead. Needs no configuration
    #[arg(value_name = "FOLDER", requires = "unreplaced", conflicts_with_all = ["keep", "backup"])]
    pub(crate) job_folder: Option<PathBuf>,
}

/// Arguments of `mcomp snapshot export`.
#[derive(Args, Debug)]
pub(crate) struct ExportArgs {
    /// Path, or name in the snapshot folder
    #[arg(value_name = "FILE")]
    pub(crate) file: PathBuf,
    /// File for the image; - is stdout
    #[arg(short, long, value_name = "IMAGE")]
    pub(crate) output: PathBuf,
    #[command(flatten)]
    pub(crate) poison: AcceptLossFlag,
    #[command(flatten)]
    pub(crate) unsigned: UnsignedFlag,
}

/// Arguments of `mcomp restore`.
#[derive(Args, Debug)]
#[command(after_help = "\
Verifies the whole file and then replaces all memory. The servers reject other requests until the \
restore is complete. All servers must be running, even in a replicated cluster. Allocations are \
restored, but leases and locks are not; `mcomp gc` frees the allocations that were leased. Blocks \
that are poisoned in the snapshot are restored as lost blocks.

With --prefix, restores and prints only that name and the names below it. They are replaced \
atomically while the cluster keeps running, so it needs room for both versions. Names that are \
not in the snapshot are left alone. Exits with 1 if there is no such name, and with 65 if a \
matching name has poisoned blocks.

`latest` is the newest complete snapshot in any snapshot process's folder or in the backup, except \
for those that a restore has discarded. Exits with 69 if one of these locations is unreachable, \
and with 65 if you have to choose between two files. On a host, the credentials for the backup \
come from /etc/mcomp/environment, unless the command has its own.

Examples:
  mcomp restore latest
  mcomp restore FILE --dry-run
  mcomp restore snapshots/FILE
  mcomp restore FILE --prefix sim/ --to yesterday/")]
pub(crate) struct RestoreArgs {
    /// Path, name in the snapshot folder, or `latest`
    #[arg(value_name = "FILE")]
    pub(crate) file: PathBuf,
    /// Restore only the name PREFIX and those below PREFIX/, while the cluster keeps running
    #[arg(long, value_name = "PREFIX")]
    pub(crate) prefix: Option<String>,
    /// Replace the prefix with this text in the restored names
    #[arg(long, value_name = "PREFIX", requires = "prefix")]
    pub(crate) to: Option<String>,
    /// Ignore unreachable locations when finding `latest`, even though they may hold a newer
    /// snapshot; fails if that leaves only an empty one
    #[arg(long)]
    pub(crate) skip_unavailable: bool,
    /// Check the file and print the plan, but change nothing
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Accept a snapshot of another cluster
    #[arg(long)]
    pub(crate) foreign: bool,
    #[command(flatten)]
    pub(crate) poison: AcceptLossFlag,
    #[command(flatten)]
    pub(crate) folder: FolderFlag,
    #[command(flatten)]
    pub(crate) unsigned: UnsignedFlag,
}
