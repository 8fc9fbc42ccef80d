//! The present servers for programs and tools, and clients that begin with seeds in place of
//! mcomp.cfg.
//!
//! Calls follow added, moved and removed servers by themselves. The methods here are for callers
//! that list or count them.

use std::time::Duration;

use mcomp_config::{Config, HostPort, ServerEntry};
use mcomp_wire::control::Hello;
use mcomp_wire::members::ServerLocation;
use mcomp_wire::meta::MembersReport;

use crate::transport::connector::Connector;
use crate::transport::seed::{Seed, SeedReply, ask_all, check_one_cluster, newest};
use crate::transport::server_list::{NoList, PRESENT, SeedOrder};
use crate::{Cancellation, Cluster, Error, Options, Space};

impl Cluster {
    /// Like [`Cluster::space`], after asking the servers, unless that was done in the last 20 ms.
    /// Without a reply, the result is the last known space.
    pub fn present_space(&self) -> Result<Space, Error> {
        self.list().renew(PRESENT, SeedOrder::Any, |_| false)?;
        Ok(self.space())
    }

    /// Like [`Cluster::size`], with the [present space](Cluster::present_space). A handle sends no
    /// message.
    pub fn present_size(&self) -> Result<u64, Error> {
        if self.handle().is_some() {
            Ok(self.size())
        } else {
            self.present_space().map(Space::size)
        }
    }

    /// Asks for the records of all servers, and returns the newest ones that this client has seen.
    /// It needs no leader.
    ///
    /// # Errors
    ///
    /// The error of one server, if none has replied.
    pub fn renew_servers(&self) -> Result<MembersReport, Error> {
        self.list()
            .ask(SeedOrder::Any, |_| false)
            .map_err(NoList::into_error)?;
        self.known_members().ok_or_else(|| self.unexpected_reply())
    }

    /// The newest records that this client has seen, if it has asked for any. It sends no message.
    pub fn known_members(&self) -> Option<MembersReport> {
        self.list().records().report.as_deref().cloned()
    }

    /// Number of servers as far as this client knows, with one that is being added or removed.
    pub fn server_count(&self) -> u32 {
        self.list().records().servers()
    }

    /// Present address of a server, as far as this client knows. Empty for an unknown server.
    pub fn address(&self, server: u32) -> String {
        self.list().records().last_address(server).to_owned()
    }

    /// Returns `config` with the servers that this client knows. It sends no message: see
    /// [`Cluster::renew_servers`].
    pub fn config_with_servers(&self, config: &Config) -> Config {
        let records = self.list().records();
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
}

/// The entry of a server that the client reaches at `address`. Only its entry in mcomp.cfg has its
/// HTTP endpoints.
fn entry_of(
    location: &ServerLocation,
    address: &str,
    listed: Option<&ServerEntry>,
) -> Option<ServerEntry> {
    let recorded = location
        .snapshot_address
        .as_deref()
        .and_then(|address| address.parse().ok());
    let zone = location.zone.clone();
    let listed = listed.filter(|listed| listed.address.as_str() == address);
    let Some(listed) = listed.cloned() else {
        return Some(ServerEntry {
            address: address.parse().ok()?,
            snapshot: recorded,
            http: None,
            snapshot_http: None,
            zone,
        });
    };
    // Behind NAT, mcomp.cfg has the only way to the snapshot process too.
    let snapshot = if location.address == address {
        recorded.or(listed.snapshot)
    } else {
        listed.snapshot.or(recorded)
    };
    Some(ServerEntry {
        snapshot,
        zone,
        ..listed
    })
}

/// Completes a configuration from [`Config::of_client`] with the name, the sizes and the servers of
/// the seeds' cluster.
///
/// ```no_run
/// # fn f() -> Result<(), Box<dyn std::error::Error>> {
/// use mcomp_client::{Cancellation, Cluster, ask_seeds};
/// use mcomp_config::{Config, Search};
///
/// let local = Config::of_client(vec!["10.0.0.1:7401".parse()?], &Search::of_process(None))?;
/// let cluster = Cluster::connect(&ask_seeds(local, &Cancellation::default())?)?;
/// # Ok(()) }
/// ```
///
/// A configuration without seeds is returned as it is.
///
/// # Errors
///
/// - The error of the first seed, if none has sent its list.
/// - [`Error::WrongCluster`]: the seeds belong to two clusters.
pub fn ask_seeds(config: Config, cancellation: &Cancellation) -> Result<Config, Error> {
    if config.seeds().is_empty() {
        return Ok(config);
    }
    let connector = Connector::new(Options {
        cancellation: cancellation.clone(),
        ..Options::from_config(&config)
    })?;
    let replies = ask_for_introductions(&connector, config.seeds())?;
    check_one_cluster(&replies)?;
    let no_log = || {
        replies[0]
            .seed
            .label()
            .unavailable("it has not joined a cluster yet: use another seed")
    };
    let (reply, report) = newest(&replies).ok_or_else(no_log)?;
    let locations = report
        .servers
        .iter()
        .take(report.shape.n as usize)
        .map(|record| &record.location);
    let servers = locations
        .filter_map(|location| entry_of(location, &location.address, None))
        .collect();
    let cluster = &reply.introduction;
    let completed = config.with_server_list(servers).with_cluster(
        &cluster.cluster,
        cluster.k,
        cluster.replicas,
    );
    completed.ok_or_else(|| {
        reply
            .seed
            .label()
            .protocol(format!("it describes an invalid cluster: {cluster:?}"))
    })
}

/// Asks seeds whose cluster is unknown. The result has at least one reply.
fn ask_for_introductions(
    connector: &Connector,
    addresses: &[HostPort],
) -> Result<Vec<SeedReply>, Error> {
    /// Time of a first attempt. With it, a dead seed delays the start only briefly.
    const FIRST_TIMEOUT: Duration = Duration::from_millis(500);
    let options = &connector.options;
    let seeds: Vec<Seed> = (0..)
        .zip(addresses)
        .map(|(server, at)| Seed {
            server,
            address: at.to_string(),
        })
        .collect();
    let ask_within = |timeout| {
        let hello = |seed: &Seed| Hello {
            cluster: String::new(),
            ..seed.hello(connector)
        };
        ask_all(&seeds, &options.cancellation, |seed| {
            seed.ask(connector, &hello(seed), timeout)
        })
    };
    let timeout = options.connect_timeout.min(options.timeout);
    let mut results = ask_within(timeout.min(FIRST_TIMEOUT));
    let is_slow = results
        .iter()
        .any(|result| matches!(result, Err(Error::Timeout(_))));
    if is_slow && results.iter().all(Result::is_err) && timeout > FIRST_TIMEOUT {
        results = ask_within(timeout);
    }
    if results.iter().any(Result::is_ok) {
        return Ok(results.into_iter().flatten().collect());
    }
    // A rejection says more than a seed that is down.
    Err(results
        .into_iter()
        .filter_map(Result::err)
        .min_by_key(Error::is_transient)
        .expect("there is a seed"))
}
