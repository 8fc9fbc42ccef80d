//! Reads a bundle for `mcomp join`, and runs the checks that don't depend on this machine's state.

use std::fs::File;
use std::io::{self, IsTerminal, Read};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::Context;
use mcomp_config::{Config, HostPort, Overrides, SECRET_FILE_KEY};
use mcomp_net::auth::Keyring;
use mcomp_net::bundle::{Bundle, MAX_BYTES};
use mcomp_net::private::check_not_planted;
use mcomp_server::segment_spec;
use mcomp_wire::{ClusterProcess, Role};

use super::CONFIG_FILE;
use super::destination::Destination;
use crate::commands::bundle::history::History;
use crate::commands::key_folder::failed;
use crate::exit::{CliError, Exit};
use crate::globals::Globals;
use crate::secret_file;

/// A bundle that has been parsed and validated.
///
/// - Its secret contains keys for all roles that the machine needs.
/// - `ids` is empty if and only if it is the client bundle.
pub(super) struct Contents {
    pub(super) bundle: Bundle,
    pub(super) keyring: Keyring,
    pub(super) history: History,
    /// The mcomp.cfg to install, both parsed and as text. It refers to the secret file in
    /// the destination folder.
    pub(super) config: Config,
    pub(super) config_text: String,
    /// The IDs of the servers that run on the bundle's host.
    pub(super) ids: Vec<u32>,
}

impl Contents {
    /// Reads and validates the bundle at `path`. Reads from stdin if `path` is `None` or `-`.
    pub(super) fn read(
        globals: &Globals,
        path: Option<&Path>,
        destination: &Destination,
    ) -> anyhow::Result<Contents> {
        let (name, bytes) = match path.filter(|path| *path != Path::new("-")) {
            Some(path) => (path, read_file(globals, path)?),
            None => (Path::new("stdin"), read_stdin()?),
        };
        Contents::check(&bytes, name, destination)
            .with_context(|| format!("cannot use {}", name.display()))
    }

    /// Returns the processes that run on the bundle's host: first the servers, then the snapshot
    /// processes.
    pub(super) fn processes(&self) -> impl Iterator<Item = ClusterProcess> {
        let snapshotters = self.ids.iter().map(|id| ClusterProcess::Snapshotter(*id));
        let all = self
            .ids
            .iter()
            .map(|id| ClusterProcess::Server(*id))
            .chain(snapshotters);
        all.filter(|process| self.address(*process).is_some())
    }

    /// Whether a process that was started with the `installed` configuration has to be restarted,
    /// rather than reloaded, to pick up this bundle. A reload can't change a process's own
    /// `[[server]]` entry, or which snapshot process is the master.
    pub(super) fn needs_restart(&self, process: ClusterProcess, installed: &Config) -> bool {
        let has_new_entry =
            installed.server(process.id()).ok() != self.config.server(process.id()).ok();
        let has_new_master = installed.snapshot().master != self.config.snapshot().master;
        let is_snapshotter = matches!(process, ClusterProcess::Snapshotter(_));
        has_new_entry || (is_snapshotter && has_new_master)
    }

    /// Returns a comma-separated list of the configuration keys whose values differ between this
    /// bundle and the `installed` configuration, or `None` if there is no difference.
    pub(super) fn changed_keys(&self, installed: &Config) -> Option<String> {
        let reloaded = installed.reloaded(self.config.clone());
        let keys = [reloaded.changed, reloaded.needs_restart].concat();
        (!keys.is_empty()).then(|| keys.join(", "))
    }

    /// Returns the addresses of all processes on the bundle's host.
    pub(super) fn addresses(&self) -> impl Iterator<Item = &HostPort> {
        self.processes().filter_map(|process| self.address(process))
    }

    fn address(&self, process: ClusterProcess) -> Option<&HostPort> {
        let entry = self.config.server(process.id()).ok()?;
        match process {
            ClusterProcess::Server(_) => Some(&entry.address),
            ClusterProcess::Snapshotter(_) => entry.snapshot.as_ref(),
        }
    }

    fn check(bytes: &[u8], name: &Path, destination: &Destination) -> anyhow::Result<Contents> {
        let bundle = Bundle::parse(bytes).map_err(bad)?;
        let keyring = Keyring::parse(&bundle.secret)
            .map_err(|error| bad(format!("its secret is wrong: {error}")))?;
        let history = History::parse(&bundle.history).ok_or_else(|| {
            bad("its settings have no version: make it again with `mcomp bundle`")
        })?;
        let mut draft = Config::parse(&bundle.config, name, &Overrides::default())?.draft();
        draft.set_text(SECRET_FILE_KEY, secret_file::NAME);
        destination.adapt(&mut draft);
        let config_text = format!("{}{draft}", history.newest().stamp());
        let config = Config::parse(
            &config_text,
            &destination.path().join(CONFIG_FILE),
            &Overrides::default(),
        )?;
        segment_spec(&config, 0).sizes()?;
        let is_own = |id: &u32| Some(config.servers()[*id as usize].address.host()) == bundle.host;
        let ids = (0..config.n()).filter(is_own).collect();
        let contents = Contents {
            bundle,
            keyring,
            history,
            config,
            config_text,
            ids,
        };
        contents.check_roles()?;
        Ok(contents)
    }

    fn check_roles(&self) -> Result<(), CliError> {
        let roles = match &self.bundle.host {
            Some(host) if self.ids.is_empty() => {
                return Err(bad(format!("it lists no server on its host {host:?}")));
            }
            Some(_) => Role::ALL,
            None => &[Role::Client],
        };
        match secret_file::missing_role(&self.keyring, roles) {
            Some(role) => Err(bad(format!("its secret has no key for the role {role}"))),
            None => Ok(()),
        }
    }
}

fn read_stdin() -> Result<Vec<u8>, CliError> {
    if io::stdin().is_terminal() {
        return Err(CliError::usage(
            "there is no bundle: name its file, or send it to stdin",
        ));
    }
    read_limited(io::stdin()).map_err(failed("read", "stdin".as_ref()))
}

/// Reads a bundle file. Fails if it is world-writable, or if another user could have planted it in
/// a shared folder such as /tmp. We don't require the file to belong to the current user, because
/// root often installs a bundle that an ordinary user has copied to the machine.
fn read_file(globals: &Globals, path: &Path) -> Result<Vec<u8>, CliError> {
    let is_callers = |file: &File| {
        let owner = file.metadata().map(|metadata| metadata.uid().to_string());
        owner.is_ok_and(|owner| std::env::var("SUDO_UID") == Ok(owner))
    };
    let file = File::open(path).map_err(failed("read", path))?;
    if !is_callers(&file) {
        check_not_planted(path).map_err(failed("use", path))?;
    }
    let metadata = file.metadata().map_err(failed("read", path))?;
    let mode = if metadata.is_file() {
        metadata.mode() & 0o7777
    } else {
        0
    };
    if mode & 0o002 != 0 {
        let text = format!(
            "{} has mode {mode:04o}, so any user may have changed it: copy it again",
            path.display()
        );
        return Err(CliError::new(Exit::NOT_PERMITTED, "denied", text));
    }
    if mode & 0o077 != 0 {
        globals.note(format_args!(
            "WARNING: other users have access to the keys in {}: remove it",
            path.display()
        ));
    }
    read_limited(file).map_err(failed("read", path))
}

/// Reads at most `MAX_BYTES`. Truncating a longer input cuts off the bundle's checksum, so parsing
/// will reject it as damaged.
fn read_limited(input: impl Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    input.take(MAX_BYTES).read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn bad(reason: impl ToString) -> CliError {
    CliError::new(Exit::BAD_DATA, "bad_data", reason.to_string())
}
