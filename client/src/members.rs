//! Tells programs the current size of the cluster, and bootstraps a client from seed addresses
//! instead of an mcomp.cfg.

use std::time::Duration;

use mcomp_config::{Config, HostPort, ServerEntry};
use mcomp_wire::control::Hello;
use mcomp_wire::members::ServerLocation;

use crate::transport::connector::Connector;
use crate::transport::seed::{Seed, SeedReply, ask_all, check_one_cluster, newest};
use crate::transport::server_list::{MAX_LIST_AGE, SeedOrder};
use crate::{Cancellation, Cluster, Error, Options, Space};

impl Cluster {
    /// Like [`Cluster::space`], but first refreshes the server list if it is more than 20 ms old.
    /// If no server replies, this returns the last known address space.
    pub fn present_space(&self) -> Result<Space, Error> {
        self.list()
            .refresh(MAX_LIST_AGE, SeedOrder::Any, |_| false)?;
        Ok(self.space())
    }

    /// Like [`Cluster::size`], but based on the [refreshed server list](Cluster::present_space). If
    /// this is a handle for one allocation, it returns the allocation's size without sending a
    /// message.
    pub fn present_size(&self) -> Result<u64, Error> {
        if self.handle().is_some() {
            Ok(self.size())
        } else {
            self.present_space().map(Space::size)
        }
    }

    /// Returns this client's options, updated with the latest server addresses that it knows, for
    /// creating another client. This doesn't contact the servers.
    pub(crate) fn current_options(&self) -> Options {
        let records = self.list().records();
        let address = |server| records.last_address(server).to_owned();
        Options {
            space: Space::new(self.k(), records.n()).expect("each list was checked"),
            servers: (0..records.n()).map(address).collect(),
            ..self.list().options().clone()
        }
    }

    /// Returns the cluster's unique ID, asking the servers if we don't know it yet. Returns `None`
    /// if no server replies, or if the cluster is so new that it hasn't created its metadata log.
    pub(crate) fn cluster_id(&self) -> Result<Option<u64>, Error> {
        let list = self.list();
        list.refresh(MAX_LIST_AGE, SeedOrder::Any, |records| {
            records.cluster_id.is_some()
        })?;
        Ok(list.records().cluster_id)
    }

    /// Whether `other` reaches the same cluster, possibly through another client.
    #[doc(hidden)]
    pub fn is_same_cluster(&self, other: &Cluster) -> Result<bool, Error> {
        Ok(self.check_same_client(other).is_ok() || self.cluster_id()? == other.cluster_id()?)
    }
}

/// Builds the configuration entry for a server that we reach at `address`. `location` is what the
/// cluster has recorded, and `listed` is the server's entry in mcomp.cfg. Only `listed` knows the
/// HTTP endpoints, and we use it only if its address still matches.
pub(crate) fn entry_of(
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
    // If we reach the server at a different address than the cluster has recorded, we are probably
    // behind NAT. In that case, also prefer mcomp.cfg's address for the server's snapshot process.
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

/// Asks the seeds in a configuration from [`Config::of_client`] for their cluster's name, sizes and
/// servers, and returns the completed configuration.
///
/// A configuration without seeds is returned unchanged.
///
/// # Errors
///
/// - The error from one of the seeds, if none of them sent a server list.
/// - [`Error::WrongCluster`] if the seeds belong to different clusters.
pub fn ask_seeds(config: Config, cancellation: &Cancellation) -> Result<Config, Error> {
    if config.seeds().is_empty() {
        return Ok(config);
    }
    let connector = Connector::new(Options {
        cancellation: cancellation.clone(),
        ..Options::from_config(&config)
    })?;
    let replies = connector
        .outages
        .retry(|| ask_for_introductions(&connector, config.seeds()))?;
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

/// Asks each seed server to describe its cluster, whose name we don't know yet. Returns at least
/// one reply, or an error.
fn ask_for_introductions(
    connector: &Connector,
    addresses: &[HostPort],
) -> Result<Vec<SeedReply>, Error> {
    /// Timeout for the first attempt. It is short so that a dead seed doesn't hold up the start. If
    /// no seed replies in this time, we try again with the full timeout.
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
    // Prefer a permanent error, such as a rejection, because it tells the user more than a seed
    // that is down.
    Err(results
        .into_iter()
        .filter_map(Result::err)
        .min_by_key(Error::is_transient)
        .expect("there is a seed"))
}
