//! The installation of a cluster, as this process sees it. It turns remedies into commands that run
//! as printed.
//!
//! A command gets the `--config` and the `sudo` that it needs in any folder. A process is started
//! by the program that supervises it: `mcomp up`, systemd, or none. The servers that reply say how
//! they were started, and other machines are assumed to be like theirs.
//!
//! The functions read /proc and unit files, so call them without a lock.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::OnceLock;

use mcomp_client::{Cause, ServerStatus};
use mcomp_config::{Config, HostPort};
use mcomp_net::auth::Keyring;
use mcomp_net::{is_local, own_user};
use mcomp_shm::segment_owner;
use mcomp_wire::control::Launch;
use mcomp_wire::{ClusterProcess, Remedy, Role, Supervision, shell_word};

use crate::process::ProcessStatus;
use crate::sockets::{abstract_names, holder_of_tcp, is_frozen};
use crate::units;

/// Subcommands that act on the machine of a server, and as its user.
const MACHINE_SUBCOMMANDS: [&str; 7] = [
    "server",
    "snapshotter",
    "up",
    "start",
    "thaw",
    "purge",
    "doctor",
];
/// Subcommands that need the key of an admin, or the files of a server.
const ADMIN_SUBCOMMANDS: [&str; 4] = ["restore", "snapshot", "member", "map accept-loss"];

const ROOT: u32 = 0;

/// The installation of a cluster.
#[derive(Clone, Debug)]
pub struct Installation {
    config: Config,
    /// The servers that have replied, with their ids.
    launches: Vec<(u32, Launch)>,
    /// Whether each server belongs to this machine. A name is resolved only once, because DNS may
    /// be down as well.
    are_here: Vec<OnceLock<bool>>,
}

impl Installation {
    /// The installation according to mcomp.cfg, and to the replies of servers. There may be none.
    pub fn new(config: &Config, servers: &[ProcessStatus<ServerStatus>]) -> Installation {
        let launch = |server: &ProcessStatus<ServerStatus>| {
            Some((server.id, server.status.as_ref().ok()?.launch.clone()))
        };
        let are_here = vec![OnceLock::new(); config.servers().len()];
        Installation {
            config: config.clone(),
            launches: servers.iter().filter_map(launch).collect(),
            are_here,
        }
    }

    /// The flags that give a command the configuration of this process.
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

    /// The remedy for a process that has sent no status. A process is started only if its address
    /// is known to be free.
    pub fn remedy_for_unresponsive(&self, process: ClusterProcess, cause: Cause) -> String {
        let remedy = match self.frozen_pid(process) {
            Some(pid) => Remedy::Continue(process, self.supervision(process), pid),
            None if cause == Cause::NoListener => self.remedy_for_absence(process),
            None => return self.adapt(&Remedy::Doctor.to_string(), process.id()),
        };
        let place = if self.is_here(process.id()) {
            ""
        } else {
            " on its machine"
        };
        let may_be_new = self.has_operator_config() && cause == Cause::NoListener;
        let join = if may_be_new {
            "; a new host first needs \"mcomp join\" with its bundle"
        } else {
            ""
        };
        self.adapt(&format!("{remedy}{place}{join}"), process.id())
    }

    /// The remedy for a process that does not run. Its commands still need [`Installation::adapt`].
    pub fn remedy_for_absence(&self, process: ClusterProcess) -> Remedy {
        match self.supervision(process) {
            // `mcomp up` would take running servers over, and end them when it ends.
            Supervision::None if self.is_here(process.id()) && !has_listener(&self.config) => {
                Remedy::StartOneOrAll(process)
            }
            supervision => Remedy::Start(process, supervision),
        }
    }

    /// The remedy for a process that was not asked, or has rejected the credentials. Its command
    /// checks those of this process.
    pub(crate) fn remedy_for_credentials(&self) -> String {
        map_commands(&Remedy::CheckCredentials.to_string(), |command| {
            format!("{command} {}", self.flags())
        })
    }

    /// Completes the commands in backquotes, in a text about server `server` or its snapshot
    /// process.
    pub fn adapt(&self, text: &str, server: u32) -> String {
        let adapted = map_commands(text, |command| self.command(command, server));
        let needs_admin = ADMIN_SUBCOMMANDS
            .iter()
            .any(|subcommand| text.contains(&format!("`mcomp {subcommand}")));
        if needs_admin && !self.is_admin() && !self.is_here(server) {
            return format!("{adapted}, on the machine of a server");
        }
        adapted
    }

    /// Completes a command for server `server` or its snapshot process.
    pub fn command(&self, command: &str, server: u32) -> String {
        let Some(arguments) = command.strip_prefix("mcomp ") else {
            let is_foreign_process = command.starts_with("kill ") && self.other_user().is_some();
            let needs_root = command.starts_with("systemctl ") || is_foreign_process;
            let sudo = if needs_root && own_user() != ROOT {
                "sudo "
            } else {
                ""
            };
            return format!("{sudo}{command}");
        };
        let is_one_of = |subcommands: &[&str]| {
            subcommands
                .iter()
                .any(|one| format!("{arguments} ").starts_with(&format!("{one} ")))
        };
        let is_for_servers =
            is_one_of(&MACHINE_SUBCOMMANDS) || (is_one_of(&ADMIN_SUBCOMMANDS) && !self.is_admin());
        if !is_for_servers {
            return format!("{command} {}", self.flags());
        }
        let command = match self.flags_of_servers(server) {
            Some(flags) => format!("{command} {flags}"),
            None => command.to_owned(),
        };
        match self.other_user() {
            Some(user) if self.is_here(server) => as_user(user, &command),
            _ => command,
        }
    }

    /// The program that starts a process.
    pub fn supervision(&self, process: ClusterProcess) -> Supervision {
        let launch = self.launch_like(process.id());
        let like_others = || {
            launch.and_then(|(id, launch)| units::named_like(launch.unit.as_ref()?, *id, process))
        };
        let installed = || units::installed(process, &self.file_of_servers(process.id()));
        let is_here = self.is_here(process.id());
        if is_here && self.has_up() {
            return Supervision::Up;
        }
        let unit = if !is_here && launch.is_some() {
            like_others()
        } else if units::has_systemd() {
            installed().or_else(like_others)
        } else {
            None
        };
        unit.map_or(Supervision::None, Supervision::Systemd)
    }

    /// The user of the servers on this machine, if it is not the user of this process.
    pub fn other_user(&self) -> Option<u32> {
        let running = self
            .launches
            .iter()
            .find(|(id, _)| self.is_here(*id))
            .map(|(_, launch)| launch.user);
        let of_segment =
            || (0..self.config.n()).find_map(|id| segment_owner(self.config.name(), id));
        // Only this file is left after a reboot.
        let of_metadata = || {
            (0..self.config.n())
                .find_map(|id| Some(self.config.metadata_file(id).metadata().ok()?.uid()))
        };
        let user = running.or_else(of_segment).or_else(of_metadata);
        user.filter(|user| *user != own_user())
    }

    /// Whether this process may do what an admin may.
    fn is_admin(&self) -> bool {
        match self.config.secret_file() {
            Some(file) => {
                Keyring::load(file).is_ok_and(|keyring| keyring.of(Role::Admin).next().is_some())
            }
            None => own_user() == ROOT || self.other_user().is_none(),
        }
    }

    /// Whether the mcomp.cfg of this process can run a server.
    fn has_all_keys(&self) -> bool {
        let has_all = |keyring: Keyring| {
            Role::ALL
                .iter()
                .all(|role| keyring.of(*role).next().is_some())
        };
        !self.has_operator_config()
            && self
                .config
                .secret_file()
                .is_none_or(|file| Keyring::load(file).is_ok_and(has_all))
    }

    /// Whether mcomp.cfg is that of `mcomp init`, which has the certificate of clients.
    fn has_operator_config(&self) -> bool {
        self.config
            .tls()
            .is_some_and(|files| files.cert.ends_with("certs/client/cert.pem"))
    }

    /// The flags of the servers. Without any, a command finds the mcomp.cfg of its machine.
    fn flags_of_servers(&self, server: u32) -> Option<String> {
        let reported = self
            .launch_like(server)
            .map(|(_, launch)| flags(&launch.config, launch.base_dir.as_deref()));
        let own = self.has_all_keys().then(|| self.flags());
        if self.is_here(server) {
            own.or(reported)
        } else {
            reported.or(own)
        }
    }

    fn file_of_servers(&self, server: u32) -> String {
        if self.has_all_keys() {
            return self.config.location().0.to_string_lossy().into_owned();
        }
        match self.launch_like(server) {
            Some((_, launch)) => launch.config.clone(),
            None => units::SYSTEM_CONFIG.to_owned(),
        }
    }

    /// The launch of this server, or else that of another one.
    fn launch_like(&self, server: u32) -> Option<&(u32, Launch)> {
        self.launches
            .iter()
            .find(|(id, _)| *id == server)
            .or(self.launches.first())
    }

    /// Whether the control socket of an `mcomp up` of this cluster exists.
    fn has_up(&self) -> bool {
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

    fn is_here(&self, server: u32) -> bool {
        let find = || {
            self.local_addresses(ClusterProcess::Server(server))
                .next()
                .is_some()
        };
        self.are_here
            .get(server as usize)
            .is_some_and(|is_here| *is_here.get_or_init(find))
    }

    /// The process that listens on the address of `process`, if a signal has stopped it.
    fn frozen_pid(&self, process: ClusterProcess) -> Option<u32> {
        if !self.is_here(process.id()) {
            return None;
        }
        let holder = self.local_addresses(process).find_map(holder_of_tcp)?;
        is_frozen(holder.pid).then_some(holder.pid)
    }

    fn local_addresses(
        &self,
        process: ClusterProcess,
    ) -> impl Iterator<Item = std::net::SocketAddr> {
        let address: Option<&HostPort> =
            self.config
                .server(process.id())
                .ok()
                .and_then(|entry| match process {
                    ClusterProcess::Server(_) => Some(&entry.address),
                    ClusterProcess::Snapshotter(_) => entry.snapshot.as_ref(),
                });
        let resolved = address
            .and_then(|address| address.resolve().ok())
            .unwrap_or_default();
        resolved.into_iter().filter(|address| is_local(*address))
    }
}

/// Whether a process of this machine may listen on an address of mcomp.cfg.
fn has_listener(config: &Config) -> bool {
    let endpoints = config
        .servers()
        .iter()
        .flat_map(|server| server.snapshot.iter().chain([&server.address]));
    let addresses: Vec<_> = endpoints
        .flat_map(|endpoint| endpoint.resolve().unwrap_or_default())
        .collect();
    let Ok(mut sockets) = mcomp_net::tcp_sockets() else {
        return true;
    };
    sockets.any(|socket| {
        socket.is_listening && addresses.iter().any(|address| socket.is_bound_to(*address))
    })
}

/// A command that runs as another user. Root needs no `sudo`, which may not be installed.
pub fn as_user(user: u32, command: &str) -> String {
    if own_user() != ROOT {
        return format!("sudo -u '#{user}' {command}");
    }
    match name_in(&fs::read_to_string("/etc/passwd").unwrap_or_default(), user) {
        Some(name) => format!("runuser -u {} -- {command}", shell_word(name)),
        None => format!("setpriv --reuid {user} --regid {user} --clear-groups {command}"),
    }
}

/// The name of a user in the text of /etc/passwd.
fn name_in(passwd: &str, user: u32) -> Option<&str> {
    let has_id = |line: &&str| {
        line.split(':')
            .nth(2)
            .is_some_and(|id| id.parse() == Ok(user))
    };
    passwd.lines().find(has_id)?.split(':').next()
}

/// Replaces each part of a text that stands in backquotes.
pub fn map_commands(text: &str, replace: impl Fn(&str) -> String) -> String {
    let parts = text.split('`').enumerate();
    let parts: Vec<String> = parts
        .map(|(at, part)| {
            if at % 2 == 1 {
                replace(part)
            } else {
                part.to_owned()
            }
        })
        .collect();
    parts.join("`")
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
        assert_eq!(
            seen_by_a_client(None).adapt("`mcomp ls`, `mcomp snapshot create`", 0),
            "`mcomp ls --config '/a b/mcomp.cfg'`, `mcomp snapshot create --config \
             /srv/mcomp.cfg`, on the machine of a server"
        );
    }
}
