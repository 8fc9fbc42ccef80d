//! Determines which of the servers and snapshot processes in mcomp.cfg belong to this machine.

use std::fmt;
use std::net::SocketAddr;

use mcomp_config::{Config, ConfigError, format_size};
use mcomp_monitor::phrases::{count, count_of};
use serde_json::{Value, json};

use super::Role;

/// The servers and snapshot processes that should run on this machine.
#[derive(Debug)]
pub(crate) struct LocalProcesses<'c> {
    config: &'c Config,
    /// The number of servers in the whole cluster.
    n: u32,
    /// The IDs of the local servers, in ascending order.
    servers: Vec<u32>,
    /// The IDs of the local servers that have a snapshot process, that is, a snapshot address in
    /// mcomp.cfg.
    snapshotters: Vec<u32>,
}

impl<'c> LocalProcesses<'c> {
    /// Finds the servers whose address belongs to this machine, and fails if there is none. Their
    /// snapshot processes run here too, because each maps its server's memory. `is_local` is
    /// [`mcomp_net::is_local`], except in tests.
    pub(crate) fn find(
        config: &'c Config,
        is_local: impl Fn(SocketAddr) -> bool,
    ) -> Result<LocalProcesses<'c>, ConfigError> {
        let servers = config.server_ids_local(is_local);
        if servers.is_empty() {
            let addresses = config
                .servers()
                .iter()
                .map(|server| server.address.to_string())
                .collect();
            return Err(ConfigError::NoneLocal {
                path: config.path().to_path_buf(),
                addresses,
            });
        }
        Ok(LocalProcesses::of_servers(config, servers))
    }

    /// Selects the given servers from the configuration, along with their snapshot processes.
    pub(super) fn of_servers(config: &'c Config, servers: Vec<u32>) -> LocalProcesses<'c> {
        let has_snapshotter = |id: &u32| config.servers()[*id as usize].snapshot.is_some();
        let snapshotters = servers.iter().copied().filter(has_snapshotter).collect();
        LocalProcesses {
            config,
            n: config.n(),
            servers,
            snapshotters,
        }
    }

    /// Whether all servers in mcomp.cfg belong to this machine.
    pub(super) fn is_whole_cluster(&self) -> bool {
        self.servers.len() == self.config.n() as usize
    }

    /// Stops counting servers with an ID of `n` or higher. They are listed in mcomp.cfg, but aren't
    /// members of the running cluster.
    pub(super) fn keep_first(&mut self, n: u32) {
        self.n = n;
        self.servers.retain(|id| *id < n);
    }

    /// Returns the IDs of the local servers, in ascending order.
    pub(crate) fn server_ids(&self) -> &[u32] {
        &self.servers
    }

    /// Lists all local processes: first the servers, then the snapshot processes.
    pub(crate) fn roles(&self) -> Vec<Role> {
        let servers = self.servers.iter().copied().map(Role::Server);
        servers
            .chain(self.snapshotters.iter().copied().map(Role::Snapshotter))
            .collect()
    }

    /// Returns the total memory of the local servers.
    pub(crate) fn memory_bytes(&self) -> u64 {
        self.servers.len() as u64 * self.config.k()
    }

    /// Builds the JSON that `mcomp up` prints when it is ready, with each running process's PID and
    /// address.
    pub(crate) fn json(&self, running: impl Iterator<Item = (Role, u32)>) -> Value {
        let (servers, snapshotters): (Vec<_>, Vec<_>) =
            running.partition(|(role, _)| role.is_server());
        let list = |processes: Vec<(Role, u32)>| -> Vec<Value> {
            let entry = |(role, pid): (Role, u32)| {
                let address = self.address(role);
                json!({ "id": role.id(), "pid": pid, "address": address })
            };
            processes.into_iter().map(entry).collect()
        };
        json!({
            "outcome": "ok",
            "cluster": self.config.name(),
            "n": self.n,
            "k": self.config.k(),
            "servers": list(servers),
            "snapshotters": list(snapshotters),
        })
    }

    fn address(&self, role: Role) -> Option<&str> {
        let entry = &self.config.servers()[role.id() as usize];
        match role {
            Role::Server(_) => Some(entry.address.as_str()),
            Role::Snapshotter(_) => entry.snapshot.as_ref().map(|address| address.as_str()),
        }
    }
}

impl fmt::Display for LocalProcesses<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let servers = self.servers.len();
        let snapshotters = self.snapshotters.len();
        let memory = format_size(self.memory_bytes());
        let name = self.config.name();
        write!(f, "{} ({memory}) and ", count(servers, "server"))?;
        write!(
            f,
            "{} of cluster {name}",
            count_of(snapshotters, "snapshot process", "snapshot processes")
        )
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use mcomp_config::Overrides;

    use super::*;

    fn config() -> Config {
        let text = r#"
            cluster = { name = "demo", k = "64MiB", n = 3 }
            snapshot = { every = "off" }
            [[server]]
            address = "10.0.0.1:7401"
            snapshot = "10.0.0.1:7501"
            [[server]]
            address = "10.0.0.2:7401"
            snapshot = "10.0.0.2:7501"
            [[server]]
            address = "10.0.0.2:7402"
        "#;
        Config::parse(text, Path::new("mcomp.cfg"), &Overrides::default()).unwrap()
    }

    fn local<'c>(config: &'c Config, ip: &str) -> Result<LocalProcesses<'c>, ConfigError> {
        let ip: std::net::IpAddr = ip.parse().unwrap();
        LocalProcesses::find(config, move |candidate| candidate.ip() == ip)
    }

    #[test]
    fn local_processes_are_found() {
        let config = config();
        let processes = local(&config, "10.0.0.2").unwrap();
        assert_eq!(
            processes.roles(),
            [Role::Server(1), Role::Server(2), Role::Snapshotter(1)]
        );
        assert_eq!(
            processes.to_string(),
            "2 servers (128 MiB) and 1 snapshot process of cluster demo"
        );
    }

    #[test]
    fn error_lists_the_configured_addresses() {
        let message = local(&config(), "10.0.0.9").unwrap_err().to_string();
        assert!(
            message.contains("10.0.0.1:7401, 10.0.0.2:7401, 10.0.0.2:7402"),
            "{message}"
        );
    }

    #[test]
    fn json_has_process_ids_and_addresses() {
        let config = config();
        let processes = local(&config, "10.0.0.1").unwrap();
        let running = [(Role::Server(0), 41), (Role::Snapshotter(0), 42)].into_iter();
        let json = processes.json(running);
        assert_eq!(
            json["servers"],
            json!([{ "id": 0, "pid": 41, "address": "10.0.0.1:7401" }])
        );
        assert_eq!(
            json["snapshotters"],
            json!([{ "id": 0, "pid": 42, "address": "10.0.0.1:7501" }])
        );
    }
}
