//! Finds the cluster that a program is meant to use, in the same way as Python, C and the command.

use std::path::Path;

use mcomp_config::{Config, RunningScratch, Search};
use mcomp_net::Cancellation;

use crate::members::ask_seeds;
use crate::transport::outage::warn;
use crate::{Cluster, Error, Options};

/// What the user of a program can do if we find no configuration.
const REMEDY: &str = "name a cluster's mcomp.cfg in $MCOMP_CONFIG, write one with `mcomp config \
                      init`, or run this program with `mcomp scratch -- PROGRAM`";

/// # Connecting
impl Cluster {
    /// Creates a client for the cluster that the first of these describes:
    ///
    /// 1. the server addresses in `$MCOMP_SEEDS`;
    /// 2. the file in `$MCOMP_CONFIG`, which `mcomp scratch -- PROGRAM` sets;
    /// 3. `./mcomp.cfg`, `~/.config/mcomp/mcomp.cfg` or `/etc/mcomp/mcomp.cfg`.
    ///
    /// Connections are opened by the first call that needs each server. To name a file or to change
    /// a setting, pass [`Options`] to [`Cluster::with_options`].
    ///
    /// # Errors
    ///
    /// - [`Error::Options`]: there is no valid configuration. The message says where we looked.
    /// - [`Error::File`]: the cluster's secret can't be read.
    /// - With seeds, the error of a seed if none of them replies.
    pub fn from_env() -> Result<Cluster, Error> {
        Cluster::with_options(Options::from_env()?)
    }
}

impl Options {
    /// Returns the options that [`Cluster::from_env`] uses, or fails as it does.
    pub fn from_env() -> Result<Options, Error> {
        Options::find(&Search::of_process(None))
    }

    /// Like [`Options::from_env`], but reads this mcomp.cfg or bundle.
    pub fn from_file(path: impl AsRef<Path>) -> Result<Options, Error> {
        Options::find(&Search::of_process(Some(path.as_ref().to_owned())))
    }

    fn find(search: &Search) -> Result<Options, Error> {
        let line = |running: &RunningScratch| format!("export MCOMP_CONFIG={:?}", running.config);
        let config = Config::of_client(Vec::new(), search)
            .map_err(|error| Error::Options(error.to_string_with(REMEDY, line)))?;
        for file in config.distrusted() {
            warn(&file.to_string());
        }
        let config = ask_seeds(config, &Cancellation::default())?;
        Ok(Options::from_config(&config))
    }
}
