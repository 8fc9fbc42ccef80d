//! `mcomp snapshot`: creates, lists, verifies, exports and prunes snapshots.
//!
//! Only `create` and `prune --backup` need running servers. Subcommands that are given a file's
//! path also work without mcomp.cfg, but then they can't check the file's signature.

mod describe;
pub(crate) mod origin;

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Context;
use indicatif::BinaryBytes;
use mcomp_client::snapshot::SnapshotOptions;
use mcomp_client::snapshot::requests::check_complete;
use mcomp_client::{Cluster, Options};
use mcomp_config::{Config, ConfigError};
use mcomp_launch::interrupt;
use mcomp_snapshot::file::{
    Chain, FileError, FileKeys, Folder, PruneScope, SnapshotEntry, SnapshotFile, SnapshotState,
};
use mcomp_snapshot::{
    SnapshotError, SnapshotPath, create_as, is_in_object_store, snapshotter_status,
    wait_for_object_store,
};
use mcomp_wire::control::{SnapshotCreated, SnapshotProgress};
use mcomp_wire::lineage::Position;
use mcomp_wire::printable;
use serde_json::json;

use super::restore::LATEST;
use crate::exit::{CliError, Exit};
use crate::flags::{
    CreateArgs, ExportArgs, FileArgs, FolderFlag, PruneArgs, SnapshotArgs, SnapshotCommand,
    VerifyArgs,
};
use crate::globals::{Globals, is_job_step};
use crate::operations::{SnapshotReply, cluster_id_at};
use crate::output::{self, progress};

/// If `snapshot create` has run this long and is only waiting for the backup, it prints the
/// backup's error, if there is one.
const NOTE_AFTER: Duration = Duration::from_secs(2);

pub(crate) fn run(globals: &Globals, args: &SnapshotArgs) -> anyhow::Result<Exit> {
    let which = args.folder;
    match &args.command {
        SnapshotCommand::Create(args) => create(globals, which, args),
        SnapshotCommand::Ls(args) => match &args.other {
            Some(path) => {
                let path = with_store(globals, path)?;
                let entries = Folder::open(path.clone())?.list()?;
                print_list(globals, &path, &entries, None)
            }
            None => list(globals, which),
        },
        SnapshotCommand::Show(args) => show(globals, which, args),
        SnapshotCommand::Verify(args) => verify(globals, which, args),
        SnapshotCommand::Prune(args) => match &args.job_folder {
            Some(path) => prune_job_folder(globals, path),
            None => prune(globals, which, args),
        },
        SnapshotCommand::Export(args) => export(globals, which, args),
    }
}

/// Resolves a snapshot argument to a path. An argument that contains a `/` is used as a path, and a
/// bare name is looked up in the snapshot folder (or in the backup, with `--backup`).
pub(crate) fn locate(
    globals: &Globals,
    which: FolderFlag,
    file: &Path,
) -> anyhow::Result<SnapshotPath> {
    // The user asked for this particular file, so we have nothing to fall back on. If the object
    // store is down, keep retrying instead of failing fast.
    wait_for_object_store();
    // With `--backup`, a path refers to that snapshot's copy in the backup, so we use only its file
    // name.
    let file = match file.file_name() {
        Some(name) if which.backup => Path::new(name),
        _ => file,
    };
    match file.to_str() {
        Some(name) if !name.contains('/') => locate_name(globals, which, name),
        _ if !is_in_object_store(file) && matches!(file.try_exists(), Ok(false)) => {
            Err(not_found(file).into())
        }
        _ => with_store(globals, file),
    }
}

/// Converts a path from the command line to a `SnapshotPath`. An `s3://` path uses the object store
/// endpoint and region from mcomp.cfg, if that file exists.
fn with_store(globals: &Globals, path: &Path) -> anyhow::Result<SnapshotPath> {
    if !is_in_object_store(path) {
        return Ok(path.into());
    }
    match globals.config() {
        Ok(config) => Ok(SnapshotPath::new(&config, path)),
        Err(ConfigError::NotFound { .. }) => Ok(path.into()),
        Err(error) => Err(error.into()),
    }
}

fn locate_name(globals: &Globals, which: FolderFlag, name: &str) -> anyhow::Result<SnapshotPath> {
    let here = Path::new(name);
    match globals.config() {
        Ok(config) => match folder(&config, which)? {
            Some(folder) => Ok(SnapshotPath::new(&config, folder.resolve(name)?)),
            None if here.exists() => Ok(here.into()),
            None => Err(FileError::NotFound {
                name: name.to_owned(),
                folder: folder_path(&config, which)?.to_path_buf(),
            }
            .into()),
        },
        Err(ConfigError::NotFound { .. }) if here.exists() => Ok(here.into()),
        Err(error) => Err(error.into()),
    }
}

/// Builds the error for a path that doesn't exist. It doesn't suggest `mcomp snapshot ls`, which
/// would list the snapshot folder rather than the path's folder.
fn not_found(path: &Path) -> CliError {
    let text = format!(
        "there is no file {}; only names without / refer to the snapshot folder",
        path.display()
    );
    CliError::new(Exit::NEGATIVE, "not_found", text)
}

/// Returns the configured path of the snapshot folder, or of the backup if `--backup` was given.
fn folder_path(config: &Config, which: FolderFlag) -> Result<SnapshotPath, CliError> {
    let missing = || {
        let text = format!(
            "--backup needs a backup: set backup in [snapshot] of {}",
            config.path().display()
        );
        CliError::new(Exit::CONFIG, "config", text)
    };
    if which.backup {
        SnapshotPath::of_backup(config).ok_or_else(missing)
    } else {
        Ok(SnapshotPath::from(&config.snapshot().dir))
    }
}

/// Opens the snapshot folder, or the backup if `--backup` was given. Returns `None` if it doesn't
/// exist.
fn folder(config: &Config, which: FolderFlag) -> anyhow::Result<Option<Folder>> {
    match Folder::open(folder_path(config, which)?) {
        Ok(folder) => Ok(Some(if which.backup {
            folder.into_backup()
        } else {
            folder
        })),
        Err(FileError::Io { source, .. }) if source.kind() == std::io::ErrorKind::NotFound => {
            Ok(None)
        }
        Err(error) => Err(error.into()),
    }
}

/// Asks the master for a snapshot. In a job's script, we ask again after an outage.
fn request(
    config: &Config,
    args: &CreateArgs,
    progress: &mut dyn FnMut(SnapshotProgress),
) -> anyhow::Result<SnapshotCreated> {
    let options = SnapshotOptions {
        incremental: args.incremental,
        keep: args.keep,
        temporary: args.temporary,
    };
    if is_job_step(config) {
        let cluster = Cluster::with_options(Options::from_config(config))?;
        let (_, created) = cluster.request_snapshot(options, progress)?;
        return Ok(created);
    }
    Ok(create_as(config, options, progress)?)
}

fn create(globals: &Globals, which: FolderFlag, args: &CreateArgs) -> anyhow::Result<Exit> {
    let config = globals.config()?;
    let folder = folder_path(&config, which)?;
    let mut bar = progress::bar("Saving", globals);
    let began = Instant::now();
    let mut has_noted = false;
    let created = request(&config, args, &mut |SnapshotProgress { done, total }| {
        bar(done, total);
        if done == total && !has_noted && began.elapsed() > NOTE_AFTER {
            has_noted = note_backup_error(globals, &config);
        }
    });
    drop(bar);
    let mut created = created?;
    if which.backup {
        created.path = folder.join(&created.name).display().to_string();
    }
    check_complete(&created).map_err(SnapshotError::from)?;
    output::reply(globals.json, SnapshotReply::of(&created), &created.path)?;
    globals.note_on_terminal(created_note(&created, args.incremental));
    if let Some(warning) = &created.warning {
        globals.note(warning);
    }
    Ok(Exit::DONE)
}

/// Asks the master snapshot process whether copying to the backup is failing, and prints the error
/// if so. Returns whether there was an error.
fn note_backup_error(globals: &Globals, config: &Config) -> bool {
    let status = snapshotter_status(config, config.snapshot().master).ok();
    let error = status
        .and_then(|status| status.backup)
        .map(|backup| backup.error)
        .unwrap_or_default();
    if !error.is_empty() && !globals.json {
        globals.note(format_args!("waiting for the backup: {error}"));
    }
    !error.is_empty()
}

/// Describes a snapshot's number of poisoned (unreadable) blocks. Returns `None` if there are none.
pub(crate) fn poisoned_text(blocks: u64) -> Option<String> {
    (blocks > 0).then(|| {
        format!(
            "{}, torn or lost at the cut",
            output::count(blocks as usize, "poisoned block")
        )
    })
}

fn created_note(created: &SnapshotCreated, incremental: bool) -> String {
    let kind = match (created.full, incremental) {
        (true, true) => "full snapshot (there was none to build on)",
        (true, false) => "full snapshot",
        (false, _) => "incremental snapshot",
    };
    format!(
        "{kind}: {} of memory in a file of {}, in {:.1?}; replies were held for {:.1?}",
        BinaryBytes(created.memory_bytes),
        BinaryBytes(created.file_bytes),
        Duration::from_micros(created.took_us),
        Duration::from_micros(created.hold_us),
    )
}

fn list(globals: &Globals, which: FolderFlag) -> anyhow::Result<Exit> {
    let config = globals.config()?;
    let path = folder_path(&config, which)?;
    let folder = folder(&config, which)?;
    if folder.is_none() && which.backup {
        globals.note(format_args!(
            "the backup {} does not exist: its disk may not be mounted",
            path.display()
        ));
    }
    let entries = folder.map_or_else(|| Ok(Vec::new()), |folder| folder.list())?;
    let keys = origin::keys_if_any(globals, None);
    let exit = print_list(globals, &path, &entries, keys.as_ref())?;
    if entries.is_empty() && !which.backup && !globals.json {
        note_other_folders(globals, &config);
    }
    Ok(exit)
}

/// Tells the user where else to look for snapshots, because `mcomp snapshot ls` lists only this
/// machine's snapshot folder.
fn note_other_folders(globals: &Globals, config: &Config) {
    if let Ok(master) = config.server(config.snapshot().master) {
        globals.note(format_args!(
            "the snapshot master is on {}: to list its folder, run this command there, with its \
             mcomp.cfg",
            master.address.host()
        ));
    }
    if config.snapshot().backup.is_some() {
        globals.note("`mcomp snapshot ls --backup` lists the copies in the backup");
    }
}

fn print_list(
    globals: &Globals,
    path: &SnapshotPath,
    entries: &[SnapshotEntry],
    keys: Option<&FileKeys>,
) -> anyhow::Result<Exit> {
    if globals.json {
        output::json(&describe::list_json(path, entries, keys))?;
    } else if entries.is_empty() {
        globals.note(format_args!("there are no snapshots in {}", path.display()));
    } else {
        output::line(describe::list_table(path, entries, keys))?;
    }
    Ok(Exit::DONE)
}

fn show(globals: &Globals, which: FolderFlag, args: &FileArgs) -> anyhow::Result<Exit> {
    let path = locate(globals, which, &args.file)?;
    let snapshot = SnapshotFile::open(path.clone())?;
    let chain = Chain::open(path.clone());
    let keys = origin::keys_if_any(globals, Some(&snapshot));
    let names = describe::names(&snapshot)?;
    if globals.json {
        output::json(&describe::show_json(
            &snapshot,
            &chain,
            keys.as_ref(),
            &names,
        ))?;
    } else {
        output::line(describe::show_text(
            &snapshot,
            &chain,
            keys.as_ref(),
            &names,
        ))?;
    }
    Ok(Exit::DONE)
}

/// Returns the newest file in the snapshot folder or the backup, even if it is damaged. A file
/// without a readable header could be the newest, so it counts as that.
fn newest_file(globals: &Globals, which: FolderFlag) -> anyhow::Result<Option<PathBuf>> {
    let Some(folder) = folder(&globals.config()?, which)? else {
        return Ok(None);
    };
    let created =
        |entry: &SnapshotEntry| entry.meta.as_ref().map_or(i64::MAX, |meta| meta.created_us);
    // The list has each cluster's snapshots in their true order, even if a clock was wrong. So we
    // compare times only between clusters.
    let mut by_cluster = BTreeMap::new();
    for entry in folder.list()? {
        by_cluster.insert(entry.meta.as_ref().map(|meta| meta.cluster_id), entry);
    }
    let newest = by_cluster.into_values().max_by_key(created);
    Ok(newest.map(|entry| entry.path))
}

fn verify(globals: &Globals, which: FolderFlag, args: &VerifyArgs) -> anyhow::Result<Exit> {
    let mut file = args.file.clone();
    if file.as_os_str() == LATEST {
        file = newest_file(globals, which)?.unwrap_or(file);
    }
    let path = locate(globals, which, &file)?;
    let chain = Chain::open(path.clone())?;
    let mac = origin::weakest(&origin::authenticate(globals, &chain, args.unsigned)?);
    let mut bar = progress::bar("Verifying", globals);
    let verified = chain.verify(&mut bar);
    drop(bar);
    verified?;
    let files = chain.files().len();
    let file_bytes = chain.file_bytes();
    if globals.json {
        output::json(&json!({
            "outcome": "ok",
            "valid": true,
            "path": &*path,
            "cut": chain.meta().cut,
            "files": files,
            "file_bytes": file_bytes,
            "poisoned_blocks": chain.poisoned_blocks().count(),
            "signed": mac.is_signed(),
            "mac": mac.name(),
        }))?;
    } else {
        output::line(format_args!(
            "{} is valid: all bytes of {} ({}) are correct; {mac}",
            path.display(),
            output::count(files, "file"),
            BinaryBytes(file_bytes)
        ))?;
    }
    if let Some(poisoned) = poisoned_text(chain.poisoned_blocks().count()) {
        globals.note(format_args!("the snapshot has {poisoned}"));
    }
    Ok(Exit::DONE)
}

/// Asks each server in turn for the cluster's ID, and returns the first answer.
pub(crate) fn known_cluster_id(cluster: &Cluster) -> Option<u64> {
    (0..cluster.space().n()).find_map(|id| cluster_id_at(cluster, id))
}

/// Like [`known_cluster_id`], but fails if no server answers. We need the ID to tell which files in
/// the backup belong to this cluster.
fn cluster_id(config: &Config) -> anyhow::Result<u64> {
    let cluster = Cluster::for_command(config)?;
    let unknown = || {
        let text = "cannot tell which backups belong to this cluster, because no server reports \
                    its ID: start the cluster, and try again";
        CliError::new(Exit::UNAVAILABLE, "unavailable", text)
    };
    Ok(known_cluster_id(&cluster).ok_or_else(unknown)?)
}

/// Asks the cluster which snapshot it would restore after a loss of memory. Pruning also works
/// without a running cluster, so we return `None` if we get no reply.
fn recovery_point(config: &Config) -> Option<Position> {
    let cluster = Cluster::for_command(config).ok()?;
    // Unlike the query, this doesn't wait for servers that are down.
    known_cluster_id(&cluster)?;
    cluster.admin().snapshot_records().ok()?.recovery_point()
}

fn prune(globals: &Globals, which: FolderFlag, args: &PruneArgs) -> anyhow::Result<Exit> {
    let config = globals.config()?;
    let keep = args.keep.unwrap_or(config.snapshot().keep);
    let scope = match (args.all, args.unreplaced) {
        (_, true) => PruneScope::Unreplaced,
        (true, _) => PruneScope::All,
        _ => PruneScope::Scheduled,
    };
    let mut removed = Vec::new();
    let mut broken = Vec::new();
    let mut unfinished = Vec::new();
    if let Some(folder) = folder(&config, which)? {
        // Several clusters with the same name can share a backup, so we prune only the files with
        // our cluster's ID.
        let folder = if which.backup {
            folder.owned_by(cluster_id(&config)?)
        } else {
            folder
        };
        let folder = folder.with_recovery_point(recovery_point(&config));
        let keys = origin::keys_if_any(globals, None);
        let mut bar = progress::bar("Verifying", globals);
        let pruned =
            folder.prune_verified(config.name(), keep as usize, scope, keys.as_ref(), &mut bar)?;
        drop(bar);
        removed = pruned.removed;
        broken = pruned.broken;
        unfinished = folder.sweep()?;
    }
    let names = |entries: &[SnapshotEntry]| {
        entries
            .iter()
            .map(|entry| entry.name.clone())
            .collect::<Vec<String>>()
    };
    if globals.json {
        output::json(&json!({
            "outcome": "ok",
            "keep": keep,
            "removed": names(&removed),
            "broken": names(&broken),
            "unfinished": unfinished,
        }))?;
        return Ok(Exit::DONE);
    }
    for entry in &removed {
        output::line(printable::line(&entry.name))?;
    }
    for entry in &broken {
        globals.note(format_args!("damaged file, not deleted: {}", reason(entry)));
    }
    for name in &unfinished {
        globals.note(format_args!(
            "deleted {name}, an unfinished file left by a killed process"
        ));
    }
    Ok(Exit::DONE)
}

fn prune_job_folder(globals: &Globals, path: &Path) -> anyhow::Result<Exit> {
    let removed = mcomp_launch::scratch::prune_folder(path)?;
    if globals.json {
        output::json(&json!({"outcome": "ok", "removed": removed}))?;
        return Ok(Exit::DONE);
    }
    for name in &removed {
        output::line(printable::line(name))?;
    }
    Ok(Exit::DONE)
}

/// Formats a damaged snapshot's file name, followed by what is wrong with it.
fn reason(entry: &SnapshotEntry) -> String {
    match &entry.state {
        SnapshotState::Broken(why) => format!("{}: {why}", entry.name),
        SnapshotState::Complete => entry.name.clone(),
    }
}

fn export(globals: &Globals, which: FolderFlag, args: &ExportArgs) -> anyhow::Result<Exit> {
    let to_stdout = output::is_stdout(&args.output);
    check_target(to_stdout, globals)?;
    let path = locate(globals, which, &args.file)?;
    let mut chain = Chain::open(path)?;
    origin::authenticate(globals, &chain, args.unsigned)?;
    if args.poison.accept_loss {
        chain.accept_loss();
    }
    let mut bar = progress::bar("Exporting", globals);
    if to_stdout {
        chain.export_stream(&mut output::Stdout::lock(), Path::new("stdout"), &mut bar)?;
        return Ok(Exit::DONE);
    }
    let folder = folder_of(&args.output);
    // Delete partial files that killed exports have left behind. We ignore errors here, because the
    // export itself will report an unusable folder.
    if let Ok(folder) = Folder::open(&folder) {
        let _ = folder.sweep();
    }
    let signals = interrupt::on_termination(move |_| {
        if let Ok(folder) = Folder::open(&folder) {
            let _ = folder.abandon();
        }
    });
    let exported = chain.export(&args.output, &mut bar);
    drop((bar, signals));
    exported.context("cannot write the image")?;
    let bytes = chain.image_bytes()?;
    if globals.json {
        output::json(&json!({
            "outcome": "ok",
            "path": args.output,
            "bytes": bytes,
            "cut": chain.meta().cut,
        }))?;
    } else {
        globals.note_on_terminal(format_args!(
            "{}: {} of memory",
            args.output.display(),
            BinaryBytes(bytes)
        ));
    }
    Ok(Exit::DONE)
}

/// Refuses to export a binary memory image to stdout if that is a terminal, or if `--json` needs
/// stdout too.
fn check_target(to_stdout: bool, globals: &Globals) -> Result<(), CliError> {
    if to_stdout && globals.json {
        return Err(CliError::usage(
            "-o - and --json both write to stdout: remove one of them",
        ));
    }
    if to_stdout && std::io::stdout().is_terminal() {
        return Err(CliError::usage(
            "a terminal cannot show an image: redirect stdout, or name a file with -o",
        ));
    }
    Ok(())
}

/// Returns the folder that contains the output file.
fn folder_of(out: &Path) -> PathBuf {
    match out.parent() {
        Some(parent) if parent != Path::new("") => parent.to_owned(),
        _ => PathBuf::from("."),
    }
}
