//! Maintains the client's list of server addresses, and refreshes it when it is outdated.
//!
//! The initial list holds the addresses from the options. Every handshake reply includes a checksum
//! of the server's own list, so a client whose list is correct never has to fetch it. We refresh
//! the list if that checksum differs, if a server reports a move, can't be reached or has
//! restarted, and if the program uses an unknown memory address or server ID.
//!
//! All servers might move while a program is idle, so that none is left at a known address. We then
//! try the addresses that mcomp.cfg lists by now, and those that other programs have passed on.
//!
//! Two clusters can have the same name, and an mcomp.cfg might list servers of both by mistake. So
//! until we know our cluster's ID, a refresh asks all servers, and fails if they belong to
//! different clusters. Once a refresh or a matching checksum has told us the ID, we are *bound* to
//! it, and ignore the lists of other clusters, which might have taken over an old address.
//!
//! Only one thread refreshes at a time, and the others use its result. On their fast path, reads
//! and writes only access [`ServerList::size`], which needs no lock.

use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant};

use arc_swap::{ArcSwap, Guard};
use mcomp_wire::control::Welcome;
use mcomp_wire::meta::MembersReport;

use crate::error::ServerLabel;
use crate::health::now_us;
use crate::records::{Records, ServerAddress};
use crate::transport::connector::Connector;
use crate::transport::seed::{Seed, SeedReply, ask_all, check_one_cluster, is_valid_list, newest};
use crate::{Error, Options};

/// A server list that was fetched at most this long ago counts as current. So a program that keeps
/// passing an invalid address or server ID triggers at most 50 refreshes per second.
pub(crate) const MAX_LIST_AGE: Duration = Duration::from_millis(20);
/// The minimum interval between refreshes of the server list while a server stays down.
const OUTAGE_INTERVAL: Duration = Duration::from_millis(500);
/// The timeout for asking one server for its server list.
const SEED_TIMEOUT: Duration = Duration::from_millis(500);
/// A refresh is complete once this many servers have sent their lists. One isn't enough, because a
/// server that is partitioned from the others can have an outdated list.
const ENOUGH_LISTS: usize = 2;
/// How often a thread checks whether another thread has finished refreshing the server list.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The cluster's servers and their addresses, as last known to this process.
#[derive(Debug)]
pub(crate) struct ServerList {
    connector: Arc<Connector>,
    /// The current version of the list. Each `ServerLabel` shares it, so that error messages show
    /// up-to-date addresses.
    records: Arc<ArcSwap<Records>>,
    /// Fallback addresses to ask for the server list if no known server replies. They are set by
    /// [`ServerList::suggest`].
    suggested: ArcSwap<Vec<String>>,
    /// The size of the address space in bytes. We use Release and Acquire, so that a thread that
    /// sees a size also sees the addresses of all servers within it.
    size: AtomicU64,
    /// Whether this client is committed to the cluster ID in `records`, and so ignores other
    /// clusters. Relaxed is enough, because a stale value costs only an extra refresh.
    is_bound: AtomicBool,
    /// Whether some thread is currently refreshing the list. This acts as a lock: Release and
    /// Acquire ensure that the next thread sees the result.
    is_refreshing: AtomicBool,
    /// When the last refresh started or, if no server sent a list, when it finished. Relaxed is
    /// enough, because a stale value only makes one refresh earlier or later.
    refreshed_at_us: AtomicU64,
}

/// Which servers to prefer or avoid when we ask for a new server list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SeedOrder {
    Any,
    /// Ask this server first, because it has just shown that it knows more than we do.
    First(u32),
    /// Skip this server, because it has just failed to respond or might have an outdated list.
    Without(u32),
}

/// Why we couldn't fetch a new server list.
#[derive(Debug)]
pub(crate) enum FetchError {
    /// No server sent us a list. We can carry on with the old one.
    NoReply(Error),
    /// The call must fail, because the servers belong to different clusters or the program has
    /// cancelled it.
    Fatal(Error),
}

impl ServerList {
    pub(crate) fn new(connector: Connector) -> ServerList {
        let records = Records::of_options(&connector.options.servers, connector.options.replicas);
        ServerList::with_records(Arc::new(connector), records, false)
    }

    /// Returns a copy of the list for a forked child.
    pub(crate) fn after_fork(&self) -> ServerList {
        let list = ServerList::with_records(
            Arc::clone(&self.connector),
            self.records().after_fork(),
            self.is_bound.load(Relaxed),
        );
        list.suggested.store(self.suggested.load_full());
        list
    }

    fn with_records(connector: Arc<Connector>, records: Records, is_bound: bool) -> ServerList {
        ServerList {
            size: AtomicU64::new(u64::from(records.n()) * connector.options.space.k()),
            connector,
            records: Arc::new(ArcSwap::from_pointee(records)),
            suggested: ArcSwap::default(),
            is_bound: AtomicBool::new(is_bound),
            is_refreshing: AtomicBool::new(false),
            refreshed_at_us: AtomicU64::new(0),
        }
    }

    pub(crate) fn connector(&self) -> &Connector {
        &self.connector
    }

    #[inline]
    pub(crate) fn options(&self) -> &Options {
        &self.connector.options
    }

    /// Returns the current version of the list. The guard is meant for brief use, so don't store
    /// it.
    pub(crate) fn records(&self) -> Guard<Arc<Records>> {
        self.records.load()
    }

    /// Returns the size of the cluster's address space in bytes.
    #[inline(always)]
    pub(crate) fn size(&self) -> u64 {
        self.size.load(Acquire)
    }

    /// Returns a label for error messages about `server`. It always shows the server's current
    /// address.
    pub(crate) fn label(&self, server: u32) -> ServerLabel {
        ServerLabel::new(server, Arc::clone(&self.records))
    }

    /// Returns a server's current address. Fails if the server was removed from the cluster.
    pub(crate) fn address(&self, server: u32) -> Result<Arc<ServerAddress>, Error> {
        self.records()
            .listed(server)
            .cloned()
            .ok_or_else(|| self.label(server).removed())
    }

    /// Stores fallback addresses, from which we request the server list if no known server replies.
    pub(crate) fn suggest(&self, addresses: Vec<String>) {
        let addresses = Arc::new(addresses);
        let before = self.suggested.swap(Arc::clone(&addresses));
        // Let the next failure try the new addresses, even if a refresh has only just failed.
        if before != addresses {
            self.refreshed_at_us.store(0, Relaxed);
        }
    }

    /// Releases our commitment to the current cluster ID, so that the client can accept a cluster
    /// that has been recreated.
    pub(crate) fn unbind(&self) {
        self.is_bound.store(false, Relaxed);
    }

    /// Compares our server list with the checksum in a server's handshake reply, and refreshes the
    /// list if they differ.
    ///
    /// Fails if the server belongs to a different cluster than the others. The refresh might show
    /// that the server has left `address`, so the caller must check afterwards whether `address` is
    /// stale.
    pub(crate) fn check(
        &self,
        server: u32,
        address: &ServerAddress,
        welcome: &Welcome,
    ) -> Result<(), Error> {
        if self.options().has_fixed_servers {
            return Ok(());
        }
        let Some(checksum) = welcome.address_checksum() else {
            return Ok(());
        };
        if self.options().replicas == 1 && address.has_restarted(welcome.incarnation) {
            // The server might have been removed or replaced while it was down, without knowing it.
            // So ask the other servers.
            self.refresh_since(now_us(), SeedOrder::Without(server), |_| address.is_stale())?;
        }
        address.set_incarnation(welcome.incarnation);
        let cluster_id = welcome.cluster_id();
        // A server whose list matches ours normally belongs to the cluster that the program wants,
        // so adopt its cluster ID. It could also be left over from an earlier cluster at the same
        // addresses, though, and with replicas we can do without it. The majority decides, because
        // our own cluster ID might have come from such a leftover.
        if checksum == self.records().checksum {
            if self.options().replicas > 1
                && self.is_bound.load(Relaxed)
                && !self.could_be_ours(&self.records(), cluster_id)
                && !self.has_majority(cluster_id)?
            {
                return self.change_cluster(server, cluster_id);
            }
            self.bind(cluster_id);
            return Ok(());
        }
        let is_compared = |records: &Records| {
            self.could_be_ours(records, cluster_id)
                && (records.checksum == checksum || address.is_compared(checksum))
        };
        self.refresh_since(now_us(), SeedOrder::First(server), is_compared)?;
        address.set_compared(checksum);
        if address.is_stale() || self.could_be_ours(&self.records(), cluster_id) {
            return Ok(());
        }
        if self.is_bound.load(Relaxed) {
            return self.change_cluster(server, cluster_id);
        }
        self.bind(cluster_id);
        Ok(())
    }

    /// Refreshes the server list after we failed to reach a server at `address`. The first failure
    /// triggers a refresh immediately, and further ones at most once per [`OUTAGE_INTERVAL`].
    pub(crate) fn refresh_after_failure(
        &self,
        address: &ServerAddress,
        order: SeedOrder,
    ) -> Result<(), Error> {
        let since_us = address.record_attempt(false).max(ago_us(OUTAGE_INTERVAL));
        self.refresh_since(since_us, order, |_| address.is_stale())
    }

    /// Refreshes the server list while a server or all replicas of a block are failing, at most
    /// once per [`OUTAGE_INTERVAL`].
    pub(crate) fn refresh_while_down(&self) -> Result<(), Error> {
        self.refresh(OUTAGE_INTERVAL, SeedOrder::Any, |_| false)
    }

    /// Refreshes the server list, unless it is newer than `max_age` or already satisfies
    /// `is_enough`. If no server replies, we keep the old list and still return `Ok`.
    pub(crate) fn refresh(
        &self,
        max_age: Duration,
        order: SeedOrder,
        is_enough: impl Fn(&Records) -> bool,
    ) -> Result<(), Error> {
        self.refresh_since(ago_us(max_age), order, is_enough)
    }

    /// Refreshes the server list, unless that has been done since the time `since_us` or the list
    /// satisfies `is_enough`. If another thread is already refreshing, we wait for it for up to
    /// half of the timeout.
    fn refresh_since(
        &self,
        since_us: u64,
        order: SeedOrder,
        is_enough: impl Fn(&Records) -> bool,
    ) -> Result<(), Error> {
        if self.options().has_fixed_servers {
            return Ok(());
        }
        let wait_until = Instant::now() + self.options().timeout / 2;
        loop {
            if is_enough(&self.records()) {
                return Ok(());
            }
            if !self.is_refreshing.swap(true, Acquire) {
                break;
            }
            if Instant::now() >= wait_until {
                return Ok(());
            }
            self.options().cancellation.sleep(POLL_INTERVAL)?;
        }
        let is_due = self.refreshed_at_us.load(Relaxed) <= since_us && !is_enough(&self.records());
        let refreshed = if is_due {
            self.fetch_and_record_time(order, is_enough)
        } else {
            Ok(())
        };
        self.is_refreshing.store(false, Release);
        refreshed
    }

    fn fetch_and_record_time(
        &self,
        order: SeedOrder,
        is_enough: impl Fn(&Records) -> bool,
    ) -> Result<(), Error> {
        let began_us = now_us();
        let refreshed_at_us = match self.fetch(order, is_enough) {
            Ok(()) => began_us,
            Err(FetchError::NoReply(_)) => now_us(),
            Err(FetchError::Fatal(error)) => return Err(error),
        };
        self.refreshed_at_us.store(refreshed_at_us, Relaxed);
        Ok(())
    }

    /// Asks servers for their lists and adopts the newest. We stop once [`ENOUGH_LISTS`] servers
    /// have sent one, or as soon as a received list satisfies `is_enough`.
    pub(crate) fn fetch(
        &self,
        order: SeedOrder,
        is_enough: impl Fn(&Records) -> bool,
    ) -> Result<(), FetchError> {
        let mut lists = 0;
        let mut failure = None;
        let mut groups = if self.is_bound.load(Relaxed) {
            self.later_groups(order)
        } else {
            self.first_groups(order)
        };
        while let Some(group) = groups.next_after(lists) {
            let replies = self.ask_group(&group, &mut failure)?;
            lists += self.adopt(replies)?;
            if lists >= ENOUGH_LISTS || (lists > 0 && is_enough(&self.records())) {
                break;
            }
        }
        if lists == 0 {
            let replies = self.ask_group(&self.new_seeds(), &mut failure)?;
            lists = self.adopt(replies)?;
        }
        let no_log = || {
            self.label(0)
                .unavailable("no server has sent the list of servers: see `mcomp health`")
        };
        if lists > 0 {
            Ok(())
        } else {
            Err(FetchError::NoReply(failure.unwrap_or_else(no_log)))
        }
    }

    /// Chooses the servers to ask for a new list, once we know which cluster we belong to. We ask
    /// two responsive servers one after the other, and the rest only as a last resort. So a refresh
    /// usually costs two connections, however large the cluster is.
    fn later_groups(&self, order: SeedOrder) -> SeedGroups {
        let records = self.records();
        let is_first = |seed: &Seed| order == SeedOrder::First(seed.server);
        let is_responsive = |seed: &Seed| {
            is_first(seed)
                || records
                    .listed(seed.server)
                    .is_some_and(|address| !address.is_unresponsive())
        };
        let (mut responsive, mut last_resort): (Vec<_>, Vec<_>) = self
            .listed_seeds(order)
            .into_iter()
            .partition(is_responsive);
        fastrand::shuffle(&mut responsive);
        responsive.sort_by_key(|seed| !is_first(seed));
        last_resort.extend(responsive.drain(ENOUGH_LISTS.min(responsive.len())..));
        last_resort.extend(self.unlisted_seeds());
        SeedGroups {
            usual: responsive
                .into_iter()
                .rev()
                .map(|seed| vec![seed])
                .collect(),
            last_resort,
        }
    }

    /// Chooses the servers to ask for a new list, while we don't yet know which cluster we belong
    /// to. We ask all of them at once, so that we notice if they belong to different clusters.
    fn first_groups(&self, order: SeedOrder) -> SeedGroups {
        SeedGroups {
            usual: vec![self.listed_seeds(order)],
            last_resort: self.unlisted_seeds(),
        }
    }

    fn listed_seeds(&self, order: SeedOrder) -> Vec<Seed> {
        let records = self.records();
        let servers = (0..records.servers()).filter(|server| order != SeedOrder::Without(*server));
        servers
            .map(|server| Seed {
                server,
                address: records.last_address(server).to_owned(),
            })
            .collect()
    }

    /// Returns the addresses from the options that aren't on the current server list.
    fn unlisted_seeds(&self) -> Vec<Seed> {
        let options = self.options();
        let listed = self.listed_seeds(SeedOrder::Any);
        let all = (0..).zip(&options.servers).chain((0..).zip(&options.seeds));
        let unlisted =
            all.filter(|(_, address)| listed.iter().all(|seed| seed.address != **address));
        unlisted
            .map(|(server, address)| Seed {
                server,
                address: address.clone(),
            })
            .collect()
    }

    /// Returns additional addresses from which to request the server list: those that mcomp.cfg
    /// lists now, and those passed to `suggest`. Addresses that this client already knows are left
    /// out.
    fn new_seeds(&self) -> Vec<Seed> {
        let known = [self.listed_seeds(SeedOrder::Any), self.unlisted_seeds()].concat();
        let in_file = self.connector.addresses_in_file();
        let suggested = self.suggested.load_full();
        let mut seeds: Vec<Seed> = Vec::new();
        for (server, address) in (0..).zip(&in_file).chain((0..).zip(&*suggested)) {
            if known
                .iter()
                .chain(&seeds)
                .all(|seed| seed.address != *address)
            {
                let address = address.clone();
                seeds.push(Seed { server, address });
            }
        }
        seeds
    }

    /// Asks all `seeds` for their server lists in parallel, and returns the successful replies. The
    /// first error is stored in `failure`, unless that already holds one.
    fn ask_group(
        &self,
        seeds: &[Seed],
        failure: &mut Option<Error>,
    ) -> Result<Vec<SeedReply>, FetchError> {
        let connector = self.connector();
        let timeout = SEED_TIMEOUT.min(self.options().timeout / 4);
        let ask = |seed: &Seed| seed.ask(connector, &seed.hello(connector), timeout);
        let mut replies = Vec::new();
        let results = ask_all(seeds, &self.options().cancellation, ask);
        for (seed, result) in seeds.iter().zip(results) {
            if let Some(address) = self.records().listed(seed.server)
                && address.as_str() == seed.address
            {
                address.record_attempt(result.is_ok());
            }
            match result {
                Ok(reply) => replies.push(reply),
                Err(cancelled @ Error::Cancelled(_)) => return Err(FetchError::Fatal(cancelled)),
                Err(error) => {
                    failure.get_or_insert(error);
                }
            }
        }
        Ok(replies)
    }

    /// Adopts the newest server list among `replies`, ignoring those from other clusters. Returns
    /// how many of our cluster's servers sent a list.
    fn adopt(&self, mut replies: Vec<SeedReply>) -> Result<usize, FetchError> {
        if self.is_bound.load(Relaxed) {
            let own = self.records().cluster_id;
            replies.retain(|reply| reply.cluster_id == own);
        }
        check_one_cluster(&replies).map_err(FetchError::Fatal)?;
        let Some((reply, report)) = newest(&replies) else {
            return Ok(0);
        };
        self.bind(reply.cluster_id);
        // The options might name a server by a different address than the list does. If that
        // address has just reached the server, we keep using it. We don't do this for an address
        // from an earlier server list, which might still work now, but not for long.
        let leads_to = |from: &str, to: &str| {
            self.options().servers.iter().any(|address| address == from)
                && replies
                    .iter()
                    .any(|reply| reply.seed.address == from && reply.introduction.address == to)
        };
        self.update(|records| records.with_report(report, leads_to));
        Ok(replies
            .iter()
            .filter(|reply| reply.report.is_some())
            .count())
    }

    /// Adopts a server list that arrived in the reply to some other request, unless it is invalid
    /// or older than ours.
    pub(crate) fn adopt_report(&self, report: &MembersReport) {
        let Options {
            space,
            replicas,
            has_fixed_servers,
            ..
        } = *self.options();
        if !has_fixed_servers && is_valid_list(report, space.k(), replicas) {
            let report = Arc::new(report.clone());
            self.update(|records| records.with_report(&report, |_, _| false));
        }
    }

    /// Handles a server that reports a different cluster ID than the one we know. We only switch to
    /// the new cluster if every server named in the options confirms that it has replaced the old
    /// one.
    fn change_cluster(&self, server: u32, cluster_id: Option<u64>) -> Result<(), Error> {
        let seeds = [self.listed_seeds(SeedOrder::Any), self.unlisted_seeds()].concat();
        let replies = self
            .ask_group(&seeds, &mut None)
            .map_err(FetchError::into_error)?;
        if let Some(other) = replies
            .iter()
            .find(|reply| reply.cluster_id.is_some() && reply.cluster_id != cluster_id)
        {
            return Err(self.label(server).other_cluster_than(&other.seed.label()));
        }
        let confirms = |address: &String| {
            replies
                .iter()
                .any(|reply| reply.seed.address == *address && reply.cluster_id.is_some())
        };
        if !self.options().servers.iter().all(confirms) {
            // A minority of the replicas doesn't prove that our memory is lost, because our own
            // servers may just have been too slow to reply.
            let replicas = self.options().replicas as usize;
            if replicas > 1 && replies.len() <= replicas / 2 {
                let reason = "it belongs to a different cluster with the same name";
                return Err(self.label(server).unavailable(reason));
            }
            return Err(self.label(server).stale_epoch());
        }
        self.bind(cluster_id);
        self.adopt(replies)
            .map(drop)
            .map_err(FetchError::into_error)
    }

    /// Asks the listed servers, and returns whether more than half of them report `cluster_id`.
    fn has_majority(&self, cluster_id: Option<u64>) -> Result<bool, Error> {
        let seeds = self.listed_seeds(SeedOrder::Any);
        let mut replies = self
            .ask_group(&seeds, &mut None)
            .map_err(FetchError::into_error)?;
        replies.retain(|reply| reply.cluster_id == cluster_id);
        Ok(replies.len() > seeds.len() / 2)
    }

    /// Whether a server that reports `cluster_id` could belong to our cluster. A server without a
    /// metadata log has no cluster ID yet, and gets the benefit of the doubt.
    fn could_be_ours(&self, records: &Records, cluster_id: Option<u64>) -> bool {
        cluster_id.is_none() || (self.is_bound.load(Relaxed) && records.cluster_id == cluster_id)
    }

    fn bind(&self, cluster_id: Option<u64>) {
        if !self.could_be_ours(&self.records(), cluster_id) {
            self.update(|records| records.in_cluster(cluster_id));
            self.is_bound.store(true, Relaxed);
        }
    }

    fn update(&self, change: impl Fn(&Records) -> Records) {
        let before = self.records.rcu(|records| change(records));
        before.mark_stale(&self.records());
        // A concurrent update could overwrite our size with that of an older list. So each updater
        // checks afterwards that its size matches the current list, and retries otherwise.
        loop {
            let n = self.records().n();
            self.size
                .swap(u64::from(n) * self.options().space.k(), SeqCst);
            if self.records().n() == n {
                return;
            }
        }
    }
}

impl FetchError {
    pub(crate) fn into_error(self) -> Error {
        let (FetchError::NoReply(error) | FetchError::Fatal(error)) = self;
        error
    }
}

/// The addresses to ask for a new server list. We ask one group after another, and all addresses
/// within a group in parallel.
struct SeedGroups {
    /// The groups to ask normally, as a stack: the last group is asked first.
    usual: Vec<Vec<Seed>>,
    /// Addresses that we only ask if none of the others has sent a list, because each might cost a
    /// timeout.
    last_resort: Vec<Seed>,
}

impl SeedGroups {
    /// Returns the next group to ask, given that we have received `lists` server lists so far.
    fn next_after(&mut self, lists: usize) -> Option<Vec<Seed>> {
        match self.usual.pop() {
            None if lists == 0 && !self.last_resort.is_empty() => {
                Some(std::mem::take(&mut self.last_resort))
            }
            next => next,
        }
    }
}

fn ago_us(age: Duration) -> u64 {
    now_us().saturating_sub(age.as_micros() as u64)
}
