//! Formats the output of `mcomp snapshot ls` and `show`, as tables or JSON.

use std::collections::BTreeMap;
use std::path::Path;

use indicatif::BinaryBytes;
use mcomp_config::format_size;
use mcomp_snapshot::SnapshotPath;
use mcomp_snapshot::file::{
    Chain, FileError, FileKeys, Mac, Meta, SnapshotEntry, SnapshotFile, SnapshotKind, SnapshotState,
};
use mcomp_wire::printable;
use serde_json::{Value, json};

use super::poisoned_text;
use crate::output::{count, table};

/// Formats the table for `mcomp snapshot ls`. The newest snapshot comes last, so that it ends up
/// next to the prompt.
pub(super) fn list_table(
    folder: &SnapshotPath,
    entries: &[SnapshotEntry],
    keys: Option<&FileKeys>,
) -> String {
    let headers = [
        "NAME",
        "KIND",
        "MADE BY",
        "TIME (UTC)",
        "CLUSTER",
        "CLUSTER ID",
        "N x K",
        "MEMORY",
        "FILE",
        "SIGNED",
        "STATE",
    ];
    table(
        &headers,
        entries.iter().map(|entry| row(folder, entry, keys)),
    )
}

pub(super) fn list_json(
    folder: &SnapshotPath,
    entries: &[SnapshotEntry],
    keys: Option<&FileKeys>,
) -> Value {
    let snapshots = entries.iter().map(|entry| entry_json(folder, entry, keys));
    json!({
        "outcome": "ok",
        "folder": &**folder,
        "snapshots": snapshots.collect::<Vec<_>>(),
    })
}

/// Returns the named allocations in a snapshot file, as a map from name to size in bytes.
pub(super) fn names(snapshot: &SnapshotFile) -> Result<BTreeMap<String, u64>, FileError> {
    let table = snapshot.allocation_table()?.unwrap_or_default();
    Ok(table
        .into_iter()
        .filter_map(|saved| Some((saved.name?, saved.size)))
        .collect())
}

/// Formats the text output of `mcomp snapshot show` for one snapshot file.
pub(super) fn show_text(
    snapshot: &SnapshotFile,
    chain: &Result<Chain, FileError>,
    keys: Option<&FileKeys>,
    names: &BTreeMap<String, u64>,
) -> String {
    let meta = snapshot.meta();
    let mut facts = vec![
        ("file", snapshot.path().display().to_string()),
        ("state", chain_state(chain)),
        ("origin", snapshot.mac(keys).to_string()),
        ("kind", kind(meta).to_owned()),
        ("made by", maker(meta).to_owned()),
        ("time (UTC)", time(meta)),
        (
            "cluster",
            format!("{}, id {}", meta.cluster, cluster_id(meta)),
        ),
        (
            "memory",
            if meta.is_on_demand {
                n_by_k(meta)
            } else {
                format!("{} = {}", n_by_k(meta), format_size(meta.space_bytes()))
            },
        ),
        ("cut", meta.cut.to_string()),
        (
            "epochs",
            format!("cut {}, restore {}", meta.cut_epoch, meta.restore_epoch),
        ),
        (
            "chunks",
            format!(
                "{} with {} of memory",
                snapshot.chunks().len(),
                BinaryBytes(snapshot.memory_bytes())
            ),
        ),
        ("allocated", allocations(snapshot)),
        (
            "stored",
            format!(
                "{}{}",
                BinaryBytes(snapshot.stored_bytes()),
                ratio_text(snapshot)
            ),
        ),
        ("file size", BinaryBytes(snapshot.file_bytes()).to_string()),
    ];
    if let Some(poisoned) = poisoned_text(snapshot.poisoned_blocks().count()) {
        facts.push(("poisoned", poisoned));
    }
    if let Some(parent) = meta.parent {
        facts.push((
            "builds on",
            format!("cut {} of epoch {}", parent.cut, parent.epoch),
        ));
    }
    let mut lines: Vec<String> = facts
        .into_iter()
        .map(|(name, value)| printable::line(&format!("{name:<12}{value}")))
        .collect();
    lines.push(String::new());
    lines.push(servers_table(meta));
    if let Ok(chain) = chain
        && chain.files().len() > 1
    {
        lines.push(String::new());
        lines.push(chain_table(chain, keys));
    }
    if !names.is_empty() {
        lines.push(String::new());
        lines.push(table(
            &["NAME", "SIZE"],
            names
                .iter()
                .map(|(name, size)| vec![name.clone(), format_size(*size)]),
        ));
    }
    lines.join("\n")
}

pub(super) fn show_json(
    snapshot: &SnapshotFile,
    chain: &Result<Chain, FileError>,
    keys: Option<&FileKeys>,
    names: &BTreeMap<String, u64>,
) -> Value {
    let meta = snapshot.meta();
    let mut value = meta_json(meta);
    let rest = json!({
        "outcome": "ok",
        "path": snapshot.path(),
        "name": file_name(snapshot.path()),
        "state": if chain.is_ok() { "complete" } else { "broken" },
        "reason": chain.as_ref().err().map(ToString::to_string),
        "restore_epoch": meta.restore_epoch,
        "chunks": snapshot.chunks().len(),
        "allocations": snapshot.allocation_count(),
        "names": snapshot.allocation_count().map(|_| names.keys().collect::<Vec<_>>()),
        "poisoned_blocks": snapshot.poisoned_blocks().count(),
        "poisoned_ranges": poisoned_json(snapshot),
        "allocations_end": snapshot.allocation_count().map(|_| snapshot.allocations_end()),
        "bytes": snapshot.memory_bytes(),
        "stored_bytes": snapshot.stored_bytes(),
        "file_bytes": snapshot.file_bytes(),
        "ratio": ratio(snapshot),
        "servers": servers_json(meta),
        "signed": snapshot.mac(keys).is_signed(),
        "mac": snapshot.mac(keys).name(),
        "chain": chain.as_ref().map_or_else(|_| Vec::new(), |chain| chain_json(chain, keys)),
    });
    extend(&mut value, rest);
    value
}

fn poisoned_json(snapshot: &SnapshotFile) -> Vec<Value> {
    snapshot
        .poisoned_blocks()
        .ranges()
        .iter()
        .map(|range| json!({ "addr": range.start, "len": range.end - range.start }))
        .collect()
}

fn allocations(snapshot: &SnapshotFile) -> String {
    match snapshot.allocation_count() {
        None => "unknown: the metadata was unavailable".to_owned(),
        Some(number) => format!(
            "{}, up to {:#x}",
            count(number as usize, "allocation"),
            snapshot.allocations_end()
        ),
    }
}

fn row(folder: &SnapshotPath, entry: &SnapshotEntry, keys: Option<&FileKeys>) -> Vec<String> {
    let unknown = || "?".to_owned();
    let of_meta = |fact: fn(&Meta) -> String| entry.meta.as_ref().map_or_else(unknown, fact);
    let snapshot = SnapshotFile::open(folder.join(&entry.name)).ok();
    vec![
        entry.name.clone(),
        of_meta(|meta| kind(meta).to_owned()),
        of_meta(|meta| maker(meta).to_owned()),
        of_meta(time),
        of_meta(|meta| meta.cluster.clone()),
        of_meta(cluster_id),
        of_meta(n_by_k),
        snapshot.as_ref().map_or_else(unknown, |snapshot| {
            BinaryBytes(snapshot.memory_bytes()).to_string()
        }),
        BinaryBytes(entry.size_bytes).to_string(),
        snapshot.map_or_else(unknown, |snapshot| signed(snapshot.mac(keys)).to_owned()),
        match (&entry.state, entry.poisoned_blocks) {
            (SnapshotState::Complete, Some(blocks @ 1..)) => {
                count(blocks as usize, "poisoned block")
            }
            (SnapshotState::Complete, _) => "complete".to_owned(),
            (SnapshotState::Broken(why), _) => format!("broken: {why}"),
        },
    ]
}

fn entry_json(folder: &SnapshotPath, entry: &SnapshotEntry, keys: Option<&FileKeys>) -> Value {
    let mut value = entry.meta.as_ref().map_or_else(|| json!({}), meta_json);
    let (state, reason) = match &entry.state {
        SnapshotState::Complete => ("complete", None),
        SnapshotState::Broken(why) => ("broken", Some(why)),
    };
    // The folder listing doesn't include a snapshot's memory size or MAC, so we open the file.
    let snapshot = SnapshotFile::open(folder.join(&entry.name)).ok();
    let mac = snapshot.as_ref().map(|snapshot| snapshot.mac(keys));
    let rest = json!({
        "name": entry.name,
        "path": entry.path,
        "bytes": snapshot.as_ref().map(SnapshotFile::memory_bytes),
        "file_bytes": entry.size_bytes,
        "poisoned_blocks": entry.poisoned_blocks,
        "signed": mac.map(Mac::is_signed),
        "mac": mac.map(Mac::name),
        "state": state,
        "reason": reason,
    });
    extend(&mut value, rest);
    value
}

/// Formats the result of a signature check for the SIGNED column.
fn signed(mac: Mac) -> &'static str {
    match mac {
        Mac::Valid => "yes",
        Mac::Wrong => "WRONG",
        Mac::UnknownKey => "unknown key",
        Mac::NotChecked => "not checked",
        Mac::None => "no",
    }
}

/// Converts a snapshot file's header fields to JSON.
fn meta_json(meta: &Meta) -> Value {
    json!({
        "full": meta.is_full(),
        "scheduled": meta.is_scheduled(),
        "kind": meta.kind.word(),
        "created": meta.created().to_string(),
        "created_us": meta.created_us,
        "cluster": meta.cluster,
        "cluster_id": cluster_id(meta),
        "log_index": meta.lineage.log_index,
        "timeline": meta.lineage.timeline,
        "n": meta.n(),
        "k": meta.k_bytes,
        "cut": meta.cut,
        "cut_epoch": meta.cut_epoch,
        "parent": meta.parent.map(|parent| parent.cut),
    })
}

fn servers_json(meta: &Meta) -> Vec<Value> {
    let servers = meta.servers.iter().enumerate().map(|(id, server)| {
        json!({
            "id": id,
            "segment": server.segment,
            "cut_epoch": server.cut_epoch,
            "change_from_epoch": server.change_from_epoch,
        })
    });
    servers.collect()
}

fn chain_json(chain: &Chain, keys: Option<&FileKeys>) -> Vec<Value> {
    let files = chain.files().iter().map(|file| {
        json!({
            "name": file_name(file.path()),
            "full": file.meta().is_full(),
            "cut": file.meta().cut,
            "file_bytes": file.file_bytes(),
            "signed": file.mac(keys).is_signed(),
            "mac": file.mac(keys).name(),
        })
    });
    files.collect()
}

fn extend(value: &mut Value, more: Value) {
    if let (Value::Object(value), Value::Object(more)) = (value, more) {
        value.extend(more);
    }
}

fn chain_state(chain: &Result<Chain, FileError>) -> String {
    match chain {
        Ok(chain) if chain.files().len() > 1 => {
            format!("complete, a chain of {} files", chain.files().len())
        }
        Ok(_) => "complete".to_owned(),
        Err(error) => format!("broken: {error}"),
    }
}

fn servers_table(meta: &Meta) -> String {
    let rows = meta.servers.iter().enumerate().map(|(id, server)| {
        let from = id as u64 * meta.k_bytes;
        let held = match server.change_from_epoch {
            0 => "everything".to_owned(),
            epoch => format!("changes since epoch {epoch}"),
        };
        vec![
            id.to_string(),
            format!("{from:#x}..{:#x}", from + meta.k_bytes),
            server.segment.to_string(),
            server.cut_epoch.to_string(),
            held,
        ]
    });
    table(
        &["SERVER", "ADDRESSES", "SEGMENT", "CUT EPOCH", "HOLDS"],
        rows,
    )
}

fn chain_table(chain: &Chain, keys: Option<&FileKeys>) -> String {
    let rows = chain.files().iter().map(|file| {
        vec![
            file_name(file.path()),
            kind(file.meta()).to_owned(),
            time(file.meta()),
            BinaryBytes(file.memory_bytes()).to_string(),
            BinaryBytes(file.file_bytes()).to_string(),
            signed(file.mac(keys)).to_owned(),
        ]
    });
    table(
        &[
            "CHAIN, NEWEST FIRST",
            "KIND",
            "TIME (UTC)",
            "MEMORY",
            "FILE",
            "SIGNED",
        ],
        rows,
    )
}

fn file_name(path: &Path) -> String {
    path.file_name()
        .unwrap_or(path.as_os_str())
        .to_string_lossy()
        .into_owned()
}

fn kind(meta: &Meta) -> &'static str {
    if meta.is_full() {
        "full"
    } else {
        "incremental"
    }
}

/// Says whether a snapshot was taken by the schedule, at a job's exit, or by a user's command. This
/// decides which later snapshots replace it.
fn maker(meta: &Meta) -> &'static str {
    match meta.kind {
        SnapshotKind::Checkpoint => "command",
        SnapshotKind::Rotating(_) => "command (rotating)",
        SnapshotKind::Scheduled => "schedule",
        SnapshotKind::Finished => "job exit (finished)",
        SnapshotKind::Interrupted => "job exit (interrupted)",
        SnapshotKind::MidStep => "job exit (mid-step)",
    }
}

fn time(meta: &Meta) -> String {
    meta.created().strftime("%Y-%m-%d %H:%M:%S").to_string()
}

/// Formats the cluster ID, which distinguishes clusters with the same name, in hex. We use a string
/// even in JSON, because many parsers keep only 53 bits of a number.
fn cluster_id(meta: &Meta) -> String {
    format!("{:016x}", meta.cluster_id)
}

fn n_by_k(meta: &Meta) -> String {
    if meta.is_on_demand {
        return format!("{} on demand", meta.n());
    }
    format!("{} x {}", meta.n(), format_size(meta.k_bytes))
}

/// Returns the snapshot's compression ratio (memory bytes per stored byte), or `None` if it stores
/// no bytes.
fn ratio(snapshot: &SnapshotFile) -> Option<f64> {
    let stored = snapshot.stored_bytes();
    (stored > 0).then(|| snapshot.memory_bytes() as f64 / stored as f64)
}

fn ratio_text(snapshot: &SnapshotFile) -> String {
    ratio(snapshot).map_or_else(String::new, |ratio| format!(", {ratio:.1} to 1"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreadable_file_has_a_row() {
        let folder = SnapshotPath::from("/nowhere");
        let path = folder.join("demo.mcs").to_path_buf();
        let state = SnapshotState::Broken("its header is damaged".into());
        let entry = SnapshotEntry {
            name: "demo.mcs".into(),
            path,
            meta: None,
            size_bytes: 3,
            state,
            allocations: None,
            has_memory: false,
            poisoned_blocks: None,
        };
        let text = list_table(&folder, std::slice::from_ref(&entry), None);
        assert!(
            text.lines()
                .nth(1)
                .is_some_and(|line| line.starts_with("demo.mcs  ?")),
            "{text}"
        );
        assert!(text.ends_with("broken: its header is damaged"), "{text}");
        let json = entry_json(&folder, &entry, None);
        assert_eq!(
            (&json["state"], &json["file_bytes"]),
            (&json!("broken"), &json!(3))
        );
        assert_eq!(
            (&json["signed"], &json["mac"]),
            (&Value::Null, &Value::Null)
        );
    }
}
