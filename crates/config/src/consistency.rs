//! Checks the rules that span several values, such as that `cluster.n` matches the server list and
//! that no endpoint is used twice. A check is skipped if a value that it needs is already invalid.

use std::collections::BTreeMap;

use crate::config::SnapshotConfig;
use crate::endpoint::HostPort;
use crate::raw::{RawConfig, RawEntry};
use crate::size::BLOCK_BYTES;

/// Maximum size of the address space. It is far below 2^63, so adding a length to an address can't
/// overflow.
const SPACE_BYTES_MAX: u64 = 1 << 60;

/// Runs all checks that span several values, and records their problems in `raw`. An argument is
/// `None` if that value has already failed validation.
pub(crate) fn check_consistency(
    raw: &mut RawConfig,
    k: Option<u64>,
    n: Option<u32>,
    replicas: Option<u32>,
    snapshot: Option<&SnapshotConfig>,
) {
    if let Some(n) = n {
        check_count(raw, n);
    }
    if let (Some(replicas), Some(n)) = (replicas, n)
        && replicas > n
    {
        let text = format!("{replicas} replicas need {replicas} servers, but there are only {n}");
        reject_key(raw, "cluster.replicas", text);
    }
    if let (Some(k), Some(n)) = (k, n) {
        check_space(raw, k, n);
    }
    if let Some(snapshot) = snapshot {
        check_master(raw, snapshot.master);
        if snapshot.every.is_some() {
            check_snapshotters(raw);
        }
    }
    check_duplicates(raw);
}

fn check_count(raw: &mut RawConfig, n: u32) {
    let listed = raw.servers.len();
    if listed == n as usize {
        return;
    }
    let text = match listed {
        0 => format!("{n} servers, but the file lists none: write [[server]] once for each"),
        _ => format!(
            "{n} servers, but the file lists {listed} [[server]]: write n = {listed}, or correct \
             the list"
        ),
    };
    reject_key(raw, "cluster.n", text);
}

fn check_space(raw: &mut RawConfig, k: u64, n: u32) {
    let space = k.checked_mul(u64::from(n));
    if space.is_none_or(|space| space > SPACE_BYTES_MAX) {
        let max = SPACE_BYTES_MAX / u64::from(n) / BLOCK_BYTES * BLOCK_BYTES;
        let text = format!(
            "{k} bytes on each of {n} servers are more than 2^60 in all: write at most {max}"
        );
        reject_key(raw, "cluster.k", text);
    }
}

fn check_master(raw: &mut RawConfig, master: u32) {
    let listed = raw.servers.len();
    if listed > 0 && master as usize >= listed {
        let text = format!("{master} is not a server: ids are 0 to {}", listed - 1);
        reject_key(raw, "snapshot.master", text);
    }
}

fn check_snapshotters(raw: &mut RawConfig) {
    for id in 0..raw.servers.len() {
        let server = &raw.servers[id];
        if server.snapshot.is_none() {
            let line = server.line;
            let text = "is missing, and snapshots are scheduled: write snapshot = \"host:port\", \
                        or snapshot.every = \"off\"";
            raw.reject_in_file(line, &format!("server.{id}.snapshot"), text);
        }
    }
}

fn check_duplicates(raw: &mut RawConfig) {
    // Maps each endpoint seen so far to the key that uses it, for the error message.
    let mut taken: BTreeMap<String, String> = BTreeMap::new();
    for endpoint_use in endpoint_uses(raw) {
        let EndpointUse {
            key,
            endpoint,
            entry,
            ..
        } = &endpoint_use;
        let place = if taken.contains_key(endpoint.as_str()) {
            endpoint.to_string()
        } else {
            endpoint_use.place(raw)
        };
        if let Some(by) = taken.get(&place) {
            let text = format!("{endpoint} is already used by {by}: give each process its own");
            raw.reject(key, entry, text);
        } else {
            let line = entry
                .line
                .map_or(String::new(), |line| format!(" at line {line}"));
            taken.insert(place, format!("{key}{line}"));
        }
    }
}

/// One valid endpoint in a `[[server]]` entry.
struct EndpointUse {
    /// The ID of the server whose entry contains the endpoint.
    id: usize,
    key: String,
    endpoint: HostPort,
    entry: RawEntry,
    is_http: bool,
}

impl EndpointUse {
    /// Returns the string by which we detect duplicate endpoints. Each machine has its own loopback
    /// interface, so we qualify a loopback HTTP endpoint with the server's host. Servers on
    /// different hosts can then use the same one.
    fn place(&self, raw: &RawConfig) -> String {
        let is_loopback = self.endpoint.ip().is_some_and(|ip| ip.is_loopback());
        let is_loopback = is_loopback || self.endpoint.as_str().starts_with("localhost:");
        let address = raw.servers[self.id]
            .address
            .as_ref()
            .and_then(|entry| entry.value.endpoint().ok());
        match address {
            Some(address) if self.is_http && is_loopback => {
                let host = address
                    .as_str()
                    .rsplit_once(':')
                    .map_or("", |(host, _)| host);
                format!("{} of {host}", self.endpoint)
            }
            _ => self.endpoint.to_string(),
        }
    }
}

/// Returns all valid endpoints in the server list, with the HTTP endpoints last.
fn endpoint_uses(raw: &RawConfig) -> Vec<EndpointUse> {
    let mut endpoint_uses = Vec::new();
    for (id, server) in raw.servers.iter().enumerate() {
        for (name, entry) in [
            ("address", &server.address),
            ("snapshot", &server.snapshot),
            ("http", &server.http),
            ("snapshot_http", &server.snapshot_http),
        ] {
            let Some(entry) = entry else { continue };
            if let Ok(endpoint) = entry.value.endpoint() {
                let key = format!("server.{id}.{name}");
                endpoint_uses.push(EndpointUse {
                    id,
                    key,
                    endpoint,
                    entry: entry.clone(),
                    is_http: name.ends_with("http"),
                });
            }
        }
    }
    endpoint_uses.sort_by_key(|endpoint_use| endpoint_use.is_http);
    endpoint_uses
}

/// Records a problem with a key, which must have a value.
fn reject_key(raw: &mut RawConfig, dotted: &str, text: String) {
    let entry = raw.entries[dotted].clone();
    raw.reject(dotted, &entry, text);
}
