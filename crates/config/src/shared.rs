//! Selects the settings that should be the same on all machines of a cluster. Running processes
//! report them in their status, and `mcomp health` compares them.
//!
//! We leave out everything that can legitimately differ: paths, the server list, user IDs, logging,
//! busy polling, and the settings of clients and pagers. The `[cluster]` section needs no
//! comparison, because the handshake rejects a process that disagrees about it. None of the values
//! is secret.

use std::collections::BTreeMap;
use std::path::Path;

use crate::config::Config;
use crate::origin::{EffectiveValue, Origin, Value};
use crate::scalar::Scalar;

/// Where a system-wide installation keeps its data. `mcomp join` prepends this folder to relative
/// paths, because it is the only one that all of the sandboxed systemd units can write to.
pub const DATA_FOLDER: &str = "/var/lib/mcomp";

const BACKUP: &str = "snapshot.backup";

/// Whether a setting may differ on a machine that overrides it with an environment variable or a
/// flag.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    /// The setting decides what happens to the data, so it must be the same everywhere. We report a
    /// mismatch even if it comes from an environment variable or a flag.
    Policy,
    /// The setting may be tuned per machine. If a process overrides it with an environment variable
    /// or a flag, we leave that process's value out of the comparison between machines.
    Tuning,
}

use Scope::{Policy, Tuning};

/// The settings that we compare across all servers, by their key in mcomp.cfg.
const OF_SERVERS: &[(&str, Scope)] = &[
    ("snapshot.hold_max", Tuning),
    ("snapshot.time_limit", Tuning),
    ("metadata.placement", Policy),
    ("limits.max_connections", Tuning),
    ("limits.max_connections_per_address", Tuning),
    ("limits.handshake_timeout", Tuning),
    ("limits.frame_timeout", Tuning),
    ("limits.write_timeout", Tuning),
    ("limits.retry_window", Tuning),
    ("limits.buffer_budget", Tuning),
    ("mapping.lease", Policy),
    ("mapping.give_up", Policy),
    ("mapping.on_loss", Policy),
    ("security.encrypt", Tuning),
];

/// The settings that we compare across all snapshot processes, by their key in mcomp.cfg.
const OF_SNAPSHOTTERS: &[(&str, Scope)] = &[
    ("snapshot.master", Policy),
    ("snapshot.every", Policy),
    ("snapshot.keep", Policy),
    ("snapshot.full_every", Tuning),
    ("snapshot.level", Tuning),
    ("snapshot.hold_max", Tuning),
    ("snapshot.time_limit", Tuning),
    (BACKUP, Policy),
    ("snapshot.s3_endpoint", Tuning),
    ("snapshot.s3_region", Tuning),
    ("snapshot.restore_on_loss", Policy),
    ("security.encrypt", Tuning),
];

impl Config {
    /// Returns the cluster-wide settings that a server runs with, by key.
    pub fn server_settings(&self) -> BTreeMap<String, String> {
        self.shared_settings(OF_SERVERS)
    }

    /// Returns the cluster-wide settings that a snapshot process runs with, by key.
    pub fn snapshotter_settings(&self) -> BTreeMap<String, String> {
        self.shared_settings(OF_SNAPSHOTTERS)
    }

    /// Returns the keys whose values come from an environment variable or a flag.
    pub fn overridden_keys(&self) -> Vec<String> {
        let overridden = self.shown.iter().filter(|shown| is_overridden(shown));
        overridden.map(|shown| shown.key.clone()).collect()
    }

    fn shared_settings(&self, keys: &[(&str, Scope)]) -> BTreeMap<String, String> {
        let mut settings = BTreeMap::new();
        for &(key, scope) in keys {
            let shown = self.shown.iter().find(|shown| shown.key == key);
            let shown = shown.expect("every key has an effective value");
            let mut value = shown.value.to_string();
            let is_folder = key == BACKUP && Path::new(&value).is_absolute();
            if is_overridden(shown) && (scope == Tuning || is_folder) {
                continue;
            }
            if is_folder && let Some(Ok(written)) = self.file_values.get(key).map(Scalar::text) {
                // A relative backup path resolves to a different absolute path on each machine, so
                // we compare the path as the operator wrote it. That means removing `DATA_FOLDER`,
                // which `mcomp join` may have prepended. Joining the two first also makes
                // `./copies/` equal to `copies`.
                let path = Path::new(DATA_FOLDER).join(written);
                value = path
                    .strip_prefix(DATA_FOLDER)
                    .unwrap_or(&path)
                    .display()
                    .to_string();
            } else if shown.value == Value::Null {
                value = "none".to_owned();
            }
            settings.insert(key.to_owned(), value);
        }
        settings
    }
}

fn is_overridden(shown: &EffectiveValue) -> bool {
    matches!(shown.origin, Origin::Variable(_) | Origin::Flag)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys::KEYS;
    use crate::search::Overrides;

    /// The keys that we have decided not to compare, for the reasons at the top of this file.
    const NOT_COMPARED: &str = "
        cluster.name cluster.k cluster.n cluster.replicas
        snapshot.dir snapshot.key_file metadata.dir
        client.timeout client.connect_timeout client.max_connections
        client.unix client.segment client.checksum
        mapping.wait_max mapping.cache mapping.users
        spin.server spin.client
        security.secret_file security.server_user
        trace.log_level trace.op_log trace.slow_request";

    #[test]
    fn every_key_is_either_compared_or_exempt() {
        let compared = settings("/grid", "", &[]);
        for key in KEYS.map(|key| key.dotted) {
            let is_exempt = NOT_COMPARED.split_whitespace().any(|name| name == key);
            assert!(
                compared.contains_key(key) != is_exempt,
                "decide whether {key} must be the same on all machines: list it either in \
                 OF_SERVERS or OF_SNAPSHOTTERS, or in NOT_COMPARED"
            );
        }
    }

    /// Returns all shared settings of a file in `folder`.
    fn settings(folder: &str, keys: &str, variables: &[(&str, &str)]) -> BTreeMap<String, String> {
        let text = format!(
            "cluster = {{ name = 'a', k = 4096, n = 1 }}\n{keys}\n[[server]]\naddress = \
             'a:1'\nsnapshot = 'a:2'"
        );
        let variables = variables.iter();
        let overrides = Overrides {
            environment: variables
                .map(|(name, value)| (name.into(), value.into()))
                .collect(),
            ..Overrides::default()
        };
        let config =
            Config::parse(&text, &Path::new(folder).join("mcomp.cfg"), &overrides).unwrap();
        let mut settings = config.server_settings();
        settings.extend(config.snapshotter_settings());
        settings
    }

    #[test]
    fn spelling_and_local_paths_make_no_difference() {
        let operator = settings(
            "/grid",
            "snapshot = { backup = './copies/', every = '60s' }",
            &[],
        );
        let installed =
            "snapshot = { backup = '/var/lib/mcomp/copies', every = '1min', dir = '/a' }";
        assert_eq!(settings("/etc/mcomp", installed, &[]), operator);
        assert_eq!(operator[BACKUP], "copies");
    }

    #[test]
    fn only_overrides_of_policies_are_reported() {
        let variables = [
            ("MCOMP_SNAPSHOT_KEEP", "3"),
            ("MCOMP_SNAPSHOT_LEVEL", "3"),
            ("MCOMP_SNAPSHOT_BACKUP", "/mnt/copies"),
        ];
        let settings = settings("/grid", "", &variables);
        assert_eq!(settings["snapshot.keep"], "3");
        assert!(!settings.contains_key("snapshot.level") && !settings.contains_key(BACKUP));
    }
}
