//! `mcomp purge`: deletes the cluster's shared memory segments and metadata files on this machine.
//!
//! Unless specific server IDs are given, we delete none of them while any local server is running,
//! because the live cluster may still need the stopped servers' data. On a terminal, we ask for
//! confirmation first. The command also deletes the Python package's unused cached copies of
//! objects.
//!
//! Machines can share the metadata folder, for example in a home folder on NFS. We therefore delete
//! the files of another machine's server only if its ID is given.

mod copies;
mod metadata;

use std::collections::BTreeSet;
use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};

use mcomp_config::{Config, format_size};
use mcomp_net::is_local;
use mcomp_shm::{PurgeOutcome, PurgeResult, SegmentInfo, ShmError, segment_owner};
use serde_json::{Value, json};

use super::confirmation;
use crate::exit::{CliError, ErrorReport, Exit};
use crate::flags::PurgeArgs;
use crate::globals::Globals;
use crate::{output, report};

use metadata::MetadataFile;

pub(crate) fn run(globals: &Globals, args: &PurgeArgs) -> anyhow::Result<Exit> {
    let config = globals.config()?;
    let (running, idle): (Vec<SegmentInfo>, Vec<SegmentInfo>) = mcomp_shm::list(config.name())?
        .into_iter()
        .partition(|listed| listed.served_by.is_some());
    let PurgeSummary {
        removed,
        metadata,
        rejections,
    } = match args.ids.as_slice() {
        [] if !running.is_empty() => PurgeSummary {
            rejections: running.iter().map(Rejection::of_running).collect(),
            ..PurgeSummary::default()
        },
        ids => {
            let kept = if ids.is_empty() {
                find_remote_servers(globals, &config)?
            } else {
                BTreeSet::new()
            };
            let is_chosen = |id| ids.contains(&id) || (ids.is_empty() && !kept.contains(&id));
            if !args.yes && io::stdin().is_terminal() {
                confirm(&config, &idle, is_chosen)?;
            }
            purge(&config, is_chosen)?
        }
    };
    let copies = copies::purge(config.name())?;
    if globals.json {
        let mut summary = summary_json(&removed, &metadata, &rejections);
        summary["copies"] = json!(copies);
        output::json(&summary)?;
    } else {
        for copy in &copies {
            let what = "unused copy of an object";
            output::line(deleted_line(&copy.path, what, copy.bytes))?;
        }
        for segment in &removed {
            let what = format!("server {}", segment.id);
            output::line(deleted_line(&segment.path, &what, segment.allocated_bytes))?;
        }
        for file in &metadata {
            let kind = if file.is_memory() {
                "saved memory"
            } else {
                "metadata"
            };
            let what = format!("{kind} of server {}", file.id);
            output::line(deleted_line(&file.path, &what, file.bytes))?;
        }
        if removed.is_empty() && metadata.is_empty() && rejections.is_empty() {
            globals.note(format_args!(
                "this machine has no segments and no metadata of cluster {}",
                config.name()
            ));
        }
    }
    for rejection in &rejections {
        report::message(&rejection.error.message);
    }
    if args.ids.is_empty() && !running.is_empty() && !idle.is_empty() {
        let idle: Vec<String> = idle.iter().map(|listed| listed.id.to_string()).collect();
        globals.note(format_args!(
            "nothing was deleted; `mcomp purge {}` deletes the memory of the stopped servers",
            idle.join(" ")
        ));
    }
    Ok(rejections
        .first()
        .map_or(Exit::DONE, |rejection| rejection.error.exit))
}

/// Whether server `id` belongs to another machine: `config` lists it with an address that isn't
/// ours, and it has no shared memory segment on this machine.
pub(super) fn runs_elsewhere(config: &Config, id: u32) -> bool {
    let Ok(server) = config.server(id) else {
        return false;
    };
    let addresses = server.address.resolve().unwrap_or_default();
    !addresses.into_iter().any(is_local) && segment_owner(config.name(), id).is_none()
}

/// Returns the IDs of other machines' servers that have files in the metadata folder, and tells the
/// user that we keep those files.
fn find_remote_servers(globals: &Globals, config: &Config) -> Result<BTreeSet<u32>, CliError> {
    let mut ids: BTreeSet<u32> = metadata::list(config)?.iter().map(|file| file.id).collect();
    ids.retain(|id| runs_elsewhere(config, *id));
    for id in &ids {
        globals.note(format_args!(
            "the metadata of server {id} is kept, because its address is that of another machine, \
             which may share {}: `mcomp purge {id}` deletes it",
            config.metadata().dir.display()
        ));
    }
    Ok(ids)
}

/// Deletes the segment and metadata files of a server that was removed from the cluster. The server
/// must have stopped.
pub(super) fn delete_files_of(config: &Config, id: u32) -> anyhow::Result<()> {
    for result in mcomp_shm::purge_those(config.name(), |listed| listed.id == id)? {
        match result.outcome {
            // A program, probably a suspended one, still has the segment mapped. The removal has
            // already invalidated its mapping, so we unlink the file anyway.
            PurgeOutcome::Failed(ShmError::Mapped { path }) => std::fs::remove_file(path)?,
            PurgeOutcome::Failed(error) => return Err(error.into()),
            PurgeOutcome::Removed | PurgeOutcome::Busy { .. } | PurgeOutcome::Foreign { .. } => {}
        }
    }
    let (_, rejected) = metadata::purge(config, |other| other == id)?;
    for (_, error) in &rejected {
        report::message(&error.message);
    }
    Ok(())
}

/// Asks the user to confirm the deletion, unless the chosen servers have no files to delete.
fn confirm(
    config: &Config,
    idle: &[SegmentInfo],
    is_chosen: impl Fn(u32) -> bool,
) -> Result<(), CliError> {
    let mut ids: BTreeSet<u32> = idle.iter().map(|listed| listed.id).collect();
    ids.extend(metadata::list(config)?.iter().map(|file| file.id));
    let ids: Vec<u32> = ids.into_iter().filter(|&id| is_chosen(id)).collect();
    if ids.is_empty() {
        return Ok(());
    }
    let servers = output::id_list(&ids, "server", "servers");
    let question = format!(
        "Delete the memory and the metadata of {servers} of cluster {}?",
        config.name()
    );
    confirmation::ask(&question, "nothing was deleted")
}

/// The files that a purge deleted, and those that it had to leave.
#[derive(Default)]
struct PurgeSummary {
    removed: Vec<PurgeResult>,
    metadata: Vec<MetadataFile>,
    rejections: Vec<Rejection>,
}

/// Deletes the segments and metadata files of the chosen servers, except for files that are in use.
fn purge(config: &Config, is_chosen: impl Fn(u32) -> bool) -> anyhow::Result<PurgeSummary> {
    let purged = mcomp_shm::purge_those(config.name(), |listed| is_chosen(listed.id))?;
    let (removed, left): (Vec<_>, Vec<_>) = purged
        .into_iter()
        .partition(|segment| matches!(segment.outcome, PurgeOutcome::Removed));
    let mut rejections: Vec<Rejection> = left.iter().map(Rejection::of_segment).collect();
    // If we couldn't delete a server's segment, we keep its metadata too.
    let is_left = |id: u32| left.iter().any(|segment| segment.id == id);
    let (metadata, open) = metadata::purge(config, |id| is_chosen(id) && !is_left(id))?;
    rejections.extend(open.into_iter().map(|(file, error)| Rejection {
        id: file.id,
        path: file.path,
        error,
    }));
    Ok(PurgeSummary {
        removed,
        metadata,
        rejections,
    })
}

/// A file that we couldn't delete, and the reason.
struct Rejection {
    id: u32,
    path: PathBuf,
    error: ErrorReport,
}

impl Rejection {
    fn of_segment(segment: &PurgeResult) -> Rejection {
        Rejection {
            id: segment.id,
            path: segment.path.clone(),
            error: rejection_error(segment),
        }
    }

    fn of_running(listed: &SegmentInfo) -> Rejection {
        let error = busy(&listed.path, listed.served_by.unwrap_or_default());
        Rejection {
            id: listed.id,
            path: listed.path.clone(),
            error: ErrorReport::of(&error.into()),
        }
    }
}

fn deleted_line(path: &Path, what: &str, bytes: u64) -> String {
    let size = format_size(bytes);
    format!("deleted {} ({what}, {size})", path.display())
}

/// Builds the error that explains why a segment wasn't deleted.
fn rejection_error(segment: &PurgeResult) -> ErrorReport {
    let path = segment.path.display();
    let error = match &segment.outcome {
        PurgeOutcome::Busy { pid } => busy(&segment.path, *pid),
        PurgeOutcome::Foreign { owner } => {
            let text = format!("{path} belongs to user {owner}: run `mcomp purge` as that user");
            CliError::new(Exit::NOT_PERMITTED, "denied", text)
        }
        PurgeOutcome::Failed(error) => CliError::new(Exit::LOCAL_IO, "io", error.to_string()),
        PurgeOutcome::Removed => unreachable!("a removed segment is not refused"),
    };
    ErrorReport::of(&error.into())
}

fn busy(path: &Path, pid: u32) -> CliError {
    let text = format!(
        "{} is in use by process {pid}: stop that server first",
        path.display()
    );
    CliError::new(Exit::TRY_AGAIN, "busy", text)
}

fn summary_json(
    removed: &[PurgeResult],
    metadata: &[MetadataFile],
    rejections: &[Rejection],
) -> Value {
    let removed = removed.iter().map(
        |segment| json!({"id": segment.id, "path": segment.path, "bytes": segment.allocated_bytes}),
    );
    let rejected = rejections.iter().map(|Rejection { id, path, error }| {
        json!({"id": id, "path": path, "kind": error.kind, "error": error.message})
    });
    let mut summary = json!({
        "outcome": "ok",
        "removed": removed.collect::<Vec<_>>(),
        "metadata": metadata,
        "refused": rejected.collect::<Vec<_>>(),
    });
    if let Some(Rejection { error, .. }) = rejections.first() {
        summary["outcome"] = error.outcome().into();
        summary["kind"] = error.kind.into();
        summary["error"] = error.message.clone().into();
    }
    summary
}

#[cfg(test)]
mod tests {
    use super::*;

    fn segment(outcome: PurgeOutcome) -> PurgeResult {
        PurgeResult {
            id: 1,
            path: "/dev/shm/mcomp.demo.1".into(),
            allocated_bytes: 64 << 20,
            outcome,
        }
    }

    #[test]
    fn rejection_names_the_process() {
        let busy = segment(PurgeOutcome::Busy { pid: 77 });
        let rejection = Rejection::of_segment(&busy);
        assert_eq!(rejection.error.exit, Exit::TRY_AGAIN);
        assert!(
            rejection.error.message.contains("process 77"),
            "{}",
            rejection.error.message
        );
        let file = MetadataFile {
            id: 2,
            path: "/x/demo.2.redb".into(),
            bytes: 4096,
        };
        let summary = summary_json(&[segment(PurgeOutcome::Removed)], &[file], &[rejection]);
        assert_eq!(summary["metadata"][0]["path"], "/x/demo.2.redb");
        assert_eq!(summary["outcome"], "fail");
        assert_eq!(summary["kind"], "busy");
        assert_eq!(summary["removed"][0]["bytes"], 64 << 20);
    }

    #[test]
    fn deleted_segment_is_printed_with_its_size() {
        let line = deleted_line("/dev/shm/mcomp.demo.1".as_ref(), "server 1", 64 << 20);
        assert_eq!(line, "deleted /dev/shm/mcomp.demo.1 (server 1, 64 MiB)");
    }
}
