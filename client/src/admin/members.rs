//! Lists the cluster's servers, and adds, moves and removes them.
//!
//! Ordinary calls follow such changes automatically. The queries here are for tools that need to
//! list or count the servers.

use mcomp_config::Config;
use mcomp_wire::members::{ServerLocation, VersionRange};
use mcomp_wire::meta::{Command, CommandRequest, MembersReport, Query, QueryResult};

use super::Admin;
use crate::Error;
use crate::members::entry_of;
use crate::transport::server_list::{FetchError, SeedOrder};

impl Admin<'_> {
    /// Refreshes the server list, and returns the newest membership that this client has seen. This
    /// works without a Raft leader.
    ///
    /// # Errors
    ///
    /// If no server replies, the error from one of them.
    pub fn renew_servers(&self) -> Result<MembersReport, Error> {
        self.cluster
            .list()
            .fetch(SeedOrder::Any, |_| false)
            .map_err(FetchError::into_error)?;
        self.known_members()
            .ok_or_else(|| self.cluster.unexpected_reply())
    }

    /// Returns the newest membership that this client has seen, or `None` if it has never fetched
    /// one. This sends no message.
    pub fn known_members(&self) -> Option<MembersReport> {
        self.cluster.list().records().report.as_deref().cloned()
    }

    /// Returns the number of servers that this client knows of, including one that is being added
    /// or removed.
    pub fn server_count(&self) -> u32 {
        self.cluster.list().records().servers()
    }

    /// Returns the last known address of a server, or an empty string for an unknown server.
    pub fn address(&self, server: u32) -> String {
        self.cluster
            .list()
            .records()
            .last_address(server)
            .to_owned()
    }

    /// Returns the server addresses that this client has learned at run time, beyond those it was
    /// configured with. Another client with the same configuration can pass them to
    /// [`Admin::suggest_addresses`]. This doesn't contact the servers.
    pub fn learned_addresses(&self) -> Vec<String> {
        let options = self.cluster.list().options();
        let initial = if options.seeds.is_empty() {
            &options.servers
        } else {
            &options.seeds
        };
        let mut addresses = self.cluster.current_options().servers;
        addresses.retain(|address| !initial.contains(address));
        addresses
    }

    /// Gives this client fallback addresses, at which another program has last seen the cluster's
    /// servers. If none of the servers that this client knows replies, it requests the server list
    /// from these addresses. Each call replaces the previous addresses.
    pub fn suggest_addresses(&self, addresses: Vec<String>) {
        self.cluster.list().suggest(addresses);
    }

    /// Returns a copy of `config` that lists the cluster's current servers or, if no server
    /// replies, the last known ones.
    pub fn current_config(&self, config: &Config) -> Config {
        if let Err(error) = self.renew_servers() {
            tracing::debug!(%error, "no list of servers");
        }
        self.config_with_servers(config)
    }

    /// Returns a copy of `config` that lists the servers this client currently knows of. This sends
    /// no message; call [`Admin::renew_servers`] first for an up-to-date list.
    pub fn config_with_servers(&self, config: &Config) -> Config {
        let records = self.cluster.list().records();
        let Some(report) = &records.report else {
            return config.clone();
        };
        let entry = |server: u32| {
            let listed = config.servers().get(server as usize);
            entry_of(
                &report.servers[server as usize].location,
                records.last_address(server),
                listed,
            )
        };
        config.with_server_list((0..records.servers()).filter_map(entry).collect())
    }

    /// Returns the cluster's membership, which records each server's address and identifies the
    /// memory that it holds. Unlike [`Admin::renew_servers`], this needs a Raft leader.
    pub fn members(&self) -> Result<MembersReport, Error> {
        match self.cluster.query(&Query::Members)? {
            QueryResult::Members(report) if report.shape.is_sound() => {
                self.cluster.list().adopt_report(&report);
                Ok(report)
            }
            _ => Err(self.cluster.unexpected_reply()),
        }
    }

    /// Cancels an attempt to move a server to another machine, unless its outcome has already been
    /// decided. Requires [`Role::Admin`](crate::Role::Admin).
    ///
    /// [`Admin::members`] reports the attempt's ID, and afterwards its outcome.
    pub fn cancel_move(&self, server: u32, attempt: u64) -> Result<(), Error> {
        self.decide_move(server, attempt, false)
    }

    /// Completes an attempt to move a server by switching to the new process without copying the
    /// memory. Without replication, **that memory is lost**. Requires
    /// [`Role::Admin`](crate::Role::Admin).
    pub fn discard_source(&self, server: u32, attempt: u64) -> Result<(), Error> {
        self.decide_move(server, attempt, true)
    }

    fn decide_move(&self, server: u32, attempt: u64, switches: bool) -> Result<(), Error> {
        let request = CommandRequest::without_session(Command::DecideMove {
            server,
            attempt,
            switches,
        });
        self.cluster.send_without_session(&request)
    }

    /// Adds a server at the end of the address space. Requires [`Role::Admin`].
    ///
    /// - `server`: the new server's ID, which must equal the current number of servers.
    /// - `address`: where the new server is already running.
    /// - `versions`: the cluster versions that the new server supports, from its status. They must
    ///   include the active version.
    /// - `replicas`: the number of replicas of each block.
    /// - `epoch`: the membership epoch in which the caller verified that no server is missing its
    ///   memory.
    ///
    /// [`Role::Admin`]: crate::Role::Admin
    pub fn add_server(
        &self,
        server: u32,
        address: &str,
        versions: VersionRange,
        replicas: u32,
        epoch: u64,
    ) -> Result<(), Error> {
        let location = ServerLocation::at(address);
        self.command(Command::AddServer {
            server,
            location,
            versions,
            replicas,
            epoch,
        })
    }

    /// Starts removing the server with the highest ID; docs/internals/replication.md describes the
    /// steps. Requires [`Role::Admin`].
    ///
    /// Data that programs have written to the server outside of allocations normally prevents the
    /// removal. With `discard`, that data is lost instead. `replicas` and `epoch` are as for
    /// [`Admin::add_server`].
    ///
    /// [`Role::Admin`]: crate::Role::Admin
    pub fn remove_server(
        &self,
        server: u32,
        replicas: u32,
        discard: bool,
        epoch: u64,
    ) -> Result<(), Error> {
        self.command(Command::RemoveServer {
            server,
            replicas,
            discard,
            epoch,
        })
    }

    /// Raises the cluster version to `version`, which must be the successor of the active version.
    /// This can't be undone. Requires [`Role::Admin`].
    ///
    /// Fails with [`Status::Version`](crate::Status::Version) unless all servers have reported
    /// that they support the new version.
    ///
    /// [`Role::Admin`]: crate::Role::Admin
    pub fn upgrade(&self, version: u16) -> Result<(), Error> {
        self.command(Command::Upgrade { version })
    }

    /// Announces that a server is moving to another address. Passing `None` or the current address
    /// cancels a move.
    ///
    /// The process at the new address takes over once it starts; see docs/operate/resize.md.
    /// Requires [`Role::Admin`].
    ///
    /// [`Role::Admin`]: crate::Role::Admin
    pub fn move_server(&self, server: u32, address: Option<&str>) -> Result<(), Error> {
        self.command(Command::Move {
            server,
            location: address.map(ServerLocation::at),
        })
    }

    /// Runs a command in a session of its own.
    fn command(&self, command: Command) -> Result<(), Error> {
        self.cluster.session()?.command(command).map(drop)
    }
}
