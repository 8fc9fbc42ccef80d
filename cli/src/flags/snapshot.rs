//! Arguments of `mcomp snapshot` and `mcomp restore`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

/// `mcomp snapshot`.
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

/// Flag that chooses between the two folders of snapshots.
#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct FolderFlag {
    /// Use snapshot.backup of the configuration as the snapshot folder
    #[arg(long, global = true)]
    pub(crate) backup: bool,
}

/// Subcommands of `mcomp snapshot`.
#[derive(Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Take a snapshot now and print its path
    #[command(after_help = "\
The file stays until you delete it, or run `mcomp snapshot prune --all`. With snapshot.backup in \
                            mcomp.cfg, the command also waits for a verified copy, in an outage \
                            for 3 minutes. It exits with 69 if that fails, and the copy is made \
                            later. Blocks that are torn or lost are saved with a mark.\n
Examples:\n  mcomp snapshot create\n  mcomp snapshot create --incremental --json")]
    Create(CreateArgs),
    /// List the files of the snapshot folder
    #[command(after_help = "\
Files that cannot be restored are listed with the reason.\n
Examples:\n  mcomp snapshot ls\n  mcomp snapshot ls --json")]
    Ls,
    /// Show the description and the names of a file
    #[command(after_help = "\
Does not read the saved memory; use verify to check it.\n
Examples:\n  mcomp snapshot show FILE")]
    Show(FileArgs),
    /// Check every byte of a file and of the files that it builds on
    #[command(after_help = "\
Exits with 65 if a file is damaged or its MAC is wrong. With a secret in mcomp.cfg, exits with 77 \
                            if a file is not signed with one of its keys.\n
Examples:\n  mcomp snapshot verify FILE")]
    Verify(VerifyArgs),
    /// Delete old files of the schedule; the last restorable snapshot always stays
    #[command(after_help = "\
Prints the names of the deleted files. First checks every byte of the files to keep; damaged files \
                            do not count, stay, and are named. Files that a kept snapshot builds \
                            on stay as well. So does the last snapshot of lost memory, for a \
                            week or until a restore, and the last one without poisoned blocks. \
                            Snapshots that a rollback has passed over stay, and so do those of \
                            other clusters. Unfinished files of killed processes are deleted.\n
Examples:\n  mcomp snapshot prune\n  mcomp snapshot prune --all --keep 3")]
    Prune(PruneArgs),
    /// Write the saved memory to one flat image
    #[command(after_help = "\
An existing file is replaced once the image is complete. Exits with 65 if the snapshot has \
                            poisoned blocks.\n
Examples:\n  mcomp snapshot export FILE -o memory.img\n  mcomp snapshot export FILE -o - | \
                            sha256sum")]
    Export(ExportArgs),
}

/// `mcomp snapshot create`.
#[derive(Args, Debug)]
pub(crate) struct CreateArgs {
    /// Save only changes since the newest snapshot; without one, save everything
    #[arg(long)]
    pub(crate) incremental: bool,
}

/// A snapshot file to read.
#[derive(Args, Debug)]
pub(crate) struct FileArgs {
    /// Path, or name in the snapshot folder
    #[arg(value_name = "FILE")]
    pub(crate) file: PathBuf,
}

/// `mcomp snapshot verify`.
#[derive(Args, Debug)]
pub(crate) struct VerifyArgs {
    /// Path, or name in the snapshot folder
    #[arg(value_name = "FILE")]
    pub(crate) file: PathBuf,
    #[command(flatten)]
    pub(crate) unsigned: UnsignedFlag,
}

/// Flag that accepts files of unknown origin.
#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct UnsignedFlag {
    /// Accept files without a signature of this cluster; files with a wrong MAC are always rejected
    #[arg(long)]
    pub(crate) unsigned: bool,
}

/// Flag that ignores the marks of a snapshot.
#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct AcceptLossFlag {
    /// Use the saved bytes of poisoned blocks, although they are stale or half written
    #[arg(long)]
    pub(crate) accept_loss: bool,
}

/// `mcomp snapshot prune`.
#[derive(Args, Debug)]
pub(crate) struct PruneArgs {
    /// Number of snapshots to keep [default: snapshot.keep of the configuration]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) keep: Option<u32>,
    /// Delete also snapshots that `mcomp snapshot create` made
    #[arg(long)]
    pub(crate) all: bool,
    /// Delete also snapshots that a rollback has passed over, and those of other clusters with this
    /// name
    #[arg(long, requires = "all")]
    pub(crate) unreplaced: bool,
}

/// `mcomp snapshot export`.
#[derive(Args, Debug)]
pub(crate) struct ExportArgs {
    /// Path, or name in the snapshot folder
    #[arg(value_name = "FILE")]
    pub(crate) file: PathBuf,
    /// File for the image; - is stdout
    #[arg(short, long, value_name = "OUT")]
    pub(crate) out: PathBuf,
    /// Ignored; older versions needed it to replace OUT
    #[arg(long = "force", hide = true)]
    _force: bool,
    #[command(flatten)]
    pub(crate) poison: AcceptLossFlag,
    #[command(flatten)]
    pub(crate) unsigned: UnsignedFlag,
}

/// `mcomp restore`.
#[derive(Args, Debug)]
#[command(after_help = "\
Checks the whole file first. Then replaces all memory; the servers reject other requests until the \
                        restore is complete. Needs all servers, also in a replicated cluster. \
                        Allocations are restored, but all leases and locks end: `mcomp gc` frees \
                        the allocations that were leased. Poisoned blocks of the snapshot become \
                        lost blocks.

With --prefix, restores only the names that begin with it, and prints them. They are replaced at \
                        one instant, and all else continues. The cluster needs room for both \
                        versions. Names that the snapshot lacks stay. Exits with 1 if no name \
                        has the prefix, and with 65 if one has poisoned blocks or changed during \
                        the cut.

`latest` is the newest complete snapshot in the folders of all snapshot processes and in the \
                        backup. Exits with 69 while one of these places does not reply.

Examples:
  mcomp restore latest
  mcomp restore FILE --dry-run
  mcomp restore snapshots/FILE
  mcomp restore FILE --prefix sim/ --to yesterday/")]
pub(crate) struct RestoreArgs {
    /// Path, name in the snapshot folder, or `latest`
    #[arg(value_name = "FILE")]
    pub(crate) file: PathBuf,
    /// Restore only the names that begin with PREFIX, while the cluster continues
    #[arg(long, value_name = "PREFIX")]
    pub(crate) prefix: Option<String>,
    /// Begin the restored names with this text instead of the prefix
    #[arg(long, value_name = "PREFIX", requires = "prefix")]
    pub(crate) to: Option<String>,
    /// Restore `latest` without the places that do not reply, although they may have a newer
    /// snapshot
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
