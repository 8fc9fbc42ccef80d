//! Works out how the cluster is installed, so that the commands in our remedies can be run exactly
//! as printed.
//!
//! We add whatever `--config` flag and `sudo` prefix a command needs to work from any directory. To
//! start a process, we recommend its supervisor (`mcomp up` or systemd) if it has one. The servers
//! that replied tell us how they were started, and we assume that the other machines are set up the
//! same way.
//!
//! These functions read /proc and systemd unit files, so don't call them while holding a lock.

use std::cell::Cell;
use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use mcomp_client::Cause;
use mcomp_client::admin::ServerStatus;
use mcomp_config::{Config, HostPort};
use mcomp_net::auth::Keyring;
use mcomp_net::{Cancellation, is_local, own_user};
use mcomp_shm::segment_owner;
use mcomp_wire::control::Launch;
use mcomp_wire::{ClusterProcess, Needs, Remedy, Role, ShellCommand, Supervision, shell_word};

use crate::process::ProcessStatus;
use crate::sockets::{abstract_names, holder_of_tcp, is_frozen};
use crate::units;

const ROOT: u32 = 0;

/// How long a remedy waits for the DNS, which might be the very problem that we are reporting.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// What we know about how a cluster is installed: its configuration files, users and supervisors.
#[derive(Clone, Debug)]
pub struct Installation {
    config: Config,
    /// How each server that replied was started, paired with the server's ID.
    launches: Vec<(u32, Launch)>,
    /// Caches whether each server's address belongs to this machine, by server ID. We resolve each
    /// host name only once, because lookups are slow if DNS is down too.
    is_local_by_server: Vec<OnceLock<bool>>,
}

impl Installation {
    /// Describes the installation based on mcomp.cfg and the servers' status replies. This also
    /// works if no server replied.
    pub fn new(config: &Config, servers: &[ProcessStatus<ServerStatus>]) -> Installation {
        let launch = |server: &ProcessStatus<ServerStatus>| {
            Some((server.id, server.status.as_ref().ok()?.launch.clone()))
        };
        let is_local_by_server = vec![OnceLock::new(); config.servers().len()];
        Installation {
            config: config.clone(),
            launches: servers.iter().filter_map(launch).collect(),
            is_local_by_server,
        }
    }

    /// Returns the command-line flags that make an `mcomp` command use the same configuration as
    /// the current process.
    pub fn flags(&self) -> String {
        if !self.config.seeds().is_empty() {
            let seeds: Vec<&str> = self
                .config
                .seeds()
                .iter()
                .map(|seed| seed.as_str())
                .collect();
            return format!("--seed {}", seeds.join(","));
        }
        let (file, base_dir) = self.config.location();
        flags(
            &file.to_string_lossy(),
            base_dir.as_deref().map(Path::to_string_lossy).as_deref(),
        )
    }

    /// Returns the remedy for a process that didn't return its status. We advise resuming it if a
    /// signal has stopped it, and starting it only if we know that nothing listens on its address.
    /// Otherwise we refer to `mcomp doctor`.
    pub fn remedy_for_unresponsive(&self, process: ClusterProcess, cause: Cause) -> String {
        let remedy = match self.frozen_pid(process) {
            Some(pid) => Remedy::Continue(process, self.supervision(process), pid),
            None if cause == Cause::NoListener => self.remedy_for_absence(process),
            None => return self.advice(&Remedy::Doctor, process.id()),
        };
        let place = if self.is_local_server(process.id()) {
            ""
        } else {
            " on its machine"
        };
        let may_be_new = cause == Cause::NoListener && is_operator_config(&self.config);
        let join = if may_be_new {
            "; a new host first needs \"mcomp join\" with its bundle"
        } else {
            ""
        };
        format!("{}{place}{join}", self.advice(&remedy, process.id()))
    }

    /// Returns the remedy for a process that isn't running.
    pub fn remedy_for_absence(&self, process: ClusterProcess) -> Remedy {
        match self.supervision(process) {
            // Suggest `mcomp up` only if no process of the cluster is running on this machine. It
            // would fail on the servers that are already running.
            Supervision::None
                if self.is_local_server(process.id()) && !has_listener(&self.config) =>
            {
                Remedy::StartOneOrAll(process)
            }
            supervision => Remedy::Start(process, supervision),
        }
    }

    /// Returns the text of `remedy`, with commands that can be run as printed. `server` is the ID
    /// of the server or snapshot process that it is about. If a command needs admin rights that we
    /// lack here, we append advice to run it on a server's machine. We do the same for a restore
    /// that needs the backup.
    pub fn advice(&self, remedy: &Remedy, server: u32) -> String {
        let place = Cell::new(None);
        let text = remedy.text(&|command| {
            place.set(
                place
                    .get()
                    .or_else(|| self.other_place(command.needs, server)),
            );
            self.command(command, server)
        });
        text + place.get().unwrap_or_default()
    }

    /// Returns the advice to run an administrative command elsewhere, if it would fail here.
    fn other_place(&self, needs: Needs, server: u32) -> Option<&'static str> {
        match needs {
            Needs::Backup if self.lacks_backup_access(server) => {
                Some("; run the restore as root on a server's machine, which can read the backup")
            }
            Needs::Admin | Needs::Backup if !self.is_admin() && !self.is_local_server(server) => {
                Some(", on the machine of a server")
            }
            _ => None,
        }
    }

    /// Completes a shell command with the configuration flags and the `sudo` prefix that it needs.
    /// `server` is the ID of the server or snapshot process that the command is about.
    pub fn command(&self, ShellCommand { line, needs }: ShellCommand, server: u32) -> String {
        let needs_server_setup = match needs {
            Needs::Client => false,
            Needs::Admin => !self.is_admin(),
            Needs::Backup => !self.is_admin() || self.lacks_backup_access(server),
            Needs::Machine => true,
            Needs::Signal if self.other_user().is_none() => return line,
            Needs::Signal | Needs::Root if own_user() == ROOT => return line,
            Needs::Signal | Needs::Root => return format!("sudo {line}"),
        };
        if !needs_server_setup {
            return format!("{line} {}", self.flags());
        }
        let line = match self.flags_of_servers(server) {
            Some(flags) => format!("{line} {flags}"),
            None => line,
        };
        match self.other_user() {
            Some(user) if self.is_local_server(server) => as_user(user, &line),
            _ => line,
        }
    }

    /// Determines which supervisor is responsible for starting `process`: `mcomp up`, a systemd
    /// unit, or none.
    pub fn supervision(&self, process: ClusterProcess) -> Supervision {
        if self.is_local_server(process.id()) && self.is_up_running() {
            return Supervision::Up;
        }
        self.systemd_unit(process)
            .map_or(Supervision::None, Supervision::Systemd)
    }

    /// Finds the systemd unit that runs `process`. For a process on another machine, we go by the
    /// servers that replied, and search this machine's unit files only if none did.
    fn systemd_unit(&self, process: ClusterProcess) -> Option<String> {
        if !self.is_local_server(process.id()) && !self.launches.is_empty() {
            return self.guess_unit(process);
        }
        if !units::has_systemd() {
            return None;
        }
        units::installed(process, &self.file_of_servers(process.id()))
            .or_else(|| self.guess_unit(process))
    }

    /// Guesses the systemd unit of `process` from the unit of a server that replied.
    fn guess_unit(&self, process: ClusterProcess) -> Option<String> {
        let (server, launch) = self.launch_or_guess(process.id())?;
        units::named_like(launch.unit.as_ref()?, *server, process)
    }

    /// Returns the ID of the user that runs the servers on this machine, unless that is the current
    /// user or unknown.
    pub fn other_user(&self) -> Option<u32> {
        let running = self
            .launches
            .iter()
            .find(|(id, _)| self.is_local_server(*id))
            .map(|(_, launch)| launch.user);
        let of_segment =
            || (0..self.config.n()).find_map(|id| segment_owner(self.config.name(), id));
        // After a reboot, the shared memory segment is gone, and only the metadata log on disk
        // reveals the user.
        let of_metadata = || {
            (0..self.config.n())
                .find_map(|id| Some(self.config.metadata_file(id).metadata().ok()?.uid()))
        };
        let user = running.or_else(of_segment).or_else(of_metadata);
        user.filter(|user| *user != own_user())
    }

    /// Whether the current process has admin rights in the cluster. This takes an admin key if the
    /// cluster has a secret, and otherwise being root or the servers' user.
    fn is_admin(&self) -> bool {
        match self.config.secret_file() {
            Some(file) => {
                Keyring::load(file).is_ok_and(|keyring| keyring.of(Role::Admin).next().is_some())
            }
            None => own_user() == ROOT || self.other_user().is_none(),
        }
    }

    /// Whether the cluster has a backup that a command run here might not reach. The backup's
    /// credentials or disk are on the servers' machines, so that is the case if we use the
    /// configuration that `mcomp init` wrote for the operator, and `server` runs elsewhere.
    fn lacks_backup_access(&self, server: u32) -> bool {
        self.config.snapshot().backup.is_some()
            && is_operator_config(&self.config)
            && !self.is_local_server(server)
    }

    /// Whether the current process's mcomp.cfg is meant for servers, and has all the keys that they
    /// need.
    fn has_all_keys(&self) -> bool {
        !is_operator_config(&self.config) && self.config.secret_file().is_none_or(is_whole_secret)
    }

    /// Returns the configuration flags for a command that must use the mcomp.cfg of `server`. If we
    /// don't know that file, we return `None`, and the command falls back to the default mcomp.cfg
    /// on its machine.
    fn flags_of_servers(&self, server: u32) -> Option<String> {
        let reported = self
            .launch_or_guess(server)
            .map(|(_, launch)| flags(&launch.config, launch.base_dir.as_deref()));
        let own = self.has_all_keys().then(|| self.flags());
        if self.is_local_server(server) {
            own.or(reported)
        } else {
            reported.or(own)
        }
    }

    fn file_of_servers(&self, server: u32) -> String {
        if self.has_all_keys() {
            return self.config.location().0.to_string_lossy().into_owned();
        }
        match self.launch_or_guess(server) {
            Some((_, launch)) => launch.config.clone(),
            None => units::SYSTEM_CONFIG.to_owned(),
        }
    }

    /// Returns how `server` was started. If it didn't reply, we use another server as the best
    /// guess.
    fn launch_or_guess(&self, server: u32) -> Option<&(u32, Launch)> {
        self.launches
            .iter()
            .find(|(id, _)| *id == server)
            .or(self.launches.first())
    }

    /// Whether `mcomp up` is running for this cluster on this machine, judging by its control
    /// socket.
    fn is_up_running(&self) -> bool {
        let own = format!(
            "mcomp.{}.up.{}",
            self.config.name(),
            self.other_user().unwrap_or_else(own_user)
        );
        let is_of_up = |name: &String| {
            name.strip_prefix(&own)
                .is_some_and(|rest| !rest.starts_with(char::is_numeric))
        };
        abstract_names().keys().any(is_of_up)
    }

    fn is_local_server(&self, server: u32) -> bool {
        let find = || {
            self.local_addresses(ClusterProcess::Server(server))
                .next()
                .is_some()
        };
        self.is_local_by_server
            .get(server as usize)
            .is_some_and(|is_local_server| *is_local_server.get_or_init(find))
    }

    /// Returns the PID of the local process that listens on the address of `process`, if a signal
    /// such as SIGSTOP has stopped it.
    fn frozen_pid(&self, process: ClusterProcess) -> Option<u32> {
        if !self.is_local_server(process.id()) {
            return None;
        }
        let holder = self.local_addresses(process).find_map(holder_of_tcp)?;
        is_frozen(holder.pid).then_some(holder.pid)
    }

    fn local_addresses(&self, process: ClusterProcess) -> impl Iterator<Item = SocketAddr> {
        let address: Option<&HostPort> =
            self.config
                .server(process.id())
                .ok()
                .and_then(|entry| match process {
                    ClusterProcess::Server(_) => Some(&entry.address),
                    ClusterProcess::Snapshotter(_) => entry.snapshot.as_ref(),
                });
        let resolved = address.map(resolve).unwrap_or_default();
        resolved.into_iter().filter(|address| is_local(*address))
    }
}

/// The file with which `mcomp init` marks its folder as the operator's.
pub const OPERATOR_MARKER: &str = "mcomp.operator";

/// Whether `config` is the operator's copy, from which bundles are made, rather than one that a
/// server or client has installed.
pub fn is_operator_config(config: &Config) -> bool {
    let is_plain_file = !config.is_bundle() && config.seeds().is_empty();
    is_plain_file && config.path().with_file_name(OPERATOR_MARKER).exists()
}

/// Whether we can load this secret file, and it has keys for every role.
fn is_whole_secret(file: &Path) -> bool {
    let Ok(keyring) = Keyring::load(file) else {
        return false;
    };
    Role::ALL
        .iter()
        .all(|role| keyring.of(*role).next().is_some())
}

/// Returns the addresses of `endpoint`, or none if the DNS doesn't supply them in time.
fn resolve(endpoint: &HostPort) -> Vec<SocketAddr> {
    let deadline = Instant::now() + LOOKUP_TIMEOUT;
    mcomp_net::resolve(endpoint.as_str(), deadline, &Cancellation::default()).unwrap_or_default()
}

/// Whether any process on this machine listens on one of the addresses in mcomp.cfg. If we can't
/// read the kernel's socket table, we assume so.
fn has_listener(config: &Config) -> bool {
    let endpoints = config
        .servers()
        .iter()
        .flat_map(|server| server.snapshot.iter().chain([&server.address]));
    let addresses: Vec<_> = endpoints.flat_map(resolve).collect();
    let Ok(mut sockets) = mcomp_net::tcp_sockets() else {
        return true;
    };
    sockets.any(|socket| {
        socket.is_listening && addresses.iter().any(|address| socket.is_bound_to(*address))
    })
}

/// Wraps a shell command so that it runs as `user`. If we are root, we avoid `sudo`, which might
/// not be installed.
pub fn as_user(user: u32, command: &str) -> String {
    if own_user() != ROOT {
        return format!("sudo -u '#{user}' {command}");
    }
    match name_in(&fs::read_to_string("/etc/passwd").unwrap_or_default(), user) {
        Some(name) => format!("runuser -u {} -- {command}", shell_word(name)),
        None => format!("setpriv --reuid {user} --regid {user} --clear-groups {command}"),
    }
}

/// Looks up the name for a user ID in `passwd`, the contents of /etc/passwd.
pub fn name_in(passwd: &str, user: u32) -> Option<&str> {
    let has_id = |line: &&str| {
        line.split(':')
            .nth(2)
            .is_some_and(|id| id.parse() == Ok(user))
    };
    passwd.lines().find(has_id)?.split(':').next()
}

fn flags(config: &str, base_dir: Option<&str>) -> String {
    let base_dir = base_dir
        .map(|dir| format!(" --base-dir {}", shell_word(dir)))
        .unwrap_or_default();
    format!("--config {}{base_dir}", shell_word(config))
}

#[cfg(test)]
mod tests {
    use mcomp_config::Overrides;

    use super::*;

    /// Two servers on other machines (RFC 5737), of which the first has replied. The secret cannot
    /// be read.
    fn seen_by_a_client(unit: Option<&str>) -> Installation {
        let text = "cluster = { name = 'far', k = 4096, n = 2 }\nsecurity = { secret_file = \
                    'none' }\nsnapshot = { every = 'off' }\n[[server]]\naddress = \
                    '203.0.113.1:1'\n[[server]]\naddress = '203.0.113.2:1'";
        let config =
            Config::parse(text, Path::new("/a b/mcomp.cfg"), &Overrides::default()).unwrap();
        let launch = Launch {
            unit: unit.map(str::to_owned),
            config: "/srv/mcomp.cfg".into(),
            ..Launch::default()
        };
        Installation {
            launches: vec![(0, launch)],
            ..Installation::new(&config, &[])
        }
    }

    #[test]
    fn other_machines_are_like_those_that_reply() {
        let start = |unit| {
            seen_by_a_client(unit)
                .remedy_for_unresponsive(ClusterProcess::Server(1), Cause::NoListener)
        };
        assert_eq!(
            start(None),
            "start it with `mcomp server --id 1 --config /srv/mcomp.cfg` on its machine"
        );
        assert!(
            start(Some("mcomp-server")).ends_with("systemctl start mcomp-server` on its machine")
        );
    }

    #[test]
    fn a_user_is_found_by_its_id() {
        let passwd = "root:x:0:7::/:/bin/sh\nmcomp:x:7:9::/:/bin/false";
        assert_eq!(
            [0, 7, 9].map(|user| name_in(passwd, user)),
            [Some("root"), Some("mcomp"), None]
        );
    }

    #[test]
    fn a_process_that_may_be_running_is_not_started() {
        let remedy =
            seen_by_a_client(None).remedy_for_unresponsive(ClusterProcess::Server(1), Cause::Other);
        assert!(
            remedy.contains("`mcomp doctor --config /srv/mcomp.cfg`") && !remedy.contains("start"),
            "{remedy}"
        );
    }

    #[test]
    fn commands_of_an_admin_get_the_configuration_of_the_servers() {
        let advice = |remedy| seen_by_a_client(None).advice(&remedy, 0);
        assert_eq!(
            advice(Remedy::Health),
            "wait, or run `mcomp health --config '/a b/mcomp.cfg'` for the reason"
        );
        assert_eq!(
            advice(Remedy::CreateSnapshot),
            "run `mcomp snapshot create --config /srv/mcomp.cfg`, and see the log of the snapshot \
             master, on the machine of a server"
        );
    }
}
