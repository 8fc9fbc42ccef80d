//! `mcomp restore`: restores the cluster's entire memory from a snapshot. The `prefix` submodule
//! restores selected allocations instead.
//!
//! We verify the snapshot before changing any memory. The servers then reject all other requests
//! until the restore is complete. If it is interrupted, they keep rejecting requests until another
//! restore succeeds, so that no program sees a mix of old and restored memory.

mod prefix;

use std::time::Duration;

use mcomp_client::{Error, Status};
use mcomp_config::{Config, format_size};
use mcomp_snapshot::file::Chain;
use mcomp_snapshot::{
    Dataset, Newest, Restore, RestoreOptions, RestorePlan, Restored, SnapshotPath,
};
use mcomp_wire::printable;
use serde_json::{Value, json};

use super::interrupted::explain;
use super::snapshot::{known_cluster_id, locate, origin, poisoned_text};
use crate::exit::{CliError, Exit};
use crate::flags::RestoreArgs;
use crate::globals::Globals;
use crate::operations::check_fence;
use crate::output::{self, progress};
use crate::report;

/// Given in place of a file name, this selects the newest snapshot across all snapshot folders and
/// the backup.
pub(super) const LATEST: &str = "latest";

/// Verifies the snapshot, prints what would be restored, and then restores it unless `--dry-run` is
/// given.
pub(crate) fn run(globals: &Globals, args: &RestoreArgs) -> anyhow::Result<Exit> {
    let config = globals.config()?;
    if !args.dry_run {
        check_lock(globals)?;
    }
    if let Some(prefix) = &args.prefix {
        let chain = open(globals, &config, args)?;
        check_origin(globals, &config, args, &chain)?;
        return prefix::run(globals, args, &Dataset::of(chain)?, prefix);
    }
    let restore = prepare(globals, &config, args)?;
    let plan = restore.plan().clone();
    origin::warn(globals, &plan.macs, config.secret_file().is_some());
    check_origin(globals, &config, args, restore.chain())?;
    if args.dry_run {
        if globals.json {
            output::json(&restore_json(&plan, None))?;
        } else {
            output::line(plan_text(&plan))?;
        }
        return Ok(Exit::DONE);
    }
    globals.note_on_terminal(plan_text(&plan));
    // Check again that we still hold the lock, because verifying the snapshot may have taken
    // minutes.
    check_lock(globals)?;
    let restored = run_guarded(globals, restore)?;
    if globals.json {
        output::json(&restore_json(&plan, Some(restored)))?;
    }
    globals.note(format_args!(
        "restored {} in {:.1?}; programs that were connected must reconnect (restore epoch {})",
        format_size(restored.memory_bytes),
        Duration::from_micros(restored.took_us),
        restored.restore_epoch
    ));
    if plan.allocations.is_none() {
        globals.note("there are no allocations now, because the snapshot has no allocation table");
    }
    if let Some(poisoned) = poisoned(&plan) {
        globals.note(format_args!("lost after the restore: {poisoned}"));
    }
    Ok(Exit::DONE)
}

/// Finds the snapshot for a full restore, and verifies all of its contents.
fn prepare(globals: &Globals, config: &Config, args: &RestoreArgs) -> anyhow::Result<Restore> {
    let Some(path) = named_path(globals, args)? else {
        return latest(globals, config, args);
    };
    Ok(Restore::prepare_with(
        config,
        &path,
        options(args),
        &mut progress::bar("Checking", globals),
    )?)
}

/// Opens the snapshot for a `--prefix` restore, and checks its signatures. If the user named a
/// file, its chunks aren't verified until they are read.
fn open(globals: &Globals, config: &Config, args: &RestoreArgs) -> anyhow::Result<Chain> {
    let mut chain = match named_path(globals, args)? {
        Some(path) => Chain::open(path)?,
        None => latest(globals, config, args)?.into_chain(),
    };
    origin::authenticate(globals, &chain, args.unsigned)?;
    if args.poison.accept_loss {
        chain.accept_loss();
    }
    Ok(chain)
}

/// Returns the path of the snapshot that the user named, or `None` if the user asked for `latest`.
fn named_path(globals: &Globals, args: &RestoreArgs) -> anyhow::Result<Option<SnapshotPath>> {
    if args.file.as_os_str() == LATEST {
        return Ok(None);
    }
    if args.skip_unavailable {
        return Err(
            CliError::usage("--skip-unavailable is for `mcomp restore latest`: remove it").into(),
        );
    }
    locate(globals, args.folder, &args.file).map(Some)
}

fn latest(globals: &Globals, config: &Config, args: &RestoreArgs) -> anyhow::Result<Restore> {
    let newest = Newest::find(
        config,
        options(args),
        args.skip_unavailable,
        &mut progress::bar("Checking", globals),
    )?;
    let summary = format!(
        "the latest snapshot is {}, {}",
        newest.path.display(),
        newest.origin
    );
    // If we chose a snapshot that the user may not expect, such as an empty one, we say which one
    // even with `--quiet`.
    if newest.needs_warning || !globals.quiet {
        for note in [&summary].into_iter().chain(&newest.notes) {
            report::line(&printable::line(note));
        }
    }
    Ok(newest.restore)
}

fn options(args: &RestoreArgs) -> RestoreOptions {
    RestoreOptions {
        unsigned: origin::accepted(args.unsigned),
        accepts_loss: args.poison.accept_loss,
    }
}

/// Rejects a snapshot that was taken from another cluster, unless `--foreign` is given. We compare
/// both the cluster name and the cluster ID. In a dry run, or if no server reports the ID, we
/// compare only the name.
fn check_origin(
    globals: &Globals,
    config: &Config,
    args: &RestoreArgs,
    chain: &Chain,
) -> anyhow::Result<()> {
    if args.foreign {
        return Ok(());
    }
    let origin = if chain.meta().cluster != config.name() {
        format!(
            "cluster {:?}, and this is {:?}",
            chain.meta().cluster,
            config.name()
        )
    } else if !args.dry_run
        && known_cluster_id(&globals.cluster()?).is_some_and(|id| chain.is_foreign_to(id))
    {
        "another cluster with the same name".to_owned()
    } else {
        return Ok(());
    };
    let path = chain.newest().path().display();
    let text = format!("{path} is a snapshot of {origin}: add --foreign if that is intended");
    Err(CliError::new(Exit::CONFIG, "wrong_cluster", text).into())
}

/// Fails if `--fence` was given and its lock or lease has been lost. We ignore all other errors,
/// because the servers may be rejecting requests after an interrupted restore, which this restore
/// is meant to repair.
fn check_lock(globals: &Globals) -> anyhow::Result<()> {
    match check_fence(&globals.cluster()?, globals.fence, 0) {
        Err(error @ Error::Rejected(Status::Fenced, _)) => Err(error.into()),
        _ => Ok(()),
    }
}

fn run_guarded(globals: &Globals, restore: Restore) -> anyhow::Result<Restored> {
    let guard = explain(globals, |_| {
        "the restore was interrupted: the servers may reject all requests until a restore \
         succeeds, so run `mcomp restore` again"
            .to_owned()
    })?;
    let mut bar = progress::bar("Restoring", globals);
    let restored = restore.run(&mut bar);
    drop(guard);
    drop(bar);
    Ok(restored?)
}

/// Describes what the restore will do, as one labelled line per fact.
fn plan_text(plan: &RestorePlan) -> String {
    let mut facts = vec![
        (
            "snapshot",
            format!(
                "cut {} of cluster {}, {}",
                plan.cut,
                plan.cluster,
                created(plan)
            ),
        ),
        (
            "files",
            format!(
                "{}, all bytes checked; {}",
                plan.files,
                origin::weakest(&plan.macs)
            ),
        ),
        (
            "memory",
            format!(
                "{} of addresses, zero from {:#x}",
                format_size(plan.space_bytes),
                plan.non_zero_end
            ),
        ),
        ("allocated", allocations(plan)),
        (
            "cluster",
            format!(
                "{} of addresses; bytes outside the snapshot become zero",
                format_size(plan.target_bytes)
            ),
        ),
    ];
    if let Some(poisoned) = poisoned(plan) {
        facts.push(("lost", poisoned));
    }
    facts
        .into_iter()
        .map(|(name, fact)| printable::line(&format!("{name:<11}{fact}")))
        .collect::<Vec<_>>()
        .join("\n")
}

/// Describes the snapshot's poisoned (unreadable) blocks, and what the user can do about them.
/// Returns `None` if there are none.
fn poisoned(plan: &RestorePlan) -> Option<String> {
    let poisoned = poisoned_text(plan.poisoned_blocks)?;
    let other = match &plan.newest_unpoisoned {
        Some(path) => format!(
            "the newest snapshot without poisoned blocks is {}",
            path.display()
        ),
        None => "no snapshot without poisoned blocks was found".to_owned(),
    };
    Some(format!(
        "{poisoned}; `mcomp map accept-loss` serves the saved bytes; {other}"
    ))
}

fn created(plan: &RestorePlan) -> String {
    jiff::Timestamp::from_microsecond(plan.created_us)
        .unwrap_or_default()
        .to_string()
}

fn allocations(plan: &RestorePlan) -> String {
    match plan.allocations {
        None => {
            "unknown: there are no allocations after the restore, and all leases and locks are \
             dropped"
                .to_owned()
        }
        Some(number) => format!(
            "{}; all leases and locks are dropped",
            output::count(number as usize, "allocation")
        ),
    }
}

/// Formats the restore plan and its result as JSON. `restored` is `None` in a dry run.
fn restore_json(plan: &RestorePlan, restored: Option<Restored>) -> Value {
    json!({
        "outcome": "ok",
        "dry_run": restored.is_none(),
        "plan": {
            "cluster": plan.cluster,
            "cut": plan.cut,
            "created": created(plan),
            "created_us": plan.created_us,
            "files": plan.files,
            "bytes": plan.memory_bytes,
            "space_bytes": plan.space_bytes,
            "non_zero_end": plan.non_zero_end,
            "allocations": plan.allocations,
            "poisoned_blocks": plan.poisoned_blocks,
            "newest_unpoisoned": plan.newest_unpoisoned,
            "allocations_end": plan.allocations_end,
            "target_bytes": plan.target_bytes,
            "signed": origin::weakest(&plan.macs).is_signed(),
            "mac": origin::weakest(&plan.macs).name(),
        },
        "bytes": restored.map(|restored| restored.memory_bytes),
        "restore_epoch": restored.map(|restored| restored.restore_epoch),
        "took_us": restored.map(|restored| restored.took_us),
    })
}

#[cfg(test)]
mod tests {
    use mcomp_snapshot::file::Mac;

    use super::*;

    fn plan() -> RestorePlan {
        let cut = "0f0e0d0c-0000-4000-8000-000000000001".parse().unwrap();
        let k_bytes = 64 << 20;
        let created_us = 1_700_000_000_000_000;
        RestorePlan {
            cluster: "demo".into(),
            cut,
            created_us,
            files: 2,
            memory_bytes: 5 << 20,
            space_bytes: 3 * k_bytes,
            non_zero_end: 0x1000,
            allocations: Some(3),
            poisoned_blocks: 0,
            newest_unpoisoned: None,
            allocations_end: 0x2000,
            target_bytes: 2 * k_bytes,
            macs: vec![Mac::Valid; 2],
        }
    }

    #[test]
    fn plan_contains_its_numbers() {
        let text = plan_text(&plan());
        for part in [
            "2, all bytes",
            "2023-11-14T22:13:20Z",
            "zero from 0x1000",
            "3 allocations",
            "128 MiB of addresses; bytes outside",
        ] {
            assert!(text.contains(part), "{part} is missing: {text}");
        }
    }

    #[test]
    fn dry_run_has_a_plan_but_no_result() {
        let dry = restore_json(&plan(), None);
        assert_eq!(
            (&dry["dry_run"], &dry["restore_epoch"]),
            (&json!(true), &Value::Null)
        );
        let done = restore_json(
            &plan(),
            Some(Restored {
                memory_bytes: 1,
                restore_epoch: 7,
                took_us: 9,
            }),
        );
        assert_eq!(
            (&done["dry_run"], &done["restore_epoch"]),
            (&json!(false), &json!(7))
        );
    }
}
