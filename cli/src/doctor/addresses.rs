//! Checks that each of this machine's processes can listen on its address, or already does.
//!
//! We test a TCP address by binding a socket without listening on it, which doesn't get in the way
//! of a server that is just starting. Binding a Unix socket's name would block the server, so we
//! only look those names up.

use std::net::SocketAddr;

use mcomp_config::HostPort;
use mcomp_launch::up::Role;
use mcomp_monitor::sockets::{Holder, abstract_names, holder_of, holder_of_tcp, is_frozen};
use mcomp_monitor::{Installation, NoStatus};
use mcomp_net::{is_absent_address, own_user, unix_name};
use mcomp_wire::ClusterProcess;
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, socket_with, sockopt};

use super::cluster::ConfigDifference;
use super::environment::{Environment, Local};
use super::findings::{Finding, NO_LOCAL_SERVER, as_root};

const ADDRESS: &str = "address";
const UNIX_SOCKET: &str = "unix_socket";

pub(super) fn check(environment: &Environment) -> Vec<Finding> {
    if environment.locals.is_empty() {
        let skipped = |check| Finding::skipped(check, "addresses", NO_LOCAL_SERVER);
        return [ADDRESS, UNIX_SOCKET].map(skipped).into();
    }
    let servers = environment
        .locals
        .iter()
        .map(|local| LocalProcess::server(environment, local));
    let snapshotters = environment
        .locals
        .iter()
        .filter_map(|local| LocalProcess::snapshotter(environment, local));
    let monitors = environment
        .locals
        .iter()
        .filter_map(|local| LocalProcess::monitor(environment, local));
    let processes = servers.chain(snapshotters);
    let is_loopback = |endpoint: &HostPort| {
        endpoint.resolve().is_ok_and(|found| {
            found
                .first()
                .is_some_and(|address| address.ip().is_loopback())
        })
    };
    let has_other_machines = environment
        .config
        .servers()
        .iter()
        .any(|server| !is_loopback(&server.address));
    let mut findings = Vec::new();
    for process in processes {
        if has_other_machines && let Some(finding) = process.loopback_name() {
            findings.push(finding);
        } else {
            findings.push(process.check());
        }
    }
    findings.extend(monitors.map(|process| process.check()));
    findings.extend(unix_sockets(environment));
    findings
}

/// A server or snapshot process that mcomp.cfg assigns to this machine, with the address that we
/// are checking.
struct LocalProcess<'a> {
    role: Role,
    /// The `[[server]]` key in mcomp.cfg that sets the address being checked.
    key: &'static str,
    endpoint: &'a HostPort,
    /// The process's PID if it answered our status request, or else the reason why it didn't.
    status: Result<u32, &'a NoStatus>,
    /// If the process rejected our request because it runs with a different mcomp.cfg, how that
    /// differs from ours.
    difference: Option<ConfigDifference>,
    /// The PID of the process that has the server's segment locked, even if that process doesn't
    /// reply.
    holder: Option<u32>,
    /// Whether it is a problem if this process isn't running. That is the case for a snapshot
    /// process when snapshots are scheduled and its server is up.
    is_required: bool,
    /// Whether mcomp.cfg configures a secret.
    has_secret: bool,
    installation: &'a Installation,
}

impl<'a> LocalProcess<'a> {
    fn server(environment: &'a Environment, local: &'a Local) -> LocalProcess<'a> {
        let status = environment.status.servers[local.id as usize]
            .status
            .as_ref()
            .map(|status| status.pid);
        let role = Role::Server(local.id);
        let difference = status
            .err()
            .and_then(|error| ConfigDifference::from_error(environment, role, error));
        LocalProcess {
            role,
            key: "address",
            endpoint: &local.entry.address,
            status,
            difference,
            holder: local.holder,
            is_required: false,
            has_secret: environment.config.secret_file().is_some(),
            installation: &environment.installation,
        }
    }

    /// Describes the HTTP monitoring address of a stopped server. We skip running servers, because
    /// they wouldn't have started if they couldn't listen there.
    fn monitor(environment: &'a Environment, local: &'a Local) -> Option<LocalProcess<'a>> {
        let server = LocalProcess::server(environment, local);
        if server.status.is_ok() {
            return None;
        }
        let endpoint = local.entry.http.as_ref()?;
        Some(LocalProcess {
            key: "http",
            endpoint,
            ..server
        })
    }

    fn snapshotter(environment: &'a Environment, local: &'a Local) -> Option<LocalProcess<'a>> {
        let process = environment
            .status
            .snapshotters
            .iter()
            .find(|process| process.id == local.id)?;
        let status = process.status.as_ref().map(|status| status.pid);
        let endpoint = local.entry.snapshot.as_ref()?;
        let is_required = environment.is_scheduled() && local.server_pid.is_some();
        let role = Role::Snapshotter(local.id);
        let difference = status
            .err()
            .and_then(|error| ConfigDifference::from_error(environment, role, error));
        Some(LocalProcess {
            role,
            key: "snapshot",
            endpoint,
            status,
            difference,
            holder: None,
            is_required,
            has_secret: environment.config.secret_file().is_some(),
            installation: &environment.installation,
        })
    }

    fn check(&self) -> Finding {
        let error = match self.status {
            Ok(pid) => {
                return Finding::ok(
                    ADDRESS,
                    self.endpoint,
                    format!("{} runs there (process {pid})", self.role),
                );
            }
            Err(error) => error,
        };
        let addresses = match self.endpoint.resolve() {
            Ok(addresses) => addresses,
            Err(error) => {
                return Finding::fail(
                    ADDRESS,
                    self.endpoint,
                    error,
                    format!("correct {}", self.key()),
                );
            }
        };
        // A host name can resolve to several addresses. The process skips those that this machine
        // doesn't have, but it needs at least one, and any other bind error is fatal.
        let rejections: Vec<_> = addresses
            .iter()
            .filter_map(|address| Some((*address, try_bind(*address).err()?)))
            .collect();
        let mut fatal = rejections
            .iter()
            .find(|(_, errno)| !is_absent_address(*errno));
        if fatal.is_none() && rejections.len() == addresses.len() {
            fatal = rejections.last();
        }
        match fatal {
            Some((address, errno)) => self.rejected(*address, *errno, error),
            _ if self.is_required => {
                let what = format!(
                    "{} does not run, so the scheduled snapshots fail",
                    self.role
                );
                Finding::warn(ADDRESS, self.endpoint, what, self.start())
            }
            _ => Finding::ok(
                ADDRESS,
                self.endpoint,
                format!("it is free; {} does not run", self.role),
            ),
        }
    }

    /// Warns if the process's host name resolves to a loopback address on this machine, as it does
    /// with Debian's default /etc/hosts. The process would then listen where other machines can't
    /// reach it.
    fn loopback_name(&self) -> Option<Finding> {
        let first = self.endpoint.resolve().ok()?.into_iter().next()?;
        if self.endpoint.ip().is_some() || !first.ip().is_loopback() {
            return None;
        }
        let host = self.endpoint.host();
        let what = format!(
            "{host} is the loopback address {} here, which other machines cannot reach",
            first.ip()
        );
        let fix = format!(
            "give {host} its real address in /etc/hosts, or use an IP address as {}",
            self.key()
        );
        Some(Finding::warn(ADDRESS, self.endpoint, what, fix))
    }

    /// Describes where in mcomp.cfg this address is set, for use in a suggested fix.
    fn key(&self) -> String {
        format!("{} of [[server]] {} in mcomp.cfg", self.key, self.role.id())
    }

    /// Returns the fix for a running process that uses a different secret than our mcomp.cfg.
    fn share_secret(&self) -> String {
        let role = self.role;
        let flags = self.installation.flags();
        if self.has_secret {
            format!(
                "mcomp secret show {flags}; compare the keys with those of the secret with \
                     which {role} runs"
            )
        } else {
            format!("secret_file = \"...\" in [security] of mcomp.cfg, as when {role} was started")
        }
    }

    fn process(&self) -> ClusterProcess {
        match self.role {
            Role::Server(id) => ClusterProcess::Server(id),
            Role::Snapshotter(id) => ClusterProcess::Snapshotter(id),
        }
    }

    fn start(&self) -> String {
        let command = self
            .installation
            .supervision(self.process())
            .start_command(self.process());
        self.installation.command(command, self.role.id())
    }

    fn thaw(&self, pid: u32) -> String {
        let command = self
            .installation
            .supervision(self.process())
            .continue_command(self.process(), pid);
        self.installation.command(command, self.role.id())
    }

    /// Builds the finding for an address that we failed to bind with `errno`. `error` is the reason
    /// why the process didn't answer our status request.
    fn rejected(&self, address: SocketAddr, errno: Errno, error: &NoStatus) -> Finding {
        let port = address.port();
        match errno {
            Errno::ADDRINUSE => self.in_use(address, error),
            Errno::ADDRNOTAVAIL => {
                let what = format!(
                    "{} cannot listen there: this machine does not have the address",
                    self.role
                );
                Finding::fail(
                    ADDRESS,
                    address,
                    what,
                    format!("ip -brief address; then correct {}", self.key()),
                )
            }
            Errno::ACCESS | Errno::PERM => {
                let what = format!(
                    "{} cannot listen there: only root may use such a low port",
                    self.role
                );
                let fix = as_root(format_args!(
                    "sysctl -w net.ipv4.ip_unprivileged_port_start={port}"
                ));
                Finding::fail(ADDRESS, address, what, fix)
            }
            errno => {
                let what = format!("{} cannot listen there: {errno}", self.role);
                Finding::fail(ADDRESS, address, what, format!("correct {}", self.key()))
            }
        }
    }

    /// Builds the finding for an address that is in use by a process that didn't answer our status
    /// request the way that we expected.
    fn in_use(&self, address: SocketAddr, error: &NoStatus) -> Finding {
        let holder = holder_of_tcp(address);
        let role = self.role;
        let text = &error.error;
        if let Some(ConfigDifference { process, fix }) = &self.difference {
            let holder = holder
                .map_or("a process that this user cannot see".to_owned(), |holder| {
                    holder.to_string()
                });
            return Finding::fail(
                ADDRESS,
                address,
                format!("it is used by {holder}, which is {process}"),
                fix,
            );
        }
        match &holder {
            _ if error.kind == "busy" => {
                let fix = format!(
                    "mcomp status {}; or raise max_connections in [limits] there",
                    self.installation.flags()
                );
                Finding::warn(
                    ADDRESS,
                    address,
                    format!("{role} runs there, but rejects clients: {text}"),
                    fix,
                )
            }
            _ if error.kind == NoStatus::NOT_SENT => {
                let what = format!("it is in use; without the secret, {role} cannot be recognised");
                Finding::skipped(ADDRESS, address, what)
            }
            // The process may be perfectly healthy, and just use a different secret than our
            // mcomp.cfg.
            _ if error.kind == "denied" => {
                let what = format!(
                    "the process there rejects the secret of mcomp.cfg, or its absence: {text}"
                );
                Finding::fail(ADDRESS, address, what, self.share_secret())
            }
            Some(holder)
                if is_frozen(holder.pid)
                    && (self.holder == Some(holder.pid) || holder.is_mcomp()) =>
            {
                let pid = holder.pid;
                let what =
                    format!("{role} (process {pid}) uses it, but is frozen and does not reply");
                Finding::fail(ADDRESS, address, what, self.thaw(pid))
            }
            Some(Holder { pid, .. }) if self.holder == Some(*pid) => {
                let what = format!("{role} (process {pid}) uses it, but does not reply: {text}");
                Finding::fail(
                    ADDRESS,
                    address,
                    what,
                    format!("kill -9 {pid}; {}", self.start()),
                )
            }
            Some(holder) => {
                let what = format!("it is used by {holder}, which is not {role}: {text}");
                Finding::fail(
                    ADDRESS,
                    address,
                    what,
                    format!("choose another {}", self.key()),
                )
            }
            None => {
                let what = format!(
                    "it is used by a process that this user cannot see, and that is not {role}: \
                     {text}"
                );
                Finding::fail(
                    ADDRESS,
                    address,
                    what,
                    as_root(format_args!("ss -tanp 'sport = :{}'", address.port())),
                )
            }
        }
    }
}

/// Binds an address with the same socket options as a server, and immediately releases it.
fn try_bind(address: SocketAddr) -> Result<(), Errno> {
    let family = if address.is_ipv4() {
        AddressFamily::INET
    } else {
        AddressFamily::INET6
    };
    let socket = socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    sockopt::set_socket_reuseaddr(&socket, true)?;
    bind(&socket, &address)
}

/// Checks that no other process has taken the name of a local server's Unix socket.
fn unix_sockets(environment: &Environment) -> Vec<Finding> {
    let names = abstract_names();
    let check = |local: &Local| {
        let name = unix_name(
            environment.config.name(),
            local.id,
            local.entry.address.as_str(),
        );
        name_in_use(local, &name, *names.get(&name)?)
    };
    let found: Vec<Finding> = environment.locals.iter().filter_map(check).collect();
    if found.is_empty() {
        vec![Finding::ok(
            UNIX_SOCKET,
            "abstract names",
            "each is free or used by its server",
        )]
    } else {
        found
    }
}

/// Builds the finding for an existing Unix socket that has the name that a local server needs.
/// Returns `None` if the socket could be that server's own.
fn name_in_use(local: &Local, name: &str, inode: u64) -> Option<Finding> {
    let subject = format!("@{name}");
    let id = local.id;
    let server = local.server_pid.or(local.holder);
    let substitute = format!(
        "server {id} uses a substitute, which clients without mcomp's library may not find"
    );
    match holder_of(inode) {
        // Accept any mcomp process as the server, because the PID that we know for it may come from
        // another PID namespace.
        Some(holder) if server.is_some_and(|pid| pid == holder.pid || holder.is_mcomp()) => None,
        Some(holder) if server.is_none() && holder.user() == Some(own_user()) => {
            let what = format!("it is used by {holder} of this user, so server {id} cannot start");
            Some(Finding::fail(
                UNIX_SOCKET,
                subject,
                what,
                format!("kill {}", holder.pid),
            ))
        }
        Some(holder) => {
            let what = format!("it is used by {holder}, so {substitute}");
            Some(Finding::warn(
                UNIX_SOCKET,
                subject,
                what,
                format!("kill {}", holder.pid),
            ))
        }
        None if server.is_some() => None,
        None => {
            let what =
                format!("it is used by a process that this user cannot see, so {substitute}");
            Some(Finding::warn(
                UNIX_SOCKET,
                subject,
                what,
                as_root(format_args!("ss -xap | grep -F {name}")),
            ))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::LazyLock;

    use mcomp_config::{Config, Overrides};

    use super::super::findings::Level;
    use super::*;

    fn process<'a>(role: Role, endpoint: &'a HostPort, error: &'a NoStatus) -> LocalProcess<'a> {
        static INSTALLATION: LazyLock<Installation> = LazyLock::new(|| {
            let text = "cluster = { name = 'a', k = 4096, n = 1 }\n[[server]]\naddress = \
                        '192.0.2.1:1'\nsnapshot = '192.0.2.1:2'";
            Installation::new(
                &Config::parse(text, "mcomp.cfg".as_ref(), &Overrides::default()).unwrap(),
                &[],
            )
        });
        let status = Err(error);
        let installation = &*INSTALLATION;
        let key = if role.is_server() {
            "address"
        } else {
            "snapshot"
        };
        let difference = None;
        let holder = None;
        LocalProcess {
            role,
            key,
            endpoint,
            status,
            difference,
            holder,
            is_required: false,
            has_secret: false,
            installation,
        }
    }

    fn rejected(errno: Errno) -> Finding {
        let endpoint: HostPort = "192.0.2.1:80".parse().unwrap();
        let error = NoStatus::new("unavailable", "no reply");
        process(Role::Snapshotter(1), &endpoint, &error).rejected(
            "192.0.2.1:80".parse().unwrap(),
            errno,
            &error,
        )
    }

    /// 192.0.2.0/24 is reserved for documentation (RFC 5737): no machine has it, and nothing is
    /// sent there.
    #[test]
    fn each_rejection_has_its_fix() {
        assert_eq!(
            try_bind("192.0.2.1:80".parse().unwrap()),
            Err(Errno::ADDRNOTAVAIL)
        );
        let far = rejected(Errno::ADDRNOTAVAIL).fix.unwrap();
        assert!(
            far.ends_with("correct snapshot of [[server]] 1 in mcomp.cfg"),
            "{far}"
        );
        let low = rejected(Errno::ACCESS).fix.unwrap();
        assert!(
            low.ends_with("sysctl -w net.ipv4.ip_unprivileged_port_start=80"),
            "{low}"
        );
        assert_eq!(rejected(Errno::MFILE).level, Level::Fail);
    }

    #[test]
    fn busy_server_is_a_warning() {
        let endpoint: HostPort = "127.0.0.1:1".parse().unwrap();
        let error = NoStatus::new("busy", "all connections are in use");
        let finding = process(Role::Server(1), &endpoint, &error)
            .in_use("127.0.0.1:1".parse().unwrap(), &error);
        assert_eq!(finding.level, Level::Warn);
    }
}
