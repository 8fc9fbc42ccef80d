//! The global flags, and everything that commands derive from them: the configuration, the cluster
//! client, and how much to print.

use std::ffi::OsString;
use std::fmt::Display;
use std::fs;
use std::io::{IsTerminal, Write};
use std::path::PathBuf;
use std::sync::{Arc, Once};
use std::time::Duration;

use anyhow::Context;
use mcomp_client::meta::Fence;
use mcomp_client::{Cancellation, Cluster, Error, Options, RenewedSession, Session, ask_seeds};
use mcomp_config::{Config, ConfigError, HostPort, Search, format_duration};
use mcomp_wire::printable;

use crate::flags::{Command, GlobalFlags, LogFormat};

/// The global flags in effect for one command.
#[derive(Clone, Debug)]
pub(crate) struct Globals {
    /// The configuration file given by `--config`.
    pub(crate) config_path: Option<PathBuf>,
    /// The servers given by `--seed`, which can be asked for the cluster's configuration.
    pub(crate) seeds: Vec<HostPort>,
    /// The configuration fetched from a seed server. If set, it is used instead of mcomp.cfg.
    pub(crate) seed_config: Option<Arc<Config>>,
    /// The folder given by `--base-dir`.
    pub(crate) base_dir: Option<PathBuf>,
    /// Whether to print JSON.
    pub(crate) json: bool,
    /// How long a request may go without progress before it fails.
    pub(crate) timeout: Option<Duration>,
    /// Whether to use TCP even for servers on this machine.
    pub(crate) remote: bool,
    /// The fencing token to attach to our reads and writes, from `--fence` or `$MCOMP_FENCE`.
    pub(crate) fence: Option<Fence>,
    /// Whether to print only errors.
    pub(crate) quiet: bool,
    /// Number of `-v` flags.
    pub(crate) verbose: u8,
    pub(crate) log_format: LogFormat,
    /// The REPL's shared session with the cluster, if this command was entered in the REPL.
    pub(crate) repl: Option<Arc<RenewedSession>>,
}

impl From<GlobalFlags> for Globals {
    fn from(flags: GlobalFlags) -> Globals {
        Globals {
            config_path: flags.config,
            seeds: flags.seed,
            seed_config: None,
            base_dir: flags.base_dir,
            json: flags.json,
            timeout: flags.timeout,
            remote: flags.remote,
            fence: flags.fence,
            quiet: flags.quiet,
            verbose: flags.verbose,
            log_format: flags.log_format,
            repl: None,
        }
    }
}

/// Whether a command that uses the memory is a step of a job's script. It then waits out an outage
/// like the job's other programs, instead of reporting it.
pub(crate) fn is_job_step(config: &Config) -> bool {
    config.is_scratch() && config.client().has_default_timeout
}

impl Globals {
    /// Returns the globals to run `command` with. If the command only talks to a running cluster
    /// and seed servers were given, this fetches the configuration from them.
    pub(crate) fn for_command(&self, command: &Command) -> anyhow::Result<Globals> {
        if command.is_client() {
            self.with_seeds()
        } else {
            Ok(Globals {
                seed_config: None,
                ..self.clone()
            })
        }
    }

    /// Returns a copy that uses the configuration from the seed servers, if any were given. The
    /// seeds are contacted only if we haven't fetched that configuration yet.
    pub(crate) fn with_seeds(&self) -> anyhow::Result<Globals> {
        let search = self.search();
        let seeds = search.seeds(self.seeds.clone())?;
        let seed_config = if seeds.is_empty() {
            None
        } else if let Some(known) = &self.seed_config {
            Some(Arc::clone(known))
        } else {
            let client_config = Config::of_client(seeds, &search)?;
            Some(Arc::new(ask_seeds(
                client_config,
                &Cancellation::default(),
            )?))
        };
        Ok(Globals {
            seed_config,
            ..self.clone()
        })
    }

    /// Whether seed servers were given, either with `--seed` or in the environment.
    pub(crate) fn has_seeds(&self) -> bool {
        self.search()
            .seeds(self.seeds.clone())
            .is_ok_and(|seeds| !seeds.is_empty())
    }

    fn search(&self) -> Search {
        let mut search = Search::of_process(self.config_path.clone());
        search.overrides.base_dir = self.base_dir.clone();
        if let Some(timeout) = self.timeout {
            search
                .overrides
                .flags
                .push(("client.timeout".into(), format_duration(timeout)));
        }
        if self.remote {
            let off = ["client.segment", "client.unix"].map(|key| (key.into(), "false".into()));
            search.overrides.flags.extend(off);
        }
        search
    }

    /// Loads the configuration, with any overrides from the flags applied.
    pub(crate) fn config(&self) -> Result<Config, ConfigError> {
        if let Some(config) = &self.seed_config {
            return Ok(Config::clone(config));
        }
        let config = Config::load(&self.search())?;
        // A command may load the configuration several times, but should warn only once.
        static WARNED: Once = Once::new();
        WARNED.call_once(|| {
            for file in config.distrusted() {
                self.note(format_args!("WARNING: {file}"));
            }
        });
        Ok(config)
    }

    /// Loads the configuration for a long-running process such as a server, first creating the
    /// `--base-dir` folder if necessary.
    pub(crate) fn config_of_process(&self) -> anyhow::Result<Config> {
        if let Some(base_dir) = &self.base_dir {
            fs::create_dir_all(base_dir)
                .with_context(|| format!("cannot create the folder {}", base_dir.display()))?;
        }
        Ok(self.config()?)
    }

    /// Combines the flags on one REPL line with the REPL's own flags, which act as defaults.
    ///
    /// A line that selects another cluster or changes the connection settings cannot share the
    /// REPL's session, so it makes its own connections.
    pub(crate) fn with_line(&self, line: GlobalFlags) -> Globals {
        let has_cluster = line.config.is_some() || !line.seed.is_empty();
        let turns_remote_on = line.remote && !self.remote;
        let needs_own_session = has_cluster
            || turns_remote_on
            || line.base_dir.is_some()
            || line.timeout.is_some()
            || line.fence.is_some();
        let (seed_config, repl) = if needs_own_session {
            (None, None)
        } else {
            (self.seed_config.clone(), self.repl.clone())
        };
        Globals {
            config_path: if has_cluster {
                line.config
            } else {
                self.config_path.clone()
            },
            seeds: if has_cluster {
                line.seed
            } else {
                self.seeds.clone()
            },
            seed_config,
            base_dir: line.base_dir.or_else(|| self.base_dir.clone()),
            json: line.json || self.json,
            timeout: line.timeout.or(self.timeout),
            remote: line.remote || self.remote,
            fence: line.fence.or(self.fence),
            quiet: line.quiet || self.quiet,
            verbose: self.verbose,
            log_format: self.log_format,
            repl,
        }
    }

    /// Returns a client for the configured cluster, or the REPL's client inside the REPL.
    /// Connections are opened lazily by the first request.
    pub(crate) fn cluster(&self) -> anyhow::Result<Cluster> {
        if let Some(repl) = &self.repl {
            return Ok(repl.cluster().clone());
        }
        let config = self.config()?;
        if is_job_step(&config) {
            return Ok(self.with_fence(Cluster::with_options(Options::from_config(&config))?));
        }
        self.cluster_of(&config)
    }

    /// Returns a client for the cluster in `config` that attaches the `--fence` token, if any, to
    /// its requests.
    pub(crate) fn cluster_of(&self, config: &Config) -> anyhow::Result<Cluster> {
        Ok(self.with_fence(Cluster::for_command(config)?))
    }

    fn with_fence(&self, cluster: Cluster) -> Cluster {
        match self.fence {
            Some(fence) => cluster.fenced(fence),
            None => cluster,
        }
    }

    /// Returns the session for a command's allocations, leases and locks. The caller should pass it
    /// to [`Globals::close`] when it is done.
    ///
    /// A standalone command opens its own session. In the REPL, the lines share one (unless their
    /// flags change the connection settings), so the servers see a single program. Their
    /// allocations then have the same owner, and are orphaned only if that session is lost.
    pub(crate) fn session(&self, cluster: &Cluster) -> Result<Arc<Session>, Error> {
        match &self.repl {
            Some(repl) => repl.current(),
            None => cluster.session().map(Arc::new),
        }
    }

    /// Closes `session`, unless it belongs to the REPL.
    pub(crate) fn close(&self, session: Arc<Session>) -> Result<(), Error> {
        match Arc::into_inner(session) {
            Some(session) if self.repl.is_none() => session.close(),
            _ => Ok(()),
        }
    }

    /// The flags that make a child `mcomp` process use the same base folder and log settings as
    /// this one.
    pub(crate) fn child_flags(&self) -> Vec<OsString> {
        let mut flags: Vec<OsString> = Vec::new();
        if let Some(base_dir) = &self.base_dir {
            flags.extend(["--base-dir".into(), base_dir.into()]);
        }
        if self.quiet {
            flags.push("--quiet".into());
        }
        if self.log_format == LogFormat::Json {
            flags.extend(["--log-format".into(), "json".into()]);
        }
        flags.extend((0..self.verbose).map(|_| "--verbose".into()));
        flags
    }

    /// Whether to show progress, which we do only if stderr is a terminal and neither `--quiet` nor
    /// `--json` is set.
    pub(crate) fn shows_progress(&self) -> bool {
        !self.quiet && !self.json && std::io::stderr().is_terminal()
    }

    /// Prints a note as one line on stderr, unless `--quiet` is set. Ignores a closed stderr.
    pub(crate) fn note(&self, text: impl Display) {
        if !self.quiet {
            let _ = writeln!(std::io::stderr(), "{}", printable::line(&text.to_string()));
        }
    }

    /// Prints a note that is meant only for interactive users. Like a progress bar, it is omitted
    /// in scripts.
    pub(crate) fn note_on_terminal(&self, text: impl Display) {
        if self.shows_progress() {
            self.note(text);
        }
    }
}
