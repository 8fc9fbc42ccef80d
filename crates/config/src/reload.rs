//! The part of a changed mcomp.cfg that a running process can take over.

use crate::config::Config;
use crate::origin::EffectiveValue;

/// Prefixes of the keys that describe the cluster, or the place of its state. A process keeps their
/// first values.
const FIXED: [&str; 4] = ["cluster.", "server.", "snapshot.master", "metadata.dir"];

/// Result of [`Config::reloaded`].
#[derive(Clone, Debug)]
pub struct Reloaded {
    /// The configuration with which the process continues.
    pub config: Config,
    /// Keys that have a new value in `config`.
    pub changed: Vec<String>,
    /// Keys that have a new value in the file, and their old one in `config`.
    pub needs_restart: Vec<String>,
}

impl Config {
    /// Takes over all values of `later` that can change while a process runs.
    #[must_use]
    pub fn reloaded(&self, mut later: Config) -> Reloaded {
        let is_fixed = |key: &str| FIXED.iter().any(|prefix| key.starts_with(prefix));
        let is_new = |new: &&EffectiveValue| {
            !self
                .shown
                .iter()
                .any(|old| old.key == new.key && old.value == new.value)
        };
        let new_keys = later.shown.iter().filter(is_new).map(|new| new.key.clone());
        let (needs_restart, changed) = new_keys.partition(|key| is_fixed(key));
        let in_effect = |old: &EffectiveValue| {
            later
                .shown
                .iter()
                .find(|new| new.key == old.key && !is_fixed(&new.key))
                .unwrap_or(old)
                .clone()
        };
        let shown = self.shown.iter().map(in_effect).collect();
        later.snapshot.master = self.snapshot.master;
        later.metadata.dir.clone_from(&self.metadata.dir);
        let name = self.name.clone();
        let servers = self.servers.clone();
        let config = Config {
            name,
            k: self.k,
            replicas: self.replicas,
            servers,
            shown,
            ..later
        };
        Reloaded {
            config,
            changed,
            needs_restart,
        }
    }
}
