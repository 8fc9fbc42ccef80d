//! Reloads the configuration in a running process, and separates the changes that can take effect
//! from those that need a restart.

use crate::config::Config;
use crate::origin::EffectiveValue;

/// Prefixes of the keys that a reload can't change, because they define the cluster's layout or
/// where its state is stored.
const FIXED: [&str; 4] = ["cluster.", "server.", "snapshot.master", "metadata.dir"];

/// The result of [`Config::reloaded`].
#[derive(Clone, Debug)]
pub struct Reloaded {
    /// The configuration that the process should use from now on.
    pub config: Config,
    /// The keys whose new values have taken effect in `config`.
    pub changed: Vec<String>,
    /// The keys that changed in the file, but keep their old values until the process restarts.
    pub needs_restart: Vec<String>,
}

impl Config {
    /// Applies `later`, a newer version of this configuration, except for the keys that can't
    /// change while a process is running.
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
            is_on_demand: self.is_on_demand,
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
