//! Compares the options of a program that joins a named cluster with those of its start.

use std::collections::BTreeMap;
use std::path::Path;

use mcomp_config::{format_duration, format_size};
use serde::{Deserialize, Serialize};

use crate::Error;
use crate::scratch::options::{DEFAULT_KEEP, ScratchOptions};
use crate::scratch::plan::ScratchPlan;
use crate::scratch::snapshots::{is_same_folder, local_path};

/// Options by name, each in a canonical form that its flag accepts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings(BTreeMap<String, String>);

impl Settings {
    /// Returns the options that the user has given.
    pub(super) fn given(options: &ScratchOptions) -> Result<Settings, Error> {
        if options.on.is_some() || options.launcher.is_some() || options.remote_workers {
            return Err(Error::Usage(
                "a named cluster stays on this machine, so it takes no launcher=, no workers=, \
                 and no on= (--on) but \"here\": to keep data on several machines, install a \
                 permanent cluster with `mcomp init`"
                    .into(),
            ));
        }
        let mut settings = Settings::default();
        settings.set("servers", options.servers);
        settings.set("size", options.size.map(size_text));
        settings.set("replicas", options.replicas);
        settings.set("interface", options.interface.as_ref());
        settings.set("ports", options.ports);
        settings.set_path("snapshots", options.snapshots.as_deref())?;
        settings.set_path("resume", options.resume.as_deref())?;
        settings.set("every", options.every.map(format_duration));
        settings.set("keep", options.keep);
        settings.set("compress", options.compress);
        settings.set("encrypt", options.encrypt);
        Ok(settings)
    }

    /// Returns the options of a cluster that has started, including its defaults.
    pub(super) fn in_effect(
        options: &ScratchOptions,
        plan: &ScratchPlan,
    ) -> Result<Settings, Error> {
        Settings::given(&ScratchOptions {
            servers: Some(plan.servers),
            size: plan.fixed_size(),
            replicas: options.replicas.or(Some(1)),
            snapshots: plan.snapshots.folder.clone(),
            keep: options.keep.or(Some(DEFAULT_KEEP)),
            compress: options.compress.or(Some(true)),
            encrypt: options.encrypt.or(Some(true)),
            ..options.clone()
        })
    }

    /// Returns the value of the option `key`.
    pub fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key).map(String::as_str)
    }

    /// Returns the flags of `mcomp scratch` that select these options.
    pub(super) fn flags(&self) -> impl Iterator<Item = String> {
        self.0.iter().map(|(key, value)| format!("--{key}={value}"))
    }

    /// Describes each of these options that differs from those of a `running` cluster.
    pub(super) fn contradictions(&self, running: &Settings) -> Vec<String> {
        let mut found = Vec::new();
        for (key, wanted) in &self.0 {
            match running.get(key) {
                Some(actual) if is_same(key, actual, wanted) => {}
                Some(actual) => found.push(format!("{key}={actual} instead of {key}={wanted}")),
                None => found.push(format!("no {key} instead of {key}={wanted}")),
            }
        }
        found
    }

    fn set(&mut self, key: &str, value: Option<impl ToString>) {
        if let Some(value) = value {
            self.0.insert(key.to_owned(), value.to_string());
        }
    }

    fn set_path(&mut self, key: &str, path: Option<&Path>) -> Result<(), Error> {
        let Some(path) = path else {
            return Ok(());
        };
        let absolute = local_path(path)?;
        let Some(text) = absolute.to_str() else {
            let text = format!("cannot use {absolute:?} for snapshots: choose a path in UTF-8");
            return Err(Error::Usage(text));
        };
        self.set(key, Some(text));
        Ok(())
    }
}

fn size_text(bytes: u64) -> String {
    format_size(bytes).replace(' ', "")
}

/// Compares two values of the option `key`. One folder can have several paths.
fn is_same(key: &str, first: &str, second: &str) -> bool {
    if !matches!(key, "snapshots" | "resume") {
        return first == second;
    }
    is_same_folder(Path::new(first), Path::new(second))
}
