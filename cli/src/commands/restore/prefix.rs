//! `mcomp restore --prefix`: restores selected named allocations from a snapshot, while the cluster
//! keeps serving.

use mcomp_client::{Cancellation, RenewedSession};
use mcomp_config::format_size;
use mcomp_snapshot::{Dataset, PrefixRestore};
use mcomp_wire::printable;
use serde_json::json;

use crate::commands::interrupted::explain;
use crate::exit::Exit;
use crate::flags::RestoreArgs;
use crate::globals::Globals;
use crate::output::{self, progress};

/// Restores the name `prefix` and the names below it, and prints the names under which they
/// were restored. With `--dry-run`, only verifies their contents in the snapshot.
pub(super) fn run(
    globals: &Globals,
    args: &RestoreArgs,
    dataset: &Dataset,
    prefix: &str,
) -> anyhow::Result<Exit> {
    let restore = PrefixRestore::prepare(dataset, prefix, args.to.as_deref().unwrap_or(prefix))?;
    if args.dry_run {
        restore.verify(&mut progress::bar("Checking", globals))?;
    } else {
        run_guarded(globals, &restore)?;
    }
    let names: Vec<&str> = restore.names().collect();
    if globals.json {
        output::json(&json!({
            "outcome": "ok",
            "dry_run": args.dry_run,
            "cut": dataset.chain().meta().cut,
            "names": names,
            "bytes": restore.bytes(),
        }))?;
        return Ok(Exit::DONE);
    }
    for name in &names {
        output::line(printable::line(name))?;
    }
    let verb = if args.dry_run {
        "would restore"
    } else {
        "restored"
    };
    let count = output::count(names.len(), "name");
    let size = format_size(restore.bytes());
    globals.note_on_terminal(format_args!("{verb} {count} with {size}"));
    Ok(Exit::DONE)
}

fn run_guarded(globals: &Globals, restore: &PrefixRestore<'_>) -> anyhow::Result<()> {
    let cluster = globals.cluster()?;
    let session = globals
        .repl
        .clone()
        .unwrap_or_else(|| RenewedSession::new(cluster.clone()).into());
    let _guard = explain(globals, |_| {
        "the restore was interrupted, and has replaced all of its names or none: run it again"
            .to_owned()
    })?;
    Ok(restore.run(
        &cluster,
        &session,
        &Cancellation::default(),
        &mut progress::bar("Restoring", globals),
    )?)
}
